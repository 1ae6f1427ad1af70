//! Messaging between named processes that join and leave at any time.
//!
//! A [`Comm`](crate::Comm) has fixed ranks and ends at the first failure. An [`Endpoint`] has no ranks: a
//! process sends to a peer by name and receives an event when the peer fails. The caller decides how to
//! recover.
//!
//! ```text
//! A ── send ─▶ I/O thread of A ── connection from A to B ─▶ I/O thread of B ── next ─▶ B
//! ```
//!
//! One thread owns all connections, so I/O continues while the process computes. Each connection carries
//! messages in one direction, and messages from one sender arrive in order. A name has the form
//! `host:port/id`, where the ID distinguishes successive processes at one address. A plain `host:port` refers
//! to whichever process listens at that address.

use crate::connection::{Connection, ReadOutcome, ReceivePool, control_frame, wait};
use crate::failure_detector::{self, FailureDetector, drain_waker, wake};
use crate::membership::NodeId;
use crate::message::{Channel, Message};
use crate::rendezvous::handshake::{
    Deadline, HandshakeListener, Identity, Role, UNASSIGNED_RANK, Welcome, connect,
};
use crate::rendezvous::hosts::{Hosts, dynamic};
use crate::stream::Stream;
use crate::time::Clock;
use crate::wire::{Frame, Kind};
use crate::{Error, Result, Time};
use crossbeam_channel::{Receiver, Sender, unbounded};
use rustix::event::{PollFd, PollFlags};
use std::collections::{BTreeMap, VecDeque};
use std::os::unix::net::UnixStream;
use std::thread::JoinHandle;
use std::time::Duration;

/// How long to keep trying to connect to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long queued messages may take to be sent at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// An event received by an [`Endpoint`].
#[derive(Debug)]
pub enum EndpointEvent {
    /// A message arrived.
    Message {
        /// The sender's name.
        from: String,
        /// The channel of the message.
        channel: Channel,
        /// The message.
        message: Message,
    },
    /// A peer failed or is unreachable. The same peer may be reported twice.
    #[doc(alias = "PeerFailed")]
    Gone {
        /// The name by which the peer was addressed.
        who: String,
        /// A description of the cause.
        why: String,
    },
}

/// A process's endpoint for sending to and receiving from named peers. Create one with [`Hosts::endpoint`].
pub struct Endpoint {
    name: String,
    commands: Sender<Command>,
    waker: UnixStream,
    events: Receiver<EndpointEvent>,
    io_thread: Option<JoinHandle<()>>,
}

/// A command for the I/O thread.
enum Command {
    Send {
        to: String,
        frames: Vec<Frame>,
    },
    Connected {
        peer: String,
        stream: Result<Stream>,
    },
    CloseConnection {
        peer: String,
    },
    Emit(EndpointEvent),
    /// Flush queued messages and stop.
    Shutdown,
}

impl Hosts {
    /// Opens an [`Endpoint`] in a [dynamic](Hosts::dynamic) cluster. If `is_leader`, it listens at the
    /// rendezvous address, and otherwise on a free port of this host.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if the address cannot be bound, for example by a second leader, or if it is
    /// not a loopback address and there is no token.
    pub fn endpoint(&self, is_leader: bool) -> Result<Endpoint> {
        let resolved = self.resolve(Deadline::start(self.patience), || Ok(()))?;
        self.check_addresses(&resolved)?;
        let is_remote = self.is_remote(&resolved);
        let requested_rank = Some(if is_leader { 0 } else { UNASSIGNED_RANK });
        let (_, listener, address) =
            dynamic::open((resolved[0], &self.addresses[0]), requested_rank, None, is_remote)?;
        // Make the name unique, because a new process may reuse the port of a failed one.
        let node = NodeId::random();
        let name = format!("{address}/{:.8}", node.to_string());
        let identity = Identity {
            address: name.clone(),
            job: name,
            uses_tls: is_remote && !self.insecure,
            is_dynamic: true,
            ..Identity::new(node, UNASSIGNED_RANK, self.size(), self.token.clone())
        };
        Endpoint::start(identity, listener, self.lost_after)
    }
}

