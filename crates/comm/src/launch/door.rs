//! The handshake: who may come in. How to ask is in `calls`.
//!
//! Every connection begins with one [`Kind::Hello`] frame from the side that opened it. A stranger that says
//! something else, or nothing, is dropped and costs a few KiB at most. Rank 0 answers a control connection
//! with [`Kind::Welcome`]: the address book and the job, or why not.

mod calls;

use super::sealed::{self, Side};
use super::{MAX_RANKS, owner};
use crate::connection::{note, wait};
use crate::time::Clock;
use crate::wire::{Frame, HEADER_BYTES, Header, Kind, decode};
use crate::{Buffer, Error, Result};
pub(crate) use calls::{call_on, hear_welcome};
use rustix::event::{PollFd, PollFlags};
use serde::{Deserialize, Serialize};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// Most bytes of a hello; what a stranger can make us hold.
const MAX_HELLO: usize = 4 << 10;
/// Most connections that have not said hello.
const MAX_STRANGERS: usize = 64;
/// How often whoever waits looks around for other news.
const ROUND: Duration = Duration::from_millis(50);
/// What those hear who wait when a run ends well.
pub(crate) const OVER: &str = "the run is over";
/// The rank of one that has none yet.
pub(crate) const ANY: usize = usize::MAX;
/// Version of this crate; ranks of one run have the same.
const PROGRAM: &str = env!("CARGO_PKG_VERSION");

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    Control,
    Data,
}

/// The first thing said on a connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    program: String,
    pub(crate) role: Role,
    pub(crate) rank: usize,
    pub(crate) size: usize,
    token: String,
    /// Where this rank listens.
    pub(crate) address: String,
    /// The name of the job it is about to run, if it knows.
    pub(crate) job: String,
    pub(crate) label: String,
}

/// What rank 0 tells those who joined. The job itself is the body of the frame.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Welcome {
    /// Which rank the one that is spoken to is in this run.
    pub(crate) rank: usize,
    /// As whom it is to call if the run begins again with others.
    pub(crate) seat: usize,
    /// Where each rank listens.
    pub(crate) addresses: Vec<String>,
    pub(crate) job: String,
    /// After how long without a sign of life a rank is lost, for all.
    pub(crate) silence: Duration,
}

/// Who this process is among the ranks.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) rank: usize,
    pub(crate) size: usize,
    pub(crate) token: String,
    /// Where it listens.
    pub(crate) address: String,
    pub(crate) job: String,
    /// See [`Hosts::label`](crate::Hosts::label).
    pub(crate) label: String,
    /// True if connections are sealed with the token.
    pub(crate) is_sealed: bool,
    /// True if those that come are on no list.
    pub(crate) is_open: bool,
}

impl Identity {
    fn hello(&self, role: Role) -> Hello {
        Hello {
            program: PROGRAM.into(),
            role,
            rank: self.rank,
            size: self.size,
            token: self.token.clone(),
            address: self.address.clone(),
            job: self.job.clone(),
            label: self.label.clone(),
        }
    }

    /// Says why `hello` cannot come from a rank of this run.
    fn object(&self, hello: &Hello) -> Option<String> {
        let Hello { program, rank, size, .. } = hello;
        if program != PROGRAM {
            return Some(format!(
                "it is version {program}, this is {PROGRAM}; run the same program everywhere"
            ));
        }
        if hello.token != self.token {
            return Some("its token is not the one of this run".into());
        }
        if *size != self.size {
            return Some(format!("it expects {size} ranks, this run has {}", self.size));
        }
        if (*rank >= self.size && !self.is_open) || *rank == self.rank {
            return Some(format!("it says it is rank {rank}; this is rank {} of {size}", self.rank));
        }
        if hello.job != self.job && !hello.job.is_empty() && !self.job.is_empty() {
            return Some(format!("it runs the job {:?}, this run is {:?}", hello.job, self.job));
        }
        None
    }
}

/// A point in time up to which ranks may join.
#[derive(Clone, Copy)]
pub(crate) struct Patience {
    clock: Clock,
    total: Duration,
}

impl Patience {
    pub(crate) fn start(total: Duration) -> Patience {
        Patience { clock: Clock::start(), total }
    }

    pub(crate) fn left(&self) -> Duration {
        self.total.saturating_sub(Duration::from_nanos(self.clock.now().0))
    }

    pub(crate) fn is_over(&self) -> bool {
        self.left().is_zero()
    }

