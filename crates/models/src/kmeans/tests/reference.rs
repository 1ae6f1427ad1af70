//! Tests of Lloyd's algorithm against reference loops.

use super::*;

/// Returns the nearest center and its squared distance, in double precision.
pub(super) fn reference_nearest(row: &[f32], centers: &[Vec<f32>]) -> (usize, f64) {
    let distances: Vec<f64> = centers.iter().map(|center| squared_distance(row, center)).collect();
    let best = (0..distances.len()).fold(0, |best, k| if distances[k] < distances[best] { k } else { best });
    (best, distances[best])
}

pub(super) fn reference_objective(rows: &[Vec<f32>], centers: &[Vec<f32>]) -> f64 {
    rows.iter().map(|row| reference_nearest(row, centers).1).sum::<f64>() / rows.len() as f64
}

/// Runs one iteration of Lloyd's algorithm in double precision.
pub(super) fn reference_lloyd(rows: &[Vec<f32>], centers: &mut [Vec<f32>]) {
    let width = rows[0].len();
    let mut totals = vec![vec![0.0f64; width + 1]; centers.len()];
    for row in rows {
        let total = &mut totals[reference_nearest(row, centers).0];
        row.iter().zip(total.iter_mut()).for_each(|(value, total)| *total += f64::from(*value));
        total[width] += 1.0;
    }
    for (center, total) in centers.iter_mut().zip(&totals).filter(|(_, total)| total[width] > 0.0) {
        center.iter_mut().zip(total).for_each(|(center, sum)| *center = (sum / total[width]) as f32);
    }
}

#[test]
fn iterations_match_a_double_precision_reference() {
    let rows = blobs(300, 11, 4);
    for (lanes, start) in [(1, Start::Plusplus), (3, Start::Random)] {
        let mut run = serial(Config { start, ..config(5) }, data(&rows, 6, true), lanes);
        let mut reference = centers(&run);
        assert!(reference.iter().all(|center| rows.contains(center)), "centers start at rows");
        for iteration in 0..8 {
            train(&mut run, 1);
            reference_lloyd(&rows, &mut reference);
            for (center, reference) in centers(&run).iter().zip(&reference) {
                assert!(squared_distance(center, reference) < 1e-10, "{lanes} lanes, iteration {iteration}");
            }
            let (actual, exact) = (metric(&run, "train_objective"), reference_objective(&rows, &reference));
            assert!(
                (actual / exact - 1.0).abs() < 1e-5,
                "{lanes} lanes, iteration {iteration}: {actual}, {exact}"
            );
        }
    }
}

#[test]
fn one_lane_matches_a_serial_loop() {
    let rows = blobs(90, 7, 3);
    let mut run = serial(config(4), data(&rows, 3, true), 1);
    let mut reference = centers(&run);
    train(&mut run, 3);
    for epoch in 0..3 {
        let half_norms: Vec<f32> = reference
            .iter()
            .map(|center| {
                let mut sums = [0.0f32; 4];
                center.iter().enumerate().for_each(|(at, c)| sums[at % 4] += c * c);
                0.5 * ((sums[0] + sums[1]) + (sums[2] + sums[3]))
            })
            .collect();
        let mut totals = vec![[0.0f64; 8]; 4];
        for block in block_order(SEED, 0, epoch, 3) {
            for row in &rows[share(90, 3, block)] {
                let score = |k: usize| {
                    half_norms[k]
                        - row.iter().zip(&reference[k]).fold(0.0f32, |sum, (x, c)| x.mul_add(*c, sum))
                };
                let best = (0..4).fold(0, |best, k| if score(k) < score(best) { k } else { best });
                (0..7).for_each(|at| totals[best][at] += f64::from(row[at]));
                totals[best][7] += 1.0;
            }
        }
        for (center, total) in reference.iter_mut().zip(&totals) {
            center.iter_mut().zip(total).for_each(|(center, sum)| *center = (sum / total[7]) as f32);
        }
    }
    assert_eq!(reference, centers(&run));
}
