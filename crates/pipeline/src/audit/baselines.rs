//! Estimates how other policies would have done on the same machines. Each policy is replayed on the run's
//! availability trace, with the throughput and migration costs that the run measured.
//!
//! A run that was stopped and resumed is replayed separately for each period in which it was active (an
//! [`ActivePeriod`]), so that a stop does not count as a preemption.

use super::{ActivePeriod, Audit, Bill, End, TimedEvent};
use crate::ledger::Event;
use dunlin_spot::Result;
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::Profile;
use dunlin_spot::replay::replay;
use dunlin_spot::trace::{self, Availability, Change, Trace};
use serde::Serialize;

/// The planning interval in seconds that is assumed if the ledger has too few lines to derive it.
const DEFAULT_INTERVAL_SECONDS: f64 = 60.0;

/// The name and description of each baseline policy.
///
/// The checkpoint-only baseline is `reactive` rather than `varuna`, because its restart costs come from the
/// profile while `varuna` uses constants from other hardware. `reactive` does not model the work lost since
/// the last checkpoint, so its result is an upper bound on what checkpointing achieves.
const BASELINES: [(&str, &str); 4] = [
    (ON_DEMAND, "on-demand machines"),
    ("reactive", "checkpoints only"),
    ("persistence", "no forecast"),
    ("ideal", "free layout changes"),
];
const ON_DEMAND: &str = "on-demand";

/// The estimated result of another policy.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Baseline {
    /// The policy's name in `dunlin spot replay`.
    pub policy: &'static str,
    /// A short description for display.
    #[doc(alias = "description")]
    pub about: &'static str,
    /// Number of samples in committed steps.
    pub samples: f64,
    /// The cost of the machines in dollars.
    pub dollars: f64,
}

impl Audit {
    /// Returns the number of machines in each interval of `period`. The last interval may extend past its
    /// end.
    ///
    /// # Errors
    /// Returns an error if the trace would have too many intervals or machines.
    pub fn availability(&self, period: ActivePeriod, interval_ms: u64) -> Result<Availability> {
        let ms = |at: f64| ((at - period.from) * 1000.0) as u64;
        let mut events = Vec::new();
        let within = |from: f64, to: f64| from >= period.from && to <= period.to;
        for (index, machine) in self.machines.iter().enumerate().filter(|(_, m)| within(m.from, m.to)) {
            let event = |at, change| trace::Event {
                ms: ms(at),
                change,
                machine: index.to_string(),
                zone: machine.zone.clone(),
            };
            events.push(event(machine.from, Change::Add));
            if matches!(machine.end, End::Gone { .. }) {
                events.push(event(machine.to, Change::Remove));
            }
        }
        events.sort_by_key(|event| event.ms); // The sort is stable, so a join precedes a simultaneous exit.
        Trace::new(events, ms(period.to))?.availability(interval_ms)
    }

    /// Estimates the results with on-demand machines, with checkpoints only, without a forecast, and with
    /// free layout changes. The baselines on spot machines are charged the run's own `bill`, because running
    /// machines are paid for under any policy.
    pub fn baselines(&self, profile: &Profile, bill: &Bill) -> Result<Vec<Baseline>> {
        let costs = CostModel::new(profile);
        let interval_ms = (self.interval_seconds * 1000.0).max(1.0) as u64;
        let periods = self.parts.iter().filter(|period| period.seconds() > 0.0);
        let traces: Vec<(f64, Availability)> = periods
            .map(|period| Ok((period.seconds(), self.availability(*period, interval_ms)?)))
            .collect::<Result<_>>()?;
        let estimate = |(policy, description)| {
            let (mut samples, mut on_demand_cost) = (0.0, 0.0);
            for (seconds, trace) in &traces {
                samples += seconds * replay(policy, trace, &costs, Notice::AtEvent)?.samples_per_second;
                on_demand_cost +=
                    f64::from(trace.peak()) * seconds / 3600.0 * profile.dollars_per_hour.on_demand;
            }
            let dollars = if policy == ON_DEMAND { on_demand_cost } else { bill.sum() };
            Ok(Baseline { policy, about: description, samples, dollars })
        };
        BASELINES.into_iter().map(estimate).collect()
    }
}

/// Returns the planning interval in seconds: the median time between [`Event::Seen`] lines.
pub(super) fn interval(entries: &[TimedEvent<'_>]) -> f64 {
    let times = entries.iter().filter(|entry| matches!(entry.event, Event::Seen { .. }));
    let times: Vec<f64> = times.map(|entry| entry.at).collect();
    let mut gaps: Vec<f64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    gaps.sort_by(f64::total_cmp);
    let median = gaps.get(gaps.len() / 2).copied();
    median.filter(|seconds| *seconds > 0.0).unwrap_or(DEFAULT_INTERVAL_SECONDS)
}
