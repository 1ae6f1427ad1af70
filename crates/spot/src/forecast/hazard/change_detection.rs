//! Detection of regime changes in an event rate.

/// The factor of increase or decrease in the rate to detect.
const RATE_RATIO: f64 = 3.0;
/// Log-likelihood ratio that signals a change. False alarms are on average at least exp(7), about 1,100,
/// intervals apart.
const THRESHOLD: f64 = 7.0;

/// A two-sided CUSUM test (Page 1954) on Poisson counts. It compares the predicted rate with three times and
/// one third of that rate.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChangeDetector {
    increase: f64,
    decrease: f64,
}

impl ChangeDetector {
    /// Records whether an event with probability `probability` happened. Returns true and resets if the rate
    /// has changed.
    pub(super) fn has_changed(&mut self, happened: bool, probability: f64) -> bool {
        let log_ratio = if happened { RATE_RATIO.ln() } else { 0.0 };
        self.increase = (self.increase + log_ratio - probability * (RATE_RATIO - 1.0)).max(0.0);
        self.decrease = (self.decrease - log_ratio + probability * (1.0 - 1.0 / RATE_RATIO)).max(0.0);
        let is_changed = self.increase > THRESHOLD || self.decrease > THRESHOLD;
        if is_changed {
            *self = ChangeDetector::default();
        }
        is_changed
    }
}
