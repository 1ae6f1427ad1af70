//! Estimates the peak memory of a stage, and finds stages that fit on a worker.

use crate::layout_policy::Stage;
use crate::partition::{LayerSums, Partition, best_partition};
use crate::profile::{LayerProfile, ModelProfile};
use std::ops::Range;

/// The size of the optimizer state that a profile assumes, relative to the trainable weights.
const OPTIMIZER_COPIES: f64 = 2.0;
/// Number of temporary tensors as large as a layer's gradient. Adam's update needs two.
const TEMPORARY_COPIES: f64 = 2.0;
/// The relative difference up to which two estimated step times count as equal. A profile is less precise than that.
const TIME_TOLERANCE: f64 = 0.02;
/// The relative difference up to which two memory sizes count as equal. Reports from identical machines differ slightly.
pub(crate) const MEMORY_TOLERANCE: f64 = 0.02;
/// The minimum relative saving of peak memory for which another partition is considered.
const MIN_SAVING: f64 = 0.05;

/// The memory of a worker, and the needs of each layer. All sizes are in bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct StageMemory {
    pub(crate) limit: f64,
    /// The weights and the optimizer state.
    pub(crate) state: LayerSums,
    /// The activations of one lane.
    activations: Vec<f64>,
    /// The size in one partial sum of the lanes' gradients.
    gradients: Vec<f64>,
    /// The maximum number of partial sums that a stage holds.
    partial_sums: u32,
    /// The memory that only one layer needs at a time.
    temporaries: Vec<f64>,
    /// See [`StageMemory::with_borrowed_weights`].
    borrowed: Vec<f64>,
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
            // The lanes' gradients are summed in a binary tree, so a stage holds one partial sum per level.
            partial_sums: profile.lanes.max(1).ilog2() + 1,
            temporaries: profile
                .layers
                .iter()
                .map(|layer| TEMPORARY_COPIES * gradient_bytes(layer))
                .collect(),
            borrowed: Vec::new(),
            lanes: profile.lanes.max(1),
            milliseconds: sums(|layer| layer.forward_ms + layer.backward_ms),
        }
    }

    /// Accounts for the `bytes` of tied weights that each layer borrows, and so does not update.
    pub(crate) fn with_borrowed_weights(self, bytes: &[f64]) -> StageMemory {
        let layers = || (0..self.gradients.len()).zip(padded(bytes));
        let state =
            layers().map(|(layer, bytes)| self.state.of(&(layer..layer + 1)) - OPTIMIZER_COPIES * bytes);
        let temporaries = layers().map(|(layer, bytes)| self.temporaries[layer] - TEMPORARY_COPIES * bytes);
        StageMemory {
            state: state.collect(),
            temporaries: temporaries.collect(),
            borrowed: bytes.into(),
            ..self
        }
    }

    /// Returns the estimate for the best case: there is no all-reduce between pipelines, and the model adds each
    /// gradient to a partial sum as soon as it is complete.
    fn best_case(&self, sparse_bytes: &[f64]) -> StageMemory {
        let dense =
            || self.gradients.iter().zip(padded(sparse_bytes)).map(|(all, sparse)| (all - sparse).max(0.0));
        // An update needs a sparse gradient in dense form.
        let expanded = padded(sparse_bytes)
            .zip(padded(&self.borrowed))
            .map(|(sparse, borrowed)| (sparse - borrowed).max(0.0));
        StageMemory {
            gradients: dense().collect(),
            partial_sums: (self.lanes + 1).ilog2(),
            temporaries: dense()
                .zip(expanded)
                .map(|(dense, expanded)| dense + TEMPORARY_COPIES * expanded)
                .collect(),
            ..self.clone()
        }
    }

    /// Returns whether a worker can train `layers` while it stores the activations of `stored_lanes` lanes. With
    /// none, it recomputes them one layer at a time.
    pub(crate) fn fits(&self, layers: &Range<usize>, stored_lanes: u32) -> bool {
        self.peak(layers, stored_lanes) <= self.limit
    }

    fn peak(&self, layers: &Range<usize>, stored_lanes: u32) -> f64 {
        let (gradients, activations) = (&self.gradients[layers.clone()], &self.activations[layers.clone()]);
        let largest = |sizes: &[f64]| sizes.iter().copied().fold(0.0, f64::max);
        let partial_sums = f64::from(self.partial_sums) * gradients.iter().sum::<f64>();
        let temporaries = largest(&self.temporaries[layers.clone()]);
        let stored = f64::from(stored_lanes.min(self.lanes)) * activations.iter().sum::<f64>();
        self.state.of(layers) + partial_sums + temporaries + stored.max(largest(activations))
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

    /// Returns the stages of the `balanced` partition, or of an equally fast one that needs less memory. If they do not
    /// fit, it prefers the fastest ones that do, if only in the [best case](StageMemory::best_case). Only the cautious
    /// estimate decides which stages recompute their activations.
    pub(crate) fn fit_stages(
        &self,
        balanced: Partition,
        sparse_bytes: &[f64],
        step_ms: impl Fn(&Partition) -> f64,
    ) -> Vec<Stage> {
        let best_case = self.best_case(sparse_bytes);
        let preferred = best_case.reduce_peak(balanced, step_ms);
        let fitted = self.fit_partition(&preferred).or_else(|| best_case.fit_partition(&preferred));
        self.stages(fitted.unwrap_or(preferred))
    }

    /// Shrinks the largest stage of `partition` for as long as a step stays as fast as with the best partition so far.
    fn reduce_peak(&self, mut partition: Partition, step_ms: impl Fn(&Partition) -> f64) -> Partition {
        let mut fastest_ms = step_ms(&partition);
        while let Some(smaller) = self.smaller_partition(&partition)
            && step_ms(&smaller) <= (1.0 + TIME_TOLERANCE) * fastest_ms
        {
            fastest_ms = fastest_ms.min(step_ms(&smaller));
            partition = smaller;
        }
        partition
    }

    /// Returns the most balanced partition whose peak memory is lower than that of `partition` by [`MIN_SAVING`].
    fn smaller_partition(&self, partition: &Partition) -> Option<Partition> {
        let count = partition.len();
        let peak = |stage: usize, layers: &Range<usize>| self.peak(layers, (count - stage) as u32);
        let peaks = partition.iter().enumerate().map(|(stage, layers)| peak(stage, layers));
        let limit = (1.0 - MIN_SAVING) * peaks.reduce(f64::max)?;
        let time = |stage: usize, layers: &Range<usize>| {
            (peak(stage, layers) < limit).then(|| self.milliseconds.of(layers))
        };
        best_partition((self.gradients.len(), count), time, f64::max).map(|(_, partition)| partition)
    }

    fn fit_partition(&self, balanced: &Partition) -> Option<Partition> {
        let count = balanced.len();
        let stores_activations =
            |stage: usize, layers: &Range<usize>| self.fits(layers, (count - stage) as u32);
        if balanced.iter().enumerate().all(|(stage, layers)| stores_activations(stage, layers)) {
            return Some(balanced.clone());
        }
        let time = |stage: usize, layers: &Range<usize>| {
            // Recomputation repeats the forward pass, which is about a third of the work.
            let factor = if stores_activations(stage, layers) { 1.0 } else { 4.0 / 3.0 };
            self.fits(layers, 0).then(|| factor * self.milliseconds.of(layers))
        };
        best_partition((self.gradients.len(), count), time, f64::max).map(|(_, partition)| partition)
    }

    /// Decides how many lanes' activations each stage of `partition` stores.
    fn stages(&self, partition: Partition) -> Vec<Stage> {
        let count = partition.len();
        let min_in_flight = |stage: usize| (count - stage) as u32;
        let stage = |(stage, layers): (usize, Range<usize>)| {
            // With only one lane in flight per remaining stage, every message delay and slow pass stalls the
            // pipeline. Twice as many lanes hide both. A stage also keeps the lanes whose weight gradients it
            // postpones, which is one more than there are earlier stages.
            let preferred = (2 * min_in_flight(stage)).max(stage as u32 + 1);
            Stage {
                lean: !self.fits(&layers, min_in_flight(stage)),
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

/// Returns a size for each layer, with zeros after the end of `sizes`.
fn padded(sizes: &[f64]) -> impl Iterator<Item = f64> {
    sizes.iter().copied().chain(std::iter::repeat(0.0))
}

/// Returns the size of a layer's gradient. A profile counts 4 bytes for each weight, and 8 more if it is trainable.
fn gradient_bytes(layer: &LayerProfile) -> f64 {
    let weights = 4.0 * layer.parameters;
    ((layer.bytes - weights) / OPTIMIZER_COPIES).min(weights).max(0.0)
}