impl Endpoint {
    fn start(
        identity: Identity,
        listener: HandshakeListener,
        heartbeat_timeout: Duration,
    ) -> Result<Endpoint> {
        let (waker, thread_waker) = failure_detector::waker_pair()?;
        let (commands, command_receiver) = unbounded();
        let (event_sender, events) = unbounded();
        let name = identity.address.clone();
        let connect_results = (commands.clone(), waker.try_clone().map_err(Error::io("cloning a socket"))?);
        let io_thread = IoThread {
            identity,
            listener,
            commands: command_receiver,
            waker: thread_waker,
            connect_results,
            events: event_sender,
            outgoing: BTreeMap::new(),
            incoming: Vec::new(),
            pool: ReceivePool::default(),
            clock: Clock::start(),
            detector: FailureDetector::new(heartbeat_timeout, Time(0)),
            heartbeat_timeout,
        };
        let thread =
            std::thread::Builder::new().name("dunlin-endpoint".into()).spawn(move || io_thread.run());
        let io_thread = Some(thread.map_err(Error::io("starting the endpoint's I/O thread"))?);
        Ok(Endpoint { name, commands, waker, events, io_thread })
    }

    /// Returns the name of this process.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sends `message` to the peer named `to`. Never blocks. An unreachable peer is reported as
    /// [`EndpointEvent::Gone`]. A message to this endpoint's own name needs no connection.
    pub fn send(&self, to: &str, channel: Channel, message: &Message) {
        let (head, body) = (message.head.clone(), message.body.clone());
        if to == self.name {
            let message = Message { from: 0, head, body };
            let _ = self.commands.send(Command::Emit(EndpointEvent::Message {
                from: to.into(),
                channel,
                message,
            }));
            return wake(&self.waker);
        }
        let frame = Frame { channel: channel.0, body, ..control_frame(Kind::Data, 0, 0, head) };
        let command = Command::Send { to: to.into(), frames: frame.split().collect() };
        let _ = self.commands.send(command); // The I/O thread lives as long as the endpoint.
        wake(&self.waker);
    }

    /// Closes the outgoing connection to the named peer. The next message opens a new one.
    pub fn forget(&self, peer: &str) {
        let _ = self.commands.send(Command::CloseConnection { peer: peer.into() });
        wake(&self.waker);
    }

    /// Returns the next event, or `None` if none arrives within `timeout`.
    pub fn next(&self, timeout: Duration) -> Option<EndpointEvent> {
        self.events.recv_timeout(timeout).ok()
    }
}

/// Flushes queued messages.
impl Drop for Endpoint {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Shutdown);
        wake(&self.waker);
        if let Some(io_thread) = self.io_thread.take() {
            let _ = io_thread.join();
        }
    }
}

/// An outgoing connection.
enum Outgoing {
    /// Still connecting, with the frames queued so far.
    Connecting(Vec<Frame>),
    Open {
        connection: Box<Connection>,
        /// When a frame was last sent.
        last_sent: Time,
    },
}

/// An incoming connection.
struct Incoming {
    peer: String,
    connection: Connection,
    /// A split message that is still being received.
    partial: Option<Frame>,
}

/// The state of the thread that owns all connections.
struct IoThread {
    identity: Identity,
    listener: HandshakeListener,
    commands: Receiver<Command>,
    waker: UnixStream,
    /// The command sender and waker through which the threads that open connections return their result to
    /// this thread.
    connect_results: (Sender<Command>, UnixStream),
    events: Sender<EndpointEvent>,
    outgoing: BTreeMap<String, Outgoing>,
    incoming: Vec<Incoming>,
    pool: ReceivePool,
    clock: Clock,
    detector: FailureDetector<String>,
    heartbeat_timeout: Duration,
}

impl IoThread {
    fn run(mut self) {
        let mut shutdown_deadline = None;
        while shutdown_deadline
            .is_none_or(|shutdown_deadline| self.clock.now() < shutdown_deadline && self.is_writing())
        {
            let (readable, writable) = self.wait(if shutdown_deadline.is_some() {
                Duration::from_millis(10)
            } else {
                self.heartbeat_interval()
            });
            self.read(&readable); // Read before handling commands, while the indices still match those of the poll.
            while let Ok(command) = self.commands.try_recv() {
                match command {
                    Command::Send { to, frames } => self.send(to, frames),
                    Command::Connected { peer, stream } => self.on_connected(peer, stream),
                    Command::CloseConnection { peer } => drop(self.outgoing.remove(&peer)),
                    Command::Emit(event) => self.emit(event),
                    Command::Shutdown => shutdown_deadline = Some(self.clock.now() + SHUTDOWN_GRACE),
                }
            }
            self.write(&writable);
            self.accept();
        }
    }

    fn heartbeat_interval(&self) -> Duration {
        self.heartbeat_timeout / 4
    }

    fn is_writing(&self) -> bool {
        self.outgoing.values().any(|outgoing| match outgoing {
            Outgoing::Connecting(_) => true,
            Outgoing::Open { connection, .. } => connection.is_writing(),
        })
    }

