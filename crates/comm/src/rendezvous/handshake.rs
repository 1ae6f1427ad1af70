//! The listener and the server side of the handshake. The client side is in `client`.
//!
//! The side that opens a connection first sends one [`Kind::Hello`] frame. A peer that sends anything else,
//! or nothing, is dropped and costs at most a few KiB. Rank 0 replies to a control connection with
//! [`Kind::Welcome`], which holds either the address list and the job or the reason for a rejection.

mod client;

use super::{MAX_RANKS, peer_credentials};
use crate::connection::{control_frame, wait};
use crate::membership::{Generation, NodeId};
use crate::stream::Stream;
use crate::time::Clock;
use crate::tls::TlsSession;
use crate::wire::{Frame, HEADER_BYTES, Header, Kind, decode};
use crate::{Buffer, Error, Result};
pub use client::rejection_reason;
pub(crate) use client::{connect, receive_welcome};
use rustix::event::{PollFd, PollFlags};
use rustix::net::{Shutdown, shutdown};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

/// Maximum size of a hello, which bounds the memory that an unauthenticated peer can use.
const MAX_HELLO_BYTES: usize = 4 << 10;
/// Maximum number of connections that have not yet sent a hello, beyond one per rank.
const SPARE_HANDSHAKES: usize = 64;
/// The time that a TLS client has to prove that it knows the token.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a waiting process checks its other conditions.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The reply to pending workers when the run finishes successfully. Clients match on this text.
pub(crate) const RUN_FINISHED: &str = "the run is over";
/// The placeholder rank of a process that has not been assigned one.
pub(crate) const UNASSIGNED_RANK: usize = usize::MAX;
/// The byte with which a busy worker replies to a probe, and with which the leader tells workers to keep waiting.
pub(crate) const BUSY: u8 = 2;
/// The version of this crate, which must be the same on all ranks.
const CRATE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    Control,
    Data,
}

/// The first message on a connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    version: String,
    pub(crate) role: Role,
    pub(crate) node: NodeId,
    /// See [`Identity::generation`].
    pub(crate) generation: Generation,
    /// On a control connection, the rank that the sender requests. On a data connection, its rank in the run.
    pub(crate) rank: usize,
    pub(crate) size: usize,
    token: String,
    /// The address at which the sender listens.
    pub(crate) address: String,
    /// The name of the sender's job, or empty if unknown.
    pub(crate) job: String,
    pub(crate) label: String,
    slurm_step: Option<String>,
    call: Option<u64>,
}

impl Hello {
    /// Compares the sender's [call](Identity::call) with that of `identity`, if both have one.
    fn compare_calls(&self, identity: &Identity) -> Option<Ordering> {
        Some(self.call?.cmp(&identity.call?))
    }
}

/// The reply of rank 0 to an admitted process. The job is in the body of the frame.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Welcome {
    /// The recipient's rank in this run.
    pub(crate) rank: usize,
    pub(crate) generation: Generation,
    /// The node of each rank.
    pub(crate) nodes: Vec<NodeId>,
    /// The address of each rank.
    pub(crate) addresses: Vec<String>,
    pub(crate) job: String,
    /// The heartbeat timeout for all ranks.
    pub(crate) heartbeat_timeout: Duration,
}

/// The earlier contact of a joining process with its leader. After any contact, a refused connection means that the
/// leader has exited, and not that it has yet to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderContact {
    None,
    /// The process has just found the port of an elected leader open.
    Probed,
    /// The leader has admitted the process before, and the process is reconnecting.
    Admitted,
}

