//! Temporary directories that are deleted on drop, or by a later process if their owner was killed.

use crate::fs::scratch_dir;
use crate::process::{has_exited, host_name, nonce};
use dunlin_error::{Error, Result};
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

/// A temporary directory that is deleted when this value is dropped.
#[derive(Debug)]
pub struct TempDir {
    path: PathBuf,
    /// The open directory. Its lock shows processes in other PID namespaces that the owner is alive.
    _lock: File,
}

/// Returns the unique suffix of a directory name. It includes the host, because several hosts may share the
/// scratch directory.
fn name_suffix(pid: u32, number: u64) -> String {
    format!("-{}-{pid}-{number}", host_name())
}

/// Returns whether `path` is the temporary directory of a process on this host that has exited.
fn is_orphaned(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut parts = name.rsplit('-').map(|part| part.parse::<u64>().ok());
    let (Some(Some(number)), Some(Some(pid))) = (parts.next(), parts.next()) else { return false };
    let pid = pid as u32;
    let is_locked =
        || File::open(path).is_ok_and(|dir| matches!(dir.try_lock(), Err(TryLockError::WouldBlock)));
    name.starts_with("dunlin-")
        && name.ends_with(&name_suffix(pid, number))
        && has_exited(pid)
        && !is_locked()
}

/// Creates the directory `path` and returns it locked. It gets its name only once it is locked.
fn create_locked(path: &Path) -> std::io::Result<File> {
    let unlocked = path.with_added_extension("new");
    std::fs::create_dir_all(&unlocked)?;
    let dir = File::open(&unlocked)?;
    let _ = dir.try_lock(); // On a file system without locks, only the process ID protects the directory.
    std::fs::rename(&unlocked, path)?;
    Ok(dir)
}

impl TempDir {
    /// Creates a directory whose name includes `purpose`, and removes the directories that killed processes
    /// left behind.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the directory cannot be created.
    pub fn new(purpose: &str) -> Result<TempDir> {
        TempDir::new_in(&scratch_dir(), purpose)
    }

    /// Like [`TempDir::new`], but creates the directory in `parent`.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the directory cannot be created.
    pub fn new_in(parent: &Path, purpose: &str) -> Result<TempDir> {
        let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
        for orphan in entries.map(|entry| entry.path()).filter(|path| is_orphaned(path)) {
            let _ = std::fs::remove_dir_all(orphan); // This fails for another user's directory, which is fine.
        }
        let path = parent.join(format!("dunlin-{purpose}{}", name_suffix(std::process::id(), nonce())));
        let lock = create_locked(&path).map_err(Error::io(format!("cannot create {}", path.display())))?;
        Ok(TempDir { path, _lock: lock })
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.path); // A leftover temporary directory is harmless.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_removed_on_drop_or_after_its_process_exits() {
        let orphaned = scratch_dir().join(format!("dunlin-test{}", name_suffix(u32::MAX, 7)));
        std::fs::create_dir_all(&orphaned).unwrap();
        let dir = TempDir::new("test").unwrap();
        let path = dir.path().to_path_buf();
        assert!(path.is_dir());
        assert!(!orphaned.exists());
        drop(dir);
        assert!(!path.exists());
    }

    #[test]
    fn directory_of_a_live_process_in_another_pid_namespace_is_kept() {
        let path = scratch_dir().join(format!("dunlin-test{}", name_suffix(u32::MAX, nonce())));
        let owner = TempDir { _lock: create_locked(&path).unwrap(), path };
        TempDir::new("test").unwrap();
        assert!(owner.path().is_dir());
    }
}
