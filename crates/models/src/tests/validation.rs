//! Data that are held out: measured as test data are, and what follows from it.

use super::samples;
use crate::{MODELS, find};
use dunlin::algorithm::metadata::validation_name;
use dunlin::comm::Cluster;
use dunlin::data::{Data, hold_out, read};
use dunlin::run::event::{Event, Outcome};
use dunlin::run::{Keep, Run};
use dunlin::train::Source;
use std::collections::BTreeMap;

fn run(model: &str, workers: usize) -> (Run, Data) {
    let mut run = crate::run(model, samples(model)[0]).unwrap();
    (run.workers, run.lanes, run.stop.epochs, run.validation) = (workers, 4, 2, Some(0.2));
    run.read.blocks = find(model).unwrap().default_blocks(run.lanes, &run.strategy);
    let train = read(&run.train, &run.read, None).unwrap();
    (run, train)
}

/// Rows that are held out give as validation data the metrics that they give as test data, beside others that are tested on.
#[test]
fn validation_data_are_measured_as_test_data_are() {
    for model in MODELS {
        let metrics = |workers: usize, is_test: bool| {
            let (run, all) = run(model.name, workers);
            let (train, held) = hold_out(all, run.held_out().unwrap(), &run.read).unwrap();
            let test = read(samples(model.name)[1], &run.read, Some(&train)).unwrap();
            let source = match is_test {
                true => Source::new(train, Some(held)),
                false => Source::new(train, Some(test)).validated_on(held).unwrap(),
            };
            crate::train(&Cluster::Threads(workers), &run, &source).unwrap().metrics
        };
        let (tested, validated) = (metrics(1, true), metrics(1, false));
        let notes = super::default_metrics(model).filter(|note| note.needs_test);
        for note in notes.clone() {
            let (expected, found) = (tested[note.name], validated[&validation_name(note.name)]);
            assert_eq!(
                expected.to_bits(),
                found.to_bits(),
                "{} {}: {expected}, {found}",
                model.name,
                note.name
            );
            assert_ne!(expected, validated[note.name], "{} {}: of other rows", model.name, note.name);
        }
        assert!(notes.count() > 0 && validated == metrics(4, false), "{}: on 4 workers", model.name);
    }
}

/// The epoch and the value of the best by `metric`, and the epoch at which somebody loses patience who waits for `patience` evaluations.
fn count(history: &[(usize, BTreeMap<String, f64>)], metric: &str, patience: usize) -> (usize, f64, usize) {
    let (mut best, mut left) = ((0, f64::INFINITY), patience);
    for (epochs, metrics) in history {
        if metrics[metric] < best.1 {
            (best, left) = ((*epochs, metrics[metric]), patience);
        } else {
            left -= 1;
        }
        if left == 0 {
            return (best.0, best.1, *epochs);
        }
    }
    panic!("it got better until the end: {best:?}");
}

