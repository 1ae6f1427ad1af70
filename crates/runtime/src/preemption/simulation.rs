//! Simulates a preemption notice locally, to check that a worker could drain in time.

use super::mock::Mock;
use super::{NoticeListener, NoticeSource, PreemptionEvent};
use crate::timeouts::Timeouts;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use rustix::process::{Pid, Signal, kill_process};
use std::process::Command;
use std::time::Duration;

/// Simulates a notice from `source` and returns a summary of how long detection and worker shutdown took.
///
/// # Errors
/// Returns [`Error::Usage`] if `source` has a custom address, the notice is not detected, or the worker does
/// not exit.
pub fn simulate_notice(source: &NoticeSource) -> Result<String> {
    if !source.has_default_address() {
        return Err(Error::Usage(format!(
            "the notice is simulated locally, so no address is needed; use --notice {source}"
        )));
    }
    let (mock, timeout) = (Mock::start()?, source.notice_seconds());
    let listener = NoticeListener::start(&mock.redirect(source))?;
    mock.send_notice(source);
    let is_detected = || matches!(listener.next(), Some(PreemptionEvent::Preemption { .. }));
    let Some(detection_seconds) = seconds_until(timeout, is_detected) else {
        return Err(Error::Usage(format!(
            "the simulated {source} notice was not detected within {timeout} s"
        )));
    };
    let Some(shutdown_seconds) =
        time_shutdown((timeout - detection_seconds).min(Timeouts::from_env()?.simulated_shutdown))?
    else {
        return Err(Error::Usage(
            "the test worker did not exit, because SIGTERM is ignored in this environment; check the \
             parent process"
                .into(),
        ));
    };
    Ok(format!(
        "{source} gives {timeout} s of notice. The notice was detected after {detection_seconds:.1} s, and the \
         test worker exited {shutdown_seconds:.1} s later"
    ))
}

/// Terminates an idle process and returns how long it took to exit, or `None` after `timeout` seconds.
fn time_shutdown(timeout: f64) -> Result<Option<f64>> {
    let mut worker = Command::new("sleep").arg("600").spawn().map_err(Error::io("cannot start `sleep`"))?;
    let _ = kill_process(Pid::from_child(&worker), Signal::TERM); // a failure shows up as a timeout below
    let shutdown_seconds = seconds_until(timeout, || !matches!(worker.try_wait(), Ok(None)));
    let _ = worker.kill(); // fails only if it has exited
    let _ = worker.wait();
    Ok(shutdown_seconds)
}

/// Returns the seconds until `is_done` becomes true, or `None` after `timeout` seconds.
fn seconds_until(timeout: f64, mut is_done: impl FnMut() -> bool) -> Option<f64> {
    let clock = Clock::start();
    while !is_done() {
        if clock.now().seconds() > timeout {
            return None;
        }
        sleep(Duration::from_millis(5));
    }
    Some(clock.now().seconds())
}
