//! TLS 1.3 between hosts, authenticated with a shared secret.
//!
//! There are no certificates to distribute. Every process generates its own key, and both sides prove that
//! they know the run's token. The proof is an HMAC of keying material exported from the connection (RFC
//! 5705). A man in the middle has two connections with different keying material and so cannot relay either
//! proof. The token itself is sent only afterwards, in the encrypted hello.
//!
//! One thread per connection proxies between the TLS stream and a socket pair, so the rest of the crate sees
//! an ordinary stream.

mod proxy;

use crate::connection::{socket_pair, wait};
use crate::time::{Clock, sleep};
use crate::{Error, Result};
use dunlin_os::sync::lock;
use ring::{hmac, rand, signature};
use rustix::event::{PollFd, PollFlags};
use rustls::SignatureScheme;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, ClientConnection, Connection, DigitallySignedStruct, ServerConfig, ServerConnection,
};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::Duration;

/// Minimum length of the authentication token for TLS. An attacker who records or intercepts a handshake
/// could brute-force a shorter token.
pub(crate) const MIN_TOKEN_LENGTH: usize = 16;

/// The timeout for each read or write of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long buffered data may take to be sent at shutdown.
const FLUSH_TIMEOUT_SECONDS: f64 = 1.0;
/// Maximum number of proxied connections, including unauthenticated ones.
const MAX_CONNECTIONS: usize = 4096;

/// The proxy threads' ends of the plaintext sockets. Each thread drops its socket when it ends.
static PROXY_SOCKETS: Mutex<Vec<Weak<UnixStream>>> = Mutex::new(Vec::new());

/// The side of a connection. The discriminant is part of the authentication proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

/// The client and server configurations, with a key that lasts for the lifetime of the process.
struct Configs {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

static CONFIGS: LazyLock<std::result::Result<Configs, String>> =
    LazyLock::new(|| configs().map_err(|error| error.to_string()));

#[expect(
    deprecated,
    reason = "the alternative provider needs cmake and minutes to build, and runs need no long-term secrecy"
)]
fn configs() -> std::result::Result<Configs, Box<dyn std::error::Error>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key_pair = signature::Ed25519KeyPair::generate_pkcs8(&rand::SystemRandom::new())
        .map_err(|_| "cannot generate a TLS key: no source of randomness")?;
    let key = rustls::crypto::ring::sign::any_supported_type(&PrivateKeyDer::Pkcs8(
        key_pair.as_ref().to_vec().into(),
    ))?;
    let public_key = key.public_key().ok_or("the TLS key has no public key")?.to_vec();
    let certified_key = Arc::new(CertifiedKey::new(vec![CertificateDer::from(public_key)], key));
    let server = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13])?;
    let server = server
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(certified_key)));
    let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13])?;
    let client = client
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyKeyVerifier(provider)))
        .with_no_client_auth();
    Ok(Configs { client: Arc::new(client), server: Arc::new(server) })
}

