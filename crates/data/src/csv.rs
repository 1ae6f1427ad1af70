//! The reader for comma-separated values and similar tables.
//!
//! `layout` finds the separator and the header, and `profile` collects statistics of the columns. `columns`
//! turns these into a *plan*, which holds the role and parsing rules of each column, and `parser` parses the
//! rows by that plan.
//!
//! The plan is made from the first rows. If a later value contradicts it, the whole table is profiled and
//! either read again with a better plan or rejected by `diagnosis`, which lists all the options that are
//! needed.

mod columns;
mod diagnosis;
mod labels;
mod layout;
pub(crate) mod numbers;
mod parser;
mod profile;
mod scale_check;
#[cfg(test)]
mod tests;
mod vocabulary;

use super::input::Input;
use super::reader::{Loaded, Reader, Replay};
use super::{Fix, ReadOptions};
use columns::{Columns, Plan};
use dunlin_error::{Error, Result};
use dunlin_text::{AmbiguousDialect, FieldSplitter, Hints, Separator, parse_number, rows, sniff};
pub(crate) use labels::is_missing_class;
use layout::Layout;
pub(crate) use layout::{has_training_header, include_leading_rows};
use parser::RowParser;
use profile::{MAX_TRACKED_VALUES, Profile};

/// The number of rows that the first plan is made from.
const SAMPLE_ROWS: usize = 200;

/// Returns whether the first lines of a file form a table that contains numbers.
pub(crate) fn looks_like(lines: &[&[u8]]) -> bool {
    let text = String::from_utf8_lossy(&lines.join(&b'\n')).into_owned();
    sniff(&text, &Hints::default()).map_or(true, |dialect| {
        let has_number =
            |fields: &[String]| fields.iter().any(|field| parse_number(field, dialect.decimals).is_some());
        dialect.width > 1 && rows(&text, &dialect).flatten().any(|row| has_number(&row.fields))
    })
}

/// Reads a table from `input`, and from `replay` if it takes more than one pass.
///
/// # Errors
/// Returns [`Error::Data`] with the file and line if the table is invalid, and [`Error::Usage`] if an option
/// names an unknown column.
pub(crate) fn read(input: &mut Input, replay: &Replay, reader: Reader) -> Result<Loaded> {
    let head = input.first_lines()?;
    let layout = match Layout::detect(&head, reader) {
        Ok(layout) => layout,
        Err(ambiguity) => return Err(ambiguous_header_error(&ambiguity, input, replay, reader)),
    };
    let mut sample: Vec<_> =
        rows(&head, &layout.dialect).take(SAMPLE_ROWS).map_while(std::result::Result::ok).collect();
    sample.retain(|row| layout.extra_line(row.fields.iter().map(String::as_bytes)).is_none());
    let columns = Columns::new(input.name(), &layout.dialect, &sample, reader);
    let scan = |max_rows| Profile::scan(replay, &layout, max_rows).unwrap_or_else(|| columns.sample.clone());
    let mut plan = columns.plan(&columns.sample)?;
    if plan.needs_larger_sample {
        plan = columns.plan(&scan(MAX_TRACKED_VALUES))?;
    }
    let can_retry = replay.is_complete() && !reader.legacy_rules;
    let (mut full_profile, mut moved_origins) = (None, false);
    loop {
        columns.check_features(&plan)?;
        match parse(input, &layout, &plan, reader)? {
            Ok(parser) => {
                if !can_retry
                    || moved_origins
                    || !parser.precision.move_origins(&mut plan.names.origins, reader.options)
                {
                    return parser.finish(input, &layout);
                }
                plan.names.origins.resize(plan.numeric_count, 0.0);
                moved_origins = true;
            }
            Err(problem) => {
                let profile = full_profile.get_or_insert_with(|| scan(u64::MAX));
                let revised = columns.plan(profile)?;
                if !can_retry || revised.parses_like(&plan) {
                    return Err(Error::Data(diagnosis::describe(&problem, &columns, &plan, profile)));
                }
                plan = revised;
            }
        }
        *input = replay.reopen()?;
    }
}

/// Returns the error for a first line that may be a header or a row. It includes the other options that are
/// needed if the line is a header.
fn ambiguous_header_error(
    ambiguity: &AmbiguousDialect,
    input: &mut Input,
    replay: &Replay,
    reader: Reader,
) -> Error {
    let question = input.file_error(ambiguity);
    if reader.options.header.is_some() {
        return question;
    }
    let options = &ReadOptions { header: Some(true), ..reader.options.clone() };
    let (problems, mut fix) = match read(input, replay, Reader { options, ..reader }) {
        Ok(_) => (question.to_string(), Fix::default()),
        Err(error) => match Fix::split(&error.to_string()) {
            Some((problems, fix)) => (format!("{question}; with a header: {problems}"), fix),
            None => return question,
        },
    };
    fix.set("header", ["yes"]);
    Error::Data(fix.append_to(&problems))
}

/// Parses all rows. The inner error is a problem that another plan or other options may resolve.
fn parse<'a>(
    input: &mut Input,
    layout: &Layout,
    plan: &Plan,
    reader: Reader<'a>,
) -> Result<std::result::Result<RowParser<'a>, String>> {
    if let Some(question) = plan.questions().next() {
        return Ok(Err(input.file_error(question).to_string()));
    }
    let separator = layout.dialect.separator;
    let mut parser = RowParser::new(plan.clone(), &layout.dialect, reader);
    let mut splitter = FieldSplitter::new(separator);
    layout.skip_header(input)?;
    let parsed = input.for_each_row_line(|line| {
        parser.next_line();
        match separator {
            _ if !splitter.is_open() && line.iter().all(|byte| *byte == b' ') => parser.blank_line()?,
            Separator::Byte(byte) if !splitter.is_open() && memchr::memchr(b'"', line).is_none() => {
                let fields = line.split(|other| *other == byte).map(<[u8]>::trim_ascii);
                parser.add_line(layout, fields, |parser| parser.parse_unquoted_row(line, byte))?;
            }
            _ if splitter.add(line)? => {
                parser.add_line(layout, splitter.fields(), |parser| parser.parse_row(splitter.fields()))?
            }
            _ => {}
        }
        Ok(splitter.is_open())
    });
    match (parsed, parser.bad_value.take()) {
        (Ok(()), _) => Ok(Ok(parser)),
        (Err(_), Some(bad_value)) => {
            let line = input.line().saturating_sub(bad_value.lines_back).max(1);
            Ok(Err(input.error_at(line, bad_value.message).to_string()))
        }
        (Err(error), None) => Err(error),
    }
}
