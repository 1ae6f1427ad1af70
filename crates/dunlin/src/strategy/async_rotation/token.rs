//! Row blocks that circulate among the lanes (*tokens*), and each lane's record of their visits. A token
//! completes a *lap* when it has visited every lane once.

use crate::strategy::index_set::IndexSet;
use crate::table::Storage;
use serde::{Deserialize, Serialize};

/// A row block that circulates between the lanes.
#[derive(Clone, Debug)]
pub(super) struct Token {
    /// The index of its current lap, counted from 0 at the start of the run.
    pub(super) lap: u64,
    /// Lanes that it has visited in this lap.
    pub(super) visited: IndexSet,
    /// The lane that it visits next.
    pub(super) lane: usize,
    /// Its rows in each rotating table.
    pub(super) values: Vec<Storage>,
}

/// The wire header of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TokenHeader {
    pub(super) token: u32,
    pub(super) lane: u32,
    pub(super) lap: u64,
    pub(super) visited: IndexSet,
}

/// The tokens that a lane has seen: every token in the laps before `lap`, and a subset in `lap` and `lap +
/// 1`.
#[derive(Clone, Debug)]
pub(super) struct VisitHistory {
    /// The oldest unfinished lap.
    pub(super) lap: u64,
    seen: [IndexSet; 2],
}

impl VisitHistory {
    /// Creates the record of a lane that has finished all laps before `lap`.
    pub(super) fn new(lap: u64, tokens: usize) -> VisitHistory {
        VisitHistory { lap, seen: [IndexSet::new(tokens), IndexSet::new(tokens)] }
    }

    fn seen_in(&self, lap: u64) -> Option<&IndexSet> {
        self.seen.get(usize::try_from(lap.checked_sub(self.lap)?).ok()?)
    }

    /// Returns whether the lane has seen `token` in `lap`.
    pub(super) fn has(&self, lap: u64, token: usize) -> bool {
        lap < self.lap || self.seen_in(lap).is_some_and(|seen| seen.contains(token))
    }

    /// Returns the number of tokens seen in `lap`, which must be the current or the next lap.
    pub(super) fn count(&self, lap: u64) -> usize {
        self.seen_in(lap).map_or(0, IndexSet::count)
    }

    /// Records a visit in `lap`, which must be the current or the next lap.
    pub(super) fn record(&mut self, lap: u64, token: usize) {
        let ahead = lap.saturating_sub(self.lap).min(1) as usize;
        self.seen[ahead].insert(token);
    }

    /// Advances to the next lap if all `tokens` have been seen, and returns the finished lap.
    pub(super) fn end_lap(&mut self, tokens: usize) -> Option<u64> {
        if self.seen[0].count() < tokens {
            return None;
        }
        self.seen.swap(0, 1);
        self.seen[1].clear();
        self.lap += 1;
        Some(self.lap - 1)
    }
}