/// The identity and credentials that this process uses in handshakes.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    /// The generation of the run. Before the welcome, it is the last one in which this process took part, with the
    /// term of the leader that it wants to join.
    pub(crate) generation: Generation,
    pub(crate) leader_contact: LeaderContact,
    pub(crate) rank: usize,
    pub(crate) size: usize,
    pub(crate) token: String,
    /// The address at which this process listens.
    pub(crate) address: String,
    pub(crate) job: String,
    /// See [`Hosts::label`](crate::Hosts::label).
    pub(crate) label: String,
    /// The Slurm step that started all ranks, if one did. The steps of a job often share a token and a port.
    pub(crate) slurm_step: Option<String>,
    /// See [`Hosts::with_call_number`](crate::Hosts::with_call_number).
    pub(crate) call: Option<u64>,
    /// Whether connections use TLS, authenticated with the token.
    pub(crate) uses_tls: bool,
    /// Whether membership is dynamic, without a host list.
    pub(crate) is_dynamic: bool,
}

impl Identity {
    /// Returns the identity of a new process on this host, without an address or a job.
    pub(crate) fn new(node: NodeId, rank: usize, size: usize, token: String) -> Identity {
        let (generation, address, job, label) = Default::default();
        let (uses_tls, is_dynamic) = (false, false);
        Identity {
            node,
            generation,
            leader_contact: LeaderContact::None,
            rank,
            size,
            token,
            address,
            job,
            label,
            slurm_step: None,
            call: None,
            uses_tls,
            is_dynamic,
        }
    }

    fn hello(&self, role: Role) -> Hello {
        Hello {
            version: CRATE_VERSION.into(),
            role,
            node: self.node,
            generation: self.generation,
            rank: self.rank,
            size: self.size,
            token: self.token.clone(),
            address: self.address.clone(),
            job: self.job.clone(),
            label: self.label.clone(),
            slurm_step: self.slurm_step.clone(),
            call: self.call,
        }
    }

    /// Returns the reason to reject `hello`, or `None` if it belongs to this run.
    fn rejection_reason(&self, hello: &Hello) -> Option<String> {
        let Hello { version, rank, size, .. } = hello;
        if version != CRATE_VERSION {
            return Some(format!(
                "its version {version} differs from {CRATE_VERSION}; run the same version on all hosts"
            ));
        }
        if hello.token != self.token {
            return Some("its token does not match the token of this run".into());
        }
        if let (Some(step), Some(local_step)) = (&hello.slurm_step, &self.slurm_step)
            && step != local_step
        {
            return Some(format!(
                "it belongs to the Slurm step {step}, but this run is step {local_step}; unset MASTER_PORT \
                 and DUNLIN_PORT, or give each step its own port"
            ));
        }
        if hello.compare_calls(self).is_some_and(Ordering::is_lt) {
            return Some(
                "rank 0 has already left this call of `train`; see its output for the reason".into(),
            );
        }
        if *size != self.size {
            return Some(format!("it expects {size} ranks, but this run has {}", self.size));
        }
        let is_valid = match *rank {
            UNASSIGNED_RANK => self.is_dynamic,
            rank => rank < self.size && rank != self.rank,
        };
        if !is_valid {
            return Some(format!(
                "it claims rank {rank}, which is invalid for a peer of rank {} in a cluster of {size}",
                self.rank
            ));
        }
        if hello.job != self.job && !hello.job.is_empty() && !self.job.is_empty() {
            return Some(format!("it runs the job {:?}, but this run has the job {:?}", hello.job, self.job));
        }
        None
    }
}

/// A deadline, together with the timeout from which it was computed.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    clock: Clock,
    timeout: Duration,
}

impl Deadline {
    pub(crate) fn start(timeout: Duration) -> Deadline {
        Deadline { clock: Clock::start(), timeout }
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(Duration::from_nanos(self.clock.now().0))
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.remaining().is_zero()
    }

    /// Starts the timeout again.
    pub(crate) fn restart(&mut self) {
        self.clock = Clock::start();
    }

    pub(crate) fn seconds(&self) -> f64 {
        self.timeout.as_secs_f64()
    }
}

/// A reader for exactly one frame from an untrusted peer. It never reads past the end of that frame.
struct FrameReader {
    bytes: Vec<u8>,
    limit: usize,
}

