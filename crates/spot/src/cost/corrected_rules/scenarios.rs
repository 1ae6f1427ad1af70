//! The preemption scenarios over which migration costs are averaged.
//!
//! A *pattern* says how the preempted machines are spread over the stages, for example "one stage loses two
//! machines and another loses one". A *scenario* also says which stages those are.

use crate::hypergeometric::Chances;
use crate::{Layout, Run};

/// Patterns are enumerated if at most this many active machines are preempted, and sampled otherwise.
const MAX_ENUMERATED: u32 = 8;
/// Number of scenarios kept, whether enumerated or sampled.
const MAX_SCENARIOS: usize = 4;
/// A number of preempted active machines is ignored if its probability is below this value.
const NEGLIGIBLE: f64 = 1e-6;

/// A set of survivors and its probability.
#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) probability: f64,
    /// Number of active machines preempted.
    pub(super) hit: u32,
    /// Surviving machines in each stage.
    pub(super) survivors: Vec<u32>,
}

/// Returns each possible number of preempted machines that were active in `from`, with its probability, when
/// `lost` of `machines` are preempted uniformly at random. The probabilities sum to 1.
pub(super) fn hits(chances: &Chances, machines: u32, lost: u32, from: Layout) -> Vec<(u32, f64)> {
    let active = from.machines().min(machines);
    let lost = lost.min(machines);
    let probabilities = (0..=lost.min(active)).map(|hit| (hit, chances.hit(machines, active, lost, hit)));
    let mut hits: Vec<(u32, f64)> = probabilities.filter(|hit| hit.1 >= NEGLIGIBLE).collect();
    let total: f64 = hits.iter().map(|hit| hit.1).sum();
    hits.iter_mut().for_each(|hit| hit.1 /= total);
    hits
}

/// Returns the scenarios in which `from` loses `hit` machines.
pub(super) fn scenarios(chances: &Chances, hit: u32, from: Layout) -> Vec<Scenario> {
    let hit = hit.min(from.machines());
    let patterns = if hit <= MAX_ENUMERATED {
        enumerate_scenarios(chances, from, hit)
    } else {
        sample_scenarios(from, hit)
    };
    patterns.into_iter().map(|(probability, survivors)| Scenario { probability, hit, survivors }).collect()
}

/// Returns the most likely scenarios in which `from` loses `hit` machines, as (probability, survivors per
/// stage). The probabilities are exact for the patterns and are normalized to sum to 1. The stages that each
/// pattern affects are sampled with a fixed seed.
fn enumerate_scenarios(chances: &Chances, from: Layout, hit: u32) -> Vec<(f64, Vec<u32>)> {
    let runs: Vec<Run> = from.runs().collect();
    let mut patterns = match runs.as_slice() {
        [] => vec![(1.0, Vec::new())],
        [run] => victim_patterns(chances, *run, hit),
        [first, rest @ ..] => {
            let other = rest[0];
            let min_in_first = hit.saturating_sub(other.machines());
            let split = |in_first: u32| {
                let probability = chances.hit(from.machines(), first.machines(), hit, in_first);
                let others = victim_patterns(chances, other, hit - in_first);
                let combine = move |(a, first_survivors): (f64, Vec<u32>)| {
                    others.clone().into_iter().map(move |(b, other_survivors)| {
                        (probability * a * b, [&first_survivors[..], &other_survivors].concat())
                    })
                };
                victim_patterns(chances, *first, in_first).into_iter().flat_map(combine)
            };
            (min_in_first..=hit.min(first.machines())).flat_map(split).collect()
        }
    };
    patterns.sort_by(|a, b| b.0.total_cmp(&a.0));
    patterns.truncate(MAX_SCENARIOS);
    let total: f64 = patterns.iter().map(|pattern| pattern.0).sum();
    patterns.iter_mut().for_each(|pattern| pattern.0 /= total);
    patterns
}

