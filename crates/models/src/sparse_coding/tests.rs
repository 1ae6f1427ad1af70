//! Tests of sparse coding against reference loops and the optimality conditions.

use super::*;
use crate::testing::{dot, metric, train};
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::placement::{block_order, share};
use dunlin::rng::stream;

const SEED: u64 = 5;

/// Returns `count` rows of `width` columns, each a sum of two or three of `atom_count` random directions.
fn synthetic_rows(count: usize, width: usize, atom_count: usize) -> Vec<Vec<f32>> {
    let mut rng = stream(SEED, "test", &[count as u64, width as u64]);
    let atoms: Vec<Vec<f64>> = (0..atom_count).map(|_| (0..width).map(|_| rng.normal()).collect()).collect();
    let mut row = || -> Vec<f32> {
        let mut sum = vec![0.0; width];
        for _ in 0..2 + rng.below(2) {
            let (atom, weight) = (&atoms[rng.below(atom_count)], 1.0 + rng.unit());
            sum.iter_mut().zip(atom).for_each(|(sum, atom)| *sum += weight * atom);
        }
        sum.into_iter().map(|value| if value.abs() < 0.3 { 0.0 } else { value as f32 }).collect()
    };
    (0..count).map(|_| row()).collect()
}

fn data(rows: &[Vec<f32>], blocks: usize, dense: bool) -> Data {
    crate::testing::data(rows, blocks, dense, &[0])
}

fn config(atoms: usize) -> Config {
    Config { atoms, lambda: 0.5, batch: 0, tolerance: 1e-6, ..Config::default() }
}

fn new_run(config: &Config, data: Data, lanes: usize, clocks: usize) -> Serial<SparseCoding> {
    Serial::new(config, data, lanes, clocks, SEED).expect("valid settings")
}

/// Returns the atoms, one per row.
fn atoms(run: &Serial<SparseCoding>) -> Vec<Vec<f64>> {
    let table = run.params.table::<f32>(ATOMS);
    let atom = |k: usize| (0..table.rows()).map(|feature| f64::from(table.row(feature)[k])).collect();
    (0..run.algorithm.config.atoms).map(atom).collect()
}

fn to_f64(row: &[f32]) -> Vec<f64> {
    row.iter().map(|value| f64::from(*value)).collect()
}

/// Returns x − D a.
fn residual(row: &[f32], atoms: &[Vec<f64>], code: &[f64]) -> Vec<f64> {
    let mut residual = to_f64(row);
    for (atom, weight) in atoms.iter().zip(code) {
        residual.iter_mut().zip(atom).for_each(|(residual, atom)| *residual -= weight * atom);
    }
    residual
}

/// Solves the lasso by cyclic coordinate descent on the residual.
fn reference_code(row: &[f32], atoms: &[Vec<f64>], lambda: f64) -> Vec<f64> {
    let mut code = vec![0.0; atoms.len()];
    for _ in 0..2000 {
        for (k, atom) in atoms.iter().enumerate() {
            let curvature = dot(atom, atom);
            if curvature > 0.0 {
                let target = dot(atom, &residual(row, atoms, &code)) + curvature * code[k];
                code[k] = (target.abs() - lambda).max(0.0).copysign(target) / curvature;
            }
        }
    }
    code
}

fn reference_objective(row: &[f32], atoms: &[Vec<f64>], code: &[f64], lambda: f64) -> f64 {
    let residual = residual(row, atoms, code);
    0.5 * dot(&residual, &residual) + lambda * code.iter().map(|value| value.abs()).sum::<f64>()
}

