//! Storage for runs, in a local directory or under a prefix in S3, Google Cloud Storage or Azure Blob Storage.
//!
//! | Type | Purpose |
//! |---|---|
//! | [`Store`] | Reads and writes files by key. Requests are retried, and uploads are verified. |
//! | [`CommitLog`] | Fences a deposed leader, using only create-if-absent. |
//! | [`RunWriter`] | Publishes the checkpoints and other files of a run through its commit log. |
//! | [`RunReader`] | Finds what has been published. |
//! | [`EventFile`] | Appends lines to a file such as `events.jsonl`, and reads them. |
//!
//! A leader opens its event file, which locks a local directory, and then takes over the run:
//!
//! ```
//! use dunlin_store::{EventFile, RunReader, RunWriter, Series, Storage, Store};
//! # let dir = dunlin_os::temp_dir::TempDir::new("example")?;
//! const CHECKPOINTS: Series = Series::new("saved", "");
//!
//! let store = Store::open(dir.path())?;
//! let events = EventFile::take_over(&store, "ledger.jsonl")?;
//! let writer = RunWriter::take_over(&store, CHECKPOINTS)?;
//! events.append(r#"{"step": 10}"#)?;
//! let staged = writer.stage_checkpoint("10")?;
//! staged.store().put("layer-0", b"weights")?;
//! writer.commit(staged)?;
//!
//! let checkpoints = RunReader::open(dir.path())?.checkpoints(CHECKPOINTS)?;
//! assert_eq!(checkpoints[0].name, "10");
//! assert_eq!(checkpoints[0].store.get("layer-0")?.as_deref(), Some(&b"weights"[..]));
//! # Ok::<(), dunlin_error::Error>(())
//! ```
//!
//! A leader that has been fenced gets an error for which [`Error::is_deposed`](dunlin_error::Error::is_deposed) is true.

pub mod bucket;
mod commit_log;
mod event_file;
mod process_local;
mod run;
mod store;
#[cfg(test)]
mod tests;

pub use bucket::is_url;
#[cfg(any(test, feature = "mock"))]
pub use bucket::mock;
pub use commit_log::{CommitLog, Record};
pub use event_file::EventFile;
pub use process_local::ProcessLocal;
pub use run::{Checkpoint, RunReader, RunWriter, Series, Staged, Takeover, move_files};
pub use store::{Storage, Store};
