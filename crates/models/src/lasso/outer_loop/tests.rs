//! Tests of the reported duality gap, screening and small penalties.

use super::*;
use crate::lasso::columns::Columns;
use crate::lasso::problem::{Scale, relative_gap};
use dunlin::data::{Contents, DenseRows};
use dunlin::rng::stream;
use dunlin_math::isa;

/// Returns a problem with standardized, correlated columns, including duplicates and a constant column.
fn synthetic_problem(seed: u64, rows: usize, width: usize) -> (Block, PreparedBlock, Vec<Vec<f64>>) {
    let mut rng = stream(seed, "lasso single", &[rows as u64, width as u64]);
    let mut features = vec![vec![0.0f32; width]; rows];
    for row in &mut features {
        for index in 1..width {
            let previous = if index == 1 { 0.0 } else { row[index - 1] };
            row[index] = 0.7 * previous + rng.normal() as f32;
        }
        (row[0], row[width / 2], row[width - 1]) = (3.0, row[3], -row[4]);
    }
    let signal = |row: &Vec<f32>| (0..20).map(|index| f64::from(row[7 * index + 1])).sum::<f64>();
    let target: Vec<f64> = features.iter().map(|row| signal(row) + 2.0 * rng.normal()).collect();
    let scales: Vec<Scale> = (0..width)
        .map(|index| {
            let values: Vec<f64> = features.iter().map(|row| f64::from(row[index])).collect();
            let (sum, count) = (values.iter().sum::<f64>(), rows as f64);
            let squares = values.iter().map(|value| (value - sum / count).powi(2)).sum();
            Scale::new(rows, sum, squares, true, true)
        })
        .collect();
    let scaled = |(row, index): (&Vec<f32>, usize)| {
        (f64::from(row[index]) - scales[index].centre) * scales[index].factor
    };
    let exact: Vec<Vec<f64>> =
        (0..width).map(|index| features.iter().map(|row| scaled((row, index))).collect()).collect();
    let mean = target.iter().sum::<f64>() / rows as f64;
    let contents = Contents::Dense(DenseRows {
        width,
        values: features.concat(),
        classes: vec![0; rows],
        targets: target.iter().map(|target| *target as f32).collect(),
        ..DenseRows::default()
    });
    let block = Block { id: 0, first_row: 0, end_row: rows, contents };
    let columns = Columns::lazy(&block, &scales, Vec::new(), isa::level()).expect("rows of features");
    let target: Vec<f64> = target.iter().map(|target| target - mean).collect();
    let product = |column: &Vec<f64>| column.iter().zip(&target).map(|(x, y)| x * y).sum();
    let target_products = exact.iter().map(product).collect();
    let column_norms = exact_norms(&exact);
    let prepared_block = PreparedBlock {
        columns,
        target,
        all_columns: (0..width as u32).collect(),
        scales,
        column_norms,
        target_products,
    };
    (block, prepared_block, exact)
}

/// Returns ‖x̃‖ / √n for each column.
fn exact_norms(columns: &[Vec<f64>]) -> Vec<f64> {
    let norm = |column: &Vec<f64>| {
        (column.iter().map(|value| value * value).sum::<f64>() / column.len() as f64).sqrt()
    };
    columns.iter().map(norm).collect()
}

/// Returns the relative duality gap and the largest violation of the optimality conditions as a multiple of
/// the L1 penalty, both computed in double precision.
fn reference_gap(
    prepared_block: &PreparedBlock,
    columns: &[Vec<f64>],
    working_set: &WorkingSet,
    penalty: Penalty,
) -> (f64, f64) {
    let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    let (rows, mut residual) = (prepared_block.target.len() as f64, prepared_block.target.clone());
    let mut weights = vec![0.0; columns.len()];
    for (column, weight) in working_set.iter() {
        weights[column as usize] = weight;
        residual.iter_mut().zip(&columns[column as usize]).for_each(|(r, x)| *r -= weight * x);
    }
    let correlations: Vec<f64> = columns.iter().map(|column| dot(column, &residual) / rows).collect();
    let magnitudes = correlations.iter().zip(&weights).map(|(c, w)| (c - penalty.l2 * w).abs());
    let scale = penalty.l1 / magnitudes.fold(penalty.l1, f64::max);
    let square = dot(&residual, &residual);
    let primal = square / (2.0 * rows) + weights.iter().map(|w| penalty.value(*w)).sum::<f64>();
    let augmented_square = square + rows * penalty.l2 * dot(&weights, &weights);
    let dual = (2.0 * scale * dot(&prepared_block.target, &residual) - scale * scale * augmented_square)
        / (2.0 * rows);
    let violations = correlations.iter().zip(&weights).map(|(c, w)| violation(*c, *w, penalty));
    (relative_gap(primal, dual), violations.fold(0.0, f64::max) / penalty.l1)
}

