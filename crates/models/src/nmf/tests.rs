//! Tests of NMF against reference loops, known factors and the optimality conditions.

use super::*;
use crate::testing::{dot, metric, train};
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::rng::stream;

const SEED: u64 = 5;

/// Returns `count` rows of `width` columns, each a combination of `component_count` sparse components plus
/// noise.
fn synthetic_rows(count: usize, width: usize, component_count: usize, noise: f64) -> Vec<Vec<f32>> {
    let mut rng = stream(SEED, "test", &[count as u64, width as u64]);
    let mut sparse_value = |density: f64| if rng.unit() < density { 1.0 + rng.unit() } else { 0.0 };
    let components: Vec<Vec<f64>> =
        (0..component_count).map(|_| (0..width).map(|_| sparse_value(0.4)).collect()).collect();
    let weights: Vec<Vec<f64>> =
        (0..count).map(|_| (0..component_count).map(|_| sparse_value(0.5)).collect()).collect();
    let mut rng = stream(SEED, "test noise", &[]);
    let mut value = |row: usize, column: usize| {
        let expected: f64 =
            weights[row].iter().zip(&components).map(|(weight, component)| weight * component[column]).sum();
        if expected > 0.0 { (expected + noise * rng.unit()) as f32 } else { 0.0 }
    };
    (0..count).map(|row| (0..width).map(|column| value(row, column)).collect()).collect()
}

fn data(rows: &[Vec<f32>], blocks: usize, dense: bool) -> Data {
    crate::testing::data(rows, blocks, dense, &[0])
}

fn config(components: usize) -> Config {
    Config { components, ..Config::default() }
}

fn new_run(config: &Config, data: Data, lanes: usize) -> Serial<Nmf> {
    Serial::new(config, data, lanes, 1, SEED).expect("valid settings")
}

type Matrix = Vec<Vec<f64>>;

/// Returns W, of shape (rows, K), and Hᵀ, of shape (features, K).
fn factors(run: &Serial<Nmf>) -> (Matrix, Matrix) {
    let width = run.algorithm.config.components;
    let to_f64 = |row: &[f32]| row.iter().map(|value| f64::from(*value)).collect::<Vec<f64>>();
    let weights = run.locals.iter().flat_map(|local| local.0.chunks_exact(width)).map(to_f64).collect();
    let table = run.params.table::<f32>(COMPONENTS);
    (weights, (0..table.rows()).map(|row| to_f64(table.row(row))).collect())
}

/// Returns ½ ‖X − WH‖² plus the penalties, computed entry by entry.
fn reference_objective(rows: &[Vec<f32>], config: &Config, weights: &Matrix, components: &Matrix) -> f64 {
    let mut sum = 0.0;
    for (row, weight) in rows.iter().zip(weights) {
        for (value, component) in row.iter().zip(components) {
            sum += 0.5 * (f64::from(*value) - dot(weight, component)).powi(2);
        }
    }
    let all = weights.iter().chain(components).flatten();
    sum + all.map(|value| config.l1 * value + 0.5 * config.l2 * value * value).sum::<f64>()
}

fn transposed(rows: &Matrix) -> Matrix {
    (0..rows[0].len()).map(|column| rows.iter().map(|row| row[column]).collect()).collect()
}

/// Updates `left`, of shape (rows, K), for fixed `right`, of shape (columns, K). It works entry by entry in
/// double precision.
fn reference_update(rows: &Matrix, config: &Config, left: &mut Matrix, right: &Matrix) {
    for _ in 0..config.inner {
        for (row, weight) in rows.iter().zip(left.iter_mut()) {
            let old = weight.clone();
            for k in 0..weight.len() {
                let product: f64 = row.iter().zip(right).map(|(value, right)| value * right[k]).sum();
                let model = |weight: &[f64]| -> f64 {
                    right.iter().map(|right| right[k] * dot(weight, right)).sum::<f64>()
                };
                let curvature: f64 = right.iter().map(|right| right[k] * right[k]).sum();
                weight[k] = match config.solver {
                    Solver::Hals => {
                        let others = model(weight) - curvature * weight[k];
                        ((product - config.l1 - others) / (curvature + config.l2)).max(0.0)
                    }
                    Solver::Multiplicative => {
                        let divisor = model(&old) + config.l1 + config.l2 * old[k];
                        old[k] * product / divisor.max(f64::from(f32::EPSILON))
                    }
                };
            }
        }
    }
}

