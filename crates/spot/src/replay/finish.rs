//! The outcome of a replay with a deadline.

use super::{Replay, Turn};
use serde::Serialize;

/// A replay's outcome relative to a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Finish {
    /// Seconds until the target was reached, or `None` if the deadline was missed.
    pub seconds: Option<f64>,
    /// Dollars paid until then, or until the deadline.
    pub dollars: f64,
    /// Samples trained until then.
    pub samples: f64,
    /// The policy's initial estimate of the probability of meeting the deadline, if it makes one.
    pub chance: Option<f64>,
}

impl Finish {
    /// Finds when `replay` first reaches `samples` within `seconds`. Each interval migrates before it trains,
    /// and its cost accrues uniformly.
    pub(super) fn of(replay: &Replay, samples: f64, seconds: f64, interval_s: f64) -> Finish {
        let mut finish = Finish { seconds: None, dollars: 0.0, samples: 0.0, chance: None };
        let all = replay.turns.len().max(1) as f64;
        for (at, turn) in replay.turns.iter().enumerate() {
            let start_s = at as f64 * interval_s;
            let left_s = (seconds - start_s).min(interval_s);
            if left_s <= 0.0 {
                break;
            }
            let dollars = replay.dollars_each.get(at).copied().unwrap_or(replay.dollars / all);
            let due = samples - finish.samples;
            let done_s = done_after(turn, due).filter(|done_s| *done_s <= left_s * (1.0 + 1e-9));
            if let Some(done_s) = done_s {
                let seconds = Some(start_s + done_s);
                // A policy that stops at the target has already been charged only up to that point.
                let stops = turn.spent.samples <= due * (1.0 + 1e-12);
                let share = if stops { 1.0 } else { done_s / interval_s };
                return Finish { seconds, dollars: finish.dollars + dollars * share, samples, ..finish };
            }
            let share = left_s / interval_s;
            finish.dollars += dollars * share;
            finish.samples += turn.spent.samples * share;
        }
        finish
    }
}

/// Returns the seconds into the interval at which it has trained `due` samples.
fn done_after(turn: &Turn, due: f64) -> Option<f64> {
    let spent = &turn.spent;
    if spent.samples < due * (1.0 - 1e-12) || spent.samples <= 0.0 {
        return None;
    }
    Some(spent.migrating_s + spent.redone_s + spent.useful_s * (due / spent.samples).min(1.0))
}
