//! Detection of features whose variation is lost when they are stored as `f32`, such as an hour of Unix
//! times.
//!
//! If the model allows it, such a column gets an *origin*: an offset that is subtracted from its values
//! before they are rounded.

use super::{ReadOptions, feature_remap};
use dunlin_error::{Error, Result};
use serde::{Deserialize, Serialize};

/// The rounding error, as a fraction of a column's range, above which the column gets an origin or a warning.
const WARNING_THRESHOLD: f64 = 1e-3;
/// The rounding error, as a fraction of a column's range, above which a column without an origin is rejected.
const ERROR_THRESHOLD: f64 = 1e-2;
/// The ratio of standard deviation to mean below which a column gets an origin even if it is stored exactly, because
/// products with weights would lose its variation. The objectives of linear models are then off by more than 0.005%.
const MIN_RELATIVE_DEVIATION: f64 = 1e-4;
/// The ratio of range to magnitude up to which a single-precision column is constant except for rounding noise.
const MAX_NOISE: f64 = 4.0 * f32::EPSILON as f64;
/// The ratio of range to magnitude from which rounding cannot matter.
const MAX_BAND_WIDTH: f64 = 1e-3;
/// The magnitude from which a band may have outliers. Mostly constant columns of small values, such as indicators, are
/// too common to be tracked.
const MIN_MAGNITUDE_WITH_OUTLIERS: f64 = 1e4;
/// The number of values that are not held against a band while rows are added, because the first may be outliers.
const GRACE_VALUES: u64 = 8;

/// A narrow range that holds most values of a column, if there is one. It is found by a Boyer-Moore majority vote, so that
/// outliers such as 0 for an unknown date do not hide it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Band {
    min: f64,
    max: f64,
    /// The largest rounding error of a value in the range.
    max_error: f64,
    /// The number of values in the range, minus the outliers.
    votes: u64,
}

impl Band {
    fn of(value: f64) -> Band {
        Band { min: value, max: value, max_error: (value - f64::from(value as f32)).abs(), votes: 1 }
    }

    #[inline]
    fn merge(self, other: Band) -> Band {
        let (min, max) = (self.min.min(other.min), self.max.max(other.max));
        if max - min < MAX_BAND_WIDTH * max.abs() {
            return Band {
                min,
                max,
                max_error: self.max_error.max(other.max_error),
                votes: self.votes + other.votes,
            };
        }
        let winner = if self.votes >= other.votes { self } else { other };
        Band { votes: self.votes.abs_diff(other.votes), ..winner }
    }

    /// Returns whether the band holds all of `count` values, or three quarters of them if it may have outliers.
    fn dominates(&self, count: u64) -> bool {
        self.votes >= if self.max.abs() < MIN_MAGNITUDE_WITH_OUTLIERS { count } else { count.div_ceil(2) }
    }

    fn relative_error(&self) -> f64 {
        let range = self.max - self.min;
        // A range below this limit is only arithmetic noise in a constant column.
        if range > f64::max(1e-6, 1e-15 * self.max.abs()) { self.max_error / range } else { 0.0 }
    }
}

/// A summary of some values of a column.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Column {
    index: u32,
    band: Band,
    count: u64,
    sum: f64,
    sum_of_squares: f64,
}

impl Column {
    #[inline]
    fn merge(&mut self, other: &Column) {
        self.band = self.band.merge(other.band);
        self.count += other.count;
        self.sum += other.sum;
        self.sum_of_squares += other.sum_of_squares;
    }

    fn has_outliers(&self) -> bool {
        self.band.votes < self.count
    }

    fn is_narrow(&self) -> bool {
        let relative_variance = self.count as f64 * self.sum_of_squares / self.sum.powi(2) - 1.0;
        let varies = self.has_outliers() || self.band.max - self.band.min >= MAX_NOISE * self.band.max.abs();
        varies && relative_variance < MIN_RELATIVE_DEVIATION.powi(2)
    }
}

/// A streaming check that tracks the columns whose values have so far been mostly in a [`Band`]. Any other column is
/// *cleared*, and no longer tracked. Most columns are cleared within ten rows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PrecisionCheck {
    /// The tracked columns, in ascending order.
    columns: Vec<Column>,
    /// The number of rows that [`PrecisionCheck::track_nonzeros`] has seen.
    #[serde(skip)]
    sparse_rows: u64,
}

impl PrecisionCheck {
    /// Starts checking the given columns. For sparse data, there are none until rows use them.
    pub(crate) fn new(columns: impl IntoIterator<Item = u32>) -> PrecisionCheck {
        let columns = columns.into_iter().map(|index| Column { index, ..Column::default() }).collect();
        PrecisionCheck { columns, sparse_rows: 0 }
    }

    /// Starts checking the `columns` of the next sparse row, as zeros in all earlier rows. After the first few rows, that
    /// many zeros would have cleared them.
    pub(crate) fn track_nonzeros(&mut self, columns: impl IntoIterator<Item = u32>) {
        let count = self.sparse_rows;
        if count > GRACE_VALUES {
            return;
        }
        // Zeros form no band, so they cancel each other's votes.
        let band = Band { votes: count % 2, ..Band::default() };
        self.columns.extend(columns.into_iter().map(|index| Column {
            index,
            band,
            count,
            ..Column::default()
        }));
        self.columns.sort_by_key(|column| column.index);
        self.columns.dedup_by_key(|column| column.index);
        self.sparse_rows += 1;
    }

