//! Fault injection for the simulator.

use super::config::config_error;
use super::random::{Purpose, Rng};
use crate::{Result, Time};

/// Virtual time between two heartbeats, in seconds.
pub const HEARTBEAT_SECONDS: f64 = 0.5;
/// Number of missed heartbeats after which a rank counts as failed.
pub const MISSED_HEARTBEATS: u32 = 3;

/// A fault scheduled in virtual time. It has no effect if its rank or link has already ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// The rank crashes. Its next operation fails, nothing it sends from `at` onward is delivered, and the
    /// other ranks are notified one latency later.
    Crash {
        /// The affected rank.
        rank: usize,
        /// The time of the fault.
        at: Time,
    },
    /// The rank hangs, as if stopped by SIGSTOP. The other ranks detect this through missed heartbeats.
    #[doc(alias = "Hang")]
    Silence {
        /// The affected rank.
        rank: usize,
        /// The time of the fault.
        at: Time,
    },
    /// The link between two ranks drops all frames. After the heartbeat timeout, the higher-numbered rank
    /// counts as failed.
    #[doc(alias = "Partition")]
    Cut {
        /// One end.
        a: usize,
        /// The other end.
        b: usize,
        /// The time of the fault.
        at: Time,
    },
    /// Frames sent between the two ranks during `from..until` are delayed.
    Delay {
        /// One end.
        a: usize,
        /// The other end.
        b: usize,
        /// The start of the interval.
        from: Time,
        /// The end of the interval.
        until: Time,
        /// The additional delay.
        extra_seconds: f64,
    },
    /// The connection between two ranks breaks and reopens. Some delivered frames are duplicated, and then
    /// the frames in flight are resent in order.
    Reconnect {
        /// One end.
        a: usize,
        /// The other end.
        b: usize,
        /// The time of the fault.
        at: Time,
    },
}

impl Fault {
    /// Names of the kinds, in the order of the variants.
    pub const KINDS: [&'static str; 5] = ["crash", "silence", "cut", "delay", "reconnect"];

    /// Returns the name of this kind of fault.
    pub fn kind(&self) -> &'static str {
        match self {
            Fault::Crash { .. } => "crash",
            Fault::Silence { .. } => "silence",
            Fault::Cut { .. } => "cut",
            Fault::Delay { .. } => "delay",
            Fault::Reconnect { .. } => "reconnect",
        }
    }

    /// Returns the rank that fails because of this fault, if any.
    pub fn failed_rank(&self) -> Option<usize> {
        match *self {
            Fault::Crash { rank, .. } | Fault::Silence { rank, .. } => Some(rank),
            Fault::Cut { a, b, .. } => Some(a.max(b)),
            Fault::Delay { .. } | Fault::Reconnect { .. } => None,
        }
    }

    /// Draws up to two delays, up to two reconnects and, in about half of all cases, one or two fatal faults,
    /// all before `horizon`. The same `seed` yields the same faults.
    pub fn random(seed: u64, ranks: usize, horizon: Time) -> Vec<Fault> {
        let mut rng = Rng::new(seed, Purpose::Faults, 0);
        let mut faults = Vec::new();
        let random_time = |rng: &mut Rng| Time((rng.uniform() * horizon.0 as f64) as u64);
        if ranks > 1 {
            for _ in 0..rng.below(3) {
                let (a, b) = random_rank_pair(&mut rng, ranks);
                let from = random_time(&mut rng);
                let until = Time(from.0.saturating_add(horizon.0 / 4));
                let extra_seconds = rng.uniform() * horizon.seconds() / 4.0;
                faults.push(Fault::Delay { a, b, from, until, extra_seconds });
            }
            for _ in 0..rng.below(3) {
                let (a, b) = random_rank_pair(&mut rng, ranks);
                faults.push(Fault::Reconnect { a, b, at: random_time(&mut rng) });
            }
        }
        for _ in 0..rng.below(4).saturating_sub(1) {
            let at = random_time(&mut rng);
            let rank = rng.below(ranks);
            faults.push(match rng.below(if ranks > 1 { 3 } else { 2 }) {
                0 => Fault::Crash { rank, at },
                1 => Fault::Silence { rank, at },
                _ => {
                    let (a, b) = random_rank_pair(&mut rng, ranks);
                    Fault::Cut { a, b, at }
                }
            });
        }
        faults
    }

    pub(super) fn check(&self, ranks: usize) -> Result<()> {
        let (first, second) = match *self {
            Fault::Crash { rank, .. } | Fault::Silence { rank, .. } => (rank, None),
            Fault::Cut { a, b, .. } | Fault::Delay { a, b, .. } | Fault::Reconnect { a, b, .. } => {
                (a, Some(b))
            }
        };
        if first >= ranks || second.is_some_and(|rank| rank >= ranks) {
            return Err(config_error(format!(
                "invalid fault {self:?}: expected ranks from 0 to {}",
                ranks - 1
            )));
        }
        if second == Some(first) {
            return Err(config_error(format!("invalid fault {self:?}: the two ranks must differ")));
        }
        match self {
            Fault::Delay { extra_seconds, .. } if !(0.0..=1e6).contains(extra_seconds) => {
                Err(config_error(format!("invalid fault {self:?}: expected a delay of 0 to 1e6 s")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the start time of the fault.
    pub(super) fn start_time(&self) -> Time {
        match *self {
            Fault::Crash { at, .. } | Fault::Silence { at, .. } => at,
            Fault::Cut { at, .. } | Fault::Reconnect { at, .. } => at,
            Fault::Delay { from, .. } => from,
        }
    }
}

/// Draws two different ranks.
fn random_rank_pair(rng: &mut Rng, ranks: usize) -> (usize, usize) {
    let a = rng.below(ranks);
    (a, (a + 1 + rng.below(ranks - 1)) % ranks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_faults_are_valid_reproducible_and_cover_every_kind() {
        let mut kinds = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let ranks = 1 + seed as usize % 5;
            let faults = Fault::random(seed, ranks, Time(1_000_000));
            assert_eq!(faults, Fault::random(seed, ranks, Time(1_000_000)), "seed {seed}");
            for fault in &faults {
                fault.check(ranks).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
                assert!(fault.start_time() < Time(1_000_000), "seed {seed}: {fault:?}");
                kinds.insert(fault.kind());
            }
        }
        assert_eq!(kinds.len(), Fault::KINDS.len());
    }
}
