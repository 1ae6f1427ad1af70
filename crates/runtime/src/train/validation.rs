//! Validation of workers on other hosts, between the rendezvous and the first training step.
//!
//! Each worker compares its flags, files and parsed data with the leader's. If a check fails and the run can
//! continue without the worker, only that worker exits; the others repeat the rendezvous. Otherwise all ranks
//! exit with the worker's error.

use super::Signature;
use super::input_files::{InputChecksums, mismatch};
use crate::console::log_line;
use crate::control::RunControl;
use crate::loading::Manifests;
use dunlin::comm::rendezvous::environment::host_name;
use dunlin::comm::{self, Buffer, Cluster, Comm, Hosts, Message, RankFailure, failure_detector};
use dunlin::data::distributed::FileSet;
use dunlin::loading::with_group;
use dunlin::run::Run;
use dunlin::train::Source;
use dunlin::{Error, Result, checkpoint};
use dunlin_report::format::file_list;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The environment variable with which the Python package marks a rank that supplies its own partitions.
const PARTITIONS_VARIABLE: &str = "DUNLIN_PARTITIONS";

/// The leader's policy for workers that fail validation.
#[derive(Serialize, Deserialize)]
pub(super) struct Validation {
    /// Whether the run can continue with fewer workers.
    can_shrink: bool,
    /// Whether training has started, so the dataset is final.
    has_started: bool,
    /// Whether any worker can become the leader.
    pub(super) has_failover: bool,
    /// The maximum number of ranks.
    max_ranks: usize,
    /// Whether a rank has failed.
    has_lost_rank: bool,
    /// Whether every rank supplies its own partitions, as the leader does.
    pub(super) needs_partitions: bool,
    #[serde(skip, default = "RunControl::current")]
    control: Arc<RunControl>,
}

impl Validation {
    /// Records this process's own `run`. Returns `None` unless `cluster` consists of separately started
    /// processes.
    pub(super) fn new(run: &Run, cluster: &Cluster, control: &Arc<RunControl>) -> Option<Validation> {
        let Cluster::Hosts(hosts) = cluster else { return None };
        let Hosts { goes_on: recovers, least: min_ranks, .. } = hosts;
        control.validation().unvalidated_run = Some(run.clone());
        Some(Validation {
            can_shrink: *recovers && min_ranks.is_some_and(|min_ranks| min_ranks < hosts.size()),
            has_started: run.resume && run.checkpoint_dir().is_some_and(checkpoint::any),
            has_failover: hosts.has_failover(),
            max_ranks: hosts.size(),
            has_lost_rank: false,
            needs_partitions: std::env::var_os(PARTITIONS_VARIABLE).is_some(),
            control: control.clone(),
        })
    }

    /// Updates the policy when an elastic run repeats its rendezvous.
    pub(super) fn restart(&mut self, run: &Run, is_failure: bool) {
        self.can_shrink = true;
        self.has_started |= run.resume;
        self.has_lost_rank |= is_failure;
    }

    /// Fails if this rank must supply partitions but has other data.
    pub(super) fn check_has_partitions(&self) -> Result<()> {
        let text =
            "its data is not wrapped in dunlin.Partitions, unlike that of rank 0, so it would be ignored";
        match self.needs_partitions && std::env::var_os(PARTITIONS_VARIABLE).is_none() {
            true => Err(comm::Error::Body(text.into()).into()),
            false => Ok(()),
        }
    }

    /// Fails if the first listing of the files would lack the partitions of a rank.
    pub(super) fn check_no_partitions_lost(&self) -> Result<()> {
        let text = "a rank failed before it had listed its own partitions; start the run again on all ranks";
        if self.needs_partitions && self.has_lost_rank { Err(Error::input_lost(text)) } else { Ok(()) }
    }

    /// Fails if two ranks supply the same partition. The Python package names its files `part-INDEX-RANK-NUMBER`.
    pub(super) fn check_distinct_partitions(&self, files: &FileSet) -> Result<()> {
        let names = files.names().filter(|_| self.needs_partitions);
        let owners: Vec<(&str, &str)> = names
            .filter_map(|name| name.split_once("/part-")?.1.rsplit_once('-')?.0.split_once('-'))
            .collect();
        match owners.array_windows().find(|[first, second]| first.0 == second.0 && first.1 != second.1) {
            Some([(index, first), (_, second)]) => Err(Error::Data(format!(
                "ranks {first} and {second} both supply partition {index}; give each partition to one rank, with its own index"
            ))),
            None => Ok(()),
        }
    }

    /// Checks the first listing of a dataset's `files`, in which `ranks` ranks took part. Returns a warning if an absent
    /// host may hold further parts, and an error if one that has failed probably does.
    pub(super) fn check_absent_hosts(
        &self,
        run: &Run,
        files: &FileSet,
        ranks: usize,
    ) -> Result<Option<String>> {
        if !files.depends_on_hosts() {
            return Ok(None);
        }
        let (found, max_ranks) = (files.describe(), self.max_ranks);
        if self.has_lost_rank && files.has_no_complete_host() {
            return Err(Error::input_lost(format!(
                "the hosts hold different parts of the data, and one failed before it had listed its own, so the {found} on \
                 the others may be incomplete; start the run again on all hosts"
            )));
        }
        Ok(if self.has_lost_rank {
            Some(format!(
                "a host failed before it had listed its files, so the dataset consists of the {found} on the others"
            ))
        } else if files.is_on_all_hosts() {
            None
        } else if self.has_absent_ranks(ranks) {
            Some(format!(
                "the hosts hold different parts of the data, and only {ranks} of {max_ranks} ranks have joined, so the dataset \
                 consists of their {found}; to wait for all hosts that have parts, raise --min-workers"
            ))
        } else {
            // A launcher that sets the environment starts the same ranks for every attempt.
            (run.resume && run.cluster != "env" && files.has_no_complete_host()).then(|| {
                format!("--resume found no run, so a new one starts with the {found} on these hosts; check that no host is missing")
            })
        })
    }

