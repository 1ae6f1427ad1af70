//! The TCP connections from one rank to all others, and the queue of frames received on them.
//!
//! The thread that holds the lock on the [`Mesh`] performs I/O in both directions and runs the rank's
//! [`Service`] (its request handler). That is the rank's own thread while it sends or waits, and the
//! background I/O thread otherwise.

use crate::connection::{Connection, ReadOutcome, ReceivePool, control_frame, wait};
use crate::failure_detector::{DetectorState, drain_waker};
use crate::message::{Channel, Message, Outbox, Service};
use crate::wire::{Frame, Kind};
use crate::{Error, Result, Time};
use rustix::event::{PollFd, PollFlags};
use std::collections::VecDeque;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// With at most this many peers, polling reads from each connection directly. With more, a single `poll`
/// system call first finds the connections that are ready.
const MAX_PEERS_POLLED_BY_READ: usize = 2;

/// The time without requests after which a service counts as idle.
const SERVICE_IDLE_TIME: Duration = Duration::from_secs(1);

/// One peer of the mesh.
struct Peer {
    rank: usize,
    connection: Connection,
    /// Number of data frames sent to this peer.
    sent: u64,
    /// Number of data frames received from this peer.
    received: u64,
    /// A split message that is still being received.
    partial: Option<Frame>,
    /// Whether the peer has sent a *goodbye*, the frame that announces a clean shutdown. It then sends
    /// nothing more and may close its end.
    sent_goodbye: bool,
    is_closed: bool,
}

/// All connections of a process.
pub(super) struct Mesh {
    rank: usize,
    peers: Vec<Peer>,
    /// Index of each rank in `peers`, or `None` for this rank.
    peer_indices: Vec<Option<usize>>,
    shared: Arc<DetectorState>,
    pool: ReceivePool,
    /// Received frames, excluding those that the service handled.
    pub(super) ready: VecDeque<Frame>,
    service: Option<Box<dyn Service>>,
    /// When the service last received a request.
    last_request: Option<Time>,
    /// An error that the service returned and the rank's thread has not yet seen.
    error: Option<Error>,
    pub(super) bytes_sent: u64,
}

impl Mesh {
    pub(super) fn new(
        rank: usize,
        connections: Vec<(usize, Connection)>,
        shared: Arc<DetectorState>,
    ) -> Mesh {
        let mut peer_indices = vec![None; connections.len() + 1];
        let peer = |(index, (rank, connection)): (usize, (usize, Connection))| {
            peer_indices[rank] = Some(index);
            Peer {
                rank,
                connection,
                sent: 0,
                received: 0,
                partial: None,
                sent_goodbye: false,
                is_closed: false,
            }
        };
        let peers = connections.into_iter().enumerate().map(peer).collect();
        let mut mesh = Mesh {
            rank,
            peers,
            peer_indices,
            shared,
            pool: ReceivePool::default(),
            ready: VecDeque::new(),
            service: None,
            error: None,
            bytes_sent: 0,
            last_request: None,
        };
        mesh.poll_each_peer();
        mesh
    }

    /// Returns and clears the pending error of the service.
    pub(super) fn check(&mut self) -> Result<()> {
        self.error.take().map_or(Ok(()), Err)
    }

    /// Stores `error` for the rank's thread, unless another error is pending.
    pub(super) fn store_error(&mut self, error: Error) {
        self.error.get_or_insert(error);
    }

    pub(super) fn has_service(&self) -> bool {
        self.service.is_some()
    }

    /// Returns whether the service has recently received a request. Most runs have one that only handles rare stops.
    pub(super) fn is_serving(&self) -> bool {
        self.last_request.is_some_and(|time| self.shared.clock().now().since(time) < SERVICE_IDLE_TIME)
    }

    /// Installs the service that `make_service` builds from the previous one, and passes it the requests that
    /// arrived earlier.
    pub(super) fn install(
        &mut self,
        make_service: &mut dyn FnMut(Option<Box<dyn Service>>) -> Box<dyn Service>,
    ) {
        self.service = Some(make_service(self.service.take()));
        let (early_requests, rest) =
            std::mem::take(&mut self.ready).into_iter().partition(is_service_request);
        self.ready = rest;
        for frame in early_requests {
            self.dispatch(frame);
        }
    }

    /// Returns whether any connection has unwritten data.
    pub(super) fn is_writing(&self) -> bool {
        self.peers.iter().any(|peer| peer.connection.is_writing())
    }

    /// Returns the socket of each open connection, and the events that let it make progress.
    pub(super) fn interests(&self) -> Vec<(Arc<TcpStream>, PollFlags)> {
        self.peers.iter().filter(|peer| !peer.is_closed).map(|peer| peer.connection.interest()).collect()
    }