/// The data has many more columns than rows, including duplicates.
#[test]
fn reported_gap_matches_double_precision() {
    for (rows, width, fraction, l1_ratio, path) in [
        (40, 600, 0.1, 1.0, 1),
        (150, 400, 0.03, 1.0, 1),
        (40, 600, 0.03, 0.8, 1),
        (70, 300, 0.05, 1.0, 9),
        (150, 400, 0.01, 1.0, 1),
    ] {
        for seed in 0..4 {
            let (block, mut prepared_block, columns) = synthetic_problem(seed, rows, width);
            let config =
                Config { lambda_fraction: fraction, l1_ratio, path, standardise: true, ..Config::default() };
            let (mut progress, mut last_status, mut clocks) = (Progress::default(), None, 0);
            while !progress.is_done() {
                let record = |_: usize, status: LambdaStatus| last_status = Some(status);
                advance(&config, isa::level(), &block, &mut prepared_block, &mut progress, record)
                    .expect("solved");
                clocks += 1;
                assert!(clocks < 50);
            }
            let last_status = last_status.expect("a solution");
            let penalty = Penalty::new(last_status.lambda, l1_ratio);
            let (gap, violation) = reference_gap(&prepared_block, &columns, &progress.working_set, penalty);
            let context = format!("{rows} x {width}, {fraction}, {l1_ratio}, {path}, seed {seed}");
            assert!(last_status.gap <= 1e-6, "{context}: gap {:e}", last_status.gap);
            assert!(
                (gap - last_status.gap).abs() <= 1e-10,
                "{context}: reported {:e}, expected {gap:e}",
                last_status.gap
            );
            assert!(violation < 0.02, "{context}: violation {violation:e}");
        }
    }
}

/// Solves the entire path and returns the status of its last λ.
fn solve_path(
    config: &Config,
    block: &Block,
    prepared_block: &mut PreparedBlock,
) -> (Progress, LambdaStatus) {
    let (mut progress, mut last_status) = (Progress::default(), None);
    while !progress.is_done() {
        let record = |_: usize, status: LambdaStatus| last_status = Some(status);
        advance(config, isa::level(), block, prepared_block, &mut progress, record).expect("solved");
    }
    (progress, last_status.expect("a solution"))
}

/// Also checks that screening removes some columns.
#[test]
fn screening_keeps_every_active_column() {
    let mut screened_out = 0;
    for (rows, width, fraction, l1_ratio, path) in
        [(40, 600, 0.2, 1.0, 1), (150, 400, 0.1, 1.0, 1), (60, 500, 0.2, 0.7, 1), (70, 300, 0.2, 1.0, 7)]
    {
        for seed in 10..13 {
            let (block, mut prepared_block, _) = synthetic_problem(seed, rows, width);
            let screening = Screening::GapSafe;
            let with_screening =
                Config { lambda_fraction: fraction, l1_ratio, path, screening, ..Config::default() };
            let without_screening =
                Config { screening: Screening::Off, tolerance: 1e-10, ..with_screening.clone() };
            let (expected, expected_status) = solve_path(&without_screening, &block, &mut prepared_block);
            let (actual, last_status) = solve_path(&with_screening, &block, &mut prepared_block);
            let context = format!("{rows} x {width}, {path}, seed {seed}");
            let surviving_columns =
                actual.surviving_columns.unwrap_or_else(|| prepared_block.all_columns.clone());
            assert!(expected.surviving_columns.is_none(), "{context}");
            screened_out += width - surviving_columns.len();
            for (column, weight) in expected.working_set.iter() {
                let survived = surviving_columns.binary_search(&column).is_ok();
                assert!(survived || weight.abs() < 1e-9, "{context}: column {column} has {weight}");
            }
            let excess = last_status.gap_terms.primal() / expected_status.gap_terms.primal() - 1.0;
            assert!((-1e-9..=1e-6).contains(&excess), "{context}: {excess:e}");
        }
    }
    assert!(screened_out > 300, "{screened_out} columns");
}

/// The solver must switch to double precision when the Gram matrix is too ill-conditioned.
#[test]
fn the_gap_closes_at_small_penalties() {
    for (rows, width, fraction, l1_ratio) in
        [(30, 200, 1e-3, 1.0), (60, 150, 1e-4, 1.0), (40, 300, 3e-4, 1.0), (40, 150, 1e-3, 0.9)]
    {
        for seed in 20..22 {
            let (block, mut prepared_block, columns) = synthetic_problem(seed, rows, width);
            let config = Config { lambda_fraction: fraction, l1_ratio, ..Config::default() };
            let (progress, last_status) = solve_path(&config, &block, &mut prepared_block);
            let penalty = Penalty::new(last_status.lambda, l1_ratio);
            let (gap, _) = reference_gap(&prepared_block, &columns, &progress.working_set, penalty);
            let context = format!("{rows} x {width}, {fraction}, {l1_ratio}, seed {seed}");
            assert!(
                last_status.gap <= 1e-6 && gap <= 1.1e-6,
                "{context}: reported {:e}, expected {gap:e}",
                last_status.gap
            );
        }
    }
}
