//! The control flow of one worker: startup, the epoch loop, synchronization points and shutdown.
//!
//! Most steps are collectives, so every worker must take them in the same order.

use super::checkpointing::Checkpointer;
use super::cluster_status::{ClusterStatus, gather_peak_memory};
use super::early_stopping::{self, EarlyStopping};
use super::evaluation::{Evaluation, Evaluator, Sampling, evaluate, refit_training_metrics};
use super::interrupt::{InterruptGuard, JOINING};
use super::lane_migration::Migrator;
use super::load_balancer::Rebalance;
use super::model_export::save_model;
use super::parent_comparison::add_parent_metrics;
use super::recovery_state::{self, RecoveryPlan, ReplicaSnapshot};
use super::state::TrainingState;
use super::stop_protocol::{ClockLimit, StopProtocol};
use super::strategy_factory::install_strategy;
use super::warnings::{convergence_warning, label_warning, schedule_advice, weighted_validation_warning};
use super::{resume, scheduled_rounds, sharded_epochs, step};
use crate::checkpoint::{Position, VerifiedCheckpoint};
use crate::run::Until;
use crate::run::best_model::{Best, MetricValues};
use crate::run::event::{BestEpoch, EPOCH_LIMIT_REACHED, Event, Outcome, WorkerTimes};
use crate::strategy::{GatherTarget, StrategySpec, Task};
use crate::{Error, Result};
use dunlin_comm::{Buffer, Message, RankFailure, Time};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Minimum time between progress events.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// One worker of a run. It decides when each of its components acts on the [`TrainingState`].
pub(super) struct Worker<'a> {
    state: TrainingState<'a>,
    stop_protocol: StopProtocol,
    checkpointer: Checkpointer<'a>,
    evaluator: Evaluator,
    /// The data that the evaluations before the last epoch cover.
    sampling: Sampling,
    early_stopping: EarlyStopping<'a>,
    migrator: Migrator<'a>,
    /// The latest synchronization point that was fully processed.
    last_sync: Position,
    /// The time at which training continued after that point.
    running_since: Time,
    /// Seconds of initialization before the first step.
    start_seconds: f64,
    times: WorkerTimes,
    /// The time and epoch count of the last progress event.
    last_progress: (Time, f64),
}

