//! The worker state machine. A worker either runs one pipeline stage or is the *full-model replica*, which
//! holds all layers on the leader's machine. See [`crate::protocol`] for the terms *view* and *global
//! values*.
//!
//! Messages enter through [`Worker::handle`] and leave through [`Worker::outbox`] and [`Worker::transfers`]. In
//! between, [`Worker::run_next_pass`] runs one pass at a time. The worker uses no sockets or clocks.

mod accumulator;
mod review;
mod step;
mod ties;
mod transfer;

use crate::checkpoint::LayerStore;
use crate::history::History;
use crate::model::MicroBatches;
use crate::protocol::{Envelope, Machine, PipelineMessage, Role, StepTag, Term, WorkerState};
use crate::serialized_layer::SerializedLayer;
use crate::tensor::Tensor;
use crate::tensor_model::TensorModel;
use accumulator::Accumulator;
use dunlin_comm::{Buffer, RankFailure, Result};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use step::StepState;
pub(crate) use transfer::DownloadRequest;
use transfer::UploadRequest;

/// The state of one worker.
pub(crate) struct Worker {
    name: String,
    /// The leader's name.
    pub(crate) leader: String,
    /// The full name of the leader that has admitted this worker since its last join request, if any.
    pub(crate) admitted_by: Option<String>,
    /// The term of the last leader that admitted this worker.
    term: Term,
    machine: Machine,
    /// See [`TensorModel::fingerprint`].
    pub(crate) fingerprint: Buffer,
    /// See [`TensorModel::stage_memory_mib`].
    pub(crate) memory_mib: Option<u64>,
    micro_batches: Option<MicroBatches>,
    /// The run ID.
    run: u64,
    /// The worker ID that the last leader assigned.
    id: Option<u64>,
    view: u64,
    /// Number of steps applied to its layers.
    steps: u64,
    history: History,
    layers: BTreeSet<u32>,
    role: Option<Role>,
    /// The layers that it has yet to receive.
    fetching: BTreeSet<u32>,
    /// Those of them that it has not requested yet, with their sources.
    unrequested: VecDeque<(u32, String)>,
    /// The received parts of those that it has requested.
    incoming_layers: BTreeMap<u32, Buffer>,
    /// The layers of which it has sent only some parts in this layout, by recipient.
    outgoing_layers: BTreeMap<(String, u32), Box<dyn SerializedLayer>>,
    fetched_bytes: u64,
    /// On a leader without a copy of the model, the checkpoints that take the place of its layers.
    pub(crate) store: Option<Box<dyn LayerStore>>,
    /// The layers that the driver must copy and upload before it passes on another message.
    pub(crate) upload_request: Option<UploadRequest>,
    /// The downloads that the driver must start.
    pub(crate) download_requests: Vec<DownloadRequest>,
    /// Whether a download has failed, and no upload has succeeded since.
    has_download_failed: bool,
    /// The gradient of its layers for the next step, summed over all lanes but not yet applied.
    pending_gradient: Option<Box<dyn Tensor>>,
    global_values: Arc<Buffer>,
    /// The pending preemption notice, with the seconds remaining if known.
    notice: Option<Option<f64>>,
    current_step: Option<StepState>,
    accumulator: Accumulator,
    /// See [`WorkerState::discard_view`].
    discard_view: u64,
    /// The correction for the next attempt at the current step.
    correction: Arc<Buffer>,
    /// Messages for a future view or step.
    deferred: Vec<(String, PipelineMessage, Body)>,
    /// The time spent computing since the last step was reported, which the driver measures.
    pub(crate) busy_seconds: f64,
    pub(crate) outbox: Vec<Envelope>,
    /// The tag with which the current layout began, if this worker has a role in it.
    pub(crate) generation: Option<StepTag>,
    /// Whether tensors for other stages go to `transfers` instead of the outbox.
    pub(crate) has_data_plane: bool,
    pub(crate) transfers: Vec<Transfer>,
    pub(crate) stop_reason: Option<StopReason>,
}

