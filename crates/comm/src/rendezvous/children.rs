//! Supervision of local child processes across restarts. After a failure, the survivors continue and a new
//! process replaces the failed one.

use super::handshake::{HandshakeListener, Identity};
use super::processes::{Processes, RANK_VARIABLE};
use super::state::{JoinPolicy, SharedState};
use crate::error::unreported_failure;
use crate::membership::NodeId;
use crate::time::{Clock, sleep};
use crate::{Error, Result};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
    set: Arc<ChildSet>,
}

#[derive(Default)]
struct ChildSet {
    children: Mutex<Vec<RankProcess>>,
    /// The authentication token shared by all ranks.
    token: Mutex<String>,
}

struct RankProcess {
    rank: usize,
    process: Child,
    /// Whether the process has not yet taken part in a run.
    is_new: bool,
}

impl std::fmt::Debug for Children {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ranks: Vec<usize> = lock(&self.set.children).iter().map(|child| child.rank).collect();
        write!(f, "Children({ranks:?})")
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Children {
    /// Takes the listener and token of the previous run. If there is no listener, kills all children and
    /// returns `None`.
    pub(super) fn take_listener(&self) -> Option<(HandshakeListener, String)> {
        let listener = self.state.lock().listener.take();
        if listener.is_none() {
            self.wait_or_kill(Duration::ZERO);
        }
        listener.map(|listener| (listener, lock(&self.set.token).clone()))
    }

    /// Kills the child of `failed_rank`, which may only be hung.
    pub(super) fn kill_failed(&self, failed_rank: usize) {
        let mut children = lock(&self.set.children);
        children
            .iter_mut()
            .filter(|child| child.rank == failed_rank)
            .for_each(|child| kill_and_wait(&mut child.process));
        children.retain(|child| child.rank != failed_rank);
    }

    /// Starts a process for every rank of `cluster` that has none.
    pub(super) fn start_missing(&self, cluster: &Processes, identity: &Identity) -> Result<()> {
        lock(&self.set.token).clone_from(&identity.token);
        let mut children = lock(&self.set.children);
        children.iter_mut().for_each(|child| child.is_new = false);
        for rank in 1..cluster.ranks {
            if !children.iter().any(|child| child.rank == rank) {
                children.push(spawn_child(cluster, identity, rank)?);
            }
        }
        Ok(())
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
        for child in lock(&self.set.children).iter_mut() {
            let has_joined = has_joined(child.rank);
            let is_late =
                !child.is_new && !has_joined && clock.now().seconds() > REJOIN_TIMEOUT.as_secs_f64();
            let status = match child.process.try_wait() {
                Ok(Some(status)) => status.to_string(),
                _ if is_late => String::new(),
                _ => continue,
            };
            if child.is_new {
                let when = if has_joined { "before all ranks had joined" } else { "before it joined" };
                let (rank, cause) = (child.rank, format!("it exited {when}: {status}"));
                return Err(Error::Lost(unreported_failure(rank, cause)));
            }
            kill_and_wait(&mut child.process);
            *child = spawn_child(cluster, identity, child.rank)?;
        }
        Ok(())
    }

    /// Returns the join policy of a run.
    pub(super) fn join_policy(&self) -> JoinPolicy {
        JoinPolicy { state: self.state.clone(), on_join_request: None, accepts_during_run: false }
    }

    /// Waits for all children to exit, and kills any that remain after `timeout`.
    pub(super) fn wait_or_kill(&self, timeout: Duration) {
        self.set.wait_or_kill(timeout);
    }
}

impl ChildSet {
    fn wait_or_kill(&self, timeout: Duration) {
        let mut children = lock(&self.children);
        let clock = Clock::start();
        let mut poll_interval = Duration::from_micros(200);
        loop {
            children.retain_mut(|child| matches!(child.process.try_wait(), Ok(None)));
            if children.is_empty() || Duration::from_nanos(clock.now().0) >= timeout {
                break;
            }
            sleep(poll_interval);
            poll_interval = (poll_interval * 2).min(Duration::from_millis(10));
        }
        children.drain(..).for_each(|mut child| kill_and_wait(&mut child.process));
    }
}

impl Drop for ChildSet {
    fn drop(&mut self) {
        self.wait_or_kill(SHUTDOWN_GRACE);
    }
}

fn kill_and_wait(process: &mut Child) {
    let _ = process.kill(); // Fails only if the process has already exited.
    let _ = process.wait();
}

fn spawn_child(cluster: &Processes, identity: &Identity, rank: usize) -> Result<RankProcess> {
    let program = std::env::current_exe().map_err(Error::io("locating the current executable"))?;
    let process = Command::new(&program)
        .args(&cluster.arguments)
        .env(RANK_VARIABLE, ChildSpec::encode(cluster, identity, rank))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .map_err(Error::io(format!("starting {} as rank {rank}", program.display())))?;
    Ok(RankProcess { rank, process, is_new: true })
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
