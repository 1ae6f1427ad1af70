//! The reader for comma-separated values and similar tables.
//!
//! `layout` finds the separator and the header, and `profile` collects statistics of the columns. `columns`
//! turns these into a *plan*, which holds the role and parsing rules of each column, and `parser` parses the
//! rows of each split by that plan. `merge` combines the splits into a dataset, to which `words` adds the
//! features of text columns.
//!
//! The plan is made from the first rows. If a later value contradicts it, the whole table is profiled and
//! either read again with a better plan or rejected by `diagnosis`, which lists all the options that are
//! needed.

mod categories;
mod columns;
mod diagnosis;
pub(crate) mod documents;
mod format_check;
mod hashing;
mod labels;
mod layout;
mod merge;
pub(crate) mod numbers;
mod parse_stats;
mod parser;
mod profile;
mod scale_check;
#[cfg(test)]
mod tests;
pub(crate) mod typed;
mod vocabulary;
mod words;

use super::collective::Group;
use super::input::Input;
use super::multi_file::{read_head, subheader_warning};
use super::precision::PrecisionCheck;
use super::reader::{LoadedData, Reader};
use super::splits::{Boundary, ParseAttempt, Splits};
use super::{Fix, ReadOptions};
use columns::{Columns, Plan};
use dunlin_error::{Error, Result};
use dunlin_text::{AmbiguousDialect, FieldSplitter, Hints, Separator, parse_number, rows, sniff};
pub(crate) use format_check::ColumnSummary;
use format_check::FormatCheck;
pub(crate) use labels::is_missing_class;
use layout::Layout;
pub(crate) use layout::has_training_header;
pub(crate) use parse_stats::TOTAL_ROW_LABELS;
use parser::{ParsedSplit, RowParser};
use profile::{MAX_TRACKED_VALUES, Profile};
pub use vocabulary::match_spellings;

/// The number of rows that the first plan is made from.
const SAMPLE_ROWS: usize = 200;

/// Returns whether the first lines of a file form a table that contains numbers.
pub(crate) fn matches_format(lines: &[&[u8]]) -> bool {
    let text = String::from_utf8_lossy(&lines.join(&b'\n')).into_owned();
    sniff(&text, &Hints::default()).map_or(true, |dialect| {
        let has_number =
            |fields: &[String]| fields.iter().any(|field| parse_number(field, dialect.decimals).is_some());
        dialect.width > 1 && rows(&text, &dialect).flatten().any(|row| has_number(&row.fields))
    })
}

/// Reads a table.
///
/// # Errors
/// Returns [`Error::Data`] with the file and line if the table is invalid, and [`Error::Usage`] if an option
/// names an unknown column.
pub(crate) fn read(splits: &mut Splits, reader: Reader) -> Result<LoadedData> {
    let (head, file) = (read_head(&mut splits.head, reader.legacy_rules)?, splits.first_file().to_string());
    let layout = match Layout::detect(&head, reader) {
        Ok(layout) => layout,
        Err(ambiguity) => return Err(ambiguous_header_error(&ambiguity, splits, reader)),
    };
    let mut sample: Vec<_> =
        rows(&head, &layout.dialect).take(SAMPLE_ROWS).map_while(std::result::Result::ok).collect();
    sample.retain(|row| layout.extra_line(row.fields.iter().map(String::as_bytes)).is_none());
    let columns = Columns::new(&file, &layout.dialect, &sample, reader);
    let (plan, group) = (columns.plan(&columns.sample)?, splits.group());
    splits.divide(Boundary::Row(layout.dialect.separator, layout.width()))?;
    let mut loaded = read_by_plan(
        splits,
        (plan, &columns, &layout),
        &|splits, max_rows| Profile::scan(splits, &layout, max_rows),
        &|splits, plan| {
            splits.try_parse(|split, is_last, input| {
                parse(input, (split, is_last), &layout, RowParser::new(plan, &layout, reader), group)
            })
        },
    )?;
    if reader.schema.is_none_or(|schema| schema.header != Some(true)) {
        loaded.notes.understood.remarks.extend(layout.doubtful_header_warning(&sample));
    }
    loaded.notes.understood.remarks.extend(layout.warning.clone());
    let training_units = reader.schema.map(|schema| &schema.subheader);
    let change = training_units
        .and_then(|units| subheader_warning((&layout.subheader, &file), (units, "the training data")));
    loaded.notes.understood.remarks.extend(change);
    Ok(loaded)
}

/// A function that profiles up to a number of rows, or returns `None` if they cannot be read again.
type ScanRows<'a> = &'a dyn Fn(&mut Splits, u64) -> Result<Option<Profile>>;
/// A function that parses the local splits.
type ParseRows<'a> = &'a dyn Fn(&mut Splits, &Plan) -> Result<ParseAttempt<Vec<ParsedSplit>>>;

