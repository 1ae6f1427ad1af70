//! The MatrixMarket exchange format: a banner, comments that begin with `%`, a size line, then one entry per
//! line.
//!
//! ```text
//! %%MatrixMarket matrix coordinate real general      coordinate: row column value; array: value, column by column
//! % a comment                                        real, integer, unsigned-integer or pattern (no value: 1)
//! 3 4 2                                              rows, columns, entries (array: rows, columns)
//! 1 1 0.5                                            one-based, in any order
//! 3 4 -2                                             symmetric, skew-symmetric: one triangle is listed
//! ```
//!
//! The matrix is read as the kind of data that the model requires: unlabeled feature rows, ratings (row =
//! user, column = item, with the IDs in the file) or documents (row = document, integer counts). Duplicate
//! entries are rejected, because summing them would be right for a stiffness matrix but wrong for ratings.

use super::docword::{self, DocumentsBuilder, max_rows};
use super::input::Input;
use super::messages::{excerpt, with_separators};
use super::parse::{ParseResult, is_blank, parse_digits, parse_integer, parse_real, skip_blanks, tokens};
use super::precision::PrecisionCheck;
use super::ratings::RatingsBuilder;
use super::row_builder::{LabelIndex, RowBuilder};
use super::{Data, Kind, Names, Notes, Pairing, ReadOptions, Reader};
use dunlin_error::{Error, Result};

/// The case-insensitive prefix of a MatrixMarket file.
const BANNER: &[u8] = b"%%MatrixMarket";
/// Returns whether `head` is the start of a MatrixMarket file.
pub(crate) fn matches_format(head: &[u8]) -> bool {
    head.get(..BANNER.len()).is_some_and(|start| start.eq_ignore_ascii_case(BANNER))
}

/// The maximum number of rows or columns.
const MAX_DIMENSION: u64 = i32::MAX as u64;
/// The maximum number of comment lines before the size line.
const MAX_COMMENT_LINES: usize = 1_000_000;

/// The rule that derives one triangle of the matrix from the other.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Symmetry {
    General,
    Symmetric,
    Skew,
}

/// The layout, field type and symmetry declared on the first line.
#[derive(Clone, Copy, Debug)]
struct Banner {
    is_array: bool,
    is_pattern: bool,
    is_integer: bool,
    is_unsigned: bool,
    symmetry: Symmetry,
}

/// The contents and line number of the size line.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    rows: u64,
    columns: u64,
    entries: u64,
    line: u64,
}

/// Reads the banner, the comments and the size line.
fn read_header(input: &mut Input) -> Result<(Banner, Sizes)> {
    let Some(line) = input.next_line()? else { return Err(input.file_error("the file is empty")) };
    let banner = parse_banner(line).map_err(|message| input.error(message))?;
    let mut line_number = 1;
    while let Some(line) = input.next_line()? {
        line_number += 1;
        let start = skip_blanks(line, 0);
        if start < line.len() && line[start] != b'%' {
            let sizes = parse_sizes(line, banner, line_number).map_err(|message| input.error(message))?;
            return Ok((banner, sizes));
        }
        if line_number as usize > MAX_COMMENT_LINES {
            return Err(input.error(format!("no size line within the first {MAX_COMMENT_LINES} lines")));
        }
    }
    Err(input.error("unexpected end of file; expected the size line"))
}

