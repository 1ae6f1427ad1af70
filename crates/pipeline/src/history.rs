//! The most recent committed steps, which every worker holds along with its layers.
//!
//! The ledger can lag behind training, because it is uploaded in segments or because the disk is full. If the
//! leader then fails, its successor continues from the workers' layers and completes the ledger from their
//! history.

use crate::ledger::Event;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Number of steps in a history. A leader waits for its ledger before it gets this far ahead of it.
pub(crate) const HISTORY_STEPS: usize = 1024;

/// A committed step. See [`Event::Step`].
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Commit {
    pub(crate) step: u64,
    pub(crate) samples: u32,
    pub(crate) digest: u64,
    pub(crate) loss: f64,
    pub(crate) seconds: f64,
}

impl From<Commit> for Event {
    fn from(Commit { step, samples, digest, loss, seconds }: Commit) -> Event {
        Event::Step { step, samples, digest: format!("{digest:016x}"), loss, seconds }
    }
}

/// Up to [`HISTORY_STEPS`] consecutive commits.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct History(VecDeque<Commit>);

impl History {
    /// Appends `commit`, unless it is already the last one.
    pub(crate) fn push(&mut self, commit: Commit) {
        if self.last().is_some_and(|last| last.step == commit.step) {
            return;
        }
        if self.0.len() >= HISTORY_STEPS {
            self.0.pop_front();
        }
        self.0.push_back(commit);
    }

    /// Forgets the commits of `step` and all later steps.
    pub(crate) fn truncate(&mut self, step: u64) {
        self.0.retain(|commit| commit.step < step);
    }

    pub(crate) fn last(&self) -> Option<Commit> {
        self.0.back().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the commits of `step` and all later steps.
    pub(crate) fn since(&self, step: u64) -> impl Iterator<Item = Commit> {
        self.0.iter().copied().filter(move |commit| commit.step >= step)
    }
}