impl<'a> Worker<'a> {
    pub(super) fn new(state: TrainingState<'a>) -> Worker<'a> {
        Worker {
            stop_protocol: StopProtocol::default(),
            checkpointer: Checkpointer::new(state.run, state.observer.run_writer()),
            evaluator: Evaluator::default(),
            sampling: Sampling::EXACT,
            early_stopping: EarlyStopping::new(state.run),
            migrator: Migrator::new(&*state.algorithm, state.run, state.source, &state.lanes),
            last_sync: Position::default(),
            running_since: Time(0),
            start_seconds: 0.0,
            times: WorkerTimes::default(),
            last_progress: (Time(0), 0.0),
            state,
        }
    }

    /// Trains from the recovery plan after a worker failure, from a checkpoint, or from scratch.
    /// `checkpoint` includes the reasons why newer checkpoints were skipped.
    pub(super) fn run(
        mut self,
        recovery_plan: Option<RecoveryPlan>,
        checkpoint: Option<(VerifiedCheckpoint, Vec<String>)>,
    ) -> Result<Outcome> {
        let outcome = self.train(recovery_plan, checkpoint);
        if let Err(error) = &outcome {
            self.preserve_after(error);
        }
        outcome
    }

    fn train(
        &mut self,
        recovery_plan: Option<RecoveryPlan>,
        checkpoint: Option<(VerifiedCheckpoint, Vec<String>)>,
    ) -> Result<Outcome> {
        let (checkpoint, skipped_checkpoints) = checkpoint.unzip();
        let skipped_checkpoints = skipped_checkpoints.unwrap_or_default();
        if let Some(checkpoint) = &checkpoint {
            self.restore(checkpoint)?;
        }
        let _interrupt_guard = InterruptGuard::begin(&self.state, self.checkpointer.complete());
        early_stopping::check_supported(&self.state)?;
        let are_metrics_known = early_stopping::are_metrics_known(&self.state);
        let recovered_clock = recovery_plan.as_ref().map(|recovery_plan| recovery_plan.clock);
        if let Some(plan) = recovery_plan {
            plan.apply(&mut self.state, &mut self.checkpointer, &mut self.early_stopping)?;
        }
        let resumes_from_disk = checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_start());
        let is_resumed = recovered_clock.is_some() || resumes_from_disk;
        // A ring pass returns every row block to the lane where it started, so the passes of initialization
        // can be skipped.
        let skips_init_ring_passes =
            self.state.run.strategy == StrategySpec::Rotation && !self.state.algorithm.begin_uses_tables();
        let first_clock =
            if is_resumed || skips_init_ring_passes { self.state.clock_of(self.state.position) } else { 0 };
        let clock = recovered_clock.unwrap_or(first_clock);
        self.last_sync = self.state.position;
        self.early_stopping.commit();
        self.state.clocks.clocks.fill(clock);
        install_strategy(&mut self.state)?;
        // A run can stop only at clocks where all workers hold the same tables: under rotation, after every
        // row block has visited every lane, and under `scheduled`, when the scheduler's pipeline is empty.
        // `stop_points` is the first such clock and the distance between them.
        let schedule_stop_points = self
            .state
            .plan
            .schedule
            .as_ref()
            .map(|plan| (self.state.init_clocks, plan.segment_clocks() as u64));
        let stop_points = schedule_stop_points.unwrap_or((0, self.state.plan.row_blocks.len() as u64));
        self.stop_protocol =
            StopProtocol::install(self.state.comm, self.state.run.workers, clock, stop_points);
        self.state.comm.barrier()?;
        self.state.source.recovery.clear_snapshot();
        if are_metrics_known {
            self.report_start(is_resumed, &skipped_checkpoints);
        }
        self.running_since = self.state.comm.now();
        self.checkpointer.start_timer(stop_points.1, clock, self.running_since);
        if !is_resumed {
            match skips_init_ring_passes {
                true => self.times.compute_seconds += step::initialize_in_place(&mut self.state)?,
                false => self.run_init_rounds()?,
            }
            self.start_seconds = self.training_seconds();
        }
        sharded_epochs::initialize(&mut self.state)?;
        self.sampling = Sampling::choose(&mut self.state)?;
        if !are_metrics_known {
            let sampling = self.sampling.for_metric_names(&self.state);
            let metrics = evaluate(&mut self.state, &self.stop_protocol, sampling)?.metrics;
            early_stopping::check_metric_names(&self.state, &metrics)?;
            self.report_start(is_resumed, &skipped_checkpoints);
        }
        if let Some(reason) =
            checkpoint.and_then(|checkpoint| resume::finished_reason(checkpoint.manifest, self.state.run))
            && (reason != "until" || self.is_target_still_reached()?)
        {
            if reason == "patience" && self.state.comm.rank() == 0 {
                let text =
                    "the run already stopped early because of --patience; increase --patience to continue"
                        .into();
                self.state.observer.event(&Event::Warning { text });
            }
            return self.finish(reason);
        }
        self.sampling.announce(&mut self.state);
        if self.state.comm.rank() == 0
            && let Some(text) = self.state.algorithm.settings_warning(&self.state.params)
        {
            self.state.observer.event(&Event::Warning { text });
        }
        if resumes_from_disk
            && self.early_stopping.lacks_evaluation(self.state.position)
            && let Some(reason) =
                self.synchronize().map_err(|error| self.checkpointer.annotate_divergence(error))?
        {
            return self.finish(reason);
        }
        let reason = self.run_epochs().map_err(|error| self.checkpointer.annotate_divergence(error))?;
        self.finish(reason)
    }

    /// Returns whether a resumed run that has ended by `--until` also reaches its target on the current test data.
    fn is_target_still_reached(&mut self) -> Result<bool> {
        let (run, info) = (self.state.run, self.state.algorithm.model().details);
        let Some(until) = run.stop.until.as_ref().filter(|until| info.needs_test(&until.metric)) else {
            return Ok(true);
        };
        let evaluation = self.evaluate_at_position()?;
        let is_reached = evaluation.metrics.get(&until.metric).is_some_and(|value| until.reached(*value));
        self.evaluator.set_latest(evaluation);
        Ok(is_reached)
    }

    /// Evaluates the model: exactly after the last epoch, and otherwise on any sample that the run uses.
    fn evaluate_at_position(&mut self) -> Result<Evaluation> {
        let is_last_epoch = self.state.position.epochs >= self.state.run.stop.epochs;
        let sampling = if is_last_epoch { Sampling::EXACT } else { self.sampling };
        self.evaluator.evaluate(&mut self.state, &self.stop_protocol, sampling)
    }

