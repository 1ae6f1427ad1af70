//! One shard of the scheduler, which applies the selection policy to its slice of the variables.
//!
//! A *sweep* is one pass over the slice or over its working set. A variable is *due* when it is next in
//! cyclic order. If correlations are checked, the priority policies draw the due variable from time to time,
//! so that none starves.

use super::{Change, Plan, Policy, SumTree};
use crate::rng::{Stream, stream};
use std::collections::VecDeque;
use std::ops::Range;

/// Flag: the variable is nonzero or changed at its last update.
const ACTIVE: u8 = 1;
/// Flag: the variable is in the current working set.
const IN_WORKING_SET: u8 = 2;
/// Flag: the variable was due but skipped because of correlation.
const DEFERRED: u8 = 4;

/// Flag: the variable has been updated at least once.
const UPDATED: u8 = 8;

/// Number of skips after which a variable takes precedence, so that neighbors with larger changes cannot
/// starve it.
const MAX_SKIPS: u8 = 4;

/// Multipliers that pack a variable's skip count and its position in the deferred queue into its saved flags.
const SKIP_COUNT_UNIT: f64 = 16.0;
const QUEUE_POSITION_UNIT: f64 = 16.0 * 256.0;

/// The precedence of a candidate, highest first: a value that grows with waiting, then the size of its last
/// change.
pub(super) type Precedence = (u16, f64);

/// The precedence of a variable that is due or has never been updated.
const TOP_PRECEDENCE: u16 = u16::MAX;

/// Sweeps over the working set end once their changes fall to this fraction of the first sweep's, or after
/// `MAX_SWEEPS`.
const SWEEP_TOLERANCE: f64 = 0.1;
const MAX_SWEEPS: u64 = 20;

/// Number of saved values per shard, in addition to those of its variables.
pub(super) const HEADER_LEN: usize = 6;

/// The scheduler of a slice.
#[derive(Clone, Debug)]
pub(super) struct Shard {
    policy: Policy,
    range: Range<usize>,
    eta: f64,
    /// The position of the next variable in the slice or in `sweep_order`. Under the priority policies, the
    /// next variable that is due.
    cursor: usize,
    /// The variables to cycle through; empty means the whole slice. During the first sweep, all variables in
    /// shuffled order.
    sweep_order: Vec<u32>,
    /// Skipped variables that are due, longest waiting first.
    deferred: VecDeque<u32>,
    /// The absolute last change of each variable in the slice, for the priority policies.
    weights: SumTree,
    flags: Vec<u8>,
    /// Number of skips since each variable's last update, for the priority policies.
    skips: Vec<u8>,
    /// Whether the first sweep, which establishes the priorities, is in progress.
    is_first_sweep: bool,
    /// Whether candidates may be skipped because of correlation.
    checks_correlation: bool,
    sweeps: u64,
    /// Sum of the absolute changes in the current sweep of the working set; `first_sweep_change` is that of
    /// the first sweep.
    sweep_change: f64,
    first_sweep_change: f64,
}

impl Shard {
    pub(super) fn new(plan: &Plan, shard: usize, seed: u64) -> Shard {
        let range = plan.slice(shard);
        let by_priority = matches!(plan.policy, Policy::Priority | Policy::Dependency);
        let mut new = Shard {
            policy: plan.policy,
            eta: plan.eta,
            cursor: 0,
            sweep_order: Vec::new(),
            deferred: VecDeque::new(),
            weights: SumTree::new(if by_priority { range.len() } else { 0 }),
            flags: vec![0; if by_priority || plan.policy == Policy::WorkingSet { range.len() } else { 0 }],
            skips: vec![0; if by_priority { range.len() } else { 0 }],
            is_first_sweep: by_priority,
            checks_correlation: plan.theta.is_some(),
            sweeps: 0,
            sweep_change: 0.0,
            first_sweep_change: 0.0,
            range,
        };
        new.shuffle_first_sweep(shard, seed);
        new
    }

    /// Shuffles the order of the first sweep.
    fn shuffle_first_sweep(&mut self, shard: usize, seed: u64) {
        if self.is_first_sweep {
            self.sweep_order = self.range.clone().map(|variable| variable as u32).collect();
            stream(seed, "schedule-first", &[shard as u64]).shuffle(&mut self.sweep_order);
        }
    }

