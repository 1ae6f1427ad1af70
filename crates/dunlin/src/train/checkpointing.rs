//! Checkpoint scheduling, and the state of the checkpoint in progress.
//!
//! State is copied at a synchronization point and written by a background thread while training continues. A
//! checkpoint *opportunity* is a clock at which all lanes can stop, and a *gap* is the time between two
//! consecutive opportunities.

use super::Observer;
use super::early_stopping::BestModel;
use super::interrupt::InterruptGuard;
use super::lane_state::LaneSerializer;
use super::state::TrainingState;
use crate::checkpoint::{self, CheckpointWriter, CompletedCheckpoint, FileContents, Manifest, Position};
use crate::run::Run;
use crate::run::event::Event;
use crate::table::{Axis, Replica, io};
use crate::{Error, Result};
use dunlin_comm::collective::Op;
use dunlin_comm::{self as comm, Buffer, Comm, Locality, Message, Time};
use dunlin_store::RunWriter;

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
struct CheckpointTimer {
    /// Clocks between two opportunities.
    clocks: u64,
    /// The slowest lane's clock and the time at the last opportunity.
    last: (u64, Time),
    /// Seconds between the last two opportunities.
    gap_seconds: f64,
    /// Duration of the last evaluation in seconds. No checkpoint can start during an evaluation.
    evaluation_seconds: f64,
    /// Duration of the last checkpoint in seconds.
    write_seconds: f64,
}

impl CheckpointTimer {
    /// Restarts the measurement at `clock` and time `now`, with an opportunity every `clocks` clocks.
    fn begin(&mut self, clocks: u64, clock: u64, now: Time) {
        (self.clocks, self.last) = (clocks.max(1), (clock, now));
    }

    /// Records that the slowest lane has completed `clock` clocks.
    fn record_clock(&mut self, clock: u64, now: Time) {
        let gaps = clock.saturating_sub(self.last.0) / self.clocks.max(1);
        if gaps > 0 {
            self.gap_seconds = now.since(self.last.1).as_secs_f64() / gaps as f64;
            self.last = (clock, now);
        }
    }

    /// Returns whether the next gap is long enough that a checkpoint should precede it. `elapsed_seconds` is
    /// the number of seconds since the last checkpoint. At the end of an epoch the gap may be an evaluation.
    fn precedes_long_gap(&self, elapsed_seconds: f64, is_epoch_end: bool) -> bool {
        let next_gap_seconds =
            if is_epoch_end { self.gap_seconds.max(self.evaluation_seconds) } else { self.gap_seconds };
        next_gap_seconds >= LONG_GAP_SECONDS
            && elapsed_seconds >= LONG_GAP_SECONDS.max(LONG_GAP_COST_RATIO * self.write_seconds)
    }

    /// Returns whether a recovery checkpoint is due. `elapsed_seconds` is the number of seconds since the
    /// last checkpoint.
    fn is_recovery_due(&self, elapsed_seconds: f64) -> bool {
        elapsed_seconds >= RECOVERY_INTERVAL_SECONDS.max(RECOVERY_COST_RATIO * self.write_seconds)
    }
}

/// A worker's checkpoint state: when the next checkpoint is due, which is being written and which are
/// complete.
pub(super) struct Checkpointer<'a> {
    run: &'a Run,
    /// On rank 0: the right to commit to the run directory, once it has been taken over.
    run_writer: Option<RunWriter>,
    timer: CheckpointTimer,
    /// Position of the last checkpoint that was started or resumed from.
    last_started: Position,
    /// The write in progress.
    writer: Option<CheckpointWriter>,
    /// The latest checkpoint that this rank knows to be complete.
    complete: Option<Position>,
    /// The complete checkpoint before `complete`.
    previous_complete: Option<Position>,
    /// Whether recovery checkpoints were disabled after a write failure.
    is_disabled: bool,
}

