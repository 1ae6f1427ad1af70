//! The state space around the current machine count, and the Bellman backup over it.
//!
//! The parent module defines V, R_r(c, a), draws and actions. A *row* is the index of a machine count in the
//! range considered, and a *position* is an index into the layouts considered.

use super::pruning::{considered_layouts, selectable_layouts};
use super::{DecisionTiming, NEGLIGIBLE, draws};
use crate::Layout;
use crate::account::shrink_to_fit;
use crate::forecast::IntervalForecast;
use crate::hypergeometric::Hypergeometric;
use crate::plan::{CostCache, Reward};
use std::collections::HashMap;
use std::ops::RangeInclusive;

/// The largest number of simultaneously preempted active machines for which costs are computed. Larger
/// numbers are charged the same cost.
const MAX_VICTIMS: u32 = 8;
/// How far the machine counts considered extend below and above the current count.
const RANGE_BELOW: u32 = 16;
const RANGE_ABOVE: u32 = 8;
/// Cached distributions of the number of active machines preempted, keyed by (machines, active machines).
#[derive(Clone, Debug, Default)]
pub(super) struct PreemptionTables(HashMap<(u32, u32), Vec<f64>>);

/// Length of a row of [`PreemptionTables`], covering 0 to `MAX_VICTIMS` preempted machines.
const ROW_LENGTH: usize = MAX_VICTIMS as usize + 1;

impl PreemptionTables {
    /// Returns a table whose entry `k * ROW_LENGTH + r` is the probability that r of k preempted machines
    /// were active.
    fn table(&mut self, hypergeometric: &Hypergeometric, machines: u32, active: u32) -> &[f64] {
        self.0.entry((machines, active)).or_insert_with(|| {
            let cells = (0..ROW_LENGTH * ROW_LENGTH).map(|cell| {
                hypergeometric.pmf(machines, active, (cell / ROW_LENGTH) as u32, (cell % ROW_LENGTH) as u32)
            });
            cells.collect()
        })
    }
}

/// One possible outcome of a state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome {
    probability: f64,
    /// Number of active machines preempted.
    active_lost: usize,
    /// Row of the resulting machine count.
    row: usize,
}

/// The transitions of every state over one interval.
#[derive(Clone, Debug)]
pub(super) struct Transitions {
    /// The outcomes of each state, at index `row * size_classes + size_class`. Layouts that use the same
    /// number of machines have the same outcomes, so they share a *size class*.
    outcomes: Vec<Vec<Outcome>>,
    /// For each row, the probabilities and rows of the next machine count.
    rows: Vec<Vec<(f64, usize)>>,
    /// The mean of R_r(c, a') for each state and action, where a' is the action after shrinking to the
    /// surviving machines. Action i is at index `state * actions + i`. It is computed only for decisions
    /// before the draw.
    rewards: Vec<f64>,
    /// For each state, whether its V is needed.
    needed: Vec<bool>,
}

/// The state space. The state with a given row and position has the index `row * layouts + position`.
#[derive(Clone, Debug)]
pub(super) struct StateSpace {
    pub(super) min_machines: u32,
    pub(super) max_machines: u32,
    /// Indices in `CostCache` of the layouts considered, sorted by machine count. Idle is at position 0.
    pub(super) layouts: Vec<usize>,
    /// Positions of the selectable layouts, sorted by machine count. The others are reached only by
    /// shrinking. Idle is included only if waiting is allowed or nothing else fits.
    actions: Vec<usize>,
    /// For each position, its size class: the rank of its machine count among the distinct counts.
    size_classes: Vec<usize>,
    /// For each row, the number of leading actions that fit.
    fitting_actions: Vec<usize>,
    /// For each row, the number of leading actions worth evaluating if no more than that row's machine count
    /// can be available. With so few machines, each later action shrinks to the same layout as an earlier
    /// one.
    distinct_actions: Vec<usize>,
    /// The rewards R_r(c, a), at `rewards[r][c * layouts + a]`.
    rewards: Vec<Vec<f64>>,
    /// The rewards restricted to the actions, with action i at `action_rewards[r][c * actions + i]`.
    action_rewards: Vec<Vec<f64>>,
    /// `shrunk_positions[row * layouts + a]` is the layout to which a shrinks in that row.
    shrunk_positions: Vec<usize>,
}

