//! Planners that choose the next layout by looking ahead over a forecast of machine availability.
//!
//! [`Planner`] is Parcae's dynamic program, which treats the predicted machine counts as certain.
//! [`StochasticPlanner`] plans over distributions of preemptions and arrivals.
//!
//! A migration can take longer than its interval. [`Planner`] carries the outstanding migration time over to
//! the next interval of each plan. [`StochasticPlanner`] does so only for the interval that it is deciding.
//! In later intervals, it gives such a migration a negative reward instead, so that the outstanding time need
//! not be part of its state.

mod cost_cache;
mod deadline;
mod path_search;
mod reward;
mod stochastic;
#[cfg(test)]
mod tests;

use crate::account::PlanState;
use crate::cost::CostModel;
use crate::{Interval, Layout};
pub use cost_cache::CostCache;
pub use deadline::{Allocation, AvailabilityModel, DeadlineTable, DeadlineValue};
use path_search::Predecessors;
pub use reward::{RemainingWork, Reward};
pub use stochastic::{Candidate, DecisionTiming, StochasticPlanner};

#[doc(hidden)]
pub use crate::compat::plan::*;

/// A partial plan that ends in one state of the dynamic program.
#[derive(Clone, Copy, Debug)]
struct PartialPlan {
    /// Samples trained so far.
    samples: f64,
    /// Outstanding migration time in milliseconds; 0 if the layout is training.
    owed_ms: f64,
    /// Index of the layout chosen for the first interval.
    first_layout: usize,
    /// Depth of the previous layout. Ties go to the smaller depth, as in Parcae's plans.
    previous_depth: u32,
}

/// The planner's choice and its expected gain over keeping the current layout.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PlanResult {
    /// The layout for the next interval.
    pub layout: Layout,
    /// Samples expected over the horizon.
    pub samples: f64,
    /// Samples expected over the horizon if the next interval keeps the current layout, shrunk to fit the
    /// available machines.
    pub samples_if_kept: f64,
}

/// A dynamic program over future intervals, whose state is the layout and the outstanding migration time.
#[derive(Clone, Debug)]
pub struct Planner<'a> {
    cost_cache: CostCache<'a>,
    interval_s: f64,
}

impl<'a> Planner<'a> {
    /// Creates a planner for intervals of `interval_s` seconds.
    pub fn new(costs: &'a CostModel, interval_s: f64) -> Planner<'a> {
        Planner { cost_cache: CostCache::new(costs), interval_s }
    }

    /// Selects the layout for the first interval of the forecast `path`.
    ///
    /// The plan maximizes the samples trained by the end of the path. Layout c with a migration of m seconds
    /// trains rate(c) (interval - m), and a migration that outlasts its interval continues in the next. The
    /// worst case is O(intervals x layouts^2), but most changes are pruned before their cost is computed.
    pub fn plan(&mut self, plan_state: PlanState, path: &[Interval]) -> PlanResult {
        let layouts = self.cost_cache.layouts().len();
        let start = self.cost_cache.index(plan_state.layout);
        let partial = PartialPlan {
            samples: 0.0,
            owed_ms: plan_state.owed_ms,
            first_layout: usize::MAX,
            previous_depth: 0,
        };
        let mut training: Vec<Option<PartialPlan>> = vec![None; layouts];
        let mut migrating: Vec<Option<PartialPlan>> = vec![None; layouts];
        if partial.owed_ms > 0.0 {
            migrating[start] = Some(partial)
        } else {
            training[start] = Some(partial)
        }
        for interval in path {
            (training, migrating) = self.advance(*interval, &training, &migrating);
        }
        self.choose(plan_state, path, training.into_iter().chain(migrating).flatten())
    }

    /// Advances the dynamic program by one interval.
    fn advance(
        &mut self,
        interval: Interval,
        training: &[Option<PartialPlan>],
        migrating: &[Option<PartialPlan>],
    ) -> (Vec<Option<PartialPlan>>, Vec<Option<PartialPlan>>) {
        let (mut next_training, mut next_migrating) =
            (vec![None; training.len()], vec![None; migrating.len()]);
        let mut predecessors = Predecessors::new(interval, self.interval_s, training, migrating);
        for to in self.cost_cache.fitting(interval.after()) {
            (next_training[to], next_migrating[to]) = predecessors.best(&mut self.cost_cache, to);
        }
        predecessors.release_costs(&mut self.cost_cache);
        (next_training, next_migrating)
    }

    fn choose(
        &self,
        plan_state: PlanState,
        path: &[Interval],
        partials: impl Iterator<Item = PartialPlan>,
    ) -> PlanResult {
        let current = path.first().map_or(plan_state.layout, |interval| {
            crate::account::shrink_to_fit(self.cost_cache.costs(), plan_state.layout, interval.after())
        });
        let current = self.cost_cache.index(current);
        let mut best: Option<PartialPlan> = None;
        let mut samples_if_kept: f64 = 0.0;
        for partial in partials {
            if partial.first_layout == current {
                samples_if_kept = samples_if_kept.max(partial.samples);
            }
            if best.is_none_or(|best| partial.is_better(&best)) {
                best = Some(partial);
            }
        }
        let best = best.filter(|partial| partial.first_layout != usize::MAX);
        let layout =
            best.map_or(plan_state.layout, |partial| self.cost_cache.layouts()[partial.first_layout]);
        PlanResult { layout, samples: best.map_or(0.0, |partial| partial.samples), samples_if_kept }
    }
}

impl PartialPlan {
    fn is_better(&self, other: &PartialPlan) -> bool {
        let key =
            |partial: &PartialPlan| (partial.samples, -partial.owed_ms, -f64::from(partial.previous_depth));
        key(self) > key(other)
    }
}
