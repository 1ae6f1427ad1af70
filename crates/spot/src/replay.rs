//! Replays a policy on an availability trace: simulates the layouts that it would choose, and totals the
//! samples, time and cost. Names such as `dunlin` and `parcae` are those of [`POLICIES`].

mod deadline;
mod objective;
mod oracle;

use crate::account::{Account, TimeBreakdown};
use crate::baseline::{Bamboo, BambooRules, Oobleck, OobleckRules, Varuna, VarunaRules};
use crate::cost::{CostModel, MembershipChange};
use crate::market::Market;
use crate::objective::Objective;
use crate::policy::{self, Decision, Notice, Observation, POLICIES};
use crate::profile::MAX_MACHINES;
pub use crate::supply::Supply;
use crate::trace::Availability;
use crate::{Error, Interval, Layout, Result};
pub use deadline::DeadlineOutcome;
pub use oracle::{oracle_throughput, throughput_upper_bound};
use serde::Serialize;

#[doc(hidden)]
pub use crate::compat::replay::*;

/// One interval of a replay.
#[derive(Clone, Debug, Serialize)]
pub struct IntervalRecord {
    /// The interval's arrivals and preemptions.
    pub interval: Interval,
    /// The interval's time breakdown.
    pub spent: TimeBreakdown,
    /// The reason for the chosen layout.
    pub why: String,
    /// Machines expected at the end of the next intervals; empty if the policy does not forecast.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub forecast: Vec<u32>,
}

/// Machine-hours, by what they were used for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct MachineHours {
    /// Training that did not have to be repeated.
    pub useful: f64,
    /// Training that was lost and repeated.
    pub redone: f64,
    /// Migration, restarts, checkpoints.
    pub migrating: f64,
    /// Machines that were not training or migrating.
    pub idle: f64,
    /// Available machines that were released and not charged.
    #[serde(skip_serializing_if = "is_zero")]
    pub released: f64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes the field by reference")]
fn is_zero(hours: &f64) -> bool {
    *hours == 0.0
}

/// The result of replaying a policy.
#[derive(Clone, Debug, Serialize)]
pub struct Replay {
    /// The policy's name.
    pub policy: &'static str,
    /// Samples trained per second of the trace, excluding those lost to a rollback.
    pub samples_per_second: f64,
    /// Total cost of the machines, in dollars.
    pub dollars: f64,
    /// Dollars per interval; empty if the price per machine-hour is constant.
    #[serde(skip)]
    #[doc(alias = "dollars_per_interval")]
    pub dollars_each: Vec<f64>,
    /// Dollars per million samples, or `None` if nothing was trained.
    pub dollars_per_million_samples: Option<f64>,
    /// The outcome relative to the deadline, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(alias = "deadline_outcome")]
    pub finish: Option<DeadlineOutcome>,
    /// Machine-hours.
    pub hours: MachineHours,
    /// Number of intervals in which the layout changed.
    #[doc(alias = "layout_changes")]
    pub relayouts: usize,
    /// The record of each interval.
    #[serde(skip)]
    #[doc(alias = "records")]
    pub turns: Vec<IntervalRecord>,
}

impl Replay {
    /// Returns the throughput over a range of intervals, or 0 if the range is empty or out of bounds.
    pub fn rate(&self, intervals: std::ops::Range<usize>) -> f64 {
        let seconds = |breakdown: &TimeBreakdown| {
            breakdown.useful_s + breakdown.redone_s + breakdown.migrating_s + breakdown.idle_s
        };
        let records = self.turns.get(intervals).unwrap_or(&[]);
        let total: f64 = records.iter().map(|record| seconds(&record.spent)).sum();
        let samples: f64 = records.iter().map(|record| record.spent.samples).sum();
        if total > 0.0 { samples / total } else { 0.0 }
    }

    /// Sets the cost of each interval and updates the totals.
    fn set_costs(&mut self, dollars_per_interval: Vec<f64>) {
        let samples: f64 = self.turns.iter().map(|record| record.spent.samples).sum();
        self.dollars = dollars_per_interval.iter().sum();
        self.dollars_each = dollars_per_interval;
        self.dollars_per_million_samples = (samples > 0.0).then(|| 1e6 * self.dollars / samples);
    }
}