    /// Waits for I/O or a command. Returns which incoming connections are readable, and the names of the
    /// outgoing ones that are ready.
    fn wait(&mut self, timeout: Duration) -> (Vec<bool>, Vec<String>) {
        drain_waker(&self.waker);
        if !self.commands.is_empty() {
            return (vec![true; self.incoming.len()], self.outgoing.keys().cloned().collect());
        }
        let mut sources = vec![PollFd::new(&self.waker, PollFlags::IN)];
        sources.extend(
            self.incoming.iter().map(|incoming| PollFd::new(incoming.connection.stream(), PollFlags::IN)),
        );
        let mut names = Vec::new();
        for (name, outgoing) in &self.outgoing {
            if let Outgoing::Open { connection, .. } = outgoing {
                let write_flag = if connection.is_writing() { PollFlags::OUT } else { PollFlags::empty() };
                sources.push(PollFd::new(connection.stream(), PollFlags::IN | write_flag));
                names.push(name);
            }
        }
        sources.extend(self.listener.sources());
        wait(&mut sources, timeout);
        let mut ready = sources[1..].iter().map(|source| !source.revents().is_empty());
        let readable = ready.by_ref().take(self.incoming.len()).collect();
        (
            readable,
            names.into_iter().zip(ready).filter(|(_, ready)| *ready).map(|(name, _)| name.clone()).collect(),
        )
    }

    fn send(&mut self, to: String, frames: Vec<Frame>) {
        let now = self.clock.now();
        match self.outgoing.get_mut(&to) {
            Some(Outgoing::Connecting(queued_frames)) => queued_frames.extend(frames),
            Some(Outgoing::Open { connection, last_sent }) => {
                *last_sent = now;
                let outcome = frames.into_iter().try_for_each(|frame| connection.push(frame));
                if let Err(error) = outcome {
                    let rejection = check_rejection(connection, &mut self.pool).err();
                    self.disconnect(to, rejection.unwrap_or(error).to_string());
                }
            }
            None => {
                self.connect(to.clone());
                self.outgoing.insert(to, Outgoing::Connecting(frames));
            }
        }
    }

    /// Connects to the named peer on a separate thread, because it can take a long time.
    fn connect(&self, peer: String) {
        let (commands, waker) = (self.connect_results.0.clone(), self.connect_results.1.try_clone());
        let mut identity = self.identity.clone();
        identity.job = if peer.contains('/') { peer.clone() } else { String::new() };
        let name = peer.clone();
        let connect_and_report = move || {
            let address = peer.split('/').next().unwrap_or_default();
            let deadline = Deadline::start(CONNECT_TIMEOUT);
            let stream = connect("the peer", address, Role::Data, &identity, deadline, || Ok(()));
            let _ = commands.send(Command::Connected { peer, stream }); // Fails only if the endpoint has shut down.
            let _ = waker.map(|waker| wake(&waker));
        };
        let thread = std::thread::Builder::new().name("dunlin-connect".into()).spawn(connect_and_report);
        if let Err(error) = thread.map_err(Error::io("starting a thread to connect")) {
            // The send cannot fail, because this thread holds the receiver.
            let _ = self.connect_results.0.send(Command::Connected { peer: name, stream: Err(error) });
        }
    }

    fn on_connected(&mut self, peer: String, stream: Result<Stream>) {
        // An earlier connection attempt may already have succeeded.
        let Some(Outgoing::Connecting(queued_frames)) = self.outgoing.get_mut(&peer) else { return };
        let queued_frames = std::mem::take(queued_frames);
        match stream.and_then(Connection::new).map(Box::new) {
            Ok(connection) => {
                self.outgoing
                    .insert(peer.clone(), Outgoing::Open { connection, last_sent: self.clock.now() });
                self.send(peer, queued_frames);
            }
            Err(error) => self.disconnect(peer, error.to_string()),
        }
    }

    /// Flushes the `ready` connections and sends heartbeats on idle ones.
    fn write(&mut self, ready: &[String]) {
        let (now, heartbeat_interval) = (self.clock.now(), self.heartbeat_interval());
        let mut failed = Vec::new();
        for (peer, outgoing) in &mut self.outgoing {
            let Outgoing::Open { connection, last_sent } = outgoing else { continue };
            let mut outcome = Ok(());
            if ready.contains(peer) {
                outcome = connection.flush();
                // A rejection explains why the write has failed.
                outcome = check_rejection(connection, &mut self.pool).and(outcome);
            }
            if now.since(*last_sent) >= heartbeat_interval && outcome.is_ok() {
                *last_sent = now;
                outcome = connection.push(control_frame(Kind::Heartbeat, 0, 0, Vec::new()));
            }
            if let Err(error) = outcome {
                failed.push((peer.clone(), error.to_string()));
            }
        }
        failed.into_iter().for_each(|(peer, reason)| self.disconnect(peer, reason));
    }

