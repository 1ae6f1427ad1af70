//! The two passes of an iteration over the features of a block's rows.

use super::RowState;
use dunlin::sharding::LocalRows;
use dunlin_math::isa::Kernel;

/// A kernel that computes the derivative x·d of each row's score along the direction d.
pub(super) struct ScoreDerivatives<'a> {
    pub(super) rows: LocalRows<'a>,
    pub(super) direction: &'a [f32],
    /// The intercept's entry of the direction.
    pub(super) intercept: f64,
    pub(super) state: &'a mut RowState,
}

impl Kernel for ScoreDerivatives<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let ScoreDerivatives { rows, direction, intercept, state } = self;
        state.score_derivatives.resize(state.scores.len(), 0.0);
        for (row, score_derivative) in state.score_derivatives.iter_mut().enumerate() {
            let (columns, values) = rows.row(row);
            let ((column_chunks, last_columns), (value_chunks, last_values)) =
                (columns.as_chunks::<4>(), values.as_chunks::<4>());
            // The scores accumulate these sums over all iterations, so they need double precision.
            let mut sums = [0.0; 4];
            for (columns, values) in column_chunks.iter().zip(value_chunks) {
                for k in 0..4 {
                    sums[k] =
                        f64::from(values[k]).mul_add(f64::from(direction[columns[k] as usize]), sums[k]);
                }
            }
            let mut tail_sum = intercept;
            for (column, value) in last_columns.iter().zip(last_values) {
                tail_sum = f64::from(*value).mul_add(f64::from(direction[*column as usize]), tail_sum);
            }
            *score_derivative = (sums[0] + sums[2]) + (sums[1] + sums[3]) + tail_sum;
        }
    }
}

/// A kernel that adds the gradient of the rows' loss to a vector over the lane's features.
pub(super) struct Gradient<'a> {
    pub(super) rows: LocalRows<'a>,
    pub(super) residuals: &'a [f32],
    pub(super) c: f64,
    pub(super) gradient: &'a mut [[f64; 1]],
}

impl Kernel for Gradient<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Gradient { rows, residuals, c, gradient } = self;
        for (row, residual) in residuals.iter().enumerate() {
            let ((columns, values), slope) = (rows.row(row), -c * f64::from(*residual));
            for (column, value) in columns.iter().zip(values) {
                let [sum] = &mut gradient[*column as usize];
                *sum = f64::from(*value).mul_add(slope, *sum);
            }
        }
    }
}
