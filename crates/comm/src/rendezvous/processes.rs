//! Ranks as local processes. The program re-executes itself once for each additional rank.
//!
//! The launching process is rank 0. No separate supervisor process is needed, and the children detect the
//! launcher's exit like the failure of any other rank.

use super::children::{ChildSpec, Children, SHUTDOWN_GRACE};
use super::handshake::{Deadline, HandshakeListener, Identity, LeaderContact, Welcome};
use super::{DEFAULT_JOIN_TIMEOUT, Rendezvous, check_size, encode_job};
use crate::failure_detector::{AbortPolicy, HeartbeatTimeout, print_error};
use crate::job::Job;
use crate::link::spin::cores_per_rank;
use crate::membership::Quorum;
use crate::session::{Group, Interruption, Role, Session, Workload};
use crate::time::Clock;
use crate::{Buffer, Error, RankFailure, Result};
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::parent_id;
use std::time::Duration;

/// The environment variable that passes a child its rank and launcher. It is internal, and only a launcher
/// may set it.
pub const RANK_VARIABLE: &str = "DUNLIN_RANK";

/// Ranks as processes of this host. The calling process is rank 0.
///
/// A child's standard output is discarded and its standard error is the caller's.
#[derive(Clone, Debug)]
pub struct Processes {
    /// Number of ranks, the caller included.
    pub ranks: usize,
    /// Arguments for the children. They need none if the first line of `main` calls [`child`].
    pub arguments: Vec<String>,
    /// How long the children have to start and join.
    #[doc(alias = "join_timeout")]
    pub patience: Duration,
    /// Whether the caller restarts the cluster after a failure with
    /// [`Cluster::without`](crate::Cluster::without). If so, the surviving processes get time to notice the
    /// failure and take part in the next run.
    #[doc(alias = "recover")]
    pub goes_on: bool,
    /// The child processes, retained across restarts.
    pub children: Children,
}

impl Processes {
    /// Creates a cluster of `ranks` processes whose children get no arguments.
    pub fn new(ranks: usize) -> Processes {
        Processes {
            ranks,
            arguments: Vec::new(),
            patience: DEFAULT_JOIN_TIMEOUT,
            goes_on: false,
            children: Children::default(),
        }
    }

    /// Sets the time without a heartbeat after which a process counts as failed. The default is 1.5 seconds.
    #[must_use]
    pub fn with_heartbeat_timeout(self, timeout: Duration) -> Processes {
        self.children.set_heartbeat_timeout(HeartbeatTimeout(timeout));
        self
    }

    /// Returns the cluster in which a new process replaces `failed_rank`.
    pub(crate) fn without(&self, failed_rank: usize) -> Processes {
        self.children.kill_failed(failed_rank);
        self.clone()
    }

