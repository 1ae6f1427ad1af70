//! The start and end of a run: resuming from a checkpoint, the start event, saving the model and the outcome.

use super::early_stopping::restore_best_tables;
use super::evaluation::Evaluation;
use super::evaluator::{BestModel, epoch_limit_reason};
use super::interrupt::InterruptGuard;
use super::lane_state::LaneSerializer;
use super::sync_point::ClusterStatus;
use super::tables::has_replicas;
use super::warnings::{convergence_warning, label_warning};
use super::{Worker, is_partitioned};
use crate::algorithm::StrategyKind;
use crate::checkpoint::{Position, VerifiedCheckpoint};
use crate::run::Run;
use crate::run::best_model::Best;
use crate::run::event::{Event, KeptBy, Outcome, peak_rss_mb};
use crate::strategy::async_rotation::order;
use crate::strategy::{GatherTarget, scheduled};
use crate::table::io::{self, TablesFile};
use crate::table::{Axis, Params, Replica, TableSpec};
use crate::util::channel::CONTROL;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Locality, Message};
use std::collections::BTreeMap;
use std::time::Duration;

/// Minimum time that workers wait for rank 0 to write the model. It reports no progress meanwhile, but still sends heartbeats.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);

impl Worker<'_> {
    /// Returns a hint if the block count differs from that of the run `previous`. Its default depends on the
    /// lanes and the strategy.
    fn block_count_hint(&self, previous: &Run) -> String {
        match previous.read.blocks == self.run.read.blocks {
            true => String::new(),
            false => format!(" (--blocks {}; now {})", previous.read.blocks, self.run.read.blocks),
        }
    }

    pub(super) fn restore(&mut self, checkpoint: &VerifiedCheckpoint) -> Result<()> {
        let before = &checkpoint.manifest;
        let settings = self.algorithm.model().migrate_settings(&before.run.settings, before.is_old());
        let previous = &Run { settings, ..before.run.clone() };
        let dir = checkpoint.folder().display();
        let is_scheduled = |run: &Run| run.strategy.kind() == StrategyKind::Scheduled;
        if previous.strategy != self.run.strategy && (is_scheduled(previous) || is_scheduled(self.run)) {
            return Err(Error::Usage(format!(
                "--resume: cannot use --strategy {}; {dir} was written with --strategy {}, and \
                 scheduler state cannot be converted; resume with that strategy",
                self.run.strategy, previous.strategy
            )));
        }
        // A library caller may pass a serialized `Config`, which lacks the settings that were added after its release.
        let settings = self.algorithm.model().migrate_settings(&self.run.settings, false);
        let current = Run { settings, ..self.run.clone() };
        if let Some((what, now, previous)) = current.first_difference(previous) {
            return Err(Error::Usage(format!(
                "--resume: {what} of this run: {now}; {dir} was written with {previous}; resume with the \
                 same value"
            )));
        }
        self.check_position(checkpoint)?;
        if checkpoint.manifest.data != self.source.fingerprint {
            return Err(Error::Usage(format!(
                "--resume: the training data from {} differs from that of {dir} ({}); resume with the \
                 same data and read options{}",
                self.run.train,
                previous.train,
                self.block_count_hint(previous)
            )));
        }
        if checkpoint.is_start() {
            return Ok(());
        }
        if let Some(plan) = &self.plan.schedule {
            scheduled::add_table(&mut self.params, plan);
        }
        self.restore_tables(checkpoint)?;
        self.restore_lanes(checkpoint)?;
        self.restore_best_model(checkpoint)?;
        self.position = checkpoint.manifest.position;
        self.checkpointer.restore(self.position, Some(self.position));
        Ok(())
    }

    /// Restores local states and the rows that belong to individual lanes.
    fn restore_lanes(&mut self, checkpoint: &VerifiedCheckpoint) -> Result<()> {
        let dir = checkpoint.folder().display();
        let has_same_layout = checkpoint.manifest.run.strategy == self.run.strategy;
        let restores_strategy_state = self.restores_strategy_state(checkpoint);
        for lane in &mut self.lanes {
            let (params, restored_rows) = (&mut self.params, &mut self.restored.rows);
            let state = checkpoint.load_lane(lane.number, |table, first, bytes| {
                let Some(replica) = params.replicas.get_mut(table) else { return false };
                if replica.spec.axis.rotates() {
                    if has_same_layout {
                        restored_rows.insert((table, first), bytes);
                    }
                    return true;
                }
                replica.set_row_bytes(first, &bytes)
            })?;
            if restores_strategy_state {
                self.restored.carries.insert(lane.number, state.carries);
            }
            let ids: Vec<u32> = lane.locals_by_block().map(|(block, _)| block).collect();
            for (index, block) in ids.into_iter().enumerate() {
                let bytes = state.locals.iter().find(|(id, _)| *id == block).map(|(_, bytes)| bytes);
                let local = bytes.and_then(|bytes| self.algorithm.unpack(bytes)).flatten();
                let missing =
                    || Error::Damaged(format!("{dir}: the local state of block {block} is missing"));
                lane.locals[index] = Some(local.ok_or_else(missing)?);
            }
        }
        Ok(())
    }

    /// Returns whether per-lane strategy state is restored. It is not if the strategy changes to or from one
    /// with replicas; all lanes then continue from the mean.
    fn restores_strategy_state(&self, checkpoint: &VerifiedCheckpoint) -> bool {
        let previous = &checkpoint.manifest.run;
        let uses_replicas = [previous, self.run].into_iter().any(|run| has_replicas(run, &*self.algorithm));
        previous.strategy == self.run.strategy || !uses_replicas
    }

    /// Restores the shared tables, converting between complete and partitioned tables if the strategy has
    /// changed.
    fn restore_tables(&mut self, checkpoint: &VerifiedCheckpoint) -> Result<()> {
        let (was_partitioned, is_partitioned) = (
            is_partitioned(&checkpoint.manifest.run, &*self.algorithm),
            is_partitioned(self.run, &*self.algorithm),
        );
        let has_same_layout = was_partitioned && checkpoint.manifest.run.strategy == self.run.strategy;
        checkpoint
            .load_tables(&mut self.params, |axis| !((was_partitioned || is_partitioned) && axis.rotates()))?;
        if is_partitioned && !has_same_layout {
            let specs = self.params.replicas.iter().map(|replica| Replica::new(replica.spec.clone(), false));
            let mut assembled = Params { replicas: specs.collect(), lanes: 1 };
            match was_partitioned {
                true => Self::load_partitioned(checkpoint, self.run.lanes, &mut assembled)?,
                false => checkpoint.load_tables(&mut assembled, Axis::rotates)?,
            }
            let rotating =
                assembled.replicas.iter().enumerate().filter(|(_, table)| table.spec.axis.rotates());
            for (table, replica) in rotating {
                for rows in self.plan.row_blocks.iter().filter(|rows| !rows.is_empty()) {
                    let bytes = replica.row_bytes(rows.clone()).to_vec();
                    self.restored.rows.insert((table, rows.start), bytes);
                }
            }
        }
        if was_partitioned && !is_partitioned {
            Self::load_partitioned(checkpoint, self.run.lanes, &mut self.params)?;
        }
        self.params.replicas.iter_mut().for_each(Replica::rebase);
        Ok(())
    }

    /// Assembles the rotating tables from the lane files of a checkpoint.
    fn load_partitioned(checkpoint: &VerifiedCheckpoint, lanes: usize, params: &mut Params) -> Result<()> {
        for lane in 0..lanes {
            checkpoint.load_lane(lane, |table, first, bytes| match params.replicas.get_mut(table) {
                Some(replica) if replica.spec.axis.rotates() => replica.set_row_bytes(first, &bytes),
                replica => replica.is_some(),
            })?;
        }
        Ok(())
    }

    /// Checks that this run can continue from the checkpoint's position.
    fn check_position(&self, checkpoint: &VerifiedCheckpoint) -> Result<()> {
        let (position, previous, dir) =
            (checkpoint.manifest.position, &checkpoint.manifest.run, checkpoint.folder().display());
        let (last, clocks) = (self.run.stop.epochs, checkpoint.manifest.clocks_per_epoch);
        if position.epochs > last || (position.epochs == last && position.clock > 0) {
            return Err(Error::Usage(format!(
                "--resume: --epochs {last}, but {dir} is already at {} (of {}); increase --epochs, or \
                 start a new run in another --out",
                position.describe(),
                previous.stop.epochs
            )));
        }
        if position.clock > 0 && self.run.rotates() {
            return Err(Error::Usage(format!(
                "--resume: --strategy {} can only resume at the end of an epoch; {dir} was written \
                 within an epoch, with --strategy {}; resume with that strategy",
                self.run.strategy, previous.strategy
            )));
        }
        if position.clock > 0 && clocks != self.plan.clocks_per_epoch {
            return Err(Error::Usage(format!(
                "--resume: this run has {} clocks per epoch, but {dir} was written within an epoch of \
                 {clocks}; resume with --clocks-per-epoch {clocks}",
                self.plan.clocks_per_epoch
            )));
        }
        Ok(())
    }

    pub(super) fn announce(&mut self, resumed: bool, skipped_checkpoints: &[String]) {
        if self.comm.rank() != 0 {
            return;
        }
        let clock = self.clocks.slowest().map_or(0, |(_, clock)| clock).saturating_sub(self.rounds) as usize;
        let event = Event::Started {
            run: Box::new(self.run.clone()),
            version: env!("CARGO_PKG_VERSION").into(),
            isa: dunlin_math::isa::level().word().into(),
            unix_seconds: dunlin_comm::time::unix_seconds(),
            clocks_per_epoch: self.plan.clocks_per_epoch,
            samples: self.source.shape.samples,
            resumed_epochs: if resumed { clock / self.plan.clocks_per_epoch } else { 0 },
            resumed_clock: if resumed { clock % self.plan.clocks_per_epoch } else { 0 },
        };
        self.observer.event(&event);
        for problem in skipped_checkpoints {
            let position = self.position.describe();
            let text = format!("{problem}; resuming from an older checkpoint, of {position}");
            self.observer.event(&Event::Warning { text });
        }
        for text in self.plan.warning.take().into_iter().chain(label_warning(self.run, &self.source.shape)) {
            self.observer.event(&Event::Warning { text });
        }
    }

    /// Passes the model to the observer on rank 0 if it is wanted: the best model if one was retained,
    /// otherwise the current one. Tables that may exceed a worker's memory are streamed to disk.
    fn save_model(&mut self, retained: Option<BestModel>) -> Result<()> {
        if !self.is_model_wanted()? {
            return Ok(());
        }
        match retained {
            Some(_) if self.comm.rank() > 0 => return Ok(()),
            Some(retained) => restore_best_tables(retained.tables, &mut self.params)?,
            None if is_partitioned(self.run, &*self.algorithm) && self.run.has_memory_limit() => {
                return self.stream_model();
            }
            None => {
                // The strategy gathers the rotating tables.
                self.gather_own_rows()?;
                let clock = self.clock_of(self.position) + self.evaluation_clocks;
                self.strategy.meet(self.comm, &mut self.params, clock, GatherTarget::Rank0)?;
            }
        }
        match self.comm.rank() {
            0 => self.observer.finished(Some(&self.params), self.source),
            _ => Ok(()),
        }
    }

    /// Writes the visit order if `--log-order` is set.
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

    /// Returns the header that identifies this run in a visit log.
    pub(super) fn order_head(&self) -> order::Head<'_> {
        let (lanes, row_blocks, seed) = (self.run.lanes, self.plan.row_blocks.len(), self.run.seed);
        order::Head { lanes, row_blocks, seed, data: &self.source.fingerprint }
    }

    /// Calls `visit` with the table, first row and padded bytes of every row range that belongs to a local
    /// lane.
    fn each_row_part(
        &mut self,
        mut visit: impl FnMut(&mut Comm, u16, u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let serializer = LaneSerializer::new(&*self.algorithm, &self.params, &*self.strategy);
        for lane in &self.lanes {
            serializer.rows(lane, &mut |table, first, bytes| visit(self.comm, table, first, bytes))?;
        }
        Ok(())
    }

    /// Streams the model to its file. Rank 0 requests one row range at a time from each worker in turn, so
    /// that none accumulate in memory.
    fn stream_model(&mut self) -> Result<()> {
        if self.comm.rank() > 0 {
            let turn = "the request for this worker's rows of the model";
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

    /// Returns the peak memory of every process, in MB.
    fn gather_peak_memory(&mut self) -> Result<Vec<f64>> {
        let is_simulated = self.comm.locality() == Locality::Simulator;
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

    /// Saves the model and returns the outcome. `reason` is "epochs" if the epoch limit was reached.
    pub(super) fn finish(&mut self, reason: String) -> Result<Outcome> {
        InterruptGuard::mark_saving(); // Only saving remains, so an interrupt must not abandon the run.
        self.stop_protocol.close();
        self.checkpointer.wait(self.comm, self.observer)?;
        // Reuse the last evaluation, since nothing has changed. There is none if a resumed run was already
        // finished.
        let Evaluation { metrics: last, converged } = match self.evaluator.take_latest() {
            Some(evaluation) => evaluation,
            None => self.evaluate()?,
        };
        let retained = self.evaluator.take_best_model();
        let best = retained.as_ref().and_then(|retained| retained.best.clone());
        let metrics = best.as_ref().map_or(last, |best| best.metrics.clone());
        let kept_by = best.map(|Best { epochs, metric, .. }| KeptBy { epochs, metric });
        let reason = if reason == "epochs" { epoch_limit_reason(converged).to_string() } else { reason };
        let ClusterStatus { report, bytes_sent, .. } = self.gather_status()?;
        self.save_model(retained)?;
        if self.comm.rank() > 0 {
            self.comm.waits.stall_timeout = self.comm.waits.stall_timeout.max(SAVE_TIMEOUT);
            self.comm.waits.warn = None;
        }
        self.write_order()?;
        let peak_rss_mb_per_process = self.gather_peak_memory()?;
        let Position { epochs, clock, seconds, evaluation_seconds } = self.position;
        let passes = epochs as f64 + clock as f64 / self.plan.clocks_per_epoch as f64;
        let outcome = Outcome {
            data: self.source.facts(),
            reason: reason.clone(),
            epochs,
            clock,
            seconds,
            start_seconds: self.start_seconds,
            evaluation_seconds,
            blocked_seconds: report.blocked_seconds,
            metrics,
            kept: kept_by,
            bytes_sent,
            samples_per_second: passes * self.source.shape.samples as f64 / seconds.max(1e-9),
            clocks_per_epoch: self.plan.clocks_per_epoch,
            peak_rss_mb: peak_rss_mb_per_process.iter().sum(),
            peak_rss_mb_per_process,
            report,
        };
        if self.comm.rank() == 0 {
            if let Some(event) = convergence_warning(self.run, self.algorithm.model().epochs, &outcome) {
                self.observer.event(&event);
            }
            self.observer.event(&Event::Ended { reason, outcome: Box::new(outcome.clone()) });
        }
        self.comm.barrier()?;
        Ok(outcome)
    }
}