/// The body of an incoming message.
pub(crate) enum Body {
    Bytes(Arc<Buffer>),
    /// A tensor from the data plane, or from this worker.
    Tensor(Box<dyn Tensor>),
}

impl From<Arc<Buffer>> for Body {
    fn from(bytes: Arc<Buffer>) -> Body {
        Body::Bytes(bytes)
    }
}

/// An outgoing message for the [data plane](crate::DataPlane).
pub(crate) struct Transfer {
    pub(crate) to: String,
    pub(crate) header: PipelineMessage,
    pub(crate) tensor: Box<dyn Tensor>,
}

/// The reason why a worker has stopped.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StopReason {
    /// All steps are done.
    Finished,
    /// The run continues without this worker.
    Left,
    /// Another process failed and reported the error. Holds the exit status.
    Failed(u8),
    /// The leader rejected this worker for the given reason.
    Rejected(String),
}

impl Worker {
    /// Creates a worker that holds `layers` after `steps` steps, and the global values of the last step.
    pub(crate) fn new(
        (name, leader): (String, String),
        machine: Machine,
        layers: Range<u32>,
        (steps, global_values): (u64, Arc<Buffer>),
    ) -> Worker {
        Worker {
            name,
            leader,
            admitted_by: None,
            term: Term::default(),
            machine,
            fingerprint: Buffer::new(),
            memory_mib: None,
            micro_batches: None,
            run: 0,
            id: None,
            view: 0,
            steps,
            history: History::default(),
            layers: layers.collect(),
            role: None,
            fetching: BTreeSet::new(),
            fetched_bytes: 0,
            unrequested: VecDeque::new(),
            incoming_layers: BTreeMap::new(),
            outgoing_layers: BTreeMap::new(),
            store: None,
            upload_request: None,
            download_requests: Vec::new(),
            has_download_failed: false,
            pending_gradient: None,
            global_values,
            notice: None,
            current_step: None,
            accumulator: Accumulator::default(),
            discard_view: 0,
            correction: Arc::default(),
            deferred: Vec::new(),
            busy_seconds: 0.0,
            outbox: Vec::new(),
            generation: None,
            has_data_plane: false,
            transfers: Vec::new(),
            stop_reason: None,
        }
    }

    /// Returns the step count and the last global values, if this worker holds all `layers` layers.
    pub(crate) fn full_model_progress(&self, layers: u32) -> Option<(u64, Arc<Buffer>)> {
        let has_all = self.layers.len() == layers as usize && self.fetching.is_empty();
        has_all.then(|| (self.steps, self.global_values.clone()))
    }

    /// Returns whether a preemption notice is pending.
    pub(crate) fn is_draining(&self) -> bool {
        self.notice.is_some()
    }

    /// Returns whether the worker is part of a layout.
    pub(crate) fn has_role(&self) -> bool {
        self.role.is_some()
    }

    /// Abandons any work in progress and sends a join request to the leader.
    pub(crate) fn join(&mut self) {
        self.current_step = None;
        (self.role, self.generation) = (None, None);
        self.transfers.clear();
        self.admitted_by = None;
        self.accumulator = Accumulator::default();
        self.correction = Arc::default();
        let worker_state = WorkerState {
            run: self.run,
            id: self.id,
            term: self.term,
            view: self.view,
            steps: self.steps,
            layers: self.layers.iter().copied().collect(),
            has_pending_gradient: self.pending_gradient.is_some(),
            discard_view: self.discard_view,
            history: self.history.clone(),
            memory_mib: self.memory_mib,
        };
        let header = PipelineMessage::Join {
            machine: self.machine.clone(),
            worker_state,
            fingerprint_bytes: self.fingerprint.len(),
        };
        let body = [self.fingerprint.bytes(), self.global_values.bytes()].concat();
        self.send_to_leader(header, Arc::new(Buffer::from(&body[..])));
        if let Some(notice_s) = self.notice {
            self.drain(notice_s); // A new leader may not know about the notice.
        }
    }

