//! Detection of features whose variation is lost when they are stored as `f32`, such as an hour of Unix
//! times.
//!
//! If the model allows it, such a column gets an *origin*: an offset that is subtracted from its values
//! before they are rounded. There is a warning instead if an origin cannot help: if it would spoil many other values of
//! the column, or if the values are 64-bit integers that even an `f64` rounds. Another warning reports placeholders that dwarf the
//! variation that an origin has preserved.
//!
//! The result does not depend on how the rows are ordered or split.

use super::collective::Group;
use super::{ReadOptions, feature_remap};
use dunlin_error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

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
/// The number of leading columns whose bands may have outliers.
const MAX_COLUMNS: usize = 1 << 14;
/// The number of leading columns with large values that get a histogram. It bounds the memory for wide data.
const MAX_HISTOGRAMS: usize = 256;
/// The number of bins beyond which a column is too varied to be tracked. For Unix times, they cover 17 years.
const MAX_BINS: usize = 512;
/// The number of values from which a band among many small ones is unlikely to be a coincidence.
const MIN_MINOR_BAND_VALUES: u64 = 8;
/// The range below which such a band is taken for codes, such as 99999997 to 99999999 for missing answers.
const MAX_CODE_RANGE: f64 = 10.0;
/// The magnitudes of the 64-bit integers that double precision may round, such as Unix times in nanoseconds.
const WIDE_INTEGERS: Range<f64> = (1u64 << f64::MANTISSA_DIGITS) as f64..u64::MAX as f64;

/// The fraction of an origin within which values are near it. The largest 32-bit integer is not near current Unix times.
const MAX_NEAR_DISTANCE: f64 = 1.0 / 16.0;
/// The number of distinct values far from an origin up to which they are taken for placeholders.
const MAX_PLACEHOLDERS: usize = 4;
/// The ratio of standard deviation to the distance of the placeholders below which they dwarf a column's variation.
/// Cross-validated `lasso` misses it from about a third of this.
const MIN_DEVIATION_PER_DISTANCE: f64 = 1e-3;
/// The share of the values near an origin that must differ from it. A column with fewer is mostly constant.
const MIN_VARIED_SHARE: f64 = 0.1;

/// The ratio of maximum to minimum below which two columns may be times. Amounts vary more.
const MAX_PAIR_RATIO: f64 = 1.5;

/// A summary of some values of a column.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Summary {
    count: u64,
    min: f64,
    max: f64,
    /// The largest rounding error of a value.
    max_error: f64,
    /// One of the values. The sums are those of the differences from it, which avoids cancellation in the variance.
    pivot: f64,
    sum: f64,
    sum_of_squares: f64,
}

impl Summary {
    const EMPTY: Summary = Summary { min: f64::INFINITY, max: f64::NEG_INFINITY, ..Summary::zeros(0) };

    const fn zeros(count: u64) -> Summary {
        Summary { count, min: 0.0, max: 0.0, max_error: 0.0, pivot: 0.0, sum: 0.0, sum_of_squares: 0.0 }
    }

    fn of(value: f64) -> Summary {
        let max_error = (value - f64::from(value as f32)).abs();
        Summary { min: value, max: value, max_error, pivot: value, ..Summary::zeros(1) }
    }

    #[inline(always)]
    fn union(self, other: Summary) -> Summary {
        if self.count == 0 || other.count == 0 {
            return if self.count == 0 { other } else { self };
        }
        // These are faster than the methods of `f64`, which handle NaN.
        let (min, max) = (|a: f64, b| if a < b { a } else { b }, |a: f64, b| if a > b { a } else { b });
        let shift = other.pivot - self.pivot;
        let sum = other.sum + other.count as f64 * shift;
        Summary {
            count: self.count + other.count,
            min: min(self.min, other.min),
            max: max(self.max, other.max),
            max_error: max(self.max_error, other.max_error),
            pivot: self.pivot,
            sum: self.sum + sum,
            sum_of_squares: self.sum_of_squares + other.sum_of_squares + shift * (sum + other.sum),
        }
    }

    /// Returns whether the values form a *band*: a range so narrow that rounding may matter.
    fn is_band(&self) -> bool {
        self.max - self.min < MAX_BAND_WIDTH * self.max.abs()
    }

    /// Returns the [`Histogram`] bin of the minimum. Ten bits of the mantissa make a bin slightly narrower than a band.
    fn bin(&self) -> u64 {
        self.min.to_bits() >> (f64::MANTISSA_DIGITS - 11)
    }

    fn variance(&self) -> f64 {
        let offset = self.sum / self.count as f64;
        self.sum_of_squares / self.count as f64 - offset * offset
    }

    fn has_tiny_deviation(&self) -> bool {
        let Summary { count, min, max, pivot, sum, .. } = *self;
        let mean = pivot + sum / count as f64;
        max - min >= MAX_NOISE * max.abs() && self.variance() < (MIN_RELATIVE_DEVIATION * mean).powi(2)
    }

