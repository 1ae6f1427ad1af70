//! Connections between hosts, sealed by TLS 1.3.
//!
//! There are no certificates to hand round: every process makes a key of its own, and both sides prove that they know the token of
//! the run. The proof is a keyed hash of a number that only the two ends of one connection have (RFC 5705): somebody in between has
//! two connections with two such numbers, and can pass on neither proof. The token itself is never sent.
//!
//! A thread for each connection carries bytes between it and a pair of plain sockets, so that all else sees a stream like any other.

mod carry;

use crate::time::{Clock, sleep};
use crate::{Error, Result};
use carry::carry;
use ring::{hmac, rand, signature};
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
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// Fewest characters of a token that seals: who records or disturbs a connection could try shorter ones.
pub(crate) const LEAST_TOKEN: usize = 16;

/// How long the other side may take for each step until both are sure of each other.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long what was written last may take to go out.
const LAST_BYTES: f64 = 1.0;
/// Most connections that are carried, strangers included.
const MOST: usize = 4096;

/// The threads that carry bytes.
static CARRIERS: Mutex<Vec<JoinHandle<()>>> = Mutex::new(Vec::new());

/// Who has called whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Caller,
    Called,
}

/// The settings of both sides, with a key that lasts as long as this process.
struct Keys {
    caller: Arc<ClientConfig>,
    called: Arc<ServerConfig>,
}

static KEYS: LazyLock<std::result::Result<Keys, String>> =
    LazyLock::new(|| keys().map_err(|error| error.to_string()));

#[expect(
    deprecated,
    reason = "the other provider wants cmake and minutes; a run need not be a secret for decades"
)]
fn keys() -> std::result::Result<Keys, Box<dyn std::error::Error>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let pair = signature::Ed25519KeyPair::generate_pkcs8(&rand::SystemRandom::new())
        .map_err(|_| "no random numbers")?;
    let key =
        rustls::crypto::ring::sign::any_supported_type(&PrivateKeyDer::Pkcs8(pair.as_ref().to_vec().into()))?;
    let public = key.public_key().ok_or("a key without its public half")?.to_vec();
    let certified = Arc::new(CertifiedKey::new(vec![CertificateDer::from(public)], key));
    let called = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13])?;
    let called = called
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(certified)));
    let caller = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13])?;
    let caller =
        caller.dangerous().with_custom_certificate_verifier(Arc::new(AnyKey(provider))).with_no_client_auth();
    Ok(Keys { caller: Arc::new(caller), called: Arc::new(called) })
}

