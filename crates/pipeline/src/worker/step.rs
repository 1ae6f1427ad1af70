//! A worker's part of a step: the forward and backward passes of its lanes (micro-batches), followed by an
//! all-reduce across pipelines in which each replica sums one shard.

use super::Worker;
use super::accumulator::{Accumulator, GradientSums, merge_sums};
use super::review::review;
use super::ties::Ties;
use crate::model::{MicroBatch, split_range};
use crate::protocol::PipelineMessage;
use crate::tensor::{self, Tensor};
use crate::tensor_model::{StageOutput, TensorModel};
use dunlin_comm::collective::Node;
use dunlin_comm::{Buffer, Error, Result};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The state of the step in progress.
#[derive(Debug, Default)]
pub(super) struct StepState {
    pub(super) step: u64,
    /// The lanes of this pipeline.
    lanes: Vec<u32>,
    /// Number of lanes whose forward pass has run.
    forward_count: usize,
    /// Number of lanes whose backward pass has run, at least for the gradient of the input.
    backward_count: usize,
    /// Those of them whose weight gradients are still to be computed, with their losses in the last stage.
    postponed: VecDeque<(u32, Option<f64>)>,
    /// See [`PipelineMessage::StartStep`].
    already_accumulated: Vec<u32>,
    pub(super) inputs: BTreeMap<u32, Box<dyn Tensor>>,
    pub(super) output_gradients: BTreeMap<u32, Box<dyn Tensor>>,
    /// Partial sums of this worker's gradient shard, by pipeline.
    pub(super) partial_sums: BTreeMap<u32, (Vec<Node>, Box<dyn Tensor>)>,
    /// Gradient shards summed over all lanes, by stage and shard.
    pub(super) reduced_shards: BTreeMap<(u32, u32), Box<dyn Tensor>>,
    pub(super) ties: Ties,
    /// The gradient over all lanes, while the gradients of borrowed copies are missing.
    awaiting_ties: Option<Box<dyn Tensor>>,
    /// The complete gradient, until the leader has been notified.
    gradient: Option<Box<dyn Tensor>>,
    /// On the full-model replica, the step reports by worker name.
    pub(super) reports: BTreeMap<String, Arc<Buffer>>,
}

impl Worker {
    /// Starts `step` or its remaining lanes. All earlier steps are committed.
    pub(super) fn start_step(
        &mut self,
        model: &mut dyn TensorModel,
        step: u64,
        (lanes, already_accumulated): (Vec<u32>, Vec<u32>),
        global_values: &Arc<Buffer>,
    ) -> Result<()> {
        self.advance_to(model, step, global_values)?;
        let Some(role) = &self.role else { return Ok(()) };
        if !role.layers.clone().all(|layer| self.layers.contains(&layer)) {
            let text = format!(
                "step {step} requires layers {:?}, but this worker is missing some of them",
                role.layers
            );
            return Err(Error::Body(text));
        }
        if self.current_step.is_none() {
            // This is the first step of a layout, so release the layers outside this role. The role does not
            // change until the next layout.
            self.layers = role.layers.clone().collect();
            model.keep(role.layers.clone());
        }
        let correction = std::mem::take(&mut self.correction);
        self.accumulator.must_recompute = !correction.is_empty();
        model.begin_step(&correction)?;
        let ties = Ties::new(model.tied_parameters(role.layers.clone())?, role.layers.clone());
        self.current_step =
            Some(StepState { step, lanes, already_accumulated, ties, ..StepState::default() });
        self.send_tied_weights(model)?;
        self.scatter_if_finished(model)?;
        self.handle_deferred(model)
    }

