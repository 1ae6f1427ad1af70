//! Layout selection under uncertain preemptions and arrivals.
//!
//! The problem is a Markov decision process whose state is the machine count m and the layout c. Each
//! interval has a random *draw* of preemptions and arrivals from an [`IntervalForecast`], which leaves m'
//! machines. The next layout a, or *action*, is chosen before the draw (no preemption notice) or after it
//! (with notice).
//!
//! Let R_r(c, a) be the samples of an interval that changes from layout c to a after r active machines of c
//! were preempted. The expected samples over the next h intervals, V_h, are:
//!
//! ```text
//! after the draw:  V_h(m, c) = E_{m', r} [ max_{a fits m'} R_r(c, a) + V_{h-1}(m', a) ]
//! before the draw: V_h(m, c) = max_a E_{m', r} [ R_r(c, a') + V_{h-1}(m', a') ],   a' = a shrunk to fit m'
//! ```
//!
//! V is cached until the forecast changes. Migration costs depend on r but not on m, so R_r is computed once
//! for all machine counts. The first interval's reward includes migration time carried over from earlier
//! intervals. V itself does not carry migration time over. Instead, a migration that is longer than its
//! interval gives that interval a negative reward.
//!
//! V is computed in two parts. The *far* part covers the later intervals, which share one forecast. The
//! *near* part covers the first uncertain interval, with its own forecast.

mod pruning;
mod state_space;

use super::{CostCache, RemainingWork, Reward};
use crate::account::{PlanState, shrink_to_fit, total_migration_ms};
use crate::cost::Migration;
use crate::forecast::IntervalForecast;
use crate::{Interval, Layout};
use state_space::{PreemptionTables, StateSpace};
use std::ops::RangeInclusive;

/// Number of uncertain intervals that use their own forecast. They follow the intervals whose preemptions are
/// already announced. All later intervals share one forecast.
const NEAR_INTERVALS: usize = 1;
/// Smaller probabilities are dropped from V.
const NEGLIGIBLE: f64 = 1e-4;

/// Default number of layouts above which candidates are pruned.
const PRUNING_THRESHOLD: usize = 80;

/// When a layout is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecisionTiming {
    /// Before the interval's preemptions and arrivals are known.
    BeforeDraw,
    /// After they are known.
    AfterDraw,
}

/// The state space and the long-range value function.
#[derive(Clone, Debug)]
struct Solution {
    /// The forecast for which V was computed.
    forecast: IntervalForecast,
    space: StateSpace,
    /// The per-layout costs for which V was computed.
    layout_costs: Vec<f64>,
    /// `far_values[h]` holds each state's expected samples over h intervals under `forecast`.
    far_values: Vec<Vec<f64>>,
}

/// A planner that maximizes expected reward under a probabilistic forecast.
#[derive(Clone, Debug)]
pub struct StochasticPlanner<'a> {
    cost_cache: CostCache<'a>,
    interval_s: f64,
    horizon: usize,
    timing: DecisionTiming,
    /// Number of layouts above which candidates are pruned.
    pruning_threshold: usize,
    reward_fn: Reward,
    preemption_probabilities: PreemptionTables,
    solution: Option<Solution>,
    /// Each state's V at the start of the first interval whose preemptions are not yet announced.
    near_values: Vec<f64>,
}

/// A candidate layout and its expected reward.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Candidate {
    /// The layout.
    pub layout: Layout,
    /// Samples expected over the horizon.
    pub samples: f64,
}

