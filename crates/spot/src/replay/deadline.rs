//! The outcome of a replay with a deadline.

use super::{IntervalRecord, Replay};
use serde::Serialize;

/// A replay's outcome relative to a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct DeadlineOutcome {
    /// Seconds until the target was reached, or `None` if the deadline was missed.
    pub seconds: Option<f64>,
    /// Dollars paid until then, or until the deadline.
    pub dollars: f64,
    /// Samples trained until then.
    pub samples: f64,
    /// The policy's initial estimate of the probability of meeting the deadline, if it makes one.
    #[doc(alias = "probability")]
    pub chance: Option<f64>,
}

impl DeadlineOutcome {
    /// Finds when `replay` first reaches `samples` within `seconds`. Each interval migrates before it trains,
    /// and its cost accrues uniformly.
    pub(super) fn from_replay(
        replay: &Replay,
        samples: f64,
        seconds: f64,
        interval_s: f64,
    ) -> DeadlineOutcome {
        let mut outcome = DeadlineOutcome { seconds: None, dollars: 0.0, samples: 0.0, chance: None };
        let interval_count = replay.turns.len().max(1) as f64;
        for (index, record) in replay.turns.iter().enumerate() {
            let start_s = index as f64 * interval_s;
            let available_s = (seconds - start_s).min(interval_s);
            if available_s <= 0.0 {
                break;
            }
            let dollars = replay.dollars_each.get(index).copied().unwrap_or(replay.dollars / interval_count);
            let remaining = samples - outcome.samples;
            let finish_s =
                time_to_train(record, remaining).filter(|finish_s| *finish_s <= available_s * (1.0 + 1e-9));
            if let Some(finish_s) = finish_s {
                let seconds = Some(start_s + finish_s);
                // If the policy stopped at the target, `dollars` already covers only the time up to that
                // point.
                let stops = record.spent.samples <= remaining * (1.0 + 1e-12);
                let fraction = if stops { 1.0 } else { finish_s / interval_s };
                return DeadlineOutcome {
                    seconds,
                    dollars: outcome.dollars + dollars * fraction,
                    samples,
                    ..outcome
                };
            }
            let fraction = available_s / interval_s;
            outcome.dollars += dollars * fraction;
            outcome.samples += record.spent.samples * fraction;
        }
        outcome
    }
}

/// Returns the seconds into the interval at which it has trained `remaining` samples.
fn time_to_train(record: &IntervalRecord, remaining: f64) -> Option<f64> {
    let breakdown = &record.spent;
    if breakdown.samples < remaining * (1.0 - 1e-12) || breakdown.samples <= 0.0 {
        return None;
    }
    Some(
        breakdown.migrating_s
            + breakdown.redone_s
            + breakdown.useful_s * (remaining / breakdown.samples).min(1.0),
    )
}
