//! One penalized least-squares problem, solved by a state machine that requests one matrix product at a time.
//!
//! While no coefficient changes sign, the objective is quadratic, and preconditioned conjugate gradients
//! minimize it over the nonzero coefficients. A step that would change a sign stops at zero; a projected step
//! then tries to zero several coefficients at once. Zero coefficients are allowed to move again when they
//! account for most of the gradient. Every step decreases the objective.
//!
//! Z is the matrix whose rows are (features, 1, target).

use crate::lasso::problem::Point;
use crate::linear::dot;
use crate::penalty::{Penalty, soft_threshold};

/// The maximum number of projected steps to try in a row, each a quarter as long as the previous one.
const MAX_PROJECTIONS: usize = 3;
/// The maximum number of matrix products per λ during cross-validation.
const MAX_COARSE_PRODUCTS: usize = 300;
/// During cross-validation, a fit stops once its gradient is at most `COARSE_GRADIENT` times the gradient of
/// the penalty, or once the result of [`Fit::max_correlation`] is at most `COARSE_CORRELATION`.
const COARSE_GRADIENT: f64 = 0.01;
const COARSE_CORRELATION: f64 = 1e-5;
/// Standardized gradients and curvatures below this value are rounding errors.
const ROUNDING_THRESHOLD: f64 = 1e-13;

/// Statistics of a column over all rows.
pub(super) struct Column {
    /// The root mean square after centering; 0 for a column that cannot be used.
    pub(super) std_dev: f64,
    /// The root mean square before centering.
    pub(super) rms: f64,
    /// Whether the column has the moments of a 0/1 indicator.
    pub(super) is_indicator: bool,
}

/// The function to minimize: half the mean squared error plus the penalty of the scaled coefficients.
pub(super) struct Objective<'a> {
    pub(super) columns: &'a [Column],
    pub(super) penalty: Penalty,
    /// The factor by which each coefficient is multiplied before the penalty is applied.
    pub(super) scales: Vec<f64>,
    /// The diagonal that gradients are divided by.
    pub(super) preconditioner: Vec<f64>,
    pub(super) positive: bool,
    pub(super) intercept: bool,
    pub(super) rows: usize,
}

impl Objective<'_> {
    pub(super) fn penalty_of(&self, weights: &[f64]) -> f64 {
        weights.iter().zip(&self.scales).map(|(weight, scale)| self.penalty.value(weight * scale)).sum()
    }

    /// Returns the subgradient of least magnitude for one coefficient, given the gradient of the loss.
    fn subgradient(&self, index: usize, weight: f64, gradient: f64) -> f64 {
        let (Penalty { l1, l2 }, scale) = (self.penalty, self.scales[index]);
        if weight != 0.0 {
            gradient + scale * (l1 * weight.signum() + l2 * scale * weight)
        } else if self.columns[index].std_dev == 0.0 || (self.positive && gradient > 0.0) {
            0.0
        } else {
            soft_threshold(gradient, l1 * scale)
        }
    }

    /// Returns whether steps must stop where a coefficient reaches zero.
    fn stops_at_zero(&self) -> bool {
        self.positive || self.penalty.l1 > 0.0
    }
}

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
#[derive(Clone, Copy, Default, PartialEq)]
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
}

