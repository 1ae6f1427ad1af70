//! A cache of the time that it takes to migrate between layouts, for the planners. It supports both Parcae's
//! cost model and the corrected one ([`Rules`]).

use crate::Layout;
use crate::cost::{CostModel, FetchCache, MigrationCost, Rules, SourceCosts, TargetCosts};
use std::collections::HashMap;

/// A cache of a profile's layouts, their throughputs and the migration costs between them. Costs are in
/// milliseconds.
///
/// Index 0 is the idle layout, and the rest are sorted by machine count. Costs are computed on demand. With
/// Parcae's cost model, the terms that several changes share are cached too.
#[derive(Clone, Debug)]
pub struct CostCache<'a> {
    costs: &'a CostModel,
    layouts: Vec<Layout>,
    rates: Vec<f64>,
    indices: HashMap<Layout, usize>,
    targets: Vec<TargetCosts>,
    fetches: FetchCache,
    /// The costs of changes from each layout, keyed by (machines, machines preempted, layout index). With
    /// Parcae's cost model and no preemptions, the machine count is irrelevant and stored as 0.
    rows: HashMap<(u32, u32, usize), CostRow>,
    /// Costs computed so far with the corrected cost model, keyed by (active machines preempted, source
    /// layout index).
    corrected_costs: HashMap<(u32, usize), Vec<Option<MigrationCost>>>,
}

/// The costs of changes from one layout.
#[derive(Clone, Debug)]
pub(super) enum CostRow {
    Parcae(SourceCosts),
    Corrected(Vec<f64>),
}

impl<'a> CostCache<'a> {
    /// Creates an empty cache.
    pub fn new(costs: &'a CostModel) -> CostCache<'a> {
        let layouts: Vec<Layout> =
            std::iter::once(Layout::IDLE).chain(costs.profile().layouts().iter().copied()).collect();
        let rates = layouts.iter().map(|&layout| costs.profile().samples_per_second(layout)).collect();
        let indices = layouts.iter().enumerate().map(|(index, &layout)| (layout, index)).collect();
        let targets = layouts.iter().map(|&layout| costs.target_costs(layout)).collect();
        CostCache {
            costs,
            layouts,
            rates,
            indices,
            targets,
            fetches: FetchCache::default(),
            rows: HashMap::new(),
            corrected_costs: HashMap::new(),
        }
    }

    /// Returns the cost model.
    pub fn costs(&self) -> &'a CostModel {
        self.costs
    }

    /// Returns the layouts in index order.
    pub fn layouts(&self) -> &[Layout] {
        &self.layouts
    }

    /// Returns the throughput of the layout with index `index`, in samples per second.
    pub fn rate(&self, index: usize) -> f64 {
        self.rates[index]
    }

    /// Returns the index of `layout`, or 0 (idle) if it is unknown.
    pub fn index(&self, layout: Layout) -> usize {
        self.indices.get(&layout).copied().unwrap_or(0)
    }

    /// Returns the indices of the layouts that fit on `machines`, or only idle if none fits.
    pub fn fitting(&self, machines: u32) -> std::ops::Range<usize> {
        let end = self.layouts.partition_point(|layout| layout.machines() <= machines);
        if end <= 1 { 0..1 } else { 1..end }
    }

    /// Returns the cost in milliseconds of changing from layout `from` to each of `destinations`, when `lost`
    /// of `machines` are preempted.
    pub fn costs_from(&mut self, machines: u32, lost: u32, from: usize, destinations: &[usize]) -> Vec<f64> {
        if self.costs.rules() == Rules::Corrected {
            return self.corrected(machines, lost, from, destinations);
        }
        let mut row = self.take(machines, lost, from);
        let costs_ms = destinations.iter().map(|&to| self.cost_ms(&mut row, to)).collect();
        self.put(machines, lost, from, row);
        costs_ms
    }

    /// Returns the cost of changing from the source layout of `cached` to `to`.
    pub(super) fn cost_ms(&mut self, cached: &mut CostRow, to: usize) -> f64 {
        match cached {
            CostRow::Parcae(row) => row.cost_ms(self.costs, &mut self.fetches, &self.targets[to]),
            CostRow::Corrected(costs_ms) => costs_ms[to],
        }
    }

    /// Removes the costs of changes from `from` from the cache and returns them, creating them if necessary.
    /// The caller gives them back with [`CostCache::put`].
    pub(super) fn take(&mut self, machines: u32, lost: u32, from: usize) -> CostRow {
        let cached = self.rows.remove(&self.key(machines, lost, from));
        cached.unwrap_or_else(|| match self.costs.rules() {
            Rules::Published => CostRow::Parcae(SourceCosts::new(machines, lost, self.layouts[from])),
            Rules::Corrected => {
                let all_layouts: Vec<usize> = (0..self.layouts.len()).collect();
                CostRow::Corrected(self.corrected(machines, lost, from, &all_layouts))
            }
        })
    }

    pub(super) fn put(&mut self, machines: u32, lost: u32, from: usize, mut cached: CostRow) {
        if let CostRow::Parcae(row) = &mut cached {
            row.trim();
        }
        self.rows.insert(self.key(machines, lost, from), cached);
    }

    fn key(&self, machines: u32, lost: u32, from: usize) -> (u32, u32, usize) {
        let count_is_irrelevant = lost == 0 && self.costs.rules() == Rules::Published;
        if count_is_irrelevant { (0, 0, from) } else { (machines, lost, from) }
    }

    /// Returns a lower bound on the cost of changing from `from` to a different layout `to` after `lost`
    /// preemptions.
    pub(super) fn lower_bound(&self, lost: u32, from: usize, to: usize) -> f64 {
        match self.costs.rules() {
            Rules::Published => {
                SourceCosts::new(0, lost, self.layouts[from]).lower_bound_ms(&self.targets[to])
            }
            Rules::Corrected => self.targets[to].lower_bound_ms(),
        }
    }

    /// Returns a lower bound on the cost of changing to `to` from any other layout.
    pub(super) fn global_lower_bound(&self, to: usize) -> f64 {
        self.targets[to].lower_bound_ms()
    }

    /// Returns costs from the corrected cost model. They depend only on the number of active machines
    /// preempted and on whether the run waits for arrivals, so cached entries serve all machine counts.
    fn corrected(&mut self, machines: u32, lost: u32, from: usize, destinations: &[usize]) -> Vec<f64> {
        let (costs, layouts) = (self.costs, &self.layouts);
        let mut means = vec![0.0; destinations.len()];
        for (active_lost, probability) in costs.active_lost_distribution(machines, lost, layouts[from]) {
            let row =
                self.corrected_costs.entry((active_lost, from)).or_insert_with(|| vec![None; layouts.len()]);
            let missing: Vec<usize> = destinations.iter().copied().filter(|&to| row[to].is_none()).collect();
            if !missing.is_empty() {
                let costs_ms = costs.costs_after_preemption(
                    active_lost,
                    layouts[from],
                    missing.iter().map(|&to| layouts[to]),
                );
                missing.iter().zip(costs_ms).for_each(|(&to, cost)| row[to] = Some(cost));
            }
            let ready_machines = costs.ready_machines(machines, lost, active_lost, layouts[from]);
            for (mean, &to) in means.iter_mut().zip(destinations) {
                *mean +=
                    probability * row[to].map_or(0.0, |cost| cost.for_layout(ready_machines, layouts[to]));
            }
        }
        means
    }
}
