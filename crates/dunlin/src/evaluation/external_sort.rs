//! A merge sort that spills sorted runs to a scratch file.

use crate::Result;
use crate::data::{ChunkLocation, Scratch, ScratchFile};
use crate::run::memory::scratch_folder;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

type Record = [u32; 3];

/// The number of records that the merge holds in memory for each run.
const CHUNK_RECORDS: usize = 1024;
/// The minimum number of records in a run.
const MIN_RUN_RECORDS: usize = 32 * CHUNK_RECORDS;

pub(super) struct ExternalSort {
    buffer: Vec<Record>,
    capacity: usize,
    file: Option<Arc<ScratchFile>>,
    runs: Vec<SortedRun>,
}

/// The unread records of a run. Both lists are in descending order, so the next record is the last.
struct SortedRun {
    records: Vec<Record>,
    chunks: Vec<ChunkLocation>,
}

impl SortedRun {
    fn next(&mut self, file: Option<&ScratchFile>) -> Result<Option<Record>> {
        if self.records.is_empty()
            && let Some((file, chunk)) = file.zip(self.chunks.pop())
        {
            self.records.resize(CHUNK_RECORDS, Record::default());
            file.read(chunk, &mut [bytemuck::cast_slice_mut(&mut self.records)])?;
        }
        Ok(self.records.pop())
    }
}

impl ExternalSort {
    /// Creates a sort whose buffer has about `bytes` bytes.
    pub(super) fn new(bytes: usize) -> ExternalSort {
        let capacity = (bytes / size_of::<Record>()).max(MIN_RUN_RECORDS) / CHUNK_RECORDS * CHUNK_RECORDS;
        ExternalSort { buffer: Vec::new(), capacity, file: None, runs: Vec::new() }
    }

    pub(super) fn push(&mut self, record: Record) -> Result<()> {
        if self.buffer.len() == self.capacity {
            self.sort_buffer();
            let file = self.file.take().map_or_else(|| Scratch::new(&scratch_folder()).file("scores"), Ok)?;
            let chunks =
                self.buffer.chunks(CHUNK_RECORDS).map(|chunk| file.append(&[bytemuck::cast_slice(chunk)]));
            self.runs.push(SortedRun { records: Vec::new(), chunks: chunks.collect::<Result<_>>()? });
            self.file = Some(file);
            self.buffer.clear();
        }
        self.buffer.push(record);
        Ok(())
    }

    fn sort_buffer(&mut self) {
        let key = |[a, b, c]: &Record| Reverse((u64::from(*a) << 32 | u64::from(*b), *c));
        self.buffer.sort_unstable_by_key(key);
    }

    /// Passes all records to `visit` in ascending order.
    pub(super) fn for_each(mut self, visit: &mut dyn FnMut(Record)) -> Result<()> {
        self.sort_buffer();
        if self.runs.is_empty() {
            self.buffer.into_iter().rev().for_each(visit);
            return Ok(());
        }
        self.runs.push(SortedRun { records: self.buffer, chunks: Vec::new() });
        let (file, mut heads) = (self.file.as_deref(), BinaryHeap::new());
        for (index, run) in self.runs.iter_mut().enumerate() {
            heads.extend(run.next(file)?.map(|record| Reverse((record, index))));
        }
        while let Some(Reverse((record, index))) = heads.pop() {
            visit(record);
            heads.extend(self.runs[index].next(file)?.map(|record| Reverse((record, index))));
        }
        Ok(())
    }
}
