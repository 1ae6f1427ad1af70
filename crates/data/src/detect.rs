//! Format detection from a file's name and first lines.

use super::input::{Input, base_name};
use super::messages::excerpt;
use super::parse::tokens;
use super::{Format, Kind, Reader, csv, idx, matrix_market, ratings};
use dunlin_error::Result;
use dunlin_text::{Hints, Separator, rows, sniff};

/// Detects the format from the file's magic bytes and name, or else from its first lines.
pub(crate) fn detect(input: &mut Input, reader: Reader) -> Result<Format> {
    let options = reader.options;
    let name = base_name(input.name()).to_ascii_lowercase();
    let has_suffix = |suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(suffix));
    let head = input.head(64 << 10)?.to_vec();
    if head.is_empty() {
        return Err(input.file_error("the file is empty"));
    }
    if idx::matches_format(&head) {
        return Ok(Format::Idx);
    }
    let is_control = |byte: &u8| *byte < b' ' && !b"\t\n\r\x0c".contains(byte);
    if let Some(offset) = head.iter().take(4096).position(is_control) {
        let line = 1 + memchr::memchr_iter(b'\n', &head[..offset]).count() as u64;
        return Err(
            if [&b"PAR1"[..], b"ARROW1", b"\xff\xff\xff\xff"].iter().any(|magic| head.starts_with(magic)) {
                input.file_error("Parquet and Arrow files cannot be read from a pipe or a compressed file; pass the file itself")
            } else if line > 1 {
                input.error_at(
                    line,
                    format!("byte 0x{:02x} is not valid in a text file; remove it", head[offset]),
                )
            } else {
                input.file_error("unsupported binary file; expected text, IDX, gzip or Zstandard")
            },
        );
    }
    if has_suffix(&[".mtx"]) || matrix_market::matches_format(&head) {
        return Ok(Format::MatrixMarket);
    }
    if has_suffix(&[".svm", ".svmlight", ".libsvm"]) {
        return Ok(Format::Svmlight);
    }
    if name.starts_with("docword.") {
        return Ok(Format::Docword);
    }
    let lines = first_lines(&head);
    let has_table_options =
        options.label.is_some() || !options.ignore.is_empty() || !options.categorical.is_empty();
    let kind = options.kind.or(has_table_options.then_some(Kind::Labelled));
    let is_csv = has_suffix(&[".csv"]) || input.is_workbook();
    let format = detect_from_lines(&lines, kind, is_csv);
    // A table with few rows or without numbers, or one with IDs beside its text, is otherwise not recognized.
    if reader.expects_text() && !matches!(format, Some(Format::Docword | Format::Svmlight)) {
        return Ok(Format::Csv);
    }
    // Sentences with commas look like a table, of which a topic model would use only some rows and columns.
    let is_topic_model = reader.is_training() && reader.reads_documents();
    if format == Some(Format::Csv) && is_topic_model && !is_csv && !has_suffix(&[".tsv"]) {
        return Err(input.file_error(
            "this could be plain text or a table; --documents lines reads each line as a document, and \
             --format csv reads a table",
        ));
    }
    format.or(has_suffix(&[".tsv"]).then_some(Format::Csv)).ok_or_else(|| {
        let hint = if kind == Some(Kind::Documents) { ", or --documents lines for plain text" } else { "" };
        let names = Format::NAMES.map(|(name, _)| name).join(", ");
        let snippet = lines.first().map(|line| excerpt(line)).unwrap_or_default();
        input.file_error(format!(
            "cannot detect the format from the first line {snippet:?}; specify one of {names}{hint}"
        ))
    })
}

/// Returns the text format whose rules apply to a table with these column `names`.
pub(crate) fn detect_from_columns(names: &[String], has_vectors: bool, reader: Reader) -> Format {
    let options = reader.options;
    let has_table_options = options.label.is_some() || !options.categorical.is_empty();
    match (options.format, options.kind.or(reader.training_data.map(|data| data.shape.kind))) {
        (Some(format @ (Format::Ratings | Format::Docword)), _) => format,
        (None, Some(Kind::Ratings)) => Format::Ratings,
        _ if reader.expects_text() => Format::Csv,
        // Without word counts, a topic model looks for a column of text.
        (None, Some(Kind::Documents)) if has_vectors || !reader.is_training() => Format::Docword,
        (None, None) if !has_table_options && ratings::find_named_columns(names, options).is_some() => {
            Format::Ratings
        }
        _ => Format::Csv,
    }
}

