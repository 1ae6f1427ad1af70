//! Reads and writes on a TCP socket that can be made non-blocking per call, and never raise SIGPIPE. The program may
//! have enabled that signal so that it exits when its standard output closes.

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvFlags, SendAncillaryBuffer, SendFlags, recv, recvmsg, send, sendmsg,
};
use std::io::{ErrorKind, IoSlice, IoSliceMut, Read, Result, Write};
use std::net::TcpStream;

/// A borrowed socket, and whether its reads and writes may block.
#[derive(Clone, Copy)]
pub(crate) struct SocketIo<'a> {
    socket: &'a TcpStream,
    may_block: bool,
}

impl<'a> SocketIo<'a> {
    /// Returns a handle that blocks if the socket is in blocking mode.
    pub(crate) fn new(socket: &'a TcpStream) -> SocketIo<'a> {
        SocketIo { socket, may_block: true }
    }

    /// Returns a handle that never blocks. On macOS, writes also need the socket to be in non-blocking mode.
    pub(crate) fn nonblocking(socket: &'a TcpStream) -> SocketIo<'a> {
        SocketIo { socket, may_block: false }
    }

    fn receive_flags(self) -> RecvFlags {
        if self.may_block { RecvFlags::empty() } else { RecvFlags::DONTWAIT }
    }

    #[cfg(not(target_os = "macos"))]
    fn send_flags(self) -> SendFlags {
        if self.may_block { SendFlags::NOSIGNAL } else { SendFlags::NOSIGNAL | SendFlags::DONTWAIT }
    }

    /// Returns no flags, because macOS uses socket options instead.
    #[cfg(target_os = "macos")]
    fn send_flags(self) -> SendFlags {
        SendFlags::empty()
    }
}

/// Repeats a system call that a signal has interrupted.
fn retry(call: impl FnMut() -> rustix::io::Result<usize>) -> Result<usize> {
    rustix::io::retry_on_intr(call).map_err(|errno| match errno {
        // macOS reports a temporary shortage of network buffers as an error.
        Errno::NOBUFS if cfg!(target_os = "macos") => ErrorKind::WouldBlock.into(),
        errno => errno.into(),
    })
}

impl Read for SocketIo<'_> {
    fn read(&mut self, into: &mut [u8]) -> Result<usize> {
        retry(|| Ok(recv(self.socket, &mut *into, self.receive_flags())?.1))
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> Result<usize> {
        let mut ancillary = RecvAncillaryBuffer::default();
        retry(|| Ok(recvmsg(self.socket, buffers, &mut ancillary, self.receive_flags())?.bytes))
    }
}

impl Write for SocketIo<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        retry(|| send(self.socket, bytes, self.send_flags()))
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> Result<usize> {
        match slices {
            [bytes] => self.write(bytes),
            _ => {
                retry(|| sendmsg(self.socket, slices, &mut SendAncillaryBuffer::default(), self.send_flags()))
            }
        }
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}
