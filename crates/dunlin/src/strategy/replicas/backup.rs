//! `allreduce:backup=B`: synchronous SGD with backup workers (Chen et al. 2016). A step does not wait for its
//! B slowest workers.
//!
//! ```text
//! g ← Σ over the computed lanes        divided by their number of samples
//! ```
//! No worker is a dedicated spare, because different machines are slow at different times. A straggler
//! computes at least one lane, skips those that it has not started, and joins the reduction. All replicas
//! stay identical. Invariant: every clock of every lane is either computed or counted as skipped.

use super::progress::receive_progress;
use crate::Result;
use crate::strategy::Lanes;
use dunlin_comm::Comm;

/// The progress of all workers within a step.
#[derive(Debug)]
pub(super) struct Backup {
    /// Number of workers that a step does not wait for.
    count: usize,
    /// The clocks that the other workers have reached.
    peer_clocks: Vec<u64>,
}

impl Backup {
    pub(super) fn new(workers: usize, count: usize) -> Backup {
        // Failures may have left fewer workers than the run started with.
        Backup { count: count.min(workers.saturating_sub(1)), peer_clocks: vec![0; workers] }
    }

    /// Returns whether enough workers have reached `clock` that this one should skip its remaining lanes.
    pub(super) fn should_skip(&mut self, comm: &mut Comm, clock: u64) -> Result<bool> {
        receive_progress(comm, &mut self.peer_clocks)?;
        let arrived = self.peer_clocks.iter().filter(|other| **other >= clock).count();
        Ok(arrived + self.count >= self.peer_clocks.len())
    }

    /// Returns the next lane that has not computed `clock`, searching from an offset that rotates with the
    /// clock.
    pub(super) fn next(&self, lanes: &Lanes, clock: u64) -> usize {
        let count = lanes.clocks.len();
        let offset = clock as usize % count;
        let order = (offset..offset + count).map(|index| index % count);
        let next = order.into_iter().find(|index| lanes.clocks[*index] <= clock);
        lanes.hosted.start + next.unwrap_or(0)
    }
}
