//! Detection of features whose variation is lost when they are stored as `f32`, such as an hour of Unix
//! times.
//!
//! If the model allows it, such a column gets an *origin*: an offset that is subtracted from its values
//! before they are rounded.

use super::{ReadOptions, feature_remap};
use dunlin_error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The rounding error, as a fraction of a column's range, above which the column gets an origin or a warning.
const WARNING_THRESHOLD: f64 = 1e-3;
/// The rounding error, as a fraction of a column's range, above which a column without an origin is rejected.
const ERROR_THRESHOLD: f64 = 1e-2;
/// The ratio of range to magnitude at which a column gets an origin even if it is stored exactly, because products with
/// weights would lose its variation. A smaller range is rounding noise in a constant column.
const NARROW_RANGES: Range<f64> = 4.0 * f32::EPSILON as f64..3e-5;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Column {
    index: u32,
    min: f64,
    max: f64,
    max_error: f64,
}

impl Column {
    fn is_narrow(&self) -> bool {
        NARROW_RANGES.contains(&((self.max - self.min) / self.max.abs()))
    }

    fn relative_error(&self) -> f64 {
        let range = self.max - self.min;
        // A range below this limit is only arithmetic noise in a constant column.
        if range > f64::max(1e-6, 1e-15 * self.max.abs()) { self.max_error / range } else { 0.0 }
    }
}

/// A streaming check that tracks the columns whose range has so far been small compared with their magnitude.
/// A column is *cleared*, and no longer tracked, once its range is large enough that rounding cannot matter.
/// Most columns are cleared within a few rows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PrecisionCheck {
    columns: Vec<Column>,
}

impl PrecisionCheck {
    /// Starts checking the given columns. For sparse data, the columns of the first row suffice: any other
    /// column contains a zero, so its range is at least as large as its values.
    pub(crate) fn new(columns: impl IntoIterator<Item = u32>) -> PrecisionCheck {
        let column = |index| Column { index, min: f64::INFINITY, max: f64::NEG_INFINITY, max_error: 0.0 };
        PrecisionCheck { columns: columns.into_iter().map(column).collect() }
    }

    /// Adds a row, given as a function from column to value. NaN stands for a missing value.
    #[inline]
    pub(crate) fn add(&mut self, row: impl Fn(u32) -> f64) {
        self.columns.retain_mut(|column| {
            let value = row(column.index);
            if !(value as f32).is_finite() {
                return true;
            }
            (column.min, column.max) = (column.min.min(value), column.max.max(value));
            column.max_error = column.max_error.max((value - f64::from(value as f32)).abs());
            column.max - column.min < 1e-3 * value.abs()
        });
    }

    /// Adds the row at index `row`, given as (column, value) entries. Row 0 selects the columns to check.
    pub(crate) fn add_sparse(&mut self, row: usize, entries: &[(u32, f64)]) {
        if row == 0 {
            *self = PrecisionCheck::new(entries.iter().map(|entry| entry.0));
        }
        self.add(|column| {
            entries.binary_search_by_key(&column, |entry| entry.0).map_or(0.0, |index| entries[index].1)
        });
    }

    /// Combines the checks of several non-empty sets of rows. A column that any of them has cleared is cleared.
    pub(crate) fn merge(checks: impl IntoIterator<Item = PrecisionCheck>) -> PrecisionCheck {
        let intersect = |mut all: PrecisionCheck, other: PrecisionCheck| {
            all.columns.retain_mut(|column| {
                let Ok(index) = other.columns.binary_search_by_key(&column.index, |other| other.index) else {
                    return false;
                };
                let Column { min, max, max_error, .. } = other.columns[index];
                (column.min, column.max) = (column.min.min(min), column.max.max(max));
                column.max_error = column.max_error.max(max_error);
                true
            });
            all
        };
        checks.into_iter().reduce(intersect).unwrap_or(PrecisionCheck::new([]))
    }

    fn affected(&self, options: &ReadOptions) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| {
            column.relative_error() > WARNING_THRESHOLD || options.is_shift_invariant() && column.is_narrow()
        })
    }

    /// Moves the origin of each affected column to its minimum, if the model allows it. Returns whether any origin moved.
    pub(crate) fn move_origins(&self, origins: &mut Vec<f64>, options: &ReadOptions) -> bool {
        let mut moved = false;
        for column in self
            .affected(options)
            .filter(|column| options.is_shift_invariant() && column.index < feature_remap::FIRST_REMAPPED_ID)
        {
            let index = column.index as usize;
            origins.resize(origins.len().max(index + 1), 0.0);
            origins[index] += column.min;
            moved = true;
        }
        moved
    }

    /// Returns a warning if rounding is noticeable. `name` gives the name of a column.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the data is read for a model and rounding destroys a column.
    pub(crate) fn finish(
        &self,
        source: &str,
        options: &ReadOptions,
        name: impl Fn(usize) -> String,
    ) -> Result<Option<String>> {
        let describe = |Column { index, min, max, max_error }: &Column| {
            let problem = match *max_error as f32 {
                0.0 => "computing in single precision loses these differences".into(),
                error => format!("single precision changes its values by up to {error}"),
            };
            format!(
                "column {:?} ranges from {min} to {max}, and {problem}; subtract {min} from it",
                name(*index as usize)
            )
        };
        let message = self.affected(options).take(5).map(describe).collect::<Vec<_>>().join("; ");
        if options.kind.is_some()
            && self.affected(options).any(|column| column.relative_error() > ERROR_THRESHOLD)
        {
            return Err(Error::Data(format!("{source}: {message}")));
        }
        Ok((!message.is_empty()).then_some(message))
    }
}

/// The non-zero origins of sparse rows, by ascending column.
pub(crate) struct SparseOrigins(Vec<(u32, f64)>);

impl SparseOrigins {
    pub(crate) fn new(origins: &[f64], columns: usize) -> SparseOrigins {
        SparseOrigins(
            (0..).zip(origins.iter().copied()).take(columns).filter(|(_, origin)| *origin != 0.0).collect(),
        )
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Subtracts the origins from a row of (column, value) entries, including from its implicit zeros.
    pub(crate) fn subtract(&self, row: &mut Vec<(u32, f64)>) {
        for (column, origin) in &self.0 {
            match row.binary_search_by_key(column, |entry| entry.0) {
                Ok(index) => row[index].1 -= origin,
                Err(index) => row.insert(index, (*column, -origin)),
            }
        }
    }
}
