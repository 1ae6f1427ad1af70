//! One penalized least-squares problem, solved by a state machine that requests one matrix product at a time.
//!
//! While no coefficient changes sign, the objective is quadratic, and preconditioned conjugate gradients
//! minimize it over the nonzero coefficients. A step that would change a sign stops at zero; a projected step
//! then tries to zero several coefficients at once. Zero coefficients are allowed to move again when they
//! account for most of the gradient. Every step decreases the objective.
//!
//! On wide sparse data, thousands of signs change between two λs of the cross-validation, and each change would restart
//! conjugate gradients. Those fits therefore begin with proximal gradient steps of Barzilai-Borwein length, which need
//! about a third as many products there.
//!
//! Z is the matrix whose rows are (features, 1, target). A fit may hold only a shard of the columns. After a product,
//! it therefore reports [`Totals`] over its columns, and continues with those over all shards.

use super::columns::{Column, expand, gather};
use super::objective::{Objective, ProductSource};
use super::totals::Totals;
use crate::lasso::problem::Point;
use crate::linear::dot;
use crate::penalty::Penalty;
use serde::{Deserialize, Serialize};

/// The maximum number of projected steps to try in a row, each a quarter as long as the previous one.
const MAX_PROJECTIONS: usize = 3;
/// The maximum number of matrix products per λ during cross-validation.
const MAX_COARSE_PRODUCTS: usize = 300;
/// During cross-validation, a fit stops once its gradient is at most `COARSE_GRADIENT` times the gradient of
/// the penalty, or once the result of [`Fit::correlation`] for every column is at most `COARSE_CORRELATION`.
const COARSE_GRADIENT: f64 = 0.01;
const COARSE_CORRELATION: f64 = 1e-5;
/// The replacement for `COARSE_CORRELATION` if a fit [resolves differences](Objective::resolves_differences).
pub(super) const ROUNDING_CORRELATION: f64 = 1e-6;
/// The number of products after which proximal steps give way to conjugate gradients, which suit correlated columns better.
const MAX_PROXIMAL_PRODUCTS: usize = MAX_COARSE_PRODUCTS / 2;
/// The number of products after which a fit of the cross-validation counts as stalled; see [`Fit::is_stalled`].
const STALLED_PRODUCTS: usize = MAX_COARSE_PRODUCTS / 2;
/// The length of the first proximal step, and the maximum one. A length of 1 solves for uncorrelated columns.
const FIRST_PROXIMAL_LENGTH: f64 = 0.5;
const MAX_PROXIMAL_LENGTH: f64 = 1e4;
/// The fraction of the last true gap at which a fit on a working set stops, so that missing columns are found early.
const WORKING_SET_GAP_RATIO: f64 = 0.01;
/// A zero coefficient joins the working set if its steepness exceeds this fraction of the L1 penalty.
const WORKING_SET_STEEPNESS: f64 = 0.9;
/// Standardized gradients and curvatures below this value are rounding errors.
const ROUNDING_THRESHOLD: f64 = 1e-13;

/// A vector to multiply by ZᵀZ.
pub(super) struct Request {
    pub(super) vector: Vec<f64>,
    /// Whether the squared error on the held-out rows is needed too.
    pub(super) needs_held_out_error: bool,
}

/// A part of the serialized state.
pub(super) enum Part<'a> {
    Scalars(&'a mut [f64]),
    PerColumn(&'a mut [f64]),
}

/// The purpose of the matrix product that a fit has requested.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Phase {
    /// Computes the column means.
    #[default]
    Means,
    /// Computes the gradient and the errors from scratch.
    Evaluate,
    /// Takes a conjugate gradient step along the search direction.
    Step,
    /// Tries a projected step, which may zero several coefficients at once.
    Project,
    /// Needs no product, because the fit has converged or has not been started.
    Idle,
    /// Takes a proximal gradient step. This and the next phase occur only on sharded columns.
    Proximal,
    /// Works like `Evaluate` after a fit on a working set, and continues unless the fit has converged on all columns.
    Verify,
}

/// The decision for which a fit needs totals.
#[derive(Clone, Copy)]
enum Pending {
    TrainingError,
    Step,
    /// Whether to take a step of this `length` although it changes signs. `step` holds its [`Fit::step_totals`].
    Crossing {
        step: Totals,
        length: f64,
    },
    Direction,
}

