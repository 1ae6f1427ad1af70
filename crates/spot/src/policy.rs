//! Policies that select a layout for each interval.
//!
//! A [`Decider`] is a state machine that observes intervals and returns layouts, so it can also drive a real
//! run. [`POLICIES`] lists the policies that [`crate::replay`] supports. Some of them (checkpoint restart,
//! redundant computation) do their own accounting and are not deciders.

mod drift;
mod next_layout;
mod objective;
mod point_forecast;
mod stochastic;

use crate::account::Standing;
use crate::cost::CostModel;
use crate::forecast::{Kind, Settings};
use crate::{Error, Interval, Layout, Result};
pub use drift::Walk;
pub use next_layout::NextLayout;
pub use objective::{Aimed, Books};
pub use point_forecast::{BestNow, Planned};
pub use stochastic::Chances;

/// The advance notice that a policy gets of preemptions and arrivals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Only the machine count at the end of the previous interval is known, as in Parcae's published results.
    None,
    /// The current interval's arrivals and preemptions are known too.
    AtEvent,
    /// Like `AtEvent`, but a preempted machine gets 25 s of notice and drains its state.
    Seconds25,
    /// Like `Seconds25`, but the next interval is known too.
    Seconds120,
}

impl Notice {
    /// The command-line name of each variant.
    pub const WORDS: [(&str, Notice); 4] = [
        ("none", Notice::None),
        ("at-event", Notice::AtEvent),
        ("25s", Notice::Seconds25),
        ("120s", Notice::Seconds120),
    ];

    /// Parses a command-line name.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the name is unknown.
    pub fn parse(name: &str) -> Result<Notice> {
        let known = Notice::WORDS.iter().find(|(known, _)| *known == name);
        known.map(|(_, notice)| *notice).ok_or_else(|| {
            let names = Notice::WORDS.map(|(name, _)| name).join(", ");
            Error::usage(format!("unknown notice '{name}': expected one of {names}"))
        })
    }

    /// Returns the command-line name.
    pub fn word(self) -> &'static str {
        Notice::WORDS.iter().find(|(_, notice)| *notice == self).map_or("", |(word, _)| word)
    }

    /// Returns the number of intervals known in advance, including the current one.
    pub fn certain_intervals(self) -> usize {
        match self {
            Notice::None => 0,
            Notice::AtEvent | Notice::Seconds25 => 1,
            Notice::Seconds120 => 2,
        }
    }

    /// Returns whether a preempted machine drains its state before leaving.
    pub fn hands_over(self) -> bool {
        matches!(self, Notice::Seconds25 | Notice::Seconds120)
    }
}

/// The inputs to a policy decision.
#[derive(Clone, Copy, Debug)]
#[doc(alias = "Observation")]
pub struct Sight<'s> {
    /// Machines at the start of the interval.
    pub machines: u32,
    /// The known future intervals, starting with the one being decided. The policy has already observed them.
    pub certain: &'s [Interval],
}

impl Sight<'_> {
    /// Returns the machine count after the last known interval.
    pub fn known_machines(&self) -> u32 {
        self.certain.last().map_or(self.machines, Interval::after)
    }
}

/// The layout for the next interval and the reason for it.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// The target layout. It is adapted if fewer machines turn out to be available.
    pub layout: Layout,
    /// A human-readable explanation.
    pub why: String,
    /// Machines expected at the end of the next intervals, if the policy forecasts.
    pub forecast: Vec<u32>,
}

/// A policy that selects layouts online.
pub trait Decider {
    /// Records an interval. Call it once per interval, in order, as soon as the interval is known.
    fn observe(&mut self, interval: Interval);

    /// Selects the layout for the interval that is starting.
    fn decide(&mut self, standing: Standing, sight: Sight<'_>) -> Decision;
}

/// The name and description of a policy.
#[derive(Clone, Copy, Debug)]
pub struct PolicyName {
    /// The command-line name.
    pub word: &'static str,
    /// A one-line description.
    pub about: &'static str,
}

/// All policies, worst first.
pub const POLICIES: [PolicyName; 12] = [
    PolicyName {
        word: "on-demand",
        about: "on-demand instances, as many as the trace's peak, at the on-demand price",
    },
    PolicyName { word: "varuna", about: "checkpoints and restarts at every change (modelled, unchecked)" },
    PolicyName {
        word: "bamboo",
        about: "each machine also computes its neighbor's stage (modelled, unchecked)",
    },
    PolicyName { word: "oobleck", about: "combines pipelines of different depths (modelled, unchecked)" },
    PolicyName {
        word: "reactive",
        about: "best layout for the available machines, restarting from a checkpoint at every event",
    },
    PolicyName { word: "reactive-live", about: "best layout each interval with live migration, no forecast" },
    PolicyName { word: "parcae", about: "the published planner with the published forecast" },
    PolicyName { word: "persistence", about: "the published planner, assuming a constant machine count" },
    PolicyName {
        word: "persistence+hysteresis",
        about: "like persistence, but a change must gain 15 s of training",
    },
    PolicyName { word: "dunlin", about: "plans with preemption and arrival probabilities learned online" },
    PolicyName { word: "parcae-truth", about: "the published planner with perfect foresight" },
    PolicyName { word: "ideal", about: "best layout each interval with free migration: an upper bound" },
];

/// Creates the decider for the policy called `policy`, or returns `None` if that policy is not a decider.
///
/// # Errors
/// Returns the errors of [`Settings::check`].
pub fn decider<'a>(
    policy: &str,
    costs: &'a CostModel,
    interval_s: f64,
    notice: Notice,
) -> Result<Option<Box<dyn Decider + 'a>>> {
    let lowest = costs.profile().fewest_machines();
    let forecaster =
        |name: &str| Kind::named(name)?.make(&Settings { lowest, history: Some(12), ..Settings::default() });
    let planned = |name: &str, hysteresis_s: f64| {
        let planned = Planned::new(forecaster(name)?, costs, interval_s, hysteresis_s);
        Ok(Some(Box::new(planned) as Box<dyn Decider + 'a>))
    };
    match policy {
        "reactive-live" => Ok(Some(Box::new(BestNow::new(costs)))),
        "parcae" => planned("parcae", 0.0),
        "persistence" => planned("persistence", 0.0),
        "persistence+hysteresis" => planned("persistence", 15.0),
        "dunlin" => Ok(Some(Box::new(Chances::new(forecaster("hazard")?, costs, interval_s, notice)))),
        _ => Ok(None),
    }
}
