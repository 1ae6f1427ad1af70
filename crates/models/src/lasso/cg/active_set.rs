//! An active-set method that solves a fit of the cross-validation exactly from its Gram matrix.
//!
//! Conjugate gradients restart whenever a coefficient reaches zero, so on strongly correlated columns they may never converge.
//! This method takes Newton steps on the nonzero, or *active*, coefficients instead. A step stops where a coefficient reaches
//! zero, and that column leaves the set. After a full step, the column that most violates the optimality conditions enters it.
//! Each change updates a Cholesky factor in about the time of one product with the Gram matrix.

use super::fit::{Fit, ROUNDING_CORRELATION};
use super::objective::Objective;
use crate::linear::cholesky::{axpy, factorize_row, row_start, solve_vector};
use crate::linear::dot;
use dunlin::Table;
use dunlin_math::isa::{Isa, Kernel, run_at};

/// The relative increase of the Hessian's diagonal, which keeps it positive definite if columns are collinear. It penalizes only
/// the distance from the previous solution, so its effect does not accumulate over the sequence of λs.
const DAMPING: f64 = 1e-11;
/// A guard against cycles, which only rounding can cause.
const MAX_ENTRIES_PER_COLUMN: usize = 10;

/// The solver of one fit. Without an L2 penalty, the Hessian is the same for every λ, so its factor is reused.
pub(super) struct ActiveSet<'a> {
    isa: Isa,
    /// The stacked Gram matrices of all fits, and the index of this one.
    grams: &'a Table<'a, f64>,
    fit_index: usize,
    /// The active columns, and the packed Cholesky factor of their Hessian.
    active: Vec<usize>,
    factor: Vec<f64>,
}

impl<'a> ActiveSet<'a> {
    pub(super) fn new(isa: Isa, grams: &'a Table<'a, f64>, fit_index: usize) -> ActiveSet<'a> {
        ActiveSet { isa, grams, fit_index, active: Vec::new(), factor: Vec::new() }
    }

    /// Moves `fit` to the minimum of `objective`, once conjugate gradients have taken about as long as the factorization would.
    pub(super) fn finish_if_slow(&mut self, fit: &mut Fit, objective: &Objective) {
        // Factoring n columns takes n³ / 6 operations, and a product n².
        let products = if self.active.is_empty() { fit.weights.len() / 6 } else { 0 };
        if !fit.is_minimizing_after(products) {
            return;
        }
        let weights = run_at(self.isa, Solve { set: self, fit, objective });
        fit.reset(&weights);
        if objective.penalty.l2 > 0.0 {
            self.active.clear();
            self.factor.clear();
        }
    }

    /// Removes the columns whose `weights` are zero.
    #[inline(always)]
    fn remove_zeros(&mut self, weights: &[f64]) {
        while let Some(position) = self.active.iter().rposition(|index| weights[*index] == 0.0) {
            remove_row(&mut self.factor, self.active.len(), position);
            self.active.remove(position);
        }
    }
}

/// A kernel that returns the coefficients that minimize `objective`, starting from those of `fit`.
struct Solve<'a, 'gram> {
    set: &'a mut ActiveSet<'gram>,
    fit: &'a Fit,
    objective: &'a Objective<'a>,
}

impl Kernel for Solve<'_, '_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(mut self) -> Vec<f64> {
        let (fit, objective) = (self.fit, self.objective);
        let (mut weights, width) = (fit.weights.clone(), fit.weights.len());
        // The derivatives of the objective. Only those of the active columns are used.
        let mut slopes: Vec<f64> = fit
            .coefficients(objective)
            .map(|(column, weight, gradient)| objective.subgradient(column, weight, gradient))
            .collect();
        self.set.remove_zeros(&weights);
        for (index, weight) in weights.iter().enumerate() {
            if *weight != 0.0 && !self.set.active.contains(&index) {
                self.activate(index);
            }
        }
        for _ in 0..MAX_ENTRIES_PER_COLUMN * width {
            self.minimize_over_active(&mut weights, &mut slopes);
            let Some((index, slope)) = self.worst_violation(&weights) else { break };
            self.activate(index);
            slopes[index] = slope;
        }
        weights
    }
}

impl Solve<'_, '_> {
    #[inline(always)]
    fn gram_row(&self, index: usize) -> &[f64] {
        let grams = self.set.grams;
        grams.row(self.set.fit_index * grams.width() + index)
    }