    pub(crate) fn run<J: Job>(&self, job: &J) -> Result<Vec<J::Out>> {
        check_size(self.ranks)?;
        if std::env::var_os(RANK_VARIABLE).is_some() {
            return Err(Error::Launch(format!(
                "this process was started as a rank ({RANK_VARIABLE} is set) and may not start others; \
                 call dunlin_comm::child as the first line of main"
            )));
        }
        let (join_timeout, recovers) = (self.patience, self.goes_on);
        let deadline = Deadline::start(join_timeout);
        let children = if recovers { self.children.clone() } else { Children::default() };
        let (listener, token) = match children.take_listener() {
            Some(previous) => previous,
            None => (HandshakeListener::open(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?, random_token()?),
        };
        let identity = Identity {
            address: listener.address()?.to_string(),
            job: J::NAME.into(),
            ..Identity::new(children.state.lock().node, 0, self.ranks, token)
        };
        children.start_missing(self, &identity)?;
        let children_on_abort = children.clone();
        let abort_policy = AbortPolicy::new(recovers, move |_| {
            children_on_abort.wait_or_kill(SHUTDOWN_GRACE / 3);
            true
        });
        let detection = (self.children.heartbeat_timeout(), abort_policy);
        let job_bytes = encode_job(job)?;
        let quorum = (Quorum::new(self.ranks, self.ranks, Duration::ZERO), &children.state);
        let (leader_identity, clock) = (identity.clone(), Clock::start());
        let rendezvous =
            Rendezvous::gather(identity, listener, deadline, job_bytes, detection, quorum, &mut |joined| {
                children.supervise(self, &leader_identity, clock, |rank| joined.contains(&rank))
            })?;
        let join_policy = recovers.then(|| children.join_policy());
        let outcome =
            Rendezvous { cores_per_rank: cores_per_rank(self.ranks), join_policy, ..rendezvous }.run(job);
        if outcome.is_ok() || !recovers {
            children.wait_or_kill(SHUTDOWN_GRACE);
        }
        outcome
    }
}

/// Generates a random 32-character secret, suitable for [`Hosts::token`](crate::Hosts::token).
///
/// # Errors
/// Returns [`Error::Io`] if `/dev/urandom` cannot be read.
pub fn random_token() -> Result<String> {
    let mut bytes = [0; 16];
    std::fs::File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(Error::io("reading /dev/urandom"))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// A job that a child can be asked to run.
#[derive(Clone, Copy, Debug)]
pub struct JobEntry {
    name: &'static str,
    run: fn(Rendezvous, &Buffer) -> Result<()>,
}

/// Returns the entry that registers job `J` with [`child`].
pub const fn job<J: Job>() -> JobEntry {
    JobEntry { name: J::NAME, run: |rendezvous, bytes| rendezvous.run_encoded::<J>(bytes).map(drop) }
}

/// Runs a rank and exits if this process was started as a child, and otherwise returns immediately. A program
/// that uses [`Processes`] must call it at the start of `main`.
///
/// The exit code is 0 or the [`Error::status`] of the first error, which is 4 if a rank died. Rank 0 prints
/// the cause to standard error on behalf of all ranks. If rank 0 itself failed, every other rank prints it.
pub fn child(jobs: &[JobEntry]) {
    let Ok(text) = std::env::var(RANK_VARIABLE) else { return };
    let code = match run_child(&text, jobs) {
        Ok(()) => 0,
        Err(error) => {
            // Rank 0 reports job errors and rank failures, except for its own failure.
            let is_reported = match &error {
                Error::Body(_) | Error::Failed { .. } => true,
                Error::Lost(failure) => !must_report(failure),
                _ => false,
            };
            if !is_reported {
                print_error(&error);
            }
            error.status().into()
        }
    };
    std::process::exit(code)
}

/// Returns whether a child must print the failure because the launcher has failed. An interrupted launcher
/// prints its own message.
fn must_report(failure: &RankFailure) -> bool {
    failure.rank == 0 && failure.status != RankFailure::INTERRUPTED
}

fn run_child(text: &str, jobs: &[JobEntry]) -> Result<()> {
    let spec = ChildSpec::parse(text)?;
    // A child suspended by SIGSTOP cannot notice that its launcher died, so request SIGCONT for that case. A
    // running child notices without a signal.
    let _ = dunlin_os::process::signal_on_parent_exit(rustix::process::Signal::CONT);
    Session::new(spec).run(&mut ChildJobs { jobs, leader_contact: LeaderContact::None })
}

impl Group for ChildSpec {
    fn role(&self) -> Option<Role> {
        self.recovers.then_some(Role::new(false, false))
    }

    fn prepare_recovery(&self, _: &Interruption) {}
}

/// The workload of a child: whichever of `jobs` the launcher sends.
struct ChildJobs<'a> {
    jobs: &'a [JobEntry],
    leader_contact: LeaderContact,
}

impl Workload<ChildSpec> for ChildJobs<'_> {
    type Output = ();

    fn resume(&mut self, spec: &ChildSpec) -> Result<()> {
        let leader_contact = std::mem::replace(&mut self.leader_contact, LeaderContact::Admitted);
        let is_reconnecting = leader_contact == LeaderContact::Admitted;
        loop {
            match join(spec, leader_contact) {
                // Keep waiting, because rank 0 may be busy and not have noticed the failure yet.
                Err(Error::Launch(_)) if is_reconnecting && parent_id() == spec.launcher => {}
                joined => return run_job(joined?, self.jobs),
            }
        }
    }
}

/// Joins the launcher and receives the job.
fn join(spec: &ChildSpec, leader_contact: LeaderContact) -> Result<(Rendezvous, Welcome, Buffer)> {
    let listener = HandshakeListener::open(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
    let identity =
        Identity { address: listener.address()?.to_string(), leader_contact, ..spec.identity.clone() };
    // Check explicitly that the launcher is alive, because no connection closes if it dies before this
    // process connects. It may even die before this process can query its parent, which is why the launcher
    // passes its process ID.
    let check_launcher = |_| match parent_id() == spec.launcher {
        true => Ok(()),
        false => Err(Error::Launch("the process that started this rank has exited".into())),
    };
    let abort_policy = AbortPolicy::new(spec.recovers, must_report);
    Rendezvous::join(
        identity,
        listener,
        Deadline::start(DEFAULT_JOIN_TIMEOUT),
        &spec.leader,
        abort_policy,
        check_launcher,
    )
}

fn run_job((rendezvous, welcome, bytes): (Rendezvous, Welcome, Buffer), jobs: &[JobEntry]) -> Result<()> {
    match jobs.iter().find(|entry| entry.name == welcome.job) {
        Some(entry) => (entry.run)(
            Rendezvous { cores_per_rank: cores_per_rank(welcome.addresses.len()), ..rendezvous },
            &bytes,
        ),
        None => {
            let registered: Vec<_> = jobs.iter().map(|entry| entry.name).collect();
            let job = welcome.job;
            Err(rendezvous.fail(Error::Launch(format!(
                "the job {job:?} is not registered with child(); the registered jobs are {registered:?}"
            ))))
        }
    }
}
