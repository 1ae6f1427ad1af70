//! Atomic writes, file locks and scratch files.

use crate::time::{Clock, sleep};
use rustix::io::Errno;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A file that replaces its destination atomically when it is committed, and is deleted otherwise.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    temporary: PathBuf,
    destination: PathBuf,
}

impl AtomicFile {
    /// Creates a hidden temporary file beside `destination`. There must be only one writer at a time.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn create(destination: &Path) -> io::Result<AtomicFile> {
        let temporary = AtomicFile::temporary_path(destination);
        Ok(AtomicFile { file: File::create(&temporary)?, temporary, destination: destination.into() })
    }

    /// Returns the path under which `destination` is written until it is committed.
    pub fn temporary_path(destination: &Path) -> PathBuf {
        destination
            .with_file_name(format!(".{}.tmp", destination.file_name().unwrap_or_default().to_string_lossy()))
    }

    /// Returns the temporary file, for writing.
    pub fn file(&mut self) -> &mut File {
        &mut self.file
    }

    /// Syncs the file and durably moves it into place.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn commit(self) -> io::Result<()> {
        self.file.sync_all()?;
        std::fs::rename(&self.temporary, &self.destination)?;
        self.destination.parent().map_or(Ok(()), sync_dir)
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.temporary); // After a commit, the file no longer exists.
    }
}

/// Replaces `path` with `bytes` through an [`AtomicFile`].
///
/// # Errors
/// Returns the operating system's error.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut output = AtomicFile::create(path)?;
    output.file().write_all(bytes)?;
    output.commit()
}

/// Syncs a directory, which makes renames within it durable.
///
/// # Errors
/// Returns the operating system's error.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    File::open(dir)?.sync_all()
}

/// The minimum time for which [`lock`] retries, because readers briefly take the lock to test whether it is
/// held.
const READER_GRACE: Duration = Duration::from_millis(50);

/// Locks `file` exclusively until it is closed. Returns `false` if another process still holds the lock when
/// the wait ends.
///
/// While another process holds the lock, `keep_waiting` is called with the time waited so far, and the wait
/// ends when it returns `false`. On a file system without locks this function returns `true`, so there the
/// user must ensure that there is only one writer.
///
/// # Errors
/// Returns any other error of the operating system.
pub fn lock(file: &File, mut keep_waiting: impl FnMut(Duration) -> bool) -> io::Result<bool> {
    let clock = Clock::start();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::Error(error)) if lacks_locks(&error) => return Ok(true),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) => {}
        }
        let waited = Duration::from_nanos(clock.now().0);
        if waited >= READER_GRACE && !keep_waiting(waited) {
            return Ok(false);
        }
        sleep(READER_GRACE / 5);
    }
}

/// Returns whether the file system does not support locks. NFS without a lock server returns `ENOLCK`.
fn lacks_locks(error: &io::Error) -> bool {
    error.kind() == ErrorKind::Unsupported
        || matches!(Errno::from_io_error(error), Some(Errno::NOLCK | Errno::NOTSUP))
}

/// Returns the directory for scratch files when there is no run directory. It is `TMPDIR` if set, and
/// otherwise `/var/tmp`, because `/tmp` is often backed by memory.
pub fn scratch_dir() -> PathBuf {
    let disk_backed = PathBuf::from("/var/tmp");
    match std::env::var_os("TMPDIR") {
        None if disk_backed.is_dir() => disk_backed,
        _ => std::env::temp_dir(),
    }
}

/// Returns a path for a scratch file in `dir` that no other call or live process on this host uses.
pub fn scratch_path(dir: &Path, purpose: &str) -> PathBuf {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    dir.join(format!(".dunlin-{purpose}-{}-{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed)))
}

/// Creates the file `path` and unlinks it, so that its space is freed when it is closed, even after a crash.
///
/// # Errors
/// Returns the operating system's error.
pub fn create_unlinked(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
    std::fs::remove_file(path)?;
    Ok(file)
}

/// Creates a small unnamed file. On Linux it is held in memory, so it works even when the disk is full.
///
/// # Errors
/// Returns the operating system's error.
pub fn anonymous_file(purpose: &str) -> io::Result<File> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::fs::memfd_create(purpose, rustix::fs::MemfdFlags::CLOEXEC)?.into());
    #[cfg(not(target_os = "linux"))]
    create_unlinked(&scratch_path(&scratch_dir(), purpose))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temp_dir::TempDir;

    #[test]
    fn destination_changes_only_on_commit() {
        let dir = TempDir::new("atomic").unwrap();
        let path = dir.path().join("file");
        write_atomically(&path, b"old").unwrap();
        let mut abandoned = AtomicFile::create(&path).unwrap();
        abandoned.file().write_all(b"abandoned").unwrap();
        drop(abandoned);
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        write_atomically(&path, b"new").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
    }

    #[test]
    fn lock_waits_for_the_holder_only_while_asked_to() {
        let dir = TempDir::new("lock").unwrap();
        let [first, second] = [(); 2].map(|()| File::create(dir.path().join("file")).unwrap());
        assert!(lock(&first, |_| false).unwrap());
        assert!(!lock(&second, |_| false).unwrap());
        assert!(lock(&second, |_| first.unlock().is_ok()).unwrap());
    }
}