    /// Runs the initialization rounds, and synchronizes the tables after each.
    fn run_init_rounds(&mut self) -> Result<()> {
        let clocks_per_round = self.state.plan.row_blocks.len().max(1);
        for round_end in (0..=self.state.init_clocks).step_by(clocks_per_round).skip(1) {
            self.run_to(round_end)?;
        }
        Ok(())
    }

    /// Resumes from `checkpoint`.
    fn restore(&mut self, checkpoint: &VerifiedCheckpoint) -> Result<()> {
        resume::check_compatible(&self.state, checkpoint)?;
        if !checkpoint.is_start() {
            resume::restore(&mut self.state, checkpoint)?;
            self.early_stopping.resume(&mut self.state, checkpoint)?;
            self.checkpointer.restore(self.state.position, Some(self.state.position));
        }
        Ok(())
    }

    /// Emits the start event and any warnings about the setup, on rank 0.
    fn report_start(&mut self, is_resumed: bool, skipped_checkpoints: &[String]) {
        let state = &mut self.state;
        if state.comm.rank() != 0 {
            return;
        }
        let clock = state.slowest_clock().saturating_sub(state.init_clocks) as usize;
        let event = Event::Started {
            run: Box::new(state.run.clone()),
            version: env!("CARGO_PKG_VERSION").into(),
            isa: dunlin_math::isa::level().name().into(),
            unix_seconds: dunlin_comm::time::unix_seconds(),
            clocks_per_epoch: state.plan.clocks_per_epoch,
            samples: state.source.shape.samples,
            resumed_epochs: if is_resumed { clock / state.plan.clocks_per_epoch } else { 0 },
            resumed_clock: if is_resumed { clock % state.plan.clocks_per_epoch } else { 0 },
        };
        state.observer.event(&event);
        for problem in skipped_checkpoints {
            let position = state.position.describe();
            let text = format!("{problem}; resuming from an older checkpoint, taken after {position}");
            state.observer.event(&Event::Warning { text });
        }
        let weighted_validation = state.run.validation.and_then(|_| weighted_validation_warning(state.run));
        let warnings = label_warning(state.run, &state.source.shape).into_iter().chain(weighted_validation);
        for event in state.plan.warning.take().into_iter().chain(warnings.map(|text| Event::Warning { text }))
        {
            state.observer.event(&event);
        }
    }

    /// Runs the epoch loop and returns the stop reason.
    fn run_epochs(&mut self) -> Result<String> {
        loop {
            let max_epochs = self.state.run.stop.epochs;
            if self.state.position.epochs >= max_epochs {
                return Ok("epochs".to_string());
            }
            let eval_every = self.state.run.eval_every;
            let next = (self.state.position.epochs / eval_every + 1) * eval_every;
            let next = Position { epochs: next.min(max_epochs), ..Position::default() };
            let clock =
                self.run_to(self.state.clock_of(next))?.saturating_sub(self.state.init_clocks) as usize;
            self.state.position.epochs = clock / self.state.plan.clocks_per_epoch;
            self.state.position.clock = clock % self.state.plan.clocks_per_epoch;
            if let Some(reason) = self.synchronize()? {
                return Ok(reason);
            }
        }
    }

