//! Measures the way to the first few hosts of a run: one at a time, and before their workers have anything else to do.
//!
//! A letter is answered by an empty one. Empty letters give the latency; then they grow until one takes long enough to tell the rate.

use crate::survey::Wire;
use std::collections::{BTreeSet, VecDeque};

/// So many hosts are measured; those that come later are taken to be like them, and begin at once.
const HOSTS: usize = 4;
/// Bytes of the letters, each eight times the last.
const SIZES: [usize; 4] = [0, 1 << 16, 1 << 19, 1 << 22];
/// The fastest of so many counts: either side may be busy for one.
const TRIES: usize = 3;
/// Seconds beyond the latency that are long enough.
const TELLING_S: f64 = 0.02;
/// After so many seconds a host is taken in unmeasured.
const PATIENCE_S: f64 = 5.0;

#[derive(Default)]
pub(super) struct Sounding {
    known: BTreeSet<String>,
    /// Hosts that are still to be measured, each with a worker there. The first is at it.
    waiting: VecDeque<(String, u64)>,
    trial: Option<Trial>,
}

struct Trial {
    began: f64,
    /// When the letter left that is under way.
    sent: Option<f64>,
    /// Seconds there and back of all before it.
    trips: Vec<f64>,
}

/// Of a name such as `10.0.0.2:7001/5f3a`.
fn host(name: &str) -> &str {
    name.rsplit_once(':').map_or("", |(host, _)| host)
}

impl Sounding {
    /// A worker of that name has come.
    pub(super) fn meet(&mut self, worker: u64, name: &str) {
        if self.known.len() < HOSTS && self.known.insert(host(name).into()) {
            self.waiting.push_back((host(name).into(), worker));
        }
    }

    /// Nothing more is asked of a worker.
    pub(super) fn forget(&mut self, worker: u64) {
        if self.waiting.front().is_some_and(|(_, first)| *first == worker) {
            self.trial = None;
        }
        self.waiting.retain(|(_, other)| *other != worker);
    }

    /// True while the one of that name is to keep quiet.
    pub(super) fn holds(&self, name: &str) -> bool {
        self.waiting.iter().any(|(waiting, _)| waiting == host(name))
    }

    /// To whom a letter is to go `now`, and its bytes.
    pub(super) fn letter(&mut self, now: f64) -> Option<(u64, usize)> {
        if self.trial.take_if(|trial| now - trial.began > PATIENCE_S).is_some() {
            self.waiting.pop_front();
        }
        let (_, worker) = self.waiting.front()?;
        let trial = self.trial.get_or_insert(Trial { began: now, sent: None, trips: Vec::new() });
        trial.sent.is_none().then(|| {
            trial.sent = Some(now);
            (*worker, SIZES[trial.trips.len() / TRIES])
        })
    }

    /// A worker has answered; gives the way to it if that was the last letter.
    pub(super) fn echo(&mut self, worker: u64, now: f64) -> Option<Wire> {
        self.waiting.front().filter(|(_, first)| *first == worker)?;
        let trial = self.trial.as_mut()?;
        trial.trips.push(now - trial.sent.take()?);
        let (sizes @ [empty, .., last], []) = trial.trips.as_chunks::<TRIES>() else { return None };
        let fastest = |trips: &[f64]| trips.iter().copied().fold(f64::INFINITY, f64::min);
        let beyond = fastest(last) - fastest(empty);
        // Over a long way the first bytes are slow, until the connection has found out what it may send.
        let has_time = now - trial.began + TRIES as f64 * (fastest(empty) + 8.0 * beyond) < PATIENCE_S / 2.0;
        if beyond < TELLING_S.max(4.0 * fastest(empty)) && has_time && sizes.len() < SIZES.len() {
            return None;
        }
        // A smaller difference is chance, and would give a rate that no wire has.
        let bytes_per_second = SIZES[sizes.len() - 1] as f64 / beyond.max(fastest(empty) / 10.0).max(1e-5);
        let wire = Wire { latency_seconds: fastest(empty) / 2.0, bytes_per_second };
        self.forget(worker);
        Some(wire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_and_fast_wires_are_known_again_though_some_answers_are_late() {
        for (latency, rate) in [(1e-4, 1.25e9), (5e-4, 1.25e7), (0.002, 1e6), (0.05, 2.5e6)] {
            let (mut sounding, mut now) = (Sounding::default(), 0.0);
            sounding.meet(1, "a:1/1");
            assert!(sounding.holds("a:2/2") && !sounding.holds("b:1/1"));
            let trip = |number: usize| {
                let (worker, bytes) = sounding.letter(now).unwrap();
                assert_eq!(sounding.letter(now), None, "one at a time");
                now += 2.0 * latency + bytes as f64 / rate + [0.1, 0.0][number % 2];
                sounding.echo(worker, now)
            };
            let wire = (0..12).find_map(trip).unwrap();
            assert!((wire.latency_seconds / latency - 1.0).abs() < 1e-6, "{wire:?}");
            assert!((wire.bytes_per_second / rate - 1.0).abs() < 1e-6, "{wire:?}");
            assert!(now < 3.0 && !sounding.holds("a:1/1"), "{now}");
        }
    }

    #[test]
    fn who_does_not_answer_holds_up_nobody_for_long() {
        let mut sounding = Sounding::default();
        sounding.meet(1, "a:1/1");
        sounding.meet(2, "b:1/1");
        assert_eq!(sounding.letter(0.0), Some((1, 0)));
        assert_eq!(sounding.letter(6.0), Some((2, 0)));
        assert!(sounding.echo(1, 6.1).is_none() && !sounding.holds("a:1/1"));
    }
}
