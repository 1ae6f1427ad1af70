//! Checkpoints: tables, local state, random streams and data position, complete or not at all.
//!
//! A checkpoint is taken where all lanes have done the same clock and the tables are complete. Random streams
//! are counted and the order of blocks within an epoch is drawn from them, so that (seed, epoch, clock) is all there
//! is to save of both; blocks are stable, so that a run can go on with another number of workers.
//!
//! ```text
//! RUN/checkpoints/epochs-000012/        or epochs-000012+00003, three clocks later
//!   tables.safetensors     the shared tables, solver state included
//!   best.safetensors       the model of the best evaluation so far, if it is to be kept
//!   lane-0000.bin ...      local state of its blocks, its rows of tables on the example axis, its carries (postcard)
//!   manifest.json          what belongs to it: names, bytes, xxh3 of each; written last (`checkpoint/manifest.rs`)
//! ```
//! [`Writing`] writes everything into a hidden folder beside the training that goes on, syncs and renames it; the two
//! newest are kept.

mod manifest;
mod remote;
pub mod run_metadata;
mod writer;

pub use manifest::{FileEntry, Manifest};
pub use remote::find;
pub use writer::{Done, Writing};
pub(crate) use writer::{forget, write_start};

use crate::table::io;
use crate::table::{Axis, Params};
use crate::util::temp_dir::Passing;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// How far a run has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Position {
    /// Whole epochs done.
    pub epochs: usize,
    /// Clocks done of the epoch after them.
    pub clock: usize,
    /// Seconds of training done.
    pub seconds: f64,
    /// Seconds of evaluation done.
    pub evaluation_seconds: f64,
}

impl Position {
    /// Name of the folder of a checkpoint taken here.
    pub fn name(&self) -> String {
        match self.clock {
            0 => format!("epochs-{:06}", self.epochs),
            clock => format!("epochs-{:06}+{clock:05}", self.epochs),
        }
    }

    /// In words: "epoch 3", "epoch 3 and 2 clocks".
    pub fn words(&self) -> String {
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
    /// Local state by block, encoded.
    pub locals: Vec<(u32, Vec<u8>)>,
    /// Rows of tables that are nowhere whole, on the example axis or spread: table, first row, the numbers with padding.
    pub rows: Vec<(u16, u64, Vec<u8>)>,
    /// What rounding has left of its updates: table, numbers with padding.
    pub carries: Vec<(u16, Vec<u8>)>,
}

/// Name of the file of shared tables.
pub const TABLES: &str = "tables.safetensors";

/// Name of the file of the best model so far.
pub const BEST: &str = "best.safetensors";

/// Name of the file of a lane.
pub fn lane_file(lane: usize) -> String {
    format!("lane-{lane:04}.bin")
}

impl LaneState {
    /// Name and bytes of its file, as the state of lane `lane`.
    ///
    /// # Errors
    /// [`Error::Damaged`] if it cannot be encoded; a bug of ours.
    pub fn into_file(self, lane: usize) -> Result<(String, Vec<u8>)> {
        let bytes =
            postcard::to_stdvec(&self).map_err(|e| Error::Damaged(format!("state of lane {lane}: {e}")))?;
        Ok((lane_file(lane), bytes))
    }
}

/// The checkpoints in `folder`, oldest first.
fn list(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let named =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("epochs-"));
    let mut all: Vec<PathBuf> = entries.filter(named).collect();
    // By numbers: they may have more digits than names have room for.
    let position = |path: &PathBuf| -> Vec<u64> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.trim_start_matches("epochs-").split('+').map(|number| number.parse().unwrap_or(0)).collect()
    };
    all.sort_by_cached_key(position);
    all
}

/// True if there is a checkpoint in the run folder `out`, whole or not.
pub fn any(out: &Path) -> bool {
    !list(&out.join("checkpoints")).is_empty()
}

/// The name of the newest checkpoint in the run folder `out`, whole or not.
pub fn last(out: &Path) -> Option<String> {
    let last = list(&out.join("checkpoints")).pop()?;
    Some(last.file_name()?.to_string_lossy().into_owned())
}

/// A checkpoint that was found whole.
#[derive(Debug)]
pub struct Found {
    /// Its manifest.
    pub manifest: Manifest,
    folder: PathBuf,
    /// Keeps the folder, if it is only here to be read once.
    _passing: Option<Passing>,
}

/// The newest whole checkpoint of the run folder `out`, and what is wrong with newer ones; `None` if there is
/// none at all.
///
/// # Errors
/// [`Error::Damaged`] if there are checkpoints and none is whole; [`Error::Usage`] if the newest is of a format that
/// this program does not know, which an older one does not make good.
pub fn newest(out: &Path) -> Result<Option<(Found, Vec<String>)>> {
    let mut complaints = Vec::new();
    for folder in list(&out.join("checkpoints")).into_iter().rev() {
        match open(&folder) {
            Ok(manifest) => return Ok(Some((Found { manifest, folder, _passing: None }, complaints))),
            Err(error @ Error::Usage(_)) => return Err(error),
            Err(error) => complaints.push(error.to_string()),
        }
    }
    if complaints.is_empty() { Ok(None) } else { Err(Error::Damaged(complaints.join("; "))) }
}

