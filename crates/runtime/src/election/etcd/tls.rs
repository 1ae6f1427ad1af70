//! The TLS configuration for etcd, from the environment variables of `etcdctl`.

use dunlin::{Error, Result};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use std::path::PathBuf;
use std::sync::Arc;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

/// Returns a configuration that trusts `ETCDCTL_CACERT`, or else the system's authorities, and that presents
/// `ETCDCTL_CERT` with `ETCDCTL_KEY` if they are set.
///
/// # Errors
/// Returns [`Error::Usage`] if a file is unreadable or invalid.
pub(super) fn from_env() -> Result<TlsConfig> {
    #[expect(deprecated, reason = "the alternative provider needs cmake and minutes to build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let roots = match PemFile::read("ETCDCTL_CACERT")? {
        Some(file) => file.certificates()?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let client_certificate = match (PemFile::read("ETCDCTL_CERT")?, PemFile::read("ETCDCTL_KEY")?) {
        (Some(chain), Some(key)) => Some(client_certificate(&chain, &key, &provider)?),
        (None, None) => None,
        _ => return Err(Error::Usage("set both ETCDCTL_CERT and ETCDCTL_KEY, or neither".into())),
    };
    Ok(TlsConfig::builder()
        .unversioned_rustls_crypto_provider(provider)
        .root_certs(RootCerts::from(convert(&roots)))
        .client_cert(client_certificate)
        .build())
}

fn client_certificate(chain: &PemFile, key: &PemFile, provider: &CryptoProvider) -> Result<ClientCert> {
    const NO_KEY: &str = "expected an unencrypted private key in PEM format";
    let certificates = chain.certificates()?;
    // The HTTP client would panic on a key that does not match the certificate.
    let private_key = PrivateKeyDer::from_pem_slice(&key.bytes).map_err(|_| key.invalid(NO_KEY))?;
    CertifiedKey::from_der(certificates.clone(), private_key, provider)
        .map_err(|error| key.invalid(&format!("cannot be used with {}: {error}", chain.name)))?;
    let private_key = PrivateKey::from_pem(&key.bytes).map_err(|_| key.invalid(NO_KEY))?;
    Ok(ClientCert::new_with_certs(&convert(&certificates), private_key))
}

fn convert(certificates: &[CertificateDer<'_>]) -> Vec<Certificate<'static>> {
    certificates.iter().map(|certificate| Certificate::from_der(certificate).to_owned()).collect()
}

/// The contents of a file that an environment variable names.
struct PemFile {
    /// The variable and its value, for messages.
    name: String,
    bytes: Vec<u8>,
}

impl PemFile {
    fn read(variable: &str) -> Result<Option<PemFile>> {
        let Some(path) = std::env::var_os(variable).filter(|path| !path.is_empty()) else { return Ok(None) };
        let path = PathBuf::from(path);
        // A common mistake is to put the key itself into the variable.
        if path.to_string_lossy().contains("-----BEGIN") {
            return Err(Error::Usage(format!("{variable}: expected the path of a file, not its contents")));
        }
        let name = format!("{variable}={}", path.display());
        match std::fs::read(&path) {
            Ok(bytes) => Ok(Some(PemFile { name, bytes })),
            Err(error) => Err(Error::Usage(format!("{name}: cannot read the file: {error}"))),
        }
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>> {
        let certificates: Option<Vec<_>> =
            CertificateDer::pem_slice_iter(&self.bytes).map(std::result::Result::ok).collect();
        certificates
            .filter(|certificates| !certificates.is_empty())
            .ok_or_else(|| self.invalid("expected certificates in PEM format"))
    }

    fn invalid(&self, reason: &str) -> Error {
        Error::Usage(format!("{}: {reason}", self.name))
    }
}
