//! Estimates how the number of available machines changes in the long run, for planning toward deadlines that
//! are hours away. The estimate is a mean-reverting autoregression ([`AvailabilityModel`]), fitted online by
//! least squares with priors.

use crate::plan::AvailabilityModel;

/// Prior time constant of mean reversion, in minutes.
const REVERSION_MINUTES: f64 = 120.0;
/// Weight of that prior, as a sum of squared deviations.
const REVERSION_WEIGHT: f64 = 1000.0;
/// The first observed count serves as the prior of the mean. This is its weight, in minutes of observations.
const MEAN_PRIOR_MINUTES: f64 = 60.0;
/// Prior variance of the change per minute, and its weight in observations.
const VARIANCE_PRIOR: (f64, f64) = (1.0, 10.0);
/// Number of machines by which the model's maximum exceeds the highest observed count.
const HEADROOM: u32 = 8;

/// An estimator of [`AvailabilityModel`] from running sums.
#[derive(Clone, Debug)]
pub struct AvailabilityEstimator {
    on_demand: u32,
    minutes: f64,
    first: Option<f64>,
    last: f64,
    max_observed: u32,
    count: f64,
    /// Sums of x, d, x², x d and d², where x is the previous count and d its change.
    sums: [f64; 5],
}

impl AvailabilityEstimator {
    /// Creates an estimator for a cluster with `on_demand` on-demand machines.
    pub fn new(on_demand: u32, interval_s: f64) -> AvailabilityEstimator {
        AvailabilityEstimator {
            on_demand,
            minutes: interval_s / 60.0,
            first: None,
            last: 0.0,
            max_observed: 0,
            count: 0.0,
            sums: [0.0; 5],
        }
    }

    /// Records the machine count at the end of an interval.
    pub fn observe(&mut self, machines: u32) {
        let count = f64::from(machines);
        if self.first.is_some() {
            let (x, d) = (self.last, count - self.last);
            self.count += 1.0;
            self.sums.iter_mut().zip([x, d, x * x, x * d, d * d]).for_each(|(sum, value)| *sum += value);
        }
        self.first.get_or_insert(count);
        self.last = count;
        self.max_observed = self.max_observed.max(machines);
    }

    /// Returns the least-squares estimate, combined with the priors, given the current count `machines`.
    pub fn estimate(&self, machines: u32) -> AvailabilityModel {
        let [sum_x, sum_d, sum_xx, sum_xd, sum_dd] = self.sums;
        let weight = MEAN_PRIOR_MINUTES / self.minutes;
        let mean = (weight * self.first.unwrap_or(f64::from(machines)) + sum_x) / (weight + self.count);
        let squares = sum_xx - 2.0 * mean * sum_x + mean * mean * self.count;
        let products = sum_xd - mean * sum_d;
        let reversion = self.minutes / REVERSION_MINUTES;
        let slope =
            ((products - reversion * REVERSION_WEIGHT) / (squares + REVERSION_WEIGHT)).clamp(-1.0, -1e-4);
        let noise = sum_dd - 2.0 * slope * products + slope * slope * squares;
        let variance = (noise.max(0.0) + VARIANCE_PRIOR.0 * self.minutes * VARIANCE_PRIOR.1)
            / (self.count + VARIANCE_PRIOR.1);
        let max_machines = self.max_observed.max(machines) + HEADROOM;
        AvailabilityModel {
            mean,
            keeps: 1.0 + slope,
            variance,
            lowest: self.on_demand.min(max_machines),
            highest: max_machines,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovers_parameters_of_a_simulated_process() {
        let mut stream = dunlin_rng::stream(3, "walk", &[]);
        let (mut estimator, mut count) = (AvailabilityEstimator::new(2, 60.0), 20.0);
        for _ in 0..5000 {
            estimator.observe(count as u32);
            count = (20.0 + 0.95 * (count - 20.0) + stream.normal()).clamp(0.0, 40.0).round();
        }
        let availability = estimator.estimate(20);
        assert!((availability.mean - 20.0).abs() < 1.5, "{availability:?}");
        assert!((availability.keeps - 0.95).abs() < 0.02, "{availability:?}");
        assert!(
            (availability.variance - 1.08).abs() < 0.15,
            "rounding adds a variance of 1/12: {availability:?}"
        );
        assert_eq!((availability.lowest, availability.highest), (2, estimator.max_observed + 8));
    }

    #[test]
    fn starts_at_the_prior_and_learns_a_constant_count() {
        let mut estimator = AvailabilityEstimator::new(0, 60.0);
        let availability = estimator.estimate(16);
        assert_eq!((availability.mean, availability.variance), (16.0, 1.0));
        (0..600).for_each(|_| estimator.observe(16));
        assert!(estimator.estimate(16).variance < 0.02);
    }
}
