//! Finds the address at which the other machines of a run can reach this one.

use dunlin::comm::Hosts;
use dunlin::comm::rendezvous::environment;
use dunlin::comm::rendezvous::hosts::is_loopback_literal;
use dunlin::{Error, Result};
use dunlin_store::bucket::Provider;
use std::net::{Ipv6Addr, UdpSocket};
use ureq::http::Uri;

/// The default port of a leader.
pub(crate) const DEFAULT_PORT: u16 = 7000;
/// The environment variable that stands for `--advertise-address`.
pub(crate) const ADVERTISE_VARIABLE: &str = "DUNLIN_ADVERTISE_ADDRESS";
/// Addresses that are reserved for documentation, so that only the default route matches them.
const UNASSIGNED_HOSTS: [&str; 2] = ["192.0.2.1", "[2001:db8::1]"];

/// Returns the base port: when a coordinator elects the leader, workers listen on the ports just above it.
/// Tests that run at the same time select disjoint ranges with `DUNLIN_TEST_BASE_PORT`.
pub(super) fn base_port() -> Result<u16> {
    let Ok(port) = std::env::var("DUNLIN_TEST_BASE_PORT") else { return Ok(DEFAULT_PORT) };
    port.parse().map_err(|_| Error::Usage(format!("DUNLIN_TEST_BASE_PORT: '{port}' is not a port number")))
}

/// Returns `host:port`, after checking that `host` is this machine.
pub(super) fn advertised(host: &str, port: u16) -> Result<String> {
    let host = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.into() };
    let local = UdpSocket::bind(format!("{host}:0")).and_then(|socket| socket.local_addr());
    if local.is_ok_and(|local| !local.ip().is_unspecified()) {
        return Ok(format!("{host}:{port}"));
    }
    Err(Error::Usage(format!(
        "invalid value '{host}' for --advertise-address ({ADVERTISE_VARIABLE}): expected the IP address or host \
         name of one of this machine's network interfaces, without a port"
    )))
}

/// Returns the local address, with `port`, that routes to one of `servers`, which are `HOST` or `HOST:PORT`.
/// Remote servers take precedence. No packet is sent to them.
pub(super) fn routing_to<'a>(servers: impl IntoIterator<Item = &'a str>, port: u16) -> Option<String> {
    let route = |server: &str| {
        let server = format!("{}:{port}", server.parse::<Uri>().ok()?.host()?);
        let local = Hosts::local_address_for(&server).ok()?;
        // A host's own name may resolve to loopback, but only on that host.
        Some((local.ip().is_loopback(), if local.ip().is_loopback() { server } else { local.to_string() }))
    };
    let routes = servers.into_iter().filter_map(route);
    let best = routes.min_by_key(|(is_local, address)| (*is_local, is_loopback_literal(address)));
    best.map(|(_, address)| address)
}

/// Returns the local address, with `port`, that routes to the object store of `url`. A directory has no
/// server, so the address is the one that routes to rank 0 if a launcher has ranks on several hosts, and else loopback.
pub(super) fn routing_to_store(url: &str, port: u16) -> Option<String> {
    let variables: &[&str] = match Provider::of(url) {
        None => {
            let route =
                environment::multi_host_leader().and_then(|leader| routing_to([leader.as_str()], port));
            return route.or_else(|| Some(format!("127.0.0.1:{port}")));
        }
        Some(Provider::S3) => &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"],
        Some(Provider::Gcs) => &["GOOGLE_BASE_URL"],
        Some(_) => &["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"],
    };
    match variables.iter().find_map(|name| std::env::var(name).ok().filter(|url| !url.trim().is_empty())) {
        Some(endpoint) => routing_to([endpoint.trim()], port),
        None => routing_to(UNASSIGNED_HOSTS, port),
    }
}
