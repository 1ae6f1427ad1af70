//! The preemption scenarios over which migration costs are averaged.
//!
//! A *pattern* says how the preempted machines are spread over the stages, for example "one stage loses two
//! machines and another loses one". A *scenario* also says which stages those are.

use crate::hypergeometric::Hypergeometric;
use crate::{Layout, PipelineGroup};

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
    pub(super) active_lost: u32,
    /// Surviving machines in each stage.
    pub(super) survivors: Vec<u32>,
}

/// Returns each possible number of preempted machines that were active in `from`, with its probability, when
/// `lost` of `machines` are preempted uniformly at random. The probabilities sum to 1.
pub(super) fn active_lost_distribution(
    hypergeometric: &Hypergeometric,
    machines: u32,
    lost: u32,
    from: Layout,
) -> Vec<(u32, f64)> {
    let active = from.machines().min(machines);
    let lost = lost.min(machines);
    let probabilities = (0..=lost.min(active))
        .map(|active_lost| (active_lost, hypergeometric.pmf(machines, active, lost, active_lost)));
    let mut distribution: Vec<(u32, f64)> = probabilities.filter(|entry| entry.1 >= NEGLIGIBLE).collect();
    let total: f64 = distribution.iter().map(|entry| entry.1).sum();
    distribution.iter_mut().for_each(|entry| entry.1 /= total);
    distribution
}

/// Returns the scenarios in which `from` loses `active_lost` machines.
pub(super) fn scenarios(hypergeometric: &Hypergeometric, active_lost: u32, from: Layout) -> Vec<Scenario> {
    let active_lost = active_lost.min(from.machines());
    let patterns = if active_lost <= MAX_ENUMERATED {
        enumerate_scenarios(hypergeometric, from, active_lost)
    } else {
        sample_scenarios(from, active_lost)
    };
    patterns
        .into_iter()
        .map(|(probability, survivors)| Scenario { probability, active_lost, survivors })
        .collect()
}

/// Returns the most likely scenarios in which `from` loses `active_lost` machines, as (probability, survivors
/// per stage). The probabilities are exact for the patterns and are normalized to sum to 1. The stages that
/// each pattern affects are sampled with a fixed seed.
fn enumerate_scenarios(
    hypergeometric: &Hypergeometric,
    from: Layout,
    active_lost: u32,
) -> Vec<(f64, Vec<u32>)> {
    let groups: Vec<PipelineGroup> = from.groups().collect();
    let mut patterns = match groups.as_slice() {
        [] => vec![(1.0, Vec::new())],
        [group] => victim_patterns(hypergeometric, *group, active_lost),
        [first, rest @ ..] => {
            let other = rest[0];
            let min_in_first = active_lost.saturating_sub(other.machines());
            let split = |in_first: u32| {
                let probability =
                    hypergeometric.pmf(from.machines(), first.machines(), active_lost, in_first);
                let others = victim_patterns(hypergeometric, other, active_lost - in_first);
                let combine = move |(a, first_survivors): (f64, Vec<u32>)| {
                    others.clone().into_iter().map(move |(b, other_survivors)| {
                        (probability * a * b, [&first_survivors[..], &other_survivors].concat())
                    })
                };
                victim_patterns(hypergeometric, *first, in_first).into_iter().flat_map(combine)
            };
            (min_in_first..=active_lost.min(first.machines())).flat_map(split).collect()
        }
    };
    patterns.sort_by(|a, b| b.0.total_cmp(&a.0));
    patterns.truncate(MAX_SCENARIOS);
    let total: f64 = patterns.iter().map(|pattern| pattern.0).sum();
    patterns.iter_mut().for_each(|pattern| pattern.0 /= total);
    patterns
}

/// Returns the most likely scenarios in which `group` loses `active_lost` machines, as (probability,
/// survivors per stage), in descending order of probability.
fn victim_patterns(
    hypergeometric: &Hypergeometric,
    group: PipelineGroup,
    active_lost: u32,
) -> Vec<(f64, Vec<u32>)> {
    let mut patterns = Vec::new();
    for_each_partition(
        active_lost,
        group.pipelines.min(active_lost),
        group.stages,
        &mut Vec::new(),
        &mut |parts| {
            patterns.push((
                hypergeometric.pattern_probability(group.pipelines, group.stages, parts),
                parts.to_vec(),
            ));
        },
    );
    patterns.sort_by(|a, b| b.0.total_cmp(&a.0));
    patterns.truncate(MAX_SCENARIOS);
    let order = shuffled_stages(group.stages, 0);
    let survivors = |parts: &[u32]| {
        let mut remaining = vec![group.pipelines; group.stages as usize];
        parts.iter().zip(&order).for_each(|(part, &stage)| remaining[stage] -= part);
        remaining
    };
    patterns.iter().map(|(probability, parts)| (*probability, survivors(parts))).collect()
}

