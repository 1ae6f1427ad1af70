//! The push, pull and apply phases of a `scheduled` round, run on the blocks of this worker's lanes.

use super::Worker;
use super::lane::Lane;
use crate::Result;
use crate::Sums;
use crate::model::State;
use crate::schedule::{Change, Scheduled};
use crate::strategy::scheduled::{Scheduled as Rounds, add};
use crate::table::Params;
use dunlin_comm::collective::{Node, Op, TreeReducer};
use dunlin_comm::{Buffer, Locality};
use std::sync::Arc;

impl Worker<'_> {
    /// Runs the part of the current round that belongs to `lane`.
    pub(super) fn round(&mut self, lane: usize) -> Result<Sums> {
        let index = lane - self.clocks.hosted.start;
        let (Some(model), Some(rounds)) = (self.algorithm.scheduled(), self.strategy.rounds()) else {
            return Ok(Sums::default());
        };
        prepare(&*model, rounds, &mut self.lanes[index], &self.params)?;
        let (round, _) = rounds.current();
        // Columns read in this round: one per picked variable, and one per candidate (n candidates form n²/2
        // pairs).
        let columns = round.picks.len() as f64 + (2.0 * round.pairs.len() as f64).sqrt();
        if self.run.lanes == 1 {
            run_sequentially(&*model, rounds, &mut self.lanes[index], &mut self.params)?;
        } else {
            push(&*model, rounds, &mut self.lanes[index], &self.params)?;
        }
        let variables = model.variables().max(1) as f64;
        drop(model);
        let mut samples = 0;
        if self.comm.locality() == Locality::Simulator {
            self.lanes[index].each_block(|block, _| {
                samples += block.samples();
                Ok(())
            })?;
        }
        self.charge(samples as f64 * columns / variables)?;
        Ok(Sums::default())
    }

    /// Applies the model's update rule to the sums of a round. Returns false if no sums are pending.
    pub(super) fn pull(&mut self) -> bool {
        let (Some(model), Some(rounds)) = (self.algorithm.scheduled(), self.strategy.rounds()) else {
            return false;
        };
        let Some((round, sums)) = rounds.take_sums() else { return false };
        let own = round.picks.len() * model.partials();
        let numbers = sums.slice::<f64>(0, own + round.pairs.len()).unwrap_or_default();
        let (sums, products) = numbers.split_at(own.min(numbers.len()));
        let mut changes = Vec::with_capacity(round.picks.len());
        if !round.picks.is_empty() {
            model.pull(&round.picks, sums, &mut self.params, &mut changes);
        }
        rounds.end(products, &changes);
        true
    }

    /// Computes the model's statistics over all variables at a synchronization point, reduced along the lane
    /// tree.
    pub(super) fn survey(&mut self) -> Result<Option<Arc<Buffer>>> {
        let (Some(model), Some(rounds)) = (self.algorithm.scheduled(), self.strategy.rounds()) else {
            return Ok(None);
        };
        let numbers = model.survey_numbers();
        if numbers == 0 {
            return Ok(None);
        }
        let mut all = TreeReducer::new(self.run.lanes);
        for lane in &mut self.lanes {
            prepare(&*model, rounds, lane, &self.params)?;
            let mut sums = Buffer::zeroed(numbers * size_of::<f64>());
            let own = sums.slice_mut::<f64>(0, numbers).unwrap_or_default();
            lane.each_block(|block, local| {
                model.survey(block, &self.params, local, own);
                Ok(())
            })?;
            all.push(Node::leaf(lane.number), sums, add);
        }
        Ok(Some(self.comm.all_reduce_tree::<f64>(all.into_parts(), self.run.lanes, numbers, Op::Sum)?))
    }

    /// Applies all pending changes to every block at a synchronization point.
    pub(super) fn apply_pending_changes(&mut self) -> Result<()> {
        let (Some(model), Some(rounds)) = (self.algorithm.scheduled(), self.strategy.rounds()) else {
            return Ok(());
        };
        let (_, changes) = rounds.current();
        if !changes.is_empty() {
            for lane in &mut self.lanes {
                lane.each_block(|block, local| {
                    model.apply(changes, block, &self.params, local);
                    Ok(())
                })?;
            }
            rounds.clear_changes();
        }
        Ok(())
    }
}

/// Rebuilds the local state that checkpoints omit, on the first use of a lane.
fn prepare(
    model: &dyn Scheduled<State>,
    rounds: &mut Rounds,
    lane: &mut Lane,
    params: &Params,
) -> Result<()> {
    match rounds.is_first_of(lane.number) {
        true => lane.each_block(|block, local| model.prepare(block, params, local)),
        false => Ok(()),
    }
}

/// Applies pending changes to a lane's blocks, then accumulates their partial sums for the round.
fn push(model: &dyn Scheduled<State>, rounds: &mut Rounds, lane: &mut Lane, params: &Params) -> Result<()> {
    let [own, products] = rounds.numbers();
    let (round, changes) = rounds.current();
    let mut sums = Buffer::zeroed((own + products) * size_of::<f64>());
    let (own, products) = match sums.slice_mut::<f64>(0, own + products) {
        Some(numbers) => numbers.split_at_mut(own),
        None => (&mut [][..], &mut [][..]),
    };
    lane.each_block(|block, local| {
        if !changes.is_empty() {
            model.apply(changes, block, params, local);
        }
        if !own.is_empty() {
            model.push(&round.picks, block, params, local, own);
        }
        if !products.is_empty() {
            model.products(&round.pairs, block, params, local, products);
        }
        Ok(())
    })?;
    rounds.push(lane.number, sums);
    Ok(())
}

/// Runs a round sequentially for a single lane, so that each variable sees the updates of those before it.
fn run_sequentially(
    model: &dyn Scheduled<State>,
    rounds: &mut Rounds,
    lane: &mut Lane,
    params: &mut Params,
) -> Result<()> {
    let (round, _) = rounds.current();
    let mut sums = vec![0.0; model.partials()];
    let mut changes: Vec<Change> = Vec::with_capacity(round.picks.len());
    for variable in &round.picks {
        sums.fill(0.0);
        lane.each_block(|block, local| {
            model.push(&[*variable], block, params, local, &mut sums);
            Ok(())
        })?;
        let before = changes.len();
        model.pull(&[*variable], &sums, params, &mut changes);
        let new = &changes[before..];
        if new.iter().any(|change| change.old != change.new) {
            lane.each_block(|block, local| {
                model.apply(new, block, params, local);
                Ok(())
            })?;
        }
    }
    rounds.end(&[], &changes);
    rounds.clear_changes();
    Ok(())
}