    /// Adds a row, given as a function from column to value. NaN stands for a missing value.
    #[inline]
    pub(crate) fn add(&mut self, row: impl Fn(u32) -> f64) {
        self.columns.retain_mut(|column| {
            let value = row(column.index);
            if !(value as f32).is_finite() {
                return true;
            }
            column.merge(&Column {
                band: Band::of(value),
                count: 1,
                sum: value,
                sum_of_squares: value * value,
                ..*column
            });
            column.band.dominates(column.count.saturating_sub(GRACE_VALUES))
        });
        self.columns.shrink_to_fit();
    }

    /// Adds a row, given as (column, value) entries.
    pub(crate) fn add_sparse(&mut self, entries: &[(u32, f64)]) {
        self.track_nonzeros(entries.iter().map(|entry| entry.0));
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
                column.merge(&other.columns[index]);
                true
            });
            all
        };
        checks.into_iter().reduce(intersect).unwrap_or(PrecisionCheck::new([]))
    }

    fn affected(&self, options: &ReadOptions) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| column.band.dominates(column.count)).filter(|column| {
            column.band.relative_error() > WARNING_THRESHOLD
                || options.is_shift_invariant() && column.is_narrow()
        })
    }

    /// Moves the origin of each affected column to the minimum of its band, if the model allows it. Returns whether any
    /// origin moved.
    pub(crate) fn move_origins(&self, origins: &mut Vec<f64>, options: &ReadOptions) -> bool {
        let mut moved = false;
        for column in self
            .affected(options)
            .filter(|column| options.is_shift_invariant() && column.index < feature_remap::FIRST_REMAPPED_ID)
        {
            let index = column.index as usize;
            origins.resize(origins.len().max(index + 1), 0.0);
            origins[index] += column.band.min;
            moved = true;
        }
        moved
    }

    /// Returns a warning if rounding is noticeable. `name` gives the name of a column.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the data is read for a model and rounding destroys a whole column.
    pub(crate) fn finish(
        &self,
        source: &str,
        options: &ReadOptions,
        name: impl Fn(usize) -> String,
    ) -> Result<Option<String>> {
        let describe = |column: &Column| {
            let Band { min, max, max_error, .. } = column.band;
            let mostly = if column.has_outliers() { " mostly" } else { "" };
            let problem = match max_error as f32 {
                0.0 => "computing in single precision loses these differences".into(),
                error => format!("single precision changes its values by up to {error}"),
            };
            format!(
                "column {:?}{mostly} ranges from {min} to {max}, and {problem}; subtract {min} from it",
                name(column.index as usize)
            )
        };
        let message = self.affected(options).take(5).map(describe).collect::<Vec<_>>().join("; ");
        if options.kind.is_some()
            && self
                .affected(options)
                .any(|column| !column.has_outliers() && column.band.relative_error() > ERROR_THRESHOLD)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the origin of a column of 1,201 rows, after checking that it depends on neither splits nor sparsity.
    fn origin(value: impl Fn(u32) -> u32) -> Option<f64> {
        let values: Vec<f64> = (0..1201).map(|row| value(row).into()).collect();
        let [whole, split, sparse] =
            [(values.len(), false), (100, false), (77, true)].map(|(split_rows, is_sparse)| {
                let checks = values.chunks(split_rows).map(|values| {
                    let mut check = PrecisionCheck::new((!is_sparse).then_some(0));
                    values.iter().for_each(|value| match is_sparse {
                        true => check.add_sparse((*value != 0.0).then_some((0, *value)).as_slice()),
                        false => check.add(|_| *value),
                    });
                    check
                });
                let (mut origins, options) =
                    (Vec::new(), ReadOptions { from_origins: true, ..ReadOptions::default() });
                PrecisionCheck::merge(checks).move_origins(&mut origins, &options);
                origins.pop()
            });
        assert_eq!([whole; 2], [split, sparse]);
        whole
    }

    #[test]
    fn exact_values_get_an_origin_if_their_deviation_is_tiny() {
        assert_eq!(origin(|row| 202_401 + row % 12), Some(202_401.0));
        assert_eq!(origin(|row| if row == 7 { 202_001 } else { 202_401 + row % 12 }), Some(202_401.0));
        assert_eq!(origin(|row| 2023 + row % 2), None);
        assert_eq!(origin(|_| 202_401), None);
    }

    #[test]
    fn placeholders_do_not_hide_rounded_values() {
        for placeholder in [0, 1, 99_991_231] {
            let date = |row| if row % 25 < 2 { placeholder } else { 20_240_101 + row % 12 };
            assert_eq!(origin(date), Some(20_240_101.0), "{placeholder}");
        }
    }

    #[test]
    fn ordinary_columns_are_cleared_early() {
        let mut check = PrecisionCheck::new(0..4);
        for row in 0..30u32 {
            check.add(|column| [0, u32::from(row % 5 > 0), row, 1_000_000 * row][column as usize].into());
        }
        assert!(check.columns.is_empty(), "{check:?}");
    }
}
