//! Model registries: locations whose current model can be replaced and rolled back atomically.
//!
//! ```text
//! versions/ID/model.json, ...          an immutable copy of each promoted model
//! promotions/commits/0000000001.json   a commit log, whose last record names the current version
//! ```
//!
//! A promotion copies and verifies the model, and then appends one record with create-if-absent. A rollback only
//! appends a record. Readers therefore see either the old model or the new one, and concurrent commands take effect
//! one after the other. Versions are never deleted, because a reader may be using any of them.

use super::parent::absolute;
use super::saved::{CARD, NAMES, NameForm};
use super::{Card, Model, SavedModel};
use crate::run::ParentId;
use crate::table::io::MODEL;
use crate::util::location::reject_unsupported_url;
use crate::{Error, Result};
use dunlin_os::process::{host_name, nonce};
use dunlin_os::temp_dir::TempDir;
use dunlin_store::{CommitLog, RunReader, Storage as _, Store};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

const VERSIONS: &str = "versions";
const PROMOTIONS: &str = "promotions";
/// The run's configuration. It is copied too, because a recommender finds its training data there.
pub(super) const RUN_METADATA: &str = "run.json";
/// The files with the settings and the arrays that Python's `Recommender` saves beside its model.
pub const RECOMMENDER_FILES: [&str; 2] = ["recommender.json", "recommender.npz"];
/// The files that describe a model besides its own.
const COMPANIONS: [&str; 3] = [RUN_METADATA, RECOMMENDER_FILES[0], RECOMMENDER_FILES[1]];
/// The current format version of an [`Entry`].
const FORMAT: u32 = 1;
/// The maximum number of times that a command loses the race for the next record.
const MAX_ATTEMPTS: usize = 100;

/// A promoted model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Version {
    /// The position of its promotion in the registry's history, from 1.
    pub version: u64,
    /// The name of the model.
    pub model: String,
    /// The path or URL that it was copied from.
    pub source: String,
    /// The checksum of its tables. It is empty for a model of a release that stored none.
    pub xxh3: String,
    /// Its directory in `versions`.
    pub id: String,
    /// The version that it replaced, which a rollback restores.
    pub replaces: Option<u64>,
}

/// A promotion or a rollback in the history of a registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Entry {
    format: u32,
    /// Whether this is a rollback.
    pub is_rollback: bool,
    /// Its time, in seconds since 1970.
    pub unix_seconds: u64,
    /// The version that it made current.
    #[serde(flatten)]
    pub current: Version,
}

/// A registry's commit log.
struct Log {
    store: Store,
    records: CommitLog<Store, serde_json::Value>,
}

impl Log {
    fn open(registry: &Path) -> Result<Log> {
        reject_unsupported_url(registry)?;
        let store = Store::open(registry)?;
        Ok(Log { records: CommitLog::new(store.join(PROMOTIONS)), store })
    }

    /// Returns the entry at an occupied `position`. A damaged one is an error, because skipping it would silently
    /// select another model.
    fn entry(&self, position: u64) -> Result<Entry> {
        let payload = self.records.read(position)?.map(|record| record.payload).unwrap_or_default();
        if let Some(format) = payload["format"].as_u64().filter(|format| *format > FORMAT.into()) {
            return Err(Error::Usage(format!(
                "{}: the registry has format {format}, but dunlin {} reads only formats up to {FORMAT}; use a newer \
                 version",
                self.store,
                env!("CARGO_PKG_VERSION")
            )));
        }
        let is_valid = |entry: &Entry| entry.current.id.bytes().all(|byte| byte.is_ascii_hexdigit());
        serde_json::from_value(payload).ok().filter(is_valid).ok_or_else(|| {
            Error::Damaged(format!(
                "{}: record {position} is damaged; restore it, or promote a model to a new registry",
                self.store.join(PROMOTIONS)
            ))
        })
    }

