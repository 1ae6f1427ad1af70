//! Simulates the throughput of every layout from a layer table, for `dunlin spot profile`.
//!
//! For D pipelines of P stages, the layers are partitioned into P contiguous stages ([`Partitioning`]). Each
//! pipeline processes ceil(batch / (micro-batch x D)) micro-batches on a 1F1B schedule ([`schedule`]),
//! followed by the gradient all-reduce and the optimizer step. The slowest machine determines the iteration
//! time:
//!
//! ```text
//! iteration = max over stages s of  end of its last backward pass
//!                                 + all-reduce of 2 bytes x parameters of s over D ranks (2 D for a first
//!                                   stage with a tied embedding): bytes / rate x 2 (ranks - 1) / ranks
//!                                 + optimizer time of s
//! ```
//!
//! One parameter, a scale factor on all compute times, can be fitted to measured iterations ([`fit()`]). The
//! model follows the simulator released with Parcae (NSDI 2024). Two details that this simulator leaves open
//! were chosen to match the throughputs that Parcae reports: sends do not block the sender ([`schedule`]),
//! and stages are balanced.

pub(crate) mod calibration;
pub mod mixed;
pub mod network;
mod partition;
pub mod schedule;
pub mod simulated_layouts;
pub mod table;
#[cfg(test)]
mod tests;

use crate::{Error, Layout, Result};
pub use calibration::{Calibration, Measurement, fit};
pub use mixed::{MixedIteration, MixedLayoutSimulator};
pub use network::Network;
pub use partition::Partitioning;
use schedule::{Stage, one_forward_one_backward};
pub use simulated_layouts::{SimulatedLayout, simulate_unmeasured_layouts};
pub use table::{Layer, LayerTable};

#[doc(hidden)]
pub use crate::compat::pipeline::*;

/// Maximum number of machines to simulate.
pub const MAX_MACHINES: u32 = 1024;
/// Maximum number of micro-batches per pipeline.
const MAX_MICRO_BATCHES: u32 = 16_384;
/// The ratio between consecutive binary units, such as MiB per GiB.
const KIBI: f64 = 1024.0;

/// The policy for activation recomputation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Recompute {
    /// Recompute if the activations of the in-flight micro-batches alone exceed memory, as Parcae does.
    #[default]
    Rule,
    /// Recompute in every stage.
    Always,
    /// Never recompute. A stage that would need to does not fit.
    Never,
}

impl Recompute {
    /// Parses `rule`, `always` or `never`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for any other value.
    pub fn parse(name: &str) -> Result<Recompute> {
        match name {
            "rule" => Ok(Recompute::Rule),
            "always" => Ok(Recompute::Always),
            "never" => Ok(Recompute::Never),
            _ => Err(Error::usage(format!("recompute {name} is invalid: expected rule, always or never"))),
        }
    }
}

/// Simulation settings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Settings {
    /// How layers are partitioned into stages.
    pub cut: Partitioning,
    /// When activations are recomputed.
    pub recompute: Recompute,
    /// Scale factor on all compute times in the layer table. 0.5 models machines that are twice as fast.
    pub compute_scale: f64,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { cut: Partitioning::Balanced, recompute: Recompute::Rule, compute_scale: 1.0 }
    }
}

/// The simulation result for one layout.
#[derive(Clone, Debug, PartialEq)]
pub struct LayoutEstimate {
    /// Pipelines and stages.
    pub layout: Layout,
    /// Duration of one iteration over the global batch in milliseconds, or `None` if the layout does not fit.
    pub iteration_ms: Option<f64>,
    /// Peak memory per machine in GiB. A stage is counted with recomputation if the policy selects it or if
    /// the stage does not fit without it.
    pub memory_gib: f64,
    /// Number of stages that recompute activations.
    pub recomputing: u32,
    /// Why the layout does not fit, or `None` if it fits.
    #[doc(alias = "rejection_reason")]
    pub refused: Option<String>,
}

impl LayoutEstimate {
    /// Returns the throughput, or 0 if the layout does not fit.
    pub fn samples_per_second(&self, global_batch: u32) -> f64 {
        self.iteration_ms.map_or(0.0, |ms| f64::from(global_batch) * 1e3 / ms)
    }
}

