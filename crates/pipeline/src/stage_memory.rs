//! Estimates the peak memory of a stage, and finds stages that fit on a worker.

use crate::layout_policy::Stage;
use crate::partition::{LayerSums, Partition, best_partition};
use crate::profile::{LayerProfile, ModelProfile};
use std::ops::Range;

/// Number of temporary tensors as large as a layer's gradient. Adam's update needs two.
const TEMPORARY_COPIES: f64 = 2.0;

/// The memory of a worker, and the needs of each layer. All sizes are in bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct StageMemory {
    limit: f64,
    /// The weights and the optimizer state.
    pub(crate) state: LayerSums,
    /// The activations of one lane.
    activations: Vec<f64>,
    gradients: Vec<f64>,
    lanes: u32,
    milliseconds: LayerSums,
}

impl StageMemory {
    pub(crate) fn new(profile: &ModelProfile) -> StageMemory {
        let sums = |value: fn(&LayerProfile) -> f64| profile.layers.iter().map(value).collect();
        StageMemory {
            limit: profile.memory_gib * 2f64.powi(30),
            state: sums(|layer| layer.bytes),
            activations: profile.layers.iter().map(|layer| layer.activation_mib * 2f64.powi(20)).collect(),
            gradients: profile.layers.iter().map(gradient_bytes).collect(),
            lanes: profile.lanes.max(1),
            milliseconds: sums(|layer| layer.forward_ms + layer.backward_ms),
        }
    }

    /// Returns whether a worker can train `layers` while it stores the activations of `stored_lanes` lanes. With
    /// none, it recomputes them one layer at a time.
    pub(crate) fn fits(&self, layers: &Range<usize>, stored_lanes: u32) -> bool {
        let (gradients, activations) = (&self.gradients[layers.clone()], &self.activations[layers.clone()]);
        let largest = |sizes: &[f64]| sizes.iter().copied().fold(0.0, f64::max);
        // The lanes' gradients are summed in a binary tree, so a stage holds one partial sum per level.
        let partial_sums = f64::from(self.lanes.ilog2() + 1) * gradients.iter().sum::<f64>();
        let temporaries = TEMPORARY_COPIES * largest(gradients);
        let stored = f64::from(stored_lanes.min(self.lanes)) * activations.iter().sum::<f64>();
        self.state.of(layers) + partial_sums + temporaries + stored.max(largest(activations)) <= self.limit
    }

    /// Returns whether a worker can receive its `new` layers before it releases the `old` ones.
    pub(crate) fn can_move(&self, old: &Range<usize>, new: &Range<usize>) -> bool {
        self.state.of(old) + self.state.of_added(old, new) <= self.limit
    }

    /// Returns the fewest stages that fit if they recompute their activations, or `None` if one layer does not.
    pub(crate) fn min_stages(&self) -> Option<u32> {
        let (mut stages, mut start) = (0, 0);
        while start < self.gradients.len() {
            let ends = start + 1..=self.gradients.len();
            start = ends.take_while(|end| self.fits(&(start..*end), 0)).last()?;
            stages += 1;
        }
        Some(stages)
    }

    /// Returns the stages of the `balanced` partition if they fit, and otherwise the fastest ones that do. If none do,
    /// the balanced stages recompute their activations as needed.
    pub(crate) fn fit_stages(&self, balanced: Partition) -> Vec<Stage> {
        let count = balanced.len();
        let min_in_flight = |stage: usize| (count - stage) as u32;
        let stores_activations =
            |stage: usize, layers: &Range<usize>| self.fits(layers, min_in_flight(stage));
        let time = |stage: usize, layers: &Range<usize>| {
            // Recomputation repeats the forward pass, which is about a third of the work.
            let factor = if stores_activations(stage, layers) { 1.0 } else { 4.0 / 3.0 };
            self.fits(layers, 0).then(|| factor * self.milliseconds.of(layers))
        };
        let partition = match balanced.iter().enumerate().all(|(stage, it)| stores_activations(stage, it)) {
            true => balanced,
            false => {
                best_partition((self.gradients.len(), count), time, f64::max).map_or(balanced, |it| it.1)
            }
        };
        let stage = |(stage, layers): (usize, Range<usize>)| {
            // With only one lane in flight per remaining stage, every message delay and slow pass stalls the
            // pipeline. Twice as many lanes hide both. A stage also keeps the lanes whose weight gradients it
            // postpones, which is one more than there are earlier stages.
            let preferred = (2 * min_in_flight(stage)).max(stage as u32 + 1);
            Stage {
                lean: !stores_activations(stage, &layers),
                ahead: if count > 1 && self.fits(&layers, preferred) {
                    preferred
                } else {
                    min_in_flight(stage)
                },
                layers: layers.start as u32..layers.end as u32,
            }
        };
        partition.into_iter().enumerate().map(stage).collect()
    }
}

/// Returns the size of a layer's gradient. A profile counts 4 bytes for each weight, and 8 more if it is trainable.
fn gradient_bytes(layer: &LayerProfile) -> f64 {
    let weights = 4.0 * layer.parameters;
    ((layer.bytes - weights) / 2.0).min(weights).max(0.0)
}
