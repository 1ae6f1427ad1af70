//! Acts on the verdict on a finished step: commits it, repeats it, or removes a diverged worker.

use super::recovery::Salvage;
use super::{Leader, Phase};
use crate::protocol::{PipelineMessage, Verdict};
use dunlin_comm::{Buffer, Result};
use std::sync::Arc;

impl Leader {
    /// Concludes the current step once all workers have finished it.
    pub(super) fn conclude_step(&mut self, now: f64) -> Result<()> {
        let Phase::Training { verdict, global_values, since, .. } = &mut self.phase else { return Ok(()) };
        match verdict.take() {
            Some(Verdict::Accept { loss_scale }) => self.commit(loss_scale, now),
            Some(Verdict::Repeat) => {
                let (correction, started) = (global_values.clone(), *since);
                self.discard(&correction);
                self.start_step(started, &Salvage::default()); // the step's duration covers both attempts
                Ok(())
            }
            Some(Verdict::Diverged { worker, reason }) => {
                // Its activations have reached other stages, so no lane can be salvaged.
                self.discard(&Arc::default());
                let member = self.worker_id(&worker).and_then(|id| self.members.get(&id));
                let Some(host) = member.map(|member| member.machine.host.clone()) else {
                    return self.abort_step(now);
                };
                self.reject(&worker, &host, &reason);
                self.handle_failure(&worker, "its parameters diverged", now)
            }
            None => Ok(()),
        }
    }

    /// Makes all workers drop their results for the current step. The new view invalidates messages in
    /// flight.
    fn discard(&mut self, correction: &Arc<Buffer>) {
        self.view = self.view.max(self.highest_view) + 1;
        let active = self.members.iter().filter(|(_, member)| member.role.is_some());
        for id in active.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.send(id, PipelineMessage::Discard { view: self.view }, correction);
        }
    }
}
