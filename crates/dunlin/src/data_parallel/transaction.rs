//! Sequences of collectives that take effect on all surviving ranks or on none.
//!
//! A transaction is any number of `try_*` calls followed by [`DataParallel::commit`], which is a barrier. A
//! rank can pass the barrier only when every rank has all results. After a failure the survivors therefore
//! keep their results if any of them has passed it, and otherwise all repeat the transaction.

use super::{DataParallel, SyncPoint, catch_change};
use crate::{Error, Result};
use dunlin_comm::collective::{Number, Op, SegmentedArray};
use dunlin_comm::{Buffer, Message};

/// A rank's progress through the sequence of transactions.
#[derive(Default)]
pub(super) struct Transactions {
    pub(super) committed: u64,
    /// The highest `committed` count of any rank at the last rendezvous.
    pub(super) committed_anywhere: u64,
    /// The membership change that interrupted the current transaction.
    interruption: Option<dunlin_comm::Error>,
}

impl DataParallel {
    /// Returns the `bytes` of every rank in rank order, or `None` if a membership change has interrupted the
    /// transaction. Lengths may differ.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns an error if this rank has been evicted or a wait times out.
    pub fn try_all_gather(&mut self, bytes: &[u8]) -> Result<Option<Vec<Vec<u8>>>> {
        self.attempt(|group| {
            let messages = group.comm()?.all_gather(Message::new(&(), Buffer::from(bytes)))?;
            Ok(messages.iter().map(|message| message.body.bytes().to_vec()).collect())
        })
    }

    /// Reduces `array` over all ranks. Returns false, and leaves its output unspecified, if the transaction was
    /// interrupted.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::try_all_gather`].
    pub fn try_reduce<T: Number>(&mut self, array: SegmentedArray<T>, op: Op) -> Result<bool> {
        Ok(self.attempt(|group| Ok(group.comm()?.all_reduce_segments(array, op)?))?.is_some())
    }

    /// Sums like [`DataParallel::try_reduce`], but in the transfer format. `residuals` carries the quantization
    /// error from one call to the next.
    ///
    /// # Errors
    /// Returns the errors of [`DataParallel::try_all_gather`], or [`Error::Usage`] if the two lengths differ.
    pub fn try_sum_quantized(&mut self, values: &mut [f32], residuals: &mut [f32]) -> Result<bool> {
        if values.len() != residuals.len() {
            return Err(Error::Usage(format!(
                "expected {} residuals, got {}",
                values.len(),
                residuals.len()
            )));
        }
        let outcome = self.attempt(|group| {
            group.with_replica(&mut [], |_, lanes, _| lanes.sum_quantized(&mut [values], &mut [residuals]))
        });
        Ok(outcome?.is_some())
    }

    /// Ends the transaction and recovers from any membership change. Returns the same value on all surviving
    /// ranks: true if the results stand, false if the transaction must be repeated.
    ///
    /// # Blocking
    /// Waits for all ranks.
    ///
    /// # Errors
    /// Returns an error if this rank is evicted, the leader fails without an election, too few ranks survive or a
    /// wait times out.
    pub fn commit(&mut self) -> Result<bool> {
        self.attempt(|group| Ok(group.comm()?.barrier()?))?;
        if let Some(change) = self.transactions.interruption.take() {
            self.regroup(change, SyncPoint::Parameters, &mut [])?;
            if self.transactions.committed_anywhere <= self.transactions.committed {
                return Ok(false);
            }
        }
        self.transactions.committed += 1;
        Ok(true)
    }

    /// Runs `collective` unless the transaction is already interrupted.
    fn attempt<T>(&mut self, collective: impl FnOnce(&mut DataParallel) -> Result<T>) -> Result<Option<T>> {
        if self.transactions.interruption.is_some() {
            return Ok(None);
        }
        let outcome = catch_change(collective(self))?;
        Ok(outcome.map_err(|change| self.transactions.interruption = Some(change)).ok())
    }
}
