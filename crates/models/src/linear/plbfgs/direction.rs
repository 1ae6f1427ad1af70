//! Computes the search direction with the L-BFGS two-loop recursion (Nocedal and Wright, Numerical
//! Optimization, algorithm 7.4).
//!
//! With the L1 penalty, which supports one output, a step stays in one orthant, where the penalty is linear.
//! Weights at or next to zero that would leave the orthant are frozen, and the recursion runs on the others.

use super::preconditioner::Preconditioner;
use super::{HISTORY, Plbfgs, State, VECTORS, Vector, penalty_coefficients};
use crate::linear::cholesky::{axpy, fma_dot};
use crate::linear::dot;
use crate::penalty::soft_threshold;
use dunlin::Params;
use dunlin_math::isa::{Kernel, run_at};
use std::borrow::Cow;

/// Maximum number of times that one L1 direction is computed, each time with more weights frozen.
const MAX_ACTIVE_SET_ROUNDS: usize = 3;

impl Plbfgs {
    /// Returns the smallest subgradient of F at the accepted point, for centered features if the intercept is
    /// unpenalized.
    pub(super) fn centered_subgradient(&self, params: &Params) -> Vec<f64> {
        let mut subgradient = self.centered_gradient(params);
        if self.objective.is_l1 {
            let weights = Vector::Point.get(params).iter().zip(penalty_coefficients(params));
            for (slope, (weight, coefficient)) in subgradient.iter_mut().zip(weights) {
                *slope = if *weight == 0.0 {
                    soft_threshold(*slope, coefficient)
                } else {
                    *slope + coefficient.copysign(*weight)
                };
            }
        }
        subgradient
    }

    /// Returns the gradient of the smooth part of F at the accepted point, for centered features if the
    /// intercept is unpenalized.
    pub(super) fn centered_gradient(&self, params: &Params) -> Vec<f64> {
        let (gradient, means) = (Vector::Gradient.get(params), Vector::Means.get(params));
        self.build_vector(|input, output| {
            let offset = output * self.inputs;
            let intercept = self.unpenalized_intercept().filter(|intercept| *intercept != input);
            gradient[offset + input]
                - intercept.map_or(0.0, |intercept| means[offset + input] * gradient[offset + intercept])
        })
    }

    /// Sets one weight of a single-output `vector` and adjusts the intercept so that the mean score stays the
    /// same.
    pub(super) fn set_centered(&self, vector: &mut [f64], means: &[f64], input: usize, value: f64) {
        if let Some(intercept) = self.unpenalized_intercept() {
            vector[intercept] += means[input] * (vector[input] - value);
        }
        vector[input] = value;
    }

    /// Returns the direction from the accepted point and the derivative of F along it.
    pub(super) fn direction(&self, state: &State, params: &Params) -> (Vec<f64>, f64) {
        let solve = |gradient: &[f64], frozen: &[bool]| {
            run_at(self.isa, TwoLoop { solver: self, state, params, gradient, frozen })
        };
        let mut frozen = vec![false; self.penalized_inputs];
        if !self.objective.is_l1 {
            let gradient = Vector::Gradient.get(params);
            let direction = solve(gradient, &frozen);
            let slope = dot(&direction, gradient);
            return (direction, slope);
        }
        let [point, means, scatter] =
            [Vector::Point, Vector::Means, Vector::Scatter].map(|row| row.get(params));
        let subgradient = self.centered_subgradient(params);
        let mut gradient = subgradient.clone();
        for (input, is_frozen) in frozen.iter_mut().enumerate() {
            let (weight, slope) = (point[input], subgradient[input]);
            *is_frozen = if weight == 0.0 { slope == 0.0 } else { slope / weight > scatter[input] };
            gradient[input] +=
                self.unpenalized_intercept().map_or(0.0, |intercept| means[input] * subgradient[intercept]);
        }
        let mut direction = Vec::new();
        for _ in 0..MAX_ACTIVE_SET_ROUNDS {
            direction = solve(&gradient, &frozen);
            let leaves_orthant =
                |input: &usize| point[*input] == 0.0 && direction[*input] * subgradient[*input] > 0.0;
            let leaving_orthant: Vec<usize> = (0..self.penalized_inputs).filter(leaves_orthant).collect();
            if leaving_orthant.is_empty() {
                break;
            }
            leaving_orthant.into_iter().for_each(|input| frozen[input] = true);
        }
        for input in (0..self.penalized_inputs).filter(|input| frozen[*input]) {
            self.set_centered(&mut direction, means, input, -point[input]);
        }
        let slope = dot(&direction, &gradient);
        (direction, slope)
    }
}

/// A kernel that runs the two-loop recursion on the weights that are not frozen.
struct TwoLoop<'a> {
    solver: &'a Plbfgs,
    state: &'a State,
    params: &'a Params,
    gradient: &'a [f64],
    frozen: &'a [bool],
}

impl Kernel for TwoLoop<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(self) -> Vec<f64> {
        let TwoLoop { solver, state, params, gradient, frozen } = self;
        let (vectors, means) = (params.table::<f64>(VECTORS), Vector::Means.get(params));
        let mut direction: Vec<f64> = gradient.iter().map(|slope| -slope).collect();
        let mut pairs = Vec::with_capacity(solver.history_size);
        for pair in (0..state.history_pairs as usize).rev().take(solver.history_size) {
            let row = HISTORY + 2 * (pair % solver.history_size);
            let (mut step, gradient_change) = (Cow::Borrowed(vectors.row(row)), vectors.row(row + 1));
            for input in (0..frozen.len()).filter(|input| frozen[*input]) {
                solver.set_centered(step.to_mut(), means, input, 0.0);
            }
            let curvature = fma_dot(&step, gradient_change);
            if curvature > f64::MIN_POSITIVE {
                let alpha = fma_dot(&step, &direction) / curvature;
                axpy(&mut direction, -alpha, gradient_change);
                pairs.push((step, gradient_change, curvature, alpha));
            }
        }
        let preconditioner = Preconditioner::new(solver, params, frozen, state.damping);
        preconditioner.apply(&mut direction);
        if let Some((_, gradient_change, curvature, _)) = pairs.first() {
            let mut preconditioned_change = gradient_change.to_vec();
            preconditioner.apply(&mut preconditioned_change);
            let scale = curvature / fma_dot(gradient_change, &preconditioned_change);
            direction.iter_mut().for_each(|value| *value *= scale);
        }
        for (step, gradient_change, curvature, alpha) in pairs.iter().rev() {
            let correction = alpha - fma_dot(gradient_change, &direction) / curvature;
            axpy(&mut direction, correction, step);
        }
        direction
    }
}