#[test]
fn codes_satisfy_the_lasso_optimality_conditions() {
    for (count, width, atom_count) in [(40, 7, 20), (60, 33, 9)] {
        let rows = synthetic_rows(count, width, 6);
        let mut run = new_run(&config(atom_count), data(&rows, 4, true), 2, 1);
        train(&mut run, 3);
        let atoms = atoms(&run);
        assert!(atoms.iter().all(|atom| dot(atom, atom) < 1.0 + 1e-5), "atoms must lie in the unit ball");
        for dense in [true, false] {
            let data = data(&rows, 1, dense);
            let mut out = |row: usize, code: &[f32]| {
                assert!(
                    code.iter().all(|value| value.to_bits() != (-0.0f32).to_bits()),
                    "no code is negative zero"
                );
                let code = to_f64(code);
                let residual = residual(&rows[row], &atoms, &code);
                for (k, atom) in atoms.iter().enumerate() {
                    let correlation = dot(atom, &residual);
                    let expected =
                        if code[k] == 0.0 { correlation.clamp(-0.5, 0.5) } else { 0.5f64.copysign(code[k]) };
                    assert!(
                        (correlation - expected).abs() < 2e-3,
                        "row {row}, atom {k}: {correlation}, expected {expected}"
                    );
                }
            };
            run.algorithm.predict(&data.blocks[0], &run.params, &mut out).expect("rows");
        }
    }
}

#[test]
fn clocks_match_a_double_precision_reference() {
    let rows = synthetic_rows(48, 9, 5);
    for (lanes, clocks, forgetting) in [(1, 1, 2.0), (1, 4, 1.0), (2, 2, 0.0)] {
        let settings = Config { forgetting, ..config(6) };
        let mut run = new_run(&settings, data(&rows, 8, true), lanes, clocks);
        let mut dictionary = atoms(&run);
        for (atom, length) in dictionary.iter().map(|atom| (atom, dot(atom, atom))) {
            assert!((length - 1.0).abs() < 1e-5, "initial atoms must have unit norm: {atom:?}");
        }
        let (mut code_gram, mut code_data_products) = (vec![vec![0.0; 6]; 6], vec![vec![0.0; 9]; 6]);
        let mut clock = 0.0;
        for epoch in 0..3 {
            for part in 0..clocks {
                for lane in 0..lanes {
                    let owned = share(8, lanes, lane);
                    let order = block_order(SEED, lane, epoch, owned.len());
                    for position in &order[share(owned.len(), clocks, part)] {
                        for row in &rows[share(48, 8, owned.start + position)] {
                            let code = reference_code(row, &dictionary, 0.5);
                            for k in 0..6 {
                                (0..6).for_each(|j| code_gram[k][j] += code[k] * code[j]);
                                (0..9).for_each(|index| {
                                    code_data_products[k][index] += code[k] * f64::from(row[index])
                                });
                            }
                        }
                    }
                }
                for k in (0..6).filter(|k| code_gram[*k][*k] > 1e-9) {
                    let mut new = dictionary[k].clone();
                    for index in 0..9 {
                        let model: f64 = (0..6).map(|j| code_gram[k][j] * dictionary[j][index]).sum();
                        new[index] += (code_data_products[k][index] - model) / code_gram[k][k];
                    }
                    let length = dot(&new, &new).sqrt().max(1.0);
                    dictionary[k] = new.into_iter().map(|value| value / length).collect();
                }
                clock += 1.0;
                let decay = f64::powf(1.0 - 1.0 / (clock + 1.0), forgetting);
                code_gram
                    .iter_mut()
                    .chain(&mut code_data_products)
                    .flatten()
                    .for_each(|value| *value *= decay);
            }
            train(&mut run, 1);
            for (atom, reference) in atoms(&run).iter().zip(&dictionary) {
                let squared_error: f64 =
                    atom.iter().zip(reference).map(|(left, right)| (left - right).powi(2)).sum();
                assert!(
                    squared_error < 1e-5,
                    "{lanes} lanes, {clocks} clocks, epoch {epoch}: {squared_error}"
                );
            }
            let codes = rows.iter().map(|row| reference_code(row, &dictionary, 0.5));
            let sum: f64 = rows
                .iter()
                .zip(codes)
                .map(|(row, code)| reference_objective(row, &dictionary, &code, 0.5))
                .sum();
            let actual = metric(&run, "train_objective");
            assert!((48.0 * actual / sum - 1.0).abs() < 1e-3, "{actual}, expected {}", sum / 48.0);
        }
    }
}

