//! Tells a `SIGINT` to the whole process group, such as Ctrl-C in a terminal, from one to this process alone.
//!
//! The signal itself does not reveal that. A *probe* in the same group does: it is a `cat` process, which stops
//! echoing once `SIGINT` has terminated it.

use crate::process::ignore_signal;
use crate::time::sleep;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The time that a sender may take between signaling this process and its group, as `timeout` does.
const GROUP_DELAY: Duration = Duration::from_millis(100);
const ECHO_TIMEOUT: Duration = Duration::from_secs(5);

/// A process in this process group, which exits when this value is dropped.
#[derive(Debug)]
pub struct GroupProbe(UnixStream);

impl GroupProbe {
    /// Starts the probe. It is not a child of this process, so that tools do not take it for a worker.
    ///
    /// # Errors
    /// Returns an error if `cat` cannot be started.
    #[expect(unsafe_code, reason = "no safe interface starts a grandchild with the default signal actions")]
    pub fn start() -> io::Result<GroupProbe> {
        let (socket, peer) = UnixStream::pair()?;
        socket.set_read_timeout(Some(ECHO_TIMEOUT))?;
        let mut command = Command::new("cat");
        command.stdin(OwnedFd::from(peer.try_clone()?)).stdout(OwnedFd::from(peer)).stderr(Stdio::null());
        // SAFETY: the closure runs in a child with a single thread, and calls only async-signal-safe functions.
        unsafe {
            command.pre_exec(|| match libc::fork() {
                -1 => Err(io::Error::last_os_error()),
                0 => {
                    [libc::SIGHUP, libc::SIGTERM, libc::SIGUSR1].into_iter().for_each(ignore_signal);
                    Ok(())
                }
                _ => libc::_exit(0),
            });
        }
        command.status().map(|_| GroupProbe(socket))
    }

    /// Returns whether the group has received no `SIGINT` since the probe started. Call it after this
    /// process has received one.
    pub fn is_group_unsignaled(&mut self) -> bool {
        sleep(GROUP_DELAY);
        self.0.write_all(b"?").and_then(|()| self.0.read_exact(&mut [0])).is_ok()
    }
}
