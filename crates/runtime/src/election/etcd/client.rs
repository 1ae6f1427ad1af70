//! A client for the JSON gateway of etcd 3.4 and later
//! (<https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/>).

use super::{Endpoints, tls};
use dunlin::{Error, Result};
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::time::Duration;

/// The timeout for one request to one member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: u64 = 1 << 20;
/// The number of characters of an error response that are shown.
const MAX_MESSAGE_CHARS: usize = 200;
/// The gRPC status codes that a retry cannot fix: invalid argument, permission denied and unauthenticated.
const PERMANENT_CODES: [u64; 3] = [3, 7, 16];

/// A client that sends each request to the first member that responds.
pub(super) struct Client {
    endpoints: Endpoints,
    agent: ureq::Agent,
    /// The index of the member that responded last. It is tried first, because the lease is too short to wait
    /// for an unresponsive member on every request.
    last_responsive: usize,
    /// The user name and password.
    login: Option<(String, String)>,
    /// The authentication token, once etcd has asked for one.
    token: Option<String>,
}

/// The reason for which a request failed.
enum Failure {
    /// The request may succeed later.
    Unavailable(String),
    /// The server responded that the request is invalid or not allowed.
    Rejected(String),
    /// The TLS handshake failed.
    Untrusted(String),
}

impl Client {
    /// Creates a client. The login in the URL takes precedence over `ETCDCTL_USER` and `ETCDCTL_PASSWORD`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the `ETCDCTL_*` variables are invalid.
    pub(super) fn new(endpoints: &Endpoints) -> Result<Client> {
        let mut config = ureq::Agent::config_builder()
            .timeout_global(Some(REQUEST_TIMEOUT))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None);
        if endpoints.uses_tls {
            config = config.tls_config(tls::from_env()?);
        }
        Ok(Client {
            endpoints: endpoints.clone(),
            agent: config.build().into(),
            last_responsive: 0,
            login: if endpoints.login.is_some() { endpoints.login.clone() } else { login_from_env()? },
            token: None,
        })
    }

    /// Calls the API `method`, such as `kv/txn`, and returns the response.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the credentials or certificates are wrong, and [`Error::Io`] if no member
    /// is available.
    pub(super) fn request(&mut self, method: &str, body: &Value) -> Result<Value> {
        let mut response = self.send_to_any(method, body);
        // The token is missing, has expired or predates a change of permissions.
        if let (Err(Failure::Rejected(_)), Some((name, password))) = (&response, &self.login) {
            let login = json!({"name": name, "password": password});
            self.token = None;
            response = self.send_to_any("auth/authenticate", &login).and_then(|session| {
                self.token = session["token"].as_str().map(String::from);
                self.send_to_any(method, body)
            });
        }
        response.map_err(|failure| match failure {
            Failure::Unavailable(reason) => {
                Error::io("etcd is not responding")(std::io::Error::other(reason))
            }
            Failure::Rejected(reason) => Error::Usage(format!(
                "etcd rejected the request ({reason}); check the URL, ETCDCTL_USER and ETCDCTL_PASSWORD, and \
                 that the user may read and write the keys with the prefix dunlin"
            )),
            Failure::Untrusted(reason) => Error::Usage(format!(
                "cannot connect to etcd with TLS ({reason}); check ETCDCTL_CACERT, ETCDCTL_CERT and \
                 ETCDCTL_KEY, or write etcd:// if the server does not use TLS"
            )),
        })
    }

    fn send_to_any(&mut self, method: &str, body: &Value) -> std::result::Result<Value, Failure> {
        let (count, mut reasons, mut untrusted) = (self.endpoints.members.len(), Vec::new(), None);
        for index in (0..count).map(|offset| (self.last_responsive + offset) % count).collect::<Vec<_>>() {
            match self.send(&self.endpoints.members[index], method, body) {
                Err(Failure::Unavailable(reason)) => reasons.push(reason),
                Err(failure @ Failure::Untrusted(_)) => untrusted = Some(failure),
                response => {
                    self.last_responsive = index;
                    return response;
                }
            }
        }
        Err(untrusted.unwrap_or_else(|| Failure::Unavailable(reasons.join("; "))))
    }

    fn send(&self, member: &str, method: &str, body: &Value) -> std::result::Result<Value, Failure> {
        let scheme = if self.endpoints.uses_tls { "https" } else { "http" };
        let mut request = self.agent.post(format!("{scheme}://{member}/v3/{method}"));
        if let Some(token) = &self.token {
            request = request.header("Authorization", token);
        }
        let mut response = request.send_json(body).map_err(|error| self.classify(member, &error))?;
        let bytes = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
        let bytes = bytes.map_err(|error| self.classify(member, &error))?;
        let value: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if response.status().is_success() && value.is_object() && value["error"].is_null() {
            return Ok(value);
        }
        // Streaming methods nest the error. Errors of the HTTP server and of proxies are not JSON.
        let error = if value["error"].is_object() { &value["error"] } else { &value };
        let text = String::from_utf8_lossy(&bytes);
        let message = error["message"].as_str().unwrap_or(&text).trim().chars().filter(|c| !c.is_control());
        let message: String = message.take(MAX_MESSAGE_CHARS).collect();
        let status = response.status().as_u16();
        let is_permanent = match error["code"].as_u64().or(error["grpc_code"].as_u64()) {
            Some(code) => {
                PERMANENT_CODES.contains(&code) || message.contains("revision of auth store is old")
            }
            None => status < 500 && status != 408 && status != 429,
        };
        let reason = format!("{member}: HTTP status {status}: {message}");
        Err(if is_permanent { Failure::Rejected(reason) } else { Failure::Unavailable(reason) })
    }

    fn classify(&self, member: &str, error: &ureq::Error) -> Failure {
        let kind = if let ureq::Error::Io(error) = error { Some(error.kind()) } else { None };
        let reason = format!("{member}: {error}");
        match (kind, self.endpoints.uses_tls) {
            // TLS errors, such as an untrusted certificate, are reported as invalid data.
            (Some(ErrorKind::InvalidData), true) => Failure::Untrusted(reason),
            (Some(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset), _) => Failure::Unavailable(
                format!("{reason}; if this persists, note that etcds:// uses TLS and etcd:// does not"),
            ),
            _ => Failure::Unavailable(reason),
        }
    }
}

/// Reads the login as `etcdctl` does: `ETCDCTL_USER` includes the password unless `ETCDCTL_PASSWORD` is set.
fn login_from_env() -> Result<Option<(String, String)>> {
    let read = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    match (read("ETCDCTL_USER"), read("ETCDCTL_PASSWORD")) {
        (None, _) => Ok(None),
        (Some(user), Some(password)) => Ok(Some((user, password))),
        (Some(user), None) => match user.split_once(':') {
            Some((user, password)) => Ok(Some((user.into(), password.into()))),
            None => Err(Error::Usage("ETCDCTL_USER is set without a password; set ETCDCTL_PASSWORD".into())),
        },
    }
}
