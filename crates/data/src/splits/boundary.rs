//! The search for a position in a file at which a split can start.

use super::file_set::File;
use crate::input::{BYTE_ORDER_MARK, Input};
use crate::parse::{parse_integer, tokens};
use crate::storage;
use dunlin_error::{Error, Result};
use dunlin_text::{FieldSplitter, Separator};
use std::io::{BufRead, BufReader, Read};

/// The number of bytes after a position that are searched for the start of a row.
const WINDOW_BYTES: u64 = 64 << 10;
/// The number of well-formed rows that must follow a line for it to count as the start of a row.
const CONFIRMING_ROWS: usize = 16;

/// The positions at which a format can be divided.
#[derive(Clone, Copy)]
pub(crate) enum Boundary {
    /// Only between files.
    File,
    /// Before any line.
    Line,
    /// Before any row of a table with this separator and number of columns.
    Row(Separator, usize),
    /// Before any line whose first integer differs from that of the previous line.
    KeyChange,
    /// Before any row group or record batch of a Parquet or Arrow file.
    /// The function finds the batch nearest to an offset, given the name and size of a file and that offset.
    Batch(fn(&str, u64, u64) -> u64),
}

impl Boundary {
    /// Returns the first position from `offset` on at which `file` can be divided. If it cannot be divided
    /// there, returns the start or the end of the file, whichever is nearer.
    pub(super) fn align(self, file: &File, offset: u64, encoding: Option<&str>) -> Result<u64> {
        let nearest_end = if offset <= file.bytes / 2 { 0 } else { file.bytes };
        if offset == 0 || matches!(self, Boundary::File) {
            return Ok(nearest_end);
        }
        if let Boundary::Batch(nearest_start) = self {
            return Ok(nearest_start(&file.name, file.bytes, offset));
        }
        let mut input = Input::open_as(&file.name, encoding)?;
        // The header and the lines from which the format is detected stay in one split.
        if !input.is_seekable() || offset <= input.first_lines()?.len() as u64 + WINDOW_BYTES / 16 {
            return Ok(nearest_end);
        }
        let mut reader = BufReader::new(storage::open_range(&file.name, offset - 1..file.bytes)?);
        let position = reader.skip_until(b'\n').and_then(|partial_line| {
            let skipped = match self {
                Boundary::KeyChange => skip_key(&mut reader)?,
                _ => {
                    let mut window = Vec::new();
                    reader.by_ref().take(WINDOW_BYTES).read_to_end(&mut window)?;
                    self.find_row(&window)
                }
            };
            Ok(skipped.map_or(file.bytes, |skipped| offset - 1 + (partial_line + skipped) as u64))
        });
        position.map_err(Error::io(&file.name))
    }

    /// Returns the position of the most plausible start of a row in `window`, which starts at a line.
    fn find_row(self, window: &[u8]) -> Option<usize> {
        // The decoder would remove a byte order mark at the start of a split.
        let mut candidates =
            std::iter::once(0).chain(memchr::memchr_iter(b'\n', window).map(|end| end + 1)).filter(|start| {
                *start < window.len() && !window[*start..].starts_with(BYTE_ORDER_MARK.as_bytes())
            });
        let Boundary::Row(separator, width) = self else { return candidates.next() };
        let first = candidates.clone().next();
        candidates.take(1000).find(|start| has_rows(&window[*start..], separator, width)).or(first)
    }
}

/// Returns whether `text` starts with rows of `width` fields.
fn has_rows(text: &[u8], separator: Separator, width: usize) -> bool {
    let (mut splitter, mut rows) = (FieldSplitter::new(separator), 0);
    for line in text.split_inclusive(|byte| *byte == b'\n').filter_map(|line| line.strip_suffix(b"\n")) {
        match splitter.add(line.strip_suffix(b"\r").unwrap_or(line)) {
            Ok(false) => {}
            Ok(true) if splitter.fields().count() != width => return false,
            Ok(true) if rows + 1 == CONFIRMING_ROWS => return true,
            Ok(true) => rows += 1,
            Err(_) => return false,
        }
    }
    rows > 0
}

/// Returns the number of bytes before the first line whose leading integer differs from that of the lines
/// before it.
fn skip_key(reader: &mut impl BufRead) -> std::io::Result<Option<usize>> {
    let (mut key, mut line, mut skipped) = (None, Vec::new(), 0);
    while reader.read_until(b'\n', &mut line)? > 0 {
        if let Some(line_key) = tokens(line.trim_ascii()).next().and_then(parse_integer)
            && *key.get_or_insert(line_key) != line_key
        {
            return Ok(Some(skipped));
        }
        skipped += line.len();
        line.clear();
    }
    Ok(None)
}
