//! Supervision of local child processes across restarts. After a failure, the survivors continue and a new
//! process replaces the failed one.

use super::handshake::{HandshakeListener, Identity};
use super::processes::{Processes, RANK_VARIABLE};
use super::state::{JoinPolicy, SharedState};
use crate::error::unreported_failure;
use crate::failure_detector::HeartbeatTimeout;
use crate::membership::NodeId;
use crate::supervisor::{Driver, Exit, RestartPolicy};
use crate::time::{Clock, Time};
use crate::{Error, Result};
use dunlin_os::sync::lock;
use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// How long children may take to print their errors and exit after a run.
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_millis(1500);

/// How long a surviving child may take to rejoin after a failure. A slower child is replaced.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The child processes of a launcher. None outlives the launcher.
#[derive(Clone, Default)]
pub struct Children {
    /// The listener and the pending joins. Dropped before the processes are killed, so that waiting children
    /// exit on their own.
    pub(super) state: SharedState,
    set: Arc<Mutex<ChildSet>>,
}

struct ChildSet {
    /// The processes, by rank. The caller's session limits the restarts, so each one is a fresh start here.
    processes: Driver<usize>,
    /// The ranks whose processes have not yet taken part in a run.
    new_ranks: BTreeSet<usize>,
    /// The authentication token shared by all ranks.
    token: String,
    heartbeat_timeout: HeartbeatTimeout,
}

impl std::fmt::Debug for Children {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Children({:?})", self.lock().processes.active_slots())
    }
}

impl Children {
    fn lock(&self) -> MutexGuard<'_, ChildSet> {
        lock(&self.set)
    }

    pub(super) fn heartbeat_timeout(&self) -> HeartbeatTimeout {
        self.lock().heartbeat_timeout
    }

    pub(super) fn set_heartbeat_timeout(&self, timeout: HeartbeatTimeout) {
        self.lock().heartbeat_timeout = timeout;
    }

    /// Takes the listener and token of the previous run. If there is no listener, kills all children and
    /// returns `None`.
    pub(super) fn take_listener(&self) -> Option<(HandshakeListener, String)> {
        let listener = self.state.lock().listener.take();
        if listener.is_none() {
            self.wait_or_kill(Duration::ZERO);
        }
        listener.map(|listener| (listener, self.lock().token.clone()))
    }

    /// Kills the child of `failed_rank`, which may only be hung.
    pub(super) fn kill_failed(&self, failed_rank: usize) {
        self.lock().processes.wait_or_kill(&[failed_rank], Duration::ZERO);
    }

    /// Starts a process for every rank of `cluster` that has none.
    pub(super) fn start_missing(&self, cluster: &Processes, identity: &Identity) -> Result<()> {
        let mut set = self.lock();
        set.token.clone_from(&identity.token);
        set.new_ranks.clear();
        set.start_missing(cluster, identity)
    }

    /// Supervises the children during a rendezvous that began at `clock`. Replaces any survivor that exits or
    /// does not rejoin in time.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if a newly started child exits.
    pub(super) fn supervise(
        &self,
        cluster: &Processes,
        identity: &Identity,
        clock: Clock,
        has_joined: impl Fn(usize) -> bool,
    ) -> Result<()> {
        let (mut set, now) = (self.lock(), clock.now());
        while let Some(Exit { slot: rank, status, .. }) =
            set.processes.next_exit(now).map_err(Error::io("waiting for a child process"))?
        {
            if set.new_ranks.contains(&rank) {
                let when = if has_joined(rank) { "before all ranks had joined" } else { "before it joined" };
                return Err(Error::Lost(unreported_failure(rank, format!("it exited {when}: {status}"))));
            }
        }
        if now > Time::default() + REJOIN_TIMEOUT {
            let is_late = |rank: &usize| !set.new_ranks.contains(rank) && !has_joined(*rank);
            let late_ranks: Vec<usize> = (1..cluster.ranks).filter(is_late).collect();
            set.processes.wait_or_kill(&late_ranks, Duration::ZERO);
        }
        set.start_missing(cluster, identity)
    }

    /// Returns the join policy of a run.
    pub(super) fn join_policy(&self) -> JoinPolicy {
        JoinPolicy { state: self.state.clone(), on_join_request: None, accepts_during_run: false }
    }

    /// Waits for all children to exit, and kills any that remain after `timeout`.
    pub(super) fn wait_or_kill(&self, timeout: Duration) {
        self.lock().processes.shut_down(timeout);
    }
}

impl ChildSet {
    fn start_missing(&mut self, cluster: &Processes, identity: &Identity) -> Result<()> {
        (1..cluster.ranks).for_each(|rank| self.processes.start(rank));
        self.processes.apply(Time::default(), |rank| {
            self.new_ranks.insert(rank);
            spawn_child(cluster, identity, rank)
        })
    }
}

impl Default for ChildSet {
    fn default() -> ChildSet {
        let processes = Driver::new(RestartPolicy::new(0));
        ChildSet {
            processes,
            new_ranks: BTreeSet::new(),
            token: String::new(),
            heartbeat_timeout: HeartbeatTimeout::ONE_HOST,
        }
    }
}

impl Drop for ChildSet {
    fn drop(&mut self) {
        self.processes.shut_down(SHUTDOWN_GRACE);
    }
}

fn spawn_child(cluster: &Processes, identity: &Identity, rank: usize) -> Result<Child> {
    let program = std::env::current_exe().map_err(Error::io("locating the current executable"))?;
    Command::new(&program)
        .args(&cluster.arguments)
        .env(RANK_VARIABLE, ChildSpec::encode(cluster, identity, rank))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .map_err(Error::io(format!("starting {} as rank {rank}", program.display())))
}

/// The launch parameters of a child, encoded as `rank:size:launcher:recovers:address:token`. `launcher` is a
/// process ID.
pub(super) struct ChildSpec {
    /// The child's identity, without its address, which is not yet known.
    pub(super) identity: Identity,
    pub(super) launcher: u32,
    /// Whether the surviving ranks recover from a failure.
    pub(super) recovers: bool,
    /// The address of rank 0.
    pub(super) leader: String,
}

impl ChildSpec {
    fn encode(cluster: &Processes, Identity { size, address, token, .. }: &Identity, rank: usize) -> String {
        let (launcher, recovers) = (std::process::id(), u8::from(cluster.goes_on));
        format!("{rank}:{size}:{launcher}:{recovers}:{address}:{token}")
    }

    /// Parses the value of the environment variable.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if the value was not written by a launcher.
    pub(super) fn parse(text: &str) -> Result<ChildSpec> {
        let fields = || {
            let (rank, rest) = text.split_once(':')?;
            let (size, rest) = rest.split_once(':')?;
            let (launcher, rest) = rest.split_once(':')?;
            let (recovers, rest) = rest.split_once(':')?;
            let (address, token) = rest.rsplit_once(':')?;
            let numbers = (rank.parse().ok()?, size.parse().ok()?, launcher.parse().ok()?);
            Some((numbers, recovers == "1", address, token.to_string()))
        };
        let invalid = || {
            let text = format!(
                "{RANK_VARIABLE} is reserved for the launcher and has an invalid value; do not set it"
            );
            Error::Launch(text)
        };
        let ((rank, size, launcher), recovers, address, token): ((usize, usize, u32), bool, &str, String) =
            fields().filter(|((rank, size, _), ..)| (1..*size).contains(rank)).ok_or_else(invalid)?;
        let identity = Identity::new(NodeId::random(), rank, size, token);
        Ok(ChildSpec { identity, launcher, recovers, leader: address.into() })
    }
}
