//! Statistics of a table's columns, and the column types that follow from them.

use super::labels::is_missing_class;
use super::layout::Layout;
use super::numbers::{DecimalEvidence, FormattedNumber, is_currency};
use crate::columnar::Cell;
use crate::input::Input;
use crate::splits::Splits;
use dunlin_error::Result;
use dunlin_text::{FieldSplitter, Row, is_missing};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::ops::ControlFlow;
use twox_hash::XxHash3_64;

/// The number of text values per column among which distinct values are counted.
pub(super) const MAX_TRACKED_VALUES: u64 = 50_000;
/// The minimum number of rows for which all-distinct values suggest an identifier.
pub(super) const MIN_IDENTIFIER_ROWS: usize = 20;
/// The maximum number of distinct numbers that suggests a set of levels rather than measurements.
const MAX_LEVELS: usize = 20;
/// The maximum number of distinct text values that suggests markers for missing values, such as `unknown`.
const MAX_MARKERS: usize = 3;
const MAX_UNITS: usize = 8;

/// The inferred type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ColumnType {
    Numeric,
    /// Measurements with some text among them.
    MostlyNumeric,
    Categorical,
    /// Text that is different in nearly every row: IDs, names or comments.
    Identifier,
    Date,
}

/// The statistics of one column. Memory use is bounded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ColumnProfile {
    /// Whether the file declares the values as text, so that none of them counts as a number.
    pub(super) is_declared_text: bool,
    pub(super) missing: u64,
    /// The number of values that would be missing even in a label column, where markers such as `none` are
    /// class names.
    pub(super) missing_classes: u64,
    pub(super) decimals: DecimalEvidence,
    /// The number of values that are not missing.
    pub(super) values: u64,
    /// The count of values that are numbers without a unit. All other values count as text.
    unitless: u64,
    distinct_unitless: Vec<f64>,
    distinct_text: HashSet<u64>,
    /// The count of values with each unit.
    units: Vec<(String, u64)>,
    has_fractions: bool,
    dates: u64,
}

impl ColumnProfile {
    fn add(&mut self, field: &str) {
        if is_missing(field) {
            self.missing += 1;
            self.missing_classes += u64::from(is_missing_class(field));
            return;
        }
        self.values += 1;
        let number = (!self.is_declared_text)
            .then(|| FormattedNumber::split(field))
            .flatten()
            .and_then(|number| Some((number.any_value()?, number.unit)));
        match number.filter(|(value, _)| (*value as f32).is_finite()) {
            Some((value, unit)) => {
                self.decimals.add(field);
                self.has_fractions |= value.fract() != 0.0;
                if unit.is_empty() {
                    return self.add_unitless(value);
                }
                match self.units.iter().position(|(other_unit, _)| *other_unit == unit) {
                    Some(index) => self.units[index].1 += 1,
                    None if self.units.len() < MAX_UNITS => self.units.push((unit, 1)),
                    None => {}
                }
            }
            // Infinite values come from measurements, not from codes.
            None if field.parse::<f64>().is_ok() => self.has_fractions = true,
            None => self.dates += u64::from(is_date(field)),
        }
        if self.values - self.unitless <= MAX_TRACKED_VALUES {
            self.distinct_text.insert(XxHash3_64::oneshot(field.as_bytes()));
        }
    }

    fn add_unitless(&mut self, value: f64) {
        self.unitless += 1;
        if self.distinct_unitless.len() <= MAX_LEVELS && !self.distinct_unitless.contains(&value) {
            self.distinct_unitless.push(value);
        }
    }

    /// Adds a value of a typed column.
    pub(super) fn add_cell(&mut self, cell: Cell) {
        let value = cell.number();
        if !(value as f32).is_finite() {
            return self.add(cell.text(&mut String::new()));
        }
        self.values += 1;
        self.has_fractions = self.has_fractions || value.fract() != 0.0;
        self.add_unitless(value);
    }

