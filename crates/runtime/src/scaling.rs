//! Estimates the time and cost of an epoch for different cluster sizes and strategies.
//!
//! One local worker trains for a few seconds to measure the compute time per sample. The simulator then runs
//! the real strategies for a few steps with the given number of ranks and network. Only compute and transfer
//! times are modeled.

use crate::train::{ValidatedRun, load_source};
use dunlin::run::event::Outcome;
use dunlin::train::Source;
use dunlin::{Error, Result};
use serde::Serialize;

/// The approximate local compute time for each estimate, in seconds.
pub const MEASUREMENT_SECONDS: f64 = 3.0;
/// The minimum speedup for which more machines are recommended.
const MIN_SPEEDUP: f64 = 1.1;

/// The estimate for one cluster size and strategy.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Estimate {
    /// The number of machines.
    pub ranks: usize,
    /// The synchronization strategy.
    pub strategy: String,
    /// The duration of an epoch.
    pub epoch_seconds: f64,
    /// The speedup over one machine.
    pub speedup: f64,
    /// The fraction of machine time spent waiting.
    #[serde(rename = "waiting")]
    pub wait_fraction: f64,
    /// The megabytes that each machine sends per epoch.
    pub sent_mb: f64,
    /// The cost per epoch in dollars.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost: Option<f64>,
    /// The reason why this configuration could not be measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The measurements from a short run.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    epoch_seconds: f64,
    /// The compute time per sample on one machine, in seconds.
    sample_seconds: f64,
    /// The startup time before the first step, in seconds.
    start_seconds: f64,
    wait_fraction: f64,
    sent_mb: f64,
}

impl Measurement {
    /// Returns `None` if the run completed no step.
    fn from_outcome(outcome: &Outcome, ranks: usize) -> Option<Measurement> {
        let epochs = outcome.epochs as f64 + outcome.clock as f64 / outcome.clocks_per_epoch.max(1) as f64;
        let seconds = outcome.seconds - outcome.start_seconds;
        let samples = outcome.samples_per_second * outcome.seconds;
        (epochs > 0.0 && seconds > 0.0).then(|| Measurement {
            epoch_seconds: seconds / epochs,
            sample_seconds: seconds / samples.max(1.0),
            start_seconds: outcome.start_seconds,
            wait_fraction: (outcome.blocked_seconds / (outcome.seconds * ranks as f64)).min(1.0),
            sent_mb: outcome.bytes_sent as f64 / 1e6 / epochs / ranks as f64,
        })
    }
}

/// An estimator that has measured the speed of this machine.
#[derive(Debug)]
#[non_exhaustive]
pub struct Estimator {
    baseline: Measurement,
    /// The price per machine-hour.
    price: Option<f64>,
}

impl Estimator {
    /// Measures `local`, a run with one worker. `price` is in dollars per machine-hour.
    ///
    /// # Errors
    /// Returns an error if the data cannot be loaded, or if training fails or completes no step.
    pub fn calibrate(local: &ValidatedRun, price: Option<f64>) -> Result<Estimator> {
        let source = load_source(&local.run, true, false)?.reusable();
        Ok(Estimator { baseline: measure(local, &source, MEASUREMENT_SECONDS)?, price })
    }

    /// Returns the measured compute time per sample, in nanoseconds.
    pub fn compute_ns(&self) -> f64 {
        1e9 * self.baseline.sample_seconds
    }

    /// Returns the estimates for one machine and for every combination of `cluster_sizes` and `strategies`.
    ///
    /// `simulated_run` configures the run for a combination, and `on_estimate` receives each estimate as soon
    /// as it is ready. A combination that fails is reported in its estimate.
    ///
    /// # Errors
    /// Returns the first error of `on_estimate`.
    pub fn estimate(
        &self,
        cluster_sizes: &[usize],
        strategies: &[String],
        simulated_run: impl Fn(usize, &str) -> Result<ValidatedRun>,
        mut on_estimate: impl FnMut(&Estimate) -> Result<()>,
    ) -> Result<Vec<Estimate>> {
        let mut estimates = vec![self.extrapolate(1, "one machine", &self.baseline)];
        on_estimate(&estimates[0])?;
        for &ranks in cluster_sizes {
            let seconds = (MEASUREMENT_SECONDS + self.baseline.start_seconds) / ranks as f64;
            let mut cache = None;
            for strategy in strategies {
                let measurement = simulated_run(ranks, strategy).and_then(|validated| {
                    measure(&validated, cached_source(&mut cache, &validated)?, seconds)
                });
                let estimate = match measurement {
                    Ok(measurement) => self.extrapolate(ranks, strategy, &measurement),
                    Err(error) => Estimate {
                        ranks,
                        strategy: strategy.clone(),
                        error: Some(error.to_string()),
                        ..Estimate::default()
                    },
                };
                on_estimate(&estimate)?;
                estimates.push(estimate);
            }
        }
        Ok(estimates)
    }

    fn extrapolate(&self, ranks: usize, strategy: &str, measurement: &Measurement) -> Estimate {
        let &Measurement { epoch_seconds, wait_fraction, sent_mb, .. } = measurement;
        Estimate {
            ranks,
            strategy: strategy.into(),
            epoch_seconds,
            speedup: self.baseline.epoch_seconds / epoch_seconds,
            wait_fraction,
            sent_mb,
            cost: self.price.map(|price| price * ranks as f64 * epoch_seconds / 3600.0),
            error: None,
        }
    }
}

/// Returns the fastest configuration, if it is clearly faster than one machine.
pub fn fastest(estimates: &[Estimate]) -> Option<&Estimate> {
    let successful = estimates.iter().filter(|estimate| estimate.error.is_none());
    successful
        .min_by(|a, b| a.epoch_seconds.total_cmp(&b.epoch_seconds))
        .filter(|best| best.speedup > MIN_SPEEDUP)
}

/// Returns the data of `validated`, reloading it only if its number of blocks differs from the cached one.
fn cached_source<'a>(cache: &'a mut Option<(usize, Source)>, validated: &ValidatedRun) -> Result<&'a Source> {
    let blocks = validated.run.read.blocks;
    let source = match cache.take() {
        Some((cached_blocks, source)) if cached_blocks == blocks => source,
        _ => load_source(&validated.run, true, false)?.reusable(),
    };
    Ok(&cache.insert((blocks, source)).1)
}

/// Trains for `seconds` on the cluster's clock, or longer if no step completes in that time.
fn measure(validated: &ValidatedRun, source: &Source, seconds: f64) -> Result<Measurement> {
    let mut run = validated.run.clone();
    run.check(source.blocks())?;
    for factor in [1.0, 4.0, 16.0] {
        run.stop.seconds = Some(factor * seconds);
        let outcome = dunlin_models::train(&validated.local_cluster()?, &run, source)?;
        if let Some(measurement) = Measurement::from_outcome(&outcome, run.workers) {
            return Ok(measurement);
        }
    }
    Err(Error::Usage(format!("{} did not complete a step within about a minute", run.model)))
}
