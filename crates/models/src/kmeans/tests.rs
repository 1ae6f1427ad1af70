//! Tests of k-means against independent reference implementations.

use super::*;
use crate::testing::{context, metric, train};
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::placement::{block_order, share};
use dunlin::rng::stream;

const SEED: u64 = 5;

/// Returns `count` rows of `width` columns around `groups` points, with a third of the values set to 0.
fn blobs(count: usize, width: usize, groups: usize) -> Vec<Vec<f32>> {
    let mut rng = stream(SEED, "test", &[count as u64, width as u64]);
    let points: Vec<Vec<f64>> =
        (0..groups).map(|_| (0..width).map(|_| 4.0 * rng.normal()).collect()).collect();
    let mut row = |index: usize| -> Vec<f32> {
        let values = points[index % groups].iter().map(|center| (center + rng.normal()) as f32);
        values.collect::<Vec<_>>().into_iter().map(|v| if rng.below(3) == 0 { 0.0 } else { v }).collect()
    };
    (0..count).map(&mut row).collect()
}

fn data(rows: &[Vec<f32>], blocks: usize, dense: bool) -> Data {
    crate::testing::data(rows, blocks, dense, &[0, 1])
}

fn config(clusters: usize) -> Config {
    Config { clusters, ..Config::default() }
}

fn new_run(config: Config, data: Data, lanes: usize) -> Serial<Kmeans> {
    Serial::new(&config, data, lanes, 1, SEED).expect("valid settings")
}

fn centers(run: &Serial<Kmeans>) -> Vec<Vec<f32>> {
    (0..run.algorithm.config.clusters).map(|k| Kmeans::center(&run.params, k)).collect()
}

fn sizes(run: &Serial<Kmeans>) -> Vec<f64> {
    run.params.table::<f64>(SIZES).row(0).to_vec()
}

fn squared_distance(a: &[f32], b: &[f32]) -> f64 {
    a.iter().zip(b).map(|(a, b)| (f64::from(*a) - f64::from(*b)).powi(2)).sum()
}

/// Uses points on a line whose three optimal clusters are obvious.
#[test]
fn finds_the_known_optimum_on_a_line() {
    let rows: Vec<Vec<f32>> = [0.0, 1.0, 2.0, 10.0, 11.0, 12.0, 50.0, 54.0].map(|x| vec![x]).to_vec();
    let mut run = new_run(config(3), data(&rows, 2, true), 1);
    train(&mut run, 10);
    let mut sorted_centers: Vec<f32> = centers(&run).concat();
    sorted_centers.sort_by(f32::total_cmp);
    assert_eq!(sorted_centers, [1.0, 11.0, 52.0]);
    // The objective is the mean squared distance, (1 + 0 + 1 + 1 + 0 + 1 + 4 + 4) / 8.
    assert!((metric(&run, "train_objective") - 1.5).abs() < 1e-3);
    assert_eq!(metric(&run, "moved"), 0.0);
    assert_eq!(run.measure(None).converged, Some(true));
}

#[test]
fn instruction_sets_and_layouts_are_bitwise_identical() {
    // The sizes straddle the boundaries of tiles, panels and row groups.
    for (clusters, width, count) in [(1, 3, 9), (5, 16, 50), (17, 90, 101), (100, 130, 220), (140, 20, 199)] {
        let rows = blobs(count, width, 6);
        let shape = data(&vec![vec![0.0; width]; 200], 1, true).shape;
        let (_, plan) = Kmeans::new(&config(clusters), &context(&shape)).expect("valid");
        let mut params = Params {
            replicas: plan.tables.into_iter().map(|spec| dunlin::table::Replica::new(spec, false)).collect(),
            lanes: 1,
        };
        let mut rng = stream(SEED, "centres", &[]);
        for feature in 0..width {
            let mut centers = params.table_mut::<f32>(CENTERS);
            centers.row_mut(feature).iter_mut().for_each(|c| *c = (3.0 * rng.normal()) as f32);
        }
        let sizes: Vec<f64> = (0..clusters).map(|k| if k % 7 == 3 { 0.0 } else { 1.0 }).collect();
        let [dense, sparse] = [true, false].map(|dense| data(&rows, 1, dense));
        let prepared = Centers::new(&params, &sizes);
        let find = |isa: Isa, data: &Data| {
            let rows = Rows::of(&data.blocks[0]).expect("rows");
            nearest(isa, rows, &rows.squared_norms(), &prepared)
        };
        let expected = find(Isa::Portable, &dense);
        let center_rows: Vec<Vec<f32>> = (0..clusters).map(|k| Kmeans::center(&params, k)).collect();
        for (row, assignment) in rows.iter().zip(&expected) {
            let distance = squared_distance(row, &center_rows[assignment.cluster as usize]);
            let non_empty = (0..clusters).filter(|k| sizes[*k] > 0.0);
            let best =
                non_empty.map(|k| squared_distance(row, &center_rows[k])).fold(f64::INFINITY, f64::min);
            assert!(sizes[assignment.cluster as usize] > 0.0, "an empty cluster must not be assigned rows");
            assert!(
                distance <= best * (1.0 + 1e-5) + 1e-4,
                "{clusters} x {width}: distance {distance}, minimum {best}"
            );
        }
        for isa in [Isa::Portable, Isa::Avx2, Isa::Avx512] {
            assert_eq!(expected, find(isa, &dense), "{isa:?}, {clusters} x {width}, dense");
            assert_eq!(expected, find(isa, &sparse), "{isa:?}, {clusters} x {width}, sparse");
        }
    }
}

