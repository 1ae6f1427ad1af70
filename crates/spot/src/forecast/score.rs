//! Measures the accuracy of a forecaster on a trace: the error of its point forecasts, and the continuous
//! ranked probability score (CRPS) and coverage of its distributions.

use super::{Forecaster, IntervalForecast};
use crate::Interval;
use serde::Serialize;

/// The evaluation schedule. Forecasts are made after interval `first` and then every `stride` intervals,
/// while `horizon` intervals remain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScoringSchedule {
    /// Index of the interval after which the first forecast is made.
    pub first: usize,
    /// Number of intervals that each forecast covers; at least 1.
    pub horizon: usize,
    /// Intervals from one forecast to the next; at least 1.
    pub stride: usize,
}

impl ScoringSchedule {
    /// Returns the schedule on which Parcae reports its forecast errors: every third interval, starting after
    /// `history` intervals.
    pub fn parcae(history: usize, horizon: usize) -> ScoringSchedule {
        ScoringSchedule { first: history.saturating_sub(1), horizon, stride: 3 }
    }
}

/// Forecast metrics. Errors are in machines, and smaller is better. Coverage should be at or slightly above
/// its nominal level.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Score {
    /// Number of forecasts.
    pub forecasts: usize,
    /// Mean absolute error of the predicted machine counts, over forecasts and intervals.
    pub error: f64,
    /// `error` divided by the mean machine count over all intervals.
    pub relative_error: f64,
    /// Continuous ranked probability score (CRPS) per lead time, averaged over forecasts. It is the sum of
    /// squared differences between the predicted cumulative distribution and a step from 0 to 1 at the
    /// observed count. For a point forecast it equals the absolute error.
    pub crps: Vec<f64>,
    /// Fraction of observations within the central 50% prediction interval, per lead time.
    pub coverage_50: Vec<f64>,
    /// Fraction of observations within the central 90% prediction interval, per lead time.
    pub coverage_90: Vec<f64>,
    /// Mean width of the central 90% prediction interval in machines, per lead time.
    pub width_90: Vec<f64>,
}

impl Score {
    /// Returns the mean CRPS over all lead times.
    pub fn mean_crps(&self) -> f64 {
        mean(&self.crps)
    }

