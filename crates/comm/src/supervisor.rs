//! Process supervision: restarts with a budget and backoff, and stops with a grace period.
//!
//! A [`Supervisor`] is a state machine without I/O. It tracks *slots*, each of which runs at most one process
//! at a time, and returns the [`Action`]s that are due. A [`Driver`] performs them on real processes. The
//! launcher supplies the policy: after each [`Exit`], it decides whether to restart the slot, stop the others
//! or do nothing.

mod driver;

pub use driver::{Driver, Exit, Process, is_replaceable};

use crate::time::Time;
use std::collections::BTreeMap;
use std::time::Duration;

/// The limit on the restarts of a slot, and their delays.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RestartPolicy {
    max_restarts: u32,
    stable_period: Option<Duration>,
    first_delay: Duration,
    backoff_factor: u32,
    max_delay: Duration,
}

impl RestartPolicy {
    /// Creates a policy that allows `max_restarts` immediate restarts of each slot without progress.
    pub const fn new(max_restarts: u32) -> RestartPolicy {
        let (first_delay, max_delay) = (Duration::ZERO, Duration::ZERO);
        RestartPolicy { max_restarts, stable_period: None, first_delay, backoff_factor: 1, max_delay }
    }

    /// Counts it as progress when a process runs for `period`.
    pub const fn with_stable_period(self, period: Duration) -> RestartPolicy {
        RestartPolicy { stable_period: Some(period), ..self }
    }

    /// Delays the first restart by `first_delay`, and each further one `factor` times as long, up to
    /// `max_delay`.
    pub const fn with_backoff(
        self,
        first_delay: Duration,
        factor: u32,
        max_delay: Duration,
    ) -> RestartPolicy {
        RestartPolicy { first_delay, backoff_factor: factor, max_delay, ..self }
    }

    /// Returns the delay that follows `restarts` earlier restarts, or `None` if the budget is exhausted.
    fn delay(&self, restarts: u32) -> Option<Duration> {
        let delay = self.first_delay.saturating_mul(self.backoff_factor.saturating_pow(restarts));
        (restarts < self.max_restarts).then_some(delay.min(self.max_delay))
    }
}

/// An operation on the process of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Start a process. If that fails, report it to [`Supervisor::record_exit`].
    Start,
    /// Ask the process to exit.
    Terminate,
    /// Kill the process.
    Kill,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Scheduled {
        start_at: Time,
    },
    Running,
    Stopping {
        must_terminate: bool,
        kill_at: Time,
    },
    Exited,
    /// The process was stopped on request, so the slot is not restarted.
    Stopped,
}

#[derive(Clone, Debug)]
struct Slot {
    state: State,
    started_at: Time,
    /// The number of restarts since the last progress.
    restarts: u32,
}

/// The restart and stop state of a set of slots, which are identified by keys of type `K`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Supervisor<K> {
    policy: RestartPolicy,
    slots: BTreeMap<K, Slot>,
}

impl<K: Copy + Ord> Supervisor<K> {
    /// Creates a supervisor without slots.
    pub fn new(policy: RestartPolicy) -> Supervisor<K> {
        Supervisor { policy, slots: BTreeMap::new() }
    }

    /// Schedules an immediate start of `slot` with a full restart budget, unless the slot is active.
    pub fn start(&mut self, slot: K) {
        if !self.is_active(slot) {
            let state = State::Scheduled { start_at: Time::default() };
            self.slots.insert(slot, Slot { state, started_at: Time::default(), restarts: 0 });
        }
    }

    /// Records that the process of `slot` has exited, and returns how long it ran.
    pub fn record_exit(&mut self, slot: K, now: Time) -> Duration {
        let Some(slot) = self.slots.get_mut(&slot) else { return Duration::ZERO };
        slot.state = match slot.state {
            State::Running => State::Exited,
            State::Stopping { .. } => State::Stopped,
            _ => return Duration::ZERO,
        };
        let uptime = now.since(slot.started_at);
        if self.policy.stable_period.is_some_and(|period| uptime >= period) {
            slot.restarts = 0;
        }
        uptime
    }

    /// Records that `slot` has made progress, which restores its restart budget.
    pub fn record_progress(&mut self, slot: K) {
        self.slots.entry(slot).and_modify(|slot| slot.restarts = 0);
    }

    /// Schedules a restart of `slot`, whose process has exited, and returns the delay. Returns `None` if its
    /// budget is exhausted or if it was stopped.
    pub fn restart(&mut self, slot: K, now: Time) -> Option<Duration> {
        let slot = self.slots.get_mut(&slot).filter(|slot| slot.state == State::Exited)?;
        let delay = self.policy.delay(slot.restarts)?;
        slot.restarts += 1;
        slot.state = State::Scheduled { start_at: now + delay };
        Some(delay)
    }

    /// Asks the process of `slot` to exit, and kills it at `deadline`. Cancels any restart.
    pub fn stop(&mut self, slot: K, deadline: Time) {
        self.request_stop(slot, true, deadline);
    }

    /// Applies [`Supervisor::stop`] to all slots.
    pub fn stop_all(&mut self, deadline: Time) {
        let slots: Vec<K> = self.slots.keys().copied().collect();
        slots.into_iter().for_each(|slot| self.stop(slot, deadline));
    }