/// Parses the rows by `plan`, which was made from a sample, and revises the plan until it fits all rows.
fn read_by_plan(
    splits: &mut Splits,
    (mut plan, columns, layout): (Plan, &Columns, &Layout),
    scan: ScanRows,
    parse: ParseRows,
) -> Result<LoadedData> {
    let (reader, file) = (columns.reader, splits.first_file().to_string());
    let scan = |splits: &mut Splits, max_rows| {
        scan(splits, max_rows).map(|profile| profile.unwrap_or_else(|| columns.sample.clone()))
    };
    if plan.needs_larger_sample {
        plan = columns.plan(&scan(splits, MAX_TRACKED_VALUES)?)?;
    }
    let can_retry = splits.is_repeatable() && !reader.legacy_rules;
    let (mut full_profile, mut moved_origins) = (None, false);
    loop {
        columns.check_features(&plan)?;
        let attempt = match plan.ambiguities().next() {
            Some(ambiguity) => Err(format!("{file}: {ambiguity}")),
            None => parse(splits, &plan)?,
        };
        match attempt {
            Ok(parsed) => {
                let checks = parsed.iter().map(|split| split.precision.clone());
                let precision = PrecisionCheck::merge_all(checks, splits.group())?;
                if !can_retry
                    || moved_origins
                    || !precision.move_origins(&mut plan.names.origins, reader.options)
                {
                    let check = FormatCheck::new(columns.rows, (&parsed, splits), &plan, reader)?;
                    let mut loaded = merge::finish(parsed, &precision, splits, (plan, layout), reader)?;
                    check.record(&mut loaded, reader);
                    return Ok(loaded);
                }
                plan.names.origins.resize(plan.numeric_count, 0.0);
                moved_origins = true;
            }
            Err(problem) => {
                let profile = match &full_profile {
                    Some(profile) => profile,
                    None => &*full_profile.insert(scan(splits, u64::MAX)?),
                };
                let revised = columns.plan(profile)?;
                if !can_retry || revised.accepts_same_values(&plan) {
                    return Err(Error::Data(diagnosis::describe(&problem, columns, &plan, profile)));
                }
                plan = revised;
            }
        }
    }
}

/// Returns the error for a first line that may be a header or a row. It includes the other options that are
/// needed if the line is a header.
fn ambiguous_header_error(ambiguity: &AmbiguousDialect, splits: &mut Splits, reader: Reader) -> Error {
    let ambiguity_error = splits.head.file_error(ambiguity);
    if reader.options.header.is_some() {
        return ambiguity_error;
    }
    let options = &ReadOptions { header: Some(true), ..reader.options.clone() };
    let (problems, mut fix) = match read(splits, Reader { options, ..reader }) {
        Err(error @ Error::Comm(_)) => return error,
        Ok(_) => (ambiguity_error.to_string(), Fix::default()),
        Err(error) => match Fix::split(&error.to_string()) {
            Some((problems, fix)) => (format!("{ambiguity_error}; with a header: {problems}"), fix),
            None => return ambiguity_error,
        },
    };
    fix.set("header", ["yes"]);
    Error::Data(fix.append_to(&problems))
}

/// Adds a hint to the error `message` if `line` escapes quotes with a backslash, as Spark does by default.
#[cold]
fn with_escape_hint(message: String, line: &[u8]) -> String {
    match memchr::memmem::find(line, b"\\\"") {
        Some(_) => {
            message
                + r#"; write a quote inside a field as "" instead of \" (in Spark, set the option escape to ")"#
        }
        None => message,
    }
}

/// Parses the rows of one split. The inner error is a problem that another plan or other options may resolve.
fn parse(
    input: &mut Input,
    (split, is_last): (usize, bool),
    layout: &Layout,
    mut parser: RowParser,
    group: Group,
) -> Result<std::result::Result<ParsedSplit, String>> {
    let (separator, mut report_progress) = (layout.dialect.separator, group.progress_reporter());
    let mut splitter = FieldSplitter::new(separator);
    layout.skip_header(input)?;
    let mut ids = parser.reader.id_recorder(&layout.dialect)?;
    let parsed = input.for_each_file(|input| {
        input.for_each_row_line(|line, raw_line| {
            report_progress();
            parser.next_line();
            let line = layout.unmarked(line);
            match separator {
                _ if !splitter.is_open() && line.iter().all(|byte| *byte == b' ') => parser.blank_line()?,
                Separator::Byte(byte) if !splitter.is_open() && memchr::memchr(b'"', line).is_none() => {
                    let fields = line.split(|other| *other == byte).map(<[u8]>::trim_ascii);
                    parser.add_line(layout, fields, |parser| parser.parse_unquoted_row(line, byte))?;
                }
                _ if splitter.add(line)? => parser
                    .add_line(layout, splitter.fields(), |parser| parser.parse_row(splitter.fields()))
                    .map_err(|message| with_escape_hint(message, line))?,
                _ => {}
            }
            if let Some(ids) = &mut ids {
                ids.add_line(layout.unmarked(raw_line), parser.row_count())?;
            }
            Ok(splitter.is_open())
        })?;
        match input.has_ended_within_file() {
            true => parser.end_within_file().map_err(|message| input.file_error(message))?,
            false => parser.end_file(),
        }
        Ok(parser.skip_padding())
    });
    if let Err(error) = parsed {
        let bad_value = parser.bad_value.take().ok_or(error)?;
        let line = input.line().saturating_sub(bad_value.lines_back).max(1);
        return Ok(Err(input.error_at(line, bad_value.message).to_string()));
    }
    ids.into_iter().for_each(|ids| ids.finish(split, is_last));
    Ok(Ok(parser.finish()))
}