impl<'a> Checkpointer<'a> {
    pub(super) fn new(run: &'a Run, run_writer: Option<RunWriter>) -> Checkpointer<'a> {
        Checkpointer {
            run,
            run_writer,
            timer: CheckpointTimer::default(),
            last_started: Position::default(),
            writer: None,
            complete: None,
            previous_complete: None,
            is_disabled: false,
        }
    }

    /// Adopts the checkpoint positions of a run that is resumed or recovered.
    pub(super) fn restore(&mut self, last_started: Position, complete: Option<Position>) {
        (self.last_started, self.complete) = (last_started, complete);
    }

    /// Returns the position of the last checkpoint that was started or resumed from.
    pub(super) fn last_started(&self) -> Position {
        self.last_started
    }

    /// Returns the latest checkpoint that this rank knows to be complete.
    pub(super) fn complete(&self) -> Option<Position> {
        self.complete
    }

    /// Adopts the latest complete checkpoint according to rank 0.
    pub(super) fn set_complete(&mut self, complete: Option<Position>) {
        self.complete = complete;
    }

    /// Returns whether a checkpoint has already been started at `position`.
    pub(super) fn is_started_at(&self, position: Position) -> bool {
        self.last_started != Position::default() && is_same_clock(self.last_started, position)
    }

    /// Starts timing at `clock`, for a run that can be checkpointed every `clocks` clocks.
    pub(super) fn start_timer(&mut self, clocks: u64, clock: u64, now: Time) {
        self.timer.begin(clocks, clock, now);
    }

    /// Restarts timing when training continues after a synchronization point.
    pub(super) fn restart_timer(&mut self, clock: u64, now: Time) {
        self.timer.begin(self.timer.clocks, clock, now);
    }

    /// Records that the slowest lane has completed `clock` clocks.
    pub(super) fn record_clock(&mut self, clock: u64, now: Time) {
        self.timer.record_clock(clock, now);
    }

    /// Records the duration of an evaluation.
    pub(super) fn record_evaluation(&mut self, seconds: f64) {
        self.timer.evaluation_seconds = seconds;
    }

    /// Returns whether a time-based checkpoint is due at position `now` and no write is in progress. In the
    /// simulator, only an explicitly requested interval counts.
    pub(super) fn is_due(&self, comm: &Comm, now: Position, is_epoch_end: bool) -> bool {
        let Some(interval) = self.run.checkpoint.seconds else { return false };
        let elapsed_seconds = now.seconds - self.last_started.seconds;
        let is_due = match comm.locality() {
            Locality::Simulator => {
                self.run.checkpoint.explicit_seconds().is_some_and(|interval| elapsed_seconds >= interval)
            }
            // Evaluation time counts toward the interval, because users think in wall-clock time.
            _ => {
                let evaluation_seconds = now.evaluation_seconds - self.last_started.evaluation_seconds;
                let can_fail = comm.size() > 1 && !comm.locality().is_one_process();
                let is_explicit = self.run.checkpoint.explicit_seconds().is_some();
                elapsed_seconds + evaluation_seconds >= interval
                    || self.timer.precedes_long_gap(elapsed_seconds, is_epoch_end)
                    || (can_fail && !is_explicit && self.timer.is_recovery_due(elapsed_seconds))
            }
        };
        is_due && self.run.checkpoint_dir().is_some() && self.writer.is_none() && !self.is_disabled
    }

    /// Waits for the previous checkpoint, and starts writing the current state.
    /// `stop_reason` is set if the run ends here.
    pub(super) fn save(
        &mut self,
        state: &mut TrainingState,
        best_model: &BestModel,
        stop_reason: Option<&str>,
    ) -> Result<()> {
        let Some(run_dir) = self.run.checkpoint_dir() else { return Ok(()) };
        let start = state.comm.now();
        self.finish_write(state.comm, state.observer, false)?;
        super::model_export::complete_tables(state)?;
        let mut parts = Vec::new();
        let serializer = LaneSerializer::new(&*state.algorithm, &state.params, &*state.strategy);
        let spill_file = state.source.pool.scratch().and_then(|scratch| scratch.file("checkpoint").ok());
        for lane in &state.lanes {
            parts.push((
                checkpoint::lane_file(lane.number),
                serializer.file_contents(lane, spill_file.as_ref())?,
            ));
        }
        if state.comm.rank() == 0 {
            let is_partitioned = state.is_partitioned();
            let is_shared = |axis: Axis| axis != Axis::Example && !(is_partitioned && axis.rotates());
            let filter = |replica: &Replica| is_shared(replica.spec.axis);
            let tables = match &spill_file {
                Some(file) => FileContents::spilled(file, |out| {
                    let mut write =
                        |bytes: &[u8]| out.write_all(bytes).map_err(Error::io("cannot write the tables"));
                    io::write_chunks(&state.params, &filter, &mut write)
                })?,
                None => io::to_bytes(&state.params, filter)?.into(),
            };
            parts.push((checkpoint::TABLES.into(), tables));
            parts.extend(best_model.tables.iter().map(|tables| (checkpoint::BEST.into(), tables[..].into())));
            for (name, number) in [
                (checkpoint::TEST_CHECKSUM, best_model.test_checksum),
                (checkpoint::FIRST_OBJECTIVE, best_model.first_objective.map(f64::to_bits)),
            ] {
                parts.extend(number.map(|number| (name.into(), format!("{number:x}").into_bytes().into())));
            }
        }
        let ended = stop_reason
            .filter(|stop_reason| ["converged", "until", "patience"].contains(stop_reason))
            .map(String::from);
        let manifest =
            Manifest::new(self.run, &state.source.fingerprint, state.position, state.plan.clocks_per_epoch);
        let manifest = Manifest { ended, best: best_model.best.clone(), ..manifest };
        self.last_started = manifest.position;
        self.writer = Some(CheckpointWriter::begin_borrowed(
            state.comm,
            run_dir,
            &mut self.run_writer,
            manifest,
            parts,
            start,
        )?);
        if state.comm.locality() == Locality::Simulator {
            self.wait(state.comm, state.observer)?;
        }
        Ok(())
    }

    /// Advances the checkpoint in progress without blocking.
    pub(super) fn poll(&mut self, comm: &mut Comm, observer: &mut dyn Observer) -> Result<()> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        let outcome = writer.poll(comm);
        if let Some(completed) = self.tolerate_failure(outcome, observer, false)? {
            self.writer = None;
            self.mark_complete();
            self.report(completed, observer);
        }
        Ok(())
    }

