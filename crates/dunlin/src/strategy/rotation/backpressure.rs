//! Backpressure, which bounds how far a lane may run ahead of the lane that receives its row blocks.
//!
//! The ring alone only keeps lanes within one ring pass of each other. All row blocks could queue up at a
//! slow lane, whose worker would then need memory for the whole model. That is harmless between threads,
//! which share memory. On other backends, a lane starts clock c only after its receiver has completed clock c
//! − 2. With m row blocks per lane, at most m + 2 are then at or in transit to any lane, so a worker's share
//! of the model shrinks with the number of workers. The least advanced lane never waits for this rule, which
//! rules out deadlock.

use super::{Packet, Rotation};
use crate::Result;
use crate::rotation_limits::MAX_CLOCKS_AHEAD;
use crate::util::channel::ROTATION;
use dunlin_comm::{Buffer, Comm, Message};

impl Rotation {
    /// Enables backpressure if `is_enabled` is true, which is appropriate unless ranks share memory. All
    /// workers must pass the same value while all lanes are at the same clock.
    pub fn with_backpressure(self, is_enabled: bool) -> Rotation {
        let receiver_clock = self.clocks.first().copied().filter(|_| is_enabled);
        Rotation { receiver_clock, ..self }
    }

    /// Returns the lane that receives row blocks from `lane`.
    pub(super) fn receiver(&self, lane: usize) -> usize {
        (lane + self.lanes - 1) % self.lanes
    }

    /// Returns whether `lane` may start `clock` without overfilling its receiver's queue.
    pub(super) fn has_room(&self, lane: usize, clock: u64) -> bool {
        let Some(receiver_clock) = self.receiver_clock else { return true };
        let receiver = self.receiver(lane);
        let local_clock = receiver.checked_sub(self.hosted.start).and_then(|index| self.clocks.get(index));
        clock < local_clock.copied().unwrap_or(receiver_clock) + self.per_lane.min(MAX_CLOCKS_AHEAD) as u64
    }

    /// Returns the maximum number of clocks by which a row block may arrive before its visit.
    pub(super) fn max_lead(&self) -> u64 {
        let row_blocks = self.row_blocks.len();
        self.receiver_clock.map_or(row_blocks, |_| row_blocks.min(2 * self.per_lane)) as u64
    }

    /// Reports to the worker that sends to `lane` that the lane has completed `clock` clocks.
    pub(super) fn report_clock(&self, comm: &mut Comm, lane: usize, clock: u64) -> Result<()> {
        let sender = (lane + 1) % self.lanes;
        if self.receiver_clock.is_none() || self.hosted.contains(&sender) {
            return Ok(());
        }
        let header = Packet::ClockCompleted { lane: lane as u32, clock };
        Ok(comm.send(self.placement.owner(sender), ROTATION, Message::new(&header, Buffer::new()))?)
    }

    /// Describes the wait for the receiver's report of `clock`, or returns `None` if no report is
    /// outstanding.
    pub(super) fn pending_report(&self, clock: u64) -> Option<String> {
        let lane = self.receiver(self.hosted.start);
        let is_behind = self.receiver_clock.is_some_and(|receiver_clock| receiver_clock < clock)
            && !self.hosted.contains(&lane);
        is_behind.then(|| self.describe_backpressure(self.hosted.start, clock))
    }

    /// Describes the wait for the receiver of `lane`.
    pub(super) fn describe_backpressure(&self, lane: usize, clock: u64) -> String {
        let receiver = self.receiver(lane);
        let worker = self.placement.owner(receiver);
        format!(
            "lane {receiver} on rank {worker} to consume the row blocks of lane {lane} before clock \
             {clock}"
        )
    }

    /// Handles the report that `lane` has completed `clock` clocks.
    pub(super) fn handle_clock_completed(
        &mut self,
        message: &Message,
        lane: usize,
        clock: u64,
    ) -> Result<()> {
        let (receiver, max_clock) = (self.receiver(self.hosted.start), self.clocks[0] + self.per_lane as u64);
        let is_owner = !self.hosted.contains(&receiver) && self.placement.owner(receiver) == message.from;
        match self.receiver_clock {
            Some(receiver_clock)
                if lane == receiver && is_owner && receiver_clock < clock && clock <= max_clock =>
            {
                self.receiver_clock = Some(clock);
                Ok(())
            }
            _ => Err(message
                .bad(format!("an impossible report that lane {lane} has completed clock {clock}"))
                .into()),
        }
    }
}
