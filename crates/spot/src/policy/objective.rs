//! The policy named `dunlin` when its objective is cost or a deadline. It derives the reward of the
//! stochastic planner from the objective, the prices and the run's progress.

use super::availability::AvailabilityEstimator;
use super::{Decision, Notice, Observation};
use crate::account::{PlanState, shrink_to_fit};
use crate::cost::CostModel;
use crate::forecast::Forecaster;
use crate::market::Bill;
use crate::objective::{COST_WEIGHT, Objective, SAMPLE_VALUE_FACTOR};
use crate::plan::{
    Allocation, AvailabilityModel, CostCache, DeadlineTable, DecisionTiming, RemainingWork, Reward,
    StochasticPlanner,
};
use crate::{Interval, Layout};
use std::sync::Arc;

/// Forecast horizon, in intervals.
const FORECAST_HORIZON: usize = 12;
/// Planning horizon for the cost objective, in intervals. It must be long enough to recover a startup cost.
const COST_HORIZON: usize = 60;
/// Prior fraction of time not lost to migration, and its weight in seconds.
const EFFICIENCY_PRIOR: (f64, f64) = (0.95, 1800.0);
/// Intervals after which the deadline table is recomputed.
const REFRESH_INTERVALS: f64 = 30.0;
/// Maximum number of cluster sizes ([`Allocation`]) among which the deadline table chooses.
const MAX_ALLOCATIONS: usize = 40;

/// A run's totals so far and the current prices.
#[derive(Clone, Copy, Debug)]
pub struct RunTotals<'m> {
    /// Samples trained.
    pub samples: f64,
    /// Dollars paid.
    pub dollars: f64,
    /// Seconds since the start.
    pub seconds: f64,
    /// Seconds of training.
    pub useful_s: f64,
    /// Seconds in which the run had a layout, whether it was training or migrating.
    pub working_s: f64,
    /// Prices of the machines known to the policy.
    pub bill: &'m Bill,
}

/// A deadline table and the inputs for which it was computed.
#[derive(Debug)]
struct CachedTable {
    table: Arc<DeadlineTable>,
    availability: AvailabilityModel,
    /// Intervals that remained when the table was computed.
    intervals: f64,
    /// The hourly cost of all machines, multiplied by `ObjectivePolicy::cost_weight`.
    full_cost: f64,
}

/// A stochastic policy for an [`Objective`]. It releases the machines that its layout does not use.
pub struct ObjectivePolicy<'a> {
    costs: &'a CostModel,
    forecaster: Box<dyn Forecaster>,
    planner: StochasticPlanner<'a>,
    objective: Objective,
    interval_s: f64,
    estimator: AvailabilityEstimator,
    /// The samples and dollars of one hour of the layout that was cheapest at the start. They are added to
    /// the totals so that the cost per sample is defined before any training.
    first_hour: Option<(f64, f64)>,
    /// The factor by which dollars are multiplied so that they can be subtracted from the probability of
    /// meeting a deadline.
    cost_weight: Option<f64>,
    cached: Option<CachedTable>,
    deadline_probability: Option<f64>,
}

