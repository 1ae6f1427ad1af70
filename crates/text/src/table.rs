//! Splitting of lines into fields, with support for quoting and several separators.

use csv_core::{ReadRecordResult, Reader, ReaderBuilder, Terminator};
use std::borrow::Cow;
use std::fmt;

/// The maximum size of a row with an open quote. It keeps a stray quote from consuming the rest of the file.
const MAX_QUOTED_ROW_BYTES: usize = 1 << 20;

/// The separator between the fields of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Separator {
    /// A single byte, such as a comma, semicolon, tab or `|`. Fields may be quoted, with `""` for a literal
    /// quote.
    Byte(u8),
    /// `::`, as in MovieLens files. Quoting is not supported.
    Colons,
    /// Any run of spaces and tabs. Fields may be quoted.
    Blanks,
}

impl fmt::Display for Separator {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Separator::Byte(b',') => "commas",
            Separator::Byte(b';') => "semicolons",
            Separator::Byte(b'\t') => "tabs",
            Separator::Byte(b'|') => "bars",
            Separator::Byte(byte) => return write!(out, "{:?}", *byte as char),
            Separator::Colons => "\"::\"",
            Separator::Blanks => "blanks",
        })
    }
}

/// The decimal mark and thousands separator of numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Decimals {
    /// `1234.5`; commas are not allowed in numbers.
    #[default]
    Plain,
    /// `1,234.5`.
    Point,
    /// `1234,5` or `1.234,5`.
    Comma,
}

/// The dialect and header of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dialect {
    /// The field separator.
    pub separator: Separator,
    /// The number format.
    pub decimals: Decimals,
    /// The number of fields in a row.
    pub width: usize,
    /// The column names, one per field; empty if there is no header.
    pub names: Vec<String>,
    /// The one-based line number of the first data row. The lines above it are the header, titles and
    /// comments.
    pub first_line: usize,
}

/// A parser that splits lines into fields, one row at a time. A row spans several lines if a quoted field
/// contains a newline.
///
/// # Examples
/// ```
/// use dunlin_text::{FieldSplitter, Separator};
/// let mut splitter = FieldSplitter::new(Separator::Byte(b','));
/// assert!(!splitter.add(br#"1, "two"#)? && splitter.add(br#"lines", 3"#)?);
/// assert!(splitter.fields().eq([&b"1"[..], b"two\nlines", b"3"]));
/// # Ok::<(), String>(())
/// ```
#[doc(alias = "tokenizer")]
pub struct FieldSplitter {
    separator: Separator,
    parser: Reader,
    /// Whether a quoted field continues on the next line.
    is_open: bool,
    /// The concatenated fields of the current row, in the first `length` bytes.
    fields: Vec<u8>,
    length: usize,
    /// The end of each field in `fields`, in the first `count` elements.
    ends: Vec<usize>,
    count: usize,
}

impl FieldSplitter {
    /// Creates a parser for lines with the given separator.
    pub fn new(separator: Separator) -> FieldSplitter {
        let byte = match separator {
            Separator::Byte(byte) => byte,
            Separator::Colons | Separator::Blanks => b' ',
        };
        let parser = ReaderBuilder::new().delimiter(byte).terminator(Terminator::Any(b'\n')).build();
        FieldSplitter {
            separator,
            parser,
            is_open: false,
            fields: Vec::new(),
            length: 0,
            ends: Vec::new(),
            count: 0,
        }
    }

    /// Returns whether a quoted field of the current row continues on the next line.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Adds a line without its line ending. Returns whether the row is complete.
    ///
    /// # Errors
    /// Returns a message if a quote stays open for more than 1 MiB, or if text follows the closing quote of a field
    /// with several lines.
    pub fn add(&mut self, line: &[u8]) -> Result<bool, String> {
        match self.is_open {
            true => self.check_closing_quote(line)?,
            false => (self.length, self.count) = (0, 0),
        }
        match self.separator {
            Separator::Colons => {
                let mut from = 0;
                for offset in memchr::memmem::find_iter(line, b"::") {
                    self.push(&line[from..offset]);
                    from = offset + 2;
                }
                self.push(&line[from..]);
            }
            Separator::Byte(byte) => self.is_open = !self.feed(&trim_before_quotes(line, byte, self.is_open)),
            Separator::Blanks => self.is_open = !self.feed(&collapse_whitespace(line, self.is_open)),
        }
        if self.is_open && self.length > MAX_QUOTED_ROW_BYTES {
            return Err("unterminated quote, or a row of several lines that exceeds 1 MiB".into());
        }
        Ok(!self.is_open)
    }

    /// Returns the fields of the completed row, unquoted and trimmed.
    pub fn fields(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.untrimmed_fields().map(<[u8]>::trim_ascii)
    }

