//! All-reduce of large arrays between processes, as a pipelined reduce-scatter and all-gather. The array is
//! split into one *shard* per rank, which that rank reduces, and each shard is sent in *chunks*.
//!
//! In round k, a rank sends chunk k of every shard to its owner, reduces chunk k − [`PIPELINE_DEPTH`] of its
//! own shard, and receives chunks that other ranks reduced earlier. Sending, reducing and receiving thus
//! overlap, the data stays in the CPU cache, and buffers are reused. All ranks run the same rounds, so
//! messages need no chunk index.

use super::tree::{Node, Number, Op};
use super::{Part, SegmentedArray, combine, sort_by_leaf};
use crate::{Buffer, Channel, Comm, Locality, Message, Result};
use dunlin_math::float_compression::{compress, decompress, max_compressed_size};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// Size of a chunk: small enough to stay in the cache, and large enough that a message costs little more than
/// a copy.
const CHUNK_BYTES: usize = 512 << 10;
/// Number of rounds between sending a chunk and reducing it, and between reducing it and receiving the
/// result.
const PIPELINE_DEPTH: usize = 2;
/// The maximum number of buffers that are kept for the next all-reduce.
const MAX_IDLE_BUFFERS: usize = 4;

/// A subtree of the reduction tree whose leaves are all on this rank, and their partial result. `None` means
/// that the partial result is the input of the array being reduced.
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
struct BufferPool(Vec<Arc<Buffer>>);

impl BufferPool {
    /// Returns a buffer of `length` bytes with unspecified contents.
    fn take(&mut self, length: usize) -> Buffer {
        // The latest buffer is the most likely to be in the cache.
        let free_index = self.0.iter_mut().rposition(|buffer| Arc::get_mut(buffer).is_some());
        let mut buffer =
            free_index.and_then(|index| Arc::into_inner(self.0.remove(index))).unwrap_or_default();
        buffer.clear();
        buffer.reserve(max_compressed_size(length));
        buffer.resize(length);
        buffer
    }

    /// Keeps a reference to `buffer` for later reuse.
    fn share(&mut self, buffer: Buffer) -> Arc<Buffer> {
        let shared = Arc::new(buffer);
        self.0.push(shared.clone());
        shared
    }

    /// Returns a copy of a `range` of the input.
    fn gather<T: Number>(&mut self, array: &SegmentedArray<T>, range: &Range<usize>) -> Buffer {
        let mut buffer = self.take(range.len() * size_of::<T>());
        array.read(range.start, buffer.slice_mut(0, range.len()).unwrap_or_default());
        buffer
    }

    /// Returns the body of a message with `bytes`.
    fn encode(&mut self, bytes: &[u8], encoding: Encoding) -> Arc<Buffer> {
        let mut buffer = self.take(bytes.len());
        if encoding == Encoding::Plain {
            buffer.bytes_mut().copy_from_slice(bytes);
        } else {
            buffer.resize(max_compressed_size(bytes.len()));
            let size = compress(bytes, buffer.bytes_mut());
            buffer.resize(size);
        }
        self.share(buffer)
    }

    /// Works like [`BufferPool::encode`], but without a copy if the encoding is plain.
    fn encode_owned(&mut self, plain: Buffer, encoding: Encoding) -> Arc<Buffer> {
        let plain = self.share(plain);
        if encoding == Encoding::Plain { plain } else { self.encode(plain.bytes(), encoding) }
    }

    /// Returns the body of a message with a `range` of a [`LocalPart`].
    fn encode_part<T: Number>(
        &mut self,
        part: Option<&Buffer>,
        array: &SegmentedArray<T>,
        range: &Range<usize>,
        encoding: Encoding,
    ) -> Arc<Buffer> {
        let values =
            part.map(|part| part.slice(range.start * size_of::<T>(), range.len()).unwrap_or_default());
        if let Some(values) = values.or_else(|| array.input(range)) {
            return self.encode(bytemuck::cast_slice(values), encoding);
        }
        let gathered = self.gather(array, range);
        self.encode_owned(gathered, encoding)
    }

    /// Writes the reduced chunk in `message` to a `range` of the output.
    fn decode_result<T: Number>(
        &mut self,
        mut message: Message,
        array: &mut SegmentedArray<T>,
        range: &Range<usize>,
    ) -> Result<()> {
        let encoding: Encoding = message.head()?;
        if let Some(output) = array.output(range) {
            return encoding.decode(&message, bytemuck::cast_slice_mut(output));
        }
        self.decode(&mut message, encoding, range.len() * size_of::<T>())?;
        array.write(range.start, message.numbers(0, range.len())?);
        Ok(())
    }

