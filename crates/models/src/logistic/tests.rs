//! Tests of logistic regression against independent reference implementations.

use super::*;
use crate::linear::testing::{data, metric, rows, train, weights};
use crate::testing::context;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::data::{Contents, UNKNOWN};
use dunlin::rng::stream;

fn reference_data(blocks: usize, is_dense: bool) -> Data {
    let (rows, labels) = rows(200, 20, 2);
    data(&rows, &labels, 2, blocks, is_dense)
}

fn config(solver: Solver) -> Config {
    Config { solver, tolerance: 1e-7, ..Config::default() }
}

fn serial(config: Config, data: Data, lanes: usize) -> Serial<Logistic> {
    Serial::new(&config, data, lanes, 1, 3).expect("valid settings")
}

/// Optimal objectives on the two-class version of the softmax tests' dataset, with or without a column
/// of ones, from
///
/// ```text
/// LogisticRegression(C=C, penalty="l2", solver="newton-cg", fit_intercept=False, tol=1e-12)   # scikit-learn 1.9.1
/// LogisticRegression(C=C, penalty="l1", solver="liblinear", fit_intercept=False, tol=1e-12)
/// ```
pub(crate) const OPTIMA: [(Penalty, f64, bool, f64); 8] = [
    (Penalty::L2, 1.0, false, 57.323_915_168_461),
    (Penalty::L2, 1.0, true, 56.471_714_245_409),
    (Penalty::L2, 0.1, false, 9.556_798_720_457),
    (Penalty::L2, 10.0, true, 383.014_476_124_122),
    (Penalty::L1, 1.0, false, 66.536_360_878_740),
    (Penalty::L1, 1.0, true, 65.845_308_240_854),
    (Penalty::L1, 0.1, false, 13.445_859_429_319),
    (Penalty::L1, 10.0, true, 377.004_033_560_006),
];

#[test]
fn solvers_match_reference_optimum_on_any_number_of_lanes() {
    for (penalty, c, bias, optimum) in OPTIMA {
        for (solver, lanes) in
            [(Solver::Newton, 1), (Solver::Newton, 3), (Solver::Dual, 1), (Solver::Dual, 4)]
        {
            if penalty == Penalty::L1 && solver == Solver::Dual {
                continue;
            }
            let mut run = serial(
                Config { c, bias: bias.into(), penalty, ..config(solver) },
                reference_data(4, false),
                lanes,
            );
            train(&mut run, if solver == Solver::Newton { 20 } else { 600 });
            let (primal, dual) = (metric(&run, "train_objective"), metric(&run, "dual_objective"));
            let context = format!(
                "{penalty:?} {solver:?} C {c} {lanes} lanes: primal {primal}, dual {dual}, expected {optimum}"
            );
            assert!((primal / optimum - 1.0).abs() < 5e-6, "{context}");
            assert!(dual < primal * (1.0 + 1e-6) && dual > optimum * (1.0 - 1e-4), "{context}");
            assert_eq!(
                run.measure(None).converged,
                Some(primal - dual <= run.algorithm.config.tolerance * primal)
            );
        }
    }
}

#[test]
fn a_clearly_negative_gap_is_not_convergence() {
    let converges = |gap| is_within_tolerance(&[("relative_gap", gap)], 1e-6).unwrap();
    assert_eq!([1e-5, 1e-7, -1e-5, -0.03].map(converges), [false, true, true, false]);
}

