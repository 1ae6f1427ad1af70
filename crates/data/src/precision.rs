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
/// The number of values after which a band that may have outliers is final. Whether a column gets an origin then depends on
/// the first rows and on the total, but not on where the splits start.
const SETTLING_VALUES: u64 = 200;

/// A narrow range that holds most values of a column, if there is one. It is found by a Boyer-Moore majority vote, so that
/// outliers such as 0 for an unknown date do not hide it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Band {
    min: f64,
    max: f64,
    /// The largest rounding error of a value in the range.
    max_error: f64,
    /// The number of values in the range, minus the outliers.
    votes: i64,
}

impl Band {
    fn of(value: f64) -> Band {
        Band { min: value, max: value, max_error: (value - f64::from(value as f32)).abs(), votes: 1 }
    }

    /// Returns the band that holds both, unless it would be too wide.
    #[inline]
    fn union(self, other: Band) -> Option<Band> {
        let (min, max) = (self.min.min(other.min), self.max.max(other.max));
        let (max_error, votes) = (self.max_error.max(other.max_error), self.votes + other.votes);
        (max - min < MAX_BAND_WIDTH * max.abs()).then_some(Band { min, max, max_error, votes })
    }

    fn may_have_outliers(&self) -> bool {
        self.max.abs() >= MIN_MAGNITUDE_WITH_OUTLIERS
    }

    /// Returns whether the band holds all of `count` values, or three quarters of them if it may have outliers.
    fn dominates(&self, count: u64) -> bool {
        self.votes >= if self.may_have_outliers() { count.div_ceil(2) } else { count } as i64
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
    /// Whether the band is final, so that the column is never cleared.
    is_settled: bool,
}

impl Column {
    #[inline]
    fn merge(&mut self, other: &Column) {
        let (own, theirs) = (self.band, other.band);
        self.band = own.union(theirs).unwrap_or_else(|| match self.is_settled {
            true => Band { votes: own.votes - other.count as i64, ..own },
            false if own.votes >= theirs.votes => Band { votes: own.votes - theirs.votes, ..own },
            false => Band { votes: theirs.votes - own.votes, ..theirs },
        });
        self.count += other.count;
        self.sum += other.sum;
        self.sum_of_squares += other.sum_of_squares;
    }

    fn has_outliers(&self) -> bool {
        self.band.votes < self.count as i64
    }

