//! Runs a job on every rank of a cluster. [`Cluster`] selects the backend. The thread and simulator backends
//! are started here, and the TCP backends in [`crate::rendezvous`].

use crate::comm::Comm;
use crate::job::{Job, catch_panic};
use crate::link::memory::Hub;
use crate::link::sim::{self, Report, SimConfig, SimLink, current_core, pin_to};
use crate::rendezvous::{hosts::Hosts, processes::Processes};
use crate::session::{Group, Interruption, Role};
use crate::{Error, Result, Time};

/// A cluster backend. The ranks run the same code on every backend.
#[derive(Clone, Debug)]
pub enum Cluster {
    /// Threads of this process.
    Threads(usize),
    /// The simulator: threads of this process that run one at a time, in virtual time.
    Sim(SimConfig),
    /// Processes of this host, over TCP on loopback.
    Processes(Processes),
    /// Externally started processes that connect over TCP, using a host list or a rendezvous address.
    Hosts(Hosts),
}

impl Cluster {
    /// Creates a cluster of `ranks` processes on this host.
    pub fn processes(ranks: usize) -> Cluster {
        Cluster::Processes(Processes::new(ranks))
    }

    /// Returns the cluster to recover with after `failed_rank` has failed, or `None` if recovery is
    /// impossible. A local process is replaced by a new one. A cluster of hosts continues with the ranks that
    /// reconnect within 3 seconds.
    pub fn without(&self, failed_rank: usize) -> Option<Cluster> {
        match self {
            Cluster::Processes(processes) => Some(Cluster::Processes(processes.without(failed_rank))),
            Cluster::Hosts(hosts) => hosts.without(failed_rank).map(Cluster::Hosts),
            Cluster::Threads(_) | Cluster::Sim(_) => None,
        }
    }

    /// Returns the number of ranks.
    pub fn ranks(&self) -> usize {
        match self {
            Cluster::Threads(ranks) => *ranks,
            Cluster::Sim(config) => config.ranks,
            Cluster::Processes(processes) => processes.ranks,
            Cluster::Hosts(hosts) => hosts.size(),
        }
    }

    /// Runs `body` on every rank and returns the results in rank order. Works only with threads and the
    /// simulator, because a closure cannot be sent to another process.
    ///
    /// # Errors
    /// Returns the first error of any rank. A panic counts as an error.
    pub fn run_closure<T: Send>(&self, body: impl Fn(&mut Comm) -> Result<T> + Sync) -> Result<Vec<T>> {
        match self {
            Cluster::Threads(ranks) => run_threads(*ranks, &body),
            Cluster::Sim(config) => run_sim(config, body).0,
            Cluster::Processes(_) | Cluster::Hosts(_) => Err(Error::Launch(
                "a closure cannot be sent to another process; implement Job and use Cluster::run".into(),
            )),
        }
    }

    /// Runs `job` on every rank and returns the results in rank order. With [`Cluster::Hosts`], all ranks run
    /// the job given to rank 0, and the other ranks return an empty list.
    ///
    /// # Errors
    /// Returns the first error of any rank. A panic counts as an error.
    pub fn run<J: Job>(&self, job: &J) -> Result<Vec<J::Out>> {
        match self {
            Cluster::Threads(_) | Cluster::Sim(_) => self.run_closure(|comm| job.body(comm)),
            Cluster::Processes(processes) => processes.run(job),
            Cluster::Hosts(hosts) => hosts.run(job),
        }
    }
}

impl Group for Cluster {
    fn role(&self) -> Option<Role> {
        match self {
            Cluster::Processes(processes) => processes.goes_on.then_some(Role::new(true, false)),
            Cluster::Hosts(hosts) => hosts.role(),
            Cluster::Threads(_) | Cluster::Sim(_) => None,
        }
    }

    fn prepare_recovery(&self, interruption: &Interruption) {
        match (self, interruption.failure()) {
            (Cluster::Hosts(hosts), _) => hosts.prepare_recovery(interruption),
            (_, Some(failure)) => drop(self.without(failure.rank)),
            (_, None) => {}
        }
    }
}

