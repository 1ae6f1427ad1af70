//! Reads delimited text through `dunlin_text`, which handles decompression, decoding and splitting.

use crate::{Error, Result};
use dunlin_text::{
    Decimals, DecodingReader, Dialect, Encoding, Hints, Row, decompress, is_missing, parse_number, rows,
    sniff,
};
use std::io::{Cursor, ErrorKind, Read};

/// Maximum input size in bytes, enough for any trace of [`MAX_INTERVALS`](crate::trace::MAX_INTERVALS) rows.
const MAX_BYTES: u64 = 1 << 30;
/// Maximum field size, in bytes.
const MAX_FIELD_BYTES: usize = 4096;

/// Reads all of `reader` and returns the text with any notes for the user.
///
/// # Errors
/// Returns [`Error::Data`] if the input is unreadable, binary or too large.
pub(crate) fn read_text(reader: impl Read, name: &str) -> Result<(String, Vec<String>)> {
    let read_error = |error: std::io::Error| Error::data(format!("{name}: cannot be read: {error}"));
    let mut bytes = Vec::new();
    reader.take(MAX_BYTES + 1).read_to_end(&mut bytes).map_err(read_error)?;
    let decompressed = decompress(Box::new(Cursor::new(bytes))).map_err(read_error)?;
    let mut decoded = DecodingReader::new(decompressed.reader, None).map_err(read_error)?;
    let mut text = Vec::new();
    if let Err(error) = decoded.by_ref().take(MAX_BYTES + 1).read_to_end(&mut text) {
        let line = 1 + text.iter().filter(|byte| **byte == b'\n').count();
        return Err(match error.kind() {
            ErrorKind::UnexpectedEof => {
                Error::data(format!("{name}:{line}: the compressed file is truncated"))
            }
            _ => Error::data(format!("{name}:{line}: {error}")),
        });
    }
    if text.len() as u64 > MAX_BYTES {
        return Err(Error::data(format!("{name}: more than {MAX_BYTES} bytes")));
    }
    let found = decoded.found();
    let text = String::from_utf8(text).ok().filter(|_| found.encoding.is_some());
    let text = text.ok_or_else(|| Error::data(format!("{name}: not a text file")))?;
    let non_utf8 = found.encoding.filter(|encoding| *encoding != Encoding::UTF_8);
    Ok((text, non_utf8.map(|encoding| format!("read as {}", encoding.name())).into_iter().collect()))
}

/// Text split into rows.
pub(crate) struct Table<'a> {
    name: &'a str,
    text: &'a str,
    dialect: Dialect,
}

impl<'a> Table<'a> {
    /// Detects the format of `text`.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the format is ambiguous.
    pub(crate) fn new(text: &'a str, name: &'a str) -> Result<Table<'a>> {
        let hints = Hints { worded: true, ..Hints::default() };
        // Treat ambiguous commas as decimal separators, because counts and prices rarely reach the thousands.
        let with_commas = Hints { decimals: Some(Decimals::Comma), ..hints };
        let dialect = sniff(text, &hints).or_else(|_| sniff(text, &with_commas));
        let dialect = dialect.map_err(|ambiguity| Error::data(format!("{name}: {ambiguity}")))?;
        Ok(Table { name, text, dialect })
    }

    /// Returns the column names without trailing empty ones, or an empty slice if there is no header.
    pub(crate) fn names(&self) -> &[String] {
        let names = &self.dialect.names;
        &names[..names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1)]
    }

    /// Returns the 1-based number and text of the first line that is neither empty nor a comment.
    pub(crate) fn first_line(&self) -> (usize, &'a str) {
        let is_row = |line: &str| !line.trim().is_empty() && !line.starts_with('#');
        let mut lines = (1..).zip(self.text.lines());
        lines.find(|(_, line)| is_row(line)).map_or((1, ""), |(number, line)| (number, line.trim()))
    }

    /// Returns the line with the 1-based `number`.
    pub(crate) fn line(&self, number: usize) -> &'a str {
        self.text.lines().nth(number.saturating_sub(1)).unwrap_or_default().trim()
    }

    /// Returns the data rows with their 1-based line numbers, dropping empty fields beyond the header's
    /// width.
    pub(crate) fn rows(&self) -> impl Iterator<Item = Result<Row>> {
        let width = self.names().len();
        // A spreadsheet error such as #REF! is not a comment.
        let is_comment = |row: &Row| row.fields[0].starts_with('#') && !is_missing(&row.fields[0]);
        let rows = rows(self.text, &self.dialect).filter(move |row| !row.as_ref().is_ok_and(is_comment));
        rows.map(move |row| {
            let mut row = row.map_err(|problem| {
                let location =
                    problem.strip_prefix("line ").map_or_else(|| format!(" {problem}"), String::from);
                Error::data(format!("{}:{location}", self.name))
            })?;
            if row.fields.iter().any(|field| field.len() > MAX_FIELD_BYTES) {
                return Err(Error::data(format!(
                    "{}:{}: more than {MAX_FIELD_BYTES} bytes in a field",
                    self.name, row.line
                )));
            }
            while width > 0 && row.fields.len() > width && row.fields.last().is_some_and(String::is_empty) {
                row.fields.pop();
            }
            Ok(row)
        })
    }

    /// Parses a field as a number.
    pub(crate) fn number(&self, field: &str) -> Option<f64> {
        parse_number(field, self.dialect.decimals)
    }
}
