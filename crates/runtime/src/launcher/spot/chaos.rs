//! Fault injection that starts and kills workers according to an availability trace.

use crate::spot_inputs::{read_trace, spot_error};
use dunlin::rng::{Stream, stream};
use dunlin::{Error, Result};
use dunlin_spot::trace::ReadOptions;

/// The resolution at which the trace is replayed, in milliseconds of trace time.
const INTERVAL_MS: u64 = 10_000;

/// A schedule of worker counts derived from a trace.
pub(super) struct Chaos {
    /// The number of workers in each interval.
    counts: Vec<usize>,
    interval_s: f64,
    rng: Stream,
}

impl Chaos {
    /// Parses `TRACE@SPEED` and reads the trace, scaling its peak to `workers`.
    ///
    /// # Errors
    /// Returns an error if the speed is invalid, or if the trace is unreadable or has no machines.
    pub(super) fn read(text: &str, workers: usize, seed: u64) -> Result<Chaos> {
        let (name, speed) = match text.rsplit_once('@') {
            Some((name, speed)) => (name, speed.trim_end_matches('x')),
            None => (text, "1"),
        };
        let speed: f64 =
            speed.parse().ok().filter(|speed| (0.001..=100_000.0).contains(speed)).ok_or_else(|| {
                Error::Usage(format!(
                    "invalid value '{text}' for --chaos: expected TRACE@SPEED with a speed from 0.001 to \
                 100000"
                ))
            })?;
        let trace = read_trace(name, &ReadOptions { interval_ms: Some(60_000), capacity: None })?;
        let counts = trace.availability(INTERVAL_MS).map_err(spot_error)?.counts();
        let peak = counts.iter().copied().max().unwrap_or(0);
        if peak == 0 {
            return Err(Error::Data(format!("{name}: the trace has no machines")));
        }
        let scale = |count: &u32| (f64::from(*count) * workers as f64 / f64::from(peak)).round() as usize;
        Ok(Chaos {
            counts: counts.iter().map(scale).collect(),
            interval_s: INTERVAL_MS as f64 / 1e3 / speed,
            rng: stream(seed, "chaos", &[]),
        })
    }

    /// Returns the target number of workers after `seconds`. The last value applies after the trace ends.
    pub(super) fn target_workers(&self, seconds: f64) -> usize {
        let index = ((seconds / self.interval_s) as usize).min(self.counts.len() - 1);
        self.counts[index]
    }

    /// Returns the index of a random worker to kill, which is below `candidates`.
    pub(super) fn choose_victim(&mut self, candidates: usize) -> usize {
        self.rng.below(candidates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_is_scaled_and_sped_up() {
        let chaos = Chaos::read("sample:p3@60", 6, 0).unwrap();
        assert_eq!(chaos.counts.iter().max(), Some(&6));
        assert!((chaos.interval_s - 10.0 / 60.0).abs() < 1e-9);
        assert_eq!(chaos.target_workers(1e9), *chaos.counts.last().unwrap());
        for (invalid, expected) in [("sample:p3@0", "a speed from"), ("no-such-file", "no such file")] {
            let error = Chaos::read(invalid, 6, 0).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
