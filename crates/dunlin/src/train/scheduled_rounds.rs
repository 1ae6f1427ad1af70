//! The phases of a `scheduled` round, run on the blocks of this worker's lanes.
//!
//! *Push* computes each lane's partial sums for the scheduled variables. *Pull* computes the new values of
//! those variables from the sums of all lanes. *Apply* updates each block's local state with the changes.

use super::lane::Lane;
use super::state::TrainingState;
use crate::Result;
use crate::Sums;
use crate::model::LocalState;
use crate::schedule::{Change, Scheduled};
use crate::strategy::scheduled::Scheduled as Rounds;
use crate::table::Params;
use dunlin_comm::collective::{Node, Op, TreeReducer};
use dunlin_comm::{Buffer, Locality};
use dunlin_params::arithmetic::{add_f64, all_reduce_f64};
use std::sync::Arc;

/// Runs the part of the current round that belongs to `lane`.
pub(super) fn run_round(state: &mut TrainingState, lane: usize) -> Result<Sums> {
    let index = lane - state.clocks.hosted.start;
    let (Some(model), Some(rounds)) = (state.algorithm.scheduled(), state.strategy.rounds()) else {
        return Ok(Sums::default());
    };
    prepare(&*model, rounds, &mut state.lanes[index], &state.params)?;
    let (round, _) = rounds.current();
    // Estimate the columns read in this round, for the simulator's compute time: one per picked variable, and
    // one per candidate in the correlation check. Since n candidates form about n²/2 pairs, n is the square
    // root of twice the number of pairs.
    let columns = round.picks.len() as f64 + (2.0 * round.pairs.len() as f64).sqrt();
    if state.run.lanes == 1 {
        run_sequentially(&*model, rounds, &mut state.lanes[index], &mut state.params)?;
    } else {
        push(&*model, rounds, &mut state.lanes[index], &state.params)?;
    }
    let variables = model.variables().max(1) as f64;
    drop(model);
    let mut samples = 0;
    if state.comm.locality() == Locality::Simulator {
        state.lanes[index].for_each_block(|block, _| {
            samples += block.samples();
            Ok(())
        })?;
    }
    state.charge_compute(samples as f64 * columns / variables)?;
    Ok(Sums::default())
}

/// Applies the model's update rule to the sums of a round. Returns false if no sums are pending.
pub(super) fn pull(state: &mut TrainingState) -> bool {
    let (Some(model), Some(rounds)) = (state.algorithm.scheduled(), state.strategy.rounds()) else {
        return false;
    };
    let Some((round, sums)) = rounds.take_sums() else { return false };
    let partials_len = round.picks.len() * model.partials();
    let values = sums.slice::<f64>(0, partials_len + round.pairs.len()).unwrap_or_default();
    let (sums, products) = values.split_at(partials_len.min(values.len()));
    let mut changes = Vec::with_capacity(round.picks.len());
    if !round.picks.is_empty() {
        model.pull(&round.picks, sums, &mut state.params, &mut changes);
    }
    rounds.end(products, &changes);
    true
}

/// Computes the model's statistics over all variables at a synchronization point, and sums them over all
/// lanes in an order that does not depend on the placement.
pub(super) fn reduce_statistics(state: &mut TrainingState) -> Result<Option<Arc<Buffer>>> {
    let (Some(model), Some(rounds)) = (state.algorithm.scheduled(), state.strategy.rounds()) else {
        return Ok(None);
    };
    let len = model.survey_numbers();
    if len == 0 {
        return Ok(None);
    }
    let mut reducer = TreeReducer::new(state.run.lanes);
    for lane in &mut state.lanes {
        prepare(&*model, rounds, lane, &state.params)?;
        let mut sums = Buffer::zeroed(len * size_of::<f64>());
        let statistics = sums.slice_mut::<f64>(0, len).unwrap_or_default();
        lane.for_each_block(|block, local| {
            model.survey(block, &state.params, local, statistics);
            Ok(())
        })?;
        reducer.push(Node::leaf(lane.number), sums, add_f64);
    }
    Ok(Some(all_reduce_f64(state.comm, reducer.into_parts(), state.run.lanes, len, Op::Sum)?))
}

/// Applies all pending changes to every block at a synchronization point.
pub(super) fn apply_pending_changes(state: &mut TrainingState) -> Result<()> {
    let (Some(model), Some(rounds)) = (state.algorithm.scheduled(), state.strategy.rounds()) else {
        return Ok(());
    };
    let (_, changes) = rounds.current();
    if !changes.is_empty() {
        for lane in &mut state.lanes {
            lane.for_each_block(|block, local| {
                model.apply(changes, block, &state.params, local);
                Ok(())
            })?;
        }
        rounds.clear_changes();
    }
    Ok(())
}

/// Rebuilds the local state that checkpoints omit, on the first use of a lane.
fn prepare(
    model: &dyn Scheduled<LocalState>,
    rounds: &mut Rounds,
    lane: &mut Lane,
    params: &Params,
) -> Result<()> {
    match rounds.take_first_use(lane.number) {
        true => lane.for_each_block(|block, local| model.prepare(block, params, local)),
        false => Ok(()),
    }
}

/// Applies pending changes to a lane's blocks, then accumulates their partial sums for the round.
fn push(
    model: &dyn Scheduled<LocalState>,
    rounds: &mut Rounds,
    lane: &mut Lane,
    params: &Params,
) -> Result<()> {
    let [partials_len, products_len] = rounds.sum_lengths();
    let (round, changes) = rounds.current();
    let mut sums = Buffer::zeroed((partials_len + products_len) * size_of::<f64>());
    let (partials, products) = match sums.slice_mut::<f64>(0, partials_len + products_len) {
        Some(values) => values.split_at_mut(partials_len),
        None => (&mut [][..], &mut [][..]),
    };
    lane.for_each_block(|block, local| {
        if !changes.is_empty() {
            model.apply(changes, block, params, local);
        }
        if !partials.is_empty() {
            model.push(&round.picks, block, params, local, partials);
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
    model: &dyn Scheduled<LocalState>,
    rounds: &mut Rounds,
    lane: &mut Lane,
    params: &mut Params,
) -> Result<()> {
    let (round, _) = rounds.current();
    let mut sums = vec![0.0; model.partials()];
    let mut changes: Vec<Change> = Vec::with_capacity(round.picks.len());
    for variable in &round.picks {
        sums.fill(0.0);
        lane.for_each_block(|block, local| {
            model.push(&[*variable], block, params, local, &mut sums);
            Ok(())
        })?;
        let before = changes.len();
        model.pull(&[*variable], &sums, params, &mut changes);
        let new = &changes[before..];
        if new.iter().any(|change| change.old != change.new) {
            lane.for_each_block(|block, local| {
                model.apply(new, block, params, local);
                Ok(())
            })?;
        }
    }
    rounds.end(&[], &changes);
    rounds.clear_changes();
    Ok(())
}
