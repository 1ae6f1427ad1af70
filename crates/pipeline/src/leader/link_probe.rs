//! Measures the links to the first few hosts of a run, one at a time and before their workers get a role.
//!
//! The leader sends probe messages, and the worker answers each with an empty reply. The first probes are
//! empty and measure the latency. The probes then grow until one takes long enough to reveal the bandwidth.

use crate::profile::LinkProfile;
use std::collections::{BTreeSet, VecDeque};

/// Number of hosts that are measured. Later hosts are assumed to be similar and start immediately.
const MAX_HOSTS: usize = 4;
/// Probe sizes in bytes, in the order in which they are sent.
const SIZES: [usize; 4] = [0, 1 << 16, 1 << 19, 1 << 22];
/// Number of probes per size. The fastest round trip is used, because the leader or the worker may be briefly
/// busy.
const PROBES_PER_SIZE: usize = 3;
/// A bandwidth estimate is reliable only if the probe takes at least this many seconds longer than an empty
/// one.
const MIN_TRANSFER_S: f64 = 0.02;
/// Seconds after which a host is admitted without a measurement.
const TIMEOUT_S: f64 = 5.0;

#[derive(Default)]
pub(super) struct LinkProber {
    known_hosts: BTreeSet<String>,
    /// The hosts still to be measured, each with one of its workers. The first is being probed.
    waiting: VecDeque<(String, u64)>,
    measurement: Option<Measurement>,
}

struct Measurement {
    started_at: f64,
    /// When the probe in flight was sent.
    sent: Option<f64>,
    /// Round-trip times of the earlier probes, in seconds.
    round_trips: Vec<f64>,
}

/// Returns the host of an endpoint name such as `10.0.0.2:7001/5f3a`.
fn host(name: &str) -> &str {
    name.rsplit_once(':').map_or("", |(host, _)| host)
}

impl LinkProber {
    /// Registers a worker that has joined.
    pub(super) fn add_worker(&mut self, worker: u64, name: &str) {
        if self.known_hosts.len() < MAX_HOSTS && self.known_hosts.insert(host(name).into()) {
            self.waiting.push_back((host(name).into(), worker));
        }
    }

    /// Stops probing a worker.
    pub(super) fn forget(&mut self, worker: u64) {
        if self.waiting.front().is_some_and(|(_, first)| *first == worker) {
            self.measurement = None;
        }
        self.waiting.retain(|(_, other)| *other != worker);
    }

    /// Returns whether the named worker must stay idle until its host has been measured.
    pub(super) fn is_pending(&self, name: &str) -> bool {
        self.waiting.iter().any(|(waiting, _)| waiting == host(name))
    }

    /// Returns the worker and the size of the probe to send at `now`, if any.
    pub(super) fn next_probe(&mut self, now: f64) -> Option<(u64, usize)> {
        if self.measurement.take_if(|measurement| now - measurement.started_at > TIMEOUT_S).is_some() {
            self.waiting.pop_front();
        }
        let (_, worker) = self.waiting.front()?;
        let measurement = self.measurement.get_or_insert(Measurement {
            started_at: now,
            sent: None,
            round_trips: Vec::new(),
        });
        measurement.sent.is_none().then(|| {
            measurement.sent = Some(now);
            (*worker, SIZES[measurement.round_trips.len() / PROBES_PER_SIZE])
        })
    }

    /// Records a reply. Returns the link profile after the last probe.
    pub(super) fn on_reply(&mut self, worker: u64, now: f64) -> Option<LinkProfile> {
        self.waiting.front().filter(|(_, first)| *first == worker)?;
        let measurement = self.measurement.as_mut()?;
        measurement.round_trips.push(now - measurement.sent.take()?);
        let (sizes @ [empty, .., last], []) = measurement.round_trips.as_chunks::<PROBES_PER_SIZE>() else {
            return None;
        };
        let fastest = |round_trips: &[f64]| round_trips.iter().copied().fold(f64::INFINITY, f64::min);
        let transfer_s = fastest(last) - fastest(empty);
        // If time allows, try the next size until the transfer takes several round trips, because TCP slow
        // start delays the first bytes on a high-latency link.
        let has_time = now - measurement.started_at
            + PROBES_PER_SIZE as f64 * (fastest(empty) + 8.0 * transfer_s)
            < TIMEOUT_S / 2.0;
        if transfer_s < MIN_TRANSFER_S.max(4.0 * fastest(empty)) && has_time && sizes.len() < SIZES.len() {
            return None;
        }
        // Bound the transfer time from below, because a tiny value is noise and would give an implausible
        // bandwidth.
        let bytes_per_second =
            SIZES[sizes.len() - 1] as f64 / transfer_s.max(fastest(empty) / 10.0).max(1e-5);
        let link = LinkProfile { latency_seconds: fastest(empty) / 2.0, bytes_per_second };
        self.forget(worker);
        Some(link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_slow_and_fast_links_despite_delayed_replies() {
        for (latency, rate) in [(1e-4, 1.25e9), (5e-4, 1.25e7), (0.002, 1e6), (0.05, 2.5e6)] {
            let (mut prober, mut now) = (LinkProber::default(), 0.0);
            prober.add_worker(1, "a:1/1");
            assert!(prober.is_pending("a:2/2") && !prober.is_pending("b:1/1"));
            let trip = |probe_index: usize| {
                let (worker, bytes) = prober.next_probe(now).unwrap();
                assert_eq!(prober.next_probe(now), None, "one at a time");
                now += 2.0 * latency + bytes as f64 / rate + [0.1, 0.0][probe_index % 2];
                prober.on_reply(worker, now)
            };
            let link = (0..12).find_map(trip).unwrap();
            assert!((link.latency_seconds / latency - 1.0).abs() < 1e-6, "{link:?}");
            assert!((link.bytes_per_second / rate - 1.0).abs() < 1e-6, "{link:?}");
            assert!(now < 3.0 && !prober.is_pending("a:1/1"), "{now}");
        }
    }

    #[test]
    fn unresponsive_host_times_out() {
        let mut prober = LinkProber::default();
        prober.add_worker(1, "a:1/1");
        prober.add_worker(2, "b:1/1");
        assert_eq!(prober.next_probe(0.0), Some((1, 0)));
        assert_eq!(prober.next_probe(6.0), Some((2, 0)));
        assert!(prober.on_reply(1, 6.1).is_none() && !prober.is_pending("a:1/1"));
    }
}
