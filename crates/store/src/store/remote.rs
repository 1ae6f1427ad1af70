//! The operations of a store in a bucket, with retries and verification.
//!
//! The client already repeats a request that timed out or got a 5xx status. The retries here cover longer outages, and
//! failures that only a complete operation reveals, such as a truncated upload.

use super::{ReadAt, parts};
use crate::bucket::{Bucket, Failure, ObjectReader, RequestResult};
use bytes::Bytes;
use dunlin_error::Result;
use dunlin_os::time::{Clock, sleep};
use std::io::Read;
use std::time::Duration;

const MAX_ATTEMPTS: u32 = 10;
/// The time after which no further attempt starts.
const RETRY_SECONDS: f64 = 120.0;
const BACKOFF_STEP: Duration = Duration::from_millis(20);
/// The size of the parts of a large upload. S3 and GCS require at least 5 MiB.
const PART_BYTES: usize = 8 << 20;
/// The maximum number of parts that S3 and GCS accept.
const MAX_PARTS: u64 = 10_000;

/// An object or a prefix.
pub(super) struct Remote {
    bucket: Bucket,
    key: String,
    url: String,
}

impl Remote {
    pub(super) fn open(url: String) -> Result<Remote> {
        let (bucket, key) = Bucket::open(&url)?;
        Ok(Remote { bucket, key: key.into(), url })
    }

    fn retry<T>(&self, operation: impl FnMut() -> RequestResult<T>) -> Result<T> {
        retry(operation).map_err(|failure| failure.into_error(&self.url))
    }

    pub(super) fn get(&self) -> Result<Option<Vec<u8>>> {
        self.retry(|| self.bucket.get_all(&self.key))
    }

    pub(super) fn size(&self) -> Result<Option<u64>> {
        Ok(self.retry(|| self.bucket.head(&self.key))?.map(|object| object.bytes))
    }

    pub(super) fn reader(self) -> Result<Option<Box<dyn Read + Send>>> {
        let Some(object) = self.retry(|| self.bucket.head(&self.key))? else { return Ok(None) };
        Ok(Some(Box::new(RetryingReader(ObjectReader::new(self.bucket, self.key, object, 0..u64::MAX)))))
    }

    fn prefix(&self) -> String {
        if self.key.is_empty() { String::new() } else { format!("{}/", self.key) }
    }

    pub(super) fn list(&self) -> Result<Vec<String>> {
        let prefix = self.prefix();
        let listing = self.retry(|| self.bucket.list(&prefix, false))?;
        let keys = listing.objects.into_iter().map(|(key, _)| key).chain(listing.directories);
        let names = keys.filter_map(|key| key.strip_prefix(&prefix).map(String::from));
        Ok(names.filter(|name| !name.is_empty() && !name.contains('/')).collect())
    }

    pub(super) fn delete(&self) -> Result<()> {
        self.retry(|| self.bucket.delete(std::slice::from_ref(&self.key)))
    }

    pub(super) fn delete_all(&self) -> Result<()> {
        let prefix = self.prefix();
        self.retry(|| {
            let keys = self.bucket.list(&prefix, true)?.objects.into_iter().map(|(key, _)| key);
            self.bucket.delete(&keys.filter(|key| key.starts_with(&prefix)).collect::<Vec<_>>())
        })
    }

    pub(super) fn create(&self, bytes: &[u8]) -> Result<bool> {
        let bytes = Bytes::copy_from_slice(bytes);
        let is_created = self.retry(|| self.bucket.create(&self.key, bytes.clone()))?;
        if is_created && self.size()? != Some(bytes.len() as u64) {
            self.put(&bytes)?; // The key belongs to this writer, which may therefore repair it.
        }
        Ok(is_created)
    }

    fn put(&self, bytes: &Bytes) -> Result<()> {
        self.retry(|| {
            self.bucket.put(&self.key, bytes.clone()).and_then(|()| self.verify(bytes.len() as u64))
        })
    }

    pub(super) fn upload(&self, size: u64, read: ReadAt) -> Result<()> {
        if size <= PART_BYTES as u64 {
            return self.put(&read(0, size as usize)?.into());
        }
        // The inner result holds the errors that starting again would not fix.
        self.retry(|| {
            let upload = self.bucket.start_upload(&self.key)?;
            let completed = match self.upload_parts(&upload, size, read) {
                Ok(parts) => self.bucket.complete_upload(&self.key, &upload, parts).map(Ok),
                Err(error) => Ok(Err(error)),
            };
            match completed {
                Ok(Ok(())) => self.verify(size).map(Ok),
                // If the response to a completion is lost, the retry no longer finds the upload.
                Err(failure) if failure.status() == Some(404) => self.verify(size).map(Ok),
                failed => {
                    let _ = self.bucket.abort_upload(&self.key, &upload); // The first error is the cause.
                    failed
                }
            }
        })?
    }

    fn upload_parts(&self, upload: &str, size: u64, read: ReadAt) -> Result<Vec<String>> {
        let upload_part = |(index, (offset, length))| {
            let bytes = Bytes::from(read(offset, length)?);
            self.retry(|| self.bucket.put_part(&self.key, upload, index, bytes.clone()))
        };
        parts(size, PART_BYTES.max(size.div_ceil(MAX_PARTS) as usize)).enumerate().map(upload_part).collect()
    }

    fn verify(&self, sent: u64) -> RequestResult<()> {
        match self.bucket.head(&self.key)?.map(|object| object.bytes) {
            Some(stored) if stored == sent => Ok(()),
            stored => Err(Failure::Truncated { sent, stored: stored.unwrap_or(0) }),
        }
    }
}

struct RetryingReader(ObjectReader);

impl Read for RetryingReader {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        retry(|| self.0.fill())?;
        self.0.read(out)
    }
}

fn retry<T>(mut operation: impl FnMut() -> RequestResult<T>) -> RequestResult<T> {
    let clock = Clock::start();
    for attempt in 1..MAX_ATTEMPTS {
        match operation() {
            Err(failure) if failure.is_transient() && clock.now().seconds() < RETRY_SECONDS => {
                sleep(BACKOFF_STEP * attempt);
            }
            result => return result,
        }
    }
    operation()
}
