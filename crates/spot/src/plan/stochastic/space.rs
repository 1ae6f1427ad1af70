//! The state space around the current machine count, and the Bellman backup over it.

use super::candidates::{considered_layouts, selectable_layouts};
use super::{NEGLIGIBLE, Timing, draws};
use crate::Layout;
use crate::account::adapt;
use crate::forecast::Outlook;
use crate::hypergeometric::Chances;
use crate::plan::{Aim, Prices};
use std::collections::HashMap;
use std::ops::RangeInclusive;

/// Larger numbers of active victims are costed as this number.
const MAX_VICTIMS: u32 = 8;
/// The range of machine counts considered, below and above the current count.
const BELOW: u32 = 16;
const ABOVE: u32 = 8;
/// Cached probabilities that r of k victims among m machines are among the w active ones.
#[derive(Clone, Debug, Default)]
pub(super) struct Hits(HashMap<(u32, u32), Vec<f64>>);

/// Length of a row of [`Hits`], covering 0 to `MAX_VICTIMS` victims.
const SIDE: usize = MAX_VICTIMS as usize + 1;

impl Hits {
    /// Returns the table for one (m, w), with a row for each k up to `MAX_VICTIMS`.
    fn of(&mut self, chances: &Chances, machines: u32, working: u32) -> &[f64] {
        self.0.entry((machines, working)).or_insert_with(|| {
            let cells = (0..SIDE * SIDE)
                .map(|cell| chances.hit(machines, working, (cell / SIDE) as u32, (cell % SIDE) as u32));
            cells.collect()
        })
    }
}

/// One possible outcome of a state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome {
    probability: f64,
    /// Number of active machines preempted.
    hit: usize,
    /// Row of the resulting machine count.
    row: usize,
}

/// The transitions of every state over one interval.
#[derive(Clone, Debug)]
pub(super) struct Transitions {
    /// Indexed by `row * kinds + kind`. Layouts with equal machine counts are of the same kind.
    outcomes: Vec<Vec<Outcome>>,
    /// For each row, the probabilities and rows of the next machine count.
    rows: Vec<Vec<(f64, usize)>>,
    /// Before the draw, `rewards[state * actions + i]`: the mean of R_r(c, a') for action i.
    rewards: Vec<f64>,
    /// For each state, whether its V is needed.
    wanted: Vec<bool>,
}

/// The state space. A state is a machine-count row and a layout position, with index `row * layouts +
/// position`.
#[derive(Clone, Debug)]
pub(super) struct Space {
    pub(super) lowest: u32,
    pub(super) highest: u32,
    /// Indices in `Prices` of the layouts considered, sorted by machine count. Idle is at position 0.
    pub(super) layouts: Vec<usize>,
    /// Positions of the selectable layouts, sorted by machine count. The others are reached only by
    /// shrinking. Idle is included only if waiting is allowed or nothing else fits.
    actions: Vec<usize>,
    /// For each position, the rank of its machine count among the distinct counts.
    kinds: Vec<usize>,
    /// For each row, the number of leading actions that fit.
    fit: Vec<usize>,
    /// For each row, the index from which actions are redundant when no more machines than that are
    /// available.
    useful: Vec<usize>,
    /// `rewards[r][c * layouts + a]`: R_r(c, a).
    rewards: Vec<Vec<f64>>,
    /// `chosen[r][c * actions + i]` is R_r restricted to the actions.
    chosen: Vec<Vec<f64>>,
    /// `adapted[row * layouts + a]` is the layout to which a shrinks in that row.
    adapted: Vec<usize>,
}

