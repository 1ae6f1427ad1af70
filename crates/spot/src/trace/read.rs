//! Trace readers. The format is auto-detected from the first row.
//!
//! | Format | Row | Meaning |
//! |---|---|---|
//! | event rows | `ms,add\|remove,machine[,zone]` | one arrival or preemption |
//! | minutes | `minute,count[,added,removed]` | the count at the end of a minute, and its changes |
//! | polls | `date,time,count` or `date time,count` | the count at that moment |
//! | JSON series | `{"metadata": {"gap_seconds": 600}, "data": [4, 4, 3]}` or `[4, 4, 3]` | counts at a fixed spacing |
//!
//! Compression, encoding, separator and quoting are auto-detected. Empty lines and lines starting with `#`
//! are skipped. A header with the names above determines the column order, and other columns are then
//! ignored.
//!
//! Rows in the first two formats must be in time order. Polls are sorted by time, and of several polls with
//! the same timestamp only the last is kept. [`TraceFile::notes`] reports both corrections.

mod events;
mod minutes;
mod polls;
mod series;
mod table;

use super::{Availability, MAX_MACHINES, Trace};
use crate::{Error, Result};
use dunlin_text::{Decimals, parse_number};
pub(crate) use polls::{parse_days, parse_time_of_day};
use std::io::BufRead;
pub(crate) use table::{Table, read_text};

#[doc(hidden)]
pub use crate::compat::read::*;

/// The default interval for formats that specify none, in milliseconds.
pub const MINUTE_MS: u64 = 60_000;

/// The limit up to which `f64` represents integers exactly: 2^53.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// Maximum interval length in milliseconds (31 years), which prevents overflow in products.
const MAX_INTERVAL_MS: u64 = 1_000_000_000_000;

/// Options for reading a trace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// The interval length in milliseconds, for formats that do not specify one. A bare JSON array requires
    /// it, and polls default to one minute.
    pub interval_ms: Option<u64>,
    /// Maximum machine count; a larger count is an error. Default: [`MAX_MACHINES`].
    pub capacity: Option<u32>,
}

impl ReadOptions {
    fn capacity(&self) -> u32 {
        self.capacity.unwrap_or(MAX_MACHINES).min(MAX_MACHINES)
    }

    /// Rejects a count above the capacity.
    fn check(&self, count: u64) -> std::result::Result<u32, String> {
        let capacity = self.capacity();
        let fits = u32::try_from(count).ok().filter(|count| *count <= capacity);
        fits.ok_or_else(|| format!("{count} machines exceed the capacity of {capacity}"))
    }
}

/// The contents of a trace file.
#[derive(Clone, Debug, PartialEq)]
pub enum Content {
    /// Events of named machines.
    Events(Trace),
    /// Machine counts only.
    Counts(Availability),
}

/// A parsed trace file.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceFile {
    /// The detected format: "event rows", "minutes", "polls" or "JSON series".
    #[doc(alias = "format")]
    pub form: &'static str,
    /// The parsed data.
    pub content: Content,
    /// User-facing notes on corrections made while reading.
    pub notes: Vec<String>,
}

impl TraceFile {
    /// Returns the counts in intervals of `interval_ms`.
    ///
    /// # Errors
    /// Returns the errors of [`Trace::availability`] or [`Availability::resample`].
    pub fn availability(&self, interval_ms: u64) -> Result<Availability> {
        match &self.content {
            Content::Events(trace) => trace.availability(interval_ms),
            Content::Counts(counts) => counts.resample(interval_ms),
        }
    }
}

/// A parser for a row-based format. The caller prefixes its errors with the file and line.
trait RowParser {
    fn row(&mut self, fields: &[&str]) -> std::result::Result<(), String>;
    fn finish(self: Box<Self>) -> std::result::Result<TraceFile, String>;
}

/// Reads a trace in any supported format. `name` identifies the input in errors.
///
/// # Errors
/// Returns [`Error::Data`] with the file and line if the input is invalid, and [`Error::Usage`] if the
/// interval is out of range.
pub fn read(reader: impl BufRead, name: &str, options: &ReadOptions) -> Result<TraceFile> {
    if let Some(interval_ms) =
        options.interval_ms.filter(|interval| !(1..=MAX_INTERVAL_MS).contains(interval))
    {
        return Err(Error::usage(format!(
            "an interval of {interval_ms} ms is out of range: expected 1 to {MAX_INTERVAL_MS}"
        )));
    }
    let (text, notes) = read_text(reader, name)?;
    let mut source = if text.trim_start().starts_with(['{', '[']) {
        series::read(text.trim(), options).map_err(|problem| Error::data(format!("{name}: {problem}")))?
    } else {
        read_table(&Table::new(&text, name)?, name, options)?
    };
    source.notes.splice(..0, notes);
    Ok(source)
}

