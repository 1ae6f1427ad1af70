//! The timer of `dunlin._watchdog`. It runs in a native thread, so it expires even if hung code holds the GIL.
//! This file also passes the watchdog's observations on to the heartbeats of `dunlin.join`.

use dunlin::comm::RankFailure;
use dunlin::comm::failure_detector::{self, print_error};
use dunlin::comm::time::sleep;
use pyo3::prelude::*;
use signal_hook::consts::SIGVTALRM;
use signal_hook::low_level;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// The timer counts ticks instead of reading a clock, so a suspension of the process counts as one tick.
const TICK: Duration = Duration::from_millis(100);
/// The tick count of a timer that is not running.
const STOPPED: u32 = u32::MAX;

/// A timer that ends the process when it expires. Its thread ends when the timer is dropped.
#[pyclass(frozen)]
pub(crate) struct StallTimer(Arc<AtomicU32>);

/// Applies `change` to the tick count of a running timer, and returns the previous count.
fn update(ticks: &AtomicU32, change: fn(u32) -> u32) -> Option<u32> {
    ticks.fetch_update(Relaxed, Relaxed, |count| (count != STOPPED).then(|| change(count))).ok()
}

/// Prints the Python stacks through the signal handler that `dunlin._watchdog` installs, and exits.
pub(crate) fn exit_with_stacks() -> ! {
    let _ = low_level::raise(SIGVTALRM);
    // Skip the exit handlers, which could wait for the hung thread.
    low_level::exit(RankFailure::GONE.into())
}

/// Tells the ranks that wait for this process that it is making progress.
#[pyfunction]
pub(crate) fn report_progress() {
    failure_detector::report_progress();
}

/// Sets the status with which other ranks describe this process if it stalls.
#[pyfunction]
pub(crate) fn report_status(status: &str) {
    failure_detector::report_status(status);
}

#[pymethods]
impl StallTimer {
    /// Creates a stopped timer that expires after `timeout` seconds, which may be infinite. From now on, an eviction
    /// ends the process in the same way.
    #[new]
    fn new(timeout: f64) -> PyResult<StallTimer> {
        failure_detector::set_eviction_handler(exit_with_stacks);
        let ticks = Arc::new(AtomicU32::new(STOPPED));
        let weak = Arc::downgrade(&ticks);
        std::thread::Builder::new().name("dunlin-watchdog".into()).spawn(move || {
            while let Some(count) = weak.upgrade().map(|ticks| update(&ticks, |count| count + 1)) {
                if count.is_some_and(|count| (TICK * count).as_secs_f64() >= timeout) {
                    print_error(&format!("no progress in Python code for {timeout} s; exiting"));
                    exit_with_stacks();
                }
                sleep(TICK);
            }
        })?;
        Ok(StallTimer(ticks))
    }

    /// Starts counting from zero.
    fn start(&self) {
        self.0.store(0, Relaxed);
    }

    /// Stops counting.
    fn stop(&self) {
        self.0.store(STOPPED, Relaxed);
    }

    /// Counts from zero again, unless the timer is stopped.
    fn reset(&self) {
        update(&self.0, |_| 0);
    }

    /// Returns the seconds counted, or 0 if the timer is stopped.
    fn seconds(&self) -> f64 {
        update(&self.0, |count| count).map_or(0.0, |count| (TICK * count).as_secs_f64())
    }
}
