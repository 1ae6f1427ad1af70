//! Validation of workers on other hosts, between the rendezvous and the first training step.
//!
//! Each worker compares its flags, files and parsed data with the leader's. If a check fails and the run can continue without the
//! worker, only that worker exits; the others repeat the rendezvous. Otherwise all ranks exit with the worker's error.

use super::Signature;
use super::input_files::{Inputs, mismatch};
use crate::console::log_line;
use dunlin::comm::rendezvous::environment::host_name;
use dunlin::comm::{self, Buffer, Cluster, Comm, Message, RankFailure, failure_detector};
use dunlin::run::Run;
use dunlin::train::Source;
use dunlin::{Error, Result, checkpoint};
use dunlin_report::format::file_list;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// State of this process. It cannot live in the job, because workers run the leader's copy of that.
struct Local {
    /// The run described by this process's own flags, until it has passed validation.
    unchecked: Option<Run>,
    /// The input files as they were when this process first led.
    inputs: Option<Inputs>,
    rejection: Option<Error>,
}

fn local() -> MutexGuard<'static, Local> {
    static LOCAL: Mutex<Local> = Mutex::new(Local { unchecked: None, inputs: None, rejection: None });
    LOCAL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the error to exit with if this process was rejected from a run that continues.
pub(super) fn take_rejection() -> Option<Error> {
    local().rejection.take()
}

/// The leader's policy for workers that fail validation.
#[derive(Serialize, Deserialize)]
pub(super) struct Validation {
    /// The run can continue with fewer workers.
    can_shrink: bool,
    /// Training has started, so the dataset is settled.
    has_started: bool,
    /// Any worker can become the leader.
    has_failover: bool,
}

impl Validation {
    /// Records this process's own `run`. Returns `None` unless `cluster` consists of separately started processes.
    pub(super) fn new(run: &Run, cluster: &Cluster) -> Option<Validation> {
        let Cluster::Hosts(hosts) = cluster else { return None };
        *local() = Local { unchecked: Some(run.clone()), inputs: None, rejection: None };
        Some(Validation {
            can_shrink: hosts.goes_on && hosts.least.is_some_and(|minimum| minimum < hosts.size()),
            has_started: run.resume && run.checkpoint_dir().is_some_and(checkpoint::any),
            has_failover: hosts.chair.is_some(),
        })
    }

    /// Updates the policy when an elastic run repeats its rendezvous.
    pub(super) fn restart(&mut self, run: &Run) {
        self.can_shrink = true;
        self.has_started |= run.resume;
    }

    /// Compares this worker's flags and files with those of the leader's `run`. Collective.
    pub(super) fn check_configuration(&self, comm: &mut Comm, run: &Run) -> Result<()> {
        if comm.rank() == 0 {
            let cached = local().inputs.clone();
            let progress = || comm.describe("loading the data");
            let inputs = cached.map_or_else(|| Inputs::scan(run, progress), Ok)?;
            comm.broadcast(0, Message::new(&inputs, Buffer::new()))?;
            local().inputs = Some(inputs);
            return Ok(());
        }
        let inputs: Inputs = comm.broadcast(0, Message::default())?.head()?;
        let Some(own) = local().unchecked.clone() else { return Ok(()) };
        inputs.check_nothing_skipped([run, &own]).map_err(|error| match self.has_started {
            true => self.reject(comm, error),
            // Starting without this worker would train on a part of the dataset.
            false => with_host(comm, &error),
        })?;
        let checked = inputs.check_test_files(run).and_then(|()| self.check_flags(&own, run));
        checked.map_err(|error| self.reject(comm, error))?;
        local().unchecked = None;
        Ok(())
    }

    fn check_flags(&self, own: &Run, run: &Run) -> Result<()> {
        let (own, active) = (Signature::of_flags(own), Signature::of_flags(run));
        if self.has_failover {
            return own.check(&active);
        }
        // Launchers such as the Python package start workers with placeholder flags.
        if let Some(names) = own.differences(&active).filter(|_| run.cluster != "env") {
            log_line(&format!(
                "dunlin: warning: this worker differs from rank 0 in {names}; using the values of rank 0"
            ));
        }
        Ok(())
    }

    /// Compares the data that this rank has `loaded` with the leader's. Collective.
    pub(super) fn check_data(
        &self,
        comm: &mut Comm,
        run: &Run,
        loaded: Result<Arc<Source>>,
    ) -> Result<Arc<Source>> {
        if comm.rank() == 0 {
            let source = loaded?;
            comm.broadcast(0, Message::new(&source.fingerprint(), Buffer::new()))?;
            return Ok(source);
        }
        // Wait for the leader first, so that a file that is invalid everywhere is not blamed on this worker.
        let expected: String = comm.broadcast(0, Message::default())?.head()?;
        match loaded {
            Ok(source) if source.fingerprint() == expected => Ok(source),
            Ok(_) => Err(self.reject(comm, mismatch("training", &file_list(&run.train)))),
            Err(error) => Err(self.reject(comm, error)),
        }
    }

    /// Applies the result of a `last_check`, the leader's first, and waits until every worker has passed. Collective.
    pub(super) fn finish(&self, comm: &mut Comm, last_check: Result<()>) -> Result<()> {
        if comm.rank() > 0 || last_check.is_ok() {
            comm.broadcast(0, Message::default())?;
        }
        last_check.map_err(|error| self.reject(comm, error))?;
        Ok(comm.barrier()?)
    }

    /// Withdraws this worker because of a local `error`, if the run can continue without it. Returns the error to propagate.
    pub(super) fn reject(&self, comm: &Comm, error: Error) -> Error {
        if comm.rank() == 0 || matches!(error, Error::Comm(_) | Error::Interrupted(_)) {
            return error;
        }
        let rejection = with_host(comm, &error);
        if !self.can_shrink {
            return rejection;
        }
        failure_detector::abort_cluster(&rejection.to_string(), RankFailure::JOINING);
        local().rejection = Some(rejection);
        error
    }
}

/// Adds this worker's rank and host name to `error`, keeping its exit code.
fn with_host(comm: &Comm, error: &Error) -> Error {
    let text = format!("rank {} on the host {} was rejected: {error}", comm.rank(), host_name());
    comm::Error::Failed { status: error.status(), text }.into()
}
