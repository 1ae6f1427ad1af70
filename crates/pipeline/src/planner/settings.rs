//! Settings of the planner that the ledger stores as remarks. The set of events is frozen, but a replay needs them.

use crate::ledger::Event;
use std::fmt::Display;
use std::str::FromStr;

/// The text that precedes a setting's value. Stored ledgers contain it, so it must not change.
pub(super) struct Setting(&'static str);

pub(super) const CHECKPOINT_INTERVAL: Setting =
    Setting("the leader keeps no copy of the model; seconds between checkpoints: ");
pub(super) const MIN_STAGES: Setting = Setting(
    "the model, its optimizer and its gradients exceed a worker's memory; minimum number of stages: ",
);
pub(super) const MEMORY: Setting = Setting("sizing the stages for the workers' memory, in MiB: ");

impl Setting {
    /// Returns the event from which the planner learns `value`.
    pub(super) fn announce(&self, value: impl Display) -> Event {
        Event::Remark { text: format!("{}{value}", self.0) }
    }

    /// Returns the value, if `remark` announces this setting.
    pub(super) fn parse<T: FromStr>(&self, remark: &str) -> Option<T> {
        remark.strip_prefix(self.0)?.parse().ok()
    }
}
