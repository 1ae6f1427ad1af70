//! Recognition of Parquet, Arrow and Excel files by their first bytes.

use crate::{storage, workbook};
use dunlin_error::{Error, Result};
use std::io::Read;

#[derive(Clone, Copy)]
pub(crate) enum Container {
    Parquet,
    IpcFile,
    IpcStream,
}

/// Returns the container format of a file of this `size`, or `None` if it has another format.
pub(crate) fn detect(name: &str, size: u64) -> Result<Option<Container>> {
    let mut start = Vec::new();
    storage::open_range(name, 0..size.min(16))?.read_to_end(&mut start).map_err(Error::io(name))?;
    // The header of a CSV file may start with the same letters.
    let is_binary = start.iter().any(|byte| *byte < b' ' && !b"\t\n\r".contains(byte));
    Ok(match &start[..] {
        [b'P', b'A', b'R', b'1', ..] if is_binary => Some(Container::Parquet),
        [b'A', b'R', b'R', b'O', b'W', b'1', ..] if is_binary => Some(Container::IpcFile),
        [0xff, 0xff, 0xff, 0xff, ..] if is_binary => Some(Container::IpcStream),
        _ => None,
    })
}

/// Returns whether `name` is a Parquet or Arrow file.
pub(crate) fn is_columnar(name: &str) -> Result<bool> {
    let Some(file) = storage::metadata(name).ok().flatten() else { return Ok(false) };
    Ok(file.bytes > 0 && detect(name, file.bytes)?.is_some())
}

/// Returns whether `name` is a regular file that starts like an Excel workbook.
pub(crate) fn is_workbook(name: &str) -> Result<bool> {
    let Some(file) = storage::metadata(name)? else { return Ok(false) };
    let (mut start, length) = (Vec::new(), file.bytes.min(workbook::MAGIC.len() as u64));
    storage::open_range(name, 0..length)?.read_to_end(&mut start).map_err(Error::io(name))?;
    Ok(start == workbook::MAGIC)
}
