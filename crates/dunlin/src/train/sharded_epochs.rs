//! Training, evaluation and export of solvers with [sharded features](crate::sharding).
//!
//! All functions are collectives, and do nothing for other solvers.

use super::block_cache::Blocks;
use super::lane::Lane;
use super::state::TrainingState;
use crate::Result;
use crate::data::Block;
use crate::model::LocalState;
use crate::sharding::{Exchange, Shard, ShardGroup, Sharded};
use crate::table::Params;

/// A worker's sharding state.
#[derive(Default)]
pub(super) struct Sharding {
    /// The shard of each hosted lane. Empty until its first use. Lanes with sharded features never migrate.
    pub(super) shards: Vec<Shard>,
    /// Total time that epochs have waited for other workers.
    pub(super) blocked_seconds: f64,
}

/// The state of each block, by hosted lane.
type Locals<'a> = [Vec<&'a mut LocalState>];

fn visit_blocks(blocks: &Blocks, visit: &mut dyn FnMut(&Block)) -> Result<()> {
    blocks.prefetch(0..blocks.len());
    for index in 0..blocks.len() {
        visit(&*blocks.get(index)?);
    }
    Ok(())
}

/// Runs `work` with the solver and the hosted lanes, and returns the seconds that it waited for other workers.
fn with_group(
    state: &mut TrainingState,
    work: impl FnOnce(&dyn Sharded<LocalState>, &mut ShardGroup, &mut Locals, &mut Params) -> Result<()>,
) -> Result<f64> {
    let Some(solver) = state.algorithm.sharded() else { return Ok(0.0) };
    let (mut blocks, mut locals) = (Vec::new(), Vec::new());
    for Lane { blocks: training, held_out, locals: states, .. } in &mut state.lanes {
        blocks.push([&*training, &*held_out]);
        locals.push(states.iter_mut().flatten().collect());
    }
    let training = |lane: usize, visit: &mut dyn FnMut(&Block)| visit_blocks(blocks[lane][0], visit);
    let held_out = |lane: usize, visit: &mut dyn FnMut(&Block)| visit_blocks(blocks[lane][1], visit);
    let mut blocked_seconds = 0.0;
    let mut exchange = Exchange {
        comm: state.comm,
        placement: &state.clocks.hosting,
        blocked_seconds: &mut blocked_seconds,
    };
    if state.sharding.shards.is_empty() {
        let (features, is_in_memory) = (state.source.shape.columns, !state.run.has_memory_limit());
        state.sharding.shards = Shard::assign(&mut exchange, [&training, &held_out], features, is_in_memory)?;
    }
    let mut group = ShardGroup { exchange, shards: &state.sharding.shards, blocks: &training };
    work(&*solver, &mut group, &mut locals, &mut state.params)?;
    Ok(blocked_seconds)
}

/// Runs an epoch of all hosted lanes.
pub(super) fn run_epoch(state: &mut TrainingState) -> Result<()> {
    let samples_per_row = state.source.shape.samples as f64 / state.source.shape.rows.max(1) as f64;
    let rows: usize = state.lanes.iter().map(|lane| lane.rows.len()).sum();
    state.charge_compute(samples_per_row * rows as f64)?;
    state.sharding.blocked_seconds +=
        with_group(state, |solver, group, locals, _| solver.epoch(group, locals))?;
    Ok(())
}

/// Fetches the weights of the features in this worker's held-out rows, and stores them in its weight table.
pub(super) fn fetch_held_out_weights(state: &mut TrainingState) -> Result<()> {
    match state.source.pool.has_test() || state.source.pool.has_validation() {
        true => update_table(state, |group, owned, params| group.fetch_held_out(owned, params)),
        false => Ok(()),
    }
}

/// Gathers the weights of all features into the table on rank 0.
pub(super) fn gather_weights(state: &mut TrainingState) -> Result<()> {
    update_table(state, |group, owned, params| group.gather(owned, params))
}

/// Fills the rows of the weight table that follow the features, such as the bias. Then calls `transfer` with
/// the weights of the features that each hosted lane owns.
fn update_table(
    state: &mut TrainingState,
    transfer: fn(&mut ShardGroup, &[Vec<f32>], &mut Params) -> Result<()>,
) -> Result<()> {
    let features = state.source.shape.columns;
    with_group(state, |solver, group, locals, params| {
        let mut table = params.table_mut::<f32>(0);
        let mut trailing = vec![0.0; table.rows() - features];
        let mut owned: Vec<Vec<f32>> = (0..locals.len()).map(|lane| vec![0.0; group.owned(lane)]).collect();
        for (locals, owned) in locals.iter().zip(&mut owned) {
            locals.iter().take(1).for_each(|first| solver.weights(first, owned, &mut trailing));
        }
        (features..).zip(trailing).for_each(|(row, weight)| *table.at_mut(row, 0) = weight);
        transfer(group, &owned, params)
    })?;
    Ok(())
}
