//! Planners that choose the next layout by looking ahead over a forecast of machine availability.
//!
//! [`Planner`] is Parcae's dynamic program, which treats the predicted machine counts as certain.
//! [`Stochastic`] plans over distributions of preemptions and arrivals.
//!
//! A migration can take longer than its interval. [`Planner`] carries the outstanding migration time over to
//! the next interval of each plan. [`Stochastic`] does so only for the interval that it is deciding. In later
//! intervals, it gives such a migration a negative reward instead, so that the outstanding time need not be
//! part of its state.

mod cost_cache;
mod deadline;
mod path_search;
mod reward;
mod stochastic;
#[cfg(test)]
mod tests;

use crate::account::Standing;
use crate::cost::CostModel;
use crate::{Interval, Layout};
pub use cost_cache::Prices;
pub use deadline::{Drift, Odd, Odds, Use};
use path_search::Sources;
pub use reward::{Aim, Due};
pub use stochastic::{Candidate, Stochastic, Timing};

/// A partial plan that ends in one state of the dynamic program.
#[derive(Clone, Copy, Debug)]
struct PartialPlan {
    /// Samples trained so far.
    samples: f64,
    /// Outstanding migration time in milliseconds; 0 if the layout is training.
    owed_ms: f64,
    /// Index of the layout chosen for the first interval.
    first_layout: usize,
    /// Depth of the previous layout. Ties go to the smaller depth, as in the published plans.
    previous_depth: u32,
}

/// The planner's choice and its expected gain over keeping the current layout.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Planned {
    /// The layout for the next interval.
    pub layout: Layout,
    /// Samples expected over the horizon.
    pub samples: f64,
    /// Samples expected over the horizon if the next interval keeps the current layout, adapted to the
    /// available machines.
    pub samples_if_kept: f64,
}

/// A dynamic program over future intervals, whose state is the layout and the outstanding migration time.
#[derive(Clone, Debug)]
pub struct Planner<'a> {
    prices: Prices<'a>,
    interval_s: f64,
}

impl<'a> Planner<'a> {
    /// Creates a planner for intervals of `interval_s` seconds.
    pub fn new(costs: &'a CostModel, interval_s: f64) -> Planner<'a> {
        Planner { prices: Prices::new(costs), interval_s }
    }

    /// Selects the layout for the first interval of the forecast `path`.
    ///
    /// The plan maximizes the samples trained by the end of the path. Layout c with a migration of m seconds
    /// trains rate(c) (interval - m), and a migration that outlasts its interval continues in the next. The
    /// worst case is O(intervals x layouts^2), but most changes are pruned before their cost is computed.
    pub fn plan(&mut self, standing: Standing, path: &[Interval]) -> Planned {
        let layouts = self.prices.layouts().len();
        let start = self.prices.index(standing.layout);
        let partial = PartialPlan {
            samples: 0.0,
            owed_ms: standing.owed_ms,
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
        self.choose(standing, path, training.into_iter().chain(migrating).flatten())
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
        let mut sources = Sources::new(interval, self.interval_s, training, migrating);
        for to in self.prices.fitting(interval.after()) {
            (next_training[to], next_migrating[to]) = sources.best(&mut self.prices, to);
        }
        sources.release_costs(&mut self.prices);
        (next_training, next_migrating)
    }

    fn choose(
        &self,
        standing: Standing,
        path: &[Interval],
        partials: impl Iterator<Item = PartialPlan>,
    ) -> Planned {
        let current = path.first().map_or(standing.layout, |interval| {
            crate::account::adapt(self.prices.costs(), standing.layout, interval.after())
        });
        let current = self.prices.index(current);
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
        let layout = best.map_or(standing.layout, |partial| self.prices.layouts()[partial.first_layout]);
        Planned { layout, samples: best.map_or(0.0, |partial| partial.samples), samples_if_kept }
    }
}

impl PartialPlan {
    fn is_better(&self, other: &PartialPlan) -> bool {
        let key =
            |partial: &PartialPlan| (partial.samples, -partial.owed_ms, -f64::from(partial.previous_depth));
        key(self) > key(other)
    }
}
