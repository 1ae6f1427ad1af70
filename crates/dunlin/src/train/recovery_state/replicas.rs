//! Mid-epoch recovery of lanes that have their own replicas.
//!
//! All workers exchange which lanes they hold and how far those have advanced, and derive the same plan. A
//! lane that no worker holds adopts the state of another. Under a lockstep strategy, all lanes continue with
//! the step after that of the most advanced lane. Under `allreduce`, that lane has received all gradients, so
//! adopting its state loses nothing and the result is bitwise identical to an undisturbed run. Under periodic
//! averaging, lanes that completed the latest averaging round keep their own parameters.

use crate::checkpoint::{self, LaneState, Position};
use crate::placement::Placement;
use crate::run::Run;
use crate::strategy::{LaneProgress, StrategySpec};
use crate::train::checkpointing::Checkpointer;
use crate::train::early_stopping::{BestModel, EarlyStopping};
use crate::train::lane::Lane;
use crate::train::state::TrainingState;
use crate::train::step::initialize_lane;
use crate::util::channel::MIGRATION;
use crate::{Error, Result};
use dunlin_comm::{Buffer, Comm, Message};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A worker's record of the progress of an aborted run.
#[derive(Clone, Default, Serialize, Deserialize)]
struct RunProgress {
    /// The last fully processed synchronization point.
    position: Position,
    /// The last synchronization point that this worker has reached. No other worker can have processed a later one
    /// together with it.
    reached: Position,
    /// The last checkpoint that was started.
    started_checkpoint: Position,
    /// The last checkpoint that is known to be complete.
    complete_checkpoint: Option<Position>,
    /// The best model without its tables.
    best_model: BestModel,
    /// Whether this worker has the tables of the best evaluation.
    has_tables: bool,
}

impl RunProgress {
    /// Returns whether the run has processed `position` without this worker, which was paused or disconnected.
    fn has_missed(&self, position: Position) -> bool {
        (position.epochs, position.clock) > (self.reached.epochs, self.reached.clock)
    }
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
    /// Captures the state of the hosted lanes, whose last fully processed synchronization point is
    /// `position`. Returns `None` unless they have their own replicas and have completed a step.
    pub(in crate::train) fn capture(
        state: &mut TrainingState,
        position: Position,
        checkpointer: &Checkpointer,
        early_stopping: &EarlyStopping,
    ) -> Option<ReplicaSnapshot> {
        let lane_progress = state.strategy.break_off(&mut state.params, &state.clocks)?;
        if lane_progress.iter().any(|progress| progress.clock <= state.init_clocks) {
            return None;
        }
        let serializer = state.serializer();
        let lanes = state.lanes.iter().zip(lane_progress);
        let lanes =
            lanes.map(|(lane, progress)| Some((lane.number, (progress, serializer.lane_state(lane).ok()?))));
        let lanes = lanes.collect::<Option<_>>()?;
        let mut best_model = early_stopping.committed_best_model().clone();
        let best_tables = best_model.tables.take();
        let progress = RunProgress {
            position,
            reached: state.position,
            started_checkpoint: checkpointer.last_started(),
            complete_checkpoint: checkpointer.complete(),
            best_model,
            has_tables: best_tables.is_some(),
        };
        Some(ReplicaSnapshot { progress, best_tables, lanes })
    }

    /// Returns the clock of the most advanced lane.
    pub(super) fn clock(&self) -> Option<u64> {
        self.lanes.values().map(|(progress, _)| progress.clock).max()
    }
}

/// The state from which this worker's lanes continue.
pub(in crate::train) struct RecoveryPlan {
    progress: RunProgress,
    best_tables: Option<Arc<Vec<u8>>>,
    /// Number of clocks that count as completed for all of these lanes.
    pub(in crate::train) clock: u64,
    /// The state of each lane, and whether it was copied from another lane.
    lanes: BTreeMap<usize, (LaneState, bool)>,
}

