//! Files by key, in a local directory or under a prefix in a bucket.

pub(crate) mod local;
mod remote;

use crate::bucket::{Bucket, is_url};
use dunlin_error::{Error, Result};
use remote::Remote;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The prefix of the object with which [`Store::check_conditional_writes`] tests a store.
const PROBE_PREFIX: &str = ".dunlin-probe-";

/// The operations that a [`CommitLog`](crate::CommitLog) needs. Keys are relative and `/`-separated. A read sees every
/// write that has completed.
pub trait Storage: Send + Sync {
    /// Returns the contents of `key`, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns an error if it is unknown whether `key` exists.
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>>;

    /// Creates or replaces `key` atomically.
    ///
    /// # Errors
    /// Returns an error if the write may have failed.
    fn put(&self, key: &str, bytes: &[u8]) -> Result<()>;

    /// Creates `key` atomically, or returns `false` if it exists. If a response is lost, the existing file may be the
    /// result of this very call.
    ///
    /// # Errors
    /// Returns an error if the outcome is unknown.
    fn create(&self, key: &str, bytes: &[u8]) -> Result<bool>;
}

impl<S: Storage + ?Sized> Storage for Arc<S> {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        (**self).get(key)
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        (**self).put(key, bytes)
    }

    fn create(&self, key: &str, bytes: &[u8]) -> Result<bool> {
        (**self).create(key, bytes)
    }
}

/// A function that returns the given number of bytes of a file from the given offset.
type ReadAt<'a> = &'a dyn Fn(u64, usize) -> Result<Vec<u8>>;

/// A local directory or a prefix in a bucket. Neither needs to exist before the first write.
///
/// Writes are durable when they return. Requests to a bucket are retried for about two minutes, and the size of each
/// uploaded object is verified. Errors name the path or URL and never contain a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Store {
    /// The path, or the URL without a trailing slash.
    location: PathBuf,
    is_remote: bool,
}

impl Store {
    /// Opens a path or a [URL](is_url), without accessing it.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the URL or the environment variables for its store are invalid.
    pub fn open(location: impl AsRef<Path>) -> Result<Store> {
        let location = location.as_ref();
        let Some(url) = location.to_str().filter(|location| is_url(location)) else {
            return Ok(Store { location: location.into(), is_remote: false });
        };
        // The message omits the URL, whose query could be a shared access signature.
        if url.contains('?') {
            return Err(Error::Usage(
                "the URL of a run or an output must not contain '?'; pass credentials in environment variables".into(),
            ));
        }
        Bucket::open(url)?;
        Ok(Store { location: url.trim_end_matches('/').into(), is_remote: true })
    }

    /// Returns the store for `subdirectory`.
    #[must_use]
    pub fn join(&self, subdirectory: &str) -> Store {
        Store { location: self.locate(subdirectory), is_remote: self.is_remote }
    }

    /// Returns the path or URL, which [`Store::open`] accepts.
    pub fn location(&self) -> &Path {
        &self.location
    }

    /// Returns the directory, or `None` for a bucket.
    pub fn local_dir(&self) -> Option<&Path> {
        (!self.is_remote).then_some(&self.location)
    }

    /// Returns the path or URL of `key`.
    pub fn locate(&self, key: &str) -> PathBuf {
        if key.is_empty() { self.location.clone() } else { self.location.join(key) }
    }

    fn remote(&self, key: &str) -> Result<Option<Remote>> {
        self.is_remote.then(|| Remote::open(self.locate(key).to_string_lossy().into())).transpose()
    }

    /// Returns the size of the file `key` in bytes, or `None` if there is none.
    ///
    /// # Errors
    /// Returns an error if it is unknown whether the file exists.
    pub fn size(&self, key: &str) -> Result<Option<u64>> {
        self.remote(key)?.map_or_else(|| local::size(&self.locate(key)), |remote| remote.size())
    }

