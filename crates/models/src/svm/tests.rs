//! Tests of support vector machines against independent reference implementations.

use super::*;
use crate::linear::testing::{data, metric, rows, train, weights};
use crate::testing::context;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::{Contents, UNKNOWN};
use dunlin::rng::stream;

fn reference_data(classes: usize, blocks: usize, is_dense: bool) -> Data {
    let (rows, labels) = rows(200, 20, classes);
    data(&rows, &labels, classes, blocks, is_dense)
}

fn config(loss: Loss) -> Config {
    Config { loss, tolerance: 1e-7, solver: Solver::Dual, bias: Bias::None, ..Config::default() }
}

fn serial(config: Config, data: Data, lanes: usize) -> Serial<Svm> {
    Serial::new(&config, data, lanes, 1, 3).expect("valid settings")
}

/// Optimal objectives on the two-class version of the softmax tests' dataset, from
///
/// ```text
/// LinearSVC(C=C, loss=loss, fit_intercept=False, tol=1e-12, max_iter=5000000)   # scikit-learn 1.9.1
/// ```
///
/// In the first case `LinearSVC` does not converge and stops at 45.92. That value comes from a separate
/// double-precision implementation with a duality gap below 1e-11.
pub(crate) const OPTIMA: [(Loss, f64, f64); 4] = [
    (Loss::Hinge, 1.0, 45.913_545_351_6),
    (Loss::Hinge, 0.1, 8.149_209_499_506),
    (Loss::SquaredHinge, 1.0, 48.388_811_306_527),
    (Loss::SquaredHinge, 0.1, 7.044_081_545_876),
];

#[test]
fn matches_reference_optimum_on_any_number_of_lanes() {
    for (loss, c, optimum) in OPTIMA {
        for lanes in [1, 4] {
            let mut run = serial(Config { c, ..config(loss) }, reference_data(2, 4, false), lanes);
            train(&mut run, 2000);
            let (primal, dual) = (metric(&run, "train_objective"), metric(&run, "dual_objective"));
            let context =
                format!("{loss:?} C {c} {lanes} lanes: primal {primal}, dual {dual}, expected {optimum}");
            assert!((primal / optimum - 1.0).abs() < 5e-5, "{context}");
            assert!(dual < primal * (1.0 + 1e-6) && dual > optimum * (1.0 - 1e-4), "{context}");
        }
    }
}

#[test]
fn default_solver_converges_on_unscaled_features() {
    // The reference value comes from BFGS in double precision, with an unpenalized intercept.
    for (classes, optimum) in [(2, Some(47.613_596_810)), (5, None)] {
        let mut run = serial(Config::default(), reference_data(classes, 2, false), 2);
        train(&mut run, 60);
        let (value, gap) = (metric(&run, "train_objective"), metric(&run, "relative_gap"));
        assert!(gap.abs() < 1e-5, "{classes} classes: {gap}");
        assert!(optimum.is_none_or(|optimum| (value / optimum - 1.0).abs() < 1e-6), "{value}");
        let (mut rows, labels) = rows(200, 20, classes);
        for row in &mut rows {
            (0..20).for_each(|column| row[column] = (row[column] + 3.0) * 10f32.powi(column as i32 % 10 - 3));
        }
        let mut run = serial(Config::default(), data(&rows, &labels, classes, 2, true), 2);
        train(&mut run, 100);
        let gap = metric(&run, "relative_gap");
        assert!(gap.abs() < 1e-4, "{classes} classes: {gap}");
    }
    let error = Svm::new(
        &Config { solver: Solver::Newton, ..config(Loss::Hinge) },
        &context(&reference_data(2, 1, false).shape),
    );
    assert!(error.expect_err("newton must reject the hinge").to_string().contains("squared_hinge"));
}