/// Simulates all layouts with D x P <= `machines` and P at most the number of layers, ordered by D and then
/// P.
///
/// # Errors
/// Returns [`Error::Usage`] if `machines` or the compute scale is out of range, and [`Error::Data`] if there
/// are too many micro-batches to simulate.
pub fn simulate_all_layouts(
    table: &LayerTable,
    settings: &Settings,
    machines: u32,
) -> Result<Vec<LayoutEstimate>> {
    if !(1..=MAX_MACHINES).contains(&machines) {
        return Err(Error::usage(format!(
            "machines {machines} is out of range: expected 1 to {MAX_MACHINES}"
        )));
    }
    let max_depth = machines.min(u32::try_from(table.layers.len()).unwrap_or(u32::MAX));
    let boundaries = settings.cut.boundaries_by_depth(&table.weights(), max_depth as usize);
    let mut entries = Vec::new();
    for pipelines in 1..=machines {
        for stages in 1..=max_depth.min(machines / pipelines) {
            let layout = Layout::new(pipelines, stages);
            entries.push(simulate_partition(table, settings, layout, &boundaries[stages as usize - 1])?);
        }
    }
    Ok(entries)
}

/// Simulates one layout.
///
/// # Errors
/// Returns the errors of [`simulate_all_layouts`], and [`Error::Usage`] if the layout is idle or has more
/// stages than layers.
pub fn simulate_layout(table: &LayerTable, settings: &Settings, layout: Layout) -> Result<LayoutEstimate> {
    let stages = layout.stages as usize;
    if layout.is_idle() || stages > table.layers.len() {
        return Err(Error::usage(format!(
            "layout {layout} is invalid: expected 1 to {} stages and at least 1 pipeline",
            table.layers.len()
        )));
    }
    let boundaries = settings.cut.boundaries_by_depth(&table.weights(), stages);
    simulate_partition(table, settings, layout, &boundaries[stages - 1])
}

/// Returns each stage's layers and whether it needs activation recomputation to fit in memory. The result
/// does not depend on the number of pipelines.
///
/// # Errors
/// Returns the errors of [`simulate_layout`].
pub fn partition_stages(
    table: &LayerTable,
    settings: &Settings,
    stages: u32,
) -> Result<Vec<(std::ops::Range<usize>, bool)>> {
    simulate_layout(table, settings, Layout::new(1, stages))?;
    let boundaries = settings.cut.boundaries_by_depth(&table.weights(), stages as usize);
    let stage = |(index, ends): (usize, &[usize])| {
        let totals = StageTotals::new(&table.layers[ends[0]..ends[1]]);
        let unsegmented = totals.memory(table, Recompute::Never, stages - index as u32);
        (ends[0]..ends[1], unsegmented.gib > table.memory_gib)
    };
    Ok(boundaries[stages as usize - 1].windows(2).enumerate().map(stage).collect())
}

/// Returns the fastest entry that fits for each machine count from 1 to `machines`, or `None` if none fits.
/// Ties go to fewer machines, then fewer stages.
pub fn fastest_by_machine_count(entries: &[LayoutEstimate], machines: u32) -> Vec<Option<&LayoutEstimate>> {
    let fits = |available: u32| {
        let fitting = entries.iter().filter(move |entry| entry.layout.machines() <= available);
        let timed = fitting.filter_map(|entry| entry.iteration_ms.map(|ms| (ms, entry)));
        timed.min_by(|(a, x), (b, y)| {
            let order = |entry: &LayoutEstimate| (entry.layout.machines(), entry.layout.stages);
            a.total_cmp(b).then(order(x).cmp(&order(y)))
        })
    };
    (1..=machines).map(|available| fits(available).map(|(_, entry)| entry)).collect()
}

