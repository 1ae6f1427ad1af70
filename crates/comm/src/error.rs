//! Communication errors and rank failures.

pub use dunlin_error::comm::{Error, RankFailure, Result};

// The released name of this type.
#[doc(hidden)]
pub use RankFailure as Lost;

/// Builds the failure report for a rank that crashed, hung or disconnected without reporting a failure
/// itself. Its last status is left empty.
pub(crate) fn unreported_failure(rank: usize, cause: String) -> RankFailure {
    RankFailure { rank, cause, held: String::new(), status: RankFailure::GONE }
}
