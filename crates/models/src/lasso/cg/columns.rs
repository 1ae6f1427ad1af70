//! The columns on which the solver works. It skips the empty ones of wide data, such as unused hash buckets.

use super::fit::Column;
use crate::lasso::{COLUMN_SUMS, Lasso};
use dunlin::Params;

/// The used columns. The solver's vectors have one value for each of them, and the tables one for every column.
#[derive(Default)]
pub(super) struct UsedColumns {
    /// The number of all columns.
    pub(super) width: usize,
    indices: Vec<usize>,
    pub(super) statistics: Vec<Column>,
    pub(super) centers: Vec<f64>,
    /// The parent's coefficients, if the run has one.
    pub(super) initial_weights: Option<Vec<f64>>,
    /// For every column, the offset that is subtracted from its values to prevent cancellation.
    pub(super) shifts: Vec<f64>,
    /// The columns with a nonzero offset, in ascending order.
    pub(super) shifted: Vec<usize>,
}

impl UsedColumns {
    pub(super) fn new(model: &Lasso, params: &Params, keeps_empty: bool) -> UsedColumns {
        let (column_sums, rows) = (params.table::<f64>(COLUMN_SUMS), model.rows.max(1) as f64);
        let mut used =
            UsedColumns { width: model.width, shifts: vec![0.0; model.width], ..UsedColumns::default() };
        for index in (0..model.width).filter(|index| keeps_empty || column_sums.row(*index)[..2] != [0.0; 2])
        {
            let (scale, sums) = (model.scale(params, index), column_sums.row(index));
            let variance = if scale.factor > 0.0 { sums[1] / rows } else { 0.0 };
            let mean_square = variance + scale.centre * scale.centre;
            // Subtract a column's mean from its values only if it exceeds the standard deviation. Such a
            // column is mostly nonzero, so sparse rows stay sparse.
            if mean_square > 2.0 * variance {
                used.shifts[index] = scale.centre;
                used.shifted.push(index);
            }
            used.indices.push(index);
            used.centers.push(scale.centre);
            used.statistics.push(Column {
                std_dev: variance.sqrt(),
                rms: mean_square.sqrt(),
                is_indicator: (mean_square - sums[0] / rows).abs() < 1e-9 * mean_square,
            });
        }
        used.initial_weights = model.initial_weights.as_deref().map(|weights| used.gather(weights).collect());
        used
    }

    /// Returns the used positions in a product: the columns, the intercept, the target and the held-out error.
    pub(super) fn positions(&self) -> impl Iterator<Item = usize> {
        self.indices.iter().copied().chain(self.width..self.width + 3)
    }

    /// Returns the values of the used columns, given those of `all`.
    pub(super) fn gather(&self, all: &[f64]) -> impl Iterator<Item = f64> {
        self.indices.iter().map(|index| all[*index])
    }

    /// Reverses [`UsedColumns::gather`].
    pub(super) fn scatter(&self, used: &[f64], all: &mut [f64]) {
        self.indices.iter().zip(used).for_each(|(index, value)| all[*index] = *value);
    }
}
