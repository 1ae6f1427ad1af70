//! Time and sleeping. No other module reads a clock.
//!
//! A [`Time`] counts nanoseconds since the cluster started. The transport between the ranks decides whether
//! that is wall-clock time or the simulator's virtual time, and the code that uses it cannot tell the
//! difference.

use std::ops::{Add, Sub};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// An instant, in nanoseconds since the cluster started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// An instant later than any other, used to wait without a deadline.
    pub const NEVER: Time = Time(u64::MAX);

    /// Returns the seconds since the cluster started.
    pub fn seconds(self) -> f64 {
        self.0 as f64 * 1e-9
    }

    /// Returns the instant `seconds` after the start.
    pub fn from_seconds(seconds: f64) -> Time {
        Time((seconds * 1e9) as u64)
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Time> for Time {
    type Output = Duration;
    fn sub(self, earlier: Time) -> Duration {
        self.since(earlier)
    }
}

/// A monotonic clock that measures the time since it was started.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    /// Starts a clock.
    #[expect(clippy::disallowed_methods, reason = "only this module reads the clock")]
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    /// Returns the time since the clock was started.
    pub fn now(&self) -> Time {
        Time(self.0.elapsed().as_nanos() as u64)
    }
}

/// Returns the Unix time in whole seconds. Use it for names and records, never for ordering or timeouts.
#[expect(clippy::disallowed_methods, reason = "only this module reads the clock")]
pub fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs())
}

/// Returns the Unix time in fractional seconds.
#[expect(clippy::disallowed_methods, reason = "only this module reads the clock")]
pub fn unix_time() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |d| d.as_secs_f64())
}

/// Sleeps for `duration` of wall-clock time. It is meant for transports, tests and straggler injection. Code
/// that runs on a rank should call `Comm::pause` instead, which also works in the simulator.
#[expect(clippy::disallowed_methods, reason = "only this module sleeps")]
pub fn sleep(duration: Duration) {
    std::thread::sleep(duration)
}
