//! Benchmarks a parameter-server shard in another process: the round-trip time of a pull, and the throughput
//! of acknowledged pushes of a million keys. Prints the median of each measurement as a line of JSON.
//!
//! Run it with `cargo run --release -p dunlin --example server_speed`.

use dunlin::codec::{Part, Writer};
use dunlin::comm::Job;
use dunlin::comm::collective::Node;
use dunlin::comm::{self, Cluster, Comm, Message, child, job};
use dunlin::rng::stream;
use dunlin::strategy::server::{FROM_SHARD, FromShard, Mode, Shard, Shards, ToShard};
use dunlin::table::Geometry;
use dunlin::table::{Params, Replica};
use dunlin::{Axis, TableSpec};
use serde::{Deserialize, Serialize};

/// The number of keys in a push.
const KEYS: usize = 1 << 20;

/// The tables, as (name, rows, width): one row for round trips, a table whose keys are all pushed, and a
/// table of which a random sixteenth is pushed.
const TABLES: [(&str, usize, usize); 3] = [("row", 1, 32), ("sorted", KEYS, 1), ("random", 16 * KEYS, 1)];

#[derive(Serialize, Deserialize)]
struct ServerBenchmark;

fn tables() -> Params {
    let spec =
        |(name, rows, width): (&str, usize, usize)| TableSpec::new(name, rows, width).axis(Axis::Whole);
    Params { replicas: TABLES.map(|table| Replica::new(spec(table), false)).into(), lanes: 1 }
}

/// Samples each key of `table` with probability `density`. Returns the keys in ascending order and a value
/// for each.
fn sample_keys(table: usize, density: f64) -> (Vec<u32>, Vec<f32>) {
    let mut rng = stream(1, "keys", &[table as u64]);
    let keys: Vec<u32> = (0..TABLES[table].1 as u32).filter(|_| rng.unit() < density).collect();
    let values = keys.iter().map(|_| 0.5 + rng.unit_f32()).collect();
    (keys, values)
}

/// Encodes the keys and values as an update. Full chunks are dense, and the others are (position, value)
/// pairs.
fn encode_update(geometry: &[Geometry], table: usize, keys: &[u32], values: &[f32]) -> Part {
    let mut writer = Writer::new(geometry, comm::Buffer::new());
    let mut start = 0;
    let mut positions = Vec::new();
    for chunk in 0..geometry[table].chunks {
        let elements = geometry[table].elements(chunk);
        let end = start + keys[start..].partition_point(|key| (*key as usize) < elements.end);
        let values = &values[start..end];
        if values.len() == elements.len() {
            writer.chunk(table, chunk, values);
        } else if !values.is_empty() {
            positions.clear();
            positions.extend(keys[start..end].iter().map(|key| (*key as usize - elements.start) as u16));
            writer.pairs(table, chunk, &positions, values);
        }
        start = end;
    }
    writer.finish()
}

/// Pulls table 0 and waits for the reply, which the shard sends once `clock` clocks are committed. The table
/// never changes, so the reply is empty.
fn round_trip(comm: &mut Comm, clock: u64, version: u64) -> comm::Result<()> {
    let pull = ToShard::Pull { shard: 0, table: 0, wanted: clock, version };
    comm.call(1, Message::new(&pull, Default::default()))?;
    comm.recv(FROM_SHARD, Some(1), "the server's reply")?.head::<FromShard>().map(drop)
}

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

impl Job for ServerBenchmark {
    const NAME: &'static str = "speed";
    type Out = Vec<String>;

    fn body(&self, comm: &mut Comm) -> comm::Result<Vec<String>> {
        let params = tables();
        let geometry = params.geometry();
        if comm.rank() == 1 {
            let mode = Mode::Arrival { eager: false };
            comm.install(|_| Box::new(Shards(vec![Shard::new(0, 1, 1, geometry, mode, Some(params))])));
            comm.barrier()?;
            comm.barrier()?; // The shard serves requests until the worker is done.
            return Ok(Vec::new());
        }
        comm.barrier()?;
        let (mut clock, mut lines) = (0, Vec::new());
        let latencies: Vec<f64> = (0..5000)
            .map(|_| {
                let start = comm.now();
                round_trip(comm, 0, 0).map(|()| comm.now().since(start).as_secs_f64() * 1e6)
            })
            .collect::<comm::Result<_>>()?;
        lines.push(format!("{{\"what\": \"round trip\", \"microseconds\": {:.2}}}", median(latencies)));
        for (table, density) in [(1, 1.0), (2, 1.0 / 16.0)] {
            let (keys, values) = sample_keys(table, density);
            let mut times = Vec::new();
            for _ in 0..15 {
                let start = comm.now();
                let Part { entries, body } = encode_update(&geometry, table, &keys, &values);
                let push = ToShard::Push { shard: 0, lanes: Node::leaf(0), clock, sums: Vec::new(), entries };
                comm.call(1, Message::shared(&push, body))?;
                clock += 1;
                round_trip(comm, clock, u64::MAX)?;
                times.push(comm.now().since(start).as_secs_f64());
            }
            let (name, seconds) = (TABLES[table].0, median(times));
            let keys = keys.len();
            let rate = keys as f64 / seconds / 1e6;
            lines.push(format!("{{\"what\": \"push, {name} keys\", \"keys\": {keys}, \"million_keys_per_second\": {rate:.1}}}"));
        }
        comm.barrier()?;
        Ok(lines)
    }
}

#[expect(clippy::print_stdout, reason = "a program that prints its result")]
fn main() -> dunlin::Result<()> {
    child(&[job::<ServerBenchmark>()]);
    let outputs = Cluster::processes(2).run(&ServerBenchmark)?;
    outputs.iter().flatten().for_each(|line| println!("{line}"));
    Ok(())
}
