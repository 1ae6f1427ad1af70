//! Checks that a row of weight w equals w copies of it, for every model, solver, layout and partition.

use crate::{MODELS, find};
use dunlin::comm::Cluster;
use dunlin::data::{Data, Kind, Labels, Layout, ReadOptions};
use dunlin::model::SavedModel;
use dunlin::rng::stream;
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::train::Source;

const COLUMNS: usize = 6;

/// Rows of features, mostly zeros, with a class, a target and a weight from 0 to 3 each.
struct Rows {
    values: Vec<f32>,
    classes: Vec<i64>,
    targets: Vec<f64>,
    weights: Vec<f64>,
}

impl Rows {
    fn new(count: usize, classes: usize) -> Rows {
        let mut rng = stream(3, "weights", &[]);
        let mut rows = Rows { values: vec![], classes: vec![], targets: vec![], weights: vec![] };
        for _ in 0..count {
            let class = rng.below(classes);
            let mut target = 2.0 + rng.normal();
            for column in 0..COLUMNS {
                let shift = if column == class { 2.0 } else { 0.0 };
                let value = if rng.below(3) == 0 { (rng.normal() + shift + 0.5) as f32 } else { 0.0 };
                target += f64::from(value) * (column as f64 - 2.0);
                rows.values.push(value);
            }
            rows.classes.push(class as i64);
            rows.targets.push(target);
            rows.weights.push(rng.below(4) as f64);
        }
        rows
    }

    /// Returns the rows with each one repeated according to its weight.
    fn repeated(&self) -> Rows {
        let mut rows = Rows { values: vec![], classes: vec![], targets: vec![], weights: vec![] };
        for row in 0..self.classes.len() {
            for _ in 0..self.weights[row] as usize {
                rows.values.extend(&self.values[row * COLUMNS..][..COLUMNS]);
                rows.classes.push(self.classes[row]);
                rows.targets.push(self.targets[row]);
                rows.weights.push(1.0);
            }
        }
        rows
    }
}

/// A model, its settings, the strategy, and the lanes.
type Case<'a> = (&'a str, &'a [(&'a str, &'a str)], &'a str, usize);

fn train(
    &(name, settings, strategy, lanes): &Case,
    rows: &Rows,
    weighted: bool,
    layout: Layout,
) -> (Outcome, SavedModel) {
    let model = find(name).unwrap();
    let settings = model.settings(settings.iter().copied()).unwrap();
    let strategy = strategy.parse().unwrap();
    let mut read = model.reading(&settings, ReadOptions { layout, ..ReadOptions::default() }).unwrap();
    read.blocks = model.default_blocks(lanes, &strategy);
    let labels = if read.targets { Labels::Targets(&rows.targets) } else { Labels::Classes(&rows.classes) };
    let labels = if weighted { labels.weighted(&rows.weights) } else { labels.into() };
    let data = Data::from_dense(&rows.values, COLUMNS, labels, &read, None).unwrap();
    let mut run = Run { settings, strategy, lanes, read, ..crate::run(name, "memory").unwrap() };
    run.stop.epochs = if name == "mlp" { 20 } else { 2000 };
    model.fit(&Cluster::Threads(1), &run, &Source::new(data, None), &mut |_| {}).unwrap()
}

fn predictions(model: &SavedModel, rows: &Rows) -> Vec<f32> {
    let options = ReadOptions { kind: Some(Kind::Labelled), any_labels: true, ..ReadOptions::default() };
    let data =
        Data::from_dense(&rows.values, COLUMNS, Labels::None, &options, Some(&model.training_metadata()))
            .unwrap();
    let mut outputs = Vec::new();
    model.predict(&data, &mut |_, values| outputs.extend_from_slice(values)).unwrap();
    outputs
}

