//! Incremental decoding of frames from a byte stream.

use super::ReadOutcome;
use crate::tls::{ALERT_PREFIX, tls_required};
use crate::wire::{Frame, HEADER_BYTES, Header};
use crate::{Buffer, Channel, Result};
use dunlin_math::checksum::update_checksum;
use std::collections::VecDeque;
use std::hash::Hasher;
use std::io::{IoSliceMut, Read};
use std::sync::Arc;
use twox_hash::XxHash3_64 as Xxh3;

/// Size of the staging buffer. It is small because up to this much of each large frame is copied twice.
const STAGING_BYTES: usize = 16 << 10;

/// Maximum number of body bytes per read, so that they are hashed while still in the cache.
const CHUNK_BYTES: usize = 256 << 10;

/// A pool of receive buffers. It keeps a reference to each delivered buffer and reuses those that the
/// receiver has dropped.
#[derive(Default)]
pub(crate) struct ReceivePool {
    buffers: VecDeque<Arc<Buffer>>,
    bytes: usize,
}

impl ReceivePool {
    /// Smaller buffers are left to the allocator.
    pub(super) const MIN_BUFFER_BYTES: usize = 16 << 10;
    /// Larger buffers belong to the receiver alone, which can then modify them without a copy.
    const MAX_BUFFER_BYTES: usize = 64 << 20;
    /// Maximum total size of the pool.
    const MAX_BYTES: usize = 2 * Self::MAX_BUFFER_BYTES;
    /// Maximum number of buffers, which keeps the search cheap.
    const MAX_BUFFERS: usize = 32;

    /// Returns a buffer of `length` bytes with unspecified contents.
    pub(super) fn take(&mut self, length: usize) -> Buffer {
        let is_reusable = |buffer: &Arc<Buffer>| {
            Arc::strong_count(buffer) == 1 && (length..=length.saturating_mul(2)).contains(&buffer.capacity())
        };
        let index =
            if length < Self::MIN_BUFFER_BYTES { None } else { self.buffers.iter().position(is_reusable) };
        let reused = index.and_then(|index| self.buffers.remove(index));
        self.bytes -= reused.as_ref().map_or(0, |buffer| buffer.len());
        match reused.and_then(Arc::into_inner) {
            Some(mut buffer) => {
                buffer.resize(length);
                buffer
            }
            None => Buffer::zeroed(length),
        }
    }

    /// Tracks a delivered buffer for later reuse.
    pub(super) fn track(&mut self, buffer: &Arc<Buffer>) {
        if !(Self::MIN_BUFFER_BYTES..=Self::MAX_BUFFER_BYTES).contains(&buffer.len()) {
            return;
        }
        self.buffers.push_back(buffer.clone());
        self.bytes += buffer.len();
        while self.bytes > Self::MAX_BYTES || self.buffers.len() > Self::MAX_BUFFERS {
            self.bytes -= self.buffers.pop_front().map_or(self.bytes, |buffer| buffer.len());
        }
    }
}

/// A frame that has not arrived in full.
struct PartialFrame {
    header: Header,
    /// `None` for a small frame, which is hashed in one call once it is complete.
    hasher: Option<Xxh3>,
    head: Vec<u8>,
    body: Buffer,
    body_filled: usize,
}

impl PartialFrame {
    fn new(header: Header, pool: &mut ReceivePool) -> PartialFrame {
        let body = pool.take(header.body_bytes);
        let head = Vec::with_capacity(header.head_bytes);
        let hasher = (!header.is_small()).then(|| header.hasher());
        PartialFrame { hasher, head, body, body_filled: 0, header }
    }

    /// Consumes this frame's bytes from the start of `bytes` and returns their count.
    fn consume(&mut self, bytes: &[u8]) -> usize {
        let (head, rest) = bytes.split_at(bytes.len().min(self.header.head_bytes - self.head.len()));
        if let Some(hasher) = &mut self.hasher {
            update_checksum(hasher, head);
        }
        self.head.extend_from_slice(head);
        let body = &rest[..rest.len().min(self.missing_body_bytes())];
        self.body.bytes_mut()[self.body_filled..][..body.len()].copy_from_slice(body);
        self.record_body_bytes(body.len());
        head.len() + body.len()
    }

    fn missing_body_bytes(&self) -> usize {
        self.body.len() - self.body_filled
    }

    /// Accounts for `length` bytes that were written into the body.
    fn record_body_bytes(&mut self, length: usize) {
        if let Some(hasher) = &mut self.hasher {
            update_checksum(hasher, &self.body.bytes()[self.body_filled..][..length]);
        }
        self.body_filled += length;
    }