    /// Appends up to `count` variables that are not `busy` to `out`, and marks them busy. `free_count` is the
    /// number of available variables in the slice. If `includes_due` is true, the next due variable is
    /// included.
    pub(super) fn draw(
        &mut self,
        count: usize,
        free_count: usize,
        includes_due: bool,
        rng: &mut Stream,
        busy: &mut [bool],
        out: &mut Vec<u32>,
    ) {
        let target_len = out.len() + count.min(free_count);
        self.draw_deferred(target_len, busy, out);
        match self.policy {
            Policy::All => out.extend(self.range.clone().map(|variable| variable as u32)),
            Policy::Random => self.draw_uniform(target_len, rng, busy, out),
            Policy::Priority | Policy::Dependency if !self.is_first_sweep => {
                if includes_due {
                    self.draw_next(target_len, busy, out);
                }
                self.draw_by_priority(target_len, rng, busy, out);
            }
            _ => self.draw_cyclic(target_len, busy, out),
        }
    }

    /// Draws from the deferred variables.
    fn draw_deferred(&mut self, target_len: usize, busy: &mut [bool], out: &mut Vec<u32>) {
        for _ in 0..self.deferred.len() {
            let Some(variable) = self.deferred.pop_front() else { break };
            if out.len() < target_len && !std::mem::replace(&mut busy[variable as usize], true) {
                out.push(variable);
            } else {
                self.deferred.push_back(variable);
            }
        }
    }

    /// Draws the next due variable regardless of its priority.
    fn draw_next(&self, target_len: usize, busy: &mut [bool], out: &mut Vec<u32>) {
        let next = self.range.start + self.cursor;
        if self.checks_correlation && out.len() < target_len && !std::mem::replace(&mut busy[next], true) {
            out.push(next as u32);
        }
    }

    /// Draws uniformly at random. Enough variables must be free.
    fn draw_uniform(&self, target_len: usize, rng: &mut Stream, busy: &mut [bool], out: &mut Vec<u32>) {
        while out.len() < target_len {
            let variable = self.range.start + rng.below(self.range.len());
            if !std::mem::replace(&mut busy[variable], true) {
                out.push(variable as u32);
            }
        }
    }

    /// Draws without replacement, in proportion to each variable's absolute last change plus η. The weights
    /// of drawn variables are zeroed during the draw and restored afterward. Enough variables must be free.
    fn draw_by_priority(
        &mut self,
        target_len: usize,
        rng: &mut Stream,
        busy: &mut [bool],
        out: &mut Vec<u32>,
    ) {
        let (start, length) = (self.range.start, self.range.len());
        let eta = self.current_eta();
        let mut zeroed_weights: Vec<(usize, f64)> = Vec::with_capacity(2 * target_len);
        while out.len() < target_len {
            let total = self.weights.total();
            let point = rng.unit() * (total + eta * length as f64);
            let index = self.weights.find(point).filter(|_| point < total);
            let index = index.unwrap_or_else(|| rng.below(length));
            let weight = self.weights.get(index);
            // `index` came from either the weights or the uniform term. If that variable is busy, the loop
            // draws again; zeroing its weight makes sure that the loop terminates.
            if weight > 0.0 {
                zeroed_weights.push((index, weight));
                self.weights.set(index, 0.0);
            }
            if !std::mem::replace(&mut busy[start + index], true) {
                out.push((start + index) as u32);
            }
        }
        zeroed_weights.into_iter().for_each(|(index, weight)| self.weights.set(index, weight));
    }

    /// Returns η, the weight added to every variable, which is a fraction of the mean absolute change. If
    /// nothing has changed, the draw is uniform.
    fn current_eta(&self) -> f64 {
        match self.weights.total() {
            total if total > 0.0 => (self.eta * total / self.range.len() as f64).max(f64::MIN_POSITIVE),
            _ => 1.0,
        }
    }

