//! Detection of a table's separator, number format and header from its first lines.

use crate::table::{Decimals, Dialect, Row, Separator, split_rows};
use std::collections::HashSet;
use std::fmt;

/// The number of rows that are sampled.
const SAMPLE_ROWS: usize = 200;

/// The maximum number of rows in a stacked header, that is, one that spans several rows.
const MAX_HEADER_ROWS: usize = 4;

/// The candidate separators, most likely first.
const SEPARATORS: [Separator; 6] = [
    Separator::Byte(b','),
    Separator::Byte(b';'),
    Separator::Byte(b'\t'),
    Separator::Byte(b'|'),
    Separator::Colons,
    Separator::Blanks,
];

/// Properties of a table that are known in advance and need not be detected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hints {
    /// Whether the table has a header; auto-detected if `None`.
    pub header: Option<bool>,
    /// The number format, [`Decimals::Point`] or [`Decimals::Comma`]; auto-detected if `None`.
    pub decimals: Option<Decimals>,
    /// Whether column names are never numbers. In feature tables they can be, for example years or positions.
    #[doc(alias = "has_text_header")]
    pub worded: bool,
}

/// The error for a table that can be parsed in two ways. Its message gives the line, both interpretations,
/// and the flags that select them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AmbiguousDialect {
    /// The one-based number of the ambiguous line.
    pub line: usize,
    /// The two interpretations, as fragments of a question.
    #[doc(alias = "interpretations")]
    pub readings: [String; 2],
    /// The flags that select the first and the second interpretation.
    pub flags: [&'static str; 2],
}

impl fmt::Display for AmbiguousDialect {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ([one, other], [first, second]) = (&self.readings, self.flags);
        write!(out, "line {}: {one}, or {other}? Use {first} or {second}", self.line)
    }
}

impl std::error::Error for AmbiguousDialect {}

/// Detects how to parse a table from `head`, its first complete lines.
///
/// # Errors
/// Returns [`AmbiguousDialect`] if the header or the decimal mark is ambiguous.
pub fn sniff(head: &str, hints: &Hints) -> Result<Dialect, AmbiguousDialect> {
    let (separator, mut rows) = detect_separator(head);
    let comment = take_comments(&mut rows, separator);
    let width = modal_width(&rows);
    while is_title(&rows, width) {
        rows.remove(0);
    }
    let decimals = detect_decimals(&rows, hints)?;
    let mut dialect = Dialect { separator, decimals, width, names: Vec::new(), first_line: 1 };
    let Some(first) = rows.first() else { return Ok(dialect) };
    dialect.first_line = first.line;
    if let Some(names) = comment.filter(|names| names.len() == width && hints.header != Some(false)) {
        dialect.names = names;
        return Ok(dialect);
    }
    let stacked = stacked_header_rows(&rows, width, decimals).filter(|_| hints.header != Some(false));
    if let Some(count) = stacked {
        dialect.names = stacked_names(&rows[..count]);
        dialect.first_line = rows[count].line;
    } else if hints.header.map_or_else(|| has_header(&rows, decimals, hints), Ok)? {
        dialect.names = header_names(&rows, width);
        // The header can span several lines, because a quoted name may contain a newline.
        dialect.first_line = rows.get(1).map_or(first.line + 1, |row| row.line);
    }
    Ok(dialect)
}

/// Returns the column names in the first row. If the other rows have one more field, an empty name is added:
/// at the front if the first column holds distinct row names, as R writes them, and otherwise at the end.
fn header_names(rows: &[Row], width: usize) -> Vec<String> {
    let mut names = rows[0].fields.clone();
    if names.len() + 1 == width {
        let ends_empty = rows[1..].iter().all(|row| row.fields.get(width - 1).is_none_or(String::is_empty));
        let mut seen = HashSet::new();
        let has_row_names = rows[1..].iter().all(|row| seen.insert(&row.fields[0]));
        names.insert(if ends_empty || !has_row_names { names.len() } else { 0 }, String::new());
    }
    names
}

