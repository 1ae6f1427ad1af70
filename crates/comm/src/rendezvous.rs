//! Rendezvous: how ranks in different processes find each other, run a job and shut down.
//!
//! 1. Every rank listens on a port. Every rank except 0 opens a control connection to rank 0, the leader, and
//!    identifies itself with a *hello* message.
//! 2. Once enough ranks have joined, rank 0 sends each a *welcome* message with the address list and the job.
//!    Failure detection starts here.
//! 3. Rank `i` opens a data connection to every rank `j < i`, and the job runs.
//! 4. Rank 0 gathers the results.
//!
//! To recover from a failure, the surviving processes repeat the rendezvous. Rank 0 keeps listening in
//! between, and every process that is connected when the run restarts takes part in it. Each rendezvous starts a
//! new [generation](crate::session::Generation), in which the rank of a process may differ.
//!
//! Rank 0 is chosen by the launcher, by which process can bind the rendezvous address, or by an
//! [`Election`](crate::session::Election).

mod absentees;
mod children;
pub mod environment;
pub(crate) mod handshake;
pub mod hosts;
mod peer_credentials;
pub mod processes;
mod state;

pub use handshake::rejection_reason;

use crate::connection::Connection;
use crate::error::unreported_failure;
use crate::failure_detector::{AbortPolicy, DetectorState, HeartbeatThread, HeartbeatTimeout};
use crate::job::{Job, catch_panic};
use crate::link::tcp::TcpLink;
use crate::membership::Quorum;
use crate::message::{Channel, Message};
use crate::stream::Stream;
use crate::{Buffer, Comm, Error, RankFailure, Result};
use handshake::{
    Deadline, HandshakeListener, Identity, LeaderContact, Role, Welcome, connect, receive_welcome,
    reply_to_hello,
};
use state::{JoinAcceptor, JoinPolicy, SharedState};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

/// The default time that ranks have to join.
pub const DEFAULT_JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a restarting run waits for its previous members. Later arrivals join as new workers.
const DEFAULT_SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long a worker keeps trying to reconnect to an unreachable leader that cannot be replaced.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(600);
/// The time to open one data connection, in heartbeat timeouts. Its peer is listening already, so only the network or a
/// firewall can prevent it.
const CONNECT_TIMEOUT_FACTOR: u32 = 6;
/// Maximum number of ranks in a TCP cluster.
pub const MAX_RANKS: usize = 1024;

/// A rank whose control connections are established but whose data mesh is not yet built.
pub(crate) struct Rendezvous {
    identity: Identity,
    listener: HandshakeListener,
    detector: HeartbeatThread,
    /// The addresses of the participating ranks, in rank order. There may be fewer than in the host list.
    addresses: Vec<String>,
    deadline: Deadline,
    heartbeat_timeout: Duration,
    /// The whole CPU cores for each rank on this host. Waits busy-poll only if there is one.
    pub(crate) cores_per_rank: usize,
    /// How rank 0 handles join requests during the run, if the cluster can restart.
    pub(crate) join_policy: Option<JoinPolicy>,
}

/// A check that rank 0 runs while it waits, for example to detect that a child process has exited. It receives the
/// member numbers of the workers that have joined.
pub(crate) type WaitCheck<'a> = &'a mut dyn FnMut(&BTreeSet<usize>) -> Result<()>;

impl Rendezvous {
    /// Runs the rendezvous on rank 0: waits until the ranks that have joined satisfy `quorum`, then sends them the
    /// address list and the `job`.
    pub(crate) fn gather(
        identity: Identity,
        mut listener: HandshakeListener,
        mut deadline: Deadline,
        job: Buffer,
        (heartbeat_timeout, abort_policy): (HeartbeatTimeout, AbortPolicy),
        (quorum, state): (Quorum, &SharedState),
        check: WaitCheck<'_>,
    ) -> Result<Rendezvous> {
        state.lock().lead(&identity);
        let mut absentees = absentees::Absentees::new(heartbeat_timeout.0, quorum.settle_time());
        let started =
            wait_for_quorum(&identity, &mut listener, &mut deadline, (quorum, state), &mut |joined| {
                absentees.poll(state);
                check(joined)
            });
        let (mut welcome, streams) = started.inspect_err(|_| drop(state.lock().take_connections()))?;
        welcome.heartbeat_timeout = heartbeat_timeout.0;
        state.lock().enter(&welcome);
        let (job, mut connections) = (Arc::new(job), Vec::new());
        for (rank, mut stream) in (1..).zip(streams) {
            // If the reply cannot be sent, the peer has failed since its hello.
            let reply = Ok(Welcome { rank, ..welcome.clone() });
            reply_to_hello(&mut stream, &reply, &job, deadline.remaining()).map_err(|error| {
                let cause = format!("its connection closed during the rendezvous ({error})");
                Error::Lost(unreported_failure(rank, cause))
            })?;
            connections.push((rank, Connection::new(stream)?));
        }
        let Welcome { generation, addresses, .. } = welcome;
        let detector =
            HeartbeatThread::start((0, addresses.len()), connections, heartbeat_timeout, abort_policy)?;
        Ok(Rendezvous {
            identity: Identity { generation, ..identity },
            listener,
            detector,
            addresses,
            deadline,
            heartbeat_timeout: heartbeat_timeout.0,
            cores_per_rank: 0,
            join_policy: None,
        })
    }