    fn draw_cyclic(&mut self, target_len: usize, busy: &mut [bool], out: &mut Vec<u32>) {
        for _ in 0..2 * self.range.len() {
            if out.len() >= target_len {
                break;
            }
            let length = if self.sweep_order.is_empty() { self.range.len() } else { self.sweep_order.len() };
            let index = if self.policy == Policy::WorkingSet {
                strided_index(self.cursor, length)
            } else {
                self.cursor
            };
            let variable = match self.sweep_order.is_empty() {
                true => (self.range.start + index) as u32,
                false => self.sweep_order[index],
            };
            let is_deferred = self.deferred.contains(&variable);
            if !is_deferred && !std::mem::replace(&mut busy[variable as usize], true) {
                out.push(variable);
            }
            self.cursor += 1;
            if self.cursor >= length {
                self.cursor = 0;
                let was_first_sweep = self.is_first_sweep;
                self.end_sweep();
                if was_first_sweep {
                    break; // The next draw uses the priorities.
                }
            }
        }
    }

    /// Finishes a sweep over the current variables.
    fn end_sweep(&mut self) {
        if self.is_first_sweep {
            (self.is_first_sweep, self.sweep_order) = (false, Vec::new());
        }
        if self.policy != Policy::WorkingSet {
            return;
        }
        let sweep_change = std::mem::take(&mut self.sweep_change);
        if self.sweep_order.is_empty() {
            let active = (0..self.range.len()).filter(|index| self.flags[*index] & ACTIVE != 0);
            let active: Vec<u32> = active.map(|index| (self.range.start + index) as u32).collect();
            if active.len() * 2 < self.range.len() {
                (self.sweep_order, self.sweeps, self.first_sweep_change) = (active, 0, f64::INFINITY);
            }
            return;
        }
        self.sweeps += 1;
        if self.sweeps == 1 {
            self.first_sweep_change = sweep_change;
        } else if sweep_change <= SWEEP_TOLERANCE * self.first_sweep_change || self.sweeps >= MAX_SWEEPS {
            self.sweep_order = Vec::new();
        }
    }

    /// Records candidates that were drawn but not picked.
    pub(super) fn defer(&mut self, variables: impl Iterator<Item = u32>) {
        match self.policy {
            Policy::RoundRobin | Policy::WorkingSet => self.push_deferred(variables.collect()),
            Policy::Priority | Policy::Dependency => {
                let mut never_updated = Vec::new();
                for variable in variables {
                    let index = variable as usize - self.range.start;
                    match self.flags[index] & UPDATED {
                        0 => never_updated.push(variable), // Its priority is still unknown.
                        _ => self.skips[index] = self.skips[index].saturating_add(1),
                    }
                }
                self.push_deferred(never_updated);
            }
            Policy::All | Policy::Random => {}
        }
    }

    /// Puts `variables` at the front of the deferred queue, because they were drawn before its other entries.
    fn push_deferred(&mut self, variables: Vec<u32>) {
        variables.into_iter().rev().for_each(|variable| self.deferred.push_front(variable));
    }

    /// Records the change of a variable in this slice.
    pub(super) fn record_change(&mut self, change: &Change) {
        let index = change.variable as usize - self.range.start;
        let delta = (change.new - change.old).abs();
        if matches!(self.policy, Policy::Priority | Policy::Dependency) {
            self.weights.set(index, delta);
            self.skips[index] = 0;
            if self.checks_correlation && !self.is_first_sweep && index == self.cursor {
                self.cursor = (index + 1) % self.range.len();
            }
        }
        if let Some(flags) = self.flags.get_mut(index) {
            let is_active = change.new != 0.0 || delta != 0.0;
            *flags = UPDATED | u8::from(is_active);
            self.sweep_change += delta;
        }
    }

    /// Returns a candidate's precedence, which is constant for policies without priorities.
    pub(super) fn precedence(&self, variable: u32) -> Precedence {
        let index = variable as usize - self.range.start;
        let Some(skips) = self.skips.get(index).copied() else { return (0, 0.0) };
        let is_next = !self.is_first_sweep && index == self.cursor;
        match skips {
            _ if is_next || self.flags[index] & UPDATED == 0 => (TOP_PRECEDENCE, 0.0),
            MAX_SKIPS.. => (u16::from(skips), self.weights.get(index)),
            _ => (0, self.weights.get(index)),
        }
    }

    pub(super) fn range(&self) -> Range<usize> {
        self.range.clone()
    }

