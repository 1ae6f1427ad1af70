//! The cost of migrating to pipelines with a different number of stages. Parcae's model charges only for
//! fetching the layers that the machine of the *last* new stage lacks.
//!
//! The new stages are assigned in order, each to the unassigned surviving machine that already holds most of
//! its layers. The fetch time depends only on the two depths and on how many machines survive in the last old
//! stages, so it is cached.

use super::SourceCosts;
use crate::cost::{CostModel, StageTable};
use crate::hypergeometric::Hypergeometric;
use std::collections::HashMap;
use std::ops::Range;

/// Number of *tracked* stages: the last stages of the old layout, for which the number of preempted machines
/// is modeled exactly. The earlier stages are assumed to keep enough machines.
const TRACKED_STAGES: usize = 3;

/// Maximum size of the dense cache for one pair of depths.
const MAX_DENSE_CACHE: usize = 4096;

/// One possible outcome: the number of preempted machines in each tracked stage (padded with zeros), and its
/// probability.
#[derive(Clone, Copy, Debug)]
pub(super) struct VictimPattern {
    lost: [u32; TRACKED_STAGES],
    probability: f64,
}

/// Cached fetch times, keyed by (old depth, new depth, old pipelines capped at the new depth).
#[derive(Clone, Debug, Default)]
pub(crate) struct FetchCache(HashMap<(u32, u32, u32), FetchTimes>);

#[derive(Clone, Debug)]
struct FetchTimes {
    /// Index of the first tracked stage.
    first_tracked: usize,
    /// Maximum number of new stages that overlap one old stage.
    max_overlaps: u32,
    /// The number of survivors in a tracked stage above which the fetch time no longer changes.
    max_useful: u32,
    /// The assignment of the new stages that overlap no tracked stage.
    assignment: Assignment,
    /// Cached fetch times. The index has one digit in base `max_useful + 1` per tracked stage, which is that
    /// stage's number of survivors. Indices from [`MAX_DENSE_CACHE`] on are stored in `overflow`.
    cached: Vec<f64>,
    overflow: HashMap<usize, f64>,
}

/// A partial assignment of new stages to surviving machines.
#[derive(Clone, Debug)]
struct Assignment {
    /// The number of surviving machines in each old stage that have no new stage yet.
    free: Vec<u32>,
    /// Number of new stages assigned.
    count: usize,
    /// The first old stage that overlaps the next new stage.
    first_overlapping: usize,
    /// The first old stage with a free machine.
    first_free: usize,
}

impl SourceCosts {
    /// Returns the mean fetch time for `new`, whose depth has index `depth_index` in the cost model.
    pub(super) fn fetch_ms(
        &mut self,
        costs: &CostModel,
        fetches: &mut FetchCache,
        old: &StageTable,
        new: &StageTable,
        depth_index: usize,
    ) -> f64 {
        if self.fetch_ms.is_empty() {
            self.fetch_ms = vec![f64::NAN; costs.stages.len()];
        }
        if self.fetch_ms[depth_index].is_nan() {
            self.fetch_ms[depth_index] = self.mean_fetch_ms(costs, fetches, old, new);
        }
        self.fetch_ms[depth_index]
    }

    fn mean_fetch_ms(
        &mut self,
        costs: &CostModel,
        fetches: &mut FetchCache,
        old: &StageTable,
        new: &StageTable,
    ) -> f64 {
        let replicas = self.from.pipelines;
        let fetch = fetches.get_or_insert(old, new, replicas);
        // If every stage is certain to keep as many machines as the new stages need from it, the preemptions
        // do not affect the fetch time.
        if self.lost == 0 || replicas.saturating_sub(self.lost) >= fetch.max_overlaps {
            return fetch.time_ms(costs, old, new, replicas, [0; TRACKED_STAGES]);
        }
        if self.patterns.is_empty() {
            self.patterns = self.patterns(costs.hypergeometric());
        }
        let mut sums = [0.0; TRACKED_STAGES]; // Nested partial sums, one per tracked stage.
        let mut previous = self.patterns.first().map_or([0; TRACKED_STAGES], |pattern| pattern.lost);
        for pattern in &self.patterns {
            let common_prefix = pattern
                .lost
                .iter()
                .zip(&previous)
                .take_while(|(current, previous)| current == previous)
                .count();
            for level in ((common_prefix + 1)..TRACKED_STAGES).rev() {
                sums[level - 1] += std::mem::take(&mut sums[level]);
            }
            sums[TRACKED_STAGES - 1] +=
                pattern.probability * fetch.time_ms(costs, old, new, replicas, pattern.lost);
            previous = pattern.lost;
        }
        sums.into_iter().rev().fold(0.0, |inner, sum| sum + inner)
    }

    /// Enumerates the ways in which the preemptions can fall on the tracked stages.
    fn patterns(&self, hypergeometric: &Hypergeometric) -> Vec<VictimPattern> {
        let mut patterns =
            vec![(VictimPattern { lost: [0; TRACKED_STAGES], probability: 1.0 }, self.machines, self.lost)];
        let replicas = self.from.pipelines;
        for level in 0..TRACKED_STAGES.min(self.from.stages as usize) {
            let mut next = Vec::with_capacity(4 * patterns.len());
            for (pattern, total, unplaced) in patterns {
                for stage_lost in 0..=replicas.min(unplaced) {
                    let probability = hypergeometric.pmf(total, replicas, unplaced, stage_lost);
                    if probability * pattern.probability < 1e-9 {
                        continue;
                    }
                    let mut lost = pattern.lost;
                    lost[level] = stage_lost;
                    let pattern = VictimPattern { lost, probability: pattern.probability * probability };
                    next.push((pattern, total.saturating_sub(replicas), unplaced - stage_lost));
                }
            }
            patterns = next;
        }
        patterns.into_iter().map(|(pattern, ..)| pattern).collect()
    }
}

