//! `easgd`, elastic averaging SGD (Zhang et al. 2015): the parameters θ_i of each lane (logical worker) i are
//! pulled toward a center variable c.
//!
//! ```text
//! every T steps    u ← β (θ_i − c)        c ← c + u        θ_i ← θ_i − u        invariant: c + Σ θ_i
//! ```
//! Here β = 0.8 / lanes (Jin et al. 2016). The center is sharded, with one part per lane. No lane waits: u
//! arrives while training continues, and a shard with an outstanding reply is skipped until the next
//! exchange.

use super::{LaneGroup, LaneMessage, Replica, ReplicaSync, handle_pending, recipient};
use crate::Result;

/// β multiplied by the number of lanes.
const ELASTICITY: f32 = 0.8;

/// The tag of a message with parameters, which is answered by [`REPLY_TAG`].
const REQUEST_TAG: f64 = 0.0;
/// The tag of a reply, which holds the elastic update u.
const REPLY_TAG: f64 = 1.0;

/// The per-worker state of EASGD. Each lane keeps its shard of the center.
#[derive(Debug)]
pub struct Easgd {
    /// Steps between exchanges (T).
    pub every: u64,
    /// Outstanding requests, as (requesting lane, shard lane).
    #[doc(alias = "pending_requests")]
    pub asked: Vec<(usize, usize)>,
}

/// Initializes a lane's shard of the center from its parameters, before the first step or after the shard was
/// lost in a failure.
fn init_state(group: &LaneGroup, replica: &mut Replica) {
    if replica.kept.is_empty() {
        let shard_range = group.part(replica.parameters.len(), replica.lane);
        replica.kept.extend_from_slice(&replica.parameters[shard_range]);
    }
}

impl ReplicaSync for Easgd {
    fn gradients(&mut self, group: &mut LaneGroup, _: u64, replicas: &mut [Replica]) -> Result<()> {
        replicas.iter_mut().for_each(|replica| init_state(group, replica));
        Ok(())
    }

    fn parameters(&mut self, group: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
        handle_pending(self, group, replicas)?;
        if !(step + 1).is_multiple_of(self.every) {
            return Ok(());
        }
        for replica in replicas {
            for shard in 0..group.lanes() {
                if self.asked.contains(&(replica.lane, shard)) {
                    continue;
                }
                let shard_range = group.part(replica.parameters.len(), shard);
                group.send(replica.lane, shard, REQUEST_TAG, &replica.parameters[shard_range])?;
                self.asked.push((replica.lane, shard));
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
        let replica = recipient(&message, replicas)?;
        init_state(group, replica);
        if message.word == REPLY_TAG {
            let shard_range = group.part(replica.parameters.len(), message.from);
            let update = message.numbers(shard_range.len())?;
            replica.parameters[shard_range]
                .iter_mut()
                .zip(&*update)
                .for_each(|(value, update)| *value -= update);
            self.asked.retain(|request| *request != (message.to, message.from));
            return Ok(());
        }
        let rate = ELASTICITY / group.lanes() as f32;
        let received = message.numbers(replica.kept.len())?;
        let update: Vec<f32> =
            replica.kept.iter().zip(&*received).map(|(center, other)| rate * (other - center)).collect();
        // Move the center by the quantized value that the receiver gets.
        let decoded = group.send(message.to, message.from, REPLY_TAG, &update)?;
        replica.kept.iter_mut().zip(&*decoded).for_each(|(center, update)| *center += update);
        Ok(())
    }
}