    /// Returns whether the range is more than the arithmetic noise in a constant column.
    fn varies(&self) -> bool {
        self.max - self.min > f64::max(1e-6, 1e-15 * self.max.abs())
    }

    fn relative_error(&self) -> f64 {
        if self.varies() { self.max_error / (self.max - self.min) } else { 0.0 }
    }

    /// Returns the summary of the values before `origin` was subtracted.
    fn unshifted(self, origin: f64) -> Summary {
        Summary { min: self.min + origin, max: self.max + origin, pivot: self.pivot + origin, ..self }
    }

    /// Returns the most by which the conversion to double precision has changed the values, if they were 64-bit integers.
    fn integer_error(&self) -> f64 {
        let magnitude = self.min.abs().max(self.max.abs());
        if is_wide_integer(magnitude) { (magnitude.next_up() - magnitude) / 2.0 } else { 0.0 }
    }
}

/// Returns whether several 64-bit integers may round to `value`.
#[inline(always)]
pub(crate) fn is_wide_integer(value: f64) -> bool {
    WIDE_INTEGERS.contains(&value.abs())
}

/// Returns a warning if double precision may have changed 64-bit integers from `min` to `max` noticeably. `subject` starts it.
pub(crate) fn rounded_integers_warning(subject: &str, min: f64, max: f64) -> Option<String> {
    let error = Summary { min, max, ..Summary::EMPTY }.integer_error();
    (error > WARNING_THRESHOLD * (max - min)).then(|| {
        format!(
            "{subject} has values from {min:.0} to {max:.0} in double precision, which changes integers of this size by up to \
             {error}; if such differences matter, subtract {min:.0} from it in integer arithmetic"
        )
    })
}

/// Returns the band of adjacent `bins` that has the most values.
fn fullest_band(bins: &[Summary]) -> Option<Summary> {
    let bands = (0..bins.len()).flat_map(|first| {
        bins[first..].iter().scan(Summary::EMPTY, |band, bin| {
            *band = band.union(*bin);
            band.is_band().then_some(*band)
        })
    });
    bands.max_by_key(|band| band.count)
}

/// A histogram of the large values of a column. It finds a band despite outliers, such as 0 for an unknown date.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Histogram {
    /// The non-empty bins in order, or none after an overflow.
    bins: Vec<Summary>,
    has_overflowed: bool,
    missing_count: u64,
}

impl Histogram {
    fn is_used(&self) -> bool {
        self.has_overflowed || !self.bins.is_empty()
    }

    #[inline(always)]
    fn add(&mut self, values: Summary) {
        // Bins are usually adjacent, so the middle one shows where to look.
        let middle = self.bins.len() / 2;
        let distance = values.bin().wrapping_sub(self.bins.get(middle).map_or(0, Summary::bin));
        match self.bins.get_mut(middle.wrapping_add(distance as usize)) {
            Some(bin) if bin.bin() == values.bin() => *bin = bin.union(values),
            _ => self.search_and_add(values),
        }
    }

    fn search_and_add(&mut self, values: Summary) {
        if self.has_overflowed {
            return;
        }
        match self.bins.binary_search_by_key(&values.bin(), Summary::bin) {
            Ok(position) => self.bins[position] = self.bins[position].union(values),
            Err(position) if self.bins.len() < MAX_BINS => self.bins.insert(position, values),
            Err(_) => (self.bins, self.has_overflowed) = (Vec::new(), true),
        }
    }

    fn merge(&mut self, other: Histogram) {
        if other.has_overflowed {
            *self = other;
            return;
        }
        other.bins.into_iter().for_each(|bin| self.add(bin));
        self.missing_count += other.missing_count;
    }

    fn large_values(&self) -> Option<Summary> {
        self.bins.iter().copied().reduce(Summary::union)
    }

    /// Returns the column if adjacent bins form a band with three quarters of its values.
    fn column(&self, index: u32, rows: u64) -> Option<Column> {
        let band = fullest_band(&self.bins)?;
        let large = self.large_values()?;
        // Small values were not recorded, and zeros stand in for them.
        let all = large.union(Summary::zeros(rows.saturating_sub(self.missing_count + large.count)));
        (4 * band.count >= 3 * all.count).then_some(Column { index, band, all })
    }

    /// Returns the band with three quarters of the values that cannot be placeholders, however many those are. Small values
    /// may be placeholders, and so may frequent large ones.
    fn band_among_placeholders(&self) -> Option<Summary> {
        let is_placeholder =
            |bin: &Summary| self.bins.len() > 1 && bin.min == bin.max && bin.count >= MIN_MINOR_BAND_VALUES;
        let bins: Vec<Summary> = self.bins.iter().copied().filter(|bin| !is_placeholder(bin)).collect();
        let count: u64 = bins.iter().map(|bin| bin.count).sum();
        fullest_band(&bins).filter(|band| band.count >= MIN_MINOR_BAND_VALUES && 4 * band.count >= 3 * count)
    }
}

