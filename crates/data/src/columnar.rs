//! The reader for Parquet and Arrow files (`.parquet`, `.arrow`, `.feather`).
//!
//! Record batches are converted to CSV one at a time and passed to the table or ratings reader, so the same
//! rules apply as for CSV. Only the required columns are read: user, item and rating for ratings, and all
//! columns except those in `--ignore` for features.

#[cfg(feature = "parquet")]
mod to_csv;

use super::{Data, ReadOptions};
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
    let mut magic = [0; 6];
    let Some(first) = files.first().filter(|file| std::path::Path::new(file).is_file()) else {
        return Ok(None);
    };
    let file = std::fs::File::open(first).map_err(Error::io(first.clone()))?;
    let mut head = Vec::new();
    file.take(magic.len() as u64).read_to_end(&mut head).map_err(Error::io(first.clone()))?;
    magic[..head.len()].copy_from_slice(&head);
    let is_parquet = magic.starts_with(b"PAR1");
    if !is_parquet && &magic != b"ARROW1" {
        return Ok(None);
    }
    #[cfg(feature = "parquet")]
    return to_csv::open(files, options, reference).map(Some);
    #[cfg(not(feature = "parquet"))]
    {
        let _ = (options, reference);
        let name = if is_parquet { "a Parquet" } else { "an Arrow" };
        Err(Error::Data(format!(
            "{first}: cannot read {name} file, because this build lacks the parquet feature; reinstall \
             with `cargo install ... --features parquet`, or save the file as CSV"
        )))
    }
}
