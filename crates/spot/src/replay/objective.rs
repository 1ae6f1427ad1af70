//! Replays the policy named `dunlin` with a cost or deadline objective. Unlike other policies, it pays only
//! for the machines in its layout.

use super::{DeadlineOutcome, IntervalRecord, Replay, ReplayOptions, summarize};
use crate::account::{Account, TimeBreakdown};
use crate::cost::CostModel;
use crate::forecast::{ForecasterKind, Settings};
use crate::market::Market;
use crate::objective::Objective;
use crate::policy::{Decision, Notice, ObjectivePolicy, Observation, RunTotals};
use crate::trace::Availability;
use crate::{Interval, Result};

/// Running totals.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    samples: f64,
    dollars: f64,
    useful_s: f64,
    working_s: f64,
}

/// Replays the policy on the usable machines `trace`, at the prices of `market`.
pub(super) fn replay(
    trace: &Availability,
    costs: &CostModel,
    notice: Notice,
    options: &ReplayOptions<'_>,
    market: &Market,
) -> Result<Replay> {
    let costs = &costs.clone().releasing_unused();
    let interval_s = trace.interval_ms as f64 / 1000.0;
    let min_machines = costs.profile().min_machines();
    let settings = Settings { lowest: min_machines, history: Some(12), ..Settings::default() };
    let forecaster = ForecasterKind::named("hazard")?.make(&settings)?;
    let mut policy = ObjectivePolicy::new(
        forecaster,
        costs,
        interval_s,
        notice,
        options.objective,
        options.supply.on_demand,
    );
    let mut account = Account::new(costs, interval_s);
    let (mut observed, mut totals, mut probability) = (0, Totals::default(), None);
    let (mut records, mut dollars_per_interval) = (Vec::new(), Vec::new());
    for (index, &interval) in trace.intervals.iter().enumerate() {
        let known_end = (index + notice.known_intervals()).max(1).min(trace.intervals.len());
        while observed < known_end.max(index) {
            policy.observe(trace.intervals[observed]);
            observed += 1;
        }
        let observation = Observation {
            machines: interval.before,
            certain: &trace.intervals[index.min(known_end)..known_end],
        };
        let Totals { samples, dollars, useful_s, working_s } = totals;
        let bill = &market.bills()[observed.max(1) - 1];
        let seconds = index as f64 * interval_s;
        let progress = RunTotals { samples, dollars, seconds, useful_s, working_s, bill };
        let Decision { layout, why, forecast } = policy.decide(account.plan_state(), observation, &progress);
        probability = probability.or(policy.deadline_probability());
        let mut breakdown = account.migrate(interval, layout);
        let unbilled_s = truncate_at_target(&mut breakdown, options.objective, samples);
        let hourly = market.bills()[index].dollars_per_hour(breakdown.machines);
        let cost = hourly * (interval_s - unbilled_s) / 3600.0;
        totals.add(&breakdown, cost);
        dollars_per_interval.push(cost);
        records.push(IntervalRecord { interval, spent: breakdown, why, forecast });
    }
    let mut replay = summarize("dunlin", records, costs, interval_s);
    replay.set_costs(dollars_per_interval);
    replay.hours.released =
        replay.turns.iter().map(|record| released_machines(record) * interval_s / 3600.0).sum();
    replay.hours.idle = (replay.hours.idle - replay.hours.released).max(0.0);
    if let Objective::Deadline { samples, seconds } = options.objective {
        replay.finish = Some(DeadlineOutcome {
            chance: probability,
            ..DeadlineOutcome::from_replay(&replay, samples, seconds, interval_s)
        });
    }
    Ok(replay)
}

impl Totals {
    fn add(&mut self, breakdown: &TimeBreakdown, dollars: f64) {
        self.samples += breakdown.samples;
        self.dollars += dollars;
        self.useful_s += breakdown.useful_s;
        self.working_s +=
            if breakdown.layout.is_idle() { 0.0 } else { breakdown.useful_s + breakdown.migrating_s };
    }
}

/// Returns the number of available machines that are not rented.
fn released_machines(record: &IntervalRecord) -> f64 {
    f64::from(Interval::after(&record.interval).saturating_sub(record.spent.machines))
}

/// If the run reaches the sample count of its deadline objective in this interval, cuts `breakdown` off at
/// that point. Returns the seconds that were cut off, which are not charged.
fn truncate_at_target(breakdown: &mut TimeBreakdown, objective: Objective, trained: f64) -> f64 {
    let Objective::Deadline { samples, .. } = objective else { return 0.0 };
    let remaining = samples - trained;
    if remaining <= 0.0 || breakdown.samples <= remaining {
        return 0.0;
    }
    let excess_s = breakdown.useful_s * (1.0 - remaining / breakdown.samples);
    breakdown.samples = remaining;
    breakdown.useful_s -= excess_s;
    breakdown.idle_s += excess_s;
    excess_s
}
