//! Admits joining workers. After a change of leader, also determines from the workers' state how many steps
//! have been committed.

use super::{FULL_REPLICA, Leader, Member, Phase};
use crate::ledger::Event;
use crate::protocol::{Envelope, Machine, PipelineMessage, WorkerState};
use dunlin_comm::session::NodeId;
use dunlin_comm::{Buffer, Error, Result, Time};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Leader {
    /// Handles a join request.
    pub(super) fn admit(
        &mut self,
        from: &str,
        machine: Machine,
        worker_state: WorkerState,
        global_values: Arc<Buffer>,
        now: f64,
    ) -> Result<()> {
        if worker_state.term.supersedes(self.term) {
            return Err(Error::deposed(format!(
                "another leader has taken over the run: a worker on {} is in term {}, and this leader in term {}",
                machine.host, worker_state.term.number, self.term.number
            )));
        }
        self.handle_failure(from, "it rejoined", now)?;
        let is_full_replica = self.members.get(FULL_REPLICA).is_none();
        if ![0, self.run].contains(&worker_state.run) && !is_full_replica {
            // The worker's state belongs to another run, and the worker may even be running a different
            // script, so tell it to exit.
            self.outbox.push(Envelope {
                to: from.into(),
                header: PipelineMessage::Exit,
                body: Arc::default(),
            });
            return Ok(());
        }
        let Machine { host, zone, stays: is_on_demand } = machine.clone();
        self.members.observe_sequence(worker_state.view);
        self.prior_steps = self.prior_steps.max(worker_state.steps);
        let is_current = worker_state.steps == self.steps && !matches!(self.phase, Phase::Gathering { .. });
        let layers = if is_current { worker_state.layers.iter().copied().collect() } else { BTreeSet::new() };
        // A worker that survives its leader keeps its ID, so that the ledger shows it as one machine.
        let prior_id = worker_state
            .id
            .filter(|id| (1..=self.last_prior_id).contains(id) && self.reclaimed_ids.insert(*id));
        let name = from.to_string();
        let member = Member {
            name,
            machine,
            worker_state,
            global_values,
            layers,
            role: None,
            is_released: false,
            stall: None,
        };
        let requested_id = is_full_replica.then_some(FULL_REPLICA).or(prior_id);
        let id = self.members.join(NodeId::from_name(from), requested_id, member, Time::from_seconds(now));
        if !is_full_replica {
            self.prober.add_worker(id, from);
            self.events.push(Event::Came { worker: id, host, zone, stays: is_on_demand });
        }
        self.send(
            id,
            PipelineMessage::Welcome { spec: self.spec.clone(), run: self.run, term: self.term, id },
            &Arc::default(),
        );
        if matches!(self.phase, Phase::Training { .. }) {
            self.query_policy(now); // Start planning now, so that the decision is ready at the end of this step.
        }
        self.tick(now)
    }

    /// Makes the worker `name` on `host` exit with an error, and logs the reason.
    pub(crate) fn reject(&mut self, name: &str, host: &str, reason: &str) {
        self.events.push(Event::Remark { text: format!("rejected a worker on {host}: {reason}") });
        let header = PipelineMessage::Rejected { reason: reason.into() };
        self.outbox.push(Envelope { to: name.into(), header, body: Arc::default() });
    }

    /// Sets the committed step count to the highest one for which all layers are available. A failed leader
    /// may have committed more steps than this leader's replica holds, in which case the workers still have
    /// the newer layers.
    pub(super) fn reconcile_steps(&mut self) {
        let all_layers: BTreeSet<u32> = (0..self.spec.layers).collect();
        let mut counts: Vec<u64> = self.members.values().map(|member| member.worker_state.steps).collect();
        counts.sort_unstable();
        for steps in counts.into_iter().rev() {
            let current = self.members.values().filter(|member| member.worker_state.steps == steps);
            let discard_view = current.map(|member| member.worker_state.discard_view).max().unwrap_or(0);
            let is_up_to_date = |member: &Member| {
                let WorkerState { steps: applied, has_pending_gradient, view, .. } = member.worker_state;
                applied == steps || (applied + 1 == steps && has_pending_gradient && view >= discard_view)
            };
            let layers =
                |member: &Member| -> BTreeSet<u32> { member.worker_state.layers.iter().copied().collect() };
            let available: BTreeSet<u32> =
                self.members.values().filter(|member| is_up_to_date(member)).flat_map(&layers).collect();
            if available == all_layers {
                let is_at_step = |member: &&Member| member.worker_state.steps == steps;
                self.global_values = self
                    .members
                    .values()
                    .find(is_at_step)
                    .map_or_else(Arc::default, |member| member.global_values.clone());
                let histories =
                    self.members.values().filter(is_at_step).map(|member| &member.worker_state.history);
                self.history = histories.max_by_key(|history| history.len()).cloned().unwrap_or_default();
                self.steps = steps;
                for member in self.members.values_mut() {
                    member.layers = if is_up_to_date(member) { layers(member) } else { BTreeSet::new() };
                }
                // Without a copy, the replica's layers are those of the checkpoint, and are tracked as such.
                if let Some(replica) =
                    self.members.get_mut(FULL_REPLICA).filter(|_| self.checkpoints.is_some())
                {
                    replica.layers.clear();
                }
                return self.record_missing_steps();
            }
        }
    }

    /// Records the steps that an earlier leader committed but did not write to the ledger. The steps in the
    /// checkpoint are never among them.
    fn record_missing_steps(&mut self) {
        let checkpoint = self.members.get(FULL_REPLICA).map_or(0, |replica| replica.worker_state.steps);
        self.recorded_steps = self.recorded_steps.max(checkpoint);
        self.events.extend(self.history.since(self.recorded_steps).map(Event::from));
        self.recorded_steps = self.recorded_steps.max(self.steps);
    }

    /// Warns if training is about to repeat committed steps.
    pub(super) fn report_lost_steps(&mut self) {
        if self.steps < self.prior_steps {
            let restart = match self.steps {
                0 => "restarting from scratch".into(),
                steps => format!("resuming after step {steps}"),
            };
            let lost = match (self.steps + 1, self.prior_steps) {
                (first, last) if first == last => format!("step {first}"),
                (first, last) => format!("steps from {first} to {last}"),
            };
            let text = format!("lost the {lost}, which no checkpoint or worker holds; {restart}");
            self.events.push(Event::Remark { text });
        }
    }
}