    /// Returns the unit of the column's numbers, or an empty string. A suffix such as `kg` could also be part
    /// of a category's name, so it counts only if there are many distinct values or the user declared the
    /// column numeric (`is_declared`).
    pub(super) fn unit(&self, is_declared: bool) -> &str {
        let Some((unit, count)) = self.units.iter().rev().max_by_key(|(_, count)| *count) else { return "" };
        let is_majority = 2 * count > self.values;
        let is_measurement = self.distinct_text.len() > MAX_LEVELS && 10 * count >= 9 * self.values;
        if is_currency(unit) || is_measurement || is_majority && (is_declared || unit == "%") {
            unit
        } else {
            ""
        }
    }

    /// Returns the number of values that are neither missing nor numbers in `unit`.
    pub(super) fn non_numeric(&self, unit: &str) -> u64 {
        let in_unit =
            self.units.iter().find(|(other_unit, _)| other_unit == unit).map_or(0, |(_, count)| *count);
        let accepts_unitless = unit != "%" || self.distinct_unitless == [0.0];
        self.values - in_unit - if accepts_unitless { self.unitless } else { 0 }
    }

    pub(super) fn is_mostly_text(&self) -> bool {
        2 * self.non_numeric(self.unit(false)) > self.values
    }

    pub(super) fn has_numbers(&self) -> bool {
        self.non_numeric(self.unit(false)) < self.values
    }

    /// Returns whether nearly all values are numbers, and some of them have units.
    pub(super) fn looks_like_quantities(&self) -> bool {
        let with_unit: u64 = self.units.iter().map(|(_, count)| count).sum();
        // Units alone are not enough, because categories can look like quantities: `1st`, `2nd`, `3rd` and
        // `1Story`, `1.5Fin`.
        let has_currency =
            self.units.iter().any(|(unit, _)| is_currency(unit.trim_end_matches(char::is_alphabetic)));
        let is_plausible = has_currency || self.units.len() == 1 || self.distinct_text.len() > MAX_LEVELS;
        is_plausible && 2 * with_unit > self.values && 10 * (with_unit + self.unitless) >= 9 * self.values
    }

    /// Returns whether the limit for counting distinct values has been reached.
    pub(super) fn is_distinct_count_partial(&self) -> bool {
        self.values - self.unitless >= MAX_TRACKED_VALUES
    }

    fn is_mostly_dates(&self) -> bool {
        2 * self.dates > self.values
    }

    pub(super) fn column_type(&self) -> ColumnType {
        let unit = self.unit(false);
        let (text, distinct) = (self.non_numeric(unit), self.distinct_text.len());
        let has_few_numbers = self.distinct_unitless.len() <= MAX_LEVELS;
        let tracked = (self.values - self.unitless).min(MAX_TRACKED_VALUES) as usize;
        if text == 0 {
            ColumnType::Numeric
        } else if self.is_mostly_dates() {
            ColumnType::Date
        } else if !has_few_numbers && distinct <= MAX_MARKERS {
            ColumnType::MostlyNumeric
        } else if self.is_mostly_text() {
            let is_unique = tracked >= MIN_IDENTIFIER_ROWS && 10 * distinct > 9 * tracked;
            if is_unique { ColumnType::Identifier } else { ColumnType::Categorical }
        } else {
            // A mostly numeric column can still be categorical: levels such as 0, 1, 2, `3+`, or codes such
            // as 1204, `QX 17`.
            let has_levels = !self.has_fractions && (has_few_numbers || 5 * text >= self.values);
            let has_codes = distinct > MAX_LEVELS && 100 * text >= self.values;
            if unit.is_empty() && (has_levels || has_codes) {
                ColumnType::Categorical
            } else {
                ColumnType::MostlyNumeric
            }
        }
    }
}

/// Returns whether `field` starts with a date such as `2024-05-01`, `1/5/24`, `20240501T000000` or `May 1,
/// 2024`.
fn is_date(field: &str) -> bool {
    const MONTHS: [&str; 12] =
        ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
    let is_month = |part: &&str| {
        part.get(..3).is_some_and(|start| MONTHS.iter().any(|month| start.eq_ignore_ascii_case(month)))
    };
    let parts = || field.split([' ', '-', '/', ',', '.']).filter(|part| !part.is_empty()).take(3);
    is_numeric_date(field)
        || field
            .split_once('T')
            .is_some_and(|(day, time)| day.len() == 8 && is_digits(day, 8) && is_digits(time, 6))
        || parts().filter(|part| is_digits(part, 4)).count() == 2 && parts().filter(is_month).count() == 1
}

