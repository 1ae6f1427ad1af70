//! What processes say to each other. The body of a message is named beside its word.

use dunlin_comm::collective::Node;
use dunlin_comm::{Buffer, Channel};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

use crate::network::Course;

/// The channel of all of them.
pub(crate) const CHANNEL: Channel = Channel::USER;

/// A machine, as it says who it is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    /// What it is called.
    pub host: String,
    /// Where it is rented, if that was said.
    pub zone: Option<String>,
    /// It is not taken away.
    pub stays: bool,
}

/// What a worker has of the network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Standing {
    /// The run that it was in; 0 if in none.
    pub(crate) run: u64,
    /// The last layout that it knows.
    pub(crate) view: u64,
    /// Steps that its layers have learned from.
    pub(crate) steps: u64,
    /// Which layers it has.
    pub(crate) layers: Vec<u32>,
    /// It has the gradient of the step after those.
    pub(crate) has_next: bool,
    /// The view of the last [`Word::Discard`] it received. Gradients from earlier views may be invalid.
    pub(crate) discarded: u64,
}

/// What a worker does from now on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Role {
    /// Which pipeline it is in. Who keeps the network is in none.
    pub(crate) pipeline: Option<u32>,
    pub(crate) stage: u32,
    pub(crate) pipelines: u32,
    pub(crate) stages: u32,
    pub(crate) layers: Range<u32>,
    /// It keeps its input alone until the way back.
    pub(crate) lean: bool,
    /// How many lanes it may have under way.
    pub(crate) ahead: u32,
    /// Who has the stages before and after it.
    pub(crate) before: Option<String>,
    pub(crate) after: Option<String>,
    /// Who has the same stage, by pipeline: itself too.
    pub(crate) replicas: Vec<String>,
    /// Who has the whole network, and says what all have to know of its gradient.
    pub(crate) keeper: String,
}

/// A step in a layout: one that is done again has another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct At {
    pub(crate) view: u64,
    pub(crate) step: u64,
}

/// Lanes of a step that were done before a machine was lost, in rising order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Kept {
    /// Some replica of every stage has their gradients. The pipelines share the other lanes.
    pub(crate) everywhere: Vec<u32>,
    /// Some replica of the receiver's stage has them. If one is done again for the sake of another stage, it does not count again in this.
    pub(crate) here: Vec<u32>,
}

/// The full-model replica's decision on a finished step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Accept { loss_scale: f64 },
    Repeat,
    Diverged { worker: String, reason: String },
}

/// A word, said by whom to whom.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Word {
    /// Worker to lead: it is there. Body: its fingerprint, then what it was told last of a whole gradient.
    Here {
        machine: Machine,
        standing: Standing,
        fingerprint_bytes: usize,
    },
    /// Lead to worker: what is to be done.
    Welcome {
        course: Course,
        run: u64,
    },
    /// Lead to worker, and back at once: to see how long that takes. Body of the first: any bytes.
    Sound,
    Echo,
    /// Lead to all: `steps` steps count. Fetch these layers from those that have them. Body: what is to be known of the last gradient.
    Layout {
        view: u64,
        steps: u64,
        role: Option<Role>,
        fetch: Vec<(u32, String)>,
    },
    /// Worker to worker: asks for a layer, and gets it. Body: its state.
    Want {
        view: u64,
        layer: u32,
    },
    State {
        view: u64,
        layer: u32,
    },
    /// Worker to lead: it has its layers, for which so many bytes came, and their gradients for these lanes of the next step.
    Ready {
        view: u64,
        bytes: u64,
        lanes: Vec<u32>,
    },
    /// Lead to those with a role: `step` steps count, do the next. Body: as for a layout.
    Go {
        view: u64,
        step: u64,
        kept: Kept,
    },
    /// Stage to stage. Body: what came out, or the gradient of that.
    Forth {
        at: At,
        lane: u32,
    },
    Back {
        at: At,
        lane: u32,
    },
    /// Between replicas of a stage: sums over some lanes. Body: the receiver's part of the gradient, for each of the nodes.
    Part {
        at: At,
        pipeline: u32,
        nodes: Vec<Node>,
    },
    /// To all replicas and the keeper. Body: part `of` of the stage's gradient over all lanes.
    Total {
        at: At,
        stage: u32,
        of: u32,
    },
    /// Worker to lead: it has the gradient over all lanes. Who was in the last stage tells the losses, who was in the first which samples it has read.
    /// Body, from the keeper: what is to be known of it, or the correction for a repeated step.
    Done {
        view: u64,
        step: u64,
        losses: Vec<(u32, f64)>,
        digest: u64,
        verdict: Option<Verdict>,
    },
    /// Worker to lead: it cannot write to this one, or hears it no more.
    Missed {
        who: String,
    },
    /// Worker to lead: it will be taken away within so many seconds, or will not after all.
    Leaving {
        within: Option<f64>,
    },
    Staying,
    /// Lead to worker: nobody needs it any more.
    Leave,
    /// Lead to all: that was the last step. Body: as for a layout.
    Over {
        steps: u64,
    },
    /// Either way: something went wrong that ends the run.
    Failed {
        text: String,
        status: u8,
    },
    /// Worker to full-model replica, once per step. Body: its checksum and lane reports.
    Report {
        at: At,
    },
    /// Leader to active workers: drop all results of the current step and enter `view`. Body: the correction for the next attempt, if any.
    Discard {
        view: u64,
    },
    /// Leader to worker: exit with an error. The run continues.
    Rejected {
        reason: String,
    },
}

impl Word {
    /// True for what workers say to whoever leads; the others are for workers.
    pub(crate) fn is_for_lead(&self) -> bool {
        matches!(
            self,
            Word::Here { .. }
                | Word::Echo
                | Word::Ready { .. }
                | Word::Done { .. }
                | Word::Leaving { .. }
                | Word::Staying
                | Word::Missed { .. }
                | Word::Failed { .. }
        )
    }
}

/// A letter that waits to be sent.
#[derive(Clone, Debug)]
pub(crate) struct Letter {
    pub(crate) to: String,
    pub(crate) word: Word,
    pub(crate) body: Arc<Buffer>,
}