/// The histograms of the first columns that have large values.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Histograms {
    /// One per column, up to the last one with a large or missing value.
    columns: Vec<Histogram>,
    used_count: usize,
    /// The index from which columns are ignored.
    end: usize,
}

impl Default for Histograms {
    fn default() -> Histograms {
        Histograms { columns: Vec::new(), used_count: 0, end: MAX_COLUMNS }
    }
}

impl Histograms {
    #[inline(always)]
    fn add(&mut self, column: usize, value: f64) {
        match (value as f32).is_finite() {
            true => self.update(
                column,
                #[inline(always)]
                |histogram| histogram.add(Summary::of(value)),
            ),
            false => self.update(column, |histogram| histogram.missing_count += 1),
        }
    }

    #[inline(always)]
    fn update(&mut self, column: usize, update: impl FnOnce(&mut Histogram)) {
        if column >= self.end || self.columns.get(column).is_some_and(|histogram| histogram.has_overflowed) {
            return;
        }
        if column >= self.columns.len() {
            self.columns.resize_with(column + 1, Histogram::default);
        }
        let histogram = &mut self.columns[column];
        let was_used = histogram.is_used();
        update(histogram);
        self.used_count += usize::from(!was_used && histogram.is_used());
        if self.used_count > MAX_HISTOGRAMS {
            self.truncate(self.columns.iter().rposition(Histogram::is_used).unwrap_or(0));
        }
    }

    fn truncate(&mut self, end: usize) {
        self.end = self.end.min(end);
        self.used_count -= self.columns.iter().skip(end).filter(|histogram| histogram.is_used()).count();
        self.columns.truncate(end);
    }

    fn merge(&mut self, other: Histograms) {
        self.truncate(other.end);
        for (column, theirs) in other.columns.into_iter().enumerate() {
            self.update(column, |histogram| histogram.merge(theirs));
        }
    }
}

/// A column that has all or most of its values in a band.
struct Column {
    index: u32,
    band: Summary,
    all: Summary,
}

impl Column {
    fn has_outliers(&self) -> bool {
        self.band.count < self.all.count
    }
}

/// The values of a column that has an origin, relative to that origin.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct ShiftedColumn {
    index: u32,
    origin: f64,
    /// The values near the origin.
    near: Summary,
    /// The number of those that differ from the origin.
    varied_count: u64,
    /// The other distinct values, up to one more than [`MAX_PLACEHOLDERS`].
    far: Vec<f64>,
}

impl ShiftedColumn {
    fn new((index, origin): (u32, f64)) -> ShiftedColumn {
        ShiftedColumn { index, origin, near: Summary::EMPTY, varied_count: 0, far: Vec::new() }
    }

    #[inline]
    fn add(&mut self, value: f64) {
        if value.abs() < MAX_NEAR_DISTANCE * self.origin.abs() {
            self.near = self.near.union(Summary::of(value));
            self.varied_count += u64::from(value != 0.0);
        } else if (value as f32).is_finite() {
            self.add_far(value);
        }
    }

    fn add_far(&mut self, value: f64) {
        if self.far.len() <= MAX_PLACEHOLDERS && !self.far.contains(&value) {
            self.far.push(value);
        }
    }

    fn merge(&mut self, other: ShiftedColumn) {
        self.near = self.near.union(other.near);
        self.varied_count += other.varied_count;
        other.far.into_iter().for_each(|value| self.add_far(value));
    }

    /// Returns the nearest placeholder if even that dwarfs the variation of the other values.
    fn dwarfing_placeholder(&self) -> Option<f64> {
        let nearest = self.far.iter().min_by(|a, b| a.abs().total_cmp(&b.abs()).then(a.total_cmp(b)))?;
        let is_dwarfed = self.far.len() <= MAX_PLACEHOLDERS
            && self.near.unshifted(self.origin).varies()
            && self.varied_count as f64 >= MIN_VARIED_SHARE * self.near.count as f64
            && self.near.variance() < (MIN_DEVIATION_PER_DISTANCE * nearest).powi(2);
        is_dwarfed.then_some(nearest + self.origin)
    }

    fn placeholder_warning(&self, name: &dyn Fn(usize) -> String) -> Option<String> {
        let (placeholder, Summary { min, max, .. }) =
            (self.dwarfing_placeholder()?, self.near.unshifted(self.origin));
        // Adding the origin back leaves noise in the last digits.
        let [placeholder, min, max] =
            [placeholder, min, max].map(|value| format!("{value:.6}").parse().unwrap_or(value) + 0.0);
        Some(format!(
            "column {:?} has values from {min} to {max}, but also {placeholder}, which is so far away that the model may miss \
             their variation; write placeholders as missing values",
            name(self.index as usize)
        ))
    }
}

