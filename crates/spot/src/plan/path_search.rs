//! One step of the dynamic program of [`Planner`](super::Planner): extends the partial plans by one interval
//! and keeps the best ones that end in each layout.
//!
//! A plan is *migrating* if it ends with outstanding migration time, and *training* otherwise. Each layout
//! keeps its best plan of each kind.
//!
//! Plans are tried in descending order of samples trained. A cheap lower bound on the migration cost
//! ([`CostCache::lower_bound`]) rules out most of them before the full cost is computed. The result equals
//! that of an exhaustive search.

use super::PartialPlan;
use super::cost_cache::{CostCache, CostRow};
use crate::Interval;
use crate::account::total_migration_ms;
use crate::cost::Migration;

/// A partial plan and its current layout.
#[derive(Clone, Copy, Debug)]
struct Predecessor {
    partial: PartialPlan,
    from: usize,
    /// The tie-breaker, where lower wins: twice the layout index, plus 1 for a migrating plan.
    order: usize,
}

/// The partial plans at the start of an interval.
pub(super) struct Predecessors {
    interval: Interval,
    interval_s: f64,
    /// The plans, in descending order of samples trained.
    partials: Vec<Predecessor>,
    /// For each layout, the indices in `partials` of its training plan (element 0) and migrating plan
    /// (element 1).
    by_layout: Vec<[Option<usize>; 2]>,
    /// For each layout, the cached costs of changes from it.
    cost_rows: Vec<Option<CostRow>>,
}

/// The best plans found for one layout: one that is training at the end of the interval and one that is still
/// migrating.
#[derive(Clone, Copy, Debug, Default)]
struct BestPlans {
    training: Option<Predecessor>,
    migrating: Option<Predecessor>,
}

impl Predecessors {
    /// Collects the training and migrating plans, both indexed by layout.
    pub(super) fn new(
        interval: Interval,
        interval_s: f64,
        training: &[Option<PartialPlan>],
        migrating: &[Option<PartialPlan>],
    ) -> Predecessors {
        let mut partials = Vec::new();
        for (from, pair) in training.iter().zip(migrating).enumerate() {
            for (partial, order) in [pair.0, pair.1].into_iter().zip([2 * from, 2 * from + 1]) {
                partials.extend(partial.map(|partial| Predecessor { partial, from, order }));
            }
        }
        partials.sort_by(|a, b| b.partial.samples.total_cmp(&a.partial.samples).then(a.order.cmp(&b.order)));
        let mut by_layout = vec![[None; 2]; training.len()];
        partials.iter().enumerate().for_each(|(index, predecessor)| {
            by_layout[predecessor.from][predecessor.order % 2] = Some(index)
        });
        Predecessors { interval, interval_s, partials, by_layout, cost_rows: vec![None; training.len()] }
    }

    /// Returns the best plans that end in `to`, training and still migrating. The migrating plan is dropped
    /// if it has fewer samples, because it can never catch up.
    pub(super) fn best(
        &mut self,
        cost_cache: &mut CostCache<'_>,
        to: usize,
    ) -> (Option<PartialPlan>, Option<PartialPlan>) {
        let mut best_plans = BestPlans::default();
        for index in self.by_layout[to].into_iter().flatten() {
            best_plans.add(self.extend(cost_cache, index, to));
        }
        let lower_bound_ms = cost_cache.global_lower_bound(to);
        for index in 0..self.partials.len() {
            let Predecessor { partial, from, .. } = self.partials[index];
            if best_plans.beats(partial.samples, self.upper_bound(cost_cache, partial, to, lower_bound_ms)) {
                break;
            }
            let lower_bound_ms = cost_cache.lower_bound(self.interval.removed, from, to);
            if from != to
                && !best_plans
                    .beats(partial.samples, self.upper_bound(cost_cache, partial, to, lower_bound_ms))
            {
                best_plans.add(self.extend(cost_cache, index, to));
            }
        }
        let can_catch_up = |migrating: &Predecessor| {
            best_plans.training.is_none_or(|training| training.partial.samples <= migrating.partial.samples)
        };
        (
            best_plans.training.map(|predecessor| predecessor.partial),
            best_plans.migrating.filter(can_catch_up).map(|predecessor| predecessor.partial),
        )
    }

    /// Returns the plan's samples after the interval if changing to `to` costs `cost_ms`, or `None` if it
    /// would still be migrating.
    fn upper_bound(
        &self,
        cost_cache: &CostCache<'_>,
        partial: PartialPlan,
        to: usize,
        cost_ms: f64,
    ) -> Option<f64> {
        let training_s = self.interval_s - cost_ms / 1000.0;
        (training_s >= 0.0).then(|| partial.samples + cost_cache.rate(to) * training_s)
    }

    /// Extends plan `index` by this interval, changing to layout `to`.
    fn extend(&mut self, cost_cache: &mut CostCache<'_>, index: usize, to: usize) -> Predecessor {
        let Predecessor { partial, from, order } = self.partials[index];
        let Interval { before: machines, removed: lost, .. } = self.interval;
        let row = self.cost_rows[from].get_or_insert_with(|| cost_cache.take(machines, lost, from));
        let cost_ms = cost_cache.cost_ms(row, to);
        let layouts = cost_cache.layouts();
        let migration = Migration { machines, lost, from: layouts[from], to: layouts[to] };
        let total_s = total_migration_ms(
            cost_cache.costs(),
            partial.owed_ms,
            migration.to,
            cost_ms,
            migration.membership_change(),
        ) / 1000.0;
        let training_s = self.interval_s - total_s;
        let partial = PartialPlan {
            samples: partial.samples + cost_cache.rate(to) * training_s.max(0.0),
            owed_ms: if training_s < 0.0 { -training_s * 1000.0 } else { 0.0 },
            first_layout: if partial.first_layout == usize::MAX { to } else { partial.first_layout },
            previous_depth: migration.from.stages,
        };
        Predecessor { partial, from, order }
    }

    /// Returns the borrowed costs to the cache.
    pub(super) fn release_costs(self, cost_cache: &mut CostCache<'_>) {
        let Interval { before: machines, removed: lost, .. } = self.interval;
        for (from, row) in self.cost_rows.into_iter().enumerate() {
            if let Some(row) = row {
                cost_cache.put(machines, lost, from, row);
            }
        }
    }
}

impl BestPlans {
    fn add(&mut self, new: Predecessor) {
        let slot = if new.partial.owed_ms > 0.0 { &mut self.migrating } else { &mut self.training };
        if slot.is_none_or(|old| new.is_better(&old)) {
            *slot = Some(new);
        }
    }

    /// Returns whether the best plans found beat a plan with `samples` so far and at most `upper_bound` after
    /// the interval. `upper_bound` is `None` if that plan must still be migrating.
    fn beats(&self, samples: f64, upper_bound: Option<f64>) -> bool {
        match (self.training, upper_bound) {
            (Some(training), upper_bound) => upper_bound.unwrap_or(samples) < training.partial.samples,
            (None, None) => self.migrating.is_some_and(|migrating| samples < migrating.partial.samples),
            (None, Some(_)) => false,
        }
    }
}

impl Predecessor {
    fn is_better(&self, other: &Predecessor) -> bool {
        self.partial.is_better(&other.partial)
            || (!other.partial.is_better(&self.partial) && self.order < other.order)
    }
}
