//! Cluster membership and pending join requests, preserved across restarts.
//!
//! After a failure, the surviving ranks reconnect to rank 0, possibly before it has noticed the failure.
//! Failed hosts may also return while a run is in progress. The [`JoinAcceptor`] holds these connections
//! until the next rendezvous and reports the ones from new workers.

use super::handshake::{HandshakeListener, Hello, Identity, Role, UNASSIGNED_RANK, acknowledge_hello};
use crate::{Error, Result};
use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

/// A connection that awaits admission, and the [`Hello`] with which the peer identified itself.
pub(crate) type PendingJoin = (TcpStream, Hello);

/// Returns whether the peer is still connected. A pending peer sends nothing, so a readable socket means EOF.
pub(crate) fn is_connected((stream, _): &PendingJoin) -> bool {
    !matches!(stream.peek(&mut [0]), Ok(0))
}

/// The membership state shared by successive runs of one cluster. Use a new value for a new cluster.
#[derive(Clone, Default)]
pub struct SharedMembership(Arc<Mutex<Membership>>);

#[derive(Default)]
pub(crate) struct Membership {
    /// The member ID of this process: its index in the host list, or the ID that rank 0 assigned.
    pub(crate) local_member_id: Option<usize>,
    /// The leader's last known address, if the leader can change. Member IDs are valid for one leader only.
    pub(crate) leader: Option<SocketAddr>,
    /// Whether this process has taken part in a run.
    pub(crate) has_run: bool,
    /// On rank 0, the member IDs of the last run in rank order. Empty before the first run.
    pub(crate) members: Vec<usize>,
    /// On rank 0, the member ID and label of each member of the last run.
    pub(crate) labels: Vec<(usize, String)>,
    /// On rank 0, the listener between runs.
    pub(crate) listener: Option<HandshakeListener>,
    /// On rank 0, the pending join requests. The rank in each hello is the member ID.
    pub(crate) pending_joins: Vec<PendingJoin>,
    /// Number of member IDs assigned to processes that are not in a host list.
    assigned_ids: usize,
}

impl Membership {
    /// Returns the member IDs expected in the next run, or `None` before the first run.
    pub(crate) fn expected_members(&self) -> Option<BTreeSet<usize>> {
        let pending_joins = self.pending_joins.iter().map(|(_, hello)| hello.rank);
        (!self.members.is_empty()).then(|| self.members.iter().copied().chain(pending_joins).collect())
    }

    /// Sets the leader's address. A change resets the membership, because a new leader does not know the old
    /// member IDs.
    pub(crate) fn set_leader(&mut self, leader: SocketAddr) {
        if self.leader != Some(leader) {
            let has_run = self.has_run;
            *self = Membership { leader: Some(leader), has_run, ..Membership::default() };
        }
    }

    /// Records on rank 0 that a run starts with `members`.
    pub(crate) fn start_run(&mut self, members: Vec<usize>) {
        (self.members, self.has_run) = (members, true);
    }

    /// Records on another rank that it joined a run as `member_id`.
    pub(crate) fn join_run(&mut self, member_id: usize) {
        (self.local_member_id, self.has_run) = (Some(member_id), true);
    }

    /// Allocates a member ID above the IDs `0..size` of the initial ranks.
    pub(crate) fn new_member_id(&mut self, size: usize) -> usize {
        self.assigned_ids += 1;
        size + self.assigned_ids - 1
    }
}

impl SharedMembership {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Membership> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes rank `failed_rank` of the last run from the expected members.
    pub(crate) fn remove_member(&self, failed_rank: usize) {
        let members = &mut self.lock().members;
        if failed_rank < members.len() {
            members.remove(failed_rank);
        }
    }
}

/// The policy for processes that connect to rank 0 during a run.
#[derive(Clone)]
pub(crate) struct JoinPolicy {
    pub(crate) membership: SharedMembership,
    /// Called when a new worker connects and a slot is free. `None` rejects new workers.
    pub(crate) on_join_request: Option<fn()>,
    /// Whether a thread accepts connections during the run. Otherwise they wait in the listen backlog until
    /// the next run or until the listener closes.
    pub(crate) accepts_during_run: bool,
}

impl JoinPolicy {
    /// Queues a join request for the next run, or rejects it. A run has at most `size` ranks.
    pub(crate) fn receive(
        &self,
        listener: &mut HandshakeListener,
        size: usize,
        (stream, mut hello): PendingJoin,
    ) {
        let mut state = self.membership.lock();
        let is_new = !state.members.contains(&hello.rank);
        if is_new && self.on_join_request.is_none() {
            drop(state);
            return listener.reject(
                &stream,
                "the run has already started, and accepts new workers only if it was started with --out",
            );
        }
        if hello.rank == UNASSIGNED_RANK {
            hello.rank = state.new_member_id(size);
        }
        let has_slot = state.members.len() < size;
        acknowledge_hello(&stream, has_slot || !is_new);
        state.pending_joins.retain(|(_, other)| other.rank != hello.rank);
        state.pending_joins.push((stream, hello));
        drop(state);
        if let (true, true, Some(on_join_request)) = (is_new, has_slot, self.on_join_request) {
            on_join_request();
        }
    }
}

/// The owner of the leader's listener during a run. It accepts join requests on a thread if the policy
/// requires that.
pub(crate) struct JoinAcceptor {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    /// The listener, if no thread is accepting on it.
    idle_listener: Option<(HandshakeListener, SharedMembership)>,
}

impl JoinAcceptor {
    /// Takes over the listener of rank 0.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the thread cannot be started.
    pub(crate) fn start(
        listener: HandshakeListener,
        identity: Identity,
        join_policy: JoinPolicy,
    ) -> Result<JoinAcceptor> {
        let stop = Arc::new(AtomicBool::new(false));
        if !join_policy.accepts_during_run {
            return Ok(JoinAcceptor {
                stop,
                thread: None,
                idle_listener: Some((listener, join_policy.membership)),
            });
        }
        let should_stop = stop.clone();
        let accept_joins = move || {
            let mut listener = listener;
            while !should_stop.load(Ordering::Relaxed) {
                for (stream, hello) in listener.poll(&identity, &[]) {
                    match hello.role {
                        Role::Control => join_policy.receive(&mut listener, identity.size, (stream, hello)),
                        Role::Data => listener.reject(&stream, "the run has continued without this rank"),
                    }
                }
            }
            join_policy.membership.lock().listener = Some(listener);
        };
        let thread = std::thread::Builder::new().name("dunlin-accept".into()).spawn(accept_joins);
        let thread = thread.map_err(Error::io("starting the thread that accepts workers"))?;
        Ok(JoinAcceptor { stop, thread: Some(thread), idle_listener: None })
    }
}

impl Drop for JoinAcceptor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // If the thread panicked, the next run opens a new listener.
        }
        if let Some((listener, membership)) = self.idle_listener.take() {
            membership.lock().listener = Some(listener);
        }
    }
}
