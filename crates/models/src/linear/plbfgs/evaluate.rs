//! Evaluates a trial point on one data block. The pass computes the loss, its gradient and, when the
//! preconditioner must be refreshed, the curvature sums.
//!
//! A row's *margin deficit* is u = 1 − y × score. Its hinge loss max(0, u) is replaced with the augmented
//! Lagrangian
//!
//! ```text
//! max over 0 ≤ a ≤ 1 of  a u − ½ γ (a − α)²
//! ```
//!
//! where α is the row's Lagrange multiplier and γ is the smoothing width. This function is differentiable.
//! Replacing each α with its maximizer a between minimizations leads to the optimum of the exact hinge
//! without γ having to approach 0. On low-rank data, where it acts almost like a hard margin, the squared
//! hinge is treated the same way, starting from the form
//!
//! ```text
//! max over a ≥ 0 of  a u − a² / 4
//! ```

use super::outer_products::{Layout, OuterProducts};
use super::{DENSE_BLOCK, FEATURES, GRADIENT, Loss, LossSums, MOMENTS, Plbfgs, State, TRIAL};
use crate::kernel::Rows;
use crate::linear::cholesky::axpy;
use crate::linear::losses::{
    CrossEntropy, LogLoss, MIN_CURVATURE, SquaredHinge, is_correct, positive_column,
};
use crate::linear::pass::Loss as _;
use dunlin::{Block, Params, Sums, TableMut};
use dunlin_math::isa::{Kernel, run_at};

impl Plbfgs {
    /// Adds a block's share of this epoch's sums. `multipliers` is block-local state that only hinge losses
    /// use; it starts empty.
    pub(crate) fn evaluate(
        &self,
        block: &Block,
        params: &mut Params,
        multipliers: &mut Vec<f32>,
        sums: &mut Sums,
    ) {
        let Some((rows, classes)) = Rows::new(block) else { return };
        if self.uses_multipliers() {
            multipliers.resize(classes.len() * self.outputs, 0.0);
        }
        let (state, total) = (State::load(params), PassSums::default());
        let added_curvature = self.added_curvature(&state, params);
        let losses = RowLosses { loss: self.objective.loss, state, added_curvature, multipliers, total };
        let PassSums { loss, errors } =
            run_at(self.isa, Pass { solver: self, rows, classes, params, losses });
        sums.add("rows", classes.len() as f64);
        sums.add("errors", errors / self.objective.c);
        sums.add("loss", loss.exact);
        sums.add("smooth_loss", loss.smooth);
        sums.add("minorant", loss.tangent_bound);
    }
}

/// Sums over the rows of a block, in which each row counts C times its weight.
#[derive(Default)]
pub(super) struct PassSums {
    loss: LossSums,
    /// The misclassified rows.
    errors: f64,
}

/// An accumulator of the losses of a block's rows.
pub(super) struct RowLosses<'a> {
    loss: Loss,
    state: State,
    /// See [`Plbfgs::added_curvature`].
    added_curvature: f64,
    multipliers: &'a mut [f32],
    pub(super) total: PassSums,
}

