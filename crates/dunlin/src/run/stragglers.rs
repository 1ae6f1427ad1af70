//! Straggler injection (`--slow`), for comparing how strategies tolerate slow workers.

use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fmt::{Display, Formatter};
use std::str::FromStr;

/// An injected straggler.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slow {
    /// One worker takes `factor` times as long.
    Rank {
        /// The slow worker.
        rank: usize,
        /// The slowdown factor; at least 1.
        factor: f64,
    },
    /// In each clock, every worker pauses with `probability` for up to `max_ms` milliseconds.
    Random {
        /// From 0 to 1.
        probability: f64,
        /// Maximum pause in milliseconds. The duration is uniformly distributed.
        max_ms: f64,
    },
    /// In each clock, one randomly chosen worker takes `factor` times as long.
    Rotating {
        /// The slowdown factor; at least 1.
        factor: f64,
    },
}

impl FromStr for Slow {
    type Err = Error;

    /// Parses `RANK:FACTOR`, `random:P:MAX_MS` or `rotating:FACTOR`.
    fn from_str(text: &str) -> Result<Slow> {
        let invalid = || {
            Error::Usage(format!(
                "--slow {text}: expected RANK:FACTOR, random:PROBABILITY:MAX_MS or rotating:FACTOR, \
                 with factors from 1 to 1000"
            ))
        };
        let number = |text: &str, min: f64, max: f64| {
            text.parse().ok().filter(|value| (min..=max).contains(value)).ok_or_else(invalid)
        };
        match text.split(':').collect::<Vec<_>>()[..] {
            ["random", probability, max_ms] => Ok(Slow::Random {
                probability: number(probability, 0.0, 1.0)?,
                max_ms: number(max_ms, 0.0, 60_000.0)?,
            }),
            ["rotating", factor] => Ok(Slow::Rotating { factor: number(factor, 1.0, 1000.0)? }),
            [rank, factor] => {
                let rank = rank.parse().map_err(|_| invalid())?;
                Ok(Slow::Rank { rank, factor: number(factor, 1.0, 1000.0)? })
            }
            _ => Err(invalid()),
        }
    }
}

impl Display for Slow {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        match self {
            Slow::Rank { rank, factor } => write!(f, "{rank}:{factor}"),
            Slow::Random { probability, max_ms } => write!(f, "random:{probability}:{max_ms}"),
            Slow::Rotating { factor } => write!(f, "rotating:{factor}"),
        }
    }
}

impl Slow {
    /// Returns the seconds that `rank` pauses in `clock` after computing for `compute_seconds`.
    pub fn extra_seconds(
        &self,
        rank: usize,
        workers: usize,
        clock: u64,
        compute_seconds: f64,
        seed: u64,
    ) -> f64 {
        match *self {
            Slow::Rank { rank: slow, factor } if slow == rank => (factor - 1.0) * compute_seconds,
            Slow::Rank { .. } => 0.0,
            Slow::Random { probability, max_ms } => {
                let mut rng = crate::rng::stream(seed, "slow", &[clock, rank as u64]);
                if rng.unit() < probability { rng.unit() * max_ms / 1000.0 } else { 0.0 }
            }
            Slow::Rotating { factor } => {
                let drawn = crate::rng::stream(seed, "slow", &[clock]).below(workers);
                if drawn == rank { (factor - 1.0) * compute_seconds } else { 0.0 }
            }
        }
    }
}
