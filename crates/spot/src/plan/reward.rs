//! The reward that the stochastic planner maximizes under each objective: samples, samples minus cost, or the
//! probability of meeting a deadline.

use super::DeadlineTable;
use std::sync::Arc;

/// The remaining work and the time left for it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RemainingWork {
    /// Samples still to train.
    pub samples: f64,
    /// Intervals left, possibly fractional.
    pub intervals: f64,
}

impl RemainingWork {
    /// Returns the remaining work after an interval that trains `samples`.
    fn after_interval(self, samples: f64) -> RemainingWork {
        RemainingWork { samples: self.samples - samples, intervals: self.intervals - 1.0 }
    }
}

/// The reward that the planner maximizes. The default is samples trained.
#[derive(Clone, Debug, Default)]
pub enum Reward {
    /// The samples trained.
    #[default]
    Samples,
    /// Samples minus each layout's cost per interval, expressed in samples.
    #[doc(alias = "SamplesMinusCost")]
    Tolls(Vec<f64>),
    /// The probability of meeting a deadline, minus a cost term.
    #[doc(alias = "Deadline")]
    Finish {
        /// The probabilities of finishing from later states.
        odds: Arc<DeadlineTable>,
        /// The work and time remaining now.
        due: RemainingWork,
        /// Each layout's cost per interval, scaled so that it can be subtracted from a probability. The
        /// indices are those of `CostCache`.
        money: Vec<f64>,
    },
}

impl Reward {
    /// Returns each layout's cost per interval in samples, or an empty slice if cost is ignored.
    pub(super) fn layout_costs(&self) -> &[f64] {
        if let Reward::Tolls(layout_costs) = self { layout_costs } else { &[] }
    }

    /// Returns whether idling can be better than training.
    pub(super) fn may_wait(&self) -> bool {
        !matches!(self, Reward::Samples)
    }

    /// Returns the remaining work.
    pub(super) fn remaining_work(&self) -> RemainingWork {
        if let Reward::Finish { due: remaining, .. } = self { *remaining } else { RemainingWork::default() }
    }

    /// Returns the reward of an interval in which layout `index` trains `samples`, and the work remaining
    /// afterward.
    pub(super) fn immediate(
        &self,
        index: usize,
        samples: f64,
        remaining: RemainingWork,
    ) -> (f64, RemainingWork) {
        match self {
            Reward::Samples => (samples, remaining),
            Reward::Tolls(layout_costs) => (samples - layout_costs[index], remaining),
            Reward::Finish { money: cost, .. } => (-cost[index], remaining.after_interval(samples)),
        }
    }

    /// Returns the expected reward after the current interval, if it ends with `machines` machines. `samples`
    /// is the expected output of the chosen layout over the horizon, and `best_samples` returns that of the
    /// best layout. With a deadline, the difference between the two counts as additional work remaining.
    pub(super) fn future_value(
        &self,
        machines: u32,
        samples: f64,
        best_samples: impl FnOnce() -> f64,
        remaining: RemainingWork,
    ) -> f64 {
        match self {
            Reward::Samples | Reward::Tolls(_) => samples,
            Reward::Finish { odds: table, .. } => {
                let shortfall = (best_samples() - samples).max(0.0);
                table.at(remaining.intervals, machines, remaining.samples + shortfall).value
            }
        }
    }
}
