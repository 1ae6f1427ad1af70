//! Synchronization points of `rotation:async`.
//!
//! Normally every worker sends the others a copy of the tokens that it holds.
//!
//! With partitioned tables or sparse transfer, every token first returns to its *home*, the lane where it
//! would start after a resume. A worker that holds all tokens of its lanes notifies the others, and finishes
//! once they have all notified it. Until then it may still receive a token that was forwarded before its
//! sender knew about the synchronization point. Each lane then has exactly its own rows, ready to be
//! checkpointed or migrated. A finished worker continues training, so a token that arrives with a visit
//! already recorded belongs to the next pass, and waits.

use super::{AsyncRotation, Packet, Token};
use crate::Result;
use crate::codec::Part;
use crate::placement::share;
use crate::strategy::row_blocks::encode_rows;
use crate::table::Params;
use crate::util::channel::ROTATION;
use dunlin_comm::{Buffer, Comm, Message};
use std::collections::BTreeSet;

impl AsyncRotation {
    /// Brings all tables that are not partitioned up to date on every worker.
    pub(super) fn synchronize(&mut self, comm: &mut Comm, params: &mut Params, clock: u64) -> Result<()> {
        if self.is_synced {
            return Ok(()); // Nothing has changed since the last synchronization.
        }
        let pass = self.pass_of(clock);
        if self.returns_tokens_home() {
            self.return_tokens_home(comm, params, pass)?;
        }
        if !self.partitioned {
            let mut local = BTreeSet::new();
            loop {
                self.broadcast_copies(comm, pass, &mut local)?;
                let expected = (self.row_blocks.len() - local.len()) * self.rotating.len();
                let received = self.copies.count(pass, |row_block| local.contains(&(row_block as u32)));
                if self.merged.has_merged_before(pass) && received >= expected {
                    break;
                }
                self.wait(comm, params, "copies of row blocks at a synchronization point")?;
            }
            self.assemble(params, &local)?;
        }
        (self.synced_pass, self.is_synced) = (pass, true);
        Ok(())
    }

    /// Sends the other workers a copy of every resident token that is at the start of `pass` and not yet in
    /// `copied`.
    fn broadcast_copies(&self, comm: &mut Comm, pass: u64, copied: &mut BTreeSet<u32>) -> Result<()> {
        let others: Vec<usize> = self.other_workers(comm.rank()).collect();
        let resident =
            self.resident.iter().filter(|(_, token)| token.pass == pass && token.visited.count() == 0);
        for (token_id, _) in resident {
            if copied.insert(*token_id) {
                self.send_copies(comm, &others, *token_id, pass)?;
            }
        }
        Ok(())
    }

    /// Sends `workers` a copy of a resident token at the start of `pass`.
    fn send_copies(&self, comm: &mut Comm, workers: &[usize], token_id: u32, pass: u64) -> Result<()> {
        let values = self.resident.get(&token_id).into_iter().flat_map(|token| &token.values);
        for (slot, values) in values.enumerate().filter(|_| !workers.is_empty()) {
            let Part { entries, body } =
                encode_rows(comm, values.element(), Buffer::from(values.bytes()).into());
            let header = Packet::Copy { pass, token: token_id, slot: slot as u16, entries };
            for worker in workers {
                comm.send(*worker, ROTATION, Message::shared(&header, body.clone()))?;
            }
        }
        Ok(())
    }

    /// Gathers the partitioned tables on rank 0, at the synchronization point before `pass`.
    pub(super) fn gather_on_rank0(&mut self, comm: &mut Comm, params: &mut Params, pass: u64) -> Result<()> {
        let local: BTreeSet<u32> = self.resident.keys().copied().collect();
        if comm.rank() > 0 {
            return local.iter().try_for_each(|token_id| self.send_copies(comm, &[0], *token_id, pass));
        }
        while self.copies.count(pass, |_| false) < (self.row_blocks.len() - local.len()) * self.rotating.len()
        {
            self.wait(comm, params, "copies of row blocks for saving the model")?;
        }
        self.assemble(params, &local)
    }

    /// Assembles the rotating tables from the tokens `local` and the copies of all others.
    fn assemble(&mut self, params: &mut Params, local: &BTreeSet<u32>) -> Result<()> {
        let mut copies = std::mem::take(&mut self.copies);
        let resident =
            local.iter().filter_map(|token_id| Some((*token_id as usize, self.resident.get(token_id)?)));
        let resident = resident.flat_map(|(token_id, token)| {
            let tables = token.values.iter().enumerate();
            tables.map(move |(slot, values)| (token_id, slot, values.bytes()))
        });
        copies.assemble(params, &self.rotating, &self.row_blocks, resident)
    }

    /// Returns the bytes of rows held outside the model's tables.
    pub(super) fn resident_bytes(&self) -> usize {
        let tokens = self.resident.values().chain(self.awaiting_fill.values().map(|(_, token)| token));
        let tokens = tokens.map(|token| &token.values);
        let rows = tokens.chain(self.rows_left_at_home.values().map(|(_, values)| values)).flatten();
        rows.map(|values| values.bytes().len()).sum()
    }

