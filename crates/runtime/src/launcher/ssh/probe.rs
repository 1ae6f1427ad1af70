//! The probe that runs on each host. It reports the host's resources and measures its links to the other
//! hosts.
//!
//! A client sends the shared secret and then any number of length-prefixed messages. The server acknowledges
//! each message with one byte.

use dunlin::comm::time::{Clock, unix_seconds};
use dunlin::comm::{Hosts, Time};
use dunlin::isa;
use dunlin::run::memory::limit;
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::time::Duration;

/// The time after which a peer is considered unreachable.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The number of latency measurements.
const PINGS: usize = 10;
/// The size of the first bandwidth test in bytes. The second is sized to take about [`SECOND_TEST_SECONDS`]
/// seconds.
const FIRST_TEST_BYTES: f64 = 262_144.0;
const SECOND_TEST_SECONDS: f64 = 0.2;
/// The size limit for a message, in bytes.
const MAX_MESSAGE_BYTES: u64 = 256 << 20;

/// The resources of a host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct HostInfo {
    #[serde(rename = "processors")]
    pub(super) cores: usize,
    /// The memory limit in bytes, if known.
    pub(super) memory: Option<f64>,
    /// The free disk space in the remote directory in bytes, if known.
    #[serde(rename = "disk")]
    pub(super) free_disk: Option<f64>,
    /// The SIMD instruction set that training would use.
    pub(super) isa: String,
    /// The host's time as a Unix timestamp.
    #[serde(rename = "clock")]
    pub(super) unix_time: u64,
    /// The reason why the host cannot listen on its address, if any.
    #[serde(rename = "deaf")]
    pub(super) listen_error: Option<String>,
}

/// A measurement of the link to another rank.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LinkInfo {
    pub(super) to: usize,
    /// The reason why the connection failed, if it did.
    #[serde(rename = "closed")]
    pub(super) failure: Option<String>,
    /// The minimum round-trip time, in seconds.
    #[serde(rename = "delay")]
    pub(super) latency: f64,
    /// The bandwidth in bytes per second.
    #[serde(rename = "speed")]
    pub(super) bandwidth: f64,
}

/// Runs the probe for `rank`, using `hosts.txt` and `token.txt` in the working directory.
///
/// The probe prints the host's resources, reads the list of live ranks from standard input, and prints its
/// link measurements. It serves the other probes until standard input closes.
///
/// # Errors
/// Returns [`Error::Io`] if the files cannot be read or standard output is closed.
pub fn run_probe(rank: usize) -> Result<()> {
    let read = |name: &str| std::fs::read_to_string(name).map_err(Error::io(format!("cannot read {name}")));
    let (addresses, token) = (Hosts::parse("hosts.txt", &read("hosts.txt")?)?, read("token.txt")?);
    let local_address = addresses.get(rank).cloned().unwrap_or_default();
    let listen_error =
        match (Hosts { rank: Some(0), insecure: true, ..Hosts::dynamic(local_address, 1) }).listen() {
            Ok(listener) => {
                let token = token.clone();
                std::thread::spawn(move || serve(&listener, &token));
                None
            }
            Err(error) => Some(error.to_string()),
        };
    let free_disk = rustix::fs::statvfs(".").ok().map(|stats| stats.f_bavail as f64 * stats.f_frsize as f64);
    let info = HostInfo {
        cores: std::thread::available_parallelism().map_or(1, usize::from),
        memory: limit().map(|bytes| bytes as f64),
        free_disk,
        isa: isa::level().name().into(),
        unix_time: unix_seconds(),
        listen_error,
    };
    print_json(&info)?;
    let mut lines = std::io::stdin().lock().lines();
    let line = lines.next().and_then(std::result::Result::ok).unwrap_or_default();
    let live_ranks: Vec<usize> = line.split_whitespace().filter_map(|rank| rank.parse().ok()).collect();
    // Each rank starts with its successor, so that few probes measure the same peer at once.
    let (before, after): (Vec<usize>, Vec<usize>) = live_ranks.into_iter().partition(|other| *other <= rank);
    let peers = after.into_iter().chain(before).filter(|other| *other != rank && *other < addresses.len());
    let links: Vec<LinkInfo> = peers.map(|to| probe_link(to, &addresses[to], &token)).collect();
    print_json(&links)?;
    lines.for_each(drop);
    Ok(())
}

