//! An exact solver for the coefficients a of one row x, given G = HᵀH and b = Hᵀx. It minimizes
//!
//! ```text
//! ½ aᵀG a − bᵀa + l1 ‖a‖₁ + ½ l2 ‖a‖²,    optionally over a ≥ 0
//! ```
//!
//! Coordinate descent needs about as many sweeps as the condition number of G, which is in the millions for unscaled
//! features, and its steps become small long before it has converged. This solver finishes its result with an
//! active-set method (Lawson and Hanson 1974; Lee, Battle, Raina and Ng 2007).
//!
//! The *active* coefficients keep their signs, which makes the objective a quadratic in them. A Newton step minimizes
//! it, but stops where a coefficient reaches zero, and that coefficient leaves the set. At the minimum, the coefficient
//! that most violates the optimality conditions enters the set.

use super::for_each_entry;
use crate::linear::cholesky::{axpy, factorize_row, row_start, solve_vector};
use dunlin::Table;
use dunlin::data::Rows;
use dunlin_math::isa::{self, Kernel};

/// The largest accepted violation of the optimality conditions, relative to the largest entry of b. Both are measured
/// for factors of unit length.
const TOLERANCE: f64 = 1e-9;

/// A guard against cycles, which only rounding can cause. A solution takes about one entry per factor.
const MAX_ENTRIES_PER_FACTOR: usize = 30;

/// The parts of the problem that all rows share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Problem<'a> {
    /// The Gram matrix G, of shape (K, K).
    pub(crate) gram: &'a [f64],
    /// The number of factors K.
    pub(crate) rank: usize,
    pub(crate) l1: f64,
    pub(crate) l2: f64,
    pub(crate) is_non_negative: bool,
}

impl Problem<'_> {
    /// Replaces the approximate `coefficients` of `rows`, of shape (rows, K), with the optimal ones for the `factors` H.
    /// Returns the sum of their objectives, each including the constant ½ ‖x‖².
    pub(crate) fn solve(self, rows: Rows, factors: Table<f32>, coefficients: &mut [f32]) -> f64 {
        isa::run(SolveRows { problem: self, rows, factors, coefficients })
    }

    #[inline(always)]
    fn gram_row(&self, k: usize) -> &[f64] {
        &self.gram[k * self.rank..][..self.rank]
    }
}

struct SolveRows<'a> {
    problem: Problem<'a>,
    rows: Rows<'a>,
    factors: Table<'a, f32>,
    coefficients: &'a mut [f32],
}

impl Kernel for SolveRows<'_> {
    type Out = f64;
    #[inline(always)]
    fn run(self) -> f64 {
        let (mut solver, rank, features) =
            (ActiveSet::new(self.problem), self.problem.rank, self.factors.rows());
        let (mut products, mut objective) = (vec![0.0; rank], 0.0);
        for (row, coefficients) in self.coefficients.chunks_exact_mut(rank).enumerate() {
            // In single precision, the rounding errors of b would pass for a direction of descent among dependent factors.
            products.fill(0.0);
            for_each_entry!(self.rows, row, |column, value| {
                if *value != 0.0 && column < features {
                    for (product, factor) in products.iter_mut().zip(self.factors.row(column)) {
                        *product += f64::from(*value) * f64::from(*factor);
                    }
                }
            });
            solver.solve(&products, coefficients);
            objective += solver.objective(self.rows.squared_norm(row), &products);
        }
        objective
    }
}

/// The state of the method for one row.
struct ActiveSet<'a> {
    problem: Problem<'a>,
    /// 1 / √(G_kk + l2), or 0 for a factor that is all zero.
    inverse_norms: Vec<f64>,
    values: Vec<f64>,
    /// The negative gradient of the smooth terms, b − (G + l2 I) a.
    residual: Vec<f64>,
    /// The index and sign of each active coefficient.
    active: Vec<(usize, f64)>,
    /// The packed Cholesky factor of G + l2 I for the first `factored` active coefficients.
    factor: Vec<f64>,
    factored: usize,
    direction: Vec<f64>,
}

