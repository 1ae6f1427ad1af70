//! What a process remembers about its cluster between generations, and the leader's handling of join requests.
//!
//! After a failure, the surviving ranks reconnect to rank 0, possibly before it has noticed the failure. Failed hosts
//! may also return while a run is in progress. The [`JoinAcceptor`] holds these connections until the next
//! rendezvous and reports the ones from new workers.

use super::handshake::{
    HandshakeListener, Hello, Identity, Role, UNASSIGNED_RANK, Welcome, acknowledge_hello, extend_wait,
};
use crate::election::Election;
use crate::failure_detector::DetectorState;
use crate::membership::{Generation, Membership, NodeId, Quorum};
use crate::stream::Stream;
use crate::time::Clock;
use crate::{Error, Result, Time};
use dunlin_os::sync::lock;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

/// The member number of the leader.
const LEADER_NUMBER: u64 = 0;
/// The minimum time between two messages that tell the workers to keep waiting.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(1);

/// What the leader knows about a member.
#[derive(Default)]
pub(crate) struct Peer {
    pub(crate) address: String,
    pub(crate) label: String,
    /// The control connection, while the member waits for its welcome.
    pub(crate) connection: Option<Stream>,
}

impl Peer {
    /// Drops the connection if the peer has closed it, and returns whether it did. A waiting peer sends nothing, so a
    /// readable socket means EOF.
    fn drop_if_closed(&mut self) -> bool {
        let is_closed = |stream: &mut Stream| match stream.socket.peek(&mut [0]) {
            Ok(bytes) => bytes == 0,
            Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
        };
        self.connection.take_if(is_closed).is_some()
    }
}

/// The state shared by successive runs of one cluster. Use a new value for a new cluster.
#[derive(Clone, Default)]
pub struct SharedState(Arc<Mutex<NodeState>>);

impl SharedState {
    pub(crate) fn lock(&self) -> MutexGuard<'_, NodeState> {
        lock(&self.0)
    }
}

pub(crate) struct NodeState {
    pub(crate) node: NodeId,
    pub(crate) clock: Clock,
    pub(crate) election: Option<Arc<dyn Election>>,
    /// See [`Hosts::with_call_number`](crate::Hosts::with_call_number).
    pub(crate) call: Option<u64>,
    /// The rank that this process requested in its first rendezvous, and requests in later ones.
    pub(crate) requested_rank: Option<usize>,
    /// The last generation in which this process took part, if any.
    pub(crate) generation: Option<Generation>,
    /// The nodes of that generation and their addresses in rank order, with `None` for those that have failed.
    nodes: Vec<Option<(NodeId, String)>>,
    /// Whether the next rendezvous is a recovery, so that the leader is known to be listening if it is alive.
    pub(crate) is_recovering: bool,
    /// The membership table, which only the leader has.
    pub(crate) table: Option<Membership<Peer>>,
    /// On the leader, the listener between runs.
    pub(crate) listener: Option<HandshakeListener>,
    /// When [`NodeState::extend_waits`] next has an effect.
    next_extension: Time,
}

impl Default for NodeState {
    fn default() -> NodeState {
        NodeState {
            node: NodeId::random(),
            clock: Clock::start(),
            election: None,
            call: None,
            requested_rank: None,
            generation: None,
            nodes: Vec::new(),
            is_recovering: false,
            table: None,
            listener: None,
            next_extension: Time(0),
        }
    }
}

impl NodeState {
    /// Enters this process into a rendezvous as its leader. A new leader expects the survivors of the last
    /// generation, so that it need not wait for the settle time. They include a predecessor that has only lost its lease.
    pub(crate) fn lead(&mut self, identity: &Identity) {
        let table = self.table.get_or_insert_with(|| {
            let mut table = Membership::new(identity.size as u64);
            for (node, address) in self.nodes.iter().flatten() {
                table.expect(*node, Peer { address: address.clone(), ..Peer::default() });
            }
            if self.generation.is_some() {
                table.open_vacancy(self.clock.now());
            }
            table
        });
        table.set_term(identity.generation.term);
        table.observe_sequence(identity.generation.sequence);
        let peer =
            Peer { address: identity.address.clone(), label: identity.label.clone(), connection: None };
        table.join(self.node, Some(LEADER_NUMBER), peer, self.clock.now());
    }