impl StateSpace {
    /// Builds the space around `machines` with the rewards of `reward_fn`, pruning if there are more than
    /// `pruning_threshold` layouts.
    pub(super) fn new(
        cost_cache: &mut CostCache<'_>,
        interval_s: f64,
        machines: u32,
        current_layout: Layout,
        pruning_threshold: usize,
        reward_fn: &Reward,
    ) -> StateSpace {
        let (min_machines, max_machines) = (machines.saturating_sub(RANGE_BELOW), machines + RANGE_ABOVE);
        let layouts = considered_layouts(
            cost_cache,
            min_machines..=max_machines,
            current_layout,
            pruning_threshold,
            reward_fn.may_wait(),
        );
        let mut rewards = rewards(cost_cache, interval_s, &layouts);
        if !reward_fn.layout_costs().is_empty() {
            let layout_costs: Vec<f64> =
                layouts.iter().map(|&index| reward_fn.layout_costs()[index]).collect();
            let rows = rewards.iter_mut().flat_map(|rewards| rewards.chunks_mut(layouts.len()));
            rows.flat_map(|row| row.iter_mut().zip(&layout_costs))
                .for_each(|(reward, layout_cost)| *reward -= layout_cost);
        }
        let cost_cache: &CostCache<'_> = cost_cache;
        let position = |layout: Layout| layouts.binary_search(&cost_cache.index(layout)).unwrap_or(0);
        let row = |machines: u32| {
            let shrink = move |&index: &usize| {
                position(shrink_to_fit(cost_cache.costs(), cost_cache.layouts()[index], machines))
            };
            layouts.iter().map(shrink).collect::<Vec<usize>>()
        };
        let shrunk_positions = (min_machines..=max_machines).flat_map(row).collect();
        let actions = selectable_layouts(cost_cache, &layouts, reward_fn.may_wait());
        let for_actions = |rewards: &Vec<f64>| {
            rewards
                .chunks(layouts.len())
                .flat_map(|row| actions.iter().map(|&a| row[a]))
                .collect::<Vec<f64>>()
        };
        let action_rewards = rewards.iter().map(for_actions).collect();
        let mut size_classes = vec![0; layouts.len()];
        for position in 1..layouts.len() {
            let machines = |position: usize| cost_cache.layouts()[layouts[position]].machines();
            size_classes[position] =
                size_classes[position - 1] + usize::from(machines(position) != machines(position - 1));
        }
        let machines_of = |&position: &usize| cost_cache.layouts()[layouts[position]].machines();
        let fitting_actions = (min_machines..=max_machines)
            .map(|machines| actions.partition_point(|position| machines_of(position) <= machines))
            .collect();
        let distinct_actions = (min_machines..=max_machines)
            .map(|max_count| distinct_actions(cost_cache, &layouts, &actions, max_count))
            .collect();
        StateSpace {
            min_machines,
            max_machines,
            layouts,
            actions,
            size_classes,
            fitting_actions,
            distinct_actions,
            rewards,
            action_rewards,
            shrunk_positions,
        }
    }

    pub(super) fn states(&self) -> usize {
        (self.max_machines - self.min_machines + 1) as usize * self.layouts.len()
    }

    /// Returns the state for layout index `index` at the nearest machine count, or `None` if the layout is
    /// not considered.
    pub(super) fn state(&self, machines: u32, index: usize) -> Option<usize> {
        let position = self.layouts.binary_search(&index).ok()?;
        Some(self.row(machines) * self.layouts.len() + position)
    }

    fn row(&self, machines: u32) -> usize {
        (machines.clamp(self.min_machines, self.max_machines) - self.min_machines) as usize
    }

    /// Returns the positions of the actions that fit at the nearest machine count, or idle if none fits.
    pub(super) fn fitting(&self, machines: u32) -> &[usize] {
        let end = self.fitting_actions[self.row(machines)];
        if end == 0 { &[0] } else { &self.actions[..end] }
    }

    /// Returns the position to which each layout shrinks on `machines`, and the row's first state, or `None`
    /// if the count is out of range.
    pub(super) fn shrunk_positions(&self, machines: u32) -> Option<(&[usize], usize)> {
        let (row, layout_count) = (self.row(machines), self.layouts.len());
        self.machine_counts()
            .contains(&machines)
            .then(|| (&self.shrunk_positions[row * layout_count..][..layout_count], row * layout_count))
    }

    /// Returns the range of machine counts considered.
    pub(super) fn machine_counts(&self) -> RangeInclusive<u32> {
        self.min_machines..=self.max_machines
    }

