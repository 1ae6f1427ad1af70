//! Identifies the user that owns the other end of a local TCP connection.
//!
//! Linux lists every TCP socket with its owner in `/proc/net/tcp` (see proc(5)), including both ends of a
//! local connection. The owner is unknown on other systems and for remote peers.

use std::net::{IpAddr, SocketAddr, TcpStream};

/// Returns the user ID of the peer, if it is on this host and the OS reports it.
pub(crate) fn peer_uid(stream: &TcpStream) -> Option<u32> {
    let (ours, theirs) = (stream.local_addr().ok()?, stream.peer_addr().ok()?);
    let table = if theirs.ip().to_canonical().is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" };
    find(&std::fs::read_to_string(table).ok()?, theirs, ours)
}

/// Returns whether the peer is known to belong to a different user than this process.
pub(crate) fn is_other_user(stream: &TcpStream) -> bool {
    peer_uid(stream).is_some_and(|user| user != rustix::process::geteuid().as_raw())
}

/// Returns the user ID of the socket from `local` to `remote` in the socket table.
fn find(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let wanted = [format_address(local), format_address(remote)];
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        (fields.get(1..3)? == wanted).then(|| fields.get(7)?.parse().ok())?
    })
}

/// Formats an address as in the socket table: native-endian 32-bit words, then the port, in hexadecimal.
fn format_address(address: SocketAddr) -> String {
    let words = |octets: &[u8]| -> String {
        let word = |four: &[u8]| u32::from_ne_bytes([four[0], four[1], four[2], four[3]]);
        octets.chunks_exact(4).map(|four| format!("{:08X}", word(four))).collect()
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
            let own = rustix::process::geteuid().as_raw();
            if std::path::Path::new("/proc/net/tcp").exists() {
                assert_eq!([peer_uid(&client), peer_uid(&server)], [Some(own); 2]);
            }
            assert!(!is_other_user(&client) && !is_other_user(&server));
        }
    }

    #[test]
    fn finds_the_uid_of_the_matching_socket() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
                     0: 0100007F:1B58 0100007F:C350 01 00000000:00000000 00:00000000 00000000  1000        0 1 1\n\
                     1: 0100007F:C350 0100007F:1B58 01 00000000:00000000 00:00000000 00000000  1001        0 2 1\n";
        let [client, server]: [SocketAddr; 2] =
            ["127.0.0.1:7000", "127.0.0.1:50000"].map(|text| text.parse().unwrap());
        if cfg!(target_endian = "little") {
            assert_eq!([find(table, client, server), find(table, server, client)], [Some(1000), Some(1001)]);
        }
        assert_eq!(find(table, client, client), None);
    }
}
