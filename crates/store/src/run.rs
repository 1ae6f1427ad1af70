//! Checkpoints and other files of a run, which become valid through its commit log.
//!
//! The leader *stages* a directory under an ID that includes its term, any process writes files there, and the leader
//! *commits* the ID in its next log record. Every record lists all valid IDs, so the last one is enough for a reader.
//!
//! ```text
//!                in a bucket                              in a local directory
//! checkpoint     checkpoints/epochs-000012.term-5-3/      checkpoints/epochs-000012/
//! file group     files/model.term-5-4/model.json, ...     model.json, ...
//! ```
//! In a bucket, files stay where they were staged. In a local directory, they are renamed after the commit (see
//! `install`), so that readers need no log. In both, a checkpoint without a term in its name is valid.
//!
//! A *file group* is a set of files that are replaced together. It is named after its main file, such as `model.json`.

mod install;
mod reader;
mod writer;

pub use install::move_files;
pub use reader::{Checkpoint, RunReader};
pub use writer::{RunWriter, Staged, Takeover};

use crate::commit_log::{self, CommitLog};
use crate::store::Store;
use dunlin_error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The directory of the file groups in a bucket.
const FILES: &str = "files";

/// The location and naming of a run's checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Series {
    directory: &'static str,
    prefix: &'static str,
}

impl Series {
    /// Describes checkpoints in `directory` whose names consist of `prefix` and one or more numbers that are separated
    /// by `+`. The numbers give their order.
    pub const fn new(directory: &'static str, prefix: &'static str) -> Series {
        Series { directory, prefix }
    }

    /// Returns the sort key of a checkpoint, or `None` if `name` is not that of a checkpoint.
    fn order(self, name: &str) -> Option<Vec<u64>> {
        name.strip_prefix(self.prefix)?.split('+').map(|number| number.parse().ok()).collect()
    }

    /// Returns the checkpoints in `names` that are no longer needed once `latest` exists: all older ones except the
    /// newest. A checkpoint after `latest` remains until training passes it.
    fn obsolete<'a>(self, latest: &str, names: impl IntoIterator<Item = &'a String>) -> Vec<String> {
        let is_older =
            |name: &&String| self.order(name).is_some_and(|order| Some(order) < self.order(latest));
        let mut older: Vec<String> = names.into_iter().filter(is_older).cloned().collect();
        older.sort_by_cached_key(|name| self.order(name));
        older.dedup();
        older.pop();
        older
    }
}

/// The unique name of a staged directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
struct Id {
    name: String,
    term: u64,
    /// A number that grows with each directory that the leader stages.
    sequence: u64,
}

impl Id {
    fn parse(text: &str) -> Option<Id> {
        let (name, version) = text.rsplit_once(".term-").filter(|(name, _)| !name.contains('/'))?;
        let (term, sequence) = version.split_once('-')?;
        Some(Id { name: name.into(), term: term.parse().ok()?, sequence: sequence.parse().ok()? })
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.term-{}-{}", self.name, self.term, self.sequence)
    }
}

impl From<Id> for String {
    fn from(id: Id) -> String {
        id.to_string()
    }
}

impl TryFrom<String> for Id {
    type Error = &'static str;

    fn try_from(text: String) -> std::result::Result<Id, Self::Error> {
        Id::parse(&text).ok_or("invalid ID")
    }
}

/// The payload of a record: everything that is valid from that record on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Published {
    checkpoints: Vec<Id>,
    /// The ID of each file group, by its main file.
    files: BTreeMap<String, Id>,
}

type RunLog = CommitLog<Store, Published>;

/// Opens the log of the run in `store`, and returns what its last record publishes.
///
/// # Errors
/// Returns [`Error::Damaged`] if the start of the log is missing, which would make the run look empty.
fn open_log(store: &Store) -> Result<(RunLog, Published)> {
    let directory = store.join(commit_log::DIRECTORY);
    if directory.local_dir().is_some_and(|path| path.is_file()) {
        return Err(Error::Usage(format!(
            "{directory}: a run needs this name for its commit log; rename the file"
        )));
    }
    let mut log = RunLog::in_store(store);
    let has_records = || directory.list("").map(|names| names.iter().any(|name| commit_log::is_record(name)));
    let mut tail = log.tail()?;
    if log.next_position() == 1 && has_records()? {
        tail = log.tail()?; // The first record may have been written during the listing.
        if log.next_position() == 1 {
            return Err(Error::Damaged(format!(
                "{directory}: the first records are missing; restore them, and exempt the run from any rule that expires old files"
            )));
        }
    }
    Ok((log, tail.map(|record| record.payload).unwrap_or_default()))
}