/// At the optimum, the residuals sum to 0, and their product with each feature equals that feature's weight.
/// Shifting the features does not change the objective.
#[test]
fn free_intercept_is_optimal_and_invariant_to_feature_offsets() {
    let (rows, labels) = rows(200, 20, 2);
    let mut objectives = Vec::new();
    for (offset, lanes) in [(0.0, 1), (0.0, 3), (500.0, 2)] {
        let shifted: Vec<Vec<f32>> =
            rows.iter().map(|row| row.iter().map(|value| value + offset).collect()).collect();
        let mut run = serial(config(Solver::Auto), data(&shifted, &labels, 2, 4, true), lanes);
        assert_eq!((run.algorithm.bias, run.algorithm.solver), (Bias::Free, Solver::Newton));
        while metric(&run, "relative_gap") > 1e-7 {
            train(&mut run, 1);
        }
        objectives.push(metric(&run, "train_objective"));
        if offset > 0.0 {
            continue;
        }
        let weights: Vec<f64> = weights(&run).into_iter().map(f64::from).collect();
        let mut residual_sum = vec![0.0; 21];
        for (row, label) in rows.iter().zip(&labels) {
            let margin = weights[20] + row.iter().zip(&weights).map(|(x, w)| f64::from(*x) * w).sum::<f64>();
            let error = f64::from(u8::from(*label == 1)) - 1.0 / (1.0 + (-margin).exp());
            row.iter()
                .zip(&mut residual_sum)
                .for_each(|(x, residual_sum)| *residual_sum += error * f64::from(*x));
            residual_sum[20] += error;
        }
        let penalty_gradient = weights[..20].iter().chain([&0.0]);
        let max_error = residual_sum
            .iter()
            .zip(penalty_gradient)
            .map(|(residual_sum, weight)| (residual_sum - weight).abs())
            .fold(0.0, f64::max);
        assert!(max_error < 1e-2, "{lanes} lanes: {max_error}");
    }
    // With a large offset, single precision rounds the feature values themselves.
    assert!(objectives.iter().all(|value| (value / objectives[0] - 1.0).abs() < 1e-5), "{objectives:?}");
}

#[test]
fn l1_penalty_gives_sparse_weights() {
    let l1 = Config { c: 0.1, penalty: Penalty::L1, ..config(Solver::Auto) };
    let mut run = serial(l1.clone(), reference_data(2, false), 2);
    train(&mut run, 30);
    assert_eq!(metric(&run, "nonzeros"), 9.0); // as in scikit-learn
    let mut all_zero = serial(Config { c: 1e-4, ..l1 }, reference_data(2, false), 1);
    train(&mut all_zero, 5);
    assert!(weights(&all_zero).iter().all(|w| *w == 0.0));
    assert!(metric(&all_zero, "relative_gap") < 1e-6, "the bound must prove that zero weights are optimal");
}

/// With more features than H can hold, the working set changes over time and the gap still closes.
#[test]
fn working_set_converges_on_wide_data() {
    let (rows, labels) = rows(60, 1500, 2);
    for c in [0.1, 10.0] {
        let settings = Config { c, penalty: Penalty::L1, ..config(Solver::Auto) };
        let mut run = serial(settings, data(&rows, &labels, 2, 3, false), 3);
        assert_eq!(run.algorithm.solver, Solver::Newton);
        train(&mut run, 60);
        let gap = metric(&run, "relative_gap");
        assert!((-1e-6..1e-4).contains(&gap), "C {c}: gap {gap}");
    }
    let run = serial(config(Solver::Auto), data(&rows, &labels, 2, 3, false), 1);
    assert_eq!(run.algorithm.solver, Solver::Dual, "l2, more weights than rows");
}

