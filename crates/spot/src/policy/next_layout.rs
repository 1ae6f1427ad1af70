//! A single decision from a history of machine counts, for `dunlin spot plan`.

use super::{Decision, Notice, Observation, OnlinePolicy};
use crate::account::PlanState;
use crate::profile::Profile;
use crate::trace::Availability;
use crate::{Error, Interval, Layout, Result};

/// A policy's decision after a history of machine counts.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct NextLayout {
    /// The layout before the decision.
    pub current: Layout,
    /// The machine count at the end of the history.
    pub machines: u32,
    /// The selected layout and the reason for it.
    pub decision: Decision,
}

impl NextLayout {
    /// Feeds `history` to a newly created `policy` and returns its next decision.
    ///
    /// The history ends with the intervals that `notice` reveals in advance. The `current` layout defaults to
    /// the fastest one for the machines before those intervals.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `current` does not fit on those machines.
    pub fn decide(
        policy: &mut dyn OnlinePolicy,
        profile: &Profile,
        history: &Availability,
        notice: Notice,
        current: Option<Layout>,
    ) -> Result<NextLayout> {
        history.intervals.iter().for_each(|&interval| policy.observe(interval));
        let past_count = history.intervals.len().saturating_sub(notice.known_intervals());
        let (past, known_intervals) = history.intervals.split_at(past_count);
        let observation =
            Observation { machines: past.last().map_or(0, Interval::after), certain: known_intervals };
        let current = current.unwrap_or_else(|| profile.best(observation.machines));
        if current.machines() > observation.machines {
            return Err(Error::usage(format!(
                "--layout {current} needs {} machines, but the history has only {}",
                current.machines(),
                observation.machines
            )));
        }
        let (machines, minimum) = (observation.known_machines(), profile.min_machines());
        let decision = if machines < minimum {
            let why = format!("no layout fits on {machines} machines; waiting for at least {minimum}");
            Decision { layout: Layout::IDLE, why, forecast: Vec::new() }
        } else {
            policy.decide(PlanState { layout: current, owed_ms: 0.0 }, observation)
        };
        Ok(NextLayout { current, machines, decision })
    }
}
