//! Rendezvous without a host list. Only the address of rank 0 is known, and the other ranks listen on free
//! ports.

use super::addresses::{bind_address, probe, wildcard_ip};
use crate::election::{Election, Leader};
use crate::error::unreported_failure;
use crate::rendezvous::handshake::{Deadline, HandshakeListener, UNASSIGNED_RANK};
use crate::rendezvous::resolve;
use crate::rendezvous::state::SharedState;
use crate::time::sleep;
use crate::{Error, Result};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

/// Number of ports after the leader's port that workers try. A firewall must allow this range.
const WORKER_PORTS: u16 = 100;
/// Interval between campaigns while there is no reachable leader.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks for a new leader during rendezvous.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Opens a listener and returns the rank, the listener and the address to advertise.
///
/// The returned rank is `rank` if that is given. Otherwise it is 0 if this process can bind the rendezvous
/// address, and unassigned if it cannot. `leader` is the resolved rendezvous address, and `name` is that
/// address as the user wrote it. `listener` is kept from an earlier run in which this process was rank 0.
pub(crate) fn open(
    (leader, name): (SocketAddr, &str),
    rank: Option<usize>,
    mut listener: Option<HandshakeListener>,
    is_remote: bool,
) -> Result<(usize, HandshakeListener, String)> {
    // If the name resolves to loopback here, it is this host's own name. Advertise the name, which the other
    // hosts resolve to a reachable address.
    let named_address = |port: u16| match (leader.ip().is_loopback() && is_remote, name.rsplit_once(':')) {
        (true, Some((host, _))) => Some(format!("{host}:{port}")),
        _ => None,
    };
    if rank.unwrap_or(0) == 0 {
        let listener =
            listener.take().map_or_else(|| HandshakeListener::open(bind_address(leader, is_remote)), Ok);
        match (listener, rank) {
            (Ok(listener), _) => {
                return Ok((0, listener, named_address(leader.port()).unwrap_or(leader.to_string())));
            }
            (Err(error), Some(_)) => return Err(error),
            (Err(_), None) => {} // The address belongs to another host or process.
        }
    }
    let local = SocketAddr::new(local_ip_for(leader)?, leader.port());
    let advertised_address =
        |port: u16| named_address(port).unwrap_or(SocketAddr::new(local.ip(), port).to_string());
    if let Some(listener) = listener {
        let port = listener.address()?.port();
        return Ok((UNASSIGNED_RANK, listener, advertised_address(port)));
    }
    // Skip the leader's port, because rank 0 may start later on this host.
    let ports = leader.port().saturating_add(1)..=leader.port().saturating_add(WORKER_PORTS);
    let mut listeners = ports.map(|port| {
        HandshakeListener::open(bind_address(
            SocketAddr::new(local.ip(), port),
            named_address(port).is_some(),
        ))
    });
    let listener = match listeners.find_map(Result::ok) {
        Some(listener) => listener,
        None => HandshakeListener::open(SocketAddr::new(local.ip(), 0))?,
    };
    let port = listener.address()?.port();
    Ok((rank.unwrap_or(UNASSIGNED_RANK), listener, advertised_address(port)))
}

/// Waits until `election` names a reachable leader. `local_address` is the address of this process. Leaders
/// that are found dead are removed from `state`.
///
/// # Errors
/// Returns [`Error::Launch`] if there is no leader by `deadline`, or the error of `check`.
pub(super) fn find_leader(
    election: &dyn Election,
    local_address: &str,
    state: &SharedState,
    deadline: Deadline,
    mut check: impl FnMut() -> Result<()>,
) -> Result<Leader> {
    let mut last_dead = None;
    loop {
        if let Some(leader) = election.campaign(local_address) {
            // Check that the leader is reachable, because a failed leader keeps its lease for a few seconds.
            let connected = if leader.address == local_address { Ok(()) } else { probe(&leader.address) };
            if connected.is_ok() {
                return Ok(leader);
            }
            if connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
                election.report_dead(&leader);
                state.lock().forget(&leader.address);
                if last_dead.replace(leader.clone()) != Some(leader) {
                    continue; // The next campaign can win at once.
                }
            }
        }
        check()?;
        election.check()?;
        if deadline.has_passed() {
            let seconds = deadline.seconds();
            return Err(Error::Launch(format!("no leader was elected within {seconds} s")));
        }
        sleep(ELECTION_POLL_INTERVAL);
    }
}

/// Returns whether two `host:port` strings name the same socket.
pub(super) fn is_same_address(left: &str, right: &str) -> bool {
    left == right || resolve(left).is_ok_and(|left| resolve(right).is_ok_and(|right| left == right))
}

/// Returns a check that fails with [`Error::Lost`] once `election` names a leader other than `leader`. It ends the
/// rendezvous on a leader that has been replaced, and on the workers that wait for that leader.
pub(super) fn watch_leader(
    election: Option<Arc<dyn Election>>,
    local_address: &str,
    leader: &Leader,
) -> impl FnMut() -> Result<()> {
    let mut next_poll = Deadline::start(LEADER_POLL_INTERVAL);
    move || {
        let Some(election) = election.as_ref().filter(|_| next_poll.has_passed()) else { return Ok(()) };
        let result = check_leader(&**election, local_address, leader);
        next_poll = Deadline::start(LEADER_POLL_INTERVAL);
        result
    }
}

/// Waits until `leader` has renewed its lease, or until `deadline`. Call it after the process at its address has rejected
/// this one, because that may belong to another run that has taken the port of a failed leader.
///
/// # Errors
/// Returns [`Error::Lost`] if another leader is elected, or the error of `check`.
pub(super) fn confirm_leader(
    election: &dyn Election,
    local_address: &str,
    leader: &Leader,
    deadline: Deadline,
    mut check: impl FnMut() -> Result<()>,
) -> Result<()> {
    while election.is_unconfirmed(leader) && !deadline.has_passed() {
        check()?;
        sleep(ELECTION_POLL_INTERVAL);
        check_leader(election, local_address, leader)?;
    }
    Ok(())
}

/// Fails with [`Error::Lost`] if `election` names a leader other than `leader`.
fn check_leader(election: &dyn Election, local_address: &str, leader: &Leader) -> Result<()> {
    let current = election.campaign(local_address);
    election.check()?;
    if current.is_none_or(|current| current == *leader) {
        return Ok(());
    }
    Err(Error::Lost(unreported_failure(0, "another leader was elected during the rendezvous".into())))
}

/// Returns the local IP address that routes to `peer`. No packet is sent.
pub(super) fn local_ip_for(peer: SocketAddr) -> Result<IpAddr> {
    let local = UdpSocket::bind((wildcard_ip(peer), 0)).and_then(|socket| {
        socket.connect(peer)?;
        socket.local_addr()
    });
    Ok(local.map_err(Error::io(format!("finding a route to {peer}")))?.ip())
}