fn config_variants() -> Vec<Config> {
    let multiplicative = Config { solver: Solver::Multiplicative, ..config(3) };
    vec![
        config(3),
        Config { inner: 1, l1: 0.3, l2: 0.2, ..config(5) },
        Config { l1: 0.1, l2: 0.3, ..multiplicative.clone() },
        multiplicative,
    ]
}

#[test]
fn clocks_match_a_double_precision_reference() {
    let rows = synthetic_rows(70, 13, 3, 0.3);
    let rows_f64: Matrix =
        rows.iter().map(|row| row.iter().map(|value| f64::from(*value)).collect()).collect();
    for settings in config_variants() {
        for (lanes, dense) in [(1, true), (1, false), (3, true)] {
            let mut run = new_run(&settings, data(&rows, 6, dense), lanes);
            let (mut weights, mut components) = factors(&run);
            for clock in 0..6 {
                train(&mut run, 1);
                reference_update(&rows_f64, &settings, &mut weights, &components);
                reference_update(&transposed(&rows_f64), &settings, &mut components, &weights);
                let expected = reference_objective(&rows, &settings, &weights, &components);
                let actual = 70.0 * metric(&run, "train_objective");
                let context = format!("{settings:?}, {lanes} lanes, clock {clock}");
                assert!((actual / expected - 1.0).abs() < 1e-4, "{context}: {actual}, {expected}");
                let (trained_weights, trained_components) = factors(&run);
                let expected = reference_objective(&rows, &settings, &trained_weights, &trained_components);
                assert!(
                    (actual / expected - 1.0).abs() < 1e-5,
                    "{context}: reported {actual}, expected {expected}"
                );
            }
        }
    }
}

#[test]
fn objective_decreases_to_a_stationary_point() {
    let rows = synthetic_rows(60, 12, 4, 0.5);
    for settings in [config(4), Config { l1: 0.5, l2: 0.1, ..config(4) }] {
        let mut run = new_run(&settings, data(&rows, 4, true), 2);
        let mut previous = metric(&run, "train_objective");
        for epoch in 0..1500 {
            train(&mut run, 1);
            let current = metric(&run, "train_objective");
            assert!(current <= previous * (1.0 + 1e-5), "epoch {epoch}: {current} after {previous}");
            previous = current;
        }
        // The gradient with respect to W must be 0 where w > 0, and non-negative elsewhere.
        let (weights, components) = factors(&run);
        for (row, weight) in rows.iter().zip(&weights) {
            for k in 0..4 {
                let residual = |(value, component): (&f32, &Vec<f64>)| {
                    component[k] * (dot(weight, component) - f64::from(*value))
                };
                let gradient: f64 = row.iter().zip(&components).map(residual).sum();
                let gradient = gradient + settings.l1 + settings.l2 * weight[k];
                let scale = row
                    .iter()
                    .zip(&components)
                    .map(|(x, component)| component[k] * f64::from(*x))
                    .sum::<f64>();
                assert!(gradient > -0.01 * (1.0 + scale), "{gradient} at w = {}", weight[k]);
                assert!(weight[k] == 0.0 || gradient < 0.01 * (1.0 + scale), "{gradient} of {scale}");
            }
        }
    }
}

