//! Tests of doubly separable softmax regression against softmax regression.

use super::*;
use crate::linear::testing::{data, rows};
use crate::softmax::Softmax;
use crate::testing::context;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::comm::Cluster;
use dunlin::data::Contents;
use dunlin::run::Run;
use dunlin::run::event::Event;
use dunlin::train::Source;
use std::sync::Mutex;

/// Returns a dataset with six classes, one of which has no examples, and some empty rows.
fn small_data(blocks: usize, dense: bool) -> Data {
    let (mut values, labels) = rows(240, 20, 5);
    values.iter_mut().step_by(40).for_each(|row| row.fill(0.0));
    data(&values, &labels, 6, blocks, dense)
}

/// Returns the optimal objective, computed by full-batch L-BFGS.
fn optimum(c: f64) -> f64 {
    let solver = crate::softmax::Solver::Lbfgs;
    let bias = crate::linear::Bias::None;
    let config = crate::softmax::Config { c, solver, bias, tolerance: 1e-6, ..Default::default() };
    let mut run = Serial::<Softmax>::new(&config, small_data(1, false), 1, 1, 3).expect("valid settings");
    (0..80).for_each(|_| run.epoch().expect("finite"));
    run.metrics(None).into_iter().find(|(name, _)| *name == "train_objective").expect("a known metric").1
}

fn train(config: &Config, lanes: usize, workers: usize, epochs: usize) -> dunlin::run::event::Outcome {
    let mut run = Run { workers, lanes, ..crate::run("ds-softmax", "rows").expect("the name exists") };
    run.settings = serde_json::to_value(config).expect("a value");
    run.stop.epochs = epochs;
    let source = Source::new(small_data(lanes, false), Some(small_data(lanes, true)));
    crate::train(&Cluster::Threads(workers), &run, &source).expect("trained")
}

#[test]
fn any_number_of_lanes_reaches_the_optimum_of_softmax() {
    let optimal_objective = optimum(0.2);
    // With four lanes, the six classes are split into eight blocks, so two blocks are empty.
    for lanes in [1, 2, 4, 8] {
        let config = Config { c: 0.2, tolerance: 1e-4, solver: Solver::Dual, ..Config::default() };
        let outcome = train(&config, lanes, 1, 200);
        let (actual, gap) = (outcome.metrics["train_objective"], outcome.metrics["relative_gap"]);
        assert!(gap <= 1e-4, "{lanes} lanes: gap {gap}");
        let excess = actual / optimal_objective - 1.0;
        assert!((-1e-5..2e-4).contains(&excess), "{lanes} lanes: got {actual}, expected {optimal_objective}");
    }
}

/// Returns a random dataset with `classes` classes.
fn many_classes(classes: usize, blocks: usize) -> Data {
    let (values, labels) = rows(160, 40, classes);
    data(&values, &labels, classes, blocks, false)
}

#[test]
fn dual_bound_is_valid_and_runs_do_not_diverge() {
    for (classes, lanes, c) in [1, 2, 4, 8]
        .into_iter()
        .flat_map(|lanes| [6, 20].map(|classes| (classes, lanes)))
        .flat_map(|(classes, lanes)| [0.01, 1.0, 100.0].map(|c| (classes, lanes, c)))
    {
        let context = format!("{classes} classes, {lanes} lanes, C = {c}");
        let config =
            Config { c, tolerance: 1e-5, passes: 1 + lanes % 3, solver: Solver::Dual, ..Config::default() };
        let mut run = Run { lanes, ..crate::run("ds-softmax", "rows").expect("the name exists") };
        run.settings = serde_json::to_value(&config).expect("a value");
        run.stop.epochs = 30;
        let result = objectives_by_epoch(&run, many_classes(classes, lanes));
        let min_primal = result.iter().fold(f64::INFINITY, |min_primal, (primal, _)| min_primal.min(*primal));
        for (epoch, (primal, dual)) in result.iter().enumerate() {
            let rounding = 1e-6 * primal.abs();
            assert!(*dual <= min_primal + rounding, "{context}: dual {dual} above primal {min_primal}");
            if lanes == 1 && epoch > 0 {
                let previous_dual = result[epoch - 1].1;
                assert!(*dual >= previous_dual - rounding, "{context}: {previous_dual} fell to {dual}");
            }
        }
        // Ill-conditioned problems (C = 100) need far more epochs to close the gap, but must not diverge.
        let [first, last] = [result[0].0, result[result.len() - 1].0];
        assert!(last <= first * (1.0 + 1e-4), "{context}: {result:?}");
    }
}

