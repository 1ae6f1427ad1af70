//! Reinitializes an unused factor from the training row that the model fits worst.
//!
//! Only the rows of lane 0 (the first logical worker) are considered. This keeps results reproducible and
//! avoids a round of agreement between lanes.

use super::Rows;
use dunlin::{Params, Table};

/// Returns the index and error of the row with the largest error, if that error exceeds `min_error`.
pub(crate) fn worst_row(errors: impl Iterator<Item = f64>, min_error: f64) -> Option<(usize, f64)> {
    let largest =
        |best: (usize, f64), candidate: (usize, f64)| if candidate.1 > best.1 { candidate } else { best };
    errors.enumerate().reduce(largest).filter(|(_, error)| *error > min_error)
}

/// The place where a row is stored until it reinitializes a component. The row is in a table of shape
/// (features, 1), and its error is in one column of a single-row table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReseedSlot {
    /// The index of the table that stores the row.
    pub(crate) table: usize,
    /// The index of the `f64` table that stores the error.
    pub(crate) state_table: usize,
    /// The column of the error in that table.
    pub(crate) error_column: usize,
}

impl ReseedSlot {
    /// Returns the error of the stored row, or 0 if there is none.
    pub(crate) fn error(self, params: &Params) -> f64 {
        params.table::<f64>(self.state_table).row(0)[self.error_column]
    }

    /// Stores row `row` and its error.
    pub(crate) fn store(self, params: &mut Params, rows: Rows, row: usize, error: f64) {
        let mut table = params.table_mut::<f32>(self.table);
        (0..table.rows()).for_each(|feature| table.row_mut(feature)[0] = 0.0);
        rows.for_each_entry(row, |feature, value| table.row_mut(feature)[0] = value);
        params.table_mut::<f64>(self.state_table).row_mut(0)[self.error_column] = error;
    }

    /// Removes and returns the stored row, if any.
    pub(crate) fn take(self, params: &mut Params) -> Option<Vec<f32>> {
        if self.error(params) <= 0.0 {
            return None;
        }
        let table: Table<f32> = params.table(self.table);
        let row = (0..table.rows()).map(|feature| table.row(feature)[0]).collect();
        params.table_mut::<f64>(self.state_table).row_mut(0)[self.error_column] = 0.0;
        Some(row)
    }
}
