//! Replays with a custom objective or time-varying prices.

use super::{Finish, Replay, Supply, objective, replay_with};
use crate::cost::CostModel;
use crate::market::Market;
use crate::objective::Objective;
use crate::policy::Notice;
use crate::trace::Availability;
use crate::{Error, Result};

/// Options for a replay.
#[derive(Clone, Copy, Debug, Default)]
#[doc(alias = "ReplayOptions")]
pub struct Terms<'m> {
    /// The objective of `dunlin`. Other policies always maximize samples.
    pub objective: Objective,
    /// On-demand machines and boot time. With a cost or deadline objective, `dunlin` pays for on-demand
    /// machines only while using them.
    pub supply: Supply,
    /// Prices for each interval of the trace. Default: the profile's constant prices.
    pub market: Option<&'m Market>,
}

/// Replays `policy` like [`replay_with`](super::replay_with), with the options in `terms`.
///
/// All available machines are charged, except that `dunlin` with a cost or deadline objective pays only for
/// its layout and can reacquire released machines while they remain available. `on-demand` uses the profile's
/// price.
///
/// # Errors
/// Returns the errors of [`replay_with`](super::replay_with), and [`Error::Usage`] if the deadline is after
/// the end of the trace.
pub fn replay_on(
    policy: &str,
    trace: &Availability,
    costs: &CostModel,
    notice: Notice,
    terms: Terms<'_>,
) -> Result<Replay> {
    let interval_s = trace.interval_ms as f64 / 1000.0;
    let length_s = interval_s * trace.intervals.len() as f64;
    if let Objective::Deadline { seconds, .. } = terms.objective
        && seconds > length_s * (1.0 + 1e-9)
    {
        return Err(Error::usage(format!(
            "the deadline is at {} h, but the trace has {:.2} h; use an earlier deadline or a longer \
             trace",
            seconds / 3600.0,
            length_s / 3600.0
        )));
    }
    if policy == "dunlin" && terms.objective != Objective::Samples && length_s > 0.0 {
        let usable = terms.supply.usable(trace)?;
        let constant_prices;
        let market = match terms.market {
            Some(market) => market,
            None => {
                constant_prices =
                    Market::new(None, trace, None, costs.profile().dollars_per_hour, terms.supply)?;
                &constant_prices
            }
        };
        return objective::replay(&usable, costs, notice, &terms, market);
    }
    let mut replay = replay_with(policy, trace, costs, notice, terms.supply)?;
    if let (Some(market), true) = (terms.market, policy != "on-demand") {
        let hours = trace.interval_ms as f64 / 3.6e6;
        replay.set_costs(market.bills().iter().map(|bill| bill.of_all() * hours).collect());
    }
    if let Objective::Deadline { samples, seconds } = terms.objective {
        replay.finish = Some(Finish::from_replay(&replay, samples, seconds, interval_s));
    }
    Ok(replay)
}

impl Replay {
    /// Sets the cost of each interval and updates the totals.
    pub(super) fn set_costs(&mut self, dollars_per_interval: Vec<f64>) {
        let samples: f64 = self.turns.iter().map(|turn| turn.spent.samples).sum();
        self.dollars = dollars_per_interval.iter().sum();
        self.dollars_each = dollars_per_interval;
        self.dollars_per_million_samples = (samples > 0.0).then(|| 1e6 * self.dollars / samples);
    }
}
