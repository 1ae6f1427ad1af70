//! Copies bytes between a TLS stream and a plaintext socket.

use crate::connection::wait;
use rustix::event::{PollFd, PollFlags};
use rustls::Connection;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Number of bytes copied at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// Returns whether a read or write should be retried later.
fn should_retry(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

/// Decrypted bytes that have not yet been forwarded.
struct Incoming {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
}

impl Incoming {
    fn new() -> Incoming {
        Incoming { bytes: vec![0; CHUNK_BYTES], start: 0, end: 0 }
    }

    fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Forwards as much decrypted data as `plaintext` accepts. Returns false once the TLS stream has ended.
    fn forward(&mut self, tls: &mut Connection, mut plaintext: &UnixStream) -> std::io::Result<bool> {
        loop {
            if self.is_empty() {
                match tls.reader().read(&mut self.bytes) {
                    Ok(0) => return Ok(false),
                    Ok(count) => (self.start, self.end) = (0, count),
                    Err(error) if should_retry(&error) => return Ok(true),
                    Err(_) => return Ok(false), // The peer closed without a close_notify.
                }
            }
            match plaintext.write(&self.bytes[self.start..self.end]) {
                Ok(count) => self.start += count,
                Err(error) if should_retry(&error) => return Ok(true),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Copies bytes between the TLS `stream` and `plaintext` until both are closed.
pub(super) fn run(mut tls: Connection, stream: &TcpStream, plaintext: &UnixStream) -> std::io::Result<()> {
    stream.set_nonblocking(true)?;
    plaintext.set_nonblocking(true)?;
    tls.set_buffer_limit(None); // At most one chunk is buffered at a time.
    let (mut socket, mut plaintext_reader) = (stream, plaintext);
    let (mut outgoing, mut incoming) = (vec![0; CHUNK_BYTES], Incoming::new());
    let (mut is_plaintext_open, mut is_stream_open) = (true, true);
    loop {
        is_stream_open &= incoming.forward(&mut tls, plaintext)?;
        while tls.wants_write() {
            match tls.write_tls(&mut socket) {
                Ok(_) => {}
                Err(error) if should_retry(&error) => break,
                Err(error) => return Err(error),
            }
        }
        let (is_full, is_writing) = (!incoming.is_empty(), tls.wants_write());
        if !is_stream_open && !is_full {
            let _ = plaintext.shutdown(Shutdown::Write); // It may already be closed.
        }
        if !is_plaintext_open && !is_writing {
            let _ = stream.shutdown(Shutdown::Write);
            if !is_stream_open {
                return Ok(());
            }
        }
        let mut sources = [
            PollFd::new(stream, poll_flags(is_stream_open && !is_full, is_writing)),
            PollFd::new(plaintext, poll_flags(is_plaintext_open && !is_writing, is_full)),
        ];
        wait(&mut sources, Duration::from_secs(3600));
        let [stream_events, plaintext_events] = sources.map(|source| source.revents());
        if !is_plaintext_open && !is_writing && plaintext_events.contains(PollFlags::HUP) {
            return Ok(()); // The local side has closed and will read nothing more.
        }
        if stream_events.intersects(PollFlags::IN | PollFlags::HUP | PollFlags::ERR)
            && is_stream_open
            && !is_full
        {
            match tls.read_tls(&mut socket) {
                Ok(_) => {
                    tls.process_new_packets().map_err(std::io::Error::other)?;
                }
                Err(error) if should_retry(&error) => {}
                Err(error) => return Err(error),
            }
        }
        if plaintext_events.intersects(PollFlags::IN | PollFlags::HUP) && is_plaintext_open && !is_writing {
            match plaintext_reader.read(&mut outgoing) {
                Ok(0) => {
                    is_plaintext_open = false;
                    tls.send_close_notify();
                }
                Ok(count) => tls.writer().write_all(&outgoing[..count])?,
                Err(error) if should_retry(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn poll_flags(reads: bool, writes: bool) -> PollFlags {
    let reads = if reads { PollFlags::IN } else { PollFlags::empty() };
    reads | if writes { PollFlags::OUT } else { PollFlags::empty() }
}