    /// Records that another process is the leader, and closes the connections of any workers that wait here.
    pub(crate) fn follow(&mut self) {
        self.table = None;
    }

    /// Records that this process takes part in the generation that `welcome` describes.
    pub(crate) fn enter(&mut self, welcome: &Welcome) {
        self.generation = Some(welcome.generation);
        self.nodes = welcome.nodes.iter().copied().zip(welcome.addresses.clone()).map(Some).collect();
    }

    pub(crate) fn address_of(&self, rank: usize) -> Option<&str> {
        self.nodes.get(rank)?.as_ref().map(|(_, address)| address.as_str())
    }

    /// Excludes `rank` of the last generation from the members that the next rendezvous waits for.
    pub(crate) fn fail(&mut self, rank: usize) {
        self.nodes.get_mut(rank).and_then(Option::take);
        self.table.iter_mut().filter(|_| rank > 0).for_each(|table| table.fail(rank));
    }

    /// Excludes the node at `address` from the members that this process would wait for as the next leader.
    pub(crate) fn forget(&mut self, address: &str) {
        for node in &mut self.nodes {
            node.take_if(|(_, node_address)| node_address == address);
        }
    }

    /// Records on the leader that a worker has failed, so that its replacement may be about to join.
    pub(crate) fn open_vacancy(&mut self) {
        self.table.iter_mut().for_each(|table| table.open_vacancy(self.clock.now()));
    }

    /// Returns the table without the join requests that were abandoned, or `None` if this process is not the leader.
    pub(crate) fn current_table(&mut self) -> Option<&mut Membership<Peer>> {
        let table = self.table.as_mut()?;
        table.withdraw(Peer::drop_if_closed);
        Some(table)
    }

    /// Returns the member numbers of the workers that wait for the next generation.
    pub(crate) fn waiting_workers(&mut self) -> BTreeSet<usize> {
        let waiting = self.current_table().into_iter().flat_map(|table| table.waiting());
        waiting.filter(|number| *number != LEADER_NUMBER).map(|number| number as usize).collect()
    }

    /// Returns whether a member that has not rejoined is still computing.
    pub(crate) fn awaits_busy_member(&self) -> bool {
        self.table.as_ref().is_some_and(|table| table.awaits_busy_node(self.clock.now()))
    }

    /// Restarts the timeouts of the workers that wait for the next generation.
    pub(crate) fn extend_waits(&mut self) {
        let now = self.clock.now();
        if now >= self.next_extension {
            self.next_extension = now + EXTENSION_INTERVAL;
            let peers = self.table.iter_mut().flat_map(Membership::values_mut);
            peers.flat_map(|peer| &mut peer.connection).for_each(extend_wait);
        }
    }

    /// Returns the number and address of each active member that has not rejoined.
    pub(crate) fn absent_members(&self) -> Vec<(u64, String)> {
        let Some(table) = &self.table else { return Vec::new() };
        let waiting: BTreeSet<u64> = table.waiting().collect();
        let absent = table.iter().filter(|(number, _)| !waiting.contains(number));
        absent.map(|(number, peer)| (number, peer.address.clone())).collect()
    }

    /// Returns the addresses of the members that wait for the next generation.
    pub(crate) fn waiting_addresses(&self) -> BTreeSet<String> {
        let peers =
            self.table.iter().flat_map(|table| table.waiting().filter_map(|number| table.get(number)));
        peers.map(|peer| peer.address.clone()).collect()
    }

    /// Starts a generation for `job` if the waiting nodes satisfy `quorum`. Returns its description and the control
    /// connections of its workers in rank order.
    pub(crate) fn start_generation_if_ready(
        &mut self,
        quorum: &Quorum,
        job: &str,
    ) -> Option<(Welcome, Vec<Stream>)> {
        let now = self.clock.now();
        let table = self.current_table().filter(|table| table.is_ready(quorum, now))?;
        let numbers = table.start_generation(quorum);
        let mut welcome = Welcome { generation: table.generation(), job: job.into(), ..Welcome::default() };
        let mut streams = Vec::new();
        for number in numbers {
            welcome.nodes.push(table.node(number)?);
            let peer = table.get_mut(number)?;
            welcome.addresses.push(peer.address.clone());
            streams.extend(peer.connection.take());
        }
        Some((welcome, streams))
    }