/// With five classes, each column solves the binary problem of its class against the rest.
#[test]
fn multiclass_columns_match_one_vs_rest_models() {
    let (rows, labels) = rows(200, 20, 5);
    let settings = || Config { c: 0.1, bias: Bias::Costly, ..config(Loss::SquaredHinge) };
    let mut run = serial(settings(), data(&rows, &labels, 5, 2, false), 1);
    train(&mut run, 300);
    let mut total = 0.0;
    for class in 0..5 {
        let binary_labels: Vec<u32> = labels.iter().map(|label| u32::from(*label == class)).collect();
        let mut binary_run = serial(settings(), data(&rows, &binary_labels, 2, 2, false), 1);
        train(&mut binary_run, 300);
        total += metric(&binary_run, "train_objective");
        let table = run.params.table::<f32>(WEIGHTS);
        for (row, weight) in weights(&binary_run).iter().enumerate() {
            assert!((table.row(row)[class as usize] - weight).abs() < 1e-3, "class {class} row {row}");
        }
    }
    assert!((metric(&run, "train_objective") / total - 1.0).abs() < 1e-5);
    assert!(metric(&run, "relative_gap").abs() < 1e-5);
}

#[test]
fn weights_are_the_combination_of_the_duals_and_the_dual_never_falls() {
    for (loss, lanes) in [(Loss::Hinge, 1), (Loss::Hinge, 3), (Loss::SquaredHinge, 4)] {
        let mut run =
            serial(Config { bias: Bias::Costly, ..config(loss) }, reference_data(2, 8, false), lanes);
        let mut previous = 0.0;
        for epoch in 0..60 {
            train(&mut run, 1);
            let mut exact = [0.0f64; 21];
            for (block, duals) in run.blocks().iter().zip(&run.locals) {
                let (mut rows, labels) = Rows::new(block).expect("labeled rows");
                for (row, label) in labels.iter().enumerate() {
                    let coefficient = f64::from(duals.alphas[row]) * if *label == 1 { 1.0 } else { -1.0 };
                    let (columns, values) = rows.row(row);
                    columns
                        .iter()
                        .zip(values)
                        .for_each(|(c, v)| exact[*c as usize] += coefficient * f64::from(*v));
                    exact[20] += coefficient;
                }
            }
            for (weight, exact) in weights(&run).iter().zip(exact) {
                assert!((f64::from(*weight) - exact).abs() < 5e-5, "{lanes} lanes, epoch {epoch}");
            }
            let dual = metric(&run, "dual_objective");
            assert!(dual >= previous - 1e-4, "{lanes} lanes, epoch {epoch}: from {previous} to {dual}");
            previous = dual;
        }
    }
}

#[test]
fn one_lane_matches_serial_reference() {
    let mut run = serial(Config { c: 0.3, ..config(Loss::Hinge) }, reference_data(2, 3, false), 1);
    train(&mut run, 4);
    let blocks = reference_data(2, 3, false).blocks;
    let mut w = vec![0.0f64; 20];
    let mut state: Vec<Vec<(f64, usize)>> = blocks.iter().map(|block| vec![(0.0, 0); block.rows()]).collect();
    for epoch in 0..4 {
        for index in dunlin::placement::block_order(3, 0, epoch, blocks.len()) {
            let (mut rows, labels) = Rows::new(&blocks[index]).expect("labeled rows");
            let is_due =
                |row: &u32| (*row as usize + epoch).is_multiple_of(state[index][*row as usize].1.clamp(1, 8));
            let mut order: Vec<u32> = (0..labels.len() as u32).filter(is_due).collect();
            stream(3, "svm order", &[index as u64, epoch as u64]).shuffle(&mut order);
            for row in order {
                let (columns, values) = rows.row(row as usize);
                let sign = if labels[row as usize] == 0 { -1.0 } else { 1.0 };
                let entries = || columns.iter().zip(values).map(|(c, v)| (*c as usize, f64::from(*v)));
                let score: f64 = entries().map(|(c, v)| v * w[c]).sum();
                let norm_squared: f64 = entries().map(|(_, v)| v * v).sum();
                let (alpha, idle_visits) = &mut state[index][row as usize];
                let max_dual = f64::from(0.3f32);
                let new = (*alpha - (sign * score - 1.0) / norm_squared).clamp(0.0, max_dual);
                let stays_at_bound = new == *alpha && (new == 0.0 || new == max_dual);
                *idle_visits = if stays_at_bound { *idle_visits + 1 } else { 0 };
                entries().for_each(|(c, v)| w[c] += sign * (new - *alpha) * v);
                *alpha = new;
            }
        }
    }
    for (actual, expected) in weights(&run).iter().zip(&w) {
        assert!((f64::from(*actual) - expected).abs() < 1e-5, "got {actual}, expected {expected}");
    }
}

