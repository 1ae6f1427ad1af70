//! Data from arrays in memory, checked as those of files are.
//!
//! [`ReadOptions`] mean here what they mean for files: how many blocks, how rows are laid out, whether labels are targets, and what the
//! model refuses. Rows and columns are numbered from 0 in messages.

mod dense;
mod marks;
mod pages;
mod sparse;
#[cfg(test)]
mod tests;
mod triples;

pub use marks::{Labels, Weighted};
pub use sparse::Csr;

use super::cut::cut_rows;
use super::{Block, Contents, Data, Kind, Layout, Names, ReadOptions, Shape};
use crate::{Error, Result};
use marks::Marks;
use std::ops::Range;

/// What is known of rows before they are cut.
struct Rows<'a> {
    marks: Marks,
    count: usize,
    columns: usize,
    /// Stored entries of each row, if it were sparse; fewer where the first ones are too many for that.
    lengths: Vec<u32>,
    names: Names,
    options: &'a ReadOptions,
    like: Option<&'a Data>,
}

impl Rows<'_> {
    /// Cuts the rows into blocks; `make` gives the values of some of them, dense or with so many entries, and `place` row and column of
    /// one of these.
    fn cut(
        self,
        make: impl Fn(Range<usize>, Option<usize>) -> Contents,
        place: impl Fn(&Contents, usize) -> (usize, usize),
    ) -> Result<Data> {
        let (rows, columns, options) = (self.count, self.columns, self.options);
        let entries: u64 = self.lengths.iter().map(|length| u64::from(*length)).sum();
        let dense = self.is_dense(entries);
        let weight = |row: usize| if dense { columns as u64 } else { u64::from(self.lengths[row]) };
        let (mut blocks, mut squares) = (Vec::new(), 0.0);
        for (range, id) in cut_rows(rows, weight, options.blocks).into_iter().zip(0..) {
            let entries = || self.lengths[range.clone()].iter().map(|length| *length as usize).sum();
            let mut contents = make(range.clone(), (!dense).then(entries));
            let values = values(&contents);
            let sum = sum_of_squares(values);
            let wrong = |value: &f32| !value.is_finite() || (options.non_negative && *value < 0.0);
            if (!sum.is_finite() || options.non_negative)
                && let Some(at) = values.iter().position(wrong)
            {
                let (row, column) = place(&contents, at);
                return Err(refuse(self.marks.place(range.start + row), column, values[at]));
            }
            squares += sum;
            self.marks.put(&mut contents, range.clone());
            blocks.push(Block { id, first_row: range.start, end_row: range.end, contents });
        }
        let like = self.like.map(|like| (like.shape.clone(), like.names.clone()));
        let (shape, names) = like.unwrap_or_else(|| {
            let shape = Shape {
                kind: Kind::Labelled,
                rows,
                columns,
                entries: if dense { rows * columns } else { entries as usize },
                samples: rows,
                mean_target: self.marks.range.mean,
                min_target: self.marks.range.min,
                max_target: self.marks.range.max,
                mean_square: squares / rows as f64,
                total_weight: self.marks.total_weight(),
                classes: self.marks.labels,
            };
            let mut names = self.names;
            names.set_target_origin(columns, self.marks.target_origin);
            (shape, names)
        });
        Ok(Data { shape, names, blocks })
    }

    /// As for files: rows that are mostly zeros are sparse, and test rows are laid out as the training rows.
    fn is_dense(&self, entries: u64) -> bool {
        let (entries, cells) = (entries as f64, self.count as f64 * self.columns as f64);
        match (self.like.and_then(|like| like.blocks.first()), self.options.layout) {
            (Some(block), _) => block.contents.is_dense() && cells <= 16.0 * entries + 1e7,
            (None, Layout::Auto) => entries >= 0.4 * cells,
            (None, Layout::Sparse) => false,
            (None, Layout::Dense) => true,
        }
    }
}

fn values(contents: &Contents) -> &[f32] {
    match contents {
        Contents::Dense(rows) => &rows.values,
        Contents::Sparse(rows) => &rows.values,
        _ => &[],
    }
}

/// In eight running sums, which do not wait for each other; finite if all values are.
fn sum_of_squares(values: &[f32]) -> f64 {
    let (mut sums, chunks) = ([0.0f64; 8], values.chunks_exact(8));
    let rest: f64 = chunks.remainder().iter().map(|value| f64::from(*value) * f64::from(*value)).sum();
    for values in chunks {
        sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += f64::from(*value) * f64::from(*value));
    }
    sums.iter().sum::<f64>() + rest
}

fn refuse(row: usize, column: usize, value: f32) -> Error {
    let wanted = match value.is_finite() {
        true => "this model takes 0 and more",
        false => "finite numbers that single precision can hold are wanted",
    };
    Error::Data(format!("row {row}, column {column}: value {value}; {wanted}"))
}

/// # Errors
/// [`Error::Data`] for rows that a model cannot have, or that are not `like` those it was trained on.
fn check_sizes(rows: usize, columns: usize, like: Option<&Data>) -> Result<()> {
    if rows == 0 || columns == 0 {
        return Err(Error::Data(format!(
            "{rows} rows of {columns} columns; there must be one of each at least"
        )));
    }
    if rows > u32::MAX as usize || columns > i32::MAX as usize {
        return Err(Error::Data(format!(
            "{rows} rows of {columns} columns; there may be up to {} rows and {} columns",
            u32::MAX,
            i32::MAX
        )));
    }
    match like.map(|like| like.shape.columns).filter(|known| *known != columns) {
        None => Ok(()),
        Some(known) => Err(Error::Data(format!("{columns} columns; the training data have {known}"))),
    }
}
