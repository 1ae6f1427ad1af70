//! When a run is saved, and how that goes on beside the training.

use super::interrupt::Watch;
use super::{Worker, is_spread};
use crate::checkpoint::{self, Done, Manifest, Position, Writing};
use crate::run::event::Event;
use crate::table::Axis;
use crate::table::io;
use crate::{Error, Result};
use dunlin_comm::{self as comm, Buffer, Message, Place, Time};

/// Seconds from one moment at which a run can be saved to the next that are long: then it is saved before, as far as that takes
/// no more than one part in [`KEEPING_UP`] of the time. Whoever asks it to stop gets a recent checkpoint at once.
const LONG: f64 = 4.0;

/// See [`LONG`].
const KEEPING_UP: f64 = 20.0;

/// Seconds of work that the loss of a process may cost, about, as far as saving so often takes no more than one part in
/// [`BESIDE`] of the time.
const SOON: f64 = 10.0;

/// See [`SOON`].
const BESIDE: f64 = 40.0;

/// How long it is from one moment at which a run can be saved to the next, as rank 0 sees it.
#[derive(Debug, Default)]
pub(super) struct Stretch {
    /// Clocks between two such moments.
    pub(super) clocks: u64,
    /// The last one: clocks of the slowest lane, and when.
    last: (u64, Time),
    seconds: f64,
    /// Seconds before the first step.
    pub(super) start: f64,
    /// Seconds of the last evaluation, in which nothing can be saved either.
    pub(super) evaluation: f64,
    /// Seconds that the last checkpoint took.
    saving: f64,
    /// None can be written, and nobody has asked for any.
    is_given_up: bool,
}

impl Stretch {
    /// At `now` all lanes begin with `clock`; a run can be saved every so many `clocks`.
    pub(super) fn begin(&mut self, clocks: u64, clock: u64, now: Time) {
        (self.clocks, self.last) = (clocks.max(1), (clock, now));
    }

    /// The slowest lane has done so many clocks.
    pub(super) fn look(&mut self, clock: u64, now: Time) {
        let stretches = clock.saturating_sub(self.last.0) / self.clocks.max(1);
        if stretches > 0 {
            self.seconds = now.since(self.last.1).as_secs_f64() / stretches as f64;
            self.last = (clock, now);
        }
    }

    /// True if, `since` seconds after the last checkpoint, there should be another before what comes next: at the end of an
    /// epoch that is an evaluation.
    fn is_long(&self, since: f64, is_epoch: bool) -> bool {
        let next = if is_epoch { self.seconds.max(self.evaluation) } else { self.seconds };
        next >= LONG && since >= LONG.max(KEEPING_UP * self.saving)
    }

    /// True if, `since` seconds after the last checkpoint, there should be another for the case that a process is lost.
    fn is_soon(&self, since: f64) -> bool {
        since >= SOON.max(BESIDE * self.saving)
    }
}

