//! A queue of records that are written once and read once, in memory or in a scratch file.

use crate::{ChunkLocation, ScratchFile};
use dunlin_error::Result;
use std::collections::VecDeque;
use std::sync::Arc;

/// The size at which a chunk ends.
const CHUNK_BYTES: usize = 1 << 20;

/// A queue of chunks, each of which consists of whole records.
#[derive(Debug, Default)]
pub(crate) struct ChunkQueue {
    file: Option<Arc<ScratchFile>>,
    /// The chunks before `tail`.
    chunks: VecDeque<Chunk>,
    tail: Vec<u8>,
}

#[derive(Debug)]
enum Chunk {
    Memory(Vec<u8>),
    /// The location in the queue's file, and the length.
    Disk(ChunkLocation, usize),
}

impl ChunkQueue {
    /// Creates a queue that keeps its chunks in `file`, if that is given.
    pub(crate) fn new(file: Option<Arc<ScratchFile>>) -> ChunkQueue {
        ChunkQueue { file, ..ChunkQueue::default() }
    }

    /// Adds `bytes` to the current record.
    pub(crate) fn write(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
    }

    pub(crate) fn end_record(&mut self) -> Result<()> {
        if self.tail.len() >= CHUNK_BYTES {
            self.chunks.push_back(match &self.file {
                Some(file) => Chunk::Disk(file.append(&[&self.tail])?, self.tail.len()),
                None => Chunk::Memory(self.tail.clone()), // The copy has no spare capacity.
            });
            self.tail.clear();
        }
        Ok(())
    }

    /// Adds the records of `next`, which has the same file.
    pub(crate) fn append(&mut self, next: ChunkQueue) {
        let tail = std::mem::replace(&mut self.tail, next.tail);
        self.chunks.extend((!tail.is_empty()).then_some(Chunk::Memory(tail)));
        self.chunks.extend(next.chunks);
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks.len() + usize::from(!self.tail.is_empty())
    }

    /// Removes the first chunk. It is empty only if the queue is.
    pub(crate) fn next_chunk(&mut self) -> Result<Vec<u8>> {
        match self.chunks.pop_front() {
            None => Ok(std::mem::take(&mut self.tail)),
            Some(Chunk::Memory(chunk)) => Ok(chunk),
            Some(Chunk::Disk(location, length)) => {
                let mut chunk = vec![0; length];
                self.file.iter().try_for_each(|file| file.read(location, &mut [&mut chunk]))?;
                Ok(chunk)
            }
        }
    }
}
