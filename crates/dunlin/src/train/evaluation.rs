//! Evaluation, either on complete tables or, for partitioned tables, by one lap of the row blocks.
//!
//! An evaluation lap uses the training strategy without changing anything, so no second mechanism for moving
//! rows is needed.

use super::block_pool::is_validation;
use super::lane::Lane;
use super::{Worker, is_partitioned};
use crate::Sums;
use crate::algorithm::metadata::validation_name;
use crate::algorithm::{Measured, Unit};
use crate::data::Block;
use crate::strategy::allreduce::reduce_sums;
use crate::strategy::{GatherTarget, Task};
use crate::{Error, Result};
use dunlin_comm::collective::Node;
use std::collections::BTreeMap;

/// The result of an evaluation: [`Measured`] with the metric names that a run reports.
pub(super) struct Evaluation {
    pub(super) metrics: BTreeMap<String, f64>,
    pub(super) converged: Option<bool>,
}

/// Sums over the training, test and validation data.
type SplitSums = [Sums; 3];

/// Returns the index in [`SplitSums`] for a held-out block.
fn split_index(block: &Block) -> usize {
    1 + usize::from(is_validation(block))
}

/// State that a lane's training and held-out blocks carry between the visits of an evaluation lap.
struct CarriedState([Vec<Vec<f32>>; 2]);

impl CarriedState {
    fn new(lane: &Lane) -> CarriedState {
        let none = |blocks: usize, cells: usize| vec![Vec::new(); blocks / cells.max(1)];
        CarriedState([none(lane.blocks.len(), lane.cells), none(lane.test.len(), lane.test_cells)])
    }
}

