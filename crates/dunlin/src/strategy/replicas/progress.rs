//! How far the other workers are, where nobody waits for all of them.

use crate::Result;
use crate::util::channel::THERE;
use dunlin_comm::{Buffer, Comm, Message, Time};

/// Tells the other `workers` that this one has come to `clock`.
pub(super) fn tell(comm: &mut Comm, workers: usize, clock: u64) -> Result<()> {
    let own = comm.rank();
    let mut others = (0..workers).filter(|worker| *worker != own);
    Ok(others.try_for_each(|worker| comm.send(worker, THERE, Message::new(&clock, Buffer::new())))?)
}

/// Takes in what others have told: the clock that each has come to.
pub(super) fn hear(comm: &mut Comm, others: &mut [u64]) -> Result<()> {
    let now = comm.now();
    while let Some(message) = comm.recv_deadline(THERE, None, now)? {
        let there = message.head()?;
        others.get_mut(message.from).into_iter().for_each(|clock| *clock = there);
    }
    Ok(())
}

/// How far the workers are on their way to the next evaluation.
#[derive(Debug, Default)]
pub(super) struct Race {
    /// When this worker set out for it.
    start: Option<Time>,
    /// The last clock that this worker has told the others to have come to, and those that they have.
    told: u64,
    others: Vec<u64>,
    /// When half of the workers were there.
    half: Option<Time>,
}

/// How much longer than half of the workers the others may take: by this part of the time that these took.
const GRACE: f64 = 0.25;

impl Race {
    /// All set out again.
    pub(super) fn begin(&mut self) {
        (self.start, self.half) = (None, None);
    }

    /// True if this worker, which has done `clock` clocks, is to leave out the rest up to `until`.
    pub(super) fn look(&mut self, comm: &mut Comm, workers: usize, clock: u64, until: u64) -> Result<bool> {
        let now = comm.now();
        let start = *self.start.get_or_insert(now);
        self.others.resize(workers, 0);
        hear(comm, &mut self.others)?;
        if clock >= until {
            if std::mem::replace(&mut self.told, clock) < clock {
                tell(comm, workers, clock)?;
            }
            return Ok(false);
        }
        if 2 * self.others.iter().filter(|there| **there >= until).count() < workers {
            return Ok(false);
        }
        let half = *self.half.get_or_insert(now);
        Ok(now.since(half).as_secs_f64() > GRACE * half.since(start).as_secs_f64())
    }
}
