//! Migration to a different depth. The published model charges only for fetching the layers that the *last*
//! new stage lacks.
//!
//! Each new stage, in order, goes to the free survivor that already holds most of its layers. The fetch time
//! depends only on the two depths and the survivors of the last old stages, so it is cached.

use super::row::Row;
use super::{CostModel, Stages};
use crate::hypergeometric::Chances;
use std::collections::HashMap;
use std::ops::Range;

/// Number of final stages whose victims are tracked exactly. Other replicated stages are assumed to keep a
/// machine.
const TRACKED_STAGES: usize = 3;

/// Maximum size of the dense cache for one pair of depths.
const MAX_DENSE_CACHE: usize = 4096;

/// The number of victims in each tracked stage (padded with zeros) and its probability.
#[derive(Clone, Copy, Debug)]
pub(super) struct VictimPattern {
    lost: [u32; TRACKED_STAGES],
    probability: f64,
}

/// Cached fetch times, keyed by (old depth, new depth, old pipelines capped at the new depth).
#[derive(Clone, Debug, Default)]
pub(crate) struct Fetches(HashMap<(u32, u32, u32), Fetch>);

#[derive(Clone, Debug)]
struct Fetch {
    /// Index of the first tracked stage.
    first: usize,
    /// Maximum number of new stages that overlap one old stage.
    wanted: u32,
    /// Survivor count above which the result no longer changes.
    enough: u32,
    /// The assignment of the new stages that overlap no tracked stage.
    assignment: Assignment,
    /// Fetch times indexed by the tracked stages' survivor counts in base `enough + 1`. Indices from [`MAX_DENSE_CACHE`]
    /// on are stored in `overflow`.
    known: Vec<f64>,
    overflow: HashMap<usize, f64>,
}

/// A partial assignment of new stages to surviving machines.
#[derive(Clone, Debug)]
struct Assignment {
    /// Free machines of each old stage.
    free: Vec<u32>,
    /// Number of new stages assigned.
    count: usize,
    /// The first old stage that overlaps the next new stage.
    near: usize,
    /// The first old stage with a free machine.
    lowest: usize,
}

impl Row {
    /// Returns the mean fetch time for `new`, whose depth has index `at` in the cost model.
    pub(super) fn fetch_ms(
        &mut self,
        costs: &CostModel,
        fetches: &mut Fetches,
        old: &Stages,
        new: &Stages,
        at: usize,
    ) -> f64 {
        if self.fetch_ms.is_empty() {
            self.fetch_ms = vec![f64::NAN; costs.stages.len()];
        }
        if self.fetch_ms[at].is_nan() {
            self.fetch_ms[at] = self.fetch_mean(costs, fetches, old, new);
        }
        self.fetch_ms[at]
    }

    fn fetch_mean(&mut self, costs: &CostModel, fetches: &mut Fetches, old: &Stages, new: &Stages) -> f64 {
        let have = self.from.pipelines;
        let fetch = fetches.get_or_insert(old, new, have);
        // No set of victims can leave a stage with fewer machines than the new stages need from it.
        if self.lost == 0 || have.saturating_sub(self.lost) >= fetch.wanted {
            return fetch.ms(costs, old, new, have, [0; TRACKED_STAGES]);
        }
        if self.patterns.is_empty() {
            self.patterns = self.patterns(costs.chances());
        }
        let mut sums = [0.0; TRACKED_STAGES]; // Nested partial sums, one per tracked stage.
        let mut before = self.patterns.first().map_or([0; TRACKED_STAGES], |pattern| pattern.lost);
        for pattern in &self.patterns {
            let same = pattern.lost.iter().zip(&before).take_while(|(now, before)| now == before).count();
            for level in ((same + 1)..TRACKED_STAGES).rev() {
                sums[level - 1] += std::mem::take(&mut sums[level]);
            }
            sums[TRACKED_STAGES - 1] += pattern.probability * fetch.ms(costs, old, new, have, pattern.lost);
            before = pattern.lost;
        }
        sums.into_iter().rev().fold(0.0, |inner, sum| sum + inner)
    }

    /// Enumerates the victim patterns of the tracked stages.
    fn patterns(&self, chances: &Chances) -> Vec<VictimPattern> {
        let mut patterns =
            vec![(VictimPattern { lost: [0; TRACKED_STAGES], probability: 1.0 }, self.machines, self.lost)];
        let have = self.from.pipelines;
        for level in 0..TRACKED_STAGES.min(self.from.stages as usize) {
            let mut next = Vec::with_capacity(4 * patterns.len());
            for (pattern, total, open) in patterns {
                for hit in 0..=have.min(open) {
                    let probability = chances.hit(total, have, open, hit);
                    if probability * pattern.probability < 1e-9 {
                        continue;
                    }
                    let mut lost = pattern.lost;
                    lost[level] = hit;
                    let pattern = VictimPattern { lost, probability: pattern.probability * probability };
                    next.push((pattern, total.saturating_sub(have), open - hit));
                }
            }
            patterns = next;
        }
        patterns.into_iter().map(|(pattern, ..)| pattern).collect()
    }
}