    /// Returns whether further ranks could join.
    pub(super) fn has_absent_ranks(&self, ranks: usize) -> bool {
        ranks < self.max_ranks
    }

    /// Compares this worker's flags and files with those of the leader's `run`.
    ///
    /// All ranks must call this.
    pub(super) fn check_configuration(&self, comm: &mut Comm, run: &Run) -> Result<()> {
        if comm.rank() == 0 {
            let cached = self.control.validation().input_checksums.clone().map(InputChecksums);
            let report_progress = || comm.set_status("loading the data");
            let inputs = cached.map_or_else(|| InputChecksums::scan(run, report_progress), Ok)?;
            comm.broadcast(0, Message::new(&inputs, Buffer::new()))?;
            self.control.validation().input_checksums = Some(inputs.0);
            return Ok(());
        }
        let inputs: InputChecksums = comm.broadcast(0, Message::default())?.head()?;
        let Some(local_run) = self.control.validation().unvalidated_run.clone() else { return Ok(()) };
        inputs
            .check_nothing_skipped([run, &local_run])
            .map_err(|error| self.reject_extra_data(comm, error))?;
        let result = inputs.check_test_files(run).and_then(|()| inputs.check_objects(run));
        let result = result.and_then(|()| self.check_flags(&local_run, run));
        result.map_err(|error| self.reject(comm, error))?;
        self.control.validation().unvalidated_run = None;
        Ok(())
    }

    /// Compares this worker's flags and files with those of the leader's `run`, which loads its data in parts.
    ///
    /// All ranks must call this.
    pub(super) fn check_partitioned(&self, comm: &mut Comm, run: &Run, manifests: &Manifests) -> Result<()> {
        let local_run = self.control.validation().unvalidated_run.clone().filter(|_| comm.rank() > 0);
        let runs = local_run.as_ref().map_or_else(Vec::new, |local_run| vec![run, local_run]);
        let extra_file = with_group(comm, run, |group| manifests.find_extra_file(&runs, group));
        let extra_file = extra_file.map_err(|error| match error {
            Error::Comm(_) => error,
            _ => self.reject_extra_data(comm, error),
        })?;
        if let Some(file) = extra_file {
            let error = Error::Data(match manifests.iter().any(|manifest| manifest.contains(&file)) {
                true => format!(
                    "{file} differs from the file of that name with which the run started; restore that one"
                ),
                false => format!(
                    "{file} holds data that is not part of the run, which training would skip; start all hosts together and \
                     with the same path, or remove the file"
                ),
            });
            return Err(self.reject_extra_data(comm, error));
        }
        let Some(local_run) = local_run else { return Ok(()) };
        self.check_flags(&local_run, run).map_err(|error| self.reject(comm, error))?;
        self.control.validation().unvalidated_run = None;
        Ok(())
    }

    /// Returns the error for a worker that has data which training would skip.
    fn reject_extra_data(&self, comm: &Comm, error: Error) -> Error {
        // Starting without this worker would train on a part of the dataset.
        if self.has_started { self.reject(comm, error) } else { with_host(comm, &error) }
    }

    fn check_flags(&self, local_run: &Run, run: &Run) -> Result<()> {
        let (local_signature, leader_signature) =
            (Signature::from_flags(local_run), Signature::from_flags(run));
        if self.has_failover {
            return local_signature.check(&leader_signature);
        }
        // Launchers such as the Python package start workers with placeholder flags.
        if let Some(names) = local_signature.differences(&leader_signature).filter(|_| run.cluster != "env") {
            log_line(&format!(
                "dunlin: warning: this worker differs from rank 0 in {names}; using the values of rank 0"
            ));
        }
        Ok(())
    }

    /// Compares the data that this rank has `loaded` with the leader's.
    ///
    /// All ranks must call this.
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

    /// Applies the result of this rank's `last_check`, and waits until every worker has passed. Workers first
    /// wait for the leader to pass, so that an error that occurs on all ranks is reported by the leader.
    ///
    /// All ranks must call this.
    pub(super) fn finish<T>(
        policy: Option<&Validation>,
        comm: &mut Comm,
        last_check: Result<T>,
    ) -> Result<T> {
        if comm.rank() > 0 || last_check.is_ok() {
            comm.broadcast(0, Message::default())?;
        }
        let value = last_check.map_err(|error| match policy {
            Some(policy) => policy.reject(comm, error),
            None => error,
        })?;
        comm.barrier()?;
        Ok(value)
    }

    /// Withdraws this worker because of a local `error`, if the run can continue without it. Returns the
    /// error to propagate.
    pub(super) fn reject(&self, comm: &Comm, error: Error) -> Error {
        if comm.rank() == 0 || matches!(error, Error::Comm(_) | Error::Interrupted(_)) {
            return error;
        }
        let rejection = with_host(comm, &error);
        if !self.can_shrink {
            return rejection;
        }
        failure_detector::abort_cluster(&rejection.to_string(), RankFailure::JOINING);
        self.control.validation().rejection = Some(rejection);
        error
    }
}

/// Adds this worker's rank and host name to `error`, keeping its exit code.
fn with_host(comm: &Comm, error: &Error) -> Error {
    let text = format!("rank {} on the host {} was rejected: {error}", comm.rank(), host_name());
    comm::Error::Failed { status: error.status(), text }.into()
}
