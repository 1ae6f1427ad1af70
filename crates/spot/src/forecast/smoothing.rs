//! Simple forecasters of the machine count: the last count, a moving average, exponential smoothing and
//! Holt's damped trend. H is the length of the history window ([`Settings::history`]).

use super::history::History;
use super::{Forecaster, Settings};
use crate::Interval;

/// Default length of the history window, in intervals.
pub(super) const HISTORY: usize = 12;

/// A forecaster that repeats the last count.
#[derive(Clone, Debug)]
pub struct Persistence(History);

impl Persistence {
    /// Creates a forecaster with no observations.
    pub fn new(settings: &Settings) -> Persistence {
        Persistence(History::new(1, settings))
    }
}

impl Forecaster for Persistence {
    fn name(&self) -> &'static str {
        "persistence"
    }

    fn observe(&mut self, interval: Interval) {
        self.0.observe(interval);
    }

    fn counts(&mut self, horizon: usize) -> Vec<u32> {
        self.0.repeat(horizon)
    }
}

/// A forecaster that predicts the rounded mean of the last H counts.
#[derive(Clone, Debug)]
pub struct Mean(History);

impl Mean {
    /// Creates a forecaster with no observations.
    pub fn new(settings: &Settings) -> Mean {
        Mean(History::new(settings.history.unwrap_or(HISTORY), settings))
    }
}

impl Forecaster for Mean {
    fn name(&self) -> &'static str {
        "mean"
    }

    fn observe(&mut self, interval: Interval) {
        self.0.observe(interval);
    }

    fn counts(&mut self, horizon: usize) -> Vec<u32> {
        let window = self.0.newest(usize::MAX);
        let mean = window.iter().sum::<f64>() / window.len().max(1) as f64;
        vec![self.0.to_count(mean); horizon]
    }
}

/// Simple exponential smoothing of the last H counts: level <- level + a (x - level). The rate a, from 0.01
/// to 1, minimizes the squared one-step error.
#[derive(Clone, Debug)]
pub struct Smoothing(History);

impl Smoothing {
    /// Creates a forecaster with no observations.
    pub fn new(settings: &Settings) -> Smoothing {
        Smoothing(History::new(settings.history.unwrap_or(HISTORY), settings))
    }
}

/// Returns the final level and the sum of squared errors for smoothing constant `rate`.
fn smoothed(window: &[f64], rate: f64) -> (f64, f64) {
    let (mut level, mut squares) = (window.first().copied().unwrap_or(0.0), 0.0);
    for value in window.iter().skip(1) {
        squares += (value - level).powi(2);
        level += rate * (value - level);
    }
    (level, squares)
}

impl Forecaster for Smoothing {
    fn name(&self) -> &'static str {
        "smoothing"
    }

    fn observe(&mut self, interval: Interval) {
        self.0.observe(interval);
    }

    fn counts(&mut self, horizon: usize) -> Vec<u32> {
        let window = self.0.newest(usize::MAX);
        let fits = (1..=100).map(|percent| smoothed(&window, f64::from(percent) / 100.0));
        // Ties go to the highest rate.
        let best = fits.reduce(|best, fit| if fit.1 <= best.1 { fit } else { best });
        vec![self.0.to_count(best.map_or(0.0, |fit| fit.0)); horizon]
    }
}

/// Holt's method with a damped trend (Gardner and McKenzie 1985).
///
/// ```text
/// forecast = level + (f + ... + f^h) trend
/// level   <- forecast + a error
/// trend   <- f trend + a b error
/// ```
///
/// A grid search selects a, b and f (f from 0.8 to 0.995). At each grid point, the best initial level and
/// trend solve a linear least-squares problem exactly.
#[derive(Clone, Debug)]
pub struct DampedHolt(History);

/// The grid of smoothing constants.
const RATES: [f64; 11] = [0.01, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.99];
/// The grid of damping factors.
const DAMPINGS: [f64; 5] = [0.8, 0.85, 0.9, 0.95, 0.995];

impl DampedHolt {
    /// Creates a forecaster with no observations.
    pub fn new(settings: &Settings) -> DampedHolt {
        DampedHolt(History::new(settings.history.unwrap_or(HISTORY), settings))
    }
}

/// Constants of Holt's method.
#[derive(Clone, Copy)]
struct HoltParams {
    level: f64,
    trend: f64,
    damping: f64,
}

/// Advances three filters by one step and returns their errors. The first tracks the data. The others get
/// zero input and start at unit level and unit trend, which gives the sensitivity to the initial state.
fn step(constants: HoltParams, value: f64, levels: &mut [f64; 3], trends: &mut [f64; 3]) -> [f64; 3] {
    let values = [value, 0.0, 0.0];
    std::array::from_fn(|filter| {
        let forecast = levels[filter] + constants.damping * trends[filter];
        let error = values[filter] - forecast;
        levels[filter] = forecast + constants.level * error;
        trends[filter] = constants.damping * trends[filter] + constants.level * constants.trend * error;
        error
    })
}

/// Returns the squared error, final level and final trend for the optimal initial state.
fn holt(window: &[f64], constants: HoltParams) -> (f64, f64, f64) {
    let (mut levels, mut trends) = ([0.0, 1.0, 0.0], [0.0, 0.0, 1.0]);
    let mut products = [[0.0; 3]; 3];
    for value in window {
        let errors = step(constants, *value, &mut levels, &mut trends);
        for (row, left) in products.iter_mut().zip(errors) {
            row.iter_mut().zip(errors).for_each(|(sum, right)| *sum += left * right);
        }
    }
    // For initial level l and trend t, each error is e0 + l e1 + t e2, where e0, e1 and e2 are the errors of
    // the three filters. Solve the normal equations for l and t.
    let [[data_squares, level_cross, trend_cross], [_, a, b], [_, _, d]] = products;
    let determinant = a * d - b * b;
    let (level, trend) = if determinant.abs() > 1e-9 * (a * d).max(1e-300) {
        ((b * trend_cross - d * level_cross) / determinant, (b * level_cross - a * trend_cross) / determinant)
    } else {
        (-level_cross / a.max(1e-300), 0.0)
    };
    let squares = data_squares
        + 2.0 * (level * level_cross + trend * trend_cross)
        + level * level * a
        + 2.0 * level * trend * b
        + trend * trend * d;
    let final_state = |parts: [f64; 3]| parts[0] + level * parts[1] + trend * parts[2];
    (squares, final_state(levels), final_state(trends))
}

impl Forecaster for DampedHolt {
    fn name(&self) -> &'static str {
        "holt"
    }

    fn observe(&mut self, interval: Interval) {
        self.0.observe(interval);
    }

    fn counts(&mut self, horizon: usize) -> Vec<u32> {
        let window = self.0.newest(usize::MAX);
        if window.len() < 4 || window.iter().all(|count| *count == window[0]) {
            return self.0.repeat(horizon);
        }
        let mut best = (f64::INFINITY, 0.0, 0.0, 0.0);
        for level in RATES {
            for trend in RATES {
                for damping in DAMPINGS {
                    let (squares, last, slope) = holt(&window, HoltParams { level, trend, damping });
                    if squares < best.0 - 1e-9 {
                        best = (squares, last, slope, damping);
                    }
                }
            }
        }
        let (_, last, slope, damping) = best;
        let (mut power, mut sum) = (1.0, 0.0);
        let path = (0..horizon).map(|_| {
            power *= damping;
            sum += power;
            self.0.to_count(last + sum * slope)
        });
        path.collect()
    }
}