/// Returns the number of header rows if there are several: group names above the column names, or units below
/// them.
fn stacked_header_rows(rows: &[Row], width: usize, decimals: Decimals) -> Option<usize> {
    // `$12` and `5 kg` are values; `(kg)` and `m2` can be headings.
    let is_value =
        |field: &String| field.chars().find(|c| c.is_alphanumeric()).is_some_and(|c| c.is_ascii_digit());
    let count =
        rows.iter().take_while(|row| row.fields.len() == width && !row.fields.iter().any(is_value)).count();
    let (headings, data) = rows.split_at(count);
    let column = |position: usize| {
        data.iter().filter_map(move |row| row.fields.get(position)).filter(|field| !is_missing(field))
    };
    let is_numeric = |position: usize| {
        column(position).next().is_some()
            && column(position).all(|field| parse_number(field, decimals).is_some())
    };
    let [first, second, ..] = headings else { return None };
    if has_index_names(headings) && !data.is_empty() {
        return Some(2);
    }
    let mut cells = first.fields.iter().zip(&second.fields).skip(1);
    let has_merged_cell = cells.any(|(above, below)| above.is_empty() && !below.is_empty());
    let needs_more_names = has_merged_cell || has_duplicates(&first.fields);
    // A row without numbers may also be a data row. It counts as one if it has the same placeholder in all
    // numeric columns, or if one of its values also occurs in a later row.
    let is_heading = |row: &&Row| {
        let texts = || row.fields.iter().enumerate().filter(|(_, field)| !is_missing(field));
        let above_numbers: HashSet<&String> =
            texts().filter(|(position, _)| is_numeric(*position)).map(|(_, field)| field).collect();
        above_numbers.len() >= if needs_more_names { 1 } else { 2 }
            && !texts().any(|(position, field)| column(position).any(|other| other == field))
    };
    let count = 1 + headings[1..].iter().take_while(is_heading).count();
    (2..=MAX_HEADER_ROWS).contains(&count).then_some(count)
}

/// Returns whether the second row names two or more leading columns, and the first row all others. pandas writes the names of
/// an index like this.
fn has_index_names(rows: &[Row]) -> bool {
    let [first, second, ..] = rows else { return false };
    let levels = first.fields.iter().take_while(|field| field.is_empty()).count();
    let fits = |(position, field): (usize, &String)| field.is_empty() == (position >= levels);
    (2..first.fields.len()).contains(&levels) && second.fields.iter().enumerate().all(fits)
}

/// Returns the column names of a stacked header: the first row that gives every column a distinct name, or
/// else the rows joined column by column.
fn stacked_names(header: &[Row]) -> Vec<String> {
    let is_complete =
        |row: &&Row| !has_duplicates(&row.fields) && !row.fields[1..].iter().any(String::is_empty);
    if let Some(row) = header.iter().find(is_complete) {
        return row.fields.clone();
    }
    let joined = |position: usize| {
        // Spreadsheets write a merged group heading only above its first column.
        let group = header[0].fields[..=position].iter().rfind(|field| !field.is_empty());
        let parts = group.into_iter().chain(header[1..].iter().map(|row| &row.fields[position]));
        parts.filter(|part| !part.is_empty()).map(String::as_str).collect::<Vec<_>>().join(" ")
    };
    (0..header[0].fields.len()).map(joined).collect()
}

fn has_duplicates(names: &[String]) -> bool {
    let mut seen = HashSet::new();
    !names.iter().all(|name| seen.insert(name))
}

/// Returns true if `numbers` are a series of years and most values `below` them are far from any year.
fn is_year_header(numbers: &[f64], below: impl Iterator<Item = f64>) -> bool {
    let has_steps =
        |sign: f64| numbers.windows(2).all(|pair| (1.0..=25.0).contains(&(sign * (pair[1] - pair[0]))));
    let are_years = numbers.len() > 1 && numbers.iter().all(|number| (1900.0..=2100.0).contains(number));
    let (near, far): (Vec<f64>, Vec<f64>) = below.partition(|value| (1000.0..4000.0).contains(value));
    are_years && (has_steps(1.0) || has_steps(-1.0)) && far.len() > 9 * near.len()
}

