//! All-reduce of large arrays between processes, as a pipelined reduce-scatter and all-gather. The array is
//! split into one *shard* per rank, which that rank reduces, and each shard is sent in *chunks*.
//!
//! In round k, a rank sends chunk k of every shard to its owner, reduces chunk k − [`PIPELINE_DEPTH`] of its
//! own shard, and receives chunks that other ranks reduced earlier. Sending, reducing and receiving thus
//! overlap, the data stays in the CPU cache, and buffers are reused. All ranks run the same rounds, so
//! messages need no chunk index. A rank with a spare core leaves the computation to a second thread, and only does the I/O.

use super::tree::{Node, Number, Op};
use super::{Part, SegmentedArray, combine, sort_by_leaf};
use crate::{Buffer, Channel, Comm, Error, Locality, Message, Result};
use dunlin_math::float_compression::{compress, decompress, max_compressed_size};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::channel;

/// Size of a chunk: small enough to stay in the cache, and large enough that a message costs little more than
/// a copy.
const CHUNK_BYTES: usize = 512 << 10;
/// Number of rounds between sending a chunk and reducing it, and between reducing it and receiving the
/// result.
const PIPELINE_DEPTH: usize = 3;
/// The number of chunks in a shard from which a second thread saves more time than it takes to start.
const MIN_CHUNKS_FOR_THREAD: usize = 4;
/// The maximum number of buffers per thread that are kept for the next all-reduce.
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

/// The chunks that each round of one all-reduce handles.
struct Schedule {
    rank: usize,
    member_index: usize,
    /// The member index and rank of each other member.
    peers: Vec<(usize, usize)>,
    length: usize,
    chunk_length: usize,
    /// The number of chunks in a shard.
    chunks: usize,
    max_remote_parts: usize,
}

impl Schedule {
    fn rounds(&self) -> usize {
        self.chunks + 2 * PIPELINE_DEPTH
    }

    /// Returns the index of the chunks that are at `stage` in `round`, if there are any.
    fn chunk_at(&self, stage: Stage, round: usize) -> Option<usize> {
        round.checked_sub(stage as usize * PIPELINE_DEPTH).filter(|chunk| *chunk < self.chunks)
    }

    /// Returns the position in the array of a chunk of a member's shard.
    fn range(&self, member_index: usize, chunk: usize) -> Range<usize> {
        let [first, end] = [0, 1].map(|next| self.length * (member_index + next) / (self.peers.len() + 1));
        let start = (first + chunk * self.chunk_length).min(end);
        start..(start + self.chunk_length).min(end)
    }
}

/// The stages that a chunk passes through, in order.
#[derive(Clone, Copy)]
enum Stage {
    Scatter,
    Reduce,
    Gather,
}

/// The messages that one round consumes.
#[derive(Default)]
struct Inbox {
    /// The other ranks' parts of a chunk of this rank's shard.
    parts: Vec<Part>,
    /// A reduced chunk from each peer.
    results: Vec<Message>,
}

/// The computation of an all-reduce, without its I/O.
struct Reducer<'a, 'array, T> {
    schedule: &'a Schedule,
    local_parts: &'a [LocalPart],
    array: SegmentedArray<'array, T>,
    leaves: usize,
    op: Op,
    encoding: Encoding,
    pool: BufferPool,
}

impl<T: Number> Reducer<'_, '_, T> {
    /// Runs one round, and passes each outgoing message to `send` with its destination.
    fn run(&mut self, round: usize, inbox: Inbox, send: Sender) -> Result<()> {
        let Reducer { schedule, local_parts, encoding, .. } = *self;
        if let Some(chunk) = schedule.chunk_at(Stage::Scatter, round) {
            for (peer_index, to) in &schedule.peers {
                let range = schedule.range(*peer_index, chunk);
                for (node, part) in local_parts {
                    let body = self.pool.encode_part(part.as_deref(), &self.array, &range, encoding);
                    send(*to, Message::shared(&(*node, local_parts.len() as u32, encoding), body))?;
                }
            }
        }
        if let Some(chunk) = schedule.chunk_at(Stage::Reduce, round) {
            let body = self.reduce(inbox.parts, &schedule.range(schedule.member_index, chunk))?;
            for (_, to) in &schedule.peers {
                send(*to, Message::shared(&encoding, body.clone()))?;
            }
        }
        if let Some(chunk) = schedule.chunk_at(Stage::Gather, round) {
            for ((peer_index, _), message) in schedule.peers.iter().zip(inbox.results) {
                self.pool.decode_result(message, &mut self.array, &schedule.range(*peer_index, chunk))?;
            }
        }
        Ok(())
    }

