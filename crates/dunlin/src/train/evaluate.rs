//! Measuring: over whole tables, or, where they are spread over the workers, by a lap of row blocks.

use super::block_pool::is_validation;
use super::lane::Lane;
use super::{Worker, is_spread};
use crate::Sums;
use crate::algorithm::metadata::validation_name;
use crate::algorithm::{Measured, Unit};
use crate::data::Block;
use crate::strategy::allreduce::reduce_sums;
use crate::strategy::{Task, Whole};
use crate::{Error, Result};
use dunlin_comm::collective::Node;
use std::collections::BTreeMap;

/// [`Measured`] with the names that a run tells.
pub(super) struct Evaluation {
    pub(super) metrics: BTreeMap<String, f64>,
    pub(super) converged: Option<bool>,
}

/// Measures of training data, test data and validation data.
type All = [Sums; 3];

/// Where among them the sums of a block go that is held out.
fn place_of(block: &Block) -> usize {
    1 + usize::from(is_validation(block))
}

/// What a lane's blocks, training and held out, carry from one visit to the next.
struct Seen([Vec<Vec<f32>>; 2]);

impl Seen {
    fn of(lane: &Lane) -> Seen {
        let none = |blocks: usize, cells: usize| vec![Vec::new(); blocks / cells.max(1)];
        Seen([none(lane.blocks.len(), lane.cells), none(lane.test.len(), lane.test_cells)])
    }
}

