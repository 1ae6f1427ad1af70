//! Generates a profile from a throughput formula, for testing the planner on clusters of any size.

use super::{Profile, ProfileFile, default_redundancy_overhead};
use crate::profile::{Allowed, Costs, Dollars, Layers, MAX_MACHINES, Network};
use crate::{Error, Result};

/// Number of layers and parameters per layer, 1.5 billion in total.
const LAYERS: (u32, f64) = (48, 31.25e6);
/// Global batch size and micro-batch size.
const BATCH: (u32, u32) = (1024, 1);
/// Seconds per sample on one machine.
const SAMPLE_S: f64 = 0.25;
/// Seconds per sample to send activations between stages.
const SEND_S: f64 = 0.004;
/// Seconds to all-reduce the whole model's gradients over many pipelines.
const ALL_REDUCE_S: f64 = 9.6;
/// Minimum and maximum depth.
const STAGES: (u32, u32) = (4, 48);

/// Returns a profile for a model of 1.5 billion parameters in 48 layers on up to `machines` machines. D
/// pipelines of P stages train B samples in
///
/// ```text
/// t(D, P) = (ceil(B / D) + P - 1) (0.25 / P + 0.004) + 9.6 / P (D - 1) / D   seconds,   B = 1024, 4 <= P <= 48
/// ```
///
/// The terms cover the pipeline passes, including fill and drain, and the gradient all-reduce. Layouts with
/// more pipelines than samples are omitted. Migration costs are the defaults, on a 10 Gb/s network.
///
/// # Errors
/// Returns [`Error::Usage`] if `machines` is below 4 or above [`MAX_MACHINES`].
///
/// # Examples
/// ```
/// let profile = dunlin_spot::profile::synthetic(64).unwrap();
/// assert_eq!(profile.min_machines(), 4);
/// assert!(profile.best(64).machines() <= 64);
/// ```
pub fn synthetic(machines: u32) -> Result<Profile> {
    if !(STAGES.0..=MAX_MACHINES).contains(&machines) {
        return Err(Error::usage(format!(
            "a synthetic profile of {machines} machines is out of range: expected {} to {MAX_MACHINES}",
            STAGES.0
        )));
    }
    let pipelines =
        |stages: u32| (1..=(machines / stages).min(BATCH.0)).map(move |pipelines| (pipelines, stages));
    let layouts = (STAGES.0..=STAGES.1).flat_map(pipelines);
    let throughput =
        layouts.map(|(pipelines, stages)| (pipelines, stages, rate(pipelines, stages))).collect();
    let file = ProfileFile {
        name: format!("synthetic-{machines}"),
        description: "1.5 billion parameters, 48 layers, analytic throughput".into(),
        source: "a formula".into(),
        global_batch: BATCH.0,
        micro_batch: BATCH.1,
        dollars_per_hour: Dollars::default(),
        allowed: Allowed::default(),
        costs: Costs::default(),
        bytes_per_parameter: super::default_bytes_per_parameter(),
        cut_points: 0,
        redundancy_overhead: default_redundancy_overhead(),
        layers: vec![Layers::new(LAYERS.0 as usize, LAYERS.1)],
        network: Network::default(),
        throughput,
        simulated_rates: Default::default(),
    };
    let name = file.name.clone();
    Profile::check(file, &name).map_err(|problem| Error::data(format!("profile {name}: {problem}")))
}

/// Returns the throughput in samples per second.
fn rate(pipelines: u32, stages: u32) -> f64 {
    let passes = f64::from(BATCH.0.div_ceil(pipelines) + stages - 1);
    let depth = f64::from(stages);
    let all_reduce_s = ALL_REDUCE_S / depth * f64::from(pipelines - 1) / f64::from(pipelines);
    f64::from(BATCH.0) / (passes * (SAMPLE_S / depth + SEND_S) + all_reduce_s)
}
