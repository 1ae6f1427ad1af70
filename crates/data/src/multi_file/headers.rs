//! Finds the first row in each file of a table. A later file may or may not repeat the header.

use crate::container::is_columnar;
use crate::input::{BYTE_ORDER_MARK, Input};
use crate::messages::{count_with_noun, join_truncated};
use crate::reader::{Purpose, Reader};
use dunlin_error::Result;
use dunlin_text::{
    AmbiguousDialect, Dialect, FieldSplitter, Hints, Row, is_missing, parse_number, rows, sniff,
};
use std::collections::{BTreeMap, BTreeSet};

/// A first row that recurs more often than this is data, unless more distinct rows than copies follow.
const MIN_ROWS_PER_HEADER: usize = 8;

/// The header cells below each column's name, such as its unit.
pub(crate) type Subheader = BTreeMap<String, String>;

/// The first file of a table, which the others must match.
pub(crate) struct FirstTable {
    pub(crate) name: String,
    pub(crate) dialect: Dialect,
    pub(crate) subheader: Subheader,
    pub(crate) hints: Hints,
    /// Whether later files are read as older releases did, which stored runs rely on.
    pub(crate) legacy_rules: bool,
}

impl FirstTable {
    /// Detects the dialect of a later file that starts with `head`. A few rows are weak evidence of a header, so its first
    /// row is compared with the known one.
    fn sniff_later(&self, head: &str) -> std::result::Result<Dialect, AmbiguousDialect> {
        let (names, hints) = (&self.dialect.names, self.hints);
        let layout = Dialect { first_line: 1, ..self.dialect.clone() };
        let mut later_rows = rows(head, &layout).flatten();
        let Some(Row { fields, .. }) = later_rows.next().filter(|_| !self.legacy_rules) else {
            return sniff(head, &hints);
        };
        let is_number = |field: &String| parse_number(field, self.dialect.decimals).is_some();
        let is_name = |field: &&String| !field.is_empty() && names.contains(field);
        let shared_names = || fields.iter().filter(is_name);
        let resembles_header = 2 * shared_names().count() > fields.len() && !shared_names().all(is_number);
        if fields == *names || resembles_header && later_rows.next().is_none() {
            return sniff(head, &Hints { header: Some(true), ..hints });
        }
        // `--header yes` need not apply to a row with numbers, unless the known names include numbers too.
        let is_data =
            shared_names().next().is_none() && fields.iter().any(is_number) && !names.iter().any(is_number);
        let detected = is_data.then(|| sniff(head, &Hints { header: None, ..hints }).ok()).flatten();
        let mut dialect =
            detected.filter(|dialect| dialect.names.is_empty()).map_or_else(|| sniff(head, &hints), Ok)?;
        // Unless the first file starts with titles or comments, a line that resembles the rows is one of them.
        if self.dialect.first_line <= 1 + usize::from(!names.is_empty()) {
            include_similar_rows(head, &mut dialect, |_| true);
        }
        Ok(dialect)
    }
}