/// Returns the separator that fits `head` best, and the rows that it produces.
fn detect_separator(head: &str) -> (Separator, Vec<Row>) {
    let rows =
        |separator| split_rows(head, separator).take(SAMPLE_ROWS).map_while(Result::ok).collect::<Vec<Row>>();
    let first = head.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
    if let Some(declared) = declared_separator(first) {
        let mut rows = rows(declared);
        rows.remove(0);
        return (declared, rows);
    }
    let (mut best_score, mut best_separator, mut best_rows) = (0.0, SEPARATORS[0], None::<Vec<Row>>);
    let is_present = |separator: &Separator| match separator {
        Separator::Byte(byte) => {
            *separator == SEPARATORS[0] || memchr::memchr(*byte, head.as_bytes()).is_some()
        }
        Separator::Colons => head.contains("::"),
        Separator::Blanks => true,
    };
    for separator in SEPARATORS.into_iter().filter(is_present) {
        let rows = rows(separator);
        let score = split_score(&rows);
        // Prefer another separator to the comma if the first line has no comma. Splitting `ann;Heat;3,5` at
        // its decimal comma gives a higher score, but is wrong.
        let has_decimal_commas = best_separator == SEPARATORS[0]
            && !first.contains(',')
            && matches!(separator, Separator::Byte(_))
            && score > 0.0
            && is_uniform(&rows);
        // Do not prefer blanks if they give rows of different widths while the best separator so far does
        // not. Splitting `950 €;a` at its space gives a higher score, but leaves the header with too few
        // fields. Even rows of equal widths are wrong if they split `user 7` or `1 187`.
        let splits_values = separator == Separator::Blanks
            && best_score > 0.0
            && best_rows.as_deref().is_some_and(|best_rows| {
                let is_comma = best_separator == SEPARATORS[0]; // It may be a decimal mark.
                is_uniform(best_rows) && !is_uniform(&rows) || !is_comma && spaces_belong_to_values(best_rows)
            });
        if best_rows.is_none() || score > best_score + 1e-9 && !splits_values || has_decimal_commas {
            (best_score, best_separator, best_rows) = (score, separator, Some(rows));
        }
    }
    (best_separator, best_rows.unwrap_or_default())
}

/// Returns whether most `rows` have the same three or more fields, of which none is a list of numbers. Some numeric
/// files do mix tabs and spaces as separators.
fn spaces_belong_to_values(rows: &[Row]) -> bool {
    let is_number_list = |field: &String| {
        let parts: Vec<&str> = field.split_ascii_whitespace().collect();
        let is_digit_group = |part: &&str| part.len() == 3 && part.bytes().all(|byte| byte.is_ascii_digit());
        let is_one_number = parts.len() < 2 || parts[0].len() <= 3 && parts[1..].iter().all(is_digit_group);
        !is_one_number && parts.iter().all(|part| parse_number(part, Decimals::Point).is_some())
    };
    let width = modal_width(rows);
    let regular = rows.iter().filter(|row| row.fields.len() == width).count();
    width >= 3 && 2 * regular > rows.len() && !rows.iter().flat_map(|row| &row.fields).any(is_number_list)
}

fn is_uniform(rows: &[Row]) -> bool {
    rows.iter().all(|row| row.fields.len() == rows[0].fields.len())
}

/// Returns the separator that a first line such as `sep=;` declares, a spreadsheet convention.
fn declared_separator(line: &str) -> Option<Separator> {
    let line = line.trim_matches('"');
    let is_declared =
        line.len() <= 5 && line.get(..4).is_some_and(|start| start.eq_ignore_ascii_case("sep="));
    is_declared.then(|| Separator::Byte(line.as_bytes().get(4).copied().unwrap_or(b'\t')))
}

