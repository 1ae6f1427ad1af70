//! The connections of a process, and what has come by them. Whoever has them moves bytes in both directions and has the rank's service answer:
//! the rank's thread while it sends or waits, and the mover while it does neither.

use crate::connection::{Connection, Pool, Progress, note, wait};
use crate::control::{Shared, silence};
use crate::message::{Channel, Message, Outbox, Service};
use crate::wire::{Frame, Kind};
use crate::{Error, Result};
use rustix::event::{PollFd, PollFlags};
use std::collections::VecDeque;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// Up to this many connections are looked at by reading them; more are asked about all at once.
const READ_TO_LOOK: usize = 2;

/// One peer of the mesh.
struct Peer {
    rank: usize,
    connection: Connection,
    /// Data frames that went to it, and that came.
    sent: u64,
    seen: u64,
    /// A message of which more is to come.
    begun: Option<Frame>,
    /// It said goodbye: it sends nothing more, and its end may close.
    is_gone: bool,
    is_closed: bool,
}

/// All connections of a process.
pub(super) struct Mesh {
    rank: usize,
    peers: Vec<Peer>,
    /// Place of each rank in `peers`; the own rank has none.
    places: Vec<Option<usize>>,
    shared: Arc<Shared>,
    pool: Pool,
    /// What has arrived, but for what the service has had.
    pub(super) ready: VecDeque<Frame>,
    service: Option<Box<dyn Service>>,
    /// What the service could not do.
    fault: Option<Error>,
    pub(super) bytes_sent: u64,
    /// Grows whenever the rank's thread was here.
    pub(super) visits: u64,
}

impl Mesh {
    pub(super) fn new(rank: usize, connections: Vec<(usize, Connection)>, shared: Arc<Shared>) -> Mesh {
        let mut places = vec![None; connections.len() + 1];
        let peer = |(at, (rank, connection)): (usize, (usize, Connection))| {
            places[rank] = Some(at);
            Peer { rank, connection, sent: 0, seen: 0, begun: None, is_gone: false, is_closed: false }
        };
        let peers = connections.into_iter().enumerate().map(peer).collect();
        Mesh {
            rank,
            peers,
            places,
            shared,
            pool: Pool::default(),
            ready: VecDeque::new(),
            service: None,
            fault: None,
            bytes_sent: 0,
            visits: 0,
        }
    }

    /// What a service could not do since this was asked last.
    pub(super) fn check(&mut self) -> Result<()> {
        self.fault.take().map_or(Ok(()), Err)
    }

    /// Has the rank's thread find `error`, unless there was one before.
    pub(super) fn fail(&mut self, error: Error) {
        self.fault.get_or_insert(error);
    }

    pub(super) fn has_service(&self) -> bool {
        self.service.is_some()
    }

    /// Puts a service here, made of the one that was, which also has what came for it before.
    pub(super) fn install(&mut self, make: &mut dyn FnMut(Option<Box<dyn Service>>) -> Box<dyn Service>) {
        self.service = Some(make(self.service.take()));
        let (early, rest) = std::mem::take(&mut self.ready).into_iter().partition(for_service);
        self.ready = rest;
        for frame in early {
            self.answer(frame);
        }
    }

    /// Looks once at every connection and at what waits to be written; true if anything moved.
    pub(super) fn look(&mut self) -> bool {
        if self.peers.len() > READ_TO_LOOK {
            return self.wait(Duration::ZERO, None);
        }
        let moved = (0..self.peers.len()).filter(|&at| self.serve(at)).count();
        moved > 0
    }

