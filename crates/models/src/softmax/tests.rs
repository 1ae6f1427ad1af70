//! Tests of softmax regression against independent reference implementations.

use super::dual::{Scratch, solve};
use super::*;
use crate::kernel::{DynamicWidth, FixedWidth};
use crate::linear::testing::{data, metric, rows, train, weights};
use crate::testing::context;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::Contents;
use dunlin::rng::stream;

fn reference_data(blocks: usize, is_dense: bool) -> Data {
    let (rows, labels) = rows(200, 20, 5);
    data(&rows, &labels, 5, blocks, is_dense)
}

fn serial(config: Config, data: Data, lanes: usize) -> Serial<Softmax> {
    Serial::new(&config, data, lanes, 1, 3).expect("valid settings")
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
                if let Some(bias) = run.algorithm.bias_index() {
                    sums[bias * stride + k] += coefficient;
                }
            }
        }
    }
    sums
}

/// Optimal objectives on `reference_data` without an intercept, with a column of ones, and with an
/// unpenalized intercept (`fit_intercept=True`), from
///
/// ```text
/// X = array of 200 x 20 draws (see Lcg, s = 7), |x| < .5 set to 0; y = argmax_k(x[4k:4k+4].sum() + draw())
/// LogisticRegression(C=C, fit_intercept=False, max_iter=10000, tol=1e-10).fit(X, y)   # scikit-learn 1.9.1
/// ```
pub(crate) const OPTIMA: [(f64, Bias, f64); 6] = [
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
            let mut run = serial(
                Config { c, bias, solver, tolerance: 1e-6, ..Config::default() },
                reference_data(2, false),
                1,
            );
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
        let mut run = serial(config, reference_data(8, false), lanes);
        let mut previous = -1e-3;
        for epoch in 0..200 {
            train(&mut run, 1);
            let exact = weights_from_duals(&run);
            let max_error = weights(&run)
                .iter()
                .zip(&exact)
                .fold(0.0f64, |max_error, (w, e)| max_error.max((f64::from(*w) - e).abs()));
            assert!(max_error < 2e-5, "{lanes} lanes, epoch {epoch}: off by {max_error}");
            let dual = metric(&run, "dual_objective");
            assert!(
                dual >= previous - 1e-4,
                "{lanes} lanes, epoch {epoch}: dual fell from {previous} to {dual}"
            );
            previous = dual;
        }
        let gap = metric(&run, "relative_gap");
        assert!(gap.abs() < 1e-5, "{lanes} lanes: gap {gap}");
    }
}

#[test]
fn lbfgs_gradient_agrees_with_finite_differences() {
    let config = Config { c: 0.7, bias: Bias::Costly, solver: Solver::Lbfgs, ..Config::default() };
    let run = serial(config, reference_data(1, false), 1);
    let (model, mut params) = (run.algorithm, run.params);
    let data = reference_data(1, false);
    let unit = Unit { seed: 3, ..Unit::single_lane(&data.blocks[0]) };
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
    let mut run = serial(config.clone(), reference_data(4, false), 3);
    train(&mut run, 60);
    assert!((metric(&run, "train_objective") / OPTIMA[0].2 - 1.0).abs() < 1e-5);
    let mut run = Serial::<Softmax>::new(&config, reference_data(4, false), 1, 2, 3).expect("valid");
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
    for (lanes, is_dense) in [(1, true), (1, false), (3, true)] {
        let mut run = serial(Config::default(), data(&rows, &labels, 5, 3, is_dense), lanes);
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
            assert!(weights(&run).iter().all(|w| w.is_finite()), "{solver:?} C {c}");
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
    let shape = reference_data(1, false).shape;
    let assert_rejected = |config: Config, fragment: &str| {
        let error = Softmax::new(&config, &context(&shape)).expect_err("must be rejected").to_string();
        assert!(error.contains(fragment), "{error}");
    };
    assert_rejected(Config { c: 0.0, ..Config::default() }, "c = 0;");
    assert_rejected(Config { c: f64::NAN, ..Config::default() }, "c = NaN;");
    assert_rejected(Config { tolerance: 1.0, ..Config::default() }, "tolerance = 1;");
    assert_rejected(Config { history: 101, ..Config::default() }, "history = 101;");
    assert!(Softmax::new(&Config { c: 1e9, history: 100, ..Config::default() }, &context(&shape)).is_ok());
    let one_class = Shape { classes: vec![4], ..shape };
    assert!(
        Softmax::new(&Config::default(), &context(&one_class))
            .expect_err("one class")
            .to_string()
            .contains("[4]")
    );
    let mut invalid = reference_data(1, false);
    invalid.shape.columns = 19;
    let error =
        Serial::<Softmax>::new(&Config::default(), invalid, 1, 1, 1).expect_err("a column is out of range");
    assert!(error.to_string().contains("column 19 of 19"), "{error}");
}

#[test]
fn predicted_probabilities_match_test_metrics() {
    let mut run = serial(Config::default(), reference_data(2, false), 1);
    train(&mut run, 20);
    let mut test = reference_data(1, true);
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
    let metric = |name: &str| metrics.iter().find(|(key, _)| *key == name).expect("the name exists").1;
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
        let shape = Shape { columns, entries: 200 * entries, mean_square, ..reference_data(1, false).shape };
        Softmax::new(&Config { c, ..Config::default() }, &context(&shape))
            .expect("valid settings")
            .0
            .config
            .solver
    };
    assert_eq!(solver(1.0, 784, 150, 100.0), Solver::Newton);
    assert_eq!(solver(0.01, 784, 150, 100.0), Solver::Dual);
    assert_eq!(solver(1.0, 1900, 150, 1.0), Solver::Dual);
    assert_eq!(solver(100.0, 1900, 150, 1.0), Solver::Dual);
    assert_eq!(solver(0.01, 64, 64, 1.0), Solver::Newton);
    assert_eq!(solver(1.0, 5000, 5000, 1e6), Solver::Lbfgs);
    assert_eq!(solver(1.0, 5000, 5000, 100.0), Solver::Dual);
}

