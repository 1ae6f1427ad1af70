//! Escaping of text in the delimited tables that Dunlin writes.

use std::borrow::Cow;

/// Escapes `text` for use as one cell of a tab-separated table.
///
/// Text that a spreadsheet would evaluate as a formula gets a leading `'`; signed numbers are unchanged. Text that contains a
/// quote, a tab or a line break is quoted as in RFC 4180. Other control characters become spaces.
///
/// # Examples
/// ```
/// use dunlin_data::tsv_cell;
/// assert_eq!(tsv_cell("-1.5"), "-1.5");
/// assert_eq!(tsv_cell("=1+1"), "'=1+1");
/// assert_eq!(tsv_cell("12\"\tpizza"), "\"12\"\"\tpizza\"");
/// ```
pub fn tsv_cell(text: &str) -> Cow<'_, str> {
    table_cell(text, b'\t')
}

/// Works like [`tsv_cell`] for a table with this `separator`.
pub fn table_cell(text: &str, separator: u8) -> Cow<'_, str> {
    // Most IDs are printable ASCII text that starts with a letter or a digit.
    let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) & (byte != b'"') & (byte != separator);
    if text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.bytes().all(is_plain) {
        return Cow::Borrowed(text);
    }
    let needs_quotes = |c: char| matches!(c, '"' | '\t' | '\n' | '\r') || c == char::from(separator);
    let mut cell = Cow::Borrowed(text);
    if cell.contains(is_unprintable) {
        cell = cell.replace(is_unprintable, " ").into();
    }
    if is_formula(&cell) {
        cell = format!("'{cell}").into();
    }
    if cell.contains(needs_quotes) {
        cell = format!("\"{}\"", cell.replace('"', "\"\"")).into();
    }
    cell
}

/// Returns whether a program that reads the result of [`table_cell`] gets other text than `text`.
pub fn is_altered_in_table(text: &str) -> bool {
    text.contains(is_unprintable) || is_formula(text)
}

pub(crate) fn is_unprintable(character: char) -> bool {
    character.is_control() && !matches!(character, '\t' | '\n' | '\r')
}

/// Returns whether a spreadsheet would evaluate `text`. A sign on its own, which is a common class name, is plain text.
pub(crate) fn is_formula(text: &str) -> bool {
    let text = text.trim();
    text.len() > 1 && text.starts_with(['=', '+', '-', '@']) && !text.parse().is_ok_and(f64::is_finite)
}
