//! Limits the layouts that the stochastic planner considers, so that planning stays fast on large clusters.

use crate::Layout;
use crate::account::shrink_to_fit;
use crate::plan::CostCache;
use std::ops::RangeInclusive;

/// A candidate must reach this fraction of the throughput of the fastest layout that uses at most as many
/// machines.
const NEAR_BEST: f64 = 0.9;

/// Returns the indices in `cost_cache` of the idle layout, `current_layout` and the candidate layouts. If at
/// most `pruning_threshold` layouts fit, all are candidates.
///
/// Otherwise the candidates are the near-optimal layouts and the layouts that these shrink to after
/// preemptions. Unless `include_small` is set, layouts that leave room for another pipeline at the lowest
/// machine count are dropped.
pub(super) fn considered_layouts(
    cost_cache: &CostCache<'_>,
    machines: RangeInclusive<u32>,
    current_layout: Layout,
    pruning_threshold: usize,
    include_small: bool,
) -> Vec<usize> {
    let fitting: Vec<usize> = cost_cache.fitting(*machines.end()).filter(|&index| index > 0).collect();
    let mut selected = fitting.clone();
    if fitting.len() > pruning_threshold {
        let fills_cluster =
            |layout: &Layout| include_small || layout.machines() + layout.stages > *machines.start();
        let near_optimal = near_best(cost_cache, fitting.into_iter())
            .map(|index| cost_cache.layouts()[index])
            .filter(fills_cluster);
        let layouts: Vec<Layout> = near_optimal.chain([current_layout]).collect();
        let shrunk = |layout: Layout| {
            machines.clone().map(move |machines| shrink_to_fit(cost_cache.costs(), layout, machines))
        };
        selected = layouts.into_iter().flat_map(shrunk).map(|layout| cost_cache.index(layout)).collect();
    }
    selected.extend([0, cost_cache.index(current_layout)]);
    selected.sort_unstable();
    selected.dedup();
    selected
}

/// Returns the positions in `layouts` of those that the planner may choose, which are the near-optimal ones.
/// Idle is included if there are none or if `include_idle` is set.
pub(super) fn selectable_layouts(
    cost_cache: &CostCache<'_>,
    layouts: &[usize],
    include_idle: bool,
) -> Vec<usize> {
    let near_optimal = near_best(cost_cache, layouts.iter().copied().filter(|&index| index > 0));
    let positions: Vec<usize> = near_optimal.filter_map(|index| layouts.binary_search(&index).ok()).collect();
    let idle = (include_idle || positions.is_empty()).then_some(0);
    idle.into_iter().chain(positions).collect()
}

/// Keeps the layouts that reach [`NEAR_BEST`] of the throughput of every layout before them. `indices` must
/// be sorted by machine count.
fn near_best(
    cost_cache: &CostCache<'_>,
    indices: impl Iterator<Item = usize>,
) -> impl Iterator<Item = usize> {
    let mut best: f64 = 0.0;
    indices.filter(move |&index| {
        best = best.max(cost_cache.rate(index));
        cost_cache.rate(index) >= NEAR_BEST * best
    })
}
