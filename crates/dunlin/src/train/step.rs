//! One clock of one lane: runs the model on the lane's blocks and prefetches the next ones.

use super::lane::Lane;
use super::state::TrainingState;
use super::{scheduled_rounds, sharded_epochs};
use crate::algorithm::Unit;
use crate::algorithm::visits::{Visit, visits_in_clock};
use crate::placement::block_order;
use crate::run::Slow;
use crate::run::event::WorkerTimes;
use crate::run::memory::PREFETCH_BLOCKS;
use crate::strategy::rotation::visiting_row_block;
use crate::{Result, Sums};
use std::collections::VecDeque;
use std::time::Duration;

/// Runs one clock of `lane` and adds its duration to `times`. `strategy_clock` is the clock as the strategy
/// counts it, which includes the clocks spent rotating tables for evaluation.
pub(super) fn run_clock(
    state: &mut TrainingState,
    times: &mut WorkerTimes,
    lane: usize,
    row_block: usize,
    strategy_clock: u64,
) -> Result<()> {
    let clock = strategy_clock - state.evaluation_clocks;
    let start = state.comm.now();
    let rows = match state.plan.row_blocks.len() {
        0 => String::new(),
        _ => format!(" with row block {row_block}"),
    };
    state.comm.set_status(&format!("lane {lane}{rows} at clock {clock}"));
    let blocked_before = state.sharding.blocked_seconds;
    let sums = match clock.checked_sub(state.init_clocks) {
        None => initialize_lane(state, lane, row_block, clock as usize)?,
        Some(_) if state.plan.schedule.is_some() => scheduled_rounds::run_round(state, lane)?,
        Some(clock) => train_lane(state, lane, row_block, clock as usize, strategy_clock)?,
    };
    let blocked = state.sharding.blocked_seconds - blocked_before;
    let compute_seconds = (state.comm.now().since(start).as_secs_f64() - blocked).max(0.0);
    inject_delay(state, clock, compute_seconds);
    let end = state.comm.now();
    let seconds = (end.since(start).as_secs_f64() - blocked).max(0.0);
    times.compute_seconds += seconds;
    if clock >= state.init_clocks {
        state.lanes[lane - state.clocks.hosted.start].load.seconds += seconds;
    }
    state.strategy.wrote(state.comm, &mut state.params, lane, strategy_clock, Some(sums))?;
    *state.clocks.clock_mut(lane) += 1;
    times.exchange_seconds += state.comm.now().since(end).as_secs_f64();
    Ok(())
}

/// Runs all initialization clocks of the hosted lanes without the strategy, for a model whose `begin` uses no
/// tables. Each lane visits its cells in the order of the ring. Returns the elapsed seconds.
pub(super) fn initialize_in_place(state: &mut TrainingState) -> Result<f64> {
    let (start, row_blocks) = (state.comm.now(), state.plan.row_blocks.len().max(1));
    for clock in 0..state.init_clocks as usize {
        for lane in state.clocks.hosted.clone() {
            state.comm.set_status(&format!("initializing lane {lane}"));
            let row_block = visiting_row_block(row_blocks, state.run.lanes, lane, clock as u64);
            initialize_lane(state, lane, row_block, clock)?;
        }
    }
    Ok(state.comm.now().since(start).as_secs_f64())
}

/// Runs an initialization clock, which calls `Algorithm::begin` on every block of `lane`.
pub(super) fn initialize_lane(
    state: &mut TrainingState,
    lane: usize,
    row_block: usize,
    clock: usize,
) -> Result<Sums> {
    let hosted_index = lane - state.clocks.hosted.start;
    let visits = state.plan.row_blocks.len().max(1);
    let (round, visit) = (clock / visits, clock % visits);
    let indices = 0..state.lanes[hosted_index].locals.len();
    prefetch(state, hosted_index, row_block, clock, indices.clone());
    for index in indices {
        let (lanes, seed) = (state.run.lanes, state.run.seed);
        let Lane { blocks, locals, cells, .. } = &mut state.lanes[hosted_index];
        let block = blocks.get(index * *cells + row_block % *cells)?;
        let base = Unit { epoch: round, clock: round, lane, lanes, seed, ..Unit::single_lane(&block) };
        let unit = Unit { row_block, visit, visits, ..base };
        let local = locals[index].take();
        locals[index] = Some(state.algorithm.begin(&unit, &mut state.params, local)?);
        // Models that step through parts of blocks do no work during initialization.
        let samples = if state.algorithm.plan().in_parts { 0 } else { block.samples() };
        drop(block);
        state.charge_compute(samples as f64)?;
    }
    Ok(Sums::default())
}

