//! Attributes the throughput gain over a restart at every event to individual techniques, using one replay
//! per technique.

use super::rate;
use dunlin::Result;
use dunlin_spot::cost::CostModel;
use dunlin_spot::policy::Notice;
use dunlin_spot::replay::Replay;
use dunlin_spot::trace::Availability;
use serde_json::{Value, json};

/// The contribution of each technique, as a fraction of the gap between `reactive` and `ideal`.
pub(super) struct Ablation {
    /// The gain of `reactive-live` without a notice over `reactive`.
    live_migration: f64,
    /// The gain of `reactive-live` from seeing the interval that it decides for.
    notice: f64,
    /// The gain of `dunlin` over `reactive-live` when both see that interval.
    planning: f64,
    /// The gain of `dunlin` over `reactive-live` when neither has a notice.
    planning_without_notice: f64,
}

impl Ablation {
    /// The policies that must be replayed for the ablation to be shown. Two of them are replayed again with a
    /// different notice.
    pub(super) const POLICIES: [&str; 4] = ["reactive", "reactive-live", "dunlin", "ideal"];

    /// Computes the ablation, or returns `None` if `ideal` is no better than `reactive`.
    pub(super) fn new(
        trace: &Availability,
        costs: &CostModel,
        replays: &[Replay],
        notice: Notice,
    ) -> Result<Option<Ablation>> {
        let throughput = |policy: &str, wanted: Notice| {
            rate(policy, trace, costs, wanted, if wanted == notice { replays } else { &[] })
        };
        let reactive = throughput("reactive", notice)?; // `reactive` and `ideal` always see the current interval
        let gap = throughput("ideal", notice)? - reactive;
        if gap <= 1e-6 * reactive || gap <= 0.0 {
            return Ok(None);
        }
        let (live, live_with_notice) =
            (throughput("reactive-live", Notice::None)?, throughput("reactive-live", Notice::AtEvent)?);
        let (planned_without_notice, planned) =
            (throughput("dunlin", Notice::None)?, throughput("dunlin", Notice::AtEvent)?);
        Ok(Some(Ablation {
            live_migration: (live - reactive) / gap,
            notice: (live_with_notice - live) / gap,
            planning: (planned - live_with_notice) / gap,
            planning_without_notice: (planned_without_notice - live) / gap,
        }))
    }

    /// Summarizes the ablation in one line.
    pub(super) fn summary(&self) -> String {
        let percent = |share: f64| format!("{:.0} %", 100.0 * share);
        format!(
            "Of the gap between reactive and ideal, live migration closes {}, a notice at the event {}, \
             and probabilistic planning a further {} ({} without the notice).",
            percent(self.live_migration),
            percent(self.notice),
            percent(self.planning),
            percent(self.planning_without_notice)
        )
    }

    pub(super) fn to_json(&self) -> Value {
        json!({
            "live_migration": self.live_migration,
            "notice": self.notice,
            "planning_with_notice": self.planning,
            "planning_without_notice": self.planning_without_notice,
        })
    }
}
