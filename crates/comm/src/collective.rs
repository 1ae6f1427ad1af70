//! Collectives: barrier, broadcast, gather, and all-reduce along a fixed tree.
//!
//! Floating-point sums depend on their order. The order here is that of a binary tree over *leaves* (lanes,
//! or logical workers), which depends neither on the number of ranks nor on which rank hosts a leaf. Each
//! rank reduces the maximal subtrees that it hosts, and these partial results (*parts*) are combined along
//! the same tree. The result is therefore bitwise identical on any number of ranks. In exchange, a rank sends
//! up to 2·log2(leaves) parts instead of one.
//!
//! The *members* are the ranks that take part in collectives. By default, all ranks are members.

use crate::{Buffer, Channel, Comm, Locality, Message, Result};
use chunked::Encoding;
use dunlin_math::isa::vectorize;
use std::sync::Arc;
use tree::{fold, fold_reversed};

mod chunked;
mod segmented;
mod tree;

pub use segmented::SegmentedArray;
pub use tree::{Node, Number, Op, TreeReducer};

// The released name of this type.
#[doc(hidden)]
pub use self::TreeReducer as Folder;

/// Arrays up to this size in bytes are sent in full to every rank. A larger array is split into one *shard*
/// per rank, and each rank reduces its own shard.
const SMALL_ARRAY_BYTES: usize = 32 << 10;
/// Up to this many ranks, small arrays are exchanged all-to-all in one step. That takes a quadratic number of
/// messages, so larger clusters use a tree of ranks: two messages per rank, in 2·log2(ranks) steps.
const MAX_ALL_TO_ALL_RANKS: usize = 32;

/// A partial result: its subtree, the message that holds it, and the byte offset of its values.
type Part = (Node, Message, usize);

impl Comm {
    /// Blocks until every rank has called this method.
    ///
    /// # Errors
    /// Returns [`crate::Error::Timeout`] or [`crate::Error::Lost`].
    pub fn barrier(&mut self) -> Result<()> {
        self.all_reduce(&mut [0u64], Op::Sum)
    }

    /// Returns the message of rank `root` on every rank.
    ///
    /// # Blocking
    /// All other ranks wait for `root`.
    ///
    /// # Errors
    /// Returns [`crate::Error::Timeout`] or [`crate::Error::Lost`].
    pub fn broadcast(&mut self, root: usize, message: Message) -> Result<Message> {
        if self.rank() != root {
            return self.recv(Channel::COLLECTIVE, Some(root), "broadcast");
        }
        for rank in self.other_ranks() {
            self.send(rank, Channel::COLLECTIVE, message.clone())?;
        }
        Ok(Message { from: root, ..message })
    }

    /// Returns the messages of all ranks in rank order on `root`, and an empty list elsewhere.
    ///
    /// # Blocking
    /// `root` waits for all other ranks.
    ///
    /// # Errors
    /// Returns [`crate::Error::Timeout`] or [`crate::Error::Lost`].
    pub fn gather(&mut self, root: usize, message: Message) -> Result<Vec<Message>> {
        if self.rank() != root {
            self.send(root, Channel::COLLECTIVE, message)?;
            return Ok(Vec::new());
        }
        self.receive_from_all(message, "gather")
    }

    /// Returns the messages of all ranks, in rank order, on every rank.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns [`crate::Error::Timeout`] or [`crate::Error::Lost`].
    pub fn all_gather(&mut self, message: Message) -> Result<Vec<Message>> {
        for rank in self.other_ranks() {
            self.send(rank, Channel::COLLECTIVE, message.clone())?;
        }
        self.receive_from_all(message, "all_gather")
    }

    /// Sends `message_for(i)` to the member with index i. Returns the messages for this rank, in rank order.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns [`crate::Error::Timeout`] or [`crate::Error::Lost`].
    pub fn all_to_all(&mut self, mut message_for: impl FnMut(usize) -> Message) -> Result<Vec<Message>> {
        let mut others = self.other_members();
        let own_index = others.partition_point(|(_, rank)| *rank < self.rank());
        // Each rank starts with a different receiver, so that no link carries several messages at once.
        others.rotate_left(own_index);
        for (index, rank) in others {
            self.send(rank, Channel::COLLECTIVE, message_for(index))?;
        }
        self.receive_from_all(message_for(own_index), "all_to_all")
    }