impl FrameReader {
    /// Creates a reader for a frame of at most `limit` bytes after the header.
    fn new(limit: usize) -> FrameReader {
        FrameReader { bytes: Vec::new(), limit }
    }

    /// Reads the available bytes and returns the frame once it is complete.
    fn advance(&mut self, stream: &mut Stream) -> Result<Option<Frame>> {
        loop {
            let end = match self.bytes.first_chunk::<HEADER_BYTES>() {
                None => HEADER_BYTES,
                Some(header) => {
                    let header = Header::decode(header)?;
                    let length = header.head_bytes + header.body_bytes;
                    if length > self.limit {
                        let limit = self.limit;
                        return Err(Error::BadFrame(format!(
                            "a handshake frame of {length} bytes exceeds the limit of {limit}"
                        )));
                    }
                    HEADER_BYTES + length
                }
            };
            let start = self.bytes.len();
            if start == end {
                return decode(&std::mem::take(&mut self.bytes))
                    .map(|decoded| decoded.map(|(frame, _)| frame));
            }
            // Grow the buffer as bytes arrive instead of trusting the length in the header.
            self.bytes.resize(end.min(start + (64 << 10)), 0);
            let outcome = stream.read(&mut self.bytes[start..]);
            self.bytes.truncate(start + outcome.as_ref().copied().unwrap_or(0));
            match outcome {
                Ok(0) => return Err(Error::BadFrame("the connection closed during the handshake".into())),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(source) => return Err(Error::Io { what: "reading the handshake".into(), source }),
            }
        }
    }
}

/// A listening socket that frees its port when it is dropped. Closing it would not be enough while a child process,
/// such as a forked data loader, holds a copy of the descriptor: the port would accept connections that nobody serves.
struct ListeningSocket {
    socket: TcpListener,
    /// The process that shuts the socket down, if any. A forked child must leave it open.
    owner_pid: Option<u32>,
}

impl Drop for ListeningSocket {
    fn drop(&mut self) {
        if self.owner_pid == Some(std::process::id()) {
            let _ = shutdown(&self.socket, Shutdown::Read); // macOS does not support this for listeners.
        }
    }
}

/// An accepted connection that has not yet sent a hello.
struct Pending {
    stream: Stream,
    reader: FrameReader,
    authentication_deadline: Deadline,
}

impl Pending {
    fn has_timed_out(&self) -> bool {
        self.stream.tls.as_ref().is_some_and(|tls| !tls.is_authenticated())
            && self.authentication_deadline.has_passed()
    }
}

/// A listening socket and the accepted connections that have not yet sent a hello.
pub(crate) struct HandshakeListener {
    listener: Arc<ListeningSocket>,
    pending: Vec<Pending>,
    /// The reasons for rejected connections, which are reported if the rendezvous times out.
    pub(crate) rejections: Vec<String>,
}

impl HandshakeListener {
    /// Binds a listener to `address`.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if the address cannot be bound.
    pub(crate) fn open(address: SocketAddr) -> Result<HandshakeListener> {
        let bind_error = |error: std::io::Error| {
            let hint = match error.kind() {
                ErrorKind::AddrInUse => "another program uses this port",
                ErrorKind::AddrNotAvailable => "the address does not belong to this host",
                _ => "bind failed",
            };
            Error::Launch(format!("cannot listen at {address}: {hint} ({error})"))
        };
        let socket = TcpListener::bind(address).map_err(bind_error)?;
        socket.set_nonblocking(true).map_err(Error::io("making a listener non-blocking"))?;
        let listener = Arc::new(ListeningSocket { socket, owner_pid: Some(std::process::id()) });
        Ok(HandshakeListener { listener, pending: Vec::new(), rejections: Vec::new() })
    }

    /// Returns a second handle on the listening socket, without the pending connections.
    pub(crate) fn share(&self) -> HandshakeListener {
        HandshakeListener { listener: self.listener.clone(), pending: Vec::new(), rejections: Vec::new() }
    }

