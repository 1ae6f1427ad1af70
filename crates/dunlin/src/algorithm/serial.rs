//! A single-threaded reference implementation of lanes, clocks and merges.
//!
//! With one lane this is the serial algorithm. With more, every lane computes a clock on its own copy of the
//! tables, and the updates are summed along a fixed binary tree over the lanes, as in the engine. Tests check
//! that the engine produces bitwise identical results.

use super::visits::visits_in_clock;
use crate::Sums;
use crate::algorithm::{Algorithm, Measured, Plan, StrategyKind, Survey, TrainingContext, Unit};
use crate::data::{Block, Data};
use crate::placement::{block_order, share};
use crate::table::{Axis, Element, Merge, Params, Replica, Storage};
use crate::{Error, Result};
use dunlin_comm::collective::{Node, TreeReducer};

/// A model that is trained on the current thread.
#[derive(Debug)]
pub struct Serial<A: Algorithm> {
    /// The model.
    pub algorithm: A,
    /// Its tables.
    pub params: Params,
    /// Local state, by block.
    pub locals: Vec<A::Local>,
    data: Data,
    lanes: usize,
    clocks_per_epoch: usize,
    in_parts: bool,
    seed: u64,
    epoch: usize,
}

impl<A: Algorithm> Serial<A> {
    /// Constructs the model and runs `begin` on all blocks.
    ///
    /// # Errors
    /// Returns any error from the model.
    pub fn new(
        config: &A::Config,
        mut data: Data,
        lanes: usize,
        clocks_per_epoch: usize,
        seed: u64,
    ) -> Result<Serial<A>> {
        // The lanes add up their updates, and do not take turns with the rows of a table.
        let supports_bsp = A::ABOUT.strategies.contains(&StrategyKind::Bsp);
        let strategy = match A::ABOUT.strategies[0] {
            StrategyKind::Rotation if lanes > 1 && supports_bsp => StrategyKind::Bsp,
            preferred => preferred,
        };
        // Always partition by rows, as for on-disk data.
        let single_lane_context = TrainingContext::single_lane(strategy, &data.shape);
        let (algorithm, Plan { tables, rounds, in_parts, .. }) =
            A::new(config, &TrainingContext { lanes, at_hand: false, ..single_lane_context })?;
        let mut replicas: Vec<Replica> = tables.into_iter().map(|spec| Replica::new(spec, false)).collect();
        for (table, replica) in replicas.iter_mut().enumerate() {
            replica.initialize(table, seed, 0..replica.spec.rows);
        }
        algorithm.survey_lanes(&mut Survey::new(lanes, seed, &mut |lane, visit| {
            let lane_blocks = &data.blocks[share(data.blocks.len(), lanes, lane)];
            let _ = lane_blocks.iter().try_for_each(visit);
            Ok(())
        }))?;
        data.blocks.iter_mut().for_each(|block| algorithm.arrange(block, seed));
        let params = Params { replicas, lanes };
        let (locals, epoch) = (Vec::new(), 0);
        let mut serial =
            Serial { algorithm, params, locals, data, lanes, clocks_per_epoch, in_parts, seed, epoch };
        let mut locals: Vec<Option<A::Local>> = serial.data.blocks.iter().map(|_| None).collect();
        for round in 0..rounds {
            serial.run_clock(round, round, 1, 0, |algorithm, unit, params, _| {
                let local = locals[unit.block.id as usize].take();
                locals[unit.block.id as usize] = Some(algorithm.begin(unit, params, local)?);
                Ok(())
            })?;
        }
        serial.locals = locals.into_iter().flatten().collect();
        Ok(serial)
    }

    /// Trains for one epoch.
    ///
    /// # Errors
    /// Returns any error from the model.
    pub fn epoch(&mut self) -> Result<()> {
        let mut locals = std::mem::take(&mut self.locals);
        for part in 0..self.clocks_per_epoch {
            let clock = self.epoch * self.clocks_per_epoch + part;
            self.run_clock(
                self.epoch,
                clock,
                self.clocks_per_epoch,
                part,
                |algorithm, unit, params, sums| {
                    algorithm.step(unit, params, &mut locals[unit.block.id as usize], sums)
                },
            )?;
        }
        self.locals = locals;
        self.epoch += 1;
        Ok(())
    }

    /// Returns the metrics on the training data and, if given, the test data.
    pub fn metrics(&self, test: Option<&Data>) -> Vec<(&'static str, f64)> {
        self.measure(test).metrics
    }

    /// Returns the metrics and whether the model has converged.
    pub fn measure(&self, test: Option<&Data>) -> Measured {
        let (mut train, mut held_out) = (Sums::default(), Sums::default());
        for (index, (block, local)) in self.data.blocks.iter().zip(&self.locals).enumerate() {
            let unit = Unit { counts_rows: index == 0, ..Unit::single_lane(block) };
            self.algorithm.measure(&unit, &self.params, Some(local), &mut train);
        }
        for block in test.iter().flat_map(|test| &test.blocks) {
            let training_block = self.data.blocks.get(block.id as usize).filter(|_| A::ABOUT.measures_beside);
            self.algorithm.measure(
                &Unit { beside: training_block, ..Unit::single_lane(block) },
                &self.params,
                None,
                &mut held_out,
            );
        }
        self.algorithm.metrics(&train, test.map(|_| &held_out), &self.params)
    }

