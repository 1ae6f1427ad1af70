//! Who is rank 0 where that may change: the process that holds a name in etcd, <https://etcd.io>, as long as it lives.
//!
//! etcd forgets the name some seconds after its holder is gone; then whoever asks next gets it. Its JSON interface is that of version 3.4 and
//! later (<https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/>).

mod registration;

use crate::console::note;
use crate::interrupt;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use dunlin::comm::Chair;
use dunlin::comm::time::sleep;
use dunlin::train::JOINING;
use dunlin::{Error, Result};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// Seconds after which a name without a living holder is free.
const LEASE: u64 = 5;
/// How long a node of etcd may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// A name in etcd.
struct Name {
    /// `host:port` of each node.
    nodes: Vec<String>,
    /// Which has answered last. It is asked first: a lease is too short to wait for a silent one each time.
    answering: AtomicUsize,
    key: String,
    agent: ureq::Agent,
    /// What holds it for this process, and the address that stands there.
    held: Mutex<Option<(String, String)>>,
    /// It has been said that etcd does not answer.
    is_told: AtomicBool,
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

/// What `--coordinator` says: `etcd://HOST:PORT,HOST:PORT/NAME`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Coordinator {
    nodes: Vec<String>,
    name: String,
}

impl Coordinator {
    /// `text`, with `name` if it says none.
    ///
    /// # Errors
    /// [`Error::Usage`] with what is wanted.
    pub(crate) fn parse(text: &str, name: &str) -> Result<Coordinator> {
        let wrong = || {
            Error::Usage(format!(
                "--coordinator {text}: give etcd://HOST:PORT, with commas between several, and /NAME if you like"
            ))
        };
        let rest = text.strip_prefix("etcd://").ok_or_else(wrong)?;
        let (nodes, name) = rest.split_once('/').unwrap_or((rest, name));
        let nodes: Vec<String> = nodes.split(',').map(String::from).collect();
        let is_node = |node: &String| {
            node.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        match nodes.iter().all(is_node) {
            true => Ok(Coordinator { nodes, name: name.into() }),
            false => Err(wrong()),
        }
    }

    /// The host of the first node: all ranks have a way to it.
    pub(crate) fn host(&self) -> &str {
        self.nodes[0].rsplit_once(':').map_or("", |(host, _)| host)
    }

    /// What the run is called there.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Asks etcd for rank 0, and is it if nobody else is. The name is free again when this goes.
    pub(crate) fn chair(&self) -> Chair {
        let name = self.key("dunlin");
        let watched = Arc::downgrade(&name);
        std::thread::spawn(move || keep(&watched));
        Arc::new(move |own: &str| {
            let holder = name.holder(own)?;
            if holder != own {
                // This process is about to join the leader, so a pending request to step down is obsolete.
                *name.held() = None;
                JOINING.store(false, Ordering::Relaxed);
                JOINING.fetch_or(interrupt::leaves(), Ordering::Relaxed);
            }
            Some(holder)
        })
    }

    /// Returns a client for this run's key under `prefix`.
    fn key(&self, prefix: &str) -> Arc<Name> {
        let agent = ureq::Agent::config_builder().timeout_global(Some(PATIENCE)).proxy(None).build();
        Arc::new(Name {
            nodes: self.nodes.clone(),
            answering: AtomicUsize::new(0),
            key: BASE64_STANDARD.encode(format!("{prefix}/{}", self.name)),
            agent: agent.into(),
            held: Mutex::new(None),
            is_told: AtomicBool::new(false),
        })
    }
}

/// As [`Coordinator::parse`] reads it, with the name.
impl std::fmt::Display for Coordinator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "etcd://{}/{}", self.nodes.join(","), self.name)
    }
}

/// Keeps the name as long as it is wanted.
fn keep(name: &Weak<Name>) {
    loop {
        sleep(Duration::from_secs(LEASE) / 3);
        let Some(name) = name.upgrade() else { return };
        let held = name.held().clone();
        let Some((lease, own)) = held else { continue };
        match name.ask("lease/keepalive", &json!({"ID": lease})) {
            Ok(answer) if answer["result"]["TTL"].is_string() => name.is_told.store(false, Ordering::Relaxed),
            // The lease has expired. Reacquire it, or discard it and step down once.
            Ok(_) => {
                if name.holder(&own).is_some_and(|holder| holder != own) {
                    let mut held = name.held();
                    if held.take_if(|(current, _)| *current == lease).is_some() {
                        JOINING.store(true, Ordering::Relaxed);
                    }
                }
            }
            Err(error) => name.tell(&error, "the run goes on, but not without rank 0"),
        }
    }
}