/// The rank-one factorization of a non-negative matrix is its leading singular pair.
#[test]
fn one_component_is_the_first_singular_pair() {
    let rows = synthetic_rows(50, 9, 3, 0.2);
    let mut direction = vec![1.0f64; 9];
    let mut squared_singular_value = 0.0;
    for _ in 0..300 {
        let projections: Vec<f64> =
            rows.iter().map(|row| row.iter().zip(&direction).map(|(x, v)| f64::from(*x) * v).sum()).collect();
        let transposed_product = |index: usize| {
            rows.iter().zip(&projections).map(|(row, value)| f64::from(row[index]) * value).sum()
        };
        direction = (0..9).map(transposed_product).collect();
        let length = dot(&direction, &direction).sqrt();
        direction.iter_mut().for_each(|value| *value /= length);
        squared_singular_value = length;
    }
    let squared_norm: f64 = rows.iter().flatten().map(|value| f64::from(*value).powi(2)).sum();
    for solver in [Solver::Hals, Solver::Multiplicative] {
        let mut run = new_run(&Config { solver, ..config(1) }, data(&rows, 5, true), 2);
        train(&mut run, 60);
        let (actual, expected) =
            (metric(&run, "train_objective"), 0.5 * (squared_norm - squared_singular_value) / 50.0);
        assert!((actual / expected - 1.0).abs() < 1e-4, "{solver:?}: {actual}, {expected}");
    }
}

#[test]
fn recovers_an_exact_factorization() {
    let rows = synthetic_rows(120, 40, 4, 0.0);
    let mut run = new_run(&config(4), data(&rows, 6, false), 3);
    assert_eq!(metric(&run, "relative_error"), 1.0);
    train(&mut run, 400);
    assert!(metric(&run, "relative_error") < 0.02, "{}", metric(&run, "relative_error"));
}

#[test]
fn dense_and_sparse_layouts_agree() {
    // The sizes straddle the boundaries of panels and tiles.
    for (components, width, count) in [(1, 3, 9), (7, 20, 33), (35, 60, 70)] {
        let rows = synthetic_rows(count, width, 5, 0.1);
        let objectives = [true, false].map(|dense| {
            let mut run = new_run(&config(components), data(&rows, 2, dense), 1);
            train(&mut run, 5);
            metric(&run, "train_objective")
        });
        assert_eq!(objectives[0], objectives[1], "{components} x {width}");
    }
}

#[test]
fn unused_component_is_reseeded() {
    let mut rows = synthetic_rows(40, 10, 2, 0.0);
    rows[3] = vec![0.0; 10];
    rows[3][9] = 50.0;
    for lanes in [1, 4] {
        let mut run = new_run(&config(3), data(&rows, 4, true), lanes);
        for feature in 0..10 {
            run.params.table_mut::<f32>(COMPONENTS).row_mut(feature)[1] = 0.0;
        }
        run.algorithm.update_gram(run.algorithm.features, &mut run.params);
        train(&mut run, 1);
        assert_eq!(run.params.table::<f64>(STATE).row(0)[UNUSED_COUNT], 1.0);
        train(&mut run, 1);
        let squared_norm = run.params.table::<f64>(COMPONENT_GRAM).row(1)[1];
        assert!(squared_norm > 0.0, "{lanes} lanes: the component was reseeded");
        let before = metric(&run, "train_objective");
        train(&mut run, 3);
        assert_eq!(run.params.table::<f64>(STATE).row(0)[UNUSED_COUNT], 0.0);
        assert!(metric(&run, "train_objective") < before);
    }
}

