//! Training, evaluation and export of solvers with [sharded features](crate::sharding).
//!
//! All functions are collectives, and do nothing for other solvers.

use super::block_cache::{BlockCache, Blocks};
use super::lane::Lane;
use super::state::TrainingState;
use crate::data::Block;
use crate::run::memory::SolverTraits;
use crate::sharding::{DynSharded, Exchange, LaneStates, Shard, ShardGroup, WeightRows};
use crate::table::Params;
use crate::{Error, Result};
use std::rc::Rc;

/// A worker's sharding state.
#[derive(Default)]
pub(super) struct Sharding {
    /// The shard of each hosted lane. Empty until [`initialize`]. Lanes with sharded features never migrate.
    pub(super) shards: Vec<Shard>,
    /// The training blocks of each hosted lane with local feature indices, if the data is on disk. Blocks in memory
    /// are renumbered in place.
    renumbered: Vec<Blocks>,
    /// Whether rank 0 has received all weights since the last pass.
    has_gathered_weights: bool,
    /// Total time that epochs have waited for other workers.
    pub(super) blocked_seconds: f64,
}

impl Sharding {
    /// Returns training block `index` of the hosted lane `hosted_index` without its features, or `None`
    /// unless the features are sharded.
    pub(super) fn labels(&self, hosted_index: usize, index: usize) -> Option<&Block> {
        self.shards.get(hosted_index).map(|shard| &shard.labels[index])
    }

    /// Gives the training blocks of `lanes` their original feature indices, so that another run can use them.
    pub(super) fn restore_blocks(self, lanes: &mut [Lane]) {
        for (shard, lane) in self.shards.iter().zip(lanes) {
            lane.blocks.in_memory().iter_mut().for_each(|block| shard.restore_block(block));
        }
    }
}

fn visit_blocks(blocks: &Blocks, visit: &mut dyn FnMut(&Block)) -> Result<()> {
    blocks.prefetch(0..blocks.len());
    for index in 0..blocks.len() {
        visit(&*blocks.get(index)?);
    }
    Ok(())
}

/// Assigns the features to lanes and renumbers the training blocks.
fn create_shards(state: &mut TrainingState) -> Result<()> {
    let lanes = &state.lanes;
    let training = |lane: usize, visit: &mut dyn FnMut(&Block)| visit_blocks(&lanes[lane].blocks, visit);
    let held_out = |lane: usize, visit: &mut dyn FnMut(&Block)| visit_blocks(&lanes[lane].held_out, visit);
    let mut exchange = Exchange {
        comm: state.comm,
        placement: &state.clocks.hosting,
        blocked_seconds: &mut state.sharding.blocked_seconds,
    };
    let mut shards = Shard::assign(&mut exchange, [&training, &held_out], state.source.shape.columns)?;
    check_memory(state, &shards)?;
    let (mut store, mut ranges) = (state.source.pool.new_store()?, Vec::new());
    for (shard, Lane { blocks, .. }) in shards.iter_mut().zip(&mut state.lanes) {
        let local_indices = shard.local_indices();
        blocks.in_memory().iter_mut().for_each(|block| shard.add_block(block, &local_indices));
        if let Some(store) = &mut store {
            blocks.prefetch(0..blocks.len());
            for index in 0..blocks.len() {
                let mut copy = Block::clone(&*blocks.get(index)?);
                shard.add_block(&mut copy, &local_indices);
                store.push(&copy)?;
            }
            ranges.push(store.len() - blocks.len()..store.len());
        }
    }
    if let Some(cache) = store.map(|store| Rc::new(BlockCache::new(store))) {
        state.sharding.renumbered =
            ranges.into_iter().map(|range| Blocks::Disk(Rc::clone(&cache), range)).collect();
    }
    state.sharding.shards = shards;
    Ok(())
}

