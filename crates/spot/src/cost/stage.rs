//! Migration at the same depth: none, intra-stage or inter-stage.

use super::row::{Row, Target};
use super::{CostModel, Stages};
use crate::hypergeometric::Chances;
use std::collections::BTreeMap;

/// Maximum number of victims for which per-stage probabilities are cached.
const MAX_CACHED_VICTIMS: u32 = 16;

/// The state after a prefix of the stages: the number of victims, the longest copy to a stage that is short
/// of machines, and the total copy time of stages without survivors. Times are stored as bits so that they
/// can be keys.
type PrefixState = (u32, u64, u64);

/// Cached terms for changes at the same depth. All targets with more pipelines share one entry, as do all
/// targets small enough to be unaffected by the preemptions.
#[derive(Clone, Debug, Default)]
pub(super) struct SameDepthCache {
    /// The probability that no active machine was preempted.
    untouched: Option<f64>,
    /// (Probability that no stage is short of machines, expected copy time), indexed by 1 + the number of
    /// machines a stage may lose. Index 0 is for targets with more pipelines.
    known: Vec<Option<(f64, f64)>>,
    /// `chances[(stage * side + open) * side + hit]`, side = victims + 1.
    chances: Vec<f64>,
}

impl SameDepthCache {
    pub(super) fn trim(&mut self) {
        self.chances = Vec::new();
    }
}

impl Row {
    /// Returns the mean cost of a change that keeps P.
    ///
    /// Let j_s be the number of victims in stage s. The change is free if D' = D and all j_s = 0. Regrouping
    /// suffices if D - j_s >= D' for all s. Otherwise the cost is R + max(longest copy to a stage that is
    /// short of machines, sum of copies of stages without survivors). With draining, no stage is lost and the
    /// sum is omitted.
    pub(super) fn same_stages_ms(&mut self, costs: &CostModel, to: &Target) -> f64 {
        let (have, want) = (self.from.pipelines, to.layout.pipelines);
        let class = if want > have { 0 } else { 1 + (have - want).min(self.lost) as usize };
        if self.same_depth.known.len() <= class {
            self.same_depth.known.resize(class + 1, None);
        }
        let known = self.same_depth.known[class];
        let (within, copies) = known.unwrap_or_else(|| self.lacking(costs, want));
        self.same_depth.known[class] = Some((within, copies));
        let none = if have == want { self.untouched(costs.chances()) } else { 0.0 };
        let intra = (within - none).max(0.0) * to.intra_ms;
        let lacking = 1.0 - within;
        if lacking <= 1e-12 { intra } else { intra + lacking * self.restart_ms(to) + copies }
    }

    fn untouched(&mut self, chances: &Chances) -> f64 {
        let (machines, lost, working) = (self.machines, self.lost, self.from.machines());
        let hit = || if lost == 0 { 1.0 } else { chances.hit(machines, working, lost, 0) };
        *self.same_depth.untouched.get_or_insert_with(hit)
    }

    /// Returns the probability that every stage keeps `want` machines, and the mean copy time over all sets
    /// of victims (zero for sets that leave no stage short).
    fn lacking(&mut self, costs: &CostModel, want: u32) -> (f64, f64) {
        let longest = |stages: &Stages| stages.longest_ms;
        let stages = costs.stages.get(&self.from.stages);
        if self.lost == 0 {
            let grows = want > self.from.pipelines;
            let copies = if grows { stages.map_or(0.0, longest) } else { 0.0 };
            return (if grows { 0.0 } else { 1.0 }, copies);
        }
        self.cache_probabilities(costs.chances());
        let limit = self.from.pipelines.checked_sub(want);
        let within = limit.map_or(0.0, |limit| self.all_within(costs.chances(), limit));
        let copies = match stages {
            Some(stages) if 1.0 - within > 1e-12 => self.copies_ms(costs, stages, want),
            _ => 0.0,
        };
        (within, copies)
    }

    /// Caches the per-stage probabilities if there are few victims.
    fn cache_probabilities(&mut self, chances: &Chances) {
        if self.lost > MAX_CACHED_VICTIMS || !self.same_depth.chances.is_empty() {
            return;
        }
        let side = self.lost + 1;
        let mut all = Vec::with_capacity((self.from.stages * side * side) as usize);
        for stage in 0..self.from.stages {
            let left = self.machines.saturating_sub(stage * self.from.pipelines);
            for remaining in 0..side {
                all.extend((0..side).map(|hit| chances.hit(left, self.from.pipelines, remaining, hit)));
            }
        }
        self.same_depth.chances = all;
    }

