//! Row blocks that circulate among the lanes (*tokens*), and each lane's record of their visits. A token
//! completes a *pass* when it has visited every lane once.

use crate::strategy::index_set::IndexSet;
use crate::table::Storage;
use serde::{Deserialize, Serialize};

/// A row block that circulates between the lanes.
#[derive(Clone, Debug)]
pub(super) struct Token {
    /// The index of its current pass, counted from 0 at the start of the run.
    pub(super) pass: u64,
    /// Lanes that it has visited in this pass.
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
    pub(super) pass: u64,
    pub(super) visited: IndexSet,
}

/// The tokens that a lane has seen: every token in the passes before `pass`, and a subset in `pass` and
/// `pass + 1`.
#[derive(Clone, Debug)]
pub(super) struct VisitHistory {
    /// The oldest unfinished pass.
    pub(super) pass: u64,
    seen: [IndexSet; 2],
}

impl VisitHistory {
    /// Creates the record of a lane that has finished all passes before `pass`.
    pub(super) fn new(pass: u64, tokens: usize) -> VisitHistory {
        VisitHistory { pass, seen: [IndexSet::new(tokens), IndexSet::new(tokens)] }
    }

    fn seen_in(&self, pass: u64) -> Option<&IndexSet> {
        self.seen.get(usize::try_from(pass.checked_sub(self.pass)?).ok()?)
    }

    /// Returns whether the lane has seen `token` in `pass`.
    pub(super) fn has(&self, pass: u64, token: usize) -> bool {
        pass < self.pass || self.seen_in(pass).is_some_and(|seen| seen.contains(token))
    }

    /// Returns the number of tokens seen in `pass`, which must be the current or the next pass.
    pub(super) fn count(&self, pass: u64) -> usize {
        self.seen_in(pass).map_or(0, IndexSet::count)
    }

    /// Records a visit in `pass`, which must be the current or the next pass.
    pub(super) fn record(&mut self, pass: u64, token: usize) {
        let ahead = pass.saturating_sub(self.pass).min(1) as usize;
        self.seen[ahead].insert(token);
    }

    /// Advances to the next pass if all `tokens` have been seen, and returns the finished pass.
    pub(super) fn end_pass(&mut self, tokens: usize) -> Option<u64> {
        if self.seen[0].count() < tokens {
            return None;
        }
        self.seen.swap(0, 1);
        self.seen[1].clear();
        self.pass += 1;
        Some(self.pass - 1)
    }
}
