//! The search direction and line search of the quasi-Newton solver in `primal.rs`.
//!
//! The method is L-BFGS (Nocedal and Wright, Numerical Optimization, algorithm 7.4). For every weight column,
//! its initial Hessian approximation is not a multiple of the identity but
//!
//! ```text
//! H = C Σ_i r_i x_i x_iᵀ + I
//! ```
//!
//! where r_i is the curvature of the loss of row i, averaged over the columns. Feature scales and
//! correlations therefore do not slow convergence. The number of weights determines how often H is computed
//! and from which rows ([`HessianRefresh`]). If H is exact for every column and recomputed at every point,
//! the method is Newton's method.
//!
//! F − ½‖W‖² is convex, so F* ≥ F(W) − ½‖∇F(W)‖² at any W. The solver keeps the best such bound. With an
//! unpenalized intercept, the bound uses the gradient with the scores s of the mean row m held fixed, ∇_W F −
//! m ∇_b Fᵀ, and assumes that s is within 2 |s| + [`SCORE_RADIUS`] of its optimal value. Beyond that distance
//! a loss would be below e^-10.

use super::cholesky::{axpy, eliminate_last, factorize, inner, rescale_to_diagonal, row_start, solve};
use dunlin_math::isa::Kernel;

/// Number of steps in the L-BFGS history.
pub(super) const HISTORY: usize = 10;
/// Assumed maximum distance of the mean row's scores from their optimal values, when the scores are small.
const SCORE_RADIUS: f64 = 10.0;
/// The Armijo constant: a step is accepted if F ≤ F₀ + this × length × slope.
const SUFFICIENT_DECREASE: f64 = 1e-4;
/// Maximum number of trials along one direction.
const MAX_TRIALS: f64 = 30.0;

/// The scalar state of the search, stored in a table.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, bytemuck::Pod, bytemuck::Zeroable)]
pub(super) struct State {
    pub(super) evaluations: f64,
    /// Number of accepted points. It determines the next slot of the history ring.
    pub(super) accepted: f64,
    /// F at the accepted point.
    value: f64,
    /// The directional derivative of F at the accepted point.
    slope: f64,
    /// The step length: the trial point is point + length × direction.
    length: f64,
    /// Number of rejected trials along this direction.
    trials: f64,
    /// The best lower bound on F* so far; initially 0.
    pub(super) bound: f64,
    /// 1 once no step can decrease the objective.
    finished: f64,
}

pub(super) const FIELDS: usize = 8;

impl State {
    pub(super) fn read(row: &[f64]) -> State {
        bytemuck::pod_read_unaligned(bytemuck::cast_slice(&row[..FIELDS]))
    }

    /// Returns whether H must be computed at the current trial point.
    pub(super) fn is_hessian_due(&self, refresh: HessianRefresh) -> bool {
        let (next, mut next_due) = (self.accepted, 1.0);
        while next_due < next {
            next_due *= 3.0;
        }
        match refresh {
            HessianRefresh::Always => true,
            HessianRefresh::Rarely => next == 0.0 || next == next_due,
            HessianRefresh::Once => next == 0.0,
        }
    }
}

/// The schedule for recomputing H.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HessianRefresh {
    /// At every point and separately for each column, which gives Newton steps.
    Always,
    /// At the first point, and at the 1st, 3rd, 9th, ... point accepted after it.
    Rarely,
    /// Only at the first point, where the curvature is largest.
    Once,
}

/// One step of the search, over flat views of the solver's tables.
pub(super) struct Search<'a> {
    /// C Σ loss at the trial point.
    pub(super) loss: f64,
    pub(super) stride: usize,
    /// Number of Hessians: 1, or one per column.
    pub(super) hessian_count: usize,
    pub(super) refresh: HessianRefresh,
    /// The factor applied to the off-diagonal entries of H; below 1 if they come from a sample.
    pub(super) correlation_scale: f64,
    /// Whether the last row of weights is an unpenalized intercept.
    pub(super) has_free_intercept: bool,
    pub(super) trial: &'a mut [f64],
    pub(super) gradient: &'a mut [f64],
    pub(super) point: &'a mut [f64],
    pub(super) point_gradient: &'a mut [f64],
    pub(super) direction: &'a mut [f64],
    pub(super) steps: &'a mut [f64],
    pub(super) changes: &'a mut [f64],
    pub(super) curvature: &'a mut [f64],
    pub(super) factor: &'a mut [f64],
    pub(super) state: &'a mut State,
}