#[test]
fn a_strong_penalty_leaves_components_unused() {
    let (rows, config) = (synthetic_rows(60, 12, 4, 0.1), Config { l1: 15.0, ..config(8) });
    let mut run = new_run(&config, data(&rows, 4, true), 2);
    train(&mut run, 300);
    let (weights, components) = factors(&run);
    let unused = (0..8).filter(|component| components.iter().all(|row| row[*component] == 0.0)).count();
    assert!((1..8).contains(&unused), "{unused}");
    assert_eq!(run.params.table::<f64>(STATE).row(0)[SEED_COUNT], 17.0, "all 16 reseeds were tried");
    // The objective no longer oscillates.
    for _ in 0..5 {
        train(&mut run, 1);
        let expected = reference_objective(&rows, &config, &weights, &components) / rows.len() as f64;
        assert!((metric(&run, "train_objective") / expected - 1.0).abs() < 1e-5);
    }
}

#[test]
fn a_reseeded_component_counts_in_the_objective() {
    let (rows, config) = (synthetic_rows(60, 12, 4, 0.1), Config { l1: 500.0, ..config(3) });
    let mut run = new_run(&config, data(&rows, 4, true), 2);
    for epoch in 1..10 {
        train(&mut run, 1);
        let (weights, components) = factors(&run);
        let has_component = components.iter().flatten().any(|value| *value > 0.0);
        assert_eq!(has_component, (2..8).contains(&epoch), "epoch {epoch}");
        let expected = reference_objective(&rows, &config, &weights, &components) / rows.len() as f64;
        assert!((metric(&run, "train_objective") / expected - 1.0).abs() < 1e-5, "epoch {epoch}");
    }
}

#[test]
fn a_large_column_does_not_leave_components_unused() {
    let mut rng = stream(SEED, "test years", &[]);
    let mut value = |column: usize| if column == 0 { 2015.0 + 10.0 * rng.unit() } else { rng.unit() } as f32;
    let rows: Vec<Vec<f32>> = (0..500).map(|_| (0..5).map(&mut value).collect()).collect();
    let [one, four] = [1, 4].map(|components| {
        let mut run = new_run(&config(components), data(&rows, 2, true), 2);
        train(&mut run, 50);
        assert_eq!(run.params.table::<f64>(STATE).row(0)[UNUSED_COUNT], 0.0);
        metric(&run, "train_objective")
    });
    assert!(four < 0.8 * one, "{four} against {one} with one component");
}

#[test]
fn handles_degenerate_rows() {
    // Include a column of ones, a column of zeros and all-zero rows, and then an all-zero matrix.
    let mut rows = synthetic_rows(40, 6, 2, 0.0);
    rows.iter_mut().for_each(|row| (row[1], row[4]) = (1.0, 0.0));
    rows[3].fill(0.0);
    rows[30].fill(0.0);
    for dense in [true, false] {
        for settings in config_variants().into_iter().filter(|settings| settings.components <= 6) {
            let mut run = new_run(&settings, data(&rows, 4, dense), 2);
            train(&mut run, 20);
            assert!(metric(&run, "relative_error") < 0.7);
            let (weights, components) = factors(&run);
            assert!(weights.iter().chain(&components).flatten().all(|value| *value >= 0.0));
            assert!(
                components[4].iter().all(|value| *value < 1e-3),
                "an all-zero column must have no weight in any component"
            );
            let zeros = vec![vec![0.0; 6]; 10];
            let mut run = new_run(&settings, data(&zeros, 2, dense), 1);
            train(&mut run, 3);
            assert_eq!((metric(&run, "train_objective"), metric(&run, "relative_error")), (0.0, 0.0));
        }
    }
}