    /// Returns the ranks of the other members.
    fn other_ranks(&self) -> Vec<usize> {
        self.other_members().into_iter().map(|(_, rank)| rank).collect()
    }

    /// Returns the member index and rank of each other member.
    fn other_members(&self) -> Vec<(usize, usize)> {
        self.members().iter().copied().enumerate().filter(|(_, rank)| *rank != self.rank()).collect()
    }

    /// Collects one message per member in rank order, using `local` for this rank.
    fn receive_from_all(&mut self, local: Message, operation: &str) -> Result<Vec<Message>> {
        let rank = self.rank();
        let (mut local, members) = (Some(Message { from: rank, ..local }), self.members().to_vec());
        let message = |from: usize| match local.take_if(|_| from == rank) {
            Some(message) => Ok(message),
            None => self.recv(Channel::COLLECTIVE, Some(from), operation),
        };
        members.into_iter().map(message).collect()
    }

    /// Reduces `values` in place across all ranks. Each rank is one leaf.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns [`crate::Error::Timeout`], [`crate::Error::Lost`], or [`crate::Error::BadMessage`] if the
    /// lengths differ.
    ///
    /// # Examples
    /// ```
    /// use dunlin_comm::{Cluster, collective::Op};
    /// let sums = Cluster::Threads(3).run_closure(|comm| {
    ///     let mut values = [comm.rank() as f64, 1.0];
    ///     comm.all_reduce(&mut values, Op::Sum)?;
    ///     Ok(values)
    /// });
    /// assert_eq!(sums.unwrap(), [[3.0, 3.0]; 3]);
    /// ```
    pub fn all_reduce<T: Number>(&mut self, values: &mut [T], op: Op) -> Result<()> {
        self.all_reduce_segments(SegmentedArray::in_place(values), op)
    }

    /// Works like [`Comm::all_reduce`], but on several slices, whose results may be written elsewhere.
    ///
    /// # Errors
    /// Returns the errors of [`Comm::all_reduce`].
    pub fn all_reduce_segments<T: Number>(&mut self, mut array: SegmentedArray<T>, op: Op) -> Result<()> {
        let (leaf, leaves, length) = (Node::leaf(self.member_index()), self.members().len(), array.len());
        if length * size_of::<T>() > SMALL_ARRAY_BYTES && leaves > 1 && self.locality() != Locality::Threads {
            let encoding = Encoding::for_locality(self.locality());
            return self.reduce_chunked(&[(leaf, None)], array, leaves, op, encoding);
        }
        let mut input = Buffer::new();
        if let Some(values) = array.input(&(0..length)) {
            input.extend(values);
        } else {
            input.resize(length * size_of::<T>());
            array.read(0, input.slice_mut(0, length).unwrap_or_default());
        }
        let result = self.all_reduce_tree::<T>(vec![(leaf, input)], leaves, length, op)?;
        array.write(0, result.slice(0, length).unwrap_or_default());
        Ok(())
    }

    /// Reduces arrays of `length` numbers across all `leaves`. `parts` holds the partial results of this
    /// rank's leaves in leaf order, already reduced with a [`TreeReducer`]. The parts of all ranks must cover
    /// every leaf exactly once.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns [`crate::Error::Timeout`], [`crate::Error::Lost`], or [`crate::Error::BadMessage`] if the
    /// lengths or leaves are inconsistent.
    pub fn all_reduce_tree<T: Number>(
        &mut self,
        parts: Vec<(Node, Buffer)>,
        leaves: usize,
        length: usize,
        op: Op,
    ) -> Result<Arc<Buffer>> {
        let parts: Vec<(Node, Arc<Buffer>)> =
            parts.into_iter().map(|(node, part)| (node, Arc::new(part))).collect();
        let is_small = length * size_of::<T>() <= SMALL_ARRAY_BYTES;
        if is_small && self.members().len() > MAX_ALL_TO_ALL_RANKS {
            return self.reduce_along_rank_tree::<T>(parts, leaves, length, op);
        }
        if is_small || self.members().len() == 1 {
            let all_parts = self.exchange_parts(&parts, leaves, 0)?;
            return combine::<T>(all_parts, leaves, length, op).map(Arc::new);
        }
        if self.locality() != Locality::Threads {
            let mut result = Buffer::zeroed(length * size_of::<T>());
            let parts: Vec<_> = parts.into_iter().map(|(node, part)| (node, Some(part))).collect();
            let array = SegmentedArray::in_place(result.slice_mut::<T>(0, length).unwrap_or_default());
            self.reduce_chunked(&parts, array, leaves, op, Encoding::for_locality(self.locality()))?;
            return Ok(Arc::new(result));
        }
        let (member_index, members) = (self.member_index(), self.members().to_vec());
        let size = members.len();
        let shard =
            move |member_index: usize| length * member_index / size..length * (member_index + 1) / size;
        let local_shard = self.exchange_parts(&parts, leaves, shard(member_index).start * size_of::<T>())?;
        let local_shard = Arc::new(combine::<T>(local_shard, leaves, shard(member_index).len(), op)?);
        for to in self.other_ranks() {
            self.send(to, Channel::COLLECTIVE, Message::shared(&Vec::<Node>::new(), local_shard.clone()))?;
        }
        let mut result = Buffer::zeroed(length * size_of::<T>());
        for (index, from) in members.into_iter().enumerate() {
            let message = match index == member_index {
                true => Message { from, head: Vec::new(), body: local_shard.clone() },
                false => self.recv(Channel::COLLECTIVE, Some(from), "all_reduce")?,
            };
            let range = shard(index);
            let target = result.slice_mut::<T>(range.start * size_of::<T>(), range.len());
            target.into_iter().for_each(|target| {
                if let Ok(values) = message.numbers::<T>(0, range.len()) {
                    target.copy_from_slice(values);
                }
            });
            message.numbers::<T>(0, range.len())?;
        }
        Ok(Arc::new(result))
    }

