//! Finds the members that have failed too, while a recovery waits for them.
//!
//! No heartbeats are sent between two generations, and a member may take minutes to reach its next collective. It keeps
//! its port open until then, so the leader probes that port.

use super::DEFAULT_SETTLE_TIME;
use super::handshake::Deadline;
use super::hosts::probe;
use super::state::SharedState;
use crate::Time;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Result};
use std::time::Duration;

/// The interval between probes. A member does not accept them until it returns, so they must fit in its listen backlog.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The leader's observations of the members that have not rejoined.
pub(super) struct Absentees {
    heartbeat_timeout: Duration,
    next_probe: Deadline,
    /// The time since which all probes have failed, by member number.
    unreachable_since: BTreeMap<u64, Time>,
}

impl Absentees {
    pub(super) fn new(heartbeat_timeout: Duration) -> Absentees {
        let next_probe = Deadline::start(DEFAULT_SETTLE_TIME);
        Absentees { heartbeat_timeout, next_probe, unreachable_since: BTreeMap::new() }
    }

    /// Probes the absent members if that is due, and removes those that have failed. Blocks for up to a second.
    pub(super) fn remove_failed(&mut self, state: &SharedState) {
        if !self.next_probe.has_passed() {
            return;
        }
        let absent = state.lock().absent_members();
        let outcomes: Vec<_> = std::thread::scope(|scope| {
            let probes: Vec<_> = absent.iter().map(|(_, address)| scope.spawn(|| probe(address))).collect();
            probes.into_iter().map(|probe| probe.join().unwrap_or(Ok(()))).collect()
        });
        let mut state = state.lock();
        for ((number, _), outcome) in absent.into_iter().zip(outcomes) {
            if self.has_failed(number, outcome, state.clock.now()) {
                state.table.iter_mut().for_each(|table| drop(table.remove(number)));
            }
        }
        self.next_probe = Deadline::start(PROBE_INTERVAL);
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
            let mut absentees = Absentees::new(Duration::from_secs(10));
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
