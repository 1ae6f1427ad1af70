//! Runs training in a background thread, so that other Python threads keep running and Ctrl-C can stop it.

use dunlin::train::StopToken;
use dunlin_os::sync::lock;
use pyo3::prelude::*;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// The interval between checks for Ctrl-C.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A guard that signals completion when it is dropped, even after a panic.
struct CompletionGuard<'a>(&'a (Mutex<bool>, Condvar));

impl Drop for CompletionGuard<'_> {
    fn drop(&mut self) {
        *lock(&self.0.0) = true;
        self.0.1.notify_all();
    }
}

/// Runs `work` in a new thread. If a Python signal handler raises an exception, as it does for Ctrl-C, this
/// function triggers `stop`.
///
/// # Errors
/// Returns the exception of the signal handler once `work` has finished.
pub(crate) fn run_interruptibly<T: Send>(
    py: Python,
    stop: &StopToken,
    work: impl FnOnce() -> T + Send,
) -> PyResult<T> {
    let state = (Mutex::new(false), Condvar::new());
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let _guard = CompletionGuard(&state);
            work()
        });
        let mut signal_result = Ok(());
        while !py.detach(|| wait_for_completion(&state)) {
            // Python runs signal handlers only in its main thread, and only when asked to check for signals.
            if let Err(error) = py.check_signals() {
                stop.stop();
                signal_result = signal_result.and(Err(error));
            }
        }
        let outcome = py.detach(|| worker.join());
        signal_result?;
        outcome.map_err(|panic| std::panic::resume_unwind(panic))
    })
}

/// Waits for at most one polling interval and returns whether the work has finished.
fn wait_for_completion((is_finished, condvar): &(Mutex<bool>, Condvar)) -> bool {
    let wait_result =
        condvar.wait_timeout_while(lock(is_finished), SIGNAL_POLL_INTERVAL, |is_finished| !*is_finished);
    *wait_result.unwrap_or_else(PoisonError::into_inner).0
}
