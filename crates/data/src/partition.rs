//! Partitioning of rows into blocks. The number of blocks and their bounds depend only on the data, never on
//! the workers.

use super::scratch_file::{ChunkLocation, Scratch, ScratchFile};
use bytemuck::{cast_slice, cast_slice_mut};
use dunlin_error::{Error, Result};
use dunlin_os::memory::{release_free_memory, vec_to_fill};
use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of entries that a block's `u32` offsets can address.
const MAX_ENTRIES: u64 = u32::MAX as u64;

/// Partitions rows with the given weights (entries, tokens, or ratings per user) into at most `blocks` ranges
/// of about equal weight.
///
/// No range is empty: if there are fewer rows than blocks, each row is its own range. A range whose weight
/// exceeds `u32::MAX` is split further, so data with more than 10^12 entries may yield more ranges than
/// requested.
///
/// Each range takes rows until the next row would move it further from an equal share of the remaining
/// weight.
pub fn partition_by_weight(weights: &[u64], blocks: usize) -> Vec<Range<usize>> {
    partition_rows(weights.len(), |row| weights[row], blocks)
}

/// Partitions `rows` rows as [`partition_by_weight`] does, given a function that returns the weight of a row.
pub(crate) fn partition_rows(
    rows: usize,
    weight_of: impl Fn(usize) -> u64,
    blocks: usize,
) -> Vec<Range<usize>> {
    let total: u64 = (0..rows).map(&weight_of).sum();
    let weight = |row: usize| if total == 0 { 1 } else { weight_of(row) };
    let mut remaining = if total == 0 { rows as u64 } else { total };
    let (mut start, blocks) = (0, blocks.max(1).min(rows));
    let mut ranges = Vec::with_capacity(blocks);
    for block in 0..blocks {
        let later_blocks = blocks - block - 1;
        let target_weight = remaining / (later_blocks as u64 + 1);
        let last = rows - later_blocks;
        let (mut end, mut taken) = (start + 1, weight(start));
        while end < last && (later_blocks == 0 || taken + weight(end) / 2 < target_weight) {
            taken += weight(end);
            end += 1;
        }
        remaining -= taken;
        split_large(&weight_of, start..end, &mut ranges);
        start = end;
    }
    ranges
}

fn split_large(weight: impl Fn(usize) -> u64, range: Range<usize>, ranges: &mut Vec<Range<usize>>) {
    let (mut start, mut taken) = (range.start, 0u64);
    for row in range.clone() {
        if taken + weight(row) > MAX_ENTRIES && row > start {
            ranges.push(start..row);
            (start, taken) = (row, 0);
        }
        taken += weight(row);
    }
    ranges.push(start..range.end);
}

/// A FIFO queue whose chunks are freed as they are consumed, so that reading and partitioning a file needs
/// one copy of the data instead of two. If the queue has a scratch file, full chunks are spilled to it.
#[derive(Debug)]
pub(crate) struct ChunkQueue<T> {
    full: VecDeque<Chunk<T>>,
    last: Vec<T>,
    consumed: usize,
    /// The number of consumed chunks whose memory has not been returned to the OS.
    freed_chunks: usize,
    scratch: Option<Scratch>,
    /// The scratch file, which is created when the first chunk is full.
    file: Option<Arc<ScratchFile>>,
    /// The error from spilling a chunk, which [`ChunkQueue::take`] reports.
    spill_error: Option<Error>,
}

/// A full chunk.
#[derive(Debug)]
enum Chunk<T> {
    InMemory(Vec<T>),
    Spilled(ChunkLocation),
}

const CHUNK_LEN: usize = 1 << 17;
/// The number of consumed chunks after which [`ChunkQueue::take`] returns their memory to the OS.
const CHUNKS_PER_RELEASE: usize = 64;

impl<T> Default for ChunkQueue<T> {
    fn default() -> ChunkQueue<T> {
        ChunkQueue {
            full: VecDeque::new(),
            last: Vec::new(),
            consumed: 0,
            freed_chunks: 0,
            scratch: None,
            file: None,
            spill_error: None,
        }
    }
}

impl<T: bytemuck::Pod> ChunkQueue<T> {
    /// Creates an empty queue that spills full chunks to `scratch`, if given.
    pub(crate) fn new(scratch: Option<&Scratch>) -> ChunkQueue<T> {
        ChunkQueue { scratch: scratch.cloned(), ..ChunkQueue::default() }
    }

    /// Appends a value.
    #[inline(always)]
    pub(crate) fn push(&mut self, value: T) {
        if self.last.len() == CHUNK_LEN {
            self.finish_chunk();
        }
        self.last.push(value);
    }

    /// Moves the last chunk, which is full, to the list of full chunks.
    #[cold]
    fn finish_chunk(&mut self) {
        let Some(scratch) = &self.scratch else {
            let full = std::mem::replace(&mut self.last, Vec::with_capacity(CHUNK_LEN));
            return self.full.push_back(Chunk::InMemory(full));
        };
        if self.spill_error.is_none() {
            let file = self.file.take().map_or_else(|| scratch.file("reading"), Ok);
            match file.and_then(|file| self.file.insert(file).append(&[cast_slice(&self.last)])) {
                Ok(location) => self.full.push_back(Chunk::Spilled(location)),
                Err(error) => self.spill_error = Some(error),
            }
        }
        self.last.clear();
    }

