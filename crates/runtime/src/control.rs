//! [`RunControl`], the state that one process keeps about its run across restarts, such as stop requests,
//! timeouts and the data that survived a failure.
//!
//! Most code receives the [`RunControl`] as an argument. Three callers cannot take one, and use
//! [`RunControl::current`] instead: the signal handlers, the rendezvous callback, which is a plain function
//! pointer, and a job that arrives from rank 0 by deserialization.
//!
//! The engine reads stop and restart requests from its public statics [`INTERRUPTED`] and [`JOINING`], so
//! those two flags are process-wide.

use crate::loading::LoadingMode;
use crate::rendezvous_log::RendezvousLog;
use crate::timeouts::Timeouts;
use dunlin::comm::RendezvousStatus;
use dunlin::run::Run;
use dunlin::train::{INTERRUPTED, JOINING, Source};
use dunlin::{Error, Result};
use dunlin_os::sync::lock;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

/// The handle of the run that this process started last.
static CURRENT_CONTROL: Mutex<Option<Arc<RunControl>>> = Mutex::new(None);

/// The environment variable with which a launcher marks the ranks that it restarts itself.
pub(crate) const SUPERVISED_VARIABLE: &str = "DUNLIN_SUPERVISED";

/// The control handle of a run. Its locks are held only briefly, and never during communication.
#[derive(Default)]
pub(crate) struct RunControl {
    pub(crate) timeouts: Timeouts,
    /// Whether this process can leave while the run continues.
    can_drain: AtomicBool,
    /// Whether any process of the run can be elected as its leader.
    has_election: AtomicBool,
    /// Whether this process can leave even as the leader.
    can_resign: AtomicBool,
    /// Whether this process was asked to leave the run.
    is_draining: AtomicBool,
    /// Whether the run ended because some rank was asked to stop.
    was_interrupted: AtomicBool,
    /// The run directory that this process claimed. It claims the directory again after a failure.
    claimed_directory: OnceLock<PathBuf>,
    recovery_state: Mutex<Option<Arc<Source>>>,
    validation: Mutex<ValidationState>,
    rendezvous_log: Mutex<RendezvousLog>,
}

/// The state that this process keeps for checking that the leader's and the workers' flags and data match. It
/// cannot be part of the training job, because workers run a copy of the leader's job.
#[derive(Default)]
pub(crate) struct ValidationState {
    /// The run described by this process's own flags, until it has passed validation.
    pub(crate) unvalidated_run: Option<Run>,
    /// The checksum of each input file when this process first became the leader.
    pub(crate) input_checksums: Option<BTreeMap<String, String>>,
    /// The way in which the run loads its data, once the ranks have agreed on it.
    pub(crate) loading_mode: Option<LoadingMode>,
    /// The error to exit with if this process was rejected from a run that continues.
    pub(crate) rejection: Option<Error>,
}

impl RunControl {
    /// Creates a handle that receives no signals.
    pub(crate) fn new(timeouts: Timeouts) -> Arc<RunControl> {
        Arc::new(RunControl { timeouts, ..RunControl::default() })
    }

    /// Creates the handle of a new run and makes it the current one.
    ///
    /// # Errors
    /// Returns the error of [`Timeouts::from_env`].
    pub(crate) fn start() -> Result<Arc<RunControl>> {
        let control = RunControl::new(Timeouts::from_env()?);
        *lock(&CURRENT_CONTROL) = Some(control.clone());
        Ok(control)
    }

    /// Returns the current handle. A child of `--cluster processes` gets one on first use; its parent has
    /// already validated the timeouts.
    pub(crate) fn current() -> Arc<RunControl> {
        lock(&CURRENT_CONTROL)
            .get_or_insert_with(|| RunControl::new(Timeouts::from_env().unwrap_or_default()))
            .clone()
    }

    /// Sets whether a stop request drains only this process (`true`) or stops the whole run (`false`).
    pub(crate) fn set_can_drain(&self, enabled: bool) {
        self.can_drain.store(enabled, Ordering::Relaxed);
    }

    /// Makes every stop signal except Ctrl-C drain only this process, even on rank 0.
    pub(crate) fn allow_resignation(&self) {
        self.can_resign.store(true, Ordering::Relaxed);
    }

    /// Records that this process takes part in an election.
    pub(crate) fn enter_election(&self) {
        self.has_election.store(true, Ordering::Relaxed);
    }

    /// Returns whether any process of the run can be elected as its leader.
    pub(crate) fn has_election(&self) -> bool {
        self.has_election.load(Ordering::Relaxed)
    }

    /// Returns whether a stop signal should drain this process instead of stopping the run.
    pub(crate) fn should_drain(&self, is_ctrl_c: bool) -> bool {
        let can_fail_over =
            !is_ctrl_c && self.can_resign.load(Ordering::Relaxed) && !INTERRUPTED.load(Ordering::Relaxed);
        self.can_drain.load(Ordering::Relaxed) || can_fail_over || self.is_draining()
    }

    /// Asks all ranks to checkpoint and restart without this process. Returns whether this is the first
    /// request.
    pub(crate) fn request_drain(&self) -> bool {
        let is_first = !self.is_draining.swap(true, Ordering::Relaxed);
        JOINING.fetch_or(is_first, Ordering::Relaxed);
        is_first
    }

    /// Returns whether this process was asked to leave the run.
    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// Withdraws any request to restart the run, unless this process is draining.
    pub(crate) fn clear_restart_request(&self) {
        // Clear first, so that a concurrent drain request is not lost.
        JOINING.store(false, Ordering::Relaxed);
        JOINING.fetch_or(self.is_draining(), Ordering::Relaxed);
    }

    /// Returns whether this process was asked to stop or leave, in which case waits should be abandoned.
    pub(crate) fn stop_requested(&self) -> bool {
        INTERRUPTED.load(Ordering::Relaxed) || self.is_draining()
    }

    /// Records that the run ended because some rank was interrupted.
    pub(crate) fn mark_interrupted(&self) {
        self.was_interrupted.store(true, Ordering::Relaxed);
    }

    /// Returns whether the run ended because this or another rank was interrupted.
    pub(crate) fn was_interrupted(&self) -> bool {
        self.was_interrupted.load(Ordering::Relaxed)
    }

    /// Records that this process has locked the run directory `path`.
    pub(crate) fn claim_directory(&self, path: &Path) {
        self.claimed_directory.get_or_init(|| path.into());
    }

    /// Returns whether an earlier attempt of this process locked the run directory `path`.
    pub(crate) fn has_claimed(&self, path: &Path) -> bool {
        self.claimed_directory.get().is_some_and(|claimed| claimed == path)
    }

    /// Returns the data and lane state that survived this process's last failed attempt.
    pub(crate) fn recovery_state(&self) -> MutexGuard<'_, Option<Arc<Source>>> {
        lock(&self.recovery_state)
    }

    pub(crate) fn validation(&self) -> MutexGuard<'_, ValidationState> {
        lock(&self.validation)
    }

    /// Logs the `status` of a rendezvous in progress, and returns whether to abort it.
    pub(crate) fn poll_rendezvous(&self, status: RendezvousStatus) -> bool {
        lock(&self.rendezvous_log).update(status, self.timeouts.rendezvous_log_delay);
        self.stop_requested()
    }
}