    /// Reads and writes every connection once without blocking. Returns whether anything arrived.
    pub(super) fn poll(&mut self) -> bool {
        if self.peers.len() > MAX_PEERS_POLLED_BY_READ {
            return self.wait(Duration::ZERO, None);
        }
        self.poll_each_peer()
    }

    fn poll_each_peer(&mut self) -> bool {
        let active_peers = (0..self.peers.len()).filter(|&index| self.poll_peer(index)).count();
        active_peers > 0
    }

    /// Waits until a connection is ready, the `waker` is signaled or `timeout` passes, then reads and writes
    /// the ready connections. Returns whether anything arrived.
    pub(super) fn wait(&mut self, timeout: Duration, waker: Option<&UnixStream>) -> bool {
        let open_peers: Vec<usize> =
            (0..self.peers.len()).filter(|&index| !self.peers[index].is_closed).collect();
        let mut sources = Vec::with_capacity(open_peers.len() + 1);
        for &index in &open_peers {
            let connection = &self.peers[index].connection;
            let write_flag = if connection.is_writing() { PollFlags::OUT } else { PollFlags::empty() };
            sources.push(PollFd::new(connection.stream(), PollFlags::IN | write_flag));
        }
        sources.extend(waker.map(|waker| PollFd::new(waker, PollFlags::IN)));
        wait(&mut sources, timeout);
        let is_ready = |source: &PollFd<'_>| !source.revents().is_empty();
        let ready: Vec<bool> = sources.iter().map(is_ready).collect();
        if let (Some(waker), Some(true)) = (waker, ready.last()) {
            drain_waker(waker);
        }
        let active_peers = open_peers
            .into_iter()
            .zip(ready)
            .filter(|&(index, ready)| ready && self.poll_peer(index))
            .count();
        active_peers > 0
    }

    /// Returns the index of the peer on which a wait for `from` (or for any rank) may block in a read.
    /// Returns `None` if blocking would delay a queued write, or an awaited frame from another peer.
    pub(super) fn blocking_peer(&self, from: Option<usize>) -> Option<usize> {
        let index = match from {
            Some(rank) => self.peer_indices.get(rank).copied().flatten()?,
            None => self.peers.iter().position(|peer| !peer.is_closed)?,
        };
        let can_block = |(other, peer): (usize, &Peer)| match peer.is_closed {
            true => other != index,
            false => !peer.connection.is_writing() && (other == index || from.is_some()),
        };
        self.peers.iter().enumerate().all(can_block).then_some(index)
    }

    /// Writes and reads one connection without blocking, and reports it if it is broken. Returns whether
    /// anything arrived.
    fn poll_peer(&mut self, index: usize) -> bool {
        let peer = &mut self.peers[index];
        if peer.is_closed {
            return false;
        }
        // Data that the peer sent before closing is still valid, so leave a write error for the read to
        // detect.
        let _ = peer.connection.flush();
        let first_new = self.ready.len();
        let outcome = peer.connection.read_frames(&mut self.pool, &mut self.ready);
        self.handle_read(index, first_new, outcome)
    }

    /// Blocks in a read from peer `index` for at most [`READ_TIMEOUT`](crate::connection::READ_TIMEOUT).
    pub(super) fn read_blocking(&mut self, index: usize) {
        let first_new = self.ready.len();
        let outcome = self.peers[index].connection.read_frames_blocking(&mut self.pool, &mut self.ready);
        self.handle_read(index, first_new, outcome);
    }

    /// Handles the `outcome` of a read from peer `index`, whose frames start at `ready[first_new]`. Returns
    /// whether anything arrived.
    fn handle_read(&mut self, index: usize, first_new: usize, outcome: Result<ReadOutcome>) -> bool {
        if outcome.is_err() {
            self.ready.truncate(first_new); // These frames have not been validated.
        }
        let cause = match outcome {
            Ok(ReadOutcome::WouldBlock) => return false,
            Ok(ReadOutcome::Data) => self.accept_frames(index, first_new).err(),
            Ok(ReadOutcome::Closed) | Err(Error::Io { .. }) => Some("its connection closed".to_string()),
            Err(error) => Some(format!("it sent rank {} a {error}", self.rank)),
        };
        let Some(cause) = cause else { return true };
        let peer = &mut self.peers[index];
        peer.is_closed = true;
        peer.connection.discard_queue();
        if !peer.sent_goodbye {
            self.shared.suspect(peer.rank, cause);
        }
        true
    }

