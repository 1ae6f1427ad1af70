//! The MatrixMarket exchange format: a banner, comments that begin with `%`, a line of sizes, then one entry a line.
//!
//! ```text
//! %%MatrixMarket matrix coordinate real general      coordinate: row column value; array: value, column by column
//! % a comment                                        real, integer, unsigned-integer or pattern (no value: 1)
//! 3 4 2                                              rows, columns, entries (array: rows, columns)
//! 1 1 0.5                                            from 1, in any order
//! 3 4 -2                                             symmetric, skew-symmetric: one triangle is listed
//! ```
//!
//! A matrix is what the model asks for: rows of features without labels, ratings (row = user, column = item, ids as
//! in the file) or documents (row = document, whole counts). An entry that is listed twice is refused: adding the
//! two up would be right for a stiffness matrix and wrong for ratings.

mod header;

use super::docword::{self, Bags, most_rows};
use super::input::Input;
use super::labelled::{Labels, Rows};
use super::precision::PrecisionCheck;
use super::ratings::Gatherer;
use super::text::{Parsed, digits, grouped, is_blank, real, show, skip_blanks, words};
use super::{Data, Kind, Names, Notes, Pairing, ReadOptions, Reader};
use crate::{Error, Result};
use header::{Banner, Sizes, Symmetry, header};

/// What a file of this format begins with, however it is cased.
const BANNER: &[u8] = b"%%MatrixMarket";
/// True if the head of a file reads as MatrixMarket.
pub(super) fn looks_like(head: &[u8]) -> bool {
    head.get(..BANNER.len()).is_some_and(|start| start.eq_ignore_ascii_case(BANNER))
}

/// Entries as they are listed, from 0.
#[derive(Debug, Default)]
struct Listed {
    rows: Vec<u32>,
    columns: Vec<u32>,
    values: Vec<f64>,
    /// For each run of blank lines: the entries before it, and the blank lines so far.
    blanks: Vec<(usize, u64)>,
}

/// Reads a matrix as the kind of data that is wanted: rows of features unless told otherwise.
///
/// # Errors
/// [`Error::Data`] with file and line.
pub(super) fn read(input: &mut Input, reader: Reader) -> Result<(Data, Notes)> {
    let Reader { options, like, .. } = reader;
    let kind = options.kind.or(like.map(|like| like.shape.kind)).unwrap_or(Kind::Labelled);
    let needs_classes =
        options.kind == Some(Kind::Labelled) && !options.any_labels && options.pairing == Pairing::None;
    if needs_classes && like.is_none() {
        return Err(input.whole_fault(
            "a MatrixMarket file has no labels, and the model tells classes apart; give svmlight or csv",
        ));
    }
    let (banner, sizes) = header(input)?;
    let listed =
        if banner.is_array { array(input, banner, sizes)? } else { coordinates(input, banner, sizes)? };
    let matrix = Matrix { place: input.name(), banner, sizes, listed };
    matrix.check_claims()?;
    let names = docword::vocabulary(input.name(), options, sizes.columns)?;
    match kind {
        Kind::Labelled => matrix.into_rows(names, reader),
        Kind::Ratings => matrix.into_ratings(options, like),
        Kind::Documents => matrix.into_documents(names, options, like),
    }
}

/// A value in the field of the banner.
#[inline(always)]
fn value(word: &[u8], banner: Banner) -> Parsed<f64> {
    let value = real(word, "value")?;
    if banner.is_integer && value.fract() != 0.0 {
        return Err(format!("value {}; the banner says integer", show(word)));
    }
    if banner.is_unsigned && value < 0.0 {
        return Err(format!("value {}; the banner says unsigned-integer", show(word)));
    }
    Ok(value)
}

/// Gives every line that is not blank to `take`, and counts them against the line of sizes.
fn each_entry(
    input: &mut Input,
    sizes: Sizes,
    mut take: impl FnMut(&[u8], &mut Listed) -> Parsed<()>,
) -> Result<Listed> {
    let (mut listed, mut blanks) = (Listed::default(), 0);
    input.each_line(|line| {
        let found = listed.values.len();
        if skip_blanks(line, 0) == line.len() {
            blanks += 1;
            if listed.blanks.last().is_some_and(|(before, _)| *before == found) {
                listed.blanks.pop();
            }
            listed.blanks.push((found, blanks));
            return Ok(());
        }
        if found as u64 == sizes.entries {
            let (said, line) = (grouped(sizes.entries), sizes.line);
            return Err(format!("more entries than the {said} of line {line}"));
        }
        take(line, &mut listed)
    })?;
    let found = listed.values.len() as u64;
    if found != sizes.entries {
        let (found, said, line) = (grouped(found), grouped(sizes.entries), sizes.line);
        let message = format!("{found} entries, but line {line} makes it {said}; is the file complete?");
        return Err(input.whole_fault(message));
    }
    Ok(listed)
}

