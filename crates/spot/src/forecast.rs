//! Forecasts of machine availability.
//!
//! A [`Forecaster`] observes one [`Interval`] at a time, has no other input, and can be queried at any point.
//! It returns either a point forecast of machine counts, which Parcae's planner uses, or distributions of
//! preemptions and arrivals per interval. [`FORECASTERS`] lists the implementations and [`score`] evaluates
//! them.
//!
//! Throughout this module, H is the length of the history window ([`Settings::history`]), and the *ceiling*
//! is the maximum machine count.

mod arima;
mod benchmark;
mod hazard;
mod history;
mod parcae;
mod score;
mod smoothing;

pub use arima::{Arima, Autoregression};
pub use benchmark::Benchmark;
pub use hazard::Hazard;
pub use parcae::{Parcae, parcae_history_length};
pub use score::{Score, ScoringSchedule, count_distributions, score};
pub use smoothing::{DampedHolt, Mean, Persistence, Smoothing};

use crate::{Error, Interval, Result};

#[doc(hidden)]
pub use crate::compat::forecast::*;

/// The distributions of preemptions and arrivals in one future interval.
///
/// Each sums to 1. They are assumed independent of each other and of the machine count, except that the count
/// stays between zero and the ceiling.
#[derive(Clone, Debug, PartialEq)]
pub struct IntervalForecast {
    /// Probability of losing 0, 1, 2, ... machines.
    pub lost: Vec<f64>,
    /// Probability of gaining 0, 1, 2, ... machines.
    pub gained: Vec<f64>,
}

impl IntervalForecast {
    /// Creates a forecast in which the given counts have probability 1.
    pub fn certain(lost: u32, gained: u32) -> IntervalForecast {
        let point_mass = |count: u32| {
            let mut probabilities = vec![0.0; count as usize + 1];
            probabilities[count as usize] = 1.0;
            probabilities
        };
        IntervalForecast { lost: point_mass(lost), gained: point_mass(gained) }
    }
}

/// A predictor of machine availability.
pub trait Forecaster: Send {
    /// Returns the name used in tables and on the command line.
    fn name(&self) -> &'static str;

    /// Returns the maximum machine count, if known. The default is `None`.
    #[doc(alias = "max_machines")]
    fn ceiling(&self) -> Option<u32> {
        None
    }

    /// Records the interval that just ended.
    fn observe(&mut self, interval: Interval);

    /// Predicts the machine count at the end of each of the next `horizon` intervals. Returns zeros before
    /// the first observation.
    fn counts(&mut self, horizon: usize) -> Vec<u32>;

    /// Predicts the distributions for the next `horizon` intervals, starting from `machines` machines. The
    /// default treats [`counts`](Self::counts) as certain.
    #[doc(alias = "probabilistic_forecast")]
    fn outlook(&mut self, machines: u32, horizon: usize) -> Vec<IntervalForecast> {
        let mut before = machines;
        let changes = self.counts(horizon).into_iter().map(|after| {
            let change =
                IntervalForecast::certain(before.saturating_sub(after), after.saturating_sub(before));
            before = after;
            change
        });
        changes.collect()
    }
}

/// The configuration of a forecaster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Settings {
    /// Length of the history window (H), in intervals. Default: [`parcae_history_length`] for `parcae`,
    /// otherwise 12.
    pub history: Option<usize>,
    /// Upper bound on predicted machine counts. Default: unknown.
    pub capacity: Option<u32>,
    /// For `parcae` only: the range to which predictions are clipped. Default: 8 to 32.
    pub clip: (u32, u32),
    /// For `parcae` only: a lower bound on predictions. Default: 0; Parcae's plans for one model use 12.
    pub lowest: u32,
    /// Seed for randomized forecasters.
    pub seed: u64,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { history: None, capacity: None, clip: (8, 32), lowest: 0, seed: 0 }
    }
}

impl Settings {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `history` or `clip` is out of range.
    pub fn check(&self) -> Result<()> {
        if self.history.is_some_and(|history| !(1..=MAX_HISTORY).contains(&history)) {
            let history = self.history.unwrap_or(0);
            return Err(Error::usage(format!(
                "a history of {history} intervals is invalid: expected 1 to {MAX_HISTORY}"
            )));
        }
        if self.clip.0 > self.clip.1 {
            return Err(Error::usage(format!(
                "clip {}..{} is invalid: the lower bound exceeds the upper bound",
                self.clip.0, self.clip.1
            )));
        }
        Ok(())
    }
}

/// Maximum length of the history window, in intervals.
pub const MAX_HISTORY: usize = 1000;

/// A named forecaster type.
pub struct ForecasterKind {
    /// The name used in tables and on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub summary: &'static str,
    make: fn(&Settings) -> Box<dyn Forecaster>,
}

/// All forecasters.
pub const FORECASTERS: &[ForecasterKind] = &[
    ForecasterKind {
        name: "persistence",
        summary: "the last machine count",
        make: |s| Box::new(Persistence::new(s)),
    },
    ForecasterKind {
        name: "mean",
        summary: "the mean of the last H counts",
        make: |s| Box::new(Mean::new(s)),
    },
    ForecasterKind {
        name: "smoothing",
        summary: "exponential smoothing, fitted to the last H counts",
        make: |s| Box::new(Smoothing::new(s)),
    },
    ForecasterKind {
        name: "holt",
        summary: "Holt's damped linear trend, fitted to the last H counts",
        make: |s| Box::new(DampedHolt::new(s)),
    },
    ForecasterKind {
        name: "arima",
        summary: "ARIMA(1,1,0) with drift, fitted to the last H counts",
        make: |s| Box::new(Arima::new(s, true)),
    },
    ForecasterKind {
        name: "arima-nodrift",
        summary: "ARIMA(1,1,0) without drift, fitted to the last H counts",
        make: |s| Box::new(Arima::new(s, false)),
    },
    ForecasterKind {
        name: "parcae",
        summary: "ARIMA with drift and all of Parcae's corrections",
        make: |s| Box::new(Parcae::new(s)),
    },
    ForecasterKind {
        name: "hazard",
        summary: "hazard rates and batch sizes of preemptions and arrivals, learned online",
        make: |s| Box::new(Hazard::new(s)),
    },
];

impl ForecasterKind {
    /// Looks up a forecaster by name.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the name is unknown.
    pub fn named(name: &str) -> Result<&'static ForecasterKind> {
        let names = || FORECASTERS.iter().map(|kind| kind.name).collect::<Vec<_>>().join(", ");
        let found = FORECASTERS.iter().find(|kind| kind.name == name);
        found.ok_or_else(|| Error::usage(format!("unknown forecaster `{name}`: expected one of {}", names())))
    }

    /// Creates a forecaster with no observations.
    ///
    /// # Errors
    /// Returns the errors of [`Settings::check`].
    pub fn make(&self, settings: &Settings) -> Result<Box<dyn Forecaster>> {
        settings.check()?;
        Ok((self.make)(settings))
    }
}

#[cfg(test)]
mod tests;
