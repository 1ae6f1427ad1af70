//! The numeric features of a table's first rows, stored with their zeros and without column indices. The prefix ends
//! once sparse storage would be smaller, which for most tables is never.

use crate::collective::malformed_message;
use crate::partition::ChunkQueue;
use crate::{Scratch, SparseRows};
use dunlin_error::Result;
use dunlin_math::reduce::add_column_sums;

/// The number by which the zeros may exceed the nonzeros, so that a few sparse rows do not end the prefix.
const MAX_EXCESS_ZEROS: usize = 1 << 14;
/// The number of values that are converted to sparse rows at a time.
const BATCH_VALUES: usize = 1 << 11;

#[derive(Debug, Default)]
pub(super) struct DensePrefix {
    /// The number of rows that have been added, including any that have been taken.
    pub(super) rows: usize,
    pub(super) width: usize,
    nonzeros: usize,
    /// The values, of shape (rows, width).
    pub(super) values: ChunkQueue<f32>,
    buffer: Vec<f32>,
}

impl DensePrefix {
    pub(super) fn new(scratch: Option<&Scratch>) -> DensePrefix {
        DensePrefix { values: ChunkQueue::new(scratch), ..DensePrefix::default() }
    }

    /// Returns whether the row at `index`, which has `width` values, continues the prefix.
    #[inline(always)]
    pub(super) fn accepts(&self, index: usize, width: usize) -> bool {
        index == self.rows
            && width > 0
            && (index == 0 || width == self.width)
            && self.rows * width <= 2 * self.nonzeros + MAX_EXCESS_ZEROS
    }

    /// Adds a row and returns its number of nonzeros.
    #[inline(always)]
    pub(super) fn push(&mut self, row: &[f64]) -> u32 {
        self.buffer.clear();
        // Adding zero turns −0 into 0, as sparse storage does.
        self.buffer.extend(row.iter().map(|value| *value as f32 + 0.0));
        self.values.extend(&self.buffer);
        let nonzeros: u32 = self.buffer.iter().map(|value| u32::from(*value != 0.0)).sum();
        (self.rows, self.width) = (self.rows + 1, row.len());
        self.nonzeros += nonzeros as usize;
        nonzeros
    }

    /// Implements [`RowBuilder::add_column_sums`](super::RowBuilder::add_column_sums).
    pub(super) fn add_column_sums(&self, sums: &mut [f64], missing: &mut [u64]) -> Result<()> {
        // The totals so far may come from another rank.
        let totals = sums.get_mut(..self.width).zip(missing.get_mut(..self.width));
        let ((sums, missing), mut column) = (totals.ok_or_else(malformed_message)?, 0);
        for chunk in self.values.chunks() {
            let chunk = chunk?;
            let (row_end, rows) = chunk.split_at(chunk.len().min(self.width - column));
            add_column_sums(row_end, &mut sums[column..], &mut missing[column..]);
            add_column_sums(rows, sums, missing);
            column = (column + chunk.len()) % self.width.max(1);
        }
        Ok(())
    }

    /// Removes the next `rows`, which have this number of `nonzeros`, and appends their columns and values to `out`.
    pub(super) fn take_sparse(&mut self, rows: usize, nonzeros: usize, out: &mut SparseRows) -> Result<()> {
        let start = out.values.len();
        out.columns.resize(start + nonzeros, 0);
        out.values.resize(start + nonzeros, 0.0);
        let (columns, values) = (&mut out.columns[start..][..nonzeros], &mut out.values[start..][..nonzeros]);
        let (batch_rows, mut count) = (BATCH_VALUES.div_ceil(self.width.max(1)), 0);
        for first in (0..rows).step_by(batch_rows) {
            self.buffer.clear();
            self.values.take_into(batch_rows.min(rows - first) * self.width, &mut self.buffer)?;
            for row in self.buffer.chunks_exact(self.width) {
                // Zeros are unpredictable, so they are overwritten instead of skipped with a branch.
                for (value, column) in row.iter().zip(0..) {
                    if count >= nonzeros {
                        break;
                    }
                    (columns[count], values[count]) = (column, *value);
                    count += usize::from(value.to_bits() != 0);
                }
            }
        }
        Ok(())
    }
}