    /// Returns the unquoted fields of the completed row, with any whitespace around their values.
    pub fn untrimmed_fields(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let ends = &self.ends[..self.count];
        let starts = std::iter::once(&0).chain(ends);
        starts.zip(ends).map(|(start, end)| &self.fields[*start..*end])
    }

    /// Checks that the open field ends at its closing quote, if that is in `line`. Otherwise the two quotes belong to
    /// different rows, which the parser would merge.
    fn check_closing_quote(&self, line: &[u8]) -> Result<(), String> {
        let Some(rest) = after_closing_quote(line) else { return Ok(()) };
        let is_end_of_field = match self.separator {
            Separator::Byte(byte) => rest
                .iter()
                .find(|next| **next == byte || !next.is_ascii_whitespace())
                .is_none_or(|next| *next == byte),
            Separator::Colons | Separator::Blanks => rest.first().is_none_or(u8::is_ascii_whitespace),
        };
        if is_end_of_field {
            return Ok(());
        }
        let start = self.ends[..self.count].last().copied().unwrap_or(0);
        let distance = memchr::memchr_iter(b'\n', &self.fields[start..self.length]).count();
        let lines = if distance == 1 { "line" } else { "lines" };
        Err(format!(
            "a quoted field starts {distance} {lines} above and has no valid closing quote; enclose such a field in quotes and \
             write a quote inside it as \"\" (in Spark, set the option escape to \")"
        ))
    }

    fn push(&mut self, field: &[u8]) {
        self.fields.truncate(self.length);
        self.fields.extend_from_slice(field);
        self.length = self.fields.len();
        self.ends.truncate(self.count);
        self.ends.push(self.length);
        self.count += 1;
    }

    /// Feeds a line to the CSV parser. Returns whether the row is complete.
    fn feed(&mut self, line: &[u8]) -> bool {
        if line.is_empty() && !self.is_open {
            self.push(b"");
            return true;
        }
        let mut chunks = [line, b"\n"].into_iter().filter(|chunk| !chunk.is_empty());
        let Some(mut chunk) = chunks.next() else { return false };
        loop {
            // The output is never longer than the input.
            self.fields.resize(self.fields.len().max(self.length + chunk.len() + 1), 0);
            self.ends.resize(self.ends.len().max(self.count + 64), 0);
            let (result, read, written, ends) =
                self.parser.read_record(chunk, &mut self.fields[self.length..], &mut self.ends[self.count..]);
            (self.length, self.count, chunk) = (self.length + written, self.count + ends, &chunk[read..]);
            if let ReadRecordResult::Record | ReadRecordResult::End = result {
                return true;
            }
            if chunk.is_empty() {
                match chunks.next() {
                    Some(next) => chunk = next,
                    None => return false,
                }
            }
        }
    }
}

/// Returns the text after the first quote in `text` that is not doubled.
fn after_closing_quote(mut text: &[u8]) -> Option<&[u8]> {
    loop {
        text = &text[memchr::memchr(b'"', text)? + 1..];
        match text.strip_prefix(b"\"") {
            Some(rest) => text = rest,
            None => return Some(text),
        }
    }
}

/// Removes whitespace before the opening quote of a field, which would keep the parser from recognizing the
/// quote.
fn trim_before_quotes(line: &[u8], separator: u8, mut is_quoted: bool) -> Cow<'_, [u8]> {
    let has_blank = |offset: usize| offset > 0 && is_blank(line[offset - 1], separator);
    if !memchr::memchr_iter(b'"', line).any(has_blank) {
        return Cow::Borrowed(line);
    }
    let (mut out, mut offset, mut at_field_start) = (Vec::with_capacity(line.len()), 0, !is_quoted);
    while offset < line.len() {
        if at_field_start && !is_quoted {
            let blanks = line[offset..].iter().take_while(|byte| is_blank(**byte, separator)).count();
            if line.get(offset + blanks) == Some(&b'"') {
                offset += blanks;
            }
        }
        is_quoted ^= line[offset] == b'"';
        at_field_start = !is_quoted && line[offset] == separator;
        out.push(line[offset]);
        offset += 1;
    }
    Cow::Owned(out)
}

fn is_blank(byte: u8, separator: u8) -> bool {
    byte != separator && (byte == b' ' || byte == b'\t')
}

/// Trims `line` and replaces each run of whitespace outside quotes with one space.
fn collapse_whitespace(line: &[u8], mut is_quoted: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(line.len());
    let trimmed = if is_quoted { line } else { line.trim_ascii() };
    for byte in trimmed {
        is_quoted ^= *byte == b'"';
        match byte {
            b' ' | b'\t' if !is_quoted && out.last() == Some(&b' ') => {}
            b' ' | b'\t' if !is_quoted => out.push(b' '),
            _ => out.push(*byte),
        }
    }
    out
}

