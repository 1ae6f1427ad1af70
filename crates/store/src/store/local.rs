//! The operations of a store on a local or mounted file system.

use super::{ReadAt, parts};
use dunlin_error::{Error, Result};
use dunlin_os::fs::sync_dir;
use dunlin_os::process::nonce;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

const WRITE_BYTES: usize = 1 << 20;

/// Returns a function that describes the failure to `verb` the file `path`.
pub(crate) fn cannot(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    Error::io(format!("cannot {verb} {}", path.display()))
}

/// Converts the error for a missing file to `None`.
pub(crate) fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

pub(super) fn get(path: &Path) -> Result<Option<Vec<u8>>> {
    optional(std::fs::read(path)).map_err(cannot("read", path))
}

pub(super) fn reader(path: &Path) -> Result<Option<Box<dyn Read + Send>>> {
    Ok(optional(File::open(path)).map_err(cannot("read", path))?.map(|file| Box::new(file) as _))
}

pub(super) fn size(path: &Path) -> Result<Option<u64>> {
    Ok(optional(std::fs::metadata(path)).map_err(cannot("read", path))?.map(|file| file.len()))
}

pub(super) fn list(dir: &Path) -> Result<Vec<String>> {
    let entries = optional(std::fs::read_dir(dir)).map_err(cannot("list", dir))?.into_iter().flatten();
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect::<io::Result<_>>().map_err(cannot("list", dir))
}

pub(super) fn delete(path: &Path) -> Result<()> {
    optional(std::fs::remove_file(path)).map(drop).map_err(cannot("remove", path))
}

pub(super) fn delete_all(dir: &Path) -> Result<()> {
    optional(std::fs::remove_dir_all(dir)).map(drop).map_err(cannot("remove", dir))
}

pub(super) fn write(path: &Path, size: u64, read: ReadAt) -> Result<()> {
    let mut draft = Draft::beside(path).map_err(cannot("write", path))?;
    for (offset, length) in parts(size, WRITE_BYTES) {
        draft.file.write_all(&read(offset, length)?).map_err(cannot("write", path))?;
    }
    let install = || {
        draft.file.sync_all()?;
        std::fs::rename(&draft.path, path)?;
        sync_parent(path)
    };
    install().map_err(cannot("write", path))
}

/// Creates `path` as a hard link to a complete file, which is atomic even on NFS.
///
/// A file system without links gets an exclusive create followed by a write. There is still only one winner, but a
/// reader may see a partial file.
pub(super) fn create(path: &Path, bytes: &[u8]) -> Result<bool> {
    let fill = |mut file: &File| file.write_all(bytes).and_then(|()| file.sync_all());
    let install = || {
        let draft = Draft::beside(path)?;
        fill(&draft.file)?;
        let created = std::fs::hard_link(&draft.path, path).or_else(|error| match error.kind() {
            ErrorKind::Unsupported | ErrorKind::PermissionDenied => fill(&File::create_new(path)?),
            _ => Err(error),
        });
        match created {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            created => created.and_then(|()| sync_parent(path)).map(|()| true),
        }
    };
    install().map_err(cannot("write", path))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}

/// A hidden file with a unique name, which is removed when it is dropped.
pub(crate) struct Draft {
    pub(crate) file: File,
    pub(crate) path: PathBuf,
}

impl Draft {
    /// Creates the file, and if necessary its directory, beside `destination`.
    pub(crate) fn beside(destination: &Path) -> io::Result<Draft> {
        destination.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let path = destination.with_file_name(format!(".{:016x}.tmp", nonce()));
        Ok(Draft { file: File::options().read(true).append(true).create_new(true).open(&path)?, path })
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path); // It no longer exists if it was renamed.
    }
}
