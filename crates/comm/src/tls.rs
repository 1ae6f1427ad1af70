//! TLS 1.3 between hosts, authenticated with a shared secret.
//!
//! There are no certificates to distribute. Every process generates its own key, and both sides prove that
//! they know the run's token. The proof is an HMAC of keying material exported from the connection (RFC
//! 5705). A man in the middle has two connections with different keying material and so cannot relay either
//! proof. The token itself is sent only afterwards, in the encrypted hello.
//!
//! The thread that uses a connection also encrypts its traffic. No `close_notify` is sent, because frames have lengths
//! and ranks announce their shutdown.

mod config;

use crate::Error;
use crate::socket::SocketIo;
use config::{CONFIGS, Configs};
use ring::hmac;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, Connection, ServerConnection};
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::time::Duration;

/// Minimum length of the authentication token for TLS. An attacker who records or intercepts a handshake
/// could brute-force a shorter token.
pub(crate) const MIN_TOKEN_LENGTH: usize = 16;
/// The first bytes of an alert, with which a TLS server replies to plaintext.
pub(crate) const ALERT_PREFIX: [u8; 2] = [21, 3];

/// The timeout for each read or write of a client's handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of one read or write of ciphertext, which keeps it in the CPU cache.
const MAX_CHUNK_BYTES: usize = 128 << 10;
/// The initial size of the receive buffer. It grows only on connections that fill it.
const MIN_CHUNK_BYTES: usize = 4 << 10;
const PROOF_BYTES: usize = 32;

/// Returns the error for a plaintext connection on which `peer` has sent an alert.
pub(crate) fn tls_required(peer: &str) -> Error {
    Error::Launch(format!("{peer} requires TLS; remove --insecure on this host, and pass the run's token"))
}

/// The side of a connection. The discriminant is part of the authentication proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Client,
    Server,
}

/// The TLS state of one socket. It transfers no data until the peer has proved that it knows the token.
pub(crate) struct TlsSession {
    connection: Connection,
    /// `None` once the peer is authenticated.
    authentication: Option<Authentication>,
    /// The receive buffer. rustls takes 4 KiB at a time, so letting it read from the socket would multiply the system
    /// calls.
    ciphertext: Vec<u8>,
    /// The part of `ciphertext` that has not been passed to rustls.
    unread: Range<usize>,
}

/// The progress of the exchange of proofs.
struct Authentication {
    side: Side,
    key: hmac::Key,
    has_sent_proof: bool,
    peer_proof: Vec<u8>,
}

impl TlsSession {
    /// Performs the client's handshake.
    ///
    /// # Blocking
    /// Blocks until both sides are authenticated, or for a few seconds.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if the peer has another token or does not use TLS, or [`Error::Io`] for a
    /// timeout or a broken connection, which the caller may retry.
    pub(crate) fn connect(socket: &TcpStream, token: &str) -> crate::Result<TlsSession> {
        let connect = || {
            socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
            socket.set_write_timeout(Some(HANDSHAKE_TIMEOUT))?;
            let mut session = TlsSession::new(socket, Side::Client, token)?;
            session.authenticate(SocketIo::new(socket)).map(|()| session)
        };
        connect().map_err(handshake_error)
    }

    /// Creates the server's side. Its reads perform the handshake, so they need not block.
    pub(crate) fn accept(socket: &TcpStream, token: &str) -> io::Result<TlsSession> {
        TlsSession::new(socket, Side::Server, token)
    }

    fn new(socket: &TcpStream, side: Side, token: &str) -> io::Result<TlsSession> {
        socket.set_nodelay(true)?;
        let Configs { client, server } = CONFIGS.as_ref().map_err(|error| io::Error::other(error.clone()))?;
        let name = ServerName::try_from("dunlin").map_err(io::Error::other)?;
        let connection = match side {
            Side::Client => ClientConnection::new(client.clone(), name).map(Connection::from),
            Side::Server => ServerConnection::new(server.clone()).map(Connection::from),
        };
        let mut connection = connection.map_err(io::Error::other)?;
        connection.set_buffer_limit(Some(MAX_CHUNK_BYTES));
        let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
        let authentication =
            Some(Authentication { side, key, has_sent_proof: false, peer_proof: Vec::new() });
        Ok(TlsSession { connection, authentication, ciphertext: vec![0; MIN_CHUNK_BYTES], unread: 0..0 })
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.authentication.is_none()
    }

