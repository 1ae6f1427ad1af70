//! Ranks that are on no list: one address is known, where rank 0 listens, and the others listen at free ports of their hosts.

use super::reach::reachable;
use crate::launch::door::{ANY, Door, Patience};
use crate::launch::resolve;
use crate::time::sleep;
use crate::{Error, Lost, Result};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

/// How many ports behind that of rank 0 are tried. Who has a firewall lets these through.
const PORTS: u16 = 100;
/// Interval between checks for a new leader during rendezvous.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Listens as rank `own`, or as rank 0 if that can be done here, or else as one that has no rank yet: which, and where the others reach
/// it. `centre` is where all meet, and what it is called; `door` is of an earlier run as rank 0.
pub(super) fn open(
    (centre, name): (SocketAddr, &str),
    own: Option<usize>,
    mut door: Option<Door>,
    beyond: bool,
) -> Result<(usize, Door, String)> {
    // A name that stands for a loopback address here leads to this host from the others.
    let called = |port: u16| match (centre.ip().is_loopback() && beyond, name.rsplit_once(':')) {
        (true, Some((host, _))) => Some(format!("{host}:{port}")),
        _ => None,
    };
    if own.unwrap_or(0) == 0 {
        let door = door.take().map_or_else(|| Door::open(reachable(centre, beyond)), Ok);
        match (door, own) {
            (Ok(door), _) => return Ok((0, door, called(centre.port()).unwrap_or(centre.to_string()))),
            (Err(error), Some(_)) => return Err(error),
            (Err(_), None) => {} // it is another host's, or another process has it
        }
    }
    let here = SocketAddr::new(way_to(centre)?, centre.port());
    let reached = |port: u16| called(port).unwrap_or(SocketAddr::new(here.ip(), port).to_string());
    if let Some(door) = door {
        let port = door.address()?.port();
        return Ok((ANY, door, reached(port)));
    }
    // Not that of rank 0, which may be on this host too and come later.
    let ports = centre.port().saturating_add(1)..=centre.port().saturating_add(PORTS);
    let mut doors =
        ports.map(|port| Door::open(reachable(SocketAddr::new(here.ip(), port), called(port).is_some())));
    let door = match doors.find_map(Result::ok) {
        Some(door) => door,
        None => Door::open(SocketAddr::new(here.ip(), 0))?,
    };
    let port = door.address()?.port();
    Ok((own.unwrap_or(ANY), door, reached(port)))
}

/// Where rank 0 listens, which `chair` knows, and this process at `own`: waits until one is there.
///
/// # Errors
/// [`Error::Launch`] if nobody is for too long; what `watch` says.
pub(super) fn find_rank_0(
    chair: &(dyn Fn(&str) -> Option<String> + Send + Sync),
    own: &str,
    patience: Patience,
    mut watch: impl FnMut() -> Result<()>,
) -> Result<SocketAddr> {
    loop {
        if let Some(address) = chair(own) {
            let found = resolve(&address);
            // One that is gone stays in the chair for some seconds.
            let is_there = |at: &SocketAddr| TcpStream::connect_timeout(at, Duration::from_secs(1)).is_ok();
            if let Some(at) = found.ok().filter(|at| address == own || is_there(at)) {
                return Ok(at);
            }
        }
        watch()?;
        if patience.is_over() {
            let seconds = patience.seconds();
            return Err(Error::Launch(format!("nobody has become rank 0 within {seconds} s")));
        }
        sleep(Duration::from_millis(200));
    }
}

/// Returns a check that fails with [`Error::Lost`] once `resolver` names another leader than `leader`. It ends the rendezvous of
/// a deposed leader and of the workers that wait for it.
pub(super) fn watch_leader(
    resolver: Option<impl Fn(&str) -> Option<String>>,
    own: &str,
    leader: SocketAddr,
) -> impl FnMut() -> Result<()> {
    let mut next_poll = Patience::start(LEADER_POLL_INTERVAL);
    move || {
        let Some(resolver) = resolver.as_ref().filter(|_| next_poll.is_over()) else { return Ok(()) };
        let current = resolver(own).and_then(|address| resolve(&address).ok());
        next_poll = Patience::start(LEADER_POLL_INTERVAL);
        if current.is_none_or(|current| current == leader) {
            return Ok(());
        }
        let cause = "another leader was elected during the rendezvous".into();
        Err(Error::Lost(Lost { rank: 0, cause, held: String::new(), status: Lost::GONE }))
    }
}

/// The address of this host on the way to `centre`. Nothing is sent.
pub(super) fn way_to(centre: SocketAddr) -> Result<IpAddr> {
    let any: IpAddr = match centre {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let own = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(centre)?;
        socket.local_addr()
    });
    Ok(own.map_err(Error::io(format!("asking for the way to {centre}")))?.ip())
}