#[test]
fn initialization_keeps_the_best_candidate() {
    // The rows are at 1, 2, 1 and 4. If the first center is at 1, the row at 4 is the best second center.
    let rows: Vec<Vec<f32>> = [1.0, 2.0, 1.0, 4.0].map(|x| vec![x]).to_vec();
    let (mut first_at_one, mut second_at_four) = (0, 0);
    for seed in 0..2000 {
        let run = Serial::<Kmeans>::new(&config(2), data(&rows, 2, true), 1, 1, seed).expect("valid");
        let initial_centers = centers(&run).concat();
        assert_ne!(initial_centers[0], initial_centers[1], "seed {seed}");
        if initial_centers[0] == 1.0 {
            first_at_one += 1;
            second_at_four += usize::from(initial_centers[1] == 4.0);
        }
        let two_lanes = Serial::<Kmeans>::new(&config(2), data(&rows, 2, true), 2, 1, seed).expect("valid");
        assert_eq!(initial_centers, centers(&two_lanes).concat(), "lanes do not change the draw");
    }
    assert!((900..1100).contains(&first_at_one), "{first_at_one} of 2000 start at 1");
    assert_eq!(second_at_four, first_at_one);
}

#[test]
fn empty_cluster_is_reseeded_with_the_farthest_row() {
    let mut rows: Vec<Vec<f32>> = (0..20).map(|index| vec![(index % 4) as f32 * 0.1, 1.0]).collect();
    rows[13] = vec![50.0, 1.0];
    for (lanes, dense) in [(1, true), (1, false), (4, true)] {
        let mut run = new_run(config(2), data(&rows, 4, dense), lanes);
        // With two identical centers, the first gets all rows.
        for feature in 0..2 {
            run.params.table_mut::<f32>(CENTERS).row_mut(feature).fill(1.0);
        }
        train(&mut run, 1);
        assert_eq!(sizes(&run), [20.0, 0.0]);
        assert_eq!(run.measure(None).converged, Some(false));
        train(&mut run, 1);
        assert_eq!(run.measure(None).converged, Some(false), "reseeding is pending");
        train(&mut run, 1);
        assert_eq!(
            (sizes(&run), centers(&run)[1].clone()),
            (vec![19.0, 1.0], rows[13].clone()),
            "{lanes} lanes"
        );
        train(&mut run, 1);
        assert_eq!(run.measure(None).converged, Some(true));
    }
}

#[test]
fn more_clusters_than_distinct_rows_are_rejected_or_left_empty() {
    let rows: Vec<Vec<f32>> = (0..12).map(|index| vec![(index % 3) as f32, 0.0, 2.0]).collect();
    for lanes in [1, 2] {
        let error =
            Serial::<Kmeans>::new(&config(5), data(&rows, 4, true), lanes, 1, SEED).expect_err("rejected");
        assert!(error.to_string().contains("clusters = 5, but the training data has only 3"), "{error}");
        let mut run = new_run(config(3), data(&rows, 4, true), lanes);
        train(&mut run, 3);
        assert_eq!(sizes(&run), [4.0; 3]);
        assert!(metric(&run, "train_objective") < 1e-6);
        let mut run = new_run(Config { start: InitMethod::Random, ..config(8) }, data(&rows, 4, true), lanes);
        train(&mut run, 12);
        assert!(metric(&run, "train_objective") < 1e-6 && metric(&run, "moved") == 0.0);
        assert_eq!(sizes(&run).iter().filter(|size| **size > 0.0).count(), 3);
    }
}

