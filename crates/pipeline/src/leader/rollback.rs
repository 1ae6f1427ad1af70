//! Checkpoints and rollbacks of a leader that keeps no copy of the model.
//!
//! The replicas of a stage then back each other up. If the last one fails, all workers return to the latest
//! checkpoint, which the leader's node serves from storage. A checkpoint is taken between two steps, one layer
//! at a time, and training waits for it.

use super::{FULL_REPLICA, Leader, Phase};
use crate::ledger::Event;
use dunlin_comm::{Buffer, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The minimum time between two periodic checkpoints, as a multiple of the time that the first one took.
const MIN_INTERVAL_FACTOR: f64 = 9.0;

/// The latest checkpoint, and when to take the next one.
pub(super) struct Checkpoints {
    steps: u64,
    global_values: Arc<Buffer>,
    interval_s: f64,
    due_at: f64,
    /// The step count of the last checkpoint that could not be written.
    failed_steps: Option<u64>,
}

impl Leader {
    /// Makes this leader rely on checkpoints instead of a copy of the model. The latest one has this step count
    /// and these global values, and the next one is due `interval_s` seconds after `now`.
    pub(crate) fn rely_on_checkpoints(
        &mut self,
        (steps, global_values): (u64, Arc<Buffer>),
        interval_s: f64,
        now: f64,
    ) {
        let due_at = now + interval_s;
        self.checkpoints = Some(Checkpoints { steps, global_values, interval_s, due_at, failed_steps: None });
    }

    pub(super) fn has_copy(&self) -> bool {
        self.checkpoints.is_none()
    }

    /// Returns whether the leader's node serves the layers of the committed steps from a checkpoint.
    pub(super) fn is_saved(&self) -> bool {
        self.checkpoints.as_ref().is_some_and(|latest| latest.steps == self.steps)
    }

    fn has_lost_layers(&self) -> bool {
        let is_held = |layer: u32| self.members.values().any(|member| member.layers.contains(&layer));
        !self.is_saved() && !(0..self.spec.layers).all(is_held)
    }

    /// Returns whether a periodic checkpoint is due at `time`.
    pub(super) fn is_save_due(&self, time: f64) -> bool {
        let is_due = |latest: &Checkpoints| time >= latest.due_at && latest.failed_steps != Some(self.steps);
        self.checkpoints.as_ref().is_some_and(is_due) && !self.is_saved() && !self.has_lost_layers()
    }

    /// Returns to the latest checkpoint if no worker holds some layer.
    pub(super) fn roll_back_if_needed(&mut self) {
        let Some(latest) = self.checkpoints.as_ref().filter(|_| self.has_lost_layers()) else { return };
        (self.prior_steps, self.steps) = (self.steps, latest.steps);
        self.global_values = latest.global_values.clone();
        self.history.truncate(self.steps);
        self.members.values_mut().for_each(|member| member.layers.clear());
        self.report_lost_steps();
    }

    /// If the run should end, starts the final checkpoint, or ends the run once that exists. Returns whether it
    /// did either.
    pub(super) fn save_and_end_if_due(&mut self, now: f64) -> Result<bool> {
        if self.has_copy() || self.end_reason().is_none() {
            return Ok(false);
        }
        self.roll_back_if_needed();
        match self.end_reason() {
            None => return Ok(false), // The last steps must be repeated.
            Some(reason) if self.is_saved() => self.end(reason),
            Some(_) => self.start_save(now)?,
        }
        Ok(true)
    }

    /// Makes the leader's node fetch all layers into a checkpoint. Workers keep their roles, unless their
    /// migration was aborted.
    pub(super) fn start_save(&mut self, now: f64) -> Result<()> {
        let mut roles = BTreeMap::new();
        for (id, member) in self.members.iter() {
            let role = member
                .role
                .iter()
                .find(|role| role.layers.clone().all(|layer| member.layers.contains(&layer)));
            roles.extend(role.map(|role| (id, role.clone())));
        }
        let sources = self.sources([(FULL_REPLICA, 0..self.spec.layers)])?;
        self.phase = Phase::Saving { since: now };
        self.announce_layout(roles, sources);
        Ok(())
    }

    /// Records the result of the checkpoint that began at `since`, and continues the run.
    ///
    /// # Errors
    /// Returns an error if the final checkpoint has failed, because it is the only way to get the model.
    pub(super) fn finish_save(&mut self, error: Option<String>, since: f64, now: f64) -> Result<()> {
        let is_final = self.end_reason().is_some();
        let Some(latest) = &mut self.checkpoints else { return Ok(()) };
        let seconds = now - since;
        latest.due_at = now + latest.interval_s.max(MIN_INTERVAL_FACTOR * seconds);
        match error {
            None => {
                (latest.steps, latest.global_values) = (self.steps, self.global_values.clone());
                self.events.push(Event::Saved { step: self.steps, seconds });
            }
            Some(error) if is_final => {
                let text = format!(
                    "failed to save the final checkpoint: {error}; rerun the command to resume after step {}",
                    latest.steps
                );
                return Err(Error::Failed { status: 1, text });
            }
            Some(error) => {
                latest.failed_steps = Some(self.steps);
                self.events.push(Event::Remark {
                    text: format!("failed to save a checkpoint, will retry: {error}"),
                });
            }
        }
        self.proceed(now)
    }
}