/// If all rows lie on one ray, a single atom is its direction and the codes are the soft-thresholded row
/// norms.
#[test]
fn single_atom_matches_the_direction_of_collinear_rows() {
    let rows: Vec<Vec<f32>> =
        (1..=20).map(|index| vec![0.6 * index as f32, 0.0, 0.8 * index as f32]).collect();
    let mut run = new_run(&config(1), data(&rows, 4, false), 2, 1);
    train(&mut run, 5);
    let atom = &atoms(&run)[0];
    assert!((atom[0] - 0.6).abs() < 1e-5 && (atom[2] - 0.8).abs() < 1e-5, "{atom:?}");
    // A row of norm t has the objective ½ λ² + λ (t − λ). The mean over t = 1..=20 is 10.5 λ − ½ λ².
    let expected = 0.5 * 10.5 - 0.125;
    let actual = metric(&run, "train_objective");
    assert!((actual / expected - 1.0).abs() < 1e-4, "{actual}, {expected}");
    assert_eq!(metric(&run, "nonzeros"), 1.0);
}

#[test]
fn objective_decreases() {
    let rows = synthetic_rows(200, 12, 8);
    let mut run = new_run(&config(8), data(&rows, 10, true), 2, 5);
    let before = metric(&run, "train_objective");
    train(&mut run, 30);
    let after = metric(&run, "train_objective");
    assert!(after < 0.8 * before, "{after} after {before}");
    let nonzeros = metric(&run, "nonzeros");
    assert!(nonzeros > 1.0 && nonzeros < 6.0, "{nonzeros} non-zeros; rows are sums of two or three");
}

#[test]
fn unused_atom_is_reseeded() {
    let mut rows = synthetic_rows(40, 10, 3);
    rows.iter_mut().for_each(|row| row[9] = 0.0);
    rows[3] = vec![0.0; 10];
    rows[3][9] = 50.0;
    for lanes in [1, 4] {
        let mut run = new_run(&config(3), data(&rows, 4, true), lanes, 1);
        for feature in 0..10 {
            run.params.table_mut::<f32>(ATOMS).row_mut(feature)[1] = 0.0;
        }
        run.algorithm.update_gram(&mut run.params);
        let before = metric(&run, "train_objective");
        train(&mut run, 2);
        assert!((atoms(&run)[1][9] - 1.0).abs() < 1e-6, "{lanes} lanes: {:?}", atoms(&run)[1]);
        train(&mut run, 2);
        assert_eq!(run.params.table::<f64>(STATE).row(0)[UNUSED_COUNT], 0.0);
        assert!(metric(&run, "train_objective") < 0.5 * before);
    }
}

/// With an atom of its own, an outlier x adds λ ‖x‖ to the objective, which no dictionary can undercut by much.
#[test]
fn outliers_get_one_atom_per_column_and_do_not_disturb_the_other_rows() {
    let clean = synthetic_rows(200, 12, 5);
    let trained = |rows: &[Vec<f32>], atom_count: usize, lanes: usize| {
        let mut run = new_run(&config(atom_count), data(rows, 8, true), lanes, 2);
        train(&mut run, 30);
        atoms(&run)
    };
    let objective = |row: &Vec<f32>, atoms: &[Vec<f64>]| {
        reference_objective(row, atoms, &reference_code(row, atoms, 0.5), 0.5)
    };
    let clean_objective =
        |atoms: &[Vec<f64>]| clean[..20].iter().map(|row| objective(row, atoms)).sum::<f64>();
    let expected = clean_objective(&trained(&clean, 6, 1));
    for (value, lanes) in [(1e4, 1), (1e7, 4)] {
        let mut rows = clean.clone();
        for (row, column) in [(30, 2), (90, 2), (150, 2), (199, 7)] {
            rows[row][column] = value;
        }
        let atoms = trained(&rows, 8, lanes);
        for column in [2, 7] {
            assert_eq!(atoms.iter().filter(|atom| atom[column] > 0.999).count(), 1, "{value}: {atoms:?}");
        }
        let actual = clean_objective(&atoms);
        assert!(actual < 1.2 * expected, "{value}: {actual}, but {expected} without outliers");
    }
}

#[test]
fn large_rows_share_their_atoms_if_they_outnumber_them() {
    let fixed_atoms = |large_rows: usize| {
        let mut rows = synthetic_rows(400, 40, 5);
        rows[..large_rows].iter_mut().flatten().for_each(|value| *value *= 100.0);
        let mut run = new_run(&Config { batch: 0, ..config(4) }, data(&rows, 8, true), 2, 2);
        train(&mut run, 5);
        let is_parallel = |atom: &[f64], row: &[f32]| {
            let norm = row.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt();
            atom.iter().zip(row).all(|(atom, value)| (atom - f64::from(*value) / norm).abs() < 1e-6)
        };
        atoms(&run).iter().filter(|atom| rows.iter().any(|row| is_parallel(atom, row))).count()
    };
    assert_eq!([3, 20].map(fixed_atoms), [2, 0]);
}

