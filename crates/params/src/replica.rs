//! Algorithms that keep model replicas synchronized. Every lane (logical worker) trains its own copy of the
//! parameters, and the algorithm keeps the copies close to each other.
//!
//! These algorithms serve gradient-based models, mainly neural networks. They hook into three points of a
//! step:
//!
//! ```text
//! batch ─▶ gradient ─ gradients() ─▶ optimizer ─ parameters() ─▶ next batch        messages from other lanes ─ hear()
//! ```
//!
//! [`ReplicaSync::hear`] is the handler for incoming messages.
//!
//! An algorithm sees flat arrays, steps and lanes, but no layers, optimizers or machines; a neural network's
//! parameters are one flat table for this reason. Per-lane state is stored in [`Replica::kept`], which is
//! checkpointed and moves with the lane.
//!
//! Each algorithm has a module with its update rule and its invariant: [`allreduce`], [`local_sgd`],
//! [`gossip`], [`easgd`], [`downpour`] and [`auto`]. The invariants are tested in the simulator with delayed
//! messages. [`group`] provides messaging between lanes, [`overlap`] overlaps it with the backward pass, and
//! [`spec`] parses the algorithm names.

pub mod allreduce;
pub mod auto;
mod compression;
pub mod downpour;
pub mod easgd;
pub mod gossip;
pub mod group;
pub mod local_sgd;
pub mod overlap;
pub mod spec;

pub use allreduce::AllReduce;
pub use group::{LaneGroup, LaneMessage, Mailbox};
pub use spec::ReplicaSpec;

use crate::Result;

/// One lane's parameters, gradient and synchronization state.
#[derive(Debug)]
pub struct Replica<'a> {
    /// The lane.
    pub lane: usize,
    /// The parameters θ.
    pub parameters: &'a mut [f32],
    /// The sum of the loss gradients over the samples of the lane's batch. The last two elements are the
    /// sample count and the sum of the losses.
    pub gradient: &'a mut [f32],
    /// The algorithm's state for this lane, which persists between steps and is initially empty.
    #[doc(alias = "state")]
    pub kept: &'a mut Vec<f32>,
}

/// One of the consecutive tensors that make up a replica's parameters.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct TensorInfo {
    size: usize,
    steps_since_load: Option<u64>,
}

impl TensorInfo {
    /// Describes a tensor of `size` values. If the program has overwritten it, as by loading a checkpoint,
    /// `steps_since_load` counts the optimizer steps since then, including the current one.
    pub fn new(size: usize, steps_since_load: Option<u64>) -> TensorInfo {
        TensorInfo { size, steps_since_load }
    }

    /// Returns the number of values.
    pub fn size(&self) -> usize {
        self.size
    }
}

/// An algorithm that synchronizes replicas. A worker passes all of its lanes to each call, in lane order.
pub trait ReplicaSync: Send {
    /// Turns the local gradients of `step`, counted from 0, into the gradients that the optimizers should
    /// apply.
    ///
    /// # Blocking
    /// Waits for the other lanes if the algorithm runs in lockstep.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    fn gradients(&mut self, _: &mut LaneGroup, _step: u64, _: &mut [Replica]) -> Result<()> {
        Ok(())
    }

    /// Averages the parameters after the optimizer step, if that is due.
    ///
    /// # Blocking
    /// Waits like [`ReplicaSync::gradients`].
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    fn parameters(&mut self, _: &mut LaneGroup, _step: u64, _: &mut [Replica]) -> Result<()> {
        Ok(())
    }

    /// Works like [`ReplicaSync::parameters`] for parameters that consist of `tensors`. An outer optimizer skips
    /// those that no lane has changed, such as frozen layers, and restarts for those that any lane has overwritten.
    ///
    /// # Errors
    /// Returns an error on a worker failure or timeout.
    fn tensors(
        &mut self,
        group: &mut LaneGroup,
        step: u64,
        replicas: &mut [Replica],
        _tensors: &[TensorInfo],
    ) -> Result<()> {
        self.parameters(group, step, replicas)
    }

    /// Returns the part of a lane's `state` that is the momentum of an outer optimizer, which may be empty.
    fn outer_momentum<'a>(&self, _state: &'a mut [f32]) -> &'a mut [f32] {
        &mut []
    }

    /// Resets a lane's state after a worker failure, which drops all messages in flight and may change the
    /// set of lanes. If `is_copy` is true, the lane's own state was lost and `state` comes from another lane.
    #[doc(alias = "reset")]
    fn renew(&mut self, _state: &mut Vec<f32>, _is_copy: bool) {}

    /// Handles a message from another lane. Called by [`handle_pending`], including for messages still in
    /// flight after all lanes have stopped.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::BadMessage`] for a message that this algorithm does not send.
    #[doc(alias = "on_message")]
    fn hear(&mut self, _: &mut LaneGroup, message: LaneMessage, _: &mut [Replica]) -> Result<()> {
        Err(message.bad("an unexpected lane message"))
    }
}

/// Passes all pending messages to `sync`.
///
/// # Errors
/// Returns the errors of [`ReplicaSync::hear`].
pub fn handle_pending(
    sync: &mut dyn ReplicaSync,
    group: &mut LaneGroup,
    replicas: &mut [Replica],
) -> Result<()> {
    while let Some(message) = group.next()? {
        sync.hear(group, message, replicas)?;
    }
    Ok(())
}

/// Drains all messages in flight once every lane has stopped. Afterwards the replicas can be compared,
/// averaged or saved.
///
/// # Blocking
/// Waits for all workers.
///
/// # Errors
/// Returns the errors of [`ReplicaSync::hear`].
pub fn drain(sync: &mut dyn ReplicaSync, group: &mut LaneGroup, replicas: &mut [Replica]) -> Result<()> {
    loop {
        handle_pending(sync, group, replicas)?;
        if group.is_quiescent()? {
            return Ok(());
        }
    }
}

/// Returns the replica that `message` is addressed to.
///
/// # Errors
/// Returns [`dunlin_comm::Error::BadMessage`] if that lane is not on this worker.
pub fn recipient<'a, 'b>(
    message: &LaneMessage,
    replicas: &'b mut [Replica<'a>],
) -> Result<&'b mut Replica<'a>> {
    let found = replicas.iter_mut().find(|replica| replica.lane == message.to);
    found.ok_or_else(|| message.bad("a message for a lane on another worker"))
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::{
    LaneGroup as Flock, LaneMessage as Letter, Mailbox as Post, ReplicaSync as Agree, drain as settle,
    handle_pending as hear_all, recipient as addressee,
};

#[doc(hidden)]
pub mod elastic {
    pub use crate::replica::easgd::Easgd as Elastic;
}

#[doc(hidden)]
pub mod flock {
    pub use crate::replica::group::{LaneGroup as Flock, LaneMessage as Letter, Mailbox as Post};
}

#[doc(hidden)]
pub mod local {
    pub use crate::replica::local_sgd::LocalSgd as Local;
}
