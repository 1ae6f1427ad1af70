//! Samples from the Poisson, binomial and empirical distributions, for the trace generators.

use dunlin_rng::Stream;
use std::collections::BTreeMap;

/// Mean above which the normal approximation is used.
const NORMAL_THRESHOLD: f64 = 60.0;

/// Samples a Poisson variable with mean `rate`. Returns 0 unless `rate` is positive.
pub(crate) fn poisson(rng: &mut Stream, rate: f64) -> u32 {
    if rate.is_nan() || rate <= 0.0 {
        return 0;
    }
    if rate > NORMAL_THRESHOLD {
        return (rate + rate.sqrt() * rng.normal()).round().max(0.0) as u32;
    }
    let floor = (-rate).exp();
    let (mut product, mut count) = (rng.unit(), 0);
    while product > floor {
        product *= rng.unit();
        count += 1;
    }
    count
}

/// Samples the number of successes in `trials` trials that each succeed with `probability`.
pub(super) fn binomial(rng: &mut Stream, trials: u32, probability: f64) -> u32 {
    let mean = f64::from(trials) * probability;
    if mean > NORMAL_THRESHOLD && mean < f64::from(trials) - NORMAL_THRESHOLD {
        let drawn = mean + (mean * (1.0 - probability)).sqrt() * rng.normal();
        return (drawn.round().max(0.0) as u32).min(trials);
    }
    (0..trials).filter(|_| rng.unit() < probability).count() as u32
}

/// Samples a key of `sizes` in proportion to its count. Returns 0 if there are none.
pub(super) fn sample_size(rng: &mut Stream, sizes: &BTreeMap<u32, u64>) -> u32 {
    let total: u64 = sizes.values().sum();
    if total == 0 {
        return 0;
    }
    let mut remaining = rng.below(total as usize) as u64;
    for (size, count) in sizes {
        if remaining < *count {
            return *size;
        }
        remaining -= count;
    }
    0
}