/// Replays `policy` on `trace` after applying `supply`, which the `on-demand` policy ignores.
///
/// On-demand machines are charged the on-demand price and booting machines the spot price. The preempted
/// machines are drawn from all machines, including on-demand ones, so preemption costs are somewhat
/// overestimated.
///
/// # Errors
/// Returns the errors of [`replay`] and [`Supply::check`].
///
/// # Examples
/// ```
/// use dunlin_spot::{cost::CostModel, policy::Notice, profile::Profile, trace::Availability};
/// use dunlin_spot::replay::{Supply, replay_with_supply};
/// let trace = Availability::from_counts(60_000, &[16, 16, 0, 0, 0, 16]);
/// let costs = CostModel::new(&Profile::built_in("bert").unwrap());
/// let rate = |on_demand| {
///     let supply = Supply { on_demand, boot_s: 60.0 };
///     replay_with_supply("dunlin", &trace, &costs, Notice::AtEvent, supply).unwrap().samples_per_second
/// };
/// assert!(rate(4) > rate(0));
/// ```
pub fn replay_with_supply(
    policy: &str,
    trace: &Availability,
    costs: &CostModel,
    notice: Notice,
    supply: Supply,
) -> Result<Replay> {
    if policy == "on-demand" || supply == Supply::default() {
        return replay(policy, trace, costs, notice);
    }
    let mut replay = replay(policy, &supply.usable(trace)?, costs, notice)?;
    let hours = trace.interval_ms as f64 / 3.6e6;
    let rented: f64 = trace.counts().into_iter().map(f64::from).sum::<f64>() * hours;
    let on_demand_hours = f64::from(supply.on_demand) * hours * trace.intervals.len() as f64;
    let price = costs.profile().dollars_per_hour;
    let dollars = price.spot * rented + price.on_demand * on_demand_hours;
    replay.dollars = dollars;
    let samples = replay.samples_per_second * hours * 3600.0 * trace.intervals.len() as f64;
    replay.dollars_per_million_samples = (samples > 0.0).then(|| 1e6 * dollars / samples);
    Ok(replay)
}

/// Options for a replay.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayOptions<'m> {
    /// The objective of `dunlin`. Other policies always maximize samples.
    pub objective: Objective,
    /// On-demand machines and boot time. With a cost or deadline objective, `dunlin` pays for on-demand
    /// machines only while using them.
    pub supply: Supply,
    /// Prices for each interval of the trace. Default: the profile's constant prices.
    pub market: Option<&'m Market>,
}

/// Replays `policy` like [`replay_with_supply`], with the given `options`.
///
/// All available machines are charged, except that `dunlin` with a cost or deadline objective pays only for
/// its layout and can reacquire released machines while they remain available. `on-demand` uses the profile's
/// price.
///
/// # Errors
/// Returns the errors of [`replay_with_supply`], and [`Error::Usage`] if the deadline is after the end of the
/// trace.
pub fn replay_with_options(
    policy: &str,
    trace: &Availability,
    costs: &CostModel,
    notice: Notice,
    options: ReplayOptions<'_>,
) -> Result<Replay> {
    let interval_s = trace.interval_ms as f64 / 1000.0;
    let length_s = interval_s * trace.intervals.len() as f64;
    if let Objective::Deadline { seconds, .. } = options.objective
        && seconds > length_s * (1.0 + 1e-9)
    {
        return Err(Error::usage(format!(
            "the deadline is at {} h, but the trace has {:.2} h; use an earlier deadline or a longer \
             trace",
            seconds / 3600.0,
            length_s / 3600.0
        )));
    }
    if policy == "dunlin" && options.objective != Objective::Samples && length_s > 0.0 {
        let usable = options.supply.usable(trace)?;
        let constant_prices;
        let market = match options.market {
            Some(market) => market,
            None => {
                constant_prices =
                    Market::new(None, trace, None, costs.profile().dollars_per_hour, options.supply)?;
                &constant_prices
            }
        };
        return objective::replay(&usable, costs, notice, &options, market);
    }
    let mut replay = replay_with_supply(policy, trace, costs, notice, options.supply)?;
    if let (Some(market), true) = (options.market, policy != "on-demand") {
        let hours = trace.interval_ms as f64 / 3.6e6;
        replay.set_costs(market.bills().iter().map(|bill| bill.total_dollars_per_hour() * hours).collect());
    }
    if let Objective::Deadline { samples, seconds } = options.objective {
        replay.finish = Some(DeadlineOutcome::from_replay(&replay, samples, seconds, interval_s));
    }
    Ok(replay)
}

