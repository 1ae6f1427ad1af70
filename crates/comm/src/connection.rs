//! Non-blocking framed I/O on one socket.
//!
//! Large bodies are read directly into the receiver's buffer and written directly from the sender's. Small
//! frames go through a staging buffer, many per system call. The checksum is computed incrementally as bytes
//! arrive, while they are still in the CPU cache.

mod reader;

use crate::socket::SocketIo;
use crate::stream::Stream;
use crate::tls::TlsSession;
use crate::wire::{Frame, HEADER_BYTES, Kind};
use crate::{Buffer, Error, Result};
use reader::Reader;
pub(crate) use reader::ReceivePool;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of frames in one vectored write. macOS rejects a write of 2 GiB or more, which eight frames
/// can reach.
const MAX_FRAMES_PER_WRITE: usize = if cfg!(target_os = "macos") { 7 } else { 8 };
/// Frames up to this size are copied into one buffer, which is cheaper than a vectored write of the header,
/// head and body.
const SMALL_FRAME_BYTES: usize = 1 << 10;
/// Approximate timeout of [`Connection::read_frames_blocking`]. The kernel rounds it to timer ticks.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_millis(4);

/// The result of reading from a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadOutcome {
    /// Some bytes arrived.
    Data,
    /// Nothing has arrived.
    WouldBlock,
    /// The peer has closed the connection.
    Closed,
}

impl ReadOutcome {
    /// Classifies the result of a read.
    fn of(result: io::Result<usize>) -> Result<ReadOutcome> {
        match result {
            Ok(0) => Ok(ReadOutcome::Closed),
            Ok(_) => Ok(ReadOutcome::Data),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(ReadOutcome::WouldBlock),
            Err(source) => Err(Error::Io { what: "reading".into(), source }),
        }
    }
}

/// Waits until one of `sources` is ready or `timeout` has passed. An interrupted wait counts as ready.
pub(crate) fn wait(sources: &mut [PollFd<'_>], timeout: Duration) {
    let timeout = timeout.min(Duration::from_secs(3600)); // Very long timeouts overflow the OS type.
    let timespec = Timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: i64::from(timeout.subsec_nanos()) };
    let _ = poll(sources, Some(&timespec)); // Errors surface when the source is read.
}

/// Creates a pair of connected Unix sockets.
pub(crate) fn socket_pair() -> Result<(UnixStream, UnixStream)> {
    let (first, second) = UnixStream::pair().map_err(Error::io("creating a socket pair"))?;
    #[cfg(target_os = "macos")]
    for socket in [&first, &second] {
        let _ = rustix::net::sockopt::set_socket_nosigpipe(socket, true);
    }
    Ok((first, second))
}

/// A queued frame and the number of bytes already written.
struct Outgoing {
    header: [u8; HEADER_BYTES],
    frame: Frame,
    written: usize,
}

impl Outgoing {
    /// Returns the unwritten bytes as up to three slices.
    fn slices_to_write(&self) -> impl Iterator<Item = &[u8]> {
        let mut skip = self.written;
        [&self.header[..], &self.frame.head[..], self.frame.body.bytes()].into_iter().filter_map(
            move |bytes| {
                let rest = &bytes[skip.min(bytes.len())..];
                skip = skip.saturating_sub(bytes.len());
                (!rest.is_empty()).then_some(rest)
            },
        )
    }
}

/// Whether sockets stay in blocking mode, which saves [`Connection::read_frames_blocking`] a system call. All
/// other reads and writes then pass `MSG_DONTWAIT`. That does not work on macOS, which ignores the flag when
/// a send buffer is full.
const BLOCKING_SOCKETS: bool = !cfg!(target_os = "macos");

/// Returns the result of a write, or the default value if it would block.
fn unless_blocked<T: Default>(outcome: io::Result<T>) -> Result<T> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(T::default()),
        outcome => outcome.map_err(|source| Error::Io { what: "writing".into(), source }),
    }
}

/// Returns the number of bytes of `slices` that the connection accepts without blocking.
fn write(socket: &TcpStream, tls: Option<&mut TlsSession>, slices: &[IoSlice]) -> Result<usize> {
    let mut socket = SocketIo::nonblocking(socket);
    unless_blocked(match tls {
        Some(tls) => tls.write(socket, slices),
        None => socket.write_vectored(slices),
    })
}

/// A connection to one peer, with its read state and write queue.
pub(crate) struct Connection {
    stream: Arc<TcpStream>,
    tls: Option<Box<TlsSession>>,
    reader: Reader,
    queue: VecDeque<Outgoing>,
}

impl Connection {
    /// Takes over a stream after its handshake. Read from the connection once before polling its socket, because TLS may
    /// have received frames together with the handshake.
    pub(crate) fn new(Stream { socket: stream, tls }: Stream) -> Result<Connection> {
        stream
            .set_nonblocking(!BLOCKING_SOCKETS)
            .map_err(Error::io("setting the blocking mode of a connection"))?;
        // Ignore errors: the call fails only if the peer has already disconnected, and the standard library
        // also sets this option on new sockets.
        #[cfg(target_os = "macos")]
        let _ = rustix::net::sockopt::set_socket_nosigpipe(&stream, true);
        // A non-blocking socket needs no timeout, and macOS cannot set one after the peer has disconnected.
        if BLOCKING_SOCKETS {
            stream.set_read_timeout(Some(READ_TIMEOUT)).map_err(Error::io("setting SO_RCVTIMEO"))?;
        }
        let _ = stream.set_nodelay(true); // This can fail if the peer has disconnected, which a read detects.
        Ok(Connection { stream: Arc::new(stream), tls, reader: Reader::new(), queue: VecDeque::new() })
    }

