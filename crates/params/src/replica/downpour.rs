//! `downpour`, an asynchronous parameter server (Dean et al. 2012): lanes (logical workers) push their
//! updates to the shared parameters c, called the *center*, and pull their current value.
//!
//! Let θ_i be the parameters of lane i, and b_i the value of c that the lane last read:
//!
//! ```text
//! the lane sends          u = θ_i − b_i
//! the shard computes      c ← c + u / lanes, and replies with c
//! the lane then computes  θ_i ← c + (θ_i − θ_i when u was sent),  b_i ← c
//! ```
//! Subtracting b_i makes every step count exactly once. Without the division by the number of lanes, their
//! combined updates overshoot; in a test with 32 lanes, the model did not learn at all. The invariant is that
//! c − Σ u / lanes stays constant, where the sum is over all applied updates.
//!
//! Each lane owns a shard of c. No lane waits. A lane skips any shard that has not yet replied, and its next
//! update to that shard includes the skipped steps.
//!
//! A lane sends its optimizer's step rather than its gradient. That is equivalent for plain SGD, and works
//! with any optimizer.

use super::{LaneGroup, LaneMessage, Replica, ReplicaSync, handle_pending, recipient};
use crate::Result;
use std::collections::BTreeMap;

/// The base of reply tags. A reply is tagged with this value minus the shard's version, which makes it
/// negative. An update is tagged with the version that the lane last read.
const REPLY_TAG: f64 = -1.0;

/// The per-worker state of Downpour. Each lane's own state holds its shard of the center, followed by the
/// values of the center that it last read.
#[derive(Debug, Default)]
pub struct Downpour {
    /// Exchange state by lane.
    lanes: BTreeMap<usize, ExchangeState>,
}

/// The state of a lane's exchanges with the shards.
#[derive(Debug)]
struct ExchangeState {
    /// The lane's parameters as of the last update that it sent to each shard.
    sent: Vec<f32>,
    /// Whether each shard has an outstanding reply.
    is_pending: Vec<bool>,
    /// The version of each shard when this lane last read it.
    read_versions: Vec<u64>,
    /// The version of this lane's shard, which counts the updates applied to it.
    version: u64,
}

impl Downpour {
    fn exchange(&mut self, lanes: usize, replica: &Replica) -> &mut ExchangeState {
        self.lanes.entry(replica.lane).or_insert_with(|| ExchangeState {
            sent: vec![0.0; replica.parameters.len()],
            is_pending: vec![false; lanes],
            read_versions: vec![0; lanes],
            version: 0,
        })
    }
}

/// Initializes a lane's shard of the center, and its last-read values of the center, from its parameters.
/// This is needed before the first step, and after they were lost in a failure.
fn init_state(group: &LaneGroup, replica: &mut Replica) {
    if replica.kept.is_empty() {
        let shard_range = group.part(replica.parameters.len(), replica.lane);
        replica.kept.extend_from_slice(&replica.parameters[shard_range]);
        replica.kept.extend_from_slice(replica.parameters);
    }
}

impl ReplicaSync for Downpour {
    fn gradients(&mut self, group: &mut LaneGroup, _: u64, replicas: &mut [Replica]) -> Result<()> {
        replicas.iter_mut().for_each(|replica| init_state(group, replica));
        Ok(())
    }

    fn parameters(&mut self, group: &mut LaneGroup, _: u64, replicas: &mut [Replica]) -> Result<()> {
        replicas.iter_mut().for_each(|replica| init_state(group, replica));
        handle_pending(self, group, replicas)?;
        for replica in replicas {
            let (lanes, length) = (group.lanes(), replica.parameters.len());
            let exchange = self.exchange(lanes, replica);
            let base = &replica.kept[group.part(length, replica.lane).len()..];
            for shard in 0..lanes {
                if std::mem::replace(&mut exchange.is_pending[shard], true) {
                    continue;
                }
                let shard_range = group.part(length, shard);
                let current = &replica.parameters[shard_range.clone()];
                let update: Vec<f32> = current
                    .iter()
                    .zip(&base[shard_range.clone()])
                    .map(|(current, base)| current - base)
                    .collect();
                // The quantization error is included in the next update.
                let decoded =
                    group.send(replica.lane, shard, exchange.read_versions[shard] as f64, &update)?;
                let sent = exchange.sent[shard_range.clone()].iter_mut().zip(&base[shard_range]);
                sent.zip(&*decoded).for_each(|((sent, base), update)| *sent = base + update);
            }
        }
        Ok(())
    }

    fn renew(&mut self, state: &mut Vec<f32>, is_copy: bool) {
        if is_copy {
            state.clear(); // The copied state is another shard of the center.
        }
    }

    fn hear(&mut self, group: &mut LaneGroup, message: LaneMessage, replicas: &mut [Replica]) -> Result<()> {
        let lanes = group.lanes();
        let replica = recipient(&message, replicas)?;
        init_state(group, replica);
        let length = replica.parameters.len();
        let exchange = self.exchange(lanes, replica);
        let (center, base) = replica.kept.split_at_mut(group.part(length, replica.lane).len());
        if message.word <= REPLY_TAG {
            let shard_range = group.part(length, message.from);
            let reply = message.numbers(shard_range.len())?;
            let values =
                replica.parameters[shard_range.clone()].iter_mut().zip(&exchange.sent[shard_range.clone()]);
            values.zip(&*reply).for_each(|((value, sent), center)| *value = center + (*value - sent));
            base[shard_range].copy_from_slice(&reply);
            (exchange.is_pending[message.from], exchange.read_versions[message.from]) =
                (false, (REPLY_TAG - message.word) as u64);
            return Ok(());
        }
        let update = message.numbers(center.len())?;
        center.iter_mut().zip(&*update).for_each(|(center, update)| *center += update / lanes as f32);
        let staleness = exchange.version as i64 - message.word as i64;
        exchange.version += 1;
        let histogram = group.post.report.staleness.entry("parameters".into()).or_default();
        *histogram.entry(staleness).or_default() += 1;
        let tag = REPLY_TAG - exchange.version as f64;
        group.send(message.to, message.from, tag, center)?;
        Ok(())
    }
}