/// Checks `--memory` again, now that the number of features that this worker's `shards` use is known.
fn check_memory(state: &TrainingState, shards: &[Shard]) -> Result<()> {
    let (Some(solver), Some(block)) = (state.algorithm.sharded(), state.source.largest_block()) else {
        return Ok(());
    };
    let bytes =
        |shard: &Shard| solver.feature_bytes(shard.used(), shard.owned) + size_of::<u32>() * shard.used();
    let per_lane = shards.iter().map(bytes).sum::<usize>() as f64 / shards.len().max(1) as f64;
    // The original blocks and the renumbered ones have separate caches. The estimate assumes one full cache, in which a
    // single block fits twice.
    let has_single_block = state.lanes.iter().map(|lane| lane.blocks.len()).sum::<usize>() == 1;
    let block = if has_single_block { block } else { 2 * block };
    let mut inputs =
        state.algorithm.memory_inputs(state.run, block, (&state.source.shape, &state.source.names));
    inputs.local_bytes += (per_lane * state.run.lanes as f64 - solver.min_feature_bytes() as f64).max(0.0);
    inputs.check_solver(state.run, SolverTraits { is_sharded: true, supports_more_blocks: true }).map(drop)
}

/// Runs `work` with the solver and the hosted lanes, and returns the seconds that it waited for other workers.
fn with_group(
    state: &mut TrainingState,
    work: impl FnOnce(&dyn DynSharded, &mut ShardGroup, LaneStates, &mut Params) -> Result<()>,
) -> Result<f64> {
    let mut blocked_seconds = 0.0;
    let Some(solver) = state.algorithm.sharded() else { return Ok(0.0) };
    let (mut blocks, mut locals) = (Vec::new(), Vec::new());
    for (hosted_index, Lane { blocks: original, locals: states, .. }) in state.lanes.iter_mut().enumerate() {
        blocks.push(state.sharding.renumbered.get(hosted_index).unwrap_or(original));
        let states: Option<_> = states.iter_mut().flatten().map(|local| local.sharded.as_mut()).collect();
        locals.push(states.ok_or_else(|| {
            Error::Usage("the checkpoint was written by another solver; resume with its --strategy".into())
        })?);
    }
    let training = |lane: usize, visit: &mut dyn FnMut(&Block)| visit_blocks(blocks[lane], visit);
    let exchange = Exchange {
        comm: state.comm,
        placement: &state.clocks.hosting,
        blocked_seconds: &mut blocked_seconds,
    };
    let mut group = ShardGroup::new(exchange, &state.sharding.shards, &training, state.run.seed);
    work(solver, &mut group, locals, &mut state.params)?;
    Ok(blocked_seconds)
}

/// Creates the shards and initializes the solver. It must precede the other functions.
pub(super) fn initialize(state: &mut TrainingState) -> Result<()> {
    if state.algorithm.sharded().is_some() {
        create_shards(state)?;
    }
    with_group(state, |solver, group, locals, params| solver.initialize(group, locals, params)).map(drop)
}

/// Makes a pass over all hosted lanes.
pub(super) fn run_pass(state: &mut TrainingState) -> Result<()> {
    let samples_per_row = state.source.shape.samples as f64 / state.source.shape.rows.max(1) as f64;
    let rows: usize = state.lanes.iter().map(|lane| lane.rows.len()).sum();
    state.charge_compute(samples_per_row * rows as f64)?;
    state.sharding.has_gathered_weights = false;
    state.sharding.blocked_seconds +=
        with_group(state, |solver, group, locals, params| solver.pass(group, locals, params))?;
    Ok(())
}

/// Fills this worker's tables with what an evaluation reads, which includes the weights for its held-out rows.
pub(super) fn prepare_evaluation(state: &mut TrainingState) -> Result<()> {
    let solver = state.algorithm.sharded().filter(|_| state.source.pool.has_held_out());
    update_tables(state, solver.map_or(WeightRows::None, DynSharded::held_out_rows))?;
    with_group(state, |solver, group, locals, params| solver.prepare_measure(group, locals, params)).map(drop)
}

/// Gathers the weights of all features into the table on rank 0, unless it has them.
pub(super) fn gather_weights(state: &mut TrainingState) -> Result<()> {
    if state.sharding.has_gathered_weights { Ok(()) } else { update_tables(state, WeightRows::AllOnRank0) }
}

fn update_tables(state: &mut TrainingState, rows: WeightRows) -> Result<()> {
    with_group(state, |solver, group, locals, params| solver.update_tables(group, locals, rows, params))?;
    state.sharding.has_gathered_weights |= matches!(rows, WeightRows::AllOnRank0 | WeightRows::All);
    Ok(())
}
