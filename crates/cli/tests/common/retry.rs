//! Retries for tests that must act during a certain phase of a run.
//!
//! A test cannot pause the CLI, so on a loaded machine its signal may arrive before or after the intended
//! phase. Such a test checks the logs or files of the run for when the signal arrived, and repeats the scenario
//! if it missed. A failed assertion is never retried.

const MAX_ATTEMPTS: usize = 10;

/// The error of a scenario whose signal or fault arrived outside the intended phase of the run.
#[derive(Debug)]
pub struct MissedWindow;

/// Returns [`MissedWindow`] if `has_missed` is true.
pub fn missed_if(has_missed: bool) -> Result<(), MissedWindow> {
    if has_missed { Err(MissedWindow) } else { Ok(()) }
}

/// Repeats `scenario` until it does not miss its window, and returns its result. Panics after
/// [`MAX_ATTEMPTS`] misses.
#[track_caller]
pub fn retry_if_missed<T>(mut scenario: impl FnMut() -> Result<T, MissedWindow>) -> T {
    let result = (0..MAX_ATTEMPTS).find_map(|_| scenario().ok());
    result.expect("every attempt missed the intended phase of the run")
}

/// Returns whether an event log shows a run that ended without training. Only valid if clocks (training steps)
/// are slow, so that the first one emits a progress event.
pub fn ended_before_first_clock(events: &str) -> bool {
    events.contains("\"event\":\"ended\"") && !events.contains("\"event\":\"progress\"")
}