/// Returns the number of new stages that overlap `layers`.
fn overlapping(layers: &Range<usize>, new: &Stages) -> u32 {
    new.cut.iter().filter(|other| other.start < layers.end && layers.start < other.end).count() as u32
}

impl Fetches {
    fn get_or_insert(&mut self, old: &Stages, new: &Stages, have: u32) -> &mut Fetch {
        // At most one machine is needed per new stage.
        let have = have.min(new.cut.len() as u32);
        let key = (old.cut.len() as u32, new.cut.len() as u32, have);
        self.0.entry(key).or_insert_with(|| Fetch::new(old, new, have))
    }
}

impl Fetch {
    fn new(old: &Stages, new: &Stages, have: u32) -> Fetch {
        let first = old.cut.len().saturating_sub(TRACKED_STAGES);
        let wanted = old.cut.iter().map(|layers| overlapping(layers, new)).max().unwrap_or(0);
        // If the untracked stages can supply their overlapping new stages, a tracked stage supplies only the
        // new stages that overlap the tracked ones.
        let end = old.cut.last().map_or(0, |last| last.end);
        let enough = have.min(wanted.max(overlapping(&(old.cut[first].start..end), new)));
        let mut assignment = Assignment { free: vec![have; old.cut.len()], count: 0, near: 0, lowest: 0 };
        while new.cut.get(assignment.count).is_some_and(|layers| layers.end <= old.cut[first].start) {
            match assignment.next(old, new) {
                Some(stage) if stage < first => assignment.assign(Some(stage)),
                _ => break,
            }
        }
        let cases = (enough as usize + 1).pow(TRACKED_STAGES.min(old.cut.len()) as u32);
        Fetch {
            first,
            wanted,
            enough,
            assignment,
            known: vec![f64::NAN; cases.min(MAX_DENSE_CACHE)],
            overflow: HashMap::new(),
        }
    }

    /// Returns the fetch time when tracked stage i has lost `lost[i]` of its `have` machines.
    fn ms(
        &mut self,
        costs: &CostModel,
        old: &Stages,
        new: &Stages,
        have: u32,
        lost: [u32; TRACKED_STAGES],
    ) -> f64 {
        let tracked = old.cut.len() - self.first;
        let enough = self.enough;
        let left = |lost: u32| (have - lost).min(enough);
        let code = |at: usize, &lost: &u32| at * (enough as usize + 1) + left(lost) as usize;
        let at = lost[..tracked].iter().fold(0, code);
        let known = match self.known.get_mut(at) {
            Some(known) => known,
            None => self.overflow.entry(at).or_insert(f64::NAN),
        };
        if known.is_nan() {
            let mut assignment = self.assignment.clone();
            for (free, lost) in assignment.free[self.first..].iter_mut().zip(lost) {
                *free = left(lost);
            }
            *known = costs.last_fetch_ms(old, new, assignment);
        }
        *known
    }
}

impl Assignment {
    /// Returns the old stage that supplies a machine for the next new stage, if any machine is free.
    fn next(&mut self, old: &Stages, new: &Stages) -> Option<usize> {
        let layers = &new.cut[self.count];
        while self.near < self.free.len() && old.cut[self.near].end <= layers.start {
            self.near += 1;
        }
        let overlap = |stage: usize| {
            let (a, b) = (&old.cut[stage], layers);
            a.end.min(b.end).saturating_sub(a.start.max(b.start))
        };
        let overlapping = (self.near..self.free.len()).take_while(|&stage| old.cut[stage].start < layers.end);
        let overlapping = overlapping.filter(|&stage| self.free[stage] > 0 && overlap(stage) > 0);
        let best = overlapping.max_by_key(|&stage| (overlap(stage), std::cmp::Reverse(stage)));
        while self.lowest < self.free.len() && self.free[self.lowest] == 0 {
            self.lowest += 1;
        }
        best.or((self.lowest < self.free.len()).then_some(self.lowest))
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
    fn last_fetch_ms(&self, old: &Stages, new: &Stages, mut assignment: Assignment) -> f64 {
        let mut held = None;
        while assignment.count < new.cut.len() {
            held = assignment.next(old, new);
            assignment.assign(held);
        }
        let Some(last) = new.cut.last() else { return 0.0 };
        let missing = last.clone().filter(|layer| !held.is_some_and(|stage| old.cut[stage].contains(layer)));
        let parameters: f64 = missing.map(|layer| self.profile().layers[layer]).sum();
        self.profile().network.transfer_ms(parameters * self.profile().bytes_per_parameter)
    }
}