/// A row of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The one-based number of the line on which the row starts.
    pub line: usize,
    /// The fields, unquoted and trimmed.
    pub fields: Vec<String>,
}

/// Returns the data rows of a text that is in memory. Blank lines and rows that contain only separators are
/// skipped.
///
/// An error is a message that starts with the line number, and it ends the iteration.
pub fn rows(text: &str, dialect: &Dialect) -> impl Iterator<Item = Result<Row, String>> {
    split_rows(text, dialect.separator)
        .skip_while(|row| row.as_ref().is_ok_and(|row| row.line < dialect.first_line))
}

/// Returns all non-empty rows of `text`, including the header.
pub(crate) fn split_rows(text: &str, separator: Separator) -> impl Iterator<Item = Result<Row, String>> {
    let mut lines = text.lines().zip(1..);
    let mut splitter = FieldSplitter::new(separator);
    std::iter::from_fn(move || {
        loop {
            let (line, number) = lines.next()?;
            let mut complete = splitter.add(line.as_bytes());
            while let Ok(false) = complete {
                complete = match lines.next() {
                    Some((line, _)) => splitter.add(line.as_bytes()),
                    None => Err("unterminated quote".into()),
                };
            }
            if let Err(message) = complete {
                lines.by_ref().for_each(drop);
                return Some(Err(format!("line {number}: {message}")));
            }
            let fields = splitter.fields().map(|field| String::from_utf8_lossy(field).into_owned());
            let row = Row { line: number, fields: fields.collect() };
            if row.fields.iter().any(|field| !field.is_empty()) {
                return Some(Ok(row));
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(line: &str, separator: Separator) -> Vec<String> {
        let mut splitter = FieldSplitter::new(separator);
        assert_eq!(splitter.add(line.as_bytes()), Ok(true), "{line}");
        splitter.fields().map(|field| String::from_utf8(field.to_vec()).unwrap()).collect()
    }

    #[test]
    fn fields_are_unquoted_and_trimmed() {
        let comma = Separator::Byte(b',');
        assert_eq!(fields("1, 2 ,,\"a,\"\"b\" ,x", comma), ["1", "2", "", "a,\"b", "x"]);
        assert_eq!(fields("a,  \"b, \"\"c\"\", \" , d\"", comma), ["a", "b, \"c\",", "d\""]);
        assert_eq!(fields("", comma), [""]);
        assert_eq!(fields("a,", comma), ["a", ""]);
        assert_eq!(fields("1::Lee, Ann::5", Separator::Colons), ["1", "Lee, Ann", "5"]);
        assert_eq!(fields("  1 \t \"a  b\"   3 ", Separator::Blanks), ["1", "a  b", "3"]);
        assert_eq!(fields("1\t\t 3", Separator::Byte(b'\t')), ["1", "", "3"]);
    }

    #[test]
    fn multiline_fields_must_end_at_their_closing_quote() {
        for (separator, valid, invalid) in [
            (Separator::Byte(b','), [r#"b""c" ,1"#, "b\"\r"], [r#"2,"b",1"#, r#"b"" "c"#]),
            (Separator::Byte(b'\t'), ["b\"\t1", "b\" "], ["2\t12\" single\t1", "\"b"]),
            (Separator::Blanks, ["b\" 1", "b\""], ["2 \"b\" 1", "b\",1"]),
        ] {
            let complete = |line: &str| {
                let mut splitter = FieldSplitter::new(separator);
                assert_eq!([splitter.add(b"\"a"), splitter.add(b"")], [Ok(false), Ok(false)]);
                splitter.add(line.as_bytes())
            };
            assert_eq!(valid.map(complete), [Ok(true), Ok(true)], "{separator}");
            for message in invalid.map(|line| complete(line).unwrap_err()) {
                assert!(message.starts_with("a quoted field starts 2 lines above"), "{message}");
            }
        }
    }

    #[test]
    fn multiline_rows_report_their_first_line() {
        let text = "a,b\n\n,\n\"x\n\ny\",2\r\n3,4\n5,\"6\n";
        let actual: Vec<_> = split_rows(text, Separator::Byte(b',')).collect();
        let row = |line, fields: [&str; 2]| Ok(Row { line, fields: fields.map(String::from).into() });
        assert_eq!(actual[..3], [row(1, ["a", "b"]), row(4, ["x\n\ny", "2"]), row(7, ["3", "4"])]);
        assert_eq!(actual[3..], [Err("line 8: unterminated quote".into())]);
    }
}