/// Reads a checkpoint's manifest and compares all files with it.
fn open(folder: &Path) -> Result<Manifest> {
    let path = folder.join("manifest.json");
    let json = std::fs::read(&path).map_err(Error::io(format!("cannot read {}", path.display())))?;
    let manifest = Manifest::from_text(&path.display().to_string(), &json)?;
    manifest.files.iter().try_for_each(|entry| read_file(folder, entry).map(drop))?;
    Ok(manifest)
}

fn read_file(folder: &Path, entry: &FileEntry) -> Result<Vec<u8>> {
    if entry.name.contains(['/', '\\']) {
        return Err(Error::Damaged(format!("{}: file name {:?}", folder.display(), entry.name)));
    }
    let path = folder.join(&entry.name);
    let bytes = std::fs::read(&path).map_err(Error::io(format!("cannot read {}", path.display())))?;
    let found = (bytes.len() as u64, io::checksum(&bytes));
    if found != (entry.bytes, entry.xxh3.clone()) {
        let (path, wanted) = (path.display(), (entry.bytes, &entry.xxh3));
        return Err(Error::Damaged(format!(
            "{path}: bytes and checksum are {found:?}, the manifest says {wanted:?}"
        )));
    }
    Ok(bytes)
}

/// What the newest checkpoint in the run folder `out` says of its run, if one can be read, whole or not.
pub fn newest_manifest(out: &Path) -> Option<Manifest> {
    list(&out.join("checkpoints")).into_iter().rev().find_map(|folder| {
        let text = std::fs::read(folder.join("manifest.json")).ok()?;
        Manifest::from_text("", &text).ok()
    })
}

impl Found {
    /// True if the run had done nothing yet: what there is of it is what it is to be.
    pub fn is_start(&self) -> bool {
        self.manifest.files.is_empty()
    }

    /// Where it is.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Sets the shared tables, those on an axis that `keep` picks.
    ///
    /// # Errors
    /// [`Error::Damaged`] naming file and table.
    pub fn load_tables(&self, params: &mut Params, keep: impl Fn(Axis) -> bool) -> Result<()> {
        let bytes = self.file(TABLES)?;
        let place = self.folder.join(TABLES);
        io::from_bytes(&bytes, &place.display().to_string(), params, |replica| {
            replica.spec.axis != Axis::Example && keep(replica.spec.axis)
        })
    }

    /// The state of lane `lane`, whose rows are given to `put`: table, first row, numbers with padding; false if they
    /// do not fit.
    ///
    /// # Errors
    /// [`Error::Damaged`] naming the file.
    pub fn load_lane(
        &self,
        lane: usize,
        mut put: impl FnMut(usize, usize, Vec<u8>) -> bool,
    ) -> Result<LaneState> {
        let name = lane_file(lane);
        let damaged = |what: String| Error::Damaged(format!("{}: {what}", self.folder.join(&name).display()));
        let mut state: LaneState =
            postcard::from_bytes(&self.file(&name)?).map_err(|e| damaged(e.to_string()))?;
        for (table, first, bytes) in std::mem::take(&mut state.rows) {
            if !put(usize::from(table), first as usize, bytes) {
                return Err(damaged(format!("rows from {first} on do not fit table {table}")));
            }
        }
        Ok(state)
    }

    /// True if the best model before is in it.
    pub fn has_best(&self) -> bool {
        self.manifest.files.iter().any(|entry| entry.name == BEST)
    }

    /// The tables of the best model before, as they are saved.
    ///
    /// # Errors
    /// [`Error::Damaged`] naming the file.
    pub fn best_tables(&self) -> Result<Vec<u8>> {
        self.file(BEST)
    }

    fn file(&self, name: &str) -> Result<Vec<u8>> {
        let entry = self.manifest.files.iter().find(|entry| entry.name == name);
        let entry =
            entry.ok_or_else(|| Error::Damaged(format!("{}: no {name} in it", self.folder.display())))?;
        read_file(&self.folder, entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_are_in_the_order_of_training_however_long_their_numbers() {
        let folder = std::env::temp_dir().join(format!("dunlin-list-{}", std::process::id()));
        let at = |epochs, clock| Position { epochs, clock, ..Position::default() }.name();
        let names = [at(0, 99_950), at(0, 100_000), at(1, 0), at(1, 7), at(999_999, 0), at(1_000_000, 0)];
        names.iter().for_each(|name| std::fs::create_dir_all(folder.join(name)).unwrap());
        let found = list(&folder);
        std::fs::remove_dir_all(&folder).unwrap();
        let found: Vec<_> = found.iter().map(|path| path.file_name().unwrap().to_str().unwrap()).collect();
        assert_eq!(found, names);
    }
}
