//! Tests of the cost and deadline objectives on traces with known answers.

#![allow(clippy::unwrap_used, reason = "a test")]

use crate::common::sample_trace;
use dunlin_spot::cost::{CostModel, Rules};
use dunlin_spot::market::{Market, PriceSeries};
use dunlin_spot::objective::Objective;
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::Profile;
use dunlin_spot::replay::{Replay, ReplayOptions, Supply, replay, replay_with_options};
use dunlin_spot::trace::Availability;

/// The price of one machine in the `bert` profile.
const SPOT_DOLLARS_PER_HOUR: f64 = 0.918;

fn bert() -> CostModel {
    CostModel::new(&Profile::built_in("bert").unwrap())
}

fn market(trace: &Availability, costs: &CostModel, rows: &str) -> Market {
    let series = PriceSeries::read(rows.as_bytes(), "prices").unwrap();
    Market::new(Some(&series), trace, None, costs.profile().dollars_per_hour, Supply::default()).unwrap()
}

fn replay_objective(trace: &Availability, costs: &CostModel, spec: &str, market: Option<&Market>) -> Replay {
    let options =
        ReplayOptions { objective: Objective::parse(spec).unwrap(), market, ..ReplayOptions::default() };
    replay_with_options("dunlin", trace, costs, Notice::AtEvent, options).unwrap()
}

#[test]
fn default_options_match_basic_replay() {
    let (trace, costs) = (sample_trace(120), bert());
    let (basic, with_options) = (
        replay("dunlin", &trace, &costs, Notice::AtEvent).unwrap(),
        replay_objective(&trace, &costs, "samples", None),
    );
    assert_eq!(basic.samples_per_second.to_bits(), with_options.samples_per_second.to_bits());
    assert_eq!(basic.dollars_per_million_samples, with_options.dollars_per_million_samples);
    assert_eq!(basic.relayouts, with_options.relayouts);
}

#[test]
fn cost_objective_selects_cheapest_layout_per_sample() {
    // One pipeline of two stages (1x2) has the highest throughput per machine, 34.09 samples/s.
    let (trace, costs) = (Availability::from_counts(60_000, &[16; 60]), bert());
    let result = replay_objective(&trace, &costs, "dollars", None);
    assert!(result.turns.iter().all(|record| record.spent.layout.to_string() == "1x2"));
    let closed_form = 2.0 * SPOT_DOLLARS_PER_HOUR
        / 3600.0
        / costs.profile().samples_per_second(result.turns[0].spent.layout)
        * 1e6;
    assert!((result.dollars_per_million_samples.unwrap() / closed_form - 1.0).abs() < 1e-9);
    assert!((result.hours.released - 14.0).abs() < 1e-9, "{:?}", result.hours);
    // If samples are worth enough, the cost objective maximizes throughput.
    let high_value = replay_objective(&trace, &costs, "dollars:1e6", None);
    let fastest = replay_objective(&trace, &costs, "samples", None);
    assert!((high_value.samples_per_second / fastest.samples_per_second - 1.0).abs() < 1e-9);
}

#[test]
fn price_spikes_pause_or_shrink_the_run() {
    let (trace, costs) = (Availability::from_counts(60_000, &[16; 90]), bert());
    let rate = |layout| costs.profile().samples_per_second(layout);
    for (objective, expected) in [("dollars", "idle"), ("dollars:20", "smaller")] {
        let spike = if expected == "idle" { "9.18" } else { "1.5" };
        let rows = format!(
            "seconds,dollars_per_hour\n0,{SPOT_DOLLARS_PER_HOUR}\n1800,{spike}\n3600,{SPOT_DOLLARS_PER_HOUR}\n"
        );
        let result = replay_objective(&trace, &costs, objective, Some(&market(&trace, &costs, &rows)));
        let layout = |minute: usize| result.turns[minute].spent.layout;
        // Price changes are observed immediately, together with the machine count.
        for minute in 31..60 {
            let smaller = !layout(minute).is_idle() && layout(minute).machines() < layout(10).machines();
            assert!(
                if expected == "idle" { layout(minute).is_idle() } else { smaller },
                "{minute}: {}",
                layout(minute)
            );
        }
        assert!(
            rate(layout(75)) >= rate(layout(10)),
            "{objective}: the layout recovers after the spike: {}",
            layout(75)
        );
        let paid: f64 = result.dollars_each[31..60].iter().sum();
        assert!(expected != "idle" || paid == 0.0, "{paid}");
    }
}

