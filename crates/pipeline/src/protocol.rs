//! The messages between the leader and the workers. The documentation of each message describes its body.
//!
//! The *global values* of a step are the result of [`crate::TensorModel::settle`], such as the gradient
//! norm. The *view* is a counter that the leader increments for each new layout and each repeated attempt at
//! a step, so that stale messages can be dropped. A *lane* is a micro-batch.

use dunlin_comm::collective::Node;
use dunlin_comm::{Buffer, Channel, Error, RankFailure};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use crate::history::{Commit, History};
use crate::model::TrainingSpec;

/// The channel of all pipeline messages. The model keeps the received tensors, so it would have to copy pooled ones.
pub(crate) const CHANNEL: Channel = Channel::UNPOOLED;

/// A leader's tenure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Term {
    /// An ID of the run directory. The leaders of a run that has no shared directory cannot be ordered.
    pub(crate) directory: u64,
    /// The position of the leader's takeover in the directory's commit log.
    pub(crate) number: u64,
}

impl Term {
    /// Returns whether the leader of this term has deposed the leader of `other`.
    pub(crate) fn supersedes(self, other: Term) -> bool {
        self.directory == other.directory && self.number > other.number
    }
}

/// A worker's description of its machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    /// The host name.
    pub host: String,
    /// The availability zone, if known.
    pub zone: Option<String>,
    /// Whether the machine is on-demand and thus never preempted.
    #[doc(alias = "on_demand")]
    pub stays: bool,
}

/// The state that a worker reports when it joins.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct WorkerState {
    /// The ID of its previous run, or 0 if there was none.
    pub(crate) run: u64,
    /// Its worker ID in that run.
    pub(crate) id: Option<u64>,
    /// The term of its last leader.
    pub(crate) term: Term,
    /// The latest view that it knows.
    pub(crate) view: u64,
    /// Number of steps applied to its layers.
    pub(crate) steps: u64,
    /// The layers that it holds.
    pub(crate) layers: Vec<u32>,
    /// Whether it holds the gradient of the next step.
    pub(crate) has_pending_gradient: bool,
    /// The view of the last [`PipelineMessage::Discard`] it received. Gradients from earlier views may be
    /// invalid.
    pub(crate) discard_view: u64,
    /// The last of the steps applied to its layers.
    pub(crate) history: History,
    /// See [`crate::TensorModel::stage_memory_mib`].
    pub(crate) memory_mib: Option<u64>,
}

/// A worker's assignment in a layout.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Role {
    /// The worker's pipeline, or `None` for a full-model replica that runs no stage.
    pub(crate) pipeline: Option<u32>,
    pub(crate) stage: u32,
    pub(crate) pipelines: u32,
    pub(crate) stages: u32,
    pub(crate) layers: Range<u32>,
    /// Whether to recompute activations in the backward pass.
    pub(crate) recompute: bool,
    /// Maximum number of lanes in flight.
    pub(crate) max_in_flight: u32,
    /// The name of the previous stage's worker.
    pub(crate) previous: Option<String>,
    /// The name of the next stage's worker.
    pub(crate) next: Option<String>,
    /// The workers that run this stage, including this one, indexed by pipeline.
    pub(crate) replicas: Vec<String>,
    /// The name of the full-model replica.
    pub(crate) full_replica: String,
    /// Whether that replica holds the model. If not, it receives only a summary of the gradient.
    pub(crate) leader_has_copy: bool,
    /// The layers and the worker of each other stage in this pipeline.
    pub(crate) other_stages: Vec<(Range<u32>, String)>,
}

/// The term, view and step to which a message belongs. A repeated step has a new view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct StepTag {
    pub(crate) term: Term,
    pub(crate) view: u64,
    pub(crate) step: u64,
}

/// The location of a layer in a committed checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoredLayer {
    /// The path or URL of the checkpoint.
    pub(crate) directory: PathBuf,
    pub(crate) layer: u32,
    /// The entry in the manifest. Format 0 has none.
    pub(crate) checksum: Option<String>,
}

/// The full-model replica's decision on a finished step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Accept { loss_scale: f64 },
    Repeat,
    Diverged { worker: String, reason: String },
}

