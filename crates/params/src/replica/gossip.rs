//! `gossip`: after a step, a lane (logical worker) sends its parameters to one peer without waiting.
//!
//! This is push-sum (Kempe et al. 2003; Assran et al. 2019). Each lane has θ and a weight w, initially 1. It
//! keeps half of its weight and sends the other half with θ, and the receiver mixes both in:
//!
//! ```text
//! send (w/2, θ), w ← w/2        on receiving (v, ϑ):  θ ← θ + v/(w+v) (ϑ − θ),  w ← w + v        invariants: Σ w and Σ w θ
//! ```
//! If steps are faster than the network, most of the weight would be in flight, attached to stale parameters
//! that slow down every receiver. In a test of an `mlp` on 32 lanes, this cost a third of the training
//! progress. A lane therefore does not send while its weight is below 0.7.
//!
//! `gossip:pairs` (symmetric gossip) pairs the lanes at random each time, and each pair averages its
//! parameters. A lane waits only for its partner. Invariant: Σ θ.

use super::{LaneGroup, LaneMessage, Replica, ReplicaSync, handle_pending, recipient};
use crate::Result;
use crate::rng::stream;
use std::borrow::Cow;

/// Minimum weight at which a lane sends.
const MIN_SEND_WEIGHT: f32 = 0.7;

/// The rule by which a lane selects its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Graph {
    /// Any other lane, uniformly at random.
    Uniform,
    /// The lane 1, 2, 4, 8, ... positions ahead, in turn. Information reaches all lanes after log₂(lanes)
    /// exchanges.
    Exponential,
}

/// Push-sum gossip. Each lane keeps its weight.
#[derive(Debug)]
pub struct Gossip {
    /// Steps between messages.
    pub every: u64,
    /// The peer selection rule.
    pub graph: Graph,
}

impl Gossip {
    /// Returns the peer of `lane` in `step`.
    fn peer(&self, group: &LaneGroup, lane: usize, step: u64) -> usize {
        let lanes = group.lanes();
        let offset = match self.graph {
            Graph::Uniform => 1 + stream(group.seed, "gossip", &[lane as u64, step]).below(lanes - 1),
            Graph::Exponential => {
                let powers = u64::from(lanes.next_power_of_two().trailing_zeros());
                1 << (step / self.every % powers)
            }
        };
        (lane + offset) % lanes
    }
}

/// Initializes a lane's weight to 1.
fn init_state(replica: &mut Replica) {
    if replica.kept.is_empty() {
        replica.kept.push(1.0);
    }
}

impl ReplicaSync for Gossip {
    fn parameters(&mut self, group: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
        replicas.iter_mut().for_each(init_state);
        handle_pending(self, group, replicas)?;
        if !(step + 1).is_multiple_of(self.every) || group.lanes() == 1 {
            return Ok(());
        }
        for replica in replicas.iter_mut().filter(|replica| replica.kept[0] >= MIN_SEND_WEIGHT) {
            replica.kept[0] /= 2.0;
            let peer = self.peer(group, replica.lane, step);
            let decoded = group.send(replica.lane, peer, f64::from(replica.kept[0]), replica.parameters)?;
            // Add the quantization error of the sent half to the retained half, which preserves Σ w θ.
            if let Cow::Owned(decoded) = decoded {
                replica
                    .parameters
                    .iter_mut()
                    .zip(decoded)
                    .for_each(|(value, decoded)| *value += *value - decoded);
            }
        }
        Ok(())
    }

    fn renew(&mut self, state: &mut Vec<f32>, _: bool) {
        state.iter_mut().take(1).for_each(|weight| *weight = 1.0);
    }

    fn hear(&mut self, _: &mut LaneGroup, message: LaneMessage, replicas: &mut [Replica]) -> Result<()> {
        let replica = recipient(&message, replicas)?;
        init_state(replica);
        let weight = replica.kept[0] + message.word as f32;
        if !(message.word > 0.0 && weight.is_finite()) {
            return Err(message.bad("an invalid gossip weight"));
        }
        let mixing_weight = message.word as f32 / weight;
        let received = message.numbers(replica.parameters.len())?;
        replica
            .parameters
            .iter_mut()
            .zip(&*received)
            .for_each(|(value, other)| *value += mixing_weight * (other - *value));
        replica.kept[0] = weight;
        Ok(())
    }
}

/// Symmetric gossip, in which random pairs average their parameters.
#[derive(Debug)]
pub struct Pairs {
    /// Steps between exchanges.
    pub every: u64,
}

impl Pairs {
    /// Returns each lane's partner in `step`, identically on all workers. With an odd number of lanes, one is
    /// its own partner.
    pub fn partners(group: &LaneGroup, step: u64) -> Vec<usize> {
        let mut order: Vec<usize> = (0..group.lanes()).collect();
        stream(group.seed, "pairs", &[step]).shuffle(&mut order);
        let mut partner = vec![0; order.len()];
        for pair in order.chunks(2) {
            (partner[pair[0]], partner[pair[pair.len() - 1]]) = (pair[pair.len() - 1], pair[0]);
        }
        partner
    }
}

impl ReplicaSync for Pairs {
    fn parameters(&mut self, group: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
        if !(step + 1).is_multiple_of(self.every) {
            return Ok(());
        }
        let partners = Pairs::partners(group, step);
        let mut sent = Vec::new();
        for replica in replicas.iter() {
            sent.push(
                group.send(replica.lane, partners[replica.lane], 0.0, replica.parameters)?.into_owned(),
            );
        }
        for (replica, sent) in replicas.iter_mut().zip(sent) {
            let message = group.wait(partners[replica.lane], replica.lane)?;
            let received = message.numbers(replica.parameters.len())?;
            // Both lanes move by half the difference of the quantized messages, which preserves their sum.
            let pairs = replica.parameters.iter_mut().zip(&sent).zip(&*received);
            pairs.for_each(|((value, sent), other)| *value += 0.5 * (other - sent));
        }
        Ok(())
    }
}
