//! The interface to a leader election. This crate has no consensus protocol: implementations rely on a service
//! such as etcd, or on conditional writes to storage.

use crate::Result;
use std::sync::Arc;

/// An elected leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The `host:port` at which it listens.
    pub address: String,
    /// A number that increases with each new leader.
    pub term: u64,
}

impl Leader {
    /// Describes the leader of `term`.
    pub fn new(address: impl Into<String>, term: u64) -> Leader {
        Leader { address: address.into(), term }
    }
}

/// One process's access to an election. The coordinator is consulted during every rendezvous, and never during
/// training.
pub trait Election: Send + Sync {
    /// Returns the leader, and elects the candidate at `address` if there is none. Returns `None` while the
    /// coordinator is unavailable.
    fn campaign(&self, address: &str) -> Option<Leader>;

    /// Reports that the address of `leader` refused a connection. Its process has exited, so its lease need not be
    /// awaited.
    fn report_dead(&self, _leader: &Leader) {}

    /// Returns whether `leader` may have failed, because no campaign has seen it renew its lease yet.
    fn is_unconfirmed(&self, _leader: &Leader) -> bool {
        false
    }

    /// Checks whether further campaigns can find a leader.
    ///
    /// # Errors
    /// Returns an error that ends the rendezvous. Its status is 0 if the run has finished.
    fn check(&self) -> Result<()> {
        Ok(())
    }

    /// Returns whether this process has been replaced as the leader since its last campaign. Never blocks.
    fn is_deposed(&self) -> bool {
        false
    }

    /// Records that the run has finished, if this process is the leader. The run's other candidates then fail
    /// [`Election::check`] instead of taking over.
    fn finish(&self) {}
}

/// A callback that receives the address of this process and returns the leader's, or `None` while there is no
/// leader. This process is the leader if the two are equal.
pub type LeaderResolver = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// A resolver is an election without terms.
impl Election for LeaderResolver {
    fn campaign(&self, address: &str) -> Option<Leader> {
        self(address).map(|address| Leader::new(address, 0))
    }
}
