//! The HTTP transport of `object_store`, implemented with the blocking client `ureq`.
//!
//! The futures block the thread that polls them. That is harmless, because every reader runs its requests one at a
//! time on a runtime of its own.

use bytes::Bytes;
use dunlin_os::sync::lock;
use http::header::CONTENT_LENGTH;
use http::{Method, Uri};
use http_body::Frame;
use http_body_util::BodyExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use std::cell::RefCell;
use std::io::{ErrorKind, Read};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// The maximum size of a frame of a response. It is not a power of two, so that the last frame of a typical range is
/// short: reading it reaches the end of the response, which returns the connection to the pool.
const FRAME_BYTES: usize = 250_000;
/// The number of bytes of an error response that are searched for its error code.
const MAX_ERROR_BYTES: u64 = 16 << 10;
/// The number of retries for a server that has never responded, which is usually a configuration error.
const MAX_FIRST_CONTACT_RETRIES: u32 = 2;
const MAX_IDLE_CONNECTIONS: usize = 64;

/// The result of a request, without any text that could contain a credential.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// The server responded.
    Response {
        /// The HTTP status.
        status: u16,
        /// An error code such as `NoSuchBucket`.
        code: Option<String>,
        /// The region of the bucket.
        region: Option<String>,
    },
    /// The endpoint does not use TLS, and that has not been allowed.
    Unencrypted,
    /// The connection failed.
    Failed {
        /// A description of the failure.
        reason: String,
        /// Whether a later attempt may succeed.
        is_transient: bool,
    },
}

thread_local! {
    /// The trace of the requests on this thread that carry none.
    static AMBIENT_TRACE: RefCell<Option<RequestTrace>> = const { RefCell::new(None) };
}

/// A request extension that receives the outcome of the latest attempt. Requests for credentials do not carry it.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestTrace(Arc<Mutex<Option<Outcome>>>);

impl RequestTrace {
    pub(super) fn extensions(&self) -> http::Extensions {
        let mut extensions = http::Extensions::new();
        extensions.insert(self.clone());
        extensions
    }

    /// Traces every request that `operation` sends.
    pub(super) fn during<T>(&self, operation: impl FnOnce() -> T) -> T {
        AMBIENT_TRACE.set(Some(self.clone()));
        let result = operation();
        AMBIENT_TRACE.set(None);
        result
    }

    /// Returns `None` if no request was sent to the store.
    pub(super) fn outcome(&self) -> Option<Outcome> {
        lock(&self.0).clone()
    }

    fn record(&self, outcome: Outcome) {
        *lock(&self.0) = Some(outcome);
    }

    fn fail(&self, kind: HttpErrorKind, reason: String) -> HttpError {
        self.record(Outcome::Failed { reason: reason.clone(), is_transient: kind != HttpErrorKind::Unknown });
        HttpError::new_boxed(kind, reason.into())
    }
}

/// The factory of HTTP clients.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let timeout = |key: ClientConfigKey| options.get_config_value(&key).as_deref().map(parse_duration);
        let connect_timeout = timeout(ClientConfigKey::ConnectTimeout).transpose()?;
        let idle_timeout = timeout(ClientConfigKey::Timeout).transpose()?;
        let roots = rustls_native_certs::load_native_certs().certs;
        #[expect(deprecated, reason = "the alternative provider needs cmake and minutes to build")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(provider)
            .root_certs(RootCerts::from(roots.iter().map(|root| Certificate::from_der(root).to_owned())))
            .build();
        let config = || {
            ureq::Agent::config_builder()
                .tls_config(tls.clone())
                .http_status_as_error(false)
                .max_redirects(0)
                .max_idle_connections(MAX_IDLE_CONNECTIONS)
                .max_idle_connections_per_host(MAX_IDLE_CONNECTIONS)
                .timeout_resolve(idle_timeout)
                .timeout_connect(connect_timeout)
                .timeout_per_read(idle_timeout)
                .timeout_per_write(idle_timeout)
        };
        let allow_http = options.get_config_value(&ClientConfigKey::AllowHttp).unwrap_or_default();
        Ok(HttpClient::new(Service {
            proxied: config().build().into(),
            direct: config().proxy(None).build().into(),
            allows_http: ["1", "true", "on", "yes", "y"].contains(&allow_http.to_lowercase().as_str()),
            has_responded: AtomicBool::new(false),
            failures: AtomicU32::new(0),
        }))
    }
}

fn parse_duration(text: &str) -> object_store::Result<Duration> {
    let parse = |unit: &str| text.strip_suffix(unit)?.parse::<u32>().ok().map(u64::from);
    let duration = parse("ms").map(Duration::from_millis).or_else(|| parse("s").map(Duration::from_secs));
    duration.ok_or_else(|| object_store::Error::Generic {
        store: "HTTP",
        source: format!("invalid timeout {text}; expected a value such as 30s or 500ms").into(),
    })
}

