//! A file of lines, such as `events.jsonl`, to which only the current leader can append.

mod local;
mod segments;

use crate::RunWriter;
use crate::store::{Storage, Store};
use dunlin_error::Result;
use dunlin_os::sync::lock;
use local::LockedFile;
use segments::Uploader;
use std::sync::Mutex;

/// An open event file. It fences its previous writer by itself, so it needs no [`RunWriter`].
///
/// In a local directory, it is an ordinary file that is locked while it is open. In a bucket, new lines are uploaded
/// about once a second in the background, and when the file is dropped. A process that is killed loses the lines since
/// the last upload, so call [`EventFile::flush`] before an action that depends on them.
#[derive(Debug)]
pub struct EventFile(Backend);

#[derive(Debug)]
enum Backend {
    Local(Mutex<LockedFile>),
    Remote(Uploader),
}

impl EventFile {
    /// Opens or creates the file `name`, or returns `None` if another process holds its lock. A bucket has no locks, so
    /// there this is the same as [`EventFile::take_over`].
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn open(store: &Store, name: &str) -> Result<Option<EventFile>> {
        let Some(dir) = store.local_dir() else { return EventFile::take_over(store, name).map(Some) };
        Ok(LockedFile::open(&dir.join(name))?.map(|file| EventFile(Backend::Local(Mutex::new(file)))))
    }

    /// Opens or creates the file `name` for an elected leader, without waiting for its predecessor. No reader sees what
    /// the predecessor appends after this call.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn take_over(store: &Store, name: &str) -> Result<EventFile> {
        EventFile::take_over_unless(store, name, &|| Ok(()))
    }

    /// Works like [`EventFile::take_over`] for the `leader` of a run. In a bucket, it never takes the file from a successor.
    ///
    /// # Errors
    /// Returns the errors of [`EventFile::take_over`] and [`RunWriter::check`].
    pub fn take_over_as(leader: &RunWriter, name: &str) -> Result<EventFile> {
        EventFile::take_over_unless(leader.store(), name, &|| leader.check())
    }

    fn take_over_unless(store: &Store, name: &str, check: &dyn Fn() -> Result<()>) -> Result<EventFile> {
        Ok(EventFile(match store.local_dir() {
            Some(dir) => Backend::Local(Mutex::new(LockedFile::take_over(&dir.join(name))?)),
            None => Backend::Remote(Uploader::start(store, name, check)?),
        }))
    }

    /// Returns whether the file `name` exists.
    ///
    /// # Errors
    /// Returns the errors of [`Storage::get`].
    pub fn exists(store: &Store, name: &str) -> Result<bool> {
        Ok(store.size(name)?.is_some() || store.local_dir().is_none() && segments::exists(store, name)?)
    }

    /// Returns the contents of the file `name`, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns the errors of [`Storage::get`].
    pub fn read(store: &Store, name: &str) -> Result<Option<Vec<u8>>> {
        if store.local_dir().is_some() { store.get(name) } else { segments::read(store, name) }
    }

    /// Appends `line` and a line break. This never waits for a bucket.
    ///
    /// # Errors
    /// Returns the errors of [`EventFile::check`], or an I/O error if a local write fails. In that case, the line is kept
    /// and written by the next call, so it must not be appended again.
    pub fn append(&self, line: &str) -> Result<()> {
        match &self.0 {
            Backend::Local(file) => lock(file).append(line),
            Backend::Remote(uploader) => uploader.append(line),
        }
    }

    /// Waits until readers, including the next leader, see all lines.
    ///
    /// # Errors
    /// Returns the errors of [`EventFile::check`], or an error if the lines cannot be written yet.
    pub fn flush(&self) -> Result<()> {
        match &self.0 {
            Backend::Local(file) => lock(file).flush(),
            Backend::Remote(uploader) => uploader.flush(),
        }
    }

    /// Discards all lines.
    ///
    /// # Errors
    /// Returns the errors of [`EventFile::flush`].
    pub fn clear(&self) -> Result<()> {
        match &self.0 {
            Backend::Local(file) => lock(file).clear(),
            Backend::Remote(uploader) => uploader.clear(),
        }
    }

    /// Checks that this is still the file's writer. This never waits for a bucket, where the answer is that of the last
    /// upload.
    ///
    /// # Errors
    /// Returns a [deposed](dunlin_error::Error::is_deposed) error after a takeover, or an I/O error if a local file was deleted.
    pub fn check(&self) -> Result<()> {
        match &self.0 {
            Backend::Local(file) => lock(file).check(),
            Backend::Remote(uploader) => uploader.check(),
        }
    }
}