    /// Waits until a connection is ready, the `bell` rings or `timeout` has passed, and serves what is ready; true if
    /// anything moved.
    pub(super) fn wait(&mut self, timeout: Duration, bell: Option<&UnixStream>) -> bool {
        let open: Vec<usize> = (0..self.peers.len()).filter(|&at| !self.peers[at].is_closed).collect();
        let mut sources = Vec::with_capacity(open.len() + 1);
        for &at in &open {
            let connection = &self.peers[at].connection;
            let writing = if connection.is_writing() { PollFlags::OUT } else { PollFlags::empty() };
            sources.push(PollFd::new(connection.stream(), PollFlags::IN | writing));
        }
        sources.extend(bell.map(|bell| PollFd::new(bell, PollFlags::IN)));
        wait(&mut sources, timeout);
        let is_ready = |source: &PollFd<'_>| !source.revents().is_empty();
        let ready: Vec<bool> = sources.iter().map(is_ready).collect();
        if let (Some(bell), Some(true)) = (bell, ready.last()) {
            silence(bell);
        }
        let moved = open.into_iter().zip(ready).filter(|&(at, ready)| ready && self.serve(at)).count();
        moved > 0
    }

    /// The peer in whose read a wait for `from` (or for anybody) may sleep: nothing else can happen meanwhile
    /// that does not have the time.
    pub(super) fn only_peer(&self, from: Option<usize>) -> Option<usize> {
        let at = match from {
            Some(rank) => self.places.get(rank).copied().flatten()?,
            None => self.peers.iter().position(|peer| !peer.is_closed)?,
        };
        let may = |(place, peer): (usize, &Peer)| match peer.is_closed {
            true => place != at,
            false => !peer.connection.is_writing() && (place == at || from.is_some()),
        };
        self.peers.iter().enumerate().all(may).then_some(at)
    }

    /// Writes and reads what can be at once; true if anything arrived. A broken connection is reported.
    fn serve(&mut self, at: usize) -> bool {
        let peer = &mut self.peers[at];
        if peer.is_closed {
            return false;
        }
        // What a peer said before it closed counts, so a failed write is left for the read to find.
        let _ = peer.connection.flush();
        let before = self.ready.len();
        let outcome = peer.connection.fill(&mut self.pool, &mut self.ready);
        self.take_in(at, before, outcome)
    }

    /// Sleeps in the read of peer `at`, for [`PATIENCE`](crate::connection::PATIENCE) at most.
    pub(super) fn sleep_at(&mut self, at: usize) {
        let before = self.ready.len();
        let outcome = self.peers[at].connection.fill_patiently(&mut self.pool, &mut self.ready);
        self.take_in(at, before, outcome);
    }

    /// Looks at the `outcome` of a read from peer `at`, whose frames are in `ready` from `before` on; true if
    /// anything arrived.
    fn take_in(&mut self, at: usize, before: usize, outcome: Result<Progress>) -> bool {
        let cause = match outcome {
            Ok(Progress::Nothing) => return false,
            Ok(Progress::Some) => self.check_arrived(at, before).err(),
            Ok(Progress::Closed) | Err(Error::Io { .. }) => Some("its connection closed".to_string()),
            Err(error) => Some(format!("it sent rank {} a {error}", self.rank)),
        };
        let Some(cause) = cause else { return true };
        let peer = &mut self.peers[at];
        peer.is_closed = true;
        peer.connection.discard();
        if !peer.is_gone {
            self.shared.accuse(peer.rank, cause);
        }
        true
    }

