//! The sliding window of recent machine counts to which the forecasters are fitted.

use super::Settings;
use crate::Interval;
use std::collections::VecDeque;

/// The most recent machine counts, oldest first.
#[derive(Clone, Debug)]
pub(super) struct History {
    window: usize,
    counts: VecDeque<u32>,
    capacity: u32,
}

impl History {
    pub(super) fn new(window: usize, settings: &Settings) -> History {
        History { window, counts: VecDeque::new(), capacity: settings.capacity.unwrap_or(u32::MAX) }
    }

    pub(super) fn observe(&mut self, interval: Interval) {
        if self.counts.len() == self.window {
            self.counts.pop_front();
        }
        self.counts.push_back(interval.after());
    }

    /// Returns the latest count, or 0 before the first observation.
    pub(super) fn last(&self) -> u32 {
        self.counts.back().copied().unwrap_or(0)
    }

    /// Returns up to `count` of the most recent counts.
    pub(super) fn newest(&self, count: usize) -> Vec<f64> {
        let from = self.counts.len().saturating_sub(count);
        self.counts.range(from..).map(|count| f64::from(*count)).collect()
    }

    /// Returns the latest count repeated `horizon` times.
    pub(super) fn repeat(&self, horizon: usize) -> Vec<u32> {
        vec![self.last(); horizon]
    }

    /// Rounds `value` to a count between 0 and the capacity. NaN maps to the latest count.
    pub(super) fn to_count(&self, value: f64) -> u32 {
        if value.is_nan() {
            return self.last();
        }
        (value.round().max(0.0) as u32).min(self.capacity)
    }
}
