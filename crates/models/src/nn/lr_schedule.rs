//! The learning-rate schedule: a linear warmup, multiplied by a decay over the epochs.

use super::settings::{Optimizer, TrainingConfig};

/// The number of replicas beyond which the learning rate no longer grows.
const MAX_SCALED_REPLICAS: usize = 64;

impl TrainingConfig {
    /// Returns the factor of the learning rate if that many `replicas` each run an optimizer and are then averaged.
    ///
    /// Adaptive optimizers divide by the gradient's magnitude, which is mostly noise. In a replica's share of the batch,
    /// the noise is √replicas times as large, so the average moves that much less than a single optimizer would.
    pub(super) fn rate_factor(&self, replicas: usize) -> f64 {
        let is_scaled = self.scale_rate && self.rate.0.is_none() && self.optimizer != Optimizer::Sgd;
        if is_scaled { (replicas.min(MAX_SCALED_REPLICAS) as f64).sqrt() } else { 1.0 }
    }

    /// Returns the learning rate in `epoch` of `epochs`, after `steps` steps.
    pub(super) fn rate_at(&self, epoch: f64, epochs: usize, steps: f64) -> f64 {
        let default_rate = if self.optimizer == Optimizer::Sgd { 0.05 } else { 1e-3 };
        let warmup_factor = if self.warmup == 0 { 1.0 } else { (steps / self.warmup as f64).min(1.0) };
        self.rate.0.unwrap_or(default_rate) * warmup_factor * self.schedule_at(epoch, epochs).unwrap_or(1.0)
    }

    /// Returns the factor by which the schedule multiplies the learning rate in `epoch` of `epochs`, or
    /// `None` if the `schedule` setting is invalid.
    pub(super) fn schedule_at(&self, epoch: f64, epochs: usize) -> Option<f64> {
        let progress = (epoch / epochs.max(1) as f64).min(1.0);
        match self.schedule.as_str() {
            "constant" => Some(1.0),
            // The floor keeps the rate positive throughout the last epoch.
            "linear" => Some((1.0 - progress).max(0.01)),
            "cosine" => Some((0.5 + 0.5 * libm::cos(std::f64::consts::PI * progress)).max(0.01)),
            list => {
                let milestones: Option<Vec<f64>> =
                    list.split(',').map(|text| text.trim().parse().ok()).collect();
                Some(libm::pow(
                    0.1,
                    milestones?.iter().filter(|milestone| **milestone <= epoch).count() as f64,
                ))
            }
        }
    }
}
