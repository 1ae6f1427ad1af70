//! Atomic checkpoints of the tables, local state, random streams and data position.
//!
//! A checkpoint is taken at a synchronization point, where all lanes have completed the same clock. Random
//! streams and the block order of an epoch are derived from the seed, the epoch and the clock, so storing
//! these three values captures both. Blocks do not depend on the worker count, so a run can resume with a
//! different number of workers.
//!
//! ```text
//! RUN/checkpoints/epochs-000012/        or epochs-000012+00003, three clocks later
//!   tables.safetensors     the shared tables, including solver state
//!   best.safetensors       the best model so far, if it is retained
//!   lane-0000.bin ...      a lane's local states, table rows and quantization residuals (postcard)
//!   manifest.json          name, size and xxh3 of each file; written last (`checkpoint/manifest.rs`)
//! ```
//! [`CheckpointWriter`] writes the files to a hidden directory while training continues, then syncs and
//! renames it. The two newest checkpoints are kept.

mod contents;
mod manifest;
mod peer_transfer;
pub mod run_metadata;
mod writer;

pub(crate) use contents::FileContents;
pub use manifest::{FileEntry, Manifest};
pub use peer_transfer::find;
pub use writer::{CheckpointWriter, CompletedCheckpoint};
pub(crate) use writer::{delete, write_start};

use crate::table::io;
use crate::table::{Axis, Params};
use crate::util::temp_dir::TempDir;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The progress of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Position {
    /// Completed epochs.
    pub epochs: usize,
    /// Completed clocks of the current epoch.
    pub clock: usize,
    /// Training time in seconds.
    pub seconds: f64,
    /// Evaluation time in seconds.
    pub evaluation_seconds: f64,
}

impl Position {
    /// Returns the directory name of a checkpoint at this position.
    pub fn name(&self) -> String {
        match self.clock {
            0 => format!("epochs-{:06}", self.epochs),
            clock => format!("epochs-{:06}+{clock:05}", self.epochs),
        }
    }

    /// Returns a description such as "epoch 3" or "epoch 3 and 2 clocks".
    pub fn describe(&self) -> String {
        match self.clock {
            0 => format!("epoch {}", self.epochs),
            1 => format!("epoch {} and 1 clock", self.epochs),
            clock => format!("epoch {} and {clock} clocks", self.epochs),
        }
    }
}

/// State of one lane.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LaneState {
    /// Serialized local state, by block ID.
    pub locals: Vec<(u32, Vec<u8>)>,
    /// The lane's rows of per-example tables and of tables that are partitioned across workers, as (table
    /// index, first row, bytes). The bytes include the padding of each row.
    pub rows: Vec<(u16, u64, Vec<u8>)>,
    /// The lane's quantization residuals or its replica, as (table index, bytes including row padding).
    #[doc(alias = "residuals")]
    pub carries: Vec<(u16, Vec<u8>)>,
}

/// Name of the file of shared tables.
pub const TABLES: &str = "tables.safetensors";

/// Name of the file of the best model so far.
pub const BEST: &str = "best.safetensors";

/// Returns the name of a lane's file.
pub fn lane_file(lane: usize) -> String {
    format!("lane-{lane:04}.bin")
}

impl LaneState {
    /// Returns the file name and contents for lane `lane`.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if serialization fails, which indicates a bug.
    pub fn into_file(self, lane: usize) -> Result<(String, Vec<u8>)> {
        let bytes =
            postcard::to_stdvec(&self).map_err(|e| Error::Damaged(format!("state of lane {lane}: {e}")))?;
        Ok((lane_file(lane), bytes))
    }
}

/// Returns the checkpoints in `dir`, oldest first.
fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_checkpoint =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("epochs-"));
    let mut checkpoints: Vec<PathBuf> = entries.filter(is_checkpoint).collect();
    // Sort numerically, because the numbers may exceed their zero-padded width.
    let position = |path: &PathBuf| -> Vec<u64> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.trim_start_matches("epochs-").split('+').map(|number| number.parse().unwrap_or(0)).collect()
    };
    checkpoints.sort_by_cached_key(position);
    checkpoints
}

/// Returns whether the run directory `run_dir` contains any checkpoint, intact or not.
pub fn any(run_dir: &Path) -> bool {
    !list(&run_dir.join("checkpoints")).is_empty()
}

/// Returns the name of the newest checkpoint in the run directory `run_dir`, intact or not.
pub fn last(run_dir: &Path) -> Option<String> {
    let last = list(&run_dir.join("checkpoints")).pop()?;
    Some(last.file_name()?.to_string_lossy().into_owned())
}

/// A checkpoint whose files match its manifest.
#[derive(Debug)]
pub struct VerifiedCheckpoint {
    /// Its manifest.
    pub manifest: Manifest,
    dir: PathBuf,
    /// Owns the directory if it is a temporary copy.
    _temp_dir: Option<TempDir>,
}