    /// Waits at a synchronization point until all ranks know whether the checkpoint in progress is complete.
    pub(super) fn wait(&mut self, comm: &mut Comm, observer: &mut dyn Observer) -> Result<()> {
        self.finish_write(comm, observer, true)
    }

    /// Works like [`Checkpointer::wait`], but returns false on all ranks if a bucket is unavailable.
    pub(super) fn try_wait(&mut self, comm: &mut Comm, observer: &mut dyn Observer) -> Result<bool> {
        self.finish_write(comm, observer, false)?;
        let is_complete = self.complete == Some(self.last_started);
        Ok(comm.broadcast(0, Message::new(&is_complete, Buffer::new()))?.head()?)
    }

    /// Implements [`Checkpointer::wait`]. A checkpoint `is_required` unless another one follows.
    fn finish_write(
        &mut self,
        comm: &mut Comm,
        observer: &mut dyn Observer,
        is_required: bool,
    ) -> Result<()> {
        let is_rank0_writing = comm.broadcast(0, Message::new(&self.writer.is_some(), Buffer::new()))?;
        // Only rank 0 learns whether the write succeeded.
        let mut is_published = [0u64];
        if let Some(writer) = self.writer.take() {
            let outcome = writer.wait(comm);
            if let Some(completed) = self.tolerate_failure(outcome, observer, is_required)? {
                is_published = [1];
                self.report(completed, observer);
            }
        }
        if is_rank0_writing.head()? {
            comm.all_reduce(&mut is_published, Op::Sum)?;
            if is_published != [0] {
                self.mark_complete();
            }
        }
        Ok(())
    }

    /// Deletes the checkpoint of the diverged state at `position`, if there is one, and broadcasts the latest
    /// remaining checkpoint.
    pub(super) fn discard_diverged(&mut self, comm: &mut Comm, position: Position) -> Result<()> {
        if self.complete.is_some_and(|complete| is_same_clock(complete, position)) {
            self.complete = self.previous_complete;
            if let (0, Some(run_dir)) = (comm.rank(), self.run.checkpoint_dir()) {
                checkpoint::take_over(run_dir, &mut self.run_writer)?
                    .discard_checkpoint(&position.name(), None)?;
            }
        }
        self.complete = comm.broadcast(0, Message::new(&self.complete, Buffer::new()))?.head()?;
        Ok(())
    }

    /// Extends a divergence error with the checkpoint that remains.
    pub(super) fn annotate_divergence(&self, error: Error) -> Error {
        match (error, self.complete.filter(|_| self.run.out.is_some())) {
            (Error::Diverged(text), None) => Error::Diverged(format!("{text}; no earlier checkpoint exists")),
            (Error::Diverged(text), Some(position)) => {
                Error::Diverged(format!("{text}; the checkpoint of {} is kept", position.describe()))
            }
            (other, _) => other,
        }
    }

    /// Passes on the result of a checkpoint write. The failure of a temporary recovery checkpoint becomes a
    /// warning, and training continues without such checkpoints. So does the outage of a bucket, which costs only this
    /// checkpoint, unless it `is_required`.
    fn tolerate_failure(
        &mut self,
        outcome: Result<Option<CompletedCheckpoint>>,
        observer: &mut dyn Observer,
        is_required: bool,
    ) -> Result<Option<CompletedCheckpoint>> {
        let is_remote = self.run_writer.as_ref().is_some_and(|writer| writer.store().local_dir().is_none());
        match outcome {
            Err(error @ (Error::Io { .. } | Error::Comm(comm::Error::Failed { .. })))
                if self.run.out.is_none() =>
            {
                (self.writer, self.is_disabled) = (None, true);
                let text = format!("recovery checkpoints are disabled: {error}");
                observer.event(&Event::Warning { text });
                Ok(None)
            }
            Err(error @ (Error::Io { .. } | Error::Comm(comm::Error::Failed { status: 1, .. })))
                if is_remote && !is_required =>
            {
                self.writer = None;
                let position = self.last_started.describe();
                let text = format!("the checkpoint of {position} was not saved: {error}; training continues");
                observer.event(&Event::Warning { text });
                Ok(None)
            }
            outcome => outcome,
        }
    }