    /// Reads from the ready connections and disconnects peers whose heartbeats have timed out.
    fn read(&mut self, ready: &[bool]) {
        let now = self.clock.now();
        let mut failed = Vec::new();
        for (incoming, _) in self.incoming.iter_mut().zip(ready).filter(|(_, is_ready)| **is_ready) {
            match incoming.read(&mut self.pool, &self.events) {
                Ok(true) => self.detector.record_heartbeat(incoming.peer.clone(), now),
                Ok(false) => {}
                Err(error) => failed.push((incoming.peer.clone(), error.to_string())),
            }
        }
        failed.extend(self.detector.poll(now));
        failed.into_iter().for_each(|(peer, reason)| self.disconnect(peer, reason));
    }

    fn accept(&mut self) {
        let existing = self.incoming.len();
        for (stream, hello) in self.listener.admit(&self.identity) {
            if let Ok(connection) = Connection::new(stream) {
                self.detector.record_heartbeat(hello.address.clone(), self.clock.now());
                self.incoming.push(Incoming { peer: hello.address, connection, partial: None });
            }
        }
        if self.incoming.len() > existing {
            self.read(&vec![true; self.incoming.len()]); // Frames may have arrived with a hello.
        }
    }

    /// Closes both connections to a peer and reports the peer as failed. The peer in turn sees its
    /// connections close.
    fn disconnect(&mut self, peer: String, reason: String) {
        self.outgoing.remove(&peer);
        self.detector.forget(&peer);
        self.incoming.retain(|incoming| incoming.peer != peer);
        self.emit(EndpointEvent::Gone { who: peer, why: reason });
    }

    fn emit(&self, event: EndpointEvent) {
        let _ = self.events.send(event); // Fails only while the endpoint is shutting down.
    }
}

/// Checks an outgoing connection for a rejection or EOF. The peer sends nothing else on it.
fn check_rejection(connection: &mut Connection, pool: &mut ReceivePool) -> Result<()> {
    let mut frames = VecDeque::new();
    let read_outcome = connection.read_frames(pool, &mut frames)?;
    if let Some(frame) = frames.pop_front() {
        let reply = postcard::from_bytes::<std::result::Result<Welcome, String>>(&frame.head);
        let reason = reply.ok().and_then(std::result::Result::err).unwrap_or_default();
        return Err(Error::Body(format!("it rejected this process: {reason}")));
    }
    match read_outcome {
        ReadOutcome::Closed => Err(Error::Body("its connection closed".into())),
        _ => Ok(()),
    }
}

