//! Tests of the corrected cost model (`Rules::Corrected`): the cost of single layout changes, and the
//! throughput of the policies.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test")]

use crate::common::PARCAE_RUNS;
use dunlin_spot::account::PlanState;
use dunlin_spot::cost::{CostModel, Migration, Rules};
use dunlin_spot::policy::{Notice, Observation, online_policy};
use dunlin_spot::profile::Profile;
use dunlin_spot::replay::{oracle_throughput, replay, throughput_upper_bound};
use dunlin_spot::trace::Availability;
use dunlin_spot::{Interval, Layout};

fn p3(stays_above_12: bool, minutes: usize) -> Availability {
    let mut before = 0;
    let text = include_str!("../data/p3_minutes.csv");
    let rows = text.lines().filter(|line| line.starts_with(|first: char| first.is_ascii_digit()));
    let intervals = rows.map(|line| {
        let fields: Vec<u32> = line.split(',').map(|field| field.parse().unwrap()).collect();
        let interval = Interval { before, added: fields[2], removed: fields[3] };
        before = interval.after();
        interval
    });
    let trace = Availability { interval_ms: 60_000, intervals: intervals.collect() };
    let trace = if stays_above_12 { trace.without_first_fall_below(12) } else { trace };
    Availability { interval_ms: 60_000, intervals: trace.intervals[..minutes].to_vec() }
}

fn rate(policy: &str, trace: &Availability, costs: &CostModel, notice: Notice) -> f64 {
    replay(policy, trace, costs, notice).unwrap().samples_per_second
}

fn models(scale: f64) -> impl Iterator<Item = (Profile, Availability)> {
    PARCAE_RUNS.into_iter().map(move |(model, stays_above_12, minutes)| {
        let mut profile = Profile::built_in(model).unwrap();
        profile.costs = profile.costs.scaled(scale);
        (profile, p3(stays_above_12, minutes))
    })
}

/// Throughputs under the corrected cost model.
struct Throughputs {
    name: String,
    ideal: f64,
    /// Parcae's planner with perfect foresight, on measured layouts (`parcae_truth`) and on all layouts
    /// (`oracle`).
    parcae_truth: f64,
    oracle: f64,
    /// The upper bound on any plan.
    upper_bound: f64,
    dunlin: f64,
}

impl Throughputs {
    fn measure(profile: &Profile, trace: &Availability, notice: Notice) -> Throughputs {
        let costs = CostModel::with_rules(profile, Rules::Corrected).with_draining(notice.allows_draining());
        let rate = |policy| rate(policy, trace, &costs, notice);
        Throughputs {
            name: format!("{} {}", profile.name, notice.name()),
            ideal: rate("ideal"),
            parcae_truth: rate("parcae-truth"),
            oracle: oracle_throughput(trace, &costs).unwrap(),
            upper_bound: throughput_upper_bound(trace, &costs).unwrap(),
            dunlin: rate("dunlin"),
        }
    }

    /// Returns the fraction of the gap between `from` and the ideal that `rate` closes.
    fn gap_closed(&self, from: f64, rate: f64) -> f64 {
        (rate - from) / (self.ideal - from)
    }

    fn print(&self) {
        let Throughputs { name, ideal, parcae_truth, oracle, upper_bound, dunlin } = self;
        println!(
            "{name}: ideal {ideal:.4}, truth {parcae_truth:.4} (with all layouts {oracle:.4}), ceiling \
             {upper_bound:.4}, dunlin {dunlin:.4}: closes {:.3} of the gap from truth to ideal; with all \
             layouts {:.3}, of an attainable {:.3}",
            self.gap_closed(*parcae_truth, *dunlin),
            self.gap_closed(*oracle, *dunlin),
            self.gap_closed(*oracle, *upper_bound)
        );
    }
}

