//! The leader lease in [etcd](https://etcd.io).
//!
//! The key `dunlin-claim/NAME` holds the latest claim, and its revision is the term. It outlives its leader,
//! so that the job's signature still protects a run that is between leaders. The key `dunlin/NAME` holds the
//! leader's address under an etcd lease, and disappears when that expires.

mod client;
mod endpoints;
mod tls;

pub(super) use endpoints::Endpoints;

use super::lease::{Claim, Entry, Lease, Liveness};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client::Client;
use dunlin::comm::Time;
use dunlin::{Error, Result};
use serde_json::{Value, json};

/// The time for which a released claim is kept, in seconds. A worker that was cut off looks for its leader
/// for that long.
const RELEASED_CLAIM_SECONDS: u64 = 3600;
/// The seconds by which etcd may be late in expiring a lease.
const EXPIRY_MARGIN: f64 = 2.0;

/// One run's lease in etcd.
pub(super) struct EtcdLease {
    client: Client,
    /// The keys, in the Base64 encoding of the API.
    claim_key: String,
    leader_key: String,
    lease_seconds: u64,
    /// The ID of the etcd lease and the address that this process wrote last.
    held: (Value, String),
    /// The term that was read last, and the time since which it has been read without an error.
    watched: Option<(u64, Time)>,
}

impl EtcdLease {
    /// Creates the lease of the run `name`. This sends no request.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the `ETCDCTL_*` variables are invalid.
    pub(super) fn new(endpoints: &Endpoints, name: &str, lease_seconds: f64) -> Result<EtcdLease> {
        Ok(EtcdLease {
            client: Client::new(endpoints)?,
            claim_key: BASE64_STANDARD.encode(format!("dunlin-claim/{name}")),
            leader_key: BASE64_STANDARD.encode(format!("dunlin/{name}")),
            lease_seconds: lease_seconds.ceil() as u64,
            held: Default::default(),
            watched: None,
        })
    }

    /// Returns the `HOST:PORT` at which each member of the etcd cluster listens for the others.
    pub(super) fn peer_addresses(&mut self) -> Result<Vec<String>> {
        let response = self.client.request("cluster/member/list", &json!({}))?;
        let members = response["members"].as_array().into_iter().flatten();
        let address = |member: &Value| Some(member["peerURLs"][0].as_str()?.split_once("://")?.1.into());
        Ok(members.filter_map(address).collect())
    }

    /// Returns the ID of a new etcd lease.
    fn grant(&mut self, seconds: u64) -> Result<Value> {
        let response = self.client.request("lease/grant", &json!({"TTL": seconds}))?;
        number(&response["ID"]).map(|_| response["ID"].clone())
    }

    /// Applies `operations` if the claim still has `term`, and then returns their revision.
    fn apply_in_term(&mut self, term: u64, operations: &[Value]) -> Result<Option<u64>> {
        let condition =
            json!({"key": self.claim_key, "target": "MOD", "result": "EQUAL", "mod_revision": term});
        let response =
            self.client.request("kv/txn", &json!({"compare": [condition], "success": operations}))?;
        (response["succeeded"] == true).then(|| number(&response["header"]["revision"])).transpose()
    }
}

impl Lease for EtcdLease {
    fn read(&mut self, now: Time) -> Result<Option<Entry>> {
        let watched = self.watched.take();
        let reads = [&self.claim_key, &self.leader_key].map(|key| json!({"request_range": {"key": key}}));
        let response = self.client.request("kv/txn", &json!({"success": reads}))?;
        let [stored, leader] = [0, 1].map(|index| &response["responses"][index]["response_range"]["kvs"][0]);
        let Some(value) = stored["value"].as_str() else { return Ok(None) };
        let claim = BASE64_STANDARD.decode(value).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let claim = claim.ok_or_else(|| {
            Error::Damaged("the run's key under dunlin-claim/ in etcd is invalid; delete it".into())
        })?;
        let term = number(&stored["mod_revision"])?;
        let since = watched.filter(|(watched_term, _)| *watched_term == term).map_or(now, |(_, since)| since);
        self.watched = Some((term, since));
        let has_outlived_lease = now.since(since).as_secs_f64() > self.lease_seconds as f64 + EXPIRY_MARGIN;
        let liveness = match (leader.is_null(), has_outlived_lease) {
            (true, _) => Liveness::Expired,
            (false, true) => Liveness::Renewed,
            (false, false) => Liveness::Unknown,
        };
        Ok(Some(Entry { term, claim, liveness }))
    }

    fn replace(&mut self, previous: u64, claim: &Claim) -> Result<Option<u64>> {
        let value = json!(claim).to_string();
        // A lease that ends up unused expires by itself.
        let operations = if claim.release.is_some() {
            let lease = self.grant(RELEASED_CLAIM_SECONDS)?;
            [put(&self.claim_key, &value, &lease), json!({"request_delete_range": {"key": self.leader_key}})]
        } else {
            self.held = (self.grant(self.lease_seconds)?, claim.address.clone());
            [put(&self.claim_key, &value, &json!(0)), put(&self.leader_key, &claim.address, &self.held.0)]
        };
        self.apply_in_term(previous, &operations)
    }

    fn renew(&mut self, term: u64) -> Result<()> {
        let response = self.client.request("lease/keepalive", &json!({"ID": self.held.0}))?;
        if response["result"]["TTL"].is_null() {
            // The lease has expired, but the term continues unless another candidate has taken over.
            let lease = self.grant(self.lease_seconds)?;
            self.apply_in_term(term, &[put(&self.leader_key, &self.held.1, &lease)])?;
            self.held.0 = lease;
        }
        Ok(())
    }
}

/// Returns the operation that stores `value` under `lease`, which is zero for none.
fn put(key: &str, value: &str, lease: &Value) -> Value {
    json!({"request_put": {"key": key, "value": BASE64_STANDARD.encode(value), "lease": lease}})
}

/// Parses a 64-bit integer, which the API encodes as a string.
fn number(value: &Value) -> Result<u64> {
    let parsed = value.as_str().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| Error::Damaged("the coordinator's response is not that of etcd 3.4 or later".into()))
}