    /// Runs the next forward or backward pass. Returns false if none is possible until a message arrives.
    ///
    /// Once the stage has its maximum number of lanes in flight, forward and backward passes alternate
    /// (1F1B). Postponed weight gradients fill the time in which the stage would be idle.
    ///
    /// # Errors
    /// Returns the errors of the model, except those of the pass itself, which the leader retries.
    pub(crate) fn run_next_pass(&mut self, model: &mut dyn TensorModel) -> Result<bool> {
        let (Some(current_step), Some(role)) = (&mut self.current_step, &self.role) else { return Ok(false) };
        let in_flight =
            current_step.forward_count - current_step.backward_count + current_step.postponed.len();
        let next_lane = current_step.lanes.get(current_step.forward_count).filter(|_| {
            in_flight < role.max_in_flight as usize && current_step.ties.missing_weights.is_empty()
        });
        if next_lane.is_some_and(|lane| role.stage == 0 || current_step.inputs.contains_key(lane)) {
            self.run_forward(model)?;
        } else if current_step.backward_count < current_step.forward_count
            && current_step.output_gradients.contains_key(&current_step.lanes[current_step.backward_count])
        {
            self.run_backward(model, None)?;
        } else if let Some((lane, loss)) = current_step.postponed.pop_front() {
            self.accumulate(model, (lane, loss), None)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn run_forward(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        let (Some(current_step), Some(role), Some(micro_batches)) =
            (&mut self.current_step, &self.role, &mut self.micro_batches)
        else {
            return Ok(());
        };
        let lane = current_step.lanes[current_step.forward_count];
        current_step.forward_count += 1;
        let (micro_batch, input) =
            (micro_batches.get(current_step.step, lane), current_step.inputs.remove(&lane));
        match model.forward(&micro_batch, role.layers.clone(), input, role.recompute) {
            Err(error) => {
                self.abandon_step(micro_batch, &error);
                Ok(())
            }
            // Run the backward pass before handling any message, since a layout change would discard a
            // half-finished lane.
            Ok(StageOutput::Loss(loss)) => self.run_backward(model, Some(loss)),
            Ok(StageOutput::Activations(output)) => {
                let next_stage = role.next.clone();
                self.send_tensor(
                    next_stage.as_slice(),
                    &PipelineMessage::Activation { tag: self.tag(), lane },
                    &*output,
                )
            }
        }
    }

    /// Runs the next backward pass.
    ///
    /// After this stage has sent its last gradient, it waits for one input-gradient pass in each earlier stage and for
    /// the weight gradients of the first. It postpones that many of its own weight gradients until then.
    fn run_backward(&mut self, model: &mut dyn TensorModel, loss: Option<f64>) -> Result<()> {
        let (Some(current_step), Some(role), Some(micro_batches)) =
            (&mut self.current_step, &self.role, &mut self.micro_batches)
        else {
            return Ok(());
        };
        let lane = current_step.lanes[current_step.backward_count];
        current_step.backward_count += 1;
        let output_gradient = current_step.output_gradients.remove(&lane);
        let later_lanes = current_step.lanes.len() - current_step.backward_count;
        if role.stage > 0 && later_lanes <= role.stage as usize {
            let micro_batch = micro_batches.get(current_step.step, lane);
            match model.backward_input(&micro_batch, role.layers.clone(), output_gradient.as_deref()) {
                Ok(Some(input_gradient)) => {
                    current_step.postponed.push_back((lane, loss));
                    return self.send_input_gradient(lane, &*input_gradient);
                }
                Ok(None) => {}
                Err(error) => {
                    self.abandon_step(micro_batch, &error);
                    return Ok(());
                }
            }
        }
        self.accumulate(model, (lane, loss), output_gradient.as_deref())
    }

    /// Runs the backward pass of `lane`, or what was postponed of it, and adds its gradient to the sums.
    fn accumulate(
        &mut self,
        model: &mut dyn TensorModel,
        (lane, loss): (u32, Option<f64>),
        output_gradient: Option<&dyn Tensor>,
    ) -> Result<()> {
        let (Some(current_step), Some(role), Some(micro_batches)) =
            (&self.current_step, &self.role, &mut self.micro_batches)
        else {
            return Ok(());
        };
        let micro_batch = micro_batches.get(current_step.step, lane);
        let lane_count = micro_batches.spec.lane_count(current_step.step);
        let is_new = current_step.already_accumulated.binary_search(&lane).is_err();
        let outcome = match is_new {
            true => self.accumulator.add(model, (&micro_batch, lane_count), loss, output_gradient),
            false => {
                model.backward(&micro_batch, role.layers.clone(), output_gradient).map(|(_, input)| input)
            }
        };
        let input_gradient = match outcome {
            Ok(input_gradient) => input_gradient,
            Err(error) => {
                self.abandon_step(micro_batch, &error);
                return Ok(());
            }
        };
        if is_new {
            self.accumulator.reports.push(model.lane_report()?);
        }
        if let Some(input_gradient) = input_gradient {
            self.send_input_gradient(lane, &*input_gradient)?;
        }
        self.scatter_if_finished(model)
    }

    fn send_input_gradient(&mut self, lane: u32, gradient: &dyn Tensor) -> Result<()> {
        let previous = self.role.as_ref().and_then(|role| role.previous.clone());
        self.send_tensor(
            previous.as_slice(),
            &PipelineMessage::ActivationGradient { tag: self.tag(), lane },
            gradient,
        )
    }

    /// Reports a failed pass to the leader, and waits for a new layout. The sums are dropped, because a
    /// failed addition may have changed them.
    fn abandon_step(&mut self, MicroBatch { lane, samples, .. }: MicroBatch, error: &Error) {
        (self.current_step, self.accumulator) = (None, Accumulator::default());
        let header =
            PipelineMessage::MicroBatchFailed { view: self.view, lane, samples, error: error.to_string() };
        self.send_to_leader(header, Arc::default());
    }

    /// Sends each replica of the stage its shard of the sums, once all lanes of this pipeline have finished.
    fn scatter_if_finished(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        let (Some(current_step), Some(role)) = (&self.current_step, &self.role) else { return Ok(()) };
        let is_finished =
            current_step.backward_count == current_step.lanes.len() && current_step.postponed.is_empty();
        let Some(pipeline) = role.pipeline.filter(|_| is_finished) else { return Ok(()) };
        // A single pipeline needs no all-reduce. Keeping a copy of the sum would rarely help, because the replacement
        // of a failed stage needs every lane to pass through the other stages again.
        if role.pipelines == 1
            && let Some(gradient) = self.accumulator.take_sum()
        {
            if role.leader_has_copy && role.full_replica != self.name {
                let header = PipelineMessage::ReducedShard { tag: self.tag(), stage: role.stage, shard: 0 };
                let recipients = [role.full_replica.clone()];
                self.send_tensor(&recipients, &header, &*gradient)?;
            }
            return self.exchange_tied_gradients(model, gradient);
        }
        let (tag, replicas, lanes) = (self.tag(), role.replicas.clone(), current_step.lanes.len() as u32);
        if role.stage == 0 {
            self.send_to_leader(PipelineMessage::LanesDone { view: self.view, lanes }, Arc::default());
        }
        for (shard, replica) in replicas.iter().enumerate() {
            let sums = &self.accumulator.sums;
            let mut parts = model.decode_tensor(Arc::default())?; // A pipeline may have no lanes.
            for (_, sum) in sums {
                parts.append(sum.slice(split_range(sum.numel(), shard, replicas.len()))?)?;
            }
            let nodes = sums.iter().map(|(node, _)| *node).collect();
            let header = PipelineMessage::PartialSum { tag, pipeline, nodes };
            match *replica == self.name {
                // The reduction overwrites its terms, but the sums must survive a failure.
                true => self.handle_tensor(model, header, parts.copy()?)?,
                false => self.send_tensor(std::slice::from_ref(replica), &header, &*parts)?,
            }
        }
        Ok(())
    }

    /// Sums this worker's shard in the order of the reduction tree, once the partial sums of all pipelines
    /// have arrived.
    pub(super) fn reduce_shard(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        let (Some(current_step), Some(role), Some(micro_batches)) =
            (&mut self.current_step, &self.role, &self.micro_batches)
        else {
            return Ok(());
        };
        let Some(shard) =
            role.pipeline.filter(|_| current_step.partial_sums.len() == role.pipelines as usize)
        else {
            return Ok(());
        };
        let (lane_count, mut sums) = (micro_batches.spec.lane_count(current_step.step), GradientSums::new());
        for (nodes, parts) in std::mem::take(&mut current_step.partial_sums).into_values() {
            for (index, node) in nodes.iter().enumerate() {
                sums.push((*node, parts.slice(split_range(parts.numel(), index, nodes.len()))?));
            }
            sums = merge_sums(sums, lane_count)?;
        }
        match sums.pop() {
            Some((Node { start: 0, end }, sum)) if end == lane_count && sums.is_empty() => {
                self.broadcast_shard(model, shard, sum)
            }
            _ => Err(Error::Body(format!(
                "the partial sums of step {} do not cover every lane exactly once",
                current_step.step
            ))),
        }
    }

    /// Sends a fully reduced `shard` to all replicas of the stage and to the leader's copy.
    fn broadcast_shard(
        &mut self,
        model: &mut dyn TensorModel,
        shard: u32,
        reduced_shard: Box<dyn Tensor>,
    ) -> Result<()> {
        let Some(role) = &self.role else { return Ok(()) };
        let header = PipelineMessage::ReducedShard { tag: self.tag(), stage: role.stage, shard };
        let recipients = role.replicas.iter().chain(role.leader_has_copy.then_some(&role.full_replica));
        let recipients: Vec<String> = recipients.filter(|name| **name != self.name).cloned().collect();
        self.send_tensor(&recipients, &header, &*reduced_shard)?;
        self.handle_tensor(model, header, reduced_shard)
    }

    /// Assembles the gradient once all shards have arrived.
    pub(super) fn assemble_gradient(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        let (Some(current_step), Some(role)) = (&mut self.current_step, &self.role) else { return Ok(()) };
        let stages = if role.pipeline.is_some() { 1 } else { role.stages };
        if current_step.reduced_shards.len() < (stages * role.pipelines) as usize {
            return Ok(());
        }
        let gradient = tensor::concatenate(std::mem::take(&mut current_step.reduced_shards).into_values())?;
        self.exchange_tied_gradients(model, gradient)
    }

    /// Sends the borrowed parts of the stage's `gradient` over all lanes, and waits for those of other stages.
    fn exchange_tied_gradients(
        &mut self,
        model: &mut dyn TensorModel,
        gradient: Box<dyn Tensor>,
    ) -> Result<()> {
        self.return_tied_gradients(model, &*gradient)?;
        self.with_step(|current_step| current_step.awaiting_ties = Some(gradient));
        self.complete_gradient(model)
    }

    /// Sums the gradients of tied parameters once all have arrived, and reports the step for review.
    pub(super) fn complete_gradient(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        let (Some(current_step), Some(role)) = (&mut self.current_step, &self.role) else { return Ok(()) };
        let StepState { step, awaiting_ties, ties, .. } = current_step;
        let Some(gradient) = awaiting_ties.take_if(|_| ties.has_all_gradients()) else { return Ok(()) };
        let may_be_in_transit = self.has_data_plane && role.pipelines > 1;
        let (step, gradient) = (*step, ties.sum_gradients(gradient, may_be_in_transit)?);
        if role.pipeline.is_some() {
            self.send_report(model, step, &*gradient)?;
        }
        self.with_step(|current_step| current_step.gradient = Some(gradient));
        self.finish_step(model)
    }

    /// Notifies the leader once the gradient is complete. The full-model replica first reviews the reports.
    pub(super) fn finish_step(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        let (Some(current_step), Some(role)) = (&mut self.current_step, &self.role) else { return Ok(()) };
        let is_reviewer = role.full_replica == self.name;
        if (current_step.gradient.is_none() && self.store.is_none())
            || (is_reviewer && current_step.reports.len() < (role.stages * role.pipelines) as usize)
        {
            return Ok(());
        }
        let (gradient, reports) = (current_step.gradient.take(), std::mem::take(&mut current_step.reports));
        let reviewed = is_reviewer.then(|| review(model, current_step.step, gradient.as_deref(), &reports));
        let (verdict, body) = reviewed.transpose()?.unzip();
        let (losses, digest) = (self.accumulator.losses.clone(), self.accumulator.digest);
        let (step, busy_seconds) = (current_step.step, std::mem::take(&mut self.busy_seconds));
        let header =
            PipelineMessage::StepDone { view: self.view, step, losses, digest, verdict, busy_seconds };
        self.pending_gradient = gradient;
        self.send_to_leader(header, Arc::new(body.unwrap_or_default()));
        Ok(())
    }
}
