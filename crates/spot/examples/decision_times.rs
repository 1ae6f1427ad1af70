//! Measures decision latency and the quality lost by pruning layouts.
//!
//! Run `cargo run --release -p dunlin-spot --example decision_times [-- loss|all|smoke]`. Without an
//! argument, it prints only the latencies.

#![allow(clippy::print_stdout, reason = "it prints tables")]

use dunlin_spot::account::{Account, PlanState};
use dunlin_spot::cost::CostModel;
use dunlin_spot::forecast::{ForecasterKind, IntervalForecast, Settings};
use dunlin_spot::plan::{CostCache, DecisionTiming, Planner, StochasticPlanner};
use dunlin_spot::profile::{BUILT_IN, Profile, synthetic};
use dunlin_spot::trace::{Availability, ReadOptions, read};
use dunlin_spot::{Interval, Result};
use std::time::Instant;

const TRACE: &[u8] = include_bytes!("../data/p3_minutes.csv");
/// Planning horizon, in intervals.
const HORIZON: usize = 12;

#[expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
fn milliseconds<T>(run: impl FnOnce() -> T) -> (f64, T) {
    let start = Instant::now();
    let value = run();
    (start.elapsed().as_secs_f64() * 1000.0, value)
}

/// Repeats `run` for about 400 ms and returns the minimum of each of its two times (first and second
/// decision), to filter out interference from other processes.
fn fastest(run: impl Fn() -> [f64; 2]) -> [f64; 2] {
    let (mut best, mut elapsed_ms) = (run(), 0.0);
    while elapsed_ms < 400.0 {
        let repeat = run();
        elapsed_ms += repeat[0] + repeat[1];
        best = [best[0].min(repeat[0]), best[1].min(repeat[1])];
    }
    best
}

/// Returns a forecast that resembles the sample trace.
fn sample_forecast(event_probability: f64) -> IntervalForecast {
    let sizes: [f64; 6] = [0.5, 0.25, 0.12, 0.06, 0.04, 0.03];
    let distribution = |event_probability: f64| {
        std::iter::once(1.0 - event_probability).chain(sizes.map(|size| size * event_probability)).collect()
    };
    IntervalForecast { lost: distribution(event_probability), gained: distribution(event_probability) }
}

/// Returns a path with some preemptions and arrivals, starting from `machines`.
fn path(machines: u32) -> Vec<Interval> {
    let mut path = vec![Interval { before: machines, added: 0, removed: 3 }];
    for step in 1..HORIZON {
        let (added, removed) = (u32::from(step % 4 == 0), u32::from(step % 5 == 0) * 2);
        path.push(Interval { before: path[step - 1].after(), added, removed });
    }
    path
}

/// Prints one row of latencies. For each planner, it times a cold decision and then a second one with one
/// machine fewer and a slightly different forecast, which can reuse cached results.
fn print_latencies(profile: &Profile, machines: u32) {
    let costs = CostModel::new(profile);
    let available = machines - machines / 16;
    let plan_state = PlanState { layout: profile.best(available - 4), owed_ms: 0.0 };
    let paths = [path(available), path(available - 1)];
    let point_forecast = fastest(|| {
        let mut planner = Planner::new(&costs, 60.0);
        [0, 1].map(|call| milliseconds(|| planner.plan(plan_state, &paths[call])).0)
    });
    let forecasts = [0.15, 0.17].map(|event| vec![sample_forecast(event); HORIZON]);
    let stochastic_times = |timing: DecisionTiming| {
        fastest(|| {
            let mut planner = StochasticPlanner::new(CostCache::new(&costs), 60.0, HORIZON, timing);
            [0, 1].map(|call| {
                let known_intervals =
                    if timing == DecisionTiming::BeforeDraw { &[] } else { &paths[call][..1] };
                let decide = || {
                    planner
                        .candidates(plan_state, paths[call][0].before, known_intervals, &forecasts[call])
                        .len()
                };
                milliseconds(decide).0
            })
        })
    };
    let (before, after) =
        (stochastic_times(DecisionTiming::BeforeDraw), stochastic_times(DecisionTiming::AfterDraw));
    let mut planner =
        StochasticPlanner::new(CostCache::new(&costs), 60.0, HORIZON, DecisionTiming::BeforeDraw);
    planner.candidates(plan_state, available, &[], &forecasts[0]);
    println!(
        "| {} | {machines} | {} | {} | {:.2} ({:.2}) | {:.1} ({:.2}) | {:.1} ({:.2}) |",
        profile.name,
        profile.layouts().len(),
        planner.layouts_considered(),
        point_forecast[0],
        point_forecast[1],
        before[0],
        before[1],
        after[0],
        after[1]
    );
}

/// Returns the trace with every count multiplied by `multiplier` and increased by `offset`.
fn scaled_trace(full: &Availability, offset: u32, multiplier: u32) -> Availability {
    let counts: Vec<u32> = full.counts().iter().map(|count| count * multiplier + offset).collect();
    Availability::from_counts(60_000, &counts)
}

