//! Copies bytes between a TLS stream and a plaintext socket.

use crate::connection::wait;
use rustix::event::{PollFd, PollFlags};
use rustls::Connection;
use std::collections::VecDeque;
use std::io::{BufRead, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Number of bytes copied at a time.
const CHUNK_BYTES: usize = 128 << 10;

/// Returns whether a read or write should be retried later.
fn should_retry(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

/// Decrypted bytes that have not yet been forwarded.
#[derive(Default)]
struct Incoming(VecDeque<u8>);

impl Incoming {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decrypts the result of one read from the socket, which is empty at its end. Returns false once the TLS stream has
    /// ended.
    ///
    /// rustls takes 4 KiB at a time, so letting it read from the socket would multiply the system calls.
    fn decrypt(&mut self, tls: &mut Connection, mut ciphertext: &[u8]) -> std::io::Result<bool> {
        loop {
            tls.read_tls(&mut ciphertext)?;
            tls.process_new_packets().map_err(std::io::Error::other)?;
            let is_open = self.take_decrypted(tls);
            if !is_open || ciphertext.is_empty() {
                return Ok(is_open);
            }
        }
    }

    /// Takes the bytes that `tls` has decrypted. Returns false once its stream has ended.
    fn take_decrypted(&mut self, tls: &mut Connection) -> bool {
        let mut reader = tls.reader();
        loop {
            match reader.fill_buf() {
                Ok([]) => return false,
                Ok(bytes) => {
                    let count = bytes.len();
                    self.0.extend(bytes);
                    reader.consume(count);
                }
                // Any other error means that the peer closed without a close_notify.
                Err(error) => return should_retry(&error),
            }
        }
    }

    /// Forwards as much as `plaintext` accepts.
    fn forward(&mut self, mut plaintext: &UnixStream) -> std::io::Result<()> {
        while !self.is_empty() {
            match plaintext.write(self.0.as_slices().0) {
                Ok(count) => self.0.consume(count),
                Err(error) if should_retry(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Copies bytes between the TLS `stream` and `plaintext` until both are closed.
pub(super) fn run(mut tls: Connection, stream: &TcpStream, plaintext: &UnixStream) -> std::io::Result<()> {
    stream.set_nonblocking(true)?;
    plaintext.set_nonblocking(true)?;
    tls.set_buffer_limit(None); // At most one chunk is buffered at a time.
    let (mut socket, mut plaintext_reader) = (stream, plaintext);
    let (mut chunk, mut incoming) = (vec![0; CHUNK_BYTES], Incoming::default());
    // Data may have arrived with the end of the handshake.
    let (mut is_plaintext_open, mut is_stream_open) = (true, incoming.take_decrypted(&mut tls));
    loop {
        incoming.forward(plaintext)?;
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
            if !is_stream_open && !is_full {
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
            match socket.read(&mut chunk) {
                Ok(count) => is_stream_open = incoming.decrypt(&mut tls, &chunk[..count])?,
                Err(error) if should_retry(&error) => {}
                Err(error) => return Err(error),
            }
        }
        if plaintext_events.intersects(PollFlags::IN | PollFlags::HUP) && is_plaintext_open && !is_writing {
            match plaintext_reader.read(&mut chunk) {
                Ok(0) => {
                    is_plaintext_open = false;
                    tls.send_close_notify();
                }
                Ok(count) => tls.writer().write_all(&chunk[..count])?,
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