/// A verifier that accepts any key whose private half the peer holds. The token authenticates the peer.
#[derive(Debug)]
struct AnyKeyVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyKeyVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        verify_tls13_signature_with_raw_key(
            message,
            &key,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// Wraps `stream` in TLS and returns the plaintext socket. The server returns immediately, and its socket
/// closes if the handshake fails.
///
/// # Blocking
/// The client blocks until both sides are authenticated, or for a few seconds.
///
/// # Errors
/// Returns [`Error::Launch`] if the peer has another token or does not use TLS, or [`Error::Io`] for a
/// timeout or a broken connection, which the caller may retry.
pub(crate) fn wrap(stream: TcpStream, side: Side, token: &str) -> Result<TcpStream> {
    let token = token.to_string();
    let tls = match side {
        Side::Client => Some(handshake(&stream, side, &token).map_err(handshake_error)?),
        Side::Server => None,
    };
    let (proxy_socket, plaintext_socket) = socket_pair()?;
    let proxy_socket = Arc::new(proxy_socket);
    let mut sockets = lock(&PROXY_SOCKETS);
    sockets.retain(|socket| socket.strong_count() > 0);
    if sockets.len() >= MAX_CONNECTIONS {
        return Err(Error::Launch(format!("too many TLS connections; the limit is {MAX_CONNECTIONS}")));
    }
    sockets.push(Arc::downgrade(&proxy_socket));
    let run_proxy = move || {
        // Any error surfaces as a closed connection.
        if let Ok(tls) = tls.map_or_else(|| handshake(&stream, side, &token), Ok) {
            let _ = proxy::run(tls, &stream, &proxy_socket);
        }
    };
    let thread = std::thread::Builder::new().name("dunlin-tls".into()).spawn(run_proxy);
    thread.map_err(Error::io("starting a TLS proxy thread"))?;
    Ok(TcpStream::from(OwnedFd::from(plaintext_socket)))
}

/// Separates transient handshake failures from configuration errors.
fn handshake_error(error: Box<dyn std::error::Error>) -> Error {
    let source = match error.downcast::<std::io::Error>() {
        Ok(source) => *source,
        Err(error) => return Error::Launch(error.to_string()),
    };
    match source.kind() {
        ErrorKind::InvalidData => Error::Launch(format!(
            "its reply is not TLS ({source}); remove --insecure on that host, or check whether another program uses the port"
        )),
        ErrorKind::WouldBlock => Error::io("TLS handshake")(ErrorKind::TimedOut.into()),
        _ => Error::io("TLS handshake")(source),
    }
}

/// Waits up to one second until the connections that this process has closed have sent their buffered data. Others stay
/// open between generations, such as those of workers that wait to join.
pub(crate) fn flush() {
    let is_sending =
        || lock(&PROXY_SOCKETS).iter().filter_map(Weak::upgrade).any(|socket| is_peer_closed(&socket));
    let clock = Clock::start();
    while clock.now().seconds() < FLUSH_TIMEOUT_SECONDS && is_sending() {
        sleep(Duration::from_micros(200));
    }
}

fn is_peer_closed(socket: &UnixStream) -> bool {
    let mut sources = [PollFd::new(socket, PollFlags::IN)];
    wait(&mut sources, Duration::ZERO);
    sources[0].revents().contains(PollFlags::HUP)
}

/// Performs the TLS handshake and verifies that both sides know `token`.
fn handshake(
    stream: &TcpStream,
    side: Side,
    token: &str,
) -> std::result::Result<Connection, Box<dyn std::error::Error>> {
    let configs = CONFIGS.as_ref().map_err(String::clone)?;
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    stream.set_write_timeout(Some(HANDSHAKE_TIMEOUT))?;
    let mut tls: Connection = match side {
        Side::Client => {
            ClientConnection::new(configs.client.clone(), ServerName::try_from("dunlin")?)?.into()
        }
        Side::Server => ServerConnection::new(configs.server.clone())?.into(),
    };
    let mut socket = stream;
    while tls.is_handshaking() {
        tls.complete_io(&mut socket)?;
    }
    let keying_material = tls.export_keying_material([0; 32], b"EXPORTER-dunlin-token", None)?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
    let proof = |side: Side| [&[side as u8][..], &keying_material].concat();
    let (local_side, peer_side) = match side {
        Side::Client => (Side::Client, Side::Server),
        Side::Server => (Side::Server, Side::Client),
    };
    let mut peer_proof = [0; 32];
    if side == Side::Client {
        write_all(&mut tls, stream, hmac::sign(&key, &proof(local_side)).as_ref())?;
    }
    read_exact(&mut tls, stream, &mut peer_proof)?;
    if hmac::verify(&key, &proof(peer_side), &peer_proof).is_err() {
        if side == Side::Server {
            // Reply with an invalid proof. It reveals nothing, and lets the client distinguish a rejection
            // from a broken connection.
            write_all(&mut tls, stream, &[0; 32])?;
        }
        return Err("its token does not match the token of this run".into());
    }
    if side == Side::Server {
        write_all(&mut tls, stream, hmac::sign(&key, &proof(local_side)).as_ref())?;
    }
    Ok(tls)
}

fn write_all(tls: &mut Connection, mut socket: &TcpStream, bytes: &[u8]) -> std::io::Result<()> {
    tls.writer().write_all(bytes)?;
    while tls.wants_write() {
        tls.write_tls(&mut socket)?;
    }
    Ok(())
}

fn read_exact(tls: &mut Connection, mut socket: &TcpStream, bytes: &mut [u8]) -> std::io::Result<()> {
    let mut filled = 0;
    while filled < bytes.len() {
        match tls.reader().read(&mut bytes[filled..]) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => filled += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                if tls.read_tls(&mut socket)? == 0 {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                tls.process_new_packets().map_err(std::io::Error::other)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Shutdown, TcpListener};

    const TOKEN: &str = "golden plover, grey plover";

    fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (client, listener.accept().unwrap().0)
    }

    #[test]
    fn all_bytes_arrive_in_both_directions() {
        let (client, server) = pair();
        let server = wrap(server, Side::Server, TOKEN).unwrap();
        let client = wrap(client, Side::Client, TOKEN).unwrap();
        let bytes: Vec<u8> = (0..5_000_000u32).map(|index| (index % 251) as u8).collect();
        std::thread::scope(|scope| {
            for stream in [client, server] {
                let (mut reader, mut writer, bytes) = (stream.try_clone().unwrap(), stream, &bytes);
                scope.spawn(move || {
                    writer.write_all(bytes).unwrap();
                    writer.shutdown(Shutdown::Write).unwrap();
                });
                scope.spawn(move || {
                    let mut received = Vec::new();
                    reader.read_to_end(&mut received).unwrap();
                    assert!(received == *bytes);
                });
            }
        });
    }

    /// The end of the stream is decrypted with its last bytes, for which the reader has no room yet.
    #[test]
    fn a_slow_reader_that_has_stopped_writing_receives_everything() {
        for length in (300_000..600_000).step_by(30_000) {
            let (client, server) = pair();
            let mut server = wrap(server, Side::Server, TOKEN).unwrap();
            let mut client = wrap(client, Side::Client, TOKEN).unwrap();
            server.shutdown(Shutdown::Write).unwrap();
            let writer = std::thread::spawn(move || {
                client.write_all(&vec![7; length]).unwrap();
                client.shutdown(Shutdown::Write).unwrap();
                client
            });
            let (mut chunk, mut received) = ([0; 16 << 10], 0);
            while let count @ 1.. = server.read(&mut chunk).unwrap() {
                received += count;
                sleep(Duration::from_millis(1));
            }
            assert_eq!(received, length);
            writer.join().unwrap();
        }
    }

    #[test]
    fn only_a_closed_connection_counts_for_a_flush() {
        let (proxy_socket, mut plaintext_socket) = socket_pair().unwrap();
        plaintext_socket.write_all(b"unsent").unwrap();
        assert!(!is_peer_closed(&proxy_socket));
        drop(plaintext_socket);
        assert!(is_peer_closed(&proxy_socket));
    }

    #[test]
    fn wrong_token_and_plaintext_are_rejected() {
        let (client, server) = pair();
        let mut server = wrap(server, Side::Server, TOKEN).unwrap();
        let error = wrap(client, Side::Client, "golden plover, ringed plover").unwrap_err().to_string();
        assert!(error.contains("token") && !error.contains("golden"), "{error}");
        assert_eq!(server.read(&mut [0]).unwrap(), 0, "the server should close without receiving data");
        let (mut client, server) = pair();
        let mut server = wrap(server, Side::Server, TOKEN).unwrap();
        client.write_all(&[7; 1000]).unwrap();
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn traffic_is_encrypted() {
        let ((client, mut client_side), (mut server_side, server)) = (pair(), pair());
        let mut server = wrap(server, Side::Server, TOKEN).unwrap();
        let captured = std::thread::spawn(move || {
            let (mut reply_source, mut reply_sink) =
                (server_side.try_clone().unwrap(), client_side.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut reply_source, &mut reply_sink));
            let mut captured = Vec::new();
            let mut chunk = [0; 4096];
            while let Ok(count @ 1..) = client_side.read(&mut chunk) {
                captured.extend_from_slice(&chunk[..count]);
                server_side.write_all(&chunk[..count]).unwrap();
            }
            captured
        });
        let mut client = wrap(client, Side::Client, TOKEN).unwrap();
        client.write_all(b"ringed plover").unwrap();
        let mut received = [0; 13];
        server.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"ringed plover");
        drop((client, server));
        let captured = String::from_utf8_lossy(&captured.join().unwrap()).into_owned();
        assert!(
            captured.len() > 100 && !captured.contains("plover"),
            "neither the message nor the token should be visible"
        );
    }
}
