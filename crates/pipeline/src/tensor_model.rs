//! The model interface of the engine, in which activations and gradients are [`Tensor`] handles. A [`LayeredModel`]
//! runs through the adapter `HostModel`.

use crate::data_plane::{DataPlane, DataPlaneLink};
use crate::model::{ForwardOutput, Gradient, LayeredModel, MicroBatch};
use crate::serialized_layer::SerializedLayer;
use crate::tensor::{self, HostTensor, Tensor};
use dunlin_comm::{Buffer, Error, Result};
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;

/// The result of [`TensorModel::forward`].
#[derive(Debug)]
#[non_exhaustive]
pub enum StageOutput {
    /// The activations for the next stage.
    Activations(Box<dyn Tensor>),
    /// The output of the last stage: the mean loss over the lane's samples.
    Loss(f64),
}

/// The gradient of a stage's parameters and, if the previous stage still needs it, that of its input.
pub type StageGradients = (Box<dyn Tensor>, Option<Box<dyn Tensor>>);

/// The result of [`TensorModel::review`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Review {
    /// Commit the step, and multiply its reported loss by this factor.
    Accept(f64),
    /// Compute the step again. The buffer is a non-empty *correction* that the model defines, such as scale
    /// factors for its loss terms. Every worker passes it to [`TensorModel::begin_step`].
    Repeat(Buffer),
}

/// The copies of a parameter that several layers share. Each has its layer and its position in a gradient.
///
/// The last copy is the *owner*, which the model updates and stores. The others *borrow* its weights.
pub type TiedCopies = Vec<(u32, Range<usize>)>;

/// A model that owns its tensors. The methods that [`LayeredModel`] also has follow the rules given there.
///
/// After an error in a forward or backward pass, the micro-batch is retried. Any other error ends the run.
#[expect(clippy::missing_errors_doc, reason = "documented once for the trait")]
pub trait TensorModel {
    /// Converts the result of [`Tensor::to_buffer`] on another worker. An empty buffer gives an empty tensor.
    fn decode_tensor(&mut self, buffer: Arc<Buffer>) -> Result<Box<dyn Tensor>>;

    /// Creates a worker's data plane for a new layout. `None` selects Dunlin's own transport.
    /// All workers must make the same choice.
    fn open_data_plane(&mut self, _link: DataPlaneLink) -> Result<Option<Box<dyn DataPlane>>> {
        Ok(None)
    }

    /// Runs the forward pass of `layers`.
    fn forward(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        input: Option<Box<dyn Tensor>>,
        recompute: bool,
    ) -> Result<StageOutput>;

    /// Runs the backward pass of `layers`. The engine sums the parameter gradients in place, so their values must not
    /// share memory with each other or with anything else.
    fn backward(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
    ) -> Result<StageGradients>;

    /// Works like [`TensorModel::backward`], but adds the parameter gradients to `sum`. A model can save memory by
    /// adding each of them as soon as it is complete, if the result is bitwise the same.
    fn backward_into(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
        mut sum: Box<dyn Tensor>,
    ) -> Result<StageGradients> {
        let (parameters, input) = self.backward(micro_batch, layers, gradient)?;
        tensor::add(&mut *sum, &*parameters)?;
        Ok((sum, input))
    }

    /// Works like [`TensorModel::backward_into`] or, without a `sum`, like [`TensorModel::backward`]. The result is
    /// temporary: once it covers two lanes, it is added to another sum of this worker. A model can save memory by
    /// computing its values only then.
    fn backward_temporary(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
        sum: Option<Box<dyn Tensor>>,
    ) -> Result<StageGradients> {
        match sum {
            Some(sum) => self.backward_into(micro_batch, layers, gradient, sum),
            None => self.backward(micro_batch, layers, gradient),
        }
    }

    /// Runs the part of the backward pass that the previous stage waits for, and returns the gradient of the input.
    /// A later call of [`TensorModel::backward`], which gets no gradient, computes the rest. The two parts together
    /// must give bitwise the result of one pass.
    ///
    /// Returns `None`, and does nothing, if the model cannot split this pass.
    fn backward_input(
        &mut self,
        _micro_batch: &MicroBatch,
        _layers: Range<u32>,
        _gradient: Option<&dyn Tensor>,
    ) -> Result<Option<Box<dyn Tensor>>> {
        Ok(None)
    }