#[test]
fn results_are_bitwise_identical_across_isas_and_layouts() {
    for classes in [2, 5] {
        let result = |isa: Isa, is_dense: bool| {
            let mut run = serial(
                Config { bias: Bias::Costly, ..config(Loss::Hinge) },
                reference_data(classes, 3, is_dense),
                2,
            );
            run.algorithm.isa = isa;
            train(&mut run, 5);
            (weights(&run), metric(&run, "train_objective"), metric(&run, "dual_objective"))
        };
        let expected_result = result(Isa::Portable, false);
        assert!(expected_result.1.is_finite() && expected_result.0.iter().any(|w| *w != 0.0));
        for isa in [Isa::Avx2, Isa::Avx512] {
            assert_eq!(expected_result, result(isa, false), "{isa:?}, {classes} classes");
            assert_eq!(expected_result, result(isa, true), "{isa:?}, {classes} classes, dense");
        }
    }
}

#[test]
fn degenerate_rows_give_finite_weights() {
    for classes in [2u32, 5] {
        let (mut rows, labels) = rows(60, 20, classes as usize);
        rows[3].fill(0.0);
        rows.iter_mut().for_each(|row| (row[1], row[2], row[5]) = (row[0], 1.0, 0.0));
        for loss in [Loss::Hinge, Loss::SquaredHinge] {
            for c in [1e-6, 1.0, 1e6] {
                let settings = Config { c, ..config(loss) };
                let mut run = serial(settings, data(&rows, &labels, classes as usize, 6, false), 2);
                train(&mut run, 20);
                assert!(weights(&run).iter().all(|w| w.is_finite()), "{loss:?} C {c}");
                assert!(metric(&run, "relative_gap").is_finite(), "{loss:?} C {c}");
            }
        }
    }
    let (mut rows, labels) = rows(20, 20, 2);
    rows.iter_mut().flatten().for_each(|x| *x *= 1e30);
    let mut run = serial(config(Loss::Hinge), data(&rows, &labels, 2, 1, false), 1);
    let error = run.epoch().expect_err("overflow").to_string();
    assert!(error.contains("lower `c`"), "{error}");
}

#[test]
fn invalid_settings_and_data_are_rejected() {
    let shape = reference_data(2, 1, false).shape;
    let assert_rejected = |config: Config, fragment: &str| {
        let error = Svm::new(&config, &context(&shape)).expect_err("must be rejected").to_string();
        assert!(error.contains(fragment), "{error}");
    };
    assert_rejected(Config { c: 0.0, ..Config::default() }, "c = 0;");
    assert_rejected(Config { tolerance: 0.0, ..Config::default() }, "tolerance = 0;");
    let one_class = Shape { classes: vec![4], ..shape };
    assert!(
        Svm::new(&Config::default(), &context(&one_class))
            .expect_err("one class")
            .to_string()
            .contains("[4]")
    );
}

#[test]
fn predicted_margins_match_test_metrics() {
    for classes in [2, 5] {
        let mut run = serial(config(Loss::SquaredHinge), reference_data(classes, 2, false), 1);
        train(&mut run, 30);
        let mut test = reference_data(classes, 1, true);
        let Contents::Dense(rows) = &mut test.blocks[0].contents else { panic!("dense") };
        let labels = rows.classes.clone();
        rows.classes[0] = UNKNOWN;
        let mut correct = 0.0;
        let mut out = |row: usize, margins: &[f32]| {
            let best = match margins {
                [margin] => usize::from(*margin > 0.0),
                _ => (0..margins.len()).fold(0, |best, k| if margins[k] > margins[best] { k } else { best }),
            };
            correct += f64::from(u8::from(row > 0 && best == labels[row] as usize));
        };
        run.algorithm.predict(&test.blocks[0], &run.params, &mut out).expect("labeled rows");
        let metrics = run.metrics(Some(&test));
        let accuracy = metrics.iter().find(|(name, _)| *name == "test_accuracy").expect("the name exists").1;
        assert_eq!(accuracy, correct / 200.0);
        assert!(accuracy > 0.6);
    }
}
