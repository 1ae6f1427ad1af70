//! Loopback and reachability checks for the addresses of ranks.

use super::Hosts;
use crate::tls;
use crate::{Error, Result};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

impl Hosts {
    /// Checks that the addresses are mutually reachable and that remote connections are protected.
    ///
    /// # Errors
    /// Returns [`Error::Launch`] if there are remote addresses but no sufficiently long token, or if remote
    /// and loopback addresses are mixed.
    pub(crate) fn check_addresses(&self, resolved: &[SocketAddr]) -> Result<()> {
        let loopback_rank = self.addresses.iter().position(|address| is_loopback_literal(address));
        if let (Some(rank), true) = (loopback_rank, self.is_remote(resolved)) {
            return Err(Error::Launch(format!(
                "the loopback address {} of rank {rank} cannot be combined with remote hosts; use an \
                 address that the other hosts can reach",
                self.addresses[rank]
            )));
        }
        if !self.is_remote(resolved) || self.insecure || self.token.len() >= tls::MIN_TOKEN_LENGTH {
            return Ok(());
        }
        let rank = resolved.iter().position(|address| !address.ip().is_loopback()).unwrap_or(0);
        Err(Error::Launch(format!(
            "{} of rank {rank} is not a loopback address, so connections require TLS with a shared \
             secret; pass --token-file FILE or set DUNLIN_TOKEN, with at least {} characters, or pass \
             --insecure to disable encryption",
            self.addresses[rank],
            tls::MIN_TOKEN_LENGTH
        )))
    }

    /// Returns whether some ranks may be on other hosts.
    pub(crate) fn is_remote(&self, resolved: &[SocketAddr]) -> bool {
        match self.is_dynamic() {
            // Check the literal address, because a host's own name may resolve to loopback on that host.
            true => !is_loopback_literal(&self.addresses[0]),
            false => resolved.iter().any(|address| !address.ip().is_loopback()),
        }
    }

    /// Counts the ranks among `addresses` that are on the same host as `local`.
    pub(super) fn count_local_ranks(
        &self,
        resolved: &[SocketAddr],
        addresses: &[String],
        local: &str,
    ) -> usize {
        let host =
            |address: &str| address.rsplit_once(':').map_or(String::new(), |(host, _)| host.to_string());
        let ip = |address: &str| {
            let index = self.addresses.iter().position(|other| other == address);
            index.and_then(|index| resolved.get(index)).map(SocketAddr::ip)
        };
        addresses
            .iter()
            .filter(|other| host(other) == host(local) || (ip(other).is_some() && ip(other) == ip(local)))
            .count()
    }
}

/// Checks whether a process listens at `address`, a `host:port`.
///
/// # Errors
/// Returns an error of the kind [`ErrorKind::ConnectionRefused`] if the host responds that none does.
pub fn probe(address: &str) -> std::io::Result<()> {
    open_probe(address).map(drop)
}

/// Works like [`probe`], and returns the connection.
pub(crate) fn open_probe(address: &str) -> std::io::Result<TcpStream> {
    let resolved = address.to_socket_addrs()?.next().ok_or(ErrorKind::NotFound)?;
    let stream = TcpStream::connect_timeout(&resolved, PROBE_TIMEOUT)?;
    // Connecting to an unused local port can connect the socket to itself.
    match stream.local_addr()? == resolved {
        true => Err(ErrorKind::ConnectionRefused.into()),
        false => Ok(stream),
    }
}

/// Returns whether `address`, a `host:port`, names `localhost` or a loopback IP address. It is not resolved.
pub fn is_loopback_literal(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
        || address.starts_with("localhost:")
}

/// Returns the address to bind so that peers can reach `address`. Many systems resolve their own name to a
/// loopback address (127.0.1.1 on Debian), which other hosts cannot reach. If `address` is a loopback address
/// and the peers are remote, the result therefore covers all interfaces.
pub(super) fn bind_address(address: SocketAddr, is_remote: bool) -> SocketAddr {
    match address.ip().is_loopback() && is_remote {
        true => SocketAddr::new(wildcard_ip(address), address.port()),
        false => address,
    }
}

/// Returns the IP address that stands for all interfaces in the address family of `address`.
pub(super) fn wildcard_ip(address: SocketAddr) -> IpAddr {
    match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_resolving_to_loopback_binds_all_interfaces() {
        let parse_address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (local, remote) = (parse_address("127.0.1.1:7000"), parse_address("10.0.0.2:7000"));
        assert_eq!(bind_address(local, true), parse_address("0.0.0.0:7000"));
        assert_eq!(bind_address(remote, true), remote);
        assert_eq!(bind_address(local, false), local, "a local cluster binds only loopback");
        let hosts =
            Hosts { insecure: true, ..Hosts::new(vec!["127.0.0.1:7000".into(), "10.0.0.2:7000".into()]) };
        let error =
            hosts.check_addresses(&[parse_address("127.0.0.1:7000"), remote]).unwrap_err().to_string();
        assert!(
            error.contains("127.0.0.1:7000 of rank 0") && error.contains("other hosts can reach"),
            "{error}"
        );
    }
}
