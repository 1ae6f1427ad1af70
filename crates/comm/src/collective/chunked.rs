//! All-reduce of large arrays between processes, as a pipelined reduce-scatter and all-gather. The array is
//! split into one *shard* per rank, which that rank reduces, and each shard is sent in *chunks*.
//!
//! In round k, a rank sends chunk k of every shard to its owner, reduces chunk k − [`PIPELINE_DEPTH`] of its
//! own shard, and receives chunks that other ranks reduced earlier. Sending, reducing and receiving thus
//! overlap, the data stays in the CPU cache, and buffers are reused. All ranks run the same rounds, so
//! messages need no chunk index.

use super::tree::{Node, Number, Op};
use super::{Part, combine, sort_by_leaf};
use crate::{Buffer, Channel, Comm, Locality, Message, Result};
use dunlin_math::float_compression::{compress, decompress, max_compressed_size};
use serde::{Deserialize, Serialize};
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

/// The form of a chunk in a message. Each message names its own, because ranks may disagree about their locality.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Encoding {
    Plain,
    Compressed,
}

impl Encoding {
    /// Compression pays off only if the data crosses a network.
    pub(super) fn for_locality(locality: Locality) -> Encoding {
        if locality == Locality::Network { Encoding::Compressed } else { Encoding::Plain }
    }

    /// Fills `bytes` from the body of `message`.
    fn decode(self, message: &Message, bytes: &mut [u8]) -> Result<()> {
        match self {
            Encoding::Plain => message.numbers(0, bytes.len()).map(|body| bytes.copy_from_slice(body)),
            Encoding::Compressed => decompress(message.body.bytes(), bytes)
                .ok_or_else(|| message.bad(format!("expected a compressed array of {} bytes", bytes.len()))),
        }
    }
}

/// Buffers that are reused once the link has released them.
#[derive(Default)]
struct BufferPool(Vec<Arc<Buffer>>);

impl BufferPool {
    /// Returns an empty buffer.
    fn take(&mut self) -> Buffer {
        let free_index = self.0.iter_mut().position(|buffer| Arc::get_mut(buffer).is_some());
        let mut buffer =
            free_index.and_then(|index| Arc::into_inner(self.0.swap_remove(index))).unwrap_or_default();
        buffer.clear();
        buffer
    }

    /// Returns an unshared buffer with `values`.
    fn encode<T: Number>(&mut self, values: &[T], encoding: Encoding) -> Arc<Buffer> {
        let mut buffer = self.take();
        if encoding == Encoding::Plain {
            buffer.extend(values);
        } else {
            buffer.resize(max_compressed_size(size_of_val(values)));
            let size = compress(bytemuck::cast_slice(values), buffer.bytes_mut());
            buffer.resize(size);
        }
        Arc::new(buffer)
    }

    /// Works like [`BufferPool::encode`], but keeps a reference for later reuse.
    fn encode_for_sending<T: Number>(&mut self, values: &[T], encoding: Encoding) -> Arc<Buffer> {
        let buffer = self.encode(values, encoding);
        self.0.push(buffer.clone());
        buffer
    }

