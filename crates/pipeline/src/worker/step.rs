//! A worker's part of a step: the forward and backward passes of its lanes (micro-batches), followed by an
//! all-reduce across pipelines in which each replica sums one shard.

use super::accumulator::{Sums, fold};
use super::review::review;
use super::{Worker, as_floats};
use crate::model::{ForwardOutput, Gradient, LayeredModel, part};
use crate::protocol::{PipelineMessage, SalvagedLanes};
use dunlin_comm::collective::Node;
use dunlin_comm::{Buffer, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state of the step in progress.
#[derive(Debug, Default)]
pub(super) struct StepState {
    pub(super) step: u64,
    /// The lanes of this pipeline.
    lanes: Vec<u32>,
    /// Number of lanes whose forward pass has run.
    forward_count: usize,
    /// Number of lanes whose backward pass has run.
    backward_count: usize,
    /// See [`SalvagedLanes::in_this_stage`].
    already_accumulated: Vec<u32>,
    pub(super) inputs: BTreeMap<u32, Arc<Buffer>>,
    pub(super) output_gradients: BTreeMap<u32, Arc<Buffer>>,
    /// Partial sums of this worker's gradient shard, by pipeline.
    pub(super) parts: BTreeMap<u32, (Vec<Node>, Arc<Buffer>)>,
    /// Gradient shards summed over all lanes, by stage and shard.
    pub(super) totals: BTreeMap<(u32, u32), Arc<Buffer>>,
    /// On the full-model replica, the step reports by worker name.
    pub(super) reports: BTreeMap<String, Arc<Buffer>>,
}

impl Worker {
    /// Starts `step` or its remaining lanes. All earlier steps are committed.
    pub(super) fn start_step(
        &mut self,
        model: &mut dyn LayeredModel,
        (step, salvaged): (u64, SalvagedLanes),
        global_values: &Arc<Buffer>,
    ) -> Result<()> {
        self.advance_to(model, step, global_values)?;
        let (Some(role), Some(passes)) = (&self.role, &self.passes) else { return Ok(()) };
        if !role.layers.clone().all(|layer| self.layers.contains(&layer)) {
            let text = format!(
                "step {step} requires layers {:?}, but this worker is missing some of them",
                role.layers
            );
            return Err(Error::Body(text));
        }
        if self.active.is_none() {
            // This is the first step of a layout, so release the layers outside this role. The role does not
            // change until the next layout.
            self.layers = role.layers.clone().collect();
            model.keep(role.layers.clone());
        }
        let correction = std::mem::take(&mut self.correction);
        self.accumulator.is_corrected = !correction.is_empty();
        model.begin_step(&correction)?;
        let remaining: Vec<u32> = (0..passes.spec.lanes_of(step))
            .filter(|lane| salvaged.in_all_stages.binary_search(lane).is_err())
            .collect();
        let assigned =
            role.pipeline.map(|pipeline| part(remaining.len(), pipeline as usize, role.pipelines as usize));
        let lanes = remaining[assigned.unwrap_or_default()].to_vec();
        self.active = Some(StepState {
            step,
            lanes,
            already_accumulated: salvaged.in_this_stage,
            ..StepState::default()
        });
        self.scatter_if_finished(model)?;
        self.handle_deferred(model)
    }

    /// Runs the next forward or backward pass. Returns false if none is possible until a message arrives.
    ///
    /// Once the stage has its maximum number of lanes in flight, forward and backward passes alternate
    /// (1F1B).
    ///
    /// # Errors
    /// Returns the errors of the model.
    pub(crate) fn work(&mut self, model: &mut dyn LayeredModel) -> Result<bool> {
        let (Some(active), Some(role)) = (&self.active, &self.role) else { return Ok(false) };
        let next_lane = active
            .lanes
            .get(active.forward_count)
            .filter(|_| active.forward_count - active.backward_count < role.max_in_flight as usize);
        if next_lane.is_some_and(|lane| role.stage == 0 || active.inputs.contains_key(lane)) {
            self.run_forward(model)?;
        } else if active.backward_count < active.forward_count
            && active.output_gradients.contains_key(&active.lanes[active.backward_count])
        {
            self.run_backward(model, None)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn run_forward(&mut self, model: &mut dyn LayeredModel) -> Result<()> {
        let (Some(active), Some(role), Some(passes)) = (&mut self.active, &self.role, &mut self.passes)
        else {
            return Ok(());
        };
        let lane = active.lanes[active.forward_count];
        active.forward_count += 1;
        let (pass, input) = (passes.get(active.step, lane), active.inputs.remove(&lane));
        match model.forward(&pass, role.layers.clone(), input, role.recompute)? {
            // Run the backward pass before handling any message, since a layout change would discard a
            // half-finished lane.
            ForwardOutput::Loss(loss) => self.run_backward(model, Some(loss)),
            ForwardOutput::On(output) => {
                let next_stage = role.next.clone().unwrap_or_default();
                self.send(
                    model,
                    &next_stage,
                    PipelineMessage::Activation { tag: self.tag(), lane },
                    Arc::new(output),
                )
            }
        }
    }

    fn run_backward(&mut self, model: &mut dyn LayeredModel, loss: Option<f64>) -> Result<()> {
        let (Some(active), Some(role), Some(passes)) = (&mut self.active, &self.role, &mut self.passes)
        else {
            return Ok(());
        };
        let lane = active.lanes[active.backward_count];
        active.backward_count += 1;
        let (pass, output_gradient) = (passes.get(active.step, lane), active.output_gradients.remove(&lane));
        let backward = |accumulator: &mut Gradient| {
            model.backward(&pass, role.layers.clone(), output_gradient, accumulator)
        };
        let input_gradient = match active.already_accumulated.binary_search(&lane) {
            Ok(_) => backward(&mut Gradient::default())?,
            Err(_) => {
                let input_gradient =
                    self.accumulator.add((&pass, passes.spec.lanes_of(active.step)), loss, backward)?;
                self.accumulator.reports.push(model.lane_report()?);
                input_gradient
            }
        };
        if let (Some(input_gradient), Some(previous)) = (input_gradient, role.previous.clone()) {
            self.send(
                model,
                &previous,
                PipelineMessage::ActivationGradient { tag: self.tag(), lane },
                Arc::new(input_gradient),
            )?;
        }
        self.scatter_if_finished(model)
    }

    /// Sends each replica of the stage its shard of the sums, once all lanes of this pipeline have finished.
    fn scatter_if_finished(&mut self, model: &mut dyn LayeredModel) -> Result<()> {
        let (Some(active), Some(role)) = (&self.active, &self.role) else { return Ok(()) };
        let Some(pipeline) = role.pipeline.filter(|_| active.backward_count == active.lanes.len()) else {
            return Ok(());
        };
        if let (1, [(_, sum)]) = (role.pipelines, &self.accumulator.sums[..]) {
            return self.broadcast_shard(model, 0, concatenate([&sum[..]].into_iter()));
        }
        let (tag, replicas) = (self.tag(), role.replicas.clone());
        for (shard, replica) in replicas.iter().enumerate() {
            let sums = &self.accumulator.sums;
            let body = concatenate(sums.iter().map(|(_, sum)| &sum[part(sum.len(), shard, replicas.len())]));
            let nodes = sums.iter().map(|(node, _)| *node).collect();
            self.send(model, replica, PipelineMessage::PartialSum { tag, pipeline, nodes }, body)?;
        }
        Ok(())
    }

    /// Sums this worker's shard in the order of the reduction tree, once the partial sums of all pipelines
    /// have arrived.
    pub(super) fn reduce_shard(&mut self, model: &mut dyn LayeredModel) -> Result<()> {
        let (Some(active), Some(role), Some(passes)) = (&mut self.active, &self.role, &self.passes) else {
            return Ok(());
        };
        let Some(shard) = role.pipeline.filter(|_| active.parts.len() == role.pipelines as usize) else {
            return Ok(());
        };
        let (lane_count, mut sums) = (passes.spec.lanes_of(active.step), Sums::new());
        for (nodes, body) in std::mem::take(&mut active.parts).into_values() {
            let values = as_floats(&body);
            sums.extend(
                nodes
                    .iter()
                    .enumerate()
                    .map(|(index, node)| (*node, values[part(values.len(), index, nodes.len())].to_vec())),
            );
            sums = fold(sums, lane_count);
        }
        match &sums[..] {
            [(Node { start: 0, end }, sum)] if *end == lane_count => {
                self.broadcast_shard(model, shard, concatenate([&sum[..]].into_iter()))
            }
            _ => Err(Error::Body(format!(
                "the partial sums of step {} do not cover every lane exactly once",
                active.step
            ))),
        }
    }

    /// Sends a fully reduced `shard` to all replicas of the stage and to the full-model replica.
    fn broadcast_shard(
        &mut self,
        model: &mut dyn LayeredModel,
        shard: u32,
        total: Arc<Buffer>,
    ) -> Result<()> {
        let Some(role) = &self.role else { return Ok(()) };
        let head = PipelineMessage::ReducedShard { tag: self.tag(), stage: role.stage, shard };
        let mut recipients = role.replicas.clone();
        recipients.push(role.full_replica.clone());
        recipients.dedup(); // When training alone, this worker is also the full-model replica.
        for recipient in recipients {
            self.send(model, &recipient, head.clone(), total.clone())?;
        }
        self.send_report(model)
    }

    /// Assembles the gradient once all shards have arrived, and notifies the leader.
    pub(super) fn finish_step(&mut self, model: &mut dyn LayeredModel) -> Result<()> {
        let (Some(active), Some(role)) = (&mut self.active, &self.role) else { return Ok(()) };
        let stages = if role.pipeline.is_some() { 1 } else { role.stages };
        let (senders, is_full_replica) = ((stages * role.pipelines) as usize, role.full_replica == self.name);
        if active.totals.len() < senders || (is_full_replica && active.reports.len() < senders) {
            return Ok(());
        }
        let mut totals: Vec<Arc<Buffer>> = std::mem::take(&mut active.totals).into_values().collect();
        let gradient = match totals.len() {
            1 => totals.remove(0),
            _ => concatenate(totals.iter().map(|total| as_floats(total))),
        };
        let reviewed = is_full_replica.then(|| review(model, active.step, &gradient, &active.reports));
        let (verdict, body) = reviewed.transpose()?.unzip();
        let (losses, digest) = (self.accumulator.losses.clone(), self.accumulator.digest);
        let head = PipelineMessage::StepDone { view: self.view, step: active.step, losses, digest, verdict };
        self.pending_gradient = Some(gradient);
        self.send_to_leader(head, Arc::new(body.unwrap_or_default()));
        Ok(())
    }
}

/// Concatenates `chunks` with a single copy.
fn concatenate<'a>(chunks: impl Iterator<Item = &'a [f32]> + Clone) -> Arc<Buffer> {
    let mut buffer = Buffer::zeroed(chunks.clone().map(size_of_val).sum());
    let mut offset = 0;
    for chunk in chunks {
        buffer.slice_mut(offset, chunk.len()).unwrap_or_default().copy_from_slice(chunk);
        offset += size_of_val(chunk);
    }
    Arc::new(buffer)
}
