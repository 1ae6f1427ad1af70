//! The training of a built-in model as the workload of a [`Session`](dunlin::comm::session::Session).
//!
//! All ranks learn of the same failure or join request, abort their current work, and restart the run in the same
//! processes. A multi-host run continues without the failed rank, which can be replaced later; a local run starts a
//! replacement process.
//!
//! Surviving ranks keep the data of their lanes. Lanes with their own replica of the model continue from
//! their current state, and other models resume from the latest checkpoint, as with `--resume`. The result
//! depends on the lanes and not on the workers that host them, so synchronous strategies remain bitwise
//! reproducible.

use super::TrainJob;
use super::input::resumed_fingerprint;
use crate::admission::AdmissionController;
use crate::console::log_line;
use crate::control::SUPERVISED_VARIABLE;
use dunlin::comm::session::{Interruption, Workload};
use dunlin::comm::{self, Cluster, Hosts, RankFailure};
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::train::{INTERRUPTED, has_training_started};
use dunlin::{Error, Result, checkpoint};
use dunlin_os::sync::lock;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::Ordering;

/// How often a leader may be deposed while it keeps winning its election. Beyond that, the run directory has a second
/// leader from another election, and the two would depose each other forever.
const MAX_DEPOSITIONS: usize = 2;

/// A run and the job for its next attempt.
pub(super) struct TrainingRun {
    run: Run,
    job: TrainJob,
    /// The cluster, if its processes were started separately.
    hosts: Option<Hosts>,
    /// The election term of the last attempt, and how often its leader has been deposed in that term.
    depositions: (u64, usize),
}

impl Workload<Cluster> for TrainingRun {
    /// The outcome of each rank. It is empty if this process is not rank 0.
    type Output = Vec<Outcome>;

    fn resume(&mut self, cluster: &Cluster) -> comm::Result<Vec<Outcome>> {
        self.job.run = serde_json::to_string(&self.run).map_err(|error| Error::Usage(error.to_string()))?;
        self.job.control.clear_restart_request();
        let result = cluster.run(&self.job);
        self.job.control.set_can_drain(false);
        if let Cluster::Hosts(hosts) = cluster
            && let Some(generation) =
                hosts.generation().filter(|generation| generation.term != self.depositions.0)
        {
            self.depositions = (generation.term, 0);
        }
        result
    }

    fn progress(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default()
            .hash_one((self.last_checkpoint(), self.recovered_clock()))
    }

    fn suspend(&mut self, interruption: &Interruption) -> bool {
        let control = &self.job.control;
        let is_failure =
            matches!(interruption, Interruption::WorkerFailed(_) | Interruption::LeaderFailed(_));
        // A run with `--log-order` cannot recover, because its log would lack the visits before the failure.
        let must_stop = is_failure && (INTERRUPTED.load(Ordering::Relaxed) || self.run.log_order.is_some());
        self.depositions.1 += usize::from(*interruption == Interruption::LeaderDeposed);
        if must_stop
            || self.depositions.1 > MAX_DEPOSITIONS
            || control.is_draining()
            || control.validation().rejection.is_some()
        {
            return false;
        }
        log_line(&format!("dunlin: {}", self.describe(interruption)));
        self.job.notify_admission(|controller| controller.record_restart(interruption));
        // A worker is rejected before training starts, so the same attempt is repeated without it.
        if !matches!(interruption, Interruption::WorkerRejected(_)) {
            self.run.resume = self.run.checkpoint_dir().is_some();
        }
        self.job.validation.iter_mut().for_each(|validation| validation.restart(&self.run, is_failure));
        // A recorded fingerprint never changes.
        if self.job.resumed_fingerprint.as_ref().is_none_or(String::is_empty) {
            self.job.resumed_fingerprint =
                resumed_fingerprint(&self.run).or(self.job.resumed_fingerprint.take());
        }
        (self.job.source, self.job.is_restart) = (None, true);
        true
    }
}

impl TrainingRun {
    pub(super) fn new(run: Run, job: TrainJob, cluster: &Cluster) -> TrainingRun {
        let hosts = if let Cluster::Hosts(hosts) = cluster { Some(hosts.clone()) } else { None };
        TrainingRun { run, job, hosts, depositions: (0, 0) }
    }

    fn last_checkpoint(&self) -> Option<String> {
        self.run.checkpoint_dir().and_then(checkpoint::last)
    }

    /// Returns the progress of the surviving lanes, if they can continue without a checkpoint.
    fn recovered_clock(&self) -> Option<u64> {
        self.job.control.recovery_state().as_ref()?.recovered_clock()
    }

