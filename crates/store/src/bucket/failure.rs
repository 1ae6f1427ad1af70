//! Explanations of failed requests to an object store.

use super::provider::Provider;
use super::transport::{Outcome, RequestTrace};
use dunlin_error::Error;
use object_store::client::HttpError;
use std::fmt;
use std::io::ErrorKind;

/// The error codes for a request whose body arrived incomplete or altered.
const DAMAGED_UPLOAD_CODES: [&str; 5] =
    ["IncompleteBody", "RequestTimeout", "BadDigest", "XAmzContentSHA256Mismatch", "EntityTooSmall"];

/// The result of a request.
pub type RequestResult<T> = Result<T, Failure>;

/// The reason why a request failed, after all retries. Its text never contains a credential.
#[derive(Debug)]
#[non_exhaustive]
pub enum Failure {
    /// The object no longer has its pinned version.
    Changed,
    /// No credentials could be obtained, possibly because a connection failed for the given reason.
    NoCredentials(Provider, Option<String>),
    /// The server reported an error, or could not be reached.
    Request(Provider, Outcome),
    /// The server reported success, but its response cannot be used.
    InvalidResponse(Provider, String),
    /// A listing exceeded this number of objects.
    TooManyObjects(usize),
    /// The server acknowledged an upload, but the object has another size.
    Truncated {
        /// The size of the upload in bytes.
        sent: u64,
        /// The size of the object in bytes.
        stored: u64,
    },
}

impl Failure {
    pub(super) fn new(provider: Provider, error: &object_store::Error, trace: &RequestTrace) -> Failure {
        let first: &(dyn std::error::Error + 'static) = error;
        let mut causes = std::iter::successors(Some(first), |error| error.source());
        match trace.outcome() {
            Some(Outcome::Response { status: 200..300, .. }) => {
                Failure::InvalidResponse(provider, causes.last().unwrap_or(first).to_string())
            }
            Some(outcome) => Failure::Request(provider, outcome),
            None => {
                let transport = causes.find(|cause| cause.is::<HttpError>()).and_then(|cause| cause.source());
                // Errors about the contents of a response could quote a token.
                let connection = transport.filter(|cause| !cause.is::<serde_json::Error>());
                Failure::NoCredentials(provider, connection.map(ToString::to_string))
            }
        }
    }

    /// Interprets the failure of a request for an object that is known to have existed.
    pub(super) fn for_pinned_object(self) -> Failure {
        if matches!(self.status(), Some(404 | 412 | 416)) { Failure::Changed } else { self }
    }

    /// Returns the HTTP status, if the store responded.
    pub fn status(&self) -> Option<u16> {
        match self {
            Failure::Request(_, Outcome::Response { status, .. }) => Some(*status),
            _ => None,
        }
    }

    /// Returns whether the bucket exists but the object does not.
    pub(super) fn is_missing_object(&self) -> bool {
        matches!(self, Failure::Request(_, Outcome::Response { status: 404, code, .. })
            if !matches!(code.as_deref(), Some("NoSuchBucket" | "ContainerNotFound")))
    }

    /// Returns whether repeating the whole operation may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Failure::Request(_, Outcome::Failed { is_transient, .. }) => *is_transient,
            Failure::Request(_, Outcome::Response { status: 400, code: Some(code), .. }) => {
                DAMAGED_UPLOAD_CODES.contains(&code.as_str())
            }
            Failure::Request(_, Outcome::Response { status, .. }) => {
                matches!(status, 408 | 409 | 429 | 500 | 502..)
            }
            Failure::Changed | Failure::InvalidResponse(..) | Failure::Truncated { .. } => true,
            _ => false,
        }
    }

    /// Converts the failure into an error about the URL `name`.
    pub fn into_error(self, name: &str) -> Error {
        match self {
            Failure::Changed | Failure::Request(_, Outcome::Response { status: 501, .. }) => {
                Error::Data(format!("{name}: {self}"))
            }
            Failure::Request(_, Outcome::Failed { .. }) => Error::io(name)(self.into()),
            _ if self.is_transient() => Error::io(name)(self.into()),
            _ => Error::Data(format!("{name}: {self}")),
        }
    }
}