impl Worker<'_> {
    /// The same on every rank.
    pub(super) fn evaluate(&mut self) -> Result<Evaluation> {
        let survey = self.survey()?;
        let sums = match is_spread(self.run, &*self.algorithm) {
            true => self.measure_lap()?,
            false => self.measure_whole()?,
        };
        let mut added = |which: usize| -> Result<Sums> {
            let lanes = self.lanes.iter().zip(&sums);
            let numbered = lanes.map(|(lane, sums)| (Node::leaf(lane.number), sums[which].clone()));
            reduce_sums(self.comm, self.run.lanes, numbered.collect())
        };
        let mut train = added(0)?;
        let [test, validation] = self.source.stock.held_out();
        let test = test.then(|| added(1)).transpose()?;
        let validation = validation.then(|| added(2)).transpose()?;
        if let (Some(sums), Some(model)) = (survey, self.algorithm.scheduled()) {
            let numbers = sums.slice::<f64>(0, model.survey_numbers()).unwrap_or_default();
            model.judge(numbers, &self.params, &mut train);
        }
        Ok(self.named(&train, [test.as_ref(), validation.as_ref()]))
    }

    /// The metrics that these sums come to: of the training data, and, if there are any, of test data and of validation data.
    pub(super) fn named(&self, train: &Sums, [test, validation]: [Option<&Sums>; 2]) -> Evaluation {
        let Measured { metrics, converged } = self.algorithm.metrics(train, test, &self.params);
        let mut metrics: BTreeMap<String, f64> =
            metrics.into_iter().map(|(name, value)| (name.to_string(), value)).collect();
        if let Some(validation) = validation {
            let about = self.algorithm.model().details;
            let measured = self.algorithm.metrics(train, Some(validation), &self.params).metrics;
            let of_rows = measured.into_iter().filter(|(name, _)| about.needs_test(name));
            metrics.extend(of_rows.map(|(name, value)| (validation_name(name), value)));
        }
        Evaluation { metrics, converged }
    }

    /// By hosted lane.
    fn measure_whole(&self) -> Result<Vec<All>> {
        let measure = |lane: &Lane| {
            let mut sums = All::default();
            lane.blocks.plan(0..lane.blocks.len());
            for (index, local) in lane.locals.iter().enumerate() {
                sums[0].carried.clear();
                for cell in 0..lane.cells {
                    let block = lane.blocks.get(index * lane.cells + cell)?;
                    let mut unit = self.visit(lane, &block, cell, [cell, lane.cells]);
                    unit.counts_rows = (lane.number, index, cell) == (0, 0, 0);
                    self.algorithm.measure(&unit, &self.params, local.as_ref(), &mut sums[0]);
                }
            }
            lane.test.plan(0..lane.test.len());
            let takes_beside = self.algorithm.model().details.measures_beside && lane.cells == 1;
            // Test blocks come first, then those of validation; both are as many as those of the training data that they go with.
            let mut seen = [0; 3];
            for at in 0..lane.test.len() {
                let block = lane.test.get(at)?;
                let place = place_of(&block);
                let has_beside = takes_beside && seen[place] < lane.blocks.len();
                let beside = has_beside.then(|| lane.blocks.get(seen[place])).transpose()?;
                seen[place] += 1;
                let unit = Unit { beside: beside.as_deref(), ..Unit::alone(&block) };
                self.algorithm.measure(&unit, &self.params, None, &mut sums[place]);
            }
            Ok(sums)
        };
        self.lanes.iter().map(measure).collect()
    }

    /// By hosted lane: row blocks go round once, and nothing is changed.
    fn measure_lap(&mut self) -> Result<Vec<All>> {
        let mut seen: Vec<Seen> = self.lanes.iter().map(Seen::of).collect();
        let mut sums: Vec<All> = self.lanes.iter().map(|_| All::default()).collect();
        let from = self.clocks.slowest().map_or(0, |(_, clock)| clock);
        let until = from + self.row_blocks.len() as u64;
        self.halt.pass(until);
        loop {
            match self.strategy.next(self.comm, &mut self.params, &self.clocks, until)? {
                Task::Work { lane, row_block, clock, visit } => {
                    self.note(visit);
                    let place = lane - self.clocks.hosted.start;
                    let visit = (clock - from) as usize;
                    let (lane_seen, lane_sums) = (&mut seen[place], &mut sums[place]);
                    self.measure_with(&self.lanes[place], row_block, visit, lane_seen, lane_sums)?;
                    self.strategy.wrote(self.comm, &mut self.params, lane, clock, Some(Sums::default()))?;
                    *self.clocks.clock_mut(lane) += 1;
                }
                // Nobody is asked whether to stop in between: the lap may be begun.
                Task::LookAround => drop(self.strategy.furthest(&self.clocks)),
                Task::EndClock(_) | Task::LeaveOut(_) => {
                    return Err(Error::Usage("measures by lap need row blocks".into()));
                }
                Task::Reached => break,
            }
        }
        self.measured += self.row_blocks.len() as u64;
        self.strategy.meet(self.comm, &mut self.params, until, Whole::Everywhere)?;
        Ok(sums)
    }

    /// All blocks of `lane`, training and held out, with the rows of `row_block`.
    fn measure_with(
        &self,
        lane: &Lane,
        row_block: usize,
        visit: usize,
        Seen(seen): &mut Seen,
        sums: &mut All,
    ) -> Result<()> {
        let visits = self.row_blocks.len();
        let [seen_in_train, seen_in_test] = seen;
        lane.blocks.plan((0..lane.locals.len()).map(|index| index * lane.cells + row_block % lane.cells));
        for (index, (local, seen)) in lane.locals.iter().zip(seen_in_train).enumerate() {
            let block = lane.blocks.get(index * lane.cells + row_block % lane.cells)?;
            let mut unit = self.visit(lane, &block, row_block, [visit, visits]);
            // Every lane meets every row block once a lap, so that all rows are counted once.
            unit.counts_rows = index == 0 && row_block * self.run.lanes / visits == lane.number;
            std::mem::swap(&mut sums[0].carried, seen);
            self.algorithm.measure(&unit, &self.params, local.as_ref(), &mut sums[0]);
            std::mem::swap(&mut sums[0].carried, seen);
        }
        for (index, seen) in seen_in_test.iter_mut().enumerate() {
            let block = lane.test.get(index * lane.test_cells + row_block % lane.test_cells)?;
            let unit = self.visit(lane, &block, row_block, [visit, visits]);
            let sums = &mut sums[place_of(&block)];
            std::mem::swap(&mut sums.carried, seen);
            self.algorithm.measure(&unit, &self.params, None, sums);
            std::mem::swap(&mut sums.carried, seen);
        }
        Ok(())
    }

    /// A unit of measuring; `visit` is its number and that of all.
    fn visit<'b>(
        &self,
        lane: &Lane,
        block: &'b Block,
        row_block: usize,
        [visit, visits]: [usize; 2],
    ) -> Unit<'b> {
        Unit {
            epoch: self.at.epochs,
            clock: self.at.clock,
            lane: lane.number,
            lanes: self.run.lanes,
            row_block,
            visit,
            visits,
            seed: self.run.seed,
            ..Unit::alone(block)
        }
    }
}
