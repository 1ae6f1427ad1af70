//! The rustls configurations, which use a generated raw public key instead of a certificate.

use ring::{rand, signature};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{CipherSuite, ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme};
use std::sync::{Arc, LazyLock};

/// The client and server configurations, with a key that lasts for the lifetime of the process.
pub(super) struct Configs {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
}

pub(super) static CONFIGS: LazyLock<Result<Configs, String>> =
    LazyLock::new(|| configs().map_err(|error| error.to_string()));

#[expect(
    deprecated,
    reason = "the alternative provider needs cmake and minutes to build, and runs need no long-term secrecy"
)]
fn configs() -> Result<Configs, Box<dyn std::error::Error>> {
    let mut provider = rustls::crypto::ring::default_provider();
    // AES-128 is faster than AES-256, and as strong as the key exchange.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    let provider = Arc::new(provider);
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
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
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