/// Simulates `layout` with the P + 1 stage boundaries `boundaries`.
fn simulate_partition(
    table: &LayerTable,
    settings: &Settings,
    layout: Layout,
    boundaries: &[usize],
) -> Result<LayoutEstimate> {
    let scale = settings.compute_scale;
    if !(scale.is_finite() && scale > 0.0) {
        return Err(Error::usage(format!("compute scale {scale} is invalid: expected a positive number")));
    }
    let micro_batches = table.global_batch.div_ceil(table.micro_batch.saturating_mul(layout.pipelines));
    if micro_batches > MAX_MICRO_BATCHES {
        return Err(Error::data(format!(
            "{micro_batches} micro-batches per pipeline (global_batch {}, micro_batch {}, {layout}) \
             exceed the limit of {MAX_MICRO_BATCHES}; increase micro_batch",
            table.global_batch, table.micro_batch
        )));
    }
    let stage_totals: Vec<StageTotals> =
        boundaries.windows(2).map(|ends| StageTotals::new(&table.layers[ends[0]..ends[1]])).collect();
    let mut stages = Vec::new();
    let (mut memory_gib, mut recomputing, mut overflow) = (0.0f64, 0, None);
    for (index, totals) in stage_totals.iter().enumerate() {
        let in_flight = (layout.stages - index as u32).min(micro_batches);
        let usage = totals.memory(table, settings.recompute, in_flight);
        if usage.gib > table.memory_gib && overflow.is_none() {
            overflow = Some((index, usage.gib));
        }
        memory_gib = memory_gib.max(usage.gib);
        recomputing += u32::from(usage.recompute);
        let recompute_ms = if usage.recompute { totals.forward_ms } else { 0.0 };
        stages.push(Stage {
            forward_ms: totals.forward_ms * scale,
            backward_ms: (totals.backward_ms + recompute_ms) * scale,
        });
    }
    let rejection_reason = overflow.map(|(stage, gib)| {
        format!(
            "stage {} of {} needs {gib:.1} GiB, a machine has {}",
            stage + 1,
            layout.stages,
            table.memory_gib
        )
    });
    let iteration_ms = rejection_reason.is_none().then(|| {
        let ends = one_forward_one_backward(&stages, micro_batches as usize, table.hop_ms());
        let update_ms = stage_totals.iter().enumerate().map(|(index, totals)| {
            let ranks = layout.pipelines
                * if index == 0 && table.tied_embedding && stage_totals.len() > 1 { 2 } else { 1 };
            table.all_reduce_ms(totals.parameters * 2.0, ranks) + totals.optimizer_ms * scale
        });
        ends.into_iter().zip(update_ms).map(|(end, update_ms)| end + update_ms).fold(0.0, f64::max)
    });
    Ok(LayoutEstimate { layout, iteration_ms, memory_gib, recomputing, refused: rejection_reason })
}

/// Totals over the layers of one stage.
struct StageTotals {
    layers: u32,
    forward_ms: f64,
    backward_ms: f64,
    optimizer_ms: f64,
    activation_mib: f64,
    largest_mib: f64,
    parameters: f64,
}

/// The memory requirement of a stage.
struct MemoryUse {
    gib: f64,
    recompute: bool,
}

impl StageTotals {
    fn new(layers: &[Layer]) -> StageTotals {
        let sum = |field: fn(&Layer) -> f64| layers.iter().map(field).sum::<f64>();
        StageTotals {
            layers: layers.len() as u32,
            forward_ms: sum(|layer| layer.forward_ms),
            backward_ms: sum(|layer| layer.backward_ms),
            optimizer_ms: sum(|layer| layer.optimizer_ms),
            activation_mib: sum(|layer| layer.activation_mib),
            largest_mib: layers.iter().map(|layer| layer.activation_mib).fold(0.0, f64::max),
            parameters: sum(|layer| layer.parameters),
        }
    }

    /// Returns the memory for state (12 bytes per parameter by default) and activations.
    ///
    /// Without recomputation, activations take `in_flight` x their size. With it, the stage is split into c
    /// segments of whole layers. Each segment's input is kept for every in-flight micro-batch, and one
    /// segment's activations are live at a time:
    ///
    /// ```text
    /// min over c of  in_flight x c x a segment's input + max(activations / c, the largest layer's activations)
    /// ```
    fn memory(&self, table: &LayerTable, rule: Recompute, in_flight: u32) -> MemoryUse {
        let state = self.parameters * table.bytes_per_parameter / (KIBI * KIBI * KIBI);
        let unsegmented = f64::from(in_flight) * self.activation_mib / KIBI;
        let transfer_gib = table.hop_bytes() / (KIBI * KIBI * KIBI);
        let segmented = (1..=self.layers).map(|segments| {
            let live = (self.activation_mib / f64::from(segments)).max(self.largest_mib) / KIBI;
            f64::from(in_flight) * f64::from(segments) * transfer_gib + live
        });
        let min_segmented = segmented.fold(f64::INFINITY, f64::min);
        let recompute = match rule {
            Recompute::Rule => unsegmented > table.memory_gib,
            Recompute::Always => true,
            Recompute::Never => false,
        };
        let exceeds_memory = rule == Recompute::Rule && state + unsegmented > table.memory_gib;
        MemoryUse {
            gib: state + if recompute || exceeds_memory { min_segmented } else { unsegmented },
            recompute,
        }
    }
}
