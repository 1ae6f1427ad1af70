//! Writes by several processes to different parts of one unfinished [`AtomicFile`].
//!
//! Network file systems can lose concurrent writes to the same page. Each process therefore records what it has written,
//! and another process [verifies](SharedFile::contains) that before the file is committed.

use super::cannot_write;
use crate::Result;
use dunlin_os::fs::AtomicFile;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use twox_hash::XxHash3_64;

/// The offset, length and checksum of bytes that a process has written.
pub type WrittenRange = (u64, usize, u64);

/// One process's handle on the file.
#[derive(Debug)]
pub struct SharedFile {
    pub(super) file: File,
    /// The path of the finished file.
    pub(super) path: PathBuf,
    written: Vec<WrittenRange>,
}

impl SharedFile {
    /// Opens the [`AtomicFile`] that some process has created for `path`.
    ///
    /// # Errors
    /// Returns [`Error::Io`](crate::Error::Io) naming the path.
    pub fn open(path: &Path) -> Result<SharedFile> {
        let file = File::options().read(true).write(true).open(AtomicFile::temporary_path(path));
        Ok(SharedFile { file: file.map_err(cannot_write(path))?, path: path.into(), written: Vec::new() })
    }

    /// Writes `bytes` at `offset`.
    ///
    /// # Errors
    /// Returns [`Error::Io`](crate::Error::Io) naming the path.
    pub fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.file.write_all_at(bytes, offset).map_err(cannot_write(&self.path))?;
        self.written.push((offset, bytes.len(), XxHash3_64::oneshot(bytes)));
        Ok(())
    }

    /// Syncs the file and returns the ranges that this handle has written.
    ///
    /// # Errors
    /// Returns [`Error::Io`](crate::Error::Io) naming the path.
    pub fn finish(self) -> Result<Vec<WrittenRange>> {
        self.file.sync_data().map_err(cannot_write(&self.path))?;
        Ok(self.written)
    }

    /// Returns whether the unfinished file for `path` contains the `ranges` of another process. Call this only after all
    /// processes have stopped writing.
    pub fn contains(path: &Path, ranges: &[WrittenRange]) -> bool {
        // Opening the file again makes a network file system revalidate its cache.
        let Ok(file) = File::open(AtomicFile::temporary_path(path)) else { return false };
        let (size, mut bytes) = (file.metadata().map_or(0, |metadata| metadata.len()), Vec::new());
        ranges.iter().all(|(offset, length, checksum)| {
            bytes.resize((*length).min(size as usize), 0);
            file.read_exact_at(&mut bytes, *offset).is_ok() && XxHash3_64::oneshot(&bytes) == *checksum
        })
    }
}