/// Scores a way of splitting rows. The score grows with the share of rows of the usual width and with the
/// share of numeric fields. It is 0 if that width is less than two.
fn split_score(rows: &[Row]) -> f64 {
    let width = modal_width(rows);
    let regular: Vec<&Row> = rows.iter().filter(|row| row.fields.len() == width).collect();
    if width < 2 {
        return 0.0;
    }
    let is_number = |field: &&String| {
        [Decimals::Point, Decimals::Comma].iter().any(|decimals| parse_number(field, *decimals).is_some())
    };
    let numbers = regular.iter().flat_map(|row| &row.fields).filter(is_number).count();
    let numbers = numbers as f64 / (regular.len() * width) as f64;
    regular.len() as f64 / rows.len() as f64 * (0.3 + numbers)
}

/// Returns the most common number of fields per row. Ties go to the larger number.
fn modal_width(rows: &[Row]) -> usize {
    let mut counts = std::collections::BTreeMap::new();
    rows.iter().for_each(|row| *counts.entry(row.fields.len()).or_insert(0) += 1);
    counts.into_iter().max_by_key(|(width, count)| (*count, *width)).map_or(0, |(width, _)| width)
}

/// Removes the leading comment rows. Returns the last one if it looks like column names, which NumPy writes
/// as a comment.
fn take_comments(rows: &mut Vec<Row>, separator: Separator) -> Option<Vec<String>> {
    // A spreadsheet error such as `#DIV/0!` is a value, unlike the comment `# Do not edit!`.
    let starts_with_error = |row: &Row| {
        row.fields.len() > 1
            && is_missing(&row.fields[0])
            && !row.fields[0].contains(|c: char| c == ' ' || c.is_lowercase())
    };
    let is_comment = |row: &Row| {
        row.fields[0].starts_with('#') && row.fields[0].len() > 1 && !starts_with_error(row)
            || row.fields[0] == "#" && separator == Separator::Blanks
    };
    let comments = rows.iter().take_while(|row| is_comment(row)).count();
    if comments == rows.len() {
        return None;
    }
    let mut last = rows.drain(..comments).next_back()?.fields;
    last[0] = last[0].trim_start_matches('#').trim().into();
    if last[0].is_empty() && separator == Separator::Blanks {
        last.remove(0);
    }
    let is_header = last.len() > 1
        && last.iter().all(|name| !name.is_empty() && parse_number(name, Decimals::Plain).is_none());
    is_header.then_some(last)
}

/// Returns whether the first row is a title above the table: a single text field, or far fewer fields than
/// the table has.
fn is_title(rows: &[Row], width: usize) -> bool {
    let [first, rest @ ..] = rows else { return false };
    let mut filled = first.fields.iter().filter(|field| !field.is_empty());
    let is_text =
        filled.clone().all(|field| parse_number(field, Decimals::Comma).is_none() && !is_missing(field));
    let (filled, fields) = (filled.by_ref().count(), first.fields.len());
    let is_short = filled <= 1 && width > 2 || fields < width && (filled <= 1 || fields + 1 < width);
    is_text && is_short && !has_index_names(rows) && rest.iter().any(|row| row.fields.len() == width)
}

