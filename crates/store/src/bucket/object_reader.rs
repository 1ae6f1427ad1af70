//! Sequential reading of a range of an object.

use super::{Bucket, Download, Failure, Metadata, RequestResult};
use bytes::{Buf, Bytes};
use dunlin_error::Result;
use std::io::Read;
use std::ops::Range;

/// The size of the first request. It is small because format detection reads only the start of an object.
const FIRST_REQUEST_BYTES: u64 = 256 << 10;
/// The factor by which requests grow, so that long reads rarely wait for a round trip.
const REQUEST_GROWTH: u64 = 8;
const MAX_REQUEST_BYTES: u64 = 64 << 20;

/// A reader for one version of an object. It streams the responses to a sequence of range requests.
pub struct ObjectReader {
    bucket: Bucket,
    key: String,
    expected: Metadata,
    /// The bytes that have not been received yet.
    remaining: Range<u64>,
    /// The size of the next request.
    request_bytes: u64,
    /// The current response, and the bytes that were requested.
    download: Option<(Download, Range<u64>)>,
    /// The bytes that have been received but not read.
    buffer: Bytes,
}

impl ObjectReader {
    /// Opens the `bytes` of the object `name`, which must have the `expected` version, and receives the first of them.
    pub fn open(name: &str, expected: Metadata, bytes: Range<u64>) -> Result<ObjectReader> {
        let (bucket, key) = Bucket::open(name)?;
        let mut reader = ObjectReader::new(bucket, key.into(), expected, bytes);
        reader.fill().map_err(|failure| failure.into_error(name))?;
        Ok(reader)
    }

    pub(crate) fn new(bucket: Bucket, key: String, expected: Metadata, bytes: Range<u64>) -> ObjectReader {
        ObjectReader {
            bucket,
            key,
            remaining: bytes.start..bytes.end.min(expected.bytes),
            expected,
            request_bytes: FIRST_REQUEST_BYTES,
            download: None,
            buffer: Bytes::new(),
        }
    }

    /// Receives more bytes if the buffer is empty and the range has not ended. It can be called again after an error.
    pub(crate) fn fill(&mut self) -> RequestResult<()> {
        while self.buffer.is_empty() && !self.remaining.is_empty() {
            let (mut download, requested) = match self.download.take() {
                Some(current) => current,
                None => self.request()?,
            };
            match self.bucket.receive(&mut download) {
                Ok(Some(mut frame)) => {
                    frame.truncate((requested.end - self.remaining.start) as usize);
                    self.remaining.start += frame.len() as u64;
                    self.buffer = frame;
                    self.download = (self.remaining.start < requested.end).then_some((download, requested));
                }
                // `object_store` resumes a response a limited number of times. A request that made progress is
                // followed by a new one, so that a long transfer survives any number of interruptions.
                _ if self.remaining.start > requested.start => {}
                Ok(None) => return Err(Failure::Changed),
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    fn request(&mut self) -> RequestResult<(Download, Range<u64>)> {
        let bytes = self.remaining.start..self.remaining.end.min(self.remaining.start + self.request_bytes);
        self.request_bytes = (self.request_bytes * REQUEST_GROWTH).min(MAX_REQUEST_BYTES);
        Ok((self.bucket.get(&self.key, &self.expected, bytes.clone())?, bytes))
    }
}

impl Read for ObjectReader {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        self.fill()?;
        let count = out.len().min(self.buffer.len());
        self.buffer.copy_to_slice(&mut out[..count]);
        Ok(count)
    }
}
