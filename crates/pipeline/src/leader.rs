//! The leader state machine, which tracks the workers, the layers that they hold, and the committed steps.
//!
//! Messages enter through [`Leader::handle`] and leave through [`Leader::outbox`], and ledger events collect
//! in [`Leader::events`]. The leader uses no sockets or clocks. See [`crate::protocol`] for the terms *view*
//! and *global values*, and the crate documentation for *layout*, *role* and *lane*.
//!
//! ```text
//! gathering ─▶ migrating ─▶ training ─ all have the gradient: commit ─▶ training ─▶ ... ─▶ finished
//!                  ▲           │ an active worker failed, or a better layout or partition exists
//!                  └───────────┘
//! ```
//!
//! A leader without a copy of the model also passes through *saving* between two steps; see [`rollback`].
//!
//! A step is committed by a single assignment, `self.steps += 1`. If a worker fails before the commit, other
//! workers recompute its lanes. Lanes that the survivors had already finished are *salvaged*: their gradients
//! are reused. After the commit, every surviving worker can apply the update, because each holds the complete
//! gradient of its layers.

mod admission;
mod assignment;
mod balancing;
mod link_probe;
mod rebalancing;
mod recovery;
mod retry;
mod rollback;

use crate::history::{Commit, History};
use crate::layout_policy::{AvailableWorker, ClusterState, LayoutPolicy};
use crate::ledger::{BusyTimes, Event, LEADER_RESIGNED};
use crate::model::TrainingSpec;
use crate::profile::ModelProfile;
use crate::protocol::{Envelope, Machine, PipelineMessage, Role, Term, Verdict, WorkerState};
use assignment::Sources;
use balancing::LaneBalancer;
use dunlin_comm::session::{Membership, NodeId};
use dunlin_comm::{Buffer, Error, Result};
use dunlin_spot::Layout;
use link_probe::LinkProber;
use rebalancing::StageBalancer;
use recovery::Salvage;
use retry::{Retries, Stall};
use rollback::{Checkpoints, SaveMode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The worker ID of the full-model replica.
const FULL_REPLICA: u64 = 0;

/// Seconds to wait, after a worker reports an unreachable peer, for that peer's failure to be detected.
const FAILURE_GRACE_S: f64 = 0.5;

/// If more unreachable-peer reports than this arrive without a committed step in between, the reported peer
/// is removed.
const MAX_UNREACHABLE_REPORTS: usize = 3;

/// Seconds that a new leader waits for workers whose state may be newer than its own.
const GATHER_TIMEOUT_S: f64 = 10.0;

/// Seconds between policy queries during a step, so that the decision reflects the current workers when the
/// step ends.
const POLICY_INTERVAL_S: f64 = 0.1;

/// A connected worker.
struct Member {
    name: String,
    machine: Machine,
    /// The state that it reported when it joined.
    worker_state: WorkerState,
    global_values: Arc<Buffer>,
    /// The layers that it holds as of the committed steps.
    layers: BTreeSet<u32>,
    role: Option<Role>,
    /// Whether it has been told to exit.
    is_released: bool,
    stall: Option<Stall>,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for the initial workers.
    Gathering {
        since: f64,
    },
    /// Idle, because there are too few machines or they are too expensive.
    Waiting,
    /// Waiting for layers to be transferred between workers.
    Migrating {
        pending: BTreeSet<u64>,
        bytes: u64,
        salvage: Salvage,
    },
    /// Waiting for a checkpoint, if the leader has no copy of the model.
    Saving,
    /// Waiting for the gradient of a step.
    Training {
        since: f64,
        /// Whether this layout computes all lanes of the step, with none salvaged. Only then does the step's
        /// duration reflect the layout's speed.
        is_full_step: bool,
        pending: BTreeSet<u64>,
        losses: Vec<(u32, f64)>,
        digest: u64,
        verdict: Option<Verdict>,
        global_values: Arc<Buffer>,
    },
    Finished,
}

/// A period without training.
#[derive(Clone, Copy)]
struct Pause {
    since: f64,
    /// How long the aborted step had run, in seconds.
    aborted_s: f64,
    /// Number of workers that took part in the aborted step.
    workers: u32,
}

impl Pause {
    /// Starts a pause between two steps.
    fn since(since: f64) -> Pause {
        Pause { since, aborted_s: 0.0, workers: 1 }
    }
}

/// The state of the leader.
pub(crate) struct Leader {
    spec: TrainingSpec,
    /// The run ID.
    run: u64,
    term: Term,
    retries: Retries,
    /// Number of unreachable-peer reports since the last committed step.
    unreachable_count: usize,
    /// The pending unreachable-peer reports. Each holds the time at which to act on it, the view in which it
    /// arrived, the ID of the reporting worker, the name of the peer and the cause.
    unreachable_reports: Vec<(f64, u64, (u64, String, String))>,
    policy: Box<dyn LayoutPolicy>,
    /// Whether the full-model replica trains without workers.
    is_single_machine: bool,
    /// Number of workers to wait for at the start.
    expected_workers: usize,
    /// The memory that a worker needs to take a role, in MiB.
    min_memory_mib: u64,
    /// The connected workers by ID. The sequence number of their generation is the view.
    members: Membership<Member>,
    prober: LinkProber,
    /// The checkpoints on which the leader relies if it has no copy of the model.
    checkpoints: Option<Checkpoints>,
    /// Number of steps committed before this leader started, or before the last rollback.
    prior_steps: u64,
    /// The highest worker ID that earlier leaders have recorded, and those of their IDs that survivors have reclaimed.
    last_prior_id: u64,
    reclaimed_ids: BTreeSet<u64>,
    /// Number of those steps that are in the ledger.
    recorded_steps: u64,
    /// Number of committed steps.
    steps: u64,
    history: History,
    global_values: Arc<Buffer>,
    phase: Phase,
    layout: Layout,
    balancer: LaneBalancer,
    stage_balancer: StageBalancer,
    /// The times of the steps that are not yet covered by a record in the ledger.
    pub(crate) busy_times: BusyTimes,
    /// The layout that the policy chose. A retry may use fewer pipelines.
    planned_layout: Layout,
    /// The reason for the current layout.
    layout_reason: String,
    pause: Option<Pause>,
    /// When the policy was last queried.
    last_query: f64,
    /// Whether the previous layout was training rather than idle.
    has_trained: bool,
    /// The reason to stop after the current step, if any.
    stop_reason: Option<&'static str>,
    pub(crate) outbox: Vec<Envelope>,
    pub(crate) events: Vec<Event>,
}

impl Leader {
    /// Creates a leader at time `now`, in seconds. It waits briefly for `expected_workers` workers, or trains
    /// alone if that is `None`. `last_worker_id` and `prior_steps` are the highest worker ID and the
    /// committed steps of earlier leaders.
    pub(crate) fn new(
        (spec, run, term): (TrainingSpec, u64, Term),
        policy: Box<dyn LayoutPolicy>,
        expected_workers: Option<usize>,
        (last_worker_id, prior_steps): (u64, u64),
        now: f64,
    ) -> Leader {
        Leader {
            spec,
            run,
            term,
            retries: Retries::default(),
            unreachable_count: 0,
            unreachable_reports: Vec::new(),
            policy,
            is_single_machine: expected_workers.is_none(),
            expected_workers: expected_workers.unwrap_or(0),
            min_memory_mib: 0,
            members: Membership::new(last_worker_id + 1),
            prober: LinkProber::default(),
            checkpoints: None,
            prior_steps,
            last_prior_id: last_worker_id,
            reclaimed_ids: BTreeSet::new(),
            recorded_steps: prior_steps,
            history: History::default(),
            steps: 0,
            global_values: Arc::default(),
            phase: Phase::Gathering { since: now },
            layout: Layout::IDLE,
            balancer: LaneBalancer::new(Layout::IDLE),
            stage_balancer: StageBalancer::default(),
            busy_times: BusyTimes::default(),
            planned_layout: Layout::IDLE,
            layout_reason: String::new(),
            pause: Some(Pause::since(now)),
            last_query: now,
            has_trained: false,
            stop_reason: None,
            outbox: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Lets this leader move layers between stages, starting from the costs in `profile`. Call it before the
    /// first worker joins.
    pub(crate) fn rebalance_stages(&mut self, profile: ModelProfile) {
        self.stage_balancer = StageBalancer::new(profile);
    }

    /// Returns whether the leader has finished.
    pub(crate) fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished)
    }

    /// Returns the number of committed steps.
    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    /// Ends the run after the current step.
    pub(crate) fn stop(&mut self) {
        self.end_after_step("interrupted");
    }

    /// Steps down after the current step. The workers then wait for a new leader.
    pub(crate) fn resign(&mut self) {
        self.end_after_step(LEADER_RESIGNED);
    }

    /// Returns whether the leader has stepped down, or is about to, so that another one completes the run.
    pub(crate) fn has_resigned(&self) -> bool {
        self.end_reason() == Some(LEADER_RESIGNED)
    }

    fn end_after_step(&mut self, reason: &'static str) {
        let reason = *self.stop_reason.get_or_insert(reason);
        if self.has_copy() && !matches!(self.phase, Phase::Training { .. } | Phase::Finished) {
            self.end(reason);
        }
    }

    /// Returns the reason to end the run instead of starting another step, if any.
    fn end_reason(&self) -> Option<&'static str> {
        if self.steps >= self.spec.steps { Some("steps") } else { self.stop_reason }
    }

    /// Returns the workers that can take a role.
    fn eligible(&self) -> impl Iterator<Item = (u64, &Member)> {
        self.available().filter(|(_, member)| self.has_enough_memory(member))
    }

    fn has_enough_memory(&self, member: &Member) -> bool {
        member.worker_state.memory_mib.is_none_or(|mib| mib >= self.min_memory_mib)
    }

    /// Returns the workers that could take a role if they had enough memory.
    fn available(&self) -> impl Iterator<Item = (u64, &Member)> {
        self.members.iter().filter(|(id, member)| {
            (*id == FULL_REPLICA) == self.is_single_machine
                && !self.members.is_draining(*id)
                && !self.prober.is_pending(&member.name)
        })
    }

    fn send(&mut self, to: u64, header: PipelineMessage, body: &Arc<Buffer>) {
        if let Some(member) = self.members.get(to) {
            self.outbox.push(Envelope { to: member.name.clone(), header, body: body.clone() });
        }
    }

    fn worker_id(&self, name: &str) -> Option<u64> {
        self.members.number_of(NodeId::from_name(name))
    }

    fn view(&self) -> u64 {
        self.members.generation().sequence
    }

    /// Handles a message from `from` at time `now`. The full-model replica must be the first to join.
    ///
    /// # Errors
    /// Returns an error if a worker reports one, if a retry fails, if no worker holds a required layer, or if
    /// a worker has followed a later leader.
    pub(crate) fn handle(
        &mut self,
        from: &str,
        header: PipelineMessage,
        body: Arc<Buffer>,
        now: f64,
    ) -> Result<()> {
        if self.is_finished() {
            return Ok(());
        }
        if let PipelineMessage::Join { machine, worker_state, .. } = header {
            return self.admit(from, machine, worker_state, body, now);
        }
        let Some(id) = self.worker_id(from) else { return Ok(()) };
        let current_view = self.view();
        match (header, &mut self.phase) {
            (
                PipelineMessage::Ready { view, bytes, lanes },
                Phase::Migrating { pending, bytes: total_bytes, salvage },
            ) if view == current_view => {
                if let Some(Member { layers, role: Some(role), .. }) = self.members.get_mut(id) {
                    layers.extend(role.layers.clone());
                    salvage.add(role.stage, lanes);
                }
                *total_bytes += bytes;
                pending.remove(&id);
                if pending.is_empty() {
                    self.finish_migration(now);
                }
            }
            (
                PipelineMessage::StepDone {
                    view,
                    losses: worker_losses,
                    digest: worker_digest,
                    verdict: worker_verdict,
                    busy_seconds,
                    ..
                },
                Phase::Training { pending, losses, digest, global_values, verdict, .. },
            ) if view == current_view => {
                losses.extend(worker_losses);
                *digest = digest.wrapping_add(worker_digest);
                if id == FULL_REPLICA {
                    (*global_values, *verdict) = (body, worker_verdict);
                } else {
                    *self.busy_times.workers.entry(id).or_default() += busy_seconds;
                }
                if let Some(Member { role: Some(Role { pipeline: Some(pipeline), stage, .. }), .. }) =
                    self.members.get(id)
                {
                    self.stage_balancer.record_worker(*pipeline, *stage, busy_seconds);
                }
                pending.remove(&id);
                if pending.is_empty() {
                    self.conclude_step(now)?;
                }
            }
            (PipelineMessage::LanesDone { view, lanes }, &mut Phase::Training { since, .. })
                if view == current_view =>
            {
                if let Some(pipeline) = self.members.get(id).and_then(|member| member.role.as_ref()?.pipeline)
                {
                    self.balancer.record(pipeline, self.steps, lanes, now - since);
                }
            }
            (PipelineMessage::SaveDone { view, error }, _) if id == FULL_REPLICA => {
                self.finish_save(view, error, now)?;
            }
            (PipelineMessage::UploadStarted { view }, _) => self.record_upload_start(id, view, now)?,
            (PipelineMessage::UploadDone { view, checksums }, _) => {
                self.record_upload(id, view, checksums, now)?
            }
            (PipelineMessage::DownloadFailed { error }, _) => {
                self.record_storage_failure(id, "download", &error)
            }
            (PipelineMessage::ProbeReply, _) => {
                if let Some(link) = self.prober.on_reply(id, now) {
                    self.stage_balancer.record_link(link);
                    self.policy.wired(id, link);
                    self.events.extend(self.policy.events());
                }
                self.tick(now)?;
            }
            // Act only after a grace period, because if the peer itself has failed, the leader will soon
            // detect that directly. Record the report under the leader's view, because the lost messages may
            // belong to that view even if the reporting worker has not entered it yet.
            (
                PipelineMessage::PeerUnreachable { peer, cause, view },
                Phase::Migrating { .. } | Phase::Saving | Phase::Training { .. },
            ) if view.is_none_or(|view| view == current_view) => {
                self.unreachable_reports.push((now + FAILURE_GRACE_S, current_view, (id, peer, cause)));
            }
            (PipelineMessage::Draining { notice_s }, _) => {
                if self.members.set_draining(id, true) {
                    self.events.push(Event::Noticed { worker: id, within: notice_s });
                }
                if matches!(self.phase, Phase::Waiting) {
                    self.release_drained();
                }
            }
            (PipelineMessage::CancelDrain, _) => {
                self.members.set_draining(id, false);
                self.events
                    .push(Event::Remark { text: format!("machine {id} withdrew its preemption notice") });
            }
            (PipelineMessage::MicroBatchFailed { view, lane, samples, error }, Phase::Training { .. })
                if view == current_view =>
            {
                self.retry_micro_batch(id, (lane, &samples), &error, now)?;
            }
            (PipelineMessage::Stalled { seconds, timeout, stack }, _) => {
                self.record_stall(id, (seconds, timeout), &stack, now);
            }
            (PipelineMessage::Resumed, _) => {
                if let Some(Member { stall: Some(stall), .. }) = self.members.get_mut(id) {
                    stall.fatal_after = None;
                }
            }
            (PipelineMessage::Failed { text, status }, _) => {
                let text = match id {
                    FULL_REPLICA => text,
                    _ => format!("machine {id}: {text}"),
                };
                return Err(Error::Failed { status, text });
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles a broken connection between worker `id` and `peer` while both are alive. Messages between them
    /// are lost, so the layout is rebuilt.
    fn handle_unreachable(&mut self, id: u64, peer: &str, cause: &str, now: f64) -> Result<()> {
        let other = self.worker_id(peer).filter(|other| *other != FULL_REPLICA);
        let (Some(other), true) = (other, self.members.get(id).is_some()) else { return Ok(()) };
        self.unreachable_count += 1;
        let mut text = format!("the connection between machine {id} and machine {other} failed: {cause}");
        // The latest report is handled first, but it may only be a consequence of the peer's.
        let mut earlier = self.unreachable_reports.iter().filter(|(_, view, _)| *view == self.view());
        if let Some((.., (_, _, cause))) = earlier.find(|(.., (reporter, ..))| *reporter == other) {
            text += &format!("; machine {other} had reported: {cause}");
        }
        self.events.push(Event::Remark { text });
        if self.unreachable_count > MAX_UNREACHABLE_REPORTS {
            self.send(other, PipelineMessage::Exit, &Arc::default());
            return self.handle_failure(peer, "other workers cannot reach it", now);
        }
        self.abort_step(now)
    }

    /// Aborts the current step and starts a new layout.
    fn abort_step(&mut self, now: f64) -> Result<()> {
        if let Phase::Training { since, .. } = self.phase {
            self.pause = Some(Pause { since: now, aborted_s: now - since, workers: self.layout.machines() });
        }
        self.start_layout(now)
    }

    /// Handles the failure or exit of the named worker.
    ///
    /// # Errors
    /// Returns the errors of [`Leader::handle`].
    pub(crate) fn handle_failure(&mut self, name: &str, why: &str, now: f64) -> Result<()> {
        let Some(id) = self.worker_id(name).filter(|id| *id != FULL_REPLICA && !self.is_finished()) else {
            return Ok(());
        };
        let Some(member) = self.members.remove(id) else { return Ok(()) };
        self.prober.forget(id);
        let has_hung = member.has_hung(now);
        let why = match (member.is_released, has_hung) {
            (true, _) => "it exited",
            (false, true) => "it hung in user code",
            (false, false) => why,
        };
        self.events.push(Event::Gone { worker: id, handed_over: member.is_released, why: why.into() });
        if has_hung {
            self.record_hang(&member)?;
        }
        match &self.phase {
            Phase::Training { .. } if member.role.is_some() => self.abort_step(now),
            Phase::Migrating { .. } | Phase::Saving => self.start_layout(now),
            _ => Ok(()),
        }
    }

    /// Runs the timers and starts a layout if one is due.
    ///
    /// # Errors
    /// Returns the errors of [`Leader::handle`].
    pub(crate) fn tick(&mut self, now: f64) -> Result<()> {
        while let Some((_, view, (id, peer, cause))) = self.unreachable_reports.pop_if(|(at, ..)| *at <= now)
        {
            if view == self.view() && !self.is_finished() {
                self.handle_unreachable(id, &peer, &cause, now)?;
            }
        }
        if let Some((id, bytes)) = self.prober.next_probe(now) {
            self.send(id, PipelineMessage::Probe, &Arc::new(Buffer::zeroed(bytes)));
        }
        // A leader without a copy saves a checkpoint before it stops.
        match self.phase {
            Phase::Gathering { .. } if self.stop_reason.is_some() => {
                self.reconcile_steps();
                return self.start_layout(now);
            }
            Phase::Waiting if self.stop_reason.is_some() => return self.start_layout(now),
            _ => {}
        }
        if matches!(self.phase, Phase::Waiting) && !self.query_policy(now).0.is_idle() {
            return self.start_layout(now);
        }
        if matches!(self.phase, Phase::Training { .. })
            && !self.is_single_machine
            && now - self.last_query >= POLICY_INTERVAL_S
        {
            self.query_policy(now);
        }
        let Phase::Gathering { since } = self.phase else { return Ok(()) };
        let (available, is_late) = (self.available().count(), now - since > GATHER_TIMEOUT_S);
        if self.members.get(FULL_REPLICA).is_some() && (available >= self.expected_workers.max(1) || is_late)
        {
            self.reconcile_steps();
            // If committed steps are missing, keep waiting, since a worker that has them may still join.
            if self.steps >= self.prior_steps || is_late || self.is_single_machine {
                self.report_lost_steps();
                return self.start_layout(now);
            }
        }
        Ok(())
    }

    fn query_policy(&mut self, now: f64) -> (Layout, String) {
        self.last_query = now;
        let memory: Vec<u64> =
            self.available().filter_map(|(_, member)| member.worker_state.memory_mib).collect();
        self.min_memory_mib = self.policy.size_stages(&memory);
        if self.min_memory_mib > 0 {
            self.stage_balancer.set_memory(self.min_memory_mib);
        }
        let is_migrating = matches!(self.phase, Phase::Migrating { .. } | Phase::Saving);
        let describe = |member: &Member| AvailableWorker {
            machine: member.machine.clone(),
            is_busy: member.role.is_some() || is_migrating,
        };
        let available = self.eligible().map(|(id, member)| (id, describe(member))).collect();
        let samples = self.spec.steps.saturating_sub(self.steps) as f64 * self.full_batch();
        let choice =
            self.policy.choose(&ClusterState { there: available, layout: self.planned_layout, samples, now });
        self.events.extend(self.policy.events());
        choice
    }

    /// Returns the number of samples in a full batch.
    fn full_batch(&self) -> f64 {
        self.spec.positions(0).len() as f64
    }

    /// Chooses a layout, assigns its roles and starts the layer transfers.
    fn start_layout(&mut self, now: f64) -> Result<()> {
        let replica_layers = self.members.get(FULL_REPLICA).map_or(0, |replica| replica.layers.len());
        if self.steps >= self.spec.steps && replica_layers == self.spec.layers as usize {
            self.end("steps"); // The run had already finished when it was started again.
            return Ok(());
        }
        self.pause.get_or_insert(Pause::since(now));
        self.abandon_interrupted_save();
        if self.save_and_end_if_due(now)? {
            return Ok(());
        }
        if self.is_save_required() {
            return self.start_save(SaveMode::Blocking, now);
        }
        let (layout, why) = match self.is_single_machine {
            true => (Layout::new(1, 1), "training on a single machine".to_string()),
            false => self.query_policy(now),
        };
        let eligible: Vec<u64> = self.eligible().map(|(id, _)| id).collect();
        let machines = eligible.len() as u32;
        (self.planned_layout, self.layout_reason) = (layout, why);
        if layout.machines() > machines || layout.is_idle() {
            if self.is_save_due(f64::INFINITY) {
                return self.start_save(SaveMode::Blocking, now); // Idle workers may exit.
            }
            (self.layout, self.planned_layout) = (Layout::IDLE, Layout::IDLE);
            self.phase = Phase::Waiting;
            self.members.values_mut().for_each(|member| member.role = None);
            self.record_layout(now, 0, &Salvage::default());
            self.release_drained();
            return Ok(());
        }
        let (eligible, layout) = self.avoid_suspects(eligible, layout);
        if layout != self.planned_layout {
            self.layout_reason = "retrying a micro-batch on other workers".into();
        }
        self.layout = layout;
        self.stage_balancer.start_layout(self.policy.cut(layout.stages));
        self.roll_back_if_needed();
        self.start_migration(&self.assign_workers(&eligible))
    }

    /// Gives `workers` the roles of the layout, and starts the layer transfers.
    fn start_migration(&mut self, workers: &[u64]) -> Result<()> {
        (self.balancer, self.busy_times) = (LaneBalancer::new(self.layout), BusyTimes::default());
        let roles = self.roles(workers);
        let sources = self.sources(roles.iter().map(|(id, role)| (*id, role.layers.clone())))?;
        self.phase = Phase::Migrating {
            pending: roles.keys().copied().collect(),
            bytes: 0,
            salvage: Salvage::default(),
        };
        self.announce_layout(roles, sources);
        Ok(())
    }

    /// Starts a new view, and sends each worker its role and the layers that it must fetch.
    fn announce_layout(&mut self, mut roles: BTreeMap<u64, Role>, mut sources: Sources) {
        self.members.advance();
        let (view, steps, global_values) = (self.view(), self.steps, self.global_values.clone());
        for id in self.members.numbers() {
            let (role, fetch) = (roles.remove(&id), sources.remove(&id).unwrap_or_default());
            self.members.get_mut(id).into_iter().for_each(|member| member.role = role.clone());
            let history = self.history.clone();
            self.send(id, PipelineMessage::Layout { view, steps, history, role, fetch }, &global_values);
        }
    }

    /// Starts the first step of a layout once all transfers are done, and releases drained workers.
    fn finish_migration(&mut self, now: f64) {
        let Phase::Migrating { bytes, ref mut salvage, .. } = self.phase else { return };
        let salvage = std::mem::take(salvage);
        self.record_layout(now, bytes, &salvage);
        for member in self.members.values_mut() {
            member.layers = member.role.iter().flat_map(|role| role.layers.clone()).collect();
        }
        if self.steps >= self.spec.steps {
            return self.end("steps"); // The full-model replica has fetched the final layers.
        }
        self.release_drained();
        self.start_step(now, &salvage);
    }

    fn record_layout(&mut self, now: f64, moved_bytes: u64, salvage: &Salvage) {
        let pause = self.pause.take().unwrap_or(Pause::since(now));
        let since = if self.layout.is_idle() { now } else { pause.since };
        let salvaged_fraction = f64::from(salvage.holders(self.layout.stages)) / f64::from(pause.workers);
        let salvaged_seconds = pause.aborted_s * salvaged_fraction.min(1.0);
        if std::mem::replace(&mut self.has_trained, !self.layout.is_idle()) && !self.layout.is_idle() {
            self.policy.paused(now - since);
        }
        let workers = self
            .members
            .iter()
            .filter(|(id, member)| (*id != FULL_REPLICA || self.is_single_machine) && member.role.is_some());
        self.events.push(Event::Layout {
            view: self.view(),
            step: self.steps,
            pipelines: self.layout.pipelines,
            stages: self.layout.stages,
            workers: workers.map(|(id, _)| id).collect(),
            why: self.layout_reason.clone(),
            kept_lanes: salvage.lanes(self.layout.stages).len() as u32,
            kept_seconds: salvaged_seconds,
            repeated_seconds: pause.aborted_s - salvaged_seconds,
            paused_seconds: now - since,
            moved_bytes,
        });
        if self.layout.is_idle() {
            self.pause = Some(Pause::since(now));
        }
    }

    /// Tells draining workers that have no role to exit.
    fn release_drained(&mut self) {
        let idle = self.members.iter().filter(|(_, member)| !member.is_released && member.role.is_none());
        let idle: Vec<u64> = idle.map(|(id, _)| id).filter(|id| self.members.is_draining(*id)).collect();
        idle.into_iter().for_each(|id| self.release(id));
    }

    fn release(&mut self, id: u64) {
        self.send(id, PipelineMessage::Exit, &Arc::default());
        self.members.get_mut(id).into_iter().for_each(|member| member.is_released = true);
    }

    /// Starts the next step, or its remaining lanes.
    fn start_step(&mut self, now: f64, salvage: &Salvage) {
        let (salvaged, mut pending) = (salvage.lanes(self.layout.stages), BTreeSet::new());
        let remaining: Vec<u32> =
            (0..self.spec.lane_count(self.steps)).filter(|lane| !salvaged.contains(lane)).collect();
        let shares = self.balancer.divide(&remaining);
        self.stage_balancer.start_step(shares.iter().map(|lanes| lanes.len()).collect());
        for (id, member) in self.members.iter() {
            let Some(role) = &member.role else { continue };
            let header = PipelineMessage::StartStep {
                view: self.view(),
                step: self.steps,
                last_commit: self.history.last(),
                lanes: role.pipeline.map_or(Vec::new(), |pipeline| shares[pipeline as usize].to_vec()),
                already_accumulated: Vec::from_iter(salvage.lanes_of_stage(role.stage)),
            };
            self.outbox.push(Envelope { to: member.name.clone(), header, body: self.global_values.clone() });
            pending.insert(id);
        }
        self.phase = Phase::Training {
            since: now,
            is_full_step: salvaged.is_empty(),
            pending,
            losses: Vec::new(),
            digest: 0,
            verdict: None,
            global_values: Arc::default(),
        };
    }

    /// Concludes the current step once all workers have finished it.
    fn conclude_step(&mut self, now: f64) -> Result<()> {
        let Phase::Training { verdict, global_values, since, .. } = &mut self.phase else { return Ok(()) };
        match verdict.take() {
            Some(Verdict::Accept { loss_scale }) => self.commit(loss_scale, now),
            Some(Verdict::Repeat) => {
                let (correction, started) = (global_values.clone(), *since);
                self.discard(&correction);
                self.start_step(started, &Salvage::default()); // The step's duration covers both attempts.
                Ok(())
            }
            // Without a copy, the leader cannot tell which of the replicas is right.
            Some(Verdict::Diverged { worker, reason }) if self.checkpoints.is_some() => {
                let host = self.worker_id(&worker).map(|id| self.host_of(id)).unwrap_or_default();
                Err(Error::Failed { status: 2, text: format!("a worker on {host}: {reason}") })
            }
            Some(Verdict::Diverged { worker, reason }) => {
                // The diverged worker's activations have reached other stages, so no lane can be salvaged.
                self.discard(&Arc::default());
                let member = self.worker_id(&worker).and_then(|id| self.members.get(id));
                let Some(host) = member.map(|member| member.machine.host.clone()) else {
                    return self.abort_step(now);
                };
                self.reject(&worker, &host, &reason);
                self.handle_failure(&worker, "its parameters diverged", now)
            }
            None => Ok(()),
        }
    }

    /// Makes all workers drop their results for the current step, and sends them the `correction` for the
    /// next attempt (see [`crate::TensorModel::begin_step`]). The new view invalidates messages in flight.
    fn discard(&mut self, correction: &Arc<Buffer>) {
        self.members.advance();
        let active = self.members.iter().filter(|(_, member)| member.role.is_some());
        for id in active.map(|(id, _)| id).collect::<Vec<_>>() {
            self.send(id, PipelineMessage::Discard { view: self.view() }, correction);
        }
    }

    /// Commits the current step, once all workers hold its gradient.
    fn commit(&mut self, loss_scale: f64, now: f64) -> Result<()> {
        let Phase::Training { since, is_full_step, losses, digest, global_values, .. } = &mut self.phase
        else {
            return Ok(());
        };
        losses.sort_by_key(|(lane, _)| *lane);
        let loss = loss_scale * losses.iter().map(|(_, loss)| loss).sum::<f64>();
        let (samples, seconds) = (self.spec.positions(self.steps).len() as u32, now - *since);
        let commit = Commit { step: self.steps, samples, digest: *digest, loss, seconds };
        self.global_values = std::mem::take(global_values);
        if *is_full_step && f64::from(samples) >= self.full_batch() {
            self.policy.measure(self.layout, samples.into(), seconds);
            self.stage_balancer.record_step(seconds);
        }
        self.busy_times.seconds += seconds;
        self.steps += 1;
        self.history.push(commit);
        self.unreachable_count = 0;
        self.retries.reset(self.steps <= self.prior_steps);
        // The layers of workers without a role are now stale.
        self.members
            .values_mut()
            .filter(|member| member.role.is_none())
            .for_each(|member| member.layers.clear());
        self.events.push(commit.into());
        if !loss.is_finite() {
            let text = format!("the loss of step {} is {loss}; try a smaller learning rate", self.steps - 1);
            return Err(Error::Failed { status: 5, text });
        }
        self.proceed(now)
    }

    /// Continues after a step or a checkpoint.
    fn proceed(&mut self, now: f64) -> Result<()> {
        if self.save_and_end_if_due(now)? {
            return Ok(());
        }
        if let Some(reason) = self.end_reason() {
            self.end(reason);
            return Ok(());
        }
        if self.is_save_required() {
            return self.start_save(SaveMode::Blocking, now);
        }
        if self.is_save_due(now) && !self.is_uploading() {
            return self.start_save(SaveMode::Background, now);
        }
        // A pause is in progress if the checkpoint has interrupted a layout change.
        if self.pause.is_some()
            || (!self.is_single_machine
                && (self.query_policy(now).0 != self.layout || self.needs_reassignment()))
        {
            return self.start_layout(now);
        }
        if let Some(reason) = self.stage_balancer.rebalance(self.spec.steps - self.steps) {
            (self.layout_reason, self.pause) = (reason, Some(Pause::since(now)));
            return self.start_migration(&self.assigned_workers());
        }
        self.release_drained();
        self.start_step(now, &Salvage::default());
        Ok(())
    }

    /// Ends the run on all workers with an error.
    pub(crate) fn fail(&mut self, text: &str, status: u8) {
        for id in self.members.numbers().into_iter().filter(|id| *id != FULL_REPLICA) {
            self.send(id, PipelineMessage::Failed { text: text.into(), status }, &Arc::default());
        }
        self.events.push(Event::Ended { step: self.steps, reason: format!("failed: {text}") });
        self.phase = Phase::Finished;
    }

    fn end(&mut self, reason: &str) {
        let (steps, global_values) = (self.steps, self.global_values.clone());
        let recipients =
            self.members.numbers().into_iter().filter(|id| *id == FULL_REPLICA || reason != LEADER_RESIGNED);
        for id in recipients {
            self.send(id, PipelineMessage::Finished { steps }, &global_values);
        }
        self.events.push(Event::Ended { step: steps, reason: reason.into() });
        self.phase = Phase::Finished;
    }
}

/// Shows a summary of the state.
impl std::fmt::Debug for Leader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "view {} after {} steps, {} on {:?}, ",
            self.view(),
            self.steps,
            self.layout,
            self.members.numbers()
        )?;
        write!(f, "{:?}", self.phase)
    }
}
