//! Where all lanes have done the same clock: evaluate, tell, save, decide.

use super::Worker;
use super::evaluate::Evaluation;
use super::interrupt::{JOINING, Watch};
use super::lifecycle::ended_by_epochs;
use super::load_balancer::{Deal, Pace};
use crate::checkpoint::{self, Position};
use crate::run::Until;
use crate::run::event::{Event, WorkerTimes, peak_rss_mb};
use crate::strategy::Report;
use crate::table::{Axis, Replica};
use crate::{Error, Result};
use dunlin_comm::{Buffer, Lost, Message, Place};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

impl Worker<'_> {
    /// All lanes are at `self.at`: saves what is due, evaluates, tells, and says why to end, if so.
    pub(super) fn synchronise(&mut self) -> Result<Option<String>> {
        self.at.seconds += self.comm.now().since(self.running_since).as_secs_f64();
        let mut gathered = self.gather_times()?;
        self.at.seconds = gathered.seconds;
        let paces = std::mem::take(&mut gathered.paces);
        let is_late = self.run.stop.seconds.is_some_and(|limit| self.at.seconds >= limit);
        let is_stopped = gathered.is_interrupted || is_late;
        if self.comm.rank() == 0 {
            self.observer.check()?;
        }
        self.save_first(&gathered, is_stopped)?;
        // Within an epoch all have met to save, or to end: only the end is worth the time of an evaluation.
        let decision = match self.at.clock == 0 || is_stopped {
            true => {
                let converged = self.evaluate_and_tell(gathered)?;
                self.decide(converged, is_stopped)?
            }
            false => Decision::default(),
        };
        let looks = self.comm.rank() == 0 && self.may_rehost() && decision.end.is_none();
        let deal = if looks { self.dealer.look(&paces, &self.clocks.hosting) } else { None };
        let budget = crate::util::humanize::in_words(self.run.memory.unwrap_or(0) as f64);
        if let Some(text) = self.dealer.complaint(&budget) {
            self.observer.event(&Event::Warning { text });
        }
        let decision = Decision { deal, over: self.halt.end_round(), complete: self.complete, ..decision };
        let decision: Decision = self.comm.broadcast(0, Message::new(&decision, Buffer::new()))?.head()?;
        self.halt.is_over(decision.over);
        self.complete = decision.complete;
        if decision.end.is_some() {
            Watch::saves();
        }
        if decision.checkpoint {
            self.save(decision.end.as_deref())?;
        }
        if let Some(deal) = decision.deal {
            self.rehost(deal)?;
        }
        self.running_since = self.comm.now();
        self.last_progress.0 = self.running_since;
        let clock = self.clocks.slowest().map_or(0, |(_, clock)| clock);
        self.stretch.begin(self.stretch.clocks, clock, self.running_since);
        (self.synced, self.kept_then) = (self.at, self.kept.clone());
        Ok(decision.end)
    }

    /// Saves what is due before anything that may take long, and gives up if others have come to join.
    fn save_first(&mut self, gathered: &Gathered, is_stopped: bool) -> Result<()> {
        let is_joined = gathered.is_joined && !is_stopped && self.run.out.is_some();
        let is_kept = self.run.out.is_some() && (gathered.is_interrupted || is_joined);
        if is_kept || (self.run.keeps().is_some() && gathered.is_due) {
            if gathered.is_interrupted {
                Watch::saves();
            }
            if self.saved == Position::default() || !self.is_here(self.saved) {
                self.save(None)?;
            }
            if gathered.is_interrupted || is_joined {
                self.settle_checkpoint()?;
            }
        }
        if is_joined {
            let text = format!("others joined after {}", self.at.words());
            return Err(dunlin_comm::Error::Failed { status: Lost::JOINING, text }.into());
        }
        Ok(())
    }

    /// Whether the model says that it is done; see [`Measured`](crate::algorithm::Measured).
    fn evaluate_and_tell(&mut self, gathered: Gathered) -> Result<Option<bool>> {
        let start = self.comm.now();
        let Evaluation { metrics: named, converged } = self.evaluate()?;
        self.stretch.evaluation = self.comm.now().since(start).as_secs_f64();
        self.at.evaluation_seconds += self.stretch.evaluation;
        if self.comm.rank() == 0 {
            let Position { epochs, clock, seconds, evaluation_seconds } = self.at;
            let Gathered { workers, report, bytes_sent, .. } = gathered;
            for text in &report.remarks[self.remarks.min(report.remarks.len())..] {
                self.observer.event(&Event::Remark { text: text.clone() });
            }
            self.remarks = report.remarks.len();
            let metrics = named.clone();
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
        self.check_divergence(&named)?;
        self.compare(&named)?;
        self.metrics = Some(named);
        Ok(converged)
    }

    pub(super) fn gather_times(&mut self) -> Result<Gathered> {
        let mut report = self.strategy.report().clone();
        report.merge(&self.report_before);
        self.times.blocked_seconds = report.blocked_seconds;
        // What the system says of this process is no part of a simulated story, which replays to the byte.
        (self.times.process, self.times.peak_rss_mb) = match self.comm.place() {
            Place::Simulator => (0, 0.0),
            _ => (std::process::id(), peak_rss_mb()),
        };
        (self.times.data_mb, self.times.model_mb) = self.held_mb();
        let interrupted = self.source.stop.is_stopped();
        let paces = if self.may_rehost() { self.paces() } else { Vec::new() };
        let joined = JOINING.load(Ordering::Relaxed);
        let asked = [interrupted, joined, self.is_checkpoint_due(self.at.seconds, self.at.clock == 0)];
        let own = (&self.times, &report, self.comm.counters().bytes_sent, asked, self.at.seconds, paces);
        let all = self.comm.all_gather(Message::new(&own, Buffer::new()))?;
        let mut all_workers = Gathered::default();
        for message in all {
            let (times, report, sent, [interrupted, joined, is_due], seconds, paces): (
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
            all_workers.paces.push(paces);
            all_workers.report.merge(&report);
            all_workers.bytes_sent += sent;
            all_workers.is_interrupted |= interrupted;
            all_workers.is_joined |= joined;
        }
        Ok(all_workers)
    }

    /// What this worker has in memory of the data and of the model, as counted, in MB.
    fn held_mb(&self) -> (f64, f64) {
        let on_disk = self.source.largest_block().is_some();
        let blocks = self.lanes.iter().map(|lane| lane.blocks.bytes() + lane.test.bytes());
        // Lanes take turns with the room that there is for blocks on disk.
        let data = if on_disk { blocks.max() } else { Some(blocks.sum()) };
        let stored = |table: &Replica| match table.spec.axis {
            // Of the others' rows, nothing has been written.
            Axis::Example => {
                self.lanes.iter().map(|lane| lane.rows.len()).sum::<usize>() * table.spec.bytes_per_row()
            }
            _ => table.values.bytes().len() + table.base.bytes().len(),
        };
        let tables: usize = self.params.replicas.iter().map(stored).sum();
        let mb = |bytes: usize| bytes as f64 / 1e6;
        (mb(data.unwrap_or(0)), mb(tables + self.strategy.report().held_bytes))
    }

    /// A loss that is no number, or a thousand times the first one and rising, ends the run on all ranks alike.
    fn check_divergence(&mut self, metrics: &BTreeMap<String, f64>) -> Result<()> {
        let bad = metrics.iter().find(|(name, value)| name.starts_with("train") && !value.is_finite());
        let loss = metrics.get("train_objective").copied().unwrap_or(0.0);
        self.losses.push(loss);
        let exploded = self.losses.len() > 1 && loss > 1e3 * self.losses[0].abs().max(1e-30);
        let (name, value) = match (bad, exploded) {
            (Some((name, value)), _) => (name.as_str(), *value),
            (None, true) => ("train_objective", loss),
            (None, false) => return Ok(()),
        };
        self.settle_checkpoint()?;
        self.forget_diverged()?;
        Err(Error::Diverged(format!(
            "{} diverged in epoch {}: {name} is {value}; {}",
            self.algorithm.model().name,
            self.at.epochs,
            self.algorithm.model().diverged_advice
        )))
    }

    /// Takes back the checkpoint of this very state, if there is one; what is left is told on all ranks alike.
    fn forget_diverged(&mut self) -> Result<()> {
        if self.complete.is_some_and(|at| self.is_here(at)) {
            self.complete = self.complete_before;
            if let (0, Some(out)) = (self.comm.rank(), self.run.keeps()) {
                checkpoint::forget(out, self.at)?;
            }
        }
        self.complete = self.comm.broadcast(0, Message::new(&self.complete, Buffer::new()))?.head()?;
        Ok(())
    }

    /// True if all lanes are at `position`.
    fn is_here(&self, position: Position) -> bool {
        (position.epochs, position.clock) == (self.at.epochs, self.at.clock)
    }

    /// `error` with what is left of a run that diverged.
    pub(super) fn with_last_checkpoint(&self, error: Error) -> Error {
        match (error, self.complete.filter(|_| self.run.out.is_some())) {
            (Error::Diverged(text), None) => {
                Error::Diverged(format!("{text}; no checkpoint was written before"))
            }
            (Error::Diverged(text), Some(at)) => {
                Error::Diverged(format!("{text}; the checkpoint of {} is kept", at.words()))
            }
            (other, _) => other,
        }
    }

    fn decide(&mut self, converged: Option<bool>, is_stopped: bool) -> Result<Decision> {
        let stop = &self.run.stop;
        let named = self.metrics.as_ref();
        named.map_or(Ok(()), |named| self.check_targets(named))?;
        let value = |until: &Until| named.and_then(|named| named.get(&until.metric).copied());
        let reached = |until: &Until| value(until).is_some_and(|value| until.reached(value));
        let is_stopped = is_stopped || self.source.stop.is_stopped(); // while it was evaluated
        let end = if stop.until.as_ref().is_some_and(reached) {
            Some("until")
        } else if converged == Some(true) {
            Some("converged")
        } else if self.is_out_of_patience() {
            Some("patience")
        } else if is_stopped {
            let is_late = stop.seconds.is_some_and(|limit| self.at.seconds >= limit);
            Some(if is_late { "seconds" } else { "interrupted" })
        } else {
            None
        };
        let policy = &self.run.checkpoint;
        let due = policy.epochs > 0 && self.at.epochs >= self.saved.epochs + policy.epochs;
        // Of a short run nobody misses it, unless somebody has asked for checkpoints.
        let wanted = policy.is_asked() || policy.seconds.is_some_and(|every| self.at.seconds >= every);
        self.by_epochs = ended_by_epochs(converged);
        let last = end.is_some() || self.at.epochs >= stop.epochs;
        let asked = end == Some("interrupted") || (wanted && last);
        let is_saved = self.saved != Position::default() && self.is_here(self.saved);
        let is_kept = self.run.out.is_some();
        let checkpoint = !is_saved && ((is_kept && asked) || (self.run.keeps().is_some() && due));
        Ok(Decision { end: end.map(String::from), checkpoint, ..Decision::default() })
    }
}

/// What all workers together have to say at a synchronisation point.
#[derive(Default)]
pub(super) struct Gathered {
    pub(super) workers: Vec<WorkerTimes>,
    pub(super) report: Report,
    pub(super) bytes_sent: u64,
    /// Seconds of training, by rank 0's clock.
    seconds: f64,
    /// What each worker's lanes took, if lanes may move.
    paces: Vec<Vec<Pace>>,
    /// The user has asked one of the processes to stop.
    is_interrupted: bool,
    /// Others want to join the run.
    is_joined: bool,
    /// Rank 0 says that it is time for a checkpoint.
    is_due: bool,
}

/// What rank 0 decides at a synchronisation point.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Decision {
    end: Option<String>,
    checkpoint: bool,
    /// Where lanes move to.
    deal: Option<Deal>,
    /// The round of asking all to stop that is over now.
    over: u64,
    /// The last checkpoint that is complete.
    complete: Option<Position>,
}