/// The state of one fit. Coefficients are in the units of the data.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Fit {
    pub(super) weights: Vec<f64>,
    /// The gradient of the loss, without the penalty.
    pub(super) gradient: Vec<f64>,
    direction: Vec<f64>,
    /// The mean of each column of Z over the training rows; zero without an intercept.
    pub(super) means: Vec<f64>,
    phase: Phase,
    product_count: usize,
    projection_count: usize,
    /// The length of the next projected or proximal step.
    step_length: f64,
    /// The squared preconditioned gradient norm of the previous step; 0 restarts conjugate gradients.
    previous_norm_squared: f64,
    pub(super) total_weight: f64,
    pub(super) target_std_dev: f64,
    /// The mean squared error on the training rows.
    pub(super) train_error: f64,
    /// The weighted sum of squared errors on the held-out rows.
    pub(super) held_out_squared_error: f64,
    /// For the fit on all rows, the relative gap of the final fit. For a fold, the objective that it reached at the best λ, or
    /// `f64::MAX` if it ran out of products at a λ that may be the best. They share a field to preserve the checkpoint format.
    pub(super) progress: f64,
    /// The last product, divided by `total_weight`. This and the next field are used only within a clock.
    #[serde(skip)]
    product: Vec<f64>,
    #[serde(skip)]
    pending: Option<Pending>,
}

impl Fit {
    pub(super) fn new(width: usize) -> Fit {
        let zeros = || vec![0.0; width];
        Fit {
            weights: zeros(),
            gradient: zeros(),
            direction: zeros(),
            means: vec![0.0; width + 2],
            ..Fit::default()
        }
    }

    /// Passes the complete state to `visit`, which may read or overwrite it. The order is part of the
    /// checkpoint format.
    pub(super) fn visit(&mut self, visit: &mut dyn FnMut(Part)) {
        let mut counters =
            [self.phase as usize, self.product_count, self.projection_count].map(|count| count as f64);
        visit(Part::Scalars(&mut counters));
        let phases = [Phase::Means, Phase::Evaluate, Phase::Step, Phase::Project];
        self.phase = phases.get(counters[0] as usize).copied().unwrap_or(Phase::Idle);
        (self.product_count, self.projection_count) = (counters[1] as usize, counters[2] as usize);
        for value in [
            &mut self.step_length,
            &mut self.previous_norm_squared,
            &mut self.total_weight,
            &mut self.target_std_dev,
            &mut self.train_error,
            &mut self.held_out_squared_error,
            &mut self.progress,
        ] {
            visit(Part::Scalars(std::slice::from_mut(value)));
        }
        let (column_means, other_means) = self.means.split_at_mut(self.weights.len());
        for values in [&mut self.weights[..], &mut self.gradient, &mut self.direction, column_means] {
            visit(Part::PerColumn(values));
        }
        visit(Part::Scalars(other_means));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle && !self.needs_totals()
    }

    /// Returns whether the fit is still taking steps after this number of `products`.
    pub(super) fn is_minimizing_after(&self, products: usize) -> bool {
        matches!(self.phase, Phase::Step | Phase::Project) && self.product_count >= products
    }

    /// Returns whether the fit has used all the products that the cross-validation allows for one λ.
    pub(super) fn is_out_of_products(&self) -> bool {
        self.product_count >= MAX_COARSE_PRODUCTS
    }

    pub(super) fn needs_totals(&self) -> bool {
        self.pending.is_some()
    }

    /// Replaces the coefficients and requests their gradient.
    pub(super) fn reset(&mut self, weights: &[f64]) {
        self.weights.copy_from_slice(weights);
        self.phase = Phase::Evaluate;
    }

    /// Starts minimizing from the current coefficients.
    pub(super) fn start(&mut self) {
        (self.product_count, self.previous_norm_squared, self.pending) = (0, 0.0, Some(Pending::Direction));
    }

    /// Continues minimizing without a restart, for as many products as remain to a fit that has just [stalled](Fit::is_stalled).
    pub(super) fn continue_stalled(&mut self) {
        (self.product_count, self.pending) = (STALLED_PRODUCTS, Some(Pending::Direction));
    }

