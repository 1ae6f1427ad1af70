//! The approximate Hessian that L-BFGS starts from. For each output, with row curvatures h and h-weighted
//! feature means μ:
//!
//! ```text
//! M = penalty + S + (Σ h) μ μᵀ        S ≈ Σ h (x − μ)(x − μ)ᵀ
//! ```
//!
//! S is exact within a dense block of the highest-variance features and diagonal elsewhere. Convergence
//! therefore does not depend on the units and offsets of the features, or on correlations within the block.
//! An unpenalized intercept absorbs the last term of M; without one, that term is handled by the
//! Sherman-Morrison formula.

use super::{DENSE_BLOCK, FEATURES, Loss, MOMENTS, Plbfgs, State, Vector, coefficients};
use crate::linear::cholesky::{axpy, factorize, inner, row_start, solve_vector};
use dunlin::Params;

/// The fraction of Σ h x² added to the diagonal. It exceeds the rounding error of centering, which keeps S
/// positive definite.
pub(crate) const RIDGE: f64 = 1e-12;

impl Plbfgs {
    /// Centers the curvature sums of this epoch and stores them for the following steps.
    pub(super) fn refresh_preconditioner(&self, params: &mut Params) {
        let (moments, blocks) = (params.table::<f64>(MOMENTS), params.table::<f64>(DENSE_BLOCK));
        let total = |output: usize| blocks.row(output)[row_start(self.block)];
        let means = self.collect(|input, output| moments.row(input)[output] / total(output));
        let scatter = self.collect(|input, output| {
            let (sum, square) = (moments.row(input)[output], moments.row(input)[self.outputs + output]);
            (square - sum * sum / total(output)).max(0.0) + RIDGE * square
        });
        let members = self.block_members(params);
        let mut blocks = params.table_mut::<f64>(DENSE_BLOCK);
        for (output, means) in means.chunks_exact(self.inputs).enumerate() {
            let mut sums = blocks.row(output).to_vec();
            let total = sums[row_start(self.block)];
            for (row, input) in members.iter().enumerate() {
                for (sum, other) in sums[row_start(row)..][..=row].iter_mut().zip(&members) {
                    *sum -= total * means[*input] * means[*other];
                }
            }
            blocks.row_mut(self.outputs + output).copy_from_slice(&sums);
        }
        Vector::Means.set(params, &means);
        Vector::Scatter.set(params, &scatter);
    }

    /// Returns Σ h of an output at the last refresh.
    pub(super) fn total_curvature(&self, params: &Params, output: usize) -> f64 {
        params.table::<f64>(DENSE_BLOCK).row(self.outputs + output)[row_start(self.block)]
    }

    fn block_members(&self, params: &Params) -> Vec<usize> {
        let features = params.table::<f64>(FEATURES);
        (0..self.penalized).filter(|input| features.row(*input)[1] > 0.0).collect()
    }
}

/// The factorization of M for one output.
struct Factor<'a> {
    means: &'a [f64],
    total: f64,
    /// The inverse diagonal of penalty + S; 0 for frozen weights.
    inverse: Vec<f64>,
    /// The Cholesky factor of the dense block.
    triangle: Vec<f64>,
}

impl Factor<'_> {
    /// Multiplies `vector` by (penalty + S)⁻¹.
    #[inline(always)]
    fn solve(&self, members: &[(usize, usize)], vector: &mut [f64]) {
        let mut dense: Vec<f64> = members.iter().map(|(_, input)| vector[*input]).collect();
        solve_vector(&self.triangle, &mut dense);
        vector.iter_mut().zip(&self.inverse).for_each(|(value, inverse)| *value *= inverse);
        members.iter().zip(dense).for_each(|((_, input), value)| vector[*input] = value);
    }
}

