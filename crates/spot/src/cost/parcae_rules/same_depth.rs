//! The cost, in Parcae's model, of a change that keeps the number of stages per pipeline. Such a change is
//! free, only regroups the surviving machines (*intra-stage*), or copies stages to other machines
//! (*inter-stage*). A *victim* is a preempted machine.

use super::{SourceCosts, TargetCosts};
use crate::cost::{CostModel, StageTable};
use crate::hypergeometric::Hypergeometric;
use std::collections::BTreeMap;

/// Maximum number of victims for which per-stage probabilities are cached.
const MAX_CACHED_VICTIMS: u32 = 16;

/// The state of the dynamic program after the first few stages: the number of victims, the longest copy to a
/// stage that is short of machines, and the total copy time of stages without survivors. The times are stored
/// as the bits of an `f64` so that the state can be a map key.
type PrefixState = (u32, u64, u64);

/// Cached terms for changes from one layout to target layouts of the same depth. All targets with more
/// pipelines share one entry, as do all targets small enough to be unaffected by the preemptions.
#[derive(Clone, Debug, Default)]
pub(super) struct SameDepthCache {
    /// The cached probability that all preempted machines were spares.
    layout_intact_probability: Option<f64>,
    /// Cached results of `SourceCosts::shortage`: the probability that no stage is short of machines, and the
    /// expected copy time. The index is 1 + the number of machines that a stage may lose. Index 0 is for
    /// targets with more pipelines.
    cached: Vec<Option<(f64, f64)>>,
    /// Cached results of `SourceCosts::stage_lost_probability`, at index `(stage * n + remaining) * n +
    /// stage_lost`, where n is the number of victims plus 1.
    probabilities: Vec<f64>,
}

impl SameDepthCache {
    pub(super) fn trim(&mut self) {
        self.probabilities = Vec::new();
    }
}

impl SourceCosts {
    /// Returns the mean cost of a change from D to D' pipelines of the same depth.
    ///
    /// Let j_s be the number of victims in stage s. The change is free if D' = D and all j_s = 0. Regrouping
    /// suffices if D - j_s >= D' for all s. Otherwise the cost is the restart time plus the larger of two
    /// times: the longest copy to a stage that is short of machines, and the sum of the copies of stages
    /// without survivors. With draining, no stage is lost and that sum is omitted.
    pub(super) fn same_depth_ms(&mut self, costs: &CostModel, to: &TargetCosts) -> f64 {
        let (old_pipelines, new_pipelines) = (self.from.pipelines, to.layout.pipelines);
        let cache_index = if new_pipelines > old_pipelines {
            0
        } else {
            1 + (old_pipelines - new_pipelines).min(self.lost) as usize
        };
        if self.same_depth.cached.len() <= cache_index {
            self.same_depth.cached.resize(cache_index + 1, None);
        }
        let cached = self.same_depth.cached[cache_index];
        let (all_stages_suffice, copy_ms) = cached.unwrap_or_else(|| self.shortage(costs, new_pipelines));
        self.same_depth.cached[cache_index] = Some((all_stages_suffice, copy_ms));
        let unchanged = if old_pipelines == new_pipelines {
            self.layout_intact_probability(costs.hypergeometric())
        } else {
            0.0
        };
        let intra = (all_stages_suffice - unchanged).max(0.0) * to.intra_ms;
        let shortage = 1.0 - all_stages_suffice;
        if shortage <= 1e-12 { intra } else { intra + shortage * self.restart_ms(to) + copy_ms }
    }

    fn layout_intact_probability(&mut self, hypergeometric: &Hypergeometric) -> f64 {
        let (machines, lost, active) = (self.machines, self.lost, self.from.machines());
        let compute = || if lost == 0 { 1.0 } else { hypergeometric.pmf(machines, active, lost, 0) };
        *self.same_depth.layout_intact_probability.get_or_insert_with(compute)
    }

    /// Returns the probability that every stage keeps `new_pipelines` machines, and the mean copy time over
    /// all sets of victims (zero for sets that leave no stage short).
    fn shortage(&mut self, costs: &CostModel, new_pipelines: u32) -> (f64, f64) {
        let max_copy_ms = |stages: &StageTable| stages.max_copy_ms;
        let stages = costs.stages.get(&self.from.stages);
        if self.lost == 0 {
            let grows = new_pipelines > self.from.pipelines;
            let copy_ms = if grows { stages.map_or(0.0, max_copy_ms) } else { 0.0 };
            return (if grows { 0.0 } else { 1.0 }, copy_ms);
        }
        self.cache_probabilities(costs.hypergeometric());
        let limit = self.from.pipelines.checked_sub(new_pipelines);
        let no_shortage_probability =
            limit.map_or(0.0, |limit| self.probability_within_limits(costs.hypergeometric(), limit));
        let copy_ms = match stages {
            Some(stages) if 1.0 - no_shortage_probability > 1e-12 => {
                self.mean_copy_ms(costs, stages, new_pipelines)
            }
            _ => 0.0,
        };
        (no_shortage_probability, copy_ms)
    }

    /// Caches the per-stage probabilities if there are few victims.
    fn cache_probabilities(&mut self, hypergeometric: &Hypergeometric) {
        if self.lost > MAX_CACHED_VICTIMS || !self.same_depth.probabilities.is_empty() {
            return;
        }
        let victim_counts = self.lost + 1;
        let mut table = Vec::with_capacity((self.from.stages * victim_counts * victim_counts) as usize);
        for stage in 0..self.from.stages {
            let unvisited = self.machines.saturating_sub(stage * self.from.pipelines);
            for remaining in 0..victim_counts {
                table.extend((0..victim_counts).map(|stage_lost| {
                    hypergeometric.pmf(unvisited, self.from.pipelines, remaining, stage_lost)
                }));
            }
        }
        self.same_depth.probabilities = table;
    }