    /// Trains until all lanes have completed `until` clocks, or fewer if the workers agree to stop earlier.
    /// Then brings the tables up to date on every worker. Returns the number of clocks completed.
    fn run_to(&mut self, until: u64) -> Result<u64> {
        let mut until = until + self.state.evaluation_clocks;
        loop {
            self.poll_between_clocks()?;
            let state = &mut self.state;
            let start = state.comm.now();
            let mut bound = until;
            if let Some((_, clock)) = state.clocks.slowest().filter(|(_, clock)| *clock < until) {
                let fastest = state.strategy.furthest(&state.clocks).min(until - 1);
                match self.stop_protocol.limit(state.comm, clock, fastest)? {
                    ClockLimit::Unlimited => {}
                    ClockLimit::UpTo(started) => bound = started.min(until),
                    ClockLimit::Stop(stop) => (until, bound) = (stop.min(until), stop.min(until)),
                }
            }
            let blocked = state.strategy.report().blocked_seconds;
            let task = state.strategy.next(state.comm, &mut state.params, &state.clocks, bound)?;
            let waited = state.strategy.report().blocked_seconds - blocked;
            self.times.exchange_seconds += state.comm.now().since(start).as_secs_f64() - waited;
            match task {
                Task::Work { lane, row_block, clock, visit } => {
                    state.record_visit(visit);
                    step::run_clock(state, &mut self.times, lane, row_block, clock)?;
                    self.report_progress(clock - self.state.evaluation_clocks);
                }
                Task::EndClock(_) if scheduled_rounds::pull(state) => {}
                Task::EndClock(sums) => {
                    super::tables::end_clock(state.run, &*state.algorithm, &sums, &mut state.params)?
                }
                Task::LookAround => {}
                Task::LeaveOut(clock) => state.clocks.clocks.fill(clock),
                Task::Reached => break,
            }
        }
        let state = &mut self.state;
        state.strategy.meet(state.comm, &mut state.params, until, GatherTarget::Everywhere)?;
        scheduled_rounds::apply_pending_changes(state)?;
        Ok(until - state.evaluation_clocks)
    }

    /// Requests a stop if one is needed and advances the checkpoint in progress. Called between clocks.
    fn poll_between_clocks(&mut self) -> Result<()> {
        if let Some((_, clock)) = self.state.clocks.slowest() {
            self.checkpointer.record_clock(clock, self.state.comm.now());
        }
        let is_timed = self.state.run.stop.seconds.is_some() || self.state.run.checkpoint.seconds.is_some();
        let is_time_up = is_timed && self.state.comm.rank() == 0 && {
            let seconds = self.training_seconds();
            let position = Position { seconds, ..self.state.position };
            self.state.run.stop.seconds.is_some_and(|limit| seconds >= limit)
                || self.checkpointer.is_due(self.state.comm, position, false)
        };
        let TrainingState { clocks, evaluation_clocks, init_clocks, .. } = &self.state;
        let is_initialized =
            clocks.slowest().is_some_and(|(_, clock)| clock - evaluation_clocks >= *init_clocks);
        let is_requested = self.state.source.stop.is_stopped() || JOINING.load(Ordering::Relaxed);
        if is_initialized && (is_time_up || is_requested) {
            self.stop_protocol.request(self.state.comm)?;
        }
        self.checkpointer.poll(self.state.comm, self.state.observer)
    }

    /// Emits a progress event on rank 0, at most once per [`PROGRESS_INTERVAL`].
    fn report_progress(&mut self, clock: u64) {
        let now = self.state.comm.now();
        if self.state.comm.rank() != 0 || now.since(self.last_progress.0) < PROGRESS_INTERVAL {
            return;
        }
        let epochs = (clock + 1).saturating_sub(self.state.init_clocks) as f64
            / self.state.plan.clocks_per_epoch as f64;
        let seconds = self.state.position.seconds + now.since(self.running_since).as_secs_f64();
        let rate = (epochs - self.last_progress.1).max(0.0) * self.state.source.shape.samples as f64
            / now.since(self.last_progress.0).as_secs_f64();
        self.last_progress = (now, epochs);
        self.state.observer.event(&Event::Progress { seconds, epochs, samples_per_second: rate });
    }

