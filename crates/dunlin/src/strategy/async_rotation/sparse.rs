//! Sparse transfer of tokens: only the features that the receiver touches are sent.
//!
//! A token's route is known only one hop ahead. Features that the sender has and the receiver does not need
//! therefore return to the token's *home*, the worker where it starts. The home then sends the receiver the
//! features that the sender lacked:
//!
//! ```text
//! A ── Visit: touched by A and B ──▶ B            A, B: workers other than the home
//! A ── Remainder: touched by A, not B ──▶ home ── Fill: touched by B, not A ──▶ B
//! ```
//! A token leaves its home with everything that the receiver touches, and returns with everything that the
//! sender has. It is processed only once it is complete. A `Fill` follows its `Remainder`, and a token moves
//! on only after its `Fill`, so the home learns of a token's hops in order.

use super::{AsyncRotation, Packet, Token};
use crate::Result;
use crate::codec::{Entry, Part, unpack_counts};
use crate::strategy::index_set::IndexSet;
use crate::strategy::row_blocks::encode_rows;
use crate::table::Storage;
use crate::util::channel::ROTATION;
use dunlin_comm::{Buffer, Comm, Message};

/// A `Fill` that this worker, as the home of a token, must send to the token's new holder.
#[derive(Debug)]
pub(super) struct PendingFill {
    to: usize,
    token: u32,
    /// The worker that the token left.
    previous_worker: usize,
    slot: usize,
    fill: Buffer,
}

/// A piece of a token, as (token, rotating table, features).
type Piece<'a> = (u32, usize, &'a IndexSet);

impl AsyncRotation {
    fn rank(&self) -> usize {
        self.placement.owner(self.hosted.start)
    }

    /// Returns the home worker of `token`.
    fn home_worker(&self, token: u32) -> usize {
        self.placement.owner(self.home(token as usize))
    }

    /// Returns the features of `token` that `worker` touches; empty without sparse transfer.
    fn touched_features(&self, worker: usize, token: u32) -> IndexSet {
        let home = self.home_worker(token);
        self.feature_usage.as_ref().map(|usage| usage.features_for(worker, home)).unwrap_or_default()
    }

    /// Returns the features of `token` that worker `from` sends to worker `to`.
    fn forwarded_features(&self, from: usize, to: usize, token: u32) -> IndexSet {
        self.touched_features(from, token).intersection(&self.touched_features(to, token))
    }

    fn extract(&self, (token, slot, features): Piece, values: &Storage) -> Buffer {
        let rows = &self.row_blocks[token as usize];
        self.feature_usage
            .as_ref()
            .map(|usage| usage.extract(slot, rows, features, values.bytes()))
            .unwrap_or_default()
    }

    fn scatter(&self, (token, slot, features): Piece, body: &Buffer, values: &mut Storage) {
        let rows = &self.row_blocks[token as usize];
        self.feature_usage
            .iter()
            .for_each(|usage| usage.scatter(slot, rows, features, body, values.bytes_mut()));
    }

    fn piece_bytes(&self, (token, slot, features): Piece) -> usize {
        self.feature_usage
            .as_ref()
            .map_or(0, |usage| usage.bytes(slot, &self.row_blocks[token as usize], features))
    }

    /// Returns the number of bytes of `token` that worker `from` sends for rotating table `slot`.
    pub(super) fn visit_bytes(&self, from: usize, token: u32, slot: usize) -> usize {
        if self.feature_usage.is_none() {
            let table = &self.geometry[self.rotating[slot]];
            return self.row_blocks[token as usize].len() * table.stride * table.element.bytes();
        }
        self.piece_bytes((token, slot, &self.forwarded_features(from, self.rank(), token)))
    }

    /// Expands the bytes received from worker `from` into a token's rows.
    pub(super) fn expand_rows(&self, from: usize, token: u32, slot: usize, body: Buffer) -> Storage {
        let table = &self.geometry[self.rotating[slot]];
        if self.feature_usage.is_none() {
            return Storage::from_buffer(table.element, body);
        }
        let rows = self.row_blocks[token as usize].len();
        let mut values = Storage::zeroed(table.element, rows * table.stride);
        self.scatter((token, slot, &self.forwarded_features(from, self.rank(), token)), &body, &mut values);
        values
    }