    /// Writes each variable's weight and packed flags to `variables`, and the shard's own state to `header`.
    pub(super) fn save(&self, variables: &mut [[f64; 2]], header: &mut [f64]) {
        for (index, numbers) in variables.iter_mut().enumerate() {
            let weight = if index < self.weights.len() { self.weights.get(index) } else { 0.0 };
            let number = |list: &[u8]| f64::from(list.get(index).copied().unwrap_or(0));
            *numbers = [weight, number(&self.flags) + SKIP_COUNT_UNIT * number(&self.skips)];
        }
        if !self.is_first_sweep {
            self.mark(variables, self.sweep_order.iter().copied(), IN_WORKING_SET);
        }
        self.mark(variables, self.deferred.iter().copied(), DEFERRED);
        for (index, variable) in self.deferred.iter().enumerate() {
            variables[*variable as usize - self.range.start][1] += QUEUE_POSITION_UNIT * index as f64;
        }
        let first_sweep_flag = f64::from(u8::from(self.is_first_sweep));
        let numbers = [
            first_sweep_flag,
            self.cursor as f64,
            self.sweeps as f64,
            self.sweep_change,
            self.first_sweep_change,
            1.0,
        ];
        header.copy_from_slice(&numbers);
    }

    fn mark(&self, variables: &mut [[f64; 2]], marked: impl Iterator<Item = u32>, flag: u8) {
        marked.for_each(|variable| variables[variable as usize - self.range.start][1] += f64::from(flag));
    }

    /// Restores a saved state. Does nothing if the header is not valid.
    pub(super) fn load(&mut self, variables: &[[f64; 2]], header: &[f64]) {
        let &[first_sweep_flag, cursor, sweeps, sweep_change, first_sweep_change, 1.0] = header else {
            return;
        };
        (self.sweeps, self.sweep_change, self.first_sweep_change) =
            (sweeps as u64, sweep_change, first_sweep_change);
        let indexed_variables = (self.range.start as u32..).zip(variables);
        let marked = |flag: u8| {
            indexed_variables.clone().filter(move |(_, [_, packed_flags])| flags(*packed_flags) & flag != 0)
        };
        let mut waiting: Vec<_> = marked(DEFERRED).collect();
        waiting.sort_by_key(|(_, [_, packed_flags])| (packed_flags / QUEUE_POSITION_UNIT) as u64);
        self.deferred = waiting.into_iter().map(|(variable, _)| variable).collect();
        if first_sweep_flag == 0.0 {
            self.is_first_sweep = false;
            self.sweep_order = marked(IN_WORKING_SET).map(|(variable, _)| variable).collect();
        }
        let length = if self.sweep_order.is_empty() { self.range.len() } else { self.sweep_order.len() };
        self.cursor = (cursor as usize).min(length.saturating_sub(1));
        for (index, [weight, packed_flags]) in variables.iter().enumerate() {
            if index < self.weights.len() {
                self.weights.set(index, *weight);
            }
            self.flags
                .get_mut(index)
                .into_iter()
                .for_each(|slot| *slot = flags(*packed_flags) & (ACTIVE | UPDATED));
            let skips = (packed_flags % QUEUE_POSITION_UNIT / SKIP_COUNT_UNIT) as u8;
            self.skips.get_mut(index).into_iter().for_each(|slot| *slot = skips);
        }
    }
}

/// Extracts the flags from a variable's saved value.
fn flags(packed_flags: f64) -> u8 {
    (packed_flags % SKIP_COUNT_UNIT) as u8
}

/// Returns the index visited at `position` in a permutation of `0..length` that keeps neighbors far apart,
/// because they are often correlated.
fn strided_index(position: usize, length: usize) -> usize {
    let mut step = (length as f64 * 0.618) as usize;
    while gcd(step.max(1), length) > 1 {
        step += 1;
    }
    (position as u128 * step.max(1) as u128 % length as u128) as usize
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
#[test]
fn strided_indices_form_a_permutation() {
    for length in 1..200 {
        let indices: std::collections::BTreeSet<usize> =
            (0..length).map(|position| strided_index(position, length)).collect();
        assert_eq!(indices.len(), length);
    }
}