    fn head_is_complete(&self) -> bool {
        self.head.len() == self.header.head_bytes
    }

    fn is_complete(&self) -> bool {
        self.head_is_complete() && self.missing_body_bytes() == 0
    }

    /// Verifies the checksum and returns the complete frame.
    fn finish(self) -> Result<Frame> {
        match self.hasher {
            Some(hasher) => self.header.finish_hashed(self.head, self.body, hasher.finish()),
            None => self.header.finish(self.head, self.body),
        }
    }
}

/// A decoder that reassembles frames from reads of any size.
pub(crate) struct Reader {
    staging: Box<[u8]>,
    /// Number of unparsed bytes in the staging buffer. Between reads, it is less than the size of a header,
    /// and it is zero while a frame is incomplete.
    staged: usize,
    partial: Option<PartialFrame>,
}

impl Reader {
    pub(crate) fn new() -> Reader {
        Reader { staging: vec![0; STAGING_BYTES].into(), staged: 0, partial: None }
    }

    /// Reads once from `source` and appends the complete frames to `ready`.
    ///
    /// # Errors
    /// Returns [`crate::Error::BadFrame`] for invalid data, [`crate::Error::Launch`] for a TLS alert, or
    /// [`crate::Error::Io`]. The reader is unusable after an error.
    pub(crate) fn read_frames(
        &mut self,
        source: &mut impl Read,
        pool: &mut ReceivePool,
        ready: &mut VecDeque<Frame>,
    ) -> Result<ReadOutcome> {
        let reads_into_body = self.partial.as_ref().is_some_and(PartialFrame::head_is_complete);
        match ReadOutcome::of(if reads_into_body {
            self.read_body(source)
        } else {
            self.read_staging(source)
        })? {
            ReadOutcome::Data => self.parse_staged(pool, ready).map(|()| ReadOutcome::Data),
            outcome => Ok(outcome),
        }
    }

    /// Repeats [`Reader::read_frames`] until `source` would block or ends.
    pub(crate) fn drain(
        &mut self,
        mut source: impl Read,
        pool: &mut ReceivePool,
        ready: &mut VecDeque<Frame>,
    ) -> Result<ReadOutcome> {
        let first = self.read_frames(&mut source, pool, ready)?;
        while first == ReadOutcome::Data && self.read_frames(&mut source, pool, ready)? == ReadOutcome::Data {
        }
        Ok(first)
    }

    fn read_staging(&mut self, source: &mut impl Read) -> std::io::Result<usize> {
        let count = source.read(&mut self.staging[self.staged..])?;
        self.staged += count;
        Ok(count)
    }

    /// Reads into the body of the partial frame. Any following bytes go into the staging buffer.
    fn read_body(&mut self, source: &mut impl Read) -> std::io::Result<usize> {
        let Some(partial) = &mut self.partial else { return self.read_staging(source) };
        let missing = partial.missing_body_bytes();
        let limit = missing.min(CHUNK_BYTES);
        let rest = &mut partial.body.bytes_mut()[partial.body_filled..][..limit];
        let count = if limit == missing {
            source.read_vectored(&mut [IoSliceMut::new(rest), IoSliceMut::new(&mut self.staging)])?
        } else {
            source.read(rest)?
        };
        partial.record_body_bytes(count.min(limit));
        self.staged = count.saturating_sub(limit);
        Ok(count)
    }

    /// Parses the staged bytes and appends the complete frames to `ready`.
    fn parse_staged(&mut self, pool: &mut ReceivePool, ready: &mut VecDeque<Frame>) -> Result<()> {
        let mut start = 0;
        loop {
            let mut partial = match self.partial.take() {
                Some(partial) => partial,
                None => {
                    let rest = &self.staging[start..self.staged];
                    if rest.starts_with(&ALERT_PREFIX) {
                        return Err(tls_required("the peer"));
                    }
                    let Some(header) = rest.first_chunk::<HEADER_BYTES>() else { break };
                    let partial = PartialFrame::new(Header::decode(header)?, pool);
                    start += HEADER_BYTES;
                    partial
                }
            };
            start += partial.consume(&self.staging[start..self.staged]);
            if !partial.is_complete() {
                self.partial = Some(partial);
                break;
            }
            let frame = partial.finish()?;
            if frame.channel < Channel::UNPOOLED.0 {
                pool.track(&frame.body);
            }
            ready.push_back(frame);
        }
        self.staging.copy_within(start..self.staged, 0);
        self.staged -= start;
        Ok(())
    }
}
