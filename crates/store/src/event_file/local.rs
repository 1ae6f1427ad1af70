//! An event file on a local or mounted file system.

use crate::store::local::{Draft, cannot, optional};
use dunlin_error::{Error, Result, comm};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

const MAX_OPEN_ATTEMPTS: usize = 100;

/// A file that this process has locked.
#[derive(Debug)]
pub(super) struct LockedFile {
    path: PathBuf,
    file: File,
    /// The device and inode of `file`. NFS cannot report them once another host has replaced the file.
    identity: (u64, u64),
    /// The bytes that have not been written yet.
    pending: Vec<u8>,
}

impl LockedFile {
    pub(super) fn open(path: &Path) -> Result<Option<LockedFile>> {
        let file = create(path)?;
        if !dunlin_os::fs::lock(&file, |_| false).map_err(cannot("lock", path))? {
            return Ok(None);
        }
        let locked = LockedFile::new(path, file).map_err(cannot("read", path))?;
        // The lock is worthless if an elected leader has replaced the file since it was opened.
        Ok(locked.check().is_ok().then_some(locked))
    }

    /// Replaces the file with a copy if it is locked. The holder of the lock then writes to a file without a name.
    pub(super) fn take_over(path: &Path) -> Result<LockedFile> {
        if let Some(file) = LockedFile::open(path)? {
            return Ok(file);
        }
        let replace = || {
            let (mut old, mut draft) = (File::open(path)?, Draft::beside(path)?);
            dunlin_os::fs::lock(&draft.file, |_| false)?;
            draft.file.set_permissions(old.metadata()?.permissions())?;
            io::copy(&mut old, &mut draft.file)?;
            draft.file.sync_all()?;
            std::fs::rename(&draft.path, path)?;
            // Until the rename, the previous writer could append lines and consider them written.
            io::copy(&mut old, &mut draft.file)?;
            LockedFile::new(path, draft.file.try_clone()?)
        };
        replace().map_err(cannot("take over", path))
    }

    fn new(path: &Path, file: File) -> io::Result<LockedFile> {
        let (metadata, mut last) = (file.metadata()?, *b"\n");
        if metadata.len() > 0 {
            file.read_exact_at(&mut last, metadata.len() - 1)?;
        }
        // The previous writer may have been killed in the middle of a line.
        let pending = if last == *b"\n" { Vec::new() } else { b"\n".to_vec() };
        Ok(LockedFile { path: path.into(), file, identity: (metadata.dev(), metadata.ino()), pending })
    }

    pub(super) fn append(&mut self, line: &str) -> Result<()> {
        self.pending.extend(line.bytes().chain(*b"\n"));
        self.flush()
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        let written = self.write_pending();
        self.check().and(written.map_err(cannot("write", &self.path)))
    }

    fn write_pending(&mut self) -> io::Result<()> {
        while !self.pending.is_empty() {
            match self.file.write(&self.pending) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => drop(self.pending.drain(..count)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(super) fn clear(&mut self) -> Result<()> {
        self.pending.clear();
        self.file.set_len(0).map_err(cannot("write", &self.path))
    }

    /// Checks that the path still leads to this file. Writes to a deleted file succeed, so they would be lost silently.
    pub(super) fn check(&self) -> Result<()> {
        let failed = |error| cannot("continue writing", &self.path)(error);
        match optional(std::fs::metadata(&self.path)).map_err(failed)? {
            Some(current) if (current.dev(), current.ino()) == self.identity => Ok(()),
            Some(_) => {
                let path = self.path.display();
                Err(Error::Comm(comm::Error::deposed(format!(
                    "{path}: another leader has taken over this file"
                ))))
            }
            None => {
                Err(failed(io::Error::new(ErrorKind::NotFound, "it was deleted or moved during the run")))
            }
        }
    }
}

/// Opens `path` for appending, and creates it and its directory if necessary.
fn create(path: &Path) -> Result<File> {
    let mut attempts = 0;
    loop {
        path.parent().map_or(Ok(()), |dir| std::fs::create_dir_all(dir).map_err(cannot("create", dir)))?;
        attempts += 1;
        match File::options().read(true).append(true).create(true).open(path) {
            // A concurrent run may have just created the directory as a check and removed it again.
            Err(error) if error.kind() == ErrorKind::NotFound && attempts < MAX_OPEN_ATTEMPTS => {}
            file => return file.map_err(cannot("write", path)),
        }
    }
}