/// Detects whether commas in the sampled numbers are decimal marks or thousands separators.
fn detect_decimals(rows: &[Row], hints: &Hints) -> Result<Decimals, AmbiguousDialect> {
    if let Some(decimals) = hints.decimals {
        return Ok(decimals);
    }
    let fields = || rows.iter().flat_map(|row| row.fields.iter().map(|field| (row.line, field)));
    let parses = |field: &str, decimals| parse_number(field, decimals).is_some();
    // A number with a decimal point shows that commas are not decimal marks.
    let has_point = || {
        fields().any(|(_, field)| {
            field.contains('.') && parses(field, Decimals::Plain) && !parses(field, Decimals::Comma)
        })
    };
    let mut ambiguous = None;
    for (line, field) in fields().filter(|(_, field)| field.contains(',')) {
        match (parse_number(field, Decimals::Point), parse_number(field, Decimals::Comma)) {
            (Some(_), None) => return Ok(Decimals::Point),
            (None, Some(_)) => return Ok(if has_point() { Decimals::Plain } else { Decimals::Comma }),
            (Some(point), Some(comma)) if ambiguous.is_none() => {
                ambiguous = Some((line, field, point, comma))
            }
            _ => {}
        }
    }
    match ambiguous {
        None => Ok(Decimals::Plain),
        Some(_) if has_point() => Ok(Decimals::Point),
        Some((line, field, point, comma)) => {
            let interpretations = [format!("is {field} the number {comma}"), point.to_string()];
            Err(AmbiguousDialect {
                line,
                readings: interpretations,
                flags: ["--decimal comma", "--decimal point"],
            })
        }
    }
}

/// Returns whether the first row is a header.
fn has_header(rows: &[Row], decimals: Decimals, hints: &Hints) -> Result<bool, AmbiguousDialect> {
    let [first, rest @ ..] = rows else { return Ok(false) };
    let has_text_header = hints.worded;
    let value = |field: &str| parse_number(field, decimals);
    let numbers: Vec<f64> = first.fields.iter().filter_map(|field| value(field)).collect();
    if rest.is_empty() || has_text_header && !numbers.is_empty() {
        return Ok(numbers.is_empty());
    }
    let column = |position: usize| {
        rest.iter().filter_map(move |row| row.fields.get(position)).filter(|field| !is_missing(field))
    };
    // Ignore rows that equal the first, because concatenated files repeat their header.
    let is_numeric = |position: usize| {
        let others = rest.iter().filter(|row| !numbers.is_empty() || row.fields != first.fields);
        let mut fields =
            others.filter_map(|row| row.fields.get(position)).filter(|field| !is_missing(field)).peekable();
        fields.peek().is_some() && fields.all(|field| value(field).is_some())
    };
    let texts = || {
        let texts = first.fields.iter().enumerate();
        texts.filter(|(_, field)| !is_missing(field) && value(field).is_none())
    };
    let ambiguous = || {
        let shown: Vec<&str> = first.fields.iter().take(6).map(String::as_str).collect();
        let more = if first.fields.len() > 6 { ", …" } else { "" };
        let interpretations = [format!("are {}{more} column names", shown.join(", ")), "a data row".into()];
        AmbiguousDialect {
            line: first.line,
            readings: interpretations,
            flags: ["--header yes", "--header no"],
        }
    };
    let has_fractions = numbers.iter().any(|number| number.fract() != 0.0);
    // Text above a numeric column is a column name. But if the row also has fractional numbers, it is
    // ambiguous, because both explanations are unlikely: numbers with fractions as column names, or text in a
    // numeric column.
    if texts().any(|(position, _)| is_numeric(position)) {
        return if has_fractions && !has_text_header { Err(ambiguous()) } else { Ok(true) };
    }
    if texts().any(|(position, field)| column(position).any(|other| other == field)) {
        return Ok(false);
    }
    if numbers.is_empty() {
        return Ok(texts().next().is_some());
    }
    if has_text_header || has_fractions {
        return Ok(false);
    }
    if texts().any(|(_, field)| LABEL_NAMES.contains(&field.to_lowercase().as_str())) {
        return Ok(true);
    }
    let mut below = rest.iter().flat_map(|row| &row.fields).filter_map(|field| value(field));
    if first.fields.len() > 2 && is_year_header(&numbers, below.clone()) {
        return Ok(true);
    }
    // Consecutive numbers such as 0, 1, 2 or 2019, 2020, 2021 may be names, unless the next row is
    // consecutive too.
    let is_consecutive = |numbers: &[f64]| {
        let first = numbers.first().copied().unwrap_or(0.0);
        let has_typical_start = first == 0.0 && numbers.len() > 2 || (1900.0..2100.0).contains(&first);
        numbers.len() > 1 && has_typical_start && numbers.windows(2).all(|pair| pair[1] - pair[0] == 1.0)
    };
    let second: Vec<f64> = rest[0].fields.iter().filter_map(|field| value(field)).collect();
    if is_consecutive(&numbers) && !is_consecutive(&second) {
        let is_convincing = numbers.len() > 4 || below.any(|number| number.fract() != 0.0);
        return if is_convincing && numbers[0] <= 1.0 { Ok(true) } else { Err(ambiguous()) };
    }
    // A value that occurs only in the first row may be a name if the other values of its column repeat often.
    let is_repetitive = |position: usize| {
        let mut others: Vec<&String> = column(position).collect();
        others.sort_unstable();
        others.dedup();
        rest.len() > 5 && others.len() * 3 <= rest.len()
    };
    if texts().any(|(position, _)| is_repetitive(position)) { Err(ambiguous()) } else { Ok(false) }
}