    /// Returns the amount by which damping increases a diagonal entry of the Hessian.
    #[inline(always)]
    fn damping(&self, index: usize) -> f64 {
        let mean_square = self.gram_row(index)[index] / self.fit.total_weight;
        DAMPING * mean_square.max(self.objective.columns[index].std_dev.powi(2))
    }

    /// Appends a column to the active set, and its row to the factor.
    #[inline(always)]
    fn activate(&mut self, index: usize) {
        let (Fit { means, total_weight, .. }, objective) = (self.fit, self.objective);
        let (gram, position) = (self.gram_row(index), self.set.active.len());
        let covariance = |other: &usize| gram[*other] / total_weight - means[index] * means[*other];
        let mut row: Vec<f64> = self.set.active.iter().chain([&index]).map(covariance).collect();
        row[position] +=
            objective.penalty.l2 * objective.scale(&objective.columns[index]).powi(2) + self.damping(index);
        self.set.active.push(index);
        self.set.factor.extend(row);
        factorize_row(&mut self.set.factor, position);
    }

    /// Takes Newton steps until the `slopes` of the active columns are zero.
    #[inline(always)]
    fn minimize_over_active(&mut self, weights: &mut [f64], slopes: &mut [f64]) {
        let mut length = 0.0;
        while length < 1.0 {
            let mut direction: Vec<f64> = self.set.active.iter().map(|index| -slopes[*index]).collect();
            solve_vector(&self.set.factor, &mut direction);
            let steps = || self.set.active.iter().copied().zip(direction.iter().copied());
            let to_zero = |weight, step| self.objective.length_to_zero(weight, step);
            length = steps().map(|(index, step)| to_zero(weights[index], step)).fold(1.0, f64::min);
            for (index, step) in steps() {
                let weight = weights[index];
                weights[index] = if to_zero(weight, step) <= length { 0.0 } else { weight + length * step };
                slopes[index] *= 1.0 - length;
            }
            self.set.remove_zeros(weights);
        }
    }

    /// Returns the index and the slope of the zero coefficient along which the objective falls most steeply, unless the rounding
    /// of the data can explain that slope.
    #[inline(always)]
    fn worst_violation(&self, weights: &[f64]) -> Option<(usize, f64)> {
        let (fit, objective) = (self.fit, self.objective);
        let changes: Vec<f64> = weights.iter().zip(&fit.weights).map(|(new, old)| new - old).collect();
        let mut gradient = fit.gradient.clone();
        axpy(&mut gradient, -dot(&changes, &fit.means), &fit.means);
        for (index, change) in changes.iter().enumerate().filter(|(_, change)| **change != 0.0) {
            axpy(&mut gradient, change / fit.total_weight, self.gram_row(index));
            gradient[index] += change * self.damping(index);
        }
        let violation = |index: usize| {
            let column = &objective.columns[index];
            let slope = objective.subgradient(column, 0.0, gradient[index]);
            (fit.correlation(objective, column, slope) > ROUNDING_CORRELATION).then_some((index, slope))
        };
        let steepness = |(index, slope): &(usize, f64)| slope.abs() / objective.columns[*index].std_dev;
        let violations = (0..weights.len()).filter(|index| weights[*index] == 0.0).filter_map(violation);
        violations.max_by(|left, right| steepness(left).total_cmp(&steepness(right)))
    }
}

/// Updates the packed `factor` of a matrix with `size` rows for the removal of the row and the column at `position`.
#[inline(always)]
fn remove_row(factor: &mut Vec<f64>, size: usize, position: usize) {
    // Each later row moves up, which leaves one entry beyond the diagonal. A Givens rotation of two columns eliminates it.
    let mut rotations: Vec<(f64, f64)> = Vec::with_capacity(size - position);
    for row in position..size - 1 {
        let (target, source) = factor[row_start(row)..].split_at_mut(row + 1);
        target[..position].copy_from_slice(&source[..position]);
        let mut carried = source[position];
        for ((target, next), (cos, sin)) in
            target[position..].iter_mut().zip(&source[position + 1..]).zip(&rotations)
        {
            (*target, carried) = (cos * carried + sin * next, cos * next - sin * carried);
        }
        target[row] = (carried * carried + source[row + 1] * source[row + 1]).sqrt();
        rotations.push((carried / target[row], source[row + 1] / target[row]));
    }
    factor.truncate(row_start(size - 1));
}