fn run_threads<T: Send>(ranks: usize, body: &(impl Fn(&mut Comm) -> Result<T> + Sync)) -> Result<Vec<T>> {
    let (hub, links) = Hub::links(ranks);
    let outcomes: Vec<Result<T>> = std::thread::scope(|scope| {
        let start = |(rank, link)| {
            let hub = hub.clone();
            scope.spawn(move || {
                let mut comm = Comm::new(Box::new(link), rank, ranks);
                let outcome = catch_panic(|| body(&mut comm).and_then(|out| comm.finish().map(|()| out)));
                if let Err(error) = &outcome {
                    hub.record_failure(rank, format!("its work failed: {error}"), error.status());
                }
                outcome
            })
        };
        let threads: Vec<_> = links.into_iter().enumerate().map(start).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err(Error::Body("it panicked".into()))))
            .collect()
    });
    results_or_root_cause(outcomes)
}

/// Returns all results, or the root cause of a failure: preferably an error that does not merely report
/// another rank's failure.
fn results_or_root_cause<T>(outcomes: Vec<Result<T>>) -> Result<Vec<T>> {
    let mut results = Vec::with_capacity(outcomes.len());
    let mut errors = Vec::new();
    for outcome in outcomes {
        match outcome {
            Ok(out) => results.push(out),
            Err(error) => errors.push(error),
        }
    }
    let root_cause = errors.iter().position(|error| !matches!(error, Error::Lost(_))).unwrap_or(0);
    if errors.is_empty() { Ok(results) } else { Err(errors.swap_remove(root_cause)) }
}

/// Runs `body` on every rank of a simulated cluster. Returns the results in rank order and a report of the
/// simulation.
///
/// # Errors
/// Returns the earliest error in virtual time; a panic counts as an error. Returns [`Error::Launch`] if
/// `config` is invalid or a thread cannot be started.
///
/// # Examples
/// ```
/// use dunlin_comm::{SimConfig, cluster::run_sim};
/// use std::time::Duration;
/// let (times, report) = run_sim(&SimConfig::new(3, 1), |comm| {
///     comm.pause(Duration::from_secs(comm.rank() as u64));
///     comm.barrier()?;
///     Ok(comm.now().seconds())
/// });
/// assert!(times.unwrap().iter().all(|seconds| (1.9..2.1).contains(seconds)), "all waited for rank 2");
/// assert_eq!(report.frames_delivered, 6);
/// ```
pub fn run_sim<T: Send>(
    config: &SimConfig,
    body: impl Fn(&mut Comm) -> Result<T> + Sync,
) -> (Result<Vec<T>>, Report) {
    let (hub, links) = match sim::Hub::links(config) {
        Ok(parts) => parts,
        Err(error) => return (Err(error), Report::default()),
    };
    let core = current_core();
    let run_rank = |(rank, mut link): (usize, SimLink)| {
        pin_to(core);
        let mut time = Time(0);
        let outcome = catch_panic(|| {
            link.enter()?;
            let mut comm = Comm::new(Box::new(link), rank, config.ranks);
            let outcome = catch_panic(|| body(&mut comm).and_then(|out| comm.finish().map(|()| out)));
            time = comm.now();
            outcome
        });
        hub.record_exit(rank, time, outcome.as_ref().err().map(|error| format!("its work failed: {error}")));
        outcome
    };
    let outcomes: Vec<Result<T>> = std::thread::scope(|scope| {
        let start = |(rank, link)| {
            let builder = std::thread::Builder::new().name(format!("rank {rank}"));
            let thread = builder.spawn_scoped(scope, move || run_rank((rank, link)));
            thread.map_err(|error| {
                hub.record_start_failure(rank, format!("its thread did not start: {error}"));
                Error::Launch(format!(
                    "cannot start a thread for simulated rank {rank} of {}: {error}",
                    config.ranks
                ))
            })
        };
        let threads: Vec<_> = links.into_iter().enumerate().map(start).collect();
        hub.start();
        let panicked = |_| Err(Error::Body("it panicked".into()));
        threads.into_iter().map(|thread| thread?.join().unwrap_or_else(panicked)).collect()
    });
    (results_or_earliest_error(outcomes, &hub), hub.report())
}

/// Returns all results, or the error of the rank whose failure was detected first.
fn results_or_earliest_error<T>(mut outcomes: Vec<Result<T>>, hub: &sim::Hub) -> Result<Vec<T>> {
    let Some(failure) = hub.first_failure() else { return results_or_root_cause(outcomes) };
    match outcomes.swap_remove(failure.rank) {
        Err(error) if !matches!(error, Error::Lost(_)) => Err(error),
        _ => Err(Error::Lost(failure)),
    }
}