    /// Returns whether both ends have the same IP address and need no encryption.
    pub(crate) fn is_same_host(&self) -> bool {
        let (Ok(local), Ok(remote)) = (self.stream.local_addr(), self.stream.peer_addr()) else {
            return false;
        };
        local.ip() == remote.ip() && self.tls.is_none()
    }

    /// Queues `frame`. If the queue was empty, writes as much as the socket accepts.
    ///
    /// # Errors
    /// Returns [`Error::BadFrame`] if the frame exceeds a limit, or [`Error::Io`] if the connection is
    /// broken.
    pub(crate) fn push(&mut self, frame: Frame) -> Result<()> {
        let header = frame.encode_header()?;
        let was_empty = self.queue.is_empty();
        let written = if was_empty && frame.wire_bytes() <= SMALL_FRAME_BYTES {
            self.write_small(&header, &frame)?
        } else {
            0
        };
        if written < frame.wire_bytes() {
            self.queue.push_back(Outgoing { header, frame, written });
        }
        if was_empty { self.flush() } else { Ok(()) }
    }

    /// Writes a small frame from one contiguous buffer and returns the number of bytes written.
    fn write_small(&mut self, header: &[u8; HEADER_BYTES], frame: &Frame) -> Result<usize> {
        let mut bytes = [0; SMALL_FRAME_BYTES];
        let (head, body) = (&frame.head[..], frame.body.bytes());
        let body_start = HEADER_BYTES + head.len();
        bytes[..HEADER_BYTES].copy_from_slice(header);
        bytes[HEADER_BYTES..body_start].copy_from_slice(head);
        bytes[body_start..][..body.len()].copy_from_slice(body);
        write(&self.stream, self.tls.as_deref_mut(), &[IoSlice::new(&bytes[..body_start + body.len()])])
    }

    /// Writes as much of the queue as the socket accepts.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the connection is broken.
    pub(crate) fn flush(&mut self) -> Result<()> {
        while !self.queue.is_empty() {
            let mut slices = [IoSlice::new(&[]); 3 * MAX_FRAMES_PER_WRITE];
            let mut slice_count = 0;
            for bytes in self.queue.iter().take(MAX_FRAMES_PER_WRITE).flat_map(Outgoing::slices_to_write) {
                slices[slice_count] = IoSlice::new(bytes);
                slice_count += 1;
            }
            match write(&self.stream, self.tls.as_deref_mut(), &slices[..slice_count])? {
                0 => return Ok(()),
                count => self.advance_queue(count),
            }
        }
        unless_blocked(self.tls.as_mut().map_or(Ok(()), |tls| tls.flush(SocketIo::nonblocking(&self.stream))))
    }

    /// Removes `count` written bytes from the front of the queue.
    fn advance_queue(&mut self, mut count: usize) {
        while let Some(first) = self.queue.front_mut() {
            let remaining = first.frame.wire_bytes() - first.written;
            if count < remaining {
                first.written += count;
                return;
            }
            count -= remaining;
            self.queue.pop_front();
        }
    }

    /// Returns whether any queued data is unwritten.
    pub(crate) fn is_writing(&self) -> bool {
        !self.queue.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.needs_flush())
    }

    /// Discards the write queue.
    pub(crate) fn discard_queue(&mut self) {
        self.queue.clear();
        self.tls.iter_mut().for_each(|tls| tls.discard_unsent());
    }

    /// Reads once without blocking and appends the complete frames to `ready`.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read_frames`].
    pub(crate) fn read_frames(
        &mut self,
        pool: &mut ReceivePool,
        ready: &mut VecDeque<Frame>,
    ) -> Result<ReadOutcome> {
        self.read(false, pool, ready)
    }

    /// Reads like [`Connection::read_frames`], but blocks until data arrives or [`READ_TIMEOUT`] passes.
    ///
    /// # Errors
    /// Returns the errors of [`Reader::read_frames`].
    pub(crate) fn read_frames_blocking(
        &mut self,
        pool: &mut ReceivePool,
        ready: &mut VecDeque<Frame>,
    ) -> Result<ReadOutcome> {
        if !BLOCKING_SOCKETS {
            wait(&mut [PollFd::new(&self.stream, PollFlags::IN)], READ_TIMEOUT);
        }
        self.read(true, pool, ready)
    }

    /// Reads at most once from the socket. No complete TLS record stays buffered, since polling would not report it.
    fn read(
        &mut self,
        may_block: bool,
        pool: &mut ReceivePool,
        ready: &mut VecDeque<Frame>,
    ) -> Result<ReadOutcome> {
        let mut socket =
            if may_block { SocketIo::new(&self.stream) } else { SocketIo::nonblocking(&self.stream) };
        let Some(tls) = &mut self.tls else { return self.reader.read_frames(&mut socket, pool, ready) };
        let mut outcome = self.reader.drain(tls.buffered(), pool, ready)?;
        if outcome == ReadOutcome::WouldBlock {
            outcome = ReadOutcome::of(tls.receive(socket))?;
            self.reader.drain(tls.buffered(), pool, ready)?;
        }
        Ok(outcome)
    }

    pub(crate) fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Returns the socket and the events to wait for, for a thread that waits without access to this connection.
    pub(crate) fn interest(&self) -> (Arc<TcpStream>, PollFlags) {
        (self.stream.clone(), if self.is_writing() { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN })
    }
}

/// Creates a frame without a body, for the link's own use.
pub(crate) fn control_frame(kind: Kind, from: usize, to: usize, head: Vec<u8>) -> Frame {
    let body = Arc::new(Buffer::new());
    Frame { kind, from: from as u16, to: to as u16, channel: 0, rest: 0, sequence: 0, head, body }
}

#[cfg(test)]
mod tests;