    pub(crate) fn seconds(&self) -> f64 {
        self.total.as_secs_f64()
    }
}

/// Reads one frame and not a byte more, from a stranger.
struct Greeting {
    bytes: Vec<u8>,
    limit: usize,
}

impl Greeting {
    /// A reader for a frame of at most `limit` bytes after the header.
    fn new(limit: usize) -> Greeting {
        Greeting { bytes: Vec::new(), limit }
    }

    /// Reads what there is; the frame, if it is complete.
    fn advance(&mut self, stream: &mut &TcpStream) -> Result<Option<Frame>> {
        loop {
            let end = match self.bytes.first_chunk::<HEADER_BYTES>() {
                None => HEADER_BYTES,
                Some(header) => {
                    let header = Header::decode(header)?;
                    let length = header.head_bytes + header.body_bytes;
                    if length > self.limit {
                        let limit = self.limit;
                        return Err(Error::BadFrame(format!(
                            "a greeting of {length} bytes; at most {limit}"
                        )));
                    }
                    HEADER_BYTES + length
                }
            };
            let start = self.bytes.len();
            if start == end {
                return decode(&std::mem::take(&mut self.bytes)).map(|found| found.map(|(frame, _)| frame));
            }
            self.bytes.resize(end.min(start + (64 << 10)), 0); // grows as bytes come, not as the header claims
            let outcome = stream.read(&mut self.bytes[start..]);
            self.bytes.truncate(start + outcome.as_ref().copied().unwrap_or(0));
            match outcome {
                Ok(0) => return Err(Error::BadFrame("the connection closed before the greeting".into())),
                Ok(_) => {}
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(source) => return Err(Error::Io { what: "reading a greeting".into(), source }),
            }
        }
    }
}

/// Where connections come in, and those that have not said hello yet.
pub(crate) struct Door {
    listener: TcpListener,
    strangers: Vec<(TcpStream, SocketAddr, Greeting)>,
    /// Why strangers were sent away, for the message if somebody is missing in the end.
    pub(crate) refused: Vec<String>,
}

impl Door {
    /// # Errors
    /// [`Error::Launch`] if the address cannot be listened at.
    pub(crate) fn open(address: SocketAddr) -> Result<Door> {
        let refuse = |error: std::io::Error| {
            let hint = match error.kind() {
                ErrorKind::AddrInUse => "another program uses this port",
                ErrorKind::AddrNotAvailable => "this is no address of this host",
                _ => "the system refuses",
            };
            Error::Launch(format!("cannot listen at {address}: {hint} ({error})"))
        };
        let listener = TcpListener::bind(address).map_err(refuse)?;
        listener.set_nonblocking(true).map_err(Error::io("making a listener non-blocking"))?;
        Ok(Door { listener, strangers: Vec::new(), refused: Vec::new() })
    }

    /// What is behind it, which waits for those that come.
    ///
    /// # Errors
    /// [`Error::Io`] if the system has it not wait.
    pub(crate) fn into_listener(self) -> Result<TcpListener> {
        self.listener.set_nonblocking(false).map_err(Error::io("having a listener wait"))?;
        Ok(self.listener)
    }

    /// # Errors
    /// [`Error::Io`] if the system does not say.
    pub(crate) fn address(&self) -> Result<SocketAddr> {
        self.listener.local_addr().map_err(Error::io("asking for the own address"))
    }

    /// Waits a moment for connections, and returns those that said a hello `identity` does not object to. The
    /// wait also ends when one of `others` has something to say.
    pub(crate) fn look(&mut self, identity: &Identity, others: &[&TcpStream]) -> Vec<(TcpStream, Hello)> {
        let mut sources = self.sources();
        sources.extend(others.iter().map(|stream| PollFd::new(*stream, PollFlags::IN)));
        wait(&mut sources, ROUND);
        self.admit(identity)
    }