    /// Combines the remote `parts` of `range` with the local ones. Writes the result to the array, and returns it encoded.
    fn reduce(&mut self, mut parts: Vec<Part>, range: &Range<usize>) -> Result<Arc<Buffer>> {
        for (_, message, _) in &mut parts {
            let (_, _, encoding): (Node, u32, Encoding) = message.head()?;
            self.pool.decode(message, encoding, range.len() * size_of::<T>())?;
        }
        for (node, part) in self.local_parts {
            let (body, start) = match part {
                None => (Arc::new(self.pool.gather(&self.array, range)), 0),
                Some(part) => (part.clone(), range.start * size_of::<T>()),
            };
            parts.push((*node, Message { from: self.schedule.rank, head: Vec::new(), body }, start));
        }
        sort_by_leaf(&mut parts);
        let sum = combine::<T>(parts, self.leaves, range.len(), self.op)?;
        self.array.write(range.start, sum.slice(0, range.len()).unwrap_or_default());
        Ok(self.pool.encode_owned(sum, self.encoding))
    }
}

/// A function that sends a message to a rank.
type Sender<'a> = &'a mut dyn FnMut(usize, Message) -> Result<()>;
/// A call of [`Reducer::run`].
type RunRound<'a> = &'a mut (dyn FnMut(usize, Inbox, Sender) -> Result<()> + Send);

impl Comm {
    /// Writes the reduction over all `leaves` to `array`. `local_parts` holds this rank's partial results.
    ///
    /// # Errors
    /// Returns the errors of [`Comm::all_reduce_tree`].
    pub(super) fn reduce_chunked<T: Number>(
        &mut self,
        local_parts: &[LocalPart],
        array: SegmentedArray<T>,
        leaves: usize,
        op: Op,
        encoding: Encoding,
    ) -> Result<()> {
        let chunk_length = CHUNK_BYTES / size_of::<T>();
        let schedule = &Schedule {
            rank: self.rank(),
            member_index: self.member_index(),
            peers: self.other_members(),
            length: array.len(),
            chunk_length,
            chunks: array.len().div_ceil(self.members().len()).div_ceil(chunk_length),
            max_remote_parts: leaves.saturating_sub(local_parts.len()),
        };
        let pool = BufferPool(std::mem::take(&mut self.chunk_buffers));
        let mut reducer = Reducer { schedule, local_parts, array, leaves, op, encoding, pool };
        let run_round: RunRound = &mut |round, inbox, send| reducer.run(round, inbox, send);
        let threads = if self.has_spare_core && schedule.chunks >= MIN_CHUNKS_FOR_THREAD {
            self.run_rounds_on_two_threads(schedule, run_round)?;
            2
        } else {
            self.run_rounds(schedule, run_round)?;
            1
        };
        self.chunk_buffers = reducer.pool.0;
        self.chunk_buffers.truncate(threads * MAX_IDLE_BUFFERS);
        Ok(())
    }

    fn run_rounds(&mut self, schedule: &Schedule, run_round: RunRound) -> Result<()> {
        (0..schedule.rounds()).try_for_each(|round| {
            let inbox = self.receive_round(schedule, round)?;
            run_round(round, inbox, &mut |to, message| self.send(to, Channel::COLLECTIVE, message))
        })
    }

