//! Detects ranks that wait for one that has exited. A group tolerates failures only once all of its ranks have connected.
//!
//! While a process connects, it has a marker file, which `python/dunlin/_parallel/launcher.py` creates.

use dunlin::Result;
use dunlin::comm::time::Time;
use dunlin_os::temp_dir::TempDir;
use std::path::PathBuf;
use std::time::Duration;

/// The markers of one attempt.
pub(super) struct StartupMonitor {
    markers: TempDir,
    /// The first rank that has exited and was not replaced, and the job's exit code if the others wait for it.
    failure: Option<(usize, i32)>,
    /// The time since which all remaining ranks have been connecting.
    waiting_since: Option<Time>,
}

impl StartupMonitor {
    pub(super) fn new() -> Result<StartupMonitor> {
        Ok(StartupMonitor { markers: TempDir::new("run")?, failure: None, waiting_since: None })
    }

    /// Returns the file that exists while `rank` connects.
    pub(super) fn marker(&self, rank: usize) -> PathBuf {
        self.markers.path().join(rank.to_string())
    }

    /// Removes the marker of `rank`, which remains if it was killed while it connected.
    pub(super) fn clear(&self, rank: usize) {
        let _ = std::fs::remove_file(self.marker(rank));
    }

    /// Records that the others continue without `rank`. The job ends with `code` if they wait for it.
    pub(super) fn record_exit(&mut self, rank: usize, code: i32) {
        self.failure.get_or_insert((rank, code));
    }

    /// Returns the missing rank and the exit code, once, if the `active` ranks have waited for it for `timeout`. They need
    /// some time to finish connecting if it exited just afterward.
    pub(super) fn poll(&mut self, active: &[usize], now: Time, timeout: Duration) -> Option<(usize, i32)> {
        let are_waiting = self.failure.is_some() && active.iter().all(|rank| self.marker(*rank).exists());
        self.waiting_since = are_waiting.then(|| self.waiting_since.unwrap_or(now));
        self.failure.take_if(|_| self.waiting_since.is_some_and(|since| now.since(since) > timeout))
    }
}
