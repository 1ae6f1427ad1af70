//! Simulation of layouts with pipelines of different depths.
//!
//! D pipelines share M micro-batches. Each pipeline of depth P processes m_P of them, chosen to minimize the
//! iteration time subject to a total of at least M. Pipelines are simulated independently
//! ([`super::schedule`]), and a layer's gradients are reduced once every pipeline has computed them:
//!
//! ```text
//! ready(layer) = max over pipelines of the end of the last backward pass of the layer's stage
//! iteration    = max over machines of (max of ready over its layers + all-reduce over D ranks + optimizer)
//! ```
//!
//! A first stage with a tied embedding reduces over 2 D ranks. For a single depth, the result equals that of
//! [`super::simulate_layout`].

use super::{LayerTable, Settings, Stage, StageTotals, one_forward_one_backward};
use crate::{Layout, PipelineGroup};
use std::collections::HashMap;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::mixed::*;

/// An iteration of pipelines of one or two depths.
#[derive(Clone, Debug, PartialEq)]
pub struct MixedIteration {
    /// Duration of the iteration, in milliseconds.
    pub iteration_ms: f64,
    /// Micro-batches per pipeline, for each depth of the layout.
    pub micro_batches: Vec<u32>,
}

/// The stage boundaries and per-stage totals for one depth.
struct DepthPartition {
    boundaries: Vec<usize>,
    stage_totals: Vec<StageTotals>,
}

/// A simulator of mixed layouts for one model, which caches each pipeline's schedule.
pub struct MixedLayoutSimulator<'t> {
    table: &'t LayerTable,
    settings: Settings,
    /// The partition for each pipeline depth, indexed by depth minus 1.
    depths: Vec<DepthPartition>,
    /// The end time of each stage's last backward pass by (stages, micro-batches), or `None` if the pipeline
    /// does not fit in memory.
    ends: HashMap<(u32, u32), Option<Arc<[f64]>>>,
}

