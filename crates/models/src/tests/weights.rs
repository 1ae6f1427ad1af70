//! A row of weight w counts like w rows, whatever the model, the solver, the layout and the cut.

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
                let own = if column == class { 2.0 } else { 0.0 };
                let value = if rng.below(3) == 0 { (rng.normal() + own + 0.5) as f32 } else { 0.0 };
                target += f64::from(value) * (column as f64 - 2.0);
                rows.values.push(value);
            }
            rows.classes.push(class as i64);
            rows.targets.push(target);
            rows.weights.push(rng.below(4) as f64);
        }
        rows
    }

    /// As many copies of each row as its weight says.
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
    let data = Data::from_dense(&rows.values, COLUMNS, Labels::None, &options, Some(&model.like())).unwrap();
    let mut all = Vec::new();
    model.predict(&data, &mut |_, values| all.extend_from_slice(values)).unwrap();
    all
}

/// Weights and copies end in the same optimum, by its value and by what it predicts.
#[track_caller]
fn same(case: &Case, rows: &Rows, tolerance: f32) {
    for layout in [Layout::Dense, Layout::Sparse] {
        let (by_weight, model) = train(case, rows, true, layout);
        let (by_copies, other) = train(case, &rows.repeated(), false, layout);
        let metrics = ["train_objective", "train_accuracy", "train_rmse"];
        for metric in metrics.iter().filter(|metric| by_copies.metrics.contains_key(**metric)) {
            let [own, wanted] = [&by_weight, &by_copies].map(|outcome| outcome.metrics[*metric]);
            assert!((own / wanted - 1.0).abs() < 2e-3, "{case:?}, {layout:?}: {metric} {own} for {wanted}");
        }
        let (own, wanted) = (predictions(&model, rows), predictions(&other, rows));
        let most = wanted.iter().fold(0.0f32, |most, value| most.max(value.abs()));
        let off = own.iter().zip(&wanted).map(|(own, wanted)| (own - wanted).abs()).fold(0.0, f32::max);
        assert!(off < tolerance * most, "{case:?}, {layout:?}: predictions differ by {off} of {most}");
    }
}

const FINE: (&str, &str) = ("tolerance", "1e-5");

#[test]
fn logistic() {
    let rows = Rows::new(150, 2);
    let solvers: [Case; 8] = [
        ("logistic", &[FINE], "allreduce", 1),
        ("logistic", &[FINE, ("bias", "free"), ("class_weight", "1=0.25")], "allreduce", 2),
        ("logistic", &[FINE, ("solver", "newton"), ("bias", "true")], "allreduce", 1),
        ("logistic", &[FINE, ("penalty", "l1"), ("bias", "true")], "allreduce", 2),
        ("logistic", &[FINE, ("solver", "dual"), ("bias", "true")], "bsp", 1),
        ("logistic", &[FINE, ("solver", "dual")], "allreduce", 2),
        ("logistic", &[("tolerance", "1e-4"), ("solver", "proximal"), ("bias", "true")], "bsp", 2),
        ("logistic", &[FINE, ("bias", "true")], "scheduled", 2),
    ];
    solvers.iter().for_each(|case| same(case, &rows, 0.02));
}

#[test]
fn softmax() {
    let rows = Rows::new(150, 3);
    let solvers: [Case; 4] = [
        ("softmax", &[FINE], "allreduce", 2),
        ("softmax", &[FINE, ("class_weight", "balanced")], "allreduce", 1),
        ("softmax", &[FINE, ("solver", "dual")], "allreduce", 2),
        ("softmax", &[FINE, ("solver", "lbfgs")], "allreduce", 1),
    ];
    solvers.iter().for_each(|case| same(case, &rows, 0.02));
}

#[test]
fn svm() {
    let rows = Rows::new(150, 3);
    let solvers: [Case; 3] = [
        ("svm", &[FINE], "allreduce", 2),
        ("svm", &[FINE, ("solver", "dual")], "allreduce", 1),
        ("svm", &[FINE, ("loss", "hinge"), ("c", "0.1")], "allreduce", 2),
    ];
    solvers.iter().for_each(|case| same(case, &rows, 0.02));
}

