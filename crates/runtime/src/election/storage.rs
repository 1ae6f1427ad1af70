//! The leader lease in a bucket or a shared directory.
//!
//! The latest claim is the last takeover record of a [`CommitLog`], and its position is the term. The leader
//! keeps rewriting the object `heartbeat`. A candidate considers the lease expired once that object has not
//! changed for the lease time on its own clock, so the clocks of different hosts are never compared.
//!
//! A storage outage also stops the heartbeats of a healthy leader. Halfway through the lease, a candidate
//! therefore writes the object `probe`, and counts the second half only from the moment that this succeeded.
//! Any error restarts the count.

mod time_limited;

pub(super) use time_limited::TimeLimited;

use super::lease::{Claim, Entry, Lease, Liveness};
use dunlin::Result;
use dunlin::comm::Time;
use dunlin_store::{CommitLog, Storage};
use std::time::Duration;

const HEARTBEAT_KEY: &str = "heartbeat";
const PROBE_KEY: &str = "probe";

/// One run's lease in `S`.
pub(crate) struct StorageLease<S> {
    storage: S,
    log: CommitLog<S, Claim>,
    /// The unique name of this process in the log.
    node: String,
    duration: Duration,
    /// The last position of the log that was read or written, and the claim that is valid there.
    latest: (u64, Option<Claim>),
    /// The number of heartbeats that this process has written.
    heartbeats: u64,
    watch: Option<Watch>,
}

/// A heartbeat of the latest claim, and how long it has stayed the same.
struct Watch {
    heartbeat: Option<Vec<u8>>,
    phase: Phase,
}

#[derive(Clone, Copy)]
enum Phase {
    /// The heartbeat was first read at this time.
    Unchanged(Time),
    /// The probe has been written. The next read provides a time that is certain to be later.
    Probed,
    /// The storage accepted a write before this time.
    Writable(Time),
}

impl<S: Storage + Clone> StorageLease<S> {
    /// Creates a lease that lasts for `duration`. `node` must be unique to this process.
    pub(crate) fn new(storage: S, node: String, duration: Duration) -> StorageLease<S> {
        let log = CommitLog::new(storage.clone());
        StorageLease { storage, log, node, duration, latest: (0, None), heartbeats: 0, watch: None }
    }

    /// Reads the heartbeat and compares it with the `previous` one.
    fn check_heartbeat(&mut self, previous: Option<Watch>, now: Time) -> Result<Liveness> {
        let heartbeat = self.storage.get(HEARTBEAT_KEY)?;
        let is_overdue = |since: Time| now.since(since) >= self.duration / 2;
        let (phase, liveness) = match previous {
            None => (Phase::Unchanged(now), Liveness::Unknown),
            Some(watch) if watch.heartbeat != heartbeat => (Phase::Unchanged(now), Liveness::Renewed),
            Some(Watch { phase, .. }) => match phase {
                Phase::Unchanged(since) if is_overdue(since) => {
                    self.storage.put(PROBE_KEY, b"\n")?;
                    (Phase::Probed, Liveness::Unknown)
                }
                Phase::Probed => (Phase::Writable(now), Liveness::Unknown),
                Phase::Writable(since) if is_overdue(since) => (phase, Liveness::Expired),
                _ => (phase, Liveness::Unknown),
            },
        };
        self.watch = Some(Watch { heartbeat, phase });
        Ok(liveness)
    }
}

impl<S: Storage + Clone> Lease for StorageLease<S> {
    fn read(&mut self, now: Time) -> Result<Option<Entry>> {
        let mut previous = self.watch.take();
        let term = self.log.end()?;
        if term != self.latest.0 {
            let claim = self.log.tail()?.map(|record| record.payload);
            (self.latest, previous) = ((self.log.next_position() - 1, claim), None);
        }
        let (term, Some(claim)) = self.latest.clone() else { return Ok(None) };
        let liveness = match claim.release.is_some() || self.log.term() == Some(term) {
            true => Liveness::Unknown,
            false => self.check_heartbeat(previous, now)?,
        };
        Ok(Some(Entry { term, claim, liveness }))
    }

    fn replace(&mut self, previous: u64, claim: &Claim) -> Result<Option<u64>> {
        // A log with only damaged records has no claim, but its positions are occupied.
        let term = if previous == 0 { self.latest.0 } else { previous } + 1;
        if !self.log.take_over_at(term, &self.node, claim)? {
            return Ok(None);
        }
        (self.latest, self.watch) = ((term, Some(claim.clone())), None);
        Ok(Some(term))
    }

    fn renew(&mut self, term: u64) -> Result<()> {
        self.heartbeats += 1;
        // The size is constant because an upload is verified by its size, which another writer could change.
        self.storage.put(HEARTBEAT_KEY, format!("{term:020} {:020}\n", self.heartbeats).as_bytes())
    }
}