    fn last(&mut self) -> Result<Option<Entry>> {
        match self.records.end()? {
            0 => Ok(None),
            end => self.entry(end).map(Some),
        }
    }

    fn files(&self, id: &str) -> Store {
        self.store.join(VERSIONS).join(id)
    }

    /// Returns whether `version` was copied from the model at `source`, or from one with further companion files.
    fn is_copy(&self, version: &Version, source: &Path) -> Result<bool> {
        let (run, copy) = (RunReader::open(source)?, self.files(&version.id));
        for name in [CARD, NAMES].into_iter().chain(COMPANIONS) {
            let contents = if name == NAMES { run.files(CARD)?.get(name)? } else { run.get(name)? };
            if contents.is_some() && contents != copy.get(name)? {
                return Ok(false);
            }
        }
        Ok(!version.xxh3.is_empty()) // Otherwise the cards say nothing about the tables.
    }

    /// Verifies the files of `version`.
    fn verify(&self, version: &Version, models: &[Model]) -> Result<()> {
        SavedModel::open(self.files(&version.id).location(), models, NameForm::Compact).map(drop)
    }

    /// Appends the version that `next` derives from the current one and the new position, unless it is the current one.
    fn append(
        &mut self,
        is_rollback: bool,
        next: impl Fn(&Log, Option<Version>, u64) -> Result<Version>,
    ) -> Result<Version> {
        let node = format!("process {} on {}, {:016x}", std::process::id(), host_name(), nonce());
        for _ in 0..MAX_ATTEMPTS {
            let (last, position) = (self.last()?.map(|entry| entry.current), self.records.next_position());
            let current = next(self, last.clone(), position)?;
            if last.as_ref() == Some(&current) {
                return Ok(current);
            }
            let unix_seconds = dunlin_comm::time::unix_seconds();
            let entry = Entry { format: FORMAT, is_rollback, unix_seconds, current };
            if self.records.take_over_at(position, &node, &serde_json::json!(entry))? {
                return Ok(entry.current);
            }
        }
        Err(Error::Usage(format!("{}: other commands keep changing the registry; try again", self.store)))
    }

    fn empty_error(&self) -> Error {
        Error::Usage(format!(
            "{}: no model has been promoted here; use `dunlin promote RUN REGISTRY`",
            self.store
        ))
    }
}

/// Returns the directory of the current version if `location` is a registry, and otherwise `location`.
///
/// # Errors
/// Returns an error if the location cannot be read, or [`Error::Damaged`] if the registry's last record is damaged.
pub fn resolve(location: &Path) -> Result<PathBuf> {
    let mut log = Log::open(location)?;
    if RunReader::open(location)?.contains(CARD)? {
        return Ok(location.into());
    }
    Ok(log.last()?.map_or(location.into(), |entry| log.files(&entry.current.id).location().into()))
}

/// Checks that `out`, to which a run or a model is about to be written, is not a registry.
///
/// # Errors
/// Returns [`Error::Usage`] if it is one, or an error if it cannot be read.
pub fn check_not_registry(out: &Path) -> Result<()> {
    let log = Log::open(out)?;
    match log.store.list("")?.iter().any(|name| name == PROMOTIONS) && log.records.read(1)?.is_some() {
        true => Err(Error::Usage(format!(
            "{}: this is a model registry; write the model to another directory, and then promote it",
            log.store
        ))),
        false => Ok(()),
    }
}