fn print_json(message: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string(message).map_err(|error| Error::Usage(error.to_string()))?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).map_err(Error::io("cannot write the probe results"))
}

fn probe_link(to: usize, address: &str, token: &str) -> LinkInfo {
    match measure(address, token) {
        Ok((latency, bandwidth)) => LinkInfo { to, failure: None, latency, bandwidth },
        Err(error) => {
            let reason = match error.kind() {
                ErrorKind::TimedOut | ErrorKind::WouldBlock => {
                    "no response; a firewall may be blocking the port".into()
                }
                ErrorKind::ConnectionRefused => {
                    "connection refused; a firewall may be blocking the port".into()
                }
                _ => error.to_string(),
            };
            LinkInfo { to, failure: Some(reason), latency: 0.0, bandwidth: 0.0 }
        }
    }
}

/// Returns the round-trip time in seconds and the bandwidth in bytes per second.
fn measure(address: &str, token: &str) -> std::io::Result<(f64, f64)> {
    let peer = address.to_socket_addrs().ok().and_then(|mut candidates| candidates.next());
    let peer = peer.ok_or_else(|| std::io::Error::other("the host name cannot be resolved"))?;
    let mut stream = TcpStream::connect_timeout(&peer, TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(token.as_bytes())?;
    let clock = Clock::start();
    let mut send = |bytes: f64| -> std::io::Result<f64> {
        let start: Time = clock.now();
        let (mut remaining, chunk) = (bytes as usize, vec![0; 64 << 10]);
        stream.write_all(&(remaining as u64).to_le_bytes())?;
        while remaining > 0 {
            let chunk_bytes = remaining.min(chunk.len());
            stream.write_all(&chunk[..chunk_bytes])?;
            remaining -= chunk_bytes;
        }
        stream.read_exact(&mut [0])?;
        Ok(clock.now().since(start).as_secs_f64().max(1e-6))
    };
    let mut latency = f64::INFINITY;
    for _ in 0..PINGS {
        latency = latency.min(send(0.0)?);
    }
    let rough_bandwidth = FIRST_TEST_BYTES / (send(FIRST_TEST_BYTES)? - latency).max(1e-5);
    let bytes =
        (rough_bandwidth * SECOND_TEST_SECONDS).clamp(FIRST_TEST_BYTES, MAX_MESSAGE_BYTES as f64 / 4.0);
    Ok((latency, bytes / (send(bytes)? - latency).max(1e-6)))
}

/// Serves every client that presents `token`.
fn serve(listener: &TcpListener, token: &str) {
    for stream in listener.incoming().flatten() {
        let token = token.to_string();
        std::thread::spawn(move || serve_client(stream, token.as_bytes()));
    }
}

fn serve_client(mut stream: TcpStream, token: &[u8]) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let (mut received, mut size, mut chunk) = (vec![0; token.len()], [0; 8], vec![0; 64 << 10]);
    stream.read_exact(&mut received)?;
    if received != token {
        return Ok(());
    }
    loop {
        stream.read_exact(&mut size)?;
        let mut remaining = u64::from_le_bytes(size).min(MAX_MESSAGE_BYTES) as usize;
        while remaining > 0 {
            let chunk_bytes = remaining.min(chunk.len());
            stream.read_exact(&mut chunk[..chunk_bytes])?;
            remaining -= chunk_bytes;
        }
        stream.write_all(&[0])?;
    }
}
