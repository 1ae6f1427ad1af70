//! Atomic writes, file locks and scratch files.

use crate::time::{Clock, sleep};
use rustix::io::Errno;
use std::fs::{File, Metadata, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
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
    /// Creates a hidden temporary file beside `destination`. An earlier writer that has not committed yet can no longer do so.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn create(destination: &Path) -> io::Result<AtomicFile> {
        let temporary = AtomicFile::temporary_path(destination);
        // A stalled writer may still have the old file open, so it must not be reused.
        let _ = std::fs::remove_file(&temporary); // If it remains, creating the new one fails.
        Ok(AtomicFile { file: File::create_new(&temporary)?, temporary, destination: destination.into() })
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
    /// Returns the operating system's error, or an error if another writer has started in the meantime.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        if !is_same_file(&self.temporary, &self.file) {
            return Err(lost_ownership());
        }
        let metadata = self.file.metadata()?;
        // A later writer may still replace the temporary file, so it is checked again under a name that no writer shares.
        let private = self.temporary.with_file_name(format!(".dunlin-{}.tmp", metadata.ino()));
        std::fs::rename(&self.temporary, &private)?;
        self.temporary = private;
        // On some FUSE mounts, a rename changes the inode number.
        if !is_same_file(&self.temporary, &self.file) && self.temporary.metadata()?.len() != metadata.len() {
            return std::fs::remove_file(&self.temporary).and(Err(lost_ownership()));
        }
        std::fs::rename(&self.temporary, &self.destination)?;
        self.destination.parent().map_or(Ok(()), sync_dir)
    }
}

fn lost_ownership() -> io::Error {
    io::Error::other("another process has written it too, or deleted its temporary file")
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if is_same_file(&self.temporary, &self.file) {
            let _ = std::fs::remove_file(&self.temporary); // The next writer tries again.
        }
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

/// A file that the user has named as an output. Unlike with an [`AtomicFile`], a symbolic link, a device or a pipe is not replaced.
#[derive(Debug)]
#[non_exhaustive]
pub enum OutputFile {
    /// A regular file, which appears only when it is complete.
    Atomic(AtomicFile),
    /// A device, a pipe, an open descriptor such as `/dev/stdout`, or a file that cannot be replaced.
    Direct(File),
}

impl OutputFile {
    /// Opens `path`, or the target of that link, for writing.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn create(path: &Path) -> io::Result<OutputFile> {
        let Some(target) = regular_target(path) else { return open_stream(path).map(OutputFile::Direct) };
        let Ok(previous) = target.metadata() else {
            return AtomicFile::create(&target).map(OutputFile::Atomic);
        };
        match AtomicFile::create(&target) {
            Ok(atomic) if atomic.file.metadata()?.dev() == previous.dev() => {
                let _ = atomic.file.set_permissions(previous.permissions()); // Some file systems have none.
                Ok(OutputFile::Atomic(atomic))
            }
            Err(error)
                if !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
            {
                Err(error)
            }
            // The file is a mount point, or its directory is read-only.
            _ => File::create(target).map(OutputFile::Direct),
        }
    }

    /// Writes `bytes` as the whole output.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut output = OutputFile::create(path)?;
        output.file().write_all(bytes)?;
        output.commit()
    }

    /// Returns the file, for writing.
    pub fn file(&mut self) -> &mut File {
        match self {
            OutputFile::Atomic(atomic) => atomic.file(),
            OutputFile::Direct(file) => file,
        }
    }

    /// Completes the output.
    ///
    /// # Errors
    /// Returns the errors of [`AtomicFile::commit`].
    pub fn commit(self) -> io::Result<()> {
        if let OutputFile::Atomic(atomic) = self { atomic.commit() } else { Ok(()) }
    }
}

/// Opens a device, a pipe or a descriptor without overwriting what the shell has redirected to it.
fn open_stream(path: &Path) -> io::Result<File> {
    let stdout = io::stdout().as_fd().try_clone_to_owned().map(File::from);
    // Only a duplicate shares the position with the later writers to standard output.
    stdout
        .ok()
        .filter(|stdout| is_same_file(path, stdout))
        .map_or_else(|| File::options().append(true).open(path), Ok)
}

fn is_same_file(path: &Path, file: &File) -> bool {
    let identity = |metadata: io::Result<Metadata>| metadata.ok().map(|file| (file.dev(), file.ino()));
    identity(path.metadata()).is_some_and(|current| Some(current) == identity(file.metadata()))
}

/// Follows the links from `path`, and returns their target if it is a regular file or does not exist.
fn regular_target(path: &Path) -> Option<PathBuf> {
    const MAX_LINKS: usize = 40; // as in Linux
    let mut path = path.to_path_buf();
    for _ in 0..MAX_LINKS {
        let dir = Path::new(".").join(path.parent()?).canonicalize().ok()?;
        // The owner of a descriptor would not see a file that replaced its own.
        if dir.starts_with("/proc") || dir == Path::new("/dev/fd") {
            return None;
        }
        match path.read_link() {
            Ok(target) => path = dir.join(target),
            Err(_) => return (path.is_file() || !path.exists()).then_some(path),
        }
    }
    None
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
    fn a_stalled_writer_does_not_disturb_a_later_one() {
        let dir = TempDir::new("atomic").unwrap();
        let path = dir.path().join("file");
        let [mut first, mut second, mut last] = [(); 3].map(|()| AtomicFile::create(&path).unwrap());
        last.file().write_all(b"last").unwrap();
        first.file().write_all(b"first").unwrap();
        assert!(first.commit().unwrap_err().to_string().contains("another process"));
        last.commit().unwrap();
        second.file().write_all(b"second").unwrap();
        assert!(second.commit().is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"last");
    }

    #[test]
    fn racing_writers_never_publish_an_unfinished_file() {
        let dir = TempDir::new("atomic").unwrap();
        let path = dir.path().join("file");
        write_atomically(&path, b"whole").unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..300).for_each(|_| drop(write_atomically(&path, b"whole"))));
            while !writer.is_finished() {
                drop(AtomicFile::create(&path));
                assert_eq!(std::fs::read(&path).unwrap(), b"whole");
            }
        });
    }

    #[test]
    fn the_target_of_a_link_is_replaced_atomically() {
        let dir = TempDir::new("output").unwrap();
        let [link, inner_link, target] = ["link", "inner", "target"].map(|name| dir.path().join(name));
        std::os::unix::fs::symlink("inner", &link).unwrap();
        std::os::unix::fs::symlink(&target, &inner_link).unwrap();
        OutputFile::write(&link, b"old").unwrap();
        OutputFile::create(&link).unwrap().file().write_all(b"abandoned").unwrap();
        assert_eq!(std::fs::read(&target).unwrap(), b"old");
        std::fs::set_permissions(&target, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        OutputFile::write(&link, b"new").unwrap();
        assert_eq!(target.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read(&target).unwrap(), b"new");
        assert!(link.is_symlink() && inner_link.is_symlink());
    }

    #[test]
    fn devices_and_descriptors_are_written_directly() {
        std::assert_matches!(OutputFile::create(Path::new("/dev/null")), Ok(OutputFile::Direct(_)));
        let dir = TempDir::new("output").unwrap();
        let file = File::create(dir.path().join("file")).unwrap();
        let descriptor = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
        for _ in 0..2 {
            OutputFile::write(Path::new(&descriptor), b"text").unwrap();
        }
        assert_eq!(file.metadata().unwrap().len(), 8);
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