/// A streaming check for columns that have all or most of their values in a band.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PrecisionCheck {
    rows: u64,
    /// The columns whose values are all in a band, in ascending order. Most columns leave this list in the first two rows.
    bands: Vec<(u32, Summary)>,
    /// These include the values in `bands`, because a band cannot be divided into bins when its first outlier arrives.
    histograms: Histograms,
    /// The columns from which a non-zero origin has been subtracted, in ascending order.
    shifted: Vec<ShiftedColumn>,
    /// The text of each column's [`WIDE_INTEGERS`], or `None` if they differ. Arrays have no such text.
    wide_texts: BTreeMap<u32, Option<Vec<u8>>>,
}

impl PrecisionCheck {
    /// Creates a check for rows from which these `origins` have been subtracted.
    pub(crate) fn new(origins: &[f64]) -> PrecisionCheck {
        let SparseOrigins(origins) = SparseOrigins::new(origins, usize::MAX);
        PrecisionCheck {
            shifted: origins.into_iter().map(ShiftedColumn::new).collect(),
            ..PrecisionCheck::default()
        }
    }

    /// Adds a row. NaN stands for a missing value.
    #[inline]
    pub(crate) fn add_dense<T: Copy + Into<f64>>(&mut self, row: &[T]) {
        let entries = row.iter().enumerate().map(|(column, value)| (column as u32, (*value).into()));
        self.add(entries, |column| row[column as usize].into());
    }

    /// Adds a row, given as (column, value) entries in ascending order.
    pub(crate) fn add_sparse(&mut self, entries: &[(u32, f64)]) {
        self.add(entries.iter().copied(), |column| {
            entries.binary_search_by_key(&column, |entry| entry.0).map_or(0.0, |index| entries[index].1)
        });
    }

    /// Adds a row, given both as ascending `entries`, which may omit zeros, and as a function from column to value.
    #[inline]
    pub(crate) fn add(
        &mut self,
        entries: impl Iterator<Item = (u32, f64)> + Clone,
        value_of: impl Fn(u32) -> f64,
    ) {
        if self.rows == 0 {
            self.bands = entries.clone().map(|(column, _)| (column, Summary::EMPTY)).collect();
        }
        self.rows += 1;
        self.bands.retain_mut(|(column, band)| {
            let value = value_of(*column);
            if (value as f32).is_finite() {
                *band = band.union(Summary::of(value));
            }
            band.is_band()
        });
        self.bands.shrink_to_fit();
        self.shifted.iter_mut().for_each(|column| column.add(value_of(column.index)));
        let is_small = |value: f64| value.abs() < MIN_MAGNITUDE_WITH_OUTLIERS;
        // Unlike `all`, this is vectorized.
        if entries.clone().fold(true, |are_small, (_, value)| are_small & is_small(value)) {
            return;
        }
        for (column, value) in entries.filter(|(_, value)| !is_small(*value)) {
            self.histograms.add(column as usize, value);
        }
    }

    /// Records the `text` of a value for which [`is_wide_integer`] holds. Only that tells a constant column from one whose
    /// variation was rounded away. Returns whether the column may still be constant.
    #[cold]
    pub(crate) fn add_wide_text(&mut self, column: u32, text: &[u8]) -> bool {
        if column as usize >= MAX_COLUMNS {
            return false;
        }
        let first = self.wide_texts.entry(column).or_insert_with(|| Some(text.into()));
        first.take_if(|first| first != text);
        first.is_some()
    }

    fn band(&self, column: u32) -> Option<Summary> {
        self.bands.binary_search_by_key(&column, |band| band.0).ok().map(|position| self.bands[position].1)
    }

    fn origin(&self, column: u32) -> f64 {
        self.shifted
            .binary_search_by_key(&column, |shifted| shifted.index)
            .map_or(0.0, |position| self.shifted[position].origin)
    }

    /// Combines the `checks` of the local splits with those of the other ranks. All ranks must call this.
    pub(crate) fn merge_all(
        checks: impl IntoIterator<Item = PrecisionCheck>,
        group: Group,
    ) -> Result<PrecisionCheck> {
        let mut local = PrecisionCheck::default();
        checks.into_iter().for_each(|check| local.merge(check));
        group.all_reduce(local, PrecisionCheck::merge)
    }

