//! Tests of the lasso against double-precision coordinate descent and known optima, for several
//! partitionings.

use super::*;
use crate::linear::testing::metric;
use crate::testing::context;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::{DenseRows, Layout, SparseRows, read};
use dunlin::placement::share;
use dunlin::rng::stream;
use std::path::Path;

const SEED: u64 = 11;

/// Returns `count` rows of `width` columns with nonzero means, and their targets. `density` is the fraction
/// of nonzero values.
fn synthetic_rows(count: usize, width: usize, density: f64) -> (Vec<Vec<f32>>, Vec<f32>) {
    let mut rng = stream(SEED, "lasso test", &[count as u64, width as u64]);
    let mut table = vec![vec![0.0f32; width]; count];
    for row in &mut table {
        let mut value = 0.0;
        for (column, entry) in row.iter_mut().enumerate() {
            value = 0.6 * value + 0.8 * rng.normal();
            if rng.unit() < density {
                *entry = ((1.0 + column as f64 % 3.0) * (value + (column % 5) as f64)) as f32;
            }
        }
    }
    let weights: Vec<f64> = (0..width).map(|index| if index % 7 == 0 { rng.normal() } else { 0.0 }).collect();
    let signal = |row: &Vec<f32>| row.iter().zip(&weights).map(|(x, w)| f64::from(*x) * w).sum::<f64>();
    let targets = table.iter().map(|row| (3.0 + signal(row) + 0.5 * rng.normal()) as f32).collect();
    (table, targets)
}

fn contents(rows: &[Vec<f32>], targets: &[f32], dense: bool) -> Contents {
    let (classes, targets) = (vec![0; rows.len()], targets.to_vec());
    if dense {
        let (width, values) = (rows[0].len(), rows.concat());
        return Contents::Dense(DenseRows { width, values, classes, targets, ..DenseRows::default() });
    }
    let mut sparse = SparseRows { offsets: vec![0], classes, targets, ..SparseRows::default() };
    for row in rows {
        for (column, value) in row.iter().enumerate().filter(|(_, value)| **value != 0.0) {
            sparse.columns.push(column as u32);
            sparse.values.push(*value);
        }
        sparse.offsets.push(sparse.columns.len() as u32);
    }
    Contents::Sparse(sparse)
}

