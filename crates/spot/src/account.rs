//! Divides each interval of a replay into training, migration and idle time, and counts the samples trained.
//! All policies that migrate between layouts use this accounting.

use crate::cost::{CostModel, MembershipChange, Migration};
use crate::{Interval, Layout};

#[doc(hidden)]
pub use crate::compat::account::*;

/// The breakdown of one interval. `useful_s + redone_s + migrating_s + idle_s` equals its length. Times are
/// wall-clock seconds, not summed over machines.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize)]
pub struct TimeBreakdown {
    /// The layout at the end of the interval. If pipelines differ in depth, it gives their count and the
    /// smallest depth.
    pub layout: Layout,
    /// Number of active machines.
    pub machines: u32,
    /// Samples trained, excluding those lost to a rollback.
    pub samples: f64,
    /// Seconds of training that did not have to be repeated.
    pub useful_s: f64,
    /// Seconds spent repeating lost work, including slowdowns caused by a preemption.
    pub redone_s: f64,
    /// Seconds of migration, restarts and checkpoints.
    pub migrating_s: f64,
    /// Seconds without a layout.
    pub idle_s: f64,
}

/// The accounting state of a run: its current layout and outstanding migration time.
#[derive(Clone, Debug)]
pub struct Account<'a> {
    costs: &'a CostModel,
    interval_s: f64,
    layout: Layout,
    owed_ms: f64,
    started: bool,
}

/// The state from which a plan starts: the current layout, and how much of the migration to it is unfinished.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PlanState {
    /// The current layout.
    pub layout: Layout,
    /// The remaining duration, in milliseconds, of a migration that began in an earlier interval.
    pub owed_ms: f64,
}

impl<'a> Account<'a> {
    /// Creates an account for an idle run.
    pub fn new(costs: &'a CostModel, interval_s: f64) -> Account<'a> {
        Account { costs, interval_s, layout: Layout::IDLE, owed_ms: 0.0, started: false }
    }

    /// Returns the current layout and outstanding migration time.
    pub fn plan_state(&self) -> PlanState {
        PlanState { layout: self.layout, owed_ms: self.owed_ms }
    }

    /// Accounts for `interval` when the policy has `requested` a layout. The layout is first shrunk to fit
    /// the machines that are available at the end of the interval, and the change is charged its expected
    /// cost.
    pub fn migrate(&mut self, interval: Interval, requested: Layout) -> TimeBreakdown {
        let to = shrink_to_fit(self.costs, requested, interval.after());
        let migration =
            Migration { machines: interval.before, lost: interval.removed, from: self.layout, to };
        let cost = self.costs.expected_ms(migration);
        self.spend(to, cost, migration.membership_change())
    }

    /// Accounts for an interval whose layout change costs `cost_ms`. If an earlier migration is still
    /// unfinished, the new one replaces it and also pays for a restart. The first start of a run is not
    /// charged, because it costs every policy the same.
    pub fn spend(&mut self, to: Layout, cost_ms: f64, change: MembershipChange) -> TimeBreakdown {
        let cost_ms = if self.started { cost_ms } else { 0.0 };
        self.started |= !to.is_idle();
        let total_s = total_migration_ms(self.costs, self.owed_ms, to, cost_ms, change) / 1000.0;
        self.layout = to;
        let rate = self.costs.profile().samples_per_second(to);
        if rate == 0.0 {
            self.owed_ms = 0.0;
            let idle_s = self.interval_s;
            return TimeBreakdown {
                layout: to,
                machines: to.machines(),
                samples: 0.0,
                useful_s: 0.0,
                redone_s: 0.0,
                migrating_s: 0.0,
                idle_s,
            };
        }
        let migrating_s = total_s.min(self.interval_s);
        let useful_s = self.interval_s - migrating_s;
        self.owed_ms = (total_s - migrating_s) * 1000.0;
        TimeBreakdown {
            layout: to,
            machines: to.machines(),
            samples: rate * useful_s,
            useful_s,
            redone_s: 0.0,
            migrating_s,
            idle_s: 0.0,
        }
    }
}

/// Returns an interval's migration time in milliseconds, including time carried over from earlier intervals.
pub(crate) fn total_migration_ms(
    costs: &CostModel,
    owed_ms: f64,
    to: Layout,
    cost_ms: f64,
    change: MembershipChange,
) -> f64 {
    match (owed_ms > 0.0, cost_ms > 0.0) {
        (false, _) => cost_ms,
        (true, true) => cost_ms + costs.restart_ms(to, change),
        (true, false) => owed_ms,
    }
}

/// Shrinks `requested` to fit on `machines` by dropping pipelines and keeping their depth. If no pipeline of
/// that depth fits, falls back to one pipeline on all machines, or to idle if the profile lacks that layout.
/// A mixed layout shrinks to its fastest subset of pipelines that fits.
pub fn shrink_to_fit(costs: &CostModel, requested: Layout, machines: u32) -> Layout {
    if requested.machines() <= machines {
        return requested;
    }
    let profile = costs.profile();
    if requested.is_mixed() {
        let fitting = profile.layouts().iter().filter(|layout| layout.machines() <= machines);
        let subsets = fitting.filter(|layout| layout.intersection(requested) == **layout);
        let rate = |layout: &&Layout| profile.samples_per_second(**layout);
        if let Some(fastest) = subsets.max_by(|a, b| rate(a).total_cmp(&rate(b))) {
            return *fastest;
        }
    }
    let pipelines = machines / requested.stages;
    let layout =
        if pipelines > 0 { Layout::new(pipelines, requested.stages) } else { Layout::new(1, machines) };
    if profile.samples_per_second(layout) > 0.0 { layout } else { Layout::IDLE }
}