impl<'t> MixedLayoutSimulator<'t> {
    /// Creates a simulator for depths up to `max_depth`, capped at the number of layers.
    pub fn new(table: &'t LayerTable, settings: &Settings, max_depth: u32) -> MixedLayoutSimulator<'t> {
        let max_depth = (max_depth as usize).min(table.layers.len());
        let depth = |boundaries: Vec<usize>| {
            let stage_totals =
                boundaries.windows(2).map(|ends| StageTotals::new(&table.layers[ends[0]..ends[1]])).collect();
            DepthPartition { boundaries, stage_totals }
        };
        let depths =
            settings.cut.boundaries_by_depth(&table.weights(), max_depth).into_iter().map(depth).collect();
        MixedLayoutSimulator { table, settings: *settings, depths, ends: HashMap::new() }
    }

    /// Returns the number of micro-batches per iteration.
    pub fn micro_batches(&self) -> u32 {
        self.table.global_batch.div_ceil(self.table.micro_batch.max(1))
    }

    /// Returns the shortest iteration of `layout`, scaling the times of a pipeline of P stages by
    /// `slowdown(P)`. Returns `None` if the layout does not fit in memory, is idle, or has more stages than
    /// layers or more pipelines than micro-batches.
    pub fn iteration(&mut self, layout: Layout, slowdown: impl Fn(u32) -> f64) -> Option<MixedIteration> {
        let groups: Vec<PipelineGroup> = layout.groups().collect();
        if groups.iter().any(|group| group.stages as usize > self.depths.len()) {
            return None;
        }
        let total_micro_batches = self.micro_batches();
        let splits = match groups.as_slice() {
            [group] => vec![vec![total_micro_batches.div_ceil(group.pipelines)]],
            [shallow, deep] if layout.total_pipelines() <= total_micro_batches => {
                self.splits(*shallow, *deep, &slowdown)?
            }
            _ => return None,
        };
        let mut best: Option<MixedIteration> = None;
        for micro_batches in splits {
            let iteration_ms = self.iteration_ms(&groups, &micro_batches, &slowdown)?;
            if best.as_ref().is_none_or(|best| iteration_ms < best.iteration_ms) {
                best = Some(MixedIteration { iteration_ms, micro_batches });
            }
        }
        best
    }

    /// Returns up to two ways to divide the micro-batches, each as the number per shallow pipeline and the
    /// number per deep pipeline. They lie on either side of the point where both depths take equally long.
    fn splits(
        &mut self,
        shallow: PipelineGroup,
        deep: PipelineGroup,
        slowdown: &impl Fn(u32) -> f64,
    ) -> Option<Vec<Vec<u32>>> {
        let total_micro_batches = self.micro_batches();
        let per_deep_pipeline = |per_pipeline: u32| {
            (total_micro_batches - shallow.pipelines * per_pipeline).div_ceil(deep.pipelines)
        };
        let mut finish_ms = |group: PipelineGroup, per_pipeline: u32| {
            let ends = self.backward_end_times(group.stages, per_pipeline)?;
            Some(ends.iter().copied().fold(0.0, f64::max) * slowdown(group.stages))
        };
        let (mut from, mut to) = (1, (total_micro_batches - 1) / shallow.pipelines); // The other depth gets at least one micro-batch.
        while from < to {
            let middle = (from + to) / 2;
            if finish_ms(shallow, middle)? < finish_ms(deep, per_deep_pipeline(middle))? {
                from = middle + 1
            } else {
                to = middle
            }
        }
        Some(
            [from - 1, from]
                .into_iter()
                .filter(|&per_pipeline| per_pipeline > 0)
                .map(|per_pipeline| vec![per_pipeline, per_deep_pipeline(per_pipeline)])
                .collect(),
        )
    }

    fn backward_end_times(&mut self, stages: u32, micro_batches: u32) -> Option<Arc<[f64]>> {
        let (table, settings) = (self.table, &self.settings);
        let stage_totals = &self.depths[stages as usize - 1].stage_totals;
        let simulate = || {
            let mut work = Vec::with_capacity(stage_totals.len());
            for (index, totals) in stage_totals.iter().enumerate() {
                let usage =
                    totals.memory(table, settings.recompute, (stages - index as u32).min(micro_batches));
                if usage.gib > table.memory_gib {
                    return None;
                }
                let recompute_ms = if usage.recompute { totals.forward_ms } else { 0.0 };
                work.push(Stage {
                    forward_ms: totals.forward_ms * settings.compute_scale,
                    backward_ms: (totals.backward_ms + recompute_ms) * settings.compute_scale,
                });
            }
            Some(one_forward_one_backward(&work, micro_batches as usize, table.hop_ms()).into())
        };
        self.ends.entry((stages, micro_batches)).or_insert_with(simulate).clone()
    }

    fn iteration_ms(
        &mut self,
        groups: &[PipelineGroup],
        micro_batches: &[u32],
        slowdown: &impl Fn(u32) -> f64,
    ) -> Option<f64> {
        let mut ready = vec![0.0f64; self.table.layers.len()];
        for (group, &per_pipeline) in groups.iter().zip(micro_batches) {
            let ends = self.backward_end_times(group.stages, per_pipeline)?;
            let boundaries = &self.depths[group.stages as usize - 1].boundaries;
            for (bounds, end) in boundaries.windows(2).zip(ends.iter()) {
                let end = end * slowdown(group.stages);
                ready[bounds[0]..bounds[1]].iter_mut().for_each(|ready| *ready = ready.max(end));
            }
        }
        let pipelines: u32 = groups.iter().map(|group| group.pipelines).sum();
        let mut longest = 0.0f64;
        for group in groups {
            let depth = &self.depths[group.stages as usize - 1];
            for (index, (bounds, totals)) in depth.boundaries.windows(2).zip(&depth.stage_totals).enumerate()
            {
                let tied = index == 0 && self.table.tied_embedding && group.stages > 1;
                let ranks = pipelines * if tied { 2 } else { 1 };
                let update_ms = self.table.all_reduce_ms(totals.parameters * 2.0, ranks)
                    + totals.optimizer_ms * self.settings.compute_scale;
                let ready = ready[bounds[0]..bounds[1]].iter().copied().fold(0.0, f64::max);
                longest = longest.max(ready + update_ms * slowdown(group.stages));
            }
        }
        Some(longest)
    }
}

#[cfg(test)]
mod tests;