impl Space {
    /// Builds the space around `machines` with the rewards of `aim`, pruning if there are more than
    /// `pruning_threshold` layouts.
    pub(super) fn new(
        prices: &mut Prices<'_>,
        interval_s: f64,
        machines: u32,
        present: Layout,
        pruning_threshold: usize,
        aim: &Aim,
    ) -> Space {
        let (lowest, highest) = (machines.saturating_sub(BELOW), machines + ABOVE);
        let layouts =
            considered_layouts(prices, lowest..=highest, present, pruning_threshold, aim.may_wait());
        let mut rewards = rewards(prices, interval_s, &layouts);
        if !aim.tolls().is_empty() {
            let tolls: Vec<f64> = layouts.iter().map(|&number| aim.tolls()[number]).collect();
            let rows = rewards.iter_mut().flat_map(|rewards| rewards.chunks_mut(layouts.len()));
            rows.flat_map(|row| row.iter_mut().zip(&tolls)).for_each(|(reward, toll)| *reward -= toll);
        }
        let prices: &Prices<'_> = prices;
        let position = |layout: Layout| layouts.binary_search(&prices.index(layout)).unwrap_or(0);
        let row = |machines: u32| {
            let adapt_layout =
                move |&number: &usize| position(adapt(prices.costs(), prices.layouts()[number], machines));
            layouts.iter().map(adapt_layout).collect::<Vec<usize>>()
        };
        let adapted = (lowest..=highest).flat_map(row).collect();
        let actions = selectable_layouts(prices, &layouts, aim.may_wait());
        let of_actions = |all: &Vec<f64>| {
            all.chunks(layouts.len()).flat_map(|row| actions.iter().map(|&a| row[a])).collect::<Vec<f64>>()
        };
        let chosen = rewards.iter().map(of_actions).collect();
        let mut kinds = vec![0; layouts.len()];
        for position in 1..layouts.len() {
            let machines = |position: usize| prices.layouts()[layouts[position]].machines();
            kinds[position] = kinds[position - 1] + usize::from(machines(position) != machines(position - 1));
        }
        let machines_of = |&position: &usize| prices.layouts()[layouts[position]].machines();
        let fit = (lowest..=highest)
            .map(|machines| actions.partition_point(|position| machines_of(position) <= machines))
            .collect();
        let useful =
            (lowest..=highest).map(|max_count| useful(prices, &layouts, &actions, max_count)).collect();
        Space { lowest, highest, layouts, actions, kinds, fit, useful, rewards, chosen, adapted }
    }

    pub(super) fn states(&self) -> usize {
        (self.highest - self.lowest + 1) as usize * self.layouts.len()
    }

    /// Returns the state for layout index `number` at the nearest machine count, or `None` if the layout is
    /// not considered.
    pub(super) fn state(&self, machines: u32, number: usize) -> Option<usize> {
        let position = self.layouts.binary_search(&number).ok()?;
        Some(self.row(machines) * self.layouts.len() + position)
    }

    fn row(&self, machines: u32) -> usize {
        (machines.clamp(self.lowest, self.highest) - self.lowest) as usize
    }

    /// Returns the positions of the actions that fit at the nearest machine count, or idle if none fits.
    pub(super) fn fitting(&self, machines: u32) -> &[usize] {
        let end = self.fit[self.row(machines)];
        if end == 0 { &[0] } else { &self.actions[..end] }
    }

    /// Returns the adapted position of each layout on `machines` and the row's first state, or `None` if the
    /// count is out of range.
    pub(super) fn adapted(&self, machines: u32) -> Option<(&[usize], usize)> {
        let (row, count) = (self.row(machines), self.layouts.len());
        self.all().contains(&machines).then(|| (&self.adapted[row * count..][..count], row * count))
    }

    /// Returns the range of machine counts considered.
    pub(super) fn all(&self) -> RangeInclusive<u32> {
        self.lowest..=self.highest
    }

    /// Computes the transitions for the machine counts `among`, clamped to the range considered. Other states
    /// get none, so their V is 0. If `present` is given, only states reachable from it are included.
    pub(super) fn transitions(
        &self,
        prices: &Prices<'_>,
        hits: &mut Hits,
        outlook: &Outlook,
        timing: Timing,
        among: RangeInclusive<u32>,
        present: Option<Layout>,
    ) -> Transitions {
        let (count, kinds) = (self.layouts.len(), self.kinds[self.kinds.len() - 1] + 1);
        let considered = |machines: &u32| (*machines).clamp(self.lowest, self.highest);
        let among = considered(among.start())..=considered(among.end());
        let wanted = self.wanted(among.clone(), present.map(|layout| prices.index(layout)));
        let mut rows = vec![Vec::new(); self.fit.len()];
        let mut outcomes = vec![Vec::new(); rows.len() * kinds];
        for machines in among {
            let (row, draws) = (self.row(machines), draws(outlook, machines, self.highest));
            let mut after = vec![0.0; rows.len()];
            draws.iter().for_each(|&(probability, _, machines)| after[self.row(machines)] += probability);
            let likely = after.into_iter().enumerate().filter(|(_, probability)| *probability > 0.0);
            rows[row] = likely.map(|(row, probability)| (probability, row)).collect();
            for position in (0..count).filter(|position| wanted[row * count + position]) {
                let outcomes = &mut outcomes[row * kinds + self.kinds[position]];
                if outcomes.is_empty() {
                    let working = prices.layouts()[self.layouts[position]].machines().min(machines);
                    let table = hits.of(prices.costs().chances(), machines, working);
                    *outcomes = self.outcomes_of(table, &draws);
                }
            }
        }
        let mut transitions = Transitions { outcomes, rows, rewards: Vec::new(), wanted };
        if timing == Timing::BeforeDraw {
            transitions.rewards = self.mean_rewards(&transitions);
        }
        transitions
    }

