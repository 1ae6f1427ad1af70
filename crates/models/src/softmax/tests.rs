//! Tests of softmax regression against independent reference implementations.

mod reference;

use super::dual::{Scratch, solve};
use super::*;
use crate::kernel::{Any, Fixed};
use crate::testing::at;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::Kind;
use dunlin::data::{Contents, DenseRows, SparseRows};
use dunlin::placement::share;
use dunlin::rng::stream;

/// A linear congruential generator that is easy to reproduce in Python:
///
/// ```text
/// s = (s * 1103515245 + 12345) % 2**31; return (s >> 16) / 16384 - 1
/// ```
struct Lcg(u64);
impl Lcg {
    fn draw(&mut self) -> f32 {
        self.0 = (self.0 * 1_103_515_245 + 12345) % (1 << 31);
        (self.0 >> 16) as f32 / 16384.0 - 1.0
    }
}

/// Returns random rows with values in [−1, 1), and labels that depend on them. Values of magnitude below 1/2
/// are set to 0.
pub(crate) fn rows(count: usize, width: usize, classes: usize) -> (Vec<Vec<f32>>, Vec<u32>) {
    let mut rng = Lcg(7);
    let mut rows: Vec<Vec<f32>> = (0..count).map(|_| (0..width).map(|_| rng.draw()).collect()).collect();
    rows.iter_mut().flatten().filter(|x| x.abs() < 0.5).for_each(|x| *x = 0.0);
    let columns_per_class = width / classes;
    let label = |row: &Vec<f32>| {
        let scores: Vec<f32> = (0..classes)
            .map(|k| row[k * columns_per_class..][..columns_per_class].iter().sum::<f32>() + rng.draw())
            .collect();
        (0..classes).fold(0, |best, k| if scores[k] > scores[best] { k } else { best }) as u32
    };
    let labels = rows.iter().map(label).collect();
    (rows, labels)
}

fn contents(rows: &[Vec<f32>], labels: &[u32], dense: bool) -> Contents {
    if dense {
        let width = rows[0].len();
        let (values, classes) = (rows.concat(), labels.to_vec());
        return Contents::Dense(DenseRows { width, values, classes, ..DenseRows::default() });
    }
    let mut sparse = SparseRows { offsets: vec![0], classes: labels.to_vec(), ..SparseRows::default() };
    for row in rows {
        for (column, value) in row.iter().enumerate().filter(|(_, value)| **value != 0.0) {
            sparse.columns.push(column as u32);
            sparse.values.push(*value);
        }
        sparse.offsets.push(sparse.columns.len() as u32);
    }
    Contents::Sparse(sparse)
}

