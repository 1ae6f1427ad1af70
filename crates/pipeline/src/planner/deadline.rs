//! Deadline planning: the probability of finishing in time, and the cheapest way to do so.

use super::Planner;
use crate::ledger::Goal;
use dunlin_spot::Layout;
use dunlin_spot::account::PlanState;
use dunlin_spot::cost::CostModel;
use dunlin_spot::forecast::Forecaster;
use dunlin_spot::market::Bill;
use dunlin_spot::objective::Objective;
use dunlin_spot::plan::{Allocation, AvailabilityModel, DeadlineTable};
use dunlin_spot::policy::{AvailabilityEstimator, Decision, Notice, ObjectivePolicy, Observation, RunTotals};

/// The probability at which meeting a deadline counts as likely.
const LIKELY_PROBABILITY: f64 = 0.9;
/// If the probability of meeting the deadline is below this value, the planner stops saving money and uses
/// the fastest layout. `dunlin spot replay` would abandon the run instead, but a real run should minimize its
/// delay.
const AT_RISK_PROBABILITY: f64 = 0.5;
/// Maximum number of additional machines that an estimate considers.
const MAX_EXTRA_MACHINES: u32 = 32;
/// The fraction of the remaining time that a plan may use, and the number of intervals that it reserves in
/// addition. The margin is needed because throughput varies and machines take time to start.
const SAFETY_MARGIN: (f64, f64) = (0.9, 3.0);
/// Prices within this factor count as equal.
const PRICE_TOLERANCE: f64 = 1.1;

impl Planner {
    /// Estimates the probability of reaching `goal` with `machines` machines, if availability behaves as it
    /// has so far. Also returns how many more on-demand machines would make it likely: 0 if none are needed,
    /// and `None` if no number suffices.
    pub fn deadline_probability(&mut self, machines: u32, goal: &Goal) -> (f64, Option<u32>) {
        self.extend_to(machines + MAX_EXTRA_MACHINES);
        if goal.seconds <= 0.0 || self.estimate().is_err() {
            return (0.0, None);
        }
        let interval_s = self.model_profile.interval_s;
        let mut drift_estimator = AvailabilityEstimator::new(goal.stay, interval_s);
        self.intervals.iter().for_each(|interval| drift_estimator.observe(interval.after()));
        let (availability, intervals) = (drift_estimator.estimate(machines), goal.seconds / interval_s);
        let mut sizes: Vec<Allocation> = Vec::new();
        let rates = self.rates();
        for machines in 1..=self.max_machines {
            let fits = rates.iter().filter(|(layout, _)| layout.machines() == machines);
            let samples = fits.map(|(_, rate)| rate * interval_s).fold(0.0, f64::max);
            if samples > sizes.last().map_or(0.0, |smaller| smaller.samples) {
                sizes.push(Allocation { machines, samples, money: 0.0 });
            }
        }
        let probability_with = |extra: u32| {
            let mean = availability.mean + f64::from(extra);
            let availability = AvailabilityModel {
                mean,
                lowest: availability.lowest + extra,
                highest: availability.highest + extra,
                ..availability
            };
            DeadlineTable::new(availability, &sizes, goal.samples, intervals)
                .at(intervals, machines + extra, goal.samples)
                .chance
        };
        let probability = probability_with(0);
        let mut candidates = (0..=MAX_EXTRA_MACHINES).filter(|extra| extra.count_ones() <= 1);
        (
            probability,
            candidates.find(|extra| {
                probability >= LIKELY_PROBABILITY
                    || (*extra > 0 && probability_with(*extra) >= LIKELY_PROBABILITY)
            }),
        )
    }

    /// Returns the fastest of the layouts with the lowest cost per sample, using only machines that cost no
    /// more than the initial spot price. Work on such machines costs the same now as just before the
    /// deadline, so it is done now in order to finish early.
    fn cheapest_layout(&self, goal: &Goal, bill: &Bill) -> Option<Layout> {
        let machines =
            goal.prices.iter().filter(|price| **price <= PRICE_TOLERANCE * self.dollars.spot).count() as u32;
        let mut rates = self.rates();
        rates.retain(|layout, _| layout.machines() <= machines);
        let cost = |(layout, rate): (&Layout, &f64)| bill.dollars_per_hour(layout.machines()) / rate;
        let min_cost = rates.iter().map(cost).fold(f64::INFINITY, f64::min);
        let cheapest_layouts = rates.iter().filter(|entry| cost(*entry) <= PRICE_TOLERANCE * min_cost);
        cheapest_layouts.max_by(|a, b| a.1.total_cmp(b.1)).map(|(layout, _)| *layout)
    }

    /// Decides like `dunlin spot replay --objective deadline`, but keeps a safety margin, never gives up and
    /// does not postpone cheap work.
    pub(super) fn decide_for_deadline(
        &self,
        forecaster: Box<dyn Forecaster>,
        costs: &CostModel,
        (plan_state, observation): (PlanState, Observation<'_>),
        goal: &Goal,
    ) -> Decision {
        let interval_s = self.model_profile.interval_s;
        let seconds = SAFETY_MARGIN.0 * goal.seconds - SAFETY_MARGIN.1 * interval_s;
        let objective = Objective::Deadline { samples: goal.samples, seconds };
        let mut policy =
            ObjectivePolicy::new(forecaster, costs, interval_s, Notice::None, objective, goal.stay);
        self.intervals.iter().for_each(|interval| policy.observe(*interval));
        let bill = &Bill::new(goal.prices.iter().map(|price| (1, *price)).collect());
        let totals =
            RunTotals { samples: 0.0, dollars: 0.0, seconds: 0.0, useful_s: 0.0, working_s: 0.0, bill };
        let decision = policy.decide(plan_state, observation, &totals);
        if policy.deadline_probability().is_some_and(|probability| probability >= AT_RISK_PROBABILITY) {
            let cheapest_layout = self
                .cheapest_layout(goal, bill)
                .filter(|layout| layout.machines() > decision.layout.machines());
            let why = "the fastest of the layouts with the lowest cost per sample".into();
            return cheapest_layout.map_or(decision, |layout| Decision { layout, why, forecast: Vec::new() });
        }
        let rate = self.rates().get(&plan_state.layout).copied().unwrap_or(0.0);
        let (layout, why) =
            match seconds < interval_s && rate * SAFETY_MARGIN.0 * goal.seconds >= goal.samples {
                true => (plan_state.layout, "the run is nearly finished"),
                false => {
                    (self.best(observation.machines), "the deadline is at risk, so using the fastest layout")
                }
            };
        Decision { layout, why: why.into(), forecast: Vec::new() }
    }
}