impl Worker<'_> {
    /// True if the next of the checkpoints every so many seconds is due, and the one before out of the way. Virtual seconds
    /// count only for who asked for them.
    pub(super) fn is_checkpoint_due(&self, seconds: f64, is_epoch: bool) -> bool {
        let Some(every) = self.run.checkpoint.seconds else { return false };
        let since = seconds - self.saved.seconds;
        let is_time = match self.comm.place() {
            Place::Simulator => self.run.checkpoint.asked_seconds().is_some_and(|every| since >= every),
            // People wait for evaluations too.
            _ => {
                let evaluated = self.at.evaluation_seconds - self.saved.evaluation_seconds;
                let can_lose = self.comm.size() > 1 && !self.comm.place().is_one_process();
                let is_asked = self.run.checkpoint.asked_seconds().is_some();
                since + evaluated >= every
                    || self.stretch.is_long(since, is_epoch)
                    || (can_lose && !is_asked && self.stretch.is_soon(since))
            }
        };
        is_time && self.run.keeps().is_some() && self.writing.is_none() && !self.stretch.is_given_up
    }

    /// Copies what is to be saved; it is written beside the training that goes on. The checkpoint before is waited for.
    /// `end` is why the run ends here, if it does.
    pub(super) fn save(&mut self, end: Option<&str>) -> Result<()> {
        let Some(out) = self.run.keeps() else { return Ok(()) };
        let start = self.comm.now();
        self.settle_checkpoint()?;
        let mut parts = Vec::new();
        for lane in &self.lanes {
            parts.push(self.lane_state(lane)?.into_file(lane.number)?);
        }
        if self.comm.rank() == 0 {
            let is_spread = is_spread(self.run, &*self.algorithm);
            let here = |axis: Axis| axis != Axis::Example && !(is_spread && axis.rotates());
            let tables = io::to_bytes(&self.params, |replica| here(replica.spec.axis))?;
            parts.push((checkpoint::TABLES.into(), tables));
            parts.extend(self.kept.tables.iter().map(|tables| (checkpoint::BEST.into(), tables.to_vec())));
        }
        let ended = end.filter(|end| ["converged", "until", "patience"].contains(end)).map(String::from);
        let manifest = Manifest::new(self.run, &self.source.fingerprint, self.at, self.clocks_per_epoch);
        let manifest = Manifest { ended, best: self.kept.best.clone(), ..manifest };
        self.saved = self.at;
        self.writing = Some(Writing::begin(self.comm, out, manifest, parts, start)?);
        if self.comm.place() == Place::Simulator {
            self.settle_checkpoint()?;
        }
        Ok(())
    }

    /// Without waiting: helps the checkpoint on that is being written, if there is one.
    pub(super) fn look_after_checkpoint(&mut self) -> Result<()> {
        let Some(writing) = &mut self.writing else { return Ok(()) };
        let outcome = writing.poll(self.comm);
        if let Some(done) = self.unless_spare(outcome)? {
            self.writing = None;
            self.is_complete();
            self.tell_checkpoint(done);
        }
        Ok(())
    }

    /// What came of a checkpoint. One that nobody has asked for may fail: training goes on without.
    fn unless_spare(&mut self, outcome: Result<Option<Done>>) -> Result<Option<Done>> {
        match outcome {
            Err(error @ (Error::Io { .. } | Error::Comm(comm::Error::Failed { .. })))
                if self.run.out.is_none() =>
            {
                (self.writing, self.stretch.is_given_up) = (None, true);
                let text = format!("no checkpoints in case of a loss: {error}");
                self.observer.event(&Event::Warning { text });
                Ok(None)
            }
            outcome => outcome,
        }
    }

    /// At a synchronisation point: waits until the checkpoint that is being written is complete, and all know.
    pub(super) fn settle_checkpoint(&mut self) -> Result<()> {
        let is_expected = self.comm.broadcast(0, Message::new(&self.writing.is_some(), Buffer::new()))?;
        if let Some(writing) = self.writing.take() {
            let outcome = writing.wait(self.comm);
            if let Some(done) = self.unless_spare(outcome)? {
                self.tell_checkpoint(done);
            }
        }
        if is_expected.head()? {
            self.is_complete();
            self.comm.barrier()?;
        }
        Ok(())
    }

    /// The last checkpoint that was begun is whole.
    fn is_complete(&mut self) {
        if self.complete.is_none_or(|at| at != self.saved) {
            self.complete_before = self.complete.replace(self.saved);
        }
        Watch::saved(self.saved);
    }

    fn tell_checkpoint(&mut self, done: Done) {
        self.stretch.saving = done.seconds;
        if self.run.out.is_none() {
            return; // nobody is to look for it
        }
        let Position { epochs, clock, .. } = self.saved;
        let Done { folder, seconds, held_seconds } = done;
        self.observer.event(&Event::Checkpoint { epochs, clock, folder, seconds, held_seconds });
    }
}
