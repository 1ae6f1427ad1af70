//! The beginning of a run and its end: what it goes on from, what is said of it, what came out.

use super::early_stopping::{Kept, put_back};
use super::evaluate::Evaluation;
use super::interrupt::Watch;
use super::lane_state::Packer;
use super::sync::Gathered;
use super::tables::has_replicas;
use super::{Worker, is_spread};
use crate::algorithm::StrategyKind;
use crate::checkpoint::{Found, Position};
use crate::run::Run;
use crate::run::best_model::Best;
use crate::run::event::{EPOCHS_USED_UP, Event, KeptBy, Outcome, peak_rss_mb};
use crate::strategy::async_rotation::order;
use crate::strategy::{Whole, scheduled};
use crate::table::io::{self, TablesFile};
use crate::table::{Axis, Params, Replica, TableSpec};
use crate::util::channel::CONTROL;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message, Place};
use std::collections::BTreeMap;
use std::time::Duration;

/// Minimum time that workers wait for rank 0 to write the model. It reports no progress meanwhile, but still sends heartbeats.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);

impl Worker<'_> {
    /// The number of blocks, which has its default from lanes and strategy, if it is another than in the run `then`.
    fn other_blocks(&self, then: &Run) -> String {
        match then.read.blocks == self.run.read.blocks {
            true => String::new(),
            false => format!(" (--blocks {}; now {})", then.read.blocks, self.run.read.blocks),
        }
    }

    pub(super) fn restore(&mut self, found: &Found) -> Result<()> {
        let before = &found.manifest;
        let settings = self.algorithm.model().as_meant(&before.run.settings, before.is_old());
        let then = &Run { settings, ..before.run.clone() };
        let place = found.folder().display();
        let is_scheduled = |run: &Run| run.strategy.kind() == StrategyKind::Scheduled;
        if then.strategy != self.run.strategy && (is_scheduled(then) || is_scheduled(self.run)) {
            return Err(Error::Usage(format!(
                "--resume: --strategy {}; {place} was written under --strategy {}, and what schedulers know is of use to the \
                 same alone; go on with that",
                self.run.strategy, then.strategy
            )));
        }
        // A library caller may pass a serialized `Config`, which lacks the settings that were added after its release.
        let settings = self.algorithm.model().as_meant(&self.run.settings, false);
        let current = Run { settings, ..self.run.clone() };
        if let Some((what, now, then)) = current.first_difference(then) {
            return Err(Error::Usage(format!(
                "--resume: {what} of this run: {now}; {place} was written with {then}; go on with the same"
            )));
        }
        self.check_position(found)?;
        if found.manifest.data != self.source.fingerprint {
            return Err(Error::Usage(format!(
                "--resume: {} and how it is read make other training data than those of {place} ({}); go on with the same{}",
                self.run.train,
                then.train,
                self.other_blocks(then)
            )));
        }
        if found.is_start() {
            return Ok(());
        }
        if let Some(plan) = &self.schedule {
            scheduled::add_table(&mut self.params, plan);
        }
        self.restore_tables(found)?;
        self.restore_lanes(found)?;
        self.restore_kept(found)?;
        self.at = found.manifest.position;
        (self.saved, self.complete) = (self.at, Some(self.at));
        Ok(())
    }

    /// Local states, and rows that are nowhere whole.
    fn restore_lanes(&mut self, found: &Found) -> Result<()> {
        let place = found.folder().display();
        let is_cut_so = found.manifest.run.strategy == self.run.strategy;
        let takes_own = self.takes_what_lanes_had(found);
        for lane in &mut self.lanes {
            let (params, spread) = (&mut self.params, &mut self.found_rows);
            let state = found.load_lane(lane.number, |table, first, bytes| {
                let Some(replica) = params.replicas.get_mut(table) else { return false };
                if replica.spec.axis.rotates() {
                    if is_cut_so {
                        spread.insert((table, first), bytes);
                    }
                    return true;
                }
                replica.set_row_bytes(first, &bytes)
            })?;
            if takes_own {
                self.found_carries.insert(lane.number, state.carries);
            }
            let ids: Vec<u32> = lane.locals_by_block().map(|(block, _)| block).collect();
            for (index, block) in ids.into_iter().enumerate() {
                let bytes = state.locals.iter().find(|(id, _)| *id == block).map(|(_, bytes)| bytes);
                let local = bytes.and_then(|bytes| self.algorithm.unpack(bytes)).flatten();
                let missing = || Error::Damaged(format!("{place}: no local state of block {block}"));
                lane.locals[index] = Some(local.ok_or_else(missing)?);
            }
        }
        Ok(())
    }

    /// True unless lanes had parameters for themselves, or are to have them, under another strategy: then all go on from the mean.
    fn takes_what_lanes_had(&self, found: &Found) -> bool {
        let then = &found.manifest.run;
        let is_own = [then, self.run].into_iter().any(|run| has_replicas(run, &*self.algorithm));
        then.strategy == self.run.strategy || !is_own
    }

    /// The shared tables, which a run under another strategy may have kept whole, or spread over its lanes.
    fn restore_tables(&mut self, found: &Found) -> Result<()> {
        let (was_spread, is_spread) =
            (is_spread(&found.manifest.run, &*self.algorithm), is_spread(self.run, &*self.algorithm));
        let is_cut_so = was_spread && found.manifest.run.strategy == self.run.strategy;
        found.load_tables(&mut self.params, |axis| !((was_spread || is_spread) && axis.rotates()))?;
        if is_spread && !is_cut_so {
            let specs = self.params.replicas.iter().map(|replica| Replica::new(replica.spec.clone(), false));
            let mut whole = Params { replicas: specs.collect(), lanes: 1 };
            match was_spread {
                true => Self::load_spread(found, self.run.lanes, &mut whole)?,
                false => found.load_tables(&mut whole, Axis::rotates)?,
            }
            let turning = whole.replicas.iter().enumerate().filter(|(_, table)| table.spec.axis.rotates());
            for (table, replica) in turning {
                for rows in self.row_blocks.iter().filter(|rows| !rows.is_empty()) {
                    let bytes = replica.row_bytes(rows.clone()).to_vec();
                    self.found_rows.insert((table, rows.start), bytes);
                }
            }
        }
        if was_spread && !is_spread {
            Self::load_spread(found, self.run.lanes, &mut self.params)?;
        }
        self.params.replicas.iter_mut().for_each(Replica::rebase);
        Ok(())
    }

    /// Rows of rotating tables that the lanes of a checkpoint have, brought together.
    fn load_spread(found: &Found, lanes: usize, params: &mut Params) -> Result<()> {
        for lane in 0..lanes {
            found.load_lane(lane, |table, first, bytes| match params.replicas.get_mut(table) {
                Some(replica) if replica.spec.axis.rotates() => replica.set_row_bytes(first, &bytes),
                replica => replica.is_some(),
            })?;
        }
        Ok(())
    }

    /// Is there a way on to where this run is to end?
    fn check_position(&self, found: &Found) -> Result<()> {
        let (at, then, place) = (found.manifest.position, &found.manifest.run, found.folder().display());
        let (last, clocks) = (self.run.stop.epochs, found.manifest.clocks_per_epoch);
        if at.epochs > last || (at.epochs == last && at.clock > 0) {
            return Err(Error::Usage(format!(
                "--resume: --epochs {last}, but {place} is at {} already (of {}); give more --epochs, or start afresh in \
                 another --out",
                at.words(),
                then.stop.epochs
            )));
        }
        if at.clock > 0 && self.run.rotates() {
            return Err(Error::Usage(format!(
                "--resume: --strategy {} goes on at the end of an epoch; {place} was written within one, under \
                 --strategy {}; go on with that",
                self.run.strategy, then.strategy
            )));
        }
        if at.clock > 0 && clocks != self.clocks_per_epoch {
            return Err(Error::Usage(format!(
                "--resume: {} clocks an epoch; {place} was written within an epoch of {clocks}; go on with \
                 --clocks-per-epoch {clocks}",
                self.clocks_per_epoch
            )));
        }
        Ok(())
    }

    pub(super) fn announce(&mut self, resumed: bool, complaints: &[String]) {
        if self.comm.rank() != 0 {
            return;
        }
        let clock = self.clocks.slowest().map_or(0, |(_, clock)| clock).saturating_sub(self.rounds) as usize;
        let event = Event::Started {
            run: Box::new(self.run.clone()),
            version: env!("CARGO_PKG_VERSION").into(),
            isa: dunlin_math::isa::level().word().into(),
            unix_seconds: dunlin_comm::time::unix_seconds(),
            clocks_per_epoch: self.clocks_per_epoch,
            samples: self.source.shape.samples,
            resumed_epochs: if resumed { clock / self.clocks_per_epoch } else { 0 },
            resumed_clock: if resumed { clock % self.clocks_per_epoch } else { 0 },
        };
        self.observer.event(&event);
        for complaint in complaints {
            let at = self.at.words();
            let text = format!("{complaint}; going on from an older checkpoint, of {at}");
            self.observer.event(&Event::Warning { text });
        }
        if let Some(text) = self.warning.take() {
            self.observer.event(&Event::Warning { text });
        }
    }

    /// Rank 0 saves the model, if anybody wants it: the one that was `kept`, or that of now, of whole tables or, where these may be larger than
    /// a worker, row by row.
    fn save_model(&mut self, kept: Option<Kept>) -> Result<()> {
        if !self.is_model_wanted()? {
            return Ok(());
        }
        match kept {
            Some(_) if self.comm.rank() > 0 => return Ok(()),
            Some(kept) => put_back(kept.tables, &mut self.params)?,
            None if is_spread(self.run, &*self.algorithm) && self.run.is_limited() => {
                return self.stream_model();
            }
            None => {
                // Those that go round are brought together by the strategy.
                self.gather_own_rows()?;
                let clock = self.clock_of(self.at) + self.measured;
                self.strategy.meet(self.comm, &mut self.params, clock, Whole::Rank0)?;
            }
        }
        match self.comm.rank() {
            0 => self.observer.finished(Some(&self.params), self.source),
            _ => Ok(()),
        }
    }

    /// Writes down the order of visits, if that was asked for.
    fn write_order(&mut self) -> Result<()> {
        let Some(path) = &self.run.log_order else { return Ok(()) };
        let mut visits = Vec::new();
        for message in self.comm.gather(0, order::to_message(&self.visits))? {
            visits.extend(order::from_message(&message)?);
        }
        match self.comm.rank() {
            0 => order::write(path, &self.order_head(), &visits),
            _ => Ok(()),
        }
    }

    /// What an order of visits of this run is of.
    pub(super) fn order_head(&self) -> order::Head<'_> {
        let (lanes, row_blocks, seed) = (self.run.lanes, self.row_blocks.len(), self.run.seed);
        order::Head { lanes, row_blocks, seed, data: &self.source.fingerprint }
    }

    /// Gives `take` all rows that are here and nowhere whole: table, first row, numbers with padding.
    fn each_row_part(
        &mut self,
        mut take: impl FnMut(&mut Comm, u16, u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let packer = Packer::new(&*self.algorithm, &self.params, &*self.strategy);
        for lane in &self.lanes {
            packer.rows(lane, &mut |table, first, bytes| take(self.comm, table, first, bytes))?;
        }
        Ok(())
    }

    /// Every worker in turn sends rank 0 its rows, piece by piece as it is asked for them, so that no pieces gather; they go
    /// straight into the file.
    fn stream_model(&mut self) -> Result<()> {
        if self.comm.rank() > 0 {
            let turn = "its turn to hand over its rows of the model";
            self.each_row_part(|comm, table, first, bytes| {
                comm.recv(CONTROL, Some(0), turn)?;
                Ok(comm.send(0, CONTROL, Message::new(&Some((table, first)), Buffer::from(bytes)))?)
            })?;
            self.comm.recv(CONTROL, Some(0), turn)?;
            let end: Option<(u16, u64)> = None;
            return Ok(self.comm.send(0, CONTROL, Message::new(&end, Buffer::new()))?);
        }
        let out = self.run.out.as_ref().map(|out| out.join(io::MODEL));
        let specs: Vec<&TableSpec> = self.params.replicas.iter().map(|replica| &replica.spec).collect();
        let mut file = out.map(|path| TablesFile::create(&path, &specs)).transpose()?;
        let mut write = |table: u16, first: u64, bytes: &[u8]| match &mut file {
            Some(file) => file.write_rows(usize::from(table), first as usize, bytes),
            None => Ok(()),
        };
        for (table, replica) in self.params.replicas.iter().enumerate() {
            if replica.spec.axis == Axis::Whole {
                write(table as u16, 0, replica.row_bytes(0..replica.spec.rows))?;
            }
        }
        self.each_row_part(|_, table, first, bytes| write(table, first, bytes))?;
        for worker in 1..self.run.workers {
            loop {
                self.comm.send(worker, CONTROL, Message::default())?;
                let message = self.comm.recv(CONTROL, Some(worker), "the next rows of the model")?;
                let Some((table, first)) = message.head::<Option<(u16, u64)>>()? else { break };
                write(table, first, message.body.bytes())?;
            }
        }
        file.map_or(Ok(()), TablesFile::finish)?;
        self.observer.finished(None, self.source)
    }

    /// Peak memory of every process, in MB.
    fn peaks(&mut self) -> Result<Vec<f64>> {
        let is_simulated = self.comm.place() == Place::Simulator;
        let own = (self.times.process, if is_simulated { 0.0 } else { peak_rss_mb() });
        let mut processes = BTreeMap::<u32, f64>::new();
        for message in self.comm.all_gather(Message::new(&own, Buffer::new()))? {
            processes.extend([message.head::<(u32, f64)>()?]);
        }
        if is_simulated {
            processes.insert(0, peak_rss_mb());
        }
        Ok(processes.into_values().collect())
    }

    /// Saves the model, and says what came out; `reason` is "epochs" if all are done.
    pub(super) fn finish(&mut self, reason: String) -> Result<Outcome> {
        Watch::saves(); // what is left to do is to keep what came out
        self.halt.close();
        self.settle_checkpoint()?;
        // Nothing has changed since the last evaluation; there is none if the run was over before it began.
        let last = match self.metrics.take() {
            Some(metrics) => metrics,
            None => {
                let Evaluation { metrics, converged } = self.evaluate()?;
                self.by_epochs = ended_by_epochs(converged);
                metrics
            }
        };
        let kept = Some(std::mem::take(&mut self.kept)).filter(|_| self.run.keeps_best());
        let kept = kept.filter(|kept| kept.best.is_some());
        let best = kept.as_ref().and_then(|kept| kept.best.clone());
        let metrics = best.as_ref().map_or(last, |best| best.metrics.clone());
        let kept_by = best.map(|Best { epochs, metric, .. }| KeptBy { epochs, metric });
        let reason = if reason == "epochs" { self.by_epochs.to_string() } else { reason };
        let Gathered { report, bytes_sent, .. } = self.gather_times()?;
        self.save_model(kept)?;
        if self.comm.rank() > 0 {
            self.comm.waits.stall_timeout = self.comm.waits.stall_timeout.max(SAVE_TIMEOUT);
            self.comm.waits.warn = None;
        }
        self.write_order()?;
        let peak_rss_mb_per_process = self.peaks()?;
        let Position { epochs, clock, seconds, evaluation_seconds } = self.at;
        let passes = epochs as f64 + clock as f64 / self.clocks_per_epoch as f64;
        let outcome = Outcome {
            data: self.source.facts(),
            reason: reason.clone(),
            epochs,
            clock,
            seconds,
            start_seconds: self.stretch.start,
            evaluation_seconds,
            blocked_seconds: report.blocked_seconds,
            metrics,
            kept: kept_by,
            bytes_sent,
            samples_per_second: passes * self.source.shape.samples as f64 / seconds.max(1e-9),
            clocks_per_epoch: self.clocks_per_epoch,
            peak_rss_mb: peak_rss_mb_per_process.iter().sum(),
            peak_rss_mb_per_process,
            report,
        };
        if self.comm.rank() == 0 {
            if let Some(text) = convergence_warning(self.run, self.algorithm.model().epochs, &outcome) {
                self.observer.event(&Event::Warning { text });
            }
            self.observer.event(&Event::Ended { reason, outcome: Box::new(outcome.clone()) });
        }
        self.comm.barrier()?;
        Ok(outcome)
    }
}

/// The largest relative duality gap with which a run may end without a warning.
const MAX_SILENT_GAP: f64 = 0.01;

/// Returns a warning if a run that was not deliberately cut short has used up its epochs far from the optimum.
fn convergence_warning(run: &Run, default_epochs: usize, outcome: &Outcome) -> Option<String> {
    let gap = outcome.metrics.get("relative_gap").filter(|gap| **gap > MAX_SILENT_GAP)?;
    let fix = match run.strategy.is_stale() {
        true => "stale reads need a slow first-order solver, so use --strategy allreduce",
        false => "standardize the features, strengthen the penalty or increase --epochs",
    };
    (outcome.reason == EPOCHS_USED_UP && outcome.epochs >= default_epochs).then(|| {
        format!(
            "{} did not converge in {} epochs and may be far from the optimum (relative_gap {gap:.2e}); {fix}",
            run.model, outcome.epochs
        )
    })
}

/// Why a run has ended whose epochs are done: did the model want more?
pub(super) fn ended_by_epochs(converged: Option<bool>) -> &'static str {
    match converged {
        Some(true) => "converged",
        Some(false) => EPOCHS_USED_UP,
        None => "epochs",
    }
}