    /// Extracts from `values` the features that move to `lane` with the token. The other features stay here
    /// or are sent home.
    pub(super) fn split_off(
        &mut self,
        comm: &mut Comm,
        (token, lane): (u32, usize),
        slot: usize,
        values: Storage,
    ) -> Result<Buffer> {
        let (rank, to, home) = (self.rank(), self.placement.owner(lane), self.home_worker(token));
        let features = self.forwarded_features(rank, to, token);
        let body = self.extract((token, slot, &features), &values);
        if rank == home {
            let (worker, retained) = self.rows_left_at_home.entry(token).or_default();
            *worker = to;
            retained.push(values);
        } else if to != home {
            let remainder = self.touched_features(rank, token).difference(&features);
            let remainder = self.extract((token, slot, &remainder), &values);
            let Part { entries, body } = encode_rows(comm, values.element(), remainder.into());
            self.report.update_bytes[1] += body.len() as u64;
            let header = Packet::Remainder { token, lane: lane as u32, slot: slot as u16, entries };
            comm.send(home, ROTATION, Message::shared(&header, body))?;
        }
        Ok(body)
    }

    /// Accepts a token from worker `from`, and queues it once any features from its home have arrived.
    pub(super) fn accept_token(&mut self, from: usize, token_id: u32, mut token: Token) {
        let (rank, home) = (self.rank(), self.home_worker(token_id));
        if self.feature_usage.is_none() || from == home {
            return self.enqueue(token_id, token);
        }
        if rank != home {
            self.awaiting_fill.insert(token_id, (from, token));
            return self.fill(token_id);
        }
        // The token carries the features that `from` touches. All others are already here.
        let features = self.touched_features(from, token_id);
        let (_, retained) = self.rows_left_at_home.remove(&token_id).unwrap_or_default();
        for (slot, mut values) in retained.into_iter().enumerate() {
            let piece = self.extract((token_id, slot, &features), &token.values[slot]);
            self.scatter((token_id, slot, &features), &piece, &mut values);
            token.values[slot] = values;
        }
        self.enqueue(token_id, token);
    }

    /// Returns the features that the home of `token` sends here when the token arrives from worker
    /// `previous_worker`.
    fn fill_features(&self, previous_worker: usize, token: u32) -> IndexSet {
        self.touched_features(self.rank(), token).difference(&self.touched_features(previous_worker, token))
    }

    /// Returns the size in bytes of the `Fill` for `token` when it arrives from worker `previous_worker`.
    pub(super) fn fill_bytes(&self, previous_worker: usize, token: u32, slot: usize) -> usize {
        self.piece_bytes((token, slot, &self.fill_features(previous_worker, token)))
    }

    /// Returns the size of the `Remainder` that worker `from` sends home when `token` moves to `lane`.
    pub(super) fn remainder_bytes(&self, from: usize, token: u32, lane: usize, slot: usize) -> usize {
        let receiver_features = self.touched_features(self.placement.owner(lane), token);
        self.piece_bytes((token, slot, &self.touched_features(from, token).difference(&receiver_features)))
    }

    /// Assembles and queues a token if all of its pieces have arrived.
    fn fill(&mut self, token_id: u32) {
        let has_arrived = |slot: usize| self.fills.contains_key(&(token_id, slot));
        if !(0..self.rotating.len()).all(has_arrived) {
            return;
        }
        let Some((previous_worker, mut token)) = self.awaiting_fill.remove(&token_id) else { return };
        let features = self.fill_features(previous_worker, token_id);
        for (slot, values) in token.values.iter_mut().enumerate() {
            let Some((_, body)) = self.fills.remove(&(token_id, slot)) else { continue };
            self.scatter((token_id, slot, &features), &body, values);
        }
        self.enqueue(token_id, token);
    }

