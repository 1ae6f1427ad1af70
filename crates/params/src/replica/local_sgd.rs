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
//! Loading other weights is a displacement too, which momentum would repeat sevenfold. The round after a load
//! therefore averages the affected tensors exactly, and resets their momentum.
//!
//! Invariants: all θ_i are bitwise identical after a round, and plain averaging preserves Σ θ_i.

use super::{LaneGroup, Replica, ReplicaSync, TensorInfo};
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
        let lacks_state = |replica: &&mut Replica| replica.kept.len() != 3 * replica.parameters.len();
        for replica in replicas.iter_mut().filter(|replica| self.needs_anchor(group) && lacks_state(replica))
        {
            // All replicas are identical before the first step. A program that adds tensors later reports all as loaded.
            replica.kept.clear();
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
        tensors: &[TensorInfo],
    ) -> Result<()> {
        match (step + 1).is_multiple_of(self.every) {
            true => self.average(group, self.every, replicas, tensors),
            false => Ok(()),
        }
    }

    fn outer_momentum<'a>(&self, state: &'a mut [f32]) -> &'a mut [f32] {
        let length = if self.momentum == 0.0 { 0 } else { state.len() / 3 };
        &mut state[length..2 * length]
    }
}

/// The ranges of the parameters to which the outer step does not apply.
#[derive(Default)]
struct Exemptions {
    /// Tensors whose displacement is zero in all lanes, and that momentum would move.
    unchanged: Vec<Range<usize>>,
    /// Tensors that any lane has overwritten.
    loaded: Vec<Range<usize>>,
}

/// Returns the sums over all lanes of the parameters in `ranges`, concatenated.
fn sum_ranges(group: &mut LaneGroup, replicas: &[Replica], ranges: &[Range<usize>]) -> Result<Vec<f32>> {
    if ranges.is_empty() {
        return Ok(Vec::new());
    }
    let concatenate = |replica: &Replica| {
        ranges.iter().map(|range| &replica.parameters[range.clone()]).collect::<Vec<_>>().concat()
    };
    group.sum_vectors(replicas.iter().map(concatenate).collect())
}

impl LocalSgd {
    /// Runs the averaging round after this many local `steps`.
    pub(super) fn average(
        &mut self,
        group: &mut LaneGroup,
        steps: u64,
        replicas: &mut [Replica],
        tensors: &[TensorInfo],
    ) -> Result<()> {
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
        let Exemptions { unchanged, loaded } = self.find_exemptions(group, steps, tensors)?;
        let loaded_sums = sum_ranges(group, replicas, &loaded)?;
        for range in &loaded {
            self.ways.iter_mut().for_each(|delta| delta[range.clone()].fill(0.0));
        }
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
            let (anchors, rest) = replica.kept.split_at_mut(length);
            let (velocities, residuals) = rest.split_at_mut(length);
            let mut sums = loaded_sums.iter();
            for range in &loaded {
                anchors[range.clone()]
                    .iter_mut()
                    .zip(&mut sums)
                    .for_each(|(anchor, sum)| *anchor = sum / lanes);
                residuals[range.clone()].fill(0.0);
            }
            for range in unchanged.iter().chain(&loaded) {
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

    fn find_exemptions(
        &self,
        group: &mut LaneGroup,
        steps: u64,
        tensors: &[TensorInfo],
    ) -> Result<Exemptions> {
        let mut exemptions = Exemptions::default();
        if tensors.is_empty() || !self.needs_anchor(group) {
            return Ok(exemptions);
        }
        let ranges =
            tensors.iter().scan(0, |end, tensor| Some(std::mem::replace(end, *end + tensor.size)..*end));
        let flags_of = |delta: &Vec<f32>| {
            let changes = ranges.clone().map(|range| delta[range].iter().any(|value| *value != 0.0));
            let loads = tensors.iter().map(|tensor| tensor.steps_since_load.is_some_and(|age| age <= steps));
            changes.chain(loads).map(f32::from).collect()
        };
        let counts = group.sum_vectors(self.ways.iter().map(flags_of).collect())?;
        for ((range, changes), loads) in ranges.zip(&counts).zip(counts.iter().skip(tensors.len())) {
            if *loads > 0.0 {
                exemptions.loaded.push(range);
            } else if *changes == 0.0 && self.momentum != 0.0 {
                exemptions.unchanged.push(range);
            }
        }
        Ok(exemptions)
    }

    /// Returns whether lanes need the parameters of the last averaging round.
    fn needs_anchor(&self, group: &LaneGroup) -> bool {
        self.momentum != 0.0 || self.rate != 1.0 || group.format != Format::F32
    }
}
