//! Checkpoint scheduling.
//!
//! State is copied at a synchronization point and written by a background thread while training continues.

use super::interrupt::InterruptGuard;
use super::{Worker, is_partitioned};
use crate::checkpoint::{self, CheckpointWriter, Done, Manifest, Position};
use crate::run::event::Event;
use crate::table::Axis;
use crate::table::io;
use crate::{Error, Result};
use dunlin_comm::{self as comm, Buffer, Message, Place, Time};

/// Gap in seconds between checkpoint opportunities that counts as long. A checkpoint is written before such a
/// gap, so that an interrupted run can exit promptly with a recent one.
const LONG_GAP_SECONDS: f64 = 4.0;

/// Checkpoints before long gaps may take at most 1 / `LONG_GAP_COST_RATIO` of the time.
const LONG_GAP_COST_RATIO: f64 = 20.0;

/// Approximate amount of work, in seconds, that a process failure may lose.
const RECOVERY_INTERVAL_SECONDS: f64 = 10.0;

/// Recovery checkpoints may take at most 1 / `RECOVERY_COST_RATIO` of the time.
const RECOVERY_COST_RATIO: f64 = 40.0;

/// Timings between checkpoint opportunities, as measured on rank 0.
#[derive(Debug, Default)]
pub(super) struct CheckpointTimer {
    /// Clocks between two opportunities.
    pub(super) clocks: u64,
    /// The slowest lane's clock and the time at the last opportunity.
    last: (u64, Time),
    seconds: f64,
    /// Seconds before the first step.
    pub(super) start: f64,
    /// Duration of the last evaluation in seconds. No checkpoint can start during an evaluation.
    pub(super) evaluation: f64,
    /// Duration of the last checkpoint in seconds.
    write_seconds: f64,
    /// Whether recovery checkpoints were disabled after a write failure.
    is_disabled: bool,
}

impl CheckpointTimer {
    /// Restarts the measurement at `clock` and time `now`, with an opportunity every `clocks` clocks.
    pub(super) fn begin(&mut self, clocks: u64, clock: u64, now: Time) {
        (self.clocks, self.last) = (clocks.max(1), (clock, now));
    }

    /// Records that the slowest lane has completed `clock` clocks.
    pub(super) fn record_clock(&mut self, clock: u64, now: Time) {
        let stretches = clock.saturating_sub(self.last.0) / self.clocks.max(1);
        if stretches > 0 {
            self.seconds = now.since(self.last.1).as_secs_f64() / stretches as f64;
            self.last = (clock, now);
        }
    }

    /// Returns whether a checkpoint should precede the next gap, `since` seconds after the last one. At the
    /// end of an epoch the gap may be an evaluation.
    fn precedes_long_gap(&self, since: f64, is_epoch: bool) -> bool {
        let next = if is_epoch { self.seconds.max(self.evaluation) } else { self.seconds };
        next >= LONG_GAP_SECONDS && since >= LONG_GAP_SECONDS.max(LONG_GAP_COST_RATIO * self.write_seconds)
    }

    /// Returns whether a recovery checkpoint is due, `since` seconds after the last one.
    fn is_recovery_due(&self, since: f64) -> bool {
        since >= RECOVERY_INTERVAL_SECONDS.max(RECOVERY_COST_RATIO * self.write_seconds)
    }
}

