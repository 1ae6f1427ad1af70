//! Synchronization strategies, which decide how lanes exchange updates. A strategy knows about lanes and
//! tables, but not about models.
//!
//! The training loop calls [`Strategy::next`] for a task, performs it and reports back through
//! [`Strategy::wrote`]. `next` is the only place where the loop waits.
//!
//! The submodules share these terms:
//!
//! - A *clock* counts a lane's units of work since the start of the run, including the initialization rounds
//!   of `Algorithm::begin`.
//! - A worker's *hosted* lanes are the lanes that it executes.
//! - The *lane tree* is a fixed binary tree whose leaves are the lanes. Sums over lanes follow it, so that
//!   they do not depend on the placement of the lanes.
//! - At a *synchronization point*, all lanes stop for an evaluation or a checkpoint ([`Strategy::meet`]).
//! - Under rotation, a *ring pass*, or *pass* for short, is one visit of every row block to every lane, and a
//!   *slot* is the index of a table among the rotating tables.
//! - A table is *partitioned* if its row blocks are distributed over the workers and no worker holds all of
//!   it.

pub mod allreduce;
pub mod async_rotation;
pub(crate) mod index_set;
pub mod ps;
pub mod replicas;
pub mod rotation;
pub(crate) mod row_blocks;
pub mod scheduled;
pub mod server;
pub mod solo;
pub(crate) mod sparse_transfer;

pub use crate::algorithm::strategy_spec::{DEFAULT_STALENESS, Staleness, StrategySpec};
pub use crate::util::stats::{BandwidthUsage, Report, mean_and_variance};

use crate::placement::Placement;
use crate::replica::overlap::OverlappedReduce;
use crate::table::Params;
use crate::{Result, Sums};
use async_rotation::order::Visit;
use dunlin_comm::Comm;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The lanes of a run, and the progress of those on this rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lanes {
    /// Number of lanes in the run.
    pub total: usize,
    /// The placement of lanes on workers.
    #[doc(alias = "placement")]
    pub hosting: Placement,
    /// The lanes on this rank.
    pub hosted: Range<usize>,
    /// Number of clocks that each hosted lane has completed.
    pub clocks: Vec<u64>,
}

impl Lanes {
    /// Creates the view of worker `rank`, with all of its lanes at `clock`.
    pub fn new(placement: Placement, rank: usize, clock: u64) -> Lanes {
        let hosted = placement.lanes_of(rank);
        Lanes { total: placement.lanes(), clocks: vec![clock; hosted.len()], hosted, hosting: placement }
    }

    /// Returns the least advanced hosted lane and its clock. Ties go to the lowest lane.
    pub fn slowest(&self) -> Option<(usize, u64)> {
        self.hosted.clone().zip(self.clocks.iter().copied()).min_by_key(|(lane, clock)| (*clock, *lane))
    }

    /// Returns the clock of the hosted lane `lane`.
    pub fn clock_mut(&mut self, lane: usize) -> &mut u64 {
        &mut self.clocks[lane - self.hosted.start]
    }
}

/// The next action of the training loop.
#[derive(Clone, Debug, PartialEq)]
pub enum Task {
    /// Run the next clock of a lane.
    Work {
        /// A hosted lane.
        lane: usize,
        /// The visiting row block; 0 if all rows are available.
        row_block: usize,
        /// Number of clocks that the lane has completed. Under `rotation:async`, this counts the clocks of
        /// earlier ring passes and the visits in the current one.
        clock: u64,
        /// The entry for the visit log, under strategies whose order of visits varies between runs.
        visit: Option<Visit>,
    },
    /// Call the model's `end_clock` with these sums. Either the clock has ended on all lanes and their
    /// updates are combined, or it has ended for one lane that has its own replica.
    EndClock(Sums),
    /// No task is ready. Check for stop requests, then ask again.
    #[doc(alias = "Poll")]
    LookAround,
    /// The hosted lanes have fallen behind the others and skip ahead to this clock.
    #[doc(alias = "Skip")]
    LeaveOut(u64),
    /// All hosted lanes have reached the requested clock.
    Reached,
}

/// The ranks on which tables are complete after [`Strategy::meet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GatherTarget {
    /// Every worker, with bitwise identical values. Partitioned tables stay partitioned.
    Everywhere,
    /// Rank 0, on which partitioned tables are gathered too. Must follow a synchronization with `Everywhere`.
    Rank0,
}

/// The progress of a lane between synchronization points. Greater values are more advanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LaneProgress {
    /// Number of completed clocks.
    pub clock: u64,
    /// Whether the lane has also synchronized its parameters after the last clock.
    #[doc(alias = "is_synchronized")]
    pub has_agreed: bool,
    /// Number of completed reductions over all lanes.
    pub sums: u64,
}

