//! Tests that no dual step is lost to rounding when C is large.

use super::*;
use crate::ds_softmax::{self, DsSoftmax};
use crate::linear::testing::{data, metric, rows};
use crate::softmax::{self, Softmax};
use dunlin::algorithm::serial::Serial;
use dunlin::{Algorithm, Data};

/// Returns the largest deviation of the residuals of ln p + a (p − p_old) = z − μ from their mean. The
/// probability of class `label` is computed from its complement.
fn max_residual(z: &[f32], old: &[f32], new: &[f32], a: f64, label: usize) -> f64 {
    let residual = |k: usize| match k == label {
        true => {
            (-sum_of_others(new, label)).ln_1p()
                - a * (sum_of_others(new, label) - sum_of_others(old, label))
                - f64::from(z[k])
        }
        false => f64::from(new[k]).ln() + a * (f64::from(new[k]) - f64::from(old[k])) - f64::from(z[k]),
    };
    let residuals: Vec<f64> = (0..z.len()).map(residual).collect();
    let mean = residuals.iter().sum::<f64>() / z.len() as f64;
    residuals.iter().map(|residual| (residual - mean).abs()).fold(0.0, f64::max)
}

#[test]
fn steps_are_exact_at_any_curvature() {
    for a in [1e4, 1e6, 1e8, 1e10, 1e13] {
        let mut old = vec![0.0f32, 0.0, 1.0, 0.0, 0.0];
        for z in [
            [0.0f32; 5],
            [3.0, -2.0, 1.0, 0.5, -7.0],
            [-4.0, 20.0, 9.0, 0.0, 1.0],
            [0.0, 0.0, 30.0, 1.0, 2.0],
        ] {
            let (mut new, mut changes) = (vec![0.0f32; 5], vec![0.0f32; 5]);
            let is_significant = solve(&z, &old, |_| a, Some(2), &mut new, &mut changes).expect("finite");
            let residual = max_residual(&z, &old, &new, a, 2);
            assert!(residual < 1e-3, "a = {a:e}, z = {z:?}: residual {residual}");
            assert!(is_significant, "a = {a:e}, z = {z:?}");
            let total: f32 = changes.iter().sum();
            assert!(total.abs() <= 1e-6 * changes[2].abs(), "the changes sum to {total}: {changes:?}");
            old.copy_from_slice(&new);
        }
    }
    let (mut new, mut changes) = ([0.0; 2], [0.0; 2]);
    for scores in [[f32::NAN, 0.0], [f32::INFINITY, 0.0]] {
        assert_eq!(solve(&scores, &[1.0, 0.0], |_| 1e6, Some(0), &mut new, &mut changes), None);
    }
}

/// Returns rows that resemble raw pixels, with ‖x‖² in the thousands.
fn pixels(blocks: usize) -> Data {
    let (mut values, labels) = rows(120, 30, 4);
    values.iter_mut().flatten().for_each(|value| *value *= 16.0);
    data(&values, &labels, 4, blocks, false)
}

/// Trains for at most 3,000 epochs, until the gap is at most 10⁻², and returns the objective.
fn converged_objective<A: Algorithm>(mut run: Serial<A>, model: &str) -> f64 {
    for _ in 0..300 {
        (0..10).for_each(|_| run.epoch().expect("no divergence"));
        if metric(&run, "relative_gap") <= 1e-2 {
            return metric(&run, "train_objective");
        }
    }
    panic!("{model}: a gap of {} after 3000 epochs", metric(&run, "relative_gap"));
}

#[test]
fn dual_ascent_converges_with_large_c() {
    for c in [1e3, 1e5, 1e9] {
        let config = softmax::Config { c, solver: softmax::Solver::Dual, ..Default::default() };
        let softmax_objective = converged_objective(
            Serial::<Softmax>::new(&config, pixels(1), 1, 1, 3).expect("valid"),
            "softmax",
        );
        let config = ds_softmax::Config { c, solver: ds_softmax::Solver::Dual, ..Default::default() };
        let ds_objective = converged_objective(
            Serial::<DsSoftmax>::new(&config, pixels(1), 1, 1, 3).expect("valid"),
            "ds-softmax",
        );
        // Both primal values are at most 1.02 times the optimum.
        assert!(
            (softmax_objective / ds_objective - 1.0).abs() < 0.02,
            "c = {c:e}: {softmax_objective} and {ds_objective}"
        );
        assert!(
            ds_objective < 120.0 * c * 4f64.ln() / 100.0,
            "c = {c:e}: objective {ds_objective} is too close to that of zero weights"
        );
    }
}

#[test]
fn dual_increases_on_several_lanes_with_large_c() {
    let config = softmax::Config { c: 1e6, solver: softmax::Solver::Dual, ..Default::default() };
    let mut run = Serial::<Softmax>::new(&config, pixels(3), 3, 1, 3).expect("valid");
    let mut previous_dual = 0.0;
    for epoch in 0..20 {
        run.epoch().expect("no divergence");
        let dual = metric(&run, "dual_objective");
        assert!(dual > previous_dual, "epoch {epoch}: {previous_dual} to {dual}");
        previous_dual = dual;
    }
}
