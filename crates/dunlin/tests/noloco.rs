//! Implements NoLoCo (Kolehmainen et al. 2025) using only the public [`ReplicaSync`] interface. Lanes take
//! several local steps, then exchange their progress in random pairs and apply a modified Nesterov step that
//! pulls each pair together. There is no global barrier.
//!
//! Lane i has parameters θ_i, slow parameters φ_i and momentum δ_i. With means taken over the pair, an
//! exchange computes:
//!
//! ```text
//! Δ_i = θ_i − φ_i
//! δ_i ← α δ_i + β mean(Δ) − γ (φ_i − mean(φ))
//! φ_i ← φ_i + δ_i
//! θ_i ← φ_i
//! ```

use crate::replicas::simulate;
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

    fn parameters(&mut self, group: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
        if !(step + 1).is_multiple_of(self.every) {
            return Ok(());
        }
        let partners = Pairs::partners(group, step);
        for replica in replicas.iter() {
            let slow = &replica.kept[..replica.parameters.len()];
            group.send(replica.lane, partners[replica.lane], 0.0, &[replica.parameters, slow].concat())?;
        }
        for replica in replicas {
            let length = replica.parameters.len();
            let message = group.wait(partners[replica.lane], replica.lane)?;
            let partner_values = message.numbers(2 * length)?;
            let (slow, momentum) = replica.kept.split_at_mut(length);
            for index in 0..length {
                let progress = 0.5
                    * (replica.parameters[index] - slow[index] + partner_values[index]
                        - partner_values[length + index]);
                let offset = 0.5 * (slow[index] - partner_values[length + index]);
                momentum[index] = self.alpha * momentum[index] + self.beta * progress - self.gamma * offset;
                slow[index] += momentum[index];
                replica.parameters[index] = slow[index];
            }
        }
        Ok(())
    }
}

/// Each lane has its own target, and all must converge to the mean of the targets.
#[test]
fn lanes_with_different_targets_converge_to_the_mean() {
    let lanes = 6;
    let target = |lane: usize, index: usize| (lane * index % 5) as f32;
    let make = || NoLoCo { every: 5, alpha: 0.5, beta: 0.7, gamma: 0.9 };
    let states = simulate(lanes, 1, 600, &make, &|lane, step, parameters| {
        let rate = 0.05 / (1.0 + step as f32 / 50.0);
        parameters
            .iter_mut()
            .enumerate()
            .for_each(|(index, value)| *value -= rate * (*value - target(lane, index)));
    });
    for (lane, (parameters, _)) in states.iter().enumerate() {
        for (index, found) in parameters.iter().enumerate() {
            let mean = (0..lanes).map(|lane| target(lane, index)).sum::<f32>() / lanes as f32;
            assert!((found - mean).abs() < 0.15, "lane {lane}: found {found}, expected {mean}");
        }
    }
}
