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
//!   test-checksum.txt      identifies the test data of the best evaluation, if there is one
//!   lane-0000.bin ...      a lane's local states, table rows and quantization residuals (postcard)
//!   manifest.json          name, size and xxh3 of each file; written last (`checkpoint/manifest.rs`)
//! ```
//! [`CheckpointWriter`] writes the files while training continues, and rank 0 commits them through the run's
//! [`RunWriter`](dunlin_store::RunWriter), which keeps the two newest checkpoints. Wherever a function takes a run
//! directory, it also accepts the URL of a run in a bucket.

mod background;
mod contents;
mod download;
mod manifest;
mod peer_transfer;
pub mod run_metadata;
mod writer;

pub(crate) use contents::FileContents;
pub use manifest::{FileEntry, Manifest};
pub use peer_transfer::find;
pub use writer::{CheckpointWriter, CompletedCheckpoint};
pub(crate) use writer::{take_over, write_start};

use crate::table::io;
use crate::table::{Axis, Params};
use crate::util::temp_dir::TempDir;
use crate::{Error, Result};
use dunlin_store::{Checkpoint, RunReader, Series, Storage, Store};
use serde::{Deserialize, Serialize};
use std::io::{BufReader, Read};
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
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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

/// The location and naming of the checkpoints in a run directory.
pub const SERIES: Series = Series::new("checkpoints", "epochs-");

const MANIFEST: &str = "manifest.json";

/// Name of the file of shared tables.
pub const TABLES: &str = "tables.safetensors";

/// Name of the file of the best model so far.
pub const BEST: &str = "best.safetensors";

/// The file with the hexadecimal checksum of the best evaluation's test data.
pub(crate) const TEST_CHECKSUM: &str = "test-checksum.txt";

/// The file with the hexadecimal bits of the training objective at the run's first evaluation.
pub(crate) const FIRST_OBJECTIVE: &str = "first-objective.txt";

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
            postcard::to_vec(&self).map_err(|e| Error::Damaged(format!("state of lane {lane}: {e}")))?;
        Ok((lane_file(lane), bytes))
    }

    /// Decodes the contents that [`LaneState::into_file`] returns.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if they are truncated or invalid.
    pub fn from_file(bytes: &[u8]) -> Result<LaneState> {
        let mut rows = Vec::new();
        let store_rows = |table, first, bytes| {
            rows.push((table as u16, first as u64, bytes));
            true
        };
        let state = contents::decode_lane(bytes.take(bytes.len() as u64), store_rows);
        Ok(LaneState { rows, ..state.map_err(|error| Error::Damaged(format!("state of a lane: {error}")))? })
    }
}

/// Returns the checkpoints of the run in `run_dir`, newest first.
fn list(run_dir: &Path) -> Result<impl Iterator<Item = Checkpoint> + use<>> {
    Ok(RunReader::open(run_dir)?.checkpoints(SERIES)?.into_iter().rev())
}

/// Returns whether the run directory `run_dir` contains any checkpoint, intact or not. A directory that cannot be
/// read counts as containing one, so that an outage never makes a run look new.
pub fn any(run_dir: &Path) -> bool {
    !matches!(try_last(run_dir), Ok(None))
}

/// Works like [`try_last`], but also returns `None` if the directory cannot be read. Use it only to observe progress.
pub fn last(run_dir: &Path) -> Option<String> {
    try_last(run_dir).ok().flatten()
}

/// Returns the name of the newest checkpoint in the run directory `run_dir`, intact or not.
///
/// # Errors
/// Returns an error if the directory cannot be read.
pub fn try_last(run_dir: &Path) -> Result<Option<String>> {
    Ok(list(run_dir)?.next().map(|checkpoint| checkpoint.name))
}

