//! Tests of the planners against exhaustive search, and of the bounds used for pruning.

use super::*;
use crate::account::total_migration_ms;
use crate::cost::{Migration, Rules};
use crate::forecast::IntervalForecast;
use crate::profile::{Profile, synthetic};
use dunlin_rng::stream;
use std::collections::HashMap;

/// Returns random intervals with preemptions and arrivals.
fn path(seed: u64, machines: u32, capacity: u32) -> Vec<Interval> {
    let mut rng = stream(seed, "path", &[]);
    let mut before = machines;
    let intervals = (0..12).map(|_| {
        let removed = if rng.below(3) == 0 { (rng.below(6) as u32).min(before) } else { 0 };
        let added = if rng.below(3) == 0 { (rng.below(4) as u32).min(capacity - before) } else { 0 };
        let interval = Interval { before, added, removed };
        before = interval.after();
        interval
    });
    intervals.collect()
}

/// Returns the maximum samples along `path`, without pruning.
fn exhaustive_search(costs: &CostModel, plan_state: PlanState, path: &[Interval]) -> f64 {
    let layouts: Vec<Layout> =
        std::iter::once(Layout::IDLE).chain(costs.profile().layouts().iter().copied()).collect();
    let mut cached: HashMap<Migration, f64> = HashMap::new();
    let mut plans = vec![(plan_state.layout, 0.0, plan_state.owed_ms)];
    for interval in path {
        let mut next: HashMap<(Layout, bool), (f64, f64)> = HashMap::new();
        let fits = |layout: &&Layout| !layout.is_idle() && layout.machines() <= interval.after();
        let fitting: Vec<Layout> = layouts.iter().filter(fits).copied().collect();
        for &(from, samples, owed_ms) in &plans {
            for &to in if fitting.is_empty() { &[Layout::IDLE] } else { &fitting[..] } {
                let migration = Migration { machines: interval.before, lost: interval.removed, from, to };
                let cost_ms = *cached.entry(migration).or_insert_with(|| costs.expected_ms(migration));
                let training_s = 60.0
                    - total_migration_ms(costs, owed_ms, to, cost_ms, migration.membership_change()) / 1000.0;
                let rate = costs.profile().samples_per_second(to);
                let partial = (samples + rate * training_s.max(0.0), (-training_s * 1000.0).max(0.0));
                let slot = next.entry((to, partial.1 > 0.0)).or_insert(partial);
                if (partial.0, -partial.1) > (slot.0, -slot.1) {
                    *slot = partial;
                }
            }
        }
        plans =
            next.into_iter().map(|((layout, _), (samples, owed_ms))| (layout, samples, owed_ms)).collect();
    }
    plans.into_iter().map(|partial| partial.1).fold(0.0, f64::max)
}

#[test]
fn pruned_search_matches_exhaustive_search() {
    let bert = Profile::built_in("bert").unwrap();
    for (profile, machines, rules, seeds) in [
        (&bert, 30, Rules::Published, 1..4),
        (&bert, 30, Rules::Corrected, 4..5),
        (&synthetic(72).unwrap(), 60, Rules::Published, 5..6),
        (&Profile::built_in("gpt-6.7b").unwrap(), 28, Rules::Published, 6..9),
    ] {
        let costs = CostModel::with_rules(profile, rules);
        for seed in seeds {
            let path = path(seed, machines, 72);
            for owed_ms in [0.0, 5000.0] {
                let plan_state = PlanState { layout: profile.best(machines), owed_ms };
                let actual = Planner::new(&costs, 60.0).plan(plan_state, &path).samples;
                let expected = exhaustive_search(&costs, plan_state, &path);
                assert!(
                    expected > 0.0 && (actual / expected - 1.0).abs() < 1e-12,
                    "{} seed {seed}: {actual} samples, {expected} by exhaustive search",
                    profile.name
                );
            }
        }
    }
}

