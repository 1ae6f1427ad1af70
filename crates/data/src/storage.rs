//! Access to input files by name: their size and version, and ranged reads.

use dunlin_error::{Error, Result};
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::time::UNIX_EPOCH;

/// The size and version of a file.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Metadata {
    pub(crate) bytes: u64,
    /// A value that changes whenever the file is written.
    pub(crate) version: String,
}

/// Returns the metadata of `name`, or `None` if it is not a regular file.
pub(crate) fn metadata(name: &str) -> Result<Option<Metadata>> {
    let found = match std::fs::metadata(name) {
        Ok(found) if found.is_file() => found,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(Error::io(name)(error)),
        _ => return Ok(None),
    };
    let modified = found.modified().map_err(Error::io(name))?.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(Some(Metadata { bytes: found.len(), version: modified.as_nanos().to_string() }))
}

/// Opens the `bytes` of the file `name`.
pub(crate) fn open_range(name: &str, bytes: Range<u64>) -> Result<Box<dyn Read + Send>> {
    let mut file = std::fs::File::open(name).map_err(Error::io(name))?;
    file.seek(SeekFrom::Start(bytes.start)).map_err(Error::io(name))?;
    Ok(Box::new(file.take(bytes.end - bytes.start)))
}

/// Passes the `bytes` of the file `name` to `visit`, one buffer at a time.
pub(crate) fn scan(name: &str, bytes: Range<u64>, mut visit: impl FnMut(&[u8])) -> Result<()> {
    let (mut reader, mut buffer) = (open_range(name, bytes)?, vec![0; 256 << 10]);
    loop {
        match reader.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => visit(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(Error::io(name)(error)),
        }
    }
}
