//! Progress announcements for strategies that do not wait for every worker.

use crate::Result;
use crate::util::channel::PROGRESS;
use dunlin_comm::{Buffer, Comm, Message, Time};

/// Announces to the other workers that this one has reached `clock`.
pub(super) fn announce(comm: &mut Comm, workers: usize, clock: u64) -> Result<()> {
    let rank = comm.rank();
    let mut peers = (0..workers).filter(|worker| *worker != rank);
    Ok(peers.try_for_each(|worker| comm.send(worker, PROGRESS, Message::new(&clock, Buffer::new())))?)
}

/// Updates `peer_clocks` with the clocks that other workers have announced.
pub(super) fn receive_progress(comm: &mut Comm, peer_clocks: &mut [u64]) -> Result<()> {
    let now = comm.now();
    while let Some(message) = comm.recv_deadline(PROGRESS, None, now)? {
        let reached = message.head()?;
        peer_clocks.get_mut(message.from).into_iter().for_each(|clock| *clock = reached);
    }
    Ok(())
}

/// The progress of all workers toward the next synchronization point.
#[derive(Debug, Default)]
pub(super) struct StragglerTracker {
    /// The time at which this worker started the current interval.
    start: Option<Time>,
    /// The last clock that this worker announced; `peer_clocks` holds those of the other workers.
    announced: u64,
    peer_clocks: Vec<u64>,
    /// The time at which half of the workers had arrived.
    half_arrived_at: Option<Time>,
}

/// Extra time granted to stragglers, as a fraction of the time that the faster half took.
const GRACE_FRACTION: f64 = 0.25;

impl StragglerTracker {
    /// Starts a new interval.
    pub(super) fn begin(&mut self) {
        (self.start, self.half_arrived_at) = (None, None);
    }

    /// Returns whether this worker, which has completed `clock` clocks, should skip ahead to `until`.
    pub(super) fn should_skip(
        &mut self,
        comm: &mut Comm,
        workers: usize,
        clock: u64,
        until: u64,
    ) -> Result<bool> {
        let now = comm.now();
        let start = *self.start.get_or_insert(now);
        self.peer_clocks.resize(workers, 0);
        receive_progress(comm, &mut self.peer_clocks)?;
        if clock >= until {
            if std::mem::replace(&mut self.announced, clock) < clock {
                announce(comm, workers, clock)?;
            }
            return Ok(false);
        }
        if 2 * self.peer_clocks.iter().filter(|reached| **reached >= until).count() < workers {
            return Ok(false);
        }
        let half_arrived_at = *self.half_arrived_at.get_or_insert(now);
        Ok(now.since(half_arrived_at).as_secs_f64()
            > GRACE_FRACTION * half_arrived_at.since(start).as_secs_f64())
    }
}
