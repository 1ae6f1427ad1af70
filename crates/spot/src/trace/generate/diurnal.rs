//! Generates synthetic availability traces that follow a daily cycle.

use super::sampling::poisson;
use super::{CommonParams, after_first, ratio};
use crate::Interval;
use crate::trace::Availability;
use crate::trace::statistics::autocorrelation;
use dunlin_rng::stream;
use std::f64::consts::TAU;

/// Milliseconds of a day.
const DAY_MS: f64 = 86_400_000.0;

/// A generator whose machine count n reverts to a level that follows a daily cycle. In interval t:
///
/// ```text
/// level       = mean + amplitude cos(2 pi (t - peak) / period)
/// preemptions ~ Poisson(churn + pull max(0, n - level))
/// arrivals    ~ Poisson(churn + pull max(0, level - n))
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Diurnal {
    /// The interval length, initial machine count and capacity.
    pub frame: CommonParams,
    /// Mean level, machines.
    pub mean: f64,
    /// Amplitude of the cycle, in machines.
    pub amplitude: f64,
    /// Time of the peak, in intervals.
    pub peak: f64,
    /// Period of the cycle, in intervals.
    pub period: f64,
    /// Fraction of the gap to the level that closes per interval.
    #[doc(alias = "reversion_rate")]
    pub pull: f64,
    /// Background rate of both arrivals and preemptions, per interval.
    pub churn: f64,
}

impl Diurnal {
    /// Fits a daily cycle to `reference` by least squares. A trace shorter than a day is treated as one
    /// period.
    pub fn fit(reference: &Availability, capacity: u32) -> Diurnal {
        let counts: Vec<f64> =
            reference.intervals.iter().map(|interval| f64::from(interval.after())).collect();
        let length = counts.len().max(1) as f64;
        let period = (DAY_MS / reference.interval_ms as f64).clamp(2.0, length.max(2.0));
        let mean = counts.iter().sum::<f64>() / length;
        // Over whole periods cosine and sine are orthogonal to each other and to a constant.
        let window = ((length / period).floor() * period).max(1.0) as usize;
        let fourier_coefficient = |basis: fn(f64) -> f64| -> f64 {
            let samples = counts.iter().take(window).enumerate();
            samples.map(|(index, count)| (count - mean) * basis(TAU * index as f64 / period)).sum::<f64>()
                * 2.0
                / window as f64
        };
        let (cosine, sine) = (fourier_coefficient(f64::cos), fourier_coefficient(f64::sin));
        let mut fitted = Diurnal {
            frame: CommonParams::from_reference(reference, capacity),
            mean,
            amplitude: cosine.hypot(sine),
            peak: sine.atan2(cosine).rem_euclid(TAU) / TAU * period,
            period,
            pull: 0.0,
            churn: 0.0,
        };
        fitted.fit_changes(reference, &counts);
        fitted
    }

    fn fit_changes(&mut self, reference: &Availability, counts: &[f64]) {
        let residuals: Vec<f64> =
            counts.iter().enumerate().map(|(index, count)| count - self.level(index)).collect();
        self.pull = (1.0 - autocorrelation(&residuals, 1).first().copied().unwrap_or(0.0)).clamp(0.0, 1.0);
        let changes = |interval: &Interval| f64::from(interval.added + interval.removed) / 2.0;
        let changes =
            ratio(after_first(reference).iter().map(changes).sum(), after_first(reference).len() as f64);
        let reversion_changes =
            ratio(residuals.iter().map(|residual| residual.abs() / 2.0).sum(), residuals.len() as f64)
                * self.pull;
        self.churn = (changes - reversion_changes).max(0.0);
    }

    /// Returns the target machine count at interval `index`.
    pub fn level(&self, index: usize) -> f64 {
        self.mean + self.amplitude * (TAU * (index as f64 - self.peak) / self.period).cos()
    }

    /// Generates `intervals` intervals.
    pub fn generate(&self, intervals: usize, seed: u64) -> Availability {
        let mut rng = stream(seed, "trace-diurnal", &[]);
        self.frame.simulate(intervals, |index, machines| {
            let deviation = f64::from(machines) - self.level(index);
            let removed = poisson(&mut rng, self.churn + self.pull * deviation.max(0.0));
            (poisson(&mut rng, self.churn + self.pull * (-deviation).max(0.0)), removed)
        })
    }
}