pub(super) fn is_numeric_date(field: &str) -> bool {
    let mut parts = field.split([' ', 'T']).next().unwrap_or_default().split(['-', '/', '.']);
    parts.clone().count() == 3 && parts.all(|part| is_digits(part, 4))
}

fn is_digits(text: &str, max_length: usize) -> bool {
    (1..=max_length).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// The statistics of all columns. Rows without any value are not included.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Profile {
    pub(super) columns: Vec<ColumnProfile>,
}

impl Profile {
    /// Creates a profile without rows, given whether each column is declared as text.
    pub(super) fn empty(is_text: impl Iterator<Item = bool>) -> Profile {
        let column = |is_declared_text| ColumnProfile { is_declared_text, ..ColumnProfile::default() };
        Profile { columns: is_text.map(column).collect() }
    }

    pub(super) fn with_rows(mut self, rows: &[Row]) -> Profile {
        for row in rows {
            self.columns.iter_mut().zip(&row.fields).for_each(|(column, field)| column.add(field));
        }
        self
    }

    /// Profiles up to `max_rows` rows, or returns `None` if the input cannot be reopened. It stops at
    /// malformed input, which the parser reports.
    ///
    /// The statistics depend on the order of the rows, so the splits are scanned one after another.
    pub(super) fn scan(splits: &mut Splits, layout: &Layout, max_rows: u64) -> Result<Option<Profile>> {
        loop {
            let columns = vec![ColumnProfile::default(); layout.width()];
            let start = ScanState {
                profile: Some(Profile { columns }),
                remaining_rows: max_rows,
                misaligned_split: None,
            };
            let (local, mut report_progress): (Vec<usize>, _) =
                (splits.assignment.local().collect(), splits.group().progress_reporter());
            let scan = splits.assignment.fold_until(start, &mut |position, scan| {
                let opened = splits
                    .reopen(local[position])
                    .and_then(|mut input| layout.skip_header(&mut input).map(|()| input));
                Ok(match opened {
                    Ok(mut input) => {
                        scan.add_split(local[position], &mut input, layout, &mut report_progress)
                    }
                    Err(_) => {
                        scan.profile.take_if(|_| local[position] == 0);
                        ControlFlow::Break(())
                    }
                })
            })?;
            match scan.misaligned_split {
                Some(split) => splits.extend_to_end_of_file(split),
                None => return Ok(scan.profile),
            }
        }
    }
}

/// The state of [`Profile::scan`].
#[derive(Serialize, Deserialize)]
struct ScanState {
    profile: Option<Profile>,
    remaining_rows: u64,
    /// A split that ends inside a quoted field.
    misaligned_split: Option<usize>,
}

impl ScanState {
    /// Adds the rows of a split. Breaks unless the scan should continue with the next split.
    fn add_split(
        &mut self,
        split: usize,
        input: &mut Input,
        layout: &Layout,
        report_progress: &mut impl FnMut(),
    ) -> ControlFlow<()> {
        let Some(Profile { columns }) = &mut self.profile else { return ControlFlow::Break(()) };
        let mut splitter = FieldSplitter::new(layout.dialect.separator);
        while self.remaining_rows > 0 {
            report_progress();
            match input.next_line().map(|line| line.map(|line| splitter.add(layout.unmarked(line)))) {
                Ok(Some(Ok(false))) => continue,
                Ok(Some(Ok(true))) => {}
                Ok(None) if !splitter.is_open() => return ControlFlow::Continue(()),
                _ => break,
            }
            if splitter.fields().count() == columns.len()
                && !splitter.fields().all(<[u8]>::is_empty)
                && layout.extra_line(splitter.fields()).is_none()
            {
                columns
                    .iter_mut()
                    .zip(splitter.fields())
                    .for_each(|(column, field)| column.add(&String::from_utf8_lossy(field)));
                self.remaining_rows -= 1;
            }
        }
        self.misaligned_split = (splitter.is_open() && input.has_ended_within_file()).then_some(split);
        ControlFlow::Break(())
    }
}