    /// Gives a received `message`, whose values take `bytes` bytes, a plain body.
    fn decode(&mut self, message: &mut Message, encoding: Encoding, bytes: usize) -> Result<()> {
        if encoding == Encoding::Compressed {
            let mut buffer = self.take(bytes);
            encoding.decode(message, buffer.bytes_mut())?;
            message.body = self.share(buffer);
        }
        Ok(())
    }
}

impl Comm {
    /// Writes the reduction over all `leaves` to `array`. `local_parts` holds this rank's partial results.
    ///
    /// # Errors
    /// Returns the errors of [`Comm::all_reduce_tree`].
    pub(super) fn reduce_chunked<T: Number>(
        &mut self,
        local_parts: &[LocalPart],
        mut array: SegmentedArray<T>,
        leaves: usize,
        op: Op,
        encoding: Encoding,
    ) -> Result<()> {
        let (rank, member_index, size, length) =
            (self.rank(), self.member_index(), self.members().len(), array.len());
        let chunk_length = CHUNK_BYTES / size_of::<T>();
        let rounds = length.div_ceil(size).div_ceil(chunk_length);
        let chunk = |member_index: usize, round: usize| {
            let end = length * (member_index + 1) / size;
            let start = (length * member_index / size + round * chunk_length).min(end);
            start..(start + chunk_length).min(end)
        };
        let peers = self.other_members();
        let mut pool = BufferPool(std::mem::take(&mut self.chunk_buffers));
        for round in 0..rounds + 2 * PIPELINE_DEPTH {
            for (peer_index, to) in peers.iter().filter(|_| round < rounds) {
                let range = chunk(*peer_index, round);
                for (node, part) in local_parts {
                    let head = (*node, local_parts.len() as u32, encoding);
                    let body = pool.encode_part(part.as_deref(), &array, &range, encoding);
                    self.send(*to, Channel::COLLECTIVE, Message::shared(&head, body))?;
                }
            }
            if let Some(round) = round.checked_sub(PIPELINE_DEPTH).filter(|round| *round < rounds) {
                let range = chunk(member_index, round);
                let mut all_parts: Vec<Part> = Vec::with_capacity(size);
                for (node, part) in local_parts {
                    let (body, start) = match part {
                        None => (Arc::new(pool.gather(&array, &range)), 0),
                        Some(part) => (part.clone(), range.start * size_of::<T>()),
                    };
                    all_parts.push((*node, Message { from: rank, head: Vec::new(), body }, start));
                }
                for (_, from) in &peers {
                    self.receive_parts(*from, leaves, 0, &mut all_parts)?;
                }
                for (_, message, _) in &mut all_parts[local_parts.len()..] {
                    let (_, _, encoding): (Node, u32, Encoding) = message.head()?;
                    pool.decode(message, encoding, range.len() * size_of::<T>())?;
                }
                sort_by_leaf(&mut all_parts);
                let sum = combine::<T>(all_parts, leaves, range.len(), op)?;
                array.write(range.start, sum.slice(0, range.len()).unwrap_or_default());
                let body = pool.encode_owned(sum, encoding);
                for (_, to) in &peers {
                    self.send(*to, Channel::COLLECTIVE, Message::shared(&encoding, body.clone()))?;
                }
            }
            for (peer_index, from) in peers.iter().filter(|_| round >= 2 * PIPELINE_DEPTH) {
                let range = chunk(*peer_index, round - 2 * PIPELINE_DEPTH);
                let message = self.recv(Channel::COLLECTIVE, Some(*from), "all_reduce")?;
                pool.decode_result(message, &mut array, &range)?;
            }
        }
        pool.0.truncate(MAX_IDLE_BUFFERS);
        self.chunk_buffers = pool.0;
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
                let (first, second) = values.split_at_mut(rank * 400_001);
                let input = second.to_vec();
                second.fill(f32::NAN);
                let array = SegmentedArray::new([(None, first), (Some(&input[..]), second)]).unwrap();
                comm.reduce_chunked(&[(Node::leaf(rank), None)], array, 3, Op::Sum, encoding)?;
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
                        SegmentedArray::in_place(&mut [0.0f32; 4]),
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
