//! Policies that select a layout for each interval.
//!
//! An [`OnlinePolicy`] is a state machine that observes intervals and returns layouts, so it can also drive a
//! real run. [`POLICIES`] lists the policies that [`crate::replay`] supports. Some of them (checkpoint
//! restart, redundant computation) do their own accounting and do not implement that trait.

mod availability;
mod next_layout;
mod objective;
mod point_forecast;
mod stochastic;

use crate::account::PlanState;
use crate::cost::CostModel;
use crate::forecast::{ForecasterKind, Settings};
use crate::{Error, Interval, Layout, Result};
pub use availability::AvailabilityEstimator;
pub use next_layout::NextLayout;
pub use objective::{ObjectivePolicy, RunTotals};
pub use point_forecast::{GreedyPolicy, PointForecastPolicy};
pub use stochastic::StochasticPolicy;

#[doc(hidden)]
pub use crate::compat::policy::*;

/// The advance notice that a policy gets of preemptions and arrivals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Only the machine count at the end of the previous interval is known, as in Parcae's paper.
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
    pub const NAMES: [(&str, Notice); 4] = [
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
        let entry = Notice::NAMES.iter().find(|(known, _)| *known == name);
        entry.map(|(_, notice)| *notice).ok_or_else(|| {
            let names = Notice::NAMES.map(|(name, _)| name).join(", ");
            Error::usage(format!("unknown notice '{name}': expected one of {names}"))
        })
    }

    /// Returns the command-line name.
    pub fn name(self) -> &'static str {
        Notice::NAMES.iter().find(|(_, notice)| *notice == self).map_or("", |(name, _)| name)
    }

    /// Returns the number of intervals known in advance, including the current one.
    pub fn known_intervals(self) -> usize {
        match self {
            Notice::None => 0,
            Notice::AtEvent | Notice::Seconds25 => 1,
            Notice::Seconds120 => 2,
        }
    }

    /// Returns whether a preempted machine drains its state before leaving.
    pub fn allows_draining(self) -> bool {
        matches!(self, Notice::Seconds25 | Notice::Seconds120)
    }
}

/// The inputs to a policy decision.
#[derive(Clone, Copy, Debug)]
pub struct Observation<'s> {
    /// Machines at the start of the interval.
    pub machines: u32,
    /// The known future intervals, starting with the one being decided. The policy has already observed them.
    #[doc(alias = "known_intervals")]
    pub certain: &'s [Interval],
}

impl Observation<'_> {
    /// Returns the machine count after the last known interval.
    pub fn known_machines(&self) -> u32 {
        self.certain.last().map_or(self.machines, Interval::after)
    }
}

/// The layout for the next interval and the reason for it.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// The target layout. It is shrunk if fewer machines turn out to be available.
    pub layout: Layout,
    /// A human-readable explanation.
    #[doc(alias = "reason")]
    pub why: String,
    /// Machines expected at the end of the next intervals, if the policy forecasts.
    pub forecast: Vec<u32>,
}

/// A policy that selects layouts online.
pub trait OnlinePolicy {
    /// Records an interval. Call it once per interval, in order, as soon as the interval is known.
    fn observe(&mut self, interval: Interval);

    /// Selects the layout for the interval that is starting.
    fn decide(&mut self, plan_state: PlanState, observation: Observation<'_>) -> Decision;
}

/// The name and description of a policy.
#[derive(Clone, Copy, Debug)]
pub struct PolicyInfo {
    /// The command-line name.
    #[doc(alias = "name")]
    pub word: &'static str,
    /// A one-line description.
    #[doc(alias = "description")]
    pub about: &'static str,
}

impl PolicyInfo {
    const fn new(name: &'static str, description: &'static str) -> PolicyInfo {
        PolicyInfo { word: name, about: description }
    }
}

/// All policies, worst first.
pub const POLICIES: [PolicyInfo; 12] = [
    PolicyInfo::new("on-demand", "on-demand instances, as many as the trace's peak, at the on-demand price"),
    PolicyInfo::new("varuna", "checkpoints and restarts at every change (modelled, unchecked)"),
    PolicyInfo::new("bamboo", "each machine also computes its neighbor's stage (modelled, unchecked)"),
    PolicyInfo::new("oobleck", "combines pipelines of different depths (modelled, unchecked)"),
    PolicyInfo::new(
        "reactive",
        "best layout for the available machines, restarting from a checkpoint at every event",
    ),
    PolicyInfo::new("reactive-live", "best layout each interval with live migration, no forecast"),
    PolicyInfo::new("parcae", "Parcae's planner with Parcae's forecast"),
    PolicyInfo::new("persistence", "Parcae's planner, assuming a constant machine count"),
    PolicyInfo::new("persistence+hysteresis", "like persistence, but a change must gain 15 s of training"),
    PolicyInfo::new("dunlin", "plans with preemption and arrival probabilities learned online"),
    PolicyInfo::new("parcae-truth", "Parcae's planner with perfect foresight"),
    PolicyInfo::new("ideal", "best layout each interval with free migration: an upper bound"),
];

/// Creates the policy called `policy`, or returns `None` if it is not an [`OnlinePolicy`].
///
/// # Errors
/// Returns the errors of [`Settings::check`].
pub fn online_policy<'a>(
    policy: &str,
    costs: &'a CostModel,
    interval_s: f64,
    notice: Notice,
) -> Result<Option<Box<dyn OnlinePolicy + 'a>>> {
    let min_machines = costs.profile().min_machines();
    let forecaster = |name: &str| {
        ForecasterKind::named(name)?.make(&Settings {
            lowest: min_machines,
            history: Some(12),
            ..Settings::default()
        })
    };
    let point_forecast_policy = |name: &str, hysteresis_s: f64| {
        let policy = PointForecastPolicy::new(forecaster(name)?, costs, interval_s, hysteresis_s);
        Ok(Some(Box::new(policy) as Box<dyn OnlinePolicy + 'a>))
    };
    match policy {
        "reactive-live" => Ok(Some(Box::new(GreedyPolicy::new(costs)))),
        "parcae" => point_forecast_policy("parcae", 0.0),
        "persistence" => point_forecast_policy("persistence", 0.0),
        "persistence+hysteresis" => point_forecast_policy("persistence", 15.0),
        "dunlin" => {
            Ok(Some(Box::new(StochasticPolicy::new(forecaster("hazard")?, costs, interval_s, notice))))
        }
        _ => Ok(None),
    }
}
