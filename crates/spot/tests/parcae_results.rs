//! Compares replays of the plans and the cost model of Parcae (NSDI 2024) against reference results.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test")]

use crate::common::{PARCAE_RUNS, external_data};
use dunlin_spot::account::Account;
use dunlin_spot::cost::{CostModel, MembershipChange};
use dunlin_spot::policy::Notice;
use dunlin_spot::profile::Profile;
use dunlin_spot::replay::replay;
use dunlin_spot::trace::Availability;
use dunlin_spot::{Interval, Layout};
use serde_json::Value;

fn layout(value: &Value) -> Layout {
    Layout::new(value[0].as_u64().unwrap() as u32, value[1].as_u64().unwrap() as u32)
}

fn interval(value: &Value) -> Interval {
    let field = |i: usize| value[i].as_u64().unwrap() as u32;
    Interval { before: field(0), added: field(1), removed: field(2) }
}

fn parcae_plans() -> Vec<(&'static str, Vec<Value>)> {
    let files = [
        ("resnet152", "resnet152_gbs2048_mbs32"),
        ("bert", "bert_p3_gbs1024_mbs8"),
        ("gpt-1.5b", "gpt-1.5b_p3_gbs128_mbs1"),
    ];
    let read = files.iter().filter_map(|(name, file)| {
        let text = external_data(&format!("parcae/liveput_res/{file}.json"))?;
        Some((*name, serde_json::from_str::<Vec<Value>>(&text).unwrap()))
    });
    read.collect()
}

fn reference(model: &str, policy: &str) -> f64 {
    reference_of(model, policy, "full")
}

fn reference_of(model: &str, policy: &str, segment: &str) -> f64 {
    let text = external_data("derived/parcae_replay_reference.csv").unwrap();
    let row = text.lines().find(|line| line.starts_with(&format!("{model},{policy},{segment},"))).unwrap();
    row.split(',').nth(3).unwrap().parse().unwrap()
}

#[test]
fn cost_model_matches_parcae_examples() {
    let Some(text) = external_data("derived/parcae_cost_constants.json") else { return };
    let constants: Value = serde_json::from_str(&text).unwrap();
    let mut checked = 0;
    for (model, entry) in
        constants.as_object().unwrap().iter().filter(|(_, entry)| entry["examples"].is_object())
    {
        let costs = CostModel::new(&Profile::built_in(model).unwrap());
        for (name, times) in entry["examples"].as_object().unwrap() {
            let (pipelines, stages) = name.split_once('x').unwrap();
            let layout = Layout::new(pipelines.parse().unwrap(), stages.parse().unwrap());
            for (key, actual) in [
                ("intra_ms", costs.intra_stage_ms(layout)),
                ("restart_remove_ms", costs.restart_ms(layout, MembershipChange::Remove)),
                ("restart_add_ms", costs.restart_ms(layout, MembershipChange::Add)),
            ] {
                let parcae = times[key].as_f64().unwrap();
                assert!(
                    (actual - parcae).abs() < 1.0,
                    "{model} {name} {key}: {actual} ms, Parcae {parcae} ms"
                );
                checked += 1;
            }
        }
    }
    assert_eq!(checked, 78);
}

#[test]
fn fastest_layouts_match_parcae() {
    for (model, entries) in parcae_plans() {
        let profile = Profile::built_in(model).unwrap();
        for (minute, entry) in entries.iter().enumerate() {
            let available = interval(&entry["interval"]).after();
            assert_eq!(profile.best(available), layout(&entry["throughut-opt"]), "{model}, minute {minute}");
        }
    }
}

#[test]
fn parcae_plans_match_the_reference() {
    for (model, entries) in parcae_plans() {
        let profile = Profile::built_in(model).unwrap();
        let costs = CostModel::new(&profile);
        for plan in ["liveput-truth", "liveput-predict"] {
            let mut account = Account::new(&costs, 60.0);
            let samples: f64 = entries
                .iter()
                .map(|entry| account.migrate(interval(&entry["interval"]), layout(&entry[plan])).samples)
                .sum();
            let rate = samples / (60.0 * entries.len() as f64);
            let expected = reference(model, plan);
            assert!(
                (rate / expected - 1.0).abs() < 0.003,
                "{model} {plan}: {rate:.3} samples/s, reference {expected:.3}"
            );
        }
    }
}

fn p3(stays_above_12: bool) -> Option<Vec<Interval>> {
    let name = if stays_above_12 { "p3_minutes_min12_variant" } else { "p3_minutes" };
    let text = external_data(&format!("derived/{name}.csv"))?;
    let mut before = 0;
    let minutes = text.lines().skip(1).map(|line| {
        let fields: Vec<u32> = line.split(',').map(|field| field.parse().unwrap()).collect();
        let minute = Interval { before, added: fields[2], removed: fields[3] };
        before = minute.after();
        assert_eq!(before, fields[1]);
        minute
    });
    Some(minutes.collect())
}

/// The trace's segments, as (name, first minute, exclusive end). The names are Parcae's, and stand for high
/// or low availability (HA, LA) with dense or sparse preemptions (DP, SP).
const SEGMENTS: [(&str, usize, usize); 5] =
    [("full", 0, 683), ("HADP", 330, 390), ("HASP", 90, 150), ("LADP", 480, 540), ("LASP", 600, 660)];