/// A checkpoint whose files match its manifest.
#[derive(Debug)]
pub struct VerifiedCheckpoint {
    /// Its manifest.
    pub manifest: Manifest,
    /// The local directory of the files.
    dir: PathBuf,
    /// The path or URL of the original, for messages.
    location: PathBuf,
    /// Whether this rank has verified the files in `dir`. If only rank 0 has, each is verified before it is read.
    is_verified_here: bool,
    /// Owns the directory if it is a temporary copy.
    _temp_dir: Option<TempDir>,
}

/// Returns the newest intact checkpoint in the run directory `run_dir`, and an error message for each newer
/// one that was skipped. Returns `None` if there are no checkpoints.
///
/// # Errors
/// Returns [`Error::Damaged`] if checkpoints exist but none is intact. Returns [`Error::Usage`] if the newest
/// has an unsupported format, and the error of a bucket that cannot be read, without falling back to an older one.
pub fn newest(run_dir: &Path) -> Result<Option<(VerifiedCheckpoint, Vec<String>)>> {
    newest_with(run_dir, |store, manifest| match store.local_dir() {
        Some(dir) => {
            manifest.files.iter().try_for_each(|entry| verify_file(dir, dir, entry))?;
            let (dir, location) = (dir.into(), dir.into());
            Ok(VerifiedCheckpoint { manifest, dir, location, is_verified_here: true, _temp_dir: None })
        }
        None => download::fetch(store, manifest, |_, _| true),
    })
}

/// Works like [`newest`], with a function that verifies the files of a checkpoint.
fn newest_with(
    run_dir: &Path,
    mut verify: impl FnMut(&Store, Manifest) -> Result<VerifiedCheckpoint>,
) -> Result<Option<(VerifiedCheckpoint, Vec<String>)>> {
    let mut problems = Vec::new();
    for Checkpoint { store, .. } in list(run_dir)? {
        match read_manifest(&store).and_then(|manifest| verify(&store, manifest)) {
            Ok(checkpoint) => return Ok(Some((checkpoint, problems))),
            Err(error) if is_damage(&store, &error) => problems.push(error.to_string()),
            Err(error) => return Err(error),
        }
    }
    if problems.is_empty() {
        return Ok(None);
    }
    let problems = problems.join("; ");
    Err(Error::Damaged(format!(
        "no checkpoint is intact: {problems}; restore one, or start a new run in another --out"
    )))
}

/// Returns whether `error` shows that the checkpoint in `store` is damaged, as opposed to unreachable.
fn is_damage(store: &Store, error: &Error) -> bool {
    matches!(error, Error::Damaged(_)) || matches!(error, Error::Io { .. }) && store.local_dir().is_some()
}

fn missing(store: &Store, name: &str) -> Error {
    Error::Damaged(format!("cannot read {}: the file is missing", store.locate(name).display()))
}

fn read_manifest(store: &Store) -> Result<Manifest> {
    let json = store.get(MANIFEST)?.ok_or_else(|| missing(store, MANIFEST))?;
    Manifest::from_text(&store.locate(MANIFEST).display().to_string(), &json)
}

/// Verifies a file in `dir`, which is or was copied from `location`.
fn verify_file(dir: &Path, location: &Path, entry: &FileEntry) -> Result<()> {
    let path = dir.join(&entry.name);
    let metadata = std::fs::metadata(&path).map_err(Error::io(format!("cannot read {}", path.display())))?;
    let (actual, expected) =
        ((metadata.len(), io::checksum_of_file(&path)?), (entry.bytes, entry.xxh3.clone()));
    if actual != expected {
        return Err(Error::Damaged(format!(
            "{}: size and checksum are {actual:?}, but the manifest lists {expected:?}",
            location.join(&entry.name).display()
        )));
    }
    Ok(())
}

/// Returns the newest readable manifest in the run directory `run_dir`, without verifying its files.
pub fn newest_manifest(run_dir: &Path) -> Option<Manifest> {
    try_newest_manifest(run_dir).ok().flatten()
}

