//! The delay that models must tolerate on a parameter server.

use crate::proximal::ASSUMED_STALENESS;
use dunlin::algorithm::TrainingContext;

/// Returns the number of consecutive clocks in which lanes may not see each other's updates. It is 1 without staleness.
pub(crate) fn concurrent_clocks(context: &TrainingContext) -> usize {
    let staleness = if context.lanes > 1 { context.staleness.unwrap_or(ASSUMED_STALENESS) } else { 0 };
    usize::try_from(staleness).unwrap_or(usize::MAX).saturating_add(1)
}