/// Returns the first complete lines, without blank lines and comments.
fn first_lines(head: &[u8]) -> Vec<&[u8]> {
    let mut lines: Vec<&[u8]> = head.split(|byte| *byte == b'\n').collect();
    if lines.len() > 1 {
        lines.pop();
    }
    lines.retain(|line| tokens(line).next().is_some_and(|token| !token.starts_with(b"#")));
    lines.truncate(50);
    lines
}

fn detect_from_lines(lines: &[&[u8]], kind: Option<Kind>, is_csv: bool) -> Option<Format> {
    let all_integers = |line: &[u8]| tokens(line).all(|token| super::parse::parse_integer(token).is_some());
    let count = |line: &[u8]| tokens(line).count();
    if lines.iter().take(3).all(|line| all_integers(line) && count(line) == 1)
        && lines.get(3).is_none_or(|line| all_integers(line) && count(line) == 3)
        && lines.len() >= 3
    {
        return Some(Format::Docword);
    }
    if is_svmlight(lines) {
        return Some(Format::Svmlight);
    }
    let looks_like_ratings = match ratings::classify(lines) {
        ratings::RatingsEvidence::Strong => true,
        ratings::RatingsEvidence::Weak => !is_csv || kind == Some(Kind::Ratings),
        ratings::RatingsEvidence::Absent => false,
    };
    if looks_like_ratings && kind != Some(Kind::Labelled) || kind == Some(Kind::Ratings) {
        return Some(Format::Ratings);
    }
    (is_csv || csv::matches_format(lines) || is_delimited(lines)).then_some(Format::Csv)
}

/// Returns true if the first line and most others are svmlight rows. A few may be malformed: the reader
/// reports those by line.
fn is_svmlight(lines: &[&[u8]]) -> bool {
    // A row without features is only a label, and is no evidence either way.
    let is_bare_label =
        |line: &[u8]| tokens(line).count() == 1 && !line.iter().any(|byte| b",;|".contains(byte));
    let matches: Vec<bool> =
        lines.iter().filter(|line| !is_bare_label(line)).map(|line| is_svmlight_row(line)).collect();
    matches.first() == Some(&true) && 2 * matches.iter().filter(|is_row| **is_row).count() >= matches.len()
}

/// Returns true for several rows with the same number of delimited fields, even if none of them is numeric.
fn is_delimited(lines: &[&[u8]]) -> bool {
    let text = String::from_utf8_lossy(&lines.join(&b'\n')).into_owned();
    sniff(&text, &Hints::default()).is_ok_and(|dialect| {
        let widths: Vec<usize> = rows(&text, &dialect).flatten().map(|row| row.fields.len()).collect();
        let is_uniform = widths.len() > 2 && widths.iter().all(|width| *width == dialect.width);
        matches!(dialect.separator, Separator::Byte(_)) && dialect.width > 1 && is_uniform
    })
}

/// Returns true for a label followed mostly by `index:value` pairs. Times of day in a table, such as
/// `10:00:00` or `10:00,7`, are not pairs.
fn is_svmlight_row(line: &[u8]) -> bool {
    let is_pair = |token: &&[u8]| {
        let value = super::parse::parse_digits(token, 0).and_then(|(_, end)| token[end..].strip_prefix(b":"));
        value.is_some_and(|value| !value.iter().any(|byte| b":,;|\"".contains(byte)))
    };
    let is_label = |part: &[u8]| match part.first() {
        Some(b'0'..=b'9') => super::parse::parse_float(part, 0).is_some_and(|(_, end)| end == part.len()),
        Some(_) => !part.iter().any(|byte| b"\";|".contains(byte)),
        None => false,
    };
    let mut tokens =
        tokens(line).take_while(|token| !token.starts_with(b"#")).filter(|token| !token.starts_with(b"qid:"));
    let first = tokens.next().unwrap_or_default();
    let (pairs, others): (Vec<_>, Vec<_>) = tokens.partition(is_pair);
    (is_pair(&first) || first.split(|byte| *byte == b',').all(is_label)) && pairs.len() > others.len()
}
