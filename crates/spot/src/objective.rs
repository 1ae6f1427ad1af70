//! Planning objectives: throughput, cost per sample, or meeting a deadline.
//!
//! The planner maximizes the sum of the values of all intervals. Let s be the samples that an interval trains
//! and $ the cost of its active machines; unused machines are released and cost nothing.
//!
//! ```text
//! samples          s
//! dollars          λ s − $          λ: the value of a sample
//! deadline S@H     P(S samples within H hours) − 0.01 × dollars / maximum dollars
//! ```
//!
//! *Dollars.* The plan that minimizes cost per sample also maximizes λ s − $ when λ equals that minimum
//! (Dinkelbach 1967). λ is [`SAMPLE_VALUE_FACTOR`] times the cost per sample so far. To make that defined
//! from the start, the totals begin with one hour of the layout that is cheapest at that time. With a factor
//! of 1, training would be worth no more than waiting, so a plan with a one-hour horizon could never recover
//! its startup cost. A user who knows the value of a sample can set λ directly.
//!
//! *Deadline.* The probability of finishing dominates, and the cost only decides between plans with nearly
//! equal probabilities. "Maximum dollars" is the cost of all machines for the whole period, so a plan gives
//! up at most [`COST_WEIGHT`] of probability to save cost. A run is abandoned if its probability of finishing
//! is below its cost term.

use crate::{Error, Result};

#[doc(hidden)]
pub use crate::compat::objective::*;

/// The ratio of λ to the cost per sample so far.
pub const SAMPLE_VALUE_FACTOR: f64 = 1.1;
/// The weight of the cost term in the deadline objective: the probability that is worth as much as the
/// maximum cost.
pub const COST_WEIGHT: f64 = 0.01;
/// Maximum sample count or value in an objective.
const MAX_VALUE: f64 = 1e15;
/// Maximum time to a deadline, in hours (eleven years).
const MAX_HOURS: f64 = 1e5;

/// The quantity that a plan optimizes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Objective {
    /// Samples trained.
    #[default]
    Samples,
    /// Minimum cost per sample or, if `per_million` is set, maximum sample value minus cost.
    Dollars {
        /// The value of a million samples, in dollars.
        per_million: Option<f64>,
    },
    /// The probability of training `samples` samples before the deadline.
    Deadline {
        /// Target number of samples.
        samples: f64,
        /// Seconds from the start.
        seconds: f64,
    },
}

impl Objective {
    /// Parses `samples`, `dollars`, `dollars:12.5` (the value of a million samples) or `deadline:2e7@6`
    /// (samples and hours).
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the syntax is invalid or a number is out of range.
    ///
    /// # Examples
    /// ```
    /// use dunlin_spot::objective::Objective;
    /// let day = Objective::parse("deadline:2e7@24").unwrap();
    /// assert_eq!(day, Objective::Deadline { samples: 2e7, seconds: 86_400.0 });
    /// assert!(Objective::parse("deadline:0@24").is_err());
    /// ```
    pub fn parse(spec: &str) -> Result<Objective> {
        let number = |text: &str, max: f64| {
            text.trim().parse::<f64>().ok().filter(|value| *value > 0.0 && *value <= max)
        };
        let parsed = match spec.split_once(':') {
            None if spec == "samples" => Some(Objective::Samples),
            None if spec == "dollars" => Some(Objective::Dollars { per_million: None }),
            Some(("dollars", sample_value)) => number(sample_value, MAX_VALUE)
                .map(|sample_value| Objective::Dollars { per_million: Some(sample_value) }),
            Some(("deadline", rest)) => rest.split_once('@').and_then(|(samples, hours)| {
                let seconds = 3600.0 * number(hours, MAX_HOURS)?;
                Some(Objective::Deadline { samples: number(samples, MAX_VALUE)?, seconds })
            }),
            _ => None,
        };
        parsed.ok_or_else(|| {
            Error::usage(format!(
                "invalid objective {spec}: expected samples, dollars, dollars:WORTH (per million \
                 samples) or deadline:SAMPLES@HOURS, with positive numbers and at most {MAX_HOURS} \
                 hours"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_objectives_and_rejects_invalid_ones() {
        let dollars = |per_million| Objective::Dollars { per_million };
        for (spec, expected) in [
            ("samples", Objective::Samples),
            ("dollars", dollars(None)),
            ("dollars:12.5", dollars(Some(12.5))),
            ("deadline:1e6@0.5", Objective::Deadline { samples: 1e6, seconds: 1800.0 }),
        ] {
            assert_eq!(Objective::parse(spec).unwrap(), expected);
        }
        let invalid = [
            "",
            "sample",
            "samples:1",
            "dollars:",
            "dollars:0",
            "dollars:-1",
            "dollars:nan",
            "dollars:1e16",
            "deadline",
            "deadline:5",
            "deadline:@5",
            "deadline:1e6@",
            "deadline:1e6@0",
            "deadline:inf@1",
            "deadline:1@1e6",
            "deadline:1@2@3",
        ];
        for spec in invalid {
            let error = Objective::parse(spec).unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("invalid objective {spec}: expected samples, dollars")),
                "{error}"
            );
        }
    }
}
