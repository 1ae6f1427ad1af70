//! Disk-backed buckets, for distributing more records than fit in memory. Records are sequences of `u32`
//! values, and each bucket returns them in insertion order.

use super::scratch_file::{ChunkLocation, Scratch, ScratchFile};
use bytemuck::{cast_slice, cast_slice_mut};
use dunlin_error::Result;
use std::sync::Arc;

/// The total capacity of all bucket buffers, in elements (8 MB).
const TOTAL_BUFFER_LEN: usize = 2 << 20;

/// Lists of `u32` values that overflow into a shared scratch file.
#[derive(Debug)]
pub(crate) struct Buckets {
    file: Arc<ScratchFile>,
    buckets: Vec<Bucket>,
    /// The capacity of each bucket's buffer, in elements. A full buffer is written to the file.
    buffer_len: usize,
}

#[derive(Debug, Default)]
struct Bucket {
    buffer: Vec<u32>,
    chunks: Vec<(ChunkLocation, usize)>,
}

impl Buckets {
    /// Creates `count` empty buckets.
    pub(crate) fn new(scratch: &Scratch, count: usize) -> Result<Buckets> {
        let buffer_len = (TOTAL_BUFFER_LEN / count.max(1)).clamp(64, 16 << 10);
        let buckets = (0..count).map(|_| Bucket::default()).collect();
        Ok(Buckets { file: scratch.unaligned_file("buckets")?, buckets, buffer_len })
    }

    /// Appends values to a bucket.
    ///
    /// # Errors
    /// Returns [`dunlin_error::Error::Io`] if the scratch file cannot be written.
    pub(crate) fn push(&mut self, bucket: usize, values: &[u32]) -> Result<()> {
        let Bucket { buffer, chunks } = &mut self.buckets[bucket];
        if buffer.len() + values.len() > self.buffer_len && !buffer.is_empty() {
            chunks.push((self.file.append(&[cast_slice(buffer)])?, buffer.len()));
            buffer.clear();
        }
        if values.len() > self.buffer_len {
            chunks.push((self.file.append(&[cast_slice(values)])?, values.len()));
            return Ok(());
        }
        if buffer.capacity() == 0 {
            buffer.reserve_exact(self.buffer_len);
        }
        buffer.extend_from_slice(values);
        Ok(())
    }

    /// Replaces the contents of `out` with all values in a bucket, and frees the bucket's memory.
    ///
    /// # Errors
    /// Returns [`dunlin_error::Error::Damaged`] or [`dunlin_error::Error::Io`] if the scratch file cannot be
    /// read back.
    pub(crate) fn take(&mut self, bucket: usize, out: &mut Vec<u32>) -> Result<()> {
        let Bucket { buffer, chunks } = std::mem::take(&mut self.buckets[bucket]);
        let total = chunks.iter().map(|(_, length)| length).sum::<usize>() + buffer.len();
        out.truncate(total);
        out.reserve_exact(total - out.len());
        out.resize(total, 0);
        let mut at = 0;
        for (chunk, length) in chunks {
            self.file.read(chunk, &mut [cast_slice_mut(&mut out[at..at + length])])?;
            at += length;
        }
        out[at..].copy_from_slice(&buffer);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_preserve_insertion_order() {
        let mut rng = dunlin_rng::stream(5, "buckets", &[]);
        let mut buckets = Buckets::new(&Scratch::new(&std::env::temp_dir()), 300).unwrap();
        let mut expected = vec![Vec::new(); 300];
        for number in 0..20_000u32 {
            let bucket = rng.below(299);
            let length = if rng.below(500) == 0 { 40_000 } else { rng.below(40) };
            let values: Vec<u32> = (0..length as u32).map(|at| number * 7 + at).collect();
            buckets.push(bucket, &values).unwrap();
            expected[bucket].extend(values);
        }
        let mut out = Vec::new();
        for (bucket, expected) in expected.iter().enumerate() {
            buckets.take(bucket, &mut out).unwrap();
            assert!(out == *expected, "bucket {bucket}");
        }
    }
}
