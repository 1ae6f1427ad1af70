//! Validation and handling of incoming messages.
//!
//! No lane is ever two passes ahead of another. Let m be the oldest pass of any token. Every lane has
//! finished the pass before m, so its oldest unfinished pass is m or m + 1, and it runs at most one pass
//! beyond that.
//!
//! A valid token therefore belongs to this worker's oldest unfinished pass or to one of the next two; in the
//! last case it must wait. It also lists exactly the local visits that this rank has recorded, and is not
//! already on this rank. Updates of the merged tables likewise belong to one of three consecutive passes, and
//! copies belong to the start of the next pass.
//!
//! Any other message is rejected with an error that names its sender. This bounds the received data to two
//! copies of the tables plus three updates per lane.

use super::token::{Token, TokenHeader};
use super::{AsyncRotation, Packet};
use crate::Result;
use crate::codec::{Entry, unpack_counts};
use crate::table::{Params, Storage};
use dunlin_comm::{Buffer, Message};
use std::sync::Arc;

/// Tokens from one sender for which only some tables have arrived.
#[derive(Debug)]
pub(super) struct PartialTokens {
    pub(super) headers: Vec<TokenHeader>,
    /// Rows by token and rotating table.
    tokens: Vec<Vec<Storage>>,
}

impl PartialTokens {
    fn new(headers: Vec<TokenHeader>) -> PartialTokens {
        PartialTokens { tokens: headers.iter().map(|_| Vec::new()).collect(), headers }
    }

    fn slots(&self) -> usize {
        self.tokens.first().map_or(0, Vec::len)
    }

    fn has(&self, token: u32) -> bool {
        self.headers.iter().any(|header| header.token == token)
    }
}

impl AsyncRotation {
    /// Handles one message, and merges a pass if this completes its updates.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::BadMessage`] if the message is impossible in this run.
    pub(super) fn handle_message(&mut self, mut message: Message, params: &mut Params) -> Result<()> {
        match message.head()? {
            Packet::Visit { slot, tokens, queue_lengths, entries } => {
                self.handle_visit(&mut message, usize::from(slot), (tokens, entries), &queue_lengths)
            }
            Packet::Merge { pass, lanes, entries } => {
                self.merged.handle_updates(&mut message, (pass, lanes), entries, &self.geometry)
            }
            Packet::Copy { pass, token, slot, entries } => {
                self.handle_copy(&mut message, pass, token, (usize::from(slot), entries))
            }
            Packet::AllTokensHome { pass } => self.handle_all_tokens_home(&message, pass),
            Packet::Remainder { token, lane, slot, entries } => {
                self.handle_remainder(&mut message, (token, lane as usize), usize::from(slot), entries)
            }
            Packet::Fill { token, previous_worker, slot, entries } => {
                self.handle_fill(&mut message, (token, previous_worker as usize), usize::from(slot), entries)
            }
        }?;
        self.merged.merge(params, &self.geometry, &mut self.report);
        Ok(())
    }

    fn handle_visit(
        &mut self,
        message: &mut Message,
        slot: usize,
        (headers, entries): (Vec<TokenHeader>, Vec<Entry>),
        queue_lengths: &[u32],
    ) -> Result<()> {
        let from = message.from;
        let lanes = self.lanes_of(from);
        if lanes.is_empty() || lanes.len() != queue_lengths.len() || headers.is_empty() {
            let (tokens, counts, lanes) = (headers.len(), queue_lengths.len(), lanes.len());
            let description =
                format!("{tokens} tokens with {counts} queue lengths, from a rank with {lanes} other lanes");
            return Err(message.bad(description).into());
        }
        let next = self.partial_tokens.get(&from).map_or(0, PartialTokens::slots);
        if slot != next || self.partial_tokens.get(&from).is_some_and(|partial| partial.headers != headers) {
            let description = format!("rows of rotating table {slot} instead of table {next}");
            return Err(message.bad(description).into());
        }
        if slot == 0 {
            for (index, header) in headers.iter().enumerate() {
                if let Some(description) = self.rejection_reason(from, header, &headers[..index]) {
                    return Err(message.bad(description).into());
                }
            }
        }
        let rows = self.split(message, slot, &headers, entries)?;
        let mut partial = self.partial_tokens.remove(&from).unwrap_or_else(|| PartialTokens::new(headers));
        partial.tokens.iter_mut().zip(rows).for_each(|(values, rows)| values.push(rows));
        if partial.slots() < self.rotating.len() {
            self.partial_tokens.insert(from, partial);
            return Ok(());
        }
        self.queue_lengths[lanes].copy_from_slice(queue_lengths);
        for (header, values) in partial.headers.into_iter().zip(partial.tokens) {
            let TokenHeader { token, lane, pass, visited } = header;
            self.accept_token(from, token, Token { pass, visited, lane: lane as usize, values });
        }
        Ok(())
    }

