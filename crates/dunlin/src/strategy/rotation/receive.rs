//! Validation and handling of incoming messages.
//!
//! The ring bounds what can be in flight. With m row blocks per lane, a lane can start clock c only after the
//! next lane has completed clock c − m, and so on around the ring. No lane is therefore a full pass ahead of
//! another, and every row block is in one place. The updates that end a pass arrive before those of the next
//! pass can be sent, and the same holds for the copies of a synchronization point.
//!
//! Any other message is rejected with an error that names its sender. This bounds the received data to one
//! copy of the tables plus one update per lane.

use super::{Packet, Rotation};
use crate::Result;
use crate::codec::{Entry, unpack_counts};
use crate::table::{Params, Storage};
use dunlin_comm::{Buffer, Message};
use std::sync::Arc;

impl Rotation {
    /// Handles one message, and merges a pass if this completes its updates.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::BadMessage`] if the message is impossible in this run.
    pub(super) fn handle_message(&mut self, mut message: Message, params: &mut Params) -> Result<()> {
        match message.head()? {
            Packet::Visit { lane, clock, table, entries } => {
                self.handle_visit(message, lane as usize, clock, (table, entries))?;
            }
            Packet::Merge { pass, lanes, entries } => {
                self.merged.handle_updates(&mut message, (pass, lanes), entries, &self.geometry)?;
            }
            Packet::Copy { clock, table, row_block, entries } => {
                self.handle_copy(message, clock, row_block as usize, (table, entries))?;
            }
            Packet::ClockCompleted { lane, clock } => {
                self.handle_clock_completed(&message, lane as usize, clock)?
            }
        }
        self.merged.merge(params, &self.geometry, &mut self.report);
        Ok(())
    }

    fn handle_visit(
        &mut self,
        mut message: Message,
        lane: usize,
        clock: u64,
        (table, entries): (u16, Vec<Entry>),
    ) -> Result<()> {
        if self.feature_usage.is_some() {
            return self.handle_piece(message, (lane, clock), table, entries);
        }
        let Some(slot) = self.expected_visit(message.from, lane, clock, table) else {
            let description = format!("unexpected rows of table {table} for lane {lane} at clock {clock}");
            return Err(message.bad(description).into());
        };
        let body = self.decode_row_block(&mut message, entries, slot, self.row_block(lane, clock))?;
        let element = self.geometry[usize::from(table)].element;
        self.store_row_block(lane, clock, slot, Storage::from_buffer(element, Arc::unwrap_or_clone(body)));
        Ok(())
    }

    /// Returns the index of `table` in `rotating`, if rank `from` may send its rows for this visit.
    fn expected_visit(&self, from: usize, lane: usize, clock: u64, table: u16) -> Option<usize> {
        let completed_clocks = *self.clocks.get(lane.checked_sub(self.hosted.start)?)?;
        let clocks_ahead = clock.checked_sub(completed_clocks)?;
        let slot = self.slot_of(table)?;
        let row_block = self.row_block(lane, clock);
        let is_absent = self.resident.iter().all(|(visit, tables)| match *visit == (lane, clock) {
            true => tables[slot].is_none(),
            false => self.row_block(visit.0, visit.1) != row_block,
        });
        let is_sender = from == self.placement.owner((lane + 1) % self.lanes);
        (is_sender && is_absent && clocks_ahead < self.max_lead()).then_some(slot)
    }

    fn handle_copy(
        &mut self,
        mut message: Message,
        clock: u64,
        row_block: usize,
        (table, entries): (u16, Vec<Entry>),
    ) -> Result<()> {
        let Some(slot) = self.expected_copy(message.from, clock, table, row_block) else {
            let description =
                format!("an unexpected copy of row block {row_block} of table {table} at clock {clock}");
            return Err(message.bad(description).into());
        };
        let body = self.decode_row_block(&mut message, entries, slot, row_block)?;
        self.copies.insert(clock, (row_block, slot), body);
        Ok(())
    }

    /// Returns the index of `table` in `rotating`, if `clock` can be the next synchronization point and rank
    /// `from` holds this row block there.
    fn expected_copy(&self, from: usize, clock: u64, table: u16, row_block: usize) -> Option<usize> {
        let count = self.row_blocks.len();
        let (first, last) = (self.clocks.iter().min()?, self.clocks.iter().max()?);
        let is_in_window =
            clock >= *last && clock - first < count as u64 && clock.is_multiple_of(count as u64);
        let slot = self.slot_of(table).filter(|_| is_in_window && row_block < count)?;
        let is_new = !self.copies.contains(clock, row_block, slot);
        // At the end of a pass, each lane holds the `per_lane` row blocks that it started with.
        let lane = row_block / self.per_lane;
        let is_owner = self.placement.owner(lane) == from && !self.hosted.contains(&lane);
        (is_new && is_owner).then_some(slot)
    }

    /// Returns the index of `table` in `rotating`.
    pub(super) fn slot_of(&self, table: u16) -> Option<usize> {
        self.rotating.iter().position(|rotating| *rotating == usize::from(table))
    }

    /// Decodes a row block of rotating table `slot`, and checks that `message` contains exactly that block.
    fn decode_row_block(
        &self,
        message: &mut Message,
        entries: Vec<Entry>,
        slot: usize,
        row_block: usize,
    ) -> Result<Arc<Buffer>> {
        let table = &self.geometry[self.rotating[slot]];
        let bytes = self.row_blocks[row_block].len() * table.stride * table.element.bytes();
        unpack_counts(message, entries, table.element, bytes, &format!("row block {row_block}"))
    }
}