#[test]
fn the_dual_step_solves_its_equation() {
    let seed = 5;
    let mut rng = stream(seed, "test", &[]);
    for case in 0..2000 {
        let a = 10f64.powf(rng.unit() * 14.0 - 3.0);
        let probability = if case % 3 == 0 { 0.0 } else { rng.unit() };
        let score = rng.normal() * 10f64.powf(rng.unit() * 3.0 - 1.0);
        let old = if probability == 0.0 { -100.0 } else { (probability / (1.0 - probability)).ln() };
        let (t, t_minus_a) = (a * probability - score, a * (probability - 1.0) - score);
        let u = f64::from(dual::solve(t as f32, t_minus_a as f32, a as f32, old as f32));
        let (mut low, mut high) = (t_minus_a - 1.0, t + 1.0);
        for _ in 0..300 {
            let middle = 0.5 * (low + high);
            let inverse = 1.0 / (1.0 + (-middle).exp());
            // Use the smaller of σ and 1 − σ, for accuracy.
            let value = if middle < 0.0 {
                middle + a * inverse - t
            } else {
                middle - a / (1.0 + middle.exp()) - t_minus_a
            };
            if value < 0.0 { low = middle } else { high = middle }
        }
        let error = (u - low).abs() / low.abs().max(1.0);
        assert!(
            error < 2e-4,
            "seed {seed} case {case}: a {a} score {score} probability {probability}: got {u}, expected {low}"
        );
    }
}

#[test]
fn dual_ascent_on_one_lane_matches_serial_reference() {
    let mut run = serial(Config { tolerance: 1e-9, ..config(Solver::Dual) }, reference_data(3, false), 1);
    train(&mut run, 3);
    let blocks = reference_data(3, false).blocks;
    let mut w = vec![0.0f64; 20];
    let mut probabilities: Vec<Vec<f64>> = blocks.iter().map(|block| vec![0.0; block.rows()]).collect();
    for epoch in 0..3 {
        for index in dunlin::placement::block_order(3, 0, epoch as usize, blocks.len()) {
            let block = &blocks[index];
            let (mut rows, labels) = Rows::new(block).expect("labeled rows");
            let mut order: Vec<u32> = (0..labels.len() as u32).collect();
            stream(3, "logistic order", &[u64::from(block.id), epoch]).shuffle(&mut order);
            for row in order {
                let (columns, values) = rows.row(row as usize);
                let entries: Vec<(usize, f64)> =
                    columns.iter().zip(values).map(|(c, v)| (*c as usize, f64::from(*v))).collect();
                let sign = if labels[row as usize] == 0 { -1.0 } else { 1.0 };
                let a: f64 = entries.iter().map(|(_, v)| v * v).sum();
                let score: f64 = sign * entries.iter().map(|(c, v)| v * w[*c]).sum::<f64>();
                let old = probabilities[index][row as usize];
                let (mut low, mut high) = (-60.0f64, 60.0);
                for _ in 0..100 {
                    let middle = 0.5 * (low + high);
                    let value = middle + a / (1.0 + (-middle).exp()) - (a * old - score);
                    if value < 0.0 { low = middle } else { high = middle }
                }
                let new = 1.0 / (1.0 + (-low).exp());
                probabilities[index][row as usize] = new;
                entries.iter().for_each(|(c, v)| w[*c] += sign * (new - old) * v);
            }
        }
    }
    for (actual, expected) in weights(&run).iter().zip(&w) {
        assert!((f64::from(*actual) - expected).abs() < 1e-5, "got {actual}, expected {expected}");
    }
}

#[test]
fn results_are_bitwise_identical_across_isas_and_layouts() {
    for (solver, penalty) in
        [(Solver::Dual, Penalty::L2), (Solver::Newton, Penalty::L2), (Solver::Newton, Penalty::L1)]
    {
        let result = |isa: Isa, is_dense: bool| {
            let settings = Config { penalty, bias: Bias::Costly, ..config(solver) };
            let mut run = serial(settings, reference_data(3, is_dense), 2);
            run.algorithm.isa = isa;
            train(&mut run, 4);
            (weights(&run), metric(&run, "train_objective"), metric(&run, "dual_objective"))
        };
        let expected_result = result(Isa::Portable, false);
        assert!(expected_result.1.is_finite() && expected_result.0.iter().any(|w| *w != 0.0));
        for isa in [Isa::Avx2, Isa::Avx512] {
            assert_eq!(expected_result, result(isa, false), "{isa:?}, {solver:?}, {penalty:?}");
            assert_eq!(expected_result, result(isa, true), "{isa:?}, {solver:?}, {penalty:?}, dense");
        }
    }
}

