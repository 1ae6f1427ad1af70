//! Detects ranks that wait for one that has exited. A group tolerates failures only once all of its ranks have connected.

use dunlin::comm::time::Time;
use std::time::Duration;

/// The startup of one attempt.
#[derive(Default)]
pub(super) struct StartupMonitor {
    /// The first rank that has exited and was not replaced, and the job's exit code if the others wait for it.
    failure: Option<(usize, i32)>,
    /// The time since which all remaining ranks have been connecting.
    waiting_since: Option<Time>,
}

impl StartupMonitor {
    /// Records that the others continue without `rank`. The job ends with `code` if they wait for it.
    pub(super) fn record_exit(&mut self, rank: usize, code: i32) {
        self.failure.get_or_insert((rank, code));
    }

    /// Returns the missing rank and the exit code, once, if the remaining ranks have waited for it for `timeout`. They need
    /// some time to finish connecting if it exited just afterward.
    pub(super) fn poll(
        &mut self,
        are_connecting: impl FnOnce() -> bool,
        now: Time,
        timeout: Duration,
    ) -> Option<(usize, i32)> {
        let are_waiting = self.failure.is_some() && are_connecting();
        self.waiting_since = are_waiting.then(|| self.waiting_since.unwrap_or(now));
        self.failure.take_if(|_| self.waiting_since.is_some_and(|since| now.since(since) > timeout))
    }
}