    /// Exchanges parts all-to-all and returns those of all ranks. `start` is the byte offset of the values
    /// that this rank needs.
    fn exchange_parts(
        &mut self,
        parts: &[(Node, Arc<Buffer>)],
        leaves: usize,
        start: usize,
    ) -> Result<Vec<Part>> {
        let (rank, count) = (self.rank(), parts.len() as u32);
        for to in self.other_ranks() {
            for (node, part) in parts {
                self.send(to, Channel::COLLECTIVE, Message::shared(&(*node, count), part.clone()))?;
            }
        }
        let local_part = |(node, part): &(Node, Arc<Buffer>)| {
            (*node, Message { from: rank, head: Vec::new(), body: part.clone() }, start)
        };
        let mut all_parts: Vec<Part> = parts.iter().map(local_part).collect();
        for from in self.other_ranks() {
            self.receive_parts(from, leaves, start, &mut all_parts)?;
        }
        sort_by_leaf(&mut all_parts);
        Ok(all_parts)
    }

    /// Receives all parts from rank `from`. Their values start at byte `start`. Rejects more than `max_parts` in
    /// `parts`, which bounds the memory even if each is expanded later.
    fn receive_parts(
        &mut self,
        from: usize,
        max_parts: usize,
        start: usize,
        parts: &mut Vec<Part>,
    ) -> Result<()> {
        let mut remaining = None;
        while remaining != Some(0) {
            let message = self.recv(Channel::COLLECTIVE, Some(from), "all_reduce")?;
            if parts.len() >= max_parts {
                return Err(message.bad(format!("expected at most {max_parts} parts of a sum")));
            }
            let (node, count): (Node, u32) = message.head()?;
            remaining = Some(remaining.unwrap_or(count).saturating_sub(1));
            parts.push((node, message, start));
        }
        Ok(())
    }

    /// Reduces small arrays along a binomial tree of the members.
    ///
    /// Let b be the lowest set bit of the member index r. Member r receives the parts of member r + d for
    /// each power of two d below b, combines sibling subtrees, and sends the remaining parts to member r − b.
    /// Member 0 is the root and receives from every power of two. The result is broadcast back along the same
    /// edges.
    fn reduce_along_rank_tree<T: Number>(
        &mut self,
        parts: Vec<(Node, Arc<Buffer>)>,
        leaves: usize,
        length: usize,
        op: Op,
    ) -> Result<Arc<Buffer>> {
        let (rank, member_index, members) = (self.rank(), self.member_index(), self.members().to_vec());
        let lowest_bit = if member_index == 0 {
            members.len().next_power_of_two()
        } else {
            1 << member_index.trailing_zeros()
        };
        let steps = (0..lowest_bit.ilog2()).map(|bit| 1usize << bit);
        let children: Vec<usize> =
            steps.filter_map(|step| members.get(member_index + step).copied()).collect();
        let local_part = |(node, body)| (node, Message { from: rank, head: Vec::new(), body }, 0);
        let mut all_parts: Vec<Part> = parts.into_iter().map(local_part).collect();
        for child in &children {
            self.receive_parts(*child, leaves, 0, &mut all_parts)?;
        }
        sort_by_leaf(&mut all_parts);
        let result = if member_index == 0 {
            Arc::new(combine::<T>(all_parts, leaves, length, op)?)
        } else {
            let parent = members[member_index - lowest_bit];
            let parts = fold_siblings::<T>(all_parts, leaves, length, op)?;
            let count = parts.len() as u32;
            for (node, sum) in parts {
                self.send(parent, Channel::COLLECTIVE, Message::new(&(node, count), sum))?;
            }
            let message = self.recv(Channel::COLLECTIVE, Some(parent), "all_reduce")?;
            message.numbers::<T>(0, length)?;
            message.body
        };
        for child in children.into_iter().rev() {
            self.send(child, Channel::COLLECTIVE, Message::shared(&(), result.clone()))?;
        }
        Ok(result)
    }
}

