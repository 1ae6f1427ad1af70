//! Resuming from a checkpoint: the compatibility checks, and restoring the tables and lanes.

use super::state::TrainingState;
use super::tables::{has_replicas, is_partitioned};
use crate::algorithm::StrategyKind;
use crate::checkpoint::{self, Manifest, Position, VerifiedCheckpoint};
use crate::placement::Placement;
use crate::run::Run;
use crate::strategy::scheduled;
use crate::table::{Axis, Params, Replica, TableSpec};
use crate::{Error, Result};
use std::ops::Deref;

/// Returns a filter for the checkpoint files that `rank` reads: the shared files and those of its own
/// lanes. If the checkpoint used another strategy, rows may be in any lane's file, so the rank reads them
/// all.
pub(super) fn needed_files(run: &Run, rank: usize) -> impl Fn(&Manifest, &str) -> bool {
    let hosted = Placement::even(run.lanes, run.workers).lanes_of(rank);
    move |manifest, name| {
        let is_hosted = hosted.clone().any(|lane| name == checkpoint::lane_file(lane));
        let is_partitioned_differently = manifest.run.strategy != run.strategy && !hosted.is_empty();
        let is_shared =
            [checkpoint::TABLES, checkpoint::TEST_CHECKSUM, checkpoint::FIRST_OBJECTIVE].contains(&name);
        is_shared || is_hosted || (is_partitioned_differently && name != checkpoint::BEST)
    }
}

/// Checks that the run can resume from `checkpoint`.
///
/// # Errors
/// Returns [`Error::Usage`] naming the option or data that differs.
pub(super) fn check_compatible(state: &TrainingState, checkpoint: &VerifiedCheckpoint) -> Result<()> {
    let manifest = &checkpoint.manifest;
    let settings = state.algorithm.model().migrate_settings(&manifest.run.settings, manifest.is_old());
    let previous = &Run { settings, ..manifest.run.clone() };
    let dir = checkpoint.location().display();
    let is_scheduled = |run: &Run| run.strategy.kind() == StrategyKind::Scheduled;
    if previous.strategy != state.run.strategy && (is_scheduled(previous) || is_scheduled(state.run)) {
        return Err(Error::Usage(format!(
            "cannot resume with --strategy {}; {dir} was written with --strategy {}, and \
             scheduler state cannot be converted; resume with that strategy",
            state.run.strategy, previous.strategy
        )));
    }
    // A library caller may pass a serialized `Config`, which lacks the settings that were added after its
    // release.
    let settings = state.algorithm.model().migrate_settings(&state.run.settings, false);
    let current = Run { settings, ..state.run.clone() };
    if let Some((option, current, previous)) = current.first_difference(previous) {
        return Err(Error::Usage(format!(
            "cannot resume: {dir} was written with {option} {previous}, but this run has {current}; resume with \
             the same value"
        )));
    }
    check_position(state, checkpoint)?;
    if checkpoint.manifest.data != state.source.fingerprint {
        // An option can change without a flag: the default block count depends on the lanes and the strategy.
        let options = state.run.read_differences(previous);
        return Err(Error::Usage(format!(
            "cannot resume: the training data from {} differs from that of {dir} ({}); resume with the \
             same data and read options{}",
            state.run.train,
            previous.train,
            options
                .map_or(String::new(), |(current, earlier)| format!(" (they were {earlier}; now {current})"))
        )));
    }
    if checkpoint.is_start() { Ok(()) } else { check_same_solver(state, previous, checkpoint) }
}