/// Returns the trace used for a model's reference results.
fn trace_of(stays_above_12: bool, minutes: usize) -> Option<Availability> {
    Some(Availability { interval_ms: 60_000, intervals: p3(stays_above_12)?[..minutes].to_vec() })
}

#[test]
fn perfect_foresight_matches_parcae_plans() {
    for (model, stays_above_12, minutes) in PARCAE_RUNS {
        let Some(trace) = trace_of(stays_above_12, minutes) else { return };
        let costs = CostModel::new(&Profile::built_in(model).unwrap());
        let actual = replay("parcae-truth", &trace, &costs, Notice::None).unwrap();
        let (rate, expected) = (actual.samples_per_second, reference(model, "liveput-truth"));
        assert!(rate >= 0.995 * expected, "{model}: {rate:.3} samples/s, reference {expected:.3}");
        let Some((_, entries)) = parcae_plans().into_iter().find(|(name, _)| *name == model) else {
            continue;
        };
        let parcae = entries.iter().map(|entry| layout(&entry["liveput-truth"]));
        let agree =
            actual.turns.iter().zip(parcae).filter(|(actual, parcae)| actual.spent.layout == *parcae).count();
        if model != "gpt-1.5b" {
            assert!(
                agree as f64 >= 0.99 * entries.len() as f64,
                "{model}: {agree} of {} agree",
                entries.len()
            );
        }
    }
}

#[test]
fn ideal_and_reactive_match_the_reference_on_every_segment() {
    for (model, stays_above_12, minutes) in PARCAE_RUNS {
        let Some(trace) = trace_of(stays_above_12, minutes) else { return };
        let costs = CostModel::new(&Profile::built_in(model).unwrap());
        for (policy, parcae, tolerance) in [("ideal", "ideal", 6e-5), ("reactive", "tput-opt", 0.005)] {
            let actual = replay(policy, &trace, &costs, Notice::None).unwrap();
            for (segment, from, to) in SEGMENTS {
                let (rate, expected) =
                    (actual.rate(from..to.min(minutes)), reference_of(model, parcae, segment));
                let relative_error = rate / expected - 1.0;
                assert!(
                    relative_error.abs() < tolerance,
                    "{model} {policy} {segment}: {rate:.3} samples/s, reference {expected:.3}"
                );
            }
        }
    }
}

/// Returns whether `policy` beats Parcae's plans by `factor` in each of the 25 (model, segment) cells.
/// Each model's first segment is the full trace.
fn wins(policy: &str, notice: Notice, factor: f64) -> Vec<bool> {
    let mut wins = Vec::new();
    for (model, stays_above_12, minutes) in PARCAE_RUNS {
        let Some(trace) = trace_of(stays_above_12, minutes) else { return Vec::new() };
        let costs = CostModel::new(&Profile::built_in(model).unwrap());
        let actual = replay(policy, &trace, &costs, notice).unwrap();
        for (segment, from, to) in SEGMENTS {
            let (rate, parcae) =
                (actual.rate(from..to.min(minutes)), reference_of(model, "liveput-predict", segment));
            println!("{model} {segment} {policy} {}: {rate:.3} samples/s, Parcae {parcae:.3}", notice.name());
            wins.push(rate > factor * parcae);
        }
    }
    wins
}

#[test]
#[ignore = "half a minute: ./check long"]
fn stochastic_policy_beats_parcae_forecast_on_segments() {
    let wins_at_event = wins("dunlin", Notice::AtEvent, 1.0);
    assert!(wins_at_event.chunks(5).all(|model| model[0]), "all full traces: {wins_at_event:?}");
    let cells = wins_at_event.chunks(5).flat_map(|model| &model[1..]).filter(|won| **won).count();
    assert!(wins_at_event.is_empty() || cells >= 18, "{cells} of 20 cells");
    let not_worse = wins("dunlin", Notice::None, 0.998);
    assert!(not_worse.iter().all(|won| *won), "{not_worse:?}");
}

#[test]
fn stochastic_policy_closes_over_half_the_gap_to_the_oracle() {
    for (notice, minimum) in [(Notice::None, 0.52), (Notice::AtEvent, 0.97)] {
        let mut shares = Vec::new();
        for (model, stays_above_12, minutes) in PARCAE_RUNS {
            let Some(trace) = trace_of(stays_above_12, minutes) else { return };
            let costs = CostModel::new(&Profile::built_in(model).unwrap());
            let actual = replay("dunlin", &trace, &costs, notice).unwrap().samples_per_second;
            let (low, high) = (reference(model, "liveput-predict"), reference(model, "liveput-truth"));
            assert!(
                actual > low,
                "{model} {}: {actual:.3} samples/s, Parcae's forecast {low:.3}",
                notice.name()
            );
            shares.push((actual - low) / (high - low));
        }
        let share = shares.iter().sum::<f64>() / shares.len() as f64;
        assert!(
            share >= minimum,
            "{}: {share:.3} of the gap, expected at least {minimum}: {shares:.3?}",
            notice.name()
        );
    }
}