#[test]
fn invalid_settings_and_data_are_rejected() {
    let rows = synthetic_rows(20, 4, 2, 0.1);
    let assert_rejected = |settings: &Config, rows: &[Vec<f32>], expected_message: &str| {
        for dense in [true, false] {
            let error = Serial::<Nmf>::new(settings, data(rows, 2, dense), 1, 1, SEED);
            let error = error.map(|_| ()).expect_err("rejected").to_string();
            assert!(error.contains(expected_message), "{error}");
        }
    };
    assert_rejected(&config(0), &rows, "components = 0; allowed: 1 to the smaller of 20 rows and 4 features");
    assert_rejected(&config(5), &rows, "components = 5;");
    assert_rejected(&config(3), &rows[..2], "components = 3; allowed: 1 to the smaller of 2 rows");
    assert_rejected(&Config { inner: 0, ..config(2) }, &rows, "inner = 0; allowed: 1 to 100");
    assert_rejected(&Config { l1: -1.0, ..config(2) }, &rows, "l1 = -1; allowed: finite, at least 0");
    assert_rejected(&Config { l2: f64::NAN, ..config(2) }, &rows, "l2 = NaN;");
    for (invalid_value, text) in [(f32::NAN, "NaN"), (f32::INFINITY, "inf"), (-2.5, "-2.5")] {
        let mut rows = rows.clone();
        rows[17][2] = invalid_value;
        assert_rejected(
            &config(2),
            &rows,
            &format!("row 17, column 2 of 4 (from 0): value {text}; expected finite numbers of at least 0"),
        );
    }
    let huge: Vec<Vec<f32>> = rows.iter().map(|row| row.iter().map(|value| value * 1e30).collect()).collect();
    let error = new_run(&config(2), data(&huge, 2, true), 1).epoch().expect_err("too large").to_string();
    assert!(error.contains("not finite"), "{error}");
    let mut run = Serial::<Nmf>::new(&config(2), data(&rows, 4, true), 1, 2, SEED).expect("valid");
    assert!(run.epoch().expect_err("two clocks").to_string().contains("--clocks-per-epoch"));
}

#[test]
fn predictions_are_the_optimal_weights() {
    let rows = synthetic_rows(60, 12, 3, 0.3);
    let mut run = new_run(&config(3), data(&rows, 2, true), 1);
    train(&mut run, 300);
    let (weights, components) = factors(&run);
    for dense in [true, false] {
        let data = data(&rows, 1, dense);
        let mut errors = 0.0;
        let mut out = |row: usize, predicted: &[f32]| {
            let predicted: Vec<f64> = predicted.iter().map(|value| f64::from(*value)).collect();
            let error = |weight: &[f64]| -> f64 {
                let residual = rows[row].iter().zip(&components);
                residual.map(|(value, component)| (f64::from(*value) - dot(weight, component)).powi(2)).sum()
            };
            assert!(error(&predicted) <= error(&weights[row]) * (1.0 + 1e-3) + 1e-4, "row {row}");
            errors += 0.5 * error(&predicted) / 60.0;
        };
        run.algorithm.predict(&data.blocks[0], &run.params, &mut out).expect("rows");
        let metrics = run.metrics(Some(&data));
        let (_, actual) = metrics.iter().find(|(name, _)| *name == "test_objective").expect("known");
        assert!((actual / errors - 1.0).abs() < 1e-4, "{actual}, {errors}");
    }
}

#[test]
fn components_tsv_lists_the_largest_features() {
    let mut run = new_run(&config(1), data(&[vec![0.0, 2.0, 1.0], vec![0.0, 4.0, 2.0]], 1, true), 1);
    train(&mut run, 30);
    let names = Names { columns: ["wren", "knot", "rail"].map(String::from).to_vec(), ..Names::default() };
    let mut text = String::new();
    let shape = data(&[vec![0.0; 3]], 1, true).shape;
    run.algorithm.readable(&shape, &names, &run.params, &mut |name, content| {
        assert_eq!(name, "components.tsv");
        text = content;
    });
    let fields: Vec<&str> = text.lines().nth(1).expect("a component").split('\t').collect();
    assert!(fields.len() == 5 && fields[2].starts_with("knot:") && fields[3].starts_with("rail:"), "{text}");
}

#[test]
fn a_serialized_config_has_no_convergence_test_or_refit() {
    let settings = serde_json::to_value(Config::default()).expect("valid");
    let options: Options = serde_json::from_value(settings).expect("valid");
    assert_eq!((options.tolerance, options.refit), (0.0, false));
}
