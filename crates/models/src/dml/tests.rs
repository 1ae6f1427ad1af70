mod reference;
mod sources;

use super::*;
use crate::testing::at;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::{DenseRows, Names, Pairing, SparseRows, UNKNOWN, pair};
use dunlin::placement::share;
use reference::differences;

/// Returns the default settings with the `descent` solver.
fn descent() -> Config {
    Config { solver: Solver::Descent, ..Config::default() }
}

/// Returns the instruction levels that this machine supports.
fn levels() -> Vec<Isa> {
    [Isa::Portable, Isa::Avx2, Isa::Avx512].into_iter().filter(|level| *level <= Isa::detected()).collect()
}

/// Returns rows of three classes that differ only in features 0 and 1. The other features are stronger noise
/// at various scales.
fn synthetic(rows: usize, features: usize, blocks: usize, seed: u64) -> Data {
    let mut rng = stream(seed, "test-classes", &[]);
    let (mut values, mut classes) = (Vec::new(), Vec::new());
    for _ in 0..rows {
        let class = rng.below(3);
        classes.push(class as u32);
        for feature in 0..features {
            let center = match feature {
                0 => [-1.0, 0.0, 1.0][class],
                1 => [1.0, -1.0, 1.0][class],
                _ => 0.0,
            };
            let (scale, noise) = (1.0 + feature as f64, if feature < 2 { 0.25 } else { 1.0 });
            values.push((5.0 + scale * (center + noise * rng.normal())) as f32);
        }
    }
    data(&values, &classes, blocks)
}

fn data(values: &[f32], classes: &[u32], blocks: usize) -> Data {
    let (rows, width) = (classes.len(), values.len() / classes.len());
    let shape = Shape {
        kind: Kind::Labelled,
        rows,
        columns: width,
        entries: values.len(),
        samples: rows,
        classes: vec![0, 1, 2],
        mean_target: 0.0,
        min_target: 0.0,
        max_target: 0.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    let block = |at: usize| {
        let range = share(rows, blocks, at);
        let contents = Contents::Dense(DenseRows {
            width,
            values: values[range.start * width..range.end * width].to_vec(),
            classes: classes[range.clone()].to_vec(),
            ..DenseRows::default()
        });
        Block { id: at as u32, first_row: range.start, end_row: range.end, contents }
    };
    Data { shape, names: Names::default(), blocks: (0..blocks).map(block).collect() }
}

/// Converts the data to sparse rows, dropping zeros.
fn sparse(mut data: Data) -> Data {
    for block in &mut data.blocks {
        let Contents::Dense(dense) = &block.contents else { continue };
        let mut rows = SparseRows { offsets: vec![0], classes: dense.classes.clone(), ..Default::default() };
        for row in dense.values.chunks(dense.width) {
            for (column, value) in row.iter().enumerate().filter(|(_, value)| **value != 0.0) {
                rows.columns.push(column as u32);
                rows.values.push(*value);
            }
            rows.offsets.push(rows.columns.len() as u32);
        }
        block.contents = Contents::Sparse(rows);
    }
    data
}

fn new_model(config: &Config, data: Data, lanes: usize) -> Serial<Dml> {
    Serial::<Dml>::new(config, data, lanes, 1, 4).unwrap()
}

fn metric(model: &Serial<Dml>, name: &str) -> f64 {
    model.metrics(None).into_iter().find(|metric| metric.0 == name).unwrap().1
}

fn table(model: &Serial<Dml>) -> Vec<f32> {
    model.params.table::<f32>(MAP).flat().to_vec()
}

fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|value| value.to_bits()).collect()
}

const FULL_RANK: Config = Config {
    solver: Solver::Descent,
    rank: 0,
    rate: 0.1,
    decay: 0.0,
    lambda: 0.7,
    margin: 0.8,
    prior: 1.5,
    batch: 10,
    source: Source::Labels,
    pairs_file: None,
    pairs: 0,
    held_out: 0.0,
    standardise: true,
};

#[test]
fn training_lowers_the_objective_and_knn_error() {
    for lanes in [1, 2, 4] {
        let (train, test) = (synthetic(600, 12, 4, 1), synthetic(200, 12, 1, 2));
        let mut model = new_model(&descent(), train.clone(), lanes);
        let error = |model: &Serial<Dml>| {
            model.algorithm.knn_error(&model.params, &train.blocks, &test.blocks, 3).unwrap()
        };
        let (objective, before) = (metric(&model, "train_objective"), error(&model));
        (0..10).for_each(|_| model.epoch().unwrap());
        let (objective_after, after) = (metric(&model, "train_objective"), error(&model));
        assert!(objective_after < 0.9 * objective, "{lanes} lanes: {objective} to {objective_after}");
        assert!(after < 0.5 * before && after < 0.05, "{lanes} lanes: {before} to {after}");
        assert!(metric(&model, "heldout_pair_loss") < 0.5);
        let metrics = model.metrics(Some(&test));
        assert!(metrics.iter().all(|metric| metric.1.is_finite()), "{metrics:?}");
    }
}