#[test]
fn cost_objective_lowers_cost_per_sample() {
    for (model, rules) in [
        ("resnet152", Rules::Published),
        ("bert", Rules::Corrected),
        ("vgg19", Rules::Corrected),
        ("gpt-1.5b", Rules::Published),
        ("gpt-6.7b", Rules::Published),
    ]
    .into_iter()
    .take(dunlin_rng::cases(2, 5))
    {
        let trace = sample_trace(120);
        let costs = CostModel::with_rules(&Profile::built_in(model).unwrap(), rules);
        let cost_per_million =
            |spec: &str| replay_objective(&trace, &costs, spec, None).dollars_per_million_samples.unwrap();
        let (dollars, samples) = (cost_per_million("dollars"), cost_per_million("samples"));
        assert!(dollars < samples, "{model}: ${dollars} against ${samples}");
    }
}

#[test]
fn easy_and_impossible_deadlines_have_probability_one_and_zero() {
    let (trace, costs) = (Availability::from_counts(60_000, &[16; 120]), bert());
    let samples_per_hour = costs.profile().samples_per_second(costs.profile().best(16)) * 3600.0;
    let easy = replay_objective(&trace, &costs, &format!("deadline:{}@1", 0.2 * samples_per_hour), None);
    assert!(easy.turns.last().unwrap().spent.layout.is_idle(), "machines are released after finishing");
    let easy = easy.finish.unwrap();
    assert!(easy.chance.unwrap() > 0.999 && easy.seconds.unwrap() <= 3600.0, "{easy:?}");
    let hard = replay_objective(&trace, &costs, &format!("deadline:{}@2", 9.0 * samples_per_hour), None);
    let outcome = hard.finish.unwrap();
    assert_eq!((outcome.chance, outcome.seconds, outcome.dollars), (Some(0.0), None, 0.0));
    // Closed form: sixteen machines train at full speed and are charged until the target is reached.
    let tight = replay_objective(&trace, &costs, &format!("deadline:{}@2", 1.95 * samples_per_hour), None);
    let outcome = tight.finish.unwrap();
    assert!((1.95 * 3600.0 - 1.0..=7200.0).contains(&outcome.seconds.unwrap()), "{outcome:?}");
    assert!((outcome.dollars - 1.95 * 16.0 * SPOT_DOLLARS_PER_HOUR).abs() < 0.5, "{outcome:?}");
}

#[test]
fn on_demand_machines_cover_a_spot_shortage() {
    let counts: Vec<u32> = (0..120).map(|minute| if minute < 30 { 16 } else { 2 }).collect();
    let (trace, costs) = (Availability::from_counts(60_000, &counts), bert());
    let samples_per_hour = costs.profile().samples_per_second(costs.profile().best(16)) * 3600.0;
    let objective = Objective::Deadline { samples: 1.2 * samples_per_hour, seconds: 7200.0 };
    let replay_on_demand = |on_demand| {
        let supply = Supply { on_demand, boot_s: 0.0 };
        let options = ReplayOptions { objective, supply, market: None };
        replay_with_options("dunlin", &trace, &costs, Notice::AtEvent, options).unwrap()
    };
    assert_eq!(replay_on_demand(0).finish.unwrap().seconds, None);
    let with_on_demand = replay_on_demand(16);
    assert!(with_on_demand.finish.unwrap().seconds.is_some(), "{:?}", with_on_demand.finish);
    let paid = |minutes: std::ops::Range<usize>| with_on_demand.dollars_each[minutes].iter().sum::<f64>();
    let spot_alone = 16.0 * SPOT_DOLLARS_PER_HOUR / 60.0;
    assert!(
        paid(5..15) <= 10.0 * spot_alone + 1e-9,
        "no on-demand machines are used while spot machines suffice: {}",
        paid(5..15)
    );
    assert!(
        paid(31..40) > 9.0 * 2.0 * SPOT_DOLLARS_PER_HOUR / 60.0 * 2.0,
        "on-demand machines are used afterward: {}",
        paid(31..40)
    );
}

#[test]
fn invalid_replays_are_rejected_and_zero_machines_cost_nothing() {
    let (trace, costs) = (sample_trace(60), bert());
    let options =
        ReplayOptions { objective: Objective::parse("deadline:1e6@2").unwrap(), ..ReplayOptions::default() };
    let error = replay_with_options("dunlin", &trace, &costs, Notice::None, options).unwrap_err().to_string();
    assert_eq!(
        error,
        "the deadline is at 2 h, but the trace has 1.00 h; use an earlier deadline or a longer trace"
    );
    let empty = Availability { interval_ms: 60_000, intervals: Vec::new() };
    let options =
        ReplayOptions { objective: Objective::Dollars { per_million: None }, ..ReplayOptions::default() };
    assert!(replay_with_options("dunlin", &empty, &costs, Notice::None, options).is_err());
    // With no machines for an hour, the policy waits and pays nothing.
    let no_machines = Availability::from_counts(60_000, &[0; 60]);
    for spec in ["dollars", "dollars:5", "deadline:1e6@1"] {
        let result = replay_objective(&no_machines, &costs, spec, None);
        assert_eq!((result.samples_per_second, result.dollars), (0.0, 0.0));
    }
}
