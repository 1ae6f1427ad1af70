//! Generates synthetic availability traces in which the arrivals and preemptions of each interval are
//! independent of earlier ones.

use super::sampling::{binomial, poisson, sample_size};
use super::{CommonParams, after_first, ratio};
use crate::trace::{Availability, Statistics};
use dunlin_rng::stream;
use std::collections::BTreeMap;

/// A generator with Poisson arrivals below capacity and a fixed preemption probability per machine.
#[derive(Clone, Debug, PartialEq)]
pub struct Poisson {
    /// The interval length, initial machine count and capacity.
    pub frame: CommonParams,
    /// Mean arrivals per interval while below capacity.
    pub additions: f64,
    /// Probability that a machine is preempted in an interval.
    pub hazard: f64,
}

impl Poisson {
    /// Fits the rates to `reference`.
    pub fn fit(reference: &Availability, capacity: u32) -> Poisson {
        let frame = CommonParams::from_reference(reference, capacity);
        let below_capacity =
            after_first(reference).iter().filter(|interval| interval.before < frame.capacity).count();
        let (mut added, mut removed, mut machines) = (0.0, 0.0, 0.0);
        for interval in after_first(reference) {
            added += f64::from(interval.added);
            removed += f64::from(interval.removed);
            machines += f64::from(interval.before);
        }
        Poisson {
            frame,
            additions: ratio(added, below_capacity as f64),
            hazard: ratio(removed, machines).min(1.0),
        }
    }

    /// Generates `intervals` intervals.
    pub fn generate(&self, intervals: usize, seed: u64) -> Availability {
        let mut rng = stream(seed, "trace-poisson", &[]);
        self.frame.simulate(intervals, |_, machines| {
            let removed = binomial(&mut rng, machines, self.hazard);
            (poisson(&mut rng, self.additions), removed)
        })
    }
}

/// A generator of arrival and preemption batches with fixed probabilities and empirical sizes.
#[derive(Clone, Debug, PartialEq)]
pub struct Batched {
    /// The interval length, initial machine count and capacity.
    pub frame: CommonParams,
    /// Probability of an arrival batch per interval while below capacity.
    pub addition_chance: f64,
    /// Probability of a preemption batch per interval.
    pub removal_chance: f64,
    /// Histogram of arrival batch sizes.
    pub addition_sizes: BTreeMap<u32, u64>,
    /// Histogram of preemption batch sizes.
    pub removal_sizes: BTreeMap<u32, u64>,
}

impl Batched {
    /// Fits the probabilities and sizes to `reference`.
    pub fn fit(reference: &Availability, capacity: u32) -> Batched {
        let frame = CommonParams::from_reference(reference, capacity);
        let statistics = Statistics::of(reference);
        let below_capacity =
            after_first(reference).iter().filter(|interval| interval.before < frame.capacity).count();
        let removals = after_first(reference).iter().filter(|interval| interval.removed > 0).count();
        Batched {
            frame,
            addition_chance: ratio(statistics.addition_intervals as f64, below_capacity as f64),
            removal_chance: ratio(removals as f64, after_first(reference).len() as f64),
            addition_sizes: statistics.addition_sizes,
            removal_sizes: statistics.removal_sizes,
        }
    }

    /// Generates `intervals` intervals.
    pub fn generate(&self, intervals: usize, seed: u64) -> Availability {
        let mut rng = stream(seed, "trace-batched", &[]);
        self.frame.simulate(intervals, |_, _| {
            let has_arrivals = rng.unit() < self.addition_chance;
            let added = if has_arrivals { sample_size(&mut rng, &self.addition_sizes) } else { 0 };
            let has_preemptions = rng.unit() < self.removal_chance;
            (added, if has_preemptions { sample_size(&mut rng, &self.removal_sizes) } else { 0 })
        })
    }
}