/// Solves the dual subproblem by bisection on μ and on each ln p, in double precision.
fn solve_by_bisection(scores: &[f32], old: &[f32], a: f64) -> Vec<f64> {
    let target: Vec<f64> = scores.iter().zip(old).map(|(z, p)| f64::from(*z) + a * f64::from(*p)).collect();
    let probabilities = |mu: f64| -> Vec<f64> {
        let term = |t: &f64| {
            let (mut low, mut high) = (-2000.0f64, 20.0f64);
            for _ in 0..200 {
                let middle = 0.5 * (low + high);
                if middle + a * middle.exp() < t - mu { low = middle } else { high = middle }
            }
            low.exp()
        };
        target.iter().map(term).collect()
    };
    let max = target.iter().fold(f64::MIN, |max, t| max.max(*t));
    let (mut low, mut high) = (max - a - 1000.0, max + 1000.0);
    for _ in 0..200 {
        let middle = 0.5 * (low + high);
        if probabilities(middle).iter().sum::<f64>() > 1.0 { low = middle } else { high = middle }
    }
    probabilities(low)
}

fn padded(values: &[f32], stride: usize) -> Vec<f32> {
    let mut padded = values.to_vec();
    padded.resize(stride, 0.0);
    padded
}

#[test]
fn dual_step_maximizes_its_subproblem() {
    let seed = 11;
    let mut rng = stream(seed, "test", &[]);
    for case in 0..300 {
        let classes = 2 + rng.below(12);
        let a = 10f64.powf(rng.unit() * 10.0 - 4.0) as f32;
        let spread = 10f64.powf(rng.unit() * 3.0 - 1.0);
        let scores: Vec<f32> = (0..classes).map(|_| (spread * rng.normal()) as f32).collect();
        let peak = 1.0 + 8.0 * rng.unit() * f64::from(case % 2);
        let mut old: Vec<f32> = (0..classes).map(|_| (1e-6 + rng.unit().powf(peak * peak)) as f32).collect();
        if case % 3 == 0 {
            old.fill(0.0);
            old[rng.below(classes)] = 1.0;
        }
        let total: f32 = old.iter().sum();
        old.iter_mut().for_each(|p| *p /= total);
        let stride = classes.next_multiple_of(8);
        let (mut z, mut new) = (padded(&scores, stride), vec![0.0; stride]);
        let mut scratch = Scratch::new(DynamicWidth::<false>(stride));
        assert!(solve(&mut z, &padded(&old, stride), a, classes, &mut new, &mut scratch));
        let exact = solve_by_bisection(&scores, &old, f64::from(a));
        let value = |p: &dyn Fn(usize) -> f64| -> f64 {
            let term = |k: usize| {
                let (p, z, old) = (p(k), f64::from(scores[k]), f64::from(old[k]));
                z * p - p * p.max(1e-300).ln() - 0.5 * f64::from(a) * (p - old) * (p - old)
            };
            (0..classes).map(term).sum()
        };
        // For classes with negligible probability, the error may be as large as the probability itself.
        let (actual, best, start) =
            (value(&|k| f64::from(new[k])), value(&|k| exact[k]), value(&|k| f64::from(old[k])));
        assert!(
            best - actual < 1e-4 + 1e-4 * (best - start),
            "seed {seed} case {case} a {a}: got {actual}, expected {best}"
        );
        for k in 0..classes {
            let error = (f64::from(new[k]) - exact[k]).abs();
            assert!(
                error < 1e-4,
                "seed {seed} case {case} a {a} class {k}: got {}, expected {}",
                new[k],
                exact[k]
            );
        }
        assert!(new[classes..].iter().all(|p| *p == 0.0), "padding stays zero");
    }
}