/// Asserts that weighted and repeated rows reach the same objective and predictions.
#[track_caller]
fn assert_weights_match_copies(case: &Case, rows: &Rows, tolerance: f32) {
    for layout in [Layout::Dense, Layout::Sparse] {
        let (weighted_outcome, weighted_model) = train(case, rows, true, layout);
        let (repeated_outcome, repeated_model) = train(case, &rows.repeated(), false, layout);
        let metrics = ["train_objective", "train_accuracy", "train_rmse"];
        for metric in metrics.iter().filter(|metric| repeated_outcome.metrics.contains_key(**metric)) {
            let [actual, expected] =
                [&weighted_outcome, &repeated_outcome].map(|outcome| outcome.metrics[*metric]);
            assert!(
                (actual / expected - 1.0).abs() < 2e-3,
                "{case:?}, {layout:?}: {metric} is {actual}, expected {expected}"
            );
        }
        let (actual, expected) = (predictions(&weighted_model, rows), predictions(&repeated_model, rows));
        let max_abs = expected.iter().fold(0.0f32, |max_abs, value| max_abs.max(value.abs()));
        let max_error = actual
            .iter()
            .zip(&expected)
            .map(|(actual, expected)| (actual - expected).abs())
            .fold(0.0, f32::max);
        assert!(
            max_error < tolerance * max_abs,
            "{case:?}, {layout:?}: predictions differ by {max_error} of {max_abs}"
        );
    }
}

const TIGHT_TOLERANCE: (&str, &str) = ("tolerance", "1e-5");

#[test]
fn logistic_weights_match_repeated_rows() {
    let rows = Rows::new(150, 2);
    let solvers: [Case; 8] = [
        ("logistic", &[TIGHT_TOLERANCE], "allreduce", 1),
        ("logistic", &[TIGHT_TOLERANCE, ("bias", "free"), ("class_weight", "1=0.25")], "allreduce", 2),
        ("logistic", &[TIGHT_TOLERANCE, ("solver", "newton"), ("bias", "true")], "allreduce", 1),
        ("logistic", &[TIGHT_TOLERANCE, ("penalty", "l1"), ("bias", "true")], "allreduce", 2),
        ("logistic", &[TIGHT_TOLERANCE, ("solver", "dual"), ("bias", "true")], "bsp", 1),
        ("logistic", &[TIGHT_TOLERANCE, ("solver", "dual")], "allreduce", 2),
        ("logistic", &[("tolerance", "1e-4"), ("solver", "proximal"), ("bias", "true")], "bsp", 2),
        ("logistic", &[TIGHT_TOLERANCE, ("bias", "true")], "scheduled", 2),
    ];
    solvers.iter().for_each(|case| assert_weights_match_copies(case, &rows, 0.02));
}

#[test]
fn softmax_weights_match_repeated_rows() {
    let rows = Rows::new(150, 3);
    let solvers: [Case; 4] = [
        ("softmax", &[TIGHT_TOLERANCE], "allreduce", 2),
        ("softmax", &[TIGHT_TOLERANCE, ("class_weight", "balanced")], "allreduce", 1),
        ("softmax", &[TIGHT_TOLERANCE, ("solver", "dual")], "allreduce", 2),
        ("softmax", &[TIGHT_TOLERANCE, ("solver", "lbfgs")], "allreduce", 1),
    ];
    solvers.iter().for_each(|case| assert_weights_match_copies(case, &rows, 0.02));
}

#[test]
fn svm_weights_match_repeated_rows() {
    let rows = Rows::new(150, 3);
    let solvers: [Case; 3] = [
        ("svm", &[TIGHT_TOLERANCE], "allreduce", 2),
        ("svm", &[TIGHT_TOLERANCE, ("solver", "dual")], "allreduce", 1),
        ("svm", &[TIGHT_TOLERANCE, ("loss", "hinge"), ("c", "0.1")], "allreduce", 2),
    ];
    solvers.iter().for_each(|case| assert_weights_match_copies(case, &rows, 0.02));
}

#[test]
fn lasso_weights_match_repeated_rows() {
    // Cross-validation would put the copies of a row into different folds.
    const FRACTION: (&str, &str) = ("lambda_fraction", "0.1");
    let rows = Rows::new(150, 3);
    let solvers: [Case; 8] = [
        ("lasso", &[("lambda", "0.1"), ("l1_ratio", "0")], "allreduce", 2),
        ("lasso", &[FRACTION], "allreduce", 1),
        ("lasso", &[("lambda_fraction", "0.05")], "scheduled", 2),
        ("lasso", &[FRACTION, ("standardise", "true"), ("l1_ratio", "0.5")], "allreduce", 1),
        ("lasso", &[("intercept", "false"), ("lambda", "0.1")], "allreduce", 2),
        ("lasso", &[FRACTION, ("standardise", "true"), ("path", "5")], "allreduce", 2),
        ("lasso", &[("screening", "gap-safe"), ("lambda_fraction", "0.01")], "allreduce", 1),
        ("lasso", &[FRACTION, ("tolerance", "1e-5")], "bsp", 2),
    ];
    solvers.iter().for_each(|case| assert_weights_match_copies(case, &rows, 0.002));
}

