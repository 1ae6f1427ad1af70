//! The model interface: a sequence of layers that can be split into pipeline stages.
//!
//! Results do not depend on the layout, because lane gradients are summed along the same tree no matter which
//! worker computes them. An implementation must preserve this, for example by keying random numbers by step,
//! lane and layer, and by updating running statistics with the mean over lanes.

use dunlin_comm::{Buffer, Error, Result};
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

/// An accumulator for a stage's parameter gradients. The first lane is copied in, and later lanes are added
/// in place.
#[derive(Clone, Debug, Default)]
pub struct Gradient {
    pub(crate) values: Vec<f32>,
    /// The number of values received so far from the current lane, or `None` while the first lane is copied
    /// in.
    offset: Option<usize>,
}

impl Gradient {
    /// Adds the next values of the lane's gradient, in layer order.
    pub fn put(&mut self, chunk: &[f32]) {
        let Some(offset) = &mut self.offset else { return self.values.extend_from_slice(chunk) };
        dunlin_math::loops::accumulate(self.values.get_mut(*offset..).unwrap_or_default(), chunk);
        *offset += chunk.len();
    }

    /// Creates an accumulator that adds a lane to `values`.
    pub(crate) fn adding_to(values: Vec<f32>) -> Gradient {
        Gradient { values, offset: Some(0) }
    }

    /// Returns whether the current lane supplied as many values as the first.
    pub(crate) fn has_consistent_length(&self) -> bool {
        self.offset.is_none_or(|offset| offset == self.values.len())
    }
}

/// The result of [`LayeredModel::review`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Review {
    /// Commit the step, and multiply its reported loss by this factor.
    Accept(f64),
    /// Compute the step again. The buffer is a non-empty *correction* that the model defines, such as scale
    /// factors for its loss terms. Every worker passes it to [`LayeredModel::begin_step`].
    Repeat(Buffer),
}

/// The copies of a parameter that several layers share. Each has its layer and its position in a gradient.
pub type TiedCopies = Vec<(u32, Range<usize>)>;

/// A model whose layers are numbered from 0. The same layers, state and micro-batch must give bitwise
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

    /// Runs the part of the backward pass that the previous stage waits for, and returns the gradient of the input.
    /// A later call of [`LayeredModel::backward`], which gets no gradient and returns none, computes the rest. The
    /// two parts together must give bitwise the result of one pass.
    ///
    /// Returns `None`, and does nothing, if the model cannot split this pass.
    ///
    /// # Errors
    /// Returns any error of the model, which is retried as in [`LayeredModel::forward`].
    fn backward_input(
        &mut self,
        _micro_batch: &MicroBatch,
        _layers: Range<u32>,
        _gradient: Option<Arc<Buffer>>,
    ) -> Result<Option<Buffer>> {
        Ok(None)
    }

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

    /// Works like [`LayeredModel::apply`]. A model that would have to copy `gradient` can take it instead.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn apply_owned(
        &mut self,
        step: u64,
        layers: Range<u32>,
        gradient: Vec<f32>,
        global_values: &Buffer,
    ) -> Result<()> {
        self.apply(step, layers, &gradient, global_values)
    }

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

    /// Starts an attempt at a step. The correction is empty unless the attempt follows a [`Review::Repeat`].
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn begin_step(&mut self, _correction: &Buffer) -> Result<()> {
        Ok(())
    }

    /// Returns the results of the last backward pass that cannot be summed over lanes, such as loss
    /// denominators.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn lane_report(&mut self) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Decides on the leader, before [`LayeredModel::settle`], whether to commit a step. Receives one report
    /// per lane and stage, in any order.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn review(&mut self, _reports: &[&[u8]]) -> Result<Review> {
        Ok(Review::Accept(1.0))
    }

    /// Describes this process's program and data. A worker sends the description when it joins.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn fingerprint(&mut self) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Returns the reason to reject a worker with this fingerprint, if any.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn compare_fingerprint(&mut self, _fingerprint: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Summarizes the parameters of some layers. Workers send the summary with every step; an empty one is
    /// not compared.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn checksum(&mut self, _layers: Range<u32>) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Describes how a worker with this checksum has diverged from this replica, if it has.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn compare_checksum(&mut self, _checksum: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Describes any damage to a [`LayeredModel::state`] read from a checkpoint that has no checksums.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn find_damage(&mut self, _state: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Lists all tied parameters of the model. Positions refer to the gradient of `layers`, and are ignored for
    /// copies in other layers. Before a gradient is used, each copy's part becomes the sum over all copies.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn tied_parameters(&mut self, _layers: Range<u32>) -> Result<Vec<TiedCopies>> {
        Ok(Vec::new())
    }

    /// Reduces the gradient of `layers` to what [`LayeredModel::settle_summaries`] needs, such as its norm.
    /// Only a run whose [leader has no copy](crate::run_leader_without_copy) calls this.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn summarize(&mut self, _step: u64, _layers: Range<u32>, _gradient: &[f32]) -> Result<Buffer> {
        Err(needs_copy())
    }

    /// Replaces [`LayeredModel::settle`] on a leader that has no copy. Receives one summary per worker, in any
    /// order.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn settle_summaries(&mut self, _step: u64, _summaries: &[&[u8]]) -> Result<Buffer> {
        Err(needs_copy())
    }

    /// Loads a layer of the trained model. Unlike [`LayeredModel::restore`], it may skip the optimizer state.
    ///
    /// # Errors
    /// Returns any error of the model, which ends the run.
    fn restore_weights(&mut self, layer: u32, state: &Buffer) -> Result<()> {
        self.restore(layer, state)
    }
}

fn needs_copy() -> Error {
    Error::Failed { status: 2, text: "this model can train only if the leader keeps a copy of it".into() }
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
    /// Returns the number of steps per epoch. A single leftover sample joins the previous batch, because
    /// batch statistics need at least two.
    pub fn steps_per_epoch(&self) -> u64 {
        let has_single_leftover =
            self.batch > 1 && self.samples > self.batch && self.samples % self.batch == 1;
        u64::from(self.samples.div_ceil(self.batch.max(1)) - u32::from(has_single_leftover))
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