/// A step reuses the results of an evaluation only if the centers are unchanged.
#[test]
fn evaluation_does_not_affect_training() {
    let rows = blobs(120, 6, 4);
    let [mut evaluated, mut reference] = [(); 2].map(|()| new_run(config(5), data(&rows, 4, true), 2));
    for epoch in 0..6 {
        metric(&evaluated, "train_objective");
        if epoch == 3 {
            for run in [&mut evaluated, &mut reference] {
                run.params.table_mut::<f32>(CENTERS).row_mut(2).fill(0.5);
                run.locals.iter_mut().for_each(|local| local.bounds.clear());
            }
        }
        train(&mut evaluated, 1);
        train(&mut reference, 1);
        assert_eq!(centers(&evaluated), centers(&reference), "epoch {epoch}");
    }
}

/// Checks that rows are skipped, and that the centers match a run that skips none.
#[test]
fn skipping_rows_by_bounds_does_not_change_the_result() {
    for (clusters, width, dense) in [(2, 3, true), (7, 5, false), (20, 12, true), (20, 12, false)] {
        let rows = blobs(400, width, 5);
        let [mut with_bounds, mut reference] =
            [(); 2].map(|()| new_run(config(clusters), data(&rows, 3, dense), 2));
        let mut skipped = 0;
        for epoch in 0..25 {
            for local in &with_bounds.locals {
                let rows_to_check =
                    local.bounds.rows_to_check(&local.clusters, &with_bounds.algorithm.drifts());
                skipped += local.clusters.len() - rows_to_check.len();
            }
            reference.locals.iter_mut().for_each(|local| local.bounds.clear());
            train(&mut with_bounds, 1);
            train(&mut reference, 1);
            assert_eq!(centers(&with_bounds), centers(&reference), "epoch {epoch}, {clusters} clusters");
        }
        assert!(skipped > 2000, "{skipped} of 10,000");
    }
}

/// Uses two clusters that are far from the origin relative to their distance, in degrees, meters and seconds.
#[test]
fn clusters_data_far_from_the_origin() {
    for (origin, size) in [([52.52, 13.405], 3e-3), ([4.1e6, 5.8e6], 700.0), ([1.7e9, 1.2e9], 259_200.0)] {
        let mut rng = stream(SEED, "places", &[]);
        let mut row = |index: usize| -> Vec<f32> {
            origin.map(|o: f64| (o + size * ((index % 2) as f64 + 0.1 * rng.normal())) as f32).to_vec()
        };
        let rows: Vec<Vec<f32>> = (0..60).map(&mut row).collect();
        for dense in [true, false] {
            let mut run = new_run(config(2), data(&rows, 3, dense), 2);
            train(&mut run, 6);
            assert_eq!((sizes(&run), metric(&run, "moved")), (vec![30.0; 2], 0.0), "{origin:?}");
            let (actual, expected) =
                (metric(&run, "train_objective"), reference_objective(&rows, &centers(&run)));
            assert!(
                (actual / expected - 1.0).abs() < 1e-3,
                "{origin:?}, dense {dense}: {actual}, expected {expected}"
            );
        }
    }
}

/// Grid points one meter apart, at coordinates in the millions, can each form a cluster.
#[test]
fn separates_neighbors_far_from_the_origin() {
    let rows: Vec<Vec<f32>> =
        (0..12).map(|index| vec![5.8e6 + (index % 4) as f32, 4e6 + (index / 4) as f32]).collect();
    for dense in [true, false] {
        let mut run = new_run(config(12), data(&rows, 2, dense), 1);
        train(&mut run, 2);
        assert_eq!((sizes(&run), metric(&run, "train_objective")), (vec![1.0; 12], 0.0));
        let rejected =
            Serial::<Kmeans>::new(&config(13), data(&[&rows[..], &rows[..]].concat(), 2, dense), 1, 1, 1);
        let error = rejected.expect_err("12 different rows").to_string();
        assert!(error.contains("has only 12 distinct rows; use clusters = 12 or fewer"), "{error}");
    }
}