    /// Returns the training blocks, as arranged by the model.
    pub fn blocks(&self) -> &[Block] {
        &self.data.blocks
    }

    /// Runs one clock. Each lane's blocks are divided into `parts` parts. Starting from the same tables,
    /// every lane calls `work` on the blocks of the part with index `part`.
    fn run_clock(
        &mut self,
        epoch: usize,
        clock: usize,
        parts: usize,
        part: usize,
        mut work: impl FnMut(&A, &Unit, &mut Params, &mut Sums) -> Result<()>,
    ) -> Result<()> {
        let (lanes, blocks) = (self.lanes, self.data.blocks.len());
        if lanes > blocks.max(1) {
            return Err(Error::Usage(format!("{lanes} lanes for {blocks} blocks of data")));
        }
        let mut reducer = TreeReducer::new(lanes);
        let initial_tables = (lanes > 1).then(|| self.params.replicas.clone());
        let is_full_pass = self.algorithm.needs_full_pass(&self.params);
        let mut all_sums = TreeReducer::new(lanes);
        for lane in 0..lanes {
            let mut sums = Sums::default();
            let lane_blocks = share(blocks, lanes, lane);
            let order = block_order(self.seed, lane, epoch, lane_blocks.len());
            for (index, [visit, visits]) in
                visits_in_clock(&order, [part, parts], self.in_parts, is_full_pass)
            {
                let block = &self.data.blocks[lane_blocks.start + index];
                let base = Unit { epoch, clock, lane, lanes, seed: self.seed, ..Unit::single_lane(block) };
                let unit = Unit { visit, visits, ..base };
                work(&self.algorithm, &unit, &mut self.params, &mut sums)?;
            }
            all_sums.push(Node::leaf(lane), sums, |left, right| left.merge(&right));
            if let Some(initial_tables) = &initial_tables {
                let updates = take_updates(&mut self.params.replicas, initial_tables, lanes);
                reducer.push(Node::leaf(lane), updates, |left, right| {
                    left.iter_mut().zip(&right).for_each(|(left, right)| apply_elementwise(left, right, Add));
                });
            }
        }
        for (_, updates) in reducer.into_parts() {
            for (replica, update) in self.params.replicas.iter_mut().zip(&updates) {
                apply_elementwise(&mut replica.values, update, Add);
            }
        }
        let sums = all_sums.into_parts().pop().map(|(_, sums)| sums).unwrap_or_default();
        self.algorithm.end_clock(&sums, &mut self.params)
    }
}

/// Returns a lane's update to each table, which is the current values minus those in `initial_tables`, and
/// resets the values to `initial_tables`. Updates to averaged tables are divided by the lane count. Tables
/// with one row per training example are left unchanged, because each row belongs to one lane.
fn take_updates(replicas: &mut [Replica], initial_tables: &[Replica], lanes: usize) -> Vec<Storage> {
    let mut updates = Vec::new();
    for (replica, initial_tables) in replicas.iter_mut().zip(initial_tables) {
        if replica.spec.axis == Axis::Example {
            updates.push(Storage::zeroed(replica.spec.element, replica.spec.rows * replica.spec.stride()));
            continue;
        }
        let mut update = std::mem::replace(&mut replica.values, initial_tables.values.clone());
        apply_elementwise(&mut update, &initial_tables.values, Subtract);
        if replica.spec.merge == Merge::Mean {
            let divisor = update.clone();
            apply_elementwise(&mut update, &divisor, Divide(lanes));
        }
        updates.push(update);
    }
    updates
}

trait BinaryOp {
    fn apply<T: Element>(&self, left: T, right: T) -> T;
}
struct Add;
struct Subtract;
struct Divide(usize);
impl BinaryOp for Add {
    fn apply<T: Element>(&self, left: T, right: T) -> T {
        left.plus(right)
    }
}
impl BinaryOp for Subtract {
    fn apply<T: Element>(&self, left: T, right: T) -> T {
        left.minus(right)
    }
}
impl BinaryOp for Divide {
    fn apply<T: Element>(&self, left: T, _: T) -> T {
        left.divided(self.0)
    }
}

fn apply_elementwise(left: &mut Storage, right: &Storage, op: impl BinaryOp) {
    fn zip<T: Element>(left: &mut [T], right: &[T], op: impl BinaryOp) {
        left.iter_mut().zip(right).for_each(|(left, right)| *left = op.apply(*left, *right));
    }
    match (left, right) {
        (Storage::F32(left), Storage::F32(right)) => zip(left.as_mut_slice(), right.as_slice(), op),
        (Storage::F64(left), Storage::F64(right)) => zip(left.as_mut_slice(), right.as_slice(), op),
        (Storage::I32(left), Storage::I32(right)) => zip(left.as_mut_slice(), right.as_slice(), op),
        _ => unreachable!("all copies of a table have the same element type"),
    }
}
