//! The model interface: a sequence of layers that can be split into pipeline stages.
//!
//! Results do not depend on the layout, because lane gradients are summed along the same tree no matter which
//! worker computes them. An implementation must preserve this, for example by keying random numbers by step,
//! lane and layer, and by updating running statistics with the mean over lanes.

use dunlin_comm::{Buffer, Result};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// One micro-batch (lane) of a step.
#[derive(Clone, Debug, PartialEq)]
pub struct MicroBatch {
    /// The zero-based step.
    pub step: u64,
    /// The zero-based lane within the step.
    pub lane: u32,
    /// The dataset indices of its samples.
    pub samples: Vec<u32>,
    /// The fraction of the step's samples that this lane holds.
    #[doc(alias = "sample_fraction")]
    pub share: f64,
}

/// The output of a stage's forward pass.
#[derive(Clone, Debug)]
pub enum ForwardOutput {
    /// The activations for the next stage.
    #[doc(alias = "Activations")]
    On(Buffer),
    /// The output of the last stage: the mean loss over the lane's samples.
    Loss(f64),
}

/// The gradient of a stage's parameters for one lane.
#[derive(Clone, Debug, Default)]
pub struct Gradient {
    pub(crate) values: Vec<f32>,
}

impl Gradient {
    /// Appends the next values of the gradient, in layer order.
    pub fn put(&mut self, chunk: &[f32]) {
        self.values.extend_from_slice(chunk);
    }
}

/// A model that computes in host memory; see [`TensorModel`](crate::TensorModel) for others.
///
/// Its layers are numbered from 0. The same layers, state and micro-batch must give bitwise
/// identical results on every machine.
pub trait LayeredModel {
    /// Runs the forward pass of `layers`. `input` is the output of the preceding layer, or `None` for the
    /// first stage, which reads the samples. With `recompute`, only the input is stored and the backward pass
    /// recomputes the activations.
    ///
    /// # Errors
    /// Returns any error of the model, whose state must then be as it was before the call. The micro-batch is
    /// retried once, on another worker if there is one.
    fn forward(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        input: Option<Arc<Buffer>>,
        recompute: bool,
    ) -> Result<ForwardOutput>;

    /// Runs the backward pass of `layers` after their forward pass. `gradient` is the gradient of their
    /// output, or `None` for the last stage.
    ///
    /// Writes the parameter gradients of the lane's mean loss, multiplied by [`MicroBatch::share`], to
    /// `accumulator`. Every lane must write the same number of values. Returns the gradient of the input, or
    /// `None` for the first stage.
    ///
    /// # Errors
    /// Returns any error of the model, which is retried as in [`LayeredModel::forward`].
    fn backward(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<Arc<Buffer>>,
        accumulator: &mut Gradient,
    ) -> Result<Option<Buffer>>;

    /// Computes the global values that every stage needs before it can [`apply`](LayeredModel::apply) its
    /// update, such as the gradient norm or the gradients of shared parameters. `gradient` covers the entire
    /// model and all lanes. Every stage receives the result.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    #[doc(alias = "global_values")]
    fn settle(&mut self, step: u64, gradient: &[f32]) -> Result<Buffer>;

    /// Applies the optimizer update to `layers`, given their gradient and the result of
    /// [`LayeredModel::settle`].
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn apply(
        &mut self,
        step: u64,
        layers: Range<u32>,
        gradient: &[f32],
        global_values: &Buffer,
    ) -> Result<()>;

    /// Serializes a layer's parameters and optimizer state.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn state(&mut self, layer: u32) -> Result<Buffer>;

    /// Loads a layer from the result of [`LayeredModel::state`].
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn restore(&mut self, layer: u32, state: &Buffer) -> Result<()>;

    /// Releases all layers outside `layers`, and all passes in progress.
    #[doc(alias = "retain_layers")]
    fn keep(&mut self, layers: Range<u32>);
}

/// The training settings, which are the same on all machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainingSpec {
    /// Number of samples in the dataset.
    pub samples: u32,
    /// Number of samples per step. The last step of an epoch takes the remainder.
    pub batch: u32,
    /// Number of lanes per step. Unlike the number of machines, it affects rounding and thus the exact
    /// result.
    pub lanes: u32,
    /// Total number of steps.
    pub steps: u64,
    /// The shuffle seed, or `None` to keep the dataset order.
    pub seed: Option<u64>,
    /// Number of layers in the model.
    pub layers: u32,
    /// A fingerprint of the dataset.
    #[serde(default)]
    pub data: u64,
}