/// Skips the title lines and header of `next`, if it has any. Returns warnings if it may be misread.
///
/// # Errors
/// Returns [`Error::Data`] describing the difference if its columns do not match those of the first file.
pub(crate) fn skip_header(next: &mut Input, table: &FirstTable) -> Result<Vec<String>> {
    let FirstTable { name: file, dialect: first, .. } = table;
    let head = read_head(next, table.legacy_rules)?;
    if head.trim().is_empty() {
        return Ok(Vec::new());
    }
    let dialect = table.sniff_later(&head).map_err(|error| next.file_error(error))?;
    let mismatch = |problem: String| {
        Err(next.file_error(match is_columnar(next.name())? {
            true => {
                format!("this is a Parquet or Arrow file, but {file} is text; select one kind with a pattern")
            }
            false => {
                format!("{problem}; all files of a dataset must have the same columns, in the same order")
            }
        }))
    };
    if dialect.width != first.width {
        let extra_name = |one: &Dialect, other: &Dialect| {
            one.names.iter().find(|name| !other.names.contains(name)).cloned()
        };
        let detail = match (extra_name(first, &dialect), extra_name(&dialect, first)) {
            (Some(name), _) if !dialect.names.is_empty() => format!(" ({name:?} is missing)"),
            (None, Some(name)) if !first.names.is_empty() => format!(" (without {name:?})"),
            _ => String::new(),
        };
        return mismatch(format!("{} columns, but {file} has {}{detail}", dialect.width, first.width));
    }
    if dialect.separator != first.separator && first.width > 1 {
        return mismatch(format!(
            "separated by {}, but {file} is separated by {}",
            dialect.separator, first.separator
        ));
    }
    // If a file was split into parts, only the first part has a header.
    if !dialect.names.is_empty() && dialect.names != first.names {
        let positions = 0..dialect.names.len().max(first.names.len());
        let name =
            |dialect: &Dialect, position: usize| dialect.names.get(position).cloned().unwrap_or_default();
        let position = positions
            .into_iter()
            .find(|position| name(&dialect, *position) != name(first, *position))
            .unwrap_or(0);
        return mismatch(match first.names.is_empty() {
            true => {
                format!("this file has a header ({}), but {file} does not", dialect.names.join(", "))
            }
            false => {
                format!(
                    "column {} is {:?}, but it is {:?} in {file}",
                    position + 1,
                    name(&dialect, position),
                    name(first, position)
                )
            }
        });
    }
    // Do not skip empty rows below the header, because they need predictions too.
    let is_empty = |line: &&&str| line.bytes().all(|byte| b",;|\t\" ".contains(&byte));
    let preceding_lines: Vec<&str> = head.lines().take(dialect.first_line - 1).collect();
    next.skip(preceding_lines.len() - preceding_lines.iter().rev().take_while(is_empty).count())?;
    let unit_warning =
        subheader_warning((&read_subheader(&head, &dialect), next.name()), (&table.subheader, file));
    let warnings = [skipped_rows_warning(next.name(), &head, &dialect), unit_warning];
    Ok(warnings.into_iter().flatten().collect())
}

/// Returns the subheader of a table that starts with `head`. It is empty if the column names are its last header row.
pub(crate) fn read_subheader(head: &str, dialect: &Dialect) -> Subheader {
    let from_start = Dialect { first_line: 1, ..dialect.clone() };
    let header = rows(head, &from_start).flatten().take_while(|row| row.line < dialect.first_line);
    let mut subheader = Subheader::new();
    for row in header.skip_while(|row| row.fields != dialect.names).skip(1) {
        for (name, cell) in dialect.names.iter().zip(row.fields) {
            let text = subheader.entry(name.clone()).or_default();
            *text = format!("{text} {cell}").trim().into();
        }
    }
    subheader
}

/// Returns a warning if two tables, each with its name, have different text below the name of a column.
pub(crate) fn subheader_warning(
    (found, name): (&Subheader, &str),
    (expected, other_name): (&Subheader, &str),
) -> Option<String> {
    let mut pairs = found.iter().filter_map(|(column, text)| Some((column, text, expected.get(column)?)));
    let (column, text, other) =
        pairs.find(|(_, text, other)| text != other && !text.is_empty() && !other.is_empty())?;
    Some(format!(
        "column {column:?} is marked {text:?} in {name}, but {other:?} in {other_name}; if these are units, convert the values"
    ))
}

/// Returns a warning if a later `file` without a header starts with skipped lines that may be rows.
fn skipped_rows_warning(file: &str, head: &str, dialect: &Dialect) -> Option<String> {
    let from_start = Dialect { first_line: 1, ..dialect.clone() };
    let skipped = rows(head, &from_start).flatten().take_while(|row| row.line < dialect.first_line);
    let count = skipped.filter(|row| row.fields.len() == dialect.width).count() as u64;
    (count > 0 && dialect.names.is_empty()).then(|| {
        let lines = count_with_noun(count, "line");
        format!("skipped {lines} at the start of {file} as a title or comment; if they are rows, add the header to that file")
    })
}

/// Returns the first lines of a table, as [`without_byte_order_mark`] gives them.
pub(crate) fn read_head(input: &mut Input, legacy_rules: bool) -> Result<String> {
    let head = input.first_lines()?;
    let lines = head.split_inclusive('\n').map(|line| line.trim_start_matches(BYTE_ORDER_MARK));
    Ok(if legacy_rules { head } else { lines.collect() })
}

/// Removes the byte order mark that a `line` has if it was the first of a concatenated file, and those of empty files.
#[inline(always)]
pub(crate) fn without_byte_order_mark(mut line: &[u8], legacy_rules: bool) -> &[u8] {
    while let Some(rest) = line.strip_prefix(BYTE_ORDER_MARK.as_bytes()).filter(|_| !legacy_rules) {
        line = rest;
    }
    line
}