/// Returns the number of new stages that overlap `layers`.
fn overlapping(layers: &Range<usize>, new: &StageTable) -> u32 {
    new.layer_ranges.iter().filter(|other| other.start < layers.end && layers.start < other.end).count()
        as u32
}

impl FetchCache {
    fn get_or_insert(&mut self, old: &StageTable, new: &StageTable, replicas: u32) -> &mut FetchTimes {
        // Each new stage needs at most one machine, so further replicas do not change the result.
        let replicas = replicas.min(new.layer_ranges.len() as u32);
        let key = (old.layer_ranges.len() as u32, new.layer_ranges.len() as u32, replicas);
        self.0.entry(key).or_insert_with(|| FetchTimes::new(old, new, replicas))
    }
}

impl FetchTimes {
    fn new(old: &StageTable, new: &StageTable, replicas: u32) -> FetchTimes {
        let first_tracked = old.layer_ranges.len().saturating_sub(TRACKED_STAGES);
        let max_overlaps = old.layer_ranges.iter().map(|layers| overlapping(layers, new)).max().unwrap_or(0);
        // The untracked stages are assumed to supply machines for the new stages that overlap them. A tracked
        // stage therefore needs no more survivors than there are new stages that overlap the tracked stages.
        let end = old.layer_ranges.last().map_or(0, |last| last.end);
        let max_useful =
            replicas.min(max_overlaps.max(overlapping(&(old.layer_ranges[first_tracked].start..end), new)));
        let mut assignment = Assignment {
            free: vec![replicas; old.layer_ranges.len()],
            count: 0,
            first_overlapping: 0,
            first_free: 0,
        };
        while new
            .layer_ranges
            .get(assignment.count)
            .is_some_and(|layers| layers.end <= old.layer_ranges[first_tracked].start)
        {
            match assignment.next(old, new) {
                Some(stage) if stage < first_tracked => assignment.assign(Some(stage)),
                _ => break,
            }
        }
        let cases = (max_useful as usize + 1).pow(TRACKED_STAGES.min(old.layer_ranges.len()) as u32);
        FetchTimes {
            first_tracked,
            max_overlaps,
            max_useful,
            assignment,
            cached: vec![f64::NAN; cases.min(MAX_DENSE_CACHE)],
            overflow: HashMap::new(),
        }
    }

    /// Returns the fetch time when tracked stage i has lost `lost[i]` of its `replicas` machines.
    fn time_ms(
        &mut self,
        costs: &CostModel,
        old: &StageTable,
        new: &StageTable,
        replicas: u32,
        lost: [u32; TRACKED_STAGES],
    ) -> f64 {
        let tracked = old.layer_ranges.len() - self.first_tracked;
        let max_useful = self.max_useful;
        let survivors = |lost: u32| (replicas - lost).min(max_useful);
        let append_digit =
            |key: usize, &lost: &u32| key * (max_useful as usize + 1) + survivors(lost) as usize;
        let key = lost[..tracked].iter().fold(0, append_digit);
        let cached = match self.cached.get_mut(key) {
            Some(cached) => cached,
            None => self.overflow.entry(key).or_insert(f64::NAN),
        };
        if cached.is_nan() {
            let mut assignment = self.assignment.clone();
            for (free, lost) in assignment.free[self.first_tracked..].iter_mut().zip(lost) {
                *free = survivors(lost);
            }
            *cached = costs.last_fetch_ms(old, new, assignment);
        }
        *cached
    }
}

impl Assignment {
    /// Returns the old stage that supplies a machine for the next new stage, if any machine is free.
    fn next(&mut self, old: &StageTable, new: &StageTable) -> Option<usize> {
        let layers = &new.layer_ranges[self.count];
        while self.first_overlapping < self.free.len()
            && old.layer_ranges[self.first_overlapping].end <= layers.start
        {
            self.first_overlapping += 1;
        }
        let overlap = |stage: usize| {
            let (a, b) = (&old.layer_ranges[stage], layers);
            a.end.min(b.end).saturating_sub(a.start.max(b.start))
        };
        let overlapping = (self.first_overlapping..self.free.len())
            .take_while(|&stage| old.layer_ranges[stage].start < layers.end);
        let overlapping = overlapping.filter(|&stage| self.free[stage] > 0 && overlap(stage) > 0);
        let best = overlapping.max_by_key(|&stage| (overlap(stage), std::cmp::Reverse(stage)));
        while self.first_free < self.free.len() && self.free[self.first_free] == 0 {
            self.first_free += 1;
        }
        best.or((self.first_free < self.free.len()).then_some(self.first_free))
    }

    /// Assigns the next new stage to a machine of `stage`.
    fn assign(&mut self, stage: Option<usize>) {
        if let Some(stage) = stage {
            self.free[stage] -= 1;
        }
        self.count += 1;
    }
}

impl CostModel {
    /// Completes the assignment and returns the time to fetch the layers that the last stage's machine lacks.
    fn last_fetch_ms(&self, old: &StageTable, new: &StageTable, mut assignment: Assignment) -> f64 {
        let mut source_stage = None;
        while assignment.count < new.layer_ranges.len() {
            source_stage = assignment.next(old, new);
            assignment.assign(source_stage);
        }
        let Some(last) = new.layer_ranges.last() else { return 0.0 };
        let missing = last
            .clone()
            .filter(|layer| !source_stage.is_some_and(|stage| old.layer_ranges[stage].contains(layer)));
        let parameters: f64 = missing.map(|layer| self.profile().layers[layer]).sum();
        self.profile().network.transfer_ms(parameters * self.profile().bytes_per_parameter)
    }
}
