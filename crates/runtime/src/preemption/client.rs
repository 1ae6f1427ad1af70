//! An HTTP client for instance metadata services. It limits response time and size, and contacts only the
//! configured address.

use std::time::Duration;
use ureq::http::{Response, Uri};
use ureq::{Agent, Body, RequestBuilder};

/// The size limit for a response. The largest documented response lists every VM in a group.
const MAX_BYTES: u64 = 1 << 20;
/// The number of characters of an unexpected response to include in the error.
const EXCERPT_CHARS: usize = 80;

/// The timeout for a request to a metadata service.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a poll failed.
#[derive(Debug, PartialEq)]
pub(super) enum PollError {
    /// The service did not respond, or reported that it is temporarily unavailable.
    Unavailable(String),
    /// The response could not be interpreted. Contains an excerpt.
    UnexpectedResponse(String),
}

/// An HTTP response.
#[derive(Debug)]
pub(super) struct HttpResponse {
    pub(super) status: u16,
    /// The `ETag` header, if present.
    pub(super) etag: Option<String>,
    pub(super) text: String,
}

impl HttpResponse {
    /// Returns the error for a response that cannot be interpreted.
    pub(super) fn unexpected(&self) -> PollError {
        let excerpt: String = self.text.trim().chars().take(EXCERPT_CHARS).collect();
        PollError::UnexpectedResponse(format!("status {}, {excerpt:?}", self.status))
    }
}

/// A client for one metadata service.
pub(super) struct Client {
    address: String,
    agent: Agent,
}

type Headers<'a> = &'a [(&'a str, &'a str)];

impl Client {
    pub(super) fn new(address: &str) -> Client {
        // Metadata requests must bypass proxies and must not be redirected.
        let config = Agent::config_builder().proxy(None).max_redirects(0);
        Client { address: address.into(), agent: config.http_status_as_error(false).build().into() }
    }

    /// Sends a GET request for `path`.
    pub(super) fn get(
        &self,
        path: &str,
        headers: Headers<'_>,
        timeout: Duration,
    ) -> Result<HttpResponse, PollError> {
        read_response(configure(self.agent.get(self.url(path)), headers, timeout).call())
    }

    /// Sends a PUT request for `path` with an empty body.
    pub(super) fn put(
        &self,
        path: &str,
        headers: Headers<'_>,
        timeout: Duration,
    ) -> Result<HttpResponse, PollError> {
        read_response(configure(self.agent.put(self.url(path)), headers, timeout).send_empty())
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.address)
    }
}

fn configure<B>(request: RequestBuilder<B>, headers: Headers<'_>, timeout: Duration) -> RequestBuilder<B> {
    let request = request.config().timeout_global(Some(timeout)).build();
    headers.iter().fold(request, |request, (name, value)| request.header(*name, *value))
}

fn read_response(response: Result<Response<Body>, ureq::Error>) -> Result<HttpResponse, PollError> {
    let unavailable = |error: ureq::Error| PollError::Unavailable(error.to_string());
    let mut response = response.map_err(unavailable)?;
    let status = response.status().as_u16();
    if status >= 500 {
        return Err(PollError::Unavailable(format!("status {status}")));
    }
    let etag = response.headers().get("etag").and_then(|etag| etag.to_str().ok()).map(String::from);
    match response.body_mut().with_config().limit(MAX_BYTES).lossy_utf8(true).read_to_string() {
        Ok(text) => Ok(HttpResponse { status, etag, text }),
        Err(ureq::Error::BodyExceedsLimit(_)) => {
            Err(PollError::UnexpectedResponse(format!("status {status}, more than {MAX_BYTES} bytes")))
        }
        Err(error) => Err(unavailable(error)),
    }
}

/// Returns whether `text` is `http://HOST` or `http://HOST:PORT`. No provider serves metadata over HTTPS.
pub(super) fn is_address(text: &str) -> bool {
    let Ok(uri) = text.parse::<Uri>() else { return false };
    let has_host = uri.host().is_some_and(|host| !host.is_empty()) && !text.contains('@');
    uri.scheme_str() == Some("http") && has_host && uri.path() == "/" && uri.query().is_none()
}