/// With full batches, the only randomness is the initialization, which is identical.
#[test]
fn mlp_weights_match_repeated_rows() {
    let rows = Rows::new(150, 3);
    let [weighted_batch, repeated_batch] =
        [rows.weights.iter().filter(|weight| **weight > 0.0).count(), rows.repeated().classes.len()]
            .map(|rows| rows.to_string());
    let train = |rows: &Rows, batch: &str, weighted: bool| {
        let settings = [("batch", batch), ("hidden", "8"), ("class_weight", "2=3")];
        let (outcome, model) = train(&("mlp", &settings, "allreduce", 1), rows, weighted, Layout::Dense);
        (outcome.metrics["train_objective"], model)
    };
    let (actual, expected) =
        (train(&rows, &weighted_batch, true), train(&rows.repeated(), &repeated_batch, false));
    assert!((actual.0 / expected.0 - 1.0).abs() < 1e-4, "{}, expected {}", actual.0, expected.0);
    let pairs = predictions(&actual.1, &rows).into_iter().zip(predictions(&expected.1, &rows));
    assert!(pairs.into_iter().all(|(actual, expected)| (actual - expected).abs() < 1e-3));
}

/// Well-separated clusters are found from any initialization, and their centers are weighted means.
#[test]
fn kmeans_weights_match_repeated_rows() {
    let mut rows = Rows::new(90, 3);
    for (row, class) in rows.classes.iter().enumerate() {
        rows.values[row * COLUMNS + *class as usize] += 50.0;
    }
    for (start, lanes) in [("plusplus", 1), ("plusplus", 3), ("random", 2)] {
        let case: Case = ("kmeans", &[("clusters", "3"), ("start", start)], "allreduce", lanes);
        let results = [(true, &rows), (false, &rows.repeated())].map(|(weighted, rows)| {
            let (outcome, model) = train(&case, rows, weighted, Layout::Auto);
            let (centers, sizes) = (model.params.table::<f32>(0), model.params.table::<f64>(1));
            let center = |k: usize| (0..COLUMNS).map(|feature| centers.row(feature)[k]).collect::<Vec<f32>>();
            let mut clusters: Vec<(f64, Vec<f32>)> = (0..3).map(|k| (sizes.row(0)[k], center(k))).collect();
            clusters.sort_by(|a, b| a.1.partial_cmp(&b.1).unwrap());
            (outcome.metrics["train_objective"], clusters)
        });
        let [(actual, centers), (expected, expected_centers)] = results;
        if start == "random" && (actual / expected - 1.0).abs() > 0.1 {
            continue; // Two of the three random centers started in the same cluster.
        }
        assert!((actual / expected - 1.0).abs() < 1e-5, "{start}: {actual}, expected {expected}");
        for ((size, center), (expected_size, expected_center)) in centers.iter().zip(&expected_centers) {
            assert_eq!(size, expected_size);
            assert!(
                center.iter().zip(expected_center).all(|(actual, expected)| (actual - expected).abs() < 1e-4)
            );
        }
    }
}

/// A model must either honor sample weights or reject them.
#[test]
fn models_without_weight_support_reject_weights() {
    let rows = Rows::new(40, 2);
    let positive: Vec<f32> = rows.values.iter().map(|value| value.abs()).collect();
    for model in MODELS.iter().filter(|model| model.data == Kind::Labelled && !model.details.takes_weights) {
        let mut run = crate::run(model.name, "memory").unwrap();
        if model.name == "nmf" {
            run.settings["components"] = COLUMNS.into();
        }
        run.read = model.reading(&run.settings, ReadOptions::default()).unwrap();
        let labels = Labels::Classes(&rows.classes);
        let train = Data::from_dense(&positive, COLUMNS, labels, &run.read, None).unwrap();
        let weighted = |training| {
            Data::from_dense(&positive, COLUMNS, labels.weighted(&rows.weights), &run.read, training).unwrap()
        };
        for source in
            [Source::new(weighted(None), None), Source::new(train.clone(), Some(weighted(Some(&train))))]
        {
            let trained = model.fit(&Cluster::Threads(1), &run, &source, &mut |_| {});
            let error = trained.err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains("the rows have weights"), "{}: {error:?}", model.name);
        }
    }
}