impl RowLosses<'_> {
    /// Returns the accumulator for the dense block over this number of `rows`, if this epoch refreshes it.
    pub(super) fn outer_products<'t>(
        &self,
        solver: &Plbfgs,
        table: TableMut<'t, f64>,
        rows: usize,
    ) -> Option<OuterProducts<'t>> {
        let (size, outputs) = (solver.dense_block_size, solver.outputs);
        let layout = Layout::choose(size, outputs, rows);
        self.state.needs_curvature().then(|| OuterProducts::new(table, size, outputs, layout))
    }

    /// Adds `c` times the loss of a row, replaces its `scores` with derivatives, and writes second
    /// derivatives to `curvatures`.
    #[inline(always)]
    pub(super) fn add(&mut self, row: usize, class: u32, c: f64, scores: &mut [f64], curvatures: &mut [f64]) {
        let outputs = scores.len();
        self.total.errors += c * f64::from(!is_correct(scores, class as usize));
        if matches!(self.loss, Loss::Logistic | Loss::Softmax) {
            let groups = bytemuck::cast_slice_mut::<f64, [f64; 1]>(scores);
            let (loss, _) = match self.loss {
                Loss::Logistic => LogLoss.evaluate(groups, outputs, class as usize),
                _ => CrossEntropy.evaluate(groups, outputs, class as usize),
            };
            self.accumulate(c, [loss; 3]);
            for (slope, curvature) in scores.iter_mut().zip(curvatures) {
                *curvature = c * (CrossEntropy::curvature(*slope) + self.added_curvature);
                *slope *= c;
            }
            return;
        }
        for (output, (score, curvature)) in scores.iter_mut().zip(curvatures).enumerate() {
            let sign = if output == positive_column(class, outputs) { 1.0 } else { -1.0 };
            let (slope, second_derivative) = self.add_margin(row * outputs + output, c, 1.0 - sign * *score);
            (*score, *curvature) =
                (-c * sign * slope, c * (second_derivative.max(MIN_CURVATURE) + self.added_curvature));
        }
    }

    /// Adds `c` times the loss of a margin deficit and returns its first two derivatives. Outside the range
    /// in which the loss is quadratic, the second derivative decays gradually instead of dropping to 0, so
    /// that steps account for rows that are about to enter that range.
    #[inline(always)]
    fn add_margin(&mut self, index: usize, c: f64, deficit: f64) -> (f64, f64) {
        let hinge = deficit.max(0.0);
        if self.multipliers.is_empty() {
            self.accumulate(c, [hinge * hinge; 3]);
            return (2.0 * hinge, SquaredHinge::smoothed_curvature(deficit));
        }
        let State { smoothing, multiplier_update_smoothing, .. } = self.state;
        let (exact_loss, quadratic_coefficient, max_multiplier) = match self.loss {
            Loss::Hinge => (hinge, 0.0, 1.0),
            _ => (hinge * hinge, 0.5, f64::INFINITY),
        };
        let maximizer = |multiplier: f32, width: f64| {
            (deficit + width * f64::from(multiplier)) / (width + quadratic_coefficient)
        };
        let multiplier = &mut self.multipliers[index];
        if multiplier_update_smoothing > 0.0 {
            *multiplier =
                maximizer(*multiplier, multiplier_update_smoothing).clamp(0.0, max_multiplier) as f32;
        }
        let unclamped = maximizer(*multiplier, smoothing);
        let slope = unclamped.clamp(0.0, max_multiplier);
        let (change, overshoot) = (slope - f64::from(*multiplier), 5.0 * (unclamped - slope));
        let tangent_bound = slope * (deficit - 0.5 * quadratic_coefficient * slope);
        self.accumulate(c, [exact_loss, tangent_bound - 0.5 * smoothing * change * change, tangent_bound]);
        (slope, 1.0 / ((smoothing + quadratic_coefficient) * (1.0 + overshoot * overshoot)))
    }

    #[inline(always)]
    fn accumulate(&mut self, c: f64, [exact, smooth, tangent_bound]: [f64; 3]) {
        self.total.loss.exact += c * exact;
        self.total.loss.smooth += c * smooth;
        self.total.loss.tangent_bound += c * tangent_bound;
    }
}

/// The kernel that evaluates the trial point on the rows of one block.
pub(super) struct Pass<'a> {
    pub(super) solver: &'a Plbfgs,
    pub(super) rows: Rows<'a>,
    pub(super) classes: &'a [u32],
    pub(super) params: &'a mut Params,
    pub(super) losses: RowLosses<'a>,
}

impl Kernel for Pass<'_> {
    type Out = PassSums;

    #[inline(always)]
    fn run(self) -> PassSums {
        match self.solver.outputs {
            1 if self.prefers_dense() => self.run_dense::<1>(),
            _ if self.prefers_dense() => self.run_dense::<4>(),
            // Use arrays of constant length, so that the compiler removes the inner loops.
            1 => self.run_sparse(&mut [0.0], &mut [0.0]),
            outputs => self.run_sparse(&mut vec![0.0; outputs], &mut vec![0.0; outputs]),
        }
    }
}

impl Pass<'_> {
    #[inline(always)]
    fn run_sparse(mut self, scores: &mut [f64], curvatures: &mut [f64]) -> PassSums {
        let (solver, outputs) = (self.solver, scores.len());
        let [trial, features, mut gradient, mut moments, table] =
            self.params.tables_mut::<f64, 5>([TRIAL, FEATURES, GRADIENT, MOMENTS, DENSE_BLOCK]);
        let mut products = self.losses.outer_products(solver, table, self.classes.len());
        let (mut entries, mut block_entries) = (Vec::new(), Vec::new());
        for (row, class) in self.classes.iter().enumerate() {
            let c = solver.objective.c * f64::from(self.rows.weight(row));
            let (columns, values) = self.rows.row(row);
            entries.clear();
            entries.extend(
                columns.iter().zip(values).map(|(column, value)| (*column as usize, f64::from(*value))),
            );
            entries.extend(solver.objective.bias.is_enabled().then(|| (solver.inputs - 1, 1.0)));
            scores.fill(0.0);
            for &(input, value) in &entries {
                axpy(scores, value, &trial.row(input)[..outputs]);
            }
            self.losses.add(row, *class, c, scores, curvatures);
            for &(input, value) in &entries {
                axpy(&mut gradient.row_mut(input)[..outputs], value, scores);
            }
            let Some(products) = &mut products else { continue };
            block_entries.clear();
            for &(input, value) in &entries {
                let (first_moments, second_moments) = moments.row_mut(input).split_at_mut(outputs);
                axpy(first_moments, value, curvatures);
                axpy(second_moments, value * value, curvatures);
                if let Some(position) = (features.row(input)[1] as usize).checked_sub(1) {
                    block_entries.push((position, value));
                }
            }
            products.add(&block_entries, curvatures);
        }
        if let Some(products) = products {
            products.finish();
        }
        self.losses.total
    }
}
