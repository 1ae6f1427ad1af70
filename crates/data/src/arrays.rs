//! Datasets built from in-memory arrays, with the same validation as files.
//!
//! [`ReadOptions`] have the same meaning as for files: they set the number of blocks, the row layout, whether
//! labels are targets, and which values the model rejects. Error messages use zero-based row and column
//! indices.

mod dense;
mod labels;
mod ratings;
mod sparse;
#[cfg(test)]
mod tests;

pub use labels::{Labels, WeightedLabels};
pub use sparse::Csr;

use super::partition::partition_rows;
use super::{Block, Contents, Data, Kind, Names, ReadOptions, Shape};
use dunlin_error::{Error, Result};
use labels::RowLabels;
use std::ops::Range;

/// The metadata of the rows before they are partitioned into blocks.
struct RowsMetadata<'a> {
    row_labels: RowLabels,
    count: usize,
    columns: usize,
    /// The number of entries that each row has in the sparse layout. The list stops early once the dense
    /// layout is certain.
    lengths: Vec<u32>,
    names: Names,
    options: &'a ReadOptions,
    training_data: Option<&'a Data>,
}

impl RowsMetadata<'_> {
    /// Returns whether the rows use the dense layout if they have `entries` non-zeros.
    fn is_dense(&self, entries: u64) -> bool {
        self.options.layout.is_dense((self.count, self.columns), entries, self.training_data)
    }

    /// Partitions the rows into blocks. `build_contents(rows, entries)` builds the contents for a range of
    /// rows: dense if `entries` is `None`, and otherwise sparse with that number of entries. `locate` returns
    /// the row and column of a stored value.
    fn into_data(
        self,
        build_contents: impl Fn(Range<usize>, Option<usize>) -> Contents,
        locate: impl Fn(&Contents, usize) -> (usize, usize),
    ) -> Result<Data> {
        let (rows, columns, options) = (self.count, self.columns, self.options);
        let entries: u64 = self.lengths.iter().map(|length| u64::from(*length)).sum();
        let dense = self.is_dense(entries);
        let weight = |row: usize| if dense { columns as u64 } else { u64::from(self.lengths[row]) };
        let (mut blocks, mut squares) = (Vec::new(), 0.0);
        for (range, id) in partition_rows(rows, weight, options.blocks).into_iter().zip(0..) {
            let entries = || self.lengths[range.clone()].iter().map(|length| *length as usize).sum();
            let mut contents = build_contents(range.clone(), (!dense).then(entries));
            let values = values(&contents);
            let sum = sum_of_squares(values);
            let is_invalid = |value: &f32| !value.is_finite() || (options.non_negative && *value < 0.0);
            if (!sum.is_finite() || options.non_negative)
                && let Some(index) = values.iter().position(is_invalid)
            {
                let (row, column) = locate(&contents, index);
                return Err(invalid_value(
                    self.row_labels.original_row(range.start + row),
                    column,
                    values[index],
                ));
            }
            squares += sum;
            self.row_labels.copy_to(&mut contents, range.clone());
            blocks.push(Block { id, first_row: range.start, end_row: range.end, contents });
        }
        let training_data = self.training_data.map(|data| (data.shape.clone(), data.names.clone()));
        let (shape, names) = training_data.unwrap_or_else(|| {
            let shape = Shape {
                kind: Kind::Labelled,
                rows,
                columns,
                entries: if dense { rows * columns } else { entries as usize },
                samples: rows,
                mean_target: self.row_labels.target_stats.mean(),
                min_target: self.row_labels.target_stats.range().0,
                max_target: self.row_labels.target_stats.range().1,
                mean_square: squares / rows as f64,
                total_weight: self.row_labels.total_weight(),
                classes: self.row_labels.labels,
            };
            let mut names = self.names;
            names.set_target_origin(columns, self.row_labels.target_origin);
            (shape, names)
        });
        Ok(Data { shape, names, blocks })
    }
}

fn values(contents: &Contents) -> &[f32] {
    match contents {
        Contents::Dense(rows) => &rows.values,
        Contents::Sparse(rows) => &rows.values,
        _ => &[],
    }
}

/// Returns the sum of squares, which is finite if all values are. Eight independent accumulators allow
/// vectorization.
fn sum_of_squares(values: &[f32]) -> f64 {
    let (mut sums, (chunks, rest)) = ([0.0f64; 8], values.as_chunks::<8>());
    let rest: f64 = rest.iter().map(|value| f64::from(*value) * f64::from(*value)).sum();
    for values in chunks {
        sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += f64::from(*value) * f64::from(*value));
    }
    sums.iter().sum::<f64>() + rest
}

fn invalid_value(row: usize, column: usize, value: f32) -> Error {
    let reason = match value.is_finite() {
        true => "this model requires non-negative values",
        false => "expected a finite number within the range of single precision",
    };
    Error::Data(format!("row {row}, column {column}: value {value}; {reason}"))
}

/// Validates the dimensions of an array.
///
/// # Errors
/// Returns [`Error::Data`] if it is empty, is too large, or has a different number of columns than
/// `training_data`.
fn check_sizes(rows: usize, columns: usize, training_data: Option<&Data>) -> Result<()> {
    if rows == 0 || columns == 0 {
        return Err(Error::Data(format!(
            "the array has {rows} rows of {columns} columns; at least one row and one column are required"
        )));
    }
    if rows > u32::MAX as usize || columns > i32::MAX as usize {
        return Err(Error::Data(format!(
            "the array has {rows} rows of {columns} columns; the maximum is {} rows and {} columns",
            u32::MAX,
            i32::MAX
        )));
    }
    match training_data.map(|data| data.shape.columns).filter(|expected| *expected != columns) {
        None => Ok(()),
        Some(expected) => Err(Error::Data(format!("{columns} columns; the training data have {expected}"))),
    }
}