    fn merge(&mut self, other: PrecisionCheck) {
        if self.rows == 0 {
            *self = other;
        } else if other.rows > 0 {
            self.rows += other.rows;
            self.bands.retain_mut(|(column, band)| {
                other.band(*column).inspect(|theirs| *band = band.union(*theirs)).is_some() && band.is_band()
            });
            self.histograms.merge(other.histograms);
            for (column, theirs) in other.wide_texts {
                self.wide_texts
                    .entry(column)
                    .and_modify(|text| *text = text.take().filter(|text| Some(text) == theirs.as_ref()))
                    .or_insert(theirs);
            }
            self.shifted.iter_mut().zip(other.shifted).for_each(|(column, theirs)| column.merge(theirs));
        }
    }

    /// Returns the columns that need an origin, in ascending order.
    fn affected(&self, options: &ReadOptions) -> Vec<Column> {
        let without_outliers = self.bands.iter().map(|&(index, band)| Column { index, band, all: band });
        let others = (0..).zip(&self.histograms.columns).filter(|(index, _)| self.band(*index).is_none());
        let mut columns: Vec<Column> = without_outliers
            .chain(others.filter_map(|(index, histogram)| histogram.column(index, self.rows)))
            .filter(|column| {
                column.band.relative_error() > WARNING_THRESHOLD
                    || options.is_shift_invariant()
                        && [column.band, column.all].iter().any(Summary::has_tiny_deviation)
            })
            .collect();
        columns.sort_by_key(|column| column.index);
        columns
    }

    /// Moves the origin of each affected column to the minimum of its band, if the model allows it. Returns whether any
    /// origin moved.
    pub(crate) fn move_origins(&self, origins: &mut Vec<f64>, options: &ReadOptions) -> bool {
        let mut moved = false;
        for column in self
            .affected(options)
            .into_iter()
            .filter(|column| options.is_shift_invariant() && column.index < feature_remap::FIRST_REMAPPED_ID)
        {
            let index = column.index as usize;
            origins.resize(origins.len().max(index + 1), 0.0);
            origins[index] += column.band.min;
            moved = true;
        }
        moved
    }