/// Returns the most likely scenarios in which `run`, a group of pipelines of one depth, loses `hit` machines,
/// as (probability, survivors per stage), in descending order of probability.
fn victim_patterns(chances: &Chances, run: Run, hit: u32) -> Vec<(f64, Vec<u32>)> {
    let mut patterns = Vec::new();
    partitions(hit, run.pipelines.min(hit), run.stages, &mut Vec::new(), &mut |parts| {
        patterns.push((chances.falls(run.pipelines, run.stages, parts), parts.to_vec()));
    });
    patterns.sort_by(|a, b| b.0.total_cmp(&a.0));
    patterns.truncate(MAX_SCENARIOS);
    let order = order(run.stages, 0);
    let survivors = |parts: &[u32]| {
        let mut remaining = vec![run.pipelines; run.stages as usize];
        parts.iter().zip(&order).for_each(|(part, &stage)| remaining[stage] -= part);
        remaining
    };
    patterns.iter().map(|(probability, parts)| (*probability, survivors(parts))).collect()
}

/// Calls `visit` for every partition of `sum` into at most `max_parts` nonincreasing parts no greater than
/// `max_part`.
fn partitions(sum: u32, max_part: u32, max_parts: u32, parts: &mut Vec<u32>, visit: &mut impl FnMut(&[u32])) {
    if sum == 0 {
        return visit(parts);
    }
    if max_parts == 0 {
        return;
    }
    for part in (1..=max_part.min(sum)).rev() {
        parts.push(part);
        partitions(sum - part, part, max_parts - 1, parts, visit);
        parts.pop();
    }
}

/// Returns a seeded permutation of the stages.
fn order(stages: u32, draw: u64) -> Vec<usize> {
    let mut order: Vec<usize> = (0..stages as usize).collect();
    dunlin_rng::stream(draw, "victims", &[u64::from(stages)]).shuffle(&mut order);
    order
}

/// Returns equally likely scenarios, each from a random sample of `hit` of the active machines.
fn sample_scenarios(from: Layout, hit: u32) -> Vec<(f64, Vec<u32>)> {
    let runs: Vec<Run> = from.runs().collect();
    let stages: Vec<u32> = runs.iter().flat_map(|run| vec![run.pipelines; run.stages as usize]).collect();
    // `stage_of` holds the stage of every machine.
    let (mut stage_of, mut first) = (Vec::new(), 0);
    for run in &runs {
        stage_of.extend((0..run.machines()).map(|machine| (first + machine % run.stages) as usize));
        first += run.stages;
    }
    let draw = |seed: usize| {
        let mut machines: Vec<u32> = (0..from.machines()).collect();
        let stream_indices = [u64::from(from.pipelines), u64::from(from.stages), u64::from(hit)];
        dunlin_rng::stream(seed as u64, "victims drawn", &stream_indices).shuffle(&mut machines);
        let mut survivors = stages.clone();
        machines.iter().take(hit as usize).for_each(|machine| survivors[stage_of[*machine as usize]] -= 1);
        (1.0 / MAX_SCENARIOS as f64, survivors)
    };
    (0..MAX_SCENARIOS).map(draw).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_probabilities_sum_to_one() {
        let chances = Chances::new(64);
        for (layout, hit) in [(Layout::new(4, 8), 5), (Layout::new(2, 12), 8), (Layout::new(1, 6), 6)] {
            let mut sum = 0.0;
            partitions(hit, layout.pipelines.min(hit), layout.stages, &mut Vec::new(), &mut |parts| {
                sum += chances.falls(layout.pipelines, layout.stages, parts);
            });
            assert!((sum - 1.0).abs() < 1e-9, "{layout}: {sum}");
        }
    }

    #[test]
    fn scenarios_match_their_victim_count() {
        let chances = Chances::new(64);
        for (machines, lost, from) in [
            (32, 3, Layout::new(4, 7)),
            (32, 20, Layout::new(8, 4)),
            (10, 0, Layout::new(1, 8)),
            (9, 2, Layout::IDLE),
            (32, 4, Layout::mixed((3, 7), (1, 9))),
            (30, 20, Layout::mixed((2, 7), (1, 13))),
            (31, 3, Layout::mixed((1, 13), (1, 18))),
        ] {
            let hits = hits(&chances, machines, lost, from);
            assert!((hits.iter().map(|hit| hit.1).sum::<f64>() - 1.0).abs() < 1e-12, "{from}: {hits:?}");
            for (hit, _) in hits {
                let scenarios = scenarios(&chances, hit, from);
                let total: f64 = scenarios.iter().map(|scenario| scenario.probability).sum();
                assert!((total - 1.0).abs() < 1e-12, "{from}: {total}");
                for scenario in scenarios {
                    assert_eq!(scenario.survivors.iter().sum::<u32>(), from.machines() - hit);
                }
            }
        }
    }
}