/// Compares the derivatives accumulated in a clock with finite differences of the objective.
#[test]
fn derivatives_agree_with_finite_differences() {
    let settings = Config { c: 0.7, bias: Bias::Costly, ..config(Solver::Newton) };
    let run = serial(settings, reference_data(1, false), 1);
    let (model, mut params) = (run.algorithm, run.params);
    let data = reference_data(1, false);
    let block = &data.blocks[0];
    let mut rng = stream(5, "test", &[]);
    let point: Vec<f64> = (0..21).map(|_| 0.3 * rng.normal()).collect();
    let unit = |epoch| Unit { epoch, clock: epoch, seed: 3, ..Unit::single_lane(block) };
    let mut gradient = |point: &[f64]| -> (f64, Vec<f64>, Vec<f64>) {
        let mut weights = params.table_mut::<f32>(WEIGHTS);
        weights.flat_mut().iter_mut().zip(point).for_each(|(w, p)| *w = *p as f32);
        let mut sums = Sums::default();
        newton::evaluate(&model, &unit(0), model.margins(block, &params), &mut params, &mut sums)
            .expect("finite");
        let first_derivatives = params.table::<f64>(1).flat().chunks(2).map(|pair| pair[0]).collect();
        let second_derivatives = params.table::<f64>(2).row(0).to_vec();
        params.table_mut::<f64>(1).flat_mut().fill(0.0);
        params.table_mut::<f64>(2).flat_mut().fill(0.0);
        (0.7 * sums.get("loss"), first_derivatives, second_derivatives)
    };
    let (_, first_derivatives, second_derivatives) = gradient(&point);
    for weight_index in [0, 3, 19, 20] {
        let shifted = |delta: f64| -> Vec<f64> {
            point
                .iter()
                .enumerate()
                .map(|(index, p)| if index == weight_index { p + delta } else { *p })
                .collect()
        };
        let (loss_above, gradient_above, _) = gradient(&shifted(0.01));
        let (loss_below, gradient_below, _) = gradient(&shifted(-0.01));
        let slope = (loss_above - loss_below) / 0.02;
        assert!(
            (slope - first_derivatives[weight_index]).abs() < 2e-3,
            "weight {weight_index}: got {}, expected {slope}",
            first_derivatives[weight_index]
        );
        for other in 0..=weight_index {
            let second_derivative = (gradient_above[other] - gradient_below[other]) / 0.02;
            let actual = second_derivatives[weight_index * (weight_index + 1) / 2 + other];
            assert!(
                (second_derivative - actual).abs() < 5e-3,
                "weights {weight_index}, {other}: got {actual}, expected {second_derivative}"
            );
        }
    }
}

#[test]
fn degenerate_rows_give_finite_weights() {
    let (mut rows, mut labels) = rows(60, 20, 2);
    rows[3].fill(0.0);
    rows[40].fill(0.0);
    // Two identical columns, a constant column and a zero column, in blocks sorted by class.
    rows.iter_mut().for_each(|row| (row[1], row[2], row[5]) = (row[0], 1.0, 0.0));
    let mut order: Vec<usize> = (0..60).collect();
    order.sort_by_key(|row| labels[*row]);
    rows = order.iter().map(|row| rows[*row].clone()).collect();
    labels = order.iter().map(|row| labels[*row]).collect();
    for (solver, penalty) in
        [(Solver::Dual, Penalty::L2), (Solver::Newton, Penalty::L2), (Solver::Newton, Penalty::L1)]
    {
        for c in [1e-6, 1.0, 1e6] {
            let settings = Config { c, penalty, solver, ..Config::default() };
            let mut run = serial(settings, data(&rows, &labels, 2, 6, false), 2);
            train(&mut run, 20);
            let weights = weights(&run);
            assert!(weights.iter().all(|w| w.is_finite()), "{solver:?} {penalty:?} C {c}");
            assert_eq!(weights[5], 0.0, "{solver:?} {penalty:?} C {c}");
            assert!(metric(&run, "relative_gap").is_finite() && metric(&run, "train_objective").is_finite());
        }
    }
}