#[test]
fn handles_degenerate_rows() {
    // Include a column of ones, a column of zeros and all-zero rows.
    let mut rows = blobs(40, 6, 2);
    rows.iter_mut().for_each(|row| (row[1], row[4]) = (1.0, 0.0));
    rows[3].fill(0.0);
    rows[30].fill(0.0);
    for dense in [true, false] {
        let mut run = new_run(config(1), data(&rows, 4, dense), 2);
        train(&mut run, 2);
        for (feature, center) in centers(&run)[0].iter().enumerate() {
            let mean = rows.iter().map(|row| f64::from(row[feature])).sum::<f64>() / 40.0;
            assert!((f64::from(*center) - mean).abs() < 1e-6, "one cluster is the mean");
        }
        let zeros = vec![vec![0.0; 3]; 10];
        let mut run = new_run(config(1), data(&zeros, 2, dense), 1);
        train(&mut run, 2);
        assert_eq!((metric(&run, "train_objective"), metric(&run, "moved")), (0.0, 0.0));
    }
}

#[test]
fn mini_batches_are_running_means() {
    let rows = blobs(64, 5, 2);
    let mut run = Serial::<Kmeans>::new(&Config { batch: 16, ..config(2) }, data(&rows, 8, true), 1, 4, SEED)
        .expect("valid");
    assert_eq!(run.algorithm.survey(1, 0, &mut |_, _| Ok(())).expect("no blocks are read"), 4);
    let mut reference = centers(&run);
    let mut counts = [1.0f64; 2];
    train(&mut run, 2);
    for epoch in 0..2 {
        let order = block_order(SEED, 0, epoch, 8);
        for part in 0..4 {
            let batch = order[share(8, 4, part)].iter().flat_map(|block| &rows[share(64, 8, *block)]);
            let assignments: Vec<(usize, &Vec<f32>)> =
                batch.map(|row| (reference_nearest(row, &reference).0, row)).collect();
            for (k, row) in assignments {
                counts[k] += 1.0;
                let rate = 1.0 / counts[k];
                let step = |c: f32, x: f32| (f64::from(c) + rate * (f64::from(x) - f64::from(c))) as f32;
                reference[k] = reference[k].iter().zip(row).map(|(c, x)| step(*c, *x)).collect();
            }
        }
    }
    assert_eq!(sizes(&run), counts);
    for (center, reference) in centers(&run).iter().zip(&reference) {
        assert!(squared_distance(center, reference) < 1e-9);
    }
    assert_eq!(run.measure(None).converged, None, "mini-batch runs never report convergence");
}

#[test]
fn mostly_zero_dense_rows_are_stored_sparsely() {
    let mut rows = blobs(30, 8, 2);
    rows.iter_mut().for_each(|row| row[2..].fill(0.0));
    let results = [true, false].map(|dense| {
        let mut run = new_run(config(3), data(&rows, 3, dense), 1);
        assert!(run.blocks().iter().all(|block| !block.contents.is_dense()));
        train(&mut run, 3);
        (centers(&run), metric(&run, "train_objective"))
    });
    assert_eq!(results[0], results[1]);
}

#[test]
fn invalid_settings_and_data_are_rejected() {
    let rows = blobs(20, 4, 2);
    let assert_rejected = |clusters: usize, rows: &[Vec<f32>], expected_message: &str| {
        for dense in [true, false] {
            let error = Serial::<Kmeans>::new(&config(clusters), data(rows, 2, dense), 1, 1, SEED);
            let error = error.expect_err("rejected").to_string();
            assert!(error.contains(expected_message), "{error}");
        }
    };
    assert_rejected(0, &rows, "clusters = 0; allowed: 1 to the number of rows, 20");
    assert_rejected(21, &rows, "clusters = 21;");
    for (invalid_value, text) in [(f32::NAN, "NaN"), (f32::INFINITY, "inf")] {
        let mut rows = rows.clone();
        rows[17][2] = invalid_value;
        assert_rejected(2, &rows, &format!("row 17, column 2 of 4 (from 0): value {text}"));
    }
    let mut too_narrow = data(&rows, 1, false);
    too_narrow.shape.columns = 3;
    let error =
        Serial::<Kmeans>::new(&config(2), too_narrow, 1, 1, SEED).expect_err("a column is out of range");
    assert!(error.to_string().contains("column 3 of 3"), "{error}");
    let mut run = Serial::<Kmeans>::new(&config(2), data(&rows, 4, true), 1, 2, SEED).expect("valid");
    let error = run.epoch().expect_err("two clocks per epoch").to_string();
    assert!(error.contains("--clocks-per-epoch"), "{error}");
    let huge: Vec<Vec<f32>> = rows.iter().map(|row| row.iter().map(|value| value * 1e30).collect()).collect();
    let error = new_run(config(2), data(&huge, 2, true), 1).epoch().expect_err("too large").to_string();
    assert!(error.contains("not finite"), "{error}");
}