    /// Returns whether this summary of the first values may need an origin, but the `later` summary cannot tell how many of
    /// its values are in the band.
    fn needs_recount(&self, later: Option<&Column>) -> bool {
        let Band { min, max, .. } = self.band;
        let is_counted = |later: &Column| self.band.union(later.band).is_some() || !later.has_outliers();
        // In grouped data, a column starts with a constant that soon gives way to others.
        let is_candidate =
            max - min < MAX_BAND_WIDTH / 2.0 * max.abs() && (min < max || self.band.dominates(self.count));
        self.is_settled && is_candidate && !later.is_some_and(is_counted)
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

    /// Returns the bands of the first `checks` with values if the splits must be checked again, [starting](PrecisionCheck::with_bands)
    /// from them. That is the case if a split has started with placeholders.
    pub(crate) fn bands_to_recount(checks: &[PrecisionCheck]) -> Option<PrecisionCheck> {
        let to_recount = |index: u32| {
            let mut summaries = checks.iter().map(|check| check.find(index));
            let first = summaries.find(|column| column.is_none_or(|column| column.count > 0))??;
            let band = Band { votes: 0, ..first.band };
            summaries.any(|later| first.needs_recount(later)).then(|| Column {
                index,
                band,
                is_settled: true,
                ..Column::default()
            })
        };
        let emptied = checks.first()?.columns.iter().filter_map(|column| to_recount(column.index));
        Some(PrecisionCheck { columns: emptied.collect(), sparse_rows: 0 })
            .filter(|bands| !bands.columns.is_empty())
    }

    /// Gives the columns of a new check the result of [`PrecisionCheck::bands_to_recount`].
    pub(crate) fn with_bands(mut self, bands: Option<&PrecisionCheck>) -> PrecisionCheck {
        self.columns.splice(..0, bands.into_iter().flat_map(|bands| bands.columns.clone()));
        self.sort_columns();
        self
    }

    /// Sorts the columns, and keeps the first of those with the same index.
    fn sort_columns(&mut self) {
        self.columns.sort_by_key(|column| column.index);
        self.columns.dedup_by_key(|column| column.index);
    }

    fn find(&self, index: u32) -> Option<&Column> {
        self.columns
            .binary_search_by_key(&index, |column| column.index)
            .ok()
            .map(|position| &self.columns[position])
    }

    /// Starts checking the `columns` of the next sparse row, as zeros in all earlier rows. After the first few rows, that
    /// many zeros would have cleared them.
    pub(crate) fn track_nonzeros(&mut self, columns: impl IntoIterator<Item = u32>) {
        let count = self.sparse_rows;
        if count > GRACE_VALUES {
            return;
        }
        // Zeros form no band, so they cancel each other's votes.
        let band = Band { votes: count as i64 % 2, ..Band::default() };
        self.columns.extend(columns.into_iter().map(|index| Column {
            index,
            band,
            count,
            ..Column::default()
        }));
        self.sort_columns();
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
            let is_kept =
                column.is_settled || column.band.dominates(column.count.saturating_sub(GRACE_VALUES));
            column.is_settled |= column.count == SETTLING_VALUES && column.band.may_have_outliers();
            is_kept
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
            all.columns
                .retain_mut(|column| other.find(column.index).map(|other| column.merge(other)).is_some());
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
        origin_in_splits([100, 77], value)
    }

    fn origin_in_splits([dense_rows, sparse_rows]: [usize; 2], value: impl Fn(u32) -> u32) -> Option<f64> {
        let values: Vec<f64> = (0..1201).map(|row| value(row).into()).collect();
        let [whole, split, sparse] = [(values.len(), false), (dense_rows, false), (sparse_rows, true)].map(
            |(split_rows, is_sparse)| {
                let check_split = |values: &[f64], bands: Option<&PrecisionCheck>| {
                    let mut check = PrecisionCheck::new((!is_sparse).then_some(0)).with_bands(bands);
                    values.iter().for_each(|value| match is_sparse {
                        true => check.add_sparse((*value != 0.0).then_some((0, *value)).as_slice()),
                        false => check.add(|_| *value),
                    });
                    check
                };
                let mut checks: Vec<_> =
                    values.chunks(split_rows).map(|values| check_split(values, None)).collect();
                if let Some(bands) = PrecisionCheck::bands_to_recount(&checks) {
                    checks =
                        values.chunks(split_rows).map(|values| check_split(values, Some(&bands))).collect();
                }
                let (mut origins, options) =
                    (Vec::new(), ReadOptions { from_origins: true, ..ReadOptions::default() });
                PrecisionCheck::merge(checks).move_origins(&mut origins, &options);
                origins.pop()
            },
        );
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
    fn a_split_may_start_with_placeholders() {
        for placeholder in [0, 99_991_231] {
            for (placeholders, expected) in [(12, Some(20_240_101.0)), (290, Some(20_240_101.0)), (320, None)]
            {
                let date = |row| {
                    if (600..600 + placeholders).contains(&row) { placeholder } else { 20_240_101 + row % 12 }
                };
                assert_eq!(
                    origin_in_splits([300, 200], date),
                    expected,
                    "{placeholders} times {placeholder}"
                );
            }
        }
    }

    #[test]
    fn splits_are_counted_again_only_for_a_column_that_may_need_an_origin() {
        let needs_recount = |value: fn(u32) -> f64| {
            let checks = [0, 1000, 2000].map(|start| {
                let mut check = PrecisionCheck::new([0]);
                (start..start + 1000).for_each(|row| check.add(|_| value(row)));
                check
            });
            PrecisionCheck::bands_to_recount(&checks).is_some()
        };
        assert!(!needs_recount(|row| f64::from(10_000 * (1 + row / 300))));
        assert!(needs_recount(|row| match row {
            ..1000 => f64::NAN,
            2000..2040 => 0.0,
            _ => f64::from(20_240_101 + row % 12),
        }));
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