impl Worker<'_> {
    /// Returns whether a timed checkpoint is due and no write is in progress. In the simulator, only an
    /// explicitly requested interval counts.
    pub(super) fn is_checkpoint_due(&self, seconds: f64, is_epoch: bool) -> bool {
        let Some(every) = self.run.checkpoint.seconds else { return false };
        let since = seconds - self.saved.seconds;
        let is_time = match self.comm.place() {
            Place::Simulator => self.run.checkpoint.explicit_seconds().is_some_and(|every| since >= every),
            // Evaluation time counts toward the interval, because users think in wall-clock time.
            _ => {
                let evaluated = self.position.evaluation_seconds - self.saved.evaluation_seconds;
                let can_fail = self.comm.size() > 1 && !self.comm.place().is_one_process();
                let is_explicit = self.run.checkpoint.explicit_seconds().is_some();
                since + evaluated >= every
                    || self.stretch.precedes_long_gap(since, is_epoch)
                    || (can_fail && !is_explicit && self.stretch.is_recovery_due(since))
            }
        };
        is_time && self.run.checkpoint_dir().is_some() && self.writing.is_none() && !self.stretch.is_disabled
    }

    /// Waits for the previous checkpoint, copies the current state and starts writing it in the background.
    /// `end` is the stop reason if the run ends here.
    pub(super) fn save(&mut self, end: Option<&str>) -> Result<()> {
        let Some(out) = self.run.checkpoint_dir() else { return Ok(()) };
        let start = self.comm.now();
        self.wait_for_checkpoint()?;
        let mut parts = Vec::new();
        for lane in &self.lanes {
            parts.push(self.lane_state(lane)?.into_file(lane.number)?);
        }
        if self.comm.rank() == 0 {
            let is_partitioned = is_partitioned(self.run, &*self.algorithm);
            let is_shared = |axis: Axis| axis != Axis::Example && !(is_partitioned && axis.rotates());
            let tables = io::to_bytes(&self.params, |replica| is_shared(replica.spec.axis))?;
            parts.push((checkpoint::TABLES.into(), tables));
            parts.extend(
                self.best_model.tables.iter().map(|tables| (checkpoint::BEST.into(), tables.to_vec())),
            );
        }
        let ended = end.filter(|end| ["converged", "until", "patience"].contains(end)).map(String::from);
        let manifest =
            Manifest::new(self.run, &self.source.fingerprint, self.position, self.clocks_per_epoch);
        let manifest = Manifest { ended, best: self.best_model.best.clone(), ..manifest };
        self.saved = self.position;
        self.writing = Some(CheckpointWriter::begin(self.comm, out, manifest, parts, start)?);
        if self.comm.place() == Place::Simulator {
            self.wait_for_checkpoint()?;
        }
        Ok(())
    }

    /// Advances the checkpoint in progress without blocking.
    pub(super) fn poll_checkpoint(&mut self) -> Result<()> {
        let Some(writing) = &mut self.writing else { return Ok(()) };
        let outcome = writing.poll(self.comm);
        if let Some(done) = self.tolerate_recovery_failure(outcome)? {
            self.writing = None;
            self.mark_complete();
            self.report_checkpoint(done);
        }
        Ok(())
    }

    /// Passes on the result of a checkpoint write. The failure of a temporary recovery checkpoint becomes a
    /// warning, and training continues without such checkpoints.
    fn tolerate_recovery_failure(&mut self, outcome: Result<Option<Done>>) -> Result<Option<Done>> {
        match outcome {
            Err(error @ (Error::Io { .. } | Error::Comm(comm::Error::Failed { .. })))
                if self.run.out.is_none() =>
            {
                (self.writing, self.stretch.is_disabled) = (None, true);
                let text = format!("recovery checkpoints are disabled: {error}");
                self.observer.event(&Event::Warning { text });
                Ok(None)
            }
            outcome => outcome,
        }
    }

    /// Waits at a synchronization point until all ranks know that the checkpoint in progress is complete.
    pub(super) fn wait_for_checkpoint(&mut self) -> Result<()> {
        let is_expected = self.comm.broadcast(0, Message::new(&self.writing.is_some(), Buffer::new()))?;
        if let Some(writing) = self.writing.take() {
            let outcome = writing.wait(self.comm);
            if let Some(done) = self.tolerate_recovery_failure(outcome)? {
                self.report_checkpoint(done);
            }
        }
        if is_expected.head()? {
            self.mark_complete();
            self.comm.barrier()?;
        }
        Ok(())
    }

    /// Records that the last started checkpoint is complete.
    fn mark_complete(&mut self) {
        if self.complete.is_none_or(|at| at != self.saved) {
            self.complete_before = self.complete.replace(self.saved);
        }
        InterruptGuard::saved(self.saved);
    }

    fn report_checkpoint(&mut self, done: Done) {
        self.stretch.write_seconds = done.seconds;
        if self.run.out.is_none() {
            return; // Temporary recovery checkpoints are not announced.
        }
        let Position { epochs, clock, .. } = self.saved;
        let Done { folder, seconds, held_seconds } = done;
        self.observer.event(&Event::Checkpoint { epochs, clock, folder, seconds, held_seconds });
    }
}
