//! Forecasts machine counts with an ARIMA(1,1,0) model, in which the differences between consecutive counts
//! follow a first-order autoregression.

use super::history::History;
use super::smoothing::HISTORY;
use super::{Forecaster, Settings};
use crate::Interval;

/// An AR(1) model of the differences d_1..d_n between consecutive machine counts.
///
/// The fit maximizes the exact likelihood L of the stationary Gaussian process (Hamilton 1994, section 5.2),
/// with mean and variance profiled out:
///
/// ```text
/// z_t   = d_t - mean = slope z_(t-1) + noise
/// S     = (1 - slope^2) z_1^2 + sum over t > 1 of (z_t - slope z_(t-1))^2
/// log L = -n/2 log(S/n) + 1/2 log(1 - slope^2)
/// ```
///
/// A grid search over -0.999..0.999 finds the slope, and golden-section search refines it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Autoregression {
    /// The autoregressive coefficient.
    pub slope: f64,
    /// Mean difference; 0 without drift.
    pub mean: f64,
}

/// Number of grid points on each side of 0.
const GRID: i32 = 40;
const MAX_SLOPE: f64 = 0.999;

impl Autoregression {
    /// Fits the model to `differences`, which must not be empty.
    pub fn fit(differences: &[f64], drift: bool) -> Autoregression {
        let with_slope = |slope: f64| Autoregression { slope, mean: mean(differences, slope, drift) };
        let mean = with_slope(0.0).mean;
        if differences.iter().all(|difference| (difference - mean).abs() < 1e-12) {
            return with_slope(0.0); // Constant differences do not determine a slope.
        }
        let likelihood = |slope: f64| with_slope(slope).log_likelihood(differences);
        let points = (-GRID..=GRID).map(|point| f64::from(point) / f64::from(GRID) * MAX_SLOPE);
        let best =
            points.map(|slope| (likelihood(slope), slope)).reduce(|a, b| if b.0 > a.0 { b } else { a });
        let best = best.map_or(0.0, |point| point.1);
        let width = MAX_SLOPE / f64::from(GRID);
        with_slope(golden_section_search(
            likelihood,
            (best - width).max(-MAX_SLOPE),
            (best + width).min(MAX_SLOPE),
        ))
    }

    fn log_likelihood(&self, differences: &[f64]) -> f64 {
        let stationary_factor = 1.0 - self.slope * self.slope;
        let first = differences[0] - self.mean;
        let pairs = differences.windows(2).map(|pair| {
            let noise = (pair[1] - self.mean) - self.slope * (pair[0] - self.mean);
            noise * noise
        });
        let sum_of_squares = stationary_factor * first * first + pairs.sum::<f64>();
        let count = differences.len() as f64;
        -count / 2.0 * (sum_of_squares / count).max(1e-12).ln() + stationary_factor.ln() / 2.0
    }

    /// Predicts the `horizon` values after `last`, given the most recent `difference`.
    pub fn path(&self, last: f64, difference: f64, horizon: usize) -> Vec<f64> {
        let (mut value, mut deviation) = (last, difference - self.mean);
        let path = (0..horizon).map(|_| {
            deviation *= self.slope;
            value += self.mean + deviation;
            value
        });
        path.collect()
    }
}

/// Returns the maximum-likelihood mean for `slope` (generalized least squares).
fn mean(differences: &[f64], slope: f64, drift: bool) -> f64 {
    if !drift {
        return 0.0;
    }
    let pairs: f64 = differences.windows(2).map(|pair| pair[1] - slope * pair[0]).sum();
    let complement = 1.0 - slope;
    let weights = (1.0 + slope) + (differences.len() - 1) as f64 * complement;
    ((1.0 + slope) * differences[0] + pairs) / weights
}

/// Returns the maximizer of a unimodal function between `low` and `high`.
fn golden_section_search(value: impl Fn(f64) -> f64, mut low: f64, mut high: f64) -> f64 {
    let ratio = (5f64.sqrt() - 1.0) / 2.0;
    for _ in 0..24 {
        let (left, right) = (high - ratio * (high - low), low + ratio * (high - low));
        if value(left) > value(right) { high = right } else { low = left }
    }
    (low + high) / 2.0
}

/// An ARIMA(1,1,0) forecaster, which is refitted to the last [`Settings::history`] counts for each forecast
/// and rounds its predictions. It repeats the last count if the history is constant or has fewer than 4
/// counts.
#[derive(Clone, Debug)]
pub struct Arima {
    history: History,
    drift: bool,
}

impl Arima {
    /// Creates a forecaster with no observations.
    pub fn new(settings: &Settings, drift: bool) -> Arima {
        Arima { history: History::new(settings.history.unwrap_or(HISTORY), settings), drift }
    }
}

/// Returns the forecast for `history`, or `None` if the history is too short or constant.
pub(super) fn forecast(history: &[f64], drift: bool, horizon: usize) -> Option<Vec<f64>> {
    let differences: Vec<f64> = history.windows(2).map(|pair| pair[1] - pair[0]).collect();
    if history.len() < 4 || differences.iter().all(|difference| *difference == 0.0) {
        return None;
    }
    let (last, difference) = (*history.last()?, *differences.last()?);
    Some(Autoregression::fit(&differences, drift).path(last, difference, horizon))
}

impl Forecaster for Arima {
    fn name(&self) -> &'static str {
        if self.drift { "arima" } else { "arima-nodrift" }
    }

    fn observe(&mut self, interval: Interval) {
        self.history.observe(interval);
    }

    fn counts(&mut self, horizon: usize) -> Vec<u32> {
        match forecast(&self.history.newest(usize::MAX), self.drift, horizon) {
            Some(path) => path.into_iter().map(|value| self.history.to_count(value)).collect(),
            None => self.history.repeat(horizon),
        }
    }
}