/// Returns the newest intact checkpoint in the run directory `run_dir`, and an error message for each newer
/// one that was skipped. Returns `None` if there are no checkpoints.
///
/// # Errors
/// Returns [`Error::Damaged`] if checkpoints exist but none is intact. Returns [`Error::Usage`] if the newest
/// has an unsupported format, without falling back to an older one.
pub fn newest(run_dir: &Path) -> Result<Option<(VerifiedCheckpoint, Vec<String>)>> {
    let mut problems = Vec::new();
    for dir in list(&run_dir.join("checkpoints")).into_iter().rev() {
        match open(&dir) {
            Ok(manifest) => {
                return Ok(Some((VerifiedCheckpoint { manifest, dir, _temp_dir: None }, problems)));
            }
            Err(error @ Error::Usage(_)) => return Err(error),
            Err(error) => problems.push(error.to_string()),
        }
    }
    if problems.is_empty() { Ok(None) } else { Err(Error::Damaged(problems.join("; "))) }
}

/// Reads a checkpoint's manifest and verifies all files against it.
fn open(dir: &Path) -> Result<Manifest> {
    let path = dir.join("manifest.json");
    let json = std::fs::read(&path).map_err(Error::io(format!("cannot read {}", path.display())))?;
    let manifest = Manifest::from_text(&path.display().to_string(), &json)?;
    manifest.files.iter().try_for_each(|entry| read_file(dir, entry).map(drop))?;
    Ok(manifest)
}

fn read_file(dir: &Path, entry: &FileEntry) -> Result<Vec<u8>> {
    if entry.name.contains(['/', '\\']) {
        return Err(Error::Damaged(format!("{}: invalid file name {:?}", dir.display(), entry.name)));
    }
    let path = dir.join(&entry.name);
    let bytes = std::fs::read(&path).map_err(Error::io(format!("cannot read {}", path.display())))?;
    let actual = (bytes.len() as u64, io::checksum(&bytes));
    if actual != (entry.bytes, entry.xxh3.clone()) {
        let (path, expected) = (path.display(), (entry.bytes, &entry.xxh3));
        return Err(Error::Damaged(format!(
            "{path}: size and checksum are {actual:?}, but the manifest lists {expected:?}"
        )));
    }
    Ok(bytes)
}

/// Returns the newest readable manifest in the run directory `run_dir`, without verifying its files.
pub fn newest_manifest(run_dir: &Path) -> Option<Manifest> {
    list(&run_dir.join("checkpoints")).into_iter().rev().find_map(|dir| {
        let text = std::fs::read(dir.join("manifest.json")).ok()?;
        Manifest::from_text("", &text).ok()
    })
}

impl VerifiedCheckpoint {
    /// Returns whether this is the initial checkpoint of a run, which has only a manifest.
    pub fn is_start(&self) -> bool {
        self.manifest.files.is_empty()
    }

    /// Returns the checkpoint's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Loads the shared tables whose axis `filter` accepts.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] naming the file and table.
    pub fn load_tables(&self, params: &mut Params, filter: impl Fn(Axis) -> bool) -> Result<()> {
        let bytes = self.file(TABLES)?;
        let path = self.dir.join(TABLES);
        io::from_bytes(&bytes, &path.display().to_string(), params, |replica| {
            replica.spec.axis != Axis::Example && filter(replica.spec.axis)
        })
    }

    /// Loads the state of `lane`. Each range of its table rows is passed to `store_rows(table, first_row,
    /// bytes)`, which returns false if the rows do not fit the table.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] naming the file.
    pub fn load_lane(
        &self,
        lane: usize,
        mut store_rows: impl FnMut(usize, usize, Vec<u8>) -> bool,
    ) -> Result<LaneState> {
        let name = lane_file(lane);
        let damaged = |description: String| {
            Error::Damaged(format!("{}: {description}", self.dir.join(&name).display()))
        };
        let mut state = contents::decode_lane(self.file(&name)?).map_err(|e| damaged(e.to_string()))?;
        for (table, first, bytes) in std::mem::take(&mut state.rows) {
            if !store_rows(usize::from(table), first as usize, bytes) {
                return Err(damaged(format!("rows starting at {first} do not fit table {table}")));
            }
        }
        Ok(state)
    }

    /// Returns whether the checkpoint includes the best model.
    pub fn has_best(&self) -> bool {
        self.manifest.files.iter().any(|entry| entry.name == BEST)
    }

    /// Returns the serialized tables of the best model.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] naming the file.
    pub fn best_tables(&self) -> Result<Vec<u8>> {
        self.file(BEST)
    }

    fn file(&self, name: &str) -> Result<Vec<u8>> {
        let entry = self.manifest.files.iter().find(|entry| entry.name == name);
        let entry = entry
            .ok_or_else(|| Error::Damaged(format!("{}: the checkpoint has no {name}", self.dir.display())))?;
        read_file(&self.dir, entry)
    }
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::{CheckpointWriter as Writing, CompletedCheckpoint as Done, VerifiedCheckpoint as Found};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_sort_numerically() {
        let temp_dir = TempDir::new("list").unwrap();
        let dir = temp_dir.path();
        let name = |epochs, clock| Position { epochs, clock, ..Position::default() }.name();
        let names =
            [name(0, 99_950), name(0, 100_000), name(1, 0), name(1, 7), name(999_999, 0), name(1_000_000, 0)];
        names.iter().for_each(|name| std::fs::create_dir_all(dir.join(name)).unwrap());
        let found = list(dir);
        let found: Vec<_> = found.iter().map(|path| path.file_name().unwrap().to_str().unwrap()).collect();
        assert_eq!(found, names);
    }
}