pub(crate) fn data(rows: &[Vec<f32>], labels: &[u32], classes: usize, blocks: usize, dense: bool) -> Data {
    let blocks = (0..blocks).map(|id| {
        let range = share(labels.len(), blocks, id);
        let contents = contents(&rows[range.clone()], &labels[range.clone()], dense);
        Block { id: id as u32, first_row: range.start, end_row: range.end, contents }
    });
    let shape = Shape {
        kind: Kind::Labelled,
        rows: labels.len(),
        columns: rows[0].len(),
        entries: rows.concat().len(),
        samples: labels.len(),
        classes: (0..classes as i64).collect(),
        mean_target: 0.0,
        min_target: 0.0,
        max_target: 0.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    Data { shape, names: Default::default(), blocks: blocks.collect() }
}

fn golden(blocks: usize, dense: bool) -> Data {
    let (rows, labels) = rows(200, 20, 5);
    data(&rows, &labels, 5, blocks, dense)
}

fn serial(config: Config, data: Data, lanes: usize) -> Serial<Softmax> {
    Serial::new(&config, data, lanes, 1, 3).expect("valid settings")
}

fn metric(run: &Serial<Softmax>, name: &str) -> f64 {
    run.metrics(None).into_iter().find(|(found, _)| *found == name).expect("a known metric").1
}

fn train(run: &mut Serial<Softmax>, epochs: usize) {
    (0..epochs).for_each(|_| run.epoch().expect("no divergence"));
}

fn weights(run: &Serial<Softmax>) -> Vec<f32> {
    run.params.table::<f32>(WEIGHTS).flat().to_vec()
}

/// Returns Σ_i C (e_{y_i} − p_i) x_iᵀ over all blocks, in double precision and with shape (features, stride).
fn weights_from_duals(run: &Serial<Softmax>) -> Vec<f64> {
    let stride = run.params.table::<f32>(WEIGHTS).stride();
    let features = run.params.table::<f32>(WEIGHTS).rows();
    let mut sums = vec![0.0f64; features * stride];
    for (block, duals) in run.blocks().iter().zip(&run.locals) {
        let (mut rows, labels) = Rows::new(block).expect("labeled rows");
        for (row, label) in labels.iter().enumerate() {
            let (columns, values) = rows.row(row);
            for k in 0..run.algorithm.classes {
                let is_label = f64::from(u8::from(k == *label as usize));
                let coefficient =
                    run.algorithm.config.c * (is_label - f64::from(duals.probabilities[row * stride + k]));
                for (column, value) in columns.iter().zip(values) {
                    sums[*column as usize * stride + k] += coefficient * f64::from(*value);
                }
                if let Some(bias) = run.algorithm.bias() {
                    sums[bias * stride + k] += coefficient;
                }
            }
        }
    }
    sums
}

/// Optimal objectives on the golden dataset without an intercept, with a column of ones, and with an
/// unpenalized intercept (`fit_intercept=True`), from
///
/// ```text
/// X = array of 200 x 20 draws (see Draws, s = 7), |x| < .5 set to 0; y = argmax_k(x[4k:4k+4].sum() + draw())
/// LogisticRegression(C=C, fit_intercept=False, max_iter=10000, tol=1e-10).fit(X, y)   # scikit-learn 1.9.1
/// ```
const OPTIMA: [(f64, Bias, f64); 6] = [
    (1.0, Bias::None, 152.515_961_796_828),
    (0.1, Bias::None, 23.636_499_180_722),
    (10.0, Bias::None, 1_165.788_813_514_009),
    (1.0, Bias::Costly, 151.538_992_408_121),
    (0.1, Bias::Free, 23.526_173_620),
    (10.0, Bias::Free, 1_148.538_804_287),
];

#[test]
fn all_solvers_reach_the_optimum_of_an_independent_implementation() {
    for (c, bias, optimum) in OPTIMA {
        let penalized_solvers = [Solver::Dual, Solver::Lbfgs].into_iter().filter(|_| bias != Bias::Free);
        for solver in penalized_solvers.chain([Solver::Newton]) {
            let mut run =
                serial(Config { c, bias, solver, tolerance: 1e-6, ..Config::default() }, golden(2, false), 1);
            train(&mut run, 400);
            let (primal, dual) = (metric(&run, "train_objective"), metric(&run, "dual_objective"));
            assert!(
                (primal / optimum - 1.0).abs() < 2e-6,
                "{solver:?} C {c}: got {primal}, expected {optimum}"
            );
            assert!(
                dual < primal * (1.0 + 1e-6) && dual > optimum * (1.0 - 1e-4),
                "{solver:?} C {c}: dual {dual}, expected {optimum}"
            );
            assert_eq!(run.measure(None).converged, Some(primal - dual <= 1e-6 * primal));
        }
    }
}

#[test]
fn weights_are_the_combination_of_the_duals_and_the_gap_closes_on_any_number_of_lanes() {
    for lanes in [1, 2, 4] {
        let config =
            Config { bias: Bias::Costly, tolerance: 1e-6, solver: Solver::Dual, ..Config::default() };
        let mut run = serial(config, golden(8, false), lanes);
        let mut last = -1e-3;
        for epoch in 0..200 {
            train(&mut run, 1);
            let exact = weights_from_duals(&run);
            let max_error = weights(&run)
                .iter()
                .zip(&exact)
                .fold(0.0f64, |max_error, (w, e)| max_error.max((f64::from(*w) - e).abs()));
            assert!(max_error < 2e-5, "{lanes} lanes, epoch {epoch}: off by {max_error}");
            let dual = metric(&run, "dual_objective");
            assert!(dual >= last - 1e-4, "{lanes} lanes, epoch {epoch}: dual fell from {last} to {dual}");
            last = dual;
        }
        let gap = metric(&run, "relative_gap");
        assert!(gap.abs() < 1e-5, "{lanes} lanes: gap {gap}");
    }
}

#[test]
fn lbfgs_gradient_agrees_with_finite_differences() {
    let config = Config { c: 0.7, bias: Bias::Costly, solver: Solver::Lbfgs, ..Config::default() };
    let run = serial(config, golden(1, false), 1);
    let (model, mut params) = (run.algorithm, run.params);
    let data = golden(1, false);
    let unit = Unit { seed: 3, ..Unit::alone(&data.blocks[0]) };
    let mut rng = stream(5, "test", &[]);
    let stride = params.table::<f32>(WEIGHTS).stride();
    let mut table = params.table_mut::<f32>(WEIGHTS);
    (0..21).for_each(|row| table.row_mut(row).iter_mut().for_each(|w| *w = (0.3 * rng.normal()) as f32));
    let mut sums = Sums::default();
    lbfgs::evaluate(&model, &unit, &mut params, &mut sums).expect("finite");
    let gradient = params.table::<f32>(1).flat().to_vec();
    let loss = |params: &mut Params, row: usize, k: usize, change: f32| {
        let saved = params.table::<f32>(WEIGHTS).row(row)[k];
        params.table_mut::<f32>(WEIGHTS).row_mut(row)[k] = saved + change;
        let mut sums = Sums::default();
        model.measure(&unit, params, None, &mut sums);
        params.table_mut::<f32>(WEIGHTS).row_mut(row)[k] = saved;
        0.7 * sums.get("loss")
    };
    for row in [0, 3, 19, 20] {
        for k in 0..5 {
            let slope = (loss(&mut params, row, k, 0.01) - loss(&mut params, row, k, -0.01)) / 0.02;
            let error = (slope - f64::from(gradient[row * stride + k])).abs();
            assert!(
                error < 2e-3,
                "row {row} class {k}: got {}, expected {slope}",
                gradient[row * stride + k]
            );
        }
    }
}

#[test]
fn lbfgs_converges_on_several_lanes_and_requires_one_clock_per_epoch() {
    let config = Config { solver: Solver::Lbfgs, bias: Bias::None, ..Config::default() };
    let mut run = serial(config.clone(), golden(4, false), 3);
    train(&mut run, 60);
    assert!((metric(&run, "train_objective") / OPTIMA[0].2 - 1.0).abs() < 1e-5);
    let mut run = Serial::<Softmax>::new(&config, golden(4, false), 1, 2, 3).expect("valid");
    let error = run.epoch().expect_err("two clocks per epoch").to_string();
    assert!(error.contains("one clock per epoch"), "{error}");
}

/// The features have scales from 10⁻³ to 10⁶ and large offsets, and two are nearly collinear. `dual` does not
/// solve this in 1,000 passes.
#[test]
fn default_solver_converges_on_unscaled_features() {
    let (mut rows, labels) = rows(200, 20, 5);
    for row in &mut rows {
        (0..20).for_each(|column| row[column] = (row[column] + 3.0) * 10f32.powi(column as i32 % 10 - 3));
        row[7] = 2.0 * row[6] + 1e-3 * row[7];
    }
    let mut objectives = Vec::new();
    for (lanes, dense) in [(1, true), (1, false), (3, true)] {
        let mut run = serial(Config::default(), data(&rows, &labels, 5, 3, dense), lanes);
        train(&mut run, 100);
        let gap = metric(&run, "relative_gap");
        assert!(gap.abs() < 1e-4, "{lanes} lanes: {gap}");
        objectives.push(metric(&run, "train_objective"));
    }
    assert_eq!(objectives[0], objectives[1]);
    assert!((objectives[2] / objectives[0] - 1.0).abs() < 1e-4, "{objectives:?}");
}

#[test]
fn degenerate_rows_give_finite_weights() {
    // Empty rows and two identical columns, in blocks sorted by class.
    let (mut rows, mut labels) = rows(60, 20, 5);
    rows[3].fill(0.0);
    rows[40].fill(0.0);
    rows.iter_mut().for_each(|row| row[1] = row[0]);
    let mut order: Vec<usize> = (0..60).collect();
    order.sort_by_key(|row| labels[*row]);
    rows = order.iter().map(|row| rows[*row].clone()).collect();
    labels = order.iter().map(|row| labels[*row]).collect();
    for solver in [Solver::Dual, Solver::Lbfgs] {
        for c in [1e-6, 1.0, 1e6] {
            let config = Config { c, solver, ..Config::default() };
            let mut run = serial(config, data(&rows, &labels, 5, 6, false), 1);
            train(&mut run, 20);
            assert!(weights(&run).iter().probabilities(|w| w.is_finite()), "{solver:?} C {c}");
            let stride = run.params.table::<f32>(WEIGHTS).stride();
            assert_eq!(
                weights(&run)[..stride],
                weights(&run)[stride..2 * stride],
                "equal columns, equal weights"
            );
        }
    }
}

#[test]
fn huge_values_give_a_divergence_error() {
    for (solver, huge) in [(Solver::Dual, 1e30), (Solver::Lbfgs, 3e38)] {
        let (mut rows, labels) = rows(20, 20, 5);
        rows.iter_mut().flatten().for_each(|x| *x *= huge);
        let mut run = serial(Config { solver, ..Config::default() }, data(&rows, &labels, 5, 1, false), 1);
        let error = (0..10).find_map(|_| run.epoch().err()).expect("scores overflow").to_string();
        assert!(error.contains("lower `c`"), "{error}");
    }
}

#[test]
fn invalid_settings_and_data_are_rejected() {
    let shape = golden(1, false).shape;
    let assert_rejected = |config: Config, fragment: &str| {
        let error = Softmax::new(&config, &at(&shape)).expect_err("must be rejected").to_string();
        assert!(error.contains(fragment), "{error}");
    };
    assert_rejected(Config { c: 0.0, ..Config::default() }, "c = 0;");
    assert_rejected(Config { c: f64::NAN, ..Config::default() }, "c = NaN;");
    assert_rejected(Config { tolerance: 1.0, ..Config::default() }, "tolerance = 1;");
    assert_rejected(Config { history: 101, ..Config::default() }, "history = 101;");
    assert!(Softmax::new(&Config { c: 1e9, history: 100, ..Config::default() }, &at(&shape)).is_ok());
    let one_class = Shape { classes: vec![4], ..shape };
    assert!(
        Softmax::new(&Config::default(), &at(&one_class)).expect_err("one class").to_string().contains("[4]")
    );
    let mut invalid = golden(1, false);
    invalid.shape.columns = 19;
    let error =
        Serial::<Softmax>::new(&Config::default(), invalid, 1, 1, 1).expect_err("a column is out of range");
    assert!(error.to_string().contains("column 19 of 19"), "{error}");
}

#[test]
fn predicted_probabilities_match_test_metrics() {
    let mut run = serial(Config::default(), golden(2, false), 1);
    train(&mut run, 20);
    let mut test = golden(1, true);
    let Contents::Dense(rows) = &mut test.blocks[0].contents else { panic!("dense") };
    let labels = rows.classes.clone();
    rows.classes[0] = dunlin::data::UNKNOWN;
    let (mut correct, mut loss) = (0.0, 0.0);
    let mut out = |row: usize, p: &[f32]| {
        assert_eq!(p.len(), 5);
        assert!((p.iter().sum::<f32>() - 1.0).abs() < 1e-5);
        let best = (0..5).fold(0, |best, k| if p[k] > p[best] { k } else { best });
        correct += f64::from(u8::from(row > 0 && best == labels[row] as usize));
        loss -= if row > 0 { f64::from(p[labels[row] as usize]).ln() } else { 0.0 };
    };
    run.algorithm.predict(&test.blocks[0], &run.params, &mut out).expect("labeled rows");
    let metrics = run.metrics(Some(&test));
    let metric = |name: &str| metrics.iter().find(|(found, _)| *found == name).expect("known").1;
    assert_eq!(metric("test_accuracy"), correct / 200.0);
    assert!((metric("test_log_loss") - loss / 199.0).abs() < 1e-5);
    assert!(metric("test_accuracy") > 0.6);
    // The loss is omitted if all classes are unknown, and all test metrics are omitted if there are no rows.
    let test_names = |test: &Data| {
        let metrics = run.metrics(Some(test)).into_iter();
        metrics.map(|(name, _)| name).filter(|name| name.starts_with("test")).collect::<Vec<_>>()
    };
    let Contents::Dense(rows) = &mut test.blocks[0].contents else { panic!("dense") };
    rows.classes.fill(dunlin::data::UNKNOWN);
    assert_eq!(test_names(&test), ["test_accuracy", "test_unseen_labels"]);
    test.blocks.clear();
    assert_eq!(test_names(&test), [""; 0]);
}

/// An unpenalized intercept absorbs any feature offset, and makes each class's mean predicted probability
/// equal its frequency.
#[test]
fn free_intercept_is_invariant_to_feature_offsets() {
    let (mut rows, labels) = rows(200, 20, 5);
    let solve = |rows: &[Vec<f32>]| {
        let mut run = serial(Config::default(), data(rows, &labels, 5, 3, true), 2);
        train(&mut run, 60);
        let mut predicted = [0.0f64; 5];
        for block in run.blocks() {
            let mut add = |_: usize, probabilities: &[f32]| {
                predicted.iter_mut().zip(probabilities).for_each(|(sum, value)| *sum += f64::from(*value));
            };
            run.algorithm.predict(block, &run.params, &mut add).expect("rows");
        }
        (metric(&run, "train_objective"), predicted)
    };
    let (unshifted, predicted) = solve(&rows);
    for (class, predicted) in predicted.into_iter().enumerate() {
        let class_count = labels.iter().filter(|label| **label as usize == class).count() as f64;
        assert!(
            (predicted - class_count).abs() < 1e-2,
            "class {class}: got {predicted}, expected {class_count}"
        );
    }
    rows.iter_mut().flatten().for_each(|value| *value += 512.0);
    let (shifted, _) = solve(&rows);
    assert!((shifted / unshifted - 1.0).abs() < 1e-4, "got {shifted}, expected {unshifted}");
}

/// The shapes imitate digit images with pixels in [0, 1] and ‖x‖² = 100, and sparse text.
#[test]
fn auto_solver_depends_on_row_norms_and_density() {
    let solver = |c: f64, columns: usize, entries: usize, mean_square: f64| {
        let shape = Shape { columns, entries: 200 * entries, mean_square, ..golden(1, false).shape };
        Softmax::new(&Config { c, ..Config::default() }, &at(&shape)).expect("valid settings").0.config.solver
    };
    assert_eq!(solver(1.0, 784, 150, 100.0), Solver::Newton);
    assert_eq!(solver(0.01, 784, 150, 100.0), Solver::Dual);
    assert_eq!(solver(1.0, 1900, 150, 1.0), Solver::Dual);
    assert_eq!(solver(100.0, 1900, 150, 1.0), Solver::Dual);
    assert_eq!(solver(0.01, 64, 64, 1.0), Solver::Newton);
    assert_eq!(solver(1.0, 5000, 5000, 1e6), Solver::Lbfgs);
    assert_eq!(solver(1.0, 5000, 5000, 100.0), Solver::Dual);
}
