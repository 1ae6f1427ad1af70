//! Replays with perfect knowledge of the future, which give the upper bounds against which policies are
//! compared.

use super::{IntervalRecord, summarize};
use crate::account::Account;
use crate::cost::CostModel;
use crate::plan::{CostCache, Planner};
use crate::trace::Availability;
use crate::{Error, Interval, Result};

/// Number of future intervals that Parcae's planner is given.
const LOOKAHEAD: usize = 12;

/// Replays Parcae's planner with the true availability of the next [`LOOKAHEAD`] intervals.
pub(super) fn replay_with_foresight(
    trace: &Availability,
    costs: &CostModel,
    interval_s: f64,
) -> Vec<IntervalRecord> {
    let mut planner = Planner::new(costs, interval_s);
    let mut account = Account::new(costs, interval_s);
    let records = (0..trace.intervals.len()).map(|index| {
        let path = &trace.intervals[index..trace.intervals.len().min(index + LOOKAHEAD)];
        let plan = planner.plan(account.plan_state(), path);
        let forecast = path.iter().map(Interval::after).collect();
        let breakdown = account.migrate(path[0], plan.layout);
        IntervalRecord {
            interval: path[0],
            spent: breakdown,
            why: "planned with perfect foresight".into(),
            forecast,
        }
    });
    records.collect()
}

/// Returns the throughput of `parcae-truth` with all layouts of the cost model, in samples per second.
///
/// # Errors
/// Returns [`Error::Data`] if the trace is empty.
pub fn oracle_throughput(trace: &Availability, costs: &CostModel) -> Result<f64> {
    check(trace)?;
    let interval_s = trace.interval_ms as f64 / 1000.0;
    let records = replay_with_foresight(trace, costs, interval_s);
    Ok(summarize("parcae-truth", records, costs, interval_s).samples_per_second)
}

/// Returns an upper bound on the samples per second of any plan under `costs`, even one that knows the whole
/// trace.
///
/// Dynamic programming finds the best sequence of selectable layouts in O(intervals x layouts^2):
///
/// ```text
/// V_t(b) = max over a of  V_{t-1}(a) + rate(b) (interval - min(interval, cost of a to b)),   b fits the machines of interval t,
///                         or rate(b) interval for a first start
/// ```
///
/// The result is a bound because it ignores migration time beyond an interval and the restart that an
/// interrupted migration adds. Costs are averaged over all possible sets of preempted machines.
///
/// # Errors
/// Returns [`Error::Data`] if the trace is empty.
///
/// # Examples
/// ```
/// use dunlin_spot::{cost::CostModel, policy::Notice, profile::Profile, replay, trace::Availability};
/// let trace = Availability::from_counts(60_000, &[16, 14, 14, 20, 16, 16, 12, 18]);
/// let costs = CostModel::new(&Profile::built_in("bert").unwrap());
/// let rate = |policy| replay::replay(policy, &trace, &costs, Notice::None).unwrap().samples_per_second;
/// let bound = replay::throughput_upper_bound(&trace, &costs).unwrap();
/// assert!(rate("parcae-truth") <= bound && bound < rate("ideal"));
/// ```
pub fn throughput_upper_bound(trace: &Availability, costs: &CostModel) -> Result<f64> {
    check(trace)?;
    let interval_s = trace.interval_ms as f64 / 1000.0;
    let mut cost_cache = CostCache::new(costs);
    let count = cost_cache.layouts().len();
    // The best sample count for each layout, among plans that have started. The first start is free at any
    // time.
    let mut values = vec![f64::NEG_INFINITY; count];
    for &interval in &trace.intervals {
        let fitting = cost_cache.fitting(interval.after());
        let destinations: Vec<usize> = (0..fitting.end).collect(); // Includes idle.
        let mut next = vec![f64::NEG_INFINITY; count];
        fitting.for_each(|to| next[to] = cost_cache.rate(to) * interval_s);
        for from in (0..count).filter(|&from| values[from] > f64::NEG_INFINITY) {
            let row = cost_cache.costs_from(interval.before, interval.removed, from, &destinations);
            for (&to, cost_ms) in destinations.iter().zip(row) {
                let training_s = (interval_s - cost_ms / 1000.0).max(0.0);
                next[to] = next[to].max(values[from] + cost_cache.rate(to) * training_s);
            }
        }
        values = next;
    }
    let best = values.into_iter().fold(0.0, f64::max);
    Ok(best / (interval_s * trace.intervals.len() as f64))
}

fn check(trace: &Availability) -> Result<()> {
    if trace.intervals.is_empty() {
        return Err(Error::data("the trace has no intervals; at least one is required"));
    }
    Ok(())
}