    /// Joins the leader at the address `leader`. Returns the rendezvous, the leader's welcome and the encoded
    /// job.
    ///
    /// `check` is called periodically and may abort the wait. Its argument is whether the cluster is full, or
    /// `None` while the leader is unreachable.
    pub(crate) fn join(
        identity: Identity,
        listener: HandshakeListener,
        mut deadline: Deadline,
        leader: &str,
        abort_policy: AbortPolicy,
        mut check: impl FnMut(Option<bool>) -> Result<()>,
    ) -> Result<(Rendezvous, Welcome, Buffer)> {
        let is_reconnecting = identity.leader_contact == LeaderContact::Admitted;
        let connect_deadline = match is_reconnecting && deadline.remaining() > RECONNECT_TIMEOUT {
            true => Deadline::start(RECONNECT_TIMEOUT),
            false => deadline,
        };
        // A leader that is still in an earlier call closes the connection.
        let may_be_early = identity.call.is_some() && identity.leader_contact == LeaderContact::None;
        let (stream, (welcome, job)) = loop {
            let mut stream =
                connect("rank 0", leader, Role::Control, &identity, connect_deadline, || check(None))?;
            match receive_welcome(&mut stream, &identity, &mut deadline, |is_full| check(Some(is_full))) {
                Err(Error::Lost(_)) if may_be_early && !deadline.has_passed() => {}
                reply => break (stream, reply?),
            }
        };
        if identity.token.is_empty() && peer_credentials::is_other_user(&stream.socket) {
            return Err(Error::Launch(format!(
                "the process listening at {leader} as rank 0 belongs to another user of this host; pass \
                 the same --token to all ranks"
            )));
        }
        let (rank, size) = (welcome.rank, welcome.addresses.len());
        if !(1..size).contains(&rank) || size > identity.size {
            let (expected, reported) = (identity.size, size);
            return Err(Error::Launch(format!(
                "rank 0 reports {reported} ranks, but this process expects {expected}"
            )));
        }
        let identity = Identity { rank, generation: welcome.generation, ..identity };
        let detector = HeartbeatThread::start(
            (rank, size),
            vec![(0, Connection::new(stream)?)],
            HeartbeatTimeout(welcome.heartbeat_timeout),
            abort_policy,
        )?;
        let addresses = welcome.addresses.clone();
        let rendezvous = Rendezvous {
            identity,
            listener,
            detector,
            addresses,
            deadline,
            heartbeat_timeout: welcome.heartbeat_timeout,
            cores_per_rank: 0,
            join_policy: None,
        };
        Ok((rendezvous, welcome, job))
    }

