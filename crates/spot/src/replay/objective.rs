//! Replays the policy named `dunlin` with a cost or deadline objective. Unlike other policies, it pays only
//! for the machines in its layout.

use super::{Finish, Replay, Terms, Turn, summary};
use crate::account::{Account, Spent};
use crate::cost::CostModel;
use crate::forecast::{Kind, Settings};
use crate::market::Market;
use crate::objective::Objective;
use crate::policy::{Aimed, Books, Decision, Notice, Sight};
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
    terms: &Terms<'_>,
    market: &Market,
) -> Result<Replay> {
    let costs = &costs.clone().releasing();
    let interval_s = trace.interval_ms as f64 / 1000.0;
    let lowest = costs.profile().fewest_machines();
    let settings = Settings { lowest, history: Some(12), ..Settings::default() };
    let forecaster = Kind::named("hazard")?.make(&settings)?;
    let mut decider =
        Aimed::new(forecaster, costs, interval_s, notice, terms.objective, terms.supply.on_demand);
    let mut account = Account::new(costs, interval_s);
    let (mut observed, mut totals, mut chance) = (0, Totals::default(), None);
    let (mut turns, mut dollars_each) = (Vec::new(), Vec::new());
    for (now, &interval) in trace.intervals.iter().enumerate() {
        let known = (now + notice.certain_intervals()).max(1).min(trace.intervals.len());
        while observed < known.max(now) {
            decider.observe(trace.intervals[observed]);
            observed += 1;
        }
        let observation =
            Sight { machines: interval.before, certain: &trace.intervals[now.min(known)..known] };
        let Totals { samples, dollars, useful_s, working_s } = totals;
        let bill = &market.bills()[observed.max(1) - 1];
        let seconds = now as f64 * interval_s;
        let progress = Books { samples, dollars, seconds, useful_s, working_s, bill };
        let Decision { layout, why, forecast } = decider.decide(account.standing(), observation, &progress);
        chance = chance.or(decider.chance());
        let mut spent = account.migrate(interval, layout);
        let unbilled_s = truncate_at_target(&mut spent, terms.objective, samples);
        let hourly = market.bills()[now].dollars_per_hour(spent.machines);
        let cost = hourly * (interval_s - unbilled_s) / 3600.0;
        totals.add(&spent, cost);
        dollars_each.push(cost);
        turns.push(Turn { interval, spent, why, forecast });
    }
    let mut replay = summary("dunlin", turns, costs, interval_s);
    replay.set_costs(dollars_each);
    replay.hours.released =
        replay.turns.iter().map(|turn| released_machines(turn) * interval_s / 3600.0).sum();
    replay.hours.idle = (replay.hours.idle - replay.hours.released).max(0.0);
    if let Objective::Deadline { samples, seconds } = terms.objective {
        replay.finish = Some(Finish { chance, ..Finish::from_replay(&replay, samples, seconds, interval_s) });
    }
    Ok(replay)
}

impl Totals {
    fn add(&mut self, spent: &Spent, dollars: f64) {
        self.samples += spent.samples;
        self.dollars += dollars;
        self.useful_s += spent.useful_s;
        self.working_s += if spent.layout.is_idle() { 0.0 } else { spent.useful_s + spent.migrating_s };
    }
}

/// Returns the number of available machines that are not rented.
fn released_machines(turn: &Turn) -> f64 {
    f64::from(Interval::after(&turn.interval).saturating_sub(turn.spent.machines))
}

/// If the run reaches the sample count of its deadline objective in this interval, cuts `spent` off at that
/// point. Returns the seconds that were cut off, which are not charged.
fn truncate_at_target(spent: &mut Spent, objective: Objective, trained: f64) -> f64 {
    let Objective::Deadline { samples, .. } = objective else { return 0.0 };
    let remaining = samples - trained;
    if remaining <= 0.0 || spent.samples <= remaining {
        return 0.0;
    }
    let excess_s = spent.useful_s * (1.0 - remaining / spent.samples);
    spent.samples = remaining;
    spent.useful_s -= excess_s;
    spent.idle_s += excess_s;
    excess_s
}