    /// Computes the global values, such as the gradient norm, from the gradient of the entire model.
    fn settle(&mut self, step: u64, gradient: &dyn Tensor) -> Result<Buffer>;

    /// Applies the optimizer update to `layers`. It may overwrite `gradient`.
    fn apply(
        &mut self,
        step: u64,
        layers: Range<u32>,
        gradient: Box<dyn Tensor>,
        global_values: &Buffer,
    ) -> Result<()>;

    /// Serializes a layer's parameters and optimizer state.
    fn state(&mut self, layer: u32) -> Result<Buffer>;

    /// Works like [`TensorModel::state`], but the result may refer to the layer's own memory. The engine stops reading
    /// it before the next pass or update.
    fn open_state(&mut self, layer: u32) -> Result<Box<dyn SerializedLayer>> {
        Ok(Box::new(self.state(layer)?))
    }

    /// Loads a layer from the result of [`TensorModel::state`]. Memory peaks here, so release `state` early.
    fn restore(&mut self, layer: u32, state: Arc<Buffer>) -> Result<()>;

    /// Releases all layers outside `layers`, and all passes in progress.
    fn keep(&mut self, layers: Range<u32>);

    /// Starts an attempt at a step. The correction is empty unless the attempt follows a [`Review::Repeat`].
    fn begin_step(&mut self, _correction: &Buffer) -> Result<()> {
        Ok(())
    }

    /// Returns the results of the last backward pass that cannot be summed over lanes, such as loss
    /// denominators.
    fn lane_report(&mut self) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Decides on the leader, before [`TensorModel::settle`], whether to commit a step. Receives one report
    /// per lane and stage, in any order.
    fn review(&mut self, _reports: &[&[u8]]) -> Result<Review> {
        Ok(Review::Accept(1.0))
    }

    /// Describes this process's program and data. A worker sends the description when it joins.
    fn fingerprint(&mut self) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Returns the memory that this worker has for a stage, in MiB. It sends that when it joins, and it replaces the
    /// memory in the leader's [profile](crate::profile::ModelProfile).
    fn stage_memory_mib(&mut self) -> Result<Option<u64>> {
        Ok(None)
    }

