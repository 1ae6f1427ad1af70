//! Compares the round-trip latency and throughput between two processes with those of plain blocking sockets.
//!
//! ```text
//! cargo run --release -p dunlin-comm --example roundtrip [trips]
//! ```
//!
//! With the argument `trips`, the program measures only latency. It alternates between Dunlin and plain
//! sockets and prints medians over several repetitions. The `spin` rows are measured with one core per rank,
//! and the `sleep` rows with more ranks than cores.

use dunlin_comm::Job;
use dunlin_comm::time::Clock;
use dunlin_comm::{Buffer, Channel, Cluster, Comm, Error, Message, Result, child, job};
use serde::{Deserialize, Serialize};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

const REPETITIONS: usize = 7;
const ROUND_TRIPS: usize = 5000;
/// Size in bytes of a row of 32 floats.
const ROW_BYTES: usize = 128;
const STREAM_BYTES: usize = 1 << 30;

#[derive(Serialize, Deserialize)]
struct Bench {
    measures_throughput: bool,
}

impl Job for Bench {
    const NAME: &'static str = "roundtrip";
    type Out = Vec<String>;

    fn body(&self, comm: &mut Comm) -> Result<Vec<String>> {
        if comm.rank() > 1 {
            return comm.recv(Channel::USER, Some(0), "the stop message").map(|_| Vec::new());
        }
        let mut raw = connect(comm)?;
        let mut lines = Vec::new();
        let mut latencies = [Vec::new(), Vec::new()];
        for _ in 0..REPETITIONS {
            latencies[0].push(raw_latency(comm, &mut raw)?);
            latencies[1].push(comm_latency(comm)?);
        }
        let [raw_time, comm_time] = latencies.map(median);
        let ratio = comm_time / raw_time;
        lines.push(format!(
            "round trip of {ROW_BYTES} bytes: raw {raw_time:.1} µs, dunlin {comm_time:.1} µs, {ratio:.2} x"
        ));
        for bytes in [64 << 10, 1 << 20, 16 << 20, 64 << 20].into_iter().filter(|_| self.measures_throughput)
        {
            let mut rates = [Vec::new(), Vec::new()];
            for _ in 0..REPETITIONS {
                rates[0].push(raw_throughput(comm, &mut raw, bytes)?);
                rates[1].push(comm_throughput(comm, bytes)?);
            }
            let [raw_rate, comm_rate] = rates.map(median);
            let (kib, ratio) = (bytes >> 10, comm_rate / raw_rate);
            lines.push(format!(
                "stream of {kib} KiB: raw {raw_rate:.2} GB/s, dunlin {comm_rate:.2} GB/s, {ratio:.2} x"
            ));
        }
        if comm.rank() == 0 {
            (2..comm.size()).try_for_each(|to| comm.send(to, Channel::USER, Message::default()))?;
        }
        Ok(lines)
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Opens a plain TCP connection between ranks 0 and 1.
fn connect(comm: &mut Comm) -> Result<TcpStream> {
    let stream = if comm.rank() == 0 {
        let listener = TcpListener::bind("127.0.0.1:0").map_err(Error::io("listening"))?;
        let port = listener.local_addr().map_err(Error::io("listening"))?.port();
        comm.send(1, Channel::USER, Message::new(&port, Buffer::new()))?;
        listener.accept().map_err(Error::io("accepting"))?.0
    } else {
        let port = comm.recv(Channel::USER, Some(0), "the port")?.head::<u16>()?;
        TcpStream::connect(("127.0.0.1", port)).map_err(Error::io("connecting"))?
    };
    stream.set_nodelay(true).map_err(Error::io("TCP_NODELAY"))?;
    Ok(stream)
}

/// Returns the round-trip time of the plain socket in microseconds.
fn raw_latency(comm: &mut Comm, stream: &mut TcpStream) -> Result<f64> {
    let mut bytes = [0; ROW_BYTES];
    comm.send(1 - comm.rank(), Channel::USER, Message::default())?;
    comm.recv(Channel::USER, Some(1 - comm.rank()), "the start message")?;
    let clock = Clock::start();
    for _ in 0..ROUND_TRIPS {
        if comm.rank() == 0 {
            stream.write_all(&bytes).map_err(Error::io("writing"))?;
        }
        stream.read_exact(&mut bytes).map_err(Error::io("reading"))?;
        if comm.rank() == 1 {
            stream.write_all(&bytes).map_err(Error::io("writing"))?;
        }
    }
    Ok(clock.now().seconds() * 1e6 / ROUND_TRIPS as f64)
}

fn comm_latency(comm: &mut Comm) -> Result<f64> {
    let peer = 1 - comm.rank();
    comm.send(peer, Channel::USER, Message::default())?;
    comm.recv(Channel::USER, Some(peer), "the start message")?;
    let clock = Clock::start();
    for trip in 0..ROUND_TRIPS {
        if comm.rank() == 0 {
            comm.send(peer, Channel::USER, Message::new(&trip, Buffer::zeroed(ROW_BYTES)))?;
            comm.recv(Channel::USER, Some(peer), "the row")?;
        } else {
            let row = comm.recv(Channel::USER, Some(peer), "the row")?;
            comm.send(peer, Channel::USER, row)?;
        }
    }
    Ok(clock.now().seconds() * 1e6 / ROUND_TRIPS as f64)
}

/// Returns the throughput from rank 0 to rank 1 in GB/s, with chunks of `bytes`.
fn raw_throughput(comm: &mut Comm, stream: &mut TcpStream, bytes: usize) -> Result<f64> {
    let mut chunk = vec![1; bytes];
    comm.send(1 - comm.rank(), Channel::USER, Message::default())?;
    comm.recv(Channel::USER, Some(1 - comm.rank()), "the start message")?;
    let clock = Clock::start();
    for _ in 0..STREAM_BYTES / bytes {
        if comm.rank() == 0 {
            stream.write_all(&chunk).map_err(Error::io("writing"))?;
        } else {
            stream.read_exact(&mut chunk).map_err(Error::io("reading"))?;
        }
    }
    let mut acknowledgment = [0];
    if comm.rank() == 0 {
        stream.read_exact(&mut acknowledgment).map_err(Error::io("reading"))?;
    } else {
        stream.write_all(&acknowledgment).map_err(Error::io("writing"))?;
    }
    Ok(STREAM_BYTES as f64 / clock.now().seconds() * 1e-9)
}

fn comm_throughput(comm: &mut Comm, bytes: usize) -> Result<f64> {
    let peer = 1 - comm.rank();
    let mut chunk = Buffer::new();
    chunk.extend(&vec![1u8; bytes]);
    let chunk = Arc::new(chunk);
    comm.send(peer, Channel::USER, Message::default())?;
    comm.recv(Channel::USER, Some(peer), "the start message")?;
    let clock = Clock::start();
    let count = STREAM_BYTES / bytes;
    // Bound the number of unacknowledged chunks, as the layers above do.
    let window = (4 << 20 >> bytes.ilog2()).max(2);
    for sent in 0..count {
        if comm.rank() == 0 {
            comm.send(peer, Channel::USER, Message::shared(&sent, chunk.clone()))?;
            if sent >= window {
                comm.recv(Channel::USER, Some(peer), "an acknowledgment")?;
            }
        } else {
            comm.recv(Channel::USER, Some(peer), "a chunk")?;
            comm.send(peer, Channel::USER, Message::default())?;
        }
    }
    if comm.rank() == 0 {
        (0..window.min(count))
            .try_for_each(|_| comm.recv(Channel::USER, Some(peer), "an acknowledgment").map(drop))?;
    }
    Ok(STREAM_BYTES as f64 / clock.now().seconds() * 1e-9)
}

#[expect(clippy::print_stdout, reason = "a program that prints its results")]
fn main() -> Result<()> {
    child(&[job::<Bench>()]);
    let job = Bench { measures_throughput: std::env::args().nth(1).as_deref() != Some("trips") };
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    // With more ranks than cores, no rank spins.
    for (name, ranks) in [("spin", 2), ("sleep", cores + 1)] {
        for line in Cluster::processes(ranks).run(&job)?.swap_remove(0) {
            println!("{name:>5}  {line}");
        }
    }
    Ok(())
}
