//! Folders among temporary files that are gone with whoever made them.

use crate::run::memory::scratch_folder;
use crate::{Error, Result};
use dunlin_comm::time::unix_seconds;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Folders that this process has made.
static COUNT: AtomicU64 = AtomicU64::new(0);

/// A folder for as long as this lives.
#[derive(Debug)]
pub struct Passing(PathBuf);

/// What the name of a folder ends with: the host, the process and a number that no other has. Several hosts may share the place.
fn end_of_name(process: u32, number: u64) -> String {
    format!("-{}-{process}-{number}", dunlin_comm::launch::environment::host_name())
}

impl Passing {
    /// Makes one, which `purpose` is a part of the name of, and clears away those of processes that were killed.
    ///
    /// # Errors
    /// [`Error::Io`] naming the place, if the system does not let it.
    pub fn new(purpose: &str) -> Result<Passing> {
        let scratch = scratch_folder();
        for old in std::fs::read_dir(&scratch).into_iter().flatten().flatten() {
            let name = old.file_name().to_string_lossy().into_owned();
            let mut parts = name.rsplit('-').map(|part| part.parse::<u64>().ok());
            let (Some(Some(number)), Some(Some(process))) = (parts.next(), parts.next()) else { continue };
            let process = process as u32;
            let is_own = name.starts_with("dunlin-") && name.ends_with(&end_of_name(process, number));
            if is_own && is_gone(process) {
                let _ = std::fs::remove_dir_all(old.path()); // it stays if it is another user's
            }
        }
        let number = unix_seconds() as u64 * 1000 + COUNT.fetch_add(1, Ordering::Relaxed) % 1000;
        let folder = scratch.join(format!("dunlin-{purpose}{}", end_of_name(std::process::id(), number)));
        let cannot = Error::io(format!("cannot create {}", folder.display()));
        std::fs::create_dir_all(&folder).map_err(cannot)?;
        Ok(Passing(folder))
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

/// True if the system lists its processes, and this one is not among them.
fn is_gone(process: u32) -> bool {
    let all = Path::new("/proc/self");
    all.exists() && !all.with_file_name(process.to_string()).exists()
}

impl Drop for Passing {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0); // it lies among temporary files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_goes_with_its_process() {
        let old = scratch_folder().join(format!("dunlin-test{}", end_of_name(u32::MAX, 7)));
        std::fs::create_dir_all(&old).unwrap();
        let folder = Passing::new("test").unwrap();
        let path = folder.path().to_path_buf();
        assert!(path.is_dir());
        assert!(!old.exists() || !Path::new("/proc/self").exists());
        drop(folder);
        assert!(!path.exists());
    }
}