fn read_table(table: &Table, name: &str, options: &ReadOptions) -> Result<TraceFile> {
    let error_at = |line: usize, problem: String| Error::data(format!("{name}:{line}: {problem}"));
    let column_order = column_order(table.names());
    let mut parser: Option<Box<dyn RowParser>> = None;
    for row in table.rows() {
        let row = row?;
        let field = |column: &usize| row.fields.get(*column).map_or("", String::as_str);
        let fields: Vec<&str> = match &column_order {
            Some(column_order) if row.fields.len() == table.names().len() => {
                column_order.iter().map(field).collect()
            }
            _ => row.fields.iter().map(String::as_str).collect(),
        };
        if parser.is_none() {
            let detected = detect_format(&fields, options);
            parser =
                Some(detected.ok_or_else(|| error_at(row.line, unknown_format_error(table.line(row.line))))?);
        }
        if let Some(parser) = &mut parser {
            parser.row(&fields).map_err(|text| error_at(row.line, text))?;
        }
    }
    let (line, first) = table.first_line();
    match parser {
        Some(parser) => parser.finish().map_err(|text| Error::data(format!("{name}: {text}"))),
        None if first.is_empty() => Err(Error::data(format!("{name}: no rows; a trace needs at least one"))),
        None => Err(error_at(line, format!("no rows after `{}`", excerpt(first)))),
    }
}

/// The required and optional column names of each row-based format.
const COLUMNS: [(&[&str], &[&str]); 3] = [
    (&["ms", "change", "machine"], &["zone"]),
    (&["minute", "count"], &["added", "removed"]),
    (&["date", "time", "count"], &[]),
];

/// Returns the column indices of the first format that matches `names`.
fn column_order(names: &[String]) -> Option<Vec<usize>> {
    let position = |column: &&str| names.iter().position(|name| name.eq_ignore_ascii_case(column));
    COLUMNS.iter().find_map(|(required, optional)| {
        let mut column_order: Vec<usize> = required.iter().map(position).collect::<Option<_>>()?;
        column_order.extend(optional.iter().map(position).collect::<Option<Vec<_>>>().unwrap_or_default());
        Some(column_order)
    })
}

fn detect_format(fields: &[&str], options: &ReadOptions) -> Option<Box<dyn RowParser>> {
    let is_number = |field: &&str| parse_number(field, Decimals::Point).is_some();
    let starts_with_letter = |field: &str| field.starts_with(|c: char| c.is_ascii_alphabetic());
    match fields {
        [_, change, _] | [_, change, _, _] if starts_with_letter(change) => {
            Some(Box::new(events::EventParser::new(*options)))
        }
        [date, ..] if polls::is_date(date) => Some(Box::new(polls::PollParser::new(*options))),
        [_, _] | [_, _, _, _] if fields.iter().all(is_number) => {
            Some(Box::new(minutes::MinuteParser::new(*options)))
        }
        _ => None,
    }
}

fn unknown_format_error(row: &str) -> String {
    format!(
        "`{}` is not a trace row: expected `ms,add|remove,machine[,zone]`, \
         `minute,count[,added,removed]`, `date,time,count` with a date such as 2024-05-31, or a JSON \
         series",
        excerpt(row)
    )
}

/// Truncates user input for an error message.
pub(crate) fn excerpt(text: &str) -> String {
    let prefix: String = text.chars().take(60).collect();
    if prefix.len() < text.len() { format!("{prefix}...") } else { prefix }
}

/// Parses a nonnegative integer, also accepting `60000.0`, `6E+04` and `60,000`. Rejects `60.000`, which
/// could mean sixty or sixty thousand.
fn parse_integer(field: &str, column: &str) -> std::result::Result<u64, String> {
    let is_ambiguous = field.rsplit_once('.').is_some_and(|(_, decimals)| decimals.len() == 3);
    let is_integer =
        |value: &f64| value.fract() == 0.0 && (0.0..=MAX_EXACT_INTEGER).contains(value) && !is_ambiguous;
    let formatted = || parse_number(field, Decimals::Point).filter(is_integer).map(|value| value as u64);
    field
        .parse()
        .ok()
        .or_else(formatted)
        .ok_or_else(|| format!("{column} `{}` is invalid: expected a nonnegative integer", excerpt(field)))
}
