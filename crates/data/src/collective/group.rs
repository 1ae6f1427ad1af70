//! Collective operations among the ranks that load a dataset.

use crate::Block;
use bytemuck::{cast_slice, pod_collect_to_vec};
use dunlin_error::{Error, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The connection of a rank to the other ranks that load a dataset. Messages from one rank to another,
/// including to itself, arrive in order.
pub trait Transport {
    /// Returns the index of this rank.
    fn rank(&self) -> usize;
    /// Returns the number of ranks.
    fn size(&self) -> usize;
    /// Returns the blocks that `rank` hosts if there are `count` blocks. The ranges of consecutive ranks must
    /// be adjacent and cover all blocks.
    fn blocks_of(&self, rank: usize, count: usize) -> Range<usize>;
    /// Sends a message without blocking.
    ///
    /// # Errors
    /// Returns an error if a rank has failed.
    fn send(&self, to: usize, message: &[u8]) -> Result<()>;
    /// Waits for the next message from a rank and passes it to `read`.
    ///
    /// # Errors
    /// Returns an error if a rank has failed or timed out, and any error of `read`.
    fn receive(&self, from: usize, read: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()>;
    /// Tells the other ranks that this one is making progress, so that they do not time out.
    fn report_progress(&self);
}

/// The ranks that load a dataset together. All of them must call the same collective operations in the same
/// order.
#[derive(Clone, Copy)]
pub struct Group<'a>(&'a dyn Transport);

/// The transport of a group of one rank, which never sends anything.
struct SingleRankTransport;

impl Transport for SingleRankTransport {
    fn rank(&self) -> usize {
        0
    }

    fn size(&self) -> usize {
        1
    }

    fn blocks_of(&self, _: usize, count: usize) -> Range<usize> {
        0..count
    }

    fn send(&self, _: usize, _: &[u8]) -> Result<()> {
        Err(malformed_message())
    }

    fn receive(&self, _: usize, _: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        Err(malformed_message())
    }

    fn report_progress(&self) {}
}

/// Returns the error for a message that does not follow the loading protocol.
#[cold]
pub(crate) fn malformed_message() -> Error {
    Error::Damaged(
        "received a malformed message while loading the data; do all hosts run the same version?".into(),
    )
}

/// An error in the form in which it is sent to other ranks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum SharedError {
    Usage(String),
    Data(String),
    Io { what: String, cause: String },
    Other(String),
}

impl From<&Error> for SharedError {
    fn from(error: &Error) -> SharedError {
        match error {
            Error::Usage(text) => SharedError::Usage(text.clone()),
            Error::Data(text) => SharedError::Data(text.clone()),
            Error::Io { what, source } => SharedError::Io { what: what.clone(), cause: source.to_string() },
            other => SharedError::Other(other.to_string()),
        }
    }
}

impl From<SharedError> for Error {
    fn from(error: SharedError) -> Error {
        match error {
            SharedError::Usage(text) => Error::Usage(text),
            SharedError::Data(text) => Error::Data(text),
            SharedError::Io { what, cause } => Error::Io { what, source: std::io::Error::other(cause) },
            SharedError::Other(text) => Error::Damaged(text),
        }
    }
}

pub(super) fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    postcard::to_vec(value).map_err(|error| Error::Damaged(format!("cannot serialize a message: {error}")))
}

impl<'a> Group<'a> {
    /// Creates a group of the ranks that `transport` connects.
    pub fn new(transport: &'a dyn Transport) -> Group<'a> {
        Group(transport)
    }

    /// Returns a group that consists of the caller only.
    pub fn single() -> Group<'static> {
        Group(&SingleRankTransport)
    }

    /// Returns the index of this rank.
    pub fn rank(self) -> usize {
        self.0.rank()
    }

    /// Returns the number of ranks.
    pub fn size(self) -> usize {
        self.0.size()
    }