impl<'a> ActiveSet<'a> {
    fn new(problem: Problem<'a>) -> ActiveSet<'a> {
        let curvatures = problem.gram.iter().step_by(problem.rank + 1).map(|gram| gram + problem.l2);
        ActiveSet {
            problem,
            inverse_norms: curvatures.map(|g| if g > 0.0 { 1.0 / g.sqrt() } else { 0.0 }).collect(),
            values: vec![0.0; problem.rank],
            residual: vec![0.0; problem.rank],
            active: Vec::new(),
            factor: Vec::new(),
            factored: 0,
            direction: Vec::new(),
        }
    }

    #[inline(always)]
    fn solve(&mut self, products: &[f64], coefficients: &mut [f32]) {
        let scaled =
            products.iter().zip(&self.inverse_norms).map(|(product, inverse)| product.abs() * inverse);
        let tolerance = TOLERANCE * scaled.fold(0.0, f64::max);
        self.residual.copy_from_slice(products);
        self.start_at(coefficients);
        self.minimize_over_active();
        for _ in 0..MAX_ENTRIES_PER_FACTOR * self.problem.rank {
            let Some(entering) = self.worst_violation(tolerance) else { break };
            self.active.push(entering);
            self.minimize_over_active();
        }
        for (coefficient, value) in coefficients.iter_mut().zip(&self.values) {
            *coefficient = *value as f32;
        }
    }

    /// Returns ½ ‖x − H a‖² plus the penalties of the solution a.
    #[inline(always)]
    fn objective(&self, squared_norm: f64, products: &[f64]) -> f64 {
        let (mut smooth, mut l1_norm) = (squared_norm, 0.0);
        for ((value, product), residual) in self.values.iter().zip(products).zip(&self.residual) {
            smooth -= value * (product + residual);
            l1_norm += value.abs();
        }
        0.5 * smooth.max(0.0) + self.problem.l1 * l1_norm
    }

    /// Activates the nonzero `coefficients`. The smallest come last, because they are the most likely to leave, which
    /// invalidates all later rows of the factor.
    #[inline(always)]
    fn start_at(&mut self, coefficients: &[f32]) {
        self.values.fill(0.0);
        self.active.clear();
        self.factored = 0;
        for (k, coefficient) in coefficients.iter().enumerate() {
            if *coefficient != 0.0 && coefficient.is_finite() {
                self.shift(k, f64::from(*coefficient));
                self.active.push((k, f64::from(coefficient.signum())));
            }
        }
        let size = |k: usize| self.values[k].abs() / self.inverse_norms[k];
        self.active.sort_by(|(left, _), (right, _)| size(*right).total_cmp(&size(*left)));
    }

    /// Adds `change` to coefficient `k`.
    #[inline(always)]
    fn shift(&mut self, k: usize, change: f64) {
        self.values[k] += change;
        axpy(&mut self.residual, -change, self.problem.gram_row(k));
        self.residual[k] -= change * self.problem.l2;
    }

    /// Takes Newton steps until the active coefficients are optimal.
    #[inline(always)]
    fn minimize_over_active(&mut self) {
        loop {
            // With a dependent factor, the direction is long and barely changes H a, so the step usually ends at a zero.
            let dependent = self.extend_factor();
            self.compute_direction(dependent.map_or(self.factored, |position| position + 1));
            let (step, first_zero) = self.step_to_first_zero();
            for position in 0..self.direction.len() {
                let (k, sign) = self.active[position];
                let change = step * self.direction[position];
                let is_zero = first_zero == Some(position) || (self.values[k] + change) * sign < 0.0;
                self.shift(k, if is_zero { -self.values[k] } else { change });
            }
            // If nothing reached zero, a dependent coefficient is redundant, and leaves the set with its value.
            let Some(leaving) = first_zero.or(dependent) else { return };
            self.active.remove(leaving);
            self.factored = self.factored.min(leaving);
        }
    }

    /// Factors further active coefficients. Stops after the first whose factor is a linear combination of the earlier
    /// ones, and returns its position.
    #[inline(always)]
    fn extend_factor(&mut self) -> Option<usize> {
        self.factor.truncate(row_start(self.factored));
        for position in self.factored..self.active.len() {
            let k = self.active[position].0;
            let gram = self.problem.gram_row(k);
            self.factor.extend(self.active[..position].iter().map(|(other, _)| gram[*other]));
            self.factor.push(gram[k] + self.problem.l2);
            if !factorize_row(&mut self.factor, position) {
                return Some(position);
            }
            self.factored += 1;
        }
        None
    }

    /// Computes the Newton direction for the first `count` active coefficients.
    #[inline(always)]
    fn compute_direction(&mut self, count: usize) {
        let descent = |(k, sign): &(usize, f64)| self.residual[*k] - self.problem.l1 * sign;
        self.direction.clear();
        self.direction.extend(self.active[..count].iter().map(descent));
        solve_vector(&self.factor, &mut self.direction);
    }

    /// Returns the longest step up to 1 that changes no sign, and the position of the coefficient that limits it.
    #[inline(always)]
    fn step_to_first_zero(&self) -> (f64, Option<usize>) {
        let (mut step, mut first_zero) = (1.0, None);
        for (position, (change, (k, sign))) in self.direction.iter().zip(&self.active).enumerate() {
            if change * sign < 0.0 && self.values[*k].abs() <= step * change.abs() {
                (step, first_zero) = ((self.values[*k] / change).abs(), Some(position));
            }
        }
        (step, first_zero)
    }

    /// Returns the index and sign of the inactive coefficient that most violates the optimality conditions, if any
    /// exceeds `tolerance`.
    #[inline(always)]
    fn worst_violation(&self, tolerance: f64) -> Option<(usize, f64)> {
        let Problem { l1, is_non_negative, .. } = self.problem;
        let (mut worst, mut largest) = (None, tolerance);
        for (k, (&value, &residual)) in self.values.iter().zip(&self.residual).enumerate() {
            let (sign, slope) = match value == 0.0 {
                true if is_non_negative => (1.0, residual - l1),
                true => (residual.signum(), residual.abs() - l1),
                false => (value.signum(), (residual - l1.copysign(value)).abs()),
            };
            let violation = slope * self.inverse_norms[k];
            if violation > largest && self.active.iter().all(|(active, _)| *active != k) {
                (worst, largest) = (Some((k, sign)), violation);
            }
        }
        worst
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::dot;
    use dunlin::rng::stream;

    /// The conditions are necessary and sufficient. Factors are nearly parallel, and some are zero, repeated or in excess
    /// of the features.
    #[test]
    fn solutions_satisfy_the_optimality_conditions() {
        for seed in 0..400 {
            let mut rng = stream(seed, "active set", &[]);
            let (features, rank, is_non_negative) = (1 + rng.below(12), 1 + rng.below(20), seed % 2 == 0);
            let scales: Vec<f64> = (0..features).map(|_| 10f64.powf(6.0 * rng.unit() - 3.0)).collect();
            let mut vectors: Vec<Vec<f64>> =
                (0..=rank).map(|_| scales.iter().map(|scale| scale * rng.unit()).collect()).collect();
            let row = vectors.remove(rank);
            vectors[rng.below(rank)] = vectors[rng.below(rank)].clone();
            vectors[rng.below(rank)].iter_mut().for_each(|value| *value *= f64::from(seed % 5 != 0));
            let gram: Vec<f64> = vectors.iter().flat_map(|a| vectors.iter().map(|b| dot(a, b))).collect();
            let products: Vec<f64> = vectors.iter().map(|factor| dot(factor, &row)).collect();
            let scale = dot(&row, &row);
            let l1 =
                if is_non_negative && seed % 4 == 0 { 0.0 } else { scale * 0.1f64.powf(12.0 * rng.unit()) };
            let l2 = if seed % 3 == 0 { 1e-3 * scale } else { 0.0 };
            let start = |k: usize| if gram[k * (rank + 1)] > 0.0 { rng.below(2) as f32 } else { 0.0 };
            let mut solution: Vec<f32> = (0..rank).map(start).collect();
            ActiveSet::new(Problem { gram: &gram, rank, l1, l2, is_non_negative })
                .solve(&products, &mut solution);

            let solution: Vec<f64> = solution.into_iter().map(f64::from).collect();
            for (k, (&value, gram)) in solution.iter().zip(gram.chunks(rank)).enumerate() {
                let residual = products[k] - dot(gram, &solution) - l2 * value;
                let lowest = if is_non_negative { f64::NEG_INFINITY } else { -l1 };
                let expected = if value == 0.0 { residual.clamp(lowest, l1) } else { l1.copysign(value) };
                let terms: f64 = gram.iter().zip(&solution).map(|(gram, value)| (gram * value).abs()).sum();
                let rounding = 2e-7 * (terms + (l2 * value).abs() + (scale * gram[k]).sqrt());
                assert!(
                    (residual - expected).abs() <= rounding,
                    "seed {seed}, {k}: {residual}, not {expected}"
                );
                assert!(value >= 0.0 || !is_non_negative, "seed {seed}: {solution:?}");
            }
        }
    }
}
