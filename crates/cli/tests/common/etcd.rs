//! An etcd cluster on loopback.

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

    /// Starts one node that requires TLS and client certificates at the returned address. The test itself uses
    /// a second, unencrypted port. `dir` must contain `ca.pem`, `node.pem` and `node.key`.
    pub fn start_with_tls(dir: &TestDir) -> Option<(Etcd, String)> {
        let [secure, plain, peer] = addresses(3).try_into().unwrap();
        let clients = format!("https://{secure},http://{plain}");
        let node = Command::new("etcd")
            .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &format!("http://{peer}"), "--bcrypt-cost", "4"])
            .args(["--cert-file", "node.pem", "--key-file", "node.key"])
            .args(["--client-cert-auth", "--trusted-ca-file", "ca.pem"])
            .current_dir(dir.root())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Some((Etcd { nodes: vec![node.ok()?], endpoints: vec![plain], base_port: ports::reserve(1) }, secure))
    }

    /// Returns the value for `--coordinator`, without a run name.
    pub fn url(&self) -> String {
        format!("etcd://{}", self.endpoints.join(","))
    }

    /// Starts the CLI in `dir` with the arguments in `line`, the overridden `timeouts` and this cluster's
    /// range of worker ports.
    pub fn start_client(&self, dir: &TestDir, line: &str, timeouts: &str) -> RunningProcess {
        self.start_client_with_env(dir, line, &[(TIMEOUTS_VARIABLE, timeouts)])
    }

    /// Works like [`Etcd::start_client`], with additional environment `variables`.
    pub fn start_client_with_env(
        &self,
        dir: &TestDir,
        line: &str,
        variables: &[(&str, &str)],
    ) -> RunningProcess {
        let port = self.base_port.to_string();
        let variables = [&[("DUNLIN_TEST_BASE_PORT", port.as_str())], variables].concat();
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
        self.request_as("", endpoint, body)
    }

    /// Sends a request with the authentication `token`, unless that is empty.
    pub fn request_as(&self, token: &str, endpoint: &str, body: &Value) -> Option<Value> {
        let config = ureq::Agent::config_builder().timeout_global(Some(Duration::from_secs(5))).proxy(None);
        let url = format!("http://{}/v3/{endpoint}", self.endpoints.last()?);
        let request = ureq::Agent::from(config.build()).post(url);
        let request = if token.is_empty() { request } else { request.header("Authorization", token) };
        request.send_json(body).ok()?.body_mut().read_json().ok()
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