    pub(crate) fn transport(self) -> &'a dyn Transport {
        self.0
    }

    /// Returns the blocks that this rank hosts if there are `count` blocks.
    pub fn local_blocks(self, count: usize) -> Range<usize> {
        self.0.blocks_of(self.rank(), count)
    }

    /// Returns the rank that hosts each of `count` blocks.
    pub fn block_owners(self, count: usize) -> Vec<usize> {
        (0..self.size()).flat_map(|rank| self.0.blocks_of(rank, count).map(move |_| rank)).collect()
    }

    /// Tells the other ranks that this one is making progress, so that they do not time out.
    pub fn report_progress(self) {
        self.0.report_progress();
    }

    /// Returns a function that is cheap enough for inner loops, and reports progress once in 65,536 calls.
    pub(crate) fn progress_reporter(self) -> impl FnMut() {
        let mut calls = 0u16;
        move || {
            calls = calls.wrapping_add(1);
            if calls == 0 {
                self.report_progress();
            }
        }
    }

    pub(super) fn send(self, to: usize, value: &impl Serialize) -> Result<()> {
        self.0.send(to, &encode(value)?)
    }

    pub(super) fn receive<T: DeserializeOwned>(self, from: usize) -> Result<T> {
        let mut value = None;
        self.0.receive(from, &mut |bytes| {
            value = postcard::from_bytes(bytes).ok();
            Ok(())
        })?;
        value.ok_or_else(malformed_message)
    }

    /// Returns the `value` of rank `root` on all ranks. The other ranks may pass `None`.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn broadcast<T: Serialize + DeserializeOwned>(self, root: usize, value: Option<T>) -> Result<T> {
        if self.rank() != root {
            return postcard::from_bytes(&self.broadcast_bytes(root, Vec::new())?)
                .map_err(|_| malformed_message());
        }
        let value = value.ok_or_else(malformed_message)?;
        if self.size() > 1 {
            self.broadcast_bytes(root, encode(&value)?)?;
        }
        Ok(value)
    }

    /// Broadcasts the `block` of rank `root` and returns it on all ranks. The other ranks pass a stub of that
    /// block.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn broadcast_block(self, root: usize, block: &Block) -> Result<Block> {
        let mut bytes = Vec::new();
        for (lengths, values) in block.contents.records()?.filter(|_| self.rank() == root) {
            bytes.extend_from_slice(cast_slice(&lengths));
            bytes.extend_from_slice(cast_slice(values));
        }
        let records = pod_collect_to_vec(&self.broadcast_bytes(root, bytes)?);
        let contents = block.contents.with_records([records]).ok_or_else(malformed_message)?;
        Ok(Block { contents, ..*block })
    }

    /// Broadcasts along a binomial tree.
    fn broadcast_bytes(self, root: usize, mut bytes: Vec<u8>) -> Result<Vec<u8>> {
        let size = self.size();
        if root >= size {
            return Err(malformed_message());
        }
        let position = (self.rank() + size - root) % size;
        for distance in powers_of_two_below(size) {
            if position < distance && position + distance < size {
                self.0.send((position + distance + root) % size, &bytes)?;
            } else if (distance..2 * distance).contains(&position) {
                self.0.receive((position - distance + root) % size, &mut |received| {
                    bytes = received.to_vec();
                    Ok(())
                })?;
            }
        }
        Ok(bytes)
    }

    /// Runs `compute` on rank `root` and returns its result, or its error, on all ranks.
    pub(crate) fn compute_on<T: Serialize + DeserializeOwned>(
        self,
        root: usize,
        compute: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        if self.size() == 1 {
            return compute();
        }
        let result = (self.rank() == root).then(|| compute().map_err(|error| SharedError::from(&error)));
        Ok(self.broadcast(root, result)??)
    }

    /// Combines the values of all ranks in rank order, along a binary tree. Returns the result on rank 0.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn reduce<T: Serialize + DeserializeOwned>(
        self,
        mut value: T,
        merge: impl Fn(&mut T, T),
    ) -> Result<Option<T>> {
        let rank = self.rank();
        for distance in powers_of_two_below(self.size()) {
            if rank & distance > 0 {
                return self.send(rank - distance, &value).map(|()| None);
            }
            if rank + distance < self.size() {
                merge(&mut value, self.receive(rank + distance)?);
            }
        }
        Ok(Some(value))
    }

    /// Combines the values of all ranks in rank order, and returns the result on all ranks.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn all_reduce<T: Serialize + DeserializeOwned>(
        self,
        value: T,
        merge: impl Fn(&mut T, T),
    ) -> Result<T> {
        self.broadcast(0, self.reduce(value, merge)?)
    }

    /// Returns the `items` of all ranks, concatenated in rank order.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn concat<T: Serialize + DeserializeOwned>(self, items: Vec<T>) -> Result<Vec<T>> {
        self.all_reduce(items, |all, other| all.extend(other))
    }

    /// Returns on each rank the message that rank 0 computes for it.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn scatter<T: Serialize + DeserializeOwned>(
        self,
        mut message_for: impl FnMut(usize) -> T,
    ) -> Result<T> {
        if self.rank() > 0 {
            return self.receive(0);
        }
        (1..self.size()).try_for_each(|to| self.send(to, &message_for(to)))?;
        Ok(message_for(0))
    }

    /// Sends `messages[rank]` to each rank, and returns the message from each rank.
    ///
    /// # Errors
    /// Returns an error if a rank fails.
    pub fn all_to_all<T: Serialize + DeserializeOwned>(self, messages: Vec<T>) -> Result<Vec<T>> {
        let mut local_message = None;
        for (to, message) in messages.into_iter().enumerate() {
            if to == self.rank() { local_message = Some(message) } else { self.send(to, &message)? }
        }
        let receive =
            |from| local_message.take_if(|_| from == self.rank()).map_or_else(|| self.receive(from), Ok);
        (0..self.size()).map(receive).collect()
    }

    /// Returns the local `result` if no rank has an error. Otherwise all ranks return the error of the lowest
    /// rank that has one.
    ///
    /// # Errors
    /// Returns that error, or an error if a rank fails.
    pub fn share_error<T>(self, result: Result<T>) -> Result<T> {
        if self.size() == 1 {
            return result;
        }
        let errors = self.concat(result.as_ref().err().map(SharedError::from).into_iter().collect())?;
        errors.into_iter().next().map_or(result, |first| Err(first.into()))
    }
}

/// Returns the powers of two below `limit`.
fn powers_of_two_below(limit: usize) -> impl Iterator<Item = usize> {
    (0..limit.next_power_of_two().ilog2()).map(|level| 1 << level)
}
