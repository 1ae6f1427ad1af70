//! Tests of validation splits and early stopping.

use super::sample_datasets;
use crate::{MODELS, find};
use dunlin::algorithm::metadata::validation_name;
use dunlin::comm::Cluster;
use dunlin::data::{Data, hold_out, read};
use dunlin::run::event::{Event, Outcome};
use dunlin::run::{Keep, Run};
use dunlin::train::Source;
use std::collections::BTreeMap;

fn run(model: &str, workers: usize) -> (Run, Data) {
    let mut run = crate::run(model, sample_datasets(model)[0]).unwrap();
    (run.workers, run.lanes, run.stop.epochs, run.validation) = (workers, 4, 2, Some(0.2));
    run.read.blocks = find(model).unwrap().default_blocks(run.lanes, &run.strategy);
    let train = read(&run.train, &run.read, None).unwrap();
    (run, train)
}

/// Held-out rows give the same metrics as validation data and as test data, even alongside a separate test
/// set.
#[test]
fn validation_metrics_match_test_metrics_on_the_same_rows() {
    for model in MODELS {
        let metrics = |workers: usize, is_test: bool| {
            let (run, all_rows) = run(model.name, workers);
            let (train, held_out) = hold_out(all_rows, run.held_out().unwrap(), &run.read).unwrap();
            let test = read(sample_datasets(model.name)[1], &run.read, Some(&train)).unwrap();
            let source = match is_test {
                true => Source::new(train, Some(held_out)),
                false => Source::new(train, Some(test)).validated_on(held_out).unwrap(),
            };
            crate::train(&Cluster::Threads(workers), &run, &source).unwrap().metrics
        };
        let (test_metrics, validation_metrics) = (metrics(1, true), metrics(1, false));
        let notes = super::default_metrics(model).filter(|note| note.needs_test);
        for note in notes.clone() {
            let (expected, actual) =
                (test_metrics[note.name], validation_metrics[&validation_name(note.name)]);
            assert_eq!(
                expected.to_bits(),
                actual.to_bits(),
                "{} {}: {expected}, {actual}",
                model.name,
                note.name
            );
            assert_ne!(
                expected, validation_metrics[note.name],
                "{} {}: the test set has different rows",
                model.name, note.name
            );
        }
        assert!(notes.count() > 0 && validation_metrics == metrics(4, false), "{}: on 4 workers", model.name);
    }
}

/// Simulates early stopping. Returns the best epoch, its value of `metric`, and the epoch at which `patience`
/// evaluations have passed without improvement.
fn simulate_early_stopping(
    history: &[(usize, BTreeMap<String, f64>)],
    metric: &str,
    patience: usize,
) -> (usize, f64, usize) {
    let (mut best, mut remaining) = ((0, f64::INFINITY), patience);
    for (epochs, metrics) in history {
        if metrics[metric] < best.1 {
            (best, remaining) = ((*epochs, metrics[metric]), patience);
        } else {
            remaining -= 1;
        }
        if remaining == 0 {
            return (best.0, best.1, *epochs);
        }
    }
    panic!("the metric never stopped improving: {best:?}");
}