    /// Reports a preemption notice, with the seconds remaining if known.
    pub(crate) fn drain(&mut self, notice_s: Option<f64>) {
        self.notice = Some(notice_s);
        self.send_to_leader(PipelineMessage::Draining { notice_s }, Arc::default());
    }

    /// Withdraws the preemption notice.
    pub(crate) fn cancel_drain(&mut self) {
        self.notice = None;
        self.send_to_leader(PipelineMessage::CancelDrain, Arc::default());
    }

    /// Reports a broken connection to `peer`, which may have lost messages of the current step.
    pub(crate) fn report_unreachable(&mut self, peer: String, cause: String) {
        self.send_to_leader(PipelineMessage::PeerUnreachable { peer, cause, view: None }, Arc::default());
    }

    /// Reports that the data plane of the current layout has lost a tensor to or from `peer`.
    pub(crate) fn report_failed_transfer(&mut self, peer: String, cause: String) {
        let view = Some(self.view);
        self.send_to_leader(PipelineMessage::PeerUnreachable { peer, cause, view }, Arc::default());
    }

    fn send_to_leader(&mut self, header: PipelineMessage, body: Arc<Buffer>) {
        self.outbox.push(Envelope { to: self.leader.clone(), header, body });
    }

    /// Sends a message to a worker, or handles it directly if it is for this one.
    fn send(
        &mut self,
        model: &mut dyn TensorModel,
        to: &str,
        header: PipelineMessage,
        body: Arc<Buffer>,
    ) -> Result<()> {
        if to == self.name {
            return self.handle(model, &self.name.clone(), header, body);
        }
        self.outbox.push(Envelope { to: to.into(), header, body });
        Ok(())
    }

    /// Sends a tensor to other processes. Its values must not change until they have received it.
    fn send_tensor(
        &mut self,
        recipients: &[String],
        header: &PipelineMessage,
        tensor: &dyn Tensor,
    ) -> Result<()> {
        let full_replica = self.role.as_ref().map(|role| &role.full_replica);
        let mut bytes: Option<Arc<Buffer>> = None;
        for to in recipients.iter().cloned() {
            let header = header.clone();
            if self.has_data_plane && Some(&to) != full_replica {
                self.transfers.push(Transfer { to, header, tensor: tensor.slice(0..tensor.numel())? });
                continue;
            }
            let body = match bytes {
                Some(body) => body,
                None => Arc::new(tensor.to_buffer()?),
            };
            bytes = Some(body.clone());
            self.outbox.push(Envelope { to, header, body });
        }
        Ok(())
    }