#[test]
fn one_lane_matches_serial_reference() {
    let config = Config { solver: Solver::Dual, bias: Bias::None, ..Config::default() };
    let mut run = serial(config, reference_data(3, false), 1);
    train(&mut run, 3);
    let (features, classes, stride) = (20, 5, 8);
    let mut w = vec![[0.0f32; 8]; features];
    let blocks = reference_data(3, false).blocks;
    let mut duals: Vec<Vec<[f32; 8]>> = blocks
        .iter()
        .map(|block| {
            let (_, labels) = Rows::new(block).expect("labeled rows");
            labels
                .iter()
                .map(|label| std::array::from_fn(|k| f32::from(u8::from(k == *label as usize))))
                .collect()
        })
        .collect();
    for epoch in 0..3 {
        for index in dunlin::placement::block_order(3, 0, epoch as usize, blocks.len()) {
            let (block, duals) = (&blocks[index], &mut duals[index]);
            let mut order: Vec<u32> = (0..duals.len() as u32).collect();
            stream(3, "softmax order", &[u64::from(block.id), epoch]).shuffle(&mut order);
            let (mut rows, _) = Rows::new(block).expect("labeled rows");
            for row in order {
                let (columns, values) = rows.row(row as usize);
                let norm_squared: f64 = values.iter().map(|v| f64::from(*v) * f64::from(*v)).sum();
                let mut accumulators = [[0.0f32; 8]; 2];
                for (index, (column, value)) in columns.iter().zip(values).enumerate() {
                    (0..stride).for_each(|k| {
                        accumulators[index % 2][k] =
                            value.mul_add(w[*column as usize][k], accumulators[index % 2][k]);
                    });
                }
                let mut scores: Vec<f32> =
                    (0..stride).map(|k| accumulators[0][k] + accumulators[1][k]).collect();
                let old = duals[row as usize];
                let (mut new, mut scratch) = ([0.0; 8], Scratch::new(FixedWidth::<8>));
                solve(&mut scores, &old, norm_squared as f32, classes, &mut new, &mut scratch);
                if (0..stride).all(|k| old[k] == new[k]) {
                    continue;
                }
                for (column, value) in columns.iter().zip(values) {
                    let w = &mut w[*column as usize];
                    (0..stride).for_each(|k| w[k] = value.mul_add(old[k] - new[k], w[k]));
                }
                duals[row as usize] = new;
            }
        }
    }
    assert_eq!(w.concat(), weights(&run));
}

#[test]
fn results_are_bitwise_identical_across_isas_and_layouts() {
    use Solver::{Dual, Lbfgs, Newton};
    let newton = [2, 3, 5, 10, 20].map(|classes| (classes, Newton));
    for (classes, solver) in
        [(2, Dual), (5, Dual), (5, Lbfgs), (20, Dual), (40, Dual)].into_iter().chain(newton)
    {
        let (rows, labels) = rows(120, 40, classes);
        let result = |isa: Isa, is_dense: bool| {
            let config = Config { solver, bias: Bias::Costly, ..Config::default() };
            let mut run = serial(config, data(&rows, &labels, classes, 2, is_dense), 2);
            run.algorithm.isa = isa;
            train(&mut run, 4);
            (weights(&run), metric(&run, "train_objective"))
        };
        let expected_result = result(Isa::Portable, false);
        assert!(expected_result.1.is_finite() && expected_result.0.iter().any(|w| *w != 0.0));
        for isa in [Isa::Avx2, Isa::Avx512] {
            assert_eq!(expected_result, result(isa, false), "{isa:?}, {classes} classes, {solver:?}");
            assert_eq!(expected_result, result(isa, true), "{isa:?}, {classes} classes, {solver:?}, dense");
        }
    }
}