/// The policies that use only measured layouts under either cost model, as Parcae's planner does.
const MEASURED_ONLY_POLICIES: [&str; 2] = ["parcae", "parcae-truth"];

/// Replays `policy` on `trace`. `parcae` and `parcae-truth` use only measured layouts; other policies use all
/// layouts of the cost model.
///
/// # Errors
/// Returns [`Error::Usage`] if the policy is unknown, and [`Error::Data`] if the trace is empty or exceeds 2
/// x [`MAX_MACHINES`] machines.
pub fn replay(policy: &str, trace: &Availability, costs: &CostModel, notice: Notice) -> Result<Replay> {
    let names = POLICIES.map(|policy| policy.word);
    let policy = names.into_iter().find(|name| *name == policy).ok_or_else(|| {
        Error::usage(format!("unknown policy '{policy}': expected one of {}", names.join(", ")))
    })?;
    if trace.intervals.is_empty() {
        return Err(Error::data("the trace has no intervals; at least one is required"));
    }
    let peak = trace.intervals.iter().map(|interval| interval.before.saturating_add(interval.added)).max();
    if let Some(peak) = peak.filter(|peak| *peak > 2 * MAX_MACHINES) {
        return Err(Error::data(format!(
            "the trace has {peak} machines; at most {} are allowed",
            2 * MAX_MACHINES
        )));
    }
    let interval_s = trace.interval_ms as f64 / 1000.0;
    let measured_only;
    let costs = if MEASURED_ONLY_POLICIES.contains(&policy) {
        measured_only = costs.without_simulated_layouts();
        &measured_only
    } else {
        costs
    };
    let (measured, batch) = (costs.profile().measured(), f64::from(costs.profile().global_batch));
    let records = match policy {
        "on-demand" => on_demand(trace, costs, interval_s),
        "ideal" => ideal(trace, costs, interval_s),
        "reactive" => reactive(trace, costs, interval_s),
        "varuna" => {
            let parameters: f64 = costs.profile().layers.iter().sum();
            let rules = VarunaRules::for_model(parameters, costs.profile().cut_points);
            let mut system = Varuna::new(&measured, batch, rules)?;
            replay_baseline(trace, |interval| system.step(interval, interval_s))
        }
        "bamboo" => {
            let overhead = costs.profile().redundancy_overhead;
            let mut system =
                Bamboo::new(&measured, batch, BambooRules { overhead, ..BambooRules::default() })?;
            replay_baseline(trace, |interval| system.step(interval, interval_s))
        }
        "oobleck" => {
            let parameters: f64 = costs.profile().layers.iter().sum();
            let shallowest = measured.iter().map(|(layout, _)| layout.stages).min().unwrap_or(1);
            let mut system = Oobleck::new(&measured, batch, OobleckRules::for_model(parameters, shallowest))?;
            replay_baseline(trace, |interval| system.step(interval, interval_s))
        }
        "parcae-truth" => oracle::replay_with_foresight(trace, costs, interval_s),
        name => replay_online_policy(name, trace, costs, interval_s, notice)?,
    };
    Ok(summarize(policy, records, costs, interval_s))
}

/// Replays a policy that is an [`policy::OnlinePolicy`].
fn replay_online_policy(
    name: &str,
    trace: &Availability,
    costs: &CostModel,
    interval_s: f64,
    notice: Notice,
) -> Result<Vec<IntervalRecord>> {
    let Some(mut policy) = policy::online_policy(name, costs, interval_s, notice)? else {
        return Ok(Vec::new());
    };
    let mut account = Account::new(costs, interval_s);
    let mut observed = 0;
    let records = trace.intervals.iter().enumerate().map(|(index, &interval)| {
        // The initial machines are always known.
        let known_end = (index + notice.known_intervals()).max(1).min(trace.intervals.len());
        let known_intervals = &trace.intervals[index.min(known_end)..known_end];
        while observed < known_end.max(index) {
            policy.observe(trace.intervals[observed]);
            observed += 1;
        }
        let observation = Observation { machines: interval.before, certain: known_intervals };
        let Decision { layout, why, forecast } = policy.decide(account.plan_state(), observation);
        IntervalRecord { interval, spent: account.migrate(interval, layout), why, forecast }
    });
    Ok(records.collect())
}

