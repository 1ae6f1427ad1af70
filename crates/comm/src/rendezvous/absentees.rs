//! Finds the members that have failed too, or are still computing, while a recovery waits for them.
//!
//! No heartbeats are sent between two generations, and a member may take minutes to reach its next collective. It keeps
//! its port open until then, so the leader probes that port. A [busy](crate::Comm::delay_recovery_while_busy) member
//! also replies to the probes.

use super::DEFAULT_SETTLE_TIME;
use super::handshake::{BUSY, Deadline};
use super::hosts::open_probe;
use super::state::SharedState;
use crate::Time;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Result};
use std::net::TcpStream;
use std::time::Duration;

/// The interval between probes. A member may not accept them until it returns, so they must fit in its listen backlog.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a reply to a probe delays the recovery. It covers the next probe, or the member's search for the leader.
const BUSY_WAIT: Duration = Duration::from_secs(6);

/// The leader's observations of the members that have not rejoined.
pub(super) struct Absentees {
    heartbeat_timeout: Duration,
    next_probe: Deadline,
    /// The connections of the latest probes, by member number.
    probes: BTreeMap<u64, TcpStream>,
    /// The time since which all probes have failed, by member number.
    unreachable_since: BTreeMap<u64, Time>,
}

impl Absentees {
    /// The first probes leave time for a reply within `settle_time`.
    pub(super) fn new(heartbeat_timeout: Duration, settle_time: Duration) -> Absentees {
        let next_probe = Deadline::start(DEFAULT_SETTLE_TIME.min(settle_time / 2));
        Absentees {
            heartbeat_timeout,
            next_probe,
            probes: BTreeMap::new(),
            unreachable_since: BTreeMap::new(),
        }
    }

    /// Marks the members that have replied as busy, probes if that is due, and removes the members that have failed.
    /// Blocks for up to a second.
    pub(super) fn poll(&mut self, state: &SharedState) {
        for (number, stream) in &mut self.probes {
            let mut reply = [0];
            if stream.read(&mut reply).is_ok() && reply == [BUSY] {
                let mut state = state.lock();
                let until = state.clock.now() + BUSY_WAIT;
                state.table.iter_mut().for_each(|table| table.set_busy_until(*number, until));
            }
        }
        if self.next_probe.has_passed() {
            self.probe(state);
            self.next_probe = Deadline::start(PROBE_INTERVAL);
        }
    }

    fn probe(&mut self, state: &SharedState) {
        let absent = state.lock().absent_members();
        let taken = state.lock().waiting_addresses();
        let connect = |address: &str| {
            // A worker rejoins on the first free port of its host, which may be the one that an absent member has closed.
            if taken.contains(address) {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            let stream = open_probe(address)?;
            stream.set_nonblocking(true).map(|()| stream)
        };
        let outcomes: Vec<Result<TcpStream>> = std::thread::scope(|scope| {
            let probes: Vec<_> = absent.iter().map(|(_, address)| scope.spawn(|| connect(address))).collect();
            probes.into_iter().map(|probe| probe.join().unwrap_or(Err(ErrorKind::Other.into()))).collect()
        });
        self.probes.clear();
        let mut state = state.lock();
        for ((number, _), outcome) in absent.into_iter().zip(outcomes) {
            let outcome = outcome.map(|stream| drop(self.probes.insert(number, stream)));
            if self.has_failed(number, outcome, state.clock.now()) {
                state.table.iter_mut().for_each(|table| drop(table.remove(number)));
            }
        }
    }

    /// Records the `outcome` of a probe. One refusal proves nothing, because a member reopens its port when it rejoins.
    fn has_failed(&mut self, number: u64, outcome: Result<()>, now: Time) -> bool {
        let Err(error) = outcome else {
            self.unreachable_since.remove(&number);
            return false;
        };
        let timeout = if error.kind() == ErrorKind::ConnectionRefused {
            PROBE_INTERVAL
        } else {
            self.heartbeat_timeout
        };
        now.since(*self.unreachable_since.entry(number).or_insert(now)) >= timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_fails_after_two_refusals_or_the_heartbeat_timeout() {
        let first_failure = |outcomes: &[Option<ErrorKind>]| {
            let mut absentees = Absentees::new(Duration::from_secs(10), DEFAULT_SETTLE_TIME);
            (0u32..).zip(outcomes).position(|(index, outcome)| {
                let outcome = outcome.map_or(Ok(()), |kind| Err(kind.into()));
                absentees.has_failed(1, outcome, Time(0) + PROBE_INTERVAL * index)
            })
        };
        let (refused, silent) = (Some(ErrorKind::ConnectionRefused), Some(ErrorKind::TimedOut));
        assert_eq!(first_failure(&[refused, None, refused, refused]), Some(3));
        assert_eq!(first_failure(&[silent; 9]), Some(5));
        assert_eq!(first_failure(&[None; 9]), None);
    }
}
