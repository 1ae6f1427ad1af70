//! Communication errors and rank failures.

pub use dunlin_error::comm::{Error, RankFailure, Result};

// The released name of this type.
#[doc(hidden)]
pub use RankFailure as Lost;

/// A cause of failure that changes how the other ranks react. [`RankFailure`] is a released type and part of the wire
/// format, so it carries the cause only as the beginning of its text.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Cause {
    /// The rank missed its heartbeats. It may still be alive.
    NoHeartbeat,
    /// The rank sent heartbeats but stalled, and is evicted.
    NoProgress,
    /// The port of rank 0 refuses connections, so its failure is final.
    LeaderExited,
    /// Rank 0 closed the connection before this process had joined a generation.
    ClosedBeforeWelcome,
}

impl Cause {
    /// Returns the beginning of [`RankFailure::cause`].
    pub(crate) fn text(self) -> &'static str {
        match self {
            Cause::NoHeartbeat => "no heartbeat for",
            Cause::NoProgress => "no progress for",
            Cause::LeaderExited => "its process has exited",
            Cause::ClosedBeforeWelcome => "its connection closed before this process had joined",
        }
    }

    /// Returns whether this is the cause of `failure`.
    pub(crate) fn explains(self, failure: &RankFailure) -> bool {
        failure.cause.starts_with(self.text())
    }
}

/// Builds the failure report for a rank that crashed, hung or disconnected without reporting a failure
/// itself. Its last status is left empty.
pub(crate) fn unreported_failure(rank: usize, cause: String) -> RankFailure {
    RankFailure { rank, cause, held: String::new(), status: RankFailure::GONE }
}
