//! A strategy from a paper, written against [`ReplicaSync`] alone: NoLoCo (Kolehmainen et al. 2025). Lanes go on alone for some steps; then pairs, other
//! ones each time, share how far they have come, and a changed Nesterov step draws them together. Nobody ever waits for all.
//!
//! ```text
//! Δ_i = θ_i − φ_i      δ_i ← α δ_i + β mean Δ − γ (φ_i − mean φ)      φ_i ← φ_i + δ_i      θ_i ← φ_i      means over the pair
//! ```

use crate::replicas::fly;
use dunlin::Result;
use dunlin::replica::gossip::Pairs;
use dunlin::replica::{LaneGroup, Replica, ReplicaSync};

struct NoLoCo {
    every: u64,
    alpha: f32,
    beta: f32,
    gamma: f32,
}

impl ReplicaSync for NoLoCo {
    fn gradients(&mut self, _: &mut LaneGroup, _: u64, replicas: &mut [Replica]) -> Result<()> {
        for replica in replicas.iter_mut().filter(|replica| replica.kept.is_empty()) {
            replica.kept.extend_from_slice(replica.parameters); // φ, then δ
            replica.kept.resize(2 * replica.parameters.len(), 0.0);
        }
        Ok(())
    }

    fn parameters(&mut self, flock: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
        if !(step + 1).is_multiple_of(self.every) {
            return Ok(());
        }
        let partners = Pairs::of(flock, step);
        for replica in replicas.iter() {
            let slow = &replica.kept[..replica.parameters.len()];
            flock.send(replica.lane, partners[replica.lane], 0.0, &[replica.parameters, slow].concat())?;
        }
        for replica in replicas {
            let length = replica.parameters.len();
            let letter = flock.wait(partners[replica.lane], replica.lane)?;
            let theirs = letter.numbers(2 * length)?;
            let (slow, speed) = replica.kept.split_at_mut(length);
            for at in 0..length {
                let way = 0.5 * (replica.parameters[at] - slow[at] + theirs[at] - theirs[length + at]);
                let apart = 0.5 * (slow[at] - theirs[length + at]);
                speed[at] = self.alpha * speed[at] + self.beta * way - self.gamma * apart;
                slow[at] += speed[at];
                replica.parameters[at] = slow[at];
            }
        }
        Ok(())
    }
}

/// Every lane is drawn to a place of its own; together they come to the middle.
#[test]
fn lanes_that_want_different_things_come_to_the_middle() {
    let lanes = 6;
    let wanted = |lane: usize, at: usize| (lane * at % 5) as f32;
    let make = || NoLoCo { every: 5, alpha: 0.5, beta: 0.7, gamma: 0.9 };
    let after = fly(lanes, 1, 600, &make, &|lane, step, parameters| {
        let rate = 0.05 / (1.0 + step as f32 / 50.0);
        parameters.iter_mut().enumerate().for_each(|(at, own)| *own -= rate * (*own - wanted(lane, at)));
    });
    for (lane, (parameters, _)) in after.iter().enumerate() {
        for (at, found) in parameters.iter().enumerate() {
            let middle = (0..lanes).map(|lane| wanted(lane, at)).sum::<f32>() / lanes as f32;
            assert!((found - middle).abs() < 0.15, "lane {lane}: {found} for {middle}");
        }
    }
}
