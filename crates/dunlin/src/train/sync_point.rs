//! Synchronization points: evaluation, reporting, checkpointing and the decision to stop.

use super::Worker;
use super::evaluation::Evaluation;
use super::interrupt::{InterruptGuard, JOINING};
use super::load_balancer::{LaneLoad, Rebalance};
use crate::checkpoint::Position;
use crate::run::Until;
use crate::run::event::{Event, WorkerTimes, peak_rss_mb};
use crate::strategy::Report;
use crate::table::{Axis, Replica};
use crate::{Error, Result};
use dunlin_comm::{Buffer, Locality, Message, RankFailure};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

impl Worker<'_> {
    /// Processes the synchronization point that all lanes have reached: writes any checkpoint that is due,
    /// evaluates and reports. Returns the stop reason if the run ends.
    pub(super) fn synchronize(&mut self) -> Result<Option<String>> {
        self.position.seconds += self.comm.now().since(self.running_since).as_secs_f64();
        let mut status = self.gather_status()?;
        self.position.seconds = status.seconds;
        let lane_loads = std::mem::take(&mut status.lane_loads);
        let is_out_of_time = self.run.stop.seconds.is_some_and(|limit| self.position.seconds >= limit);
        let is_stopped = status.is_interrupted || is_out_of_time;
        if self.comm.rank() == 0 {
            self.observer.check()?;
        }
        self.save_first(&status, is_stopped)?;
        // A point within an epoch exists only to checkpoint or to stop, and only a stop justifies an
        // evaluation.
        let decision = match self.position.clock == 0 || is_stopped {
            true => {
                let converged = self.evaluate_and_report(status)?;
                self.decide(converged, is_stopped)?
            }
            false => Decision::default(),
        };
        let may_rebalance =
            self.comm.rank() == 0 && self.migrator.is_allowed_at(self.position) && decision.end.is_none();
        let rebalance = if may_rebalance {
            self.migrator.rebalance(&lane_loads, &self.clocks.hosting, self.observer)
        } else {
            None
        };
        let decision = Decision {
            rebalance,
            stop_round: self.stop_protocol.end_round(),
            complete: self.checkpointer.complete(),
            ..decision
        };
        let decision: Decision = self.comm.broadcast(0, Message::new(&decision, Buffer::new()))?.head()?;
        self.stop_protocol.finish_round(decision.stop_round);
        self.checkpointer.set_complete(decision.complete);
        if decision.end.is_some() {
            InterruptGuard::mark_saving();
        }
        if decision.checkpoint {
            self.save(decision.end.as_deref())?;
        }
        if let Some(rebalance) = decision.rebalance {
            self.migrate(rebalance)?;
        }
        self.running_since = self.comm.now();
        self.last_progress.0 = self.running_since;
        let clock = self.clocks.slowest().map_or(0, |(_, clock)| clock);
        self.checkpointer.restart_timer(clock, self.running_since);
        self.last_sync = self.position;
        self.evaluator.commit();
        Ok(decision.end)
    }

    /// Starts any checkpoint that is due before the potentially slow evaluation. Aborts the run if workers
    /// are waiting to join.
    fn save_first(&mut self, status: &ClusterStatus, is_stopped: bool) -> Result<()> {
        let has_pending_join = status.has_pending_join && !is_stopped && self.run.out.is_some();
        let must_save = self.run.out.is_some() && (status.is_interrupted || has_pending_join);
        if must_save || (self.run.checkpoint_dir().is_some() && status.is_due) {
            if status.is_interrupted {
                InterruptGuard::mark_saving();
            }
            if !self.checkpointer.covers(self.position) {
                self.save(None)?;
            }
            if status.is_interrupted || has_pending_join {
                self.checkpointer.wait(self.comm, self.observer)?;
            }
        }
        if has_pending_join {
            let text = format!("new workers joined after {}", self.position.describe());
            return Err(dunlin_comm::Error::Failed { status: RankFailure::JOINING, text }.into());
        }
        Ok(())
    }

    /// Evaluates the model, emits the events and returns whether it has converged; see
    /// [`Measured`](crate::algorithm::Measured).
    fn evaluate_and_report(&mut self, status: ClusterStatus) -> Result<Option<bool>> {
        let start = self.comm.now();
        let Evaluation { metrics: values, converged } = self.evaluate()?;
        let duration = self.comm.now().since(start).as_secs_f64();
        self.checkpointer.record_evaluation(duration);
        self.position.evaluation_seconds += duration;
        if self.comm.rank() == 0 {
            let Position { epochs, clock, seconds, evaluation_seconds } = self.position;
            let ClusterStatus { workers, report, bytes_sent, .. } = status;
            for text in &report.remarks[self.remarks.min(report.remarks.len())..] {
                self.observer.event(&Event::Remark { text: text.clone() });
            }
            self.remarks = report.remarks.len();
            let metrics = values.clone();
            self.observer.event(&Event::Evaluated {
                seconds,
                epochs,
                clock,
                evaluation_seconds,
                metrics,
                workers,
                report,
                bytes_sent,
            });
        }
        self.check_divergence(&values)?;
        if self.evaluator.compare(self.algorithm.model().details, self.position.epochs, &values) {
            self.retain_best_tables()?;
        }
        self.evaluator.set_latest(Evaluation { metrics: values, converged });
        Ok(converged)
    }

    pub(super) fn gather_status(&mut self) -> Result<ClusterStatus> {
        let report = self.migrator.total_report(self.strategy.report());
        self.times.blocked_seconds = report.blocked_seconds;
        // Omit process statistics in the simulator, whose output must be reproducible byte for byte.
        (self.times.process, self.times.peak_rss_mb) = match self.comm.locality() {
            Locality::Simulator => (0, 0.0),
            _ => (std::process::id(), peak_rss_mb()),
        };
        (self.times.data_mb, self.times.model_mb) = self.memory_use_mb();
        let interrupted = self.source.stop.is_stopped();
        let lane_loads =
            if self.migrator.is_allowed_at(self.position) { self.lane_loads() } else { Vec::new() };
        let joined = JOINING.load(Ordering::Relaxed);
        let flags = [
            interrupted,
            joined,
            self.checkpointer.is_due(self.comm, self.position, self.position.clock == 0),
        ];
        let own =
            (&self.times, &report, self.comm.counters().bytes_sent, flags, self.position.seconds, lane_loads);
        let all = self.comm.all_gather(Message::new(&own, Buffer::new()))?;
        let mut all_workers = ClusterStatus::default();
        for message in all {
            let (times, report, sent, [interrupted, joined, is_due], seconds, lane_loads): (
                _,
                Report,
                u64,
                [bool; 3],
                f64,
                _,
            ) = message.head()?;
            if all_workers.workers.is_empty() {
                (all_workers.seconds, all_workers.is_due) = (seconds, is_due);
            }
            all_workers.workers.push(times);
            all_workers.lane_loads.push(lane_loads);
            all_workers.report.merge(&report);
            all_workers.bytes_sent += sent;
            all_workers.is_interrupted |= interrupted;
            all_workers.has_pending_join |= joined;
        }
        Ok(all_workers)
    }

    /// Returns the calculated memory use of this worker's data and model, in MB.
    fn memory_use_mb(&self) -> (f64, f64) {
        let on_disk = self.source.largest_block().is_some();
        let blocks = self.lanes.iter().map(|lane| lane.blocks.bytes() + lane.test.bytes());
        // Lanes share one cache for on-disk blocks.
        let data = if on_disk { blocks.max() } else { Some(blocks.sum()) };
        let stored = |table: &Replica| match table.spec.axis {
            // Rows of other workers are never written, so they occupy no memory.
            Axis::Example => {
                self.lanes.iter().map(|lane| lane.rows.len()).sum::<usize>() * table.spec.bytes_per_row()
            }
            _ => table.values.bytes().len() + table.base.bytes().len(),
        };
        let tables: usize = self.params.replicas.iter().map(stored).sum();
        let mb = |bytes: usize| bytes as f64 / 1e6;
        (mb(data.unwrap_or(0)), mb(tables + self.strategy.report().held_bytes))
    }

    /// Fails the run on all ranks if a training metric has diverged.
    fn check_divergence(&mut self, metrics: &BTreeMap<String, f64>) -> Result<()> {
        let Some((name, value)) = self.evaluator.find_divergence(metrics) else { return Ok(()) };
        self.checkpointer.wait(self.comm, self.observer)?;
        self.checkpointer.discard_diverged(self.comm, self.position)?;
        Err(Error::Diverged(format!(
            "{} diverged in epoch {}: {name} is {value}; {}",
            self.algorithm.model().name,
            self.position.epochs,
            self.algorithm.model().diverged_advice
        )))
    }

    /// Decides whether the run ends and whether to checkpoint, after an evaluation.
    fn decide(&self, converged: Option<bool>, is_stopped: bool) -> Result<Decision> {
        let stop = &self.run.stop;
        let metrics = self.evaluator.latest_metrics();
        metrics.map_or(Ok(()), |metrics| self.check_targets(metrics))?;
        let value = |until: &Until| metrics.and_then(|metrics| metrics.get(&until.metric).copied());
        let reached = |until: &Until| value(until).is_some_and(|value| until.reached(value));
        // A stop may have been requested during the evaluation.
        let is_stopped = is_stopped || self.source.stop.is_stopped();
        let end = if stop.until.as_ref().is_some_and(reached) {
            Some("until")
        } else if converged == Some(true) {
            Some("converged")
        } else if self.evaluator.is_out_of_patience() {
            Some("patience")
        } else if is_stopped {
            let is_out_of_time = stop.seconds.is_some_and(|limit| self.position.seconds >= limit);
            Some(if is_out_of_time { "seconds" } else { "interrupted" })
        } else {
            None
        };
        let policy = &self.run.checkpoint;
        let due = policy.epochs > 0
            && self.position.epochs >= self.checkpointer.last_started().epochs + policy.epochs;
        // Short runs skip the final checkpoint unless the user requested checkpoints.
        let wanted = policy.is_asked() || policy.seconds.is_some_and(|every| self.position.seconds >= every);
        let last = end.is_some() || self.position.epochs >= stop.epochs;
        let is_requested = end == Some("interrupted") || (wanted && last);
        let is_saved = self.checkpointer.covers(self.position);
        let has_run_dir = self.run.out.is_some();
        let checkpoint =
            !is_saved && ((has_run_dir && is_requested) || (self.run.checkpoint_dir().is_some() && due));
        Ok(Decision { end: end.map(String::from), checkpoint, ..Decision::default() })
    }
}

/// The status of all workers at a synchronization point.
#[derive(Default)]
pub(super) struct ClusterStatus {
    pub(super) workers: Vec<WorkerTimes>,
    pub(super) report: Report,
    pub(super) bytes_sent: u64,
    /// Training time in seconds, by rank 0's clock.
    seconds: f64,
    /// Lane counters of each worker, if lanes may migrate.
    lane_loads: Vec<Vec<LaneLoad>>,
    /// Whether any process was interrupted.
    is_interrupted: bool,
    /// Whether workers are waiting to join.
    has_pending_join: bool,
    /// Whether a checkpoint is due according to rank 0.
    is_due: bool,
}

/// The decision of rank 0 at a synchronization point.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Decision {
    end: Option<String>,
    checkpoint: bool,
    /// The new lane placement, if lanes migrate.
    rebalance: Option<Rebalance>,
    /// The round of the stop protocol that ends here.
    stop_round: u64,
    /// The latest complete checkpoint.
    complete: Option<Position>,
}