    /// Computes the transitions for the machine counts `counts`, clamped to the range considered. Other
    /// states get none, so their V is 0. If `current_layout` is given, only states reachable from it are
    /// included.
    pub(super) fn transitions(
        &self,
        cost_cache: &CostCache<'_>,
        preemption_probabilities: &mut PreemptionTables,
        forecast: &IntervalForecast,
        timing: DecisionTiming,
        counts: RangeInclusive<u32>,
        current_layout: Option<Layout>,
    ) -> Transitions {
        let (layout_count, size_classes) =
            (self.layouts.len(), self.size_classes[self.size_classes.len() - 1] + 1);
        let clamp = |machines: &u32| (*machines).clamp(self.min_machines, self.max_machines);
        let counts = clamp(counts.start())..=clamp(counts.end());
        let needed = self.needed(counts.clone(), current_layout.map(|layout| cost_cache.index(layout)));
        let mut rows = vec![Vec::new(); self.fitting_actions.len()];
        let mut outcomes = vec![Vec::new(); rows.len() * size_classes];
        for machines in counts {
            let (row, draws) = (self.row(machines), draws(forecast, machines, self.max_machines));
            let mut next_counts = vec![0.0; rows.len()];
            draws
                .iter()
                .for_each(|&(probability, _, machines)| next_counts[self.row(machines)] += probability);
            let possible = next_counts.into_iter().enumerate().filter(|(_, probability)| *probability > 0.0);
            rows[row] = possible.map(|(row, probability)| (probability, row)).collect();
            for position in (0..layout_count).filter(|position| needed[row * layout_count + position]) {
                let outcomes = &mut outcomes[row * size_classes + self.size_classes[position]];
                if outcomes.is_empty() {
                    let active = cost_cache.layouts()[self.layouts[position]].machines().min(machines);
                    let table =
                        preemption_probabilities.table(cost_cache.costs().hypergeometric(), machines, active);
                    *outcomes = self.outcomes_of(table, &draws);
                }
            }
        }
        let mut transitions = Transitions { outcomes, rows, rewards: Vec::new(), needed };
        if timing == DecisionTiming::BeforeDraw {
            transitions.rewards = self.mean_rewards(&transitions);
        }
        transitions
    }

    /// Returns, for each state, whether its V is needed. Among the states with the machine counts `counts`,
    /// that is all of them or, if `current_layout` is given, those that the actions and `current_layout`
    /// shrink to.
    fn needed(&self, counts: RangeInclusive<u32>, current_layout: Option<usize>) -> Vec<bool> {
        let layout_count = self.layouts.len();
        let mut needed = vec![false; self.states()];
        for row in counts.map(|machines| self.row(machines)) {
            let needed = &mut needed[row * layout_count..][..layout_count];
            let Some(index) = current_layout else {
                needed.fill(true);
                continue;
            };
            let position = self.layouts.binary_search(&index).unwrap_or(0);
            let shrunk_positions = &self.shrunk_positions[row * layout_count..][..layout_count];
            self.actions
                .iter()
                .chain([&position])
                .for_each(|&position| needed[shrunk_positions[position]] = true);
        }
        needed
    }

    /// Returns one outcome for each combination of the number of active machines preempted and the resulting
    /// machine count. `table` is the layout's entry in [`PreemptionTables`].
    fn outcomes_of(&self, table: &[f64], draws: &[(f64, u32, u32)]) -> Vec<Outcome> {
        let row_of = |draw: &(f64, u32, u32)| self.row(draw.2);
        let first = draws.iter().map(row_of).min().unwrap_or(0);
        let rows = draws.iter().map(row_of).max().unwrap_or(0) + 1 - first;
        let mut probabilities = vec![0.0; ROW_LENGTH * rows];
        for draw in draws {
            let active_lost_probabilities =
                &table[draw.1.min(MAX_VICTIMS) as usize * ROW_LENGTH..][..ROW_LENGTH];
            for (active_lost, conditional) in active_lost_probabilities
                .iter()
                .enumerate()
                .filter(|(_, conditional)| draw.0 * **conditional >= NEGLIGIBLE)
            {
                probabilities[active_lost * rows + row_of(draw) - first] += draw.0 * conditional;
            }
        }
        let likely = probabilities.into_iter().enumerate().filter(|(_, probability)| *probability > 0.0);
        likely
            .map(|(cell, probability)| Outcome {
                probability,
                active_lost: cell / rows,
                row: first + cell % rows,
            })
            .collect()
    }

