//! Routing and batching of outgoing tokens.

use super::token::{Token, TokenHeader};
use super::{AsyncRotation, Packet};
use crate::Result;
use crate::codec::Part;
use crate::rng::stream;
use crate::strategy::row_blocks::encode_rows;
use crate::table::{Params, Storage};
use crate::util::channel::ROTATION;
use dunlin_comm::{Buffer, Comm, Locality, Message};
use std::time::Duration;

/// Maximum number of tokens batched into one message.
const BATCH_TOKENS: usize = 4;

/// Maximum batching delay while this worker is busy, about the cost of a few messages.
const BATCH_WAIT: Duration = Duration::from_micros(200);

/// Message size above which further batching saves nothing.
const BATCH_BYTES: usize = 64 << 10;

impl AsyncRotation {
    /// Sends the updates of `lane` to the merged tables for the passes that it has finished, and merges all
    /// complete passes.
    pub(super) fn end_passes(&mut self, comm: &mut Comm, params: &mut Params, lane: usize) -> Result<()> {
        while let Some(pass) = self.histories[lane - self.hosted.start].end_pass(self.row_blocks.len()) {
            for (lanes, part) in self.merged.end_pass(params, &self.geometry, lane, pass) {
                let header = Packet::Merge { pass, lanes, entries: part.entries.clone() };
                for worker in self.other_workers(comm.rank()) {
                    comm.send(worker, ROTATION, Message::shared(&header, part.body.clone()))?;
                }
            }
            self.merged.merge(params, &self.geometry, &mut self.report);
        }
        Ok(())
    }

    /// Chooses the next lane for `token` among those not yet visited in this pass. Within a pass, local lanes
    /// come first because they need no message. Otherwise the shortest known queue wins.
    pub(super) fn next_lane(&self, token_id: u32, token: &Token) -> usize {
        let hops = token.visited.count() as u64;
        let first = stream(self.seed, "token", &[token.pass, u64::from(token_id), hops]).below(self.lanes);
        let rank = self.placement.owner(self.hosted.start);
        let queue_lengths = self.mean_queue_lengths();
        let cost = |lane: &usize| {
            let worker = self.placement.owner(*lane);
            let is_remote = hops > 0 && worker != rank;
            (
                is_remote,
                queue_lengths[worker],
                self.queue_lengths[*lane],
                (lane + self.lanes - first) % self.lanes,
            )
        };
        let lanes = (0..self.lanes).filter(|lane| !token.visited.contains(*lane));
        lanes.min_by_key(cost).unwrap_or(first)
    }

    /// Returns the mean queue length per lane of each worker, in units of 1/1024.
    fn mean_queue_lengths(&self) -> Vec<u64> {
        let mut queue_lengths = vec![(0u64, 0u64); self.outbox.len()];
        for (lane, count) in self.queue_lengths.iter().enumerate() {
            let totals = &mut queue_lengths[self.placement.owner(lane)];
            *totals = (totals.0 + u64::from(*count), totals.1 + 1);
        }
        queue_lengths.into_iter().map(|(tokens, lanes)| (tokens << 10) / lanes.max(1)).collect()
    }

    /// Queues `token` for its next lane, locally or in the outbox.
    pub(super) fn forward(&mut self, comm: &mut Comm, token_id: u32, mut token: Token) -> Result<()> {
        token.lane = self.next_lane(token_id, &token);
        let worker = self.placement.owner(token.lane);
        if self.hosted.contains(&token.lane) {
            self.enqueue(token_id, token);
            return Ok(());
        }
        self.queue_lengths[token.lane] += 1;
        let mean_queue_length = self.mean_queue_lengths()[worker] >> 10;
        let outbox = &mut self.outbox[worker];
        outbox.push((token_id, token));
        let bytes: usize = outbox.iter().flat_map(|(_, token)| &token.values).map(|v| v.bytes().len()).sum();
        // Send immediately to a nearly idle worker. Batch for a busy one, which helps when visits are short.
        let is_due =
            comm.locality() == Locality::Threads || mean_queue_length < 3 || outbox.len() >= BATCH_TOKENS;
        let is_late = || comm.now().since(self.last_flush) >= BATCH_WAIT;
        match is_due || bytes >= BATCH_BYTES {
            true => self.flush(comm, worker),
            false if is_late() => self.flush_all(comm),
            false => Ok(()),
        }
    }

    /// Sends all batched tokens.
    pub(super) fn flush_all(&mut self, comm: &mut Comm) -> Result<()> {
        self.last_flush = comm.now();
        (0..self.outbox.len()).try_for_each(|worker| self.flush(comm, worker))
    }

    /// Sends the tokens batched for `worker`. Through shared memory, each token is passed separately as a
    /// pointer.
    fn flush(&mut self, comm: &mut Comm, worker: usize) -> Result<()> {
        let mut tokens = std::mem::take(&mut self.outbox[worker]);
        if comm.locality() == Locality::Threads {
            return tokens.into_iter().try_for_each(|token| self.send(comm, worker, vec![token]));
        }
        while !tokens.is_empty() {
            let (mut count, mut bytes) = (0, 0);
            for (_, token) in &tokens {
                bytes += token.values.iter().map(|values| values.bytes().len()).sum::<usize>();
                if count > 0 && bytes > BATCH_BYTES {
                    break;
                }
                count += 1;
            }
            let rest = tokens.split_off(count);
            self.send(comm, worker, std::mem::replace(&mut tokens, rest))?;
        }
        Ok(())
    }

    /// Sends `tokens` with one message per rotating table.
    fn send(&mut self, comm: &mut Comm, worker: usize, mut tokens: Vec<(u32, Token)>) -> Result<()> {
        let header = |(token_id, token): &(u32, Token)| TokenHeader {
            token: *token_id,
            lane: token.lane as u32,
            pass: token.pass,
            visited: token.visited.clone(),
        };
        let headers: Vec<TokenHeader> = tokens.iter().map(header).collect();
        let queue_lengths = self.queue_lengths[self.hosted.clone()].to_vec();
        for slot in 0..self.rotating.len() {
            let element = self.geometry[self.rotating[slot]].element;
            let mut rows = Vec::with_capacity(tokens.len());
            for (token_id, token) in &mut tokens {
                let values = std::mem::replace(&mut token.values[slot], Storage::zeroed(element, 0));
                self.report.update_bytes[0] += values.bytes().len() as u64;
                rows.push(match self.feature_usage {
                    None => values.into_buffer(),
                    Some(_) => self.split_off(comm, (*token_id, token.lane), slot, values)?,
                });
            }
            let body = match rows.len() {
                1 => rows.pop().unwrap_or_default(),
                _ => rows.iter().fold(Buffer::new(), |mut all, rows| {
                    all.extend(rows.bytes());
                    all
                }),
            };
            let Part { entries, body } = encode_rows(comm, element, body.into());
            self.report.update_bytes[1] += body.len() as u64;
            let (tokens, queue_lengths) = (headers.clone(), queue_lengths.clone());
            let header = Packet::Visit { slot: slot as u16, tokens, queue_lengths, entries };
            comm.send(worker, ROTATION, Message::shared(&header, body))?;
        }
        Ok(())
    }
}
