//! The reward that the stochastic planner maximizes under each objective: samples, samples minus cost, or the
//! probability of meeting a deadline.

use super::Odds;
use std::sync::Arc;

/// The remaining work and the time left for it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[doc(alias = "RemainingWork")]
pub struct Due {
    /// Samples still to train.
    pub samples: f64,
    /// Intervals left, possibly fractional.
    pub intervals: f64,
}

impl Due {
    /// Returns the remaining work after an interval that trains `samples`.
    fn after_interval(self, samples: f64) -> Due {
        Due { samples: self.samples - samples, intervals: self.intervals - 1.0 }
    }
}

/// The reward that the planner maximizes. The default is samples trained.
#[derive(Clone, Debug, Default)]
#[doc(alias = "Reward")]
pub enum Aim {
    /// The samples trained.
    #[default]
    Samples,
    /// Samples minus each layout's cost per interval, expressed in samples.
    Tolls(Vec<f64>),
    /// The probability of meeting a deadline, minus a cost term.
    Finish {
        /// The probabilities of finishing from later states.
        odds: Arc<Odds>,
        /// The work and time remaining now.
        due: Due,
        /// Each layout's cost per interval, scaled so that it can be subtracted from a probability. The
        /// indices are those of `Prices`.
        money: Vec<f64>,
    },
}

impl Aim {
    /// Returns each layout's cost per interval in samples, or an empty slice if cost is ignored.
    pub(super) fn layout_costs(&self) -> &[f64] {
        if let Aim::Tolls(layout_costs) = self { layout_costs } else { &[] }
    }

    /// Returns whether idling can be better than training.
    pub(super) fn may_wait(&self) -> bool {
        !matches!(self, Aim::Samples)
    }

    /// Returns the remaining work.
    pub(super) fn due(&self) -> Due {
        if let Aim::Finish { due, .. } = self { *due } else { Due::default() }
    }

    /// Returns the reward of an interval in which layout `index` trains `samples`, and the work remaining
    /// afterward.
    pub(super) fn immediate(&self, index: usize, samples: f64, due: Due) -> (f64, Due) {
        match self {
            Aim::Samples => (samples, due),
            Aim::Tolls(layout_costs) => (samples - layout_costs[index], due),
            Aim::Finish { money, .. } => (-money[index], due.after_interval(samples)),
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
        due: Due,
    ) -> f64 {
        match self {
            Aim::Samples | Aim::Tolls(_) => samples,
            Aim::Finish { odds, .. } => {
                let shortfall = (best_samples() - samples).max(0.0);
                odds.at(due.intervals, machines, due.samples + shortfall).value
            }
        }
    }
}