    /// Keeps the data among the frames of peer `at` that are in `ready` from `first` on, and has the service answer its own.
    fn check_arrived(&mut self, at: usize, first: usize) -> std::result::Result<(), String> {
        let mut index = first;
        // What the service says to its own rank meanwhile comes behind them.
        for _ in first..self.ready.len() {
            let Some(frame) = self.ready.get_mut(index) else { break };
            let (peer, rank) = (&mut self.peers[at], self.rank);
            let is_data = frame.kind == Kind::Data && usize::from(frame.from) == peer.rank;
            if is_data && frame.sequence == peer.seen + 1 {
                peer.seen += 1;
                frame.sequence = 0; // counted
                if frame.rest > 0 || peer.begun.is_some() {
                    match self.ready.remove(index).map_or(Ok(None), |frame| frame.join(&mut peer.begun)) {
                        Ok(Some(whole)) => self.ready.insert(index, whole),
                        Ok(None) => continue,
                        Err(error) => {
                            self.ready.truncate(index);
                            return Err(format!("it sent rank {rank} a {error}"));
                        }
                    }
                }
                match self.service.is_some() && for_service(&self.ready[index]) {
                    true => self.ready.remove(index).into_iter().for_each(|frame| self.answer(frame)),
                    false => index += 1,
                }
            } else if frame.kind == Kind::Goodbye {
                peer.is_gone = true;
                self.ready.remove(index);
            } else {
                let (kind, from, sequence, seen) = (frame.kind, frame.from, frame.sequence, peer.seen);
                self.ready.truncate(index);
                let what = format!("it sent rank {rank} a frame of kind {kind:?} from rank {from}");
                return Err(if is_data { format!("{what}, number {sequence} after {seen}") } else { what });
            }
        }
        Ok(())
    }

    /// Has the service handle `frame`, and what it says to itself about that.
    fn answer(&mut self, frame: Frame) {
        let mut own = VecDeque::from([frame]);
        while let Some(Frame { from, head, body, .. }) = own.pop_front() {
            let Some(service) = &mut self.service else { return };
            let mut out = Outbox::new();
            let outcome = service.handle(Message { from: from.into(), head, body }, &mut out);
            let outcome = outcome.and_then(|()| {
                out.into_iter().try_for_each(|(to, channel, message)| {
                    let frame = data(self.rank, to, channel, message);
                    if to == self.rank && channel == Channel::SERVICE {
                        own.push_back(frame);
                        return Ok(());
                    }
                    self.push(frame)
                })
            });
            outcome.unwrap_or_else(|error| self.fail(error));
        }
    }

    /// Queues a data frame; one for the own rank is there at once, and one that is gone will not miss it.
    pub(super) fn push(&mut self, mut frame: Frame) -> Result<()> {
        if usize::from(frame.to) == self.rank {
            frame.sequence = 0;
            match self.service.is_some() && for_service(&frame) {
                true => self.answer(frame),
                false => self.ready.push_back(frame),
            }
            return Ok(());
        }
        let Some(at) = self.places.get(usize::from(frame.to)).copied().flatten() else {
            return Err(Error::BadFrame(format!("for rank {} of {}", frame.to, self.places.len())));
        };
        frame.cut().try_for_each(|piece| {
            self.peers[at].sent += 1;
            self.write(at, Frame { sequence: self.peers[at].sent, ..piece })
        })
    }

    fn write(&mut self, at: usize, frame: Frame) -> Result<()> {
        let peer = &mut self.peers[at];
        if peer.is_closed {
            return Ok(());
        }
        let bytes = frame.wire_bytes() as u64;
        match peer.connection.push(frame) {
            Err(Error::Io { .. }) => {} // shows when the connection is read next
            outcome => outcome?,
        }
        self.bytes_sent += bytes;
        Ok(())
    }

    /// Tells all that nothing more will come from here.
    pub(super) fn say_goodbye(&mut self) -> Result<()> {
        (0..self.peers.len()).try_for_each(|at| {
            self.write(at, note(Kind::Goodbye, self.rank, self.peers[at].rank, Vec::new()))
        })
    }

    /// True once all have said goodbye, and have had what was for them.
    pub(super) fn is_done(&self) -> bool {
        self.peers.iter().all(|peer| peer.is_closed || (peer.is_gone && !peer.connection.is_writing()))
    }
}

fn for_service(frame: &Frame) -> bool {
    frame.channel == Channel::SERVICE.0
}

fn data(from: usize, to: usize, channel: Channel, message: Message) -> Frame {
    Frame { channel: channel.0, body: message.body, ..note(Kind::Data, from, to, message.head) }
}