fn parse_banner(line: &[u8]) -> ParseResult<Banner> {
    let snippet = excerpt(line).to_ascii_lowercase();
    let text = String::from_utf8_lossy(&line[..line.len().min(200)]).to_ascii_lowercase();
    let mut fields = text.split_ascii_whitespace();
    if fields.next() != Some("%%matrixmarket") {
        return Err(format!("{snippet:?}; a MatrixMarket file begins with %%MatrixMarket"));
    }
    let mut choice = |noun: &str, allowed: &[&str]| {
        let value = fields.next().unwrap_or("nothing").to_string();
        let unsupported = || format!("unsupported {noun} ({value}); expected one of: {}", allowed.join(", "));
        allowed.iter().position(|word| *word == value).ok_or_else(unsupported)
    };
    choice("object", &["matrix"])?;
    let is_array = choice("layout", &["coordinate", "array"])? == 1;
    let field = choice("field", &["real", "integer", "unsigned-integer", "pattern"])?;
    let symmetry = match choice("symmetry", &["general", "symmetric", "skew-symmetric"])? {
        0 => Symmetry::General,
        1 => Symmetry::Symmetric,
        _ => Symmetry::Skew,
    };
    if let Some(extra) = fields.next() {
        return Err(format!("unexpected {extra:?} after the symmetry; a banner has five words"));
    }
    let (is_integer, is_unsigned, is_pattern) = ([1, 2].contains(&field), field == 2, field == 3);
    if is_pattern && (is_array || symmetry == Symmetry::Skew) {
        return Err("pattern requires the coordinate layout and general or symmetric symmetry".into());
    }
    if is_unsigned && symmetry == Symmetry::Skew {
        return Err(
            "unsigned-integer cannot be skew-symmetric, because one triangle would be negative".into()
        );
    }
    Ok(Banner { is_array, is_pattern, is_integer, is_unsigned, symmetry })
}

fn parse_sizes(line: &[u8], banner: Banner, line_number: u64) -> ParseResult<Sizes> {
    let (expected, syntax) = if banner.is_array {
        (2, "rows columns")
    } else {
        (3, "rows columns entries, as integers of up to 18 digits")
    };
    let numbers: Vec<Option<u64>> = tokens(line).take(4).map(parse_integer).collect();
    let numbers: Option<Vec<u64>> = numbers.into_iter().collect();
    let Some(numbers) = numbers.filter(|numbers| numbers.len() == expected) else {
        return Err(format!("invalid size line {:?}; expected {syntax}", excerpt(line)));
    };
    let (rows, columns) = (numbers[0], numbers[1]);
    for (count, noun) in [(rows, "rows"), (columns, "columns")] {
        if count == 0 || count > MAX_DIMENSION {
            return Err(format!("{count} {noun}; expected 1 to {MAX_DIMENSION}"));
        }
    }
    if banner.symmetry != Symmetry::General && rows != columns {
        return Err(format!("{rows} rows and {columns} columns; a symmetric matrix must be square"));
    }
    let max_entries = match banner.symmetry {
        Symmetry::General => rows * columns,
        Symmetry::Symmetric => rows * (rows + 1) / 2,
        Symmetry::Skew => rows * (rows - 1) / 2,
    };
    let entries = numbers.get(2).copied().unwrap_or(max_entries);
    if entries > max_entries {
        return Err(format!(
            "{entries} entries; {rows} rows of {columns} columns can have at most {max_entries}"
        ));
    }
    Ok(Sizes { rows, columns, entries, line: line_number })
}

/// The entries in file order, with zero-based indices.
#[derive(Debug, Default)]
struct Entries {
    rows: Vec<u32>,
    columns: Vec<u32>,
    values: Vec<f64>,
    /// For each run of blank lines, the number of entries before it and the cumulative number of blank lines.
    blanks: Vec<(usize, u64)>,
}

/// Reads a matrix as the requested kind of data, by default as feature rows.
///
/// # Errors
/// Returns [`Error::Data`] with the file and line of invalid input.
pub(crate) fn read(input: &mut Input, reader: Reader) -> Result<(Data, Notes)> {
    let Reader { options, training_data, .. } = reader;
    let kind = options.kind.or(training_data.map(|data| data.shape.kind)).unwrap_or(Kind::Labelled);
    let needs_classes =
        options.kind == Some(Kind::Labelled) && !options.ignores_labels() && options.pairing == Pairing::None;
    if needs_classes && training_data.is_none() {
        return Err(input.file_error(
            "a MatrixMarket file has no labels, but this model requires class labels; use svmlight or csv",
        ));
    }
    let (banner, sizes) = read_header(input)?;
    let file_entries = if banner.is_array {
        read_array(input, banner, sizes)?
    } else {
        read_coordinates(input, banner, sizes)?
    };
    let matrix = Matrix { source: input.name(), banner, sizes, file_entries };
    matrix.check_declared_sizes()?;
    let names = docword::read_vocabulary(input.name(), options, sizes.columns)?;
    match kind {
        Kind::Labelled => matrix.into_rows(names, reader),
        Kind::Ratings => matrix.into_ratings(options, training_data),
        Kind::Documents => matrix.into_documents(names, options, training_data),
    }
}