    /// Returns the probability that `stage` loses `hit` machines when `remaining` victims remain after the earlier
    /// stages.
    fn chance(&self, chances: &Chances, stage: usize, remaining: u32, hit: u32) -> f64 {
        if self.same_depth.chances.is_empty() {
            let left = self.machines.saturating_sub(stage as u32 * self.from.pipelines);
            return chances.hit(left, self.from.pipelines, remaining, hit);
        }
        let side = self.lost as usize + 1;
        self.same_depth.chances[(stage * side + remaining as usize) * side + hit as usize]
    }

    /// Returns the probability that no stage loses more than `limit` machines, as in [`Chances::all_within`].
    fn all_within(&self, chances: &Chances, limit: u32) -> f64 {
        // Distribution of the number of victims in the stages visited so far.
        let mut by_used = vec![0.0; self.lost as usize + 1];
        by_used[0] = 1.0;
        let mut next = by_used.clone();
        for stage in 0..self.from.stages as usize {
            next.fill(0.0);
            for (used, &probability) in by_used.iter().enumerate().filter(|(_, p)| **p > 0.0) {
                let remaining = self.lost - used as u32;
                for hit in 0..=limit.min(remaining) {
                    next[used + hit as usize] += probability * self.chance(chances, stage, remaining, hit);
                }
            }
            std::mem::swap(&mut by_used, &mut next);
        }
        by_used.iter().sum()
    }

    fn copies_ms(&self, costs: &CostModel, stages: &Stages, want: u32) -> f64 {
        if costs.hands_over || self.from.pipelines > self.lost {
            return self.copies_of_held_ms(costs.chances(), stages, want);
        }
        let mut states: BTreeMap<PrefixState, f64> = [((0, 0, 0), 1.0)].into();
        for (stage, &copy_ms) in stages.copy_ms.iter().enumerate() {
            let mut next = BTreeMap::new();
            for ((used, longest, orphaned), probability) in states {
                self.each_hit(costs.chances(), stage, used, |hit, chance| {
                    let (mut longest, mut orphaned) = (f64::from_bits(longest), f64::from_bits(orphaned));
                    if self.from.pipelines - hit < want {
                        longest = longest.max(copy_ms);
                    }
                    if self.from.pipelines == hit {
                        orphaned += copy_ms;
                    }
                    let key = (used + hit, longest.to_bits(), orphaned.to_bits());
                    *next.entry(key).or_insert(0.0) += probability * chance;
                });
            }
            states = next;
        }
        let time = |state: &PrefixState| f64::from_bits(state.1).max(f64::from_bits(state.2));
        states.iter().map(|(state, probability)| probability * time(state)).sum()
    }

    /// Returns the mean copy time when every stage has a surviving copy.
    fn copies_of_held_ms(&self, chances: &Chances, stages: &Stages, want: u32) -> f64 {
        let times = &stages.copy_times;
        // Indexed by victims so far, then by the longest copy.
        let mut states = vec![0.0; (self.lost as usize + 1) * times.len()];
        states[0] = 1.0;
        let mut next = states.clone();
        for (stage, &time) in stages.copy_time.iter().enumerate() {
            next.fill(0.0);
            for (at, &probability) in states.iter().enumerate().filter(|(_, p)| **p > 0.0) {
                let (used, longest) = (at / times.len(), at % times.len());
                self.each_hit(chances, stage, used as u32, |hit, chance| {
                    let lacks = self.from.pipelines - hit < want;
                    let longest = if lacks { longest.max(time) } else { longest };
                    next[(used + hit as usize) * times.len() + longest] += probability * chance;
                });
            }
            std::mem::swap(&mut states, &mut next);
        }
        states.iter().enumerate().map(|(at, probability)| probability * times[at % times.len()]).sum()
    }

    /// Calls `each` with every victim count of `stage` and its probability, given `used` victims in earlier
    /// stages.
    fn each_hit(&self, chances: &Chances, stage: usize, used: u32, mut each: impl FnMut(u32, f64)) {
        let remaining = self.lost - used;
        for hit in 0..=self.from.pipelines.min(remaining) {
            let chance = self.chance(chances, stage, remaining, hit);
            if chance != 0.0 {
                each(hit, chance);
            }
        }
    }
}
