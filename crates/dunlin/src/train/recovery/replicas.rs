//! Mid-epoch recovery of lanes that have their own replicas.
//!
//! All workers exchange which lanes they hold and how far those have advanced, and derive the same plan. A
//! lane that no worker holds adopts the state of another. Under a lockstep strategy, all lanes continue with
//! the step after that of the most advanced lane. Under `allreduce`, that lane has received all gradients, so
//! adopting its state loses nothing and the result is bitwise identical to an undisturbed run. Under periodic
//! averaging, lanes that completed the latest averaging round keep their own parameters.

use crate::checkpoint::{LaneState, Position};
use crate::placement::Placement;
use crate::run::Run;
use crate::run::best_model::Best;
use crate::strategy::{LaneProgress, StrategySpec};
use crate::train::Worker;
use crate::train::evaluator::BestModel;
use crate::train::lane::Lane;
use crate::util::channel::MIGRATION;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A worker's record of the progress of an aborted run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct RunProgress {
    /// The last fully processed synchronization point.
    at: Position,
    saved: Position,
    complete: Option<Position>,
    best: Option<Best>,
    /// Whether this worker has the tables of the best evaluation.
    has_tables: bool,
}

/// The state of a worker's lanes when the run was aborted.
pub(in crate::train) struct ReplicaSnapshot {
    progress: RunProgress,
    /// On rank 0: the retained tables of the best evaluation.
    best_tables: Option<Arc<Vec<u8>>>,
    /// The progress and state of each lane.
    lanes: BTreeMap<usize, (LaneProgress, LaneState)>,
}

impl ReplicaSnapshot {
    /// Returns the clock of the most advanced lane.
    pub(super) fn clock(&self) -> Option<u64> {
        self.lanes.values().map(|(reached, _)| reached.clock).max()
    }
}

/// The state from which this worker's lanes continue.
pub(in crate::train) struct RecoveryPlan {
    progress: RunProgress,
    best_tables: Option<Arc<Vec<u8>>>,
    /// Number of clocks that count as completed for all of them.
    pub(in crate::train) clock: u64,
    /// The state of each lane, and whether it was copied from another lane.
    lanes: BTreeMap<usize, (LaneState, bool)>,
}

/// Returns, for each lane, the lane whose state it adopts. `lane_progress` holds the progress of the surviving
/// lanes.
fn donors(
    lane_progress: &BTreeMap<usize, LaneProgress>,
    lanes: usize,
    strategy: &StrategySpec,
) -> Vec<usize> {
    let furthest = lane_progress.values().max();
    let latest_round = lane_progress.values().map(|reached| reached.sums).max();
    let is_usable = |lane: &usize| {
        lane_progress.get(lane).is_some_and(|reached| match strategy {
            StrategySpec::Replicas(spec) if !spec.is_lockstep() => true,
            StrategySpec::Replicas(spec) if spec.is_reproducible() => Some(reached.sums) == latest_round,
            _ => Some(reached) == furthest,
        })
    };
    let usable: Vec<usize> = (0..lanes).filter(is_usable).collect();
    // Use the nearest usable lane at or before this one, or else the first usable lane.
    let donor = |lane| usable[usable.partition_point(|other| *other <= lane).saturating_sub(1)];
    if usable.is_empty() { Vec::new() } else { (0..lanes).map(donor).collect() }
}

impl RecoveryPlan {
    /// Implements [`plan_recovery`](super::plan_recovery).
    pub(super) fn agree(
        comm: &mut Comm,
        run: &Run,
        preserved: Option<&ReplicaSnapshot>,
    ) -> Result<Option<RecoveryPlan>> {
        let lane_progress = |preserved: &ReplicaSnapshot| {
            preserved.lanes.iter().map(|(lane, (reached, _))| (*lane, *reached)).collect()
        };
        let own: Option<(RunProgress, Vec<(usize, LaneProgress)>)> =
            preserved.as_ref().map(|preserved| (preserved.progress.clone(), lane_progress(preserved)));
        let mut holders = BTreeMap::new();
        let mut first = None;
        for message in comm.all_gather(Message::new(&own, Buffer::new()))? {
            let Some((progress, lanes)) =
                message.head::<Option<(RunProgress, Vec<(usize, LaneProgress)>)>>()?
            else {
                continue;
            };
            first = first.or((message.from == 0).then_some(progress));
            for (lane, reached) in lanes {
                // A worker that rejoins may hold stale copies of lanes that others have advanced since.
                let holder = holders.entry(lane).or_insert((message.from, reached));
                *holder = if reached > holder.1 { (message.from, reached) } else { *holder };
            }
        }
        let lane_progress: BTreeMap<usize, LaneProgress> =
            holders.iter().map(|(lane, (_, reached))| (*lane, *reached)).collect();
        let donors = donors(&lane_progress, run.lanes, &run.strategy);
        let (Some(progress), false) = (first, donors.is_empty()) else { return Ok(None) };
        let (rank, placement) = (comm.rank(), Placement::even(run.lanes, run.workers));
        let mut lanes = BTreeMap::new();
        for (lane, donor) in donors.iter().enumerate() {
            let (from, to) = (holders[donor].0, placement.owner(lane));
            let state =
                preserved.as_ref().and_then(|preserved| preserved.lanes.get(donor)).filter(|_| from == rank);
            match state {
                Some((_, state)) if to == rank => {
                    lanes.insert(lane, (state.clone(), lane != *donor));
                }
                Some((_, state)) => send(comm, to, state)?,
                None => {}
            }
        }
        for (lane, donor) in donors.iter().enumerate() {
            let from = holders[donor].0;
            if placement.owner(lane) == rank && from != rank {
                comm.describe(&format!("no data yet for lane {lane}, which was migrating from rank {from}"));
                lanes.insert(lane, (receive(comm, from)?, lane != *donor));
            }
        }
        // A lane keeps its own per-block state even when it adopts another lane's parameters.
        for (lane, (_, own)) in preserved.iter().flat_map(|preserved| &preserved.lanes) {
            lanes.entry(*lane).and_modify(|(state, _)| state.locals.clone_from(&own.locals));
        }
        let clock = match run.strategy.is_lockstep() {
            true => lane_progress.values().map(|reached| reached.clock).max(),
            false => lanes.keys().map(|lane| lane_progress[&donors[*lane]].clock).max(),
        };
        let clock = clock.unwrap_or(0);
        let best_tables = preserved.and_then(|preserved| preserved.best_tables.clone());
        Ok(Some(RecoveryPlan { progress, best_tables, clock, lanes }))
    }
}

