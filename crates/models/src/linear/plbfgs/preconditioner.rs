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

use super::{DENSE_BLOCK, FEATURES, Loss, MOMENTS, Plbfgs, State, Vector, penalty_coefficients};
use crate::linear::cholesky::{axpy, factorize, fma_dot, row_start, solve_vector};
use dunlin::Params;

/// The fraction of Σ h x² added to the diagonal. It exceeds the rounding error of centering, which keeps S
/// positive definite.
pub(crate) const RIDGE: f64 = 1e-12;
/// The result of [`Plbfgs::added_curvature`], relative to the mean at the previous refresh. Larger values are faster
/// on separable text, and slower with a strong penalty.
const ADDED_CURVATURE: f64 = 0.05;

impl Plbfgs {
    /// Centers the curvature sums of this epoch and stores them for the following steps.
    pub(super) fn refresh_preconditioner(&self, params: &mut Params) {
        let (moments, blocks) = (params.table::<f64>(MOMENTS), params.table::<f64>(DENSE_BLOCK));
        let total_curvature = |output: usize| blocks.row(output)[row_start(self.dense_block_size)];
        let means = self.build_vector(|input, output| moments.row(input)[output] / total_curvature(output));
        let scatter = self.build_vector(|input, output| {
            let (sum, sum_of_squares) =
                (moments.row(input)[output], moments.row(input)[self.outputs + output]);
            (sum_of_squares - sum * sum / total_curvature(output)).max(0.0) + RIDGE * sum_of_squares
        });
        let block_features = self.dense_block_features(params);
        let mut blocks = params.table_mut::<f64>(DENSE_BLOCK);
        for (output, means) in means.chunks_exact(self.inputs).enumerate() {
            let mut sums = blocks.row(output).to_vec();
            let total_curvature = sums[row_start(self.dense_block_size)];
            for (row, input) in block_features.iter().enumerate() {
                for (sum, other) in sums[row_start(row)..][..=row].iter_mut().zip(&block_features) {
                    *sum -= total_curvature * means[*input] * means[*other];
                }
            }
            blocks.row_mut(self.outputs + output).copy_from_slice(&sums);
        }
        Vector::Means.set(params, &means);
        Vector::Scatter.set(params, &scatter);
    }

    /// Returns Σ h of an output at the last refresh.
    pub(super) fn total_curvature(&self, params: &Params, output: usize) -> f64 {
        params.table::<f64>(DENSE_BLOCK).row(self.outputs + output)[row_start(self.dense_block_size)]
    }

    /// Returns the amount by which the next refresh raises the second derivative of every row's loss.
    ///
    /// The diagonal part of S ignores that a row's rare features change together. Steps then saturate such rows, whose
    /// curvature vanishes, so that with a weak penalty the next directions are too long by many orders of magnitude. A dense
    /// block of all features has no such error, and gives faster steps with the exact curvature.
    pub(super) fn added_curvature(&self, state: &State, params: &Params) -> f64 {
        if self.dense_block_size == self.penalized_inputs {
            return 0.0;
        }
        let total: f64 = (0..self.outputs).map(|output| self.total_curvature(params, output)).sum();
        ADDED_CURVATURE * total / (self.objective.c * state.total_weight * self.outputs as f64)
    }

    fn dense_block_features(&self, params: &Params) -> Vec<usize> {
        let features = params.table::<f64>(FEATURES);
        (0..self.penalized_inputs).filter(|input| features.row(*input)[1] > 0.0).collect()
    }
}

/// The factorization of M for one output.
struct Factor<'a> {
    means: &'a [f64],
    total_curvature: f64,
    /// The inverse diagonal of penalty + S; 0 for frozen weights.
    inverse_diagonal: Vec<f64>,
    /// The Cholesky factor of the dense block.
    triangle: Vec<f64>,
}

impl Factor<'_> {
    /// Multiplies `vector` by (penalty + S)⁻¹.
    #[inline(always)]
    fn solve(&self, block_features: &[(usize, usize)], vector: &mut [f64]) {
        let mut dense: Vec<f64> = block_features.iter().map(|(_, input)| vector[*input]).collect();
        solve_vector(&self.triangle, &mut dense);
        vector
            .iter_mut()
            .zip(&self.inverse_diagonal)
            .for_each(|(value, inverse_diagonal)| *value *= inverse_diagonal);
        block_features.iter().zip(dense).for_each(|((_, input), value)| vector[*input] = value);
    }
}