/// Returns each lane's *donor*, the lane whose state it continues from. A lane with usable state is its own
/// donor. `lane_progress` holds the progress of the surviving lanes.
fn donors(
    lane_progress: &BTreeMap<usize, LaneProgress>,
    lanes: usize,
    strategy: &StrategySpec,
) -> Vec<usize> {
    let max_progress = lane_progress.values().max();
    let latest_round = lane_progress.values().map(|progress| progress.sums).max();
    let is_usable = |lane: &usize| {
        lane_progress.get(lane).is_some_and(|progress| match strategy {
            StrategySpec::Replicas(spec) if !spec.is_lockstep() => true,
            StrategySpec::Replicas(spec) if spec.is_reproducible() => Some(progress.sums) == latest_round,
            _ => Some(progress) == max_progress,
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
        // A worker that has returned from a pause may have been elected. The run must then resume from a checkpoint,
        // because the position and the best model come from rank 0.
        let latest_checkpoint = match (comm.rank(), preserved, run.checkpoint_dir()) {
            (0, Some(_), Some(run_dir)) => checkpoint::try_newest_manifest(run_dir)?,
            _ => None,
        };
        let preserved = preserved.filter(|preserved| {
            latest_checkpoint.is_none_or(|latest| !preserved.progress.has_missed(latest.position))
        });
        let lane_progress = |preserved: &ReplicaSnapshot| {
            preserved.lanes.iter().map(|(lane, (progress, _))| (*lane, *progress)).collect()
        };
        let local: Option<(RunProgress, Vec<(usize, LaneProgress)>)> =
            preserved.as_ref().map(|preserved| (preserved.progress.clone(), lane_progress(preserved)));
        let mut holders = BTreeMap::new();
        let (mut rank0_progress, mut positions) = (None, Vec::new());
        for message in comm.all_gather(Message::new(&local, Buffer::new()))? {
            let Some((run_progress, lanes)) =
                message.head::<Option<(RunProgress, Vec<(usize, LaneProgress)>)>>()?
            else {
                continue;
            };
            positions.push(run_progress.position);
            rank0_progress = rank0_progress.or((message.from == 0).then_some(run_progress));
            for (lane, progress) in lanes {
                // A worker that rejoins may hold stale copies of lanes that others have advanced since.
                let holder = holders.entry(lane).or_insert((message.from, progress));
                *holder = if progress > holder.1 { (message.from, progress) } else { *holder };
            }
        }
        let lane_progress: BTreeMap<usize, LaneProgress> =
            holders.iter().map(|(lane, (_, progress))| (*lane, *progress)).collect();
        let donors = donors(&lane_progress, run.lanes, &run.strategy);
        let rank0_progress = rank0_progress
            .filter(|progress| !positions.iter().any(|position| progress.has_missed(*position)));
        let (Some(progress), false) = (rank0_progress, donors.is_empty()) else { return Ok(None) };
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
                Some((_, state)) => send_state(comm, to, state)?,
                None => {}
            }
        }
        for (lane, donor) in donors.iter().enumerate() {
            let from = holders[donor].0;
            if placement.owner(lane) == rank && from != rank {
                comm.set_status(&format!(
                    "no data yet for lane {lane}, which was migrating from rank {from}"
                ));
                lanes.insert(lane, (receive_state(comm, from)?, lane != *donor));
            }
        }
        // A lane keeps its own per-block state even when it adopts another lane's parameters.
        for (lane, (_, previous)) in preserved.iter().flat_map(|preserved| &preserved.lanes) {
            lanes.entry(*lane).and_modify(|(state, _)| state.locals.clone_from(&previous.locals));
        }
        let clock = match run.strategy.is_lockstep() {
            true => lane_progress.values().map(|progress| progress.clock).max(),
            false => lanes.keys().map(|lane| lane_progress[&donors[*lane]].clock).max(),
        };
        let clock = clock.unwrap_or(0);
        let best_tables = preserved.and_then(|preserved| preserved.best_tables.clone());
        Ok(Some(RecoveryPlan { progress, best_tables, clock, lanes }))
    }

    /// Restores the lanes, the position and the checkpoint and early-stopping state of a worker.
    pub(in crate::train) fn apply(
        self,
        state: &mut TrainingState,
        checkpointer: &mut Checkpointer,
        early_stopping: &mut EarlyStopping,
    ) -> Result<()> {
        let RunProgress { position, started_checkpoint, complete_checkpoint, best_model, has_tables, .. } =
            self.progress;
        state.position = position;
        checkpointer.restore(started_checkpoint, complete_checkpoint);
        // If rank 0 was replaced, it lacks the tables of the best model, so tracking may restart.
        early_stopping.restore(BestModel { tables: self.best_tables, ..best_model }, has_tables);
        for (lane, (number, (saved, is_copy))) in state.lanes.iter_mut().zip(self.lanes) {
            if lane.number != number {
                return Err(Error::Damaged(format!(
                    "recovered lane {number} where lane {} was expected",
                    lane.number
                )));
            }
            let ids: Vec<u32> = lane.locals_by_block().map(|(block, _)| block).collect();
            for (index, block) in ids.into_iter().enumerate() {
                let saved_local = saved.locals.iter().find(|(id, _)| *id == block);
                lane.locals[index] =
                    saved_local.and_then(|(_, bytes)| state.algorithm.deserialize_local(bytes)).flatten();
            }
            state.restored.lane_tables.insert(number, saved.carries);
            state.restored.recovered_lanes.insert(number, is_copy);
        }
        let is_uninitialized = |lane: &&Lane| lane.locals.iter().any(Option::is_none);
        let uninitialized: Vec<usize> =
            state.lanes.iter().filter(is_uninitialized).map(|lane| lane.number).collect();
        uninitialized.into_iter().try_for_each(|lane| initialize_lane(state, lane, 0, 0).map(drop))
    }
}