/// Replays `trace` with and without pruning, and prints the relative loss in samples trained and in plan
/// value from the same state. Migration constants are scaled by `factor`, because at large sizes the
/// synthetic profile's migrations outlast an interval.
fn print_pruning_loss(
    machines: u32,
    factor: f64,
    name: &str,
    trace: &Availability,
    timing: DecisionTiming,
) -> Result<()> {
    let mut profile = synthetic(machines)?;
    profile.costs = profile.costs.scaled(factor);
    let costs = CostModel::new(&profile);
    let planner = |threshold: Option<usize>| {
        let planner = StochasticPlanner::new(CostCache::new(&costs), 60.0, HORIZON, timing);
        threshold.map_or(planner.clone(), |threshold| planner.with_pruning_threshold(threshold))
    };
    let (mut pruned, mut exhaustive) = (planner(None), planner(Some(usize::MAX)));
    let mut forecaster = ForecasterKind::named("hazard")?.make(&Settings::default())?;
    let mut accounts = [Account::new(&costs, 60.0), Account::new(&costs, 60.0)];
    let (mut samples, mut worst, mut sum) = ([0.0; 2], 0.0f64, 0.0);
    let notice_intervals = usize::from(timing == DecisionTiming::AfterDraw);
    for (index, &interval) in trace.intervals.iter().enumerate() {
        let known_intervals =
            if index == 0 || notice_intervals == 1 { &trace.intervals[index..=index] } else { &[] };
        let known = known_intervals.last().map_or(interval.before, Interval::after);
        if notice_intervals == 1 {
            forecaster.observe(interval);
        }
        let forecasts = forecaster.outlook(known, HORIZON);
        let best = |planner: &mut StochasticPlanner<'_>, plan_state| {
            planner.candidates(plan_state, interval.before, known_intervals, &forecasts)[0]
        };
        let state = accounts[0].plan_state();
        let pruned_choice = best(&mut pruned, state);
        let value_loss = 1.0 - pruned_choice.samples / best(&mut exhaustive, state).samples;
        (worst, sum) = (worst.max(value_loss), sum + value_loss);
        let exhaustive_choice = best(&mut exhaustive, accounts[1].plan_state());
        samples[0] += accounts[0].migrate(interval, pruned_choice.layout).samples;
        samples[1] += accounts[1].migrate(interval, exhaustive_choice.layout).samples;
        if notice_intervals == 0 {
            forecaster.observe(interval);
        }
    }
    println!(
        "| {} | {factor} | {name} | {} | {} | {} | {:.3} % | {:.3} % | {:.3} % |",
        profile.name,
        if notice_intervals == 1 { "at-event" } else { "none" },
        pruned.layouts_considered(),
        exhaustive.layouts_considered(),
        100.0 * sum / trace.intervals.len() as f64,
        100.0 * worst,
        100.0 * (1.0 - samples[0] / samples[1]),
    );
    Ok(())
}

fn main() -> Result<()> {
    let mode = std::env::args().nth(1).unwrap_or_default();
    let smoke = mode == "smoke";
    if mode != "loss" {
        println!("decision time in milliseconds: cold (warm)\n");
        println!(
            "| profile | machines | layouts | considered | point forecast | stochastic, no notice | at \
             event |"
        );
        println!("|---|---|---|---|---|---|---|");
        for (name, _) in &BUILT_IN[..if smoke { 1 } else { BUILT_IN.len() }] {
            print_latencies(&Profile::built_in(name)?, 32);
        }
        for machines in if smoke { &[32][..] } else { &[32, 128, 1024] } {
            print_latencies(&synthetic(*machines)?, *machines);
        }
    }
    if mode.is_empty() {
        return Ok(());
    }
    println!("\nloss from pruning the layouts of a large table\n");
    println!(
        "| profile | costs x | trace | notice | considered | of | plan value, mean | worst | trained |\n|---|---|---|---|---|---|---|---|---|"
    );
    let full = read(TRACE, "p3_minutes.csv", &ReadOptions::default())?.availability(60_000)?;
    let minutes = |trace: Availability, from, to| trace.segment(from, if smoke { from + 3 } else { to });
    for timing in [DecisionTiming::BeforeDraw, DecisionTiming::AfterDraw] {
        let segment_of = |offset, multiplier, length: usize| {
            minutes(scaled_trace(&full, offset, multiplier), 330, 330 + length)
        };
        print_pruning_loss(128, 1.0, "p3 + 96, 120 min", &segment_of(96, 1, 120)?, timing)?;
        if smoke {
            return Ok(());
        }
        print_pruning_loss(128, 1.0, "p3 x 4, 120 min", &segment_of(0, 4, 120)?, timing)?;
        print_pruning_loss(512, 0.1, "p3 + 480, 20 min", &segment_of(480, 1, 20)?, timing)?;
        print_pruning_loss(1024, 0.05, "p3 + 992, 24 min", &segment_of(992, 1, 24)?, timing)?;
    }
    Ok(())
}