/// The conventional names of a label column, in lowercase.
pub const LABEL_NAMES: [&str; 3] = ["label", "target", "class"];

/// Returns whether a field is a missing value: empty, a marker such as `NA` or `?`, or a spreadsheet error.
pub fn is_missing(field: &str) -> bool {
    is_missing_bytes(field.as_bytes())
}

/// Works like [`is_missing`] for a field that has not been validated as UTF-8.
#[inline]
pub fn is_missing_bytes(field: &[u8]) -> bool {
    const MARKERS: [&str; 14] =
        ["na", "n/a", "n.a.", "k.a.", "nan", "null", "none", "nil", "missing", "<na>", "-nan", "?", "-", "."];
    const MAX_MARKER_LEN: usize = "missing".len();
    let is_marker = || {
        field.len() <= MAX_MARKER_LEN
            && MARKERS.iter().any(|marker| field.eq_ignore_ascii_case(marker.as_bytes()))
    };
    let is_spreadsheet_error =
        || field.len() > 3 && matches!(field, [b'#', .., b'!' | b'?'] | [b'#', .., b'N', b'/', b'A']);
    field.first().is_none_or(|first| !first.is_ascii_digit() && (is_marker() || is_spreadsheet_error()))
}

/// Parses a field as a finite number in the format `decimals`.
///
/// # Examples
/// ```
/// use dunlin_text::{Decimals, parse_number};
/// assert_eq!(parse_number("1,234.5", Decimals::Point), Some(1234.5));
/// assert_eq!(parse_number("1.234,5", Decimals::Comma), Some(1234.5));
/// assert_eq!(parse_number("1,234", Decimals::Comma), Some(1.234));
/// assert_eq!(parse_number("12,34", Decimals::Point), None);
/// ```
pub fn parse_number(field: &str, decimals: Decimals) -> Option<f64> {
    let (group, point) = match decimals {
        Decimals::Plain => (None, '.'),
        Decimals::Point => (Some(','), '.'),
        Decimals::Comma => (Some('.'), ','),
    };
    if !field.ends_with(|last: char| last.is_ascii_digit() || last == point) {
        return None; // "inf", "nan"
    }
    let (integer, rest) = field.split_at(field.find(point).unwrap_or(field.len()));
    let mut text = String::new();
    let integer = match group.filter(|group| integer.contains(*group)) {
        Some(group) => {
            let mut groups = integer.split(group);
            let first = groups.next()?.trim_start_matches(['+', '-']).len();
            if !(1..=3).contains(&first) || groups.any(|digits| digits.len() != 3) {
                return None;
            }
            text.extend(integer.chars().filter(|character| *character != group));
            text.as_str()
        }
        None => integer,
    };
    let number = match point {
        '.' if text.is_empty() => field.parse(),
        _ => format!("{integer}{}", rest.replacen(point, ".", 1)).parse(),
    };
    number.ok().filter(|number: &f64| number.is_finite())
}

#[cfg(test)]
mod tests;
