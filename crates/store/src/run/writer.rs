//! The leader's access to a run.

use super::install::Workspace;
use super::{FILES, Id, Published, RunLog, RunReader, Series, open_log};
use crate::commit_log::unique_node;
use crate::store::local::cannot;
use crate::store::{Storage, Store};
use dunlin_error::{Error, Result};
use dunlin_os::process::nonce;
use dunlin_os::sync::lock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// The right to publish files in a run, until another leader takes over. Clones share it, and may be used on other
/// threads.
#[derive(Clone, Debug)]
pub struct RunWriter {
    store: Store,
    series: Series,
    takeover: Takeover,
    /// The sequence numbers of the [`Staged`] directories that still exist.
    staged_sequences: Arc<Mutex<Vec<Weak<u64>>>>,
    next_sequence: Arc<AtomicU64>,
    state: Arc<Mutex<(RunLog, Published)>>,
}

/// The identity of a [`RunWriter`], which can be sent to other processes.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Takeover {
    term: u64,
    node: String,
}

impl Takeover {
    /// Returns whether `store` is the directory that was taken over, and not another one with the same name.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    pub fn is_recorded_in(&self, store: &Store) -> Result<bool> {
        Ok(RunLog::new(store.clone()).read(self.term)?.is_some_and(|record| record.node == self.node))
    }
}

/// A directory that is not valid until it is passed to [`RunWriter::commit`].
///
/// Dropping it abandons the files. Local ones are deleted at once, and objects by a later commit.
#[derive(Debug)]
pub struct Staged {
    id: Id,
    /// The main file, if this is a file group.
    main: Option<String>,
    key: String,
    store: Store,
    workspace: Option<Workspace>,
    /// Keeps the commits of other directories from deleting this one.
    _sequence: Arc<u64>,
}

impl Staged {
    /// Returns the directory to which the files must be written.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns that directory relative to the run, for other processes that write files.
    pub fn key(&self) -> &str {
        &self.key
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Some(workspace) = self.workspace.take() {
            workspace.delete();
        }
    }
}

impl RunWriter {
    /// Becomes the leader of the run in `store`, and fences the previous one. Look for checkpoints only after this call.
    ///
    /// A second call deposes the first writer, even in the same process.
    ///
    /// # Errors
    /// Returns an error if the commit log cannot be read or written.
    pub fn take_over(store: &Store, series: Series) -> Result<RunWriter> {
        let (mut log, _) = open_log(store)?;
        let takeover =
            log.take_over_with(&unique_node(), |tail| tail.map(|record| record.payload).unwrap_or_default())?;
        let (term, published) = (takeover.term, takeover.payload);
        if let Some(dir) = store.local_dir() {
            for workspace in Workspace::seize_all(&dir.join(series.directory), term)? {
                for id in published.checkpoints.iter().filter(|id| workspace.staged(id).exists()) {
                    workspace.install_checkpoint(id, series)?;
                }
                workspace.delete();
            }
            for workspace in Workspace::seize_all(dir, term)? {
                for (main, id) in published.files.iter().filter(|(_, id)| workspace.staged(id).exists()) {
                    workspace.install_files(id, main)?;
                }
                workspace.delete();
            }
        }
        Ok(RunWriter::new(store, series, Takeover { term, node: takeover.node }, (log, published)))
    }

    /// Works like [`RunWriter::take_over`], but returns `None` if the run has changed since `view` was opened. It also does so
    /// for a local directory, whose changes a view cannot detect.
    ///
    /// # Errors
    /// Returns the errors of [`RunWriter::take_over`].
    pub fn take_over_if_unchanged(view: &RunReader, series: Series) -> Result<Option<RunWriter>> {
        let store = view.store();
        let Some(term) = view.next_position else { return Ok(None) };
        let (mut log, node, published) = (RunLog::in_store(store), unique_node(), view.published.clone());
        let has_won = log.take_over_at(term, &node, &published)?;
        Ok(has_won.then(|| RunWriter::new(store, series, Takeover { term, node }, (log, published))))
    }

    fn new(store: &Store, series: Series, takeover: Takeover, state: (RunLog, Published)) -> RunWriter {
        // If a run is deleted, the next one at its URL repeats its terms, and a paused upload must not replace its objects.
        let first_sequence = if store.local_dir().is_some() { 0 } else { nonce() >> 24 };
        let (next_sequence, state) = (Arc::new(first_sequence.into()), Arc::new(Mutex::new(state)));
        RunWriter {
            store: store.clone(),
            series,
            takeover,
            staged_sequences: Arc::default(),
            next_sequence,
            state,
        }
    }