/// Copies the model at `source` into `registry`, which is created if necessary, and makes it the current version.
/// Promoting the same files again changes nothing, unless their copy is damaged. `models` lists the known models.
///
/// # Errors
/// Returns the errors of [`SavedModel::load`], or [`Error::Usage`] if `registry` is a run directory. After an error of
/// the storage, the current version is either the old model or the new one.
pub fn promote(source: &Path, registry: &Path, models: &[Model]) -> Result<Version> {
    let (mut log, source) = (Log::open(registry)?, resolve(source)?);
    SavedModel::open(&source, models, NameForm::Compact)?;
    let origin = absolute(&source)?;
    let target = RunReader::open(registry)?;
    if target.contains(CARD)? || target.contains(RUN_METADATA)? {
        return Err(Error::Usage(format!(
            "{}: this directory contains a run or a model; promote to a new directory or an existing registry",
            log.store
        )));
    }
    if let Some(Entry { current, .. }) = log.last()?
        && log.is_copy(&current, &source)?
        && log.verify(&current, models).is_ok()
    {
        return Ok(current);
    }
    if log.store.local_dir().is_none() {
        log.store.check_conditional_writes()?;
    }
    let id = format!("{:016x}", nonce());
    let files = log.files(&id);
    let copied = copy_model(&source, &files)
        .and_then(|()| SavedModel::open(files.location(), models, NameForm::Compact));
    // No record refers to the copy, so a leftover is harmless.
    let Card { model, xxh3, .. } = copied.inspect_err(|_| drop(files.delete_all("")))?.0.card;
    let xxh3 = xxh3.unwrap_or_default();
    let promoted = log.append(false, |log, current, version| {
        let replaces = match current {
            // A rollback must skip a damaged copy of this model.
            Some(current) if current.xxh3 == xxh3 && log.verify(&current, models).is_err() => {
                current.replaces
            }
            // A concurrent command has promoted the same model.
            Some(current) if log.is_copy(&current, files.location())? => return Ok(current),
            current => current.map(|current| current.version),
        };
        let (model, source, xxh3, id) = (model.clone(), origin.clone(), xxh3.clone(), id.clone());
        Ok(Version { version, model, source, xxh3, id, replaces })
    })?;
    if promoted.id != id {
        let _ = files.delete_all("");
    }
    Ok(promoted)
}

fn copy_model(source: &Path, target: &Store) -> Result<()> {
    let run = RunReader::open(source)?;
    let files = run.files(CARD)?;
    for name in [MODEL, NAMES, CARD] {
        if files.local_dir().is_some() {
            target.upload_file(name, &files.locate(name))?;
        } else {
            let download = TempDir::new("promotion")?;
            files.download(name, &download.path().join(name))?;
            target.upload_file(name, &download.path().join(name))?;
        }
    }
    COMPANIONS
        .iter()
        .try_for_each(|name| run.get(name)?.map_or(Ok(()), |contents| target.put(name, &contents)))
}

/// Returns whether `parent` was taken from `registry`, whichever version is current now.
pub fn has_parent(registry: &Path, parent: &ParentId) -> bool {
    absolute(registry)
        .is_ok_and(|registry| Path::new(&parent.location).starts_with(Path::new(&registry).join(VERSIONS)))
}

/// Restores the version that the current one replaced, and returns it. `models` lists the known models.
///
/// # Errors
/// Returns [`Error::Usage`] if there is no such version, or the errors of [`SavedModel::load`] if it is damaged.
pub fn roll_back(registry: &Path, models: &[Model]) -> Result<Version> {
    Log::open(registry)?.append(true, |log, current, _| {
        let current = current.ok_or_else(|| log.empty_error())?;
        let replaced = current.replaces.ok_or_else(|| {
            Error::Usage(format!(
                "{}: cannot roll back, because no version precedes version {}",
                log.store, current.version
            ))
        })?;
        let previous = log.entry(replaced)?.current;
        log.verify(&previous, models).map(|()| previous)
    })
}

/// Returns the promotions and rollbacks of a registry, oldest first. The last one names the current version.
///
/// # Errors
/// Returns [`Error::Usage`] if no model has been promoted there, or [`Error::Damaged`] if a record is damaged.
pub fn history(registry: &Path) -> Result<Vec<Entry>> {
    let mut log = Log::open(registry)?;
    match log.records.end()? {
        0 => Err(log.empty_error()),
        end => (1..=end).map(|position| log.entry(position)).collect(),
    }
}
