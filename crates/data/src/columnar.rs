//! The reader for Parquet and Arrow files (`.parquet`, `.arrow`, `.feather`).
//!
//! Record batches are converted to CSV one at a time and passed to the table or ratings reader, so the same
//! rules apply as for CSV. Only the required columns are read: user, item and rating for ratings, and all
//! columns except those in `--ignore` for features.

mod to_csv;

use super::{Data, ReadOptions, storage};
use dunlin_error::{Error, Result};
use std::io::Read;

/// A CSV stream and the options for reading it.
pub(crate) type Opened = (Box<dyn Read>, ReadOptions);

/// Opens `files` if the first is a Parquet or Arrow file.
///
/// # Errors
/// Returns [`Error::Data`] if the file is corrupt, has no readable columns, or this build lacks the `parquet`
/// feature.
pub(crate) fn open(
    files: &[String],
    options: &ReadOptions,
    reference: Option<&Data>,
) -> Result<Option<Opened>> {
    let Some(first) = files.first() else { return Ok(None) };
    if !is_columnar(first)? {
        return Ok(None);
    }
    to_csv::open(files, options, reference).map(Some)
}

/// Returns whether `name` is a Parquet or Arrow file.
pub(crate) fn is_columnar(name: &str) -> Result<bool> {
    let Some(file) = storage::metadata(name).ok().flatten() else { return Ok(false) };
    let mut magic = Vec::new();
    storage::open_range(name, 0..file.bytes.min(6))?.read_to_end(&mut magic).map_err(Error::io(name))?;
    Ok(magic.starts_with(b"PAR1") || magic == b"ARROW1")
}