impl From<Failure> for std::io::Error {
    fn from(failure: Failure) -> std::io::Error {
        // Readers interpret `Other` and `InvalidData` as a damaged compressed file.
        let kind = match failure {
            Failure::Changed => ErrorKind::StaleNetworkFileHandle,
            _ => ErrorKind::ConnectionAborted,
        };
        std::io::Error::new(kind, failure.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Changed => {
                write!(f, "the object changed or was deleted during the run; start the run again")
            }
            Failure::NoCredentials(provider, reason) => write!(
                f,
                "cannot obtain credentials{}; set {} on every host, or {}SKIP_SIGNATURE=true for public data",
                reason.as_ref().map_or(String::new(), |reason| format!(": {reason}")),
                provider.credential_variables(),
                provider.prefix()
            ),
            Failure::Request(provider, Outcome::Unencrypted) => write!(
                f,
                "the endpoint does not use TLS; use an https:// endpoint, or set {}ALLOW_HTTP=true",
                provider.prefix()
            ),
            Failure::Request(provider, Outcome::Failed { reason, .. }) => {
                write!(f, "{reason}; check the network and {}", provider.endpoint_variable())?;
                if reason.contains("certificate") {
                    write!(f, ", or set SSL_CERT_FILE to the certificate of a private authority")?;
                }
                Ok(())
            }
            Failure::Request(provider, Outcome::Response { status, code, region }) => {
                let (problem, fix) = explain_status(*provider, *status, code.as_deref(), region.as_deref());
                let code = code.as_ref().map_or(String::new(), |code| format!(" {code}"));
                write!(f, "{problem} (HTTP {status}{code}); {fix}")
            }
            Failure::InvalidResponse(provider, reason) => {
                write!(
                    f,
                    "the server's response is invalid ({reason}); check {}",
                    provider.endpoint_variable()
                )
            }
            Failure::Truncated { sent, stored } => {
                write!(f, "the server stored {stored} of {sent} bytes; check the server and any proxy")
            }
            Failure::TooManyObjects(limit) => {
                write!(f, "more than {limit} objects have this prefix; use a longer one")
            }
        }
    }
}

/// Returns the problem that an error response indicates, and its fix.
fn explain_status(
    provider: Provider,
    status: u16,
    code: Option<&str>,
    region: Option<&str>,
) -> (&'static str, String) {
    let (endpoint, credentials) = (provider.endpoint_variable(), provider.credential_variables());
    match (status, code) {
        (301 | 307, _) | (400, Some("AuthorizationHeaderMalformed")) if provider == Provider::S3 => (
            "the bucket is in another region",
            format!("set AWS_REGION to {}", region.unwrap_or("the region of the bucket")),
        ),
        (_, Some("RequestTimeTooSkewed")) => ("the request was rejected", "correct the system clock".into()),
        (401 | 403, _) | (400, Some("ExpiredToken" | "InvalidToken")) => (
            "access is denied",
            format!(
                "check {credentials}, and that the credentials permit listing and reading these objects, and writing and deleting those of a run"
            ),
        ),
        (404, _) => ("the bucket does not exist", format!("check its name and {endpoint}")),
        (501, _) => {
            ("the server does not support the request", "a run needs a store with conditional writes".into())
        }
        (408 | 429 | 500.., _) => ("the server failed repeatedly", "try again later".into()),
        _ => ("the request was rejected", format!("check the URL, {endpoint} and the credentials")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_before_any_request_is_reported_as_missing_credentials() {
        let error = object_store::Error::Generic { store: "S3", source: "a secret".into() };
        let message = Failure::new(Provider::S3, &error, &RequestTrace::default()).to_string();
        assert!(message.contains("AWS_ACCESS_KEY_ID") && message.contains("AWS_SKIP_SIGNATURE"), "{message}");
        assert!(!message.contains("a secret"), "{message}");
    }
}