fn sort_by_leaf(parts: &mut [Part]) {
    parts.sort_by_key(|(node, _, _)| node.start);
}

/// The values of a partial result, either shared or owned.
enum Operand {
    /// A shared buffer and the byte offset of the values.
    Shared(Arc<Buffer>, usize),
    Owned(Buffer),
}

impl Operand {
    fn new(message: Message, start: usize, bytes: usize) -> Operand {
        match Arc::try_unwrap(message.body) {
            Ok(buffer) if start == 0 && buffer.len() == bytes => Operand::Owned(buffer),
            Ok(buffer) => Operand::Shared(Arc::new(buffer), start),
            Err(shared) => Operand::Shared(shared, start),
        }
    }

    fn numbers<T: Number>(&self, length: usize) -> &[T] {
        match self {
            Operand::Shared(buffer, start) => buffer.slice(*start, length),
            Operand::Owned(buffer) => buffer.slice(0, length),
        }
        .unwrap_or_default()
    }

    fn into_buffer<T: Number>(self, length: usize) -> Buffer {
        match self {
            Operand::Owned(buffer) => buffer,
            shared => Buffer::from(shared.numbers::<T>(length)),
        }
    }
}

/// Combines sibling subtrees among `parts`, which must be in leaf order.
fn fold_siblings<T: Number>(
    parts: Vec<Part>,
    leaves: usize,
    length: usize,
    op: Op,
) -> Result<Vec<(Node, Buffer)>> {
    let mut reducer = TreeReducer::new(leaves);
    for (node, message, start) in parts {
        message.numbers::<T>(start, length)?;
        reducer.push(node, Operand::new(message, start, length * size_of::<T>()), |left, right| {
            // Accumulate into whichever operand is owned, to avoid a copy.
            let sum = match (std::mem::replace(left, Operand::Owned(Buffer::new())), right) {
                (left @ Operand::Shared(..), Operand::Owned(mut right)) => {
                    let values = right.slice_mut(0, length).unwrap_or_default();
                    fold_reversed(op, values, left.numbers::<T>(length));
                    right
                }
                (left, right) => {
                    let mut left = left.into_buffer::<T>(length);
                    fold(op, left.slice_mut(0, length).unwrap_or_default(), right.numbers::<T>(length));
                    left
                }
            };
            *left = Operand::Owned(sum);
        });
    }
    Ok(reducer.into_parts().into_iter().map(|(node, part)| (node, part.into_buffer::<T>(length))).collect())
}

/// Combines parts that cover all leaves, in tree order.
fn combine<T: Number>(parts: Vec<Part>, leaves: usize, length: usize, op: Op) -> Result<Buffer> {
    let mut parts = fold_siblings::<T>(parts, leaves, length, op)?;
    match (parts.pop(), parts.is_empty()) {
        (Some((node, mut sum)), true) if node.start == 0 && node.end as usize == leaves => {
            if let (Op::Mean, Some(values)) = (op, sum.slice_mut::<T>(0, length)) {
                vectorize(
                    #[inline(always)]
                    || values.iter_mut().for_each(|value| *value = value.divided(leaves)),
                );
            }
            Ok(sum)
        }
        _ => Err(crate::Error::BadMessage {
            from: 0,
            what: format!(
                "the parts of this reduction do not cover each of the {leaves} leaves exactly once"
            ),
        }),
    }
}