    /// Returns the underlying listener in blocking mode.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the socket cannot be duplicated or its mode cannot be changed.
    pub(crate) fn into_listener(mut self) -> Result<TcpListener> {
        let socket = self.listener.socket.try_clone().map_err(Error::io("duplicating a listener"))?;
        socket.set_nonblocking(false).map_err(Error::io("making a listener blocking"))?;
        if let Some(listener) = Arc::get_mut(&mut self.listener) {
            listener.owner_pid = None;
        }
        Ok(socket)
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the OS does not report it.
    pub(crate) fn address(&self) -> Result<SocketAddr> {
        self.listener.socket.local_addr().map_err(Error::io("getting the listener's address"))
    }

    /// Waits briefly for connections and returns those with a valid hello.
    pub(crate) fn poll(&mut self, identity: &Identity) -> Vec<(Stream, Hello)> {
        wait(&mut self.sources(), POLL_INTERVAL);
        self.admit(identity)
    }

    /// Returns the sockets to poll before calling [`HandshakeListener::admit`].
    pub(crate) fn sources(&self) -> Vec<PollFd<'_>> {
        let pending = self.pending.iter().map(|pending| PollFd::new(&pending.stream.socket, PollFlags::IN));
        std::iter::once(PollFd::new(&self.listener.socket, PollFlags::IN)).chain(pending).collect()
    }

    /// Accepts new connections and returns those whose hello is valid for `identity`. Never blocks.
    pub(crate) fn admit(&mut self, identity: &Identity) -> Vec<(Stream, Hello)> {
        while let Ok((socket, _)) = self.listener.socket.accept() {
            if let Ok(tls) =
                identity.uses_tls.then(|| TlsSession::accept(&socket, &identity.token)).transpose()
                && socket.set_nonblocking(true).is_ok()
            {
                self.pending.push(Pending {
                    stream: Stream::new(socket, tls),
                    reader: FrameReader::new(MAX_HELLO_BYTES),
                    authentication_deadline: Deadline::start(AUTHENTICATION_TIMEOUT),
                });
            }
        }
        let mut admitted = Vec::new();
        for mut pending in std::mem::take(&mut self.pending) {
            match pending.reader.advance(&mut pending.stream) {
                Ok(None) if pending.has_timed_out() => {
                    self.reject(pending.stream, "its TLS handshake timed out")
                }
                Ok(None) => self.pending.push(pending),
                Ok(Some(frame)) => match parse_hello(&frame, identity) {
                    Ok(_)
                        if identity.token.is_empty()
                            && peer_credentials::is_other_user(&pending.stream.socket) =>
                    {
                        let reason =
                            "it belongs to another user of this host; pass the same --token to all ranks";
                        self.reject(pending.stream, reason)
                    }
                    // The sender reconnects until this process has reached its call.
                    Ok(hello) if hello.compare_calls(identity).is_some_and(Ordering::is_gt) => {}
                    Ok(hello) => admitted.push((pending.stream, hello)),
                    Err(reason) => self.reject(pending.stream, &reason),
                },
                // Reply even to invalid frames: a peer with another wire version can read the version from
                // the header.
                Err(error) => self.reject(pending.stream, &error.to_string()),
            }
        }
        // All workers may connect at once.
        let max_pending = if identity.is_dynamic { MAX_RANKS } else { identity.size + SPARE_HANDSHAKES };
        self.pending.drain(..self.pending.len().saturating_sub(max_pending));
        admitted
    }

    /// Replies [`BUSY`] to all new connections, and closes them. Never blocks.
    pub(crate) fn reply_busy(&self) {
        while let Ok((mut stream, _)) = self.listener.socket.accept() {
            let _ = stream.write(&[BUSY]); // The next probe tries again.
        }
    }

