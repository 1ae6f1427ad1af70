//! The files in which the local ranks report their state. `python/dunlin/_parallel/launcher.py` writes them.

use dunlin::Result;
use dunlin_os::temp_dir::TempDir;
use serde::Deserialize;
use std::path::PathBuf;

/// The state of a rank. One that does not use Dunlin's Python package keeps the default.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    /// Whether it is waiting for the other ranks to form a group.
    pub(super) is_connecting: bool,
    pub(super) membership: Option<Membership>,
}

/// A rank's view of its latest group.
#[derive(Deserialize)]
pub(super) struct Membership {
    /// The number of groups that the process has joined before this one.
    pub(super) group: u64,
    /// The ranks of this process and of the leader in that group. They can differ from those of the launcher.
    pub(super) rank: u64,
    pub(super) leader: u64,
    pub(super) has_left: bool,
}

/// The reports of one attempt.
pub(super) struct Reports {
    directory: Option<TempDir>,
}

impl Reports {
    /// Creates the directory. Unless the reports `are_required`, a command also runs without a temporary directory.
    pub(super) fn new(are_required: bool) -> Result<Reports> {
        let directory = TempDir::new("run");
        Ok(Reports { directory: if are_required { Some(directory?) } else { directory.ok() } })
    }

    pub(super) fn file(&self, rank: usize) -> Option<PathBuf> {
        self.directory.as_ref().map(|directory| directory.path().join(rank.to_string()))
    }

    pub(super) fn read(&self, rank: usize) -> Report {
        let contents = self.file(rank).and_then(|file| std::fs::read(file).ok());
        contents.and_then(|contents| serde_json::from_slice(&contents).ok()).unwrap_or_default()
    }

    /// Removes the report of a rank that has exited, if it has one. A replacement gets the same file.
    pub(super) fn remove(&self, rank: usize) {
        if let Some(file) = self.file(rank) {
            let _ = std::fs::remove_file(file);
        }
    }
}