/// M⁻¹, restricted to the weights that are not frozen.
pub(super) struct Preconditioner<'a> {
    solver: &'a Plbfgs,
    /// The (position in the block, input index) pair of each feature in the dense block whose weight is not
    /// frozen.
    block_features: Vec<(usize, usize)>,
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
        let block_features = solver.dense_block_features(params).into_iter().enumerate();
        let block_features: Vec<(usize, usize)> =
            block_features.filter(|(_, input)| !frozen[*input]).collect();
        let mut factors = Vec::with_capacity(solver.outputs);
        for output in 0..solver.outputs {
            let output_slice =
                |vector: Vector| &vector.get(params)[output * solver.inputs..][..solver.penalized_inputs];
            let diagonal = output_slice(Vector::Scatter).iter().zip(penalty_coefficients(params)).map(
                |(scatter, coefficient)| {
                    scatter + if solver.objective.is_l1 { damping * scatter } else { coefficient }
                },
            );
            let mut diagonal: Vec<f64> = diagonal.collect();
            if solver.is_low_rank {
                // A preconditioner proportional to the penalty keeps all steps in the low-dimensional span of
                // the rows, where the optimum lies. `scale` is the mean eigenvalue of the Hessian in that
                // span, relative to the penalty.
                let ratios = diagonal
                    .iter()
                    .zip(penalty_coefficients(params))
                    .map(|(value, coefficient)| value / coefficient);
                let scale = 1.0 + (ratios.sum::<f64>() - diagonal.len() as f64) / State::load(params).rows;
                diagonal
                    .iter_mut()
                    .zip(penalty_coefficients(params))
                    .for_each(|(value, coefficient)| *value = scale * coefficient);
            }
            let block = params.table::<f64>(DENSE_BLOCK).row(solver.outputs + output);
            let mut triangle = Vec::with_capacity(row_start(block_features.len()));
            for (count, (row, input)) in block_features.iter().enumerate() {
                triangle.extend(
                    block_features[..count].iter().map(|(column, _)| block[row_start(*row) + column]),
                );
                triangle.push(diagonal[*input]);
            }
            factorize(&mut triangle, block_features.len());
            for (value, is_frozen) in diagonal.iter_mut().zip(frozen) {
                *value = if *is_frozen { 0.0 } else { 1.0 / *value };
            }
            let total_curvature = solver.total_curvature(params, output);
            factors.push(Factor {
                means: output_slice(Vector::Means),
                total_curvature,
                inverse_diagonal: diagonal,
                triangle,
            });
        }
        Preconditioner { solver, block_features, factors }
    }

    /// Multiplies `vector` by M⁻¹.
    #[inline(always)]
    pub(super) fn apply(&self, vector: &mut [f64]) {
        let Plbfgs { inputs, penalized_inputs, outputs, objective, .. } = *self.solver;
        for (factor, output_slice) in self.factors.iter().zip(vector.chunks_exact_mut(inputs)) {
            let (weights, intercept) = output_slice.split_at_mut(penalized_inputs);
            if let [intercept] = intercept {
                axpy(weights, -*intercept, factor.means);
                factor.solve(&self.block_features, weights);
                *intercept = *intercept / factor.total_curvature - fma_dot(factor.means, weights);
            } else {
                let mut solved_means = factor.means.to_vec();
                factor.solve(&self.block_features, &mut solved_means);
                factor.solve(&self.block_features, weights);
                let scale = fma_dot(factor.means, weights)
                    / (1.0 / factor.total_curvature + fma_dot(factor.means, &solved_means));
                axpy(weights, -scale, &solved_means);
            }
        }
        if objective.loss == Loss::Softmax {
            // Adding the same vector to the weights of every class changes only the penalty, which is lowest
            // when the weights sum to zero over the classes.
            let mut sum = vec![0.0; inputs];
            for output_slice in vector.chunks_exact(inputs) {
                axpy(&mut sum, 1.0, output_slice);
            }
            for output_slice in vector.chunks_exact_mut(inputs) {
                axpy(output_slice, -1.0 / outputs as f64, &sum);
            }
        }
    }
}
