//! The all-to-all exchange of records among ranks, in memory or through a scratch file.
//!
//! A record is a sequence of `u32` values that is addressed to a *bucket*, and each bucket belongs to a rank.
//! Ranks exchange their pending records in rounds, which bounds the memory that messages take.

use super::group::{Group, malformed_message};
use crate::scratch_file::{ChunkLocation, Scratch, ScratchFile};
use bytemuck::{cast_slice, cast_slice_mut, try_cast_slice};
use dunlin_error::{Error, Result};
use std::sync::Arc;

/// The total length of the buffers of all buckets, in values (4 MB).
const TOTAL_BUFFER_LEN: usize = 1 << 20;
/// The number of values that a rank flushes from its buffers before it starts a round (2 MB).
const ROUND_LEN: usize = 1 << 19;

/// The sending side of an exchange. All ranks must create one and [finish](Exchange::finish) it.
pub(crate) struct Exchange<'a> {
    group: Group<'a>,
    owners: Vec<usize>,
    /// For each bucket, the records that have been pushed but not yet flushed.
    buffers: Vec<Vec<u32>>,
    buffer_len: usize,
    /// The sort key of the records that are being pushed.
    sort_key: u32,
    /// The next message to each rank: a flag that is 1 if this rank has no more records, then chunks of the
    /// form `bucket, sort_key, length, values...`.
    messages: Vec<Vec<u32>>,
    /// The number of values flushed since the last round.
    pending_values: usize,
    buckets: Buckets,
}

/// The records that a rank has received.
pub(crate) struct Buckets {
    file: Option<Arc<ScratchFile>>,
    /// The chunks of each bucket, with their sort keys.
    chunks: Vec<Vec<(u32, Chunk)>>,
}

enum Chunk {
    Memory(Vec<u32>),
    Disk(ChunkLocation, usize),
}