/// Checks that the `--memory` and the strategy of the `previous` run selected the same partitioning and solver.
fn check_same_solver(state: &TrainingState, previous: &Run, checkpoint: &VerifiedCheckpoint) -> Result<()> {
    let (run, plan, dir) = (state.run, state.algorithm.plan(), checkpoint.location().display());
    let create = |strategy_of: &Run, memory_of: &Run| {
        let context = strategy_of.training_context(&state.source.shape, !memory_of.has_memory_limit());
        state.algorithm.model().create(&run.settings, &context)
    };
    if previous.has_memory_limit() != run.has_memory_limit()
        && create(run, previous).is_ok_and(|other| other.plan().cut != plan.cut)
    {
        return Err(Error::Usage(format!(
            "cannot resume from {dir}: --memory affects how this model is partitioned, so resume {} it",
            if previous.has_memory_limit() { "with" } else { "without" }
        )));
    }
    // Solvers are told apart by their tables.
    let layout = |table: &TableSpec| (table.name.clone(), table.rows, table.width, table.element);
    if previous.strategy != run.strategy
        && create(previous, run)
            .is_ok_and(|other| !other.plan().tables.iter().map(layout).eq(plan.tables.iter().map(layout)))
    {
        return Err(Error::Usage(format!(
            "cannot resume with --strategy {}: {} would use another solver than the one that wrote {dir}; resume with \
             --strategy {}, or start a new run with a solver that supports both strategies",
            run.strategy, run.model, previous.strategy
        )));
    }
    Ok(())
}

/// Restores the tables, the lanes and the position from `checkpoint`, which must not be the initial one.
pub(super) fn restore(state: &mut TrainingState, checkpoint: &VerifiedCheckpoint) -> Result<()> {
    if let Some(plan) = &state.plan.schedule {
        scheduled::add_table(&mut state.params, plan);
    }
    restore_tables(state, checkpoint)?;
    restore_lanes(state, checkpoint)?;
    state.position = checkpoint.manifest.position;
    Ok(())
}

/// Checks that this run can continue from the checkpoint's position.
fn check_position(state: &TrainingState, checkpoint: &VerifiedCheckpoint) -> Result<()> {
    let (position, previous, dir) =
        (checkpoint.manifest.position, &checkpoint.manifest.run, checkpoint.location().display());
    let (max_epochs, clocks) = (state.run.stop.epochs, checkpoint.manifest.clocks_per_epoch);
    if position.epochs > max_epochs || (position.epochs == max_epochs && position.clock > 0) {
        return Err(Error::Usage(format!(
            "cannot resume: --epochs {max_epochs}, but {dir} is already at {} (of {}); increase --epochs, or \
             start a new run in another --out",
            position.describe(),
            previous.stop.epochs
        )));
    }
    if position.clock > 0 && state.run.rotates() {
        return Err(Error::Usage(format!(
            "cannot resume: --strategy {} can only resume at the end of an epoch; {dir} was written \
             within an epoch, with --strategy {}; resume with that strategy",
            state.run.strategy, previous.strategy
        )));
    }
    if position.clock > 0 && clocks != state.plan.clocks_per_epoch {
        return Err(Error::Usage(format!(
            "cannot resume: this run has {} clocks per epoch, but {dir} was written within an epoch of \
             {clocks}; resume with --clocks-per-epoch {clocks}",
            state.plan.clocks_per_epoch
        )));
    }
    Ok(())
}

/// Restores the shared tables, converting between complete and partitioned tables if the strategy has
/// changed.
fn restore_tables(state: &mut TrainingState, checkpoint: &VerifiedCheckpoint) -> Result<()> {
    let (was_partitioned, is_partitioned) =
        (is_partitioned(&checkpoint.manifest.run, &*state.algorithm), state.is_partitioned());
    let has_same_layout = was_partitioned && checkpoint.manifest.run.strategy == state.run.strategy;
    checkpoint
        .load_tables(&mut state.params, |axis| !((was_partitioned || is_partitioned) && axis.rotates()))?;
    if is_partitioned && !has_same_layout {
        let specs = state.params.replicas.iter().map(|replica| Replica::new(replica.spec.clone(), false));
        let mut assembled = Params { replicas: specs.collect(), lanes: 1 };
        match was_partitioned {
            true => load_partitioned(checkpoint, state.run.lanes, &mut assembled)?,
            false => checkpoint.load_tables(&mut assembled, Axis::rotates)?,
        }
        let rotating = assembled.replicas.iter().enumerate().filter(|(_, table)| table.spec.axis.rotates());
        for (table, replica) in rotating {
            for rows in state.plan.row_blocks.iter().filter(|rows| !rows.is_empty()) {
                let bytes = replica.row_bytes(rows.clone()).to_vec();
                state.restored.rows.insert((table, rows.start), bytes);
            }
        }
    }
    if was_partitioned && !is_partitioned {
        load_partitioned(checkpoint, state.run.lanes, &mut state.params)?;
    }
    state.params.replicas.iter_mut().for_each(Replica::rebase);
    Ok(())
}