fn coordinates(input: &mut Input, banner: Banner, sizes: Sizes) -> Result<Listed> {
    let index = |line: &[u8], at: usize, most: u64, what: &str| -> Parsed<(u32, usize)> {
        let Some((index, end)) = digits(line, skip_blanks(line, at))
            .filter(|(_, end)| line.get(*end).is_none_or(|b| is_blank(*b)))
        else {
            let form = if banner.is_pattern { "row column" } else { "row column value" };
            return Err(format!("{:?}; a line is: {form}, both from 1", show(line)));
        };
        if index == 0 || index > most {
            return Err(format!("{what} {index}; {what}s go from 1 to {most} (line {})", sizes.line));
        }
        Ok((index as u32 - 1, end))
    };
    each_entry(input, sizes, |line, listed| {
        let (row, at) = index(line, 0, sizes.rows, "row")?;
        let (column, at) = index(line, at, sizes.columns, "column")?;
        let mut rest = words(&line[at..]);
        let value = match banner.is_pattern {
            true => 1.0,
            false => value(rest.next().unwrap_or(b""), banner)?,
        };
        if let Some(more) = rest.next() {
            return Err(format!("{:?} behind the entry; one entry a line", show(more)));
        }
        if banner.symmetry == Symmetry::Skew && row == column {
            return Err(format!(
                "row {0}, column {0}: the diagonal of a skew-symmetric matrix is 0",
                row + 1
            ));
        }
        listed.rows.push(row);
        listed.columns.push(column);
        listed.values.push(value);
        Ok(())
    })
}

/// Values column by column; of a symmetric matrix from the diagonal down, of a skew-symmetric one from below it.
fn array(input: &mut Input, banner: Banner, sizes: Sizes) -> Result<Listed> {
    let first = |column: u64| match banner.symmetry {
        Symmetry::General => 0,
        Symmetry::Symmetric => column,
        Symmetry::Skew => column + 1,
    };
    let (mut row, mut column) = (first(0), 0);
    each_entry(input, sizes, |line, listed| {
        let mut fields = words(line);
        let value = value(fields.next().unwrap_or(b""), banner)?;
        if fields.next().is_some() {
            return Err(format!("{:?}; an array has one value a line", show(line)));
        }
        listed.rows.push(row as u32);
        listed.columns.push(column as u32);
        listed.values.push(value);
        row += 1;
        if row == sizes.rows {
            column += 1;
            row = first(column);
        }
        Ok(())
    })
}

/// A matrix as it was read.
struct Matrix<'a> {
    place: &'a str,
    banner: Banner,
    sizes: Sizes,
    listed: Listed,
}