impl Kernel for Search<'_> {
    /// False if the objective or its gradient is not finite at the first point.
    type Out = bool;

    #[inline(always)]
    fn run(mut self) -> bool {
        let weights = &self.trial[..self.penalized()];
        for (gradient, weight) in self.gradient.iter_mut().zip(weights) {
            *gradient += weight;
        }
        let value = self.loss + 0.5 * inner(weights, weights);
        let bound = value - self.max_decrease();
        let is_first = self.state.evaluations == 0.0;
        let is_hessian_due = self.state.is_hessian_due(self.refresh);
        self.state.evaluations += 1.0;
        if is_first && !bound.is_finite() {
            return false;
        }
        if bound > self.state.bound {
            self.state.bound = bound;
        }
        if self.state.finished == 0.0 {
            // Smaller differences in the objective are rounding error in double precision.
            let rounding = 1e-14 * self.state.value.abs();
            let State { length, slope, .. } = *self.state;
            if is_first || value <= self.state.value + SUFFICIENT_DECREASE * length * slope + rounding {
                self.accept(value, is_first, is_hessian_due);
            } else {
                self.backtrack(value);
            }
        }
        if self.state.finished == 0.0 {
            for ((trial, point), direction) in self.trial.iter_mut().zip(&*self.point).zip(&*self.direction) {
                *trial = self.state.length.mul_add(*direction, *point);
            }
        } else {
            // The direction may be NaN once the gradient consists of rounding error only.
            self.trial.copy_from_slice(self.point);
        }
        self.gradient.fill(0.0);
        if is_hessian_due {
            self.curvature.fill(0.0);
        }
        true
    }
}