    /// Gives a received part, whose values take `bytes` bytes, a plain body.
    fn decode_part(&mut self, message: &mut Message, bytes: usize) -> Result<()> {
        let (_, _, encoding): (Node, u32, Encoding) = message.head()?;
        if encoding != Encoding::Plain {
            let mut buffer = self.take();
            buffer.resize(bytes);
            encoding.decode(message, buffer.bytes_mut())?;
            message.body = Arc::new(buffer);
            self.0.push(message.body.clone());
        }
        Ok(())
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
        encoding: Encoding,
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
                    let values = match part {
                        None => &values[range.clone()],
                        Some(part) => {
                            part.slice(range.start * size_of::<T>(), range.len()).unwrap_or_default()
                        }
                    };
                    let head = (*node, local_parts.len() as u32, encoding);
                    let body = pool.encode_for_sending(values, encoding);
                    self.send(*to, Channel::COLLECTIVE, Message::shared(&head, body))?;
                }
            }
            if let Some(round) = round.checked_sub(PIPELINE_DEPTH).filter(|round| *round < rounds) {
                let range = chunk(member_index, round);
                let mut all_parts: Vec<Part> = Vec::with_capacity(size);
                for (node, part) in local_parts {
                    let (body, start) = match part {
                        None => (pool.encode(&values[range.clone()], Encoding::Plain), 0),
                        Some(part) => (part.clone(), range.start * size_of::<T>()),
                    };
                    all_parts.push((*node, Message { from: rank, head: Vec::new(), body }, start));
                }
                for (_, from) in &peers {
                    self.receive_parts(*from, leaves, 0, &mut all_parts)?;
                }
                for (_, message, _) in &mut all_parts[local_parts.len()..] {
                    pool.decode_part(message, range.len() * size_of::<T>())?;
                }
                sort_by_leaf(&mut all_parts);
                let sum = Arc::new(combine::<T>(all_parts, leaves, range.len(), op)?);
                let reduced = sum.slice(0, range.len()).unwrap_or_default();
                let body = match encoding {
                    Encoding::Plain => sum.clone(),
                    Encoding::Compressed => pool.encode_for_sending(reduced, encoding),
                };
                for (_, to) in &peers {
                    self.send(*to, Channel::COLLECTIVE, Message::shared(&encoding, body.clone()))?;
                }
                values[range].copy_from_slice(reduced);
                pool.0.push(sum);
            }
            for (peer_index, from) in peers.iter().filter(|_| round >= 2 * PIPELINE_DEPTH) {
                let range = chunk(*peer_index, round - 2 * PIPELINE_DEPTH);
                let message = self.recv(Channel::COLLECTIVE, Some(*from), "all_reduce")?;
                message.head::<Encoding>()?.decode(&message, bytemuck::cast_slice_mut(&mut values[range]))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cluster;

    #[test]
    fn any_mix_of_encodings_gives_the_sum_in_tree_order() {
        let value = |rank: usize, index: usize| {
            if index % 1000 < 300 { 0.0 } else { ((3 * index + rank) as f32).sin() }
        };
        // The last round has one value for one rank, and none for the others.
        let length = 3 * 3 * CHUNK_BYTES / size_of::<f32>() + 1;
        let expected: Vec<f32> =
            (0..length).map(|index| value(0, index) + value(1, index) + value(2, index)).collect();
        for compressing_ranks in 0..=3 {
            let sums = Cluster::Threads(3).run_closure(|comm| {
                let rank = comm.rank();
                let mut values: Vec<f32> = (0..length).map(|index| value(rank, index)).collect();
                let encoding = if rank < compressing_ranks { Encoding::Compressed } else { Encoding::Plain };
                comm.reduce_chunked(&[(Node::leaf(rank), None)], &mut values, 3, Op::Sum, encoding)?;
                Ok(values)
            });
            assert!(sums.unwrap().iter().all(|sum| *sum == expected));
        }
    }

    #[test]
    fn more_parts_than_leaves_are_rejected() {
        for is_chunked in [false, true] {
            let outcome = Cluster::Threads(2).run_closure(|comm| {
                let leaf = Node::leaf(comm.rank());
                if is_chunked {
                    return comm.reduce_chunked(
                        &vec![(leaf, None); 2],
                        &mut [0.0f32; 4],
                        3,
                        Op::Sum,
                        Encoding::Compressed,
                    );
                }
                comm.all_reduce_tree::<f32>(vec![(leaf, Buffer::zeroed(16)); 2], 3, 4, Op::Sum).map(drop)
            });
            let error = outcome.unwrap_err().to_string();
            assert!(error.contains("at most 3 parts"), "{error}");
        }
    }
}
