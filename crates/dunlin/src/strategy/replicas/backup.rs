//! `allreduce:backup=B` (Chen et al. 2016, synchronous SGD with backup workers): a step does not wait for its B slowest workers.
//!
//! ```text
//! g ← Σ over lanes that were computed        divided by the samples of these
//! ```
//! Here no worker is spare, as machines are slow by turns. One that is among the last leaves out those of its lanes that it has not begun and
//! joins the others, at least one lane further. All lanes stay the same. Conserved: every lane does each clock, or it is counted as left out.

use super::progress::hear;
use crate::Result;
use crate::strategy::Lanes;
use dunlin_comm::Comm;

/// How the workers come to the end of a step.
#[derive(Debug)]
pub(super) struct Backup {
    /// How many are not waited for.
    count: usize,
    /// The clocks that the others have come to.
    others: Vec<u64>,
}

impl Backup {
    pub(super) fn new(workers: usize, count: usize) -> Backup {
        // After losses there may be fewer workers than when it was asked for.
        Backup { count: count.min(workers.saturating_sub(1)), others: vec![0; workers] }
    }

    /// True if so many have come to `clock` that this worker, which has not, is to join them.
    pub(super) fn is_over(&mut self, comm: &mut Comm, clock: u64) -> Result<bool> {
        hear(comm, &mut self.others)?;
        let there = self.others.iter().filter(|other| **other >= clock).count();
        Ok(there + self.count >= self.others.len())
    }

    /// The lane that is next in `clock`: of those that have not done it, the first from a place on that moves.
    pub(super) fn next(&self, lanes: &Lanes, clock: u64) -> usize {
        let count = lanes.clocks.len();
        let from = clock as usize % count;
        let order = (from..from + count).map(|place| place % count);
        let next = order.into_iter().find(|place| lanes.clocks[*place] <= clock);
        lanes.hosted.start + next.unwrap_or(0)
    }
}
