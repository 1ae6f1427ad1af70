//! A custom multi-rank program. Each rank fits a line to its own points and periodically averages its
//! parameters with a peer's snapshot.
//!
//!     cargo build --release -p dunlin-comm --example flock
//!     dunlin run -n 4 -- target/release/examples/flock
//!
//! It also runs under Slurm, MPI and torchrun.

use dunlin_comm::collective::Op;
use dunlin_comm::{Buffer, Error, Hosts, Result, SnapshotSlot};

/// Returns a point on y = 2x − 1, with noise that depends on `rank`.
fn point(rank: usize, step: usize) -> [f32; 2] {
    let x = ((step * 7 + rank * 3) % 20) as f32 / 10.0 - 1.0;
    let noise = ((step * 13 + rank * 5) % 11) as f32 / 50.0 - 0.1;
    [x, 2.0 * x - 1.0 + noise]
}

#[expect(clippy::print_stdout, reason = "a program that prints its results")]
fn main() -> Result<()> {
    let missing =
        || Error::Launch("start this with `dunlin run -n 4 -- target/release/examples/flock`".into());
    let mut comm = Hosts::from_env()?.ok_or_else(missing)?.open()?;
    let (rank, size) = (comm.rank(), comm.size());
    let slot = SnapshotSlot::install(&mut comm);
    comm.barrier()?;
    let mut line = [0.0f32; 2];
    for step in 0..2000 {
        let [x, y] = point(rank, step);
        let error = line[0] * x + line[1] - y;
        line = [line[0] - 0.05 * error * x, line[1] - 0.05 * error];
        if step % 10 == 9 && size > 1 {
            slot.publish(step as u64, Buffer::from(&line[..]));
            let peer = (rank + 1 + step / 10 % (size - 1)) % size;
            if let Some((_, snapshot)) = SnapshotSlot::read(&mut comm, peer)? {
                let peer_line = snapshot.slice::<f32>(0, 2).unwrap_or(&line);
                line = [(line[0] + peer_line[0]) / 2.0, (line[1] + peer_line[1]) / 2.0];
            }
        }
    }
    comm.all_reduce(&mut line, Op::Mean)?;
    if rank == 0 {
        println!("{size} ranks: y = {:.2} x + {:.2}", line[0], line[1]);
    }
    comm.close()
}