#[test]
#[ignore = "half a minute: ./check long"]
fn simulated_layouts_narrow_the_gap_to_ideal() {
    let mut pooled = (0.0, 0.0);
    for (profile, trace) in models(1.0) {
        let run = Throughputs::measure(&profile, &trace, Notice::AtEvent);
        run.print();
        pooled.0 += (run.dunlin - run.parcae_truth) / run.ideal;
        pooled.1 += (run.ideal - run.parcae_truth) / run.ideal;
        let has_layers = profile.name.starts_with("gpt");
        assert!(
            run.dunlin <= run.upper_bound && run.oracle <= run.upper_bound && run.upper_bound < run.ideal
        );
        assert!(
            run.gap_closed(run.parcae_truth, run.dunlin) >= if has_layers { 0.30 } else { -0.1 },
            "{}",
            run.name
        );
        // With equal layouts, almost no gap is left to close: foresight of 12 intervals is as good as knowing
        // the whole trace.
        assert!(run.gap_closed(run.oracle, run.upper_bound) <= 0.02, "{}", run.name);
        assert!(run.gap_closed(run.oracle, run.dunlin) >= -0.1, "{}", run.name);
        // Compare with Parcae's cost model, counting all improvements together.
        let parcae_rate = rate("parcae-truth", &trace, &CostModel::new(&profile), Notice::None);
        assert!(run.gap_closed(parcae_rate, run.dunlin) >= 0.30, "{}: {parcae_rate}", run.name);
    }
    println!("pooled over the models {:.3}", pooled.0 / pooled.1);
    assert!(pooled.0 / pooled.1 >= 0.30);
}

#[test]
#[ignore = "minutes: prints the table over all notices"]
fn gap_closed_with_every_notice() {
    for (profile, trace) in models(1.0) {
        for (_, notice) in Notice::NAMES {
            let run = Throughputs::measure(&profile, &trace, notice);
            run.print();
            assert!(run.dunlin <= run.upper_bound, "{}", run.name);
        }
    }
}

/// Checks the first `minutes` of each trace with all migration constants scaled by 0.5, 1 and 1.5.
fn check_scaled_constants(minutes: usize) {
    for scale in [0.5, 1.0, 1.5] {
        for (profile, mut trace) in models(scale) {
            trace.intervals.truncate(minutes);
            for rules in [Rules::Published, Rules::Corrected] {
                let costs = CostModel::with_rules(&profile, rules);
                let reactive = rate("reactive", &trace, &costs, Notice::None);
                for notice in [Notice::None, Notice::AtEvent] {
                    let [dunlin, persistence] =
                        ["dunlin", "persistence"].map(|policy| rate(policy, &trace, &costs, notice));
                    println!(
                        "x {scale} {} {} {}: reactive {reactive:.4}, persistence {persistence:.4}, dunlin {dunlin:.4} ({:+.2} %)",
                        profile.name,
                        rules.name(),
                        notice.name(),
                        100.0 * (dunlin / persistence - 1.0)
                    );
                    assert!(dunlin >= 0.99 * persistence && dunlin >= reactive);
                }
            }
        }
    }
}

#[test]
#[ignore = "a minute: ./check long"]
fn policy_ranking_is_robust_to_scaled_constants() {
    check_scaled_constants(120);
}

#[test]
#[ignore = "a minute: prints the table over the whole traces"]
fn policy_ranking_holds_on_full_traces() {
    check_scaled_constants(usize::MAX);
}

fn change_ms(costs: &CostModel, machines: u32, lost: u32, from: (u32, u32), to: (u32, u32)) -> f64 {
    let (from, to) = (Layout::new(from.0, from.1), Layout::new(to.0, to.1));
    costs.expected_ms(Migration { machines, lost, from, to })
}

#[test]
fn single_changes_match_the_cost_formulas() {
    let gpt = Profile::built_in("gpt-1.5b").unwrap();
    let costs = CostModel::with_rules(&gpt, Rules::Corrected);
    let pause = 35.0 + 240.0;
    assert_eq!(change_ms(&costs, 32, 0, (4, 8), (4, 8)), 0.0);
    assert_eq!(change_ms(&costs, 32, 0, (4, 8), (3, 8)), pause);
    // Every stage keeps three of four machines, so regrouping suffices.
    let one_preemption = change_ms(&costs, 32, 1, (4, 8), (3, 8));
    assert!((one_preemption - pause).abs() < 1e-9, "{one_preemption}");
    // A single pipeline has no replica of the lost stage, so it stops while a spare fetches the stage from
    // the server.
    let copies: Vec<f64> =
        gpt.partition(8).into_iter().map(|stage| gpt.network.transfer_ms(gpt.bytes(stage))).collect();
    let lost = change_ms(&costs, 9, 1, (1, 8), (1, 8));
    let cost_with_copy = |copy: f64| 8.0 / 9.0 * (gpt.costs.build_ms(8) + copy + pause);
    let (min_copy, max_copy) =
        (copies.iter().copied().fold(f64::INFINITY, f64::min), copies.iter().copied().fold(0.0, f64::max));
    assert!(
        lost >= cost_with_copy(min_copy) - 1e-6 && lost <= cost_with_copy(max_copy) + 1e-6,
        "{lost}: {min_copy} to {max_copy}"
    );
    // The run waits for machines that arrive in the current interval.
    let grown = [40, 32].map(|machines| change_ms(&costs, machines, 0, (3, 10), (4, 8)));
    assert!(grown[0] == grown[1], "{grown:?}");
    let waited = change_ms(&costs, 30, 0, (3, 10), (4, 8));
    assert!(waited > grown[0] && waited < grown[0] + 6600.0, "{waited} {grown:?}");
    // A start fetches the model over one link.
    let start =
        costs.expected_ms(Migration { machines: 8, lost: 0, from: Layout::IDLE, to: Layout::new(1, 8) });
    let model_transfer = gpt.network.transfer_ms(gpt.bytes(0..gpt.layers.len()));
    assert!((start - (gpt.costs.build_ms(8) + model_transfer + pause)).abs() < 1e-6, "{start}");
}

