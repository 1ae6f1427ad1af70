//! The client side of the handshake: connects to a peer, identifies this process with a *hello* message, and
//! waits for the *welcome* with which rank 0 admits it.

use super::{
    BUSY, Deadline, FrameReader, Identity, LeaderContact, POLL_INTERVAL, RUN_FINISHED, Role, Welcome,
    write_blocking,
};
use crate::connection::{control_frame, wait};
use crate::error::{Cause, unreported_failure};
use crate::rendezvous::resolve;
use crate::stream::Stream;
use crate::time::{Clock, sleep};
use crate::tls::{ALERT_PREFIX, TlsSession, tls_required};
use crate::wire::{Frame, Kind, VERSION};
use crate::{Buffer, Error, Result};
use rustix::event::{PollFd, PollFlags};
use rustix::net::sockopt;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// How long rank 0 may take to acknowledge a hello. An unrelated program on its port would not reply, or
/// would send something else.
const ACK_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay between attempts to reach a host by name, each of which queries DNS.
const DNS_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The start of the error of a process that rank 0 has rejected.
const REJECTION_PREFIX: &str = "rank 0 rejected this process: ";

/// Returns the reason if `error` is a rejection by rank 0, which may belong to another run.
pub fn rejection_reason(error: &Error) -> Option<&str> {
    let Error::Launch(text) = error else { return None };
    text.strip_prefix(REJECTION_PREFIX)
}

/// Connects to `peer`, a `host:port`, and sends a hello. Retries if the connection is refused, or if the handshake
/// times out or is reset. Each attempt resolves the host again, because a restarted pod keeps its name but gets a new
/// address. `name` identifies the peer in errors.
///
/// # Blocking
/// Blocks until connected or until `deadline`. `check` is called periodically and may abort the wait.
///
/// # Errors
/// Returns [`Error::Launch`] if the peer cannot be reached, [`Error::Lost`] if the leader was listening before and
/// has exited, or the error of `check`.
pub(crate) fn connect(
    name: &str,
    peer: &str,
    role: Role,
    identity: &Identity,
    deadline: Deadline,
    mut check: impl FnMut() -> Result<()>,
) -> Result<Stream> {
    let retry_interval = if peer.parse::<SocketAddr>().is_ok() { POLL_INTERVAL } else { DNS_RETRY_INTERVAL };
    let is_known_leader = role == Role::Control && identity.leader_contact != LeaderContact::None;
    loop {
        check()?;
        let attempt_timeout = deadline.remaining().clamp(Duration::from_millis(1), Duration::from_secs(1));
        let error = match resolve(peer).map(|address| TcpStream::connect_timeout(&address, attempt_timeout)) {
            // Connecting to an unused local port can connect the socket to itself.
            Ok(Ok(stream)) if stream.local_addr().ok() != stream.peer_addr().ok() => {
                match handshake(stream, role, identity, attempt_timeout) {
                    Ok(stream) => return Ok(stream),
                    Err(Error::Launch(reason)) => {
                        return Err(Error::Launch(format!("cannot connect to {name} at {peer}: {reason}")));
                    }
                    Err(error @ Error::Io { .. }) => error.to_string(),
                    Err(error) => return Err(error),
                }
            }
            Ok(Ok(_)) => "no process is listening there".to_string(),
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused && is_known_leader => {
                return Err(Error::Lost(unreported_failure(0, Cause::LeaderExited.text().into())));
            }
            Ok(Err(error)) => error.to_string(),
            Err(Error::Launch(reason)) => reason,
            Err(error) => error.to_string(),
        };
        if deadline.has_passed() {
            let seconds = deadline.seconds();
            return Err(Error::Launch(format!("cannot reach {name} at {peer} within {seconds} s: {error}")));
        }
        sleep(retry_interval.min(deadline.remaining()));
    }
}

/// Sets up TLS if required and sends the hello. An [`Error::Io`] is transient.
fn handshake(stream: TcpStream, role: Role, identity: &Identity, timeout: Duration) -> Result<Stream> {
    if role == Role::Control && identity.is_dynamic {
        enable_keepalive(&stream).map_err(Error::io("enabling TCP keepalive"))?;
    }
    let tls = identity.uses_tls.then(|| TlsSession::connect(&stream, &identity.token)).transpose()?;
    let mut stream = Stream::new(stream, tls);
    let head = postcard::to_vec(&identity.hello(role))
        .map_err(|error| Error::Launch(format!("cannot serialize the hello: {error}")))?;
    write_blocking(&mut stream, &control_frame(Kind::Hello, identity.rank, 0, head), timeout)?;
    Ok(stream)
}

/// Makes the OS close an idle connection about 30 seconds after the peer host disappears. A worker that waits
/// for a free slot receives no heartbeats.
fn enable_keepalive(stream: &TcpStream) -> std::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(5))?;
    sockopt::set_tcp_keepcnt(stream, 4)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Reads the reply of rank 0 and returns the welcome and the job.