    /// Rejects a connection, sends it the reason, and records the reason.
    pub(crate) fn reject(&mut self, mut stream: Stream, reason: &str) {
        // The note omits the port, which changes when a rejected process tries again.
        let host = stream.socket.peer_addr().map_or("a peer".into(), |address| address.ip().to_string());
        let note = format!("{host} was rejected: {reason}");
        if self.rejections.len() < 8 && !self.rejections.contains(&note) {
            self.rejections.push(note);
        }
        let reply: std::result::Result<Welcome, String> = Err(reason.into());
        let _ = reply_to_hello(&mut stream, &reply, &Arc::default(), Duration::from_millis(100));
    }
}

fn parse_hello(frame: &Frame, identity: &Identity) -> std::result::Result<Hello, String> {
    let hello: Hello = (frame.kind == Kind::Hello)
        .then(|| postcard::from_bytes(&frame.head).ok())
        .flatten()
        .ok_or("its first frame is not a valid hello for this version")?;
    identity.rejection_reason(&hello).map_or(Ok(hello), Err)
}

/// Acknowledges a hello and reports whether the cluster has room for its sender. The welcome may follow much
/// later.
pub(crate) fn acknowledge_hello(stream: &mut Stream, has_slot: bool) {
    send_status(stream, u8::from(has_slot));
}

/// Restarts the timeout of a worker that waits for its welcome.
pub(crate) fn extend_wait(stream: &mut Stream) {
    send_status(stream, BUSY);
}

fn send_status(stream: &mut Stream, status: u8) {
    let frame = control_frame(Kind::Heartbeat, 0, 0, vec![status]);
    // Ignore errors, because a later liveness check detects a closed connection. That check must not block,
    // so make the socket non-blocking again.
    let _ = write_blocking(stream, &frame, Duration::from_millis(100));
    let _ = stream.socket.set_nonblocking(true);
}

/// Sends a welcome or a rejection on a control connection.
///
/// # Blocking
/// Blocks until everything is written, for at most `timeout` per write.
pub(crate) fn reply_to_hello(
    stream: &mut Stream,
    reply: &std::result::Result<Welcome, String>,
    job: &Arc<Buffer>,
    timeout: Duration,
) -> Result<()> {
    let head = postcard::to_vec(reply)
        .map_err(|error| Error::Launch(format!("cannot serialize the address list: {error}")))?;
    let mut frame = control_frame(Kind::Welcome, 0, 0, head);
    frame.body = job.clone();
    frame.split().try_for_each(|frame| write_blocking(stream, &frame, timeout))
}

fn write_blocking(stream: &mut Stream, frame: &Frame, timeout: Duration) -> Result<()> {
    let header = frame.encode_header()?;
    let mut write = || {
        stream.socket.set_nonblocking(false)?;
        stream.socket.set_write_timeout(Some(timeout.max(Duration::from_millis(1))))?;
        stream.write_all(&header)?;
        stream.write_all(&frame.head)?;
        stream.write_all(frame.body.bytes())?;
        stream.flush()
    };

    write().map_err(Error::io("sending the handshake"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_last_handle_stops_listening_even_if_a_child_has_the_descriptor() {
        let listener = HandshakeListener::open(([127, 0, 0, 1], 0).into()).unwrap();
        let (shared, inherited) = (listener.share(), listener.listener.socket.try_clone().unwrap());
        let is_listening = || rustix::net::sockopt::socket_acceptconn(&inherited).unwrap();
        drop(listener);
        assert!(is_listening());
        drop(shared);
        assert!(!is_listening());
    }

    #[test]
    fn version_mismatch_names_both_versions() {
        let identity = |rank| Identity::new(NodeId::random(), rank, 2, "t".into());
        let hello = identity(1).hello(Role::Control);
        assert_eq!(identity(0).rejection_reason(&hello), None);
        let text =
            identity(0).rejection_reason(&Hello { version: "99.0.1".into(), ..hello }).unwrap_or_default();
        assert!(text.contains("version 99.0.1") && text.contains(CRATE_VERSION), "{text}");
    }
}