#[test]
fn predictions_are_the_nearest_cluster_and_its_distance() {
    let rows = blobs(60, 6, 3);
    let mut run = new_run(config(3), data(&rows, 2, true), 1);
    train(&mut run, 5);
    let (test, final_centers) = (blobs(25, 6, 3), centers(&run));
    for dense in [true, false] {
        let data = data(&test, 1, dense);
        let mut predicted_rows = 0;
        let mut out = |row: usize, values: &[f32]| {
            let (cluster, distance) = reference_nearest(&test[row], &final_centers);
            assert_eq!(values.len(), 2);
            assert_eq!(values[0], cluster as f32);
            assert!((f64::from(values[1]) - distance).abs() < 1e-3, "{}, expected {distance}", values[1]);
            predicted_rows += 1;
        };
        run.algorithm.predict(&data.blocks[0], &run.params, &mut out).expect("rows");
        assert_eq!(predicted_rows, 25);
        let metrics = run.metrics(Some(&data));
        let (_, actual) = metrics.iter().find(|(name, _)| *name == "test_objective").expect("known");
        assert!((actual / reference_objective(&test, &final_centers) - 1.0).abs() < 1e-5);
    }
}

/// Returns the nearest center and its squared distance, in double precision.
fn reference_nearest(row: &[f32], centers: &[Vec<f32>]) -> (usize, f64) {
    let distances: Vec<f64> = centers.iter().map(|center| squared_distance(row, center)).collect();
    let best = (0..distances.len()).fold(0, |best, k| if distances[k] < distances[best] { k } else { best });
    (best, distances[best])
}

fn reference_objective(rows: &[Vec<f32>], centers: &[Vec<f32>]) -> f64 {
    rows.iter().map(|row| reference_nearest(row, centers).1).sum::<f64>() / rows.len() as f64
}

/// Runs one iteration of Lloyd's algorithm in double precision.
fn reference_lloyd(rows: &[Vec<f32>], centers: &mut [Vec<f32>]) {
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
    for (lanes, start) in [(1, InitMethod::Plusplus), (3, InitMethod::Random)] {
        let mut run = new_run(Config { start, ..config(5) }, data(&rows, 6, true), lanes);
        let mut reference = centers(&run);
        assert!(reference.iter().all(|center| rows.contains(center)), "centers start at rows");
        for iteration in 0..8 {
            train(&mut run, 1);
            reference_lloyd(&rows, &mut reference);
            for (center, reference) in centers(&run).iter().zip(&reference) {
                assert!(squared_distance(center, reference) < 1e-10, "{lanes} lanes, iteration {iteration}");
            }
            let (actual, expected) =
                (metric(&run, "train_objective"), reference_objective(&rows, &reference));
            assert!(
                (actual / expected - 1.0).abs() < 1e-5,
                "{lanes} lanes, iteration {iteration}: {actual}, {expected}"
            );
        }
    }
}

#[test]
fn one_lane_matches_a_serial_loop() {
    let rows = blobs(90, 7, 3);
    let mut run = new_run(config(4), data(&rows, 3, true), 1);
    let mut reference = centers(&run);
    train(&mut run, 3);
    for epoch in 0..3 {
        let half_norms: Vec<f32> = reference
            .iter()
            .map(|center| {
                let mut sums = [0.0f32; 4];
                center.iter().enumerate().for_each(|(index, c)| sums[index % 4] += c * c);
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
                (0..7).for_each(|index| totals[best][index] += f64::from(row[index]));
                totals[best][7] += 1.0;
            }
        }
        for (center, total) in reference.iter_mut().zip(&totals) {
            center.iter_mut().zip(total).for_each(|(center, sum)| *center = (sum / total[7]) as f32);
        }
    }
    assert_eq!(reference, centers(&run));
}