    /// Returns the probability that `stage` loses `stage_lost` machines when `remaining` victims remain after
    /// the earlier stages.
    fn stage_lost_probability(
        &self,
        hypergeometric: &Hypergeometric,
        stage: usize,
        remaining: u32,
        stage_lost: u32,
    ) -> f64 {
        if self.same_depth.probabilities.is_empty() {
            let unvisited = self.machines.saturating_sub(stage as u32 * self.from.pipelines);
            return hypergeometric.pmf(unvisited, self.from.pipelines, remaining, stage_lost);
        }
        let victim_counts = self.lost as usize + 1;
        self.same_depth.probabilities
            [(stage * victim_counts + remaining as usize) * victim_counts + stage_lost as usize]
    }

    /// Returns the probability that no stage loses more than `limit` machines, as in
    /// [`Hypergeometric::probability_within_limits`].
    fn probability_within_limits(&self, hypergeometric: &Hypergeometric, limit: u32) -> f64 {
        // The distribution of the number of victims in the stages visited so far.
        let mut by_victims = vec![0.0; self.lost as usize + 1];
        by_victims[0] = 1.0;
        let mut next = by_victims.clone();
        for stage in 0..self.from.stages as usize {
            next.fill(0.0);
            for (victims, &probability) in by_victims.iter().enumerate().filter(|(_, p)| **p > 0.0) {
                let remaining = self.lost - victims as u32;
                for stage_lost in 0..=limit.min(remaining) {
                    next[victims + stage_lost as usize] += probability
                        * self.stage_lost_probability(hypergeometric, stage, remaining, stage_lost);
                }
            }
            std::mem::swap(&mut by_victims, &mut next);
        }
        by_victims.iter().sum()
    }

    fn mean_copy_ms(&self, costs: &CostModel, stages: &StageTable, new_pipelines: u32) -> f64 {
        if costs.drains || self.from.pipelines > self.lost {
            return self.copies_from_survivors_ms(costs.hypergeometric(), stages, new_pipelines);
        }
        let mut states: BTreeMap<PrefixState, f64> = [((0, 0, 0), 1.0)].into();
        for (stage, &copy_ms) in stages.copy_ms.iter().enumerate() {
            let mut next = BTreeMap::new();
            for ((victims, longest, orphaned), probability) in states {
                self.for_each_victim_count(
                    costs.hypergeometric(),
                    stage,
                    victims,
                    |stage_lost, conditional| {
                        let (mut longest, mut orphaned) = (f64::from_bits(longest), f64::from_bits(orphaned));
                        if self.from.pipelines - stage_lost < new_pipelines {
                            longest = longest.max(copy_ms);
                        }
                        if self.from.pipelines == stage_lost {
                            orphaned += copy_ms;
                        }
                        let key = (victims + stage_lost, longest.to_bits(), orphaned.to_bits());
                        *next.entry(key).or_insert(0.0) += probability * conditional;
                    },
                );
            }
            states = next;
        }
        let time = |state: &PrefixState| f64::from_bits(state.1).max(f64::from_bits(state.2));
        states.iter().map(|(state, probability)| probability * time(state)).sum()
    }

    /// Returns the mean copy time when every stage has a surviving copy.
    fn copies_from_survivors_ms(
        &self,
        hypergeometric: &Hypergeometric,
        stages: &StageTable,
        new_pipelines: u32,
    ) -> f64 {
        let times = &stages.copy_times;
        // `states` holds the probability of each combination of the number of victims so far and the longest
        // copy so far, indexed in that order.
        let mut states = vec![0.0; (self.lost as usize + 1) * times.len()];
        states[0] = 1.0;
        let mut next = states.clone();
        for (stage, &time) in stages.copy_time_index.iter().enumerate() {
            next.fill(0.0);
            for (state, &probability) in states.iter().enumerate().filter(|(_, p)| **p > 0.0) {
                let (victims, longest) = (state / times.len(), state % times.len());
                self.for_each_victim_count(
                    hypergeometric,
                    stage,
                    victims as u32,
                    |stage_lost, conditional| {
                        let is_short = self.from.pipelines - stage_lost < new_pipelines;
                        let longest = if is_short { longest.max(time) } else { longest };
                        next[(victims + stage_lost as usize) * times.len() + longest] +=
                            probability * conditional;
                    },
                );
            }
            std::mem::swap(&mut states, &mut next);
        }
        states.iter().enumerate().map(|(state, probability)| probability * times[state % times.len()]).sum()
    }

    /// Calls `visit` with every victim count of `stage` and its probability, given `victims` victims in
    /// earlier stages.
    fn for_each_victim_count(
        &self,
        hypergeometric: &Hypergeometric,
        stage: usize,
        victims: u32,
        mut visit: impl FnMut(u32, f64),
    ) {
        let remaining = self.lost - victims;
        for stage_lost in 0..=self.from.pipelines.min(remaining) {
            let conditional = self.stage_lost_probability(hypergeometric, stage, remaining, stage_lost);
            if conditional != 0.0 {
                visit(stage_lost, conditional);
            }
        }
    }
}