    /// Marks the needed states for the counts `among`: all of them, or those to which the actions and
    /// `present` adapt.
    fn wanted(&self, among: RangeInclusive<u32>, present: Option<usize>) -> Vec<bool> {
        let count = self.layouts.len();
        let mut wanted = vec![false; self.states()];
        for row in among.map(|machines| self.row(machines)) {
            let wanted = &mut wanted[row * count..][..count];
            let Some(number) = present else {
                wanted.fill(true);
                continue;
            };
            let position = self.layouts.binary_search(&number).unwrap_or(0);
            let adapted = &self.adapted[row * count..][..count];
            self.actions.iter().chain([&position]).for_each(|&position| wanted[adapted[position]] = true);
        }
        wanted
    }

    /// Returns one outcome per (active victims, resulting machine count), given a layout's victim
    /// probabilities `table`.
    fn outcomes_of(&self, table: &[f64], draws: &[(f64, u32, u32)]) -> Vec<Outcome> {
        let row_of = |draw: &(f64, u32, u32)| self.row(draw.2);
        let first = draws.iter().map(row_of).min().unwrap_or(0);
        let rows = draws.iter().map(row_of).max().unwrap_or(0) + 1 - first;
        let mut chances = vec![0.0; SIDE * rows];
        for draw in draws {
            let hits = &table[draw.1.min(MAX_VICTIMS) as usize * SIDE..][..SIDE];
            for (hit, share) in hits.iter().enumerate().filter(|(_, share)| draw.0 * **share >= NEGLIGIBLE) {
                chances[hit * rows + row_of(draw) - first] += draw.0 * share;
            }
        }
        let likely = chances.into_iter().enumerate().filter(|(_, probability)| *probability > 0.0);
        likely
            .map(|(at, probability)| Outcome { probability, hit: at / rows, row: first + at % rows })
            .collect()
    }

    /// Returns the outcomes of a state.
    fn outcomes<'c>(&self, transitions: &'c [Vec<Outcome>], state: usize) -> &'c [Outcome] {
        let (count, kinds) = (self.layouts.len(), self.kinds[self.kinds.len() - 1] + 1);
        &transitions[state / count * kinds + self.kinds[state % count]]
    }

    /// Returns the mean of R_r(c, a') for every needed state and every action.
    fn mean_rewards(&self, transitions: &Transitions) -> Vec<f64> {
        let (count, actions) = (self.layouts.len(), self.actions.len());
        let mut means = vec![0.0; self.states() * actions];
        for (state, means) in
            means.chunks_mut(actions).enumerate().filter(|(state, _)| transitions.wanted[*state])
        {
            let outcomes = self.outcomes(&transitions.outcomes, state);
            let (min_count, max_count) = outcomes
                .iter()
                .fold((usize::MAX, 0), |(a, b), outcome| (a.min(outcome.row), b.max(outcome.row)));
            if outcomes.is_empty() {
                continue;
            }
            let (means, redundant) = means.split_at_mut(self.useful[max_count]);
            redundant.fill(f64::NEG_INFINITY);
            let (c, fit) = (state % count, self.fit[min_count]);
            let mut chances = [0.0; SIDE]; // Distribution of the number of active victims.
            outcomes.iter().for_each(|outcome| chances[outcome.hit] += outcome.probability);
            for (probability, of) in
                chances.iter().zip(&self.chosen).filter(|(probability, _)| **probability > 0.0)
            {
                add(&mut means[..fit], *probability, &of[c * actions..]);
            }
            // The remaining actions shrink in outcomes where they do not fit.
            for &Outcome { probability, hit, row } in outcomes {
                let fits = self.fit[row].max(fit);
                add(&mut means[fit..fits], probability, &self.chosen[hit][c * actions + fit..]);
                let (adapted, rewards) =
                    (&self.adapted[row * count..][..count], &self.rewards[hit][c * count..][..count]);
                let each = means[fits..].iter_mut().zip(&self.actions[fits..]);
                each.for_each(|(mean, &a)| *mean += probability * rewards[adapted[a]]);
            }
        }
        means
    }

    /// Returns V one interval earlier than `values`.
    pub(super) fn before(&self, timing: Timing, transitions: &Transitions, values: &[f64]) -> Vec<f64> {
        match timing {
            Timing::AfterDraw => self.choose_after(transitions, values),
            Timing::BeforeDraw => self.choose_before(transitions, values),
        }
    }

    fn choose_after(&self, transitions: &Transitions, values: &[f64]) -> Vec<f64> {
        let (count, actions) = (self.layouts.len(), self.actions.len());
        let of_actions: Vec<f64> =
            values.chunks(count).flat_map(|row| self.actions.iter().map(|&a| row[a])).collect();
        let fit = &self.fit;
        // Caches the maximum over a of R_r(c, a) + V(row, a).
        let mut known = vec![f64::NAN; self.rewards.len() * values.len()];
        let mut best = |hit: usize, row: usize, c: usize| {
            let slot = &mut known[hit * values.len() + row * count + c];
            if slot.is_nan() {
                let rewards = &self.chosen[hit][c * actions..][..fit[row]];
                let choice = max_sum(rewards, &of_actions[row * actions..][..fit[row]]);
                let stays = self.adapted[row * count + c] == c;
                let kept = if stays {
                    c
                } else if fit[row] == 0 {
                    0
                } else {
                    self.actions[0]
                };
                *slot = choice.max(self.rewards[hit][c * count + kept] + values[row * count + kept]);
            }
            *slot
        };
        let mut earlier = Vec::with_capacity(values.len());
        for state in 0..values.len() {
            let outcomes = self.outcomes(&transitions.outcomes, state);
            let value =
                |outcome: &Outcome| outcome.probability * best(outcome.hit, outcome.row, state % count);
            earlier.push(outcomes.iter().map(value).sum());
        }
        earlier
    }

    /// Backs up V for decisions before the draw. The future value is independent of the previous layout, and
    /// the reward is independent of the future, so they are summed separately.
    fn choose_before(&self, transitions: &Transitions, values: &[f64]) -> Vec<f64> {
        let (count, actions) = (self.layouts.len(), self.actions.len());
        // The value of each action at each resulting machine count.
        let left: Vec<f64> = values
            .chunks(count)
            .zip(self.adapted.chunks(count))
            .flat_map(|(row, adapted)| self.actions.iter().map(|&a| row[adapted[a]]))
            .collect();
        let mut after = vec![0.0; transitions.rows.len() * actions];
        for (rows, sums) in transitions.rows.iter().zip(after.chunks_mut(actions)) {
            for &(probability, row) in rows {
                let left = &left[row * actions..][..actions];
                sums.iter_mut().zip(left).for_each(|(sum, value)| *sum += probability * value);
            }
        }
        let value = |state: usize| {
            if !transitions.wanted[state] {
                return 0.0;
            }
            let (now, then) = (
                &transitions.rewards[state * actions..][..actions],
                &after[state / count * actions..][..actions],
            );
            max_sum(now, then)
        };
        (0..values.len()).map(value).collect()
    }
}