/// Gives `dialect` the header that `detect` finds in `head` without the copies of its first row. The copies in concatenated
/// files make a header look like data. Returns a warning if the row remains data, but may be a header.
pub(crate) fn find_repeated_header<E>(
    head: &str,
    dialect: &mut Dialect,
    reader: Reader,
    detect: impl FnOnce(&str) -> std::result::Result<Option<Dialect>, E>,
) -> std::result::Result<Option<String>, E> {
    let Some((head, are_adjacent)) = without_copies_of_first_row(head, dialect, reader) else {
        return Ok(None);
    };
    let Some(retried) = detect(&head)?.filter(|retried| !retried.names.is_empty()) else { return Ok(None) };
    // Adjacent copies come from files without rows, or may be a duplicated row of data.
    if are_adjacent {
        return Ok(Some(format!(
            "the first row ({}) is repeated, and is read as data; use --header yes if it is a header, or confirm with --header no",
            join_truncated(retried.names.into_iter())
        )));
    }
    *dialect = retried;
    Ok(None)
}

/// Returns `head` without the copies of its first row, if `dialect` has no header and there are a few of them, and
/// whether they all follow that row directly.
fn without_copies_of_first_row(head: &str, dialect: &Dialect, reader: Reader) -> Option<(String, bool)> {
    let is_decided = !dialect.names.is_empty()
        || reader.options.header.is_some()
        || reader.schema.is_some_and(|schema| schema.header == Some(false));
    if is_decided || reader.legacy_rules || dialect.width < 2 {
        return None;
    }
    let lines: Vec<&str> = head.lines().collect();
    let (start, rest) = lines.split_at_checked(dialect.first_line)?;
    let parts: Vec<&[&str]> = rest.split(|line| start.last() == Some(line)).collect();
    let (complete, others) = (parts.split_last()?.1, parts.concat());
    let is_rare = complete.len() * MIN_ROWS_PER_HEADER <= others.len()
        || complete.len() < BTreeSet::from_iter(&others).len();
    let are_adjacent = complete.iter().all(|part| part.is_empty());
    (is_rare && !complete.is_empty()).then(|| ([start, &others].concat().join("\n") + "\n", are_adjacent))
}

/// Moves the first row of a table without a header back over rows such as `#1004,2,3`, which were mistaken for comments.
/// Every row needs a prediction, so for that purpose it also moves over empty rows and those that resemble titles.
pub(crate) fn include_leading_rows(head: &str, dialect: &mut Dialect, reader: Reader) {
    let decimals = dialect.decimals;
    let has_number = |fields: &[String]| fields.iter().any(|field| parse_number(field, decimals).is_some());
    if reader.purpose == Purpose::Prediction {
        include_rows(head, dialect, |_| true);
    } else if !reader.legacy_rules {
        include_similar_rows(head, dialect, |fields| fields[0].starts_with('#') && has_number(fields));
    }
}

/// Includes the lines that `may_be_row`, and that have no text where the first row has a number.
fn include_similar_rows(head: &str, dialect: &mut Dialect, may_be_row: impl Fn(&[String]) -> bool) {
    let Some(first) = rows(head, dialect).flatten().next().filter(|_| dialect.names.is_empty()) else {
        return;
    };
    let decimals = dialect.decimals;
    let is_number = |field: &String| parse_number(field, decimals).is_some();
    let fits =
        |(field, below): (&String, &String)| is_number(field) || is_missing(field) || !is_number(below);
    include_rows(head, dialect, |fields| may_be_row(fields) && fields.iter().zip(&first.fields).all(fits));
}

/// Moves the first row back over empty rows and, without a header, over lines of the table's width that `may_be_row`.
fn include_rows(head: &str, dialect: &mut Dialect, may_be_row: impl Fn(&[String]) -> bool) {
    let preceding_lines: Vec<&str> = head.lines().take(dialect.first_line - 1).collect();
    let is_row = |line: &&&str| {
        let mut splitter = FieldSplitter::new(dialect.separator);
        if splitter.add(line.as_bytes()) != Ok(true) {
            return false;
        }
        let fields: Vec<String> =
            splitter.fields().map(|field| String::from_utf8_lossy(field).into()).collect();
        let may_be_data = dialect.names.is_empty() && !line.starts_with("# ") && !line.starts_with("sep=");
        fields.iter().all(String::is_empty)
            || may_be_data && fields.len() == dialect.width && may_be_row(&fields)
    };
    dialect.first_line -= preceding_lines.iter().rev().take_while(is_row).count();
}