impl<'a> StochasticPlanner<'a> {
    /// Creates a planner for intervals of `interval_s` seconds. A `horizon` below 3 intervals is raised to 3.
    pub fn new(
        cost_cache: CostCache<'a>,
        interval_s: f64,
        horizon: usize,
        timing: DecisionTiming,
    ) -> StochasticPlanner<'a> {
        let horizon = horizon.max(NEAR_INTERVALS + 2);
        StochasticPlanner {
            cost_cache,
            interval_s,
            horizon,
            timing,
            pruning_threshold: PRUNING_THRESHOLD,
            reward_fn: Reward::Samples,
            preemption_probabilities: PreemptionTables::default(),
            solution: None,
            near_values: Vec::new(),
        }
    }

    /// Sets the number of layouts up to which the planner considers all of them (default: 80).
    ///
    /// If more layouts fit, it keeps those that are within 10% of the best throughput for their size, and the
    /// layouts that these become after preemptions. When it maximizes samples, it also drops layouts that
    /// leave room for another pipeline at every machine count considered.
    pub fn with_pruning_threshold(self, layouts: usize) -> StochasticPlanner<'a> {
        StochasticPlanner { pruning_threshold: layouts, solution: None, ..self }
    }

    /// Returns the number of layouts that the last decision considered.
    pub fn layouts_considered(&self) -> usize {
        self.solution.as_ref().map_or(0, |solution| solution.space.layouts.len())
    }

    /// Sets the reward function. [`Candidate::samples`] is then in the units of that [`Reward`].
    pub fn set_reward(&mut self, reward_fn: Reward) {
        self.reward_fn = reward_fn;
    }

    /// Returns the cache of layouts, throughputs and migration costs.
    pub fn cost_cache(&self) -> &CostCache<'a> {
        &self.cost_cache
    }

    /// Returns the candidate layouts for the next interval, best first. The result is never empty.
    ///
    /// `known_intervals` holds the known future intervals: none before the draw, and one or two after it.
    /// `forecasts` covers the following intervals and must not be empty; its last entry applies to all later
    /// ones.
    pub fn candidates(
        &mut self,
        plan_state: PlanState,
        machines: u32,
        known_intervals: &[Interval],
        forecasts: &[IntervalForecast],
    ) -> Vec<Candidate> {
        let known_machines = known_intervals.last().map_or(machines, Interval::after);
        let far_forecast = &forecasts[forecasts.len() - 1];
        self.solve_far(known_machines, plan_state.layout, far_forecast);
        let mut ranked = match known_intervals {
            [] => {
                let max_machines =
                    self.solution.as_ref().map_or(machines, |solution| solution.space.max_machines);
                let draws = draws(&forecasts[0], machines, max_machines);
                let extreme_count =
                    |select: fn(u32, u32) -> u32| draws.iter().map(|draw| draw.2).reduce(select);
                let reachable =
                    extreme_count(u32::min).unwrap_or(machines)..=extreme_count(u32::max).unwrap_or(machines);
                let next_forecast = &forecasts[1.min(forecasts.len() - 1)];
                self.solve_near(next_forecast, self.horizon - 1, reachable, Some(plan_state.layout));
                self.before_draw(plan_state, machines, &draws)
            }
            [first, later_intervals @ ..] => {
                self.solve_near(
                    &forecasts[0],
                    self.horizon - known_intervals.len(),
                    known_machines..=known_machines,
                    None,
                );
                self.after_draw(plan_state, *first, later_intervals, self.reward_fn.remaining_work())
            }
        };
        ranked.sort_by(|a, b| b.samples.total_cmp(&a.samples));
        ranked
    }

    /// Returns the samples trained in the first interval if it begins with the layout change `migration`,
    /// which costs `cost_ms`. `index` is the index of the target layout.
    fn reward(&self, plan_state: PlanState, migration: Migration, index: usize, cost_ms: f64) -> f64 {
        let total = total_migration_ms(
            self.cost_cache.costs(),
            plan_state.owed_ms,
            migration.to,
            cost_ms,
            migration.membership_change(),
        );
        self.cost_cache.rate(index) * (self.interval_s - total / 1000.0)
    }

    /// Shrinks `layout`, whose index is `index`, to fit on `machines`. Returns the index of the result and
    /// its V.
    fn shrunk_value(&self, index: usize, layout: Layout, machines: u32) -> (usize, f64) {
        let space = self.solution.as_ref().map(|solution| &solution.space);
        let known = space.and_then(|space| {
            let position = space.layouts.binary_search(&index).ok()?;
            let (shrunk_positions, first) = space.shrunk_positions(machines)?;
            Some((
                space.layouts[shrunk_positions[position]],
                self.near_values[first + shrunk_positions[position]],
            ))
        });
        known.unwrap_or_else(|| {
            let to = shrink_to_fit(self.cost_cache.costs(), layout, machines);
            (self.cost_cache.index(to), self.value(machines, to))
        })
    }

    /// Evaluates the candidates over `draws` of (probability, preemptions, resulting machine count).
    fn before_draw(
        &mut self,
        plan_state: PlanState,
        machines: u32,
        draws: &[(f64, u32, u32)],
    ) -> Vec<Candidate> {
        let from = self.cost_cache.index(plan_state.layout);
        let max_lost = draws.iter().map(|draw| draw.1).max().unwrap_or(0);
        let mut cost_rows: Vec<_> =
            (0..=max_lost).map(|lost| self.cost_cache.take(machines, lost, from)).collect();
        let max_machines = self.solution.as_ref().map_or(machines, |solution| solution.space.max_machines);
        let mut candidates = Vec::new();
        for action in self.actions(max_machines, plan_state.layout) {
            let index = self.cost_cache.index(action);
            let mut samples = 0.0;
            for &(probability, lost, after) in draws {
                let (index, value) = self.shrunk_value(index, action, after);
                let to = self.cost_cache.layouts()[index];
                let migration = Migration { machines, lost, from: plan_state.layout, to };
                let cost_ms = self.cost_cache.cost_ms(&mut cost_rows[lost as usize], index);
                let reward = self.reward(plan_state, migration, index, cost_ms);
                let (reward, remaining) =
                    self.reward_fn.immediate(index, reward, self.reward_fn.remaining_work());
                samples += probability * (reward + self.future_value(after, value, remaining));
            }
            candidates.push(Candidate { layout: action, samples });
        }
        (0..).zip(cost_rows).for_each(|(lost, row)| self.cost_cache.put(machines, lost, from, row));
        candidates
    }

    fn after_draw(
        &mut self,
        plan_state: PlanState,
        first: Interval,
        later_intervals: &[Interval],
        remaining: RemainingWork,
    ) -> Vec<Candidate> {
        let current = shrink_to_fit(self.cost_cache.costs(), plan_state.layout, first.after());
        let from = self.cost_cache.index(plan_state.layout);
        let actions = self.actions(first.after(), current);
        let indices: Vec<usize> = actions.iter().map(|&to| self.cost_cache.index(to)).collect();
        let row = self.cost_cache.costs_from(first.before, first.removed, from, &indices);
        let evaluated = actions.into_iter().zip(row).map(|(to, cost_ms)| {
            let migration =
                Migration { machines: first.before, lost: first.removed, from: plan_state.layout, to };
            let index = self.cost_cache.index(to);
            let reward = self.reward(plan_state, migration, index, cost_ms);
            let (mut samples, remaining) = self.reward_fn.immediate(index, reward, remaining);
            let plan_state = PlanState { layout: to, owed_ms: 0.0 };
            samples += match later_intervals.split_first() {
                None => self.future_value(first.after(), self.value(first.after(), to), remaining),
                Some((second, later_intervals)) => {
                    let best = self
                        .after_draw(plan_state, *second, later_intervals, remaining)
                        .into_iter()
                        .map(|next| next.samples);
                    best.fold(f64::NEG_INFINITY, f64::max)
                }
            };
            Candidate { layout: to, samples }
        });
        evaluated.collect()
    }

    /// Returns the candidate layouts on `machines`, including `current`, or idle if none fits.
    fn actions(&self, machines: u32, current: Layout) -> Vec<Layout> {
        let Some(solution) = &self.solution else { return vec![Layout::IDLE] };
        let fitting = solution.space.fitting(machines);
        let mut actions: Vec<Layout> = fitting
            .iter()
            .map(|&position| self.cost_cache.layouts()[solution.space.layouts[position]])
            .collect();
        if !current.is_idle() && !actions.contains(&current) {
            actions.push(current);
        }
        if self.reward_fn.may_wait() && !actions.contains(&Layout::IDLE) {
            actions.push(Layout::IDLE);
        }
        actions
    }

    /// Returns V for the first interval after the known ones, using the nearest computed state.
    fn value(&self, machines: u32, layout: Layout) -> f64 {
        let Some(solution) = &self.solution else { return 0.0 };
        let state = solution.space.state(machines, self.cost_cache.index(layout));
        state.map_or(0.0, |state| self.near_values[state])
    }

    /// Returns the future value on `machines` of a layout whose V is `value`.
    fn future_value(&self, machines: u32, value: f64, remaining: RemainingWork) -> f64 {
        let best_samples = || {
            let layouts = self.cost_cache.layouts();
            let fitting = self.solution.iter().flat_map(|solution| {
                let positions = solution.space.fitting(machines).iter();
                positions.map(|&position| layouts[solution.space.layouts[position]])
            });
            fitting.map(|layout| self.value(machines, layout)).fold(0.0, f64::max)
        };
        self.reward_fn.future_value(machines, value, best_samples, remaining)
    }

    /// Returns whether `cached_costs` matches the current per-layout costs to within 1% of the largest one.
    fn layout_costs_match(&self, cached_costs: &[f64]) -> bool {
        let current = self.reward_fn.layout_costs();
        let tolerance = 0.01 * current.iter().copied().fold(0.0, f64::max);
        current.len() == cached_costs.len()
            && current.iter().zip(cached_costs).all(|(current, cached)| (current - cached).abs() <= tolerance)
    }

    /// Recomputes the long-range V unless the cached one is still valid.
    fn solve_far(&mut self, machines: u32, current_layout: Layout, forecast: &IntervalForecast) {
        let index = self.cost_cache.index(current_layout);
        let is_valid = |solution: &Solution| {
            let space = &solution.space;
            (space.min_machines == 0 || space.min_machines + 6 <= machines)
                && machines + 4 <= space.max_machines
                && space.layouts.contains(&index)
                && self.layout_costs_match(&solution.layout_costs)
                && distance(&solution.forecast, forecast) < 0.05
        };
        if self.solution.as_ref().is_some_and(is_valid) {
            return;
        }
        let space = StateSpace::new(
            &mut self.cost_cache,
            self.interval_s,
            machines,
            current_layout,
            self.pruning_threshold,
            &self.reward_fn,
        );
        let mut far_values = vec![vec![0.0; space.states()]];
        let transitions = space.transitions(
            &self.cost_cache,
            &mut self.preemption_probabilities,
            forecast,
            self.timing,
            space.machine_counts(),
            None,
        );
        for h in 0..self.horizon {
            far_values.push(space.backup(self.timing, &transitions, &far_values[h]));
        }
        let layout_costs = self.reward_fn.layout_costs().to_vec();
        self.solution = Some(Solution { forecast: forecast.clone(), space, layout_costs, far_values });
    }

    /// Computes V over `horizon` intervals for the machine counts `machine_counts`, using `forecast` for the
    /// first. If `current_layout` is given, only states reachable from it are computed.
    fn solve_near(
        &mut self,
        forecast: &IntervalForecast,
        horizon: usize,
        machine_counts: RangeInclusive<u32>,
        current_layout: Option<Layout>,
    ) {
        let Some(Solution { space, far_values, .. }) = &self.solution else { return };
        let values = &far_values[horizon - NEAR_INTERVALS];
        let transitions = space.transitions(
            &self.cost_cache,
            &mut self.preemption_probabilities,
            forecast,
            self.timing,
            machine_counts,
            current_layout,
        );
        self.near_values = space.backup(self.timing, &transitions, values);
    }
}

