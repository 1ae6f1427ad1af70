//! The recovery loop that built-in models, `dunlin.join` and pipeline workers share.
//!
//! ```text
//! resume ── interruption ──▶ policy ── recover ──▶ suspend ──▶ resume ─▶ ...
//!    │                         │
//!    ▼                         ▼
//! output                     error
//! ```
//! A [`Workload`] joins one generation of its [`Group`], restores its state and trains until it finishes or is
//! interrupted. The [`RecoveryPolicy`] decides whether it continues in the next generation, so every launch mode
//! reacts to a failure in the same way.

mod policy;

pub use crate::election::{Election, Leader};
pub use crate::failure_detector::FailureDetector;
pub use crate::membership::{Generation, Membership, NodeId, Quorum};
pub use policy::{Interruption, RecoveryPolicy, Role};

use crate::{Error, Result};

/// This process's view of the cluster that a [`Session`] recovers in.
pub trait Group {
    /// Returns the role of this process in the last generation, or `None` if the group does not recover.
    fn role(&self) -> Option<Role>;

    /// Prepares the next rendezvous, for example by excluding a failed worker.
    fn prepare_recovery(&self, interruption: &Interruption);
}

/// Work that can continue after the membership of its group `G` has changed.
pub trait Workload<G> {
    /// The result of the work.
    type Output;

    /// Joins the next generation of `group`, restores the state and continues the work.
    ///
    /// # Errors
    /// Returns the error that ended this generation.
    fn resume(&mut self, group: &G) -> Result<Self::Output>;

    /// Returns a value that changes whenever the work gets further. Failures count toward the restart limit while it
    /// stays the same.
    fn progress(&self) -> u64 {
        0
    }

    /// Called between an interruption and the next generation. Returns false to give up instead.
    fn suspend(&mut self, _interruption: &Interruption) -> bool {
        true
    }
}

/// A process's participation in a cluster, over any number of generations.
#[derive(Clone, Debug)]
pub struct Session<G> {
    group: G,
    policy: RecoveryPolicy,
}

impl<G: Group> Session<G> {
    /// Creates a session in `group`.
    pub fn new(group: G) -> Session<G> {
        Session { group, policy: RecoveryPolicy::default() }
    }

    /// Returns the group.
    pub fn group(&self) -> &G {
        &self.group
    }

    /// Runs `workload` until it finishes, recovering from interruptions.
    ///
    /// # Errors
    /// Returns the error that the session cannot recover from.
    pub fn run<W: Workload<G>>(&mut self, workload: &mut W) -> Result<W::Output> {
        workload.resume(&self.group).or_else(|error| self.recover(error, workload))
    }

    /// Works like [`Session::run`] for a workload that has already been interrupted by `error`.
    ///
    /// # Errors
    /// Returns the error that the session cannot recover from.
    pub fn recover<W: Workload<G>>(&mut self, mut error: Error, workload: &mut W) -> Result<W::Output> {
        loop {
            let Some(role) = self.group.role() else { return Err(self.policy.explain(error)) };
            let Some(interruption) = self.policy.decide(&error, role, || workload.progress()) else {
                return Err(self.policy.explain(error));
            };
            if !workload.suspend(&interruption) {
                return Err(self.policy.explain(error));
            }
            self.group.prepare_recovery(&interruption);
            error = match workload.resume(&self.group) {
                Ok(output) => return Ok(output),
                Err(error) => error,
            };
        }
    }
}