#[test]
fn low_rank_without_the_prior_learns_too() {
    let config = Config { rank: 3, prior: 0.0, rate: 0.05, ..descent() };
    for lanes in [1, 2, 4] {
        let train = synthetic(600, 12, 4, 1);
        let mut model = new_model(&config, train.clone(), lanes);
        let error = |model: &Serial<Dml>| {
            model.algorithm.knn_error(&model.params, &train.blocks, &train.blocks, 4).unwrap()
        };
        let (loss, before) = (metric(&model, "train_pair_loss"), error(&model));
        (0..15).for_each(|_| model.epoch().unwrap());
        let (loss_after, after) = (metric(&model, "train_pair_loss"), error(&model));
        assert!(loss_after < 0.6 * loss, "{lanes} lanes: {loss} to {loss_after}");
        assert!(after < before, "{lanes} lanes: {before} to {after}");
    }
}

#[test]
fn sparse_and_dense_rows_train_identically() {
    for (rank, prior) in [(0, 1.0), (3, 0.0)] {
        let config = Config { rank, prior, ..FULL_RANK };
        let mut zeros = synthetic(90, 7, 2, 5);
        for block in &mut zeros.blocks {
            if let Contents::Dense(rows) = &mut block.contents {
                rows.values.iter_mut().step_by(3).for_each(|value| *value = 0.0);
            }
        }
        let (mut dense, mut sparse) =
            (new_model(&config, zeros.clone(), 1), new_model(&config, sparse(zeros), 1));
        (0..2).for_each(|_| [&mut dense, &mut sparse].map(|model| model.epoch().unwrap()).fill(()));
        assert_eq!(bits(&table(&dense)), bits(&table(&sparse)));
        let block = &sparse.blocks()[0];
        let mut embeddings = Vec::new();
        let (algorithm, params) = (&sparse.algorithm, &sparse.params);
        algorithm.predict(block, params, &mut |_, embedding| embeddings.push(embedding.to_vec())).unwrap();
        let (map, rows) = (algorithm.map(params), Rows::of(block).unwrap());
        for (row, embedding) in embeddings.iter().enumerate() {
            let mut expected = vec![0.0; embedding.len()];
            rows.each(row, |column, value| {
                expected
                    .iter_mut()
                    .enumerate()
                    .for_each(|(i, z)| *z += map[i * 7 + column] * f64::from(value));
            });
            assert!(embedding.iter().zip(&expected).all(|(a, b)| (f64::from(*a) - b).abs() < 1e-4));
        }
    }
}

#[test]
fn the_metric_is_the_square_of_the_map_and_distances_start_at_one() {
    let config = Config { pairs: 20_000, held_out: 0.0, ..descent() };
    let model = new_model(&config, synthetic(400, 6, 1, 9), 1);
    let (map, metric) = (model.algorithm.map(&model.params), model.algorithm.metric(&model.params));
    let direct = |i: usize, j: usize| (0..6).map(|k| map[k * 6 + i] * map[k * 6 + j]).sum::<f64>();
    assert!((0..36).all(|at| (metric[at] - direct(at / 6, at % 6)).abs() < 1e-12));
    let pairs = differences(&model);
    let mean = |similar: bool| {
        let distances: Vec<f64> = pairs
            .iter()
            .filter(|pair| pair.1 == similar)
            .map(|pair| pair.0.iter().map(|v| f64::from(*v) * f64::from(*v)).sum())
            .collect();
        distances.iter().sum::<f64>() / distances.len() as f64
    };
    let random = mean(true) / 3.0 + mean(false) * 2.0 / 3.0;
    assert!((random - 1.0).abs() < 0.05, "{random}");
}

#[test]
fn divergence_error_reports_the_rate() {
    let config = Config { rate: 500.0, decay: 0.0, prior: 0.0, lambda: 0.0, ..descent() };
    let mut model = new_model(&config, synthetic(100, 4, 1, 2), 1);
    let error = (0..20).find_map(|_| model.epoch().err()).unwrap();
    assert!(matches!(&error, Error::Diverged(text) if text.contains("rate = 500")), "{error}");
    let mut model = new_model(&Config { rate: 500.0, ..descent() }, synthetic(100, 4, 1, 2), 1);
    (0..20).for_each(|_| model.epoch().unwrap()); // The relative step is bounded.
    assert!(table(&model).iter().all(|value| value.is_finite()));
}

