//! Tests of the pair updates against a scalar loop and finite differences.

use super::*;

/// Returns the scaled differences of the pairs of block 0, in the order of epoch 0.
pub(super) fn differences(model: &Serial<Dml>) -> Vec<(Vec<f32>, bool)> {
    let block = &model.blocks()[0];
    let unit = Unit { seed: 4, ..Unit::alone(block) };
    let (pairs, rows) = (&model.locals[0], Rows::of(block).unwrap());
    let scales = model.algorithm.scales(&model.params);
    let order = pairs::order(&unit, pairs.trained());
    let scaled_difference = |at: &u32| {
        let mut difference = vec![0.0; scales.len()];
        rows.difference(pairs.rows[*at as usize], |column, value| {
            difference[column] = value * scales[column]
        });
        (difference, pairs.similar[*at as usize])
    };
    order.iter().map(scaled_difference).collect()
}

/// Runs one epoch of the documented algorithm in scalar arithmetic. `map[j]` is column j of L.
fn scalar_epoch(map: &mut [Vec<f32>], pairs: &[(Vec<f32>, bool)], config: &Config) {
    let (features, rank) = (map.len(), map[0].len());
    let [rate, lambda, margin, prior] =
        [config.rate, config.lambda, config.margin, config.prior].map(|value| value as f32);
    for batch in pairs.chunks(config.batch) {
        let mut embeddings = Vec::new();
        for (difference, similar) in batch {
            let mut embedding = vec![0.0f32; rank];
            for (value, column) in difference.iter().zip(&*map).filter(|(value, _)| **value != 0.0) {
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
                for (value, column) in difference.iter().zip(&mut *map) {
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
        for (row, weight) in rows.chain(map.iter().map(|column| (column, prior_weight))) {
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
        for column in &mut *map {
            for (value, row) in column.clone().iter().zip(&gram) {
                column.iter_mut().zip(row).for_each(|(l, g)| *l = (-step * value).mul_add(*g, *l));
            }
        }
    }
}

fn squared_norm(values: &[f32]) -> f32 {
    let mut sums = vec![0.0f32; 16];
    values.iter().enumerate().for_each(|(at, v)| sums[at % 16] = v.mul_add(*v, sums[at % 16]));
    while sums.len() > 1 {
        let half = sums.len() / 2;
        sums = (0..half).map(|at| sums[at] + sums[at + half]).collect();
    }
    sums[0]
}

#[test]
fn one_lane_matches_a_scalar_loop_at_every_instruction_level() {
    for (features, rank, prior) in [(5, 0, 1.5), (12, 0, 0.3), (19, 0, 1.0), (12, 5, 0.0), (9, 0, 0.0)] {
        let config = Config { rank, prior, ..FULL_RANK };
        let mut model = new_model(&config, synthetic(60, features, 1, 8), 1);
        let map = model.params.table::<f32>(MAP);
        let mut expected: Vec<Vec<f32>> = (0..features).map(|row| map.row(row).to_vec()).collect();
        scalar_epoch(&mut expected, &differences(&model), &config);
        model.epoch().unwrap();
        for level in levels() {
            let mut other = new_model(&config, synthetic(60, features, 1, 8), 1);
            other.algorithm = other.algorithm.at_level(level);
            other.epoch().unwrap();
            assert_eq!(bits(&table(&other)), bits(&table(&model)), "{level:?}");
        }
        let map = model.params.table::<f32>(MAP);
        for (row, expected) in expected.iter().enumerate() {
            assert_eq!(bits(map.row(row)), bits(expected), "{features} features, rank {rank}, prior {prior}");
            assert!(expected.iter().all(|value| value.is_finite()));
        }
    }
}

/// Returns the objective J in double precision. `map` is L in row-major order, (rank, features).
fn objective(map: &[f64], pairs: &[(Vec<f32>, bool)], config: &Config, features: usize) -> f64 {
    let mut sum = 0.0;
    for (difference, similar) in pairs {
        let embedding = map
            .chunks(features)
            .map(|row| -> f64 { row.iter().zip(difference).map(|(l, v)| l * f64::from(*v)).sum() });
        let distance: f64 = embedding.map(|z| z * z).sum();
        sum += if *similar { distance } else { config.lambda * (config.margin - distance).max(0.0) };
    }
    let mut objective = sum / pairs.len() as f64;
    if config.prior > 0.0 {
        let mut gram = vec![0.0; features * features];
        for (i, left) in map.chunks(features).enumerate() {
            for (j, right) in map.chunks(features).enumerate() {
                gram[i * features + j] = left.iter().zip(right).map(|(a, b)| a * b).sum();
            }
        }
        let trace: f64 = map.iter().map(|v| v * v).sum();
        let divergence = trace - divergence::log_determinant(&mut gram, features) - features as f64;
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
        let mut model = new_model(&config, synthetic(40, features, 1, 3), 1);
        model.epoch().unwrap(); // Move away from the identity.
        let config = Config { rate: 0.1, ..config };
        model.algorithm.config = config.clone();
        (0..3).for_each(|_| model.epoch().unwrap());
        let config = Config { rate, ..config };
        model.algorithm.config = config.clone();
        let pairs = differences(&model);
        let map = |model: &Serial<Dml>| -> Vec<f64> {
            let table = model.params.table::<f32>(MAP);
            (0..16).map(|at| f64::from(table.row(at % 4)[at / 4])).collect()
        };
        let before = map(&model);
        model.epoch().unwrap();
        let after = map(&model);
        let gradient: Vec<f64> = (0..16)
            .map(|at| {
                let shifted = |delta: f64| {
                    let mut map = before.clone();
                    map[at] += delta;
                    objective(&map, &pairs, &config, features)
                };
                (shifted(1e-6) - shifted(-1e-6)) / 2e-6
            })
            .collect();
        let product = |a: &[f64], b: &[f64]| -> Vec<f64> {
            (0..16).map(|at| (0..4).map(|k| a[at / 4 * 4 + k] * b[k * 4 + at % 4]).sum()).collect()
        };
        let transposed: Vec<f64> = (0..16).map(|at| before[at % 4 * 4 + at / 4]).collect();
        let metric = product(&transposed, &before);
        let direction = if prior > 0.0 { product(&gradient, &metric) } else { gradient };
        for at in 0..16 {
            let actual = (before[at] - after[at]) / (rate * 4.0 / (1.0 + prior));
            assert!((actual - direction[at]).abs() < 1e-3, "{prior} {at}: {actual} {}", direction[at]);
        }
    }
}