    /// Appends `values`.
    #[inline(always)]
    pub(crate) fn extend(&mut self, values: &[T]) {
        match self.last.len() + values.len() <= CHUNK_LEN {
            true => self.last.extend_from_slice(values),
            false => values.iter().for_each(|value| self.push(*value)),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.full.len() * CHUNK_LEN + self.last.len() - self.consumed
    }

    /// Returns the chunks of a queue from which nothing has been taken. Queues of equal length have chunks of
    /// equal lengths.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Result<Cow<'_, [T]>>> {
        let full = self.full.iter().map(|chunk| match chunk {
            Chunk::InMemory(values) => Ok(Cow::Borrowed(&values[..])),
            Chunk::Spilled(location) => self.load(*location).map(Cow::Owned),
        });
        full.chain([Ok(Cow::Borrowed(&self.last[..]))])
    }

    fn load(&self, location: ChunkLocation) -> Result<Vec<T>> {
        let mut values = vec![T::zeroed(); CHUNK_LEN];
        self.file.iter().try_for_each(|file| file.read(location, &mut [cast_slice_mut(&mut values)]))?;
        Ok(values)
    }

    /// Returns any error from spilling a chunk.
    pub(crate) fn check(&mut self) -> Result<()> {
        self.spill_error.take().map_or(Ok(()), Err)
    }

    /// Removes up to `count` values from the front.
    ///
    /// # Errors
    /// Returns an error if a chunk could not be spilled or cannot be read back.
    pub(crate) fn take(&mut self, count: usize) -> Result<Vec<T>> {
        let mut taken = vec_to_fill(count);
        self.take_into(count, &mut taken).map(|()| taken)
    }

    /// Works like [`ChunkQueue::take`], but appends the values to `taken`.
    pub(crate) fn take_into(&mut self, count: usize, taken: &mut Vec<T>) -> Result<()> {
        self.check()?;
        let final_len = taken.len() + count;
        while taken.len() < final_len {
            if let Some(Chunk::Spilled(location)) = self.full.front() {
                self.full[0] = Chunk::InMemory(self.load(*location)?);
            }
            let front = match self.full.front() {
                Some(Chunk::InMemory(front)) => front,
                _ => &self.last,
            };
            let end = front.len().min(self.consumed + final_len - taken.len());
            if end == self.consumed && self.full.is_empty() {
                break;
            }
            taken.extend_from_slice(&front[self.consumed..end]);
            self.consumed = end;
            if self.consumed == front.len() && self.full.pop_front().is_some() {
                self.consumed = 0;
                // A large block has memory of its own, so it does not reuse the freed chunks.
                self.freed_chunks += usize::from(self.scratch.is_none());
                if self.freed_chunks == CHUNKS_PER_RELEASE {
                    self.freed_chunks = 0;
                    release_free_memory();
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_all_rows_and_are_never_empty() {
        for seed in 0..500 {
            let mut rng = dunlin_rng::stream(seed, "cut", &[]);
            let rows = rng.below(300);
            let spread = [1, 2, 50, 10_000][rng.below(4)];
            let weights: Vec<u64> = (0..rows).map(|_| rng.below(spread) as u64).collect();
            let blocks = 1 + rng.below(40);
            let ranges = partition_by_weight(&weights, blocks);
            assert_eq!(ranges.len(), blocks.min(rows), "seed {seed}");
            let mut index = 0;
            for range in &ranges {
                assert!(range.start == index && range.end > index, "seed {seed}: {ranges:?}");
                index = range.end;
            }
            assert_eq!(index, rows, "seed {seed}");
            let total: u64 = weights.iter().sum();
            let max_weight = weights.iter().max().copied().unwrap_or(0);
            for range in ranges {
                let weight: u64 = weights[range].iter().sum();
                assert!(
                    weight <= total / blocks as u64 + 2 * max_weight + 1,
                    "seed {seed}: {weight} of {total}"
                );
            }
        }
    }

    #[test]
    fn ranges_are_split_to_fit_u32_offsets() {
        let weights = vec![3_000_000_000u64; 5];
        assert_eq!(partition_by_weight(&weights, 2), [0..1, 1..2, 2..3, 3..4, 4..5]);
    }

    #[test]
    fn queue_preserves_order_in_memory_and_on_disk() {
        let scratch = Scratch::new(&std::env::temp_dir());
        for scratch in [None, Some(&scratch)] {
            let mut queue = ChunkQueue::new(scratch);
            let count = 3 * CHUNK_LEN + 17;
            (0..count).for_each(|value| queue.push(value));
            let spilled = queue.full.iter().filter(|chunk| matches!(chunk, Chunk::Spilled(_))).count();
            assert_eq!(spilled, if scratch.is_some() { 3 } else { 0 });
            let mut rng = dunlin_rng::stream(1, "pile", &[]);
            let mut next = 0;
            while next < count {
                let requested = rng.below(2 * CHUNK_LEN);
                let taken = queue.take(requested).unwrap();
                assert_eq!(taken.len(), requested.min(count - next));
                assert!(taken.iter().enumerate().all(|(index, value)| *value == next + index));
                next += taken.len();
            }
            assert!(queue.take(5).unwrap().is_empty());
        }
    }

    #[test]
    fn spill_errors_are_reported_by_take() {
        let mut queue = ChunkQueue::new(Some(&Scratch::new(std::path::Path::new("/no/such/folder"))));
        (0..3 * CHUNK_LEN as u32).for_each(|value| queue.push(value));
        assert!(
            queue.last.len() <= CHUNK_LEN && queue.full.is_empty(),
            "a failed queue must discard its chunks"
        );
        assert!(queue.take(5).unwrap_err().to_string().contains("/no/such/folder"));
    }
}