    /// Returns the reason to reject a worker with this fingerprint, if any.
    fn compare_fingerprint(&mut self, _fingerprint: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Describes how this process differs from the earlier leader of its run that stored this fingerprint, if it does.
    fn compare_stored_fingerprint(&mut self, _fingerprint: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Summarizes the parameters of some layers. Workers send the summary with every step; an empty one is
    /// not compared.
    fn checksum(&mut self, _layers: Range<u32>) -> Result<Buffer> {
        Ok(Buffer::new())
    }

    /// Describes how a worker with this checksum has diverged from this replica, if it has.
    fn compare_checksum(&mut self, _checksum: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Describes any damage to a [`TensorModel::state`] read from a checkpoint that has no checksums.
    fn find_damage(&mut self, _state: &[u8]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Lists all tied parameters of the model. Positions refer to the gradient of `layers`, and are ignored for
    /// copies in other layers. Before a gradient is used, the owner's part becomes the sum over all copies.
    fn tied_parameters(&mut self, _layers: Range<u32>) -> Result<Vec<TiedCopies>> {
        Ok(Vec::new())
    }

    /// Returns the weights of a tied parameter that this stage owns, given its index. They must not change until the
    /// next update.
    fn tied_weights(&mut self, parameter: usize) -> Result<Box<dyn Tensor>> {
        Err(not_tied(parameter))
    }

    /// Sets the weights of a tied parameter that another stage owns, before the first pass of a step. `None` releases
    /// them after the last pass.
    fn set_borrowed_weights(&mut self, parameter: usize, _weights: Option<Box<dyn Tensor>>) -> Result<()> {
        Err(not_tied(parameter))
    }

    /// Reduces the gradient of `layers` to what [`TensorModel::settle_summaries`] needs, such as its norm.
    /// Only a run whose [leader has no copy](crate::LeaderCopy::Omit) calls this.
    fn summarize(&mut self, _step: u64, _layers: Range<u32>, _gradient: &dyn Tensor) -> Result<Buffer> {
        Err(needs_copy())
    }

    /// Replaces [`TensorModel::settle`] on a leader that has no copy. Receives one summary per worker, in any
    /// order.
    fn settle_summaries(&mut self, _step: u64, _summaries: &[&[u8]]) -> Result<Buffer> {
        Err(needs_copy())
    }

    /// Loads a layer of the trained model. Unlike [`TensorModel::restore`], it may skip the optimizer state.
    fn restore_weights(&mut self, layer: u32, state: Arc<Buffer>) -> Result<()> {
        self.restore(layer, state)
    }

    /// Works like [`TensorModel::restore_weights`], until the next call of [`TensorModel::keep`]. A model can save
    /// memory by keeping these weights in files.
    fn restore_temporary_weights(&mut self, layer: u32, state: Arc<Buffer>) -> Result<()> {
        self.restore_weights(layer, state)
    }

    /// Returns the number of steps between the times at which a leader that has no copy needs the weights, if it does.
    /// The run takes a checkpoint at every multiple of it.
    fn evaluation_interval(&mut self) -> Result<Option<NonZeroU64>> {
        Ok(None)
    }

    /// Notifies a leader that has no copy that `steps` steps are committed, the last with this `loss`. The model
    /// `has_weights` for the duration of the call after each [interval](TensorModel::evaluation_interval) and after the
    /// last step, unless the checkpoint has failed. After a rollback, steps are reported again.
    fn after_step(&mut self, _steps: u64, _loss: f64, _has_weights: bool) -> Result<()> {
        Ok(())
    }

    /// Returns whether a leader that has no copy needs the weights to finish its [review](TensorModel::review) of any
    /// of the first `steps` steps.
    fn has_postponed_checks(&mut self, _steps: u64) -> Result<bool> {
        Ok(false)
    }

    /// Runs those checks on the weights of the checkpoint after `steps` steps. At the end of a run, this is left to
    /// the caller of [`crate::run_tensor_leader`].
    fn run_postponed_checks(&mut self, _steps: u64) -> Result<()> {
        Ok(())
    }
}

fn not_tied(parameter: usize) -> Error {
    Error::Failed { status: 2, text: format!("this model cannot transfer its tied parameter {parameter}") }
}

fn needs_copy() -> Error {
    Error::Failed { status: 2, text: "this model can train only if the leader keeps a copy of it".into() }
}

/// Runs a [`LayeredModel`] on tensors in host memory.
pub(crate) struct HostModel<'a>(pub(crate) &'a mut dyn LayeredModel);

fn to_shared_buffer(tensor: Option<&dyn Tensor>) -> Result<Option<Arc<Buffer>>> {
    tensor.map(|tensor| tensor.to_buffer().map(Arc::new)).transpose()
}

impl TensorModel for HostModel<'_> {
    fn decode_tensor(&mut self, buffer: Arc<Buffer>) -> Result<Box<dyn Tensor>> {
        Ok(HostTensor::boxed(Arc::unwrap_or_clone(buffer)))
    }

    fn forward(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        input: Option<Box<dyn Tensor>>,
        recompute: bool,
    ) -> Result<StageOutput> {
        Ok(match self.0.forward(micro_batch, layers, to_shared_buffer(input.as_deref())?, recompute)? {
            ForwardOutput::On(activations) => StageOutput::Activations(HostTensor::boxed(activations)),
            ForwardOutput::Loss(loss) => StageOutput::Loss(loss),
        })
    }

    fn backward(
        &mut self,
        micro_batch: &MicroBatch,
        layers: Range<u32>,
        gradient: Option<&dyn Tensor>,
    ) -> Result<StageGradients> {
        let mut parameters = Gradient::default();
        let input = self.0.backward(micro_batch, layers, to_shared_buffer(gradient)?, &mut parameters)?;
        Ok((HostTensor::boxed(&parameters.values[..]), input.map(HostTensor::boxed)))
    }

    fn settle(&mut self, step: u64, gradient: &dyn Tensor) -> Result<Buffer> {
        self.0.settle(step, HostTensor::values(gradient)?)
    }

    fn apply(
        &mut self,
        step: u64,
        layers: Range<u32>,
        gradient: Box<dyn Tensor>,
        global_values: &Buffer,
    ) -> Result<()> {
        self.0.apply(step, layers, HostTensor::values(&*gradient)?, global_values)
    }

    fn state(&mut self, layer: u32) -> Result<Buffer> {
        self.0.state(layer)
    }

    fn restore(&mut self, layer: u32, state: Arc<Buffer>) -> Result<()> {
        self.0.restore(layer, &state)
    }

    fn keep(&mut self, layers: Range<u32>) {
        self.0.keep(layers);
    }
}