    /// Processes the synchronization point that all lanes have reached: writes any checkpoint that is due,
    /// evaluates and reports. Returns the stop reason if the run ends.
    fn synchronize(&mut self) -> Result<Option<String>> {
        self.state.position.seconds += self.state.comm.now().since(self.running_since).as_secs_f64();
        let mut status = self.gather_status()?;
        self.state.position.seconds = status.seconds;
        let lane_loads = std::mem::take(&mut status.lane_loads);
        let is_out_of_time =
            self.state.run.stop.seconds.is_some_and(|limit| self.state.position.seconds >= limit);
        let is_stopped = status.is_interrupted || is_out_of_time;
        if self.state.comm.rank() == 0 {
            self.state.observer.check()?;
        }
        self.checkpoint_before_evaluation(&status, is_stopped)?;
        // A synchronization point within an epoch exists only to checkpoint or to stop. The model is
        // evaluated there only if the run stops.
        let decision = match self.state.position.clock == 0 || is_stopped {
            true => {
                let converged = self.evaluate_and_report(status)?;
                self.decide(converged, is_stopped)?
            }
            false => Decision::default(),
        };
        let may_rebalance = self.state.comm.rank() == 0
            && self.migrator.is_allowed_at(self.state.position)
            && decision.stop_reason.is_none();
        let rebalance = if may_rebalance {
            self.migrator.rebalance(&lane_loads, &self.state.clocks.hosting, self.state.observer)
        } else {
            None
        };
        let decision = Decision {
            rebalance,
            stop_round: self.stop_protocol.end_round(),
            last_complete_checkpoint: self.checkpointer.complete(),
            ..decision
        };
        let decision: Decision =
            self.state.comm.broadcast(0, Message::new(&decision, Buffer::new()))?.head()?;
        self.stop_protocol.finish_round(decision.stop_round);
        self.checkpointer.set_complete(decision.last_complete_checkpoint);
        if decision.stop_reason.is_some() {
            InterruptGuard::mark_saving();
        }
        if decision.checkpoint {
            let best_model = self.early_stopping.best_model();
            self.checkpointer.save(&mut self.state, best_model, decision.stop_reason.as_deref())?;
        }
        if let Some(rebalance) = decision.rebalance {
            self.migrator.migrate(&mut self.state, rebalance)?;
        }
        self.running_since = self.state.comm.now();
        self.last_progress.0 = self.running_since;
        let clock = self.state.slowest_clock();
        self.checkpointer.restart_timer(clock, self.running_since);
        self.last_sync = self.state.position;
        self.early_stopping.commit();
        Ok(decision.stop_reason)
    }

    /// Exchanges the status of all workers.
    fn gather_status(&mut self) -> Result<ClusterStatus> {
        let state = &mut self.state;
        let mut report = self.migrator.total_report(state.strategy.report());
        report.blocked_seconds += state.sharding.blocked_seconds;
        let lane_loads = self.migrator.lane_loads(state);
        let is_checkpoint_due =
            self.checkpointer.is_due(state.comm, state.position, state.position.clock == 0);
        ClusterStatus::gather(state, &mut self.times, report, lane_loads, is_checkpoint_due)
    }

    /// Starts any checkpoint that is due, before the potentially slow evaluation. If workers are waiting to
    /// join, returns an error with the status [`RankFailure::JOINING`], so that the caller restarts the
    /// cluster with them.
    fn checkpoint_before_evaluation(&mut self, status: &ClusterStatus, is_stopped: bool) -> Result<()> {
        // An evaluation that only the stop causes must not become the best one of the resumed run.
        let precedes_extra_evaluation = is_stopped
            && self.state.run.tracks_best()
            && !self.early_stopping.is_scheduled(self.state.position)
            && self.wants_final_checkpoint();
        let state = &mut self.state;
        let mut has_pending_join = status.has_pending_join && !is_stopped && state.run.out.is_some();
        let must_save = state.run.out.is_some()
            && (status.is_interrupted || has_pending_join || precedes_extra_evaluation);
        if must_save || (state.run.checkpoint_dir().is_some() && status.is_checkpoint_due) {
            if status.is_interrupted {
                InterruptGuard::mark_saving();
            }
            if !self.checkpointer.is_started_at(state.position) {
                self.checkpointer.save(state, self.early_stopping.best_model(), None)?;
            }
            if status.is_interrupted {
                self.checkpointer.wait(state.comm, state.observer)?;
            } else if has_pending_join {
                // A restart needs the checkpoint, so during an outage the join waits.
                has_pending_join = self.checkpointer.try_wait(state.comm, state.observer)?;
            }
        }
        if has_pending_join {
            let text = format!("new workers joined after {}", state.position.describe());
            return Err(dunlin_comm::Error::Failed { status: RankFailure::JOINING, text }.into());
        }
        Ok(())
    }

    /// Evaluates the model, emits the events and returns whether it has converged; see
    /// [`Measured`](crate::algorithm::Measured).
    fn evaluate_and_report(&mut self, status: ClusterStatus) -> Result<Option<bool>> {
        let start = self.state.comm.now();
        let evaluation = self.evaluate_at_position()?;
        let duration = self.state.comm.now().since(start).as_secs_f64();
        self.checkpointer.record_evaluation(duration);
        self.state.position.evaluation_seconds += duration;
        self.evaluator.report(&mut self.state, status, &evaluation.metrics);
        self.check_divergence(&evaluation.metrics)?;
        self.early_stopping.record(&mut self.state, &evaluation.metrics)?;
        let converged = evaluation.converged;
        self.evaluator.set_latest(evaluation);
        Ok(converged)
    }