fn data(rows: &[Vec<f32>], targets: &[f32], blocks: usize, dense: bool) -> Data {
    let blocks = (0..blocks).map(|id| {
        let range = share(rows.len(), blocks, id);
        let contents = contents(&rows[range.clone()], targets.get(range.clone()).unwrap_or_default(), dense);
        Block { id: id as u32, first_row: range.start, end_row: range.end, contents }
    });
    let shape = Shape {
        kind: Kind::Labelled,
        rows: rows.len(),
        columns: rows[0].len(),
        entries: rows.len() * rows[0].len(),
        samples: rows.len(),
        classes: Vec::new(),
        mean_target: 0.0,
        min_target: 0.0,
        max_target: 0.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    Data { shape, names: Default::default(), blocks: blocks.collect() }
}

fn train(config: &Config, data: Data, lanes: usize, epochs: usize) -> Serial<Lasso> {
    let mut run = Serial::<Lasso>::new(config, data, lanes, 1, SEED).expect("valid");
    for _ in 0..epochs {
        if run.measure(None).converged == Some(true) {
            break;
        }
        run.epoch().expect("solved");
    }
    run
}

fn coefficients(run: &Serial<Lasso>) -> Vec<f64> {
    run.params.table::<f64>(COEFFICIENTS).flat().to_vec()
}

/// A double-precision reference implementation that uses cyclic coordinate descent.
struct Reference {
    columns: Vec<Vec<f64>>,
    factors: Vec<f64>,
    target: Vec<f64>,
}

impl Reference {
    fn new(config: &Config, rows: &[Vec<f32>], targets: &[f32]) -> Reference {
        let count = rows.len() as f64;
        let centered = |values: Vec<f64>| -> Vec<f64> {
            let mean = if config.intercept { values.iter().sum::<f64>() / count } else { 0.0 };
            values.iter().map(|value| value - mean).collect()
        };
        let mut factors = Vec::new();
        let mut column = |index: usize| {
            let values = centered(rows.iter().map(|row| f64::from(row[index])).collect());
            let deviation = (values.iter().map(|v| v * v).sum::<f64>() / count).sqrt();
            let factor = if deviation < 1e-9 {
                0.0
            } else if config.standardise {
                1.0 / deviation
            } else {
                1.0
            };
            factors.push(factor);
            values.iter().map(|value| value * factor).collect()
        };
        let columns = (0..rows[0].len()).map(&mut column).collect();
        Reference {
            columns,
            factors,
            target: centered(targets.iter().map(|target| f64::from(*target)).collect()),
        }
    }

    fn correlation(&self, column: usize, residual: &[f64]) -> f64 {
        let product: f64 = self.columns[column].iter().zip(residual).map(|(x, r)| x * r).sum();
        product / self.target.len() as f64
    }

    fn max_lambda(&self) -> f64 {
        (0..self.columns.len()).map(|index| self.correlation(index, &self.target).abs()).fold(0.0, f64::max)
    }

    fn residual(&self, weights: &[f64]) -> Vec<f64> {
        let row = |index: usize| {
            self.target[index] - self.columns.iter().zip(weights).map(|(x, w)| x[index] * w).sum::<f64>()
        };
        (0..self.target.len()).map(row).collect()
    }

    fn objective(&self, penalty: Penalty, weights: &[f64]) -> f64 {
        let squared_error: f64 = self.residual(weights).iter().map(|r| r * r).sum();
        squared_error / (2.0 * self.target.len() as f64)
            + weights.iter().map(|w| penalty.value(*w)).sum::<f64>()
    }

    fn optimum(&self, penalty: Penalty) -> f64 {
        let mut weights = vec![0.0; self.columns.len()];
        let mut residual = self.target.clone();
        for _ in 0..20_000 {
            let mut max_change = 0.0f64;
            for (index, weight) in weights.iter_mut().enumerate() {
                let mean_square =
                    self.columns[index].iter().map(|x| x * x).sum::<f64>() / self.target.len() as f64;
                let new = penalty
                    .minimizer(self.correlation(index, &residual) + mean_square * *weight, mean_square);
                let step = new - *weight;
                if step != 0.0 {
                    residual.iter_mut().zip(&self.columns[index]).for_each(|(r, x)| *r -= step * x);
                    max_change = max_change.max(step.abs() * mean_square.sqrt());
                    *weight = new;
                }
            }
            if max_change < 1e-12 {
                break;
            }
        }
        self.objective(penalty, &weights)
    }
}

/// Covers several penalties, layouts and lane counts.
#[test]
fn optimum_matches_reference_coordinate_descent() {
    let settings = [
        Config { lambda_fraction: 0.05, ..Config::default() },
        Config { lambda_fraction: 0.01, standardise: true, ..Config::default() },
        Config { lambda_fraction: 0.1, standardise: true, intercept: false, ..Config::default() },
        Config { lambda_fraction: 0.02, l1_ratio: 0.5, ..Config::default() },
        Config { lambda: Some(0.3), l1_ratio: 0.9, intercept: false, ..Config::default() },
    ];
    for (count, width, density) in [(60, 25, 1.0), (40, 90, 1.0), (120, 70, 0.15)] {
        let (rows, targets) = synthetic_rows(count, width, density);
        for config in &settings {
            let reference = Reference::new(config, &rows, &targets);
            let lambda =
                config.lambda.unwrap_or(config.lambda_fraction * reference.max_lambda() / config.l1_ratio);
            let penalty = Penalty::new(lambda, config.l1_ratio);
            let best = reference.optimum(penalty);
            for (lanes, dense) in [(1, true), (1, false), (3, true), (3, false)] {
                let context = format!("{count} x {width}, {lanes} lanes, dense {dense}, {config:?}");
                let run = train(config, data(&rows, &targets, lanes, dense), lanes, 100);
                let scaled: Vec<f64> = coefficients(&run)
                    .iter()
                    .zip(&reference.factors)
                    .map(|(w, factor)| if *factor == 0.0 { 0.0 } else { w / factor })
                    .collect();
                let actual = reference.objective(penalty, &scaled);
                assert!(metric(&run, "relative_gap") <= 1e-6, "{context}: {}", metric(&run, "relative_gap"));
                assert!(actual <= best * (1.0 + 2e-6), "{context}: got {actual}, expected {best}");
                let reported = metric(&run, "train_objective");
                assert!(
                    (reported / actual - 1.0).abs() < 1e-6,
                    "{context}: reported {reported}, expected {actual}"
                );
            }
        }
    }
}

#[test]
fn path_matches_separate_fits() {
    let (rows, targets) = synthetic_rows(50, 80, 1.0);
    let config = Config { path: 12, lambda_fraction: 0.02, standardise: true, ..Config::default() };
    let reference = Reference::new(&config, &rows, &targets);
    for lanes in [1, 3] {
        let run = train(&config, data(&rows, &targets, lanes, true), lanes, 500);
        assert!(metric(&run, "relative_gap") <= 1e-6);
        let path = run.params.table::<f64>(PATH);
        assert!((path.row(0)[0] / reference.max_lambda() - 1.0).abs() < 1e-6 && path.row(0)[1] == 0.0);
        for row in (0..12).map(|row| path.row(row)) {
            let best = reference.optimum(Penalty::new(row[0], 1.0));
            assert!(
                row[2] <= best * (1.0 + 2e-6) && row[2] >= best * (1.0 - 1e-6),
                "{row:?}: expected {best}"
            );
        }
        assert!((path.row(11)[0] / (0.02 * reference.max_lambda()) - 1.0).abs() < 1e-6);
        let mut files = Vec::new();
        let names =
            Names { columns: (0..80).map(|index| format!("gene{index}")).collect(), ..Names::default() };
        let shape = data(&rows, &targets, 1, true).shape;
        run.algorithm
            .readable(&shape, &names, &run.params, &mut |name, text| files.push((name.to_string(), text)));
        assert!(
            files[0].1.starts_with("feature\tcoefficient\n(intercept)\t") && files[0].1.contains("\ngene")
        );
        assert_eq!((files[1].0.as_str(), files[1].1.lines().count()), ("path.tsv", 13));
    }
}

/// Covers constant and duplicate columns, zero rows, constant targets, a large λ and a single row.
#[test]
fn handles_degenerate_data() {
    let (mut table, targets) = synthetic_rows(30, 12, 1.0);
    for row in &mut table {
        (row[4], row[5]) = (0.0, row[7]);
        row[8] = -2.0 * row[7];
    }
    (table[3], table[20]) = (vec![0.0; 12], vec![0.0; 12]);
    let settings = [
        Config { lambda_fraction: 0.001, ..Config::default() },
        Config { lambda_fraction: 0.001, standardise: true, l1_ratio: 0.7, ..Config::default() },
        Config { lambda_fraction: 0.01, standardise: true, intercept: false, path: 3, ..Config::default() },
    ];
    for (config, dense, lanes) in settings.iter().flat_map(|c| [(c, true, 1), (c, false, 1), (c, true, 2)]) {
        let run = train(config, data(&table, &targets, lanes, dense), lanes, 100);
        assert!(metric(&run, "relative_gap") <= 1e-6, "{config:?}: {}", metric(&run, "relative_gap"));
        assert_eq!(coefficients(&run)[4], 0.0);
        let mut constant = table.clone();
        constant.iter_mut().for_each(|row| row[2] = 7.1);
        let run = train(config, data(&constant, &targets, lanes, dense), lanes, 100);
        assert!(metric(&run, "relative_gap") <= 1e-6 && (coefficients(&run)[2] == 0.0 || !config.intercept));
        let constant_targets = vec![2.5; 30];
        let run = train(
            &Config { intercept: true, ..config.clone() },
            data(&table, &constant_targets, lanes, dense),
            lanes,
            9,
        );
        assert_eq!((metric(&run, "nonzeros"), metric(&run, "relative_gap")), (0.0, 0.0));
        assert_eq!(run.params.table::<f64>(INTERCEPT).row(0)[0], 2.5);
        let run = train(
            &Config { lambda: Some(1e6), ..config.clone() },
            data(&table, &targets, lanes, dense),
            lanes,
            20,
        );
        assert_eq!(metric(&run, "nonzeros"), 0.0);
        assert!(metric(&run, "relative_gap") <= 1e-6 && metric(&run, "train_objective").is_finite());
        let run = train(config, data(&table[..1], &targets[..1], 1, dense), 1, 9);
        assert!(metric(&run, "train_objective").is_finite() && metric(&run, "relative_gap") <= 1e-6);
    }
}

#[test]
fn invalid_settings_and_data_are_rejected() {
    let (rows, targets) = synthetic_rows(10, 3, 1.0);
    let default = Config::default;
    for (config, expected) in [
        (Config { lambda: Some(0.0), ..default() }, "lambda = 0; allowed: above 0 (without a penalty"),
        (Config { lambda: Some(f64::NAN), ..default() }, "lambda = NaN; allowed"),
        (Config { lambda_fraction: 1.5, ..default() }, "lambda_fraction = 1.5; allowed: above 0, at most 1"),
        (Config { path: 0, ..default() }, "path = 0; allowed: 1 to 10000"),
        (Config { l1_ratio: 0.0, ..default() }, "l1_ratio = 0; allowed: above 0, at most 1"),
        (Config { tolerance: 0.0, ..default() }, "tolerance = 0; allowed: 1e-12 to 1"),
    ] {
        let error =
            Lasso::new(&config, &context(&data(&rows, &targets, 1, true).shape)).expect_err("rejected");
        assert!(error.to_string().contains(expected), "{error}");
    }
    let assert_rejected = |data: Data, lanes: usize, expected: &str| {
        let error = Serial::<Lasso>::new(&default(), data, lanes, 1, SEED).expect_err("rejected").to_string();
        assert!(error.contains(expected), "{error}");
    };
    assert_rejected(data(&rows, &[], 1, true), 1, "rows 0..10 have no targets");
    assert_rejected(data(&rows, &targets, 4, true), 2, "4 blocks for 2 lanes");
    let mut invalid = targets.clone();
    invalid[4] = f32::NAN;
    assert_rejected(data(&rows, &invalid, 2, true), 2, "row 4: target NaN");
    let mut invalid = rows.clone();
    invalid[6][1] = f32::INFINITY;
    assert_rejected(data(&invalid, &targets, 1, true), 1, "row 6, column 1 of 3 (from 0): value inf");
}

/// The reference values come from the README of the datasets.
#[test]
fn real_data_reach_their_known_optima() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/data");
    let dir = dir.is_dir().then_some(dir);
    let dir = dir.or_else(|| {
        let parent_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../../shared/data");
        parent_dir.is_dir().then_some(parent_dir)
    });
    let Some(dir) = dir else {
        eprintln!("SKIPPED real_data_reach_their_known_optima: ../shared/data does not exist");
        return;
    };
    let known_optima = [
        (
            "riboflavin/riboflavin.svm.gz",
            0.796305249,
            [(0.5, 0.387389999, 4.0), (0.1, 0.171323579, 16.0), (0.05, 0.115915568, 20.0)],
        ),
        (
            "wheat/wheat.svm.gz",
            0.106084938,
            [(0.5, 0.485687966, 17.0), (0.1, 0.325562240, 169.0), (0.05, 0.241080093, 274.0)],
        ),
    ];
    for (file, max_lambda, optima) in known_optima {
        for (fraction, objective, nonzeros) in optima {
            for (lanes, layout) in [(1, Layout::Auto), (1, Layout::Sparse), (2, Layout::Auto)] {
                let options = ReadOptions { targets: true, blocks: lanes, layout, ..ReadOptions::default() };
                let data = read(&dir.join(file).to_string_lossy(), &options, None).expect("read");
                let config = Config { lambda_fraction: fraction, tolerance: 1e-8, ..Config::default() };
                let run = train(&config, data, lanes, 60);
                let context = format!("{file}, {fraction}, {lanes} lanes, {layout:?}");
                let lambda = run.params.table::<f64>(PATH).row(0)[0];
                assert!((lambda / (fraction * max_lambda) - 1.0).abs() < 1e-6, "{context}: λ {lambda}");
                let reported = metric(&run, "train_objective");
                assert!(
                    (reported / objective - 1.0).abs() < 2e-7,
                    "{context}: got {reported}, expected {objective}"
                );
                assert_eq!(metric(&run, "nonzeros"), nonzeros, "{context}");
            }
        }
    }
}