    /// Returns the outcomes of a state.
    fn outcomes<'c>(&self, transitions: &'c [Vec<Outcome>], state: usize) -> &'c [Outcome] {
        let (layout_count, size_classes) =
            (self.layouts.len(), self.size_classes[self.size_classes.len() - 1] + 1);
        &transitions[state / layout_count * size_classes + self.size_classes[state % layout_count]]
    }

    /// Returns the mean of R_r(c, a') for every needed state and every action.
    fn mean_rewards(&self, transitions: &Transitions) -> Vec<f64> {
        let (layout_count, actions) = (self.layouts.len(), self.actions.len());
        let mut means = vec![0.0; self.states() * actions];
        for (state, means) in
            means.chunks_mut(actions).enumerate().filter(|(state, _)| transitions.needed[*state])
        {
            let outcomes = self.outcomes(&transitions.outcomes, state);
            let (min_row, max_row) = outcomes
                .iter()
                .fold((usize::MAX, 0), |(a, b), outcome| (a.min(outcome.row), b.max(outcome.row)));
            if outcomes.is_empty() {
                continue;
            }
            let (means, redundant) = means.split_at_mut(self.distinct_actions[max_row]);
            redundant.fill(f64::NEG_INFINITY);
            let (c, fitting_actions) = (state % layout_count, self.fitting_actions[min_row]);
            // Distribution of the number of active machines preempted.
            let mut victim_probabilities = [0.0; ROW_LENGTH];
            outcomes
                .iter()
                .for_each(|outcome| victim_probabilities[outcome.active_lost] += outcome.probability);
            for (probability, case_rewards) in victim_probabilities
                .iter()
                .zip(&self.action_rewards)
                .filter(|(probability, _)| **probability > 0.0)
            {
                add_scaled(&mut means[..fitting_actions], *probability, &case_rewards[c * actions..]);
            }
            // The remaining actions shrink in outcomes where they do not fit.
            for &Outcome { probability, active_lost, row } in outcomes {
                let fitting_here = self.fitting_actions[row].max(fitting_actions);
                add_scaled(
                    &mut means[fitting_actions..fitting_here],
                    probability,
                    &self.action_rewards[active_lost][c * actions + fitting_actions..],
                );
                let (shrunk_positions, rewards) = (
                    &self.shrunk_positions[row * layout_count..][..layout_count],
                    &self.rewards[active_lost][c * layout_count..][..layout_count],
                );
                let shrinking = means[fitting_here..].iter_mut().zip(&self.actions[fitting_here..]);
                shrinking.for_each(|(mean, &a)| *mean += probability * rewards[shrunk_positions[a]]);
            }
        }
        means
    }

    /// Returns V one interval earlier than `values`.
    pub(super) fn backup(
        &self,
        timing: DecisionTiming,
        transitions: &Transitions,
        values: &[f64],
    ) -> Vec<f64> {
        match timing {
            DecisionTiming::AfterDraw => self.backup_after_draw(transitions, values),
            DecisionTiming::BeforeDraw => self.backup_before_draw(transitions, values),
        }
    }

    fn backup_after_draw(&self, transitions: &Transitions, values: &[f64]) -> Vec<f64> {
        let (layout_count, actions) = (self.layouts.len(), self.actions.len());
        let for_actions: Vec<f64> =
            values.chunks(layout_count).flat_map(|row| self.actions.iter().map(|&a| row[a])).collect();
        let fitting_actions = &self.fitting_actions;
        // Caches the maximum over a of R_r(c, a) + V(row, a).
        let mut cached = vec![f64::NAN; self.rewards.len() * values.len()];
        let mut best = |active_lost: usize, row: usize, c: usize| {
            let slot = &mut cached[active_lost * values.len() + row * layout_count + c];
            if slot.is_nan() {
                let rewards = &self.action_rewards[active_lost][c * actions..][..fitting_actions[row]];
                let choice = max_sum(rewards, &for_actions[row * actions..][..fitting_actions[row]]);
                let still_fits = self.shrunk_positions[row * layout_count + c] == c;
                let fallback = if still_fits {
                    c
                } else if fitting_actions[row] == 0 {
                    0
                } else {
                    self.actions[0]
                };
                *slot = choice.max(
                    self.rewards[active_lost][c * layout_count + fallback]
                        + values[row * layout_count + fallback],
                );
            }
            *slot
        };
        let mut earlier_values = Vec::with_capacity(values.len());
        for state in 0..values.len() {
            let outcomes = self.outcomes(&transitions.outcomes, state);
            let value = |outcome: &Outcome| {
                outcome.probability * best(outcome.active_lost, outcome.row, state % layout_count)
            };
            earlier_values.push(outcomes.iter().map(value).sum());
        }
        earlier_values
    }

    /// Backs up V for decisions before the draw. The future value is independent of the previous layout, and
    /// the reward is independent of the future, so they are summed separately.
    fn backup_before_draw(&self, transitions: &Transitions, values: &[f64]) -> Vec<f64> {
        let (layout_count, actions) = (self.layouts.len(), self.actions.len());
        // The value of each action at each resulting machine count.
        let action_values: Vec<f64> = values
            .chunks(layout_count)
            .zip(self.shrunk_positions.chunks(layout_count))
            .flat_map(|(row, shrunk_positions)| self.actions.iter().map(|&a| row[shrunk_positions[a]]))
            .collect();
        let mut expected_values = vec![0.0; transitions.rows.len() * actions];
        for (rows, sums) in transitions.rows.iter().zip(expected_values.chunks_mut(actions)) {
            for &(probability, row) in rows {
                let action_values = &action_values[row * actions..][..actions];
                sums.iter_mut().zip(action_values).for_each(|(sum, value)| *sum += probability * value);
            }
        }
        let value = |state: usize| {
            if !transitions.needed[state] {
                return 0.0;
            }
            let (immediate, future) = (
                &transitions.rewards[state * actions..][..actions],
                &expected_values[state / layout_count * actions..][..actions],
            );
            max_sum(immediate, future)
        };
        (0..values.len()).map(value).collect()
    }
}

