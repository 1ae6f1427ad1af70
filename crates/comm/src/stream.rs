//! A TCP connection that may be encrypted, before it carries frames between ranks.

use crate::socket::SocketIo;
use crate::tls::TlsSession;
use std::io::{IoSlice, Read, Result, Write};
use std::net::TcpStream;

/// A byte stream that blocks if its socket does. Read until it would block before polling the socket, and flush it after
/// writing, because TLS buffers data in both directions.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) socket: TcpStream,
    pub(crate) tls: Option<Box<TlsSession>>,
}

impl Stream {
    pub(crate) fn new(socket: TcpStream, tls: Option<TlsSession>) -> Stream {
        Stream { socket, tls: tls.map(Box::new) }
    }
}

impl Read for Stream {
    fn read(&mut self, into: &mut [u8]) -> Result<usize> {
        let mut socket = SocketIo::new(&self.socket);
        match &mut self.tls {
            Some(tls) => tls.read(socket, into),
            None => socket.read(into),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let mut socket = SocketIo::new(&self.socket);
        match &mut self.tls {
            Some(tls) => tls.write(socket, &[IoSlice::new(bytes)]),
            None => socket.write(bytes),
        }
    }

    fn flush(&mut self) -> Result<()> {
        self.tls.as_mut().map_or(Ok(()), |tls| tls.flush(SocketIo::new(&self.socket)))
    }
}
