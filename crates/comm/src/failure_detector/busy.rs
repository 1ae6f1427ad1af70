//! Decides for how long a rank that is still computing delays the recovery from a failure.

use crate::Time;
use crate::progress::WARN_AFTER;
use std::time::Duration;

/// The time since a rank last made progress, compared with its timeout.
#[derive(Default)]
pub(super) struct BusyTimer {
    /// The time without progress after which the rank is no longer busy. With zero, it never is.
    pub(super) timeout: Duration,
    progress: u64,
    last_progress: Time,
    /// When the rank began to delay a recovery.
    delaying_since: Option<Time>,
    has_warned: bool,
}

impl BusyTimer {
    /// Records the rank's `progress` counter, and returns whether it is within its timeout.
    pub(super) fn update(&mut self, progress: u64, now: Time) -> bool {
        if std::mem::replace(&mut self.progress, progress) != progress {
            self.last_progress = now;
        }
        now.since(self.last_progress) < self.timeout
    }

    /// Returns a warning the first time that the rank appears to be stuck. Call it while the rank delays a recovery.
    /// Earlier time does not count, because the rank may have been waiting for the one that failed.
    pub(super) fn take_warning(&mut self, now: Time, status: impl FnOnce() -> String) -> Option<String> {
        let stuck_since = self.last_progress.max(*self.delaying_since.get_or_insert(now));
        if now.since(stuck_since) < WARN_AFTER || std::mem::replace(&mut self.has_warned, true) {
            return None;
        }
        let (idle, timeout) = (WARN_AFTER.as_secs_f64(), self.timeout.as_secs_f64());
        Some(format!(
            "warning: a recovery is waiting for this process, which has made no progress for {idle} s and will time out \
             after {timeout} s: {}",
            status()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_is_busy_until_it_stalls_and_warns_once() {
        let mut timer = BusyTimer::default();
        assert!(!timer.update(1, Time(1)));
        timer.timeout = Duration::from_secs(30);
        let mut observe = |(progress, seconds)| {
            let now = Time::from_seconds(seconds);
            (timer.update(progress, now), timer.take_warning(now, String::new).is_some())
        };
        assert_eq!(
            [(2, 100.0), (2, 104.0), (2, 105.0), (2, 129.0), (2, 130.0), (3, 131.0)].map(&mut observe),
            [(true, false), (true, false), (true, true), (true, false), (false, false), (true, false)]
        );
    }

    #[test]
    fn waiting_before_the_recovery_causes_no_warning() {
        let mut timer = BusyTimer { timeout: Duration::from_secs(30), ..BusyTimer::default() };
        let warns = |seconds| timer.take_warning(Time::from_seconds(seconds), String::new).is_some();
        assert_eq!([20.0, 24.0, 25.0].map(warns), [false, false, true]);
    }
}
