//! A uniform view of dense and sparse feature rows.

use super::{Block, Contents};

/// A borrowed view of the feature rows of a block.
#[derive(Clone, Copy, Debug)]
pub enum Rows<'a> {
    /// Dense rows in row-major order.
    Dense {
        /// The number of values per row.
        width: usize,
        /// All values.
        values: &'a [f32],
        /// The number of rows.
        count: usize,
    },
    /// Compressed sparse rows.
    Sparse {
        /// The start of each row, followed by the end of the last row.
        offsets: &'a [u32],
        /// The zero-based column of each value.
        columns: &'a [u32],
        /// The non-zero values.
        values: &'a [f32],
    },
}

impl<'a> Rows<'a> {
    /// Returns a view of `block`, or `None` if it has no feature rows.
    #[inline(always)]
    pub fn of(block: &'a Block) -> Option<Rows<'a>> {
        match &block.contents {
            Contents::Dense(rows) => {
                Some(Rows::Dense { width: rows.width, values: &rows.values, count: rows.classes.len() })
            }
            Contents::Sparse(rows) => {
                Some(Rows::Sparse { offsets: &rows.offsets, columns: &rows.columns, values: &rows.values })
            }
            _ => None,
        }
    }

    /// Returns the number of rows.
    pub fn count(&self) -> usize {
        match self {
            Rows::Dense { count, .. } => *count,
            Rows::Sparse { offsets, .. } => offsets.len() - 1,
        }
    }

    /// Returns the number of stored values in `row`.
    #[inline(always)]
    pub fn entry_count(&self, row: usize) -> usize {
        match self {
            Rows::Dense { width, .. } => *width,
            Rows::Sparse { offsets, .. } => (offsets[row + 1] - offsets[row]) as usize,
        }
    }

    /// Returns the columns and values of a sparse `row`. They are empty for dense rows and after the last row, so that a loop
    /// can look ahead.
    #[inline(always)]
    pub fn sparse_entries(&self, row: usize) -> (&'a [u32], &'a [f32]) {
        let Rows::Sparse { offsets, columns, values } = self else { return (&[], &[]) };
        let entries = offsets.get(row..row + 2).map_or(0..0, |ends| ends[0] as usize..ends[1] as usize);
        (&columns[entries.clone()], &values[entries])
    }

    /// Calls `visit` with the column and value of every stored entry of `row`.
    #[inline(always)]
    pub fn for_each_entry(&self, row: usize, mut visit: impl FnMut(usize, f32)) {
        match self {
            Rows::Dense { width, values, .. } => {
                let row = &values[row * width..][..*width];
                row.iter().enumerate().for_each(|(column, value)| visit(column, *value));
            }
            Rows::Sparse { offsets, columns, values } => {
                let range = offsets[row] as usize..offsets[row + 1] as usize;
                let entries = columns[range.clone()].iter().zip(&values[range]);
                entries.for_each(|(column, value)| visit(*column as usize, *value));
            }
        }
    }

    /// Returns the squared norm ‖x‖² of `row`.
    pub fn squared_norm(&self, row: usize) -> f64 {
        let mut sum = 0.0;
        self.for_each_entry(row, |_, value| sum += f64::from(value) * f64::from(value));
        sum
    }

    /// Returns the squared norm ‖x‖² of every row.
    pub fn squared_norms(&self) -> Vec<f64> {
        (0..self.count()).map(|row| self.squared_norm(row)).collect()
    }

    /// Adds `row` to `totals` elementwise. Columns beyond the end of `totals` are ignored.
    #[inline(always)]
    pub fn add_to(&self, row: usize, totals: &mut [f64]) {
        match self {
            Rows::Dense { width, values, .. } => {
                let row = &values[row * width..][..*width];
                totals.iter_mut().zip(row).for_each(|(total, value)| *total += f64::from(*value));
            }
            Rows::Sparse { .. } => self.for_each_entry(row, |column, value| {
                if let Some(total) = totals.get_mut(column) {
                    *total += f64::from(value);
                }
            }),
        }
    }
}