    /// Builds the data mesh. Every wait ends early if a rank fails.
    fn build_mesh(&mut self) -> Result<Vec<(usize, Connection)>> {
        let shared = self.detector.shared.clone();
        let (mut connections, timeout) =
            (BTreeMap::new(), self.heartbeat_timeout.saturating_mul(CONNECT_TIMEOUT_FACTOR));
        for rank in 0..self.identity.rank {
            let deadline =
                if timeout < self.deadline.remaining() { Deadline::start(timeout) } else { self.deadline };
            let name = format!("rank {rank}");
            let peer = &self.addresses[rank];
            let stream = connect(&name, peer, Role::Data, &self.identity, deadline, || shared.check())?;
            connections.insert(rank, Connection::new(stream)?);
        }
        while connections.len() + 1 < self.addresses.len() {
            shared.check()?;
            if self.deadline.has_passed() {
                let connected: Vec<usize> = connections.keys().copied().collect();
                return Err(Error::Launch(format!(
                    "timed out waiting for data connections; only ranks {connected:?} connected"
                )));
            }
            for (stream, hello) in self.listener.poll(&self.identity) {
                let is_expected = hello.role == Role::Data
                    && hello.generation == self.identity.generation
                    && (self.identity.rank + 1..self.addresses.len()).contains(&hello.rank);
                if is_expected && !connections.contains_key(&hello.rank) {
                    connections.insert(hello.rank, Connection::new(stream)?);
                } else if let (Some(join_policy), Role::Control) = (&self.join_policy, hello.role) {
                    join_policy.receive(&mut self.listener, self.identity.size, (stream, hello));
                } else {
                    self.listener.reject(
                        stream,
                        "this rank is already connected, or belongs to an earlier generation",
                    );
                }
            }
        }
        Ok(connections.into_iter().collect())
    }