    /// Handles a message from `from`.
    ///
    /// # Errors
    /// Returns the errors of the model.
    pub(crate) fn handle(
        &mut self,
        model: &mut dyn TensorModel,
        from: &str,
        header: PipelineMessage,
        body: impl Into<Body>,
    ) -> Result<()> {
        let body = body.into();
        let (current, tag) = (self.tag(), tag_of(&header));
        match tag {
            // A peer may have been welcomed to a new term before this worker.
            Some(tag) if tag.term != current.term || tag > current => {
                self.deferred.push((from.into(), header, body));
                return Ok(());
            }
            Some(tag) if tag < current => return Ok(()), // The view or step is obsolete.
            None if !self.obeys(from, &header) => return Ok(()),
            _ => {}
        }
        let body = match body {
            Body::Tensor(tensor) => return self.handle_tensor(model, header, tensor),
            Body::Bytes(bytes) if header.carries_tensor() => {
                let tensor = model.decode_tensor(bytes)?;
                return self.handle_tensor(model, header, tensor);
            }
            Body::Bytes(bytes) => bytes,
        };
        match header {
            PipelineMessage::Welcome { spec, run, term, id } => {
                (self.micro_batches, self.run) = (Some(MicroBatches::new(spec)), run);
                (self.admitted_by, self.term, self.id) = (Some(from.into()), term, Some(id));
                self.deferred.retain(|(_, header, _)| tag_of(header).is_some_and(|tag| tag.term == term));
            }
            PipelineMessage::Probe => self.send_to_leader(PipelineMessage::ProbeReply, Arc::default()),
            PipelineMessage::Layout { view, steps, history, role, fetch } if view > self.view => {
                self.history = history;
                self.start_layout(model, (view, steps), role, fetch, body)?;
            }
            PipelineMessage::FetchLayer { layer, offset, can_download, .. } => {
                self.answer_fetch(model, from, (layer, offset), can_download)?
            }
            PipelineMessage::DownloadLayer { tag, stored } if self.fetching.contains(&stored.layer) => {
                self.download_requests.push(DownloadRequest { tag, from: from.into(), stored })
            }
            PipelineMessage::LayerState { layer, offset, size, .. } if self.fetching.contains(&layer) => {
                self.receive_part(model, from, (layer, offset, size), &body)?;
            }
            PipelineMessage::StageUploads { view, sources } if view == self.view => {
                self.stage_uploads(sources)?
            }
            PipelineMessage::UploadLayers { layers, .. } => self.request_upload(layers, body),
            PipelineMessage::CommitUploads { view, checksums } => {
                self.commit_checkpoint(view, &checksums, &body)?
            }
            PipelineMessage::StartStep { view, step, last_commit, lanes, already_accumulated }
                if view == self.view =>
            {
                last_commit.into_iter().for_each(|commit| self.history.push(commit));
                self.start_step(model, step, (lanes, already_accumulated), &body)?
            }
            PipelineMessage::Report { .. } => {
                self.with_step(|current_step| current_step.reports.insert(from.into(), body));
                self.finish_step(model)?;
            }
            PipelineMessage::Discard { view } if view > self.view => {
                (self.view, self.discard_view, self.correction) = (view, view, body);
                (self.current_step, self.pending_gradient, self.accumulator) =
                    (None, None, Accumulator::default());
            }
            PipelineMessage::Rejected { reason } => self.stop_reason = Some(StopReason::Rejected(reason)),
            PipelineMessage::Exit => self.stop_reason = Some(StopReason::Left),
            PipelineMessage::Finished { steps } => {
                self.advance_to(model, steps, &body)?;
                self.stop_reason = Some(StopReason::Finished);
            }
            // The leader lost state that it cannot recover in memory. Wait for the next leader, which resumes
            // from the checkpoint.
            PipelineMessage::Failed { status: RankFailure::GONE, .. } => {}
            PipelineMessage::Failed { status, .. } => self.stop_reason = Some(StopReason::Failed(status)),
            _ => {}
        }
        Ok(())
    }

