//! The interface between a [`Candidate`](super::candidate::Candidate) and its coordinator.

use super::Signature;
use dunlin::Result;
use dunlin::comm::Time;
use serde::{Deserialize, Serialize};

/// A leader's claim to a run, as the coordinator stores it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// The address at which the leader listens.
    pub(crate) address: String,
    /// The name of the leader's host.
    pub(crate) host: String,
    pub(crate) signature: Signature,
    /// The reason for which the leader released the claim, if it has.
    pub(crate) release: Option<Release>,
}

/// The reason for which a leader stops leading.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Release {
    /// The leader left, and any remaining workers continue the run.
    Resigned,
    /// The whole run failed or was interrupted.
    Stopped,
    /// Training is complete, and the result is saved.
    Finished,
}

/// What a candidate has observed about the leader's lease.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Liveness {
    /// The leader has renewed it while this candidate was watching.
    Renewed,
    Expired,
    Unknown,
}

/// The latest claim to a run.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// The coordinator's version of the claim. It is above zero and increases with every write.
    pub(crate) term: u64,
    pub(crate) claim: Claim,
    pub(crate) liveness: Liveness,
}

/// A run's leader lease in a coordinator. No method waits or reads a clock.
pub(crate) trait Lease: Send {
    /// Returns the latest claim, if there is one. `now` comes from this process's monotonic clock.
    fn read(&mut self, now: Time) -> Result<Option<Entry>>;

    /// Atomically replaces the claim that `read` returned with the term `previous`, which is zero if there was
    /// none. Returns the new term, or `None` if another process wrote first.
    fn replace(&mut self, previous: u64, claim: &Claim) -> Result<Option<u64>>;

    /// Extends the lease of the claim that this process wrote in `term`.
    fn renew(&mut self, term: u64) -> Result<()>;
}