impl Matrix<'_> {
    /// Refuses more rows or columns than so few entries make plausible: they cost memory even where nothing is in
    /// them.
    fn check_claims(&self) -> Result<()> {
        let (entries, line) = (self.sizes.entries, self.sizes.line);
        for (said, what) in [(self.sizes.rows, "rows"), (self.sizes.columns, "columns")] {
            if said > most_rows(entries) {
                let (said, most, entries) = (grouped(said), grouped(most_rows(entries)), grouped(entries));
                return Err(Error::Data(format!(
                    "{}:{line}: {said} {what}; with only {entries} entries at most {most}",
                    self.place
                )));
            }
        }
        Ok(())
    }

    /// Calls `each` with row, column and value of every entry, both triangles of a symmetric matrix.
    fn entries(&self, mut each: impl FnMut(u32, u32, f64)) {
        let listed = &self.listed;
        let places = listed.rows.iter().zip(&listed.columns);
        for ((row, column), value) in places.zip(&listed.values) {
            each(*row, *column, *value);
            match self.banner.symmetry {
                Symmetry::Symmetric if row != column => each(*column, *row, *value),
                Symmetry::Skew => each(*column, *row, -value),
                _ => {}
            }
        }
    }

    /// Calls `take` with every row's entries, columns ascending (a counting sort by rows, then each row).
    fn rows(&self, mut take: impl FnMut(usize, &[(u32, f64)]) -> Result<()>) -> Result<()> {
        let rows = self.sizes.rows as usize;
        let mut starts = vec![0usize; rows + 1];
        self.entries(|row, _, _| starts[row as usize + 1] += 1);
        (0..rows).for_each(|row| starts[row + 1] += starts[row]);
        let mut next = starts.clone();
        let mut sorted = vec![(0u32, 0.0f64); starts[rows]];
        self.entries(|row, column, value| {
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
                return Err(self.twice(row as u32, pair[0].0));
            }
            take(row, entries)?;
        }
        Ok(())
    }

    /// Names the two lines that list the same entry.
    #[cold]
    fn twice(&self, row: u32, column: u32) -> Error {
        let mirrored = self.banner.symmetry != Symmetry::General;
        let is_it =
            |(r, c): (&u32, &u32)| (*r, *c) == (row, column) || (mirrored && (*c, *r) == (row, column));
        let places = self.listed.rows.iter().zip(&self.listed.columns).enumerate();
        let lines: Vec<u64> = places.filter(|(_, at)| is_it(*at)).map(|(at, _)| self.line(at)).collect();
        let (first, second) = (lines.first().unwrap_or(&0), lines.get(1).unwrap_or(&0));
        Error::Data(format!(
            "{}:{second}: row {}, column {} is there already, on line {first}; an entry may be listed once",
            self.place,
            row + 1,
            column + 1
        ))
    }

    /// The line of entry `at`, from 0.
    fn line(&self, at: usize) -> u64 {
        let blanks = self.listed.blanks.iter().rev().find(|(before, _)| *before <= at);
        self.sizes.line + at as u64 + 1 + blanks.map_or(0, |(_, blanks)| *blanks)
    }

    fn into_rows(self, names: Vec<String>, reader: Reader) -> Result<(Data, Notes)> {
        let Reader { options, like, .. } = reader;
        let mut precision = PrecisionCheck::new([]);
        let (mut rows, mut labels) = (Rows::new(options, like), Labels::default());
        let none = labels.position(0);
        rows.at_least(self.sizes.columns as usize);
        self.rows(|row, entries| {
            if like.is_none() && !reader.legacy_rules {
                precision.add_sparse(row, entries);
            }
            entries.iter().for_each(|(column, value)| rows.entry(*column, *value as f32));
            rows.end_row(none);
            Ok(())
        })?;
        let place = self.place;
        drop(self.listed);
        // Columns without names are called as in the file.
        let names = Names { columns: names, first_column: 1, ..Names::default() };
        let warning = precision.finish(place, options, |column| names.column_name(column))?;
        let (data, mut notes) = rows.finish(place, &labels, names, options, like)?;
        notes.understood.remarks.extend(warning);
        Ok((data, notes))
    }

    fn into_ratings(self, options: &ReadOptions, like: Option<&Data>) -> Result<(Data, Notes)> {
        let mut gatherer = Gatherer::new(options, like);
        self.rows(|row, entries| {
            let user = (row + 1).to_string();
            for (column, value) in entries {
                let item = (u64::from(*column) + 1).to_string();
                let added = gatherer.add(user.as_bytes(), item.as_bytes(), *value as f32);
                added.map_err(|message| Error::Data(format!("{}: {message}", self.place)))?;
            }
            Ok(())
        })?;
        let place = self.place;
        drop(self.listed);
        gatherer.finish(place, options, like)
    }

    fn into_documents(
        self,
        names: Vec<String>,
        options: &ReadOptions,
        like: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        let columns = like.map_or(self.sizes.columns as usize, |like| like.shape.columns);
        let (mut bags, mut notes, mut found, mut tokens) = (Bags::default(), Notes::default(), 0, 0);
        self.rows(|row, entries| {
            let fault = |message: String| Error::Data(format!("{}: row {}: {message}", self.place, row + 1));
            for (column, value) in entries
                .iter()
                .map(|(column, value)| (column, *value as f32))
                .filter(|(_, value)| *value != 0.0)
            {
                if value < 0.0 || value.fract() != 0.0 || value as u64 > docword::MOST_COUNT {
                    let (column, most) = (column + 1, docword::MOST_COUNT);
                    return Err(fault(format!(
                        "column {column}: count {value}; counts are whole, 0 to {most}"
                    )));
                }
                (found, tokens) = (found + 1, tokens + value as u64);
                docword::check_tokens(tokens, found).map_err(fault)?;
                match (*column as usize) < columns {
                    true => bags.word(*column, value as u32),
                    false => notes.dropped_entries += 1,
                }
            }
            bags.end_document().map_err(|word| fault(format!("word {word} twice")))
        })?;
        let (place, width) = (self.place, self.sizes.columns as usize);
        drop(self.listed);
        Ok((bags.finish(place, width, names, options, like)?, notes))
    }
}

#[cfg(test)]
mod tests;