    /// Withdraws all join requests and returns their connections.
    pub(crate) fn take_connections(&mut self) -> Vec<Stream> {
        let mut connections = Vec::new();
        self.table.iter_mut().for_each(|table| {
            table.withdraw(|peer| {
                connections.extend(peer.connection.take());
                true
            })
        });
        connections
    }

    /// Returns whether the sender of `hello` is an active member, or replaces one.
    fn is_active(&self, hello: &Hello) -> bool {
        let Some(table) = &self.table else { return false };
        requested_number(hello).or(table.number_of(hello.node)).is_some_and(|number| table.is_active(number))
    }

    /// Returns the number of members in the current generation.
    pub(crate) fn active_count(&self) -> usize {
        self.table
            .iter()
            .flat_map(|table| table.iter().filter(|(number, _)| table.is_active(*number)))
            .count()
    }

    /// Queues a join request for the next generation and acknowledges it, or rejects it. Returns whether it was
    /// queued.
    pub(crate) fn queue(
        &mut self,
        listener: &mut HandshakeListener,
        (mut stream, hello): (Stream, Hello),
        has_slot: bool,
    ) -> bool {
        let (now, number) = (self.clock.now(), requested_number(&hello));
        let Some(table) = self.current_table() else { return false };
        // A process that has bound the same address proves that the earlier one has exited.
        let rival = number.and_then(|number| table.get(number));
        if let Some(rival) =
            rival.filter(|rival| rival.connection.is_some() && rival.address != hello.address)
            && table.number_of(hello.node) != number
        {
            let (rank, address) = (hello.rank, &rival.address);
            let reason =
                format!("rank {rank} has already joined from {address}; each process needs a different rank");
            listener.reject(stream, &reason);
            return false;
        }
        acknowledge_hello(&mut stream, has_slot);
        table.observe_sequence(hello.generation.sequence);
        table.join(
            hello.node,
            number,
            Peer { address: hello.address, label: hello.label, connection: Some(stream) },
            now,
        );
        true
    }
}

/// Returns the member number that a process requests: its position in the host list, or its launcher's rank.
fn requested_number(hello: &Hello) -> Option<u64> {
    (hello.rank != UNASSIGNED_RANK).then_some(hello.rank as u64)
}

/// The policy for processes that connect to rank 0 during a run.
#[derive(Clone)]
pub(crate) struct JoinPolicy {
    pub(crate) state: SharedState,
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
        (stream, hello): (Stream, Hello),
    ) {
        let mut state = self.state.lock();
        let is_new = !state.is_active(&hello);
        if is_new && self.on_join_request.is_none() {
            drop(state);
            return listener.reject(
                stream,
                "the run has already started, and accepts new workers only if it was started with --out",
            );
        }
        let has_slot = state.active_count() < size;
        let is_queued = state.queue(listener, (stream, hello), has_slot || !is_new);
        drop(state);
        if let Some(on_join_request) = self.on_join_request.filter(|_| is_queued && is_new && has_slot) {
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
    idle_listener: Option<(HandshakeListener, SharedState)>,
}

impl JoinAcceptor {
    /// Takes over the listener of rank 0. Workers that reconnect keep waiting while `detector` reports that it is busy.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the thread cannot be started.
    pub(crate) fn start(
        listener: HandshakeListener,
        identity: Identity,
        join_policy: JoinPolicy,
        detector: Arc<DetectorState>,
    ) -> Result<JoinAcceptor> {
        let stop = Arc::new(AtomicBool::new(false));
        if !join_policy.accepts_during_run {
            return Ok(JoinAcceptor {
                stop,
                thread: None,
                idle_listener: Some((listener, join_policy.state)),
            });
        }
        let should_stop = stop.clone();
        let accept_joins = move || {
            let mut listener = listener;
            while !should_stop.load(Ordering::Relaxed) {
                for (stream, hello) in listener.poll(&identity) {
                    match hello.role {
                        Role::Control => join_policy.receive(&mut listener, identity.size, (stream, hello)),
                        Role::Data => listener.reject(stream, "the run has continued without this rank"),
                    }
                }
                if detector.is_busy() {
                    join_policy.state.lock().extend_waits();
                }
            }
            join_policy.state.lock().listener = Some(listener);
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
        if let Some((listener, state)) = self.idle_listener.take() {
            state.lock().listener = Some(listener);
        }
    }
}
