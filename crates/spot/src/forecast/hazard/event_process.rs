//! The rate and size distribution of one event type: preemptions or arrivals.
//!
//! The *size* of an event is the number of machines that it affects, and the *age* is the number of intervals
//! since the last event. Ages are grouped into buckets, each of which has its own event probability.

use super::change_detection::ChangeDetector;

/// Inclusive upper bounds of the age buckets, in intervals since the last event. One more bucket is
/// unbounded.
const BUCKETS: [usize; 4] = [0, 1, 4, 15];
/// Number of distinct ages.
const AGES: usize = BUCKETS[BUCKETS.len() - 1] + 2;
/// Decay factor per interval, for a half-life of 173 intervals.
const DECAY: f64 = 0.996;
/// Decay factor of the size counts per event.
const SIZE_DECAY: f64 = 0.99;
/// The prior event probability per interval, and its weight in intervals.
const PRIOR: (f64, f64) = (0.1, 10.0);
/// Weight, in intervals, with which each bucket shrinks toward the overall rate.
const SHRINKAGE_WEIGHT: f64 = 10.0;
/// Weight, in events, of the size prior P(k) = 2^-k.
const SIZE_PRIOR: f64 = 3.0;
/// Largest size in the prior.
const MAX_PRIOR_SIZE: usize = 8;
/// Event sizes are capped at this value to bound time and memory.
const MAX_EVENT_SIZE: usize = 4096;
/// Fraction of the counts retained after a regime change.
const RETAINED_ON_CHANGE: f64 = 0.1;

#[derive(Clone, Debug)]
pub(super) struct EventProcess {
    events: [f64; BUCKETS.len() + 1],
    exposures: [f64; BUCKETS.len() + 1],
    /// Decayed count of each event size. Entry 0 stays 0.
    sizes: Vec<f64>,
    age: usize,
    change_detection: ChangeDetector,
    changes: u32,
}

fn bucket(age: usize) -> usize {
    BUCKETS.iter().position(|last| age <= *last).unwrap_or(BUCKETS.len())
}

impl EventProcess {
    pub(super) fn new() -> EventProcess {
        EventProcess {
            events: [0.0; BUCKETS.len() + 1],
            exposures: [0.0; BUCKETS.len() + 1],
            sizes: vec![0.0; MAX_PRIOR_SIZE + 1],
            age: AGES - 1,
            change_detection: ChangeDetector::default(),
            changes: 0,
        }
    }

    pub(super) fn changes(&self) -> u32 {
        self.changes
    }

    /// Records an interval with an event of `size` machines (0 for none). `possible` is false if no event
    /// could have occurred, for example a preemption when there are no machines.
    pub(super) fn observe(&mut self, size: u32, possible: bool) {
        let happened = size > 0;
        if possible && self.change_detection.has_changed(happened, self.overall_rate()) {
            self.changes += 1;
            self.forget(RETAINED_ON_CHANGE);
        }
        self.decay();
        if possible {
            self.exposures[bucket(self.age)] += 1.0;
        }
        self.age = (self.age + 1).min(AGES - 1);
        if happened {
            self.record_event((size as usize).min(MAX_EVENT_SIZE));
        }
    }

    fn record_event(&mut self, size: usize) {
        // The age was already incremented; the event belongs to the previous age.
        let previous_bucket = bucket(self.age.saturating_sub(1));
        self.events[previous_bucket] += 1.0;
        self.sizes.iter_mut().for_each(|count| *count *= SIZE_DECAY);
        if self.sizes.len() <= size {
            self.sizes.resize(size + 1, 0.0);
        }
        self.sizes[size] += 1.0;
        self.age = 0;
    }

    fn decay(&mut self) {
        self.events.iter_mut().chain(&mut self.exposures).for_each(|count| *count *= DECAY);
    }

    fn forget(&mut self, retained: f64) {
        self.events
            .iter_mut()
            .chain(&mut self.exposures)
            .chain(&mut self.sizes)
            .for_each(|count| *count *= retained);
    }

    /// Returns the event probability per interval over all ages.
    fn overall_rate(&self) -> f64 {
        let (events, exposures) = (self.events.iter().sum::<f64>(), self.exposures.iter().sum::<f64>());
        (events + PRIOR.0 * PRIOR.1) / (exposures + PRIOR.1)
    }

    /// Returns the event probability of each bucket.
    fn probabilities(&self) -> [f64; BUCKETS.len() + 1] {
        let overall_rate = self.overall_rate();
        std::array::from_fn(|index| {
            (self.events[index] + SHRINKAGE_WEIGHT * overall_rate)
                / (self.exposures[index] + SHRINKAGE_WEIGHT)
        })
    }

    /// Returns the event probability for the next interval.
    pub(super) fn probability(&self) -> f64 {
        self.probabilities()[bucket(self.age)]
    }

    /// Returns the size distribution, conditional on an event.
    fn size_probabilities(&self) -> Vec<f64> {
        let total = self.sizes.iter().sum::<f64>() + SIZE_PRIOR;
        let prior = |size: usize| match size {
            0 => 0.0,
            // The last size absorbs the tail.
            MAX_PRIOR_SIZE => 2f64.powi(1 - MAX_PRIOR_SIZE as i32),
            size if size < MAX_PRIOR_SIZE => 2f64.powi(-(size as i32)),
            _ => 0.0,
        };
        let sizes = self.sizes.iter().enumerate();
        sizes.map(|(size, count)| (count + SIZE_PRIOR * prior(size)) / total).collect()
    }

    /// Returns the distribution of affected machines in each of the next `horizon` intervals. The age is a
    /// Markov chain that resets to 0 on an event.
    pub(super) fn forecast(&self, horizon: usize) -> impl Iterator<Item = Vec<f64>> + use<> {
        let (probabilities, sizes) = (self.probabilities(), self.size_probabilities());
        let mut ages = [0.0; AGES];
        ages[self.age] = 1.0;
        (0..horizon).map(move |_| {
            let mut next_ages = [0.0; AGES];
            for (age, mass) in ages.iter().enumerate() {
                let event = mass * probabilities[bucket(age)];
                next_ages[0] += event;
                next_ages[(age + 1).min(AGES - 1)] += mass - event;
            }
            ages = next_ages;
            let mut distribution: Vec<f64> = sizes.iter().map(|size| ages[0] * size).collect();
            distribution[0] = 1.0 - ages[0];
            distribution
        })
    }
}
