//! How to ask to come in, and what is heard then.

use super::{Greeting, Identity, OVER, Patience, ROUND, Role, Welcome, write_blocking};
use crate::connection::{note, wait};
use crate::launch::sealed::{self, Side};
use crate::time::{Clock, sleep};
use crate::wire::{Frame, Kind, VERSION};
use crate::{Buffer, Error, Lost, Result};
use rustix::event::{PollFd, PollFlags};
use rustix::net::sockopt;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// How long rank 0 may take to say that it has heard a hello. Other programs that have its port say nothing, or something else.
const HEARING: Duration = Duration::from_secs(20);

/// Connects to `peer`, which is known as `name`, and says hello. Retries if the connection is refused, or if the handshake
/// times out or is reset.
///
/// # Blocking
/// Until it answers or `patience` is over; `watch` is called now and then and may end the wait.
///
/// # Errors
/// [`Error::Launch`] that says whom it could not reach and why; what `watch` says.
pub(crate) fn call_on(
    name: &str,
    peer: SocketAddr,
    role: Role,
    identity: &Identity,
    patience: Patience,
    mut watch: impl FnMut() -> Result<()>,
) -> Result<TcpStream> {
    loop {
        watch()?;
        let limit = patience.left().clamp(Duration::from_millis(1), Duration::from_secs(1));
        let error = match TcpStream::connect_timeout(&peer, limit) {
            // A port that nobody listens at may be given to the very socket that asks for it.
            Ok(stream) if stream.local_addr().ok() != stream.peer_addr().ok() => {
                match handshake(stream, role, identity, limit) {
                    Ok(stream) => return Ok(stream),
                    Err(Error::Launch(reason)) => {
                        return Err(Error::Launch(format!("cannot connect to {name} at {peer}: {reason}")));
                    }
                    Err(error @ Error::Io { .. }) => error.to_string(),
                    Err(error) => return Err(error),
                }
            }
            Ok(_) => "nobody listens there".to_string(),
            Err(error) => error.to_string(),
        };
        if patience.is_over() {
            let seconds = patience.seconds();
            return Err(Error::Launch(format!("cannot reach {name} at {peer} within {seconds} s: {error}")));
        }
        sleep(ROUND.min(patience.left()));
    }
}

/// Sets up TLS if required and sends the hello. An [`Error::Io`] is transient.
fn handshake(stream: TcpStream, role: Role, identity: &Identity, timeout: Duration) -> Result<TcpStream> {
    if role == Role::Control && identity.is_open {
        probe(&stream).map_err(Error::io("enabling TCP keepalive"))?;
    }
    let stream = match identity.is_sealed {
        true => sealed::seal(stream, Side::Caller, &identity.token)?,
        false => stream,
    };
    let head =
        postcard::to_stdvec(&identity.hello(role)).map_err(|e| Error::Launch(format!("a hello: {e}")))?;
    write_blocking(&stream, &note(Kind::Hello, identity.rank, 0, head), timeout)?;
    Ok(stream)
}

/// Has the system end a quiet connection half a minute after the other host has vanished: who waits for a place gets no signs of life.
fn probe(stream: &TcpStream) -> std::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(5))?;
    sockopt::set_tcp_keepcnt(stream, 4)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Reads the answer of rank 0: the welcome and the job.
