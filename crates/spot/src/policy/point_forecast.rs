//! Policies that ignore uncertainty: Parcae's planner on a single predicted sequence of machine counts, and a
//! greedy policy without a forecast.

use super::{Decision, Observation, OnlinePolicy};
use crate::Interval;
use crate::account::{PlanState, shrink_to_fit};
use crate::cost::CostModel;
use crate::forecast::Forecaster;
use crate::plan::Planner;

/// Planning horizon, in intervals. This value reproduces Parcae's plans best.
const HORIZON: usize = 12;

/// A policy that runs Parcae's planner on a point forecast.
pub struct PointForecastPolicy<'a> {
    forecaster: Box<dyn Forecaster>,
    planner: Planner<'a>,
    costs: &'a CostModel,
    /// Minimum gain, in seconds of training, that justifies a layout change.
    hysteresis_s: f64,
}

impl<'a> PointForecastPolicy<'a> {
    /// Creates a policy that uses `forecaster` and changes layout only to gain at least `hysteresis_s`
    /// seconds of training.
    pub fn new(
        forecaster: Box<dyn Forecaster>,
        costs: &'a CostModel,
        interval_s: f64,
        hysteresis_s: f64,
    ) -> PointForecastPolicy<'a> {
        PointForecastPolicy { forecaster, planner: Planner::new(costs, interval_s), costs, hysteresis_s }
    }
}

impl OnlinePolicy for PointForecastPolicy<'_> {
    fn observe(&mut self, interval: Interval) {
        self.forecaster.observe(interval);
    }

    fn decide(&mut self, plan_state: PlanState, observation: Observation<'_>) -> Decision {
        let forecast = self.forecaster.counts(HORIZON - observation.certain.len());
        let mut path = observation.certain.to_vec();
        let mut before = observation.known_machines();
        for &after in &forecast {
            path.push(Interval {
                before,
                added: after.saturating_sub(before),
                removed: before.saturating_sub(after),
            });
            before = after;
        }
        let plan = self.planner.plan(plan_state, &path);
        let first = path.first().map_or(observation.machines, Interval::after);
        let current = shrink_to_fit(self.costs, plan_state.layout, first);
        let rate = self.costs.profile().samples_per_second(plan.layout).max(f64::MIN_POSITIVE);
        let gain_s = (plan.samples - plan.samples_if_kept) / rate;
        if plan.layout != current && !current.is_idle() && gain_s < self.hysteresis_s {
            let why = format!(
                "{} would gain {gain_s:.1} s of training, below the threshold of {} s; keeping the layout",
                plan.layout, self.hysteresis_s
            );
            return Decision { layout: current, why, forecast };
        }
        let why = if plan.layout == plan_state.layout {
            format!("no other layout trains more in the next {} intervals", path.len())
        } else {
            format!("trains {gain_s:.1} s more than {current} in the next {} intervals", path.len())
        };
        Decision { layout: plan.layout, why, forecast }
    }
}

/// A greedy policy that selects the fastest layout for the known machines.
pub struct GreedyPolicy<'a> {
    costs: &'a CostModel,
}

impl<'a> GreedyPolicy<'a> {
    /// Creates the policy. It uses only the profile of `costs`.
    pub fn new(costs: &'a CostModel) -> GreedyPolicy<'a> {
        GreedyPolicy { costs }
    }
}

impl OnlinePolicy for GreedyPolicy<'_> {
    fn observe(&mut self, _: Interval) {}

    fn decide(&mut self, _: PlanState, observation: Observation<'_>) -> Decision {
        let machines = observation.certain.first().map_or(observation.machines, Interval::after);
        let layout = self.costs.profile().best(machines);
        Decision { layout, why: format!("fastest on {machines} machines"), forecast: Vec::new() }
    }
}
