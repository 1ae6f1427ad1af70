//! Sparse transfer on the ring: splitting row blocks into pieces for their next users, and reassembling them.
//!
//! A row block enters a worker at its last lane and leaves at its first. In between it is one buffer, in
//! which the features that this worker does not touch are zero. Pieces stay in their compact form until the
//! visit or a synchronization point needs the block, so waiting data uses no extra memory.

use super::{Piece, Rotation};
use crate::Result;
use crate::codec::{Entry, unpack_counts};
use crate::strategy::index_set::IndexSet;
use crate::strategy::sparse_transfer::FeatureUsage;
use crate::table::Storage;
use dunlin_comm::{Comm, Message};
use dunlin_os::memory::prefer_huge_pages;
use std::sync::Arc;

impl Rotation {
    /// Enables sparse transfer. All workers must pass the same value.
    pub fn with_sparse_transfer(self, feature_usage: Option<FeatureUsage>) -> Rotation {
        Rotation { feature_usage, ..self }
    }

    /// Returns this worker and the home worker of `row_block`.
    fn rank_and_home(&self, row_block: usize) -> (usize, usize) {
        (self.placement.owner(self.hosted.start), self.placement.owner(row_block / self.per_lane))
    }

    /// Splits and forwards the row block that visited `lane`, its last stop on this worker, at `clock`.
    pub(super) fn send_pieces(
        &mut self,
        comm: &mut Comm,
        (lane, clock): (usize, u64),
        slot: usize,
        values: &Storage,
    ) -> Result<()> {
        let row_block = self.row_block(lane, clock);
        let (rank, home) = self.rank_and_home(row_block);
        let rows = self.row_blocks[row_block].clone();
        let pieces = self.feature_usage.as_ref().map(|usage| usage.receivers(rank, home));
        for (worker, set) in pieces.into_iter().flatten() {
            let Some(usage) = &self.feature_usage else { break };
            let body = Arc::new(usage.extract(slot, &rows, &set, values.bytes()));
            let entry_lane = self.placement.lanes_of(worker).end - 1;
            let hops = (lane + self.lanes - entry_lane - 1) % self.lanes + 1;
            let next_clock = clock + (hops * self.per_lane) as u64;
            match worker == rank {
                true => self.pieces.entry(next_clock).or_default().push(Piece { from: rank, slot, body }),
                false => self.send(comm, entry_lane, next_clock, slot, body)?,
            }
        }
        Ok(())
    }

    /// Returns the senders and features of the row block that reaches this worker's last lane at `clock`.
    pub(super) fn senders(&self, clock: u64) -> Vec<(usize, IndexSet)> {
        let (rank, home) = self.rank_and_home(self.row_block(self.hosted.end - 1, clock));
        self.feature_usage.as_ref().map(|usage| usage.senders(rank, home)).unwrap_or_default()
    }

    fn has_piece(&self, clock: u64, from: usize, slot: usize) -> bool {
        let pieces = self.pieces.get(&clock).into_iter().flatten();
        { pieces }.any(|piece| (piece.from, piece.slot) == (from, slot))
    }

    /// Returns the first worker whose piece for this visit is missing, under sparse transfer.
    pub(super) fn missing_sender(&self, lane: usize, clock: u64) -> Option<usize> {
        let is_entry_lane = self.feature_usage.is_some() && lane + 1 == self.hosted.end;
        let is_complete =
            |slot: usize| self.resident.get(&(lane, clock)).is_some_and(|resident| resident[slot].is_some());
        let mut slots = (0..self.rotating.len()).filter(|slot| is_entry_lane && !is_complete(*slot));
        let slot = slots.next()?;
        let senders = self.senders(clock);
        senders.into_iter().map(|(worker, _)| worker).find(|worker| !self.has_piece(clock, *worker, slot))
    }

    /// Handles a piece of a row block.
    pub(super) fn handle_piece(
        &mut self,
        mut message: Message,
        (lane, clock): (usize, u64),
        table: u16,
        entries: Vec<Entry>,
    ) -> Result<()> {
        let Some((slot, set)) = self.expected_piece(message.from, lane, clock, table) else {
            let description =
                format!("an unexpected piece of table {table} for lane {lane} at clock {clock}");
            return Err(message.bad(description).into());
        };
        let row_block = self.row_block(lane, clock);
        let rows = &self.row_blocks[row_block];
        let bytes = self.feature_usage.as_ref().map_or(0, |usage| usage.bytes(slot, rows, &set));
        let element = self.geometry[usize::from(table)].element;
        let description = format!("a piece of row block {row_block}");
        let body = unpack_counts(&mut message, entries, element, bytes, &description)?;
        self.pieces.entry(clock).or_default().push(Piece { from: message.from, slot, body });
        Ok(())
    }

    /// Assembles the complete row blocks for the next `visits` visits to this worker's last lane.
    pub(super) fn assemble_pieces(&mut self, visits: usize) {
        let next = self.clocks.last().copied().unwrap_or(0);
        for clock in next..next + visits as u64 {
            for slot in 0..self.rotating.len() {
                if self.pieces.contains_key(&clock) {
                    self.assemble(clock, slot);
                }
            }
        }
    }

    /// Returns the index of `table` in `rotating` and the expected features, if rank `from` may send a piece
    /// for this visit.
    fn expected_piece(&self, from: usize, lane: usize, clock: u64, table: u16) -> Option<(usize, IndexSet)> {
        let slot = self.slot_of(table)?;
        let completed_clocks = *self.clocks.last()?;
        // Any two lanes are less than a pass apart, and a piece is sent less than a pass before its visit.
        let is_in_window =
            clock >= completed_clocks && clock - completed_clocks < 2 * self.row_blocks.len() as u64;
        if lane + 1 != self.hosted.end || !is_in_window || self.has_piece(clock, from, slot) {
            return None;
        }
        let row_block = self.row_block(lane, clock);
        let is_absent =
            self.resident.iter().all(|((other, visit), tables)| match (*other, *visit) == (lane, clock) {
                true => tables[slot].is_none(),
                false => self.row_block(*other, *visit) != row_block,
            });
        let mut visits = self.pieces.keys();
        let is_next = visits.all(|visit| *visit == clock || self.row_block(lane, *visit) != row_block);
        let rank = self.placement.owner(lane);
        let piece = self.senders(clock).into_iter().find(|(worker, _)| *worker == from && from != rank);
        (is_absent && is_next).then_some((slot, piece?.1))
    }

    /// Assembles a row block if all of its pieces have arrived.
    fn assemble(&mut self, clock: u64, slot: usize) {
        let lane = self.hosted.end - 1;
        let (senders, row_block) = (self.senders(clock), self.row_block(lane, clock));
        let Some(usage) = &self.feature_usage else { return };
        if !senders.iter().all(|(worker, _)| self.has_piece(clock, *worker, slot)) {
            return;
        }
        let Some(pieces) = self.pieces.get_mut(&clock) else { return };
        let rows = &self.row_blocks[row_block];
        let table = &self.geometry[self.rotating[slot]];
        let mut values = Storage::zeroed(table.element, rows.len() * table.stride);
        prefer_huge_pages(values.bytes_mut());
        for piece in pieces.extract_if(.., |piece| piece.slot == slot) {
            let set = senders.iter().find(|(worker, _)| *worker == piece.from).map(|(_, set)| set);
            set.into_iter().for_each(|set| usage.scatter(slot, rows, set, &piece.body, values.bytes_mut()));
        }
        if pieces.is_empty() {
            self.pieces.remove(&clock);
        }
        self.store_row_block(lane, clock, slot, values);
    }
}