    /// Records that the last started checkpoint is complete.
    fn mark_complete(&mut self) {
        if self.complete.is_none_or(|complete| complete != self.last_started) {
            self.previous_complete = self.complete.replace(self.last_started);
        }
        InterruptGuard::record_checkpoint(self.last_started);
    }

    fn report(&mut self, completed: CompletedCheckpoint, observer: &mut dyn Observer) {
        self.timer.write_seconds = completed.seconds;
        if self.run.out.is_none() {
            return; // Temporary recovery checkpoints are not announced.
        }
        let Position { epochs, clock, .. } = self.last_started;
        let CompletedCheckpoint { folder, seconds, held_seconds: paused_seconds } = completed;
        observer.event(&Event::Checkpoint { epochs, clock, folder, seconds, held_seconds: paused_seconds });
    }
}

/// Returns whether two positions are at the same clock, ignoring their times.
fn is_same_clock(left: Position, right: Position) -> bool {
    (left.epochs, left.clock) == (right.epochs, right.clock)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::temp_dir::TempDir;
    use dunlin_comm::Cluster;
    use dunlin_store::mock::{Fault, MockStore};

    #[test]
    fn failed_recovery_checkpoint_is_not_recorded_as_complete() {
        let dir = TempDir::new("failed-checkpoint").unwrap();
        let run = Run { workers: 2, lanes: 2, spare: Some(dir.path().into()), ..Run::default() };
        let after_epoch = |epochs| Position { epochs, ..Position::default() };
        let body = |comm: &mut Comm| -> Result<()> {
            let mut checkpointer = Checkpointer::new(&run, None);
            for epochs in [1, 2] {
                // In epoch 2, the write of rank 1 fails because its file name is too long.
                let prefix = if (epochs, comm.rank()) == (2, 1) { "x".repeat(300) } else { String::new() };
                let files = vec![(format!("{prefix}{}", checkpoint::lane_file(comm.rank())), vec![7])];
                let (manifest, start) = (Manifest::new(&run, "", after_epoch(epochs), 1), comm.now());
                checkpointer.last_started = manifest.position;
                checkpointer.writer =
                    Some(CheckpointWriter::begin(comm, dir.path(), manifest, files, start)?);
                checkpointer.wait(comm, &mut ())?;
                assert_eq!(checkpointer.complete(), Some(after_epoch(1)), "epoch {epochs}");
            }
            assert_eq!(checkpointer.is_disabled, comm.rank() == 0);
            Ok(())
        };
        Cluster::Threads(2).run_closure(|comm| Ok(body(comm)?)).unwrap();
        assert_eq!(checkpoint::last(dir.path()), Some(after_epoch(1).name()));
    }

    #[test]
    fn an_outage_of_the_bucket_fails_only_a_required_checkpoint() {
        let bucket = MockStore::start("s3");
        let url = std::path::PathBuf::from(bucket.url("run"));
        let run = Run { out: Some(url.clone()), ..Run::default() };
        let body = |comm: &mut Comm| {
            let mut checkpointer = Checkpointer::new(&run, None);
            let mut save = |epochs, outage, is_required| {
                bucket.state().put_faults = vec![("lane", Fault::Status(503, "SlowDown")); outage].into();
                let manifest = Manifest::new(&run, "", Position { epochs, ..Position::default() }, 1);
                let (files, start) = (vec![(checkpoint::lane_file(0), vec![7].into())], comm.now());
                checkpointer.last_started = manifest.position;
                let run_writer = &mut checkpointer.run_writer;
                checkpointer.writer =
                    Some(CheckpointWriter::begin_borrowed(comm, &url, run_writer, manifest, files, start)?);
                checkpointer.finish_write(comm, &mut (), is_required)?;
                Ok::<_, Error>(checkpointer.complete().map(|position| position.epochs))
            };
            assert_eq!(save(1, 20, true)?, Some(1));
            assert_eq!(save(2, 1000, false)?, Some(1));
            assert!(save(3, 1000, true).unwrap_err().to_string().contains("HTTP 503"));
            Ok(())
        };
        Cluster::Threads(1).run_closure(body).unwrap();
        assert_eq!(checkpoint::newest(&url).unwrap().unwrap().0.manifest.position.epochs, 1);

        bucket.state().faults = [Fault::Status(403, "AccessDenied"); 3].into();
        assert!(checkpoint::any(&url.join("absent")) && checkpoint::newest(&url).is_err());
        assert!(checkpoint::run_metadata::previous_run(&url, &[]).is_err());
    }
}