#[test]
fn pruning_bounds_never_exceed_the_cost() {
    for name in ["bert", "resnet152", "gpt-6.7b"] {
        let profile = Profile::built_in(name).unwrap();
        let variants = [(Rules::Published, false), (Rules::Corrected, false), (Rules::Corrected, true)];
        for (rules, drains) in variants {
            let costs = CostModel::with_rules(&profile, rules).with_draining(drains);
            let mut cost_cache = CostCache::new(&costs);
            let indices: Vec<usize> = (0..cost_cache.layouts().len()).collect();
            for (from, lost) in indices.iter().flat_map(|&from| [(from, 0), (from, 1), (from, 4)]) {
                let machines = cost_cache.layouts()[from].machines() + 2;
                let row = cost_cache.costs_from(machines, lost.min(machines), from, &indices);
                for (&to, cost_ms) in indices.iter().zip(row).filter(|(to, _)| **to != from) {
                    let lower_bound = cost_cache.lower_bound(lost.min(machines), from, to);
                    let layouts = cost_cache.layouts();
                    let context =
                        format!("{name} {rules:?} {} to {} lost {lost}", layouts[from], layouts[to]);
                    assert!(lower_bound <= cost_ms, "{context}: {lower_bound} of {cost_ms} ms");
                    assert!(cost_cache.global_lower_bound(to) <= lower_bound, "{context}");
                }
            }
        }
    }
}

#[test]
fn cached_costs_match_direct_costs() {
    let profile = synthetic(40).unwrap();
    let costs = CostModel::new(&profile);
    let mut cost_cache = CostCache::new(&costs);
    let indices: Vec<usize> = (0..cost_cache.layouts().len()).collect();
    for (from, lost) in indices.iter().step_by(3).flat_map(|&from| [(from, 0), (from, 2), (from, 5)]) {
        let layouts = cost_cache.layouts().to_vec();
        let machines = layouts[from].machines() + 6;
        for (&to, cached) in indices.iter().zip(cost_cache.costs_from(machines, lost, from, &indices)) {
            let direct =
                costs.expected_ms(Migration { machines, lost, from: layouts[from], to: layouts[to] });
            assert!((cached - direct).abs() <= 1e-12 * direct, "{} to {}", layouts[from], layouts[to]);
        }
    }
}

#[test]
fn pruning_layouts_loses_little_value() {
    let sizes: [f64; 4] = [0.5, 0.25, 0.15, 0.1];
    let distribution: Vec<f64> = std::iter::once(0.8).chain(sizes.map(|size| 0.2 * size)).collect();
    let forecasts = vec![IntervalForecast { lost: distribution.clone(), gained: distribution }; 12];
    let profile = synthetic(112).unwrap();
    let costs = CostModel::new(&profile);
    for (timing, machines) in
        [(DecisionTiming::BeforeDraw, 104), (DecisionTiming::BeforeDraw, 71), (DecisionTiming::AfterDraw, 96)]
    {
        let planner = StochasticPlanner::new(CostCache::new(&costs), 60.0, 12, timing);
        let mut exhaustive = planner.clone().with_pruning_threshold(usize::MAX);
        let mut pruned = planner;
        let known_intervals = [Interval { before: machines, added: 0, removed: 2 }];
        let known_intervals = if timing == DecisionTiming::BeforeDraw { &[][..] } else { &known_intervals };
        let plan_state = PlanState { layout: profile.best(machines - 3), owed_ms: 0.0 };
        let best = pruned.candidates(plan_state, machines, known_intervals, &forecasts)[0].samples;
        let expected = exhaustive.candidates(plan_state, machines, known_intervals, &forecasts)[0].samples;
        assert!(pruned.layouts_considered() <= 80, "{} layouts considered", pruned.layouts_considered());
        assert!(
            exhaustive.layouts_considered() > 2 * pruned.layouts_considered(),
            "{} layouts without pruning",
            exhaustive.layouts_considered()
        );
        assert!(
            best >= 0.98 * expected,
            "{timing:?} {machines}: {best} samples, {expected} with all layouts"
        );
    }
}

#[test]
fn layouts_considered_stay_few_on_a_thousand_machines() {
    let profile = synthetic(1024).unwrap();
    let costs = CostModel::new(&profile);
    let mut planner = StochasticPlanner::new(CostCache::new(&costs), 60.0, 12, DecisionTiming::BeforeDraw);
    let plan_state = PlanState { layout: profile.best(1000), owed_ms: 0.0 };
    let candidates = planner.candidates(plan_state, 1000, &[], &vec![IntervalForecast::certain(0, 0); 12]);
    assert!(
        planner.layouts_considered() <= 80,
        "{} of {}",
        planner.layouts_considered(),
        profile.layouts().len()
    );
    assert_eq!(
        candidates[0].layout, plan_state.layout,
        "a constant cluster keeps its layout: {candidates:?}"
    );
}