    /// Returns the log message about how the run continues after `interruption`.
    fn describe(&self, interruption: &Interruption) -> String {
        let failure = match interruption {
            Interruption::WorkerRejected(failure) => {
                return format!("warning: {}; continuing without that worker", failure.cause);
            }
            Interruption::LeaderFailed(failure) if !self.hosts.as_ref().is_some_and(Hosts::has_failover) => {
                return format!("lost contact with rank 0 ({}); reconnecting", failure.cause);
            }
            Interruption::WorkerFailed(failure) | Interruption::LeaderFailed(failure) => failure,
            Interruption::LeaderDeposed => return "another leader has taken over the run; joining it".into(),
            _ => {
                return "cluster membership changed; continuing with the current workers from a new checkpoint".into();
            }
        };
        let workers =
            if self.hosts.is_some() { "with the surviving workers" } else { "with a replacement process" };
        // The leader may have another directory, or may still be committing a checkpoint.
        let is_leader = self.hosts.is_none() || lock(&self.job.run_writer).is_some();
        let starting_point = match self.run.checkpoint_dir().map(checkpoint::try_last) {
            _ if self.recovered_clock().is_some() => "from the current state".into(),
            Some(Ok(Some(name))) => format!("from checkpoint {name}"),
            Some(Ok(None)) if is_leader => "from the start, because there is no checkpoint yet".into(),
            Some(_) => "from the leader's latest checkpoint, if it has one".into(),
            None => "from the start".into(),
        };
        // Ranks are renumbered at each restart, so the number alone does not identify a host.
        let address = self.hosts.as_ref().and_then(|hosts| hosts.address_of(failure.rank));
        let address = address.map(|address| format!("; its address was {address}")).unwrap_or_default();
        format!("{failure}{address}; recovering {workers}, {starting_point}")
    }

    /// Records how the session ended, and returns this process's outcome if it has one.
    pub(super) fn finish(self, result: comm::Result<Vec<Outcome>>) -> Result<Option<Outcome>> {
        let job = &self.job;
        // Once the model is saved, workers exit. A failure of another one may then leave too few for a recovery.
        // The leader still attempts one, because workers that have seen the failure wait for it.
        let saved_outcome = lock(&job.saved_outcome).take().filter(|_| job.is_restart);
        let error = match result.or_else(|error| saved_outcome.map(|outcome| vec![outcome]).ok_or(error)) {
            Ok(outcomes) => {
                *job.control.recovery_state() = None;
                let outcome = outcomes.into_iter().next();
                job.notify_admission(|controller| {
                    outcome.iter().for_each(|outcome| controller.record_end(&outcome.reason))
                });
                return Ok(outcome);
            }
            Err(error) => error,
        };
        if let Some(rejection) = job.control.validation().rejection.take() {
            return Err(rejection);
        }
        if job.control.is_draining() {
            job.notify_admission(AdmissionController::record_drain);
            return Ok(None);
        }
        job.notify_admission(|controller| controller.record_failure(&error));
        Err(self.add_advice(error))
    }

    /// Explains how to continue after `error`.
    fn add_advice(&self, error: comm::Error) -> Error {
        let is_supervised = self.job.admission.is_some() || std::env::var_os(SUPERVISED_VARIABLE).is_some();
        match error {
            // A signal to the process group can kill a new process before it installs its handlers.
            comm::Error::Lost(_) if INTERRUPTED.load(Ordering::Relaxed) && !has_training_started() => {
                Error::Interrupted("interrupted before training began; no progress was lost".into())
            }
            comm::Error::Failed { status: RankFailure::INTERRUPTED, .. } if self.job.is_restart => {
                let hint = self
                    .run
                    .out
                    .as_ref()
                    .map(|out| format!("; resume with --out {} --resume", out.display()));
                Error::Interrupted(format!(
                    "interrupted while the ranks were reconnecting{}",
                    hint.unwrap_or_default()
                ))
            }
            comm::Error::Lost(failure) if failure.rank == 0 && self.hosts.is_some() && !is_supervised => {
                let cause =
                    format!("{}; to resume, run the same command with --resume on all hosts", failure.cause);
                comm::Error::Lost(RankFailure { cause, ..failure }).into()
            }
            error => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::train::Output;
    use std::sync::Arc;

    /// Ends a run whose recovery from a worker failure has failed.
    fn finish_without_recovery(has_trained: bool) -> Result<Option<Outcome>> {
        let run = Run { model: "mf".into(), train: "sample:ratings".into(), ..Run::default() };
        let mut cluster = Cluster::Threads(1);
        let job = TrainJob::new(&run, &mut cluster, None, Output::new(true, false), true, &Arc::default());
        let mut training = TrainingRun::new(run, job, &cluster);
        if has_trained {
            training.resume(&cluster).unwrap();
        }
        let failure = RankFailure {
            rank: 1,
            cause: "it was killed".into(),
            held: String::new(),
            status: RankFailure::GONE,
        };
        assert!(training.suspend(&Interruption::WorkerFailed(failure.clone())));
        training.finish(Err(comm::Error::Lost(failure)))
    }

    #[test]
    fn a_worker_failure_is_an_error_only_until_the_model_is_saved() {
        assert!(finish_without_recovery(false).is_err());
        assert_eq!(finish_without_recovery(true).unwrap().unwrap().epochs, 20);
    }
}