    /// Kills the process of `slot` at `deadline` without notice. Cancels any restart.
    pub fn kill_at(&mut self, slot: K, deadline: Time) {
        self.request_stop(slot, false, deadline);
    }

    fn request_stop(&mut self, slot: K, must_terminate: bool, deadline: Time) {
        let Some(slot) = self.slots.get_mut(&slot) else { return };
        slot.state = match slot.state {
            State::Running => State::Stopping { must_terminate, kill_at: deadline },
            State::Stopping { must_terminate, kill_at } => {
                State::Stopping { must_terminate, kill_at: kill_at.min(deadline) }
            }
            State::Scheduled { .. } | State::Exited | State::Stopped => State::Stopped,
        };
    }

    /// Returns an action that is due at `now`, and assumes that the caller performs it.
    pub fn next_action(&mut self, now: Time) -> Option<(K, Action)> {
        self.slots.iter_mut().find_map(|(key, slot)| {
            let action = match &mut slot.state {
                State::Scheduled { start_at } if *start_at <= now => {
                    (slot.state, slot.started_at) = (State::Running, now);
                    Action::Start
                }
                State::Stopping { must_terminate, .. } if *must_terminate => {
                    *must_terminate = false;
                    Action::Terminate
                }
                State::Stopping { kill_at, .. } if *kill_at <= now => {
                    *kill_at = Time::NEVER;
                    Action::Kill
                }
                _ => return None,
            };
            Some((*key, action))
        })
    }

    /// Returns whether `slot` has a process or is scheduled to start one.
    pub fn is_active(&self, slot: K) -> bool {
        self.slots.get(&slot).is_some_and(|slot| !matches!(slot.state, State::Exited | State::Stopped))
    }

    /// Returns the active slots in ascending order.
    pub fn active_slots(&self) -> Vec<K> {
        self.slots.keys().copied().filter(|slot| self.is_active(*slot)).collect()
    }

    /// Returns whether `slot` was asked to stop since its last [`Supervisor::start`].
    pub fn is_stop_requested(&self, slot: K) -> bool {
        self.slots
            .get(&slot)
            .is_some_and(|slot| matches!(slot.state, State::Stopping { .. } | State::Stopped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn at(count: u64) -> Time {
        Time::default() + seconds(count)
    }

    fn actions(supervisor: &mut Supervisor<u8>, now: u64) -> Vec<(u8, Action)> {
        std::iter::from_fn(|| supervisor.next_action(at(now))).collect()
    }

    /// Runs slot 0 from `start` to `end`, and returns the delay of its restart in seconds.
    fn fail(supervisor: &mut Supervisor<u8>, start: u64, end: u64) -> Option<u64> {
        assert_eq!(actions(supervisor, start), [(0, Action::Start)]);
        assert_eq!(supervisor.record_exit(0, at(end)), seconds(end - start));
        supervisor.restart(0, at(end)).map(|delay| delay.as_secs())
    }

    #[test]
    fn restarts_back_off_until_the_budget_is_exhausted() {
        let mut supervisor = Supervisor::new(RestartPolicy::new(3).with_backoff(seconds(5), 10, seconds(60)));
        supervisor.start(0);
        assert_eq!(fail(&mut supervisor, 0, 1), Some(5));
        assert!(actions(&mut supervisor, 5).is_empty() && supervisor.is_active(0));
        assert_eq!(fail(&mut supervisor, 6, 7), Some(50));
        assert_eq!(fail(&mut supervisor, 57, 58), Some(60));
        assert_eq!(fail(&mut supervisor, 118, 119), None);
        assert!(supervisor.active_slots().is_empty());
    }

    #[test]
    fn progress_and_a_stable_period_restore_the_budget() {
        let mut supervisor = Supervisor::new(RestartPolicy::new(1).with_stable_period(seconds(100)));
        supervisor.start(0);
        assert_eq!(fail(&mut supervisor, 0, 1), Some(0));
        assert_eq!(fail(&mut supervisor, 1, 101), Some(0));
        supervisor.record_progress(0);
        assert_eq!(fail(&mut supervisor, 101, 102), Some(0));
        assert_eq!(fail(&mut supervisor, 102, 201), None);
    }

    #[test]
    fn stopping_terminates_then_kills_and_cancels_restarts() {
        let mut supervisor = Supervisor::new(RestartPolicy::new(9).with_backoff(seconds(5), 1, seconds(5)));
        (0..3).for_each(|slot| supervisor.start(slot));
        assert_eq!(actions(&mut supervisor, 0).len(), 3);
        supervisor.record_exit(0, at(1));
        supervisor.restart(0, at(1));
        supervisor.stop_all(at(10));
        assert_eq!(actions(&mut supervisor, 1), [(1, Action::Terminate), (2, Action::Terminate)]);
        supervisor.record_exit(1, at(2));
        assert_eq!(supervisor.restart(1, at(2)), None);
        supervisor.stop(2, at(99));
        assert_eq!(actions(&mut supervisor, 9), []);
        assert_eq!(actions(&mut supervisor, 10), [(2, Action::Kill)], "the earlier deadline applies");
        assert_eq!(supervisor.active_slots(), [2], "a slot is active until its exit is recorded");
    }
}