#[test]
fn settings_and_data_are_checked() {
    let train = synthetic(10, 4, 1, 1);
    let invalid_configs = [
        Config { rank: 5, ..descent() },
        Config { rank: 2, ..descent() },
        Config { rate: f64::NAN, ..descent() },
        Config { margin: 0.0, ..descent() },
        Config { lambda: -1.0, ..descent() },
        Config { prior: f64::INFINITY, ..descent() },
        Config { batch: 0, ..descent() },
        Config { held_out: 0.6, ..descent() },
        Config { pairs_file: Some("p".into()), pairs: 5, ..descent() },
        Config { pairs_file: Some("p".into()), source: Source::Adjacent, ..descent() },
    ];
    for config in invalid_configs {
        assert!(matches!(Dml::new(&config, &at(&train.shape)), Err(Error::Usage(_))), "{config:?}");
    }
    let huge = Shape { columns: 1 << 20, ..train.shape.clone() };
    assert!(matches!(Dml::new(&descent(), &at(&huge)), Err(Error::Usage(_))));
    let mut bad = train.clone();
    if let Contents::Dense(rows) = &mut bad.blocks[0].contents {
        rows.values[7] = f32::NAN;
    }
    let error = Serial::<Dml>::new(&descent(), bad, 1, 1, 1).err().unwrap();
    assert!(matches!(error, Error::Data(_)), "{error}");
    assert!(serde_json::from_str::<Config>(r#"{"source":"adjacent","prior":0,"rank":2}"#).is_ok());
    assert!(serde_json::from_str::<Config>(r#"{"pair":3}"#).is_err());
}

#[test]
fn a_constant_feature_is_left_out() {
    let mut train = synthetic(60, 4, 1, 6);
    if let Contents::Dense(rows) = &mut train.blocks[0].contents {
        rows.values.iter_mut().skip(2).step_by(4).for_each(|value| *value = 7.0);
    }
    let mut model = new_model(&descent(), train, 1);
    model.epoch().unwrap();
    assert_eq!(model.algorithm.scales(&model.params)[2], 0.0);
    assert!(metric(&model, "train_objective").is_finite());
}

#[test]
fn closed_form_is_independent_of_lanes_and_layout() {
    let train = synthetic(300, 12, 60, 4);
    let one = new_model(&Config::default(), train.clone(), 1);
    assert!(one.algorithm.is_closed_form);
    let expected = one.algorithm.metric(&one.params);
    let largest = expected.iter().fold(0.0f64, |largest, value| largest.max(value.abs()));
    for (data, lanes) in [(train.clone(), 8), (sparse(train.clone()), 1), (synthetic(300, 12, 1, 4), 1)] {
        let other = new_model(&Config::default(), data, lanes);
        for (actual, expected) in other.algorithm.metric(&other.params).iter().zip(&expected) {
            assert!((actual - expected).abs() < 1e-5 * largest, "{lanes} lanes: {actual}, {expected}");
        }
    }
    let error = |model: &Serial<Dml>| {
        let test = synthetic(200, 12, 1, 5).blocks;
        model.algorithm.knn_error(&model.params, model.blocks(), &test, 5).unwrap()
    };
    let mut reference = new_model(&descent(), train, 1);
    let (before, closed) = (error(&reference), error(&one));
    (0..20).for_each(|_| reference.epoch().unwrap());
    assert!(
        closed < 0.5 * before && closed <= error(&reference) + 0.01,
        "{before} {closed} {}",
        error(&reference)
    );
    assert!(metric(&one, "train_pair_accuracy") > 0.6); // Ten of the twelve features are noise.
}

#[test]
fn auto_selects_closed_form_for_few_rows_or_many_features() {
    let shape = |rows, columns| Shape { rows, columns, ..synthetic(9, 2, 1, 1).shape };
    let is_closed_form = |config: &Config, shape| Dml::new(config, &at(&shape)).unwrap().0.is_closed_form;
    let reference = Config::default();
    for (rows, columns, expected) in
        [(90, 2, true), (1500, 200, true), (1500, 64, false), (900_000, 500, true)]
    {
        assert_eq!(is_closed_form(&reference, shape(rows, columns)), expected, "{rows} x {columns}");
    }
    assert!(!is_closed_form(&Config { rate: 0.2, ..reference.clone() }, shape(90, 2)));
    let explicit_pairs = Config { solver: Solver::Closed, source: Source::Adjacent, ..reference.clone() };
    assert!(
        Dml::new(&explicit_pairs, &at(&shape(90, 2))).unwrap_err().to_string().contains("requires labels")
    );
    let with_strategy =
        |config: &Config, strategy| Dml::new(config, &TrainingContext::alone(strategy, &shape(90, 2)));
    assert!(!with_strategy(&reference, StrategyKind::Ssp).unwrap().0.is_closed_form);
    let closed_config = Config { solver: Solver::Closed, ..reference };
    assert!(
        with_strategy(&closed_config, StrategyKind::Asp)
            .unwrap_err()
            .to_string()
            .contains("bsp or allreduce")
    );
}

/// Each lane has about eleven rows, in blocks of one row.
#[test]
fn eight_workers_match_one_on_a_tiny_dataset() {
    let metrics = |workers: usize| {
        let run = crate::run("dml", "rows").expect("known");
        let run = dunlin::run::Run { workers, lanes: workers, ..run };
        let source = dunlin::train::Source::new(synthetic(90, 2, 90, 3), None);
        let outcome = crate::train(&dunlin::comm::Cluster::Threads(workers), &run, &source).expect("trained");
        outcome.metrics["train_objective"]
    };
    assert!((metrics(8) / metrics(1) - 1.0).abs() < 1e-2, "{} {}", metrics(8), metrics(1));
}