type TrainingResult = (Outcome, Vec<(usize, BTreeMap<String, f64>)>, BTreeMap<&'static str, f64>);

/// Trains with the run modified by `configure`. Returns the outcome, all evaluations and the final model's
/// metrics on the held-out rows.
fn train_with_history(
    model: &str,
    overrides: &[(&str, &str)],
    configure: impl FnOnce(&mut Run),
) -> TrainingResult {
    let (mut run, _) = run(model, 2);
    run.settings = find(model).unwrap().settings(overrides.iter().copied()).unwrap();
    configure(&mut run);
    run.read.blocks = find(model).unwrap().default_blocks(run.lanes, &run.strategy);
    let all_rows = read(&run.train, &run.read, None).unwrap();
    let (train, held_out) = hold_out(all_rows, run.held_out().unwrap(), &run.read).unwrap();
    let source = Source::new(train, None).validated_on(held_out.clone()).unwrap();
    let mut history = Vec::new();
    let mut on_event = |event: &Event| {
        if let Event::Evaluated { epochs, metrics, .. } = event {
            history.push((*epochs, metrics.clone()));
        }
    };
    let (outcome, saved) =
        find(model).unwrap().fit(&Cluster::Threads(run.workers), &run, &source, &mut on_event).unwrap();
    let metrics = saved.evaluate(&held_out).unwrap().into_iter().collect();
    (outcome, history, metrics)
}

/// A model, its settings, a strategy and the monitored metric.
type Case = (&'static str, &'static [(&'static str, &'static str)], &'static str, &'static str);

const OVERFITTING_MF: &[(&str, &str)] = &[("rank", "32"), ("regularisation", "0")];
const SMALL_MLP: &[(&str, &str)] = &[("rate", "0.02"), ("hidden", "64")];

/// Under every kind of strategy, a run stops where the reference simulation does and keeps the best model.
#[test]
fn early_stopping_keeps_the_best_model() {
    let cases: [Case; 9] = [
        ("mf", OVERFITTING_MF, "rotation", "test_rmse"),
        ("mf", OVERFITTING_MF, "rotation:async", "test_rmse"),
        ("mf", OVERFITTING_MF, "bsp", "test_rmse"),
        ("mf", OVERFITTING_MF, "ssp:2", "test_rmse"),
        ("mlp", SMALL_MLP, "allreduce", "test_log_loss"),
        ("mlp", SMALL_MLP, "gossip", "test_log_loss"),
        ("mlp", SMALL_MLP, "auto", "test_log_loss"),
        ("ds-softmax", &[("solver", "stochastic"), ("c", "100")], "rotation", "test_log_loss"),
        ("softmax", &[("solver", "dual"), ("c", "1000"), ("tolerance", "1e-9")], "bsp", "test_log_loss"),
    ];
    for (model, overrides, strategy, metric) in cases {
        let context = format!("{model} under {strategy}");
        let (outcome, history, metrics) = train_with_history(model, overrides, |run| {
            run.strategy = strategy.parse().unwrap();
            run.stop.epochs = 300;
            run.patience = Some("2".parse().unwrap());
        });
        let (best, value, end) = simulate_early_stopping(&history, &validation_name(metric), 2);
        assert_eq!((outcome.reason.as_str(), outcome.epochs), ("patience", end), "{context}");
        let saved_model = outcome.kept.unwrap();
        assert_eq!((saved_model.epochs, saved_model.metric), (best, validation_name(metric)), "{context}");
        assert_eq!(
            outcome.metrics,
            history.iter().find(|(epochs, _)| *epochs == best).unwrap().1,
            "{context}"
        );
        assert!(best < end && history.last().unwrap().1[&validation_name(metric)] > value, "{context}");
        assert!(
            (metrics[metric] / value - 1.0).abs() < 1e-6,
            "{context}: {}, expected {value}",
            metrics[metric]
        );
    }
}

#[test]
fn keep_last_returns_the_final_model() {
    let (outcome, history, metrics) = train_with_history("mf", OVERFITTING_MF, |run| {
        (run.stop.epochs, run.patience, run.keep) =
            (300, Some("2,train_objective".parse().unwrap()), Some(Keep::Last));
        run.stop.until = Some("train_rmse<=0.25".parse().unwrap());
    });
    let last = &history.last().unwrap().1;
    assert_eq!((outcome.reason.as_str(), &outcome.metrics, outcome.kept), ("until", last, None));
    assert!((metrics["test_rmse"] / last["validation_rmse"] - 1.0).abs() < 1e-6);
}

#[test]
fn patience_without_a_monitored_metric_is_rejected() {
    let error_for = |patience: &str| {
        let (mut run, train) = run("mf", 1);
        run.patience = Some(patience.parse().unwrap());
        crate::train(&Cluster::Threads(1), &run, &Source::new(train, None)).unwrap_err().to_string()
    };
    let error = error_for("3");
    assert!(
        error.contains("--patience 3: there is no held-out data") && error.contains("--validation 0.1"),
        "{error}"
    );
    let error = error_for("3,validation_rmse");
    assert!(
        error.contains("no such metric") && error.contains("validation metrics need --validation"),
        "{error}"
    );
}