    /// Requests the gradient of all columns, after [`Fit::expand`].
    pub(super) fn verify(&mut self) {
        (self.phase, self.previous_norm_squared) = (Phase::Verify, 0.0);
    }

    /// Returns whether the column at `index` belongs in the working set.
    pub(super) fn needs_column(&self, objective: &Objective, index: usize) -> bool {
        let (weight, gradient) = (self.weights[index], self.gradient[index]);
        let steepness = objective.steepness(&objective.columns[index], weight, gradient);
        weight != 0.0
            || self.requested(index) != 0.0
            || steepness > WORKING_SET_STEEPNESS * objective.penalty.l1
    }

    /// Keeps only the columns at `indices`, and returns the means of all columns.
    pub(super) fn restrict(&mut self, indices: &[u32]) -> Vec<f64> {
        let mut means = gather(&self.means, indices);
        means.extend_from_slice(&self.means[self.weights.len()..]);
        for values in [&mut self.weights, &mut self.gradient, &mut self.direction] {
            *values = gather(values, indices);
        }
        self.product = Vec::new();
        std::mem::replace(&mut self.means, means)
    }

    /// Reverses [`Fit::restrict`], with zeros for the other columns.
    pub(super) fn expand(&mut self, indices: &[u32], means: Vec<f64>) {
        for values in [&mut self.weights, &mut self.gradient, &mut self.direction] {
            *values = expand(values, indices, means.len() - 2);
        }
        (self.means, self.product) = (means, Vec::new());
    }

    /// Returns whether the requested product must include the squared error on the held-out rows, or `None` if the
    /// fit requests none.
    pub(super) fn needs_held_out_error(&self) -> Option<bool> {
        (self.phase != Phase::Idle).then_some(matches!(self.phase, Phase::Evaluate | Phase::Verify))
    }

    /// Returns a column's entry of the requested vector.
    #[inline(always)]
    fn requested(&self, index: usize) -> f64 {
        match self.phase {
            Phase::Idle | Phase::Means => 0.0,
            Phase::Evaluate | Phase::Verify => self.weights[index],
            Phase::Step | Phase::Proximal => self.direction[index],
            Phase::Project => {
                // Coefficients that reach zero stay there.
                let (weight, step) = (self.weights[index], self.step_length * self.direction[index]);
                if (weight + step) * weight > 0.0 { step } else { -weight }
            }
        }
    }

