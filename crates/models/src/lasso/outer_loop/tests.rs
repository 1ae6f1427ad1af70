//! Tests of the reported duality gap, screening and small penalties.

use super::*;
use crate::lasso::columns::Columns;
use crate::lasso::problem::{Scale, relative_gap};
use dunlin::data::{Contents, DenseRows};
use dunlin::rng::stream;
use dunlin_math::isa;

/// Returns a problem with standardized, correlated columns, including duplicates and a constant column.
fn prepared(seed: u64, rows: usize, width: usize) -> (Block, PreparedBlock, Vec<Vec<f64>>) {
    let mut rng = stream(seed, "lasso single", &[rows as u64, width as u64]);
    let mut table = vec![vec![0.0f32; width]; rows];
    for row in &mut table {
        for at in 1..width {
            let previous = if at == 1 { 0.0 } else { row[at - 1] };
            row[at] = 0.7 * previous + rng.normal() as f32;
        }
        (row[0], row[width / 2], row[width - 1]) = (3.0, row[3], -row[4]);
    }
    let signal = |row: &Vec<f32>| (0..20).map(|at| f64::from(row[7 * at + 1])).sum::<f64>();
    let target: Vec<f64> = table.iter().map(|row| signal(row) + 2.0 * rng.normal()).collect();
    let scales: Vec<Scale> = (0..width)
        .map(|at| {
            let values: Vec<f64> = table.iter().map(|row| f64::from(row[at])).collect();
            let (sum, count) = (values.iter().sum::<f64>(), rows as f64);
            let squares = values.iter().map(|value| (value - sum / count).powi(2)).sum();
            Scale::new(rows, sum, squares, true, true)
        })
        .collect();
    let scaled = |(row, at): (&Vec<f32>, usize)| (f64::from(row[at]) - scales[at].centre) * scales[at].factor;
    let exact: Vec<Vec<f64>> =
        (0..width).map(|at| table.iter().map(|row| scaled((row, at))).collect()).collect();
    let mean = target.iter().sum::<f64>() / rows as f64;
    let contents = Contents::Dense(DenseRows {
        width,
        values: table.concat(),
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
    let prepared = PreparedBlock {
        columns,
        target,
        all_columns: (0..width as u32).collect(),
        scales,
        column_norms,
        target_products,
    };
    (block, prepared, exact)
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
    prepared: &PreparedBlock,
    columns: &[Vec<f64>],
    working_set: &WorkingSet,
    penalty: Penalty,
) -> (f64, f64) {
    let inner = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    let (rows, mut residual) = (prepared.target.len() as f64, prepared.target.clone());
    let mut weights = vec![0.0; columns.len()];
    for (column, weight) in working_set.iter() {
        weights[column as usize] = weight;
        residual.iter_mut().zip(&columns[column as usize]).for_each(|(r, x)| *r -= weight * x);
    }
    let correlations: Vec<f64> = columns.iter().map(|column| inner(column, &residual) / rows).collect();
    let magnitudes = correlations.iter().zip(&weights).map(|(c, w)| (c - penalty.l2 * w).abs());
    let scale = penalty.l1 / magnitudes.fold(penalty.l1, f64::max);
    let square = inner(&residual, &residual);
    let primal = square / (2.0 * rows) + weights.iter().map(|w| penalty.value(*w)).sum::<f64>();
    let augmented_square = square + rows * penalty.l2 * inner(&weights, &weights);
    let dual =
        (2.0 * scale * inner(&prepared.target, &residual) - scale * scale * augmented_square) / (2.0 * rows);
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
            let (block, mut prepared, columns) = prepared(seed, rows, width);
            let config =
                Config { lambda_fraction: fraction, l1_ratio, path, standardise: true, ..Config::default() };
            let (mut progress, mut last, mut clocks) = (Progress::default(), None, 0);
            while !progress.is_done() {
                let record = |_: usize, solved: LambdaStatus| last = Some(solved);
                advance(&config, isa::level(), &block, &mut prepared, &mut progress, record).expect("solved");
                clocks += 1;
                assert!(clocks < 50);
            }
            let last = last.expect("a solution");
            let penalty = Penalty::new(last.lambda, l1_ratio);
            let (gap, violation) = reference_gap(&prepared, &columns, &progress.working_set, penalty);
            let context = format!("{rows} x {width}, {fraction}, {l1_ratio}, {path}, seed {seed}");
            assert!(last.gap <= 1e-6, "{context}: gap {:e}", last.gap);
            assert!((gap - last.gap).abs() <= 1e-10, "{context}: reported {:e}, expected {gap:e}", last.gap);
            assert!(violation < 0.02, "{context}: violation {violation:e}");
        }
    }
}

/// Solves the whole path and returns the status of its last λ.
fn solved(config: &Config, block: &Block, prepared: &mut PreparedBlock) -> (Progress, LambdaStatus) {
    let (mut progress, mut last) = (Progress::default(), None);
    while !progress.is_done() {
        let record = |_: usize, solved: LambdaStatus| last = Some(solved);
        advance(config, isa::level(), block, prepared, &mut progress, record).expect("solved");
    }
    (progress, last.expect("a solution"))
}

/// Also checks that screening removes some columns.
#[test]
fn screening_keeps_every_active_column() {
    let mut screened_out = 0;
    for (rows, width, fraction, l1_ratio, path) in
        [(40, 600, 0.2, 1.0, 1), (150, 400, 0.1, 1.0, 1), (60, 500, 0.2, 0.7, 1), (70, 300, 0.2, 1.0, 7)]
    {
        for seed in 10..13 {
            let (block, mut prepared, _) = prepared(seed, rows, width);
            let screening = Screening::GapSafe;
            let base = Config { lambda_fraction: fraction, l1_ratio, path, screening, ..Config::default() };
            let off = Config { screening: Screening::Off, tolerance: 1e-10, ..base.clone() };
            let (expected, best) = solved(&off, &block, &mut prepared);
            let (found, last) = solved(&base, &block, &mut prepared);
            let context = format!("{rows} x {width}, {path}, seed {seed}");
            let unscreened = found.unscreened.unwrap_or_else(|| prepared.all_columns.clone());
            assert!(expected.unscreened.is_none(), "{context}");
            screened_out += width - unscreened.len();
            for (column, weight) in expected.working_set.iter() {
                let is_kept = unscreened.binary_search(&column).is_ok();
                assert!(is_kept || weight.abs() < 1e-9, "{context}: column {column} has {weight}");
            }
            let excess = last.point.primal() / best.point.primal() - 1.0;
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
            let (block, mut prepared, columns) = prepared(seed, rows, width);
            let config = Config { lambda_fraction: fraction, l1_ratio, ..Config::default() };
            let (progress, last) = solved(&config, &block, &mut prepared);
            let penalty = Penalty::new(last.lambda, l1_ratio);
            let (gap, _) = reference_gap(&prepared, &columns, &progress.working_set, penalty);
            let context = format!("{rows} x {width}, {fraction}, {l1_ratio}, seed {seed}");
            assert!(
                last.gap <= 1e-6 && gap <= 1.1e-6,
                "{context}: reported {:e}, expected {gap:e}",
                last.gap
            );
        }
    }
}