impl Name {
    fn held(&self) -> std::sync::MutexGuard<'_, Option<(String, String)>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says once that etcd does not answer, and what follows.
    fn tell(&self, error: &str, then: &str) {
        if !self.is_told.swap(true, Ordering::Relaxed) {
            note(&format!("dunlin: etcd does not answer ({error}); {then}"));
        }
    }

    /// The address that stands there, `own` if nobody's did; `None` if etcd does not say.
    fn holder(&self, own: &str) -> Option<String> {
        match self.claim(own) {
            Ok(holder) => {
                self.is_told.store(false, Ordering::Relaxed);
                Some(holder)
            }
            Err(error) => {
                self.tell(&error, "waiting for it");
                None
            }
        }
    }

    fn claim(&self, own: &str) -> std::result::Result<String, String> {
        let is_held = self.held().as_ref().is_some_and(|(_, held)| held == own);
        let previous = match self.get()? {
            Some(entry) if entry.value != own || is_held => return Ok(entry.value),
            // Of a process that had this address before: the name would end with its lease, and a second could take it.
            Some(_) => Some(own),
            None => None,
        };
        let Entry { value, lease } = self.compare_and_swap(previous, own)?;
        if value == own {
            *self.held() = Some((lease, own.into()));
        }
        Ok(value)
    }

    fn get(&self) -> std::result::Result<Option<Entry>, String> {
        Ok(Entry::parse(&self.ask("kv/range", &json!({"key": self.key}))?))
    }

    /// Stores `value` under a new lease if the key still has the `previous` value. Returns the resulting entry either way.
    fn compare_and_swap(&self, previous: Option<&str>, value: &str) -> std::result::Result<Entry, String> {
        let unchanged = match previous.map(|previous| BASE64_STANDARD.encode(previous)) {
            Some(previous) => {
                json!({"key": self.key, "target": "VALUE", "result": "EQUAL", "value": previous})
            }
            None => json!({"key": self.key, "target": "CREATE", "result": "EQUAL", "create_revision": 0}),
        };
        let lease = self.ask("lease/grant", &json!({"TTL": LEASE}))?;
        let lease = lease["ID"].as_str().ok_or("it grants no lease")?.to_string();
        let answer = self.ask(
            "kv/txn",
            &json!({
                "compare": [unchanged],
                "success": [{"request_put": {"key": self.key, "value": BASE64_STANDARD.encode(value), "lease": lease}}],
                "failure": [{"request_range": {"key": self.key}}],
            }),
        )?;
        if answer["succeeded"] == true {
            return Ok(Entry { value: value.into(), lease });
        }
        let _ = self.ask("lease/revoke", &json!({"ID": lease})); // or it ends by itself
        Entry::parse(&answer["responses"][0]["response_range"])
            .ok_or_else(|| "it does not say who holds the name".into())
    }

    /// What the first node that answers says.
    fn ask(&self, what: &str, question: &Value) -> std::result::Result<Value, String> {
        let mut last = String::new();
        let nodes = self.nodes.iter().enumerate().cycle().skip(self.answering.load(Ordering::Relaxed));
        for (at, node) in nodes.take(self.nodes.len()) {
            let answer = self.agent.post(format!("http://{node}/v3/{what}")).send_json(question);
            match answer.and_then(|mut answer| answer.body_mut().read_json()) {
                Ok(answer) => {
                    self.answering.store(at, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(error) => last = format!("{node}: {error}"),
            }
        }
        Err(last)
    }
}

impl Drop for Name {
    fn drop(&mut self) {
        if let Some((lease, _)) = self.held().take() {
            let _ = self.ask("lease/revoke", &json!({"ID": lease})); // or it ends by itself
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_and_a_name_are_read_or_refused() {
        let read = |text: &str| Coordinator::parse(text, "runs/a");
        let both = read("etcd://a:2379,b:2379/x").unwrap();
        assert_eq!((both.host(), &*both.name, both.nodes.len()), ("a", "x", 2));
        assert_eq!(read("etcd://a:2379").unwrap().name, "runs/a");
        assert_eq!(read("etcd://a:1,b:2").unwrap().to_string(), "etcd://a:1,b:2/runs/a");
        for text in ["a:2379", "etcd://", "etcd://a", "etcd://a:1,:2"] {
            assert!(read(text).unwrap_err().to_string().contains("etcd://HOST:PORT"), "{text}");
        }
    }
}