/// Parses a value and checks it against the field type in the banner.
#[inline(always)]
fn parse_value(token: &[u8], banner: Banner) -> ParseResult<f64> {
    let value = parse_real(token, "value")?;
    if banner.is_integer && value.fract() != 0.0 {
        return Err(format!("value {} is not an integer, but the banner declares integer", excerpt(token)));
    }
    if banner.is_unsigned && value < 0.0 {
        return Err(format!(
            "value {} is negative, but the banner declares unsigned-integer",
            excerpt(token)
        ));
    }
    Ok(value)
}

/// Calls `visit` with each non-blank line, and checks the number of entries against the size line.
fn read_entries(
    input: &mut Input,
    sizes: Sizes,
    mut visit: impl FnMut(&[u8], &mut Entries) -> ParseResult<()>,
) -> Result<Entries> {
    let (mut file_entries, mut blanks) = (Entries::default(), 0);
    input.for_each_line(|line| {
        let entry_count = file_entries.values.len();
        if skip_blanks(line, 0) == line.len() {
            blanks += 1;
            if file_entries.blanks.last().is_some_and(|(before, _)| *before == entry_count) {
                file_entries.blanks.pop();
            }
            file_entries.blanks.push((entry_count, blanks));
            return Ok(());
        }
        if entry_count as u64 == sizes.entries {
            let (declared, line) = (with_separators(sizes.entries), sizes.line);
            return Err(format!("more entries than the {declared} declared on line {line}"));
        }
        visit(line, &mut file_entries)
    })?;
    let entry_count = file_entries.values.len() as u64;
    if entry_count != sizes.entries {
        let (entry_count, declared, line) =
            (with_separators(entry_count), with_separators(sizes.entries), sizes.line);
        let message =
            format!("{entry_count} entries, but line {line} declares {declared}; is the file complete?");
        return Err(input.file_error(message));
    }
    Ok(file_entries)
}

fn read_coordinates(input: &mut Input, banner: Banner, sizes: Sizes) -> Result<Entries> {
    let index = |line: &[u8], offset: usize, max: u64, noun: &str| -> ParseResult<(u32, usize)> {
        let Some((index, end)) = parse_digits(line, skip_blanks(line, offset))
            .filter(|(_, end)| line.get(*end).is_none_or(|b| is_blank(*b)))
        else {
            let syntax = if banner.is_pattern { "row column" } else { "row column value" };
            return Err(format!("invalid line {:?}; expected {syntax}, with indices from 1", excerpt(line)));
        };
        if index == 0 || index > max {
            return Err(format!("{noun} {index} is out of range; expected 1 to {max} (line {})", sizes.line));
        }
        Ok((index as u32 - 1, end))
    };
    read_entries(input, sizes, |line, file_entries| {
        let (row, offset) = index(line, 0, sizes.rows, "row")?;
        let (column, offset) = index(line, offset, sizes.columns, "column")?;
        let mut rest = tokens(&line[offset..]);
        let value = match banner.is_pattern {
            true => 1.0,
            false => parse_value(rest.next().unwrap_or(b""), banner)?,
        };
        if let Some(extra) = rest.next() {
            return Err(format!(
                "unexpected {:?} after the entry; expected one entry per line",
                excerpt(extra)
            ));
        }
        if banner.symmetry == Symmetry::Skew && row == column {
            return Err(format!(
                "row {0}, column {0}: the diagonal of a skew-symmetric matrix is zero and must not be \
                 listed",
                row + 1
            ));
        }
        file_entries.rows.push(row);
        file_entries.columns.push(column);
        file_entries.values.push(value);
        Ok(())
    })
}

