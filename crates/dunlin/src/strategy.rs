//! Strategies: how updates travel. An object chosen by a word; it knows lanes and tables, never a model.
//!
//! The training loop asks [`Strategy::next`] what to do, which is the only place where it waits, does it, and
//! reports [`Strategy::wrote`]. Clocks count units of work per lane from the start of the run, the rounds of
//! `begin` included.

pub mod allreduce;
pub mod async_rotation;
mod index_set;
pub mod ps;
pub mod replicas;
pub mod rotation;
mod row_blocks;
pub mod scheduled;
pub mod server;
pub mod solo;
pub(crate) mod sparse_transfer;

pub use crate::algorithm::strategy_spec::{DEFAULT_STALENESS, Staleness, StrategySpec};
pub use crate::util::stats::{Managed, Report, mean_and_variance};

use crate::placement::Hosting;
use crate::replica::overlap::Ahead;
use crate::table::Params;
use crate::{Result, Sums};
use async_rotation::order::Visit;
use dunlin_comm::Comm;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The lanes of a run and those that this rank hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lanes {
    /// Number of lanes in the run.
    pub total: usize,
    /// Which worker hosts which.
    pub hosting: Hosting,
    /// The lanes hosted here.
    pub hosted: Range<usize>,
    /// How many clocks each hosted lane has done.
    pub clocks: Vec<u64>,
}

impl Lanes {
    /// Those of worker `rank`, which have all done `clock` clocks.
    pub fn new(hosting: Hosting, rank: usize, clock: u64) -> Lanes {
        let hosted = hosting.lanes_of(rank);
        Lanes { total: hosting.lanes(), clocks: vec![clock; hosted.len()], hosted, hosting }
    }

    /// The hosted lane that is furthest behind (the first of several) and its clock.
    pub fn slowest(&self) -> Option<(usize, u64)> {
        self.hosted.clone().zip(self.clocks.iter().copied()).min_by_key(|(lane, clock)| (*clock, *lane))
    }

    /// The clock of hosted lane `lane`.
    pub fn clock_mut(&mut self, lane: usize) -> &mut u64 {
        &mut self.clocks[lane - self.hosted.start]
    }
}

/// What the training loop is to do next.
#[derive(Clone, Debug, PartialEq)]
pub enum Task {
    /// The next clock of this lane.
    Work {
        /// A hosted lane.
        lane: usize,
        /// The block of rows that is at hand; 0 where all rows are.
        row_block: usize,
        /// Which clock it is: that many the lane has done before, in all or, where rows wander freely, in this lap
        /// and those before it.
        clock: u64,
        /// How the visit of this row block is written down, where it may come at another time in another run.
        visit: Option<Visit>,
    },
    /// A clock has ended everywhere and the tables are combined, or it has ended for a lane that has tables of its own: call the
    /// model's `end_clock` with these sums.
    EndClock(Sums),
    /// Nothing yet; ask again once it is known whether to go on.
    LookAround,
    /// Others are there and the lanes here are behind: they leave out their clocks up to this one.
    LeaveOut(u64),
    /// All hosted lanes have reached the clock that was asked for.
    Reached,
}

/// Where tables are complete once all workers have met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whole {
    /// On every worker, with the same bits; those that are spread over the workers for good stay so.
    Everywhere,
    /// After that, on rank 0 those that are spread too.
    Rank0,
}

/// How far a lane is in the middle of a run: more is further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stage {
    /// Clocks that it has done.
    pub clock: u64,
    /// It has also agreed with others on the last of them.
    pub has_agreed: bool,
    /// How often all lanes have come to a sum.
    pub sums: u64,
}

/// What a strategy keeps for a lane.
#[derive(Debug, Default)]
pub struct Kept<'a> {
    /// Rows of spread tables: table, first row, numbers with padding.
    pub rows: Vec<(usize, usize, &'a [u8])>,
    /// What rounding has left of the lane's updates, or what the lane has for itself: table, numbers with padding.
    pub carries: Vec<(u16, &'a [u8])>,
}

/// How updates travel between the lanes' views of the tables.
pub trait Strategy: Send {
    /// The task that `next` gives next is no clock beyond the one after so many: by default the one of the hosted lane
    /// that has gone furthest. All lanes can stop at a clock that none has gone beyond.
    fn furthest(&mut self, lanes: &Lanes) -> u64 {
        lanes.clocks.iter().copied().max().unwrap_or(0)
    }

    /// What to do next so that all hosted lanes get to clock `until`.
    ///
    /// # Blocking
    /// The only wait of the training loop: on other lanes, as far as this strategy's promise asks for it.
    ///
    /// # Errors
    /// [`dunlin_comm::Error::Lost`], [`dunlin_comm::Error::Timeout`] naming whom it waited for.
    fn next(&mut self, comm: &mut Comm, params: &mut Params, lanes: &Lanes, until: u64) -> Result<Task>;

    /// What may be summed while the lane at work does its last unit of a clock.
    fn ahead<'a>(&'a mut self, _comm: &'a mut Comm) -> Option<Ahead<'a>> {
        None
    }

    /// Lane `lane` has written to the tables in its clock `clock`: updates may go out, and come in. With the sums of the clock once it
    /// is done, `None` between two units of work. Never waits.
    ///
    /// # Errors
    /// As `next`.
    fn wrote(
        &mut self,
        comm: &mut Comm,
        params: &mut Params,
        lane: usize,
        clock: u64,
        done: Option<Sums>,
    ) -> Result<()>;

    /// Called on all workers once their lanes have all done `clock` clocks: makes the tables complete, as `whole` says.
    ///
    /// # Blocking
    /// On all workers.
    ///
    /// # Errors
    /// As `next`.
    fn meet(&mut self, comm: &mut Comm, params: &mut Params, clock: u64, whole: Whole) -> Result<()>;

    /// After [`Strategy::meet`]: what stays with hosted lane `lane` and is in no table.
    fn keep(&self, _lane: usize) -> Kept<'_> {
        Kept::default()
    }

    /// The run is broken off between two meetings: from now on [`Strategy::keep`] gives all that each hosted lane has. Says how far each is;
    /// `None` if lanes have nothing to go on from by themselves.
    fn break_off(&mut self, _params: &mut Params, _lanes: &Lanes) -> Option<Vec<Stage>> {
        None
    }

    /// The rounds of variables, if this strategy has such: then a clock of a lane is its part of a round.
    fn rounds(&mut self) -> Option<&mut scheduled::Scheduled> {
        None
    }

    /// What was measured so far on this worker.
    fn report(&self) -> &Report;
}

// Aliases for the paths of earlier releases.

#[doc(hidden)]
pub mod tokens {
    pub use crate::strategy::async_rotation::{Tokens, order, tokens_per_lane};
}
