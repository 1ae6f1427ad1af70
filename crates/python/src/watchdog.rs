//! The timer of `dunlin._watchdog`. It runs in a native thread, so it reports a stall and expires even if hung code
//! holds the GIL. This file also passes the watchdog's observations on to the heartbeats of `dunlin.join`.

use dunlin::comm::RankFailure;
use dunlin::comm::failure_detector::{self, print_error};
use dunlin::comm::time::sleep;
use dunlin_os::process::ignore_signal;
use dunlin_os::sync::lock;
use pyo3::prelude::*;
use signal_hook::consts::SIGVTALRM;
use signal_hook::low_level;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

/// The timer counts ticks instead of reading a clock, so a suspension of the process counts as one tick.
const TICK: Duration = Duration::from_millis(100);
/// The tick count of a timer that is not running.
const STOPPED: u32 = u32::MAX;

/// The two ends of the socket to which `faulthandler` writes the Python stacks.
static STACK_SOCKET: OnceLock<(UnixStream, UnixStream)> = OnceLock::new();

/// A callback that receives the duration in seconds and the stacks of a stall that holds the GIL, and `None` at its end.
pub(crate) type Reporter = Box<dyn Fn(Option<(f64, String)>) + Send>;

/// A timer that ends the process when it expires. Its thread ends when the timer is dropped.
#[pyclass(frozen)]
pub(crate) struct StallTimer(Arc<TimerState>);

struct TimerState {
    /// The ticks since the last progress, or [`STOPPED`].
    ticks: AtomicU32,
    /// The ticks since Python code last used the timer. They accumulate only while native code holds the GIL.
    blocked_ticks: AtomicU32,
    reporter: Mutex<Reporter>,
}

impl TimerState {
    /// Applies `change` to the tick count of a running timer, and returns the previous count in seconds.
    fn update(&self, change: fn(u32) -> u32) -> Option<f64> {
        let previous =
            self.ticks.try_update(Relaxed, Relaxed, |count| (count != STOPPED).then(|| change(count)));
        previous.ok().map(to_seconds)
    }
}

fn to_seconds(ticks: u32) -> f64 {
    (TICK * ticks).as_secs_f64()
}

/// Advances the timer until it is dropped.
fn run_timer(state: &Weak<TimerState>, timeout: f64, mut report_after: f64) {
    let mut is_reported = false;
    while let Some(state) = state.upgrade() {
        let stalled = state.update(|count| count + 1);
        let blocked = to_seconds(state.blocked_ticks.fetch_add(1, Relaxed));
        if stalled.is_some_and(|seconds| seconds >= timeout) {
            print_error(&format!("no progress in Python code for {timeout} s; exiting"));
            exit_with_stacks();
        }
        if is_reported && blocked < report_after {
            // A slow call that holds the GIL may recur in every step.
            (is_reported, report_after) = (false, 2.0 * report_after);
            lock(&state.reporter)(None);
        } else if let Some(seconds) = stalled.filter(|_| !is_reported && blocked >= report_after) {
            is_reported = true;
            lock(&state.reporter)(Some((seconds, python_stacks())));
        }
        drop(state);
        sleep(TICK);
    }
}

/// Returns the stacks of all Python threads, through the signal handler that `dunlin._watchdog` installs.
fn python_stacks() -> String {
    let mut bytes = Vec::new();
    if let Some((_, reader)) = STACK_SOCKET.get() {
        let _ = low_level::raise(SIGVTALRM);
        let _ = (&*reader).read_to_end(&mut bytes); // This always ends with `WouldBlock`.
    }
    String::from_utf8_lossy(&bytes).into()
}

/// Prints the Python stacks and exits.
pub(crate) fn exit_with_stacks() -> ! {
    let _ = std::io::stderr().write_all(python_stacks().as_bytes());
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

impl StallTimer {
    /// Sets the destination of the reports, which is standard error by default.
    pub(crate) fn set_reporter(&self, reporter: Reporter) {
        *lock(&self.0.reporter) = reporter;
    }

    /// Returns the state, and records that Python code is running.
    fn touch(&self) -> &TimerState {
        self.0.blocked_ticks.store(0, Relaxed);
        &self.0
    }
}

#[pymethods]
impl StallTimer {
    /// Creates a stopped timer that expires after `timeout` seconds, which may be infinite. From now on, an eviction
    /// ends the process in the same way. A running timer reports a stall if it is not used for `report_after` seconds.
    #[new]
    fn new(timeout: f64, report_after: f64) -> PyResult<StallTimer> {
        failure_detector::set_eviction_handler(exit_with_stacks);
        let log = |stall: Option<(f64, String)>| {
            if let Some((seconds, stacks)) = stall {
                print_error(&format!(
                    "native code has held the GIL for {seconds:.0} s:\n{}",
                    stacks.trim_end()
                ));
            }
        };
        let state = Arc::new(TimerState {
            ticks: AtomicU32::new(STOPPED),
            blocked_ticks: AtomicU32::new(0),
            reporter: Mutex::new(Box::new(log)),
        });
        let weak = Arc::downgrade(&state);
        let thread = std::thread::Builder::new().name("dunlin-watchdog".into());
        thread.spawn(move || run_timer(&weak, timeout, report_after))?;
        Ok(StallTimer(state))
    }

    /// Returns the descriptor to which `faulthandler` must write the stacks on `SIGVTALRM`.
    #[staticmethod]
    fn stack_descriptor() -> PyResult<RawFd> {
        let (writer, reader) = UnixStream::pair()?;
        writer.set_nonblocking(true)?;
        reader.set_nonblocking(true)?;
        let (writer, _) = STACK_SOCKET.get_or_init(|| {
            // `faulthandler` restores this disposition when the interpreter shuts down. With the default one, a later
            // request for the stacks would kill the process.
            ignore_signal(SIGVTALRM);
            (writer, reader)
        });
        Ok(writer.as_raw_fd())
    }

    /// Reports stalls as the status of this rank of `dunlin.join`, whose first line is `name`.
    fn report_as_status(&self, name: String) {
        self.set_reporter(Box::new(move |stall| {
            if let Some((_, stacks)) = stall {
                report_status(&format!("{name}\nNative code holds the GIL.\n{}", stacks.trim_end()));
            }
        }));
    }

    /// Starts counting from zero.
    fn start(&self) {
        self.touch().ticks.store(0, Relaxed);
    }

    /// Stops counting.
    fn stop(&self) {
        self.touch().ticks.store(STOPPED, Relaxed);
    }

    /// Counts from zero again, unless the timer is stopped.
    fn reset(&self) {
        self.touch().update(|_| 0);
    }

    /// Returns the seconds counted, or 0 if the timer is stopped.
    fn seconds(&self) -> f64 {
        self.touch().update(|count| count).unwrap_or(0.0)
    }
}
