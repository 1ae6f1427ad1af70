//! Decides which peers have missed their heartbeats, as a state machine without sockets or clocks.

use crate::Time;
use crate::error::Cause;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time since each peer `K` was last heard from.
///
/// Call [`FailureDetector::poll`] at least three times per timeout. A longer gap means that this process was
/// suspended, and counts only in part, so that it does not blame its peers for that.
#[derive(Debug)]
pub struct FailureDetector<K> {
    timeout: Duration,
    last_call: Time,
    /// The time for which this process has run.
    running_time: Duration,
    /// The running time at each peer's last heartbeat.
    last_heartbeats: BTreeMap<K, Duration>,
}

impl<K: Ord> FailureDetector<K> {
    /// Creates a detector at time `now` that reports a peer after `timeout` without a heartbeat.
    pub fn new(timeout: Duration, now: Time) -> FailureDetector<K> {
        FailureDetector {
            timeout,
            last_call: now,
            running_time: Duration::ZERO,
            last_heartbeats: BTreeMap::new(),
        }
    }

    /// Records a heartbeat or any other data from `peer`, and starts watching it if it is new.
    pub fn record_heartbeat(&mut self, peer: K, now: Time) {
        self.advance(now);
        self.last_heartbeats.insert(peer, self.running_time);
    }

    /// Stops watching `peer`.
    pub fn forget(&mut self, peer: &K) {
        self.last_heartbeats.remove(peer);
    }

    /// Returns the peers that have timed out, each with a description of the cause, and stops watching them.
    pub fn poll(&mut self, now: Time) -> Vec<(K, String)> {
        self.advance(now);
        let (running_time, timeout) = (self.running_time, self.timeout);
        let expired = self.last_heartbeats.extract_if(.., |_, last| running_time - *last >= timeout);
        expired
            .map(|(peer, _)| (peer, format!("{} {:.1} s", Cause::NoHeartbeat.text(), timeout.as_secs_f64())))
            .collect()
    }

    fn advance(&mut self, now: Time) {
        self.running_time += now.since(self.last_call).min(self.timeout / 3);
        self.last_call = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_peer_is_reported_once_and_a_suspension_is_not_its_fault() {
        let mut detector = FailureDetector::new(Duration::from_secs(3), Time(0));
        ["silent", "alive", "finished"].into_iter().for_each(|peer| detector.record_heartbeat(peer, Time(0)));
        detector.forget(&"finished");
        let mut poll = |seconds| {
            let expired = detector.poll(Time::from_seconds(seconds));
            detector.record_heartbeat("alive", Time::from_seconds(seconds));
            expired
        };
        assert!(poll(1.0).is_empty() && poll(600.0).is_empty());
        assert_eq!(poll(601.0), [("silent", "no heartbeat for 3.0 s".to_string())]);
        assert!(poll(602.0).is_empty());
    }
}
