//! The leader's process: the leader and the full-model replica, which share one endpoint name.
//!
//! The *full-model replica* is a worker that holds all layers and applies every update, so a stage can be
//! restored even if its only worker fails. This costs one transfer of the gradient to this machine per step.
//! If the leader keeps no copy of the model, the replica holds no layers. It still reviews each step, and
//! exchanges layers between the workers and the checkpoints.

use crate::leader::Leader;
use crate::protocol::{Envelope, PipelineMessage};
use crate::tensor_model::TensorModel;
use crate::worker::Worker;
use dunlin_comm::{Buffer, Result};
use std::sync::Arc;

pub(crate) struct LeaderNode {
    name: String,
    pub(crate) leader: Leader,
    pub(crate) full_replica: Worker,
    /// Messages for other processes.
    pub(crate) outbox: Vec<Envelope>,
    /// Messages between the leader and the replica. They are delivered only after the outbox is sent, so that
    /// the workers need not wait for the replica, which updates all layers and is therefore the slowest.
    local: Vec<Envelope>,
}

impl LeaderNode {
    /// Creates the node and joins the replica to the leader.
    ///
    /// # Errors
    /// Returns the errors of [`LeaderNode::handle`].
    pub(crate) fn new(
        name: String,
        leader: Leader,
        mut full_replica: Worker,
        model: &mut dyn TensorModel,
        now: f64,
    ) -> Result<LeaderNode> {
        full_replica.join();
        let mut node = LeaderNode { name, leader, full_replica, outbox: Vec::new(), local: Vec::new() };
        node.route(model, now)?;
        Ok(node)
    }

    /// Handles a message from `from` at time `now`.
    ///
    /// # Errors
    /// Returns the errors of the leader and the model.
    pub(crate) fn handle(
        &mut self,
        model: &mut dyn TensorModel,
        (from, header, mut body): (&str, PipelineMessage, Arc<Buffer>),
        now: f64,
    ) -> Result<()> {
        if let PipelineMessage::Join { machine, fingerprint_bytes, .. } = &header {
            let (fingerprint, global_values) = body.bytes().split_at(body.len().min(*fingerprint_bytes));
            if let Some(reason) = model.compare_fingerprint(fingerprint)? {
                self.leader.reject(from, &machine.host, &reason);
                return self.route(model, now);
            }
            body = Arc::new(Buffer::from(global_values));
        }
        match header.is_for_leader() {
            true => self.leader.handle(from, header, body, now)?,
            false => self.full_replica.handle(model, from, header, body)?,
        }
        self.route(model, now)
    }

    /// Handles the failure of a peer.
    ///
    /// # Errors
    /// Returns the errors of [`LeaderNode::handle`].
    pub(crate) fn handle_failure(
        &mut self,
        model: &mut dyn TensorModel,
        peer: &str,
        why: &str,
        now: f64,
    ) -> Result<()> {
        self.leader.handle_failure(peer, why, now)?;
        self.route(model, now)
    }

    /// Checks the leader's timers and, when training alone, runs one pass. Returns whether it ran one.
    ///
    /// # Errors
    /// Returns the errors of [`LeaderNode::handle`].
    pub(crate) fn poll(&mut self, model: &mut dyn TensorModel, now: f64) -> Result<bool> {
        self.leader.tick(now)?;
        let has_worked = self.full_replica.run_next_pass(model)?;
        self.route(model, now)?;
        Ok(has_worked)
    }

    /// Returns whether training has ended and the replica has applied all updates.
    pub(crate) fn is_finished(&self) -> bool {
        self.leader.is_finished() && self.local.is_empty()
    }

    /// Moves messages for other processes to the outbox, and delivers local ones once the outbox is empty.
    fn route(&mut self, model: &mut dyn TensorModel, now: f64) -> Result<()> {
        loop {
            let mut outbox = std::mem::take(&mut self.local);
            outbox.append(&mut self.leader.outbox);
            outbox.append(&mut self.full_replica.outbox);
            let (local, remote): (Vec<Envelope>, Vec<Envelope>) =
                outbox.into_iter().partition(|envelope| envelope.to == self.name);
            self.outbox.extend(remote);
            if local.is_empty() || !self.outbox.is_empty() {
                self.local = local;
                return Ok(());
            }
            for Envelope { header, body, .. } in local {
                match header.is_for_leader() {
                    true => self.leader.handle(&self.name, header, body, now)?,
                    false => self.full_replica.handle(model, &self.name, header, body)?,
                }
            }
        }
    }
}
