//! Pushing updates to the shards, at the end of a clock or earlier.

use super::bandwidth::{most_important, select_rows};
use super::{ParameterServer, PendingUpdate};
use crate::codec::Part;
use crate::codec::update::Afterwards;
use crate::strategy::server::ToShard;
use crate::table::Params;
use crate::{Result, Sums};
use dunlin_comm::collective::Node;
use dunlin_comm::{Comm, Message};

impl ParameterServer {
    /// Extracts the updates of `lane`, split by shard.
    pub(super) fn extract_updates(
        &mut self,
        params: &mut Params,
        lane: usize,
        afterwards: Afterwards,
    ) -> Vec<Part> {
        let (shards, feedback) = (self.shard_ranks.len(), &mut self.error_feedback[lane - self.hosted.start]);
        params.take_rounded(&self.geometry, shards, afterwards, feedback, &mut self.spare)
    }

    /// Encodes `part` in its wire format and records its size.
    fn pack(&mut self, part: Part) -> Part {
        self.report.update_bytes[0] += part.dense_bytes(&self.geometry) as u64;
        let part = part.packed(&self.formats, &self.geometry);
        self.report.update_bytes[1] += part.body.len() as u64;
        part
    }

    pub(super) fn send(
        &mut self,
        comm: &mut Comm,
        shard: usize,
        (lanes, clock): (Node, u64),
        sums: Vec<(Node, Sums)>,
        part: Part,
    ) -> Result<()> {
        let Part { entries, body } = self.pack(part);
        if let Some(budget) = &mut self.budget {
            budget.spend(comm, body.len());
            budget.early_counts[shard] = 0;
            self.report.managed.clock_bytes += body.len() as u64;
        }
        let head = ToShard::Push { shard: shard as u16, lanes, clock, sums, entries };
        Ok(comm.call(self.shard_ranks[shard], Message::shared(&head, body))?)
    }

    /// Sends the most important updates that `lane` has written so far, up to `bytes`.
    pub(super) fn send_early(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        (lane, clock): (usize, u64),
        bytes: f64,
    ) -> Result<()> {
        let chosen = most_important(params, &self.formats, bytes);
        if chosen.iter().all(Vec::is_empty) {
            return Ok(());
        }
        let others = select_rows(params, &chosen);
        let parts = self.extract_updates(params, lane, Afterwards::Keep);
        params.replicas.iter_mut().zip(others).for_each(|(replica, others)| replica.touched = others);
        for (shard, part) in parts.into_iter().enumerate().filter(|(_, part)| !part.entries.is_empty()) {
            let Some(budget) = &mut self.budget else { return Ok(()) };
            let number = budget.early_counts[shard];
            budget.early_counts[shard] += 1;
            self.unconfirmed[shard].push(PendingUpdate { lane, clock, number, part: part.clone() });
            let Part { entries, body } = self.pack(part);
            self.report.managed.early_bytes += body.len() as u64;
            self.budget.iter_mut().for_each(|budget| budget.spend(comm, body.len()));
            let head = ToShard::Early { shard: shard as u16, lane: lane as u32, clock, number, entries };
            comm.call(self.shard_ranks[shard], Message::shared(&head, body))?;
        }
        Ok(())
    }
}