#[test]
fn huge_values_give_an_error_or_finite_weights() {
    let (mut rows, labels) = rows(20, 20, 2);
    rows.iter_mut().flatten().for_each(|x| *x *= 3e38);
    let data = || data(&rows, &labels, 2, 1, false);
    let error = serial(config(Solver::Dual), data(), 1).epoch().expect_err("squares overflow").to_string();
    assert!(error.contains("lower `c`"), "{error}");
    // Newton's method accumulates in double precision, so its sums do not overflow.
    let mut run = serial(config(Solver::Newton), data(), 1);
    train(&mut run, 5);
    assert!(weights(&run).iter().all(|w| w.is_finite()));
}

#[test]
fn invalid_settings_and_data_are_rejected() {
    let shape = reference_data(1, false).shape;
    let assert_rejected = |config: Config, shape: &Shape, fragment: &str| {
        let error = Logistic::new(&config, &context(shape)).expect_err("must be rejected").to_string();
        assert!(error.contains(fragment), "{error}");
    };
    let default = Config::default;
    assert_rejected(Config { c: 0.0, ..default() }, &shape, "c = 0;");
    assert_rejected(Config { c: f64::NAN, ..default() }, &shape, "c = NaN;");
    assert_rejected(Config { tolerance: 1.0, ..default() }, &shape, "tolerance = 1;");
    assert_rejected(
        Config { solver: Solver::Dual, penalty: Penalty::L1, ..default() },
        &shape,
        "newton or auto",
    );
    let with_classes = |classes: Vec<i64>| Shape { classes, ..shape.clone() };
    assert_rejected(default(), &with_classes(vec![1, 2, 3]), "softmax");
    assert_rejected(default(), &with_classes(vec![4]), "the only label is [4]");
    let wide = Shape { columns: 5000, ..shape.clone() };
    assert_rejected(Config { solver: Solver::Newton, ..default() }, &wide, "at most 2048, or solver = dual");
    let mut run =
        Serial::<Logistic>::new(&config(Solver::Newton), reference_data(4, false), 1, 2, 3).expect("valid");
    let error = run.epoch().expect_err("two clocks per epoch").to_string();
    assert!(error.contains("one clock per epoch"), "{error}");
}

#[test]
fn predicted_probabilities_match_test_metrics() {
    for solver in [Solver::Dual, Solver::Newton] {
        let mut run = serial(Config { bias: Bias::Costly, ..config(solver) }, reference_data(2, false), 1);
        train(&mut run, 20);
        let mut test = reference_data(1, true);
        let Contents::Dense(rows) = &mut test.blocks[0].contents else { panic!("dense") };
        let labels = rows.classes.clone();
        rows.classes[0] = UNKNOWN;
        let (mut correct, mut loss) = (0.0, 0.0);
        let mut out = |row: usize, p: &[f32]| {
            assert!((p[0] + p[1] - 1.0).abs() < 1e-6 && p.len() == 2);
            correct += f64::from(u8::from(row > 0 && (p[1] > p[0]) == (labels[row] == 1)));
            loss -= if row > 0 { f64::from(p[labels[row] as usize]).ln() } else { 0.0 };
        };
        run.algorithm.predict(&test.blocks[0], &run.params, &mut out).expect("labeled rows");
        let metrics = run.metrics(Some(&test));
        let metric = |name: &str| metrics.iter().find(|(key, _)| *key == name).expect("the name exists").1;
        assert_eq!(metric("test_accuracy"), correct / 200.0);
        assert!((metric("test_log_loss") - loss / 199.0).abs() < 1e-5);
        assert!(metric("test_accuracy") > 0.8);
    }
}
