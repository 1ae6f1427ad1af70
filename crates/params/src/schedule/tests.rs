//! Statistical tests of the scheduling policies, and tests of the guarantees of the round pipeline with
//! random sums.

use super::*;
use crate::rng::{Stream, stream};
use std::collections::BTreeSet;

fn plan(text: &str, variables: usize, lanes: usize) -> Plan {
    Schedule::parse(text).unwrap().resolve(variables, lanes).unwrap()
}

fn changes(variables: &[u32], delta: impl Fn(u32) -> f64) -> Vec<Change> {
    let change = |variable: &u32| Change { variable: *variable, old: 0.0, new: delta(*variable) };
    variables.iter().map(change).collect()
}

/// Returns a scheduler that has seen every variable change by `delta`, and the index of the next round.
fn warmed_up(plan: &Plan, seed: u64, delta: impl Fn(u32) -> f64) -> (Scheduler, u64) {
    let mut scheduler = Scheduler::new(plan, seed);
    let mut seen = BTreeSet::new();
    let mut round = 0;
    while seen.len() < plan.variables {
        let drawn = scheduler.draw(round, plan.want, &[]);
        assert!(
            drawn.iter().all(|variable| seen.insert(*variable)),
            "no variable is repeated in the first sweep"
        );
        scheduler.record_changes(&changes(&drawn, &delta));
        round += 1;
    }
    (scheduler, round)
}

#[test]
fn priority_draws_follow_the_formula() {
    let variables = 50;
    let plan = plan("priority,want=1,eta=0.25", variables, 1);
    let delta =
        |variable: u32| f64::from(variable % 7) * if variable.is_multiple_of(11) { 10.0 } else { 1.0 };
    for seed in 0..3 {
        let (mut scheduler, first) = warmed_up(&plan, seed, delta);
        let total: f64 = (0..variables as u32).map(delta).sum();
        let eta = 0.25 * total / variables as f64;
        let draws = 200_000;
        let mut counts = vec![0f64; variables];
        for round in first..first + draws {
            let [drawn] = scheduler.draw(round, 1, &[])[..] else { panic!("one") };
            counts[drawn as usize] += 1.0;
        }
        let chi_square: f64 = (0..variables)
            .map(|variable| {
                let probability = (delta(variable as u32) + eta) / (total + eta * variables as f64);
                let expected = probability * draws as f64;
                (counts[variable] - expected).powi(2) / expected
            })
            .sum();
        // With 49 degrees of freedom, the statistic has mean 49 and standard deviation 9.9, and exceeds 100
        // once in 50,000 trials.
        assert!(chi_square < 100.0, "seed {seed}: {chi_square}");
    }
}

/// The second of two draws follows the weights with the first removed.
#[test]
fn draws_without_replacement_keep_their_proportions() {
    let weights = [6.0, 3.0, 1.0, 2.0];
    let plan = Plan { want: 2, candidates: 2, ..plan("priority,want=1,eta=0", 4, 1) };
    let (mut scheduler, first) = warmed_up(&plan, 5, |variable| weights[variable as usize]);
    let draws = 100_000;
    let mut counts = [[0f64; 4]; 4];
    for round in first..first + draws {
        let [first_pick, second_pick] = scheduler.draw(round, 2, &[])[..] else { panic!("two") };
        counts[first_pick as usize][second_pick as usize] += 1.0;
    }
    for (first_pick, second_pick) in
        (0..4).flat_map(|first_pick| (0..4).map(move |second_pick| (first_pick, second_pick)))
    {
        let probability = if first_pick == second_pick {
            0.0
        } else {
            weights[first_pick] / 12.0 * weights[second_pick] / (12.0 - weights[first_pick])
        };
        let (expected, count) = (probability * draws as f64, counts[first_pick][second_pick]);
        assert!(
            (count - expected).abs() <= 5.0 * expected.sqrt(),
            "{first_pick}, {second_pick}: {count}, not {expected}"
        );
    }
}

#[test]
fn draws_are_distinct_and_exclude_busy_variables() {
    for policy in ["random", "priority", "dependency", "roundrobin", "workingset"] {
        for seed in 0..20 {
            let mut rng = stream(seed, "draw-test", &[]);
            let (variables, shards) = (20 + rng.below(100), 1 + rng.below(4));
            let plan = plan(&format!("{policy},shards={shards},theta=1"), variables, 2);
            let mut scheduler = Scheduler::new(&plan, seed);
            for round in 0..200 {
                let busy: Vec<u32> = (0..rng.below(12)).map(|_| rng.below(variables) as u32).collect();
                let drawn = scheduler.draw(round, 1 + rng.below(30), &[&busy]);
                let slice = plan.slice(round as usize % shards);
                let distinct: BTreeSet<u32> = drawn.iter().copied().collect();
                let context = format!("{policy}, seed {seed}, round {round}");
                assert_eq!(distinct.len(), drawn.len(), "{context}: {drawn:?}");
                assert!(
                    drawn.iter().all(|v| slice.contains(&(*v as usize)) && !busy.contains(v)),
                    "{context}"
                );
                let skipped = drawn.len() / 3;
                scheduler.record_skipped(round, drawn[..skipped].iter().copied());
                scheduler.record_changes(&changes(&drawn[skipped..], |variable| f64::from(variable % 3)));
            }
        }
    }
}