/// The state that a strategy holds for one lane.
#[derive(Debug, Default)]
pub struct StrategyState<'a> {
    /// Rows of partitioned tables, as (table, first row, padded bytes).
    pub rows: Vec<(usize, usize, &'a [u8])>,
    /// The lane's quantization residuals or its replica, as (table, padded bytes).
    #[doc(alias = "residuals")]
    pub carries: Vec<(u16, &'a [u8])>,
}

/// A method of exchanging updates between the lanes' views of the tables.
pub trait Strategy: Send {
    /// Returns an upper bound on the `clock` of the next task. The default is the clock of the most advanced
    /// hosted lane. The stop protocol uses it to choose a clock that no lane has passed.
    #[doc(alias = "max_clock")]
    fn furthest(&mut self, lanes: &Lanes) -> u64 {
        lanes.clocks.iter().copied().max().unwrap_or(0)
    }

    /// Returns the next task that brings all hosted lanes to clock `until`.
    ///
    /// # Blocking
    /// Waits for other lanes as the strategy's consistency guarantee requires. This is the only wait in the
    /// training loop.
    ///
    /// # Errors
    /// Returns [`dunlin_comm::Error::Lost`], or [`dunlin_comm::Error::Timeout`] naming the awaited rank.
    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task>;

    /// Returns a reduction that may overlap with the current lane's last unit of work in a clock.
    #[doc(alias = "overlap")]
    fn ahead<'a>(&'a mut self, _comm: &'a mut Comm) -> Option<OverlappedReduce<'a>> {
        None
    }

    /// Notifies the strategy that `lane` has written to the tables in `clock`, so that it can send and
    /// receive updates. `clock_sums` holds the clock's sums at the end of the clock and is `None` between
    /// units of work. Never blocks.
    ///
    /// # Errors
    /// Returns the same errors as [`Strategy::next`].
    #[doc(alias = "on_write")]
    fn wrote(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        lane: usize,
        clock: u64,
        clock_sums: Option<Sums>,
    ) -> Result<()>;

    /// Synchronizes the workers, so that the ranks given by `target` hold the complete, current tables. All
    /// workers call this once their lanes have completed `clock` clocks.
    ///
    /// # Blocking
    /// Waits for all workers.
    ///
    /// # Errors
    /// Returns the same errors as [`Strategy::next`].
    #[doc(alias = "synchronize")]
    fn meet(&mut self, comm: &mut Comm, params: &mut Params, clock: u64, target: GatherTarget) -> Result<()>;

    /// Gathers all rows of the rotating tables on the ranks given by `target`, if [`Strategy::meet`] left them
    /// distributed at the synchronization point after `clock` clocks. All workers call this before they save the
    /// tables or move lanes.
    ///
    /// # Blocking
    /// Waits for all workers.
    ///
    /// # Errors
    /// Returns the same errors as [`Strategy::next`].
    fn assemble(
        &mut self,
        _comm: &mut Comm,
        _params: &mut Params,
        _clock: u64,
        _target: GatherTarget,
    ) -> Result<()> {
        Ok(())
    }

    /// Under `rotation`, calls `visit` with each row block that the hosted lane `lane` holds. Valid after
    /// [`Strategy::meet`].
    fn visit_resident_rows(
        &mut self,
        _lane: usize,
        _params: &mut Params,
        _visit: &mut dyn FnMut(&Params, Range<usize>),
    ) {
    }

    /// Returns the state of the hosted lane `lane` that is not in the tables. Valid after [`Strategy::meet`].
    #[doc(alias = "lane_state")]
    fn keep(&self, _lane: usize) -> StrategyState<'_> {
        StrategyState::default()
    }

    /// Aborts the run between synchronization points and returns the progress of each hosted lane. Afterwards
    /// [`Strategy::keep`] returns each lane's full state. Returns `None` if lanes cannot continue from their
    /// own state.
    #[doc(alias = "abort")]
    fn break_off(&mut self, _params: &mut Params, _lanes: &Lanes) -> Option<Vec<LaneProgress>> {
        None
    }

    /// Returns the round state if this strategy schedules variables. A lane's clock is then its part of a
    /// round.
    fn rounds(&mut self) -> Option<&mut scheduled::Scheduled> {
        None
    }

    /// Returns the statistics collected on this worker so far.
    fn report(&self) -> &Report;
}

// Aliases for the names of earlier releases.
#[doc(hidden)]
pub use self::{
    BandwidthUsage as Managed, GatherTarget as Whole, LaneProgress as Stage, StrategyState as Kept,
};

#[doc(hidden)]
pub mod tokens {
    pub use crate::strategy::async_rotation::{AsyncRotation as Tokens, order, tokens_per_lane};
}