    /// Returns the run's directory.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns this leader's term.
    pub fn term(&self) -> u64 {
        self.takeover.term
    }

    /// Returns this leader's identity.
    pub fn takeover(&self) -> &Takeover {
        &self.takeover
    }

    /// Checks that no other leader has taken over. This reads from the store.
    ///
    /// # Errors
    /// Returns the errors of [`CommitLog::check`](crate::CommitLog::check).
    pub fn check(&self) -> Result<()> {
        lock(&self.state).0.check().map_err(|error| self.locate(error))
    }

    /// Starts the checkpoint `name`. This sends no request to a bucket.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if a local directory cannot be created.
    pub fn stage_checkpoint(&self, name: &str) -> Result<Staged> {
        self.stage(name, None)
    }

    /// Starts a new version of the file group `main`. This sends no request to a bucket.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if a local directory cannot be created.
    pub fn stage_files(&self, main: &str) -> Result<Staged> {
        self.stage(main.split('.').next().unwrap_or(main), Some(main.into()))
    }

    fn stage(&self, name: &str, main: Option<String>) -> Result<Staged> {
        let sequence = {
            let (mut staged, sequence) = (lock(&self.staged_sequences), Arc::new(self.next_sequence()));
            staged.retain(|other| other.strong_count() > 0);
            staged.push(Arc::downgrade(&sequence));
            sequence
        };
        let id = Id { name: name.into(), term: self.term(), sequence: *sequence };
        let directory = self.directory(main.is_none());
        let workspace = self.workspace(directory, id.sequence)?;
        let segments = [directory, workspace.as_ref().map_or("", Workspace::name), &id.to_string()];
        let key = segments.into_iter().filter(|segment| !segment.is_empty()).collect::<Vec<_>>().join("/");
        let staged = Staged { store: self.store.join(&key), id, main, key, workspace, _sequence: sequence };
        if let Some(dir) = staged.store.local_dir() {
            std::fs::create_dir(dir).map_err(cannot("create", dir))?;
        }
        Ok(staged)
    }

    /// Makes the files of `staged` valid. They must be complete and durable.
    ///
    /// A checkpoint replaces one of the same name, and only the newest checkpoint before it is kept.
    ///
    /// # Errors
    /// Returns a [deposed](Error::is_deposed) error if another leader has taken over. After any other error, the commit may or
    /// may not have taken effect. Either way, the previous checkpoint is intact.
    pub fn commit(&self, mut staged: Staged) -> Result<()> {
        let (id, main) = (staged.id.clone(), staged.main.clone());
        // These may be committed at any time, and would then be missing from `published`.
        let pending: Vec<u64> =
            lock(&self.staged_sequences).iter().filter_map(|other| Some(*other.upgrade()?)).collect();
        let published = self.publish(|published| match &main {
            Some(main) => drop(published.files.insert(main.clone(), id.clone())),
            None => {
                let obsolete =
                    self.series.obsolete(&id.name, published.checkpoints.iter().map(|id| &id.name));
                published.checkpoints.retain(|old| old.name != id.name && !obsolete.contains(&old.name));
                published.checkpoints.push(id.clone());
            }
        })?;
        let Some(workspace) = staged.workspace.take() else {
            let _ = self.collect_garbage(&staged, &published, &pending); // The next commit tries again.
            return Ok(());
        };
        let installed = match &main {
            Some(main) => workspace.install_files(&id, main),
            None => workspace.install_checkpoint(&id, self.series),
        };
        // After an error, the workspace remains for the next leader, which finishes the installation.
        installed.map_err(|error| self.check().err().filter(Error::is_deposed).unwrap_or(error))?;
        workspace.delete();
        Ok(())
    }

    /// Publishes a file group that consists of the file `name`.
    ///
    /// # Errors
    /// Returns the errors of [`RunWriter::commit`].
    pub fn put(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let staged = self.stage_files(name)?;
        staged.store.put(name, bytes)?;
        self.commit(staged)
    }

    /// Withdraws a file that [`RunWriter::put`] published.
    ///
    /// # Errors
    /// Returns the errors of [`RunWriter::commit`].
    pub fn remove(&self, name: &str) -> Result<()> {
        let workspace = self.workspace("", self.next_sequence())?;
        let withdrawn = self.publish(|published| drop(published.files.remove(name)));
        let Some(workspace) = workspace else { return withdrawn.map(drop) };
        let removed = withdrawn.and_then(|_| workspace.remove(name));
        workspace.delete();
        removed
    }

