//! The columns on which the solver works. It skips the empty ones of wide data, such as unused hash buckets.

use crate::lasso::problem::Scale;
use crate::lasso::{COLUMN_SUMS, Lasso};
use dunlin::Params;
use serde::{Deserialize, Serialize};

/// Statistics of a column over all rows.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Column {
    /// The mean, or 0 without an intercept.
    pub(super) center: f64,
    /// The root mean square after centering; 0 for a column that cannot be used.
    pub(super) std_dev: f64,
    /// The root mean square before centering.
    pub(super) rms: f64,
    /// Whether the column has the moments of a 0/1 indicator.
    pub(super) is_indicator: bool,
}

impl Column {
    /// Computes the statistics from the `sum` of the values and the sum of their `squares` after centering.
    pub(super) fn new(rows: usize, sum: f64, squares: f64, has_intercept: bool) -> Column {
        let Scale { centre: center, factor } = Scale::new(rows, sum, squares, has_intercept, false);
        let rows = rows.max(1) as f64;
        let variance = if factor > 0.0 { squares / rows } else { 0.0 };
        let mean_square = variance + center * center;
        let is_indicator = (mean_square - sum / rows).abs() < 1e-9 * mean_square;
        Column { center, std_dev: variance.sqrt(), rms: mean_square.sqrt(), is_indicator }
    }

    /// Returns the mean if it exceeds the standard deviation, and otherwise 0. Such a column is mostly nonzero, so sparse
    /// rows stay sparse if this is subtracted from it.
    pub(super) fn shift(&self) -> f64 {
        if self.center.abs() > self.std_dev { self.center } else { 0.0 }
    }

    pub(super) fn is_varying_indicator(&self) -> bool {
        self.is_indicator && self.std_dev > 0.0
    }
}

/// The offsets that are subtracted from the values of the columns to prevent cancellation.
#[derive(Serialize, Deserialize)]
pub(super) struct Shifts {
    pub(super) offsets: Vec<f64>,
    /// The columns with a nonzero offset, in ascending order.
    pub(super) shifted: Vec<usize>,
    /// The same as a bitmap, which stays in the cache.
    bits: Vec<u64>,
}

impl Shifts {
    pub(super) fn new(offsets: Vec<f64>) -> Shifts {
        let shifted: Vec<usize> = (0..offsets.len()).filter(|column| offsets[*column] != 0.0).collect();
        let mut bits = vec![0; offsets.len().div_ceil(64)];
        shifted.iter().for_each(|column| bits[column / 64] |= 1 << (column % 64));
        Shifts { offsets, shifted, bits }
    }

    #[inline(always)]
    pub(super) fn is_shifted(&self, column: usize) -> bool {
        self.bits[column / 64] >> (column % 64) & 1 == 1
    }
}

/// The used columns. The solver's vectors have one value for each of them, and the tables one for every column.
pub(super) struct UsedColumns {
    /// The number of all columns.
    pub(super) width: usize,
    pub(super) indices: Vec<u32>,
    pub(super) statistics: Vec<Column>,
    /// The parent's coefficients, if the run has one.
    pub(super) initial_weights: Option<Vec<f64>>,
    /// The shifts of all columns.
    pub(super) shifts: Shifts,
}

impl UsedColumns {
    pub(super) fn new(model: &Lasso, params: &Params, keeps_empty: bool) -> UsedColumns {
        let (sums, width) = (params.table::<f64>(COLUMN_SUMS), model.width);
        let sums_of = |index: &u32| sums.row(*index as usize);
        let indices: Vec<u32> =
            (0..width as u32).filter(|index| keeps_empty || sums_of(index)[..2] != [0.0; 2]).collect();
        let column = |sums: &[f64]| Column::new(model.rows, sums[0], sums[1], model.config.intercept);
        let statistics: Vec<Column> = indices.iter().map(sums_of).map(column).collect();
        let mut offsets = vec![0.0; width];
        indices.iter().zip(&statistics).for_each(|(index, column)| offsets[*index as usize] = column.shift());
        let initial_weights = model.initial_weights.as_deref().map(|weights| gather(weights, &indices));
        UsedColumns { width, indices, statistics, initial_weights, shifts: Shifts::new(offsets) }
    }

    /// Returns the used positions in a product: the columns, the intercept, the target and the held-out error.
    pub(super) fn positions(&self) -> impl Iterator<Item = usize> {
        self.indices.iter().map(|index| *index as usize).chain(self.width..self.width + 3)
    }
}

/// Returns the `values` at `indices`.
pub(super) fn gather<T: Copy>(values: &[T], indices: &[u32]) -> Vec<T> {
    indices.iter().map(|index| values[*index as usize]).collect()
}

/// Reverses [`gather`], and leaves the rest of `all` unchanged.
pub(super) fn scatter(values: &[f64], indices: &[u32], all: &mut [f64]) {
    indices.iter().zip(values).for_each(|(index, value)| all[*index as usize] = *value);
}

/// Reverses [`gather`] for a vector of this `length`, with zeros elsewhere.
pub(super) fn expand(values: &[f64], indices: &[u32], length: usize) -> Vec<f64> {
    let mut all = vec![0.0; length];
    scatter(values, indices, &mut all);
    all
}
