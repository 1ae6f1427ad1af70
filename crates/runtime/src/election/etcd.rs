//! Leader election through a lease in [etcd](https://etcd.io).
//!
//! Rank 0 is the process that holds the run's key. The key expires a few seconds after its holder fails, and
//! the next process to ask acquires it. The client uses the JSON gateway of etcd 3.4 and later
//! (<https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/>).

mod registration;

use crate::console::log_line;
use crate::control::RunControl;
use crate::timeouts::Timeouts;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use dunlin::comm::LeaderResolver;
use dunlin::comm::time::sleep;
use dunlin::train::JOINING;
use dunlin::{Error, Result};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// The timeout for one request to an etcd node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A client for one key in etcd.
struct EtcdKey {
    /// The `host:port` of each etcd node.
    nodes: Vec<String>,
    /// The index of the node that responded last. It is tried first, because the lease is too short to wait
    /// for an unresponsive node on every request.
    last_responsive: AtomicUsize,
    key: String,
    agent: ureq::Agent,
    /// The duration of new leases.
    lease_seconds: u64,
    /// The lease ID and the stored address, while this process holds the key.
    held_lease: Mutex<Option<(String, String)>>,
    /// Whether the current outage has been logged.
    outage_logged: AtomicBool,
}

/// The value of a key, and the lease that keeps it alive.
struct Entry {
    value: String,
    lease: String,
}

impl Entry {
    fn parse(range: &Value) -> Option<Entry> {
        let entry = &range["kvs"][0];
        let value = String::from_utf8(BASE64_STANDARD.decode(entry["value"].as_str()?).ok()?).ok()?;
        Some(Entry { value, lease: entry["lease"].as_str().unwrap_or("0").into() })
    }
}

/// The etcd nodes and run name given by `--coordinator etcd://HOST:PORT,HOST:PORT/NAME`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Coordinator {
    nodes: Vec<String>,
    name: String,
}

impl Coordinator {
    /// Parses a coordinator URL. The run is called `name` unless the URL includes a name.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `text` is not a valid URL.
    pub fn parse(text: &str, name: &str) -> Result<Coordinator> {
        let invalid = || {
            Error::Usage(format!(
                "invalid value '{text}' for --coordinator: expected \
                 etcd://HOST:PORT[,HOST:PORT...][/NAME]"
            ))
        };
        let rest = text.strip_prefix("etcd://").ok_or_else(invalid)?;
        let (nodes, name) = rest.split_once('/').unwrap_or((rest, name));
        let nodes: Vec<String> = nodes.split(',').map(String::from).collect();
        let is_node = |node: &String| {
            node.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        match nodes.iter().all(is_node) {
            true => Ok(Coordinator { nodes, name: name.into() }),
            false => Err(invalid()),
        }
    }

    /// Returns the host of the first etcd node, which all ranks can reach.
    pub(crate) fn host(&self) -> &str {
        self.nodes[0].rsplit_once(':').map_or("", |(host, _)| host)
    }

    /// Returns the name of the run in etcd.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns a callback that looks up the leader's address and makes this process the leader if there is
    /// none. Dropping the callback releases the lease.
    pub(crate) fn leader_resolver(&self, control: &Arc<RunControl>) -> LeaderResolver {
        let key = self.key("dunlin", &control.timeouts);
        let (control, interval) = (control.clone(), Duration::from_secs_f64(control.timeouts.lease_renewal));
        let weak_key = Arc::downgrade(&key);
        std::thread::spawn(move || renew_lease(&weak_key, interval));
        Arc::new(move |local_address: &str| {
            let holder = key.holder(local_address)?;
            if holder != local_address {
                // This process is about to join the leader, so a pending request to step down is obsolete.
                *key.held_lease() = None;
                control.clear_restart_request();
            }
            Some(holder)
        })
    }

    /// Returns a client for this run's key under `prefix`.
    fn key(&self, prefix: &str, timeouts: &Timeouts) -> Arc<EtcdKey> {
        let agent = ureq::Agent::config_builder().timeout_global(Some(REQUEST_TIMEOUT)).proxy(None).build();
        Arc::new(EtcdKey {
            nodes: self.nodes.clone(),
            last_responsive: AtomicUsize::new(0),
            key: BASE64_STANDARD.encode(format!("{prefix}/{}", self.name)),
            agent: agent.into(),
            lease_seconds: timeouts.lease.ceil() as u64,
            held_lease: Mutex::new(None),
            outage_logged: AtomicBool::new(false),
        })
    }
}

/// Formats the URL that [`Coordinator::parse`] accepts, including the run name.
impl std::fmt::Display for Coordinator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "etcd://{}/{}", self.nodes.join(","), self.name)
    }
}

/// Renews the lease until the client is dropped.
fn renew_lease(key: &Weak<EtcdKey>, interval: Duration) {
    loop {
        sleep(interval);
        let Some(key) = key.upgrade() else { return };
        let held_lease = key.held_lease().clone();
        let Some((lease, local_address)) = held_lease else { continue };
        match key.request("lease/keepalive", &json!({"ID": lease})) {
            Ok(response) if response["result"]["TTL"].is_string() => {
                key.outage_logged.store(false, Ordering::Relaxed)
            }
            // The lease has expired. Try to reacquire the key. If another process holds it, discard the lease
            // and request one restart, in which this process steps down as the leader.
            Ok(_) => {
                if key.holder(&local_address).is_some_and(|holder| holder != local_address) {
                    let mut held_lease = key.held_lease();
                    if held_lease.take_if(|(current, _)| *current == lease).is_some() {
                        JOINING.store(true, Ordering::Relaxed);
                    }
                }
            }
            Err(error) => key.log_outage(&error, "training continues, but leader failover is unavailable"),
        }
    }
}