/// M⁻¹, restricted to the weights that are not frozen.
pub(super) struct Preconditioner<'a> {
    solver: &'a Plbfgs,
    /// The (position in the block, input index) pair of each feature in the dense block whose weight is not
    /// frozen.
    members: Vec<(usize, usize)>,
    factors: Vec<Factor<'a>>,
}

impl<'a> Preconditioner<'a> {
    #[inline(always)]
    pub(super) fn new(
        solver: &'a Plbfgs,
        params: &'a Params,
        frozen: &[bool],
        damping: f64,
    ) -> Preconditioner<'a> {
        let members = solver.block_members(params).into_iter().enumerate();
        let members: Vec<(usize, usize)> = members.filter(|(_, input)| !frozen[*input]).collect();
        let mut factors = Vec::with_capacity(solver.outputs);
        for output in 0..solver.outputs {
            let part = |vector: Vector| &vector.get(params)[output * solver.inputs..][..solver.penalized];
            let diagonal =
                part(Vector::Scatter).iter().zip(coefficients(params)).map(|(scatter, coefficient)| {
                    scatter + if solver.objective.is_l1 { damping * scatter } else { coefficient }
                });
            let mut diagonal: Vec<f64> = diagonal.collect();
            if solver.is_low_rank {
                // A preconditioner proportional to the penalty keeps all steps in the low-dimensional span of
                // the rows, where the optimum lies. `scale` is the mean eigenvalue of the Hessian in that
                // span, relative to the penalty.
                let ratios =
                    diagonal.iter().zip(coefficients(params)).map(|(value, coefficient)| value / coefficient);
                let scale = 1.0 + (ratios.sum::<f64>() - diagonal.len() as f64) / State::load(params).rows;
                diagonal
                    .iter_mut()
                    .zip(coefficients(params))
                    .for_each(|(value, coefficient)| *value = scale * coefficient);
            }
            let block = params.table::<f64>(DENSE_BLOCK).row(solver.outputs + output);
            let mut triangle = Vec::with_capacity(row_start(members.len()));
            for (count, (row, input)) in members.iter().enumerate() {
                triangle.extend(members[..count].iter().map(|(column, _)| block[row_start(*row) + column]));
                triangle.push(diagonal[*input]);
            }
            factorize(&mut triangle, members.len());
            for (value, is_frozen) in diagonal.iter_mut().zip(frozen) {
                *value = if *is_frozen { 0.0 } else { 1.0 / *value };
            }
            let total = solver.total_curvature(params, output);
            factors.push(Factor { means: part(Vector::Means), total, inverse: diagonal, triangle });
        }
        Preconditioner { solver, members, factors }
    }

    /// Multiplies `vector` by M⁻¹.
    #[inline(always)]
    pub(super) fn apply(&self, vector: &mut [f64]) {
        let Plbfgs { inputs, penalized, outputs, objective, .. } = *self.solver;
        for (factor, part) in self.factors.iter().zip(vector.chunks_exact_mut(inputs)) {
            let (weights, intercept) = part.split_at_mut(penalized);
            if let [intercept] = intercept {
                axpy(weights, -*intercept, factor.means);
                factor.solve(&self.members, weights);
                *intercept = *intercept / factor.total - inner(factor.means, weights);
            } else {
                let mut solved = factor.means.to_vec();
                factor.solve(&self.members, &mut solved);
                factor.solve(&self.members, weights);
                let scale =
                    inner(factor.means, weights) / (1.0 / factor.total + inner(factor.means, &solved));
                axpy(weights, -scale, &solved);
            }
        }
        if objective.loss == Loss::Softmax {
            // Adding the same vector to the weights of every class changes only the penalty, which is lowest
            // when the weights sum to zero over the classes.
            let mut sum = vec![0.0; inputs];
            for part in vector.chunks_exact(inputs) {
                axpy(&mut sum, 1.0, part);
            }
            for part in vector.chunks_exact_mut(inputs) {
                axpy(part, -1.0 / outputs as f64, &sum);
            }
        }
    }
}