    /// Fails the run on all ranks if a training metric has diverged.
    fn check_divergence(&mut self, metrics: &MetricValues) -> Result<()> {
        let state = &mut self.state;
        let Some((name, value)) = self.early_stopping.find_divergence(metrics) else { return Ok(()) };
        self.checkpointer.wait(state.comm, state.observer)?;
        self.checkpointer.discard_diverged(state.comm, state.position)?;
        Err(Error::Diverged(format!(
            "{} diverged in epoch {}: {name} is {value:.3e}; {}",
            state.algorithm.model().name,
            state.position.epochs,
            schedule_advice(state.run).unwrap_or(state.algorithm.model().diverged_advice)
        )))
    }

    /// Decides whether the run ends and whether to checkpoint, after an evaluation.
    fn decide(&self, converged: Option<bool>, is_stopped: bool) -> Result<Decision> {
        let state = &self.state;
        let stop = &state.run.stop;
        let metrics = self.evaluator.latest_metrics();
        metrics.map_or(Ok(()), |metrics| early_stopping::check_metric_names(state, metrics))?;
        let value = |until: &Until| metrics.and_then(|metrics| metrics.get(&until.metric).copied());
        let reached = |until: &Until| value(until).is_some_and(|value| until.reached(value));
        // A stop may have been requested during the evaluation.
        let is_stopped = is_stopped || state.source.stop.is_stopped();
        let stop_reason = if stop.until.as_ref().is_some_and(reached) {
            Some("until")
        } else if converged == Some(true) {
            Some("converged")
        } else if self.early_stopping.is_out_of_patience() && self.early_stopping.is_scheduled(state.position)
        {
            Some("patience")
        } else if is_stopped {
            let is_out_of_time = stop.seconds.is_some_and(|limit| state.position.seconds >= limit);
            Some(if is_out_of_time { "seconds" } else { "interrupted" })
        } else {
            None
        };
        let policy = &state.run.checkpoint;
        let is_due = policy.epochs > 0
            && state.position.epochs >= self.checkpointer.last_started().epochs + policy.epochs;
        let is_final = stop_reason.is_some() || state.position.epochs >= stop.epochs;
        let is_requested = stop_reason == Some("interrupted") || (self.wants_final_checkpoint() && is_final);
        let is_saved = self.checkpointer.is_started_at(state.position);
        let has_run_dir = state.run.out.is_some();
        let checkpoint =
            !is_saved && ((has_run_dir && is_requested) || (state.run.checkpoint_dir().is_some() && is_due));
        Ok(Decision { stop_reason: stop_reason.map(String::from), checkpoint, ..Decision::default() })
    }

    /// Returns false for a short run, unless the user has requested checkpoints. An earlier checkpoint must not remain the
    /// latest either, because a resume would go back to it and replace the finished model. A command with `--resume` may
    /// be repeated, as by a scheduler, and must then succeed.
    fn wants_final_checkpoint(&self) -> bool {
        let (policy, seconds) = (&self.state.run.checkpoint, self.state.position.seconds);
        let Position { epochs, clock, .. } = self.checkpointer.last_started();
        let may_resume = (epochs, clock) != (0, 0) || self.state.run.resume;
        policy.is_explicit() || policy.seconds.is_some_and(|interval| may_resume || seconds >= interval)
    }

    /// Returns the exact evaluation of the final model. The latest one is reused unless it is an estimate. There is none
    /// if a resumed run was already finished.
    fn final_evaluation(&mut self) -> Result<Evaluation> {
        match self.evaluator.take_latest() {
            Some(latest) if latest.sampling == Sampling::EXACT => Ok(latest),
            Some(_) => {
                let start = self.state.comm.now();
                let evaluation = evaluate(&mut self.state, &self.stop_protocol, Sampling::EXACT)?;
                self.state.position.evaluation_seconds += self.state.comm.now().since(start).as_secs_f64();
                self.check_divergence(&evaluation.metrics).map(|()| evaluation)
            }
            None => evaluate(&mut self.state, &self.stop_protocol, Sampling::EXACT),
        }
    }