impl TrainingSpec {
    /// Returns the number of steps per epoch; see [`steps_per_epoch`].
    pub fn steps_per_epoch(&self) -> u64 {
        steps_per_epoch(self.samples, self.batch)
    }

    /// Returns the positions of the samples of `step` within the order of its epoch.
    pub fn positions(&self, step: u64) -> Range<u32> {
        let step_in_epoch = step % self.steps_per_epoch();
        let start = step_in_epoch as u32 * self.batch;
        let is_last = step_in_epoch + 1 == self.steps_per_epoch();
        start..if is_last { self.samples } else { start + self.batch }
    }

    /// Returns the number of lanes in `step`. Each lane has at least one sample. If a full batch has two or
    /// more samples per lane, a smaller batch uses fewer lanes in order to keep two samples in each.
    pub fn lane_count(&self, step: u64) -> u32 {
        let min_samples = if self.batch >= 2 * self.lanes { 2 } else { 1 };
        self.lanes.min((self.positions(step).len() as u32 / min_samples).max(1))
    }
}

/// Returns the number of steps in an epoch of `samples` samples. A single leftover sample joins the previous batch, because
/// batch statistics need at least two.
pub fn steps_per_epoch(samples: u32, batch: u32) -> u64 {
    let has_single_leftover = batch > 1 && samples > batch && samples % batch == 1;
    u64::from(samples.div_ceil(batch.max(1)) - u32::from(has_single_leftover))
}

/// Returns the range of part `index` when `length` items are split evenly into `parts`.
pub fn split_range(length: usize, index: usize, parts: usize) -> Range<usize> {
    length * index / parts..length * (index + 1) / parts
}

/// A generator of micro-batches that caches the sample order of the current epoch.
pub(crate) struct MicroBatches {
    pub(crate) spec: TrainingSpec,
    order: Option<(u64, Vec<u32>)>,
}

impl MicroBatches {
    pub(crate) fn new(spec: TrainingSpec) -> MicroBatches {
        MicroBatches { spec, order: None }
    }

    pub(crate) fn get(&mut self, step: u64, lane: u32) -> MicroBatch {
        let spec = &self.spec;
        let epoch = step / spec.steps_per_epoch();
        if self.order.as_ref().is_none_or(|(cached, _)| *cached != epoch) {
            self.order = Some((epoch, crate::sampler::epoch(spec.seed, epoch, spec.samples)));
        }
        let positions = spec.positions(step);
        let lane_range = split_range(positions.len(), lane as usize, spec.lane_count(step) as usize);
        let order = self.order.as_ref().map_or(&[][..], |(_, order)| order);
        let samples = order[positions.start as usize..positions.end as usize][lane_range].to_vec();
        let share = samples.len() as f64 / positions.len() as f64;
        MicroBatch { step, lane, samples, share }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_covers_every_sample_once_and_avoids_single_sample_lanes() {
        for (samples, batch, lanes) in
            [(10, 4, 2), (9, 4, 2), (13, 4, 2), (1, 4, 2), (5, 8, 4), (7, 1, 1), (70, 16, 4)]
        {
            let spec = TrainingSpec { samples, batch, lanes, steps: 9, seed: Some(1), layers: 1, data: 0 };
            let mut micro_batches = MicroBatches::new(spec.clone());
            let mut seen = Vec::new();
            for step in 0..spec.steps_per_epoch() {
                let step_micro_batches: Vec<MicroBatch> =
                    (0..spec.lane_count(step)).map(|lane| micro_batches.get(step, lane)).collect();
                assert!(
                    (step_micro_batches.iter().map(|micro_batch| micro_batch.share).sum::<f64>() - 1.0).abs()
                        < 1e-12
                );
                let min_samples = if batch >= 2 * lanes && samples > 1 { 2 } else { 1 };
                assert!(
                    step_micro_batches.iter().all(|micro_batch| micro_batch.samples.len() >= min_samples),
                    "{spec:?}: {step_micro_batches:?}"
                );
                seen.extend(step_micro_batches.into_iter().flat_map(|micro_batch| micro_batch.samples));
            }
            seen.sort_unstable();
            assert_eq!(seen, (0..samples).collect::<Vec<u32>>(), "{spec:?}");
        }
    }
}