    /// Returns whether `token` is known to be coming from a worker other than `from`.
    pub(super) fn has_other_sender(&self, from: usize, token: u32) -> bool {
        let mut fills = self.fills.range((token, 0)..=(token, usize::MAX));
        let is_on_other_worker =
            self.rows_left_at_home.get(&token).is_some_and(|(worker, _)| *worker != from);
        is_on_other_worker || fills.any(|(_, (previous_worker, _))| *previous_worker != from)
    }

    /// Handles a `Fill` for a token that is arriving, or has arrived, from worker `previous_worker`.
    pub(super) fn handle_fill(
        &mut self,
        message: &mut Message,
        (token, previous_worker): (u32, usize),
        slot: usize,
        entries: Vec<Entry>,
    ) -> Result<()> {
        let is_known = (token as usize) < self.row_blocks.len() && slot < self.rotating.len();
        let is_home = || self.home_worker(token) == message.from && message.from != self.rank();
        let is_worker = previous_worker < self.placement.workers()
            && previous_worker != self.rank()
            && previous_worker != message.from;
        let is_new = !self.fills.contains_key(&(token, slot)) && !self.resident.contains_key(&token);
        let has_same_sender = self.awaiting_fill.get(&token).is_none_or(|(from, _)| *from == previous_worker);
        let is_valid =
            self.feature_usage.is_some() && is_known && is_home() && is_worker && is_new && has_same_sender;
        if !is_valid || self.has_other_sender(previous_worker, token) {
            let description = format!("an unexpected fill for row block {token} from rank {previous_worker}");
            return Err(message.bad(description).into());
        }
        let bytes = self.fill_bytes(previous_worker, token, slot);
        let element = self.geometry[self.rotating[slot]].element;
        let body =
            unpack_counts(message, entries, element, bytes, &format!("the fill of row block {token}"))?;
        self.fills.insert((token, slot), (previous_worker, body));
        self.fill(token);
        Ok(())
    }

    /// Handles a `Remainder` for a token whose home is this worker and that moved to `lane`, and queues the
    /// matching `Fill`.
    pub(super) fn handle_remainder(
        &mut self,
        message: &mut Message,
        (token, lane): (u32, usize),
        slot: usize,
        entries: Vec<Entry>,
    ) -> Result<()> {
        let from = message.from;
        let is_at_sender = self.rows_left_at_home.get(&token).is_some_and(|(worker, _)| *worker == from);
        let to = self.placement.owner(lane.min(self.lanes - 1));
        let is_known = lane < self.lanes && slot < self.rotating.len() && to != from && to != self.rank();
        if !is_at_sender || !is_known {
            let description =
                format!("an unexpected remainder of row block {token}, which moved to lane {lane}");
            return Err(message.bad(description).into());
        }
        let (sender_features, receiver_features) =
            (self.touched_features(from, token), self.touched_features(to, token));
        let remainder = sender_features.difference(&receiver_features);
        let bytes = self.remainder_bytes(from, token, lane, slot);
        let element = self.geometry[self.rotating[slot]].element;
        let body =
            unpack_counts(message, entries, element, bytes, &format!("the remainder of row block {token}"))?;
        let Some((_, mut retained)) = self.rows_left_at_home.remove(&token) else { return Ok(()) };
        self.scatter((token, slot, &remainder), &body, &mut retained[slot]);
        let fill =
            self.extract((token, slot, &receiver_features.difference(&sender_features)), &retained[slot]);
        let is_last = slot + 1 == self.rotating.len();
        self.rows_left_at_home.insert(token, (if is_last { to } else { from }, retained));
        self.pending_fills.push(PendingFill { to, token, previous_worker: from, slot, fill });
        Ok(())
    }

    /// Sends the pending `Fill` messages.
    pub(super) fn send_fills(&mut self, comm: &mut Comm) -> Result<()> {
        for PendingFill { to, token, previous_worker, slot, fill } in std::mem::take(&mut self.pending_fills)
        {
            let element = self.geometry[self.rotating[slot]].element;
            let Part { entries, body } = encode_rows(comm, element, fill.into());
            self.report.update_bytes[1] += body.len() as u64;
            let header =
                Packet::Fill { token, previous_worker: previous_worker as u32, slot: slot as u16, entries };
            comm.send(to, ROTATION, Message::shared(&header, body))?;
        }
        Ok(())
    }
}