    /// Handles a message of the current step whose body is a tensor.
    fn handle_tensor(
        &mut self,
        model: &mut dyn TensorModel,
        header: PipelineMessage,
        tensor: Box<dyn Tensor>,
    ) -> Result<()> {
        match header {
            PipelineMessage::Activation { lane, .. } => {
                self.with_step(|current_step| current_step.inputs.insert(lane, tensor))
            }
            PipelineMessage::ActivationGradient { lane, .. } => {
                self.with_step(|current_step| current_step.output_gradients.insert(lane, tensor))
            }
            PipelineMessage::PartialSum { pipeline, nodes, .. } => {
                self.with_step(|current_step| current_step.partial_sums.insert(pipeline, (nodes, tensor)));
                self.reduce_shard(model)?;
            }
            PipelineMessage::ReducedShard { stage, shard, .. } => {
                self.with_step(|current_step| current_step.reduced_shards.insert((stage, shard), tensor));
                self.assemble_gradient(model)?;
            }
            PipelineMessage::TiedWeights { parameter, .. } => {
                self.receive_tied_weights(model, parameter, tensor)?
            }
            PipelineMessage::TiedGradient { parameter, copy, .. } => {
                self.with_step(|step| step.ties.received_gradients.insert((parameter, copy), tensor));
                self.complete_gradient(model)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns whether to accept a leader's message from `from`, which may have been deposed.
    fn obeys(&self, from: &str, header: &PipelineMessage) -> bool {
        match (header, &self.admitted_by) {
            (_, Some(leader)) => from == leader,
            (PipelineMessage::Welcome { term, .. }, None) => !self.term.supersedes(*term),
            (_, None) => matches!(header, PipelineMessage::Rejected { .. } | PipelineMessage::Exit),
        }
    }

    /// Returns the tag of the current step. Its `step` field is the step index plus one, or 0 if no step has
    /// started in the current view, so that layer transfers sort before all steps.
    fn tag(&self) -> StepTag {
        StepTag {
            term: self.term,
            view: self.view,
            step: self.current_step.as_ref().map_or(0, |current_step| current_step.step + 1),
        }
    }

    /// Updates the step in progress, if there is one.
    fn with_step<T>(&mut self, update: impl FnOnce(&mut StepState) -> T) {
        if let Some(current_step) = &mut self.current_step {
            update(current_step);
        }
    }

    /// Advances to `steps` committed steps. Applies the pending gradient if this worker's layers are one step
    /// behind, and drops the layers if they cannot catch up.
    fn advance_to(
        &mut self,
        model: &mut dyn TensorModel,
        steps: u64,
        global_values: &Arc<Buffer>,
    ) -> Result<()> {
        self.accumulator.reset_for(steps, self.role.as_ref().map_or(0..0, |role| role.layers.clone()));
        let pending = self.pending_gradient.take();
        if steps == self.steps + 1
            && let (Some(gradient), Some(first), Some(last)) =
                (pending, self.layers.first(), self.layers.last())
        {
            model.apply(self.steps, *first..last + 1, gradient, global_values)?;
        } else if steps != self.steps {
            self.layers.clear();
        }
        // Keep the global values, because a new leader may need them.
        (self.steps, self.global_values) = (steps, global_values.clone());
        Ok(())
    }

    fn start_layout(
        &mut self,
        model: &mut dyn TensorModel,
        (view, steps): (u64, u64),
        role: Option<Role>,
        fetch: Vec<(u32, String)>,
        global_values: Arc<Buffer>,
    ) -> Result<()> {
        self.current_step = None;
        (self.view, self.role, self.fetched_bytes) = (view, role, 0);
        self.generation = self.role.is_some().then(|| self.tag());
        self.transfers.clear();
        self.incoming_layers.clear();
        self.outgoing_layers.clear();
        self.advance_to(model, steps, &global_values)?;
        self.start_fetching(model, fetch)?;
        self.handle_deferred(model)
    }

    /// Retries the deferred messages.
    fn handle_deferred(&mut self, model: &mut dyn TensorModel) -> Result<()> {
        for (from, header, body) in std::mem::take(&mut self.deferred) {
            self.handle(model, &from, header, body)?;
        }
        Ok(())
    }
}

/// Returns the tag of a message between workers, or `None` for a message from the leader.
fn tag_of(header: &PipelineMessage) -> Option<StepTag> {
    match header {
        PipelineMessage::FetchLayer { tag, .. }
        | PipelineMessage::LayerState { tag, .. }
        | PipelineMessage::DownloadLayer { tag, .. }
        | PipelineMessage::UploadLayers { tag, .. }
        | PipelineMessage::Activation { tag, .. }
        | PipelineMessage::ActivationGradient { tag, .. }
        | PipelineMessage::PartialSum { tag, .. }
        | PipelineMessage::ReducedShard { tag, .. }
        | PipelineMessage::TiedWeights { tag, .. }
        | PipelineMessage::TiedGradient { tag, .. }
        | PipelineMessage::Report { tag } => Some(*tag),
        _ => None,
    }
}

/// Omits gradients and parameters.
impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} in view {} after {} steps with {:?}, ", self.name, self.view, self.steps, self.layers)?;
        write!(f, "fetching {:?}, at {:?}, role {:?}", self.fetching, self.current_step, self.role)
    }
}
