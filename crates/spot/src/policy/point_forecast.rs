//! Policies that ignore uncertainty: Parcae's planner on a single predicted sequence of machine counts, and a
//! greedy policy without a forecast.

use super::{Decider, Decision, Sight};
use crate::Interval;
use crate::account::{Standing, adapt};
use crate::cost::CostModel;
use crate::forecast::Forecaster;
use crate::plan::Planner;

/// Planning horizon, in intervals. This value reproduces Parcae's published plans best.
const HORIZON: usize = 12;

/// A policy that runs Parcae's planner on a point forecast.
#[doc(alias = "PointForecastPolicy")]
pub struct Planned<'a> {
    forecaster: Box<dyn Forecaster>,
    planner: Planner<'a>,
    costs: &'a CostModel,
    /// Minimum gain, in seconds of training, that justifies a layout change.
    hysteresis_s: f64,
}

impl<'a> Planned<'a> {
    /// Creates a policy that uses `forecaster` and changes layout only to gain at least `hysteresis_s`
    /// seconds of training.
    pub fn new(
        forecaster: Box<dyn Forecaster>,
        costs: &'a CostModel,
        interval_s: f64,
        hysteresis_s: f64,
    ) -> Planned<'a> {
        Planned { forecaster, planner: Planner::new(costs, interval_s), costs, hysteresis_s }
    }
}

impl Decider for Planned<'_> {
    fn observe(&mut self, interval: Interval) {
        self.forecaster.observe(interval);
    }

    fn decide(&mut self, standing: Standing, observation: Sight<'_>) -> Decision {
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
        let planned = self.planner.plan(standing, &path);
        let first = path.first().map_or(observation.machines, Interval::after);
        let current = adapt(self.costs, standing.layout, first);
        let rate = self.costs.profile().samples_per_second(planned.layout).max(f64::MIN_POSITIVE);
        let gain_s = (planned.samples - planned.samples_if_kept) / rate;
        if planned.layout != current && !current.is_idle() && gain_s < self.hysteresis_s {
            let why = format!(
                "{} would gain {gain_s:.1} s of training, below the threshold of {} s; keeping the layout",
                planned.layout, self.hysteresis_s
            );
            return Decision { layout: current, why, forecast };
        }
        let why = if planned.layout == standing.layout {
            format!("no other layout trains more in the next {} intervals", path.len())
        } else {
            format!("trains {gain_s:.1} s more than {current} in the next {} intervals", path.len())
        };
        Decision { layout: planned.layout, why, forecast }
    }
}

/// A greedy policy that selects the fastest layout for the known machines.
#[doc(alias = "GreedyPolicy")]
pub struct BestNow<'a> {
    costs: &'a CostModel,
}

impl<'a> BestNow<'a> {
    /// Creates the policy. It uses only the profile of `costs`.
    pub fn new(costs: &'a CostModel) -> BestNow<'a> {
        BestNow { costs }
    }
}

impl Decider for BestNow<'_> {
    fn observe(&mut self, _: Interval) {}

    fn decide(&mut self, _: Standing, observation: Sight<'_>) -> Decision {
        let machines = observation.certain.first().map_or(observation.machines, Interval::after);
        let layout = self.costs.profile().best(machines);
        Decision { layout, why: format!("fastest on {machines} machines"), forecast: Vec::new() }
    }
}
