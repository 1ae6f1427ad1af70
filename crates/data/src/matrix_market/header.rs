//! The MatrixMarket banner and size line.

use crate::input::Input;
use crate::parse::{Parsed, excerpt, parse_integer, skip_blanks, tokens};
use dunlin_error::Result;

/// The maximum number of rows or columns.
const MAX_DIMENSION: u64 = i32::MAX as u64;
/// The maximum number of comment lines before the size line.
const MAX_COMMENT_LINES: usize = 1_000_000;

/// The rule that derives one triangle of the matrix from the other.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Symmetry {
    General,
    Symmetric,
    Skew,
}

/// The layout, field type and symmetry declared on the first line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Banner {
    pub(super) is_array: bool,
    pub(super) is_pattern: bool,
    pub(super) is_integer: bool,
    pub(super) is_unsigned: bool,
    pub(super) symmetry: Symmetry,
}

/// The contents and line number of the size line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    pub(super) rows: u64,
    pub(super) columns: u64,
    pub(super) entries: u64,
    pub(super) line: u64,
}

/// Reads the banner, the comments and the size line.
pub(super) fn read_header(input: &mut Input) -> Result<(Banner, Sizes)> {
    let Some(line) = input.next_line()? else { return Err(input.file_error("the file is empty")) };
    let banner = parse_banner(line).map_err(|message| input.error(message))?;
    let mut at = 1;
    while let Some(line) = input.next_line()? {
        at += 1;
        let start = skip_blanks(line, 0);
        if start < line.len() && line[start] != b'%' {
            let sizes = parse_sizes(line, banner, at).map_err(|message| input.error(message))?;
            return Ok((banner, sizes));
        }
        if at as usize > MAX_COMMENT_LINES {
            return Err(input.error(format!("no size line within the first {MAX_COMMENT_LINES} lines")));
        }
    }
    Err(input.error("unexpected end of file; expected the size line"))
}

fn parse_banner(line: &[u8]) -> Parsed<Banner> {
    let lower = excerpt(line).to_ascii_lowercase();
    let text = String::from_utf8_lossy(&line[..line.len().min(200)]).to_ascii_lowercase();
    let mut fields = text.split_ascii_whitespace();
    if fields.next() != Some("%%matrixmarket") {
        return Err(format!("{lower:?}; a MatrixMarket file begins with %%MatrixMarket"));
    }
    let mut choice = |what: &str, allowed: &[&str]| {
        let given = fields.next().unwrap_or("nothing").to_string();
        let unsupported = || format!("unsupported {what} ({given}); expected one of: {}", allowed.join(", "));
        allowed.iter().position(|word| *word == given).ok_or_else(unsupported)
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

fn parse_sizes(line: &[u8], banner: Banner, at: u64) -> Parsed<Sizes> {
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
    for (count, what) in [(rows, "rows"), (columns, "columns")] {
        if count == 0 || count > MAX_DIMENSION {
            return Err(format!("{count} {what}; expected 1 to {MAX_DIMENSION}"));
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
    Ok(Sizes { rows, columns, entries, line: at })
}
