//! Sparse transfer of tokens: only the features that the receiver touches are sent.
//!
//! A token's route is known only one hop ahead. Features that the sender has and the receiver does not need
//! therefore return to the token's *home*, the worker where it starts. The home then sends the receiver the
//! features that the sender lacked:
//!
//! ```text
//! A ── Visit: touched by A and B ──▶ B            A, B: workers other than the home
//! A ── Rest: touched by A, not B ──▶ home ── Fill: touched by B, not A ──▶ B
//! ```
//! A token leaves its home with everything that the receiver touches, and returns with everything that the
//! sender has. It is processed only once it is complete. A `Fill` follows its `Rest`, and a token moves on
//! only after its `Fill`, so the home learns of a token's hops in order.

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
    left: usize,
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
        self.usage.as_ref().map(|usage| usage.features_for(worker, home)).unwrap_or_default()
    }

    /// Returns the features of `token` that worker `from` sends to worker `to`.
    fn forwarded_features(&self, from: usize, to: usize, token: u32) -> IndexSet {
        self.touched_features(from, token).and(&self.touched_features(to, token))
    }

    fn extract(&self, (token, slot, set): Piece, values: &Storage) -> Buffer {
        let rows = &self.row_blocks[token as usize];
        self.usage.as_ref().map(|usage| usage.extract(slot, rows, set, values.bytes())).unwrap_or_default()
    }

    fn paste(&self, (token, slot, set): Piece, body: &Buffer, values: &mut Storage) {
        let rows = &self.row_blocks[token as usize];
        self.usage.iter().for_each(|usage| usage.paste(slot, rows, set, body, values.bytes_mut()));
    }

    fn piece_bytes(&self, (token, slot, set): Piece) -> usize {
        self.usage.as_ref().map_or(0, |usage| usage.bytes(slot, &self.row_blocks[token as usize], set))
    }

    /// Returns the number of bytes of `token` that worker `from` sends for rotating table `slot`.
    pub(super) fn visit_bytes(&self, from: usize, token: u32, slot: usize) -> usize {
        if self.usage.is_none() {
            let table = &self.geometry[self.rotating[slot]];
            return self.row_blocks[token as usize].len() * table.stride * table.element.bytes();
        }
        self.piece_bytes((token, slot, &self.forwarded_features(from, self.rank(), token)))
    }

    /// Expands the bytes received from worker `from` into a token's rows.
    pub(super) fn expand_rows(&self, from: usize, token: u32, slot: usize, body: Buffer) -> Storage {
        let table = &self.geometry[self.rotating[slot]];
        if self.usage.is_none() {
            return Storage::from_buffer(table.element, body);
        }
        let rows = self.row_blocks[token as usize].len();
        let mut values = Storage::zeroed(table.element, rows * table.stride);
        self.paste((token, slot, &self.forwarded_features(from, self.rank(), token)), &body, &mut values);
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
        let set = self.forwarded_features(rank, to, token);
        let body = self.extract((token, slot, &set), &values);
        if rank == home {
            let (worker, retained) = self.retained_at_home.entry(token).or_default();
            *worker = to;
            retained.push(values);
        } else if to != home {
            let rest = self.touched_features(rank, token).without(&set);
            let rest = self.extract((token, slot, &rest), &values);
            let Part { entries, body } = encode_rows(comm, values.element(), rest.into());
            self.report.update_bytes[1] += body.len() as u64;
            let head = Packet::Rest { token, lane: lane as u32, slot: slot as u16, entries };
            comm.send(home, ROTATION, Message::shared(&head, body))?;
        }
        Ok(body)
    }

    /// Accepts a token from worker `from`, and queues it once any features from its home have arrived.
    pub(super) fn arrive(&mut self, from: usize, token_id: u32, mut token: Token) {
        let (rank, home) = (self.rank(), self.home_worker(token_id));
        if self.usage.is_none() || from == home {
            return self.hold(token_id, token);
        }
        if rank != home {
            self.unfilled.insert(token_id, (from, token));
            return self.fill(token_id);
        }
        // The token carries the features that `from` touches. All others are already here.
        let set = self.touched_features(from, token_id);
        let (_, retained) = self.retained_at_home.remove(&token_id).unwrap_or_default();
        for (slot, mut values) in retained.into_iter().enumerate() {
            let piece = self.extract((token_id, slot, &set), &token.values[slot]);
            self.paste((token_id, slot, &set), &piece, &mut values);
            token.values[slot] = values;
        }
        self.hold(token_id, token);
    }

    /// Returns the features that the home of `token` sends here when the token arrives from worker `left`.
    fn fill_features(&self, left: usize, token: u32) -> IndexSet {
        self.touched_features(self.rank(), token).without(&self.touched_features(left, token))
    }

    /// Returns the size in bytes of the `Fill` for `token` when it arrives from worker `left`.
    pub(super) fn fill_bytes(&self, left: usize, token: u32, slot: usize) -> usize {
        self.piece_bytes((token, slot, &self.fill_features(left, token)))
    }

    /// Returns the size of the `Rest` that worker `from` sends home when `token` moves to `lane`.
    pub(super) fn rest_bytes(&self, from: usize, token: u32, lane: usize, slot: usize) -> usize {
        let receiver_features = self.touched_features(self.placement.owner(lane), token);
        self.piece_bytes((token, slot, &self.touched_features(from, token).without(&receiver_features)))
    }

    /// Assembles and queues a token if all of its pieces have arrived.
    fn fill(&mut self, token_id: u32) {
        let has_arrived = |slot: usize| self.fills.contains_key(&(token_id, slot));
        if !(0..self.rotating.len()).all(has_arrived) {
            return;
        }
        let Some((left, mut token)) = self.unfilled.remove(&token_id) else { return };
        let set = self.fill_features(left, token_id);
        for slot in 0..self.rotating.len() {
            let Some((_, body)) = self.fills.remove(&(token_id, slot)) else { continue };
            self.paste((token_id, slot, &set), &body, &mut token.values[slot]);
        }
        self.hold(token_id, token);
    }

    /// Returns whether `token` is known to be coming from a worker other than `from`.
    pub(super) fn is_from_elsewhere(&self, from: usize, token: u32) -> bool {
        let mut fills = self.fills.range((token, 0)..=(token, usize::MAX));
        let is_elsewhere = self.retained_at_home.get(&token).is_some_and(|(worker, _)| *worker != from);
        is_elsewhere || fills.any(|(_, (left, _))| *left != from)
    }

    /// Handles a `Fill` for a token that is arriving, or has arrived, from worker `left`.
    pub(super) fn handle_fill(
        &mut self,
        message: &mut Message,
        (token, left): (u32, usize),
        slot: usize,
        entries: Vec<Entry>,
    ) -> Result<()> {
        let is_known = (token as usize) < self.row_blocks.len() && slot < self.rotating.len();
        let is_home = || self.home_worker(token) == message.from && message.from != self.rank();
        let is_worker = left < self.placement.workers() && left != self.rank() && left != message.from;
        let is_new = !self.fills.contains_key(&(token, slot)) && !self.held.contains_key(&token);
        let has_same_sender = self.unfilled.get(&token).is_none_or(|(from, _)| *from == left);
        let is_valid =
            self.usage.is_some() && is_known && is_home() && is_worker && is_new && has_same_sender;
        if !is_valid || self.is_from_elsewhere(left, token) {
            let what = format!("an unexpected fill for row block {token} from rank {left}");
            return Err(message.bad(what).into());
        }
        let bytes = self.fill_bytes(left, token, slot);
        let element = self.geometry[self.rotating[slot]].element;
        let body =
            unpack_counts(message, entries, element, bytes, &format!("the fill of row block {token}"))?;
        self.fills.insert((token, slot), (left, body));
        self.fill(token);
        Ok(())
    }

    /// Handles a `Rest` for a token whose home is this worker and that moved to `lane`, and queues the
    /// matching `Fill`.
    pub(super) fn handle_rest(
        &mut self,
        message: &mut Message,
        (token, lane): (u32, usize),
        slot: usize,
        entries: Vec<Entry>,
    ) -> Result<()> {
        let from = message.from;
        let is_away = self.retained_at_home.get(&token).is_some_and(|(worker, _)| *worker == from);
        let to = self.placement.owner(lane.min(self.lanes - 1));
        let is_known = lane < self.lanes && slot < self.rotating.len() && to != from && to != self.rank();
        if !is_away || !is_known {
            let what = format!("an unexpected remainder of row block {token}, which moved to lane {lane}");
            return Err(message.bad(what).into());
        }
        let (sender_features, receiver_features) =
            (self.touched_features(from, token), self.touched_features(to, token));
        let rest = sender_features.without(&receiver_features);
        let bytes = self.rest_bytes(from, token, lane, slot);
        let element = self.geometry[self.rotating[slot]].element;
        let body =
            unpack_counts(message, entries, element, bytes, &format!("the remainder of row block {token}"))?;
        let Some((_, mut retained)) = self.retained_at_home.remove(&token) else { return Ok(()) };
        self.paste((token, slot, &rest), &body, &mut retained[slot]);
        let fill = self.extract((token, slot, &receiver_features.without(&sender_features)), &retained[slot]);
        let is_last = slot + 1 == self.rotating.len();
        self.retained_at_home.insert(token, (if is_last { to } else { from }, retained));
        self.pending_fills.push(PendingFill { to, token, left: from, slot, fill });
        Ok(())
    }

    /// Sends the pending `Fill` messages.
    pub(super) fn send_fills(&mut self, comm: &mut Comm) -> Result<()> {
        for PendingFill { to, token, left, slot, fill } in std::mem::take(&mut self.pending_fills) {
            let element = self.geometry[self.rotating[slot]].element;
            let Part { entries, body } = encode_rows(comm, element, fill.into());
            self.report.update_bytes[1] += body.len() as u64;
            let head = Packet::Fill { token, left: left as u32, slot: slot as u16, entries };
            comm.send(to, ROTATION, Message::shared(&head, body))?;
        }
        Ok(())
    }
}