/// Assembles the rotating tables from the lane files of a checkpoint.
fn load_partitioned(checkpoint: &VerifiedCheckpoint, lanes: usize, params: &mut Params) -> Result<()> {
    for lane in 0..lanes {
        checkpoint.load_lane(lane, |table, first, bytes| match params.replicas.get_mut(table) {
            Some(replica) if replica.spec.axis.rotates() => replica.set_row_bytes(first, &bytes),
            replica => replica.is_some(),
        })?;
    }
    Ok(())
}

/// Restores local states and the rows that belong to individual lanes.
fn restore_lanes(state: &mut TrainingState, checkpoint: &VerifiedCheckpoint) -> Result<()> {
    let dir = checkpoint.location().display();
    let has_same_layout = checkpoint.manifest.run.strategy == state.run.strategy;
    let restores_strategy_state = restores_strategy_state(state, checkpoint);
    let has_other_cells = checkpoint.manifest.run.rotates() != state.run.rotates();
    for lane in &mut state.lanes {
        let (params, restored_rows) = (&mut state.params, &mut state.restored.rows);
        let saved = checkpoint.load_lane(lane.number, |table, first, bytes| {
            let Some(replica) = params.replicas.get_mut(table) else { return false };
            if replica.spec.axis.rotates() {
                if has_same_layout {
                    restored_rows.insert((table, first), bytes);
                }
                return true;
            }
            replica.set_row_bytes(first, &bytes)
        })?;
        if restores_strategy_state {
            state.restored.lane_tables.insert(lane.number, saved.carries);
        }
        // Each block's encoding is freed once it is decoded.
        let mut encoded = std::collections::BTreeMap::from_iter(saved.locals);
        let ids: Vec<u32> = lane.locals_by_block().map(|(block, _)| block).collect();
        for (index, block) in ids.into_iter().enumerate() {
            let local = encoded.remove(&block).and_then(|bytes| state.algorithm.deserialize_local(&bytes)?);
            let missing = || Error::Damaged(format!("{dir}: the local state of block {block} is missing"));
            let mut local = local.ok_or_else(missing)?;
            if has_other_cells {
                let cells = (0..lane.cells).map(|cell| lane.blocks.get(index * lane.cells + cell));
                let cells = cells.collect::<Result<Vec<_>>>()?;
                state.algorithm.adapt_local(&cells.iter().map(Deref::deref).collect::<Vec<_>>(), &mut local);
            }
            lane.locals[index] = Some(local);
        }
    }
    Ok(())
}

/// Returns whether per-lane strategy state is restored. It is dropped if the strategy changes to or from one
/// with replicas; all lanes then continue from the mean of the replicas.
fn restores_strategy_state(state: &TrainingState, checkpoint: &VerifiedCheckpoint) -> bool {
    let previous = &checkpoint.manifest.run;
    let uses_replicas = [previous, state.run].into_iter().any(|run| has_replicas(run, &*state.algorithm));
    previous.strategy == state.run.strategy || !uses_replicas
}

/// Returns the reason why the run of `manifest` ended, if it also ends `run`. Resuming a finished run with
/// the same stop criteria returns its result without training another epoch.
pub(super) fn finished_reason(manifest: Manifest, run: &Run) -> Option<String> {
    let stopped_early = manifest.ended.as_deref() == Some("patience");
    let has_same_criteria = manifest.run.stop.until == run.stop.until
        && (!stopped_early || manifest.run.patience == run.patience);
    let Position { epochs, seconds, .. } = manifest.position;
    let is_out_of_time = epochs < run.stop.epochs && run.stop.seconds.is_some_and(|limit| seconds >= limit);
    manifest.ended.filter(|_| has_same_criteria).or(is_out_of_time.then(|| "seconds".into()))
}