#[test]
fn lasso() {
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
    solvers.iter().for_each(|case| same(case, &rows, 0.002));
}

/// With all rows in a batch there is nothing left to chance but the start, which is the same.
#[test]
fn mlp() {
    let rows = Rows::new(150, 3);
    let [few, many] =
        [rows.weights.iter().filter(|weight| **weight > 0.0).count(), rows.repeated().classes.len()]
            .map(|rows| rows.to_string());
    let train = |rows: &Rows, batch: &str, weighted: bool| {
        let settings = [("batch", batch), ("hidden", "8"), ("class_weight", "2=3")];
        let (outcome, model) = train(&("mlp", &settings, "allreduce", 1), rows, weighted, Layout::Dense);
        (outcome.metrics["train_objective"], model)
    };
    let (own, wanted) = (train(&rows, &few, true), train(&rows.repeated(), &many, false));
    assert!((own.0 / wanted.0 - 1.0).abs() < 1e-4, "{} for {}", own.0, wanted.0);
    let pairs = predictions(&own.1, &rows).into_iter().zip(predictions(&wanted.1, &rows));
    assert!(pairs.into_iter().all(|(own, wanted)| (own - wanted).abs() < 1e-3));
}

/// Clusters far apart are found from any start; their centres are weighted means.
#[test]
fn kmeans() {
    let mut rows = Rows::new(90, 3);
    for (row, class) in rows.classes.iter().enumerate() {
        rows.values[row * COLUMNS + *class as usize] += 50.0;
    }
    for (start, lanes) in [("plusplus", 1), ("plusplus", 3), ("random", 2)] {
        let case: Case = ("kmeans", &[("clusters", "3"), ("start", start)], "allreduce", lanes);
        let found = [(true, &rows), (false, &rows.repeated())].map(|(weighted, rows)| {
            let (outcome, model) = train(&case, rows, weighted, Layout::Auto);
            let (centres, sizes) = (model.params.table::<f32>(0), model.params.table::<f64>(1));
            let centre = |k: usize| (0..COLUMNS).map(|feature| centres.row(feature)[k]).collect::<Vec<f32>>();
            let mut all: Vec<(f64, Vec<f32>)> = (0..3).map(|k| (sizes.row(0)[k], centre(k))).collect();
            all.sort_by(|a, b| a.1.partial_cmp(&b.1).unwrap());
            (outcome.metrics["train_objective"], all)
        });
        let [(own, centres), (wanted, others)] = found;
        if start == "random" && (own / wanted - 1.0).abs() > 0.1 {
            continue; // two of the three started in one cluster
        }
        assert!((own / wanted - 1.0).abs() < 1e-5, "{start}: {own} for {wanted}");
        for ((size, centre), (count, other)) in centres.iter().zip(&others) {
            assert_eq!(size, count);
            assert!(centre.iter().zip(other).all(|(own, wanted)| (own - wanted).abs() < 1e-4));
        }
    }
}

/// Weights are heeded, or refused.
#[test]
fn models_that_know_no_weights_say_so() {
    let rows = Rows::new(40, 2);
    let positive: Vec<f32> = rows.values.iter().map(|value| value.abs()).collect();
    for model in MODELS.iter().filter(|model| model.data == Kind::Labelled && !model.details.takes_weights) {
        let mut run = crate::run(model.name, "memory").unwrap();
        run.read = model.reading(&run.settings, ReadOptions::default()).unwrap();
        let labels = Labels::Classes(&rows.classes).weighted(&rows.weights);
        let data = Data::from_dense(&positive, COLUMNS, labels, &run.read, None).unwrap();
        let trained = model.fit(&Cluster::Threads(1), &run, &Source::new(data, None), &mut |_| {});
        let error = trained.err().map(|error| error.to_string()).unwrap_or_default();
        assert!(error.contains("the rows have weights"), "{}: {error:?}", model.name);
    }
}
