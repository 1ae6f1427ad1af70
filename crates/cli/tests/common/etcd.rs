//! A three-node etcd cluster on loopback.

use super::{RunningProcess, TIMEOUTS_VARIABLE, TestDir, addresses, ports};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// An etcd cluster, killed on drop.
pub struct Etcd {
    nodes: Vec<Child>,
    /// The client address of each node.
    endpoints: Vec<String>,
    /// The workers of this cluster's runs listen on the 100 ports above this one. If tests shared the range, a
    /// worker could answer in place of another test's failed worker.
    base_port: u16,
}

impl Etcd {
    /// Starts three nodes in `dir`. Returns `None` if etcd is not installed.
    pub fn start(dir: &TestDir) -> Option<Etcd> {
        let free = addresses(6);
        let (clients, peers) = free.split_at(3);
        let url = |address: &String| format!("http://{address}");
        let cluster =
            (0..3).map(|node| format!("node{node}={}", url(&peers[node]))).collect::<Vec<_>>().join(",");
        let start = |node: usize| {
            let (client, peer) = (url(&clients[node]), url(&peers[node]));
            Command::new("etcd")
                .args(["--name", &format!("node{node}"), "--data-dir"])
                .arg(dir.path(&format!("etcd{node}")))
                .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
                .args([
                    "--initial-cluster",
                    &cluster,
                    "--heartbeat-interval",
                    "50",
                    "--election-timeout",
                    "500",
                ])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
        };
        let nodes: Vec<Child> = (0..3).map_while(|node| start(node).ok()).collect();
        (nodes.len() == 3).then(|| Etcd { nodes, endpoints: clients.to_vec(), base_port: ports::reserve(1) })
    }

    /// Returns the value for `--coordinator`, without a run name.
    pub fn url(&self) -> String {
        format!("etcd://{}", self.endpoints.join(","))
    }

    /// Starts the CLI in `dir` with the arguments in `line`, the overridden `timeouts` and this cluster's
    /// range of worker ports.
    pub fn start_client(&self, dir: &TestDir, line: &str, timeouts: &str) -> RunningProcess {
        let port = self.base_port.to_string();
        let variables = [("DUNLIN_TEST_BASE_PORT", port.as_str()), (TIMEOUTS_VARIABLE, timeouts)];
        dir.start_with_env(&line.split_whitespace().collect::<Vec<_>>(), &variables)
    }

    /// Returns the ID of the lease that the leader of the run `name` holds.
    pub fn leader_lease(&self, name: &str) -> Option<String> {
        let response =
            self.request("kv/range", &json!({"key": BASE64_STANDARD.encode(format!("dunlin/{name}"))}))?;
        response["kvs"][0]["lease"].as_str().map(String::from)
    }

    /// Returns whether `lease` has expired, and the keys that it held are deleted.
    pub fn has_expired(&self, lease: &str) -> bool {
        self.request("lease/timetolive", &json!({"ID": lease}))
            .is_some_and(|response| response["TTL"] == "-1")
    }

    /// Sends a request to the JSON gateway of the last node.
    fn request(&self, endpoint: &str, body: &Value) -> Option<Value> {
        let config = ureq::Agent::config_builder().timeout_global(Some(Duration::from_secs(5))).proxy(None);
        let url = format!("http://{}/v3/{endpoint}", self.endpoints.last()?);
        ureq::Agent::from(config.build()).post(url).send_json(body).ok()?.body_mut().read_json().ok()
    }

    pub fn kill(&mut self, node: usize) {
        let _ = self.nodes[node].kill(); // fails only if it has already exited
        self.nodes[node].wait().unwrap();
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.kill(node));
    }
}