/// An observer that records the primal and dual objectives of each epoch.
struct ObjectiveRecorder<'a>(&'a Mutex<Vec<(f64, f64)>>);

impl dunlin::train::Observer for ObjectiveRecorder<'_> {
    fn event(&mut self, event: &Event) {
        if let Event::Evaluated { metrics, .. } = event {
            let mut objectives = self.0.lock().expect("no thread has panicked");
            objectives.push((metrics["train_objective"], metrics["dual_objective"]));
        }
    }
}

fn objectives_by_epoch(run: &Run, data: Data) -> Vec<(f64, f64)> {
    let (source, objectives) = (Source::new(data, None), Mutex::new(Vec::new()));
    let model = crate::find("ds-softmax").expect("a model");
    let outcome = Cluster::Threads(1)
        .run_closure(|comm| Ok(model.train(run, &source, comm, &mut ObjectiveRecorder(&objectives))?));
    outcome.expect("trained");
    objectives.into_inner().expect("no thread has panicked")
}

#[test]
fn converges_under_async_rotation() {
    let optimal_objective = optimum(0.2);
    let strategy = "rotation:async".parse().expect("a strategy");
    let config = Config { c: 0.2, tolerance: 1e-4, solver: Solver::Dual, ..Config::default() };
    let mut run =
        Run { lanes: 2, workers: 2, strategy, ..crate::run("ds-softmax", "rows").expect("the name exists") };
    run.settings = serde_json::to_value(&config).expect("a value");
    run.stop.epochs = 200;
    let outcome =
        crate::train(&Cluster::Threads(2), &run, &Source::new(small_data(2, false), None)).expect("trained");
    let actual = outcome.metrics["train_objective"];
    assert!(
        (-1e-5..2e-4).contains(&(actual / optimal_objective - 1.0)),
        "got {actual}, expected {optimal_objective}"
    );
}

#[test]
fn weights_match_duals_on_one_lane() {
    let config = Config { c: 0.5, tolerance: 1e-6, solver: Solver::Dual, ..Config::default() };
    for dense in [false, true] {
        let mut run =
            Serial::<DsSoftmax>::new(&config, small_data(1, dense), 1, 1, 3).expect("valid settings");
        (0..6).for_each(|_| run.epoch().expect("finite"));
        let (mut entries, labels) = Rows::new(&run.blocks()[0]).expect("labeled rows");
        let part = &run.locals[0].parts[0];
        let mut sums = vec![0.0f64; 6 * 20];
        for (row, label) in labels.iter().enumerate() {
            let duals = &part.duals[row * 6..][..6];
            assert!((duals.iter().sum::<f32>() - 1.0).abs() < 1e-3, "row {row}: {duals:?}");
            let (columns, values) = entries.row(row);
            for (class, dual) in duals.iter().enumerate() {
                let coefficient = f64::from(u8::from(class == *label as usize)) - f64::from(*dual);
                for (column, value) in columns.iter().zip(values) {
                    sums[class * 20 + *column as usize] += 0.5 * coefficient * f64::from(*value);
                }
            }
        }
        let weights = run.params.table::<f32>(WEIGHTS);
        for (index, sum) in sums.iter().enumerate() {
            let weight = f64::from(weights.row(index / 20)[index % 20]);
            assert!((weight - sum).abs() < 1e-3, "weight {index}: got {weight}, expected {sum}");
        }
    }
}

#[test]
fn stochastic_solver_approaches_the_optimum() {
    let optimal_objective = optimum(1.0);
    for lanes in [1, 3] {
        let config = Config { solver: Solver::Stochastic, rate: 0.1, ..Config::default() };
        let early = train(&config, lanes, 1, 2).metrics["train_objective"];
        let late = train(&config, lanes, 1, 40).metrics["train_objective"];
        assert!(
            late < early && late < 1.1 * optimal_objective,
            "{lanes} lanes: early {early}, late {late}, optimum {optimal_objective}"
        );
    }
}

#[test]
fn single_class_and_invalid_settings_are_rejected() {
    let shape = small_data(1, false).shape;
    let one_class = Shape { classes: vec![7], ..shape.clone() };
    let error_message = |config: Config, shape: &Shape| {
        DsSoftmax::new(&config, &context(shape)).expect_err("must be rejected").to_string()
    };
    assert!(error_message(Config::default(), &one_class).contains("at least two classes"));
    assert!(error_message(Config { c: 0.0, ..Config::default() }, &shape).contains("c = 0"));
    assert!(error_message(Config { tolerance: 1.0, ..Config::default() }, &shape).contains("tolerance = 1"));
    assert!(error_message(Config { passes: 0, ..Config::default() }, &shape).contains("passes = 0"));
    assert!(error_message(Config { rate: f64::NAN, ..Config::default() }, &shape).contains("rate = NaN"));
    let tiny_c = Config { solver: Solver::Stochastic, c: 1e-6, ..Config::default() };
    assert!(error_message(tiny_c, &shape).contains("overshoots"));
}