    /// What to wait for until [`Door::admit`] has something to do.
    pub(crate) fn sources(&self) -> Vec<PollFd<'_>> {
        let strangers = self.strangers.iter().map(|(stream, ..)| PollFd::new(stream, PollFlags::IN));
        std::iter::once(PollFd::new(&self.listener, PollFlags::IN)).chain(strangers).collect()
    }

    /// Those that have come in and said a hello `identity` does not object to.
    pub(crate) fn admit(&mut self, identity: &Identity) -> Vec<(TcpStream, Hello)> {
        while let Ok((stream, address)) = self.listener.accept() {
            let stream = match identity.is_sealed {
                true => sealed::seal(stream, Side::Called, &identity.token),
                false => Ok(stream),
            };
            if let Ok(stream) = stream
                && stream.set_nonblocking(true).is_ok()
            {
                self.strangers.push((stream, address, Greeting::new(MAX_HELLO)));
            }
        }
        // Who is on no list may come with many others at once.
        let most = if identity.is_open { MAX_RANKS } else { MAX_STRANGERS };
        let excess = self.strangers.len().saturating_sub(most);
        self.strangers.drain(..excess);
        let mut admitted = Vec::new();
        for (stream, address, mut greeting) in std::mem::take(&mut self.strangers) {
            match greeting.advance(&mut &stream) {
                Ok(None) => self.strangers.push((stream, address, greeting)),
                Ok(Some(frame)) => match understand(&frame, identity) {
                    Ok(_) if identity.token.is_empty() && owner::is_strange(&stream) => self
                        .refuse(&stream, "it belongs to another user of this host; give all ranks a --token"),
                    Ok(hello) => admitted.push((stream, hello)),
                    Err(why) => self.refuse(&stream, &why),
                },
                // A dunlin that speaks another version shall learn of it: its reader knows our header.
                Err(error) => self.refuse(&stream, &error.to_string()),
            }
        }
        admitted
    }

    /// Sends a stranger away and says why, to it and in the notes.
    pub(crate) fn refuse(&mut self, stream: &TcpStream, why: &str) {
        let address = stream.peer_addr().map_or("a peer".into(), |address| address.to_string());
        if self.refused.len() < 8 {
            self.refused.push(format!("{address} was sent away: {why}"));
        }
        let answer: std::result::Result<Welcome, String> = Err(why.into());
        let _ = answer_hello(stream, &answer, &Arc::default(), Duration::from_millis(100));
    }
}

fn understand(frame: &Frame, identity: &Identity) -> std::result::Result<Hello, String> {
    let hello: Hello = (frame.kind == Kind::Hello)
        .then(|| postcard::from_bytes(&frame.head).ok())
        .flatten()
        .ok_or("it does not begin with a hello of this version")?;
    identity.object(&hello).map_or(Ok(hello), Err)
}

/// Tells one that has said hello that it is heard, and whether there is a place for it. The welcome may take long.
pub(crate) fn hear_out(stream: &TcpStream, has_place: bool) {
    let frame = note(Kind::Heartbeat, 0, 0, vec![u8::from(has_place)]);
    // Who has gone shows when it is looked at, which must not wait.
    let _ = write_blocking(stream, &frame, Duration::from_millis(100));
    let _ = stream.set_nonblocking(true);
}

/// Answers a hello on a control connection.
///
/// # Blocking
/// Until the system has taken all of it, for `patience` at most at each write.
pub(crate) fn answer_hello(
    stream: &TcpStream,
    answer: &std::result::Result<Welcome, String>,
    job: &Arc<Buffer>,
    patience: Duration,
) -> Result<()> {
    let head = postcard::to_stdvec(answer).map_err(|e| Error::Launch(format!("the address book: {e}")))?;
    let mut frame = note(Kind::Welcome, 0, 0, head);
    frame.body = job.clone();
    frame.cut().try_for_each(|frame| write_blocking(stream, &frame, patience))
}

fn write_blocking(mut stream: &TcpStream, frame: &Frame, patience: Duration) -> Result<()> {
    let header = frame.encode_header()?;
    let write = || {
        stream.set_nonblocking(false)?;
        stream.set_write_timeout(Some(patience.max(Duration::from_millis(1))))?;
        stream.write_all(&header)?;
        stream.write_all(&frame.head)?;
        stream.write_all(frame.body.bytes())
    };
    let mut write = write;
    write().map_err(Error::io("greeting a peer"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_version_of_the_program_is_told_both() {
        let identity = |rank| Identity {
            label: String::new(),
            rank,
            size: 2,
            token: "t".into(),
            address: String::new(),
            job: String::new(),
            is_sealed: false,
            is_open: false,
        };
        let hello = identity(1).hello(Role::Control);
        assert_eq!(identity(0).object(&hello), None);
        let text = identity(0).object(&Hello { program: "99.0.1".into(), ..hello }).unwrap_or_default();
        assert!(text.contains("version 99.0.1") && text.contains(PROGRAM), "{text}");
    }
}
