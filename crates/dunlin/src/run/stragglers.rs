//! Workers that are made slow, to see what strategies make of it.

use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fmt::{Display, Formatter};
use std::str::FromStr;

/// A worker that is slow on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slow {
    /// One worker takes `factor` times as long.
    Rank {
        /// Which worker.
        rank: usize,
        /// How many times as long, at least 1.
        factor: f64,
    },
    /// In each clock every worker stands still with `probability`, for up to `max_ms` milliseconds.
    Random {
        /// From 0 to 1.
        probability: f64,
        /// Milliseconds; the time is uniform up to it.
        max_ms: f64,
    },
    /// In each clock one worker, drawn afresh, takes `factor` times as long.
    Rotating {
        /// How many times as long, at least 1.
        factor: f64,
    },
}

impl FromStr for Slow {
    type Err = Error;

    /// `RANK:FACTOR`, `random:P:MAX_MS`, `rotating:FACTOR`.
    fn from_str(text: &str) -> Result<Slow> {
        let wrong = || {
            Error::Usage(format!(
                "--slow {text}: write RANK:FACTOR, random:PROBABILITY:MAX_MS or rotating:FACTOR, factors from 1 to 1000"
            ))
        };
        let number = |text: &str, least: f64, most: f64| {
            text.parse().ok().filter(|value| (least..=most).contains(value)).ok_or_else(wrong)
        };
        match text.split(':').collect::<Vec<_>>()[..] {
            ["random", probability, max_ms] => Ok(Slow::Random {
                probability: number(probability, 0.0, 1.0)?,
                max_ms: number(max_ms, 0.0, 60_000.0)?,
            }),
            ["rotating", factor] => Ok(Slow::Rotating { factor: number(factor, 1.0, 1000.0)? }),
            [rank, factor] => {
                let rank = rank.parse().map_err(|_| wrong())?;
                Ok(Slow::Rank { rank, factor: number(factor, 1.0, 1000.0)? })
            }
            _ => Err(wrong()),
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
    /// How long `rank` stands still in `clock` besides the `worked` seconds that it took, in seconds.
    pub fn extra_seconds(&self, rank: usize, workers: usize, clock: u64, worked: f64, seed: u64) -> f64 {
        match *self {
            Slow::Rank { rank: slow, factor } if slow == rank => (factor - 1.0) * worked,
            Slow::Rank { .. } => 0.0,
            Slow::Random { probability, max_ms } => {
                let mut rng = crate::rng::stream(seed, "slow", &[clock, rank as u64]);
                if rng.unit() < probability { rng.unit() * max_ms / 1000.0 } else { 0.0 }
            }
            Slow::Rotating { factor } => {
                let drawn = crate::rng::stream(seed, "slow", &[clock]).below(workers);
                if drawn == rank { (factor - 1.0) * worked } else { 0.0 }
            }
        }
    }
}
