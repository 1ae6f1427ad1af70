//! A loopback mock of the AWS, Google Cloud and Azure metadata services, for tests and `dunlin doctor
//! --notice`.
//!
//! The services use different paths, so one server implements all three. It checks headers and tokens as
//! strictly as their documentation describes.

use super::{NoticeSource, date};
use dunlin::comm::time::unix_time;
use dunlin::{Error, Result};
use dunlin_os::sync::lock;
use rustix::process::{Signal, getpid, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The name of this VM in Azure events.
const VM_NAME: &str = "mock_0";
/// The size limit for a request.
const MAX_BYTES: u64 = 16 << 10;

/// A mock server that shuts down when dropped.
pub(crate) struct Mock {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// Locked only briefly, and never during socket I/O.
    state: Mutex<State>,
    /// Notified whenever the state changes.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The scheduled termination time as a Unix timestamp.
    preemption: Option<u64>,
    /// Further responses, as the end of a path and the body. They take precedence.
    items: Vec<(&'static str, String)>,
    /// Whether EC2 issues no tokens, and accepts requests without one.
    is_imds_v1: bool,
    /// The number of state changes so far.
    version: u64,
    /// The oldest token that is still valid.
    oldest_token: u64,
    newest_token: u64,
    /// The number of status polls so far.
    polls: usize,
    is_stopped: bool,
}

/// An HTTP request, with header names in lowercase.
struct Request {
    method: String,
    path: String,
    headers: Vec<(String, String)>,
}

impl Request {
    fn read(stream: &TcpStream) -> Option<Request> {
        let mut lines = BufReader::new(stream.take(MAX_BYTES)).lines().map_while(std::io::Result::ok);
        let first = lines.next()?;
        let mut fields = first.split(' ');
        let (method, path) = (fields.next()?.into(), fields.next()?.into());
        let headers = lines.take_while(|line| !line.is_empty());
        let headers = headers.filter_map(|line| {
            let (name, value) = line.split_once(':')?;
            Some((name.to_lowercase(), value.trim().to_string()))
        });
        Some(Request { method, path, headers: headers.collect() })
    }

    fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// Returns a query parameter, or an empty string if it is absent.
    fn query_parameter(&self, name: &str) -> &str {
        let pairs = self.path.split(['?', '&']).skip(1).filter_map(|pair| pair.split_once('='));
        pairs.into_iter().find(|(key, _)| *key == name).map_or("", |(_, value)| value)
    }
}

/// An HTTP status code and body.
type Response = (u16, String);

impl Mock {
    /// Starts the server on a free port.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if no loopback port can be bound.
    pub(crate) fn start() -> Result<Mock> {
        let listener =
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(Error::io("cannot listen on loopback"))?;
        let address = listener.local_addr().map_err(Error::io("cannot listen on loopback"))?;
        let shared = Arc::new(Shared::default());
        let server = shared.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(std::io::Result::ok) {
                if server.state().is_stopped {
                    return;
                }
                let server = server.clone();
                std::thread::spawn(move || server.serve(&stream)); // a long poll must not block other requests
            }
        });
        Ok(Mock { address, shared })
    }

    /// Returns a copy of `source` that polls this mock.
    pub(crate) fn redirect(&self, source: &NoticeSource) -> NoticeSource {
        NoticeSource { address: format!("http://{}", self.address), ..source.clone() }
    }

    /// Sends a notice to a [`NoticeListener`](super::NoticeListener) in this process, as `source` would and
    /// with its documented notice period. For a metadata service, the notice is issued right after a poll,
    /// which is the worst case for the detection latency.
    pub(crate) fn send_notice(&self, source: &NoticeSource) {
        match source.provider.address {
            Some(_) => {
                let timeout = Duration::from_secs(10);
                drop(self.shared.wait(timeout, |state| state.polls == 0));
                self.schedule_preemption(source.notice_seconds());
            }
            None => {
                let _ = kill_process(getpid(), Signal::TERM); // a process can always signal itself
            }
        }
    }

    /// Schedules a preemption `seconds` from now.
    pub(super) fn schedule_preemption(&self, seconds: f64) {
        self.shared.update(|state| state.preemption = Some((unix_time() + seconds) as u64));
    }

    /// Withdraws the notice.
    #[cfg(test)]
    pub(super) fn withdraw(&self) {
        self.shared.update(|state| state.preemption = None);
    }

    /// Responds with `body` to authorized requests whose path ends with `path`.
    #[cfg(test)]
    pub(super) fn set_item(&self, path: &'static str, body: impl ToString) {
        self.shared.update(|state| state.items.insert(0, (path, body.to_string())));
    }

    /// Makes EC2 accept requests without a token, and refuse to issue one.
    #[cfg(test)]
    pub(super) fn use_imds_v1(&self) {
        self.shared.update(|state| state.is_imds_v1 = true);
    }

    /// Expires all tokens.
    #[cfg(test)]
    pub(super) fn expire_tokens(&self) {
        self.shared.update(|state| state.oldest_token = state.newest_token + 1);
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.shared.update(|state| state.is_stopped = true);
        let _ = TcpStream::connect(self.address); // wakes the accept loop
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn update(&self, update: impl FnOnce(&mut State)) {
        let mut state = self.state();
        update(&mut state);
        state.version += 1;
        self.changed.notify_all();
    }

    /// Blocks while `condition` is true, for at most `timeout`, and returns the state.
    fn wait(&self, timeout: Duration, mut condition: impl FnMut(&State) -> bool) -> MutexGuard<'_, State> {
        let wait_result = self
            .changed
            .wait_timeout_while(self.state(), timeout, |state| !state.is_stopped && condition(state));
        wait_result.unwrap_or_else(PoisonError::into_inner).0
    }

    fn serve(&self, mut stream: &TcpStream) {
        let timeout = Some(Duration::from_secs(5));
        let Some(request) = stream.set_read_timeout(timeout).ok().and_then(|()| Request::read(stream)) else {
            return;
        };
        let ((status, text), etag) = match request.path.split('/').nth(1) {
            Some("latest") => (self.aws(&request), None),
            Some("computeMetadata") => self.gcp(&request),
            Some("metadata") => (self.azure(&request), None),
            _ => ((404, String::new()), None),
        };
        let (status, text) = match self.item(&request) {
            Some(item) if matches!(status, 200 | 404) => (200, item),
            _ => (status, text),
        };
        let etag = etag.map(|etag| format!("ETag: {etag}\r\n")).unwrap_or_default();
        let head = format!(
            "HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}\r\n{etag}\r\n",
            text.len()
        );
        let _ = stream.write_all((head + &text).as_bytes()); // the client may have disconnected
    }

    fn item(&self, request: &Request) -> Option<String> {
        let path = request.path.split('?').next()?;
        self.state().items.iter().find(|(end, _)| path.ends_with(end)).map(|(_, body)| body.clone())
    }

    fn aws(&self, request: &Request) -> Response {
        let mut state = self.state();
        if (&*request.method, &*request.path) == ("PUT", "/latest/api/token") {
            if state.is_imds_v1 {
                return (403, "Forbidden".into());
            }
            let seconds = request.header("x-aws-ec2-metadata-token-ttl-seconds").parse::<u64>();
            if !seconds.is_ok_and(|seconds| (1..=21_600).contains(&seconds)) {
                return (400, "Bad Request".into());
            }
            state.newest_token += 1;
            return (200, format!("{}", state.newest_token));
        }
        let token = request.header("x-aws-ec2-metadata-token").parse::<u64>();
        let valid_tokens = state.oldest_token.max(1)..=state.newest_token;
        if !token.map_or(state.is_imds_v1, |token| valid_tokens.contains(&token)) {
            return (401, "Unauthorized".into());
        }
        let item = match request.path.strip_prefix("/latest/meta-data/") {
            Some("spot/instance-action") => {
                self.count_poll(&mut state);
                state
                    .preemption
                    .map(|time| format!(r#"{{"action": "terminate", "time": "{}"}}"#, date::format_iso(time)))
            }
            Some("events/maintenance/scheduled") => Some("[]".into()),
            _ => None,
        };
        item.map_or((404, "Not Found".into()), |item| (200, item))
    }

    fn gcp(&self, request: &Request) -> (Response, Option<String>) {
        if request.header("metadata-flavor") != "Google" {
            return ((403, "Forbidden".into()), None);
        }
        if request.path == "/computeMetadata/v1/instance/maintenance-event" {
            return ((200, "NONE".into()), None);
        }
        if !request.path.starts_with("/computeMetadata/v1/instance/preempted") {
            return ((404, "Not Found".into()), None);
        }
        self.count_poll(&mut self.state());
        let etag = |state: &State| format!("e{}", state.version);
        let mut state = self.state();
        if request.query_parameter("wait_for_change") == "true" {
            let seen_etag = request.query_parameter("last_etag").to_string();
            let seen_etag = if seen_etag.is_empty() { etag(&state) } else { seen_etag };
            let timeout = Duration::from_secs(request.query_parameter("timeout_sec").parse().unwrap_or(3600));
            drop(state);
            state = self.wait(timeout, |state| etag(state) == seen_etag);
        }
        let text = if state.preemption.is_some() { "TRUE" } else { "FALSE" };
        ((200, text.into()), Some(etag(&state)))
    }

    fn azure(&self, request: &Request) -> Response {
        if request.header("metadata") != "true" || request.query_parameter("api-version").is_empty() {
            return (400, r#"{"error": "Bad request"}"#.into());
        }
        let mut state = self.state();
        match request.path.split('?').next() {
            Some("/metadata/instance/compute/name") => (200, VM_NAME.into()),
            Some("/metadata/scheduledevents") => {
                self.count_poll(&mut state);
                let event = |(id, kind, name, time)| {
                    let time = date::format_http(time);
                    serde_json::json!({
                        "EventId": id, "EventType": kind, "ResourceType": "VirtualMachine", "Resources": [name],
                        "EventStatus": "Scheduled", "NotBefore": time, "Description": "", "EventSource": "Platform",
                        "DurationInSeconds": -1,
                    })
                };
                // Every VM also sees events for other VMs and events that do not terminate it.
                let unrelated_events =
                    [("1", "Freeze", VM_NAME, 4_102_444_800), ("2", "Preempt", "mock_1", 4_102_444_800)];
                let preemption = state.preemption.map(|time| ("3", "Preempt", VM_NAME, time));
                let events: Vec<_> = unrelated_events.into_iter().chain(preemption).map(event).collect();
                (200, serde_json::json!({"DocumentIncarnation": state.version, "Events": events}).to_string())
            }
            _ => (404, "Not Found".into()),
        }
    }

    /// Counts a status poll. This does not change the version that clients see.
    fn count_poll(&self, state: &mut State) {
        state.polls += 1;
        self.changed.notify_all();
    }
}