/// Candidates skipped because of correlation are retried first, so that none is skipped forever.
#[test]
fn skipped_candidates_do_not_starve() {
    for policy in ["roundrobin", "workingset", "dependency"] {
        let plan = plan(&format!("{policy},want=6,theta=0.5"), 40, 2);
        let mut scheduler = Scheduler::new(&plan, 9);
        let mut seen = BTreeSet::new();
        for round in 0..60 {
            let drawn = scheduler.draw(round, plan.candidates, &[]);
            seen.insert(drawn[0]);
            scheduler.record_skipped(round, drawn[1..].iter().copied());
            scheduler.record_changes(&changes(&drawn[..1], |_| 0.0));
        }
        assert_eq!(seen.len(), 40, "{policy}: {seen:?}");
    }
}

#[test]
fn working_set_is_updated_more_often() {
    let plan = plan("workingset,want=5", 100, 1);
    let mut scheduler = Scheduler::new(&plan, 1);
    let active = |variable: u32| variable % 10 == 3;
    let mut counts = vec![0; 100];
    for round in 0..200 {
        let drawn = scheduler.draw(round, plan.want, &[]);
        drawn.iter().for_each(|variable| counts[*variable as usize] += 1);
        let delta = |variable: u32| if active(variable) { 0.99f64.powi(round as i32) } else { 0.0 };
        scheduler.record_changes(&changes(&drawn, delta));
    }
    let (min_active_updates, max_inactive_updates) = (
        (0..100u32).filter(|v| active(*v)).map(|v| counts[v as usize]).min().unwrap(),
        (0..100u32).filter(|v| !active(*v)).map(|v| counts[v as usize]).max().unwrap(),
    );
    assert!(min_active_updates > 4 * max_inactive_updates && max_inactive_updates >= 2, "{counts:?}");
}

/// Returns column products for groups of five, with correlation 0.9 within a group and `cross_correlation`
/// across groups.
fn product(left: u32, right: u32, cross_correlation: f64) -> f64 {
    let scale = f64::from(1 + left % 3) * f64::from(1 + right % 3);
    scale
        * if left == right {
            1.0
        } else if left / 5 == right / 5 {
            0.9
        } else {
            cross_correlation
        }
}

/// Runs rounds like the training loop, ending the oldest as late as allowed. Checks and returns each round's
/// picks.
fn run_rounds(
    plan: &Plan,
    seed: u64,
    cross_correlation: f64,
    rounds: u64,
    rng: &mut Stream,
) -> Vec<Vec<u32>> {
    let mut pipeline = Pipeline::new(plan, seed, &[]);
    let theta = plan.theta.unwrap_or(f64::INFINITY);
    let mut all_picks: Vec<Vec<u32>> = Vec::new();
    let mut end = |pipeline: &mut Pipeline| {
        let round = pipeline.oldest().cloned().unwrap();
        let products: Vec<f64> =
            round.pairs.iter().map(|(j, k)| product(*j, *k, cross_correlation)).collect();
        let scale = rng.unit();
        pipeline.end(&products, &changes(&round.picks, |variable| scale * f64::from(variable % 4)));
    };
    for number in 0..rounds {
        while pipeline.rounds_in_flight() > pipeline.max_in_flight(number) {
            end(&mut pipeline);
        }
        let picks = pipeline.begin(number).picks.clone();
        assert!(pipeline.rounds_in_flight() <= plan.depth);
        assert!(picks.len() <= plan.want);
        let oldest = pipeline.oldest().unwrap().number as usize;
        let in_flight: Vec<u32> = all_picks[oldest..].iter().flatten().chain(&picks).copied().collect();
        for (index, left) in in_flight.iter().enumerate() {
            for right in &in_flight[..index] {
                let cosine = if left / 5 == right / 5 { 0.9 } else { cross_correlation };
                assert!(left != right && cosine < theta, "round {number}: {left} with {right}, {cosine}");
            }
        }
        all_picks.push(picks);
    }
    all_picks
}

#[test]
fn variables_in_flight_are_correlated_below_theta() {
    for seed in 0..12 {
        let mut rng = stream(seed, "pipeline-test", &[]);
        let policy = ["dependency", "workingset", "roundrobin", "random"][rng.below(4)];
        let (depth, shards) = (1 + rng.below(4), 1 + rng.below(3));
        let text = format!("{policy},want=8,theta=0.3,depth={depth},shards={shards}");
        let plan = plan(&text, 150 + rng.below(100), 2);
        let picks = run_rounds(&plan, seed, 0.01, 400, &mut rng);
        let updates: usize = picks.iter().map(Vec::len).sum();
        // Round-robin draws neighbors together, so twelve candidates span only two or three groups.
        assert!(
            updates > 400 * if policy == "roundrobin" { 2 } else { 4 },
            "seed {seed}, {text}: {updates} updates in 400 rounds"
        );
    }
}

