//! `allreduce:every=T`, local SGD: lanes (logical workers) train independently for T steps and then average
//! their parameters.
//!
//! With an outer optimizer (DiLoCo, Douillard et al. 2023), the mean displacement of the lanes is treated as
//! a gradient with momentum. Let θ_i be the parameters of lane i, ϑ the parameters after the last averaging
//! round (the *anchor*), m the momentum buffer, μ the momentum factor and η the outer learning rate:
//!
//! ```text
//! every T steps    Δ ← mean (ϑ − θ_i)        m ← μ m + Δ        ϑ ← ϑ − η (Δ + μ m)        θ_i ← ϑ
//! ```
//! The defaults are μ = 0.9 and η = 0.7. Plain averaging is the case μ = 0, η = 1.
//!
//! Invariants: all θ_i are bitwise identical after a round, and plain averaging preserves Σ θ_i.

use super::{LaneGroup, Replica, ReplicaSync};
use crate::Result;
use crate::codec::quantization::Format;
use std::ops::Range;

/// The per-worker state of local SGD. With an outer optimizer or quantization, each lane keeps the anchor,
/// the momentum buffer and its quantization residuals.
#[derive(Debug, Default)]
pub struct LocalSgd {
    /// Steps between averaging rounds (T).
    pub every: u64,
    /// Outer momentum (μ).
    pub momentum: f32,
    /// Outer learning rate (η).
    pub rate: f32,
    /// Scratch space for each local lane's displacement since the last round, and then for the sum over all
    /// lanes.
    #[doc(alias = "deltas")]
    pub ways: Vec<Vec<f32>>,
}

impl ReplicaSync for LocalSgd {
    fn gradients(&mut self, group: &mut LaneGroup, _: u64, replicas: &mut [Replica]) -> Result<()> {
        for replica in
            replicas.iter_mut().filter(|replica| self.needs_anchor(group) && replica.kept.is_empty())
        {
            // All replicas are identical before the first step.
            replica.kept.extend_from_slice(replica.parameters);
            replica.kept.resize(3 * replica.parameters.len(), 0.0);
        }
        Ok(())
    }

    fn parameters(&mut self, group: &mut LaneGroup, step: u64, replicas: &mut [Replica]) -> Result<()> {
        self.tensors(group, step, replicas, &[])
    }

    fn tensors(
        &mut self,
        group: &mut LaneGroup,
        step: u64,
        replicas: &mut [Replica],
        sizes: &[usize],
    ) -> Result<()> {
        if !(step + 1).is_multiple_of(self.every) {
            return Ok(());
        }
        let (lanes, needs_anchor) = (group.lanes() as f32, self.needs_anchor(group));
        // Leave the parameters unchanged until the reduction succeeds, because recovery may continue from
        // them.
        self.ways.resize_with(replicas.len(), Vec::new);
        for (delta, replica) in self.ways.iter_mut().zip(&*replicas) {
            delta.clear();
            match needs_anchor {
                true => delta.extend(
                    replica.kept.iter().zip(&*replica.parameters).map(|(anchor, value)| anchor - value),
                ),
                false => delta.extend_from_slice(replica.parameters),
            }
        }
        let unchanged = self.unchanged_tensors(group, sizes)?;
        let mut deltas: Vec<&mut [f32]> = self.ways.iter_mut().map(|delta| &mut delta[..]).collect();
        if group.format == Format::F32 {
            group.sum(&mut deltas)?;
        } else {
            let residuals = replicas.iter_mut().map(|replica| {
                let residual_offset = 2 * replica.parameters.len();
                &mut replica.kept[residual_offset..]
            });
            group.sum_quantized(&mut deltas, &mut residuals.collect::<Vec<_>>())?;
        }
        for (replica, deltas) in replicas.iter_mut().zip(&mut self.ways) {
            let (parameters, length) = (&mut *replica.parameters, deltas.len());
            if !needs_anchor {
                parameters.iter_mut().zip(deltas).for_each(|(parameter, sum)| *parameter = *sum / lanes);
                continue;
            }
            let (anchors, velocities) = replica.kept.split_at_mut(length);
            for range in &unchanged {
                velocities[range.clone()].fill(0.0);
                deltas[range.clone()].fill(0.0); // Quantization has added residuals.
            }
            for (((parameter, delta), anchor), velocity) in
                parameters.iter_mut().zip(deltas).zip(anchors).zip(velocities)
            {
                let delta = *delta / lanes;
                *velocity = self.momentum * *velocity + delta;
                *anchor -= self.rate * (delta + self.momentum * *velocity);
                *parameter = *anchor;
            }
        }
        Ok(())
    }
}

impl LocalSgd {
    /// Returns the ranges of the tensors whose displacement is zero in all lanes, if momentum would move them.
    fn unchanged_tensors(&self, group: &mut LaneGroup, sizes: &[usize]) -> Result<Vec<Range<usize>>> {
        if sizes.is_empty() || self.momentum == 0.0 {
            return Ok(Vec::new());
        }
        let ranges = sizes.iter().scan(0, |end, size| Some(std::mem::replace(end, *end + size)..*end));
        let changes_of = |delta: &Vec<f32>| {
            ranges.clone().map(|range| f32::from(delta[range].iter().any(|value| *value != 0.0))).collect()
        };
        let mut changes: Vec<Vec<f32>> = self.ways.iter().map(changes_of).collect();
        group.sum(&mut changes.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>())?;
        let counts = changes.into_iter().next().unwrap_or_default();
        Ok(ranges.zip(counts).filter(|(_, lanes)| *lanes == 0.0).map(|(range, _)| range).collect())
    }

    /// Returns whether lanes need the parameters of the last averaging round.
    fn needs_anchor(&self, group: &LaneGroup) -> bool {
        self.momentum != 0.0 || self.rate != 1.0 || group.format != Format::F32
    }
}