/// Sends a lane's state with one message per table, because all tables together may exceed the message limit.
fn send(comm: &mut Comm, to: usize, state: &LaneState) -> Result<()> {
    comm.send(to, MIGRATION, Message::new(&(&state.locals, state.carries.len()), Buffer::new()))?;
    for (table, bytes) in &state.carries {
        comm.send(to, MIGRATION, Message::new(table, Buffer::from(&bytes[..])))?;
    }
    Ok(())
}

fn receive(comm: &mut Comm, from: usize) -> Result<LaneState> {
    let what = "the state of a recovered lane";
    let (locals, count): (_, usize) = comm.recv(MIGRATION, Some(from), what)?.head()?;
    let mut carries = Vec::new();
    for _ in 0..count {
        let message = comm.recv(MIGRATION, Some(from), what)?;
        carries.push((message.head()?, message.body.bytes().to_vec()));
    }
    Ok(LaneState { locals, rows: Vec::new(), carries })
}

impl Worker<'_> {
    /// Captures the state of the local lanes. Returns `None` unless they have their own replicas and have
    /// completed a step.
    pub(super) fn snapshot_replicas(&mut self) -> Option<ReplicaSnapshot> {
        let lane_progress = self.strategy.break_off(&mut self.params, &self.clocks)?;
        if lane_progress.iter().any(|reached| reached.clock <= self.rounds) {
            return None;
        }
        let mut at = self.last_sync;
        at.seconds = self.position.seconds;
        if (at.epochs, at.clock) == (self.position.epochs, self.position.clock) {
            at.seconds += self.comm.now().since(self.running_since).as_secs_f64();
        }
        let states = self.lanes.iter().zip(lane_progress);
        let states =
            states.map(|(lane, reached)| Some((lane.number, (reached, self.lane_state(lane).ok()?))));
        let lanes = states.collect::<Option<_>>()?;
        let BestModel { best, tables: best_tables } = self.evaluator.committed_best_model().clone();
        let has_tables = best_tables.is_some();
        let (saved, complete) = (self.checkpointer.last_started(), self.checkpointer.complete());
        let progress = RunProgress { at, saved, complete, best, has_tables };
        Some(ReplicaSnapshot { progress, best_tables, lanes })
    }

    /// Restores this worker from a recovery plan.
    pub(in crate::train) fn apply_recovery_plan(&mut self, plan: RecoveryPlan) -> Result<()> {
        let RunProgress { at, saved, complete, best, has_tables } = plan.progress;
        self.position = at;
        self.checkpointer.restore(saved, complete);
        // A new rank 0 has no best model to revert to.
        let is_best_missing = self.run.keeps_best() && self.run.out.is_some() && !has_tables;
        self.evaluator
            .restore(BestModel { best: best.filter(|_| !is_best_missing), tables: plan.best_tables });
        for (lane, (number, (state, is_copy))) in self.lanes.iter_mut().zip(plan.lanes) {
            if lane.number != number {
                return Err(Error::Damaged(format!(
                    "recovered lane {number} where lane {} was expected",
                    lane.number
                )));
            }
            let ids: Vec<u32> = lane.locals_by_block().map(|(block, _)| block).collect();
            for (index, block) in ids.into_iter().enumerate() {
                let saved_local = state.locals.iter().find(|(id, _)| *id == block);
                lane.locals[index] =
                    saved_local.and_then(|(_, bytes)| self.algorithm.unpack(bytes)).flatten();
            }
            self.restored.carries.insert(number, state.carries);
            self.restored.recovered_lanes.insert(number, is_copy);
        }
        let is_new = |lane: &&Lane| lane.locals.iter().any(Option::is_none);
        let new: Vec<usize> = self.lanes.iter().filter(is_new).map(|lane| lane.number).collect();
        new.into_iter().try_for_each(|lane| self.begin(lane, 0, 0).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_lagging_lanes_adopt_another_state() {
        let reached = |clock, has_agreed, sums| LaneProgress { clock, has_agreed, sums };
        let (first, behind) = (reached(9, false, 4), [reached(8, true, 4), reached(9, false, 3)]);
        for behind in behind {
            let lane_progress = BTreeMap::from([(1, first), (2, behind), (4, first)]);
            let donors = |strategy: &str| donors(&lane_progress, 6, &strategy.parse().unwrap());
            assert_eq!(donors("gossip"), [1, 1, 2, 2, 4, 4]);
            assert_eq!(donors("allreduce"), [1, 1, 1, 1, 4, 4]);
            let own = if behind.sums == first.sums { 2 } else { 1 };
            assert_eq!(
                donors("allreduce:every=8"),
                [1, 1, own, own, 4, 4],
                "lanes are independent between averaging rounds"
            );
        }
        assert!(donors(&BTreeMap::new(), 6, &StrategySpec::AllReduce).is_empty());
    }
}