    /// Validates the frames of peer `index`, which start at `ready[first]`. Keeps data frames and passes
    /// requests to the service.
    fn accept_frames(&mut self, index: usize, first: usize) -> std::result::Result<(), String> {
        let mut position = first;
        // Visit only the frames that were read, because the service may append messages to its own rank after
        // them.
        for _ in first..self.ready.len() {
            let Some(frame) = self.ready.get_mut(position) else { break };
            let (peer, rank) = (&mut self.peers[index], self.rank);
            let is_data = frame.kind == Kind::Data && usize::from(frame.from) == peer.rank;
            if is_data && frame.sequence == peer.received + 1 {
                peer.received += 1;
                frame.sequence = 0; // Zero marks the sequence number as checked.
                if frame.rest > 0 || peer.partial.is_some() {
                    match self.ready.remove(position).map_or(Ok(None), |frame| frame.join(&mut peer.partial))
                    {
                        Ok(Some(message)) => self.ready.insert(position, message),
                        Ok(None) => continue,
                        Err(error) => {
                            self.ready.truncate(position);
                            return Err(format!("it sent rank {rank} a {error}"));
                        }
                    }
                }
                match self.service.is_some() && is_service_request(&self.ready[position]) {
                    true => self.ready.remove(position).into_iter().for_each(|frame| self.dispatch(frame)),
                    false => position += 1,
                }
            } else if frame.kind == Kind::Goodbye {
                peer.sent_goodbye = true;
                self.ready.remove(position);
            } else {
                let (kind, from, sequence, received) =
                    (frame.kind, frame.from, frame.sequence, peer.received);
                self.ready.truncate(position);
                let description = format!("it sent rank {rank} a frame of kind {kind:?} from rank {from}");
                return Err(if is_data {
                    format!("{description} with sequence number {sequence} after {received}")
                } else {
                    description
                });
            }
        }
        Ok(())
    }

    /// Passes `frame` to the service, followed by any requests that the service sends to itself.
    fn dispatch(&mut self, frame: Frame) {
        self.last_request = Some(self.shared.clock().now());
        let mut requests = VecDeque::from([frame]);
        while let Some(Frame { from, head, body, .. }) = requests.pop_front() {
            let Some(service) = &mut self.service else { return };
            let mut outbox = Outbox::new();
            let outcome = service.handle(Message { from: from.into(), head, body }, &mut outbox);
            let outcome = outcome.and_then(|()| {
                outbox.into_iter().try_for_each(|(to, channel, message)| {
                    let frame = data_frame(self.rank, to, channel, message);
                    if to == self.rank && channel == Channel::SERVICE {
                        requests.push_back(frame);
                        return Ok(());
                    }
                    self.push(frame)
                })
            });
            outcome.unwrap_or_else(|error| self.store_error(error));
        }
    }

    /// Queues a data frame. A frame for this rank is delivered immediately, and a frame for a closed peer is
    /// dropped.
    pub(super) fn push(&mut self, mut frame: Frame) -> Result<()> {
        if usize::from(frame.to) == self.rank {
            frame.sequence = 0;
            match self.service.is_some() && is_service_request(&frame) {
                true => self.dispatch(frame),
                false => self.ready.push_back(frame),
            }
            return Ok(());
        }
        let Some(index) = self.peer_indices.get(usize::from(frame.to)).copied().flatten() else {
            return Err(Error::BadFrame(format!(
                "destination rank {} does not exist in a cluster of {} ranks",
                frame.to,
                self.peer_indices.len()
            )));
        };
        frame.split().try_for_each(|part| {
            self.peers[index].sent += 1;
            self.write(index, Frame { sequence: self.peers[index].sent, ..part })
        })
    }

    fn write(&mut self, index: usize, frame: Frame) -> Result<()> {
        let peer = &mut self.peers[index];
        if peer.is_closed {
            return Ok(());
        }
        let bytes = frame.wire_bytes() as u64;
        match peer.connection.push(frame) {
            Err(Error::Io { .. }) => {} // The next read detects the broken connection.
            outcome => outcome?,
        }
        self.bytes_sent += bytes;
        Ok(())
    }

    /// Notifies all peers that this rank will send nothing more.
    pub(super) fn send_goodbye(&mut self) -> Result<()> {
        (0..self.peers.len()).try_for_each(|index| {
            self.write(index, control_frame(Kind::Goodbye, self.rank, self.peers[index].rank, Vec::new()))
        })
    }

    /// Returns whether every peer has sent a goodbye and all queued data is written. That never holds if a peer has
    /// closed its connection without a goodbye, but the failure detector then reports a failure within about a second.
    pub(super) fn is_done(&self) -> bool {
        self.peers.iter().all(|peer| peer.sent_goodbye && (peer.is_closed || !peer.connection.is_writing()))
    }
}

fn is_service_request(frame: &Frame) -> bool {
    frame.channel == Channel::SERVICE.0
}

fn data_frame(from: usize, to: usize, channel: Channel, message: Message) -> Frame {
    Frame { channel: channel.0, body: message.body, ..control_frame(Kind::Data, from, to, message.head) }
}