    /// Saves the model and returns the outcome. `reason` is "epochs" if the epoch limit was reached.
    fn finish(&mut self, reason: String) -> Result<Outcome> {
        InterruptGuard::mark_saving(); // Only saving remains, so an interrupt must not abandon the run.
        self.stop_protocol.close();
        self.checkpointer.wait(self.state.comm, self.state.observer)?;
        let Evaluation { metrics: last_metrics, converged, .. } = self.final_evaluation()?;
        let best_model = self.early_stopping.take_best_model();
        let best = best_model.as_ref().and_then(|best_model| best_model.best.clone());
        let mut metrics = best.as_ref().map_or(last_metrics, Best::best_metrics);
        if best.is_none() {
            refit_training_metrics(&mut self.state, &mut metrics)?;
        }
        add_parent_metrics(&mut self.state, &mut metrics)?;
        let best_epoch = best.map(|Best { epochs, metric, .. }| BestEpoch { epochs, metric });
        let reason = if reason == "epochs" { epoch_limit_reason(converged).to_string() } else { reason };
        let ClusterStatus { report, bytes_sent, .. } = self.gather_status()?;
        if self.state.comm.rank() == 0
            && let Some(text) = self.state.algorithm.result_warning(&self.state.params)
        {
            self.state.observer.event(&Event::Warning { text });
        }
        save_model(&mut self.state, best_model, &metrics)?;
        self.state.write_visit_log()?;
        let peak_rss_mb_per_process = gather_peak_memory(self.state.comm, self.times.process)?;
        let Position { epochs, clock, seconds, evaluation_seconds } = self.state.position;
        let fractional_epochs = epochs as f64 + clock as f64 / self.state.plan.clocks_per_epoch as f64;
        let outcome = Outcome {
            data: self.state.source.summary(),
            reason: reason.clone(),
            epochs,
            clock,
            seconds,
            start_seconds: self.start_seconds,
            evaluation_seconds,
            blocked_seconds: report.blocked_seconds,
            metrics,
            kept: best_epoch,
            bytes_sent,
            samples_per_second: fractional_epochs * self.state.source.shape.samples as f64
                / seconds.max(1e-9),
            clocks_per_epoch: self.state.plan.clocks_per_epoch,
            peak_rss_mb: peak_rss_mb_per_process.iter().sum(),
            peak_rss_mb_per_process,
            report,
        };
        if self.state.comm.rank() == 0 {
            if let Some(event) =
                convergence_warning(self.state.run, self.state.algorithm.model().epochs, &outcome)
            {
                self.state.observer.event(&event);
            }
            self.state.observer.event(&Event::Ended { reason, outcome: Box::new(outcome.clone()) });
        }
        self.state.comm.barrier()?;
        Ok(outcome)
    }

    /// If `error` is recoverable, preserves the lanes in the run's [`Source`](super::Source) for the next run
    /// in this process.
    fn preserve_after(mut self, error: &Error) {
        if !recovery_state::is_recoverable(error) || self.state.comm.locality().is_one_process() {
            return;
        }
        let Position { epochs, clock, seconds, .. } = self.state.position;
        let is_training = (self.last_sync.epochs, self.last_sync.clock) == (epochs, clock);
        let seconds = if is_training { self.training_seconds() } else { seconds };
        let position = Position { seconds, ..self.last_sync };
        let snapshot =
            ReplicaSnapshot::capture(&mut self.state, position, &self.checkpointer, &self.early_stopping);
        recovery_state::preserve(self.state, snapshot);
    }

    /// Returns the total training time. Valid only between synchronization points.
    fn training_seconds(&self) -> f64 {
        self.state.position.seconds + self.state.comm.now().since(self.running_since).as_secs_f64()
    }
}

/// The decision of rank 0 at a synchronization point.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Decision {
    /// The stop reason, if the run ends.
    stop_reason: Option<String>,
    /// Whether to write a checkpoint.
    checkpoint: bool,
    /// The new lane placement, if lanes migrate.
    rebalance: Option<Rebalance>,
    /// The round of the stop protocol that ends here.
    stop_round: u64,
    /// The latest complete checkpoint.
    last_complete_checkpoint: Option<Position>,
}

/// Returns the stop reason for a run that reached its epoch limit, given whether the model has converged.
fn epoch_limit_reason(converged: Option<bool>) -> &'static str {
    match converged {
        Some(true) => "converged",
        Some(false) => EPOCH_LIMIT_REACHED,
        None => "epochs",
    }
}
