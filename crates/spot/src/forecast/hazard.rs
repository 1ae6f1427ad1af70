//! A forecaster that learns the hazard rates of preemptions and arrivals online. A hazard rate is the
//! probability of an event as a function of the time since the last one.
//!
//! Preemptions and arrivals are separate processes of the same form ([`event_process`]). The probability of
//! an event depends on the time since the previous one, and its size follows the observed sizes. Old
//! observations decay, and most are discarded when the event rate changes sharply ([`change_detection`]).

mod change_detection;
mod event_process;

use super::score::{apply_arrivals, apply_preemptions, count_distributions, quantile};
use super::{Forecaster, IntervalForecast, Settings};
use crate::Interval;
use event_process::EventProcess;

/// The significance level at which the highest observed count is accepted as the *ceiling*, the maximum
/// number of machines. The count is accepted once the run has stayed at it without any arrival for so long
/// that, without a ceiling, this would be less likely than this level.
const CEILING_SIGNIFICANCE: f64 = 0.05;
/// Smaller probabilities are dropped from the distribution of machine counts.
const NEGLIGIBLE: f64 = 1e-9;

/// A forecaster of the distributions of preemptions and arrivals. An observation takes well under a
/// microsecond, and a 12-interval forecast takes tens of microseconds.
#[derive(Clone, Debug)]
pub struct Hazard {
    preemptions: EventProcess,
    arrivals: EventProcess,
    machines: u32,
    max_observed: u32,
    capacity: Option<u32>,
    /// Log-probability of seeing no arrivals while at the highest count, assuming there is no ceiling.
    ln_no_arrivals: f64,
    is_new: bool,
}

impl Hazard {
    /// Creates a forecaster with no observations.
    pub fn new(settings: &Settings) -> Hazard {
        Hazard {
            preemptions: EventProcess::new(),
            arrivals: EventProcess::new(),
            machines: 0,
            max_observed: 0,
            capacity: settings.capacity,
            ln_no_arrivals: 0.0,
            is_new: true,
        }
    }

    /// Returns the number of regime changes detected in preemptions and in arrivals.
    pub fn changes(&self) -> (u32, u32) {
        (self.preemptions.changes(), self.arrivals.changes())
    }

    fn learn(&mut self, interval: Interval) {
        self.preemptions.observe(interval.removed.min(interval.before), interval.before > 0);
        let at_ceiling = match self.capacity {
            Some(capacity) => interval.before >= capacity,
            None => interval.before >= self.max_observed,
        };
        if at_ceiling && interval.added == 0 && interval.removed == 0 {
            self.ln_no_arrivals += (1.0 - self.arrivals.probability()).ln();
        }
        // At the highest count arrivals may be impossible, so their absence is uninformative.
        self.arrivals.observe(interval.added, !at_ceiling || interval.added > 0);
        if interval.before + interval.added > self.max_observed {
            self.ln_no_arrivals = 0.0;
        }
    }
}

impl Forecaster for Hazard {
    fn name(&self) -> &'static str {
        "hazard"
    }

    fn ceiling(&self) -> Option<u32> {
        self.capacity
            .or_else(|| (self.ln_no_arrivals < CEILING_SIGNIFICANCE.ln()).then_some(self.max_observed))
    }

    fn observe(&mut self, interval: Interval) {
        // The machines of the first interval are the initial cluster, so they do not count as arrivals.
        if !self.is_new || interval.before > 0 {
            self.learn(interval);
        }
        self.is_new = false;
        self.machines = interval.after();
        self.max_observed = self.max_observed.max(self.machines);
    }

    /// Returns the median counts.
    fn counts(&mut self, horizon: usize) -> Vec<u32> {
        if self.is_new {
            return vec![0; horizon];
        }
        let forecasts = self.outlook(self.machines, horizon);
        let probabilities = count_distributions(self.machines, self.ceiling(), &forecasts);
        probabilities.iter().map(|probabilities| quantile(probabilities, 0.5) as u32).collect()
    }

    /// Returns the distributions averaged over the possible machine counts. Preemptions are capped by the
    /// count, and arrivals by the free capacity at the start of the interval.
    fn outlook(&mut self, machines: u32, horizon: usize) -> Vec<IntervalForecast> {
        let ceiling = self.ceiling().map(|ceiling| ceiling.max(machines) as usize);
        let (preemptions, arrivals) = (self.preemptions.forecast(horizon), self.arrivals.forecast(horizon));
        let mut count_probabilities = vec![0.0; machines as usize];
        count_probabilities.push(1.0);
        let outlooks = preemptions.zip(arrivals).map(|(lost, gained)| {
            // A preempted machine cannot be replaced within the same interval.
            let gained = match ceiling {
                Some(ceiling) => clip_distribution(
                    &gained,
                    count_probabilities
                        .iter()
                        .enumerate()
                        .map(|(n, probability)| (ceiling - n, *probability)),
                ),
                None => gained,
            };
            let after_preemptions = apply_preemptions(&count_probabilities, &lost);
            let lost = clip_distribution(&lost, count_probabilities.iter().copied().enumerate());
            count_probabilities = apply_arrivals(&after_preemptions, &gained, ceiling);
            count_probabilities
                .iter_mut()
                .filter(|probability| **probability < NEGLIGIBLE)
                .for_each(|probability| *probability = 0.0);
            IntervalForecast { lost, gained }
        });
        outlooks.collect()
    }
}

/// Returns the distribution of min(X, B), where X follows `probabilities` and B follows `bounds`.
fn clip_distribution(probabilities: &[f64], bounds: impl Iterator<Item = (usize, f64)>) -> Vec<f64> {
    // `bound_mass[k]` is the probability that the bound is k. Larger bounds count toward the last entry.
    let last = probabilities.len() - 1;
    let mut bound_mass = vec![0.0; probabilities.len()];
    bounds.for_each(|(bound, probability)| bound_mass[bound.min(last)] += probability);
    let (mut larger_bound_mass, mut tail) =
        (bound_mass.iter().sum::<f64>(), probabilities.iter().sum::<f64>());
    let total = larger_bound_mass.max(NEGLIGIBLE);
    let bounded = probabilities.iter().zip(bound_mass).map(|(probability, bound)| {
        larger_bound_mass -= bound;
        let mass = probability * larger_bound_mass.max(0.0) + tail * bound;
        tail -= probability;
        mass / total
    });
    bounded.map(|probability| probability.max(0.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mass_above_a_bound_moves_to_the_bound() {
        let probabilities = [0.5, 0.3, 0.2];
        assert_eq!(clip_distribution(&probabilities, [(0, 1.0)].into_iter()), [1.0, 0.0, 0.0]);
        assert_eq!(clip_distribution(&probabilities, [(7, 1.0)].into_iter()), probabilities);
        let mixed = clip_distribution(&probabilities, [(1, 0.5), (2, 0.5)].into_iter());
        for (actual, expected) in mixed.iter().zip([0.5, 0.4, 0.1]) {
            assert!((actual - expected).abs() < 1e-12, "{mixed:?}");
        }
    }
}