    /// Returns the sorted names of the files and directories directly in `directory`, which may be empty or absent.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be listed or the bucket does not exist.
    pub fn list(&self, directory: &str) -> Result<Vec<String>> {
        let mut names = match self.remote(directory)? {
            Some(remote) => remote.list()?,
            None => local::list(&self.locate(directory))?,
        };
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// Deletes the file `key`, if it exists.
    ///
    /// # Errors
    /// Returns an error if the file may remain.
    pub fn delete(&self, key: &str) -> Result<()> {
        self.remote(key)?.map_or_else(|| local::delete(&self.locate(key)), |remote| remote.delete())
    }

    /// Deletes `directory` and everything in it, if it exists. This is not atomic.
    ///
    /// # Errors
    /// Returns an error if a file may remain.
    pub fn delete_all(&self, directory: &str) -> Result<()> {
        match self.remote(directory)? {
            Some(remote) => remote.delete_all(),
            None => local::delete_all(&self.locate(directory)),
        }
    }

    /// Works like [`Storage::put`] for a file of `size` bytes that need not fit in memory. `read(offset, length)`
    /// returns a part of it, and may be called for the same part again.
    ///
    /// # Errors
    /// Returns the errors of `read`, or an error if the write may have failed.
    pub fn upload(&self, key: &str, size: u64, read: impl Fn(u64, usize) -> Result<Vec<u8>>) -> Result<()> {
        match self.remote(key)? {
            Some(remote) => remote.upload(size, &read),
            None => local::write(&self.locate(key), size, &read),
        }
    }

    /// Copies the local file `source` to `key`.
    ///
    /// # Errors
    /// Returns the errors of [`Store::upload`].
    pub fn upload_file(&self, key: &str, source: &Path) -> Result<()> {
        self.upload_open_file(key, &File::open(source).map_err(local::cannot("read", source))?, source)
    }

    /// Works like [`Store::upload_file`] for a `file` that was opened as `source`, and may have been unlinked since.
    ///
    /// # Errors
    /// Returns the errors of [`Store::upload`].
    pub fn upload_open_file(&self, key: &str, file: &File, source: &Path) -> Result<()> {
        let size = file.metadata().map_err(local::cannot("read", source))?.len();
        self.upload(key, size, |offset, length| {
            let mut part = vec![0; length];
            file.read_exact_at(&mut part, offset).map_err(local::cannot("read", source))?;
            Ok(part)
        })
    }

    /// Opens `key` for sequential reading, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns the errors of [`Storage::get`].
    pub fn reader(&self, key: &str) -> Result<Option<Box<dyn Read + Send>>> {
        self.remote(key)?.map_or_else(|| local::reader(&self.locate(key)), |remote| remote.reader())
    }

    /// Copies `key` to the local file `destination`. Returns `false` if `key` does not exist.
    ///
    /// # Errors
    /// Returns the errors of [`Storage::get`], or [`Error::Io`] if the file cannot be written.
    pub fn download(&self, key: &str, destination: &Path) -> Result<bool> {
        let Some(mut reader) = self.reader(key)? else { return Ok(false) };
        let mut file = File::create(destination).map_err(local::cannot("write", destination))?;
        let what = format!("cannot copy {} to {}", self.locate(key).display(), destination.display());
        std::io::copy(&mut reader, &mut file).map_err(Error::io(what))?;
        Ok(true)
    }

    /// Checks that files can be created, read and deleted, and that [`Storage::create`] never replaces a file.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the store ignores the condition, or the error of a request.
    pub fn check_conditional_writes(&self) -> Result<()> {
        let key = format!("{PROBE_PREFIX}{:016x}", dunlin_os::process::nonce());
        self.create(&key, b"1")?;
        let is_honored = !self.create(&key, b"2")? && self.get(&key)?.is_some_and(|bytes| bytes == b"1");
        self.delete(&key)?;
        if is_honored {
            return Ok(());
        }
        Err(Error::Usage(format!(
            "{self}: the store ignores conditional writes, so two leaders could overwrite each other's checkpoints; \
             upgrade the server, or use a directory on a shared file system"
        )))
    }
}

impl Storage for Store {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        self.remote(key)?.map_or_else(|| local::get(&self.locate(key)), |remote| remote.get())
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        self.upload(key, bytes.len() as u64, |offset, length| Ok(bytes[offset as usize..][..length].to_vec()))
    }

    fn create(&self, key: &str, bytes: &[u8]) -> Result<bool> {
        self.remote(key)?
            .map_or_else(|| local::create(&self.locate(key), bytes), |remote| remote.create(bytes))
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.location.display().fmt(f)
    }
}

/// Returns the offset and length of each part of a file of `size` bytes.
fn parts(size: u64, part_bytes: usize) -> impl Iterator<Item = (u64, usize)> {
    (0..size).step_by(part_bytes).map(move |offset| (offset, (size - offset).min(part_bytes as u64) as usize))
}
