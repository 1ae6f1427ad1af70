//! Streams the results of all ranks to rank 0, in rank order and in bounded memory.

use super::group::{Group, encode, malformed_message};
use crate::Scratch;
use crate::chunk_queue::ChunkQueue;
use dunlin_error::Result;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The number of chunks that a rank may send before rank 0 has acknowledged the first.
const WINDOW: usize = 4;

impl Group<'_> {
    /// Runs `produce` on all ranks at the same time, and passes the values that it emits to `consume` on rank 0, in rank
    /// order. Until it is their turn, the other ranks keep their values in `scratch`, or else in memory.
    ///
    /// # Errors
    /// Returns the errors of `produce` and `consume` on the rank where they occur, or an error if a rank fails.
    pub fn stream_to_rank_0<T: Serialize + DeserializeOwned>(
        self,
        scratch: Option<&Scratch>,
        produce: impl FnOnce(&mut dyn FnMut(T) -> Result<()>) -> Result<()>,
        consume: &mut dyn FnMut(T) -> Result<()>,
    ) -> Result<()> {
        if self.rank() == 0 {
            let consume = &mut |value| {
                self.report_progress();
                consume(value)
            };
            produce(consume)?;
            return (1..self.size()).try_for_each(|from| self.receive_stream(from, consume));
        }
        let mut queue = ChunkQueue::new(scratch.map(|scratch| scratch.file("results")).transpose()?);
        produce(&mut |value| {
            self.report_progress();
            let bytes = encode(&value)?;
            queue.write(&(bytes.len() as u64).to_le_bytes());
            queue.write(&bytes);
            queue.end_record()
        })?;
        self.send(0, &queue.chunk_count())?;
        for _ in 0..queue.chunk_count() {
            self.receive::<()>(0)?;
            self.transport().send(0, &queue.next_chunk()?)?;
        }
        Ok(())
    }

    /// Requests the chunks of the rank `from`, and passes their values to `consume`.
    fn receive_stream<T: DeserializeOwned>(
        self,
        from: usize,
        consume: &mut dyn FnMut(T) -> Result<()>,
    ) -> Result<()> {
        let count: usize = self.receive(from)?;
        (0..count.min(WINDOW)).try_for_each(|_| self.send(from, &()))?;
        for index in 0..count {
            let mut values = Vec::new();
            self.transport().receive(from, &mut |mut bytes| {
                while !bytes.is_empty() {
                    values.push(take_value(&mut bytes).ok_or_else(malformed_message)?);
                }
                Ok(())
            })?;
            if count - index > WINDOW {
                self.send(from, &())?;
            }
            values.into_iter().try_for_each(&mut *consume)?;
        }
        Ok(())
    }
}

/// Removes a value and its length from the start of `bytes`.
fn take_value<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (value, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    *bytes = rest;
    postcard::from_bytes(value).ok()
}