impl<'a> ObjectivePolicy<'a> {
    /// Creates a policy that uses `forecaster`, for a cluster with `on_demand` on-demand machines.
    pub fn new(
        forecaster: Box<dyn Forecaster>,
        costs: &'a CostModel,
        interval_s: f64,
        notice: Notice,
        objective: Objective,
        on_demand: u32,
    ) -> ObjectivePolicy<'a> {
        let timing =
            if notice == Notice::None { DecisionTiming::BeforeDraw } else { DecisionTiming::AfterDraw };
        let horizon =
            if matches!(objective, Objective::Dollars { .. }) { COST_HORIZON } else { FORECAST_HORIZON };
        ObjectivePolicy {
            costs,
            forecaster,
            planner: StochasticPlanner::new(CostCache::new(costs), interval_s, horizon, timing),
            objective,
            interval_s,
            estimator: AvailabilityEstimator::new(on_demand, interval_s),
            first_hour: None,
            cost_weight: None,
            cached: None,
            deadline_probability: None,
        }
    }

    /// Records an interval. Call it once per interval, in order, as soon as the interval is known.
    pub fn observe(&mut self, interval: Interval) {
        self.forecaster.observe(interval);
        self.estimator.observe(interval.after());
    }

    /// Selects the layout for the interval that is starting.
    pub fn decide(
        &mut self,
        plan_state: PlanState,
        observation: Observation<'_>,
        totals: &RunTotals<'_>,
    ) -> Decision {
        let idle_decision = |why: String| Decision { layout: Layout::IDLE, why, forecast: Vec::new() };
        let status = match self.objective {
            Objective::Samples => String::new(),
            Objective::Dollars { per_million } => {
                let Some(sample_value) = self.sample_value(per_million, observation.known_machines(), totals)
                else {
                    return idle_decision(format!(
                        "no layout fits on {} machines; waiting",
                        observation.known_machines()
                    ));
                };
                self.planner.set_reward(Reward::Tolls(self.layout_costs(sample_value, totals.bill)));
                format!("a million samples are worth ${:.4}", 1e6 * sample_value)
            }
            Objective::Deadline { samples, seconds } => {
                let remaining = RemainingWork {
                    samples: samples - totals.samples,
                    intervals: (seconds - totals.seconds) / self.interval_s,
                };
                if remaining.samples <= 0.0 {
                    return idle_decision("done".into());
                }
                if remaining.intervals <= 0.0 {
                    return idle_decision("the deadline has passed".into());
                }
                let probability = self.set_deadline(remaining, observation.known_machines(), totals);
                self.deadline_probability = Some(probability);
                format!("{:.1}% probability of meeting the deadline", 100.0 * probability)
            }
        };
        let forecasts = self.forecaster.outlook(observation.known_machines(), FORECAST_HORIZON);
        let candidates =
            self.planner.candidates(plan_state, observation.machines, observation.certain, &forecasts);
        let machines = observation.certain.first().map_or(observation.machines, Interval::after);
        let current = shrink_to_fit(self.costs, plan_state.layout, machines);
        let best = candidates[0];
        let why = match (best.layout.is_idle(), best.layout == current) {
            (true, _) if current.is_idle() => format!("{status}; waiting"),
            (true, _) => format!("{status}; releasing all machines"),
            (_, true) => format!("{status}; keeping the layout"),
            _ => format!("{status}; better than {current}"),
        };
        Decision { layout: best.layout, why, forecast: Vec::new() }
    }

    /// Returns the probability of meeting the deadline at the last decision, if the objective is a deadline.
    pub fn deadline_probability(&self) -> Option<f64> {
        self.deadline_probability
    }

    /// Returns the value of a sample in dollars (λ in [`crate::objective`]), or `None` until a layout fits.
    fn sample_value(
        &mut self,
        per_million: Option<f64>,
        machines: u32,
        totals: &RunTotals<'_>,
    ) -> Option<f64> {
        if let Some(per_million) = per_million {
            return Some(per_million / 1e6);
        }
        if self.first_hour.is_none() {
            let profile = self.costs.profile();
            let fitting = profile.layouts().iter().filter(|layout| layout.machines() <= machines);
            let hours = fitting.map(|&layout| {
                (3600.0 * profile.samples_per_second(layout), totals.bill.dollars_per_hour(layout.machines()))
            });
            self.first_hour = hours.min_by(|a, b| (a.1 / a.0).total_cmp(&(b.1 / b.0)));
        }
        let (samples, dollars) = self.first_hour?;
        Some(SAMPLE_VALUE_FACTOR * (totals.dollars + dollars) / (totals.samples + samples))
    }

    /// Returns each layout's cost per interval, in dollars.
    fn layout_dollars(&self, bill: &Bill) -> Vec<f64> {
        let idle_cost = bill.dollars_per_hour(0);
        let hours = self.interval_s / 3600.0;
        let layouts = self.planner.cost_cache().layouts().iter();
        layouts.map(|layout| (bill.dollars_per_hour(layout.machines()) - idle_cost) * hours).collect()
    }

    /// Returns each layout's cost per interval, in samples. `sample_value` can be 0 if machines have been
    /// free so far.
    fn layout_costs(&self, sample_value: f64, bill: &Bill) -> Vec<f64> {
        let sample_value = sample_value.max(1e-30);
        self.layout_dollars(bill).into_iter().map(|dollars| (dollars / sample_value).min(1e30)).collect()
    }

    /// Sets the planner's deadline reward and returns the probability of meeting the deadline.
    fn set_deadline(&mut self, remaining: RemainingWork, machines: u32, totals: &RunTotals<'_>) -> f64 {
        let availability = self.estimator.estimate(machines);
        let spot_price = self.costs.profile().dollars_per_hour.spot;
        let cost_weight = *self.cost_weight.get_or_insert_with(|| {
            let hourly = totals
                .bill
                .dollars_per_hour(availability.highest)
                .max(spot_price * f64::from(availability.highest));
            let maximum = hourly * remaining.intervals * self.interval_s / 3600.0;
            if maximum > 0.0 { COST_WEIGHT / maximum } else { 0.0 }
        });
        let costs: Vec<f64> =
            self.layout_dollars(totals.bill).into_iter().map(|dollars| cost_weight * dollars).collect();
        let full_cost = cost_weight * totals.bill.dollars_per_hour(availability.highest);
        let is_valid = |cached: &CachedTable| {
            cached.intervals - remaining.intervals < REFRESH_INTERVALS
                && remaining.intervals > 0.5 * cached.intervals
                && (cached.availability.mean - availability.mean).abs() < 1.0
                && (cached.availability.lowest, cached.availability.highest)
                    == (availability.lowest, availability.highest)
                && (cached.full_cost - full_cost).abs() <= 0.1 * cached.full_cost
        };
        if !self.cached.as_ref().is_some_and(is_valid) {
            let allocations = self.cluster_sizes(&costs, availability.highest, totals);
            let horizon_samples =
                allocations.last().map_or(0.0, |largest| FORECAST_HORIZON as f64 * largest.samples);
            let table = Arc::new(DeadlineTable::new(
                availability,
                &allocations,
                remaining.samples + horizon_samples,
                remaining.intervals,
            ));
            self.cached =
                Some(CachedTable { table, availability, intervals: remaining.intervals, full_cost });
        }
        let Some(cached) = &self.cached else { return 0.0 };
        self.planner.set_reward(Reward::Finish { odds: cached.table.clone(), due: remaining, money: costs });
        cached.table.at(remaining.intervals, machines, remaining.samples).chance
    }

    /// Returns the layouts of up to `max_machines` machines that are faster than all smaller layouts, with
    /// their throughput discounted for migration time.
    fn cluster_sizes(&self, costs: &[f64], max_machines: u32, totals: &RunTotals<'_>) -> Vec<Allocation> {
        let efficiency = (totals.useful_s + EFFICIENCY_PRIOR.0 * EFFICIENCY_PRIOR.1)
            / (totals.working_s + EFFICIENCY_PRIOR.1);
        let cost_cache = self.planner.cost_cache();
        let mut allocations: Vec<Allocation> = Vec::new();
        for (index, layout) in cost_cache.layouts().iter().enumerate().skip(1) {
            let samples = efficiency * cost_cache.rate(index) * self.interval_s;
            if layout.machines() <= max_machines
                && allocations.last().is_none_or(|last| samples > last.samples)
            {
                allocations.retain(|allocation| allocation.machines < layout.machines());
                allocations.push(Allocation { machines: layout.machines(), samples, money: costs[index] });
            }
        }
        let stride = allocations.len().div_ceil(MAX_ALLOCATIONS).max(1);
        let last = allocations.len().wrapping_sub(1);
        let thinned = allocations
            .into_iter()
            .enumerate()
            .filter(|(position, _)| position % stride == 0 || *position == last);
        thinned.map(|(_, allocation)| allocation).collect()
    }
}