///
/// # Blocking
/// Blocks until the reply arrives or until `deadline`, which rank 0 restarts while a member is busy. `check` is called
/// periodically with whether the cluster is full, and may abort the wait.
///
/// # Errors
/// Returns [`Error::Launch`] if rank 0 rejects this process or does not reply, [`Error::Lost`] if it closes
/// the connection, or the error of `check`.
pub(crate) fn receive_welcome(
    stream: &mut Stream,
    identity: &Identity,
    deadline: &mut Deadline,
    mut check: impl FnMut(bool) -> Result<()>,
) -> Result<(Welcome, Buffer)> {
    let (clock, mut has_slot) = (Clock::start(), None::<bool>);
    stream.socket.set_nonblocking(true).map_err(Error::io("making a connection non-blocking"))?;
    let mut reader = FrameReader::new(crate::wire::MAX_HEAD + crate::wire::MAX_BODY);
    let mut partial = None;
    // The acknowledgment timeout only detects an unrelated program on the port. It does not apply with TLS,
    // which has already authenticated the leader, or to workers that reconnect or have no fixed rank, which
    // must be able to wait for a paused leader.
    let expects_prompt_reply = !identity.uses_tls
        && identity.rank < identity.size
        && identity.leader_contact != LeaderContact::Admitted;
    loop {
        let frame = reader.advance(stream).map_err(|error| match (&error, stream.socket.peek(&mut [0])) {
            _ if reader.bytes.starts_with(&ALERT_PREFIX) => tls_required("rank 0"),
            (Error::Io { .. }, _) | (_, Ok(0)) => {
                sleep(POLL_INTERVAL); // The caller reconnects, possibly to a program that closes every connection.
                Error::Lost(unreported_failure(0, Cause::ClosedBeforeWelcome.text().into()))
            }
            _ => Error::Launch(format!("the handshake with rank 0 failed: {error}")),
        })?;
        if let Some(Frame { kind: Kind::Heartbeat, head, .. }) = &frame {
            match head.first() {
                Some(&BUSY) => deadline.restart(),
                status => has_slot = Some(status != Some(&0)),
            }
            continue;
        }
        if expects_prompt_reply && has_slot.is_none() && clock.now().seconds() > ACK_TIMEOUT.as_secs_f64() {
            let text = "the process at the address of rank 0 does not respond; check whether another program uses \
             the port";
            return Err(Error::Launch(text.into()));
        }
        if let Some(frame) = frame {
            let Some(frame) = frame.join(&mut partial)? else { continue };
            let body = Arc::into_inner(frame.body).unwrap_or_default();
            return match postcard::from_bytes::<std::result::Result<Welcome, String>>(&frame.head) {
                Ok(Ok(welcome)) if frame.kind == Kind::Welcome => Ok((welcome, body)),
                Ok(Err(reason)) if reason == RUN_FINISHED => Err(Error::Failed { status: 0, text: reason }),
                Ok(Err(reason)) => Err(Error::Launch(format!("{REJECTION_PREFIX}{reason}"))),
                _ => Err(Error::Launch(format!("the reply of rank 0 is not in wire version {VERSION}"))),
            };
        }
        if deadline.has_passed() {
            let seconds = deadline.seconds();
            return Err(Error::Launch(format!(
                "rank 0 did not admit this process within {seconds} s; it is waiting for other ranks, or its run has \
                 already started"
            )));
        }
        check(has_slot == Some(false))?;
        wait(&mut [PollFd::new(&stream.socket, PollFlags::IN)], deadline.remaining().min(POLL_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::NodeId;
    use crate::rendezvous::handshake::HandshakeListener;
    use std::thread::{JoinHandle, spawn};

    fn identity(rank: usize, uses_tls: bool) -> Identity {
        let identity = Identity::new(NodeId::random(), rank, 2, "a sufficiently long token".into());
        Identity { uses_tls, is_dynamic: true, ..identity }
    }

    /// Opens a listener and starts a TLS client that tries to connect for `seconds`.
    fn start_client(seconds: u64) -> (HandshakeListener, JoinHandle<Result<Stream>>) {
        let listener = HandshakeListener::open(([127, 0, 0, 1], 0).into()).unwrap();
        let (peer, deadline) =
            (listener.address().unwrap().to_string(), Deadline::start(Duration::from_secs(seconds)));
        (
            listener,
            spawn(move || connect("rank 0", &peer, Role::Control, &identity(1, true), deadline, || Ok(()))),
        )
    }

    fn serve(
        mut listener: HandshakeListener,
        client: JoinHandle<Result<Stream>>,
        server: &Identity,
    ) -> Result<Stream> {
        while !client.is_finished() {
            listener.poll(server);
        }
        client.join().unwrap()
    }

    #[test]
    fn the_handshake_is_retried_after_a_reset_and_a_timeout() {
        let (listener, client) = start_client(60);
        let accept = || {
            wait(&mut listener.sources(), Duration::from_secs(30));
            listener.listener.socket.accept().unwrap()
        };
        drop(accept());
        let _unanswered = accept();
        serve(listener, client, &identity(0, true)).unwrap();
    }

    #[test]
    fn a_timeout_is_reported_as_a_timeout() {
        let (_listener, client) = start_client(1);
        let error = client.join().unwrap().unwrap_err().to_string();
        assert!(error.contains("TLS handshake: timed out") && !error.contains("insecure"), "{error}");
    }

    #[test]
    fn a_plaintext_client_learns_that_the_leader_requires_tls() {
        let listener = HandshakeListener::open(([127, 0, 0, 1], 0).into()).unwrap();
        let peer = listener.address().unwrap().to_string();
        let client = spawn(move || {
            let (client, mut deadline) = (identity(1, false), Deadline::start(Duration::from_secs(60)));
            let mut stream = connect("rank 0", &peer, Role::Control, &client, deadline, || Ok(()))?;
            receive_welcome(&mut stream, &client, &mut deadline, |_| Ok(())).map(|_| stream)
        });
        let error = serve(listener, client, &identity(0, true)).unwrap_err();
        std::assert_matches!(&error, Error::Launch(text) if text.contains("remove --insecure"));
    }

    #[test]
    fn configuration_errors_are_not_retried() {
        let other_token = Identity { token: "a different long token".into(), ..identity(0, true) };
        for (server, expected) in [(identity(0, false), "remove --insecure"), (other_token, "token")] {
            let (listener, client) = start_client(60);
            let error = serve(listener, client, &server).unwrap_err().to_string();
            assert!(error.contains("cannot connect") && error.contains(expected), "{error}");
        }
    }
}
