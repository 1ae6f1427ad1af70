//! Signal handling. `SIGTERM`, `SIGHUP`, `SIGUSR1` and the first Ctrl-C request a graceful stop with a
//! checkpoint. A second Ctrl-C aborts immediately. `SIGUSR1` is the conventional warning that a batch job is
//! about to reach its time limit.
//!
//! Signals often arrive in pairs: `timeout` signals both its child and its process group, and a closing
//! terminal sends `SIGHUP` along with the `SIGTERM` of a system shutdown. A Ctrl-C therefore counts as the
//! second one only after a delay. Signals that were ignored at startup, as under `nohup`, stay ignored.
//!
//! The handlers are process-wide, and forward each signal to the current [`RunControl`].

use crate::console::log_line;
use crate::control::RunControl;
use crate::timeouts::Timeouts;
use dunlin::comm::rendezvous::processes::RANK_VARIABLE;
use dunlin::comm::time::{Clock, sleep};
use dunlin::comm::{RankFailure, Time, failure_detector};
use dunlin::train::{INTERRUPTED, has_training_started, try_abandon_run};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Whether the latest stop signal was Ctrl-C (`SIGINT`).
static LAST_SIGNAL_WAS_CTRL_C: AtomicBool = AtomicBool::new(false);

/// Logs `message` in response to a stop signal. After Ctrl-C, also explains how to abort.
pub(crate) fn log_stop_request(message: &str) {
    let is_ctrl_c = LAST_SIGNAL_WAS_CTRL_C.load(Ordering::Relaxed);
    let hint = if is_ctrl_c { "; press Ctrl-C again to abort" } else { "" };
    log_line(&format!("dunlin: {message}{hint}"));
}

/// Installs the signal handlers in the process that the user started. The process exits with
/// `drain_exit_code` if a drain times out.
pub(crate) fn install(drain_exit_code: u8) {
    install_handlers(true, drain_exit_code);
}

/// Installs the signal handlers in a launcher, which forwards and logs stop requests itself.
pub(crate) fn install_in_launcher() {
    install_handlers(false, 0);
}

/// Installs the signal handlers if this process is a rank started by `--cluster processes`. The rank stops
/// like any other, but only its parent logs the request.
pub(crate) fn install_in_child() {
    if std::env::var_os(RANK_VARIABLE).is_some() {
        install_handlers(false, 0);
    }
}

/// Returns the stop signals that were not ignored at startup.
fn enabled_signals() -> Vec<i32> {
    [SIGHUP, SIGINT, SIGTERM, SIGUSR1]
        .into_iter()
        .filter(|signal| !dunlin_os::process::ignores_signal(*signal))
        .collect()
}

fn install_handlers(is_main_process: bool, drain_exit_code: u8) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let Ok(mut signals) = Signals::new(enabled_signals()) else { return }; // the default action then terminates the process
        std::thread::spawn(move || {
            let (clock, mut first_ctrl_c) = (Clock::start(), None::<Time>);
            for signal in signals.forever() {
                let (control, now) = (RunControl::current(), clock.now());
                let timeouts = control.timeouts;
                LAST_SIGNAL_WAS_CTRL_C.store(signal == SIGINT, Ordering::Relaxed);
                if signal == SIGINT
                    && now.since(*first_ctrl_c.get_or_insert(now)).as_secs_f64() >= timeouts.abort_delay
                {
                    if is_main_process {
                        log_line("dunlin: aborted");
                    }
                    std::process::exit(1);
                }
                if control.should_drain(signal == SIGINT) {
                    if control.request_drain() {
                        log_stop_request("leaving the run, which will continue");
                        std::thread::spawn(move || enforce_drain_timeout(&timeouts, drain_exit_code));
                    }
                    continue;
                }
                // The run may end as soon as it sees the request. The lock keeps its last message after this one.
                let _stderr = std::io::stderr().lock();
                if !INTERRUPTED.swap(true, Ordering::Relaxed) && is_main_process {
                    log_stop_request("stopping after this clock");
                    std::thread::spawn(move || enforce_stop_timeout(&timeouts));
                }
            }
        });
    });
}

/// Exits the process if the run does not reach a checkpoint within the grace period.
fn enforce_stop_timeout(timeouts: &Timeouts) {
    sleep(Duration::from_secs_f64(timeouts.startup_grace));
    if !has_training_started() {
        exit_interrupted("interrupted before training began; no progress was lost");
    }
    sleep(Duration::from_secs_f64((timeouts.stop_grace - timeouts.startup_grace).max(0.0)));
    if let Some(reason) = try_abandon_run() {
        exit_interrupted(&reason);
    }
}

/// Exits the process if it cannot drain within the grace period. The other ranks then recover as from a
/// failure.
fn enforce_drain_timeout(timeouts: &Timeouts, exit_code: u8) {
    sleep(Duration::from_secs_f64(timeouts.stop_grace));
    if try_abandon_run().is_some() {
        log_line("dunlin: drain timed out; exiting, and the other workers will repeat the current clock");
        std::process::exit(exit_code.into());
    }
}

fn exit_interrupted(reason: &str) -> ! {
    failure_detector::abort_cluster(reason, RankFailure::INTERRUPTED);
    log_line(&format!("dunlin: {reason}"));
    std::process::exit(RankFailure::INTERRUPTED.into())
}