impl Incoming {
    /// Reads all available frames, and returns whether any data arrived.
    fn read(&mut self, pool: &mut ReceivePool, events: &Sender<EndpointEvent>) -> Result<bool> {
        let (mut frames, mut has_data) = (VecDeque::new(), false);
        loop {
            let read_outcome = self.connection.read_frames(pool, &mut frames)?;
            for frame in frames.drain(..).filter(|frame| frame.kind == Kind::Data) {
                if let Some(Frame { channel, head, body, .. }) = frame.join(&mut self.partial)? {
                    let (from, channel) = (self.peer.clone(), Channel(channel));
                    let _ = events.send(EndpointEvent::Message {
                        from,
                        channel,
                        message: Message { from: 0, head, body },
                    });
                }
            }
            match read_outcome {
                ReadOutcome::Data => has_data = true,
                ReadOutcome::WouldBlock => return Ok(has_data),
                ReadOutcome::Closed => return Err(Error::Body("its connection closed".into())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Buffer;

    fn hosts(port: u16, token: &str) -> Hosts {
        Hosts {
            token: token.into(),
            lost_after: Duration::from_secs(2),
            ..Hosts::dynamic(format!("127.0.0.1:{port}"), 9)
        }
    }

    /// Returns a port that was free a moment ago.
    fn port() -> u16 {
        std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
    }

    fn next(endpoint: &Endpoint) -> EndpointEvent {
        endpoint.next(Duration::from_secs(20)).expect("an event should arrive")
    }

    /// Returns the address of a new endpoint, and the endpoint.
    fn start(uses_tls: bool) -> (String, Endpoint) {
        let listener = HandshakeListener::open(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.address().unwrap().to_string();
        let identity =
            Identity::new(NodeId::random(), UNASSIGNED_RANK, 9, "a sufficiently long token".into());
        let identity = Identity { address: address.clone(), uses_tls, is_dynamic: true, ..identity };
        (address, Endpoint::start(identity, listener, Duration::from_secs(600)).unwrap())
    }

    #[test]
    fn a_plaintext_sender_learns_that_its_peer_requires_tls() {
        let [(_, sender), (address, _receiver)] = [false, true].map(start);
        // A write may fail before the alert is read.
        for length in [1, 1_000_000].repeat(5) {
            sender.send(&address, Channel::USER, &Message::new(&(), Buffer::zeroed(length)));
            let event = next(&sender);
            assert!(
                matches!(&event, EndpointEvent::Gone { why, .. } if why.contains("remove --insecure")),
                "{event:?}"
            );
        }
    }

    #[test]
    fn encrypted_messages_arrive_although_the_sender_exits_at_once() {
        let [(_, sender), (address, receiver)] = [true; 2].map(start);
        let lengths = [1, 1_000_000, 2];
        for length in lengths {
            sender.send(&address, Channel::USER, &Message::new(&(), Buffer::zeroed(length)));
        }
        drop(sender);
        for length in lengths {
            assert!(
                matches!(next(&receiver), EndpointEvent::Message { message, .. } if message.body.len() == length)
            );
        }
        std::assert_matches!(next(&receiver), EndpointEvent::Gone { .. });
    }

    #[test]
    fn messages_arrive_in_order_and_failures_are_reported() {
        let port = port();
        let leader = hosts(port, "t").endpoint(true).unwrap();
        assert!(hosts(port, "t").endpoint(true).is_err(), "only one process can be the leader");
        let first = hosts(port, "t").endpoint(false).unwrap();
        let second = hosts(port, "t").endpoint(false).unwrap();
        for number in 0..100u32 {
            let body = vec![number; if number % 10 == 0 { 100_000 } else { 1 }];
            first.send(
                &format!("127.0.0.1:{port}"),
                Channel::USER,
                &Message::new(&number, Buffer::from(&body[..])),
            );
        }
        let mut peer = String::new();
        for number in 0..100u32 {
            let EndpointEvent::Message { from, channel, message } = next(&leader) else {
                panic!("expected a message")
            };
            assert_eq!((channel, message.head::<u32>().unwrap()), (Channel::USER, number));
            assert_eq!(message.numbers::<u32>(0, 1).unwrap(), [number]);
            peer = from;
        }
        assert_eq!(peer, first.name());
        leader.send(&peer, Channel::USER, &Message::new(&7u32, Buffer::new()));
        second.send(&peer, Channel::USER, &Message::new(&8u32, Buffer::new()));
        let mut received: Vec<u32> = (0..2)
            .map(|_| match next(&first) {
                EndpointEvent::Message { message, .. } => message.head().unwrap(),
                event => panic!("{event:?}"),
            })
            .collect();
        received.sort_unstable();
        assert_eq!(received, [7, 8]);
        drop(first);
        for endpoint in [&leader, &second] {
            std::assert_matches!(next(endpoint), EndpointEvent::Gone { who, .. } if who == peer);
        }
    }

    #[test]
    fn an_endpoint_receives_its_own_messages() {
        let endpoint = hosts(port(), "t").endpoint(false).unwrap();
        endpoint.send(endpoint.name(), Channel::USER, &Message::new(&3u32, Buffer::new()));
        let EndpointEvent::Message { from, message, .. } = next(&endpoint) else {
            panic!("expected a message")
        };
        assert_eq!((&from[..], message.head::<u32>().unwrap()), (endpoint.name(), 3));
    }

    #[test]
    fn rejected_peer_receives_the_reason() {
        let port = port();
        let leader = hosts(port, "one").endpoint(true).unwrap();
        let other = hosts(port, "two").endpoint(false).unwrap();
        other.send(&format!("127.0.0.1:{port}"), Channel::USER, &Message::new(&1u32, Buffer::new()));
        let EndpointEvent::Gone { why: reason, .. } = next(&other) else { panic!("expected a rejection") };
        assert!(reason.contains("token"), "{reason}");
        assert!(leader.next(Duration::from_millis(50)).is_none());
    }

    #[test]
    fn messages_to_a_stale_name_are_not_delivered() {
        let port = port();
        let leader = hosts(port, "t").endpoint(true).unwrap();
        let stale = format!("127.0.0.1:{port}/00000000");
        let sender = hosts(port, "t").endpoint(false).unwrap();
        sender.send(&stale, Channel::USER, &Message::new(&1u32, Buffer::new()));
        std::assert_matches!(next(&sender), EndpointEvent::Gone { who, .. } if who == stale);
        assert!(leader.next(Duration::from_millis(50)).is_none());
    }
}
