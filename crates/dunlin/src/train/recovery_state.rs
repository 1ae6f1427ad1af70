//! In-memory state that survives a worker failure.
//!
//! After a failure the surviving processes form a new cluster and restart the run. This module does not
//! restart anything. The restart loop is in `crates/runtime/src/train.rs`, and
//! `crates/runtime/src/train/recovery_policy.rs` decides whether to retry.
//!
//! The processes keep the data of their lanes, so nothing is read again. Lanes with their own replicas
//! continue from their current state (`recovery_state/replicas.rs`); other models resume from a checkpoint, as with
//! `--resume`.

mod replicas;

use super::block_cache::DetachedBlocks;
use super::lane::Lane;
use super::plan::Plan;
use super::source::Source;
use super::state::TrainingState;
use crate::checkpoint::Manifest;
use crate::model::DynAlgorithm;
use crate::placement::Placement;
use crate::run::Run;
use crate::{Error, Result};
use dunlin_comm::{Comm, RankFailure};
use dunlin_os::sync::lock;
pub(super) use replicas::{RecoveryPlan, ReplicaSnapshot};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

/// The state that the last run preserved in its source.
#[derive(Default)]
pub(super) struct RecoveryState(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    lanes: Option<PreservedLanes>,
    /// Replica state of the lanes, kept until the next run has started.
    snapshot: Option<Arc<ReplicaSnapshot>>,
}

/// The plan of a run and a worker's lanes.
pub(super) type PlannedLanes = (Plan, Vec<Lane>);

/// Returns this worker's lanes: those preserved from the last run, or else new ones claimed from `source`.
/// `resumed` is the manifest of the checkpoint that the run resumes from.
///
/// # Blocking
/// Waits for the other ranks.
pub(super) fn planned_lanes(
    preserved: Option<PlannedLanes>,
    algorithm: &dyn DynAlgorithm,
    run: &Run,
    source: &Source,
    comm: &mut Comm,
    resumed: Option<&Manifest>,
) -> Result<PlannedLanes> {
    if let Some(preserved) = preserved {
        return source.join_claim_barriers(comm, algorithm).map(|()| preserved);
    }
    let plan = source.with_holders(comm, run, |group| Plan::new(algorithm, run, source, resumed, group))?;
    let cells = plan.splits_data.then_some(&plan.row_blocks[..]);
    let hosted = Placement::even(run.lanes, run.workers).lanes_of(comm.rank());
    let lanes = source.take_lanes(comm, algorithm, run, hosted, cells)?;
    Ok((plan, lanes))
}

/// The algorithm instance, the plan and the lanes preserved from the last run.
pub(super) struct PreservedLanes {
    algorithm: Box<dyn DynAlgorithm>,
    plan: Plan,
    lanes: Vec<LaneData>,
}

/// A lane without its learned state.
struct LaneData {
    number: usize,
    blocks: [DetachedBlocks; 2],
    cells: [usize; 2],
    block_count: usize,
    rows: Range<usize>,
}

impl std::fmt::Debug for RecoveryState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RecoveryState")
    }
}

impl PreservedLanes {
    /// Rebuilds the lanes as if they had just been claimed from the source.
    pub(super) fn into_lanes(self) -> (Box<dyn DynAlgorithm>, PlannedLanes) {
        let lane = |lane: LaneData| {
            let LaneData {
                number,
                blocks: [blocks, held_out],
                cells: [cells, held_out_cells],
                block_count,
                rows,
            } = lane;
            let (blocks, held_out, locals) =
                (blocks.attach(), held_out.attach(), (0..block_count).map(|_| None));
            Lane {
                number,
                blocks,
                cells,
                locals: locals.collect(),
                held_out,
                held_out_cells,
                rows,
                load: Default::default(),
            }
        };
        (self.algorithm, (self.plan, self.lanes.into_iter().map(lane).collect()))
    }
}

impl RecoveryState {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0)
    }

    /// Returns whether the preserved lanes are exactly those that `rank` hosts in `run`.
    pub(super) fn has_lanes(&self, run: &Run, rank: usize) -> bool {
        let hosted = Placement::even(run.lanes, run.workers).lanes_of(rank);
        self.lock()
            .lanes
            .as_ref()
            .is_some_and(|preserved| preserved.lanes.iter().map(|lane| lane.number).eq(hosted))
    }

    /// Takes the preserved lanes, and returns them if `rank` hosts exactly those in `run`.
    pub(super) fn take_lanes(&self, run: &Run, rank: usize) -> Option<PreservedLanes> {
        let is_match = self.has_lanes(run, rank);
        self.lock().lanes.take().filter(|_| is_match)
    }

    pub(super) fn forget_lanes(&self) {
        self.lock().lanes = None;
    }

    /// Drops the replica state once the next run has started.
    pub(super) fn clear_snapshot(&self) {
        self.lock().snapshot = None;
    }

    /// Adopts the replica state from another source of the same run.
    pub(super) fn recover_from(&self, earlier: &RecoveryState) {
        self.lock().snapshot = earlier.lock().snapshot.clone();
    }

    /// Returns the clock of the most advanced lane, if the lanes can continue from memory.
    pub(super) fn clock(&self) -> Option<u64> {
        self.lock().snapshot.as_ref().and_then(|snapshot| snapshot.clock())
    }
}

/// Returns whether the surviving workers restart the run after `error`.
pub(super) fn is_recoverable(error: &Error) -> bool {
    [RankFailure::GONE, RankFailure::JOINING].contains(&error.status())
}

/// Preserves the lanes and any `snapshot` of their replicas in the source, for the next run in this process.
pub(super) fn preserve(mut state: TrainingState, snapshot: Option<ReplicaSnapshot>) {
    state.sharding.restore_blocks(&mut state.lanes);
    let plan = Plan { warning: None, ..state.plan };
    let lane_data = |lane: Lane| LaneData {
        number: lane.number,
        blocks: [lane.blocks.detach(), lane.held_out.detach()],
        cells: [lane.cells, lane.held_out_cells],
        block_count: lane.locals.len(),
        rows: lane.rows,
    };
    let lanes = state.lanes.into_iter().map(lane_data).collect();
    let mut preserved = state.source.recovery.lock();
    preserved.lanes = Some(PreservedLanes { algorithm: state.algorithm, plan, lanes });
    // If this run never started, keep the snapshot of the previous one.
    preserved.snapshot = snapshot.map(Arc::new).or(preserved.snapshot.take());
}

/// Agrees with all workers on how to continue an aborted run. Returns `None` unless rank 0 took part in it
/// and its lanes can continue from memory.
///
/// # Blocking
/// Waits for all workers.
///
/// # Errors
/// Returns an error on a worker failure or timeout.
pub(super) fn plan_recovery(
    comm: &mut Comm,
    run: &Run,
    preserved: &RecoveryState,
) -> Result<Option<RecoveryPlan>> {
    let snapshot = preserved.lock().snapshot.clone();
    RecoveryPlan::agree(comm, run, snapshot.as_deref())
}