/// Calls `visit` for every partition of `sum` into at most `max_parts` nonincreasing parts no greater than
/// `max_part`.
fn for_each_partition(
    sum: u32,
    max_part: u32,
    max_parts: u32,
    parts: &mut Vec<u32>,
    visit: &mut impl FnMut(&[u32]),
) {
    if sum == 0 {
        return visit(parts);
    }
    if max_parts == 0 {
        return;
    }
    for part in (1..=max_part.min(sum)).rev() {
        parts.push(part);
        for_each_partition(sum - part, part, max_parts - 1, parts, visit);
        parts.pop();
    }
}

/// Returns a seeded permutation of the stages.
fn shuffled_stages(stages: u32, draw: u64) -> Vec<usize> {
    let mut order: Vec<usize> = (0..stages as usize).collect();
    dunlin_rng::stream(draw, "victims", &[u64::from(stages)]).shuffle(&mut order);
    order
}

/// Returns equally likely scenarios, each from a random sample of `active_lost` of the active machines.
fn sample_scenarios(from: Layout, active_lost: u32) -> Vec<(f64, Vec<u32>)> {
    let groups: Vec<PipelineGroup> = from.groups().collect();
    let stages: Vec<u32> =
        groups.iter().flat_map(|group| vec![group.pipelines; group.stages as usize]).collect();
    // `stage_of` holds the stage of every machine.
    let (mut stage_of, mut first) = (Vec::new(), 0);
    for group in &groups {
        stage_of.extend((0..group.machines()).map(|machine| (first + machine % group.stages) as usize));
        first += group.stages;
    }
    let draw = |seed: usize| {
        let mut machines: Vec<u32> = (0..from.machines()).collect();
        let stream_indices = [u64::from(from.pipelines), u64::from(from.stages), u64::from(active_lost)];
        dunlin_rng::stream(seed as u64, "victims drawn", &stream_indices).shuffle(&mut machines);
        let mut survivors = stages.clone();
        machines
            .iter()
            .take(active_lost as usize)
            .for_each(|machine| survivors[stage_of[*machine as usize]] -= 1);
        (1.0 / MAX_SCENARIOS as f64, survivors)
    };
    (0..MAX_SCENARIOS).map(draw).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_probabilities_sum_to_one() {
        let hypergeometric = Hypergeometric::new(64);
        for (layout, active_lost) in [(Layout::new(4, 8), 5), (Layout::new(2, 12), 8), (Layout::new(1, 6), 6)]
        {
            let mut sum = 0.0;
            for_each_partition(
                active_lost,
                layout.pipelines.min(active_lost),
                layout.stages,
                &mut Vec::new(),
                &mut |parts| {
                    sum += hypergeometric.pattern_probability(layout.pipelines, layout.stages, parts);
                },
            );
            assert!((sum - 1.0).abs() < 1e-9, "{layout}: {sum}");
        }
    }

    #[test]
    fn scenarios_match_their_victim_count() {
        let hypergeometric = Hypergeometric::new(64);
        for (machines, lost, from) in [
            (32, 3, Layout::new(4, 7)),
            (32, 20, Layout::new(8, 4)),
            (10, 0, Layout::new(1, 8)),
            (9, 2, Layout::IDLE),
            (32, 4, Layout::mixed((3, 7), (1, 9))),
            (30, 20, Layout::mixed((2, 7), (1, 13))),
            (31, 3, Layout::mixed((1, 13), (1, 18))),
        ] {
            let distribution = active_lost_distribution(&hypergeometric, machines, lost, from);
            assert!(
                (distribution.iter().map(|entry| entry.1).sum::<f64>() - 1.0).abs() < 1e-12,
                "{from}: {distribution:?}"
            );
            for (active_lost, _) in distribution {
                let scenarios = scenarios(&hypergeometric, active_lost, from);
                let total: f64 = scenarios.iter().map(|scenario| scenario.probability).sum();
                assert!((total - 1.0).abs() < 1e-12, "{from}: {total}");
                for scenario in scenarios {
                    assert_eq!(scenario.survivors.iter().sum::<u32>(), from.machines() - active_lost);
                }
            }
        }
    }
}