#[test]
fn handles_degenerate_rows() {
    // Include a column of ones, a column of zeros, all-zero rows and duplicate rows, with more atoms than
    // features.
    let mut rows = synthetic_rows(40, 6, 2);
    rows.iter_mut().for_each(|row| (row[1], row[4]) = (1.0, 0.0));
    rows[3].fill(0.0);
    rows[30].fill(0.0);
    rows[7] = rows[8].clone();
    for dense in [true, false] {
        for lambda in [0.5, 1e9] {
            let mut run = new_run(&Config { lambda, ..config(40) }, data(&rows, 4, dense), 2, 2);
            train(&mut run, 6);
            assert!(metric(&run, "train_objective").is_finite());
            assert_eq!(metric(&run, "nonzeros") == 0.0, lambda == 1e9);
            assert!(atoms(&run).iter().flatten().all(|value| value.is_finite()));
        }
        let zeros = vec![vec![0.0; 3]; 10];
        let mut run = new_run(&config(2), data(&zeros, 2, dense), 1, 1);
        train(&mut run, 2);
        assert_eq!((metric(&run, "train_objective"), metric(&run, "nonzeros")), (0.0, 0.0));
    }
}

#[test]
fn invalid_settings_and_data_are_rejected() {
    let rows = synthetic_rows(20, 4, 2);
    let assert_rejected = |settings: &Config, rows: &[Vec<f32>], expected_message: &str| {
        for dense in [true, false] {
            let error = Serial::<SparseCoding>::new(settings, data(rows, 2, dense), 1, 1, SEED);
            let error = error.map(|_| ()).expect_err("rejected").to_string();
            assert!(error.contains(expected_message), "{error}");
        }
    };
    assert_rejected(&config(0), &rows, "atoms = 0; allowed: 1 to the number of rows, 20");
    assert_rejected(&config(21), &rows, "atoms = 21;");
    assert_rejected(&Config { lambda: 0.0, ..config(2) }, &rows, "lambda = 0; allowed: finite, above 0");
    assert_rejected(&Config { forgetting: -1.0, ..config(2) }, &rows, "forgetting = -1;");
    assert_rejected(
        &Config { tolerance: 1.0, ..config(2) },
        &rows,
        "tolerance = 1; allowed: above 0, below 1",
    );
    for (invalid_value, text) in [(f32::NAN, "NaN"), (f32::INFINITY, "inf")] {
        let mut rows = rows.clone();
        rows[17][2] = invalid_value;
        assert_rejected(
            &config(2),
            &rows,
            &format!("row 17, column 2 of 4 (from 0): value {text}; expected finite numbers"),
        );
    }
    let huge: Vec<Vec<f32>> = rows.iter().map(|row| row.iter().map(|value| value * 1e37).collect()).collect();
    let mut run = new_run(&config(4), data(&huge, 2, true), 1, 1);
    let first_error = (0..3).find_map(|_| run.epoch().err());
    match first_error {
        Some(error) => assert!(error.to_string().contains("not finite"), "{error}"),
        None => assert!(metric(&run, "train_objective").is_finite(), "overflow must not pass silently"),
    }
}

#[test]
fn atoms_tsv_lists_the_largest_features() {
    let run = new_run(&config(1), data(&[vec![0.0, 2.0, -4.0]], 1, true), 1, 1);
    let names = Names { columns: ["wren", "knot", "rail"].map(String::from).to_vec(), ..Names::default() };
    let mut text = String::new();
    let shape = data(&[vec![0.0; 3]], 1, true).shape;
    run.algorithm.readable(&shape, &names, &run.params, &mut |name, content| {
        assert_eq!(name, "atoms.tsv");
        text = content;
    });
    assert_eq!(
        text,
        "atom\tlength\tlargest_1\tlargest_2\tlargest_3\n0\t1.0000\trail:-0.8944\tknot:0.4472\t\n"
    );
}
