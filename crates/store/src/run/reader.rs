//! Finding the published files of a run.

use super::{FILES, Published, Series, open_log};
use crate::store::{Storage, Store};
use dunlin_error::Result;
use std::collections::BTreeMap;
use std::path::Path;

/// A published checkpoint. Its files have not been verified.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Checkpoint {
    /// The name with which it was staged.
    pub name: String,
    /// The directory of its files.
    pub store: Store,
}

/// A view of an active or finished run. It takes no lock and writes nothing.
///
/// The view of a bucket does not include later commits, except as [`RunReader::get`] describes. Use [`EventFile::read`](crate::EventFile::read) for events.
#[derive(Clone, Debug)]
pub struct RunReader {
    store: Store,
    pub(super) published: Published,
    /// The position after the end of a bucket's commit log.
    pub(super) next_position: Option<u64>,
}

impl RunReader {
    /// Opens the run at a path or URL, which need not exist.
    ///
    /// # Errors
    /// Returns an error if the bucket or the commit log in it cannot be read.
    pub fn open(location: impl AsRef<Path>) -> Result<RunReader> {
        let store = Store::open(location)?;
        if store.local_dir().is_some() {
            return Ok(RunReader { store, published: Published::default(), next_position: None });
        }
        let (log, published) = open_log(&store)?;
        Ok(RunReader { store, published, next_position: Some(log.next_position()) })
    }

    /// Returns the run's directory.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the checkpoints, oldest first.
    ///
    /// # Errors
    /// Returns an error if they cannot be listed.
    pub fn checkpoints(&self, series: Series) -> Result<Vec<Checkpoint>> {
        let (directory, entries) = (self.store.join(series.directory), self.store.list(series.directory)?);
        let plain = entries.iter().map(|name| (name, name.clone()));
        // The log of a run that was copied from a local directory lists IDs that have since been renamed.
        let committed = self.published.checkpoints.iter().map(|id| (&id.name, id.to_string()));
        let committed = committed.filter(|(name, id)| entries.contains(id) || !entries.contains(name));
        let ordered = plain.chain(committed).filter_map(|(name, entry)| {
            Some((series.order(name)?, Checkpoint { name: name.clone(), store: directory.join(&entry) }))
        });
        Ok(ordered.collect::<BTreeMap<_, _>>().into_values().collect())
    }

    /// Returns the directory that holds the group of the file `main`. That is the run's directory if the run is local or
    /// has no such group.
    ///
    /// # Errors
    /// Returns the errors of [`Store::size`].
    pub fn files(&self, main: &str) -> Result<Store> {
        match self.published.files.get(main).map(|id| self.store.join(&format!("{FILES}/{id}"))) {
            Some(group) if group.size(main)?.is_some() => Ok(group),
            _ => Ok(self.store.clone()),
        }
    }

    /// Returns the contents of the main file of a group, or of an ordinary file, or `None` if there is neither. If a later
    /// commit has deleted the group, this reads its replacement.
    ///
    /// # Errors
    /// Returns the errors of [`Storage::get`].
    pub fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let contents = self.files(name)?.get(name)?;
        match self.published.files.get(name) {
            Some(id) if contents.is_none() => {
                let latest = RunReader::open(self.store.location())?;
                if latest.published.files.get(name) == Some(id) { Ok(None) } else { latest.get(name) }
            }
            _ => Ok(contents),
        }
    }

    /// Returns whether [`RunReader::get`] would find `name`.
    ///
    /// # Errors
    /// Returns the errors of [`Store::size`].
    pub fn contains(&self, name: &str) -> Result<bool> {
        Ok(self.files(name)?.size(name)?.is_some())
    }
}
