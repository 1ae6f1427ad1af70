//! What a process has left of a run that lost a rank, for the run that goes on in it: nothing is read again, and lanes that have
//! parameters for themselves go on from where they were (`left/halfway.rs`).

mod halfway;

use super::Worker;
use super::block_cache::Laid;
use super::lane::Lane;
use super::plan::Plan;
use super::source::Source;
use crate::checkpoint::Manifest;
use crate::model::Learner;
use crate::placement::Hosting;
use crate::run::Run;
use crate::{Error, Result};
use dunlin_comm::{Comm, Lost};
pub(super) use halfway::{Halfway, Way};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Beside the data of a source: what its last run has left.
#[derive(Default)]
pub(super) struct Left(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    work: Option<Work>,
    /// How far the lanes were, until the next run has begun.
    state: Option<Arc<Halfway>>,
}

/// How data were cut, and the lanes of a worker.
pub(super) type Cut = (Plan, Vec<Lane>);

/// The lanes of this worker: those of the last run in this process, or taken from the data, for a run that goes on with the one of the
/// manifest `before`, if there was one.
///
/// # Blocking
/// On the other ranks.
pub(super) fn cut(
    work: Option<Cut>,
    algorithm: &dyn Learner,
    run: &Run,
    source: &Source,
    comm: &mut Comm,
    before: Option<&Manifest>,
) -> Result<Cut> {
    if let Some(work) = work {
        return source.let_others_take(comm, algorithm).map(|()| work);
    }
    let plan = Plan::new(algorithm, run, source, before)?;
    let cells = plan.cuts_data.then_some(&plan.row_blocks[..]);
    let hosted = Hosting::even(run.lanes, run.workers).lanes_of(comm.rank());
    let lanes = source.take_lanes(comm, algorithm, run, hosted, cells)?;
    Ok((plan, lanes))
}

/// The model as it was made for these data, how they were cut, and the lanes that were here.
pub(super) struct Work {
    pub(super) algorithm: Box<dyn Learner>,
    pub(super) plan: Plan,
    lanes: Vec<LaneData>,
}

/// A lane without what was learned on it.
struct LaneData {
    number: usize,
    blocks: [Laid; 2],
    cells: [usize; 2],
    count: usize,
    rows: Range<usize>,
}

impl std::fmt::Debug for Left {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Left")
    }
}

impl Work {
    /// The lanes again, as if they had just been taken from the data.
    pub(super) fn into_lanes(self) -> (Box<dyn Learner>, Cut) {
        let lane = |lane: LaneData| {
            let LaneData { number, blocks: [blocks, test], cells: [cells, test_cells], count, rows } = lane;
            let (blocks, test, locals) = (blocks.take_up(), test.take_up(), (0..count).map(|_| None));
            Lane {
                number,
                blocks,
                cells,
                locals: locals.collect(),
                test,
                test_cells,
                rows,
                pace: Default::default(),
            }
        };
        (self.algorithm, (self.plan, self.lanes.into_iter().map(lane).collect()))
    }
}

impl Left {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// True if all lanes are here that rank `rank` of `run` is to have.
    pub(super) fn has_lanes(&self, run: &Run, rank: usize) -> bool {
        let wanted = Hosting::even(run.lanes, run.workers).lanes_of(rank);
        self.lock().work.as_ref().is_some_and(|work| work.lanes.iter().map(|lane| lane.number).eq(wanted))
    }

    /// The work that was left, if it is what rank `rank` of `run` is to have.
    pub(super) fn take_work(&self, run: &Run, rank: usize) -> Option<Work> {
        let is_it = self.has_lanes(run, rank);
        self.lock().work.take().filter(|_| is_it)
    }

    pub(super) fn forget_lanes(&self) {
        self.lock().work = None;
    }

    /// The run has begun: how far the lanes were is of no more use.
    pub(super) fn forget_state(&self) {
        self.lock().state = None;
    }

    /// Takes over how far the lanes were on other data of the same run.
    pub(super) fn go_on_from(&self, earlier: &Left) {
        self.lock().state = earlier.lock().state.clone();
    }

    /// How many clocks the lanes had done that were furthest, if they can go on from there.
    pub(super) fn clock(&self) -> Option<u64> {
        self.lock().state.as_ref().and_then(|state| state.clock())
    }
}

/// True if those that are left begin the run again after `error`.
fn goes_on_after(error: &Error) -> bool {
    [Lost::GONE, Lost::JOINING].contains(&error.status())
}

impl Worker<'_> {
    /// Leaves to the source what the next run in this process can go on with, if `error` is the loss of another rank.
    pub(super) fn leave_after(mut self, error: &Error) {
        if !goes_on_after(error) || self.comm.place().is_one_process() {
            return;
        }
        let state = self.halfway();
        let plan = Plan {
            clocks_per_epoch: self.clocks_per_epoch,
            row_blocks: self.row_blocks,
            schedule: self.schedule,
            ..Plan::default()
        };
        let lane = |lane: Lane| LaneData {
            number: lane.number,
            blocks: [lane.blocks.lay_down(), lane.test.lay_down()],
            cells: [lane.cells, lane.test_cells],
            count: lane.locals.len(),
            rows: lane.rows,
        };
        let lanes = self.lanes.into_iter().map(lane).collect();
        let mut left = self.source.left.lock();
        left.work = Some(Work { algorithm: self.algorithm, plan, lanes });
        left.state = state.map(Arc::new).or(left.state.take()); // of a run that has not begun: that before
    }
}

/// How the lanes of `run` go on that was broken off, if rank 0 was in it and they can.
///
/// # Blocking
/// On all workers.
///
/// # Errors
/// A loss or a time-out.
pub(super) fn way_on(comm: &mut Comm, run: &Run, left: &Left) -> Result<Option<Way>> {
    let state = left.lock().state.clone();
    Way::agree(comm, run, state.as_deref())
}
