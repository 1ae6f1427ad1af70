//! The availability forecaster of Parcae (Duan et al. 2024), as in its released code. It fits ARIMA with
//! drift to the last H machine counts ([`Settings::history`]) and applies seven heuristic corrections.

use super::arima;
use super::history::History;
use super::{Forecaster, MAX_HISTORY, Settings};
use crate::Interval;
use crate::trace::generate::poisson;
use dunlin_rng::stream;

/// Maximum deviation from the first predicted count.
const MAX_DEVIATION: i64 = 3;

/// Parcae's predictor. It applies these corrections in order:
/// 1. Excursions of 3, 2 or 1 intervals that return to their starting level are removed from the history.
/// 2. If the history has a peak or trough beyond both endpoints, all counts before its last occurrence are
///    set to it.
/// 3. If the history rises (or falls) monotonically by 5 to 9, predicted arrivals (or preemptions) are scaled
///    by 3/4; for 10 or more, by 1/2. The factor stays in effect for later forecasts.
/// 4. Later predictions stay within 3 of the first.
/// 5. Predictions are clipped, by default to between 8 and 32.
/// 6. If the prediction is flat but the history is not, preemptions are sampled from a Poisson distribution.
///    Its rate is the minimum of the standard deviation, variance and mean of past preemptions.
/// 7. Arrivals and preemptions are the differences between consecutive counts.
///
/// It repeats the last count if the history is flat or shorter than H.
#[derive(Clone, Debug)]
pub struct Parcae {
    history: History,
    settings: Settings,
    /// Scale factors for predicted arrivals and preemptions.
    factors: (f64, f64),
    observations: u64,
}

/// Returns the history length that Parcae uses for `horizon`, or `horizon` itself if Parcae specifies none.
pub fn parcae_history_length(horizon: usize) -> usize {
    match horizon {
        5 => 10,
        7 => 8,
        14 => 17,
        other => other,
    }
}

impl Parcae {
    /// Creates a forecaster with no observations.
    pub fn new(settings: &Settings) -> Parcae {
        let history = History::new(MAX_HISTORY, settings);
        Parcae { history, settings: *settings, factors: (1.0, 1.0), observations: 0 }
    }

    /// Updates the factors by which correction 3 scales predicted arrivals and preemptions.
    fn update_factors(&mut self, counts: &[f64]) {
        let (first, last) = (counts[0], counts[counts.len() - 1]);
        let factor = match (last - first).abs() {
            change if change >= 10.0 => 0.5,
            change if change >= 5.0 => 0.75,
            _ => return,
        };
        if counts.windows(2).all(|pair| pair[0] <= pair[1]) {
            self.factors.0 = factor;
        } else if counts.windows(2).all(|pair| pair[0] >= pair[1]) {
            self.factors.1 = factor;
        }
    }

    /// Scales the changes in `path`, limits its deviation and clips it (corrections 3, 4 and 5 of
    /// [`Parcae`]).
    fn damped(&self, path: &[u32]) -> Vec<u32> {
        let (mut before, mut damped_count, mut first) =
            (i64::from(self.history.last()), i64::from(self.history.last()), None);
        let clip =
            |count: i64| count.clamp(i64::from(self.settings.clip.0), i64::from(self.settings.clip.1)) as u32;
        let damped = path.iter().map(|count| {
            let change = (i64::from(*count) - before) as f64;
            before = i64::from(*count);
            let factor = if change > 0.0 { self.factors.0 } else { self.factors.1 };
            damped_count += (change * factor).round() as i64;
            let first = *first.get_or_insert(damped_count);
            clip(damped_count.clamp(first - MAX_DEVIATION, first + MAX_DEVIATION)).max(self.settings.lowest)
        });
        damped.collect()
    }

    /// Subtracts randomly sampled preemptions from a flat `path` (correction 6 of [`Parcae`]).
    fn sample_removals(&self, path: &mut [u32], history: &[f64]) {
        let removals: Vec<f64> = history.windows(2).map(|pair| (pair[0] - pair[1]).max(0.0)).collect();
        let sample_count = removals.len().max(1) as f64;
        let mean = removals.iter().sum::<f64>() / sample_count;
        let variance = removals.iter().map(|removed| (removed - mean).powi(2)).sum::<f64>() / sample_count;
        let rate = mean.min(variance).min(variance.sqrt());
        let mut rng = stream(self.settings.seed, "parcae-removals", &[self.observations]);
        let mut lost = 0;
        for count in path {
            lost += poisson(&mut rng, rate);
            *count = count.saturating_sub(lost).max(self.settings.clip.0).max(self.settings.lowest);
        }
    }
}

/// Removes short excursions that return to their starting level (correction 1 of [`Parcae`]).
fn remove_excursions(counts: &mut [f64]) {
    for length in [3, 2, 1] {
        for from in 0..counts.len().saturating_sub(length + 1) {
            let end = from + length + 1;
            if counts[from] == counts[end] {
                let level = counts[from];
                counts[from + 1..end].fill(level);
            }
        }
    }
}

/// Flattens the history before its last peak or trough (correction 2 of [`Parcae`]).
fn flatten_before_extremum(counts: &mut [f64]) {
    let comparisons: [fn(f64, f64) -> bool; 2] = [|a, b| a > b, |a, b| a < b];
    for beyond in comparisons {
        let Some(extreme) = counts.iter().copied().reduce(|a, b| if beyond(b, a) { b } else { a }) else {
            return;
        };
        if beyond(extreme, counts[0]) && beyond(extreme, counts[counts.len() - 1]) {
            let last = counts.iter().rposition(|count| *count == extreme).unwrap_or(0);
            counts[..last].fill(extreme);
        }
    }
}

impl Forecaster for Parcae {
    fn name(&self) -> &'static str {
        "parcae"
    }

    fn ceiling(&self) -> Option<u32> {
        self.settings.capacity
    }

    fn observe(&mut self, interval: Interval) {
        self.history.observe(interval);
        self.observations += 1;
    }

    fn counts(&mut self, horizon: usize) -> Vec<u32> {
        let length =
            self.settings.history.unwrap_or_else(|| parcae_history_length(horizon)).clamp(1, MAX_HISTORY);
        let raw = self.history.newest(length);
        let is_flat = |window: &[f64]| window.iter().all(|count| *count == window[0]);
        if raw.len() < length || is_flat(&raw) {
            let min_machines = self.settings.lowest;
            return self.history.repeat(horizon).into_iter().map(|count| count.max(min_machines)).collect();
        }
        let mut window = raw.clone();
        remove_excursions(&mut window);
        flatten_before_extremum(&mut window);
        self.update_factors(&window);
        let path = arima::forecast(&window, true, horizon);
        let path = path.unwrap_or_else(|| vec![f64::from(self.history.last()); horizon]);
        let path: Vec<u32> = path.into_iter().map(|value| self.history.to_count(value)).collect();
        let mut path = self.damped(&path);
        if path.iter().all(|count| *count == path[0]) {
            self.sample_removals(&mut path, &raw);
        }
        path
    }
}
