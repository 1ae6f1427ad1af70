//! Scratch files: temporary storage for data that do not fit in memory.
//!
//! A scratch file is unlinked as soon as it is created, so no other run can open it, and the operating system
//! frees its space when the last handle closes, even after a crash. Files are append-only. Each chunk
//! ([`ChunkLocation`]) starts at a multiple of 4096 bytes and has an XXH3 checksum that is verified on every
//! read:
//!
//! ```text
//! | chunk 0, its parts concatenated | zero padding to 4096 | chunk 1 ...
//! ```
//! Reads use `pread` rather than `mmap`, because mapped pages count toward the memory of the process and a
//! truncated mapping crashes it.

use dunlin_error::{Error, Result};
use dunlin_os::fs::{create_unlinked, scratch_path};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use twox_hash::XxHash3_64;

/// The alignment of chunks, in bytes.
const ALIGNMENT: u64 = 4096;

/// A directory in which scratch files are created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scratch {
    directory: PathBuf,
}

impl Scratch {
    /// Uses the existing directory `directory` for scratch files.
    pub fn new(directory: &Path) -> Scratch {
        Scratch { directory: directory.into() }
    }

    /// Creates a scratch file. `purpose` is a short label for its name.
    ///
    /// # Errors
    /// Returns [`Error::Io`] with the path if the file cannot be created.
    pub fn file(&self, purpose: &str) -> Result<Arc<ScratchFile>> {
        self.create_file(purpose, ALIGNMENT)
    }

    /// Creates a scratch file without alignment padding, for many small chunks.
    pub(crate) fn unaligned_file(&self, purpose: &str) -> Result<Arc<ScratchFile>> {
        self.create_file(purpose, 1)
    }

    fn create_file(&self, purpose: &str, alignment: u64) -> Result<Arc<ScratchFile>> {
        let path = scratch_path(&self.directory, purpose);
        let display_path = path.display().to_string();
        let created = create_unlinked(&path);
        let file = created
            .map_err(Error::io(format!("cannot create the scratch file {display_path} (--memory)")))?;
        Ok(Arc::new(ScratchFile { file, path: display_path, alignment, end: AtomicU64::new(0) }))
    }
}

/// An append-only file of checksummed chunks. Threads may append and read concurrently.
#[derive(Debug)]
pub struct ScratchFile {
    file: File,
    path: String,
    alignment: u64,
    end: AtomicU64,
}

/// The offset and checksum of a chunk in a [`ScratchFile`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkLocation {
    offset: u64,
    checksum: u64,
}

impl ScratchFile {
    /// Returns the path that the file had before it was unlinked.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the size of the file in bytes, including padding.
    pub fn bytes(&self) -> u64 {
        self.end.load(Ordering::Relaxed)
    }

    /// Appends a chunk that consists of the concatenated `parts`.
    ///
    /// # Errors
    /// Returns [`Error::Io`] with the path if writing fails, for example because the disk is full.
    pub fn append(&self, parts: &[&[u8]]) -> Result<ChunkLocation> {
        let length: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let offset = self.end.fetch_add(length.next_multiple_of(self.alignment), Ordering::Relaxed);
        let mut position = offset;
        for part in parts {
            let failed = |error| self.write_error(position, error);
            self.file.write_all_at(part, position).map_err(failed)?;
            position += part.len() as u64;
        }
        Ok(ChunkLocation { offset, checksum: checksum(parts.iter().copied()) })
    }

    /// Reads a chunk into `parts`, which must have the lengths that it was written with.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] with the path if the file is truncated or the checksum does not match, and
    /// [`Error::Io`] if reading fails.
    pub fn read(&self, location: ChunkLocation, parts: &mut [&mut [u8]]) -> Result<()> {
        let mut offset = location.offset;
        for part in parts.iter_mut() {
            let length = part.len() as u64;
            self.file.read_exact_at(part, offset).map_err(|error| self.read_error(offset, length, error))?;
            offset += length;
        }
        if checksum(parts.iter().map(|part| &**part)) == location.checksum {
            return Ok(());
        }
        Err(Error::Damaged(format!(
            "{}: checksum mismatch in bytes {} to {offset}; the disk or another process corrupted the \
             scratch file; restart the run",
            self.path, location.offset
        )))
    }

    #[cold]
    fn write_error(&self, offset: u64, source: std::io::Error) -> Error {
        let what = format!("spilling data that exceed --memory to {}, at byte {offset}", self.path);
        Error::Io { what, source }
    }

    #[cold]
    fn read_error(&self, offset: u64, length: u64, source: std::io::Error) -> Error {
        match source.kind() {
            ErrorKind::UnexpectedEof => Error::Damaged(format!(
                "{}: cannot read {length} bytes at offset {offset}; the scratch file was truncated during \
                 the run; restart the run",
                self.path
            )),
            _ => Error::Io { what: format!("reading {} at byte {offset}", self.path), source },
        }
    }
}

fn checksum<'a>(parts: impl Iterator<Item = &'a [u8]>) -> u64 {
    let non_empty = parts.filter(|part| !part.is_empty());
    non_empty.fold(0, XxHash3_64::oneshot_with_seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> Arc<ScratchFile> {
        Scratch::new(&std::env::temp_dir()).file("test").unwrap()
    }

    #[test]
    fn chunks_round_trip_and_the_file_is_unlinked() {
        let file = file();
        let locations: Vec<ChunkLocation> =
            (0..9u8).map(|n| file.append(&[&[n; 3000], &[n + 1; 5]]).unwrap()).collect();
        assert_eq!(file.bytes(), 9 * 4096);
        assert!(!Path::new(file.path()).exists(), "the file must be unlinked");
        for (n, location) in locations.into_iter().enumerate().rev() {
            let (mut first, mut second) = ([0; 3000], [0; 5]);
            file.read(location, &mut [&mut first, &mut second]).unwrap();
            assert!(first == [n as u8; 3000] && second == [n as u8 + 1; 5], "{n}");
        }
    }

    #[test]
    fn truncation_and_corruption_are_detected() {
        let file = file();
        let location = file.append(&[&[7; 5000]]).unwrap();
        let mut buffer = [0; 5000];
        file.file.write_all_at(&[8], 4321).unwrap();
        let error = file.read(location, &mut [&mut buffer]).unwrap_err();
        std::assert_matches!(error, Error::Damaged(_));
        assert!(error.to_string().contains(file.path()), "{error}");
        file.file.set_len(4999).unwrap();
        let error = file.read(location, &mut [&mut buffer]).unwrap_err().to_string();
        assert!(error.contains(file.path()) && error.contains("truncated"), "{error}");
    }

    #[test]
    fn full_disk_and_missing_directory_errors_name_the_path() {
        let full = File::options().read(true).write(true).open("/dev/full").unwrap();
        let path = "/somewhere/blocks".into();
        let file = ScratchFile { file: full, path, alignment: 1, end: AtomicU64::new(0) };
        let error = file.append(&[&[1; 100]]).unwrap_err().to_string();
        assert!(error.contains("/somewhere/blocks") && error.contains("No space left"), "{error}");
        let error = Scratch::new(Path::new("/no/such/folder")).file("blocks").unwrap_err().to_string();
        assert!(error.contains("/no/such/folder/.dunlin-blocks"), "{error}");
    }
}