    /// Continues the handshake until the peer is authenticated. It can be called again if `socket` would block.
    fn authenticate(&mut self, socket: SocketIo) -> io::Result<()> {
        while let Some(authentication) = &mut self.authentication {
            let outcome = authentication.advance(&mut self.connection);
            self.flush(socket)?;
            if outcome? {
                self.authentication = None;
            } else if self.unread.is_empty() && self.receive(socket)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            } else if let Err(error) = self.decrypt() {
                let _ = self.flush(socket); // The alert is best effort.
                return Err(error);
            }
        }
        Ok(())
    }

    /// Reads plaintext, from `socket` if none is buffered.
    pub(crate) fn read(&mut self, socket: SocketIo, into: &mut [u8]) -> io::Result<usize> {
        self.authenticate(socket)?;
        loop {
            match self.buffered().read(into) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                outcome => return outcome,
            }
            if self.receive(socket)? == 0 {
                return Ok(0);
            }
        }
    }

    /// Returns a reader of the data that has been received. It reports [`ErrorKind::WouldBlock`] at its end.
    pub(crate) fn buffered(&mut self) -> impl Read {
        Buffered(self)
    }

    /// Reads once from `socket`, after all [buffered](TlsSession::buffered) data has been consumed. Returns the number of
    /// bytes, which is 0 at the end of the stream.
    pub(crate) fn receive(&mut self, mut socket: SocketIo) -> io::Result<usize> {
        assert!(self.unread.is_empty(), "received ciphertext would be overwritten");
        if self.unread.end == self.ciphertext.len() && self.is_authenticated() {
            self.ciphertext.resize(MAX_CHUNK_BYTES, 0);
        }
        self.unread = 0..socket.read(&mut self.ciphertext)?;
        Ok(self.unread.len())
    }

    /// Passes some of the unread ciphertext to rustls.
    fn decrypt(&mut self) -> io::Result<()> {
        match self.connection.read_tls(&mut &self.ciphertext[self.unread.clone()])? {
            0 => return Err(ErrorKind::UnexpectedEof.into()), // The peer has sent a `close_notify`.
            count => self.unread.start += count,
        }
        let outcome = self.connection.process_new_packets();
        outcome.map(drop).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    /// Sends all earlier data, then encrypts a prefix of `slices` and returns its length.
    pub(crate) fn write(&mut self, socket: SocketIo, slices: &[IoSlice]) -> io::Result<usize> {
        self.check_authenticated()?;
        self.flush(socket)?;
        self.connection.writer().write_vectored(slices)
    }

    /// Sends the encrypted data.
    pub(crate) fn flush(&mut self, mut socket: SocketIo) -> io::Result<()> {
        while self.needs_flush() {
            match self.connection.write_tls(&mut socket) {
                Ok(1..) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(error),
                outcome => {
                    self.discard_unsent(); // A broken socket would always poll as writable.
                    return Err(outcome.err().unwrap_or(ErrorKind::WriteZero.into()));
                }
            }
        }
        Ok(())
    }

    /// Drops the encrypted data of a connection that has failed.
    pub(crate) fn discard_unsent(&mut self) {
        while let Ok(1..) = self.connection.write_tls(&mut io::sink()) {}
    }

    pub(crate) fn needs_flush(&self) -> bool {
        self.connection.wants_write()
    }

    fn check_authenticated(&self) -> io::Result<()> {
        if self.is_authenticated() { Ok(()) } else { Err(ErrorKind::NotConnected.into()) }
    }
}

impl std::fmt::Debug for TlsSession {
    fn fmt(&self, out: &mut std::fmt::Formatter) -> std::fmt::Result {
        out.debug_struct("TlsSession").finish_non_exhaustive()
    }
}

struct Buffered<'a>(&'a mut TlsSession);

impl Read for Buffered<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Buffered(session) = self;
        session.check_authenticated()?;
        loop {
            match session.connection.reader().read(into) {
                Err(error) if error.kind() == ErrorKind::WouldBlock && !session.unread.is_empty() => {
                    session.decrypt()?
                }
                outcome => return outcome,
            }
        }
    }
}

impl Authentication {
    /// Exchanges the proofs as far as the received data allows, and returns whether the peer is authenticated. The
    /// server sends its proof only after it has verified the client's.
    fn advance(&mut self, connection: &mut Connection) -> io::Result<bool> {
        if connection.is_handshaking() {
            return Ok(false);
        }
        let keying_material = connection
            .export_keying_material([0; 32], b"EXPORTER-dunlin-token", None)
            .map_err(io::Error::other)?;
        let message = |side: Side| [&[side as u8][..], &keying_material].concat();
        let proof = hmac::sign(&self.key, &message(self.side));
        if self.side == Side::Client {
            self.send_once(connection, proof.as_ref())?;
        }
        let missing = PROOF_BYTES - self.peer_proof.len();
        match connection.reader().take(missing as u64).read_to_end(&mut self.peer_proof) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            outcome => outcome?,
        };
        let peer = if self.side == Side::Client { Side::Server } else { Side::Client };
        if hmac::verify(&self.key, &message(peer), &self.peer_proof).is_err() {
            // An invalid proof reveals nothing, and lets the client distinguish a rejection from a broken connection.
            self.send_once(connection, &[0; PROOF_BYTES])?;
            return Err(io::Error::other("its token does not match the token of this run"));
        }
        self.send_once(connection, proof.as_ref()).map(|()| true)
    }

    fn send_once(&mut self, connection: &mut Connection, proof: &[u8]) -> io::Result<()> {
        match std::mem::replace(&mut self.has_sent_proof, true) {
            true => Ok(()),
            false => connection.writer().write_all(proof),
        }
    }
}

/// Separates transient handshake failures from configuration errors.
fn handshake_error(source: io::Error) -> Error {
    match source.kind() {
        ErrorKind::Other => Error::Launch(source.to_string()),
        ErrorKind::InvalidData => Error::Launch(format!(
            "its reply is not TLS ({source}); remove --insecure on that host, or check whether another program uses the port"
        )),
        ErrorKind::WouldBlock => Error::io("TLS handshake")(ErrorKind::TimedOut.into()),
        _ => Error::io("TLS handshake")(source),
    }
}

#[cfg(test)]
mod tests;