    /// Withdraws the checkpoint `name`, if it exists. In a local directory, it is renamed to `keep_as` if that is given,
    /// so that it can be inspected.
    ///
    /// # Errors
    /// Returns the errors of [`RunWriter::commit`].
    pub fn discard_checkpoint(&self, name: &str, keep_as: Option<&str>) -> Result<()> {
        let workspace = self.workspace(self.series.directory, self.next_sequence())?;
        let withdrawn = self.publish(|published| published.checkpoints.retain(|id| id.name != name));
        let Some(workspace) = workspace else {
            return withdrawn.and_then(|_| self.store.join(self.series.directory).delete_all(name));
        };
        let removed = withdrawn.and_then(|_| {
            keep_as.map_or_else(|| workspace.remove(name), |kept| workspace.rename(name, kept))
        });
        workspace.delete();
        removed
    }

    fn next_sequence(&self) -> u64 {
        self.next_sequence.fetch_add(1, Ordering::Relaxed)
    }

    fn directory(&self, is_checkpoint: bool) -> &'static str {
        match (is_checkpoint, self.store.local_dir()) {
            (true, _) => self.series.directory,
            (false, Some(_)) => "",
            (false, None) => FILES,
        }
    }

    /// Creates a workspace if the run is local. It must exist before the record that authorizes its use is written, so
    /// that the next leader is certain to find it.
    fn workspace(&self, directory: &str, sequence: u64) -> Result<Option<Workspace>> {
        let parent = self.store.join(directory);
        parent.local_dir().map(|parent| Workspace::create(parent, self.term(), sequence)).transpose()
    }

    /// Appends a record with the result of `change`, and returns that result.
    fn publish(&self, change: impl FnOnce(&mut Published)) -> Result<Published> {
        let (log, current) = &mut *lock(&self.state);
        let mut published = current.clone();
        change(&mut published);
        log.check().and_then(|()| log.append(&published)).map_err(|error| self.locate(error))?;
        current.clone_from(&published);
        Ok(published)
    }

    /// Deletes the objects that the commit of `latest` superseded, and uploads that are not `pending`. A successor can refer only to
    /// what is `published` and to directories of its own term, so this is safe even after a takeover.
    fn collect_garbage(&self, latest: &Staged, published: &Published, pending: &[u64]) -> Result<()> {
        let is_checkpoint = latest.main.is_none();
        let directory = self.store.join(self.directory(is_checkpoint));
        let entries = directory.list("")?;
        let valid = || published.checkpoints.iter().chain(published.files.values());
        let obsolete =
            self.series.obsolete(&latest.id.name, entries.iter().chain(valid().map(|id| &id.name)));
        let is_garbage = |entry: &&String| match Id::parse(entry) {
            Some(id) => {
                (id.term, id.sequence) < (latest.id.term, latest.id.sequence)
                    && (is_checkpoint || id.name == latest.id.name)
                    && !(id.term == latest.id.term && pending.contains(&id.sequence))
                    && valid().all(|valid| *valid != id)
            }
            None => is_checkpoint && obsolete.contains(entry),
        };
        let garbage: Vec<&String> = entries.iter().filter(is_garbage).collect();
        // The listing may be that of a new run, if this one was deleted during a pause.
        if garbage.is_empty() || !self.takeover.is_recorded_in(&self.store)? {
            return Ok(());
        }
        garbage.into_iter().try_for_each(|entry| directory.delete_all(entry))
    }

    /// Adds the run's location to an error of the log, which knows only keys.
    fn locate(&self, error: Error) -> Error {
        match error {
            Error::Damaged(text) => Error::Damaged(format!("cannot continue writing {}/{text}", self.store)),
            error if error.is_deposed() => {
                dunlin_error::comm::Error::deposed(format!("{}: {error}", self.store)).into()
            }
            error => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_os::temp_dir::TempDir;

    #[test]
    fn a_successor_finishes_the_commit_of_a_paused_leader_which_then_changes_nothing() {
        let (dir, series) = (TempDir::new("paused").unwrap(), Series::new("saved", ""));
        let store = Store::open(dir.path()).unwrap();
        let old = RunWriter::take_over(&store, series).unwrap();
        let paused = old.stage_checkpoint("1").unwrap();
        paused.store.put("state", b"old").unwrap();
        old.publish(|published| published.checkpoints.push(paused.id.clone())).unwrap();

        let new = RunWriter::take_over(&store, series).unwrap();
        assert_eq!(store.get("saved/1/state").unwrap().unwrap(), b"old");
        let staged = new.stage_checkpoint("1").unwrap();
        staged.store.put("state", b"new").unwrap();
        new.commit(staged).unwrap();

        assert!(paused.workspace.as_ref().unwrap().install_checkpoint(&paused.id, series).is_err());
        assert_eq!(store.get("saved/1/state").unwrap().unwrap(), b"new");
    }
}
