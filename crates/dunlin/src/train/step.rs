//! The inner loop, which runs the model on a lane's data one clock at a time as the strategy directs.

use super::Worker;
use super::interrupt::JOINING;
use super::lane::Lane;
use super::stop_protocol::ClockLimit;
use crate::Result;
use crate::Sums;
use crate::algorithm::Unit;
use crate::checkpoint::Position;
use crate::placement::{Due, block_order, due};
use crate::run::event::Event;
use crate::strategy::async_rotation::order::Visit;
use crate::strategy::{GatherTarget, Task};
use dunlin_comm::Locality;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Worker<'_> {
    /// Trains until all lanes have completed `until` clocks, or fewer if the workers agree to stop earlier,
    /// and then completes the tables. Returns the number of clocks completed.
    pub(super) fn run_to(&mut self, until: u64) -> Result<u64> {
        let mut until = until + self.evaluation_clocks;
        loop {
            self.poll_between_clocks()?;
            let start = self.comm.now();
            let mut bound = until;
            if let Some((_, clock)) = self.clocks.slowest().filter(|(_, clock)| *clock < until) {
                let furthest = self.strategy.furthest(&self.clocks).min(until - 1);
                match self.stop_protocol.limit(self.comm, clock, furthest)? {
                    ClockLimit::Free => {}
                    ClockLimit::UpTo(begun) => bound = begun.min(until),
                    ClockLimit::Stop(stop) => (until, bound) = (stop.min(until), stop.min(until)),
                }
            }
            let blocked = self.strategy.report().blocked_seconds;
            let task = self.strategy.next(self.comm, &mut self.params, &self.clocks, bound)?;
            let waited = self.strategy.report().blocked_seconds - blocked;
            self.times.exchange_seconds += self.comm.now().since(start).as_secs_f64() - waited;
            match task {
                Task::Work { lane, row_block, clock, visit } => {
                    self.record_visit(visit);
                    self.work(lane, row_block, clock)?;
                }
                Task::EndClock(_) if self.pull() => {}
                Task::EndClock(sums) => {
                    self.algorithm.end_clock(&sums, &mut self.params)?;
                    self.params.settle();
                }
                Task::LookAround => {}
                Task::LeaveOut(clock) => self.clocks.clocks.fill(clock),
                Task::Reached => break,
            }
        }
        self.strategy.meet(self.comm, &mut self.params, until, GatherTarget::Everywhere)?;
        self.apply_pending_changes()?;
        Ok(until - self.evaluation_clocks)
    }

    /// Records a visit if `--log-order` is set.
    pub(super) fn record_visit(&mut self, visit: Option<Visit>) {
        if self.run.log_order.is_some() {
            self.visits.extend(visit);
        }
    }

    /// Requests a stop if one is needed and advances the checkpoint in progress. Called between clocks.
    fn poll_between_clocks(&mut self) -> Result<()> {
        if let Some((_, clock)) = self.clocks.slowest() {
            self.checkpointer.record_clock(clock, self.comm.now());
        }
        let is_timed = self.run.stop.seconds.is_some() || self.run.checkpoint.seconds.is_some();
        let is_time_up = is_timed && self.comm.rank() == 0 && {
            let seconds = self.position.seconds + self.comm.now().since(self.running_since).as_secs_f64();
            let limit = self.run.stop.seconds.is_some_and(|limit| seconds >= limit);
            limit || self.checkpointer.is_due(self.comm, Position { seconds, ..self.position }, false)
        };
        let is_initialized =
            self.clocks.slowest().is_some_and(|(_, clock)| clock - self.evaluation_clocks >= self.rounds);
        let is_requested = self.source.stop.is_stopped() || JOINING.load(Ordering::Relaxed);
        if is_initialized && (is_time_up || is_requested) {
            self.stop_protocol.request(self.comm)?;
        }
        self.checkpointer.poll(self.comm, self.observer)
    }

    /// Runs one clock of `lane`. `strategy_clock` is the strategy's count, which includes evaluation laps.
    fn work(&mut self, lane: usize, row_block: usize, strategy_clock: u64) -> Result<()> {
        let clock = strategy_clock - self.evaluation_clocks;
        let start = self.comm.now();
        let rows = match self.plan.row_blocks.len() {
            0 => String::new(),
            _ => format!(" with row block {row_block}"),
        };
        self.comm.describe(&format!("lane {lane}{rows} at clock {clock}"));
        let sums = match clock.checked_sub(self.rounds) {
            None => self.begin(lane, row_block, clock as usize)?,
            Some(_) if self.plan.schedule.is_some() => self.round(lane)?,
            Some(clock) => self.step(lane, row_block, clock as usize, strategy_clock)?,
        };
        let worked = self.comm.now().since(start).as_secs_f64();
        self.inject_delay(clock, worked);
        let end = self.comm.now();
        let seconds = end.since(start).as_secs_f64();
        self.times.compute_seconds += seconds;
        if clock >= self.rounds {
            self.lanes[lane - self.clocks.hosted.start].load.seconds += seconds;
        }
        self.strategy.wrote(self.comm, &mut self.params, lane, strategy_clock, Some(sums))?;
        *self.clocks.clock_mut(lane) += 1;
        self.times.exchange_seconds += self.comm.now().since(end).as_secs_f64();
        self.report_progress(clock);
        Ok(())
    }

    pub(super) fn begin(&mut self, lane: usize, row_block: usize, clock: usize) -> Result<Sums> {
        let slot = lane - self.clocks.hosted.start;
        let visits = self.plan.row_blocks.len().max(1);
        let (round, visit) = (clock / visits, clock % visits);
        let all: Vec<usize> = (0..self.lanes[slot].locals.len()).collect();
        self.prefetch(slot, row_block, clock, &all);
        for index in all {
            let (lanes, seed) = (self.run.lanes, self.run.seed);
            let Lane { blocks, locals, cells, .. } = &mut self.lanes[slot];
            let block = blocks.get(index * *cells + row_block % *cells)?;
            let base = Unit { epoch: round, clock: round, lane, lanes, seed, ..Unit::alone(&block) };
            let unit = Unit { row_block, visit, visits, ..base };
            let local = locals[index].take();
            locals[index] = Some(self.algorithm.begin(&unit, &mut self.params, local)?);
            // Models that step through parts of blocks do no work during initialization.
            let samples = if self.algorithm.plan().in_parts { 0 } else { block.samples() };
            drop(block);
            self.charge(samples as f64)?;
        }
        Ok(Sums::default())
    }

    fn step(&mut self, lane: usize, row_block: usize, clock: usize, strategy_clock: u64) -> Result<Sums> {
        let slot = lane - self.clocks.hosted.start;
        let (epoch, part) = (clock / self.plan.clocks_per_epoch, clock % self.plan.clocks_per_epoch);
        let mut sums = Sums::default();
        let blocks = self.lanes[slot].locals.len();
        let order = block_order(self.run.seed, lane, epoch, blocks);
        let Due { blocks: due, visits: [visit, visits] } = self.due(blocks, part);
        self.prefetch(slot, row_block, clock, &order[due.clone()]);
        let last = due.end.wrapping_sub(1);
        for (number, index) in due.clone().zip(order[due].iter().copied()) {
            let (lanes, seed) = (self.run.lanes, self.run.seed);
            let Lane { blocks, locals, cells, .. } = &mut self.lanes[slot];
            let block = blocks.get(index * *cells + row_block % *cells)?;
            let base = Unit { epoch, clock, lane, lanes, seed, ..Unit::alone(&block) };
            let unit = Unit { row_block, visit, visits, ..base };
            let Some(local) = &mut locals[index] else { continue };
            let mut work = |unit: &Unit| self.algorithm.step(unit, &mut self.params, local, &mut sums);
            match self.strategy.ahead(self.comm).filter(|_| number == last) {
                Some(ahead) => ahead.run(|leaving| work(&Unit { leaving: Some(leaving), ..unit }))?,
                None => work(&unit)?,
            }
            let parts = if self.plan.row_blocks.is_empty() { visits } else { 1 };
            let samples = block.samples() as f64 / parts as f64;
            drop(block);
            self.lanes[slot].load.samples += samples;
            self.charge(samples)?;
            if number < last {
                self.strategy.wrote(self.comm, &mut self.params, lane, strategy_clock, None)?;
            }
        }
        Ok(sums)
    }

    /// Returns the work of a lane with `blocks` blocks in clock `part` of an epoch.
    fn due(&self, blocks: usize, part: usize) -> Due {
        match self.plan.row_blocks.len() {
            0 => due(blocks, self.plan.clocks_per_epoch, part, self.algorithm.plan().in_parts),
            visits => Due { blocks: 0..blocks, visits: [if visits > 1 { part } else { 0 }, visits] },
        }
    }

    /// Charges virtual time for a unit of work and lets this rank's service handle pending messages.
    pub(super) fn charge(&mut self, samples: f64) -> Result<()> {
        if self.comm.locality() == Locality::Simulator {
            self.comm.pause(Duration::from_nanos((samples * self.run.compute_ns) as u64));
        }
        if self.comm.size() > 1 && self.comm.locality() != Locality::Threads {
            self.comm.poll()?;
        }
        Ok(())
    }

    fn inject_delay(&mut self, clock: u64, worked: f64) {
        let (rank, workers, seed) = (self.comm.rank(), self.run.workers, self.run.seed);
        let extra = |slow: &crate::run::Slow| slow.extra_seconds(rank, workers, clock, worked, seed);
        let extra: f64 = self.run.slow.iter().map(extra).sum();
        if extra > 0.0 {
            self.comm.pause(Duration::from_secs_f64(extra));
        }
    }

    fn report_progress(&mut self, clock: u64) {
        let now = self.comm.now();
        if self.comm.rank() != 0 || now.since(self.last_progress.0) < Duration::from_millis(200) {
            return;
        }
        let epochs = (clock + 1).saturating_sub(self.rounds) as f64 / self.plan.clocks_per_epoch as f64;
        let seconds = self.position.seconds + now.since(self.running_since).as_secs_f64();
        let rate = (epochs - self.last_progress.1).max(0.0) * self.source.shape.samples as f64
            / now.since(self.last_progress.0).as_secs_f64();
        self.last_progress = (now, epochs);
        self.observer.event(&Event::Progress { seconds, epochs, samples_per_second: rate });
    }

    /// Prefetches the blocks of this step, followed by those of the next step in round-robin lane order.
    pub(super) fn prefetch(&self, slot: usize, row_block: usize, clock: usize, due: &[usize]) {
        let Some((cache, start)) = self.lanes[slot].blocks.keys() else { return };
        let cells = self.lanes[slot].cells;
        let mut keys: VecDeque<usize> =
            due.iter().map(|index| start + index * cells + row_block % cells).collect();
        let next = (slot + 1) % self.lanes.len();
        let clock = clock + usize::from(next == 0);
        let (epoch, part) = (clock / self.plan.clocks_per_epoch, clock % self.plan.clocks_per_epoch);
        let Lane { number, blocks, locals, .. } = &self.lanes[next];
        let order = block_order(self.run.seed, *number, epoch, locals.len());
        let row_blocks = self.plan.row_blocks.len();
        let (row_block, due) = match row_blocks {
            0 => (0, self.due(locals.len(), part).blocks),
            _ => {
                let per_lane = row_blocks / self.run.lanes;
                let offset = per_lane * (number + self.run.lanes - self.lanes[slot].number);
                ((row_block + offset + usize::from(next == 0)) % row_blocks, 0..locals.len())
            }
        };
        if let Some((_, start)) = blocks.keys() {
            let key = |index: &usize| start + index * cells + row_block % cells;
            keys.extend(order[due].iter().take(crate::run::memory::PREFETCH_BLOCKS).map(key));
        }
        cache.plan(keys);
    }
}
