//! The work of a lane, clock by clock: where the strategy, the model and the data meet.

use super::Worker;
use super::interrupt::JOINING;
use super::lane::Lane;
use super::stop_protocol::Leave;
use crate::Result;
use crate::Sums;
use crate::algorithm::Unit;
use crate::placement::{Due, block_order, due};
use crate::run::event::Event;
use crate::strategy::async_rotation::order::Visit;
use crate::strategy::{Task, Whole};
use dunlin_comm::Place;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Worker<'_> {
    /// Works until all lanes of the run have done `until` clocks, or as many as they agree on if there is a reason to
    /// stop before, and the tables are complete; gives the clocks done.
    pub(super) fn run_to(&mut self, until: u64) -> Result<u64> {
        let mut until = until + self.measured;
        loop {
            self.look_around()?;
            let start = self.comm.now();
            let mut bound = until;
            if let Some((_, clock)) = self.clocks.slowest().filter(|(_, clock)| *clock < until) {
                let furthest = self.strategy.furthest(&self.clocks).min(until - 1);
                match self.halt.leave(self.comm, clock, furthest)? {
                    Leave::Free => {}
                    Leave::UpTo(begun) => bound = begun.min(until),
                    Leave::Stop(stop) => (until, bound) = (stop.min(until), stop.min(until)),
                }
            }
            let blocked = self.strategy.report().blocked_seconds;
            let task = self.strategy.next(self.comm, &mut self.params, &self.clocks, bound)?;
            let waited = self.strategy.report().blocked_seconds - blocked;
            self.times.exchange_seconds += self.comm.now().since(start).as_secs_f64() - waited;
            match task {
                Task::Work { lane, row_block, clock, visit } => {
                    self.note(visit);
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
        self.strategy.meet(self.comm, &mut self.params, until, Whole::Everywhere)?;
        self.apply_rest()?;
        Ok(until - self.measured)
    }

    /// Remembers a visit, if the order is to be written down.
    pub(super) fn note(&mut self, visit: Option<Visit>) {
        if self.run.log_order.is_some() {
            self.visits.extend(visit);
        }
    }

    /// Between two clocks: is there a reason to stop, and is a checkpoint complete?
    fn look_around(&mut self) -> Result<()> {
        if let Some((_, clock)) = self.clocks.slowest() {
            self.stretch.look(clock, self.comm.now());
        }
        let is_timed = self.run.stop.seconds.is_some() || self.run.checkpoint.seconds.is_some();
        let is_late = is_timed && self.comm.rank() == 0 && {
            let seconds = self.at.seconds + self.comm.now().since(self.running_since).as_secs_f64();
            let limit = self.run.stop.seconds.is_some_and(|limit| seconds >= limit);
            limit || self.is_checkpoint_due(seconds, false)
        };
        let is_begun = self.clocks.slowest().is_some_and(|(_, clock)| clock - self.measured >= self.rounds);
        let is_asked = self.source.stop.is_stopped() || JOINING.load(Ordering::Relaxed);
        if is_begun && (is_late || is_asked) {
            self.halt.ask(self.comm)?;
        }
        self.look_after_checkpoint()
    }

    /// Clock `begun` of `lane`, as the strategy counts.
    fn work(&mut self, lane: usize, row_block: usize, begun: u64) -> Result<()> {
        let clock = begun - self.measured;
        let start = self.comm.now();
        let rows = match self.row_blocks.len() {
            0 => String::new(),
            _ => format!(" with row block {row_block}"),
        };
        self.comm.describe(&format!("lane {lane}{rows} at clock {clock}"));
        let sums = match clock.checked_sub(self.rounds) {
            None => self.begin(lane, row_block, clock as usize)?,
            Some(_) if self.schedule.is_some() => self.round(lane)?,
            Some(clock) => self.step(lane, row_block, clock as usize, begun)?,
        };
        let worked = self.comm.now().since(start).as_secs_f64();
        self.slow_down(clock, worked);
        let end = self.comm.now();
        let seconds = end.since(start).as_secs_f64();
        self.times.compute_seconds += seconds;
        if clock >= self.rounds {
            self.lanes[lane - self.clocks.hosted.start].pace.seconds += seconds;
        }
        self.strategy.wrote(self.comm, &mut self.params, lane, begun, Some(sums))?;
        *self.clocks.clock_mut(lane) += 1;
        self.times.exchange_seconds += self.comm.now().since(end).as_secs_f64();
        self.progress(clock);
        Ok(())
    }

    pub(super) fn begin(&mut self, lane: usize, row_block: usize, clock: usize) -> Result<Sums> {
        let place = lane - self.clocks.hosted.start;
        let visits = self.row_blocks.len().max(1);
        let (round, visit) = (clock / visits, clock % visits);
        let all: Vec<usize> = (0..self.lanes[place].locals.len()).collect();
        self.read_ahead(place, row_block, clock, &all);
        for index in all {
            let (lanes, seed) = (self.run.lanes, self.run.seed);
            let Lane { blocks, locals, cells, .. } = &mut self.lanes[place];
            let block = blocks.get(index * *cells + row_block % *cells)?;
            let at = Unit { epoch: round, clock: round, lane, lanes, seed, ..Unit::alone(&block) };
            let unit = Unit { row_block, visit, visits, ..at };
            let local = locals[index].take();
            locals[index] = Some(self.algorithm.begin(&unit, &mut self.params, local)?);
            // Models that go by parts of blocks have nothing to do before the first.
            let samples = if self.algorithm.plan().in_parts { 0 } else { block.samples() };
            drop(block);
            self.charge(samples as f64)?;
        }
        Ok(Sums::default())
    }

    fn step(&mut self, lane: usize, row_block: usize, clock: usize, begun: u64) -> Result<Sums> {
        let place = lane - self.clocks.hosted.start;
        let (epoch, part) = (clock / self.clocks_per_epoch, clock % self.clocks_per_epoch);
        let mut sums = Sums::default();
        let blocks = self.lanes[place].locals.len();
        let order = block_order(self.run.seed, lane, epoch, blocks);
        let Due { blocks: due, visits: [visit, visits] } = self.due(blocks, part);
        self.read_ahead(place, row_block, clock, &order[due.clone()]);
        let last = due.end.wrapping_sub(1);
        for (number, index) in due.clone().zip(order[due].iter().copied()) {
            let (lanes, seed) = (self.run.lanes, self.run.seed);
            let Lane { blocks, locals, cells, .. } = &mut self.lanes[place];
            let block = blocks.get(index * *cells + row_block % *cells)?;
            let at = Unit { epoch, clock, lane, lanes, seed, ..Unit::alone(&block) };
            let unit = Unit { row_block, visit, visits, ..at };
            let Some(local) = &mut locals[index] else { continue };
            let mut work = |unit: &Unit| self.algorithm.step(unit, &mut self.params, local, &mut sums);
            match self.strategy.ahead(self.comm).filter(|_| number == last) {
                Some(ahead) => ahead.beside(|leaving| work(&Unit { leaving: Some(leaving), ..unit }))?,
                None => work(&unit)?,
            }
            let parts = if self.row_blocks.is_empty() { visits } else { 1 };
            let samples = block.samples() as f64 / parts as f64;
            drop(block);
            self.lanes[place].pace.samples += samples;
            self.charge(samples)?;
            if number < last {
                self.strategy.wrote(self.comm, &mut self.params, lane, begun, None)?;
            }
        }
        Ok(sums)
    }

    /// What a lane with so many blocks has to do in clock `part` of an epoch.
    fn due(&self, blocks: usize, part: usize) -> Due {
        match self.row_blocks.len() {
            0 => due(blocks, self.clocks_per_epoch, part, self.algorithm.plan().in_parts),
            visits => Due { blocks: 0..blocks, visits: [if visits > 1 { part } else { 0 }, visits] },
        }
    }

    /// After a unit of work: charges virtual time, and lets this rank's shard answer.
    pub(super) fn charge(&mut self, samples: f64) -> Result<()> {
        if self.comm.place() == Place::Simulator {
            self.comm.pause(Duration::from_nanos((samples * self.run.compute_ns) as u64));
        }
        if self.comm.size() > 1 && self.comm.place() != Place::Threads {
            self.comm.poll()?;
        }
        Ok(())
    }

    fn slow_down(&mut self, clock: u64, worked: f64) {
        let (rank, workers, seed) = (self.comm.rank(), self.run.workers, self.run.seed);
        let extra = |slow: &crate::run::Slow| slow.extra_seconds(rank, workers, clock, worked, seed);
        let extra: f64 = self.run.slow.iter().map(extra).sum();
        if extra > 0.0 {
            self.comm.pause(Duration::from_secs_f64(extra));
        }
    }

    fn progress(&mut self, clock: u64) {
        let now = self.comm.now();
        if self.comm.rank() != 0 || now.since(self.last_progress.0) < Duration::from_millis(200) {
            return;
        }
        let epochs = (clock + 1).saturating_sub(self.rounds) as f64 / self.clocks_per_epoch as f64;
        let seconds = self.at.seconds + now.since(self.running_since).as_secs_f64();
        let rate = (epochs - self.last_progress.1).max(0.0) * self.source.shape.samples as f64
            / now.since(self.last_progress.0).as_secs_f64();
        self.last_progress = (now, epochs);
        self.observer.event(&Event::Progress { seconds, epochs, samples_per_second: rate });
    }

    /// Has the blocks of this step read ahead, and then those of the step that comes next if lanes take turns.
    pub(super) fn read_ahead(&self, place: usize, row_block: usize, clock: usize, due: &[usize]) {
        let Some((library, start)) = self.lanes[place].blocks.keys() else { return };
        let cells = self.lanes[place].cells;
        let mut keys: VecDeque<usize> =
            due.iter().map(|index| start + index * cells + row_block % cells).collect();
        let next = (place + 1) % self.lanes.len();
        let clock = clock + usize::from(next == 0);
        let (epoch, part) = (clock / self.clocks_per_epoch, clock % self.clocks_per_epoch);
        let Lane { number, blocks, locals, .. } = &self.lanes[next];
        let order = block_order(self.run.seed, *number, epoch, locals.len());
        let row_blocks = self.row_blocks.len();
        let (row_block, due) = match row_blocks {
            0 => (0, self.due(locals.len(), part).blocks),
            _ => {
                let per_lane = row_blocks / self.run.lanes;
                let ahead = per_lane * (number + self.run.lanes - self.lanes[place].number);
                ((row_block + ahead + usize::from(next == 0)) % row_blocks, 0..locals.len())
            }
        };
        if let Some((_, start)) = blocks.keys() {
            let key = |index: &usize| start + index * cells + row_block % cells;
            keys.extend(order[due].iter().take(crate::run::memory::AHEAD).map(key));
        }
        library.plan(keys);
    }
}