    /// Writes the columns' entries of the requested vector, and returns their dot product with the means.
    pub(super) fn write_request<'a>(&self, entries: impl Iterator<Item = &'a mut f64>) -> f64 {
        let write = |(index, entry): (usize, &mut f64)| {
            *entry = self.requested(index);
            *entry * self.means[index]
        };
        (0..self.weights.len()).zip(entries).map(write).sum()
    }

    /// Returns the last two entries of the requested vector, given the sum of [`Fit::write_request`] over all shards. The
    /// intercept's entry is at its optimum.
    pub(super) fn request_tail(&self, mean_prediction: f64) -> [f64; 2] {
        self.tail(self.phase, mean_prediction)
    }

    /// Returns the [`Fit::request_tail`] of any `phase`.
    fn tail(&self, phase: Phase, mean_prediction: f64) -> [f64; 2] {
        match phase {
            Phase::Means => [1.0, 0.0],
            Phase::Evaluate | Phase::Verify => [self.means[self.weights.len() + 1] - mean_prediction, -1.0],
            _ => [-mean_prediction, 0.0],
        }
    }

    /// Returns the request of a fit that holds all columns.
    pub(super) fn request(&self) -> Option<Request> {
        let needs_held_out_error = self.needs_held_out_error()?;
        let mut vector = vec![0.0; self.weights.len() + 2];
        let tail = self.request_tail(self.write_request(vector.iter_mut()));
        vector[self.weights.len()..].copy_from_slice(&tail);
        Some(Request { vector, needs_held_out_error })
    }

    /// Returns the vector whose product with Z is the negative residual of the current coefficients.
    pub(super) fn residual_vector(&self) -> Vec<f64> {
        [&self.weights[..], &self.tail(Phase::Evaluate, dot(&self.weights, &self.means))].concat()
    }

    /// Takes the requested product: its entries for the `columns`, and in `tail` those for the intercept, the target
    /// and the held-out error.
    pub(super) fn receive(
        &mut self,
        columns: impl Iterator<Item = f64>,
        tail: [f64; 3],
        has_intercept: bool,
    ) {
        let [intercept, target, held_out_error] = tail;
        match self.phase {
            Phase::Idle => return,
            Phase::Means => self.total_weight = intercept.max(f64::MIN_POSITIVE),
            Phase::Evaluate | Phase::Verify => {
                (self.held_out_squared_error, self.pending) =
                    (held_out_error.max(0.0), Some(Pending::TrainingError));
            }
            Phase::Step | Phase::Project | Phase::Proximal => self.pending = Some(Pending::Step),
        }
        self.product_count += 1;
        self.product.clear();
        self.product.extend(columns.chain([intercept, target]).map(|sum| sum / self.total_weight));
        if self.phase == Phase::Means {
            if has_intercept {
                self.means.copy_from_slice(&self.product);
            }
            self.phase = Phase::Evaluate;
        }
    }

    /// Returns this shard's part of the totals that [`Fit::advance`] expects.
    pub(super) fn totals(&self, objective: &Objective) -> Totals {
        match self.pending {
            None => Totals::default(),
            Some(Pending::TrainingError) => Totals::with_sums([dot(&self.weights, &self.product)]),
            Some(Pending::Step) if self.phase == Phase::Proximal => self.proximal_totals(objective),
            Some(Pending::Step) => self.step_totals(objective),
            Some(Pending::Crossing { length, .. }) => self.crossing_totals(objective, length),
            Some(Pending::Direction) => self.gradient_totals(objective),
        }
    }

    /// Makes the pending decision from the `totals` of all shards.
    pub(super) fn advance(&mut self, objective: &Objective, totals: &Totals) {
        match self.pending.take() {
            None => {}
            Some(Pending::TrainingError) => {
                let width = self.weights.len();
                self.gradient.copy_from_slice(&self.product[..width]);
                self.train_error = (totals.sums[0] - self.product[width + 1]).max(0.0);
                self.target_std_dev = self.target_std_dev.max(self.train_error.sqrt());
                self.pending = (self.phase == Phase::Verify).then_some(Pending::Direction);
                self.phase = Phase::Idle;
            }
            Some(Pending::Step) if self.phase == Phase::Project => self.try_projection(totals),
            Some(Pending::Step) if self.phase == Phase::Proximal => self.take_proximal_step(totals),
            Some(Pending::Step) => self.line_search(objective, totals),
            Some(Pending::Crossing { step, length }) => {
                // The penalty beyond zero may take back at most half of the step's gain.
                let gain = -0.5 * step.sums[0] * length;
                let crosses_zero = 2.0 * objective.penalty.l1 * totals.sums[0] <= 0.5 * gain;
                self.take_step(objective, &step, length, crosses_zero);
            }
            Some(Pending::Direction) => self.choose_direction(objective, totals),
        }
    }

    /// Iterates over the columns with their coefficients and gradients.
    pub(super) fn coefficients<'a>(
        &self,
        objective: &Objective<'a>,
    ) -> impl Iterator<Item = (&'a Column, f64, f64)> {
        let values = self.weights.iter().zip(&self.gradient);
        objective.columns.iter().zip(values).map(|(column, (weight, gradient))| (column, *weight, *gradient))
    }

    /// Returns the first two derivatives of the objective and of the loss along the requested step, and the step's squared
    /// norm in standardized units. The minimum is the length at which the first coefficient reaches zero.
    fn step_totals(&self, objective: &Objective) -> Totals {
        let [mut slope, mut scaled_norm, mut loss_slope, mut loss_curvature, mut norm] = [0.0; 5];
        let mut max_length = f64::INFINITY;
        for (index, (column, weight, gradient)) in self.coefficients(objective).enumerate() {
            let step = self.requested(index);
            if step != 0.0 {
                slope += objective.subgradient(column, weight, gradient) * step;
                scaled_norm += (step * objective.scale(column)).powi(2);
                loss_slope += gradient * step;
                loss_curvature += step * self.product[index];
                norm += (step * column.std_dev).powi(2);
                max_length = max_length.min(objective.length_to_zero(weight, step));
            }
        }
        let curvature = loss_curvature + objective.penalty.l2 * scaled_norm;
        Totals {
            minimum: max_length,
            ..Totals::with_sums([slope, curvature, loss_slope, loss_curvature, norm])
        }
    }

    /// Works like [`Fit::step_totals`] for a step that may change signs, whose slope includes the whole change of the L1 penalty.
    /// The last two sums are the squared norms, under the preconditioner, of the step and of the change of the gradient.
    fn proximal_totals(&self, objective: &Objective) -> Totals {
        let (mut totals, Penalty { l1, l2 }) = (Totals::default(), objective.penalty);
        let [slope, curvature, loss_slope, loss_curvature, step_norm, change_norm] = &mut totals.sums;
        let steps = self.direction.iter().zip(&self.product);
        for ((column, weight, gradient), (step, product)) in self.coefficients(objective).zip(steps) {
            if *step != 0.0 {
                let (scale, diagonal) = (objective.scale(column), objective.diagonal(column));
                let change = product + l2 * scale * scale * step;
                *slope += (gradient + l2 * scale * scale * weight) * step
                    + l1 * scale * ((weight + step).abs() - weight.abs());
                *curvature += step * change;
                *loss_slope += gradient * step;
                *loss_curvature += step * product;
                *step_norm += step * step * diagonal;
                *change_norm += change * change / diagonal;
            }
        }
        totals
    }

    /// Takes the whole step if that decreases the objective, and otherwise the best part of it.
    fn take_proximal_step(&mut self, totals: &Totals) {
        let [slope, curvature, _, _, step_norm, change_norm] = totals.sums;
        let is_better = slope + 0.5 * curvature <= 0.0;
        let fraction = if is_better { 1.0 } else { (-slope / curvature.max(f64::MIN_POSITIVE)).max(0.0) };
        self.weights.iter_mut().zip(&self.direction).for_each(|(weight, step)| *weight += fraction * step);
        self.update_loss(totals, fraction);
        // Alternating between the two rules of Barzilai and Borwein is faster than either.
        let length =
            if self.product_count % 2 == 1 { step_norm / curvature } else { curvature / change_norm };
        self.step_length = if length > 0.0 { length.min(MAX_PROXIMAL_LENGTH) } else { FIRST_PROXIMAL_LENGTH };
        self.pending = Some(Pending::Direction);
    }

    /// Updates the gradient and the training error for `length` times the requested step.
    fn update_loss(&mut self, step_totals: &Totals, length: f64) {
        let [_, _, slope, curvature, ..] = step_totals.sums;
        self.train_error = (self.train_error + length * (2.0 * slope + length * curvature)).max(0.0);
        self.gradient
            .iter_mut()
            .zip(&self.product)
            .for_each(|(gradient, product)| *gradient += length * product);
    }

    fn line_search(&mut self, objective: &Objective, totals: &Totals) {
        let Totals { sums: [slope, curvature, _, _, norm, _], minimum: max_length, .. } = *totals;
        let min_curvature = ROUNDING_THRESHOLD * norm;
        if curvature <= min_curvature && max_length.is_infinite() {
            // The columns are collinear along this direction, so following it would only fit their rounding
            // errors.
            if objective.tolerance.is_some() && objective.source != ProductSource::WorkingSet {
                self.progress = 0.0;
            }
            self.phase = Phase::Evaluate;
            return;
        }
        let optimal_length = (-slope / curvature.max(min_curvature)).max(0.0);
        if optimal_length > max_length && self.is_stalled(objective) && !objective.positive {
            self.pending = Some(Pending::Crossing { step: *totals, length: optimal_length });
        } else {
            self.take_step(objective, totals, optimal_length, false);
        }
    }

    /// Moves along the direction by `optimal_length`. Unless it `crosses_zero`, the step ends where a coefficient reaches zero.
    fn take_step(&mut self, objective: &Objective, totals: &Totals, optimal_length: f64, crosses_zero: bool) {
        let max_length = if crosses_zero { f64::INFINITY } else { totals.minimum };
        let length = optimal_length.min(max_length);
        for (weight, direction) in self.weights.iter_mut().zip(&self.direction) {
            let reaches_zero = !crosses_zero && objective.length_to_zero(*weight, *direction) <= length;
            *weight = if reaches_zero { 0.0 } else { *weight + length * direction };
        }
        self.update_loss(totals, length);
        if optimal_length == 0.0 || optimal_length >= max_length {
            self.previous_norm_squared = 0.0;
        }
        if optimal_length > max_length {
            (self.phase, self.projection_count, self.step_length) =
                (Phase::Project, 0, optimal_length - max_length);
        } else {
            self.pending = Some(Pending::Direction);
        }
    }

    /// Returns whether a fit of the cross-validation has needed so many products that it must avoid restarts.
    ///
    /// Nearly identical columns need several steps without a restart, which a coefficient near zero can prevent forever. A
    /// stalled fit therefore lets steps change signs or, with `positive`, holds coefficients at zero until the others converge.
    fn is_stalled(&self, objective: &Objective) -> bool {
        objective.tolerance.is_none() && self.product_count >= STALLED_PRODUCTS
    }

    /// Returns the total distance by which a step of this `length` moves the scaled coefficients beyond zero.
    fn crossing_totals(&self, objective: &Objective, length: f64) -> Totals {
        let beyond_zero = |((column, weight, _), direction): ((&Column, f64, f64), &f64)| {
            let remaining_length = (length - objective.length_to_zero(weight, *direction)).max(0.0);
            remaining_length * direction.abs() * objective.scale(column)
        };
        Totals::with_sums([self.coefficients(objective).zip(&self.direction).map(beyond_zero).sum()])
    }

    fn try_projection(&mut self, totals: &Totals) {
        let [slope, curvature, ..] = totals.sums;
        let is_better = slope + 0.5 * curvature.abs() < 0.0;
        if is_better {
            (0..self.weights.len()).for_each(|index| self.weights[index] += self.requested(index));
            self.update_loss(totals, 1.0);
        }
        self.projection_count += 1;
        self.step_length /= 4.0;
        if is_better || self.projection_count == MAX_PROJECTIONS {
            self.pending = Some(Pending::Direction);
        }
    }

    /// Returns the squared preconditioned gradient norms of the nonzero coefficients, of the zero ones and of the penalty,
    /// followed by the terms of the duality gap. The maxima are of [`Fit::correlation`] and [`Objective::steepness`].
    fn gradient_totals(&self, objective: &Objective) -> Totals {
        let mut totals = Totals::default();
        let [nonzero_norm, zero_norm, penalty_norm, dot_gradient, weights_square, penalty] = &mut totals.sums;
        let [correlation, steepness] = &mut totals.maxima;
        for (column, weight, gradient) in self.coefficients(objective) {
            let subgradient = objective.subgradient(column, weight, gradient);
            if weight == 0.0 && subgradient == 0.0 {
                continue; // Its steepness is at most the L1 penalty, and so does not affect the gap.
            }
            let (diagonal, scaled) = (objective.diagonal(column), weight * objective.scale(column));
            if weight == 0.0 && objective.stops_at_zero() {
                *zero_norm += subgradient * subgradient / diagonal;
            } else {
                *nonzero_norm += subgradient * subgradient / diagonal;
                *penalty_norm += objective.subgradient(column, weight, 0.0).powi(2) / diagonal;
            }
            *correlation = correlation.max(self.correlation(objective, column, subgradient));
            if objective.tolerance.is_some() {
                *dot_gradient += weight * gradient;
                *weights_square += scaled * scaled;
                *penalty += objective.penalty.value(scaled);
                *steepness = steepness.max(objective.steepness(column, weight, gradient));
            }
        }
        totals
    }

    /// Chooses the next search direction, or finishes if the fit has converged.
    fn choose_direction(&mut self, objective: &Objective, totals: &Totals) {
        let Totals { sums: [nonzero_norm, zero_norm, penalty_norm, ..], maxima: [correlation, _], .. } =
            *totals;
        let has_converged = match objective.tolerance {
            Some(tolerance) if objective.source == ProductSource::WorkingSet => {
                self.gap(objective, totals) <= tolerance.max(WORKING_SET_GAP_RATIO * self.progress)
            }
            Some(tolerance) => {
                self.progress = self.gap(objective, totals);
                self.progress <= tolerance
            }
            None => {
                let min_correlation =
                    if objective.resolves_differences { ROUNDING_CORRELATION } else { COARSE_CORRELATION };
                nonzero_norm + zero_norm <= COARSE_GRADIENT.powi(2) * penalty_norm
                    || correlation <= min_correlation
                    || self.is_out_of_products()
            }
        };
        if has_converged {
            // An idle fit has not moved since its last evaluation.
            self.phase = if self.phase == Phase::Idle { Phase::Idle } else { Phase::Evaluate };
            return;
        }
        let is_sparse = matches!(objective.source, ProductSource::SparseRows | ProductSource::WorkingSet);
        let is_coarse_lasso = objective.tolerance.is_none() && objective.penalty.l1 > 0.0;
        if is_sparse && is_coarse_lasso && self.product_count < MAX_PROXIMAL_PRODUCTS {
            return self.choose_proximal_step(objective);
        }
        let converged_norm =
            (COARSE_GRADIENT.powi(2) * penalty_norm).max(COARSE_CORRELATION.powi(2) * self.train_error);
        let holds_zeros = objective.positive && self.is_stalled(objective) && nonzero_norm > converged_norm;
        let releases_zeros = zero_norm > nonzero_norm && !holds_zeros;
        let momentum = if releases_zeros || self.previous_norm_squared == 0.0 {
            0.0
        } else {
            nonzero_norm / self.previous_norm_squared
        };
        for (index, (direction, column)) in self.direction.iter_mut().zip(objective.columns).enumerate() {
            let weight = self.weights[index];
            *direction = if releases_zeros || weight != 0.0 || !objective.stops_at_zero() {
                let subgradient = objective.subgradient(column, weight, self.gradient[index]);
                momentum * *direction - subgradient / objective.diagonal(column)
            } else {
                0.0
            };
        }
        self.previous_norm_squared = nonzero_norm + if releases_zeros { zero_norm } else { 0.0 };
        self.phase = Phase::Step;
    }

    fn choose_proximal_step(&mut self, objective: &Objective) {
        if self.phase != Phase::Proximal {
            (self.phase, self.step_length) = (Phase::Proximal, FIRST_PROXIMAL_LENGTH);
        }
        for (index, (step, column)) in self.direction.iter_mut().zip(objective.columns).enumerate() {
            let weight = self.weights[index];
            *step =
                objective.proximal_weight(column, weight, self.gradient[index], self.step_length) - weight;
        }
    }

    /// Returns the correlation coefficient between a column and the residual. With a tolerance or to resolve differences, it is
    /// scaled so that [`ROUNDING_CORRELATION`] is about the correlation caused by rounding the column to single precision.
    pub(super) fn correlation(&self, objective: &Objective, column: &Column, subgradient: f64) -> f64 {
        if subgradient.abs() <= ROUNDING_THRESHOLD * column.std_dev * self.target_std_dev {
            return 0.0;
        }
        let unit = match objective.tolerance.is_some() || objective.resolves_differences {
            true => 0.1 * (column.rms / column.std_dev).min(100.0) / (objective.rows as f64).sqrt(),
            false => 1.0,
        };
        subgradient.abs() / (column.std_dev * self.train_error.sqrt() * unit)
    }

    /// Returns the smaller of the relative duality gap, which needs an L1 penalty, and the relative gradient.
    fn gap(&self, objective: &Objective, totals: &Totals) -> f64 {
        let Totals {
            sums: [.., dot_gradient, weights_square, penalty], maxima: [correlation, greatest], ..
        } = *totals;
        let relative_gradient = correlation.min(1.0);
        if objective.penalty.l1 == 0.0 {
            return relative_gradient;
        }
        let (square, with_target) = (self.train_error, self.train_error - dot_gradient);
        let gap_terms = Point { rows: 1.0, square, with_target, weights_square, penalty, greatest };
        relative_gradient.min(gap_terms.relative_gap(objective.penalty))
    }
}