/// Replays a baseline system that does its own accounting.
fn replay_baseline(
    trace: &Availability,
    mut step: impl FnMut(Interval) -> (TimeBreakdown, String),
) -> Vec<IntervalRecord> {
    let records = trace.intervals.iter().map(|&interval| {
        let (breakdown, why) = step(interval);
        IntervalRecord { interval, spent: breakdown, why, forecast: Vec::new() }
    });
    records.collect()
}

/// Replays the best layout of each interval with free migration.
fn ideal(trace: &Availability, costs: &CostModel, interval_s: f64) -> Vec<IntervalRecord> {
    let mut account = Account::new(costs, interval_s);
    let records = trace.intervals.iter().map(|&interval| {
        let breakdown = account.spend(costs.profile().best(interval.after()), 0.0, MembershipChange::Remove);
        IntervalRecord {
            interval,
            spent: breakdown,
            why: "best layout, with free migration".into(),
            forecast: Vec::new(),
        }
    });
    records.collect()
}

/// Replays a fixed cluster of the trace's peak size.
fn on_demand(trace: &Availability, costs: &CostModel, interval_s: f64) -> Vec<IntervalRecord> {
    let peak = trace.counts().into_iter().max().unwrap_or(0);
    let steady = Interval { before: peak, added: 0, removed: 0 };
    let mut account = Account::new(costs, interval_s);
    let spend =
        |account: &mut Account<'_>| account.spend(costs.profile().best(peak), 0.0, MembershipChange::Remove);
    let record = |breakdown| IntervalRecord {
        interval: steady,
        spent: breakdown,
        why: "on-demand machines are never preempted".into(),
        forecast: Vec::new(),
    };
    trace.intervals.iter().map(|_| record(spend(&mut account))).collect()
}

/// Replays a restart from a checkpoint at every event, even if the layout is unchanged. A restart costs
/// [`CostModel::restart_ms`] plus the time to save, load and fetch the whole model.
fn reactive(trace: &Availability, costs: &CostModel, interval_s: f64) -> Vec<IntervalRecord> {
    let mut account = Account::new(costs, interval_s);
    let records = trace.intervals.iter().map(|&interval| {
        let to = costs.profile().best(interval.after());
        let change = if interval.added > 0 { MembershipChange::Add } else { MembershipChange::Remove };
        let restart =
            costs.restart_ms(to, change) + costs.profile().costs.save_and_load_ms + costs.fetch_ms(to.stages);
        let is_free = interval.is_quiet() || to.is_idle();
        let why = if is_free { "no change" } else { "restarts from a checkpoint" };
        let breakdown = account.spend(to, if is_free { 0.0 } else { restart }, change);
        IntervalRecord { interval, spent: breakdown, why: why.into(), forecast: Vec::new() }
    });
    records.collect()
}

fn summarize(
    policy: &'static str,
    records: Vec<IntervalRecord>,
    costs: &CostModel,
    interval_s: f64,
) -> Replay {
    let mut hours = MachineHours::default();
    let (mut samples, mut machine_hours, mut layout_changes, mut layout) = (0.0, 0.0, 0, Layout::IDLE);
    for IntervalRecord { interval, spent: breakdown, .. } in &records {
        let active = f64::from(breakdown.machines.min(interval.after())) / 3600.0;
        let spare = f64::from(interval.after()) / 3600.0 - active;
        hours.useful += active * breakdown.useful_s;
        hours.redone += active * breakdown.redone_s;
        hours.migrating += active * breakdown.migrating_s;
        hours.idle += active * breakdown.idle_s + spare * interval_s;
        machine_hours += f64::from(interval.after()) * interval_s / 3600.0;
        samples += breakdown.samples;
        layout_changes += usize::from(breakdown.layout != layout);
        layout = breakdown.layout;
    }
    let price = costs.profile().dollars_per_hour;
    let price = if policy == "on-demand" { price.on_demand } else { price.spot };
    let dollars = (samples > 0.0).then(|| 1e6 * price * machine_hours / samples);
    Replay {
        policy,
        samples_per_second: samples / (interval_s * records.len() as f64),
        dollars: price * machine_hours,
        dollars_each: Vec::new(),
        dollars_per_million_samples: dollars,
        finish: None,
        hours,
        relayouts: layout_changes,
        turns: records,
    }
}
