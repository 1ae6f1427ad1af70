//! Temporary directories that are deleted on drop, or by a later process if their owner was killed.

use crate::fs::scratch_dir;
use crate::process::{has_exited, host_name};
use crate::time::unix_seconds;
use dunlin_error::{Error, Result};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of directories that this process has created.
static DIRECTORY_COUNT: AtomicU64 = AtomicU64::new(0);

/// A temporary directory that is deleted when this value is dropped.
#[derive(Debug)]
pub struct TempDir(PathBuf);

/// Returns the unique suffix of a directory name. It includes the host, because several hosts may share the
/// scratch directory.
fn name_suffix(pid: u32, number: u64) -> String {
    format!("-{}-{pid}-{number}", host_name())
}

impl TempDir {
    /// Creates a directory whose name includes `purpose`, and removes the directories that killed processes
    /// left behind.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the directory cannot be created.
    pub fn new(purpose: &str) -> Result<TempDir> {
        let scratch = scratch_dir();
        for entry in std::fs::read_dir(&scratch).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let mut parts = name.rsplit('-').map(|part| part.parse::<u64>().ok());
            let (Some(Some(number)), Some(Some(pid))) = (parts.next(), parts.next()) else { continue };
            let pid = pid as u32;
            let is_from_this_host = name.starts_with("dunlin-") && name.ends_with(&name_suffix(pid, number));
            if is_from_this_host && has_exited(pid) {
                // This fails for another user's directory, which is fine.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
        // The time distinguishes this process from an earlier one with the same ID.
        let number = unix_seconds() * 1_000_000 + DIRECTORY_COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = scratch.join(format!("dunlin-{purpose}{}", name_suffix(std::process::id(), number)));
        let io_error = Error::io(format!("cannot create {}", dir.display()));
        std::fs::create_dir_all(&dir).map_err(io_error)?;
        Ok(TempDir(dir))
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0); // A leftover temporary directory is harmless.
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
}