#[test]
fn macro_f1_is_over_the_classes_that_occur_or_are_predicted() {
    // f1_score([0, 0, 1, 1], [0, 2, 1, 0], average="macro") = (1/2 + 2/3 + 0) / 3; class 3 never appears.
    let mut sums = Sums::default();
    for (name, class) in [("hits", 0), ("wrong", 2), ("missed", 0), ("hits", 1), ("wrong", 0), ("missed", 1)]
    {
        sums.add_at(name, class, 1.0);
    }
    assert!((evaluate::macro_f1(&sums, 4).expect("rows") - 7.0 / 18.0).abs() < 1e-15);
    assert_eq!(evaluate::macro_f1(&Sums::default(), 4), None);
}

#[test]
fn test_metrics_are_omitted_without_rows_to_evaluate() {
    let mut run = Serial::<DsSoftmax>::new(&Config::default(), small_data(1, false), 1, 1, 3).expect("valid");
    run.epoch().expect("finite");
    let mut test = small_data(1, true);
    let names = |test: &Data| {
        let names = run.metrics(Some(test)).into_iter().map(|(name, _)| name);
        names.filter(|name| name.starts_with("test") || name.ends_with("f1")).collect::<Vec<_>>()
    };
    assert_eq!(names(&test), ["test_accuracy", "test_log_loss", "micro_f1", "macro_f1"]);
    let Contents::Dense(rows) = &mut test.blocks[0].contents else { panic!("dense") };
    rows.classes.fill(dunlin::data::UNKNOWN);
    assert_eq!(names(&test), ["test_accuracy", "test_unseen_labels", "micro_f1", "macro_f1"]);
    test.blocks.clear();
    assert_eq!(names(&test), [""; 0]);
}

#[test]
fn several_lanes_reject_c_too_large_for_single_precision() {
    let mut run = Run { workers: 1, lanes: 3, ..crate::run("ds-softmax", "rows").expect("the name exists") };
    run.settings = serde_json::json!({ "c": 1e8 });
    run.stop.epochs = 3;
    let result = crate::train(&Cluster::Threads(1), &run, &Source::new(small_data(3, false), None));
    let text = result.expect_err("must be rejected").to_string();
    assert!(text.contains("c = 100000000") && text.contains("--lanes 1"), "{text}");
}

/// Dense blocks always get tiles with all features.
#[test]
fn tiles_of_the_used_features_give_the_same_model() {
    let (count, width, classes) = (140, 900, 70);
    let row = |row: usize| {
        (0..width)
            .map(|column| f32::from((column + 7 * row).is_multiple_of(311) || column == row % 5))
            .collect()
    };
    let (values, labels): (Vec<Vec<f32>>, Vec<u32>) =
        (0..count).map(|index| (row(index), (index % classes) as u32)).unzip();
    let sparse = data(&values, &labels, classes, 3, false);
    let (model, _) = DsSoftmax::new(&Config::default(), &context(&sparse.shape)).unwrap();
    assert!(CompactBlock::new(&model, &sparse.blocks[0], 8).zeroed_tile(1).flat().len() < width / 4);

    for (solver, lanes, bias) in
        [("dual", 1, "true"), ("dual", 3, "false"), ("pcg", 3, "true"), ("dual-pcg", 3, "true")]
    {
        let mut run = Run { lanes, ..crate::run("ds-softmax", "rows").unwrap() };
        (run.settings, run.stop.epochs) = (MODEL.settings([("solver", solver), ("bias", bias)]).unwrap(), 8);
        let [compact, full] = [false, true].map(|is_dense| {
            let data = data(&values, &labels, classes, 3, is_dense);
            let source = Source::new(data.clone(), Some(data));
            let (outcome, saved) =
                MODEL.fit(&Cluster::Threads(1), &run, &source, &mut |_: &Event| {}).unwrap();
            (outcome.metrics["test_log_loss"], saved.params.table::<f32>(WEIGHTS).flat().to_vec())
        });
        assert!(compact == full && full.0 < (classes as f64).ln(), "{solver} on {lanes} lanes");
    }
}