/// The header of a protocol message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum PipelineMessage {
    /// Worker to leader: a request to join. Body: its fingerprint, followed by the last global values that
    /// it received.
    Join {
        machine: Machine,
        worker_state: WorkerState,
        fingerprint_bytes: usize,
    },
    /// Leader to worker: the training settings, the run ID, the leader's term and the worker's ID.
    Welcome {
        spec: TrainingSpec,
        run: u64,
        term: Term,
        id: u64,
    },
    /// Leader to worker: a link probe, answered immediately with [`PipelineMessage::ProbeReply`]. Body:
    /// padding.
    Probe,
    ProbeReply,
    /// Leader to all: `steps` steps are committed; take this role and fetch these layers from the named
    /// workers. Body: the last global values.
    Layout {
        view: u64,
        steps: u64,
        history: History,
        role: Option<Role>,
        fetch: Vec<(u32, String)>,
    },
    /// Worker to worker: a request for the part of a layer's state that starts at byte `offset`. It is the body of the
    /// [`PipelineMessage::LayerState`] reply, in which `size` is that of the whole state.
    FetchLayer {
        tag: StepTag,
        layer: u32,
        offset: usize,
        /// Whether the reply may be [`PipelineMessage::DownloadLayer`] instead.
        can_download: bool,
    },
    LayerState {
        tag: StepTag,
        layer: u32,
        offset: usize,
        size: usize,
    },
    /// Worker to leader: all layers are loaded. It fetched `bytes` bytes and already holds the gradients of
    /// `lanes` for the next step.
    Ready {
        view: u64,
        bytes: u64,
        lanes: Vec<u32>,
    },
    /// Leader to active workers: `step` steps are committed; compute the next one. Body: the last global
    /// values.
    StartStep {
        view: u64,
        step: u64,
        last_commit: Option<Commit>,
        /// The lanes that the receiver's pipeline must compute.
        lanes: Vec<u32>,
        /// The lanes whose gradients have survived a failure in the receiver's stage, in ascending order. If
        /// one is recomputed for another stage, this stage does not accumulate it again.
        already_accumulated: Vec<u32>,
    },
    /// Stage to next stage. Body: the activations. [`PipelineMessage::ActivationGradient`] returns their
    /// gradient.
    Activation {
        tag: StepTag,
        lane: u32,
    },
    ActivationGradient {
        tag: StepTag,
        lane: u32,
    },
    /// Between the replicas of a stage: gradient sums over the lanes that the sender has computed. Each of
    /// `nodes` is a range of lanes. Body: for each node, the slice (*shard*) of its sum that the receiver
    /// reduces.
    PartialSum {
        tag: StepTag,
        pipeline: u32,
        nodes: Vec<Node>,
    },
    /// To all replicas of the stage and to the leader's copy. Body: one shard of the stage's gradient,
    /// summed over all lanes.
    ReducedShard {
        tag: StepTag,
        stage: u32,
        shard: u32,
    },
    /// Worker to leader: the gradient over all lanes is complete. The last stage reports the losses, and the
    /// first stage the digest of its samples. Body, from the full-model replica only: the global values,
    /// or the correction for a repeated step.
    StepDone {
        view: u64,
        step: u64,
        losses: Vec<(u32, f64)>,
        digest: u64,
        verdict: Option<Verdict>,
        /// The time that the worker has spent computing since its previous report.
        busy_seconds: f64,
    },
    /// Worker to leader: a connection or a transfer to a peer has failed.
    PeerUnreachable {
        peer: String,
        cause: String,
        /// The only view that a failed transfer affects.
        view: Option<u64>,
    },
    /// Worker to leader: a preemption notice, with the seconds remaining. [`PipelineMessage::CancelDrain`]
    /// withdraws it.
    Draining {
        notice_s: Option<f64>,
    },
    CancelDrain,
    /// Leader to worker: exit, because the worker is no longer needed.
    Exit,
    /// Leader to all: training has ended. Body: the last global values.
    Finished {
        steps: u64,
    },
    /// In either direction: an error that ends the run.
    Failed {
        text: String,
        status: u8,
    },
    /// Worker to full-model replica, once per step. Body: its checksum, lane reports and summary.
    Report {
        tag: StepTag,
    },
    /// Leader to active workers: drop all results of the current step and enter `view`. Body: the correction
    /// for the next attempt, if any.
    Discard {
        view: u64,
    },
    /// Leader to worker: exit with an error. The run continues.
    Rejected {
        reason: String,
    },
    /// Worker to leader: the forward or backward pass of `lane` failed, and the worker has dropped its
    /// results for the step.
    MicroBatchFailed {
        view: u64,
        lane: u32,
        samples: Vec<u32>,
        error: String,
    },
    /// Worker to leader: user code has made no progress for `seconds`, and the worker will exit after
    /// `timeout` seconds unless it sends [`PipelineMessage::Resumed`].
    Stalled {
        seconds: f64,
        timeout: f64,
        stack: String,
    },
    Resumed,
    /// From the stage that owns a tied parameter to one that borrows it. Body: its weights.
    TiedWeights {
        tag: StepTag,
        parameter: usize,
    },
    /// To the stage that owns a tied parameter. Body: the gradient of a borrowed copy.
    TiedGradient {
        tag: StepTag,
        parameter: usize,
        copy: usize,
    },
    /// First stage to leader: its pipeline has finished this many lanes, and now waits for the others.
    LanesDone {
        view: u64,
        lanes: u32,
    },
    /// Within the node of a leader without a copy: a checkpoint has been committed, or has failed.
    SaveDone {
        view: u64,
        error: Option<String>,
    },
    /// Within the node of a leader without a copy: stage a checkpoint, and ask the named workers to upload these layers.
    StageUploads {
        view: u64,
        sources: Vec<(String, Vec<u32>)>,
    },
    /// Full-model replica to worker: upload these layers to the checkpoint that the body describes.
    UploadLayers {
        tag: StepTag,
        layers: Vec<u32>,
    },
    /// Worker to leader: it has copied the layers to upload, so training may continue.
    UploadStarted {
        view: u64,
    },
    /// Worker to leader: the checksum of each uploaded layer, or an error.
    UploadDone {
        view: u64,
        checksums: std::result::Result<Vec<u64>, String>,
    },
    /// Within the node of a leader without a copy: commit the uploaded layers, which have these checksums. Body: the
    /// checkpoint's global values.
    CommitUploads {
        view: u64,
        checksums: Vec<(u32, u64)>,
    },
    /// Full-model replica to worker: download the requested layer from the checkpoint.
    DownloadLayer {
        tag: StepTag,
        stored: StoredLayer,
    },
    /// Worker to leader: a download has failed, so it fetches its layers through the leader.
    DownloadFailed {
        error: String,
    },
    /// Between the [data planes](crate::DataPlane) of two workers, which define the body.
    DataPlaneSignal {
        generation: StepTag,
    },
    /// From a data plane to its own worker, to end a wait for messages.
    Wake,
}