/// Takes any key, of which the other side must have the secret half: who it is shows by the token.
#[derive(Debug)]
struct AnyKey(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyKey {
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
        Err(rustls::Error::General("only TLS 1.3 is spoken".into()))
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

/// The plain end of `stream` once it is sealed. Who is called does not wait for that: if it comes to nothing, the plain end closes.
///
/// # Blocking
/// Who calls, until both sides are sure of each other, or for some seconds.
///
/// # Errors
/// [`Error::Launch`] if the peer has another token or does not use TLS; [`Error::Io`] for a timeout or a broken connection,
/// which the caller may retry.
pub(crate) fn seal(stream: TcpStream, side: Side, token: &str) -> Result<TcpStream> {
    let token = token.to_string();
    let tls = match side {
        Side::Caller => Some(meet(&stream, side, &token).map_err(handshake_error)?),
        Side::Called => None,
    };
    let (inner, plain) = UnixStream::pair().map_err(Error::io("making a pair of sockets"))?;
    let work = move || {
        // What goes wrong shows as a closed connection.
        if let Ok(tls) = tls.map_or_else(|| meet(&stream, side, &token), Ok) {
            let _ = carry(tls, &stream, &inner);
        }
    };
    let mut carriers = CARRIERS.lock().unwrap_or_else(PoisonError::into_inner);
    carriers.retain(|carrier| !carrier.is_finished());
    if carriers.len() >= MOST {
        return Err(Error::Launch(format!("{MOST} sealed connections are the most")));
    }
    let carrier = std::thread::Builder::new().name("dunlin-tls".into()).spawn(work);
    carriers.push(carrier.map_err(Error::io("starting a thread for a sealed connection"))?);
    Ok(TcpStream::from(OwnedFd::from(plain)))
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

/// After all connections are closed: waits until what was written last has gone out, for a second at most.
pub(crate) fn settle() {
    let carriers = std::mem::take(&mut *CARRIERS.lock().unwrap_or_else(PoisonError::into_inner));
    let clock = Clock::start();
    while clock.now().seconds() < LAST_BYTES && !carriers.iter().all(JoinHandle::is_finished) {
        sleep(Duration::from_micros(200));
    }
}

/// Agrees on keys with the other side, and has both prove that they know `token`.
fn meet(
    stream: &TcpStream,
    side: Side,
    token: &str,
) -> std::result::Result<Connection, Box<dyn std::error::Error>> {
    let keys = KEYS.as_ref().map_err(String::clone)?;
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    let mut tls: Connection = match side {
        Side::Caller => ClientConnection::new(keys.caller.clone(), ServerName::try_from("dunlin")?)?.into(),
        Side::Called => ServerConnection::new(keys.called.clone())?.into(),
    };
    let mut socket = stream;
    while tls.is_handshaking() {
        tls.complete_io(&mut socket)?;
    }
    let bound = tls.export_keying_material([0; 32], b"EXPORTER-dunlin-token", None)?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
    let proof = |side: Side| [&[side as u8][..], &bound].concat();
    let (own, other) = match side {
        Side::Caller => (Side::Caller, Side::Called),
        Side::Called => (Side::Called, Side::Caller),
    };
    let mut said = [0; 32];
    if side == Side::Caller {
        say(&mut tls, stream, hmac::sign(&key, &proof(own)).as_ref())?;
    }
    hear(&mut tls, stream, &mut said)?;
    if hmac::verify(&key, &proof(other), &said).is_err() {
        if side == Side::Called {
            // An invalid proof reveals nothing, and lets the client distinguish a rejection from a broken connection.
            say(&mut tls, stream, &[0; 32])?;
        }
        return Err("its token is not the one of this run".into());
    }
    if side == Side::Called {
        say(&mut tls, stream, hmac::sign(&key, &proof(own)).as_ref())?;
    }
    Ok(tls)
}

fn say(tls: &mut Connection, mut socket: &TcpStream, bytes: &[u8]) -> std::io::Result<()> {
    tls.writer().write_all(bytes)?;
    while tls.wants_write() {
        tls.write_tls(&mut socket)?;
    }
    Ok(())
}

fn hear(tls: &mut Connection, mut socket: &TcpStream, bytes: &mut [u8]) -> std::io::Result<()> {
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
        let caller = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (caller, listener.accept().unwrap().0)
    }

    #[test]
    fn what_is_sent_arrives_in_both_directions_to_the_last_byte() {
        let (caller, called) = pair();
        let called = seal(called, Side::Called, TOKEN).unwrap();
        let caller = seal(caller, Side::Caller, TOKEN).unwrap();
        let bytes: Vec<u8> = (0..5_000_000u32).map(|at| (at % 251) as u8).collect();
        std::thread::scope(|scope| {
            for stream in [caller, called] {
                let (mut reader, mut writer, bytes) = (stream.try_clone().unwrap(), stream, &bytes);
                scope.spawn(move || {
                    writer.write_all(bytes).unwrap();
                    writer.shutdown(Shutdown::Write).unwrap();
                });
                scope.spawn(move || {
                    let mut found = Vec::new();
                    reader.read_to_end(&mut found).unwrap();
                    assert!(found == *bytes);
                });
            }
        });
    }

    #[test]
    fn nobody_comes_in_without_the_token_or_in_the_clear() {
        let (caller, called) = pair();
        let mut called = seal(called, Side::Called, TOKEN).unwrap();
        let error = seal(caller, Side::Caller, "golden plover, ringed plover").unwrap_err().to_string();
        assert!(error.contains("token") && !error.contains("golden"), "{error}");
        assert_eq!(called.read(&mut [0]).unwrap(), 0, "it is closed, and has heard nothing");
        let (mut caller, called) = pair();
        let mut called = seal(called, Side::Called, TOKEN).unwrap();
        caller.write_all(&[7; 1000]).unwrap();
        assert_eq!(called.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn nothing_can_be_read_on_the_way() {
        let ((caller, mut near), (mut far, called)) = (pair(), pair());
        let mut called = seal(called, Side::Called, TOKEN).unwrap();
        let seen = std::thread::spawn(move || {
            let (mut back, mut there) = (far.try_clone().unwrap(), near.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut back, &mut there));
            let mut seen = Vec::new();
            let mut piece = [0; 4096];
            while let Ok(count @ 1..) = near.read(&mut piece) {
                seen.extend_from_slice(&piece[..count]);
                far.write_all(&piece[..count]).unwrap();
            }
            seen
        });
        let mut caller = seal(caller, Side::Caller, TOKEN).unwrap();
        caller.write_all(b"ringed plover").unwrap();
        let mut found = [0; 13];
        called.read_exact(&mut found).unwrap();
        assert_eq!(&found, b"ringed plover");
        drop((caller, called));
        let seen = String::from_utf8_lossy(&seen.join().unwrap()).into_owned();
        assert!(seen.len() > 100 && !seen.contains("plover"), "neither the message nor the token");
    }
}