impl EtcdKey {
    fn held_lease(&self) -> std::sync::MutexGuard<'_, Option<(String, String)>> {
        self.held_lease.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs an etcd outage and its consequence, once per outage.
    fn log_outage(&self, error: &str, consequence: &str) {
        if !self.outage_logged.swap(true, Ordering::Relaxed) {
            log_line(&format!("dunlin: etcd is not responding ({error}); {consequence}"));
        }
    }

    /// Returns the leader's address, acquiring the key for `local_address` if it is free. Returns `None` if
    /// etcd is unavailable.
    fn holder(&self, local_address: &str) -> Option<String> {
        match self.claim(local_address) {
            Ok(holder) => {
                self.outage_logged.store(false, Ordering::Relaxed);
                Some(holder)
            }
            Err(error) => {
                self.log_outage(&error, "retrying");
                None
            }
        }
    }

    fn claim(&self, local_address: &str) -> std::result::Result<String, String> {
        let is_held = self.held_lease().as_ref().is_some_and(|(_, address)| address == local_address);
        let previous = match self.get()? {
            Some(entry) if entry.value != local_address || is_held => return Ok(entry.value),
            // An earlier process at this address wrote the key. Replace its lease; otherwise the key would
            // expire and a second leader could acquire it.
            Some(_) => Some(local_address),
            None => None,
        };
        let Entry { value, lease } = self.compare_and_swap(previous, local_address)?;
        if value == local_address {
            *self.held_lease() = Some((lease, local_address.into()));
        }
        Ok(value)
    }

    fn get(&self) -> std::result::Result<Option<Entry>, String> {
        Ok(Entry::parse(&self.request("kv/range", &json!({"key": self.key}))?))
    }

    /// Stores `value` under a new lease if the key still has the `previous` value. Returns the resulting
    /// entry either way.
    fn compare_and_swap(&self, previous: Option<&str>, value: &str) -> std::result::Result<Entry, String> {
        let condition = match previous.map(|previous| BASE64_STANDARD.encode(previous)) {
            Some(previous) => {
                json!({"key": self.key, "target": "VALUE", "result": "EQUAL", "value": previous})
            }
            None => json!({"key": self.key, "target": "CREATE", "result": "EQUAL", "create_revision": 0}),
        };
        let lease = self.request("lease/grant", &json!({"TTL": self.lease_seconds}))?;
        let lease = lease["ID"].as_str().ok_or("no lease was granted")?.to_string();
        let response = self.request(
            "kv/txn",
            &json!({
                "compare": [condition],
                "success": [{"request_put": {"key": self.key, "value": BASE64_STANDARD.encode(value), "lease": lease}}],
                "failure": [{"request_range": {"key": self.key}}],
            }),
        )?;
        if response["succeeded"] == true {
            return Ok(Entry { value: value.into(), lease });
        }
        let _ = self.request("lease/revoke", &json!({"ID": lease})); // otherwise the lease expires
        Entry::parse(&response["responses"][0]["response_range"])
            .ok_or_else(|| "the response does not include the leader".into())
    }

    /// Sends a request to each node in turn and returns the first response.
    fn request(&self, endpoint: &str, body: &Value) -> std::result::Result<Value, String> {
        let mut last_error = String::new();
        let nodes = self.nodes.iter().enumerate().cycle().skip(self.last_responsive.load(Ordering::Relaxed));
        for (index, node) in nodes.take(self.nodes.len()) {
            let response = self.agent.post(format!("http://{node}/v3/{endpoint}")).send_json(body);
            match response.and_then(|mut response| response.body_mut().read_json()) {
                Ok(response) => {
                    self.last_responsive.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => last_error = format!("{node}: {error}"),
            }
        }
        Err(last_error)
    }
}

impl Drop for EtcdKey {
    fn drop(&mut self) {
        if let Some((lease, _)) = self.held_lease().take() {
            let _ = self.request("lease/revoke", &json!({"ID": lease})); // otherwise the lease expires
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_nodes_and_run_name_and_rejects_invalid_urls() {
        let parse = |text: &str| Coordinator::parse(text, "runs/a");
        let coordinator = parse("etcd://a:2379,b:2379/x").unwrap();
        assert_eq!((coordinator.host(), &*coordinator.name, coordinator.nodes.len()), ("a", "x", 2));
        assert_eq!(parse("etcd://a:2379").unwrap().name, "runs/a");
        assert_eq!(parse("etcd://a:1,b:2").unwrap().to_string(), "etcd://a:1,b:2/runs/a");
        for text in ["a:2379", "etcd://", "etcd://a", "etcd://a:1,:2"] {
            assert!(parse(text).unwrap_err().to_string().contains("etcd://HOST:PORT"), "{text}");
        }
    }
}
