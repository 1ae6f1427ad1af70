//! Signal handling. `SIGTERM`, `SIGHUP` and the first Ctrl-C request a graceful stop with a checkpoint. A
//! second Ctrl-C aborts immediately.
//!
//! Signals often arrive in pairs: `timeout` signals both its child and its process group, and a closing
//! terminal sends `SIGHUP` along with the `SIGTERM` of a system shutdown. A Ctrl-C therefore counts as the
//! second one only after a delay. Signals that were ignored at startup, as under `nohup`, stay ignored.

use crate::console::log_line;
use dunlin::comm::rendezvous::processes::VARIABLE;
use dunlin::comm::time::{Clock, sleep};
use dunlin::comm::{RankFailure, Time, failure_detector};
use dunlin::train::{INTERRUPTED, JOINING, give_up, has_begun};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The minimum delay after the first Ctrl-C for another one to abort the process.
const ABORT_DELAY: Duration = Duration::from_secs(1);

/// The time that a run has to stop if training has not started yet.
const STARTUP_GRACE: Duration = Duration::from_secs(3);

/// The time that a run has to finish its clock and start a checkpoint. Cloud providers allow 30 seconds in
/// total, or less.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(7);

/// Whether the run ended because some rank was asked to stop.
static RUN_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Whether this process can leave while the run continues.
static CAN_DRAIN: AtomicBool = AtomicBool::new(false);
/// Whether another node can take over as the leader.
static HAS_FAILOVER: AtomicBool = AtomicBool::new(false);
/// Whether this process was asked to leave the run.
static DRAINING: AtomicBool = AtomicBool::new(false);

/// Sets whether a stop request drains only this process (`true`) or stops the whole run (`false`).
pub(crate) fn set_can_drain(enabled: bool) {
    CAN_DRAIN.store(enabled, Ordering::Relaxed);
}

/// Makes every stop signal except Ctrl-C drain only this process, even on rank 0.
pub(crate) fn enable_failover() {
    HAS_FAILOVER.store(true, Ordering::Relaxed);
}

/// Returns whether this process was asked to leave its run.
pub fn is_draining() -> bool {
    DRAINING.load(Ordering::Relaxed)
}

/// Returns whether this process was asked to stop or leave, in which case waits should be abandoned.
pub(crate) fn stop_requested() -> bool {
    INTERRUPTED.load(Ordering::Relaxed) || is_draining()
}

/// Installs the signal handlers in the process that the user started.
pub fn install() {
    install_handlers(true);
}

/// Installs the signal handlers in a launcher, which forwards and logs stop requests itself.
pub(crate) fn install_in_launcher() {
    install_handlers(false);
}

/// Installs the signal handlers if this process is a rank started by `--cluster processes`. The rank stops
/// like any other, but only its parent logs the request.
pub(crate) fn install_in_child() {
    if std::env::var_os(VARIABLE).is_some() {
        install_handlers(false);
    }
}

/// Records that the run ended because some rank was interrupted.
pub(crate) fn mark_interrupted() {
    RUN_INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Returns whether the run ended because this or another rank was interrupted.
pub fn was_interrupted() -> bool {
    RUN_INTERRUPTED.load(Ordering::Relaxed)
}

/// Returns the stop signals that were not ignored at startup.
fn enabled_signals() -> Vec<i32> {
    [SIGHUP, SIGINT, SIGTERM]
        .into_iter()
        .filter(|signal| !dunlin_os::process::ignores_signal(*signal))
        .collect()
}

fn install_handlers(is_main_process: bool) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let Ok(mut signals) = Signals::new(enabled_signals()) else { return }; // the default action then terminates the process
        std::thread::spawn(move || {
            let (clock, mut first) = (Clock::start(), None::<Time>);
            for signal in signals.forever() {
                let now = clock.now();
                if signal == SIGINT && now.since(*first.get_or_insert(now)) >= ABORT_DELAY {
                    if is_main_process {
                        log_line("dunlin: aborted");
                    }
                    std::process::exit(1);
                }
                let hands_over = signal != SIGINT
                    && HAS_FAILOVER.load(Ordering::Relaxed)
                    && !INTERRUPTED.load(Ordering::Relaxed);
                if CAN_DRAIN.load(Ordering::Relaxed) || hands_over || is_draining() {
                    if !DRAINING.swap(true, Ordering::Relaxed) {
                        JOINING.store(true, Ordering::Relaxed); // all ranks checkpoint and restart without this one
                        log_line("dunlin: leaving the run, which will continue; press Ctrl-C again to abort");
                        std::thread::spawn(enforce_drain_timeout);
                    }
                    continue;
                }
                if !INTERRUPTED.swap(true, Ordering::Relaxed) && is_main_process {
                    log_line("dunlin: stopping after this clock; press Ctrl-C again to abort");
                    std::thread::spawn(enforce_stop_timeout);
                }
            }
        });
    });
}

/// Exits the process if the run does not reach a checkpoint within the grace period.
fn enforce_stop_timeout() {
    sleep(STARTUP_GRACE);
    if !has_begun() {
        exit_interrupted("interrupted before training began; no progress was lost");
    }
    sleep(SHUTDOWN_GRACE - STARTUP_GRACE);
    if let Some(reason) = give_up() {
        exit_interrupted(&reason);
    }
}

/// Exits the process if it cannot drain within the grace period. The other ranks then recover as from a
/// failure.
fn enforce_drain_timeout() {
    sleep(SHUTDOWN_GRACE);
    if give_up().is_some() {
        log_line("dunlin: left during a long clock, which the other workers will repeat");
        std::process::exit(0);
    }
}

fn exit_interrupted(reason: &str) -> ! {
    failure_detector::abort_cluster(reason, RankFailure::INTERRUPTED);
    log_line(&format!("dunlin: {reason}"));
    std::process::exit(RankFailure::INTERRUPTED.into())
}
