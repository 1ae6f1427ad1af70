//! The numeric features of a table's first rows, stored with their zeros and without column indices. The prefix ends
//! once sparse storage would be smaller, which for most tables is never.

use crate::partition::ChunkQueue;
use crate::{Scratch, SparseRows};
use dunlin_error::Result;

/// The number by which the zeros may exceed the nonzeros, so that a few sparse rows do not end the prefix.
const MAX_EXCESS_ZEROS: usize = 1 << 14;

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
        let mut column = 0;
        for chunk in self.values.chunks() {
            let chunk = chunk?;
            let mut rest = &chunk[..];
            while !rest.is_empty() {
                let values;
                (values, rest) = rest.split_at(rest.len().min(self.width - column));
                let totals = sums.iter_mut().zip(&mut *missing).skip(column);
                for ((sum, missing), value) in totals.zip(values) {
                    *sum += f64::from(if value.is_nan() { 0.0 } else { *value });
                    *missing += u64::from(value.is_nan());
                }
                column = if column + values.len() == self.width { 0 } else { column + values.len() };
            }
        }
        Ok(())
    }

    /// Removes the next row, which has this number of `nonzeros`, and appends their columns and values to `out`.
    pub(super) fn take_sparse_row(&mut self, nonzeros: usize, out: &mut SparseRows) -> Result<()> {
        self.buffer.clear();
        self.values.take_into(self.width, &mut self.buffer)?;
        let start = out.values.len();
        out.columns.resize(start + nonzeros, 0);
        out.values.resize(start + nonzeros, 0.0);
        let (columns, values, mut count) = (&mut out.columns[start..], &mut out.values[start..], 0);
        // Zeros are unpredictable, so they are overwritten instead of skipped with a branch.
        for (column, value) in self.buffer.iter().enumerate() {
            if count == nonzeros {
                break;
            }
            (columns[count], values[count]) = (column as u32, *value);
            count += usize::from(*value != 0.0);
        }
        Ok(())
    }
}
