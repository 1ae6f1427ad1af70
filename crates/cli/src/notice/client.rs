//! Questions to a service within the machine: limited in time and size, and sent to the address that was given and no other.

use std::time::Duration;
use ureq::http::{Response, Uri};
use ureq::{Agent, Body, RequestBuilder};

/// A longer answer is none: the longest that is documented names every machine of a group.
const MOST_BYTES: u64 = 1 << 20;
/// As much of an answer that is not understood is shown.
const SHOWN: usize = 80;

/// How long a service within the machine may take to answer.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);

/// Why a question has no answer.
#[derive(Debug, PartialEq)]
pub(super) enum Trouble {
    /// Nobody answered, or only that it cannot for now.
    Silent(String),
    /// The answer is not understood; what it was.
    Strange(String),
}

/// What a service said.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) status: u16,
    /// The version of what it said, where it gives one.
    pub(super) etag: Option<String>,
    pub(super) text: String,
}

impl Answer {
    /// That this was not understood.
    pub(super) fn strange(&self) -> Trouble {
        let start: String = self.text.trim().chars().take(SHOWN).collect();
        Trouble::Strange(format!("status {}, {start:?}", self.status))
    }
}

/// Asks one service.
pub(super) struct Client {
    address: String,
    agent: Agent,
}

type Headers<'a> = &'a [(&'a str, &'a str)];

impl Client {
    pub(super) fn new(address: &str) -> Client {
        // No proxy stands between a machine and its own services, and whoever answers may not send us elsewhere.
        let config = Agent::config_builder().proxy(None).max_redirects(0);
        Client { address: address.into(), agent: config.http_status_as_error(false).build().into() }
    }

    /// Asks for `path`, for which the service has `patience`.
    pub(super) fn get(
        &self,
        path: &str,
        headers: Headers<'_>,
        patience: Duration,
    ) -> Result<Answer, Trouble> {
        read(with(self.agent.get(self.url(path)), headers, patience).call())
    }

    /// The same, as a PUT of nothing.
    pub(super) fn put(
        &self,
        path: &str,
        headers: Headers<'_>,
        patience: Duration,
    ) -> Result<Answer, Trouble> {
        read(with(self.agent.put(self.url(path)), headers, patience).send_empty())
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.address)
    }
}

fn with<B>(question: RequestBuilder<B>, headers: Headers<'_>, patience: Duration) -> RequestBuilder<B> {
    let question = question.config().timeout_global(Some(patience)).build();
    headers.iter().fold(question, |question, (name, value)| question.header(*name, *value))
}

fn read(answer: Result<Response<Body>, ureq::Error>) -> Result<Answer, Trouble> {
    let silent = |error: ureq::Error| Trouble::Silent(error.to_string());
    let mut answer = answer.map_err(silent)?;
    let status = answer.status().as_u16();
    if status >= 500 {
        return Err(Trouble::Silent(format!("status {status}")));
    }
    let etag = answer.headers().get("etag").and_then(|etag| etag.to_str().ok()).map(String::from);
    match answer.body_mut().with_config().limit(MOST_BYTES).lossy_utf8(true).read_to_string() {
        Ok(text) => Ok(Answer { status, etag, text }),
        Err(ureq::Error::BodyExceedsLimit(_)) => {
            Err(Trouble::Strange(format!("status {status}, more than {MOST_BYTES} bytes")))
        }
        Err(error) => Err(silent(error)),
    }
}

/// True for `http://HOST` and `http://HOST:PORT`. No provider's service within the machine speaks https.
pub(super) fn is_address(text: &str) -> bool {
    let Ok(uri) = text.parse::<Uri>() else { return false };
    let has_host = uri.host().is_some_and(|host| !host.is_empty()) && !text.contains('@');
    uri.scheme_str() == Some("http") && has_host && uri.path() == "/" && uri.query().is_none()
}
