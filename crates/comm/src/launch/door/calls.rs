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

/// Connects to `peer`, which is known as `name`, and says hello. Retries while nobody listens there.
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
                if role == Role::Control && identity.is_open {
                    probe(&stream).map_err(Error::io(format!("setting up the connection to {name}")))?;
                }
                let stream = match identity.is_sealed {
                    true => sealed::seal(stream, Side::Caller, &identity.token).map_err(|error| {
                        Error::Launch(format!("{name} at {peer} does not let this process in: {error}"))
                    })?,
                    false => stream,
                };
                let head = postcard::to_stdvec(&identity.hello(role))
                    .map_err(|e| Error::Launch(format!("a hello: {e}")))?;
                write_blocking(&stream, &note(Kind::Hello, identity.rank, 0, head), limit)?;
                return Ok(stream);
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
    patience: Patience,
    mut watch: impl FnMut(bool) -> Result<()>,
) -> Result<(Welcome, Buffer)> {
    let (clock, mut has_place) = (Clock::start(), None::<bool>);
    stream.set_nonblocking(true).map_err(Error::io("making a connection non-blocking"))?;
    let mut greeting = Greeting::new(crate::wire::MAX_HEAD + crate::wire::MAX_BODY);
    let mut partial = None;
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
        if has_place.is_none() && clock.now().seconds() > HEARING.as_secs_f64() {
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