    /// Returns the reason to reject a token from rank `from`, which follows `others` in its message.
    fn rejection_reason(&self, from: usize, header: &TokenHeader, others: &[TokenHeader]) -> Option<String> {
        let TokenHeader { token, lane, pass, visited } = header;
        let (row_block, lane) = (*token as usize, *lane as usize);
        let name = format!("row block {row_block} for lane {lane} in pass {pass}");
        if row_block >= self.row_blocks.len() {
            return Some(format!("{name}; there are only {}", self.row_blocks.len()));
        }
        if !self.hosted.contains(&lane) || !visited.is_below(self.lanes) || visited.contains(lane) {
            return Some(format!("{name}, which cannot visit that lane here"));
        }
        let is_duplicate = self.resident.contains_key(token)
            || self.awaiting_fill.contains_key(token)
            || self.outbox.iter().flatten().any(|(other, _)| other == token)
            || self.partial_tokens.values().any(|partial| partial.has(*token))
            || others.iter().any(|other| other.token == *token);
        if is_duplicate {
            return Some(format!("{name}, which is already here"));
        }
        // A token that finished its pass on the sender has no visits in the new pass.
        let visited_sender = self.lanes_of(from).any(|lane| visited.contains(lane));
        let has_ended = visited.count() == 0 && *pass > self.first_pass;
        let oldest = self.oldest_pass();
        let is_current = *pass >= self.first_pass && pass.saturating_sub(oldest) <= 2;
        let matches_history = self.hosted.clone().zip(&self.histories);
        let matches_history = { matches_history }
            .all(|(lane, history)| history.has(*pass, row_block) == visited.contains(lane));
        let is_expected_sender = !self.has_other_sender(from, *token);
        let is_valid = (visited_sender || has_ended) && is_current && matches_history && is_expected_sender;
        (!is_valid).then(|| format!("{name}, which is not expected from that rank now"))
    }

    /// Splits a message into each token's rows of rotating table `slot`.
    fn split(
        &self,
        message: &mut Message,
        slot: usize,
        headers: &[TokenHeader],
        entries: Vec<Entry>,
    ) -> Result<Vec<Storage>> {
        let table = &self.geometry[self.rotating[slot]];
        let from = message.from;
        let bytes = |header: &TokenHeader| self.visit_bytes(from, header.token, slot);
        let expected_bytes =
            headers.iter().fold(0, |offset: usize, header| offset.next_multiple_of(8) + bytes(header));
        let first = headers.first().map_or(0, |header| header.token);
        let description = format!("row block {first}, the first of {} tokens,", headers.len());
        let body = unpack_counts(message, entries, table.element, expected_bytes, &description)?;
        if let (None, [_]) = (&self.feature_usage, headers) {
            return Ok(vec![Storage::from_buffer(table.element, Arc::unwrap_or_clone(body))]);
        }
        let mut offset = 0usize;
        let rows = headers.iter().map(|header| {
            let start = offset.next_multiple_of(8);
            offset = start + bytes(header);
            let rows = Buffer::from(&body.bytes()[start..offset]);
            self.expand_rows(from, header.token, slot, rows)
        });
        Ok(rows.collect())
    }

    /// Returns the lanes of `worker`, or an empty range for this worker.
    pub(super) fn lanes_of(&self, worker: usize) -> std::ops::Range<usize> {
        let lanes = self.placement.lanes_of(worker);
        if lanes == self.hosted { 0..0 } else { lanes }
    }

    fn handle_copy(
        &mut self,
        message: &mut Message,
        pass: u64,
        token: u32,
        (slot, entries): (usize, Vec<Entry>),
    ) -> Result<()> {
        let oldest = self.oldest_pass();
        let is_current = match self.partitioned {
            true => self.is_synced && pass == self.synced_pass,
            false => pass > self.synced_pass && pass.checked_sub(oldest).is_some_and(|ahead| ahead <= 1),
        };
        let is_duplicate = self.copies.contains(pass, token as usize, slot)
            || self
                .resident
                .get(&token)
                .is_some_and(|token| token.pass == pass && token.visited.count() == 0);
        let is_known = (token as usize) < self.row_blocks.len() && slot < self.rotating.len();
        if self.lanes_of(message.from).is_empty() || !is_current || is_duplicate || !is_known {
            let description = format!("an unexpected copy of row block {token} before pass {pass}");
            return Err(message.bad(description).into());
        }
        let table = &self.geometry[self.rotating[slot]];
        let expected_bytes = self.row_blocks[token as usize].len() * table.stride * table.element.bytes();
        let description = format!("a copy of row block {token}");
        let body = unpack_counts(message, entries, table.element, expected_bytes, &description)?;
        self.copies.insert(pass, (token as usize, slot), body);
        Ok(())
    }
}
