//! Summary statistics of a trace.

use super::{Availability, Trace};
use crate::{Interval, Result};
use serde::Serialize;
use std::collections::BTreeMap;

/// Maximum autocorrelation lag.
const LAGS: usize = 12;

/// Summary statistics of a trace. The machines of the first interval count toward `additions`, but not toward
/// the statistics of arrivals per interval.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Statistics {
    /// Length of an interval, milliseconds.
    pub interval_ms: u64,
    /// Number of intervals.
    pub intervals: usize,
    /// Time-averaged machine count: up to the last event for a [`Trace`], and over all intervals otherwise.
    pub time_average: f64,
    /// Minimum end-of-interval count.
    pub lowest: u32,
    /// Maximum end-of-interval count.
    pub highest: u32,
    /// Total arrivals and preemptions.
    pub events: u64,
    /// Total arrivals, including the initial machines.
    pub additions: u64,
    /// Machines present in the first interval.
    pub at_start: u32,
    /// Total preemptions.
    pub removals: u64,
    /// Number of intervals with arrivals, excluding the first.
    pub addition_intervals: usize,
    /// Number of intervals with preemptions.
    pub removal_intervals: usize,
    /// Histogram of arrivals per interval, excluding the first.
    pub addition_sizes: BTreeMap<u32, u64>,
    /// Histogram of preemptions per interval.
    pub removal_sizes: BTreeMap<u32, u64>,
    /// Histogram of the gaps between intervals with preemptions.
    pub removal_gaps: BTreeMap<u32, u64>,
    /// Autocorrelation of the net change at lags 1, 2, ..., excluding the first interval. All zeros if
    /// nothing changes.
    pub autocorrelation: Vec<f64>,
}

impl Statistics {
    /// Computes the statistics of `trace` in intervals of `interval_ms`.
    ///
    /// # Errors
    /// Returns the errors of [`Trace::availability`].
    pub fn of_trace(trace: &Trace, interval_ms: u64) -> Result<Statistics> {
        let statistics = Statistics::of(&trace.availability(interval_ms)?);
        Ok(Statistics { time_average: trace.time_average(), ..statistics })
    }

    /// Computes the statistics of machine counts.
    pub fn of(availability: &Availability) -> Statistics {
        let intervals = &availability.intervals;
        let rest = intervals.get(1..).unwrap_or_default();
        let sum =
            |field: fn(&Interval) -> u32| intervals.iter().map(|interval| u64::from(field(interval))).sum();
        let (additions, removals): (u64, u64) =
            (sum(|interval| interval.added), sum(|interval| interval.removed));
        let removal_indices: Vec<usize> =
            (0..intervals.len()).filter(|index| intervals[*index].removed > 0).collect();
        let addition_sizes = histogram(rest.iter().map(|interval| interval.added));
        let changes: Vec<f64> =
            rest.iter().map(|interval| f64::from(interval.added) - f64::from(interval.removed)).collect();
        Statistics {
            interval_ms: availability.interval_ms,
            intervals: intervals.len(),
            time_average: availability.mean(),
            lowest: intervals.iter().map(Interval::after).min().unwrap_or(0),
            highest: availability.peak(),
            events: additions + removals,
            additions,
            at_start: intervals.first().map_or(0, |first| first.before + first.added),
            removals,
            addition_intervals: addition_sizes.values().sum::<u64>() as usize,
            removal_intervals: removal_indices.len(),
            addition_sizes,
            removal_sizes: histogram(intervals.iter().map(|interval| interval.removed)),
            removal_gaps: histogram(removal_indices.windows(2).map(|pair| (pair[1] - pair[0]) as u32)),
            autocorrelation: autocorrelation(&changes, LAGS),
        }
    }
}

/// Returns a histogram of the positive values.
fn histogram(numbers: impl Iterator<Item = u32>) -> BTreeMap<u32, u64> {
    let mut histogram = BTreeMap::new();
    for number in numbers.filter(|number| *number > 0) {
        *histogram.entry(number).or_insert(0) += 1;
    }
    histogram
}

/// Returns the sample autocorrelation of `values` at each lag from 1 to `lags` that is less than their
/// length.
pub fn autocorrelation(values: &[f64], lags: usize) -> Vec<f64> {
    let mean = values.iter().sum::<f64>() / values.len().max(1) as f64;
    let products = |lag: usize| -> f64 {
        values.iter().zip(&values[lag..]).map(|(early, late)| (early - mean) * (late - mean)).sum()
    };
    let variance = products(0);
    let lags = 1..=lags.min(values.len().saturating_sub(1));
    lags.map(|lag| if variance > 0.0 { products(lag) / variance } else { 0.0 }).collect()
}