/// Returns the total variation distance between two forecasts, summed over preemptions and arrivals.
fn distance(a: &IntervalForecast, b: &IntervalForecast) -> f64 {
    let total_variation = |a: &[f64], b: &[f64]| -> f64 {
        let mass = |probabilities: &[f64], k: usize| probabilities.get(k).copied().unwrap_or(0.0);
        (0..a.len().max(b.len())).map(|k| (mass(a, k) - mass(b, k)).abs()).sum::<f64>() / 2.0
    };
    total_variation(&a.lost, &b.lost) + total_variation(&a.gained, &b.gained)
}

/// Returns an interval's outcomes as (probability, preemptions, resulting machine count), with the count
/// capped at `max_machines`.
fn draws(forecast: &IntervalForecast, machines: u32, max_machines: u32) -> Vec<(f64, u32, u32)> {
    let mut outcomes = Vec::new();
    for (lost, &loss_probability) in forecast.lost.iter().enumerate() {
        for (gained, &gain_probability) in forecast.gained.iter().enumerate() {
            let probability = loss_probability * gain_probability;
            if probability >= NEGLIGIBLE {
                let lost = (lost as u32).min(machines);
                outcomes.push((
                    probability,
                    lost,
                    (machines - lost + gained as u32).min(max_machines.max(machines)),
                ));
            }
        }
    }
    let total: f64 = outcomes.iter().map(|draw| draw.0).sum();
    outcomes.iter_mut().for_each(|draw| draw.0 /= total);
    outcomes
}