/// Runs a training clock, which calls `Algorithm::step` on the blocks of `lane` that are due.
fn train_lane(
    state: &mut TrainingState,
    lane: usize,
    row_block: usize,
    clock: usize,
    strategy_clock: u64,
) -> Result<Sums> {
    let hosted_index = lane - state.clocks.hosted.start;
    let (epoch, part) = (clock / state.plan.clocks_per_epoch, clock % state.plan.clocks_per_epoch);
    let mut sums = Sums::default();
    if state.algorithm.sharded().is_some() {
        if hosted_index == 0 && (part == 0 || state.algorithm.needs_full_pass(&state.params)) {
            sharded_epochs::run_pass(state)?;
        }
        return Ok(sums);
    }
    let due = work_in_clock(state, &state.lanes[hosted_index], clock);
    prefetch(state, hosted_index, row_block, clock, due.iter().map(|(index, _)| *index));
    let last_position = due.len().wrapping_sub(1);
    // The only lane's block is the current one, for which the memory estimate has room.
    let max_retained = state.spare_blocks.max(usize::from(state.lanes.len() == 1));
    for (position, (index, [visit, visits])) in due.into_iter().enumerate() {
        let (lanes, seed) = (state.run.lanes, state.run.seed);
        let Lane { blocks, locals, cells, .. } = &mut state.lanes[hosted_index];
        let block = blocks.get(index * *cells + row_block % *cells)?;
        let base = Unit { epoch, clock, lane, lanes, seed, ..Unit::single_lane(&block) };
        let unit = Unit { row_block, visit, visits, ..base };
        let Some(local) = &mut locals[index] else { continue };
        let mut work = |unit: &Unit| state.algorithm.step(unit, &mut state.params, local, &mut sums);
        match state.strategy.ahead(state.comm).filter(|_| position == last_position) {
            Some(overlap) => overlap.run(|sender| work(&Unit { leaving: Some(sender), ..unit }))?,
            None => work(&unit)?,
        }
        let parts =
            if state.plan.row_blocks.is_empty() && state.algorithm.plan().in_parts { visits } else { 1 };
        let samples = block.samples() as f64 / parts as f64;
        block.retain(if visit + 1 < parts { max_retained } else { 0 });
        state.lanes[hosted_index].load.samples += samples;
        state.charge_compute(samples)?;
        if position < last_position {
            state.strategy.wrote(state.comm, &mut state.params, lane, strategy_clock, None)?;
        }
    }
    Ok(sums)
}

/// Returns the work of `lane` in a training clock.
fn work_in_clock(state: &TrainingState, lane: &Lane, clock: usize) -> Vec<Visit> {
    let (algorithm, parts) = (&state.algorithm, state.plan.clocks_per_epoch);
    let (order, part) =
        (block_order(state.run.seed, lane.number, clock / parts, lane.locals.len()), clock % parts);
    match state.plan.row_blocks.len() {
        0 => visits_in_clock(
            &order,
            [part, parts],
            algorithm.plan().in_parts,
            algorithm.needs_full_pass(&state.params),
        ),
        visits => {
            order.into_iter().map(|index| (index, [if visits > 1 { part } else { 0 }, visits])).collect()
        }
    }
}

/// Pauses as `--slow` requires, after a clock that computed for `compute_seconds`.
fn inject_delay(state: &mut TrainingState, clock: u64, compute_seconds: f64) {
    let (rank, workers, seed) = (state.comm.rank(), state.run.workers, state.run.seed);
    let delay = |slow: &Slow| slow.extra_seconds(rank, workers, clock, compute_seconds, seed);
    let delay_seconds: f64 = state.run.slow.iter().map(delay).sum();
    if delay_seconds > 0.0 {
        state.comm.pause(Duration::from_secs_f64(delay_seconds));
    }
}

/// Prefetches the blocks of this step, followed by those of the next step in round-robin lane order.
fn prefetch(
    state: &TrainingState,
    hosted_index: usize,
    row_block: usize,
    clock: usize,
    due: impl Iterator<Item = usize>,
) {
    let Some((cache, start)) = state.lanes[hosted_index].blocks.cache_offset() else { return };
    let cells = state.lanes[hosted_index].cells;
    let mut keys: VecDeque<usize> = due.map(|index| start + index * cells + row_block % cells).collect();
    let next = (hosted_index + 1) % state.lanes.len();
    let clock = clock + usize::from(next == 0);
    let Lane { number, blocks, .. } = &state.lanes[next];
    let row_blocks = state.plan.row_blocks.len();
    let row_block = match row_blocks {
        0 => 0,
        _ => {
            let per_lane = row_blocks / state.run.lanes;
            let offset = per_lane * (number + state.run.lanes - state.lanes[hosted_index].number);
            (row_block + offset + usize::from(next == 0)) % row_blocks
        }
    };
    if let Some((_, start)) = blocks.cache_offset() {
        let key = |(index, _): &Visit| start + index * cells + row_block % cells;
        keys.extend(work_in_clock(state, &state.lanes[next], clock).iter().take(PREFETCH_BLOCKS).map(key));
    }
    cache.prefetch(keys);
}
