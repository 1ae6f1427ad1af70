//! A single decision from a history of machine counts, for `dunlin spot plan`.

use super::{Decider, Decision, Notice, Sight};
use crate::account::Standing;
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
    /// Feeds `history` to a new `decider` and returns its next decision.
    ///
    /// The history ends with the intervals that `notice` reveals in advance. The `current` layout defaults to
    /// the fastest one for the machines before those intervals.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `current` does not fit on those machines.
    pub fn decide(
        decider: &mut dyn Decider,
        profile: &Profile,
        history: &Availability,
        notice: Notice,
        current: Option<Layout>,
    ) -> Result<NextLayout> {
        history.intervals.iter().for_each(|&interval| decider.observe(interval));
        let past_count = history.intervals.len().saturating_sub(notice.certain_intervals());
        let (past, certain) = history.intervals.split_at(past_count);
        let observation = Sight { machines: past.last().map_or(0, Interval::after), certain };
        let current = current.unwrap_or_else(|| profile.best(observation.machines));
        if current.machines() > observation.machines {
            return Err(Error::usage(format!(
                "--layout {current} needs {} machines, but the history has only {}",
                current.machines(),
                observation.machines
            )));
        }
        let (machines, minimum) = (observation.known_machines(), profile.fewest_machines());
        let decision = if machines < minimum {
            let why = format!("no layout fits on {machines} machines; waiting for at least {minimum}");
            Decision { layout: Layout::IDLE, why, forecast: Vec::new() }
        } else {
            decider.decide(Standing { layout: current, owed_ms: 0.0 }, observation)
        };
        Ok(NextLayout { current, machines, decision })
    }
}
