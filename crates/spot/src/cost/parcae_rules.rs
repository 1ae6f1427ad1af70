//! Parcae's cost model ([`super::Rules::Published`]), as its released code computes it.
//!
//! A change goes from a *source* layout to a *target* layout. [`SourceCosts`] caches the terms that all
//! changes from one source share, and [`TargetCosts`] holds the terms that depend only on the target.

mod depth_change;
mod same_depth;

use super::{CostModel, MembershipChange};
use crate::Layout;
pub(crate) use depth_change::FetchCache;
use depth_change::VictimPattern;
use same_depth::SameDepthCache;

/// A target layout with the cost terms that do not depend on the source layout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TargetCosts {
    layout: Layout,
    /// The restart time ([`CostModel::restart_ms`]) when machines join. `remove_ms` applies when they only
    /// leave.
    add_ms: f64,
    remove_ms: f64,
    /// Cost of regrouping without moving state.
    intra_ms: f64,
    /// Cost of starting from idle.
    start_ms: f64,
    /// Time to copy the new stages to the other pipelines, or 0 if there is only one pipeline.
    replicate_ms: f64,
    /// Index of the layout's depth in the cost model.
    depth: Option<usize>,
}

/// The costs of changes from one layout when `lost` of `machines` are preempted.
#[derive(Clone, Debug)]
pub(crate) struct SourceCosts {
    machines: u32,
    lost: u32,
    from: Layout,
    same_depth: SameDepthCache,
    /// The possible numbers of preempted machines in each of the last stages of `from`, computed on demand.
    patterns: Vec<VictimPattern>,
    /// The mean time to fetch missing layers, indexed by the target's `TargetCosts::depth`.
    fetch_ms: Vec<f64>,
}

impl CostModel {
    /// Computes the cost terms shared by all changes to `layout`.
    pub(crate) fn target_costs(&self, layout: Layout) -> TargetCosts {
        let add_ms = self.restart_ms(layout, MembershipChange::Add);
        let stages_entry = self.stages.get(&layout.stages);
        TargetCosts {
            layout,
            add_ms,
            remove_ms: self.restart_ms(layout, MembershipChange::Remove),
            intra_ms: self.intra_stage_ms(layout),
            start_ms: add_ms + self.fetch_ms(layout.stages),
            replicate_ms: stages_entry
                .filter(|_| layout.pipelines > 1)
                .map_or(0.0, |stages| stages.max_copy_ms),
            depth: stages_entry.map(|_| self.stages.range(..layout.stages).count()),
        }
    }
}

impl TargetCosts {
    /// Returns a lower bound on the cost of changing to this layout from any other. It is valid in both cost
    /// models, because every change must at least recreate the communication groups.
    pub(crate) fn lower_bound_ms(&self) -> f64 {
        if self.layout.is_idle() { 0.0 } else { loosen(self.intra_ms.min(self.add_ms).min(self.remove_ms)) }
    }
}

/// Lowers a bound slightly, so that rounding errors in an averaged cost cannot take the cost below its bound.
fn loosen(ms: f64) -> f64 {
    ms * (1.0 - 1e-9)
}

impl SourceCosts {
    /// Creates the costs of changes from `from`, with empty caches.
    pub(crate) fn new(machines: u32, lost: u32, from: Layout) -> SourceCosts {
        let (same_depth, patterns, fetch_ms) = (SameDepthCache::default(), Vec::new(), Vec::new());
        SourceCosts { machines, lost, from, same_depth, patterns, fetch_ms }
    }

    /// Frees intermediate results.
    pub(crate) fn trim(&mut self) {
        self.same_depth.trim();
        self.patterns = Vec::new();
    }

    /// Returns the mean cost of changing to `to` over all possible sets of preempted machines.
    pub(crate) fn cost_ms(&mut self, costs: &CostModel, fetches: &mut FetchCache, to: &TargetCosts) -> f64 {
        if to.layout.is_idle() {
            return 0.0;
        }
        if self.from.is_idle() {
            return to.start_ms;
        }
        if self.from.stages == to.layout.stages {
            return self.same_depth_ms(costs, to);
        }
        let restart = self.restart_ms(to);
        let (old, new) = (costs.stages.get(&self.from.stages), costs.stages.get(&to.layout.stages));
        let (Some(old), Some(new), Some(depth)) = (old, new, to.depth) else { return restart };
        restart + to.replicate_ms + self.fetch_ms(costs, fetches, old, new, depth)
    }

    /// Returns the restart time for changing to `to`.
    fn restart_ms(&self, to: &TargetCosts) -> f64 {
        let survivors = self.from.machines().saturating_sub(self.lost);
        if to.layout.machines() > survivors { to.add_ms } else { to.remove_ms }
    }

    /// Returns a lower bound on the cost of changing to a different layout `to`.
    pub(crate) fn lower_bound_ms(&self, to: &TargetCosts) -> f64 {
        if to.layout.is_idle() || self.from.is_idle() {
            return if to.layout.is_idle() { 0.0 } else { loosen(to.start_ms) };
        }
        if self.from.stages != to.layout.stages {
            return loosen(self.restart_ms(to) + to.replicate_ms);
        }
        match self.from.pipelines.checked_sub(to.layout.pipelines) {
            None => loosen(self.restart_ms(to)),
            Some(dropped) if dropped >= self.lost => loosen(to.intra_ms),
            Some(_) => loosen(to.intra_ms.min(self.restart_ms(to))),
        }
    }
}