/// The state of one fit. Coefficients are in the units of the data.
#[derive(Default)]
pub(super) struct Fit {
    pub(super) weights: Vec<f64>,
    /// The gradient of the loss, without the penalty.
    gradient: Vec<f64>,
    direction: Vec<f64>,
    /// The mean of each column of Z over the training rows; zero without an intercept.
    means: Vec<f64>,
    phase: Phase,
    product_count: usize,
    projection_count: usize,
    projection_length: f64,
    /// The squared preconditioned gradient norm of the previous step; 0 restarts conjugate gradients.
    previous_norm_squared: f64,
    pub(super) total_weight: f64,
    pub(super) target_std_dev: f64,
    /// The mean squared error on the training rows.
    pub(super) train_error: f64,
    /// The weighted sum of squared errors on the held-out rows.
    pub(super) held_out_squared_error: f64,
    pub(super) relative_gap: f64,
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
            &mut self.projection_length,
            &mut self.previous_norm_squared,
            &mut self.total_weight,
            &mut self.target_std_dev,
            &mut self.train_error,
            &mut self.held_out_squared_error,
            &mut self.relative_gap,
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
        self.phase == Phase::Idle
    }

    /// Replaces the coefficients and requests their gradient.
    pub(super) fn reset(&mut self, weights: &[f64]) {
        self.weights.copy_from_slice(weights);
        self.phase = Phase::Evaluate;
    }

    /// Starts minimizing from the current coefficients, until the relative gap is at most `tolerance`.
    /// Without a tolerance, it uses the coarse stopping rule of cross-validation.
    pub(super) fn start(&mut self, objective: &Objective, tolerance: Option<f64>) {
        (self.product_count, self.previous_norm_squared) = (0, 0.0);
        self.choose_direction(objective, tolerance);
    }

    /// Returns the vector whose product [`Fit::advance`] expects.
    pub(super) fn request(&self) -> Option<Request> {
        let width = self.weights.len();
        let (mut vector, tail) = match self.phase {
            Phase::Idle => return None,
            Phase::Means => (vec![0.0; width], [1.0, 0.0]),
            Phase::Evaluate => (self.weights.clone(), [0.0, -1.0]),
            Phase::Step => (self.direction.clone(), [0.0; 2]),
            Phase::Project => (self.projected_step(), [0.0; 2]),
        };
        vector.extend(tail);
        vector[width] -= dot(&vector, &self.means); // Sets the intercept's entry to its optimum.
        Some(Request { vector, needs_held_out_error: self.phase == Phase::Evaluate })
    }

    /// Consumes the requested product.
    pub(super) fn advance(&mut self, objective: &Objective, tolerance: Option<f64>, sums: &[f64]) {
        let width = self.weights.len();
        if self.phase == Phase::Means {
            self.total_weight = sums[width].max(f64::MIN_POSITIVE);
        }
        let product: Vec<f64> = sums.iter().take(width + 2).map(|sum| sum / self.total_weight).collect();
        self.product_count += 1;
        match self.phase {
            Phase::Means => {
                if objective.intercept {
                    self.means = product;
                }
                self.phase = Phase::Evaluate;
            }
            Phase::Evaluate => {
                self.gradient.copy_from_slice(&product[..width]);
                self.train_error = (dot(&self.weights, &product) - product[width + 1]).max(0.0);
                self.target_std_dev = self.target_std_dev.max(self.train_error.sqrt());
                self.held_out_squared_error = sums[width + 2].max(0.0);
                self.phase = Phase::Idle;
            }
            Phase::Step => self.line_search(objective, tolerance, &product),
            Phase::Project => self.try_projection(objective, tolerance, &product),
            Phase::Idle => {}
        }
    }

    fn subgradients(&self, objective: &Objective) -> Vec<f64> {
        (0..self.weights.len())
            .map(|index| objective.subgradient(index, self.weights[index], self.gradient[index]))
            .collect()
    }

    /// Returns the first and second derivative of the objective along `step`.
    fn derivatives(&self, objective: &Objective, step: &[f64], product: &[f64]) -> [f64; 2] {
        let scaled_norm_squared: f64 =
            step.iter().zip(&objective.scales).map(|(step, scale)| (step * scale).powi(2)).sum();
        [
            dot(&self.subgradients(objective), step),
            dot(step, product) + objective.penalty.l2 * scaled_norm_squared,
        ]
    }

    /// Adds `step` to the coefficients and updates the gradient and the training error. The product of the
    /// Gram matrix and `step` must be `length` times `product`.
    fn apply(&mut self, step: &[f64], product: &[f64], length: f64) {
        let change = 2.0 * dot(&self.gradient, step) + length * dot(step, product);
        self.train_error = (self.train_error + change).max(0.0);
        self.weights.iter_mut().zip(step).for_each(|(weight, step)| *weight += step);
        self.gradient.iter_mut().zip(product).for_each(|(gradient, product)| *gradient += length * product);
    }

    fn line_search(&mut self, objective: &Objective, tolerance: Option<f64>, product: &[f64]) {
        let [slope, curvature] = self.derivatives(objective, &self.direction, product);
        let step_to_zero = |index: usize| {
            let length = -self.weights[index] / self.direction[index];
            if objective.stops_at_zero() && length > 0.0 { length } else { f64::INFINITY }
        };
        let max_length = (0..self.weights.len()).map(step_to_zero).fold(f64::INFINITY, f64::min);
        let standardized = self
            .direction
            .iter()
            .zip(objective.columns)
            .map(|(step, column)| (step * column.std_dev).powi(2));
        let min_curvature = ROUNDING_THRESHOLD * standardized.sum::<f64>();
        if curvature <= min_curvature && max_length.is_infinite() {
            // The columns are collinear along this direction, so following it would only fit their rounding
            // errors.
            self.relative_gap = 0.0;
            self.phase = Phase::Evaluate;
            return;
        }
        let optimal_length = (-slope / curvature.max(min_curvature)).max(0.0);
        let length = optimal_length.min(max_length);
        let change = |index: usize| {
            if step_to_zero(index) <= length { -self.weights[index] } else { length * self.direction[index] }
        };
        let step: Vec<f64> = (0..self.weights.len()).map(change).collect();
        self.apply(&step, product, length);
        if optimal_length == 0.0 || optimal_length >= max_length {
            self.previous_norm_squared = 0.0;
        }
        if optimal_length > max_length {
            (self.phase, self.projection_count, self.projection_length) =
                (Phase::Project, 0, optimal_length - max_length);
        } else {
            self.choose_direction(objective, tolerance);
        }
    }

    /// Returns the step along the direction in which coefficients that reach zero stay there.
    fn projected_step(&self) -> Vec<f64> {
        let project = |(weight, direction): (&f64, &f64)| {
            let step = self.projection_length * direction;
            if (weight + step) * weight > 0.0 { step } else { -weight }
        };
        self.weights.iter().zip(&self.direction).map(project).collect()
    }

    fn try_projection(&mut self, objective: &Objective, tolerance: Option<f64>, product: &[f64]) {
        let step = self.projected_step();
        let [slope, curvature] = self.derivatives(objective, &step, product);
        let is_better = slope + 0.5 * curvature.abs() < 0.0;
        if is_better {
            self.apply(&step, product, 1.0);
        }
        self.projection_count += 1;
        self.projection_length /= 4.0;
        if is_better || self.projection_count == MAX_PROJECTIONS {
            self.choose_direction(objective, tolerance);
        }
    }

    /// Chooses the next search direction, or finishes if the fit has converged.
    fn choose_direction(&mut self, objective: &Objective, tolerance: Option<f64>) {
        let subgradients = self.subgradients(objective);
        let (mut nonzero_norm, mut zero_norm, mut penalty_norm) = (0.0, 0.0, 0.0);
        for (index, (subgradient, diagonal)) in subgradients.iter().zip(&objective.preconditioner).enumerate()
        {
            if self.weights[index] == 0.0 && objective.stops_at_zero() {
                zero_norm += subgradient * subgradient / diagonal;
            } else {
                nonzero_norm += subgradient * subgradient / diagonal;
                penalty_norm += objective.subgradient(index, self.weights[index], 0.0).powi(2) / diagonal;
            }
        }
        let has_converged = match tolerance {
            Some(tolerance) => {
                self.relative_gap = self.gap(objective, &subgradients);
                self.relative_gap <= tolerance
            }
            None => {
                nonzero_norm + zero_norm <= COARSE_GRADIENT.powi(2) * penalty_norm
                    || self.max_correlation(objective, &subgradients, |_| 1.0) <= COARSE_CORRELATION
                    || self.product_count >= MAX_COARSE_PRODUCTS
            }
        };
        if has_converged {
            self.phase = if self.product_count == 0 { Phase::Idle } else { Phase::Evaluate };
            return;
        }
        let releases_zeros = zero_norm > nonzero_norm;
        let momentum = if releases_zeros || self.previous_norm_squared == 0.0 {
            0.0
        } else {
            nonzero_norm / self.previous_norm_squared
        };
        for (index, direction) in self.direction.iter_mut().enumerate() {
            let is_free = releases_zeros || self.weights[index] != 0.0 || !objective.stops_at_zero();
            *direction = if is_free {
                momentum * *direction - subgradients[index] / objective.preconditioner[index]
            } else {
                0.0
            };
        }
        self.previous_norm_squared = nonzero_norm + if releases_zeros { zero_norm } else { 0.0 };
        self.phase = Phase::Step;
    }

    /// Returns the largest correlation coefficient between a column and the residual, computed from the
    /// `subgradients`. Each coefficient is first divided by the `unit` of its column.
    fn max_correlation(
        &self,
        objective: &Objective,
        subgradients: &[f64],
        unit: impl Fn(&Column) -> f64,
    ) -> f64 {
        let residual_rms = self.train_error.sqrt();
        let pairs = subgradients.iter().zip(objective.columns);
        pairs
            .filter(|(subgradient, column)| {
                subgradient.abs() > ROUNDING_THRESHOLD * column.std_dev * self.target_std_dev
            })
            .map(|(subgradient, column)| subgradient.abs() / (column.std_dev * residual_rms * unit(column)))
            .fold(0.0, f64::max)
    }

    /// Returns the largest gradient of the smooth part of the objective with respect to a scaled coefficient.
    /// At zero coefficients this is the smallest L1 penalty that keeps them zero.
    pub(super) fn max_gradient(&self, objective: &Objective) -> f64 {
        let magnitude = |index: usize| {
            let scale = objective.scales[index];
            let gradient = self.gradient[index] / scale + objective.penalty.l2 * scale * self.weights[index];
            if objective.positive { -gradient } else { gradient.abs() }
        };
        (0..self.weights.len())
            .filter(|index| objective.columns[*index].std_dev > 0.0)
            .map(magnitude)
            .fold(0.0, f64::max)
    }

    /// Returns the smaller of the relative duality gap, which needs an L1 penalty, and the relative gradient.
    fn gap(&self, objective: &Objective, subgradients: &[f64]) -> f64 {
        // The unit is chosen so that a relative gradient of 1e-6 is about the correlation caused by rounding
        // a column to single precision.
        let unit =
            |column: &Column| 0.1 * (column.rms / column.std_dev).min(100.0) / (objective.rows as f64).sqrt();
        let relative_gradient = self.max_correlation(objective, subgradients, unit).min(1.0);
        if objective.penalty.l1 == 0.0 {
            return relative_gradient;
        }
        let gap_terms = Point {
            rows: 1.0,
            square: self.train_error,
            with_target: self.train_error - dot(&self.weights, &self.gradient),
            weights_square: self
                .weights
                .iter()
                .zip(&objective.scales)
                .map(|(weight, scale)| (weight * scale).powi(2))
                .sum(),
            penalty: objective.penalty_of(&self.weights),
            greatest: self.max_gradient(objective),
        };
        relative_gradient.min(gap_terms.relative_gap(objective.penalty))
    }
}
