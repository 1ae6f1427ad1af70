//! Identifies the user that owns the other end of a local TCP connection.
//!
//! Linux lists every TCP socket with its owner in `/proc/net/tcp` (see proc(5)), including both ends of a
//! local connection. macOS has no such table, but `lsof` lists the sockets of the current user, so a local
//! peer that is missing from the list belongs to another user. The owner of a remote peer is unknown.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

/// The size of a read from the socket table, which holds a few lines.
const READ_BYTES: usize = 1024;

/// How long `lsof` may take before the owner counts as unknown. It usually takes a tenth of a second.
const LSOF_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the user ID of the peer, if it is on this host and the OS reports it.
fn peer_uid(stream: &TcpStream) -> Option<u32> {
    let (local, peer) = (stream.local_addr().ok()?, stream.peer_addr().ok()?);
    let table = if peer.ip().to_canonical().is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" };
    // The kernel takes milliseconds to generate the whole table, so reading stops at the peer's line.
    let lines = BufReader::with_capacity(READ_BYTES, File::open(table).ok()?).lines();
    lines.map_while(Result::ok).find_map(|line| find_uid(&line, peer, local))
}

/// Returns whether the peer is known to belong to a different user than this process.
pub(crate) fn is_other_user(stream: &TcpStream) -> bool {
    if cfg!(target_os = "macos") {
        return lsof_lists_peer(stream) == Some(false);
    }
    peer_uid(stream).is_some_and(|user| user != rustix::process::geteuid().as_raw())
}

/// Returns whether the peer's socket is open in a process of the current user, or `None` if the peer is
/// remote or `lsof` fails.
fn lsof_lists_peer(stream: &TcpStream) -> Option<bool> {
    let (local, peer) = (stream.local_addr().ok()?, stream.peer_addr().ok()?);
    if !peer.ip().is_loopback() && peer.ip() != local.ip() {
        return None;
    }
    // The absolute path also works when `PATH` lacks the system directories.
    let mut lsof = Command::new(if cfg!(target_os = "macos") { "/usr/sbin/lsof" } else { "lsof" });
    let (user, port) = (rustix::process::geteuid().as_raw().to_string(), format!("TCP:{}", peer.port()));
    // The options avoid blocking calls, name lookups and warnings, and print the addresses of the sockets
    // that match both the user and the port.
    lsof.args(["-bnPw", "-Fn", "-a", "-u", &user, "-i", &port]);
    let (sender, receiver) = std::sync::mpsc::channel();
    let run = move || drop(sender.send(lsof.output()));
    std::thread::Builder::new().name("dunlin-lsof".into()).spawn(run).ok()?;
    let output = receiver.recv_timeout(LSOF_TIMEOUT).ok()?.ok()?;
    listing_has_peer(&String::from_utf8_lossy(&output.stdout), local, peer)
}

/// Returns whether the output of `lsof -Fn` has the peer's end of a connection. Returns `None` if even the
/// local end is missing, because the listing is then unreliable.
fn listing_has_peer(listing: &str, local: SocketAddr, peer: SocketAddr) -> Option<bool> {
    let has_socket = |from: SocketAddr, to: SocketAddr| {
        let name = format!("n{from}->{to}");
        listing.lines().any(|line| line == name)
    };
    has_socket(local, peer).then(|| has_socket(peer, local))
}

/// Returns the user ID of the socket from `local` to `remote` in the socket table.
fn find_uid(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let endpoints = [format_address(local), format_address(remote)];
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        (fields.get(1..3)? == endpoints).then(|| fields.get(7)?.parse().ok())?
    })
}

/// Formats an address as in the socket table: native-endian 32-bit words, then the port, in hexadecimal.
fn format_address(address: SocketAddr) -> String {
    let words = |octets: &[u8]| -> String {
        octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect()
    };
    let address_words = match address.ip().to_canonical() {
        IpAddr::V4(ip) => words(&ip.octets()),
        IpAddr::V6(ip) => words(&ip.octets()),
    };
    format!("{address_words}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn local_peer_belongs_to_the_current_user() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(address) else { continue }; // The host may lack IPv6.
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let server = listener.accept().unwrap().0;
            let user = rustix::process::geteuid().as_raw();
            if std::path::Path::new("/proc/net/tcp").exists() {
                assert_eq!([peer_uid(&client), peer_uid(&server)], [Some(user); 2]);
            }
            if cfg!(target_os = "macos") {
                assert_eq!([lsof_lists_peer(&client), lsof_lists_peer(&server)], [Some(true); 2]);
            }
            assert!(!is_other_user(&client) && !is_other_user(&server));
        }
    }

    #[test]
    fn peer_missing_from_the_lsof_listing_is_detected() {
        let [local, peer]: [SocketAddr; 2] =
            ["127.0.0.1:7000", "127.0.0.1:50000"].map(|text| text.parse().unwrap());
        let local_end = "p12\nf3\nn127.0.0.1:7000\nf4\nn127.0.0.1:7000->127.0.0.1:50000\n";
        let both_ends = format!("{local_end}p13\nf3\nn127.0.0.1:50000->127.0.0.1:7000\n");
        assert_eq!(listing_has_peer(&both_ends, local, peer), Some(true));
        assert_eq!(listing_has_peer(local_end, local, peer), Some(false));
        assert_eq!(listing_has_peer("", local, peer), None);
    }

    #[test]
    fn finds_the_uid_of_the_matching_socket() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
                     0: 0100007F:1B58 0100007F:C350 01 00000000:00000000 00:00000000 00000000  1000        0 1 1\n\
                     1: 0100007F:C350 0100007F:1B58 01 00000000:00000000 00:00000000 00000000  1001        0 2 1\n";
        let [server, client]: [SocketAddr; 2] =
            ["127.0.0.1:7000", "127.0.0.1:50000"].map(|text| text.parse().unwrap());
        if cfg!(target_endian = "little") {
            assert_eq!(
                [find_uid(table, server, client), find_uid(table, client, server)],
                [Some(1000), Some(1001)]
            );
        }
        assert_eq!(find_uid(table, server, server), None);
    }
}
