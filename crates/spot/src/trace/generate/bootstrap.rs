//! Block bootstrap of a trace.

use super::{Frame, after_first};
use crate::Interval;
use crate::trace::Availability;
use dunlin_rng::stream;

/// Default block length in intervals. Half an hour keeps bursts together.
const BLOCK: usize = 30;

/// A moving-block bootstrap of the changes (Kuensch 1989). Blocks of `block` intervals are sampled with
/// replacement and concatenated. If a change would take the count below `lowest` or above the capacity, its
/// arrivals and preemptions are swapped.
#[derive(Clone, Debug, PartialEq)]
pub struct Bootstrap {
    /// Interval, start and capacity.
    pub frame: Frame,
    /// Minimum machine count. Default: 0.
    pub lowest: u32,
    /// Block length in intervals. Default: 30, or the trace's length if shorter.
    pub block: usize,
    /// Added and removed in every interval of the given trace but the first.
    pub changes: Vec<(u32, u32)>,
}

impl Bootstrap {
    /// Fits the generator to `like`.
    pub fn fit(like: &Availability, capacity: u32) -> Bootstrap {
        let changes: Vec<(u32, u32)> =
            after_first(like).iter().map(|Interval { added, removed, .. }| (*added, *removed)).collect();
        let block = BLOCK.min(changes.len().max(1));
        Bootstrap { frame: Frame::of(like, capacity), lowest: 0, block, changes }
    }

    /// Generates `intervals` intervals.
    pub fn generate(&self, intervals: usize, seed: u64) -> Availability {
        let mut rng = stream(seed, "trace-bootstrap", &[]);
        let block = self.block.clamp(1, self.changes.len().max(1));
        let starts = self.changes.len().saturating_sub(block) + 1;
        let mut from = 0;
        self.frame.walk(intervals, |at, now| {
            let within = (at - 1) % block;
            if within == 0 {
                from = rng.below(starts);
            }
            let Some(&(added, removed)) = self.changes.get(from + within) else { return (0, 0) };
            let after = i64::from(now) + i64::from(added) - i64::from(removed);
            if (i64::from(self.lowest)..=i64::from(self.frame.capacity)).contains(&after) {
                (added, removed)
            } else {
                (removed, added)
            }
        })
    }
}