#[test]
fn costs_lie_between_zero_and_a_cold_start() {
    for (profile, _) in models(1.0) {
        let costs = CostModel::with_rules(&profile, Rules::Corrected);
        for &from in profile.layouts().iter().step_by(3) {
            for &to in profile.layouts().iter().step_by(4) {
                for lost in [0, 1, 3, 12] {
                    let (idle, machines) = (Layout::IDLE, 32);
                    let ms = costs.expected_ms(Migration { machines, lost, from, to });
                    let start = costs.expected_ms(Migration { machines, lost, from: idle, to });
                    assert!(
                        ms >= 0.0 && ms <= start + 1e-6,
                        "{from} to {to}, {lost} lost: {ms}, start {start}"
                    );
                }
            }
        }
    }
}

/// Returns a synthetic profile with many layouts for about 128 machines.
fn many_layouts() -> Profile {
    let mut rows = Vec::new();
    for stages in 4..=32u32 {
        for pipelines in 1..=136 / stages {
            let machines = f64::from(stages * pipelines);
            rows.push(format!("[{pipelines},{stages},{}]", machines / (1.0 + 0.01 * f64::from(stages))));
        }
    }
    let text = format!(
        r#"{{"name":"wide","global_batch":1024,"micro_batch":1,"layers":[{{"count":64,"parameters":3e7}}],"throughput":[{}]}}"#,
        rows.join(",")
    );
    Profile::parse(&text, "wide").unwrap()
}

fn assert_decision_fits(profile: &Profile, machines: u32) {
    let costs = CostModel::with_rules(profile, Rules::Corrected);
    let mut policy = online_policy("dunlin", &costs, 60.0, Notice::AtEvent).unwrap().unwrap();
    let mut counts: Vec<u32> = (0..40).map(|minute| machines - minute % 3).collect();
    counts.push(machines - 4);
    let history = Availability::from_counts(60_000, &counts).intervals;
    history.iter().for_each(|&interval| policy.observe(interval));
    let plan_state = PlanState { layout: profile.best(machines - 1), owed_ms: 0.0 };
    let last = history[history.len() - 1];
    let decision = policy.decide(plan_state, Observation { machines: last.before, certain: &[last] });
    assert!(decision.layout.machines() <= machines - 4 && !decision.layout.is_idle(), "{decision:?}");
}

#[test]
fn decision_fits_on_32_machines() {
    assert_decision_fits(&Profile::built_in("gpt-1.5b").unwrap(), 32);
}

#[test]
fn decision_fits_on_128_machines() {
    assert_decision_fits(&many_layouts(), 128);
}

#[test]
fn draining_never_increases_cost() {
    for (profile, _) in models(1.0) {
        for rules in [Rules::Published, Rules::Corrected] {
            let without_draining = CostModel::with_rules(&profile, rules);
            let draining = without_draining.clone().with_draining(true);
            let mut cheaper = 0;
            for &from in profile.layouts().iter().step_by(3) {
                for &to in profile.layouts().iter().step_by(2) {
                    let migration = Migration { machines: 32, lost: 3, from, to };
                    let (before, after) =
                        (without_draining.expected_ms(migration), draining.expected_ms(migration));
                    let slack = 1e-6;
                    assert!(after <= before + slack, "{from} to {to}: {after}, without {before}");
                    cheaper += usize::from(after < before - 1.0);
                }
            }
            // In Parcae's cost model, draining helps only if two stages lose all replicas, which three
            // preemptions cannot do to stages of two machines.
            let can_gain =
                rules == Rules::Corrected || profile.layouts().iter().any(|layout| layout.pipelines == 1);
            assert!(cheaper > 0 || !can_gain, "{} {}", profile.name, rules.name());
        }
    }
}