    /// Decodes and runs the job that rank 0 sent.
    pub(crate) fn run_encoded<J: Job>(self, bytes: &Buffer) -> Result<Vec<J::Out>> {
        match decode_job::<J>(bytes) {
            Ok(job) => self.run(&job),
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Notifies the other ranks that this rank has failed, and returns the root cause.
    pub(crate) fn fail(self, error: Error) -> Error {
        report_root_cause(error, &self.detector.shared)
    }

    /// Builds the data mesh and returns this rank's communicator.
    pub(crate) fn open(mut self) -> Result<Comm> {
        let (rank, size) = (self.identity.rank, self.addresses.len());
        let shared = self.detector.shared.clone();
        let connections = self.build_mesh().map_err(|error| report_root_cause(error, &shared))?;
        let Rendezvous { identity, listener, detector, cores_per_rank, join_policy, .. } = self;
        // Keep the port bound during the run, so that no other process can claim this rank.
        let listener_guard: Box<dyn Send> = match join_policy {
            Some(join_policy) => Box::new(
                JoinAcceptor::start(listener, identity, join_policy, shared.clone())
                    .map_err(|error| report_root_cause(error, &shared))?,
            ),
            None => {
                let probed = listener.share();
                detector.answer_probes_with(move || probed.reply_busy());
                Box::new(listener)
            }
        };
        let link = TcpLink::new(rank, connections, detector, cores_per_rank > 0)
            .map_err(|error| report_root_cause(error, &shared))?;
        let mut comm = Comm::new(Box::new(link), rank, size).with_listener(listener_guard);
        comm.has_spare_core = cores_per_rank > 1;
        Ok(comm)
    }

    /// Runs `job` on this rank. Rank 0 returns the results of all ranks, and the others return an empty list.
    pub(crate) fn run<J: Job>(self, job: &J) -> Result<Vec<J::Out>> {
        self.run_closure(|comm| {
            let out = job.body(comm)?;
            gather_results(comm, out)
        })
    }

    /// Runs `body` on this rank. Its error or panic ends all ranks.
    pub(crate) fn run_closure<T>(self, body: impl FnOnce(&mut Comm) -> Result<T>) -> Result<T> {
        let shared = self.detector.shared.clone();
        let mut comm = self.open()?;
        let outcome = catch_panic(|| body(&mut comm).and_then(|result| comm.finish().map(|()| result)));
        // `comm` keeps the heartbeat thread alive so that it can notify the other ranks.
        outcome.map_err(|error| report_root_cause(error, &shared))
    }
}

/// Accepts join requests until they satisfy `quorum`, and starts a generation. Returns its description and the
/// control connections of its workers in rank order. A busy member restarts `deadline`.
fn wait_for_quorum(
    identity: &Identity,
    listener: &mut HandshakeListener,
    deadline: &mut Deadline,
    (quorum, state): (Quorum, &SharedState),
    check: WaitCheck<'_>,
) -> Result<(Welcome, Vec<Stream>)> {
    let mut ever_joined = BTreeSet::new();
    loop {
        if let Some(started) = state.lock().start_generation_if_ready(&quorum, &identity.job) {
            return Ok(started);
        }
        let joined = state.lock().waiting_workers();
        check(&joined)?;
        ever_joined.extend(&joined);
        if state.lock().awaits_busy_member() {
            deadline.restart();
            state.lock().extend_waits();
        }
        if deadline.has_passed() {
            // Workers that started earlier have already reached their own deadlines and left.
            let joined = if ever_joined.len() + 1 < quorum.min_nodes() { ever_joined } else { joined };
            return Err(timeout_error(identity, quorum.min_nodes(), &joined, listener, *deadline));
        }
        for (stream, hello) in listener.poll(identity) {
            if hello.role != Role::Control {
                listener.reject(stream, "received a data connection before the control connection");
            } else if hello.generation.term > identity.generation.term {
                return Err(Error::deposed("a joining worker has seen a later election"));
            } else {
                let mut state = state.lock();
                let has_slot = state.waiting_workers().len() + 1 < identity.size;
                state.queue(listener, (stream, hello), has_slot);
            }
        }
    }
}

/// Returns an earlier failure of another rank if there is one. Otherwise reports `error` to the other ranks
/// and returns it.
fn report_root_cause(error: Error, shared: &DetectorState) -> Error {
    if let Err(failure) = shared.check() {
        return match failure {
            Error::Lost(failure) if failure.cause.starts_with(RankFailure::JOB_FAILED_PREFIX) => {
                let text = format!(
                    "rank {}: {}",
                    failure.rank,
                    &failure.cause[RankFailure::JOB_FAILED_PREFIX.len()..]
                );
                Error::Failed { status: failure.status, text }
            }
            failure => failure,
        };
    }
    shared.report_own_failure(format!("{}{error}", RankFailure::JOB_FAILED_PREFIX), error.status());
    error
}

/// Gathers the result of each rank on rank 0.
fn gather_results<Out: serde::Serialize + serde::de::DeserializeOwned>(
    comm: &mut Comm,
    out: Out,
) -> Result<Vec<Out>> {
    if comm.rank() != 0 {
        let bytes = postcard::to_vec(&out)
            .map_err(|error| Error::Body(format!("cannot serialize the result: {error}")))?;
        comm.send(0, Channel::RESULT, Message::new(&(), Buffer::from(&bytes[..])))?;
        return Ok(Vec::new());
    }
    let mut results = vec![out];
    for rank in 1..comm.size() {
        let message = loop {
            // A rank may keep working long after rank 0 has finished. The failure detector ends the wait if
            // it fails.
            let deadline = comm.now() + Duration::from_secs(3600);
            if let Some(message) = comm.recv_deadline(Channel::RESULT, Some(rank), deadline)? {
                break message;
            }
        };
        let out = postcard::from_bytes(message.body.bytes());
        results.push(out.map_err(|error| message.bad(format!("cannot decode its result: {error:?}")))?);
    }
    Ok(results)
}

fn timeout_error(
    identity: &Identity,
    min_ranks: usize,
    joined: &BTreeSet<usize>,
    listener: &HandshakeListener,
    deadline: Deadline,
) -> Error {
    let missing: Vec<String> =
        (1..identity.size).filter(|rank| !joined.contains(rank)).map(|rank| rank.to_string()).collect();
    let (noun, verb) = if missing.len() == 1 { ("rank", "is") } else { ("ranks", "are") };
    let notes: String = listener.rejections.iter().map(|note| format!("; {note}")).collect();
    if identity.is_dynamic || min_ranks < identity.size {
        return Error::Launch(format!(
            "{} of at least {min_ranks} ranks joined within {} s{notes}",
            joined.len() + 1,
            deadline.seconds()
        ));
    }
    Error::Launch(format!(
        "expected {} ranks, {} joined within {} s; {noun} {} {verb} missing{notes}",
        identity.size,
        joined.len() + 1,
        deadline.seconds(),
        missing.join(", ")
    ))
}

pub(crate) fn resolve(address: &str) -> Result<SocketAddr> {
    let resolve_error =
        |reason: String| Error::Launch(format!("cannot resolve the address {address:?}: {reason}"));
    let mut candidates = address.to_socket_addrs().map_err(|error| resolve_error(error.to_string()))?;
    candidates.next().ok_or_else(|| resolve_error("no IP address found".into()))
}

fn check_size(ranks: usize) -> Result<()> {
    match ranks {
        1..=MAX_RANKS => Ok(()),
        _ => Err(Error::Launch(format!("invalid number of ranks {ranks}: expected 1 to {MAX_RANKS}"))),
    }
}

fn encode_job<J: Job>(job: &J) -> Result<Buffer> {
    let bytes = postcard::to_vec(job)
        .map_err(|error| Error::Launch(format!("cannot serialize the job {:?}: {error}", J::NAME)))?;
    Ok(Buffer::from(&bytes[..]))
}

fn decode_job<J: Job>(bytes: &Buffer) -> Result<J> {
    postcard::from_bytes(bytes.bytes()).map_err(|error| {
        Error::Launch(format!("cannot decode the job {:?} sent by rank 0: {error:?}", J::NAME))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collective::Op;
    use crate::membership::NodeId;

    const RANKS: usize = 4;

    /// Connects with TLS, which the launchers use only for addresses other than loopback.
    fn open_encrypted(rank: usize, listener: HandshakeListener, leader: &str) -> Result<Comm> {
        let identity = Identity::new(NodeId::random(), rank, RANKS, "a sufficiently long token".into());
        let identity = Identity { uses_tls: true, address: listener.address()?.to_string(), ..identity };
        let (deadline, policy) = (Deadline::start(DEFAULT_JOIN_TIMEOUT), AbortPolicy::new(true, |_| true));
        let job = Buffer::from(&[7u8; 300_000][..]);
        if rank > 0 {
            let (rendezvous, _, received) =
                Rendezvous::join(identity, listener, deadline, leader, policy, |_| Ok(()))?;
            assert!(received.bytes() == job.bytes());
            return rendezvous.open();
        }
        let detection = (HeartbeatTimeout(DEFAULT_JOIN_TIMEOUT), policy);
        let membership = (Quorum::new(RANKS, RANKS, DEFAULT_SETTLE_TIME), &SharedState::default());
        Rendezvous::gather(identity, listener, deadline, job, detection, membership, &mut |_| Ok(()))?.open()
    }

    #[test]
    fn an_unreachable_worker_is_reported_long_before_the_rendezvous_timeout() {
        let listeners = [(); 3].map(|()| HandshakeListener::open(([127, 0, 0, 1], 0).into()).unwrap());
        let leader = &listeners[0].address().unwrap().to_string();
        let open = |rank: usize, listener: HandshakeListener| {
            // Rank 1 advertises a port on which nothing can listen.
            let address = if rank == 1 { "127.0.0.1:0".into() } else { listener.address()?.to_string() };
            let identity = Identity { address, ..Identity::new(NodeId::random(), rank, 3, "token".into()) };
            let (deadline, policy) =
                (Deadline::start(Duration::from_secs(3600)), AbortPolicy::new(true, |_| true));
            if rank > 0 {
                return Rendezvous::join(identity, listener, deadline, leader, policy, |_| Ok(()))?
                    .0
                    .open()?
                    .close();
            }
            let detection = (HeartbeatTimeout(Duration::from_secs(2)), policy);
            let membership = (Quorum::new(3, 3, DEFAULT_SETTLE_TIME), &SharedState::default());
            Rendezvous::gather(
                identity,
                listener,
                deadline,
                Buffer::new(),
                detection,
                membership,
                &mut |_| Ok(()),
            )?
            .open()?
            .close()
        };
        std::thread::scope(|scope| {
            for (rank, listener) in listeners.into_iter().enumerate() {
                scope.spawn(move || {
                    let error = open(rank, listener).unwrap_err().to_string();
                    assert!(
                        error.contains("cannot reach rank 1 at 127.0.0.1:0 within 12 s"),
                        "rank {rank}: {error}"
                    );
                });
            }
        });
    }

    #[test]
    fn ranks_reduce_and_shut_down_over_tls() {
        let listeners = [(); RANKS].map(|()| HandshakeListener::open(([127, 0, 0, 1], 0).into()).unwrap());
        let leader = &listeners[0].address().unwrap().to_string();
        std::thread::scope(|scope| {
            for (rank, listener) in listeners.into_iter().enumerate() {
                scope.spawn(move || {
                    let mut comm = open_encrypted(rank, listener, leader).unwrap();
                    for length in [1, 1_000_000, 3] {
                        let mut values: Vec<u32> = (0..length).map(|index| index + rank as u32).collect();
                        comm.all_reduce(&mut values, Op::Sum).unwrap();
                        assert!(values.into_iter().eq((0..length).map(|index| 4 * index + 6)));
                    }
                    comm.finish().unwrap();
                });
            }
        });
    }
}
