//! Simulations of other systems for training on spot instances, for comparison: Varuna (checkpoint and
//! restart), Bamboo (redundant computation) and Oobleck (pipelines of different depths).
//!
//! [`Varuna`], [`Bamboo`] and [`Oobleck`] apply each system's approach to any measured profile on an elastic
//! cluster. The real systems have not been measured on these profiles, so always display their results with
//! [`CAVEAT`].
//!
//! Each `step` method returns the interval's time breakdown and an explanation. Work counts as useful when it
//! is done and is subtracted in the interval in which it is lost. One interval's samples and useful seconds
//! can therefore be negative, but totals are correct.

pub mod bamboo;
pub mod oobleck;
#[cfg(test)]
mod tests;
mod throughput;
pub mod varuna;

use crate::Interval;
pub use bamboo::{Bamboo, BambooRules};
pub use oobleck::{Oobleck, OobleckRules};
pub use varuna::{Varuna, VarunaRules};

#[doc(hidden)]
pub use crate::compat::baseline::*;

/// The caveat to display with every result of [`Varuna`], [`Bamboo`] and [`Oobleck`].
pub const CAVEAT: &str = "modelled, unchecked";

/// Seconds of overhead that must elapse before training continues.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct PendingOverhead(f64);

impl PendingOverhead {
    /// Spends up to `seconds` on the pending overhead and returns the seconds spent.
    fn consume(&mut self, seconds: f64) -> f64 {
        let overhead_s = self.0.min(seconds);
        self.0 -= overhead_s;
        overhead_s
    }
}

/// Describes the interval's preemptions and arrivals.
fn describe_events(interval: Interval) -> String {
    match (interval.removed, interval.added) {
        (0, 0) => "no change".into(),
        (0, added) => format!("{added} added"),
        (removed, 0) => format!("{removed} preempted"),
        (removed, added) => format!("{removed} preempted, {added} added"),
    }
}
