//! What a run does when it is asked to stop. TERM, HUP and the first Ctrl-C are a wish: it saves itself and ends. A second
//! Ctrl-C is an order.
//!
//! Programs that end others often ask twice at once (`timeout` signals its child and its process group, a terminal that
//! closes sends HUP beside the TERM of a system that shuts down), so that only a Ctrl-C that comes some time after another can
//! be meant as a second one. Signals that were ignored when the program was started, as `nohup` has it, stay so.

use crate::console::note;
use dunlin::comm::control;
use dunlin::comm::launch::processes::VARIABLE;
use dunlin::comm::time::{Clock, sleep};
use dunlin::comm::{Lost, Time};
use dunlin::train::{INTERRUPTED, JOINING, give_up, has_begun};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// From this long after the first Ctrl-C on, another one is an order.
const SECOND: Duration = Duration::from_secs(1);

/// How long a run that has not begun to train may take to notice that it is not to.
const BEFORE: Duration = Duration::from_secs(3);

/// How long a run may take to come to the end of a clock and begin to save: clouds give 30 seconds in all, some less.
const PATIENCE: Duration = Duration::from_secs(7);

/// The run of this process ended because some rank was asked to stop.
static ENDED: AtomicBool = AtomicBool::new(false);

/// This process may leave its run, which goes on without it.
static MAY_LEAVE: AtomicBool = AtomicBool::new(false);
/// Another machine can lead in its place.
static MAY_HAND_OVER: AtomicBool = AtomicBool::new(false);
/// It was asked to stop, and does so alone.
static LEAVES: AtomicBool = AtomicBool::new(false);

/// From now on a wish to stop is for this process alone, if `may` is true, or for its whole run.
pub(crate) fn may_leave(may: bool) {
    MAY_LEAVE.store(may, Ordering::Relaxed);
}

/// From now on only Ctrl-C is for the whole run, even on rank 0.
pub(crate) fn may_hand_over() {
    MAY_HAND_OVER.store(true, Ordering::Relaxed);
}

/// True if this process was asked to leave its run.
pub(crate) fn leaves() -> bool {
    LEAVES.load(Ordering::Relaxed)
}

/// True if it was asked to stop, alone or with its run: no wait is worth going on with.
pub(crate) fn is_asked() -> bool {
    INTERRUPTED.load(Ordering::Relaxed) || leaves()
}

/// Hears signals from now on, as the process that the user has started.
pub(crate) fn listen() {
    hear(true);
}

/// The same as a program that passes the wish on, and says so itself.
pub(crate) fn listen_for_others() {
    hear(false);
}

/// The same in a rank that a launcher started. Its run hears of the wish like any other rank's; the launcher speaks for all.
pub(crate) fn leave_to_launcher() {
    if std::env::var_os(VARIABLE).is_some() {
        hear(false);
    }
}

/// The run has ended because of an interrupt, here or at another rank.
pub(crate) fn tell_ended() {
    ENDED.store(true, Ordering::Relaxed);
}

/// True if the run of this process has ended because of an interrupt, here or at another rank.
pub(crate) fn has_ended_run() -> bool {
    ENDED.load(Ordering::Relaxed)
}

/// Those of the signals that were not ignored when the program was started, as far as the system tells (proc(5)).
fn wanted() -> Vec<i32> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    [SIGHUP, SIGINT, SIGTERM].into_iter().filter(|signal| (ignored >> (signal - 1)) & 1 == 0).collect()
}

fn hear(is_launcher: bool) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let Ok(mut signals) = Signals::new(wanted()) else { return }; // then they end the program, as they do any other
        std::thread::spawn(move || {
            let (clock, mut first) = (Clock::start(), None::<Time>);
            for signal in signals.forever() {
                let now = clock.now();
                if signal == SIGINT && now.since(*first.get_or_insert(now)) >= SECOND {
                    if is_launcher {
                        note("dunlin: aborted");
                    }
                    std::process::exit(1);
                }
                let hands_over = signal != SIGINT
                    && MAY_HAND_OVER.load(Ordering::Relaxed)
                    && !INTERRUPTED.load(Ordering::Relaxed);
                if MAY_LEAVE.load(Ordering::Relaxed) || hands_over || leaves() {
                    if !LEAVES.swap(true, Ordering::Relaxed) {
                        JOINING.store(true, Ordering::Relaxed); // all save, and begin again with those that are there
                        note("dunlin: leaving the run, which goes on; Ctrl-C once more to abort");
                        std::thread::spawn(leave_at_last);
                    }
                    continue;
                }
                if !INTERRUPTED.swap(true, Ordering::Relaxed) && is_launcher {
                    note("dunlin: stopping after this clock; Ctrl-C once more to abort");
                    std::thread::spawn(see_to_it);
                }
            }
        });
    });
}

/// Ends the program if the run does not come to a point at which it can be saved.
fn see_to_it() {
    sleep(BEFORE);
    if !has_begun() {
        leave("interrupted before training began; nothing is lost");
    }
    sleep(PATIENCE - BEFORE);
    if let Some(why) = give_up() {
        leave(&why);
    }
}

/// Ends the program if the run does not come to a point at which it can be saved: the others go on as after a loss.
fn leave_at_last() {
    sleep(PATIENCE);
    if give_up().is_some() {
        note("dunlin: left in the middle of a long clock, which the others do again");
        std::process::exit(0);
    }
}

fn leave(why: &str) -> ! {
    control::give_up(why, Lost::INTERRUPTED);
    note(&format!("dunlin: {why}"));
    std::process::exit(Lost::INTERRUPTED.into())
}