#[derive(Debug)]
struct Service {
    /// The agent that follows the proxy variables of the environment.
    proxied: ureq::Agent,
    direct: ureq::Agent,
    allows_http: bool,
    has_responded: AtomicBool,
    /// The number of requests that failed before the first response.
    failures: AtomicU32,
}

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        self.send(head, &body.collect().await?.to_bytes())
    }
}

impl Service {
    fn send(&self, mut head: http::request::Parts, body: &[u8]) -> Result<HttpResponse, HttpError> {
        let trace = head.extensions.remove::<RequestTrace>();
        let trace = trace.or_else(|| AMBIENT_TRACE.with_borrow(Clone::clone)).unwrap_or_default();
        if head.uri.scheme_str() != Some("https") && !self.allows_http {
            trace.record(Outcome::Unencrypted);
            return Err(HttpError::new_boxed(HttpErrorKind::Unknown, "HTTP is not allowed".into()));
        }
        let agent = if is_on_this_machine(&head.uri) { &self.direct } else { &self.proxied };
        let server = head.uri.authority().map_or("", |server| server.as_str());
        let server = server.rsplit('@').next().unwrap_or_default().to_string();
        let sent = if [Method::GET, Method::HEAD, Method::DELETE].contains(&head.method) {
            head.headers.remove(CONTENT_LENGTH);
            agent.run(http::Request::from_parts(head, ()))
        } else {
            agent.run(http::Request::from_parts(head, body))
        };
        let (head, body) = sent.map_err(|error| self.explain(&error, &server, &trace))?.into_parts();
        self.has_responded.store(true, Ordering::Relaxed);
        let (status, reader) = (head.status.as_u16(), body.into_reader());
        if head.status.is_success() {
            trace.record(Outcome::Response { status, code: None, region: None });
            let body = Body { reader: Mutex::new(Box::new(reader)), error: None, server, trace };
            return Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)));
        }
        // Error responses may quote the credentials, so only their code is kept.
        let mut text = Vec::new();
        let _ = reader.take(MAX_ERROR_BYTES).read_to_end(&mut text); // The status is enough without it.
        let header = |name: &str| identifier(head.headers.get(name)?.to_str().ok()?);
        let code = error_code(&String::from_utf8_lossy(&text)).or_else(|| header("x-ms-error-code"));
        trace.record(Outcome::Response { status, code: code.clone(), region: header("x-amz-bucket-region") });
        Ok(HttpResponse::from_parts(head, code.unwrap_or_default().into()))
    }

    /// Converts the error of a request, and decides whether the request is retried.
    fn explain(&self, error: &ureq::Error, server: &str, trace: &RequestTrace) -> HttpError {
        let (is_transient, reason) = match error {
            // TLS errors, such as an untrusted certificate, are reported as invalid data.
            ureq::Error::Io(error) => (error.kind() != ErrorKind::InvalidData, error.to_string()),
            ureq::Error::BadUri(_) => (false, "invalid URL".into()), // The URL may contain a token.
            ureq::Error::Tls(_) | ureq::Error::Rustls(_) | ureq::Error::Http(_) => (false, error.to_string()),
            _ => (true, error.to_string()),
        };
        let may_retry = self.has_responded.load(Ordering::Relaxed)
            || self.failures.fetch_add(1, Ordering::Relaxed) < MAX_FIRST_CONTACT_RETRIES;
        let kind = if is_transient && may_retry { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
        trace.fail(kind, format!("the connection to {server} failed ({reason})"))
    }
}

/// Returns true for loopback addresses and instance metadata services, which a proxy cannot reach.
fn is_on_this_machine(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default();
    match host.trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.is_loopback(),
        Err(_) => ["localhost", "metadata.google.internal"].contains(&host),
    }
}

/// Returns the code in an XML error response.
fn error_code(text: &str) -> Option<String> {
    identifier(text.split_once("<Code>")?.1.split_once("</Code>")?.0)
}

fn identifier(text: &str) -> Option<String> {
    let is_valid = text.len() <= 64 && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    is_valid.then(|| text.into())
}

/// The body of a successful response.
struct Body {
    /// The mutex only makes the reader `Sync`.
    reader: Mutex<Box<dyn Read + Send>>,
    /// A read error, which is reported once the data that preceded it has been returned.
    error: Option<std::io::Error>,
    server: String,
    trace: RequestTrace,
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let (body, mut data) = (self.get_mut(), Vec::with_capacity(FRAME_BYTES));
        if body.error.is_none() {
            let reader = body.reader.get_mut().unwrap_or_else(PoisonError::into_inner);
            body.error = reader.take(FRAME_BYTES as u64).read_to_end(&mut data).err();
        }
        if !data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(data.into()))));
        }
        Poll::Ready(body.error.as_ref().map(|error| {
            let reason = format!("the connection to {} broke ({error})", body.server);
            Err(body.trace.fail(HttpErrorKind::Interrupted, reason))
        }))
    }
}