impl Worker<'_> {
    /// Evaluates the model. Every rank gets the same result.
    pub(super) fn evaluate(&mut self) -> Result<Evaluation> {
        let survey = self.survey()?;
        let sums = match is_partitioned(self.run, &*self.algorithm) {
            true => self.evaluate_by_lap()?,
            false => self.evaluate_complete_tables()?,
        };
        let mut reduce = |which: usize| -> Result<Sums> {
            let lanes = self.lanes.iter().zip(&sums);
            let numbered = lanes.map(|(lane, sums)| (Node::leaf(lane.number), sums[which].clone()));
            reduce_sums(self.comm, self.run.lanes, numbered.collect())
        };
        let mut train = reduce(0)?;
        let [test, validation] = self.source.pool.held_out();
        let test = test.then(|| reduce(1)).transpose()?;
        let validation = validation.then(|| reduce(2)).transpose()?;
        if let (Some(sums), Some(model)) = (survey, self.algorithm.scheduled()) {
            let numbers = sums.slice::<f64>(0, model.survey_numbers()).unwrap_or_default();
            model.judge(numbers, &self.params, &mut train);
        }
        Ok(self.compute_metrics(&train, [test.as_ref(), validation.as_ref()]))
    }

    /// Computes the metrics from the sums of the training data and of any test and validation data.
    pub(super) fn compute_metrics(&self, train: &Sums, [test, validation]: [Option<&Sums>; 2]) -> Evaluation {
        let Measured { metrics, converged } = self.algorithm.metrics(train, test, &self.params);
        let mut metrics: BTreeMap<String, f64> =
            metrics.into_iter().map(|(name, value)| (name.to_string(), value)).collect();
        if let Some(validation) = validation {
            let info = self.algorithm.model().details;
            let all_metrics = self.algorithm.metrics(train, Some(validation), &self.params).metrics;
            let held_out_metrics = all_metrics.into_iter().filter(|(name, _)| info.needs_test(name));
            metrics.extend(held_out_metrics.map(|(name, value)| (validation_name(name), value)));
        }
        Evaluation { metrics, converged }
    }

    /// Returns the sums of each hosted lane, computed on complete tables.
    fn evaluate_complete_tables(&self) -> Result<Vec<SplitSums>> {
        let measure = |lane: &Lane| {
            let mut sums = SplitSums::default();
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
            // Test blocks precede validation blocks. The n-th block of each kind is paired with the n-th
            // training block.
            let mut seen = [0; 3];
            for index in 0..lane.test.len() {
                let block = lane.test.get(index)?;
                let slot = split_index(&block);
                let has_beside = takes_beside && seen[slot] < lane.blocks.len();
                let beside = has_beside.then(|| lane.blocks.get(seen[slot])).transpose()?;
                seen[slot] += 1;
                let unit = Unit { beside: beside.as_deref(), ..Unit::alone(&block) };
                self.algorithm.measure(&unit, &self.params, None, &mut sums[slot]);
            }
            Ok(sums)
        };
        self.lanes.iter().map(measure).collect()
    }

    /// Returns the sums of each hosted lane, computed in one read-only lap of the row blocks.
    fn evaluate_by_lap(&mut self) -> Result<Vec<SplitSums>> {
        let mut seen: Vec<CarriedState> = self.lanes.iter().map(CarriedState::new).collect();
        let mut sums: Vec<SplitSums> = self.lanes.iter().map(|_| SplitSums::default()).collect();
        let from = self.clocks.slowest().map_or(0, |(_, clock)| clock);
        let until = from + self.plan.row_blocks.len() as u64;
        self.stop_protocol.run_through(until);
        loop {
            match self.strategy.next(self.comm, &mut self.params, &self.clocks, until)? {
                Task::Work { lane, row_block, clock, visit } => {
                    self.record_visit(visit);
                    let slot = lane - self.clocks.hosted.start;
                    let visit = (clock - from) as usize;
                    let (lane_seen, lane_sums) = (&mut seen[slot], &mut sums[slot]);
                    self.evaluate_row_block(&self.lanes[slot], row_block, visit, lane_seen, lane_sums)?;
                    self.strategy.wrote(self.comm, &mut self.params, lane, clock, Some(Sums::default()))?;
                    *self.clocks.clock_mut(lane) += 1;
                }
                // An evaluation lap cannot be stopped, so declare it started immediately.
                Task::LookAround => drop(self.strategy.furthest(&self.clocks)),
                Task::EndClock(_) | Task::LeaveOut(_) => {
                    return Err(Error::Usage("evaluation by lap requires a rotation strategy".into()));
                }
                Task::Reached => break,
            }
        }
        self.evaluation_clocks += self.plan.row_blocks.len() as u64;
        self.strategy.meet(self.comm, &mut self.params, until, GatherTarget::Everywhere)?;
        Ok(sums)
    }

    /// Evaluates all training and held-out blocks of `lane` against the rows of `row_block`.
    fn evaluate_row_block(
        &self,
        lane: &Lane,
        row_block: usize,
        visit: usize,
        CarriedState(seen): &mut CarriedState,
        sums: &mut SplitSums,
    ) -> Result<()> {
        let visits = self.plan.row_blocks.len();
        let [train_state, test_state] = seen;
        lane.blocks.plan((0..lane.locals.len()).map(|index| index * lane.cells + row_block % lane.cells));
        for (index, (local, seen)) in lane.locals.iter().zip(train_state).enumerate() {
            let block = lane.blocks.get(index * lane.cells + row_block % lane.cells)?;
            let mut unit = self.visit(lane, &block, row_block, [visit, visits]);
            // Every lane visits every row block once per lap, so this counts each row exactly once.
            unit.counts_rows = index == 0 && row_block * self.run.lanes / visits == lane.number;
            std::mem::swap(&mut sums[0].carried, seen);
            self.algorithm.measure(&unit, &self.params, local.as_ref(), &mut sums[0]);
            std::mem::swap(&mut sums[0].carried, seen);
        }
        for (index, seen) in test_state.iter_mut().enumerate() {
            let block = lane.test.get(index * lane.test_cells + row_block % lane.test_cells)?;
            let unit = self.visit(lane, &block, row_block, [visit, visits]);
            let sums = &mut sums[split_index(&block)];
            std::mem::swap(&mut sums.carried, seen);
            self.algorithm.measure(&unit, &self.params, None, sums);
            std::mem::swap(&mut sums.carried, seen);
        }
        Ok(())
    }

    /// Returns the unit of work for visit number `visit` out of `visits`.
    fn visit<'b>(
        &self,
        lane: &Lane,
        block: &'b Block,
        row_block: usize,
        [visit, visits]: [usize; 2],
    ) -> Unit<'b> {
        Unit {
            epoch: self.position.epochs,
            clock: self.position.clock,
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
