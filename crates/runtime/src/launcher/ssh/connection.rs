//! A running login command whose reads fail if it stalls.

use dunlin::comm::time::{Clock, sleep};
use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

/// The interval at which a waiting connection checks whether it was canceled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time to wait for the error message of a failed login, in seconds. A background process, such as an SSH
/// control master, may keep the pipe open.
const STDERR_TIMEOUT: f64 = 1.0;
const CHUNK_BYTES: usize = 1 << 16;

/// The standard input of a command.
pub(super) type Input = Box<dyn Read + Send>;

/// A message from the threads that serve the pipes. An empty chunk ends a stream.
enum Transfer {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    Stdin,
}

/// A child process, which is killed on drop. Reading returns its standard output.
pub(super) struct Connection {
    child: Child,
    transfers: Receiver<Transfer>,
    stdout: Cursor<Vec<u8>>,
    is_stdout_open: bool,
    /// The end of standard error.
    stderr: Vec<u8>,
    is_stderr_open: bool,
    /// The time spent waiting since data last moved. It excludes any time for which this machine was asleep.
    idle: Duration,
    stall_timeout: Duration,
    is_canceled: Arc<AtomicBool>,
}

impl Connection {
    /// Starts `command`. Its waits fail if no data moves for `stall_timeout`, or once `is_canceled` is set.
    pub(super) fn open(
        mut command: Command,
        mut input: Input,
        stall_timeout: Duration,
        is_canceled: Arc<AtomicBool>,
    ) -> io::Result<Connection> {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let (sender, transfers) = sync_channel(16);
        if let (Some(mut stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        {
            spawn_reader(stdout, Transfer::Stdout, sender.clone());
            spawn_reader(stderr, Transfer::Stderr, sender.clone());
            std::thread::spawn(move || {
                let mut chunk = vec![0; CHUNK_BYTES];
                while let Ok(length @ 1..) = input.read(&mut chunk)
                    && stdin.write_all(&chunk[..length]).is_ok()
                {
                    let _ = sender.try_send(Transfer::Stdin); // a full queue shows activity too
                }
            });
        }
        Ok(Connection {
            child,
            transfers,
            stdout: Cursor::default(),
            is_stdout_open: true,
            stderr: Vec::new(),
            is_stderr_open: true,
            idle: Duration::ZERO,
            stall_timeout,
            is_canceled,
        })
    }

    /// Discards any remaining output, and returns the exit status and the end of standard error.
    pub(super) fn finish(mut self) -> io::Result<(ExitStatus, String)> {
        let status = loop {
            match self.child.try_wait()? {
                Some(status) => break status,
                None => self.receive()?,
            }
        };
        let clock = Clock::start();
        while !status.success() && self.is_stderr_open && clock.now().seconds() < STDERR_TIMEOUT {
            self.receive()?;
        }
        Ok((status, String::from_utf8_lossy(&self.stderr).into_owned()))
    }

    /// Waits briefly for the next transfer. It replaces any unread output.
    fn receive(&mut self) -> io::Result<()> {
        if self.is_canceled.load(Ordering::Relaxed) {
            return Err(io::Error::new(ErrorKind::ConnectionAborted, "the connection was canceled"));
        }
        if self.idle > self.stall_timeout {
            let text =
                format!("the connection stalled; no data for {:.0} s", self.stall_timeout.as_secs_f64());
            return Err(io::Error::new(ErrorKind::TimedOut, text));
        }
        let idle = std::mem::take(&mut self.idle);
        match self.transfers.recv_timeout(POLL_INTERVAL) {
            Ok(Transfer::Stdout(chunk)) => {
                (self.is_stdout_open, self.stdout) = (!chunk.is_empty(), Cursor::new(chunk));
            }
            Ok(Transfer::Stderr(chunk)) => {
                self.is_stderr_open = !chunk.is_empty();
                self.stderr.drain(..self.stderr.len().saturating_sub(CHUNK_BYTES));
                self.stderr.extend(chunk);
            }
            Ok(Transfer::Stdin) => {}
            Err(RecvTimeoutError::Timeout) => self.idle = idle + POLL_INTERVAL,
            Err(RecvTimeoutError::Disconnected) => {
                sleep(POLL_INTERVAL / 10); // all pipes are closed, and the process is about to exit
                self.idle = idle + POLL_INTERVAL / 10;
            }
        }
        Ok(())
    }
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.is_stdout_open && self.stdout.position() == self.stdout.get_ref().len() as u64 {
            self.receive()?;
        }
        self.stdout.read(buffer)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let _ = self.child.kill(); // fails only if it has exited
        let _ = self.child.wait();
    }
}

fn spawn_reader(
    mut pipe: impl Read + Send + 'static,
    wrap: fn(Vec<u8>) -> Transfer,
    sender: SyncSender<Transfer>,
) {
    std::thread::spawn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let length = match pipe.read(&mut chunk) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                length => length.unwrap_or(0),
            };
            if sender.send(wrap(chunk[..length].to_vec())).is_err() || length == 0 {
                return;
            }
        }
    });
}