/// Works like [`newest_manifest`], but returns the error of a directory that cannot be read.
pub(crate) fn try_newest_manifest(run_dir: &Path) -> Result<Option<Manifest>> {
    for Checkpoint { store, .. } in list(run_dir)? {
        match read_manifest(&store) {
            Err(error) if is_damage(&store, &error) || matches!(error, Error::Usage(_)) => {}
            manifest => return manifest.map(Some),
        }
    }
    Ok(None)
}

impl VerifiedCheckpoint {
    /// Returns whether this is the initial checkpoint of a run, which has only a manifest.
    pub fn is_start(&self) -> bool {
        self.manifest.files.is_empty()
    }

    /// Returns the path or URL under which the checkpoint is stored.
    pub(crate) fn location(&self) -> &Path {
        &self.location
    }

    /// Returns the checkpoint's directory, which is a temporary copy if the checkpoint is stored elsewhere.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Loads the shared tables whose axis `filter` accepts.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] naming the file and table.
    pub fn load_tables(&self, params: &mut Params, filter: impl Fn(Axis) -> bool) -> Result<()> {
        let reader = io::TablesReader::open_unverified(&self.verified_path(TABLES)?)?;
        let mut shared = params
            .replicas
            .iter_mut()
            .filter(|replica| replica.spec.axis != Axis::Example && filter(replica.spec.axis));
        shared.try_for_each(|replica| reader.read_table_into(&replica.spec, &mut replica.values))
    }

    /// Loads the state of `lane`. Each range of its table rows is passed to `store_rows(table, first_row,
    /// bytes)`, which returns false if the rows do not fit the table.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] naming the file.
    pub fn load_lane(
        &self,
        lane: usize,
        store_rows: impl FnMut(usize, usize, Vec<u8>) -> bool,
    ) -> Result<LaneState> {
        let name = lane_file(lane);
        let decode = |file: std::fs::File| {
            let length = file.metadata()?.len();
            contents::decode_lane(BufReader::new(file).take(length), store_rows)
        };
        std::fs::File::open(self.verified_path(&name)?)
            .and_then(decode)
            .map_err(|error| Error::Damaged(format!("{}: {error}", self.location.join(&name).display())))
    }

    /// Returns whether the checkpoint includes the best model.
    pub fn has_best(&self) -> bool {
        self.manifest.files.iter().any(|entry| entry.name == BEST)
    }

    /// Returns the hexadecimal number in the file `name`, if the checkpoint has that file.
    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>> {
        if !self.manifest.files.iter().any(|entry| entry.name == name) {
            return Ok(None);
        }
        let path = self.verified_path(name)?;
        let text =
            std::fs::read_to_string(&path).map_err(Error::io(format!("cannot read {}", path.display())))?;
        let damaged = |error| Error::Damaged(format!("{}: {error}", self.location.join(name).display()));
        u64::from_str_radix(&text, 16).map(Some).map_err(damaged)
    }

    /// Returns the serialized tables of the best model.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] naming the file.
    pub fn best_tables(&self) -> Result<Vec<u8>> {
        let path = self.verified_path(BEST)?;
        std::fs::read(&path).map_err(Error::io(format!("cannot read {}", path.display())))
    }

    fn verified_path(&self, name: &str) -> Result<PathBuf> {
        let entry = self.manifest.files.iter().find(|entry| entry.name == name);
        let entry = entry.ok_or_else(|| {
            Error::Damaged(format!("{}: the checkpoint has no {name}", self.location.display()))
        })?;
        if !self.is_verified_here {
            verify_file(&self.dir, &self.location, entry)?;
        }
        Ok(self.dir.join(name))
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
        names.iter().for_each(|name| std::fs::create_dir_all(dir.join("checkpoints").join(name)).unwrap());
        let mut found: Vec<_> = list(dir).unwrap().map(|checkpoint| checkpoint.name).collect();
        found.reverse();
        assert_eq!(found, names);
    }
}
