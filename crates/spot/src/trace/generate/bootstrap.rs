//! Generates synthetic availability traces by resampling blocks of consecutive intervals from a reference
//! trace.

use super::{CommonParams, after_first};
use crate::Interval;
use crate::trace::Availability;
use dunlin_rng::stream;

/// Default block length in intervals. Blocks of half an hour are long enough to preserve bursts of
/// preemptions.
const BLOCK: usize = 30;

/// A moving-block bootstrap of the changes (Kuensch 1989). Blocks of `block` intervals are sampled with
/// replacement and concatenated. If a change would take the count below `lowest` or above the capacity, its
/// arrivals and preemptions are swapped.
#[derive(Clone, Debug, PartialEq)]
pub struct Bootstrap {
    /// The interval length, initial machine count and capacity.
    pub frame: CommonParams,
    /// Minimum machine count. Default: 0.
    pub lowest: u32,
    /// Block length in intervals. Default: 30, or the trace's length if shorter.
    pub block: usize,
    /// The (added, removed) counts of every interval of the reference trace except the first.
    pub changes: Vec<(u32, u32)>,
}

impl Bootstrap {
    /// Fits the generator to `reference`.
    pub fn fit(reference: &Availability, capacity: u32) -> Bootstrap {
        let changes: Vec<(u32, u32)> =
            after_first(reference).iter().map(|Interval { added, removed, .. }| (*added, *removed)).collect();
        let block = BLOCK.min(changes.len().max(1));
        Bootstrap { frame: CommonParams::from_reference(reference, capacity), lowest: 0, block, changes }
    }

    /// Generates `intervals` intervals.
    pub fn generate(&self, intervals: usize, seed: u64) -> Availability {
        let mut rng = stream(seed, "trace-bootstrap", &[]);
        let block = self.block.clamp(1, self.changes.len().max(1));
        let starts = self.changes.len().saturating_sub(block) + 1;
        let mut block_start = 0;
        self.frame.simulate(intervals, |index, machines| {
            let offset = (index - 1) % block;
            if offset == 0 {
                block_start = rng.below(starts);
            }
            let Some(&(added, removed)) = self.changes.get(block_start + offset) else { return (0, 0) };
            let after = i64::from(machines) + i64::from(added) - i64::from(removed);
            if (i64::from(self.lowest)..=i64::from(self.frame.capacity)).contains(&after) {
                (added, removed)
            } else {
                (removed, added)
            }
        })
    }
}
