//! Measures all-reduce between two processes for small and large arrays. `bench/allreduce.c` is the MPI
//! equivalent.
//!
//!     cargo run --release -p dunlin-comm --example allreduce

use dunlin_comm::collective::Op;
use dunlin_comm::time::Clock;
use dunlin_comm::{Cluster, Comm, Job, Result, child, job};
use serde::{Deserialize, Serialize};

/// The array length and the number of reductions per repetition.
const SIZES: [(usize, usize); 3] = [(1, 5000), (16 << 10, 500), (16 << 20, 5)];
const REPETITIONS: usize = 7;

#[derive(Serialize, Deserialize)]
struct Bench;

/// Returns the CPU time of this process in hundredths of a second (see proc(5)), or NaN without `/proc`.
fn cpu_centiseconds() -> f64 {
    let Ok(text) = std::fs::read_to_string("/proc/self/stat") else { return f64::NAN };
    let fields = text.rsplit(')').next().unwrap_or_default();
    fields.split_whitespace().skip(11).take(2).filter_map(|number| number.parse::<f64>().ok()).sum()
}

impl Job for Bench {
    const NAME: &'static str = "allreduce";
    type Out = Vec<String>;

    fn body(&self, comm: &mut Comm) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for (length, iterations) in SIZES {
            let mut values = vec![1.0f32; length];
            comm.all_reduce(&mut values, Op::Sum)?;
            let (start, mut timings) = (cpu_centiseconds(), Vec::new());
            for _ in 0..REPETITIONS {
                comm.barrier()?;
                let clock = Clock::start();
                for _ in 0..iterations {
                    values.fill(1.0);
                    comm.all_reduce(&mut values, Op::Sum)?;
                }
                timings.push(clock.now().seconds() * 1e6 / iterations as f64);
            }
            timings.sort_by(f64::total_cmp);
            let cpu_ms = (cpu_centiseconds() - start) * 10.0 / (REPETITIONS * iterations) as f64;
            let (bytes, sum) = (4 * length, values[length - 1]);
            lines.push(format!(
                "{bytes:>9} bytes {:>10.1} us {cpu_ms:>8.3} ms CPU, sum {sum}",
                timings[REPETITIONS / 2]
            ));
        }
        Ok(lines)
    }
}

#[expect(clippy::print_stdout, reason = "a program that prints its results")]
fn main() -> Result<()> {
    child(&[job::<Bench>()]);
    let lines = Cluster::processes(2).run(&Bench)?.swap_remove(0);
    lines.iter().for_each(|line| println!("{line}"));
    Ok(())
}