/// Returns the number of distinct actions on at most `max_count` machines. Trailing actions shrink to the same
/// layouts as smaller actions of the same depth.
fn useful(prices: &Prices<'_>, layouts: &[usize], actions: &[usize], max_count: u32) -> usize {
    let layout = |position: &usize| prices.layouts()[layouts[*position]];
    let redundant = |at: usize| {
        let large = layout(&actions[at]);
        let subsumes = |other: Layout| {
            other.stages == large.stages && !other.is_mixed() && other.machines() + other.stages > max_count
        };
        large.machines() > max_count
            && !large.is_mixed()
            && actions[..at].iter().any(|position| subsumes(layout(position)))
    };
    (0..actions.len()).rev().find(|&at| !redundant(at)).map_or(0, |at| at + 1)
}

/// Adds `factor` times the leading `values` to `sums`.
fn add(sums: &mut [f64], factor: f64, values: &[f64]) {
    sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += factor * value);
}

/// Returns the maximum of `a[i] + b[i]`, in chunks of eight so that it vectorizes.
fn max_sum(a: &[f64], b: &[f64]) -> f64 {
    let higher = |a: f64, b: f64| if a > b { a } else { b };
    let (a, b) = (a.chunks_exact(8), b.chunks_exact(8));
    let rest = a.remainder().iter().zip(b.remainder()).map(|(a, b)| a + b);
    let rest = rest.fold(f64::NEG_INFINITY, higher);
    let mut best = [f64::NEG_INFINITY; 8];
    for (a, b) in a.zip(b) {
        for lane in 0..8 {
            best[lane] = higher(a[lane] + b[lane], best[lane]);
        }
    }
    best.into_iter().fold(rest, higher)
}

/// Returns R_r(c, a) for r up to [`MAX_VICTIMS`]: the samples of an interval that starts with r active victims.
fn rewards(prices: &mut Prices<'_>, interval_s: f64, layouts: &[usize]) -> Vec<Vec<f64>> {
    let of = |lost: u32| {
        let mut rewards = Vec::with_capacity(layouts.len() * layouts.len());
        for &from in layouts {
            let working = prices.layouts()[from].machines();
            let row = prices.of(working, lost.min(working), from, layouts);
            let each = layouts.iter().zip(row);
            rewards.extend(each.map(|(&to, ms)| prices.rate(to) * (interval_s - ms / 1000.0)));
        }
        rewards
    };
    (0..=MAX_VICTIMS).map(of).collect()
}
