//! The delay that models must tolerate on a parameter server.

use crate::proximal::ASSUMED_STALENESS;
use dunlin::algorithm::TrainingContext;

/// Returns the staleness bound that a model plans for. `asp` has none of its own.
fn assumed_bound(staleness: Option<u64>) -> u64 {
    staleness.unwrap_or(ASSUMED_STALENESS).min(1 << 20)
}

/// Returns the maximum age τ, in clocks, of the weights that a step is computed from.
pub(crate) fn max_delay(staleness: Option<u64>) -> u64 {
    2 * assumed_bound(staleness) + 1
}

/// Returns the number of consecutive clocks in which lanes may not see each other's updates. It is 1 without staleness.
pub(crate) fn concurrent_clocks(context: &TrainingContext) -> usize {
    if context.lanes > 1 { assumed_bound(context.staleness) as usize + 1 } else { 1 }
}