/// Neighbors with larger changes are preferred, but must not starve the variables that they exclude.
#[test]
fn low_priority_variables_do_not_starve() {
    let mut rng = stream(2, "turn-test", &[]);
    let plan = plan("dependency,want=8,theta=0.3", 20, 2);
    let picks = run_rounds(&plan, 2, 0.01, 2000, &mut rng);
    for variable in 0..20 {
        let updates = picks.iter().flatten().filter(|picked| **picked == variable).count();
        assert!(updates >= 15, "variable {variable}: {updates} updates in 2000 rounds");
    }
}

/// A frequent feature is correlated with all others by more than θ, so it can only be updated alone. It must
/// still be updated in the first pass, and then at least once in four times as many rounds as there are
/// variables.
#[test]
fn hub_variable_is_updated_early_and_regularly() {
    let variables = 60;
    for (seed, hub) in [(0, 0), (1, 17), (2, 59)] {
        let plan = plan("dependency,want=16,theta=0.3", variables, 2);
        let mut pipeline = Pipeline::new(&plan, seed, &[]);
        let mut last_updated = vec![0; variables];
        for number in 0..2000 {
            if let Some(round) = pipeline.oldest().cloned() {
                let cosine = |(left, right): &Pair| match (left == right, *left == hub || *right == hub) {
                    (true, _) => 1.0,
                    (_, true) => 0.5,
                    _ => 0.0,
                };
                let products: Vec<f64> = round.pairs.iter().map(cosine).collect();
                let delta = |variable| if variable == hub { 0.0 } else { 1.0 };
                pipeline.end(&products, &changes(&round.picks, delta));
            }
            for variable in &pipeline.begin(number).picks {
                last_updated[*variable as usize] = number;
            }
            // In addition, the first round of each segment of five updates nothing.
            let max_gap = 5 * variables as u64 + 20;
            let overdue = (0..variables).find(|variable| number - last_updated[*variable] > max_gap);
            assert_eq!(overdue, None, "seed {seed}, round {number}: {last_updated:?}");
            let all_were_updated = number < 20 || last_updated.iter().all(|round| *round > 0);
            assert!(all_were_updated, "seed {seed}, round {number}: not updated yet, {last_updated:?}");
        }
    }
}

/// Many small correlations are as harmful as one large one, so their sum must stay below 1.
#[test]
fn correlations_of_a_round_sum_to_less_than_one() {
    let mut rng = stream(1, "load-test", &[]);
    let plan = plan("dependency,want=64,theta=0.5", 1000, 2);
    let picks = run_rounds(&plan, 3, 0.11, 100, &mut rng);
    let max = picks.iter().map(Vec::len).max().unwrap();
    assert_eq!(max, 10, "nine others with 0.11 each are 0.99");
}

#[test]
fn pipeline_is_full_within_segments_and_empty_between_them() {
    let plan = plan("random,want=4,depth=3", 2000, 2);
    assert_eq!((plan.segment_clocks(), plan.clocks_per_epoch()), (250, 500));
    let mut pipeline = Pipeline::new(&plan, 1, &[]);
    for number in 0..500 {
        let max = pipeline.max_in_flight(number);
        assert_eq!(max, if number % 250 == 0 { 0 } else { 2 });
        while pipeline.rounds_in_flight() > max {
            pipeline.end(&[], &[]);
        }
        pipeline.begin(number);
    }
}

#[test]
fn restored_scheduler_continues_identically() {
    for policy in ["dependency", "workingset", "roundrobin", "random", "priority"] {
        for seed in 0..10 {
            let mut rng = stream(seed, "save-test", &[]);
            let plan = plan(&format!("{policy},want=5,shards=2,theta=0.4"), 60, 2);
            let mut original = Scheduler::new(&plan, seed);
            let mut rounds = |schedulers: &mut [&mut Scheduler], from: u64, count: u64| {
                for round in from..from + count {
                    let skipped = rng.below(3);
                    let drawn: Vec<Vec<u32>> = schedulers
                        .iter_mut()
                        .map(|scheduler| scheduler.draw(round, plan.candidates, &[]))
                        .collect();
                    assert!(drawn.iter().all(|picks| *picks == drawn[0]), "{policy}, seed {seed}: {drawn:?}");
                    for scheduler in schedulers.iter_mut() {
                        let skipped = skipped.min(drawn[0].len());
                        scheduler.record_skipped(round, drawn[0][..skipped].iter().copied());
                        scheduler.record_changes(&changes(&drawn[0][skipped..], |v| {
                            f64::from((v + round as u32) % 5)
                        }));
                    }
                }
            };
            let before = seed * 7;
            rounds(&mut [&mut original], 0, before);
            let mut restored = Scheduler::new(&plan, seed);
            restored.load(&original.save());
            rounds(&mut [&mut original, &mut restored], before, 100);
        }
    }
}