    /// Computes each round on another thread, while this one sends the previous round and receives the next.
    fn run_rounds_on_two_threads(&mut self, schedule: &Schedule, run_round: RunRound) -> Result<()> {
        std::thread::scope(|scope| {
            let ((inbox_sender, inboxes), (outbox_sender, outboxes)) = (channel(), channel());
            let compute = move || {
                inboxes.into_iter().enumerate().try_for_each(|(round, inbox)| {
                    let mut outbox = Vec::new();
                    let outcome = run_round(round, inbox, &mut |to, message| {
                        outbox.push((to, message));
                        Ok(())
                    });
                    outbox_sender.send(outcome.map(|()| outbox))
                })
            };
            let thread =
                std::thread::Builder::new().name("dunlin-reduce".into()).spawn_scoped(scope, compute);
            thread.map_err(Error::io("starting the thread of an all-reduce"))?;
            // The channels close early only if the thread panics, which the scope propagates.
            let _ = inbox_sender.send(self.receive_round(schedule, 0)?);
            for next_round in 1..=schedule.rounds() {
                if next_round < schedule.rounds() {
                    let _ = inbox_sender.send(self.receive_round(schedule, next_round)?);
                }
                let Ok(outbox) = outboxes.recv() else { break };
                outbox?
                    .into_iter()
                    .try_for_each(|(to, message)| self.send(to, Channel::COLLECTIVE, message))?;
            }
            Ok(())
        })
    }

    /// Receives the messages that the peers have sent [`PIPELINE_DEPTH`] rounds before `round`.
    fn receive_round(&mut self, schedule: &Schedule, round: usize) -> Result<Inbox> {
        let mut inbox = Inbox::default();
        for (_, from) in &schedule.peers {
            if schedule.chunk_at(Stage::Reduce, round).is_some() {
                self.receive_parts(*from, schedule.max_remote_parts, 0, &mut inbox.parts)?;
            }
            if schedule.chunk_at(Stage::Gather, round).is_some() {
                inbox.results.push(self.recv(Channel::COLLECTIVE, Some(*from), "all_reduce")?);
            }
        }
        Ok(inbox)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cluster;

    #[test]
    fn any_mix_of_encodings_and_threads_gives_the_sum_in_tree_order() {
        let value = |rank: usize, index: usize| {
            if index % 1000 < 300 { 0.0 } else { ((3 * index + rank) as f32).sin() }
        };
        // The last round has one value for one rank, and none for the others.
        let length = 3 * (2 * PIPELINE_DEPTH + 1) * CHUNK_BYTES / size_of::<f32>() + 1;
        let expected: Vec<f32> =
            (0..length).map(|index| value(0, index) + value(1, index) + value(2, index)).collect();
        for (compressing_ranks, threaded_ranks) in [(0, 0), (1, 0), (2, 1), (3, 2), (3, 0), (0, 3)] {
            let sums = Cluster::Threads(3).run_closure(|comm| {
                let rank = comm.rank();
                comm.has_spare_core = rank < threaded_ranks;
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
    fn errors_of_either_thread_end_the_all_reduce() {
        let length = 2 * MIN_CHUNKS_FOR_THREAD * CHUNK_BYTES / size_of::<f32>();
        for (peer_length, expected) in [(Some(length - 2), "expected"), (None, "the peer fails")] {
            let outcome = Cluster::Threads(2).run_closure(|comm| {
                comm.has_spare_core = true;
                let length = if comm.rank() == 0 { Some(length) } else { peer_length };
                let mut values = vec![0.0f32; length.ok_or(Error::Body("the peer fails".into()))?];
                let (parts, array) =
                    ([(Node::leaf(comm.rank()), None)], SegmentedArray::in_place(&mut values));
                comm.reduce_chunked(&parts, array, 2, Op::Sum, Encoding::Compressed)
            });
            let error = outcome.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn more_parts_than_leaves_are_rejected() {
        for (is_chunked, limit) in [(false, "at most 3 parts"), (true, "at most 1 parts")] {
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
            assert!(error.contains(limit), "{error}");
        }
    }
}
