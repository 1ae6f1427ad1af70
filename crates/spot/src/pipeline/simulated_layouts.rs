//! Estimates the throughput of layouts that were not measured: those with other pipeline depths, and *mixed*
//! layouts, which combine two depths.
//!
//! Simulated times are calibrated against measurements. The simulated time of a pipeline of P stages in a
//! layout of D pipelines is multiplied by
//!
//! ```text
//! slowdown(D, P) = measured / simulated iteration time of DxP     if DxP was measured, otherwise
//!                  median of slowdown(D', .) over the measured P    for the measured D' nearest to D
//! ```
//!
//! A measured layout therefore keeps its measured throughput, and the slowdown of a mixed layout lies between
//! the slowdowns of its two depths.

use super::mixed::MixedLayoutSimulator;
use super::{LayerTable, MAX_MACHINES, Measurement, Settings};
use crate::{Error, Layout, Result};
use std::collections::BTreeMap;

/// A layout with its simulated throughput.
#[derive(Clone, Debug, PartialEq)]
pub struct SimulatedLayout {
    /// Pipelines of one or two depths.
    pub layout: Layout,
    /// Samples per second.
    pub samples_per_second: f64,
}

/// Returns all unmeasured layouts that fit in memory on at most `machines` machines, sorted by machine count.
/// Each has one or two depths between the smallest measured depth and the number of layers.
///
/// # Errors
/// Returns [`Error::Usage`] if `machines` is out of range, and [`Error::Data`] if no measured layout fits.
pub fn simulate_unmeasured_layouts(
    table: &LayerTable,
    settings: &Settings,
    measured: &[Measurement],
    machines: u32,
) -> Result<Vec<SimulatedLayout>> {
    if !(1..=MAX_MACHINES).contains(&machines) {
        return Err(Error::usage(format!(
            "machines {machines} is out of range: expected 1 to {MAX_MACHINES}"
        )));
    }
    let mut simulator = MixedLayoutSimulator::new(table, settings, machines);
    let factors = SlowdownFactors::new(&mut simulator, measured)?;
    let max_depth = machines.min(table.layers.len() as u32);
    let known: Vec<Layout> = measured.iter().map(|row| row.layout).collect();
    let mut simulated = Vec::new();
    for layout in layouts(factors.min_depth, max_depth, machines) {
        if known.contains(&layout) {
            continue;
        }
        let pipelines = layout.total_pipelines();
        if let Some(iteration) = simulator.iteration(layout, |stages| factors.ratio(pipelines, stages)) {
            let samples_per_second = f64::from(table.global_batch) * 1e3 / iteration.iteration_ms;
            simulated.push(SimulatedLayout { layout, samples_per_second });
        }
    }
    simulated.sort_by_key(|entry| (entry.layout.machines(), entry.layout));
    Ok(simulated)
}

/// Enumerates the layouts of one or two depths in `min_depth..=max_depth` that fit on `machines`.
fn layouts(min_depth: u32, max_depth: u32, machines: u32) -> Vec<Layout> {
    let mut candidates = Vec::new();
    for shallow in min_depth..=max_depth {
        for pipelines in 1..=machines / shallow {
            candidates.push(Layout::new(pipelines, shallow));
            let spare = machines - pipelines * shallow;
            for deep in shallow + 1..=max_depth.min(spare) {
                candidates.extend(
                    (1..=spare / deep)
                        .map(|deep_pipelines| Layout::mixed((pipelines, shallow), (deep_pipelines, deep))),
                );
            }
        }
    }
    candidates
}

/// Ratios of measured to simulated time, by (pipelines, stages).
struct SlowdownFactors {
    ratio: BTreeMap<(u32, u32), f64>,
    /// The median ratio for each number of pipelines.
    medians: BTreeMap<u32, f64>,
    min_depth: u32,
}

impl SlowdownFactors {
    fn new(simulator: &mut MixedLayoutSimulator<'_>, measured: &[Measurement]) -> Result<SlowdownFactors> {
        let mut ratio = BTreeMap::new();
        let mut by_pipelines: BTreeMap<u32, Vec<f64>> = BTreeMap::new();
        for row in measured.iter().filter(|row| !row.layout.is_mixed()) {
            let Some(simulated) = simulator.iteration(row.layout, |_| 1.0) else { continue };
            let factor = row.iteration_ms / simulated.iteration_ms;
            ratio.insert((row.layout.pipelines, row.layout.stages), factor);
            by_pipelines.entry(row.layout.pipelines).or_default().push(factor);
        }
        let min_depth = ratio.keys().map(|key| key.1).min();
        let min_depth = min_depth.ok_or_else(|| {
            Error::data(format!("none of {} measured layouts fits in memory", measured.len()))
        })?;
        let median = |mut factors: Vec<f64>| {
            factors.sort_by(f64::total_cmp);
            (factors[(factors.len() - 1) / 2] + factors[factors.len() / 2]) / 2.0
        };
        let medians = by_pipelines.into_iter().map(|(pipelines, factors)| (pipelines, median(factors)));
        Ok(SlowdownFactors { ratio, medians: medians.collect(), min_depth })
    }

    fn ratio(&self, pipelines: u32, stages: u32) -> f64 {
        let nearest = || {
            self.medians.iter().min_by_key(|(measured_pipelines, _)| {
                (measured_pipelines.abs_diff(pipelines), **measured_pipelines)
            })
        };
        let exact = self.ratio.get(&(pipelines, stages)).copied();
        exact.or_else(|| nearest().map(|(_, factor)| *factor)).unwrap_or(1.0)
    }
}