/// Reads the array layout, in column-major order. A symmetric matrix lists each column from the diagonal
/// down, and a skew-symmetric one from below the diagonal.
fn read_array(input: &mut Input, banner: Banner, sizes: Sizes) -> Result<Entries> {
    let first = |column: u64| match banner.symmetry {
        Symmetry::General => 0,
        Symmetry::Symmetric => column,
        Symmetry::Skew => column + 1,
    };
    let (mut row, mut column) = (first(0), 0);
    read_entries(input, sizes, |line, file_entries| {
        let mut fields = tokens(line);
        let value = parse_value(fields.next().unwrap_or(b""), banner)?;
        if fields.next().is_some() {
            return Err(format!("invalid line {:?}; an array has one value per line", excerpt(line)));
        }
        file_entries.rows.push(row as u32);
        file_entries.columns.push(column as u32);
        file_entries.values.push(value);
        row += 1;
        if row == sizes.rows {
            column += 1;
            row = first(column);
        }
        Ok(())
    })
}

/// A parsed matrix.
struct Matrix<'a> {
    source: &'a str,
    banner: Banner,
    sizes: Sizes,
    file_entries: Entries,
}

impl Matrix<'_> {
    /// Rejects implausibly many rows or columns for the number of entries, since they take memory even if
    /// they are empty.
    fn check_declared_sizes(&self) -> Result<()> {
        let (entries, line) = (self.sizes.entries, self.sizes.line);
        for (declared, noun) in [(self.sizes.rows, "rows"), (self.sizes.columns, "columns")] {
            if declared > max_rows(entries) {
                let (declared, max, entries) =
                    (with_separators(declared), with_separators(max_rows(entries)), with_separators(entries));
                return Err(Error::Data(format!(
                    "{}:{line}: {declared} {noun}; the limit for {entries} entries is {max}",
                    self.source
                )));
            }
        }
        Ok(())
    }

    /// Calls `visit` with the row, column and value of every entry, including the mirrored triangle of a
    /// symmetric matrix.
    fn for_each_entry(&self, mut visit: impl FnMut(u32, u32, f64)) {
        let file_entries = &self.file_entries;
        let positions = file_entries.rows.iter().zip(&file_entries.columns);
        for ((row, column), value) in positions.zip(&file_entries.values) {
            visit(*row, *column, *value);
            match self.banner.symmetry {
                Symmetry::Symmetric if row != column => visit(*column, *row, *value),
                Symmetry::Skew => visit(*column, *row, -value),
                _ => {}
            }
        }
    }

    /// Calls `visit` with the entries of each row, ordered by column. It uses a counting sort by row, then
    /// sorts each row.
    fn for_each_row(&self, mut visit: impl FnMut(usize, &[(u32, f64)]) -> Result<()>) -> Result<()> {
        let rows = self.sizes.rows as usize;
        let mut starts = vec![0usize; rows + 1];
        self.for_each_entry(|row, _, _| starts[row as usize + 1] += 1);
        (0..rows).for_each(|row| starts[row + 1] += starts[row]);
        let mut next = starts.clone();
        let mut sorted = vec![(0u32, 0.0f64); starts[rows]];
        self.for_each_entry(|row, column, value| {
            let to = &mut next[row as usize];
            sorted[*to] = (column, value);
            *to += 1;
        });
        for row in 0..rows {
            let entries = &mut sorted[starts[row]..starts[row + 1]];
            if !entries.is_sorted_by_key(|(column, _)| *column) {
                entries.sort_by_key(|(column, _)| *column);
            }
            if let Some(pair) = entries.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                return Err(self.duplicate_error(row as u32, pair[0].0));
            }
            visit(row, entries)?;
        }
        Ok(())
    }

    /// Creates the error for a duplicate entry, naming both lines.
    #[cold]
    fn duplicate_error(&self, row: u32, column: u32) -> Error {
        let mirrored = self.banner.symmetry != Symmetry::General;
        let is_duplicate =
            |(r, c): (&u32, &u32)| (*r, *c) == (row, column) || (mirrored && (*c, *r) == (row, column));
        let positions = self.file_entries.rows.iter().zip(&self.file_entries.columns).enumerate();
        let lines: Vec<u64> =
            positions.filter(|(_, index)| is_duplicate(*index)).map(|(index, _)| self.line(index)).collect();
        let (first, second) = (lines.first().unwrap_or(&0), lines.get(1).unwrap_or(&0));
        Error::Data(format!(
            "{}:{second}: row {}, column {} duplicates the entry on line {first}; each entry may be \
             listed only once",
            self.source,
            row + 1,
            column + 1
        ))
    }

    /// Returns the line number of the entry at the zero-based `index`.
    fn line(&self, index: usize) -> u64 {
        let blanks = self.file_entries.blanks.iter().rev().find(|(before, _)| *before <= index);
        self.sizes.line + index as u64 + 1 + blanks.map_or(0, |(_, blanks)| *blanks)
    }

    fn into_rows(self, names: Vec<String>, reader: Reader) -> Result<(Data, Notes)> {
        let Reader { options, training_data, .. } = reader;
        let mut precision = PrecisionCheck::default();
        let (mut rows, mut labels) = (RowBuilder::new(options, training_data), LabelIndex::default());
        let placeholder_label = labels.position(0);
        rows.ensure_columns(self.sizes.columns as usize);
        self.for_each_row(|_, entries| {
            if training_data.is_none() && !reader.legacy_rules {
                precision.add_sparse(entries);
            }
            entries.iter().for_each(|(column, value)| rows.add_entry(*column, *value as f32));
            rows.end_row(placeholder_label);
            Ok(())
        })?;
        let source = self.source;
        drop(self.file_entries);
        // Unnamed columns keep their one-based index from the file.
        let names = Names { columns: names, first_column: 1, ..Names::default() };
        let warning = precision.finish(source, options, |column| names.column_name(column))?;
        let (data, mut notes) = rows.finish(source, &labels, names, options, training_data)?;
        notes.add_remarks(warning);
        Ok((data, notes))
    }

    fn into_ratings(self, options: &ReadOptions, training_data: Option<&Data>) -> Result<(Data, Notes)> {
        let mut builder = RatingsBuilder::new(options);
        self.for_each_row(|row, entries| {
            let user = (row + 1).to_string();
            for (column, value) in entries {
                let item = (u64::from(*column) + 1).to_string();
                let added = builder.add(user.as_bytes(), item.as_bytes(), *value as f32);
                added.map_err(|message| Error::Data(format!("{}: {message}", self.source)))?;
            }
            Ok(())
        })?;
        let source = self.source;
        drop(self.file_entries);
        builder.finish(source, options, training_data)
    }

    fn into_documents(
        self,
        names: Vec<String>,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        let columns = training_data.map_or(self.sizes.columns as usize, |data| data.shape.columns);
        let (mut builder, mut notes, mut entry_count, mut tokens) =
            (DocumentsBuilder::default(), Notes::default(), 0, 0);
        self.for_each_row(|row, entries| {
            let row_error =
                |message: String| Error::Data(format!("{}: row {}: {message}", self.source, row + 1));
            for (column, value) in entries
                .iter()
                .map(|(column, value)| (column, *value as f32))
                .filter(|(_, value)| *value != 0.0)
            {
                if value < 0.0 || value.fract() != 0.0 || value as u64 > docword::MAX_WORD_COUNT {
                    let (column, max) = (column + 1, docword::MAX_WORD_COUNT);
                    return Err(row_error(format!(
                        "column {column}: count {value}; expected an integer from 0 to {max}"
                    )));
                }
                (entry_count, tokens) = (entry_count + 1, tokens + value as u64);
                docword::check_tokens(tokens, entry_count).map_err(row_error)?;
                match (*column as usize) < columns {
                    true => builder.add_word(*column, value as u32),
                    false => notes.dropped_entries += 1,
                }
            }
            builder.end_document().map_err(|word| row_error(format!("word {word} occurs twice")))
        })?;
        let (source, width) = (self.source, self.sizes.columns as usize);
        drop(self.file_entries);
        Ok((builder.finish(source, width, names, options, training_data)?, notes))
    }
}

#[cfg(test)]
mod tests;
