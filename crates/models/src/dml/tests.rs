//! Tests of metric learning against a scalar reference and finite differences, and of pair sampling.

use super::*;
use crate::testing::{context, metric};
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::{DenseRows, Names, Pairing, SparseRows, UNKNOWN, pair_rows};
use dunlin::placement::share;

/// Returns the default settings with the `descent` solver.
fn descent_config() -> Config {
    Config { solver: Solver::Descent, ..Config::default() }
}

/// Returns rows of three classes that differ only in features 0 and 1. The other features are stronger noise
/// at various scales.
fn synthetic_data(rows: usize, features: usize, blocks: usize, seed: u64) -> Data {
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
    let block = |index: usize| {
        let range = share(rows, blocks, index);
        let contents = Contents::Dense(DenseRows {
            width,
            values: values[range.start * width..range.end * width].to_vec(),
            classes: classes[range.clone()].to_vec(),
            ..DenseRows::default()
        });
        Block { id: index as u32, first_row: range.start, end_row: range.end, contents }
    };
    Data { shape, names: Names::default(), blocks: (0..blocks).map(block).collect() }
}

/// Converts the data to sparse rows, dropping zeros.
fn to_sparse(mut data: Data) -> Data {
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

fn table(model: &Serial<Dml>) -> Vec<f32> {
    model.params.table::<f32>(TRANSFORM).flat().to_vec()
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
    source: PairSource::Labels,
    pairs_file: None,
    pairs: 0,
    held_out: 0.0,
    standardise: true,
};

#[test]
fn training_lowers_the_objective_and_knn_error() {
    for lanes in [1, 2, 4] {
        let (train, test) = (synthetic_data(600, 12, 4, 1), synthetic_data(200, 12, 1, 2));
        let mut model = new_model(&descent_config(), train.clone(), lanes);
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
fn low_rank_training_without_a_prior_lowers_the_loss() {
    let config = Config { rank: 3, prior: 0.0, rate: 0.05, ..descent_config() };
    for lanes in [1, 2, 4] {
        let train = synthetic_data(600, 12, 4, 1);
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
        let mut with_zeros = synthetic_data(90, 7, 2, 5);
        for block in &mut with_zeros.blocks {
            if let Contents::Dense(rows) = &mut block.contents {
                rows.values.iter_mut().step_by(3).for_each(|value| *value = 0.0);
            }
        }
        let (mut dense, mut sparse) =
            (new_model(&config, with_zeros.clone(), 1), new_model(&config, to_sparse(with_zeros), 1));
        (0..2).for_each(|_| [&mut dense, &mut sparse].map(|model| model.epoch().unwrap()).fill(()));
        assert_eq!(bits(&table(&dense)), bits(&table(&sparse)));
        let block = &sparse.blocks()[0];
        let mut embeddings = Vec::new();
        let (algorithm, params) = (&sparse.algorithm, &sparse.params);
        algorithm.predict(block, params, &mut |_, embedding| embeddings.push(embedding.to_vec())).unwrap();
        let (transform, rows) = (algorithm.transform(params), Rows::of(block).unwrap());
        for (row, embedding) in embeddings.iter().enumerate() {
            let mut expected = vec![0.0; embedding.len()];
            rows.for_each_value(row, |column, value| {
                expected
                    .iter_mut()
                    .enumerate()
                    .for_each(|(i, z)| *z += transform[i * 7 + column] * f64::from(value));
            });
            assert!(embedding.iter().zip(&expected).all(|(a, b)| (f64::from(*a) - b).abs() < 1e-4));
        }
    }
}

#[test]
fn metric_is_the_gram_matrix_of_the_transform_and_initial_distances_average_one() {
    let config = Config { pairs: 20_000, held_out: 0.0, ..descent_config() };
    let model = new_model(&config, synthetic_data(400, 6, 1, 9), 1);
    let (transform, metric) =
        (model.algorithm.transform(&model.params), model.algorithm.metric(&model.params));
    let gram_element =
        |i: usize, j: usize| (0..6).map(|k| transform[k * 6 + i] * transform[k * 6 + j]).sum::<f64>();
    assert!((0..36).all(|index| (metric[index] - gram_element(index / 6, index % 6)).abs() < 1e-12));
    let pairs = scaled_differences(&model);
    let mean = |similar: bool| {
        let distances: Vec<f64> = pairs
            .iter()
            .filter(|pair| pair.1 == similar)
            .map(|pair| pair.0.iter().map(|v| f64::from(*v) * f64::from(*v)).sum())
            .collect();
        distances.iter().sum::<f64>() / distances.len() as f64
    };
    let mean_random_distance = mean(true) / 3.0 + mean(false) * 2.0 / 3.0;
    assert!((mean_random_distance - 1.0).abs() < 0.05, "{mean_random_distance}");
}

#[test]
fn divergence_error_reports_the_rate() {
    let config = Config { rate: 500.0, decay: 0.0, prior: 0.0, lambda: 0.0, ..descent_config() };
    let mut model = new_model(&config, synthetic_data(100, 4, 1, 2), 1);
    let error = (0..20).find_map(|_| model.epoch().err()).unwrap();
    std::assert_matches!(&error, Error::Diverged(text) if text.contains("rate = 500"));
    let mut model = new_model(&Config { rate: 500.0, ..descent_config() }, synthetic_data(100, 4, 1, 2), 1);
    (0..20).for_each(|_| model.epoch().unwrap()); // The relative step is bounded.
    assert!(table(&model).iter().all(|value| value.is_finite()));
}

#[test]
fn settings_and_data_are_checked() {
    let train = synthetic_data(10, 4, 1, 1);
    let invalid_configs = [
        Config { rank: 5, ..descent_config() },
        Config { rank: 2, ..descent_config() },
        Config { rate: f64::NAN, ..descent_config() },
        Config { margin: 0.0, ..descent_config() },
        Config { lambda: -1.0, ..descent_config() },
        Config { prior: f64::INFINITY, ..descent_config() },
        Config { batch: 0, ..descent_config() },
        Config { held_out: 0.6, ..descent_config() },
        Config { pairs_file: Some("p".into()), pairs: 5, ..descent_config() },
        Config { pairs_file: Some("p".into()), source: PairSource::Adjacent, ..descent_config() },
    ];
    for config in invalid_configs {
        std::assert_matches!(Dml::new(&config, &context(&train.shape)), Err(Error::Usage(_)), "{config:?}");
    }
    let huge = Shape { columns: 1 << 20, ..train.shape.clone() };
    std::assert_matches!(Dml::new(&descent_config(), &context(&huge)), Err(Error::Usage(_)));
    let mut bad = train.clone();
    if let Contents::Dense(rows) = &mut bad.blocks[0].contents {
        rows.values[7] = f32::NAN;
    }
    let error = Serial::<Dml>::new(&descent_config(), bad, 1, 1, 1).err().unwrap();
    std::assert_matches!(error, Error::Data(_));
    assert!(serde_json::from_str::<Config>(r#"{"source":"adjacent","prior":0,"rank":2}"#).is_ok());
    assert!(serde_json::from_str::<Config>(r#"{"pair":3}"#).is_err());
}

#[test]
fn constant_feature_gets_zero_scale() {
    let mut train = synthetic_data(60, 4, 1, 6);
    if let Contents::Dense(rows) = &mut train.blocks[0].contents {
        rows.values.iter_mut().skip(2).step_by(4).for_each(|value| *value = 7.0);
    }
    let mut model = new_model(&descent_config(), train, 1);
    model.epoch().unwrap();
    assert_eq!(model.algorithm.scales(&model.params)[2], 0.0);
    assert!(metric(&model, "train_objective").is_finite());
}

#[test]
fn closed_form_is_independent_of_lanes_and_layout() {
    let train = synthetic_data(300, 12, 60, 4);
    let single_lane = new_model(&Config::default(), train.clone(), 1);
    assert!(single_lane.algorithm.is_closed_form);
    let expected = single_lane.algorithm.metric(&single_lane.params);
    let largest = expected.iter().fold(0.0f64, |largest, value| largest.max(value.abs()));
    for (data, lanes) in
        [(train.clone(), 8), (to_sparse(train.clone()), 1), (synthetic_data(300, 12, 1, 4), 1)]
    {
        let other = new_model(&Config::default(), data, lanes);
        for (actual, expected) in other.algorithm.metric(&other.params).iter().zip(&expected) {
            assert!((actual - expected).abs() < 1e-5 * largest, "{lanes} lanes: {actual}, {expected}");
        }
    }
    let error = |model: &Serial<Dml>| {
        let test = synthetic_data(200, 12, 1, 5).blocks;
        model.algorithm.knn_error(&model.params, model.blocks(), &test, 5).unwrap()
    };
    let mut reference = new_model(&descent_config(), train, 1);
    let (before, closed_form_error) = (error(&reference), error(&single_lane));
    (0..20).for_each(|_| reference.epoch().unwrap());
    assert!(
        closed_form_error < 0.5 * before && closed_form_error <= error(&reference) + 0.01,
        "{before} {closed_form_error} {}",
        error(&reference)
    );
    assert!(metric(&single_lane, "train_pair_accuracy") > 0.6); // Ten of the twelve features are noise.
}

#[test]
fn auto_selects_closed_form_for_few_rows_or_many_features() {
    let shape = |rows, columns| Shape { rows, columns, ..synthetic_data(9, 2, 1, 1).shape };
    let is_closed_form =
        |config: &Config, shape| Dml::new(config, &context(&shape)).unwrap().0.is_closed_form;
    let reference = Config::default();
    for (rows, columns, expected) in
        [(90, 2, true), (1500, 200, true), (1500, 64, false), (900_000, 500, true)]
    {
        assert_eq!(is_closed_form(&reference, shape(rows, columns)), expected, "{rows} x {columns}");
    }
    assert!(!is_closed_form(&Config { rate: 0.2, ..reference.clone() }, shape(90, 2)));
    let explicit_pairs = Config { solver: Solver::Closed, source: PairSource::Adjacent, ..reference.clone() };
    assert!(
        Dml::new(&explicit_pairs, &context(&shape(90, 2)))
            .unwrap_err()
            .to_string()
            .contains("requires labels")
    );
    let with_strategy =
        |config: &Config, strategy| Dml::new(config, &TrainingContext::single_lane(strategy, &shape(90, 2)));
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
        let source = dunlin::train::Source::new(synthetic_data(90, 2, 90, 3), None);
        let outcome = crate::train(&dunlin::comm::Cluster::Threads(workers), &run, &source).expect("trained");
        outcome.metrics["train_objective"]
    };
    assert!((metrics(8) / metrics(1) - 1.0).abs() < 1e-2, "{} {}", metrics(8), metrics(1));
}

/// Returns the scaled differences of the pairs of block 0, in the order of epoch 0.
fn scaled_differences(model: &Serial<Dml>) -> Vec<(Vec<f32>, bool)> {
    let block = &model.blocks()[0];
    let unit = Unit { seed: 4, ..Unit::single_lane(block) };
    let (pairs, rows) = (&model.locals[0], Rows::of(block).unwrap());
    let scales = model.algorithm.scales(&model.params);
    let order = pairs::epoch_order(&unit, pairs.train_count());
    let scaled_difference = |index: &u32| {
        let mut difference = vec![0.0; scales.len()];
        rows.difference(pairs.rows[*index as usize], |column, value| {
            difference[column] = value * scales[column]
        });
        (difference, pairs.similar[*index as usize])
    };
    order.iter().map(scaled_difference).collect()
}

/// Runs one epoch of the documented algorithm in scalar arithmetic. `transform[j]` is column j of L.
fn scalar_epoch(transform: &mut [Vec<f32>], pairs: &[(Vec<f32>, bool)], config: &Config) {
    let (features, rank) = (transform.len(), transform[0].len());
    let [rate, lambda, margin, prior] =
        [config.rate, config.lambda, config.margin, config.prior].map(|value| value as f32);
    for batch in pairs.chunks(config.batch) {
        let mut embeddings = Vec::new();
        for (difference, similar) in batch {
            let mut embedding = vec![0.0f32; rank];
            for (value, column) in difference.iter().zip(&*transform).filter(|(value, _)| **value != 0.0) {
                embedding.iter_mut().zip(column).for_each(|(z, l)| *z = value.mul_add(*l, *z));
            }
            let distance = squared_norm(&embedding);
            let weight = if *similar {
                1.0
            } else if distance < margin {
                -lambda
            } else {
                0.0
            };
            embeddings.push((embedding, weight));
        }
        let size = batch.len() as f32;
        if prior == 0.0 {
            let step = -rate * features as f32 * 2.0 / size;
            for ((embedding, weight), (difference, _)) in embeddings.iter().zip(batch) {
                for (value, column) in difference.iter().zip(&mut *transform) {
                    let delta = step * weight * value;
                    if delta != 0.0 {
                        column.iter_mut().zip(embedding).for_each(|(l, z)| *l = delta.mul_add(*z, *l));
                    }
                }
            }
            continue;
        }
        let (prior_weight, pair_weight) =
            (prior / (1.0 + prior), 2.0 * features as f32 / (size * (1.0 + prior)));
        let mut gram = vec![vec![0.0f32; rank]; rank];
        let rows = embeddings
            .iter()
            .map(|(embedding, weight)| (embedding, weight * pair_weight))
            .filter(|row| row.1 != 0.0);
        for (row, weight) in rows.chain(transform.iter().map(|column| (column, prior_weight))) {
            for (i, sums) in gram.iter_mut().enumerate() {
                sums.iter_mut()
                    .zip(row)
                    .for_each(|(sum, value)| *sum = (weight * row[i]).mul_add(*value, *sum));
            }
        }
        (0..rank).for_each(|i| gram[i][i] -= prior_weight);
        let stride = TableSpec::new("L", 1, rank).stride();
        let flat: Vec<f32> =
            gram.iter().flat_map(|row| row.iter().copied().chain(vec![0.0; stride - rank])).collect();
        let norm = squared_norm(&flat).sqrt();
        let step = if rate * norm > 0.7 { 0.7 / norm } else { rate };
        for column in &mut *transform {
            for (value, row) in column.clone().iter().zip(&gram) {
                column.iter_mut().zip(row).for_each(|(l, g)| *l = (-step * value).mul_add(*g, *l));
            }
        }
    }
}

fn squared_norm(values: &[f32]) -> f32 {
    let mut sums = vec![0.0f32; 16];
    values.iter().enumerate().for_each(|(index, v)| sums[index % 16] = v.mul_add(*v, sums[index % 16]));
    while sums.len() > 1 {
        let half = sums.len() / 2;
        sums = (0..half).map(|index| sums[index] + sums[index + half]).collect();
    }
    sums[0]
}

#[test]
fn one_lane_matches_a_scalar_loop_on_every_instruction_set() {
    for (features, rank, prior) in [(5, 0, 1.5), (12, 0, 0.3), (19, 0, 1.0), (12, 5, 0.0), (9, 0, 0.0)] {
        let config = Config { rank, prior, ..FULL_RANK };
        let mut model = new_model(&config, synthetic_data(60, features, 1, 8), 1);
        let transform = model.params.table::<f32>(TRANSFORM);
        let mut expected: Vec<Vec<f32>> = (0..features).map(|row| transform.row(row).to_vec()).collect();
        scalar_epoch(&mut expected, &scaled_differences(&model), &config);
        model.epoch().unwrap();
        for isa in Isa::available() {
            let mut other = new_model(&config, synthetic_data(60, features, 1, 8), 1);
            other.algorithm = other.algorithm.with_isa(isa);
            other.epoch().unwrap();
            assert_eq!(bits(&table(&other)), bits(&table(&model)), "{isa:?}");
        }
        let transform = model.params.table::<f32>(TRANSFORM);
        for (row, expected) in expected.iter().enumerate() {
            assert_eq!(
                bits(transform.row(row)),
                bits(expected),
                "{features} features, rank {rank}, prior {prior}"
            );
            assert!(expected.iter().all(|value| value.is_finite()));
        }
    }
}

/// Returns the objective J in double precision. `transform` is L in row-major order, (rank, features).
fn objective(transform: &[f64], pairs: &[(Vec<f32>, bool)], config: &Config, features: usize) -> f64 {
    let mut sum = 0.0;
    for (difference, similar) in pairs {
        let embedding = transform
            .chunks(features)
            .map(|row| -> f64 { row.iter().zip(difference).map(|(l, v)| l * f64::from(*v)).sum() });
        let distance: f64 = embedding.map(|z| z * z).sum();
        sum += if *similar { distance } else { config.lambda * (config.margin - distance).max(0.0) };
    }
    let mut objective = sum / pairs.len() as f64;
    if config.prior > 0.0 {
        let mut gram = vec![0.0; features * features];
        for (i, left) in transform.chunks(features).enumerate() {
            for (j, right) in transform.chunks(features).enumerate() {
                gram[i * features + j] = left.iter().zip(right).map(|(a, b)| a * b).sum();
            }
        }
        let trace: f64 = transform.iter().map(|v| v * v).sum();
        let divergence = trace - log_determinant(&mut gram, features) - features as f64;
        objective += config.prior / (2.0 * features as f64) * divergence;
    }
    objective
}

/// A full-batch step follows the numerical gradient, multiplied by LᵀL if the prior is enabled.
#[test]
fn step_matches_the_numerical_gradient() {
    for prior in [0.0, 1.5] {
        let (features, rate) = (4, 1e-3);
        let config = Config { prior, rate, batch: 10_000, ..FULL_RANK };
        let mut model = new_model(&config, synthetic_data(40, features, 1, 3), 1);
        model.epoch().unwrap(); // Move away from the identity.
        let config = Config { rate: 0.1, ..config };
        model.algorithm.config = config.clone();
        (0..3).for_each(|_| model.epoch().unwrap());
        let config = Config { rate, ..config };
        model.algorithm.config = config.clone();
        let pairs = scaled_differences(&model);
        let transform = |model: &Serial<Dml>| -> Vec<f64> {
            let table = model.params.table::<f32>(TRANSFORM);
            (0..16).map(|index| f64::from(table.row(index % 4)[index / 4])).collect()
        };
        let before = transform(&model);
        model.epoch().unwrap();
        let after = transform(&model);
        let gradient: Vec<f64> = (0..16)
            .map(|index| {
                let shifted = |delta: f64| {
                    let mut transform = before.clone();
                    transform[index] += delta;
                    objective(&transform, &pairs, &config, features)
                };
                (shifted(1e-6) - shifted(-1e-6)) / 2e-6
            })
            .collect();
        let product = |a: &[f64], b: &[f64]| -> Vec<f64> {
            (0..16).map(|index| (0..4).map(|k| a[index / 4 * 4 + k] * b[k * 4 + index % 4]).sum()).collect()
        };
        let transposed: Vec<f64> = (0..16).map(|index| before[index % 4 * 4 + index / 4]).collect();
        let metric = product(&transposed, &before);
        let direction = if prior > 0.0 { product(&gradient, &metric) } else { gradient };
        for index in 0..16 {
            let actual = (before[index] - after[index]) / (rate * 4.0 / (1.0 + prior));
            assert!(
                (actual - direction[index]).abs() < 1e-3,
                "{prior} {index}: {actual} {}",
                direction[index]
            );
        }
    }
}

#[test]
fn pairs_follow_the_labels() {
    let train = synthetic_data(100, 3, 2, 1);
    let model = new_model(&Config { pairs: 101, held_out: 0.25, ..descent_config() }, train, 1);
    for (block, pairs) in model.blocks().iter().zip(&model.locals) {
        let classes = Rows::of(block).unwrap().classes();
        assert_eq!((pairs.rows.len(), pairs.held_out), (51, 12));
        for ([a, b], similar) in pairs.rows.iter().zip(&pairs.similar) {
            assert_ne!(a, b);
            assert_eq!(classes[*a as usize] == classes[*b as usize], *similar);
        }
        let similar = pairs.similar.iter().filter(|similar| **similar).count();
        assert_eq!(similar, 26);
    }
    let one_class = data(&[1.0, 2.0, 3.0, 4.0], &[1, 1, UNKNOWN, 1], 1);
    let rows = Rows::of(&one_class.blocks[0]).unwrap();
    let pairs = Pairs::sample(&rows, 10, &mut stream(1, "test-draw", &[]));
    assert_eq!(pairs.rows.len(), 5);
    assert!(pairs.rows.iter().flatten().all(|row| *row != 2));
    assert!(pairs.similar.iter().all(|similar| *similar));
}

/// Pairs adjacent rows of `data` and partitions the pairs into `blocks` blocks.
fn pair_adjacent_rows(data: Data, blocks: usize) -> Data {
    pair_rows(data, "test", &Pairing::Adjacent, blocks, false).unwrap()
}

#[test]
fn held_out_pairs_are_independent_of_block_boundaries() {
    let config = Config { source: PairSource::Adjacent, held_out: 0.15, ..descent_config() };
    let held_out_pairs = |input_blocks: usize, blocks: usize| {
        let model =
            new_model(&config, pair_adjacent_rows(synthetic_data(200, 3, input_blocks, 8), blocks), 1);
        let mut held_out_pairs = Vec::new();
        for (block, pairs) in model.blocks().iter().zip(&model.locals) {
            let rows = Rows::of(block).unwrap();
            for index in pairs.train_count()..pairs.rows.len() {
                let mut difference = Vec::new();
                rows.difference(pairs.rows[index], |_, value| difference.push(value.to_bits()));
                held_out_pairs.push((difference, pairs.similar[index]));
            }
        }
        held_out_pairs.sort();
        held_out_pairs
    };
    let (one_block, many_blocks) = (held_out_pairs(1, 1), held_out_pairs(3, 17));
    assert_eq!((one_block.len(), &one_block), (15, &many_blocks));
    let model_with_blocks =
        |blocks| new_model(&config, pair_adjacent_rows(synthetic_data(200, 3, 2, 8), blocks), 1);
    let scales = |model: &Serial<Dml>| model.algorithm.scales(&model.params);
    let (one_block, many_blocks) = (scales(&model_with_blocks(1)), scales(&model_with_blocks(17)));
    assert!(
        one_block.iter().zip(&many_blocks).all(|(a, b)| (a / b - 1.0).abs() < 1e-6),
        "{one_block:?} {many_blocks:?}"
    );
}

#[test]
fn explicit_pairs_train_on_one_or_several_lanes() {
    let config = Config { source: PairSource::Adjacent, ..descent_config() };
    for lanes in [1, 3] {
        let (train, rows) =
            (pair_adjacent_rows(synthetic_data(800, 8, 1, 1), 6), synthetic_data(300, 8, 1, 2));
        let mut model = new_model(&config, train, lanes);
        let error = |model: &Serial<Dml>| {
            model.algorithm.knn_error(&model.params, &rows.blocks, &rows.blocks, 4).unwrap()
        };
        let (objective, before) = (metric(&model, "train_objective"), error(&model));
        (0..10).for_each(|_| model.epoch().unwrap());
        let (objective_after, after) = (metric(&model, "train_objective"), error(&model));
        assert!(objective_after < 0.95 * objective, "{lanes} lanes: {objective} to {objective_after}");
        assert!(after < 0.5 * before, "{lanes} lanes: {before} to {after}");
    }
}

#[test]
fn test_metrics_are_independent_of_block_boundaries() {
    let mut model = new_model(&descent_config(), synthetic_data(300, 6, 3, 1), 1);
    (0..3).for_each(|_| model.epoch().unwrap());
    // Sort by class, so that a single block cannot form dissimilar pairs.
    let mut sorted_rows: Vec<(u32, Vec<f32>)> = Vec::new();
    if let Contents::Dense(rows) = &synthetic_data(120, 6, 1, 7).blocks[0].contents {
        sorted_rows = rows.classes.iter().copied().zip(rows.values.chunks(6).map(<[f32]>::to_vec)).collect();
    }
    sorted_rows.sort_by_key(|row| row.0);
    let classes: Vec<u32> = sorted_rows.iter().map(|row| row.0).collect();
    let values: Vec<f32> = sorted_rows.into_iter().flat_map(|row| row.1).collect();
    let test_metrics = |input_blocks: usize, blocks: usize| {
        let test =
            pair_rows(data(&values, &classes, input_blocks), "test", &Pairing::Labels, blocks, true).unwrap();
        let metrics = model.metrics(Some(&test));
        ["test_pair_loss", "test_pair_accuracy"]
            .map(|name| metrics.iter().find(|metric| metric.0 == name).unwrap().1)
    };
    let single_block = test_metrics(1, 1);
    for (input_blocks, blocks) in [(7, 1), (1, 20), (40, 240)] {
        let other = test_metrics(input_blocks, blocks);
        assert!(
            (other[0] / single_block[0] - 1.0).abs() < 1e-12,
            "{input_blocks} {blocks}: {single_block:?} {other:?}"
        );
        assert_eq!(other[1], single_block[1], "{input_blocks} {blocks}");
    }
}

#[test]
fn missing_similar_or_dissimilar_pairs_are_rejected() {
    let assert_rejected = |config: &Config, train: Data, parts: &[&str]| {
        let error = Serial::<Dml>::new(config, train, 1, 1, 1).err().unwrap();
        assert_eq!(error.status(), 2);
        assert!(parts.iter().all(|part| error.to_string().contains(part)), "{error}");
    };
    let values: Vec<f32> = (0..16).map(|index| index as f32).collect();
    let one_class = data(&values, &[1; 8], 1);
    assert_rejected(&descent_config(), one_class.clone(), &["no dissimilar pair", "1 blocks", "pairs_file"]);
    let one_row_per_block = data(&values, &[0, 1, 2, 0, 1, 2, 0, 1], 8);
    assert_rejected(&descent_config(), one_row_per_block, &["no pair to train on", "8 blocks", "--blocks"]);
    let distinct_classes_per_block = data(&values, &[0, 1, 2, 0, 1, 2, 0, 1], 4);
    assert_rejected(&descent_config(), distinct_classes_per_block, &["no similar pair", "4 blocks"]);
    let explicit_pairs = Config { source: PairSource::Adjacent, ..descent_config() };
    assert_rejected(
        &explicit_pairs,
        pair_adjacent_rows(one_class.clone(), 2),
        &["no dissimilar pair", "source=adjacent", "held out (0.1"],
    );
    assert_rejected(&explicit_pairs, one_class, &["read without pairs", "Model::reading"]);
}
