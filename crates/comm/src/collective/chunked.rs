//! All-reduce of large arrays between processes, as a pipelined reduce-scatter and all-gather. The array is
//! split into one *shard* per rank, which that rank reduces, and each shard is sent in *chunks*.
//!
//! In round k, a rank sends chunk k of every shard to its owner, reduces chunk k − [`PIPELINE_DEPTH`] of its
//! own shard, and receives chunks that other ranks reduced earlier. Sending, reducing and receiving thus
//! overlap, the data stays in the CPU cache, and buffers are reused. All ranks run the same rounds, so
//! messages need no chunk index.

use super::tree::{Node, Number, Op};
use super::{Part, combine, sort_by_leaf};
use crate::{Buffer, Channel, Comm, Message, Result};
use std::sync::Arc;

/// Size of a chunk: small enough to stay in the cache, and large enough that a message costs little more than
/// a copy.
const CHUNK_BYTES: usize = 512 << 10;
/// Number of rounds between sending a chunk and reducing it, and between reducing it and receiving the
/// result.
const PIPELINE_DEPTH: usize = 2;

/// A subtree of the reduction tree whose leaves are all on this rank, and their partial result. `None` means
/// that the partial result is the array being reduced in place.
pub(super) type LocalPart = (Node, Option<Arc<Buffer>>);

/// Send buffers, reused once the link has released them.
#[derive(Default)]
struct BufferPool(Vec<Arc<Buffer>>);

impl BufferPool {
    /// Copies `values` into an unshared buffer.
    fn copy<T: Number>(&mut self, values: &[T]) -> Arc<Buffer> {
        let free_index = self.0.iter_mut().position(|buffer| Arc::get_mut(buffer).is_some());
        let mut buffer = free_index.map(|index| self.0.swap_remove(index)).unwrap_or_default();
        if let Some(unshared) = Arc::get_mut(&mut buffer) {
            unshared.clear();
            unshared.extend(values);
        }
        buffer
    }

    /// Copies `values` into a buffer for sending, and keeps a reference for later reuse.
    fn copy_for_sending<T: Number>(&mut self, values: &[T]) -> Arc<Buffer> {
        let buffer = self.copy(values);
        self.0.push(buffer.clone());
        buffer
    }
}

impl Comm {
    /// Replaces `values` with the reduction over all `leaves`. `local_parts` holds this rank's partial results.
    ///
    /// # Errors
    /// Returns the errors of [`Comm::all_reduce_tree`].
    pub(super) fn reduce_chunked<T: Number>(
        &mut self,
        local_parts: &[LocalPart],
        values: &mut [T],
        leaves: usize,
        op: Op,
    ) -> Result<()> {
        let (rank, member_index, size, length) =
            (self.rank(), self.member_index(), self.members().len(), values.len());
        let chunk_length = CHUNK_BYTES / size_of::<T>();
        let rounds = length.div_ceil(size).div_ceil(chunk_length);
        let chunk = |member_index: usize, round: usize| {
            let end = length * (member_index + 1) / size;
            let start = (length * member_index / size + round * chunk_length).min(end);
            start..(start + chunk_length).min(end)
        };
        let peers = self.other_members();
        let mut pool = BufferPool::default();
        for round in 0..rounds + 2 * PIPELINE_DEPTH {
            for (peer_index, to) in peers.iter().filter(|_| round < rounds) {
                let range = chunk(*peer_index, round);
                for (node, part) in local_parts {
                    let body = match part {
                        None => pool.copy_for_sending(&values[range.clone()]),
                        Some(part) => {
                            let start = range.start * size_of::<T>();
                            pool.copy_for_sending(part.slice::<T>(start, range.len()).unwrap_or_default())
                        }
                    };
                    self.send(
                        *to,
                        Channel::COLLECTIVE,
                        Message::shared(&(*node, local_parts.len() as u32), body),
                    )?;
                }
            }
            if let Some(round) = round.checked_sub(PIPELINE_DEPTH).filter(|round| *round < rounds) {
                let range = chunk(member_index, round);
                let mut all_parts: Vec<Part> = Vec::with_capacity(size);
                for (node, part) in local_parts {
                    let (body, start) = match part {
                        None => (pool.copy(&values[range.clone()]), 0),
                        Some(part) => (part.clone(), range.start * size_of::<T>()),
                    };
                    all_parts.push((*node, Message { from: rank, head: Vec::new(), body }, start));
                }
                for (_, from) in &peers {
                    self.receive_parts(*from, 0, &mut all_parts)?;
                }
                sort_by_leaf(&mut all_parts);
                let sum = Arc::new(combine::<T>(all_parts, leaves, range.len(), op)?);
                for (_, to) in &peers {
                    self.send(*to, Channel::COLLECTIVE, Message::shared(&(), sum.clone()))?;
                }
                values[range.clone()].copy_from_slice(sum.slice(0, range.len()).unwrap_or_default());
                pool.0.push(sum);
            }
            for (peer_index, from) in peers.iter().filter(|_| round >= 2 * PIPELINE_DEPTH) {
                let range = chunk(*peer_index, round - 2 * PIPELINE_DEPTH);
                let message = self.recv(Channel::COLLECTIVE, Some(*from), "all_reduce")?;
                values[range.clone()].copy_from_slice(message.numbers(0, range.len())?);
            }
        }
        Ok(())
    }
}