impl PipelineMessage {
    /// Returns whether the body is a [`crate::Tensor`].
    pub(crate) fn carries_tensor(&self) -> bool {
        matches!(
            self,
            PipelineMessage::Activation { .. }
                | PipelineMessage::ActivationGradient { .. }
                | PipelineMessage::PartialSum { .. }
                | PipelineMessage::ReducedShard { .. }
                | PipelineMessage::TiedWeights { .. }
                | PipelineMessage::TiedGradient { .. }
        )
    }

    /// Returns whether the leader handles this message. Workers handle all others.
    pub(crate) fn is_for_leader(&self) -> bool {
        matches!(
            self,
            PipelineMessage::Join { .. }
                | PipelineMessage::ProbeReply
                | PipelineMessage::Ready { .. }
                | PipelineMessage::StepDone { .. }
                | PipelineMessage::Draining { .. }
                | PipelineMessage::CancelDrain
                | PipelineMessage::PeerUnreachable { .. }
                | PipelineMessage::Failed { .. }
                | PipelineMessage::MicroBatchFailed { .. }
                | PipelineMessage::Stalled { .. }
                | PipelineMessage::Resumed
                | PipelineMessage::LanesDone { .. }
                | PipelineMessage::SaveDone { .. }
                | PipelineMessage::UploadStarted { .. }
                | PipelineMessage::UploadDone { .. }
                | PipelineMessage::DownloadFailed { .. }
        )
    }
}

/// An outgoing message with its destination.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    pub(crate) to: String,
    pub(crate) header: PipelineMessage,
    pub(crate) body: Arc<Buffer>,
}

/// Returns the error for a failure from which the run cannot recover in memory. Workers that receive it wait for
/// the next leader.
pub(crate) fn unrecoverable_error(text: String) -> Error {
    Error::Failed { status: RankFailure::GONE, text }
}