/// Returns the number of distinct actions on at most `max_count` machines. Trailing actions shrink to the
/// same layouts as smaller actions of the same depth.
fn distinct_actions(
    cost_cache: &CostCache<'_>,
    layouts: &[usize],
    actions: &[usize],
    max_count: u32,
) -> usize {
    let layout = |position: &usize| cost_cache.layouts()[layouts[*position]];
    let redundant = |action: usize| {
        let large = layout(&actions[action]);
        let subsumes = |other: Layout| {
            other.stages == large.stages && !other.is_mixed() && other.machines() + other.stages > max_count
        };
        large.machines() > max_count
            && !large.is_mixed()
            && actions[..action].iter().any(|position| subsumes(layout(position)))
    };
    (0..actions.len()).rev().find(|&action| !redundant(action)).map_or(0, |action| action + 1)
}

/// Adds `factor` times the leading `values` to `sums`.
fn add_scaled(sums: &mut [f64], factor: f64, values: &[f64]) {
    sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += factor * value);
}

/// Returns the maximum of `a[i] + b[i]`, in chunks of eight so that it vectorizes.
fn max_sum(a: &[f64], b: &[f64]) -> f64 {
    let max = |a: f64, b: f64| if a > b { a } else { b };
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<8>(), b.as_chunks::<8>());
    let rest = a_rest.iter().zip(b_rest).map(|(a, b)| a + b);
    let rest = rest.fold(f64::NEG_INFINITY, max);
    let mut best = [f64::NEG_INFINITY; 8];
    for (a, b) in a.iter().zip(b) {
        for lane in 0..8 {
            best[lane] = max(a[lane] + b[lane], best[lane]);
        }
    }
    best.into_iter().fold(rest, max)
}

/// Returns R_r(c, a) for r up to [`MAX_VICTIMS`]: the samples of an interval at whose start r active machines
/// are preempted.
fn rewards(cost_cache: &mut CostCache<'_>, interval_s: f64, layouts: &[usize]) -> Vec<Vec<f64>> {
    let rewards_after = |lost: u32| {
        let mut rewards = Vec::with_capacity(layouts.len() * layouts.len());
        for &from in layouts {
            let active = cost_cache.layouts()[from].machines();
            let row = cost_cache.costs_from(active, lost.min(active), from, layouts);
            let destinations = layouts.iter().zip(row);
            rewards.extend(destinations.map(|(&to, ms)| cost_cache.rate(to) * (interval_s - ms / 1000.0)));
        }
        rewards
    };
    (0..=MAX_VICTIMS).map(rewards_after).collect()
}