/// Sends a lane's state with one message per table, because all tables together may exceed the message limit.
fn send_state(comm: &mut Comm, to: usize, state: &LaneState) -> Result<()> {
    comm.send(to, MIGRATION, Message::new(&(&state.locals, state.carries.len()), Buffer::new()))?;
    for (table, bytes) in &state.carries {
        comm.send(to, MIGRATION, Message::new(table, Buffer::from(&bytes[..])))?;
    }
    Ok(())
}

fn receive_state(comm: &mut Comm, from: usize) -> Result<LaneState> {
    let description = "the state of a recovered lane";
    let (locals, count): (_, usize) = comm.recv(MIGRATION, Some(from), description)?.head()?;
    let mut lane_tables = Vec::new();
    for _ in 0..count {
        let message = comm.recv(MIGRATION, Some(from), description)?;
        lane_tables.push((message.head()?, message.body.bytes().to_vec()));
    }
    Ok(LaneState { locals, rows: Vec::new(), carries: lane_tables })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether two workers continue from their replicas, given the epoch that each has processed and reached.
    fn continues(run: &Run, epochs: [(usize, usize); 2]) -> bool {
        let at = |epochs| Position { epochs, ..Position::default() };
        let agree = |comm: &mut Comm| {
            let (processed, reached) = epochs[comm.rank()];
            let lane = LaneProgress { clock: reached as u64, has_agreed: false, sums: 0 };
            let snapshot = ReplicaSnapshot {
                progress: RunProgress {
                    position: at(processed),
                    reached: at(reached),
                    ..RunProgress::default()
                },
                best_tables: None,
                lanes: [(comm.rank(), (lane, LaneState { locals: vec![], rows: vec![], carries: vec![] }))]
                    .into(),
            };
            Ok(RecoveryPlan::agree(comm, run, Some(&snapshot))?.is_some())
        };
        let decisions = dunlin_comm::Cluster::Threads(2).run_closure(agree).unwrap();
        assert_eq!(decisions[0], decisions[1]);
        decisions[0]
    }

    #[test]
    fn leader_that_missed_part_of_the_run_resumes_from_a_checkpoint() {
        let dir = crate::util::temp_dir::TempDir::new("stale-leader").unwrap();
        let out = Some(dir.path().into());
        let run = Run { workers: 2, lanes: 2, strategy: StrategySpec::AllReduce, out, ..Run::default() };
        assert!(
            continues(&run, [(9, 10), (10, 10)]),
            "the leader was interrupted at a synchronization point"
        );
        assert!(continues(&run, [(50, 50), (10, 10)]), "only a worker is stale");
        assert!(!continues(&run, [(10, 10), (50, 50)]));
        let latest = Position { epochs: 50, ..Position::default() };
        let checkpoint_dir = dir.path().join("checkpoints").join(latest.name());
        std::fs::create_dir_all(&checkpoint_dir).unwrap();
        let manifest = checkpoint::Manifest::new(&run, "", latest, 1).to_text().unwrap();
        std::fs::write(checkpoint_dir.join("manifest.json"), manifest).unwrap();
        assert!(continues(&run, [(50, 50), (50, 50)]) && !continues(&run, [(10, 10), (10, 10)]));
    }

    #[test]
    fn missing_or_lagging_lanes_adopt_another_state() {
        let progress =
            |clock, is_synchronized, sums| LaneProgress { clock, has_agreed: is_synchronized, sums };
        let (first, behind) = (progress(9, false, 4), [progress(8, true, 4), progress(9, false, 3)]);
        for behind in behind {
            let lane_progress = BTreeMap::from([(1, first), (2, behind), (4, first)]);
            let donors = |strategy: &str| donors(&lane_progress, 6, &strategy.parse().unwrap());
            assert_eq!(donors("gossip"), [1, 1, 2, 2, 4, 4]);
            assert_eq!(donors("allreduce"), [1, 1, 1, 1, 4, 4]);
            let donor = if behind.sums == first.sums { 2 } else { 1 };
            assert_eq!(
                donors("allreduce:every=8"),
                [1, 1, donor, donor, 4, 4],
                "lanes are independent between averaging rounds"
            );
        }
        assert!(donors(&BTreeMap::new(), 6, &StrategySpec::AllReduce).is_empty());
    }
}