type Trained = (Outcome, Vec<(usize, BTreeMap<String, f64>)>, BTreeMap<&'static str, f64>);

/// Trains until `change` says and gives what came out, every evaluation, and the metrics of the model on the rows that were held out.
fn trained(model: &str, set: &[(&str, &str)], change: impl FnOnce(&mut Run)) -> Trained {
    let (mut run, _) = run(model, 2);
    run.settings = find(model).unwrap().settings(set.iter().copied()).unwrap();
    change(&mut run);
    run.read.blocks = find(model).unwrap().default_blocks(run.lanes, &run.strategy);
    let all = read(&run.train, &run.read, None).unwrap();
    let (train, held) = hold_out(all, run.held_out().unwrap(), &run.read).unwrap();
    let source = Source::new(train, None).validated_on(held.clone()).unwrap();
    let mut history = Vec::new();
    let mut watch = |event: &Event| {
        if let Event::Evaluated { epochs, metrics, .. } = event {
            history.push((*epochs, metrics.clone()));
        }
    };
    let (outcome, saved) =
        find(model).unwrap().fit(&Cluster::Threads(run.workers), &run, &source, &mut watch).unwrap();
    let metrics = saved.evaluate(&held).unwrap().into_iter().collect();
    (outcome, history, metrics)
}

/// Model, settings, strategy, and the metric that tells.
type Case = (&'static str, &'static [(&'static str, &'static str)], &'static str, &'static str);

const OVERFITS: &[(&str, &str)] = &[("rank", "32"), ("regularisation", "0")];
const LEARNS: &[(&str, &str)] = &[("rate", "0.02"), ("hidden", "64")];

/// Under every kind of strategy a run ends where an independent count says, with the model of the best evaluation.
#[test]
fn patience_ends_a_run_and_the_best_model_is_left() {
    let cases: [Case; 9] = [
        ("mf", OVERFITS, "rotation", "test_rmse"),
        ("mf", OVERFITS, "rotation:async", "test_rmse"),
        ("mf", OVERFITS, "bsp", "test_rmse"),
        ("mf", OVERFITS, "ssp:2", "test_rmse"),
        ("mlp", LEARNS, "allreduce", "test_log_loss"),
        ("mlp", LEARNS, "gossip", "test_log_loss"),
        ("mlp", LEARNS, "auto", "test_log_loss"),
        ("ds-softmax", &[("solver", "stochastic"), ("c", "100")], "rotation", "test_log_loss"),
        ("softmax", &[("solver", "dual"), ("c", "1000"), ("tolerance", "1e-9")], "bsp", "test_log_loss"),
    ];
    for (model, set, strategy, metric) in cases {
        let told = format!("{model} under {strategy}");
        let (outcome, history, metrics) = trained(model, set, |run| {
            run.strategy = strategy.parse().unwrap();
            run.stop.epochs = 300;
            run.patience = Some("2".parse().unwrap());
        });
        let (best, value, end) = count(&history, &validation_name(metric), 2);
        assert_eq!((outcome.reason.as_str(), outcome.epochs), ("patience", end), "{told}");
        let kept = outcome.kept.unwrap();
        assert_eq!((kept.epochs, kept.metric), (best, validation_name(metric)), "{told}");
        assert_eq!(outcome.metrics, history.iter().find(|(epochs, _)| *epochs == best).unwrap().1, "{told}");
        assert!(best < end && history.last().unwrap().1[&validation_name(metric)] > value, "{told}");
        assert!((metrics[metric] / value - 1.0).abs() < 1e-6, "{told}: {} for {value}", metrics[metric]);
    }
}

#[test]
fn the_last_model_is_left_to_who_asks_for_it() {
    let (outcome, history, metrics) = trained("mf", OVERFITS, |run| {
        (run.stop.epochs, run.patience, run.keep) =
            (300, Some("2,train_objective".parse().unwrap()), Some(Keep::Last));
        run.stop.until = Some("train_rmse<=0.25".parse().unwrap());
    });
    let last = &history.last().unwrap().1;
    assert_eq!((outcome.reason.as_str(), &outcome.metrics, outcome.kept), ("until", last, None));
    assert!((metrics["test_rmse"] / last["validation_rmse"] - 1.0).abs() < 1e-6);
}

#[test]
fn where_nothing_tells_patience_is_refused() {
    let refused = |patience: &str| {
        let (mut run, train) = run("mf", 1);
        run.patience = Some(patience.parse().unwrap());
        crate::train(&Cluster::Threads(1), &run, &Source::new(train, None)).unwrap_err().to_string()
    };
    let error = refused("3");
    assert!(
        error.contains("--patience 3: there are no data") && error.contains("--validation 0.1"),
        "{error}"
    );
    let error = refused("3,validation_rmse");
    assert!(
        error.contains("no such metric here") && error.contains("validation data --validation"),
        "{error}"
    );
}