impl Search<'_> {
    /// Returns the number of penalized entries of a point.
    #[inline(always)]
    fn penalized(&self) -> usize {
        self.trial.len() - if self.has_free_intercept { self.stride } else { 0 }
    }

    /// Returns an upper bound on how far the objective can fall from the trial point.
    #[inline(always)]
    fn max_decrease(&self) -> f64 {
        if !self.has_free_intercept {
            return 0.5 * inner(self.gradient, self.gradient);
        }
        let (slopes, intercept_slopes) = self.gradient.split_at(self.penalized());
        let rows = slopes.len() / self.stride;
        let size = self.factor.len() / self.hessian_count;
        let mut decrease = 0.0;
        for column in 0..self.stride {
            // Padding columns have no Hessian of their own, and their gradient is zero.
            let offset = if column < self.hessian_count { column * size } else { 0 };
            let means = &self.factor[offset + row_start(rows)..][..rows];
            let mut score = self.trial[slopes.len() + column];
            let weights = self.trial.chunks_exact(self.stride);
            for ((slopes, weights), mean) in slopes.chunks_exact(self.stride).zip(weights).zip(means) {
                let slope = mean.mul_add(-intercept_slopes[column], slopes[column]);
                decrease = (0.5 * slope).mul_add(slope, decrease);
                score = mean.mul_add(weights[column], score);
            }
            decrease =
                score.abs().mul_add(2.0, SCORE_RADIUS).mul_add(intercept_slopes[column].abs(), decrease);
        }
        decrease
    }

    /// Accepts the trial point and computes a new direction.
    #[inline(always)]
    fn accept(&mut self, value: f64, is_first: bool, is_hessian_due: bool) {
        let length = self.trial.len();
        if !is_first {
            let slot = (self.state.accepted as usize - 1) % HISTORY * length;
            let (step, change) = (&mut self.steps[slot..][..length], &mut self.changes[slot..][..length]);
            for index in 0..length {
                step[index] = self.trial[index] - self.point[index];
                change[index] = self.gradient[index] - self.point_gradient[index];
            }
        }
        self.state.accepted += 1.0;
        self.state.value = value;
        self.point.copy_from_slice(self.trial);
        self.point_gradient.copy_from_slice(self.gradient);
        if is_hessian_due {
            let (size, penalized) = (length / self.stride, self.penalized() / self.stride);
            self.factor.copy_from_slice(self.curvature);
            for factor in self.factor.chunks_exact_mut(self.curvature.len() / self.hessian_count) {
                let (triangle, diagonal) = factor.split_at_mut(row_start(size));
                rescale_to_diagonal(triangle, &diagonal[..size], self.correlation_scale);
                if self.has_free_intercept {
                    eliminate_last(triangle, size);
                }
                for row in 0..penalized {
                    triangle[row_start(row) + row] += 1.0;
                }
                factorize(triangle, penalized);
            }
        }
        self.update_direction();
    }

    /// Sets direction = −H⁻¹ gradient by the two-loop recursion over the history and the Cholesky factor.
    #[inline(always)]
    fn update_direction(&mut self) {
        let length = self.trial.len();
        let steps = if self.refresh == HessianRefresh::Always { 0 } else { self.state.accepted as usize - 1 };
        let offsets = (steps.saturating_sub(HISTORY)..steps).rev().map(|step| step % HISTORY * length);
        let mut pairs: Vec<(&[f64], &[f64])> =
            offsets.map(|index| (&self.steps[index..][..length], &self.changes[index..][..length])).collect();
        // Near the limit of double precision, a pair can appear to have negative curvature.
        pairs.retain(|(step, change)| inner(step, change) > f64::MIN_POSITIVE);
        self.direction
            .iter_mut()
            .zip(&*self.point_gradient)
            .for_each(|(direction, slope)| *direction = -slope);
        let mut alphas = Vec::with_capacity(pairs.len());
        for (step, change) in &pairs {
            let alpha = inner(step, self.direction) / inner(step, change);
            axpy(self.direction, -alpha, change);
            alphas.push(alpha);
        }
        apply_inverse_hessian(
            self.factor,
            self.hessian_count,
            self.has_free_intercept,
            self.direction,
            self.stride,
        );
        if let Some((step, change)) = pairs.first() {
            let mut solved = change.to_vec();
            apply_inverse_hessian(
                self.factor,
                self.hessian_count,
                self.has_free_intercept,
                &mut solved,
                self.stride,
            );
            let scale = inner(step, change) / inner(change, &solved).max(f64::MIN_POSITIVE);
            self.direction.iter_mut().for_each(|value| *value *= scale);
        }
        for ((step, change), alpha) in pairs.iter().zip(&alphas).rev() {
            let beta = inner(change, self.direction) / inner(step, change);
            axpy(self.direction, alpha - beta, step);
        }
        self.state.slope = inner(self.direction, self.point_gradient);
        (self.state.length, self.state.trials) = (1.0, 0.0);
        // The slope fails to be negative only when the gradient is rounding error.
        self.state.finished =
            f64::from(u8::from(self.state.slope.partial_cmp(&0.0) != Some(std::cmp::Ordering::Less)));
    }

    /// Shortens the step along the same direction, or ends the search after too many trials.
    #[inline(always)]
    fn backtrack(&mut self, value: f64) {
        let state = &mut *self.state;
        state.trials += 1.0;
        if state.trials > MAX_TRIALS {
            state.finished = 1.0;
            return;
        }
        let (low, high) = (0.1 * state.length, 0.5 * state.length);
        let minimizer = parabola_minimizer([state.value, value], state.slope, state.length);
        state.length = minimizer.map_or(low, |minimizer| minimizer.clamp(low, high));
    }
}

/// Returns the minimizer of the parabola that has value `values[0]` and derivative `slope` at 0 and value
/// `values[1]` at `length`, or `None` if it is not finite.
#[inline(always)]
pub(crate) fn parabola_minimizer(values: [f64; 2], slope: f64, length: f64) -> Option<f64> {
    let quadratic = values[1] - values[0] - slope * length;
    let minimizer = -0.5 * slope * length * length / quadratic;
    minimizer.is_finite().then_some(minimizer)
}

/// Multiplies `direction` by H⁻¹. `hessian_count` is 1 if all columns share one H, and otherwise the number of
/// columns.
#[inline(always)]
fn apply_inverse_hessian(
    factor: &[f64],
    hessian_count: usize,
    has_free_intercept: bool,
    direction: &mut [f64],
    stride: usize,
) {
    if hessian_count == 1 {
        return solve(factor, has_free_intercept, direction, stride);
    }
    let mut entries = vec![0.0; direction.len() / stride];
    for (column, triangle) in factor.chunks_exact(factor.len() / hessian_count).enumerate() {
        for (entries, row) in entries.iter_mut().zip(direction.chunks_exact(stride)) {
            *entries = row[column];
        }
        solve(triangle, has_free_intercept, &mut entries, 1);
        for (entries, row) in entries.iter().zip(direction.chunks_exact_mut(stride)) {
            row[column] = *entries;
        }
    }
}