impl<'a> Exchange<'a> {
    /// Creates one bucket per entry of `owners`. Records are kept in `scratch` if it is given.
    pub(crate) fn new(
        group: Group<'a>,
        owners: Vec<usize>,
        scratch: Option<&Scratch>,
    ) -> Result<Exchange<'a>> {
        let file = scratch.map(|scratch| scratch.unaligned_file("buckets")).transpose()?;
        Ok(Exchange {
            group,
            buffers: vec![Vec::new(); owners.len()],
            buffer_len: (TOTAL_BUFFER_LEN / owners.len().max(1)).clamp(64, 16 << 10),
            sort_key: 0,
            messages: vec![vec![0]; group.size()],
            pending_values: 0,
            buckets: Buckets { file, chunks: owners.iter().map(|_| Vec::new()).collect() },
            owners,
        })
    }

    /// Sets the sort key of the following records. A bucket returns its records in ascending order of their
    /// keys. Records with the same key from the same rank stay in the order in which they were pushed.
    pub(crate) fn set_sort_key(&mut self, sort_key: usize) -> Result<()> {
        if sort_key as u32 != self.sort_key {
            self.flush_all()?;
            self.sort_key = sort_key as u32;
        }
        Ok(())
    }

    /// Adds a record, given as its consecutive `parts`.
    #[inline]
    pub(crate) fn push<const N: usize>(&mut self, bucket: usize, parts: [&[u32]; N]) -> Result<()> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if self.buffers[bucket].len() + length > self.buffers[bucket].capacity() {
            self.flush(bucket)?;
            self.buffers[bucket].reserve_exact(length.max(self.buffer_len));
        }
        let buffer = &mut self.buffers[bucket];
        parts.into_iter().for_each(|part| buffer.extend_from_slice(part));
        if length > self.buffer_len {
            self.flush(bucket)?;
            self.buffers[bucket] = Vec::new();
        }
        Ok(())
    }

    fn flush(&mut self, bucket: usize) -> Result<()> {
        let (buffer, owner) = (&mut self.buffers[bucket], self.owners[bucket]);
        if buffer.is_empty() {
            return Ok(());
        }
        if owner == self.group.rank() {
            self.buckets.append(bucket, self.sort_key, buffer)?;
        } else {
            let length =
                u32::try_from(buffer.len()).map_err(|_| Error::Data("a row is larger than 16 GiB".into()))?;
            self.messages[owner].extend([bucket as u32, self.sort_key, length]);
            self.messages[owner].extend_from_slice(buffer);
        }
        self.pending_values += buffer.len();
        buffer.clear();
        if self.pending_values >= ROUND_LEN {
            self.exchange_round(false)?;
        }
        Ok(())
    }

    fn flush_all(&mut self) -> Result<()> {
        (0..self.buffers.len()).try_for_each(|bucket| self.flush(bucket))
    }

    /// Sends one message to every other rank and receives one from each. Returns whether all ranks are done.
    fn exchange_round(&mut self, is_done: bool) -> Result<bool> {
        let (transport, rank, size) = (self.group.transport(), self.group.rank(), self.group.size());
        for to in (1..size).map(|distance| (rank + distance) % size) {
            self.messages[to][0] = u32::from(is_done);
            transport.send(to, cast_slice(&self.messages[to]))?;
            self.messages[to].truncate(1);
        }
        self.pending_values = 0;
        let mut are_all_done = is_done;
        for from in (1..size).map(|distance| (rank + size - distance) % size) {
            transport.receive(from, &mut |bytes| {
                let values: &[u32] = try_cast_slice(bytes).map_err(|_| malformed_message())?;
                let (is_last, mut rest) = values.split_first().ok_or_else(malformed_message)?;
                are_all_done &= *is_last == 1;
                while let [bucket, sort_key, length, tail @ ..] = rest {
                    let is_local = self.owners.get(*bucket as usize) == Some(&rank);
                    let chunk = tail.split_at_checked(*length as usize).filter(|_| is_local);
                    let (chunk, tail) = chunk.ok_or_else(malformed_message)?;
                    self.buckets.append(*bucket as usize, *sort_key, chunk)?;
                    rest = tail;
                }
                if rest.is_empty() { Ok(()) } else { Err(malformed_message()) }
            })?;
        }
        Ok(are_all_done)
    }

    /// Waits until all ranks have sent their records, and returns those of this rank's buckets.
    pub(crate) fn finish(mut self) -> Result<Buckets> {
        self.flush_all()?;
        while !self.exchange_round(true)? {}
        Ok(self.buckets)
    }
}

impl Buckets {
    fn append(&mut self, bucket: usize, sort_key: u32, values: &[u32]) -> Result<()> {
        // Each chunk gets its own allocation. Small allocations can reuse memory that this rank has freed by
        // sending rows, whereas one large buffer per bucket would need new pages.
        let chunk = match &self.file {
            Some(file) => Chunk::Disk(file.append(&[cast_slice(values)])?, values.len()),
            None => Chunk::Memory(values.to_vec()),
        };
        self.chunks[bucket].push((sort_key, chunk));
        Ok(())
    }

    /// Removes the records of `bucket` and returns them in order, in chunks of whole records.
    pub(crate) fn take(&mut self, bucket: usize) -> Result<Vec<Vec<u32>>> {
        self.take_before(bucket, usize::MAX)
    }

    /// Works like [`Buckets::take`] for the records whose sort keys are less than `sort_key`.
    pub(crate) fn take_before(&mut self, bucket: usize, sort_key: usize) -> Result<Vec<Vec<u32>>> {
        let chunks = &mut self.chunks[bucket];
        chunks.sort_by_key(|(sort_key, _)| *sort_key);
        let count = chunks.partition_point(|(key, _)| (*key as usize) < sort_key);
        let load = |(_, chunk): (u32, Chunk)| match (chunk, &self.file) {
            (Chunk::Memory(values), _) => Ok(values),
            (Chunk::Disk(location, length), Some(file)) => {
                let mut values = vec![0; length];
                file.read(location, &mut [cast_slice_mut(&mut values)]).map(|()| values)
            }
            (Chunk::Disk(..), None) => unreachable!("chunks are spilled only to the scratch file"),
        };
        chunks.drain(..count).map(load).collect()
    }
}