///
/// # Blocking
/// Until it comes or `patience` is over; `watch` is called now and then, with true if all places are taken, and may end the wait.
///
/// # Errors
/// [`Error::Launch`] if rank 0 refuses, ends or does not answer; what `watch` says.
pub(crate) fn hear_welcome(
    stream: &TcpStream,
    identity: &Identity,
    patience: Patience,
    mut watch: impl FnMut(bool) -> Result<()>,
) -> Result<(Welcome, Buffer)> {
    let (clock, mut has_place) = (Clock::start(), None::<bool>);
    stream.set_nonblocking(true).map_err(Error::io("making a connection non-blocking"))?;
    let mut greeting = Greeting::new(crate::wire::MAX_HEAD + crate::wire::MAX_BODY);
    let mut partial = None;
    // An authenticated peer is the leader, however slow. Elastic workers, which have no fixed rank, wait for a paused leader too.
    let expects_prompt_reply = !identity.is_sealed && identity.rank < identity.size;
    loop {
        let frame = greeting.advance(&mut &*stream).map_err(|error| match stream.peek(&mut [0]) {
            Ok(0) => {
                let cause = "its connection closed before this process was in the run".into();
                Error::Lost(Lost { rank: 0, cause, held: String::new(), status: Lost::GONE })
            }
            _ => Error::Launch(format!("rank 0 does not let this rank in: {error}")),
        })?;
        if let Some(Frame { kind: Kind::Heartbeat, head, .. }) = &frame {
            has_place = Some(head.first() != Some(&0));
            continue;
        }
        if expects_prompt_reply && has_place.is_none() && clock.now().seconds() > HEARING.as_secs_f64() {
            let text = "what listens there as rank 0 does not answer; has another program this port?";
            return Err(Error::Launch(text.into()));
        }
        if let Some(frame) = frame {
            let Some(frame) = frame.join(&mut partial)? else { continue };
            let body = Arc::into_inner(frame.body).unwrap_or_default();
            return match postcard::from_bytes::<std::result::Result<Welcome, String>>(&frame.head) {
                Ok(Ok(welcome)) if frame.kind == Kind::Welcome => Ok((welcome, body)),
                Ok(Err(why)) if why == OVER => Err(Error::Failed { status: 0, text: why }),
                Ok(Err(why)) => Err(Error::Launch(format!("rank 0 sent this process away: {why}"))),
                _ => Err(Error::Launch(format!("rank 0 does not answer in wire version {VERSION}"))),
            };
        }
        if patience.is_over() {
            let seconds = patience.seconds();
            return Err(Error::Launch(format!(
                "rank 0 did not answer within {seconds} s; it waits for the other ranks"
            )));
        }
        watch(has_place == Some(false))?;
        wait(&mut [PollFd::new(stream, PollFlags::IN)], patience.left().min(ROUND));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::door::Door;
    use std::thread::{JoinHandle, spawn};

    fn identity(rank: usize, is_sealed: bool) -> Identity {
        let (address, job, label) = Default::default();
        Identity {
            rank,
            size: 2,
            token: "a sufficiently long token".into(),
            address,
            job,
            label,
            is_sealed,
            is_open: true,
        }
    }

    /// Opens a listener and starts a TLS client that tries to connect for `seconds`.
    fn connect(seconds: u64) -> (Door, JoinHandle<Result<TcpStream>>) {
        let door = Door::open(([127, 0, 0, 1], 0).into()).unwrap();
        let (peer, deadline) = (door.address().unwrap(), Patience::start(Duration::from_secs(seconds)));
        (door, spawn(move || call_on("rank 0", peer, Role::Control, &identity(1, true), deadline, || Ok(()))))
    }

    fn serve(mut door: Door, client: JoinHandle<Result<TcpStream>>, server: &Identity) -> Result<TcpStream> {
        while !client.is_finished() {
            door.look(server, &[]);
        }
        client.join().unwrap()
    }

    #[test]
    fn the_handshake_is_retried_after_a_reset_and_a_timeout() {
        let (door, client) = connect(60);
        let accept = || {
            wait(&mut door.sources(), Duration::from_secs(30));
            door.listener.accept().unwrap()
        };
        drop(accept());
        let _unanswered = accept();
        serve(door, client, &identity(0, true)).unwrap();
    }

    #[test]
    fn a_timeout_is_reported_as_a_timeout() {
        let (_door, client) = connect(1);
        let error = client.join().unwrap().unwrap_err().to_string();
        assert!(error.contains("TLS handshake: timed out") && !error.contains("insecure"), "{error}");
    }

    #[test]
    fn configuration_errors_are_not_retried() {
        let other_token = Identity { token: "a different long token".into(), ..identity(0, true) };
        for (server, expected) in [(identity(0, false), "remove --insecure"), (other_token, "token")] {
            let (door, client) = connect(60);
            let error = serve(door, client, &server).unwrap_err().to_string();
            assert!(error.contains("cannot connect") && error.contains(expected), "{error}");
        }
    }
}