    /// Returns the mean coverage of the 50% and 90% prediction intervals.
    pub fn mean_coverage(&self) -> (f64, f64) {
        (mean(&self.coverage_50), mean(&self.coverage_90))
    }
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Feeds `intervals` to a new forecaster and scores its forecasts. All metrics are 0 if no forecast is made.
pub fn score(forecaster: &mut dyn Forecaster, intervals: &[Interval], scoring: &ScoringSchedule) -> Score {
    let horizon = scoring.horizon.max(1);
    let mut score = Score {
        forecasts: 0,
        error: 0.0,
        relative_error: 0.0,
        crps: vec![0.0; horizon],
        coverage_50: vec![0.0; horizon],
        coverage_90: vec![0.0; horizon],
        width_90: vec![0.0; horizon],
    };
    for (index, interval) in intervals.iter().enumerate() {
        forecaster.observe(*interval);
        let is_due = index >= scoring.first && (index - scoring.first).is_multiple_of(scoring.stride.max(1));
        if let (true, Some(future)) = (is_due, intervals.get(index + 1..index + 1 + horizon)) {
            score.add(forecaster, interval.after(), future);
        }
    }
    let forecast_count = score.forecasts.max(1) as f64;
    score.error /= forecast_count;
    for metric in [&mut score.crps, &mut score.coverage_50, &mut score.coverage_90, &mut score.width_90] {
        metric.iter_mut().for_each(|sum| *sum /= forecast_count);
    }
    let machines: Vec<f64> = intervals.iter().map(|interval| f64::from(interval.after())).collect();
    score.relative_error = if mean(&machines) > 0.0 { score.error / mean(&machines) } else { 0.0 };
    score
}

impl Score {
    fn add(&mut self, forecaster: &mut dyn Forecaster, machines: u32, future: &[Interval]) {
        let path = forecaster.counts(future.len());
        let forecasts = forecaster.outlook(machines, future.len());
        let probabilities = count_distributions(machines, forecaster.ceiling(), &forecasts);
        let errors =
            path.iter().zip(future).map(|(count, observed)| f64::from(count.abs_diff(observed.after())));
        self.error += errors.sum::<f64>() / future.len() as f64;
        self.forecasts += 1;
        for (lead, (probabilities, observed)) in probabilities.iter().zip(future).enumerate() {
            let observed = observed.after() as usize;
            self.crps[lead] += crps(probabilities, observed);
            let coverage_and_width = |low: f64, high: f64| {
                let (low, high) = (quantile(probabilities, low), quantile(probabilities, high));
                (f64::from(u8::from((low..=high).contains(&observed))), (high - low) as f64)
            };
            self.coverage_50[lead] += coverage_and_width(0.25, 0.75).0;
            let (covered, width) = coverage_and_width(0.05, 0.95);
            self.coverage_90[lead] += covered;
            self.width_90[lead] += width;
        }
    }
}

fn crps(probabilities: &[f64], observed: usize) -> f64 {
    let (mut cdf, mut sum) = (0.0, 0.0);
    for count in 0..probabilities.len().max(observed) {
        cdf += probabilities.get(count).unwrap_or(&0.0);
        let observed_cdf = if count >= observed { 1.0 } else { 0.0 };
        sum += (cdf - observed_cdf) * (cdf - observed_cdf);
    }
    sum
}

/// Returns the smallest count whose cumulative probability is at least `level`.
pub(super) fn quantile(probabilities: &[f64], level: f64) -> usize {
    let mut cdf = 0.0;
    let reached = probabilities.iter().position(|probability| {
        cdf += probability;
        cdf >= level - 1e-9 // Allow for rounding in the sum.
    });
    reached.unwrap_or(probabilities.len().saturating_sub(1))
}

/// Returns the distribution of the machine count at the end of each interval of `forecasts`, starting from
/// `machines`. Preemptions apply before arrivals. The count stays between zero and the larger of `ceiling`
/// and `machines`.
///
/// # Examples
/// ```
/// use dunlin_spot::forecast::{IntervalForecast, count_distributions};
/// let next = IntervalForecast { lost: vec![0.5, 0.5], gained: vec![0.5, 0.5] };
/// assert_eq!(count_distributions(1, Some(1), &[next]), [[0.25, 0.75]]);
/// ```
pub fn count_distributions(
    machines: u32,
    ceiling: Option<u32>,
    forecasts: &[IntervalForecast],
) -> Vec<Vec<f64>> {
    let mut probabilities = vec![0.0; machines as usize];
    probabilities.push(1.0);
    let ceiling = ceiling.map(|ceiling| ceiling.max(machines) as usize);
    let steps = forecasts.iter().map(|next| {
        probabilities = apply_arrivals(&apply_preemptions(&probabilities, &next.lost), &next.gained, ceiling);
        probabilities.clone()
    });
    steps.collect()
}

/// Returns the nonzero entries with their indices.
fn support(probabilities: &[f64]) -> Vec<(usize, f64)> {
    probabilities.iter().copied().enumerate().filter(|(_, probability)| *probability > 0.0).collect()
}

/// Returns the distribution of the count after preemptions.
pub(super) fn apply_preemptions(probabilities: &[f64], lost: &[f64]) -> Vec<f64> {
    let (mut after, lost) = (vec![0.0; probabilities.len()], support(lost));
    for (count, probability) in support(probabilities) {
        for (preempted, event_probability) in &lost {
            after[count.saturating_sub(*preempted)] += probability * event_probability;
        }
    }
    after
}

/// Returns the distribution of the count after arrivals.
pub(super) fn apply_arrivals(probabilities: &[f64], gained: &[f64], ceiling: Option<usize>) -> Vec<f64> {
    let max_count = probabilities.len() - 1 + gained.len().saturating_sub(1);
    let max_count = ceiling.map_or(max_count, |ceiling| max_count.min(ceiling.max(probabilities.len() - 1)));
    let (mut after, gained) = (vec![0.0; max_count + 1], support(gained));
    for (count, probability) in support(probabilities) {
        for (arrived, event_probability) in &gained {
            after[(count + arrived).min(max_count)] += probability * event_probability;
        }
    }
    after
}
