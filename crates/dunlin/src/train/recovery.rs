//! In-memory state that survives a worker failure.
//!
//! After a failure the surviving processes form a new cluster and restart the run. They keep the data of
//! their lanes, so nothing is read again. Lanes with their own replicas continue from their current state
//! (`recovery/replicas.rs`); other models resume from a checkpoint, as with `--resume`.

mod replicas;

use super::Worker;
use super::block_cache::Detached;
use super::lane::Lane;
use super::plan::Plan;
use super::source::Source;
use crate::checkpoint::Manifest;
use crate::model::DynAlgorithm;
use crate::placement::Placement;
use crate::run::Run;
use crate::{Error, Result};
use dunlin_comm::{Comm, RankFailure};
pub(super) use replicas::{RecoveryPlan, ReplicaSnapshot};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The state that the last run preserved in its source.
#[derive(Default)]
pub(super) struct RecoveryState(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    work: Option<PreservedLanes>,
    /// Replica state of the lanes, kept until the next run has started.
    state: Option<Arc<ReplicaSnapshot>>,
}

/// The plan of a run and a worker's lanes.
pub(super) type PlannedLanes = (Plan, Vec<Lane>);

/// Returns this worker's lanes: those preserved from the last run, or else new ones claimed from `source`.
/// `resumed` is the manifest of the checkpoint that the run resumes from.
///
/// # Blocking
/// Waits for the other ranks.
pub(super) fn planned_lanes(
    work: Option<PlannedLanes>,
    algorithm: &dyn DynAlgorithm,
    run: &Run,
    source: &Source,
    comm: &mut Comm,
    resumed: Option<&Manifest>,
) -> Result<PlannedLanes> {
    if let Some(work) = work {
        return source.join_claim_barriers(comm, algorithm).map(|()| work);
    }
    let plan = Plan::new(algorithm, run, source, resumed)?;
    let cells = plan.splits_data.then_some(&plan.row_blocks[..]);
    let hosted = Placement::even(run.lanes, run.workers).lanes_of(comm.rank());
    let lanes = source.take_lanes(comm, algorithm, run, hosted, cells)?;
    Ok((plan, lanes))
}

/// The algorithm instance, the plan and the lanes preserved from the last run.
pub(super) struct PreservedLanes {
    pub(super) algorithm: Box<dyn DynAlgorithm>,
    pub(super) plan: Plan,
    lanes: Vec<LaneData>,
}

/// A lane without its learned state.
struct LaneData {
    number: usize,
    blocks: [Detached; 2],
    cells: [usize; 2],
    count: usize,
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
            let LaneData { number, blocks: [blocks, test], cells: [cells, test_cells], count, rows } = lane;
            let (blocks, test, locals) = (blocks.attach(), test.attach(), (0..count).map(|_| None));
            Lane {
                number,
                blocks,
                cells,
                locals: locals.collect(),
                test,
                test_cells,
                rows,
                load: Default::default(),
            }
        };
        (self.algorithm, (self.plan, self.lanes.into_iter().map(lane).collect()))
    }
}

impl RecoveryState {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the preserved lanes are exactly those that `rank` hosts in `run`.
    pub(super) fn has_lanes(&self, run: &Run, rank: usize) -> bool {
        let wanted = Placement::even(run.lanes, run.workers).lanes_of(rank);
        self.lock().work.as_ref().is_some_and(|work| work.lanes.iter().map(|lane| lane.number).eq(wanted))
    }

    /// Takes the preserved lanes, and returns them if `rank` hosts exactly those in `run`.
    pub(super) fn take_lanes(&self, run: &Run, rank: usize) -> Option<PreservedLanes> {
        let is_match = self.has_lanes(run, rank);
        self.lock().work.take().filter(|_| is_match)
    }

    pub(super) fn forget_lanes(&self) {
        self.lock().work = None;
    }

    /// Drops the replica state once the next run has started.
    pub(super) fn clear_state(&self) {
        self.lock().state = None;
    }

    /// Adopts the replica state from another source of the same run.
    pub(super) fn recover_from(&self, earlier: &RecoveryState) {
        self.lock().state = earlier.lock().state.clone();
    }

    /// Returns the clock of the most advanced lane, if the lanes can continue from memory.
    pub(super) fn clock(&self) -> Option<u64> {
        self.lock().state.as_ref().and_then(|state| state.clock())
    }
}

/// Returns whether the surviving workers restart the run after `error`.
fn is_recoverable(error: &Error) -> bool {
    [RankFailure::GONE, RankFailure::JOINING].contains(&error.status())
}

impl Worker<'_> {
    /// Preserves state in the source for the next run in this process, if `error` is recoverable.
    pub(super) fn preserve_after(mut self, error: &Error) {
        if !is_recoverable(error) || self.comm.locality().is_one_process() {
            return;
        }
        let state = self.snapshot_replicas();
        let plan = Plan { warning: None, ..self.plan };
        let lane = |lane: Lane| LaneData {
            number: lane.number,
            blocks: [lane.blocks.detach(), lane.test.detach()],
            cells: [lane.cells, lane.test_cells],
            count: lane.locals.len(),
            rows: lane.rows,
        };
        let lanes = self.lanes.into_iter().map(lane).collect();
        let mut preserved = self.source.recovery.lock();
        preserved.work = Some(PreservedLanes { algorithm: self.algorithm, plan, lanes });
        // If this run never started, keep the state of the previous one.
        preserved.state = state.map(Arc::new).or(preserved.state.take());
    }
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
    let state = preserved.lock().state.clone();
    RecoveryPlan::agree(comm, run, state.as_deref())
}