    /// Returns a warning if rounding is noticeable or placeholders dominate a column. `name` gives the name of a column.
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
            let Summary { min, max, max_error, .. } = column.band;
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
        let affected = self.affected(options);
        let problems = affected.iter().map(describe).chain(self.problems_despite_origins(&affected, &name));
        let message = problems.take(5).collect::<Vec<_>>().join("; ");
        if options.kind.is_some()
            && affected
                .iter()
                .any(|column| !column.has_outliers() && column.band.relative_error() > ERROR_THRESHOLD)
        {
            return Err(Error::Data(format!("{source}: {message}")));
        }
        let lost_difference = || {
            let ([first, second], error) = self.find_rounded_pair()?;
            Some(format!(
                "rounding changes the values of columns {:?} and {:?} by up to {error}; if their difference \
                 matters, as for a start and an end time, replace one of them with it",
                name(first),
                name(second)
            ))
        };
        let rounding = (!message.is_empty()).then_some(message).or_else(lost_difference);
        let placeholders = self.shifted.iter().filter_map(|column| column.placeholder_warning(&name));
        Ok(rounding.into_iter().chain(placeholders.take(5)).reduce(|all, next| format!("{all}; {next}")))
    }

    /// Describes the columns whose rounding is noticeable, but for which no origin is a remedy. It skips the `affected` ones.
    fn problems_despite_origins(&self, affected: &[Column], name: &dyn Fn(usize) -> String) -> Vec<String> {
        let is_unaffected =
            |index: u32| affected.binary_search_by_key(&index, |column| column.index).is_err();
        let histograms = (0..).zip(&self.histograms.columns).filter(|(index, _)| is_unaffected(*index));
        let bands =
            histograms.filter_map(|(index, histogram)| Some((index, histogram.band_among_placeholders()?)));
        let (mut problems, mut integers) = (Vec::new(), self.wide_values());
        for (index, band) in bands {
            let origin = self.origin(index);
            let Summary { count, min, max, max_error, .. } = band.unshifted(origin);
            // A band near the limit of the histogram may be the tail of the small values, and an origin turns placeholders
            // such as 0 and -1 into a band.
            if min.abs().min(band.min.abs()) < 2.0 * MIN_MAGNITUDE_WITH_OUTLIERS {
                continue;
            }
            if band.relative_error() > WARNING_THRESHOLD && max - min >= MAX_CODE_RANGE {
                problems.push(format!(
                    "column {:?} has {count} values from {min} to {max}, and single precision changes them by up to {}; \
                     write any placeholders among its other values as missing, and subtract {min} from the rest",
                    name(index as usize),
                    max_error as f32
                ));
            } else if origin == 0.0 && max_error > 0.0 {
                // An exact value, such as 2⁶³ for the largest integer, is a placeholder.
                integers.push((index as usize, band));
            }
        }
        for (index, Summary { min, max, .. }) in integers {
            let is_constant = min == max && self.wide_texts.get(&(index as u32)).is_some_and(Option::is_some);
            if !is_constant {
                problems.extend(rounded_integers_warning(&format!("column {:?}", name(index)), min, max));
            }
        }
        problems
    }

    /// Returns the values near each origin that is among the [`WIDE_INTEGERS`], as they are in the input.
    fn wide_values(&self) -> Vec<(usize, Summary)> {
        let columns =
            self.shifted.iter().filter(|column| is_wide_integer(column.origin) && column.near.count > 0);
        columns.map(|column| (column.index as usize, column.near.unshifted(column.origin))).collect()
    }

    /// Returns two columns with narrow, overlapping ranges in which rounding loses whole units, and the larger error. That may be
    /// little for their ranges, but much for their difference.
    fn find_rounded_pair(&self) -> Option<([usize; 2], f32)> {
        let columns = self.histograms.columns.iter().enumerate();
        let summaries = columns.filter_map(|(index, histogram)| Some((index, histogram.large_values()?)));
        let wide = self.wide_values().into_iter().map(|(index, values)| {
            (index, Summary { max_error: values.max_error + values.integer_error(), ..values })
        });
        let rounded: Vec<(usize, Summary)> = summaries
            .chain(wide)
            .filter(|(_, values)| values.max_error >= 1.0 && values.max < MAX_PAIR_RATIO * values.min)
            .collect();
        rounded.iter().enumerate().find_map(|(position, (first, one))| {
            let overlaps = |(second, other): &&(usize, Summary)| {
                second != first && one.min < other.max && other.min < one.max
            };
            let (second, other) = rounded[position + 1..].iter().find(overlaps)?;
            Some(([*first, *second], one.max_error.max(other.max_error) as f32))
        })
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

    /// Returns the origin of a column of 1,201 rows, after checking that it depends on neither order, splits nor sparsity.
    fn origin<T: Into<f64>>(value: impl Fn(u32) -> T) -> Option<f64> {
        let values: Vec<f64> = (0..1201).map(|row| value(row).into()).collect();
        let (reversed, mut sorted): (Vec<f64>, _) = (values.iter().copied().rev().collect(), values.clone());
        sorted.sort_by(f64::total_cmp);
        let expected = origin_in_splits(&values, values.len(), false);
        for values in [values, reversed, sorted] {
            for (split_rows, is_sparse) in [(1, false), (77, true), (300, false), (1201, true)] {
                assert_eq!(
                    origin_in_splits(&values, split_rows, is_sparse),
                    expected,
                    "splits of {split_rows} rows"
                );
            }
        }
        expected
    }

    fn origin_in_splits(values: &[f64], split_rows: usize, is_sparse: bool) -> Option<f64> {
        let checks = std::iter::once(&[][..]).chain(values.chunks(split_rows)).map(|values| {
            let mut check = PrecisionCheck::default();
            values.iter().for_each(|value| match is_sparse {
                true => check.add_sparse((*value != 0.0).then_some((0, *value)).as_slice()),
                false => check.add_dense(&[*value]),
            });
            check
        });
        let (mut origins, options) =
            (Vec::new(), ReadOptions { from_origins: true, ..ReadOptions::default() });
        PrecisionCheck::merge_all(checks, Group::single()).unwrap().move_origins(&mut origins, &options);
        origins.pop()
    }

    #[test]
    fn exact_values_get_an_origin_if_their_deviation_is_tiny() {
        assert_eq!(origin(|row| 202_401 + row % 12), Some(202_401.0));
        assert_eq!(origin(|row| if row == 7 { 202_001 } else { 202_401 + row % 12 }), Some(202_401.0));
        assert_eq!(origin(|row| 2023 + row % 2), None);
        // The standard deviations are 19.9 and 20.2, and the limit is 20.0.
        assert_eq!(origin(|row| 200_000 + row * 69 / 1201), Some(200_000.0));
        assert_eq!(origin(|row| 200_000 + row * 70 / 1201), None);
        assert_eq!(origin(|_| 202_401), None);
    }

    #[test]
    fn two_rounded_columns_of_similar_values_give_a_warning() {
        let warning = |second: fn(f64) -> f64| {
            let mut check = PrecisionCheck::default();
            for start in (0..1000).map(|row| 1.7e9 + f64::from(row * 30_011)) {
                check.add_dense(&[start, 1.0, second(start)]);
            }
            check.finish("rows", &ReadOptions::default(), |column| column.to_string()).unwrap()
        };
        assert!(warning(|start| start + 300.0).unwrap().contains(r#"columns "0" and "2" by up to 64;"#));
        assert_eq!([warning(|start| start / 2.0), warning(|start| f64::from(start as f32))], [None, None]);
        assert_eq!(warning(|start| ((start - 1.7e9) % 300_110.0) * 1e4 + 20_001.0), None, "an amount");
    }

    #[test]
    fn placeholders_do_not_hide_rounded_values() {
        for placeholder in [0, 1, 99_991_231] {
            let date = |row| if row % 25 < 2 { placeholder } else { 20_240_101 + row % 12 };
            assert_eq!(origin(date), Some(20_240_101.0), "{placeholder}");
        }
    }

    #[test]
    fn placeholders_do_not_hide_a_tiny_deviation() {
        assert_eq!(origin(|row| if row % 20 == 0 { 0 } else { 202_401 + row % 12 }), Some(202_401.0));
        assert_eq!(origin(|row| if row % 20 == 0 { 0 } else { 202_401 }), None);
    }

    #[test]
    fn a_quarter_of_the_values_may_be_placeholders() {
        for placeholder in [0, 99_991_231] {
            for (placeholders, expected) in [(12, Some(20_240_101.0)), (300, Some(20_240_101.0)), (301, None)]
            {
                let date = |row| if row < placeholders { placeholder } else { 20_240_101 + row % 12 };
                assert_eq!(origin(date), expected, "{placeholders} times {placeholder}");
            }
        }
    }

    /// Returns the warning about a column of 1,000 rows with this `origin`, after checking that the splits do not matter.
    fn warning(origin: f64, value: impl Fn(i64) -> i64) -> Option<String> {
        let values: Vec<f64> = (0..1000).map(|row| value(row) as f64 - origin).collect();
        let [whole, split] = [1000, 7].map(|split_rows| {
            let checks = values.chunks(split_rows).map(|values| {
                let mut check = PrecisionCheck::new(&[origin]);
                values.iter().for_each(|value| check.add_dense(&[*value]));
                check
            });
            let check = PrecisionCheck::merge_all(checks, Group::single()).unwrap();
            check.finish("rows", &ReadOptions::default(), |column| column.to_string()).unwrap()
        });
        assert_eq!(whole, split);
        whole
    }

    #[test]
    fn rounded_values_among_many_placeholders_give_a_warning() {
        for placeholder in [0, -1, 9_999_999_999, i64::MIN] {
            for times in [20, 200, 700] {
                let text = warning(0.0, |row| if row < times { 1_700_000_001 + row } else { placeholder });
                let expected = format!("has {times} values from 1700000001 to {}", 1_700_000_000 + times);
                assert!(
                    text.as_ref().is_some_and(|text| text.contains(&expected)),
                    "{placeholder}: {text:?}"
                );
            }
        }
    }

    #[test]
    fn rounded_values_among_several_large_placeholders_give_a_warning() {
        let value = |row: i64| [9_999_999_999, i32::MAX.into(), 1_700_000_001 + row][row as usize % 3];
        assert!(warning(0.0, value).is_some_and(|text| text.contains("has 333 values from 1700000003")));
    }

    #[test]
    fn placeholders_give_no_warning_if_the_other_values_are_accurate() {
        assert_eq!(warning(0.0, |row| if row % 20 == 0 { 99_999_997 + row % 3 } else { row }), None);
        let with_zeros = |value: fn(i64) -> i64| move |row| if row % 2 == 0 { 0 } else { value(row) };
        assert_eq!(warning(0.0, with_zeros(|row| 202_401 + row % 12)), None);
        assert_eq!(warning(0.0, with_zeros(|row| 1_700_000_001 + row * 1000)), None);
        assert_eq!(warning(0.0, with_zeros(|_| 1_700_000_001)), None);
        assert_eq!(warning(0.0, with_zeros(|_| i64::MAX)), None);
        assert_eq!(warning(0.0, |row| if row < 3 { 1_700_000_001 + row } else { row }), None);
    }

    #[test]
    fn placeholders_that_dwarf_the_variation_around_an_origin_give_a_warning() {
        for placeholders in [[0, 0], [0, -1], [9_999_999_999; 2], [i32::MAX.into(), 0]] {
            for times in [300, 900, 999] {
                let time = |row| {
                    if row < times { 1_700_000_001 + row } else { placeholders[(row + 1) as usize % 2] }
                };
                let text = warning(1.7e9 + 1.0, time).unwrap();
                let expected =
                    format!("from 1700000001 to {}, but also {},", 1_700_000_000 + times, placeholders[0]);
                assert!(text.contains(&expected) && !text.contains("precision"), "{text}");
            }
        }
    }

    #[test]
    fn ordinary_columns_with_an_origin_give_no_warning() {
        const START: i64 = 1_700_000_001;
        let check =
            |name: &str, value: fn(i64) -> i64| assert_eq!(warning(START as f64, value), None, "{name}");
        check("no placeholders", |row| START + row);
        check("a year of times", |row| if row % 9 == 8 { 0 } else { START + row * 31_536 });
        check("two levels", |row| if row < 500 { START } else { 0 });
        check("mostly constant", |row| if row < 800 { START + row / 790 } else { 2 * START });
        check("sorted amounts", |row| if row < 500 { START + row / 250 } else { START * row });
    }

    #[test]
    fn integers_that_double_precision_rounds_give_a_warning() {
        const START: i64 = 1_700_000_000_123_456_789;
        let is_reported = |text: Option<String>| text.is_some_and(|text| text.contains("size by up to 128;"));
        // The error of 128 is 0.1% of a range of 128,000.
        for (step, expected) in [(0, true), (1, true), (120, true), (140, false), (1 << 30, false)] {
            assert_eq!(is_reported(warning(START as f64, |row| START + row * step)), expected, "step {step}");
            let with_zeros = |row| if row % 3 == 2 { 0 } else { START + row * step };
            assert_eq!(is_reported(warning(START as f64, with_zeros)), expected, "step {step}");
        }
        assert!(is_reported(warning(0.0, |row| -START - row)));
        assert_eq!(warning((START / 1000) as f64, |row| START / 1000 + row), None);
    }

    #[test]
    fn a_wide_integer_gives_no_warning_only_if_it_is_constant_in_all_splits() {
        for (last, expected) in [("1700000000123456789", false), ("1700000000123456790", true)] {
            let checks = ["1700000000123456789", last].map(|text| {
                let (mut check, value) = (PrecisionCheck::default(), text.parse::<f64>().unwrap());
                check.add_wide_text(0, text.as_bytes());
                (0..10).for_each(|_| check.add_dense(&[value]));
                check
            });
            let check = PrecisionCheck::merge_all(checks, Group::single()).unwrap();
            let warning = check.finish("rows", &ReadOptions::default(), |column| column.to_string()).unwrap();
            assert_eq!(warning.is_some(), expected, "{last}");
        }
    }

    #[test]
    fn missing_values_are_not_outliers() {
        let date = |row: u32| match row {
            ..1100 => f64::NAN,
            1100..1110 => 0.0,
            _ => -f64::from(20_240_101 + row % 12),
        };
        assert_eq!(origin(date), Some(-20_240_112.0));
        assert_eq!(origin(|_| f64::NAN), None);
    }

    #[test]
    fn values_at_both_edges_of_a_band_give_one_origin() {
        let month = |row| match row {
            400 => 202_301,
            900 => 202_512,
            _ => 202_401 + row % 12,
        };
        assert_eq!(origin(month), Some(202_401.0));
    }

    #[test]
    fn a_band_may_span_bins() {
        let time = |row: u32| if row.is_multiple_of(10) { 0 } else { (1621 << 20) - 20 + row % 40 };
        assert_eq!(origin(time), Some(f64::from((1621 << 20) - 19)));
    }

    #[test]
    fn scattered_outliers_hide_a_band_only_if_they_fill_all_bins() {
        for (outliers, expected) in [(MAX_BINS - 1, &[1.7e9][..]), (MAX_BINS, &[])] {
            let time =
                |row: usize| if row < outliers { 1e9 - 1e6 * row as f64 } else { 1.7e9 + (row % 40) as f64 };
            let values: Vec<f64> = (0..4000).map(time).collect();
            for split_rows in [300, 4000] {
                assert_eq!(
                    origin_in_splits(&values, split_rows, false).as_slice(),
                    expected,
                    "{outliers} outliers"
                );
            }
        }
    }

    #[test]
    fn only_the_first_columns_with_large_values_have_a_histogram() {
        let (count, options) =
            (MAX_HISTOGRAMS + 9, ReadOptions { from_origins: true, ..ReadOptions::default() });
        // Each row has a placeholder in a seventh of the columns. Column 0 has no large values.
        let row = |row: usize| -> Vec<f64> {
            let has_time = |column: usize| column > 0 && column % 7 != row % 7;
            (0..count).map(|column| if has_time(column) { 1.7e9 + (row % 40) as f64 } else { 0.0 }).collect()
        };
        let rows: Vec<Vec<f64>> = (0..280).map(row).collect();
        for split_rows in [1, 3, 280] {
            let checks = rows.chunks(split_rows).map(|rows| {
                let mut check = PrecisionCheck::default();
                rows.iter().for_each(|row| check.add_dense(row));
                check
            });
            let mut origins = Vec::new();
            PrecisionCheck::merge_all(checks, Group::single()).unwrap().move_origins(&mut origins, &options);
            assert_eq!(origins[1..], [1.7e9; MAX_HISTOGRAMS], "splits of {split_rows} rows");
        }
    }

    #[test]
    fn ordinary_columns_are_dropped_early() {
        let mut check = PrecisionCheck::default();
        for row in 0..600u32 {
            check.add_dense(&[0, u32::from(row % 5 > 0), row, 1_000_000 * row]);
        }
        assert!(
            check.bands.is_empty() && check.histograms.columns.iter().all(|column| column.bins.is_empty()),
            "{check:?}"
        );
    }
}