    /// Returns whether tokens return home at synchronization points.
    pub(super) fn returns_tokens_home(&self) -> bool {
        self.partitioned || self.feature_usage.is_some()
    }

    /// Returns the home lane of `token`.
    pub(super) fn home(&self, token: usize) -> usize {
        let tokens = self.row_blocks.len();
        (0..self.lanes).find(|lane| share(tokens, self.lanes, *lane).contains(&token)).unwrap_or(0)
    }

    /// Waits until all tokens are home at the start of `pass` and all earlier passes are merged.
    pub(super) fn return_tokens_home(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        pass: u64,
    ) -> Result<()> {
        let workers = self.outbox.len();
        let mut has_notified = false;
        loop {
            self.send_home(comm)?;
            if !has_notified && self.is_home(pass) {
                for worker in self.other_workers(comm.rank()) {
                    comm.send(
                        worker,
                        ROTATION,
                        Message::new(&Packet::AllTokensHome { pass }, Buffer::new()),
                    )?;
                }
                has_notified = true;
            }
            if has_notified
                && self.merged.has_merged_before(pass)
                && self.workers_with_tokens_home.len() + 1 == workers
            {
                break;
            }
            self.wait(comm, params, "row blocks to return home at a synchronization point")?;
        }
        self.workers_with_tokens_home.clear();
        self.requeue_at_home();
        Ok(())
    }

    /// Sends tokens that belong to other workers home.
    fn send_home(&mut self, comm: &mut Comm) -> Result<()> {
        for token_id in self.tokens_to_send_home() {
            let Some(token) = self.resident.remove(&token_id) else { continue };
            self.queue.retain(|entry| entry.3 != token_id);
            let lane = self.home(token_id as usize);
            self.outbox[self.placement.owner(lane)].push((token_id, Token { lane, ..token }));
        }
        self.flush_all(comm)
    }

    /// Returns the resident tokens that belong to other workers and have not started their next pass.
    pub(super) fn tokens_to_send_home(&self) -> Vec<u32> {
        let tokens = self.resident.iter().filter(|(token_id, token)| {
            token.visited.is_empty() && !self.hosted.contains(&self.home(**token_id as usize))
        });
        tokens.map(|(token_id, _)| *token_id).collect()
    }

    /// Returns whether all tokens of this worker's lanes are here at the start of `pass`.
    pub(super) fn is_home(&self, pass: u64) -> bool {
        let tokens = self.row_blocks.len();
        let mut local = self.hosted.clone().flat_map(|lane| share(tokens, self.lanes, lane));
        local.all(|token| {
            let resident = self.resident.get(&(token as u32));
            resident.is_some_and(|token| token.pass == pass && token.visited.count() == 0)
        })
    }

    /// Requeues all tokens at their home lanes, as at the start of a run, except those that have already
    /// started the next pass.
    pub(super) fn requeue_at_home(&mut self) {
        self.queue.clear();
        let tokens = self.row_blocks.len();
        for (token_id, token) in std::mem::take(&mut self.resident) {
            let lane = if token.visited.is_empty() { self.home(token_id as usize) } else { token.lane };
            self.enqueue(token_id, Token { lane, ..token });
        }
        self.queue_lengths =
            (0..self.lanes).map(|lane| share(tokens, self.lanes, lane).len() as u32).collect();
    }

    /// Handles the notice that the sender's tokens are home.
    pub(super) fn handle_all_tokens_home(&mut self, message: &Message, pass: u64) -> Result<()> {
        let oldest = self.oldest_pass();
        let is_current = pass > self.synced_pass && pass.checked_sub(oldest).is_some_and(|ahead| ahead <= 1);
        let is_worker = !self.lanes_of(message.from).is_empty();
        match self.returns_tokens_home()
            && is_current
            && is_worker
            && self.workers_with_tokens_home.insert(message.from)
        {
            true => Ok(()),
            false => Err(message
                .bad(format!("an unexpected notice that its row blocks are home before pass {pass}"))
                .into()),
        }
    }

    /// Returns (table, first row, bytes) for the tokens whose home is `lane`. Valid after a synchronization
    /// point.
    pub(super) fn rows_of(&self, lane: usize) -> Vec<(usize, usize, &[u8])> {
        if !self.partitioned {
            return Vec::new();
        }
        let local = share(self.row_blocks.len(), self.lanes, lane);
        let resident = local.filter_map(|token_id| Some((token_id, self.resident.get(&(token_id as u32))?)));
        let rows = resident.flat_map(|(token_id, token)| {
            let first = self.row_blocks[token_id].start;
            let tables = self.rotating.iter().zip(&token.values);
            tables.map(move |(table, values)| (*table, first, values.bytes()))
        });
        // An empty row block may start at the same row as the next one.
        rows.filter(|(.., bytes)| !bytes.is_empty()).collect()
    }
}
