//! Tests of the baseline models on the p3 trace with the measured V100 profiles.
//!
//! No reference results exist, so only invariants are checked: the time breakdown adds up, and no system
//! beats the best layout with free migration (Oobleck may slightly, by mixing depths).

#![allow(clippy::unwrap_used, reason = "a test")]

use crate::common::external_data;
use dunlin_spot::account::TimeBreakdown;
use dunlin_spot::baseline::{Bamboo, BambooRules, Oobleck, OobleckRules, Varuna, VarunaRules};
use dunlin_spot::{Interval, Layout};

fn minutes(text: &str) -> Vec<Interval> {
    let mut before = 0;
    let rows = text.lines().skip(1).map(|line| {
        let numbers: Vec<u32> = line.split(',').map(|field| field.parse().unwrap()).collect();
        let interval = Interval { before, added: numbers[2], removed: numbers[3] };
        before = interval.after();
        assert_eq!(before, numbers[1], "{line}");
        interval
    });
    rows.collect()
}

/// Returns the mean throughput, and the useful, redone, migrating and idle hours in that order.
fn replay(trace: &[Interval], mut step: impl FnMut(Interval) -> TimeBreakdown) -> (f64, [f64; 4]) {
    let (mut samples, mut hours) = (0.0, [0.0; 4]);
    for interval in trace {
        let breakdown = step(*interval);
        samples += breakdown.samples;
        let seconds = [breakdown.useful_s, breakdown.redone_s, breakdown.migrating_s, breakdown.idle_s];
        hours.iter_mut().zip(seconds).for_each(|(sum, seconds)| *sum += seconds / 3600.0);
    }
    (samples / (60.0 * trace.len() as f64), hours)
}

#[test]
fn modeled_systems_stay_below_the_ideal() {
    let Some(trace) = external_data("derived/p3_minutes.csv") else { return };
    let Some(profile) = external_data("derived/parcae_strategy_throughput.csv") else { return };
    let trace = minutes(&trace);
    for (model, batch, parameters, cut_points, overhead) in [
        ("resnet152", 2048.0, 5.95e7, 0, 0.095),
        ("vgg19", 2048.0, 1.4e8, 0, 0.095),
        ("bert", 1024.0, 3.659e8, 24, 0.198),
        ("gpt-1.5b", 128.0, 1.6398e9, 48, 0.198),
        ("gpt-6.7b", 64.0, 7.6786e9, 36, 0.198),
    ] {
        let rows =
            profile.lines().map(|line| line.split(',').collect::<Vec<_>>()).filter(|row| row[0] == model);
        let speeds: Vec<(Layout, f64)> = rows
            .map(|row| {
                (Layout::new(row[3].parse().unwrap(), row[4].parse().unwrap()), row[6].parse().unwrap())
            })
            .collect();
        let fastest = |machines: u32| {
            let fitting = speeds.iter().filter(|(layout, _)| layout.machines() <= machines);
            fitting.map(|(_, speed)| *speed).fold(0.0, f64::max)
        };
        let ideal = trace.iter().map(|minute| fastest(minute.after())).sum::<f64>() / trace.len() as f64;
        let shallowest = speeds.iter().map(|(layout, _)| layout.stages).min().unwrap();
        let mut varuna = Varuna::new(&speeds, batch, VarunaRules::for_model(parameters, cut_points)).unwrap();
        let mut bamboo =
            Bamboo::new(&speeds, batch, BambooRules { overhead, ..BambooRules::default() }).unwrap();
        let mut oobleck =
            Oobleck::new(&speeds, batch, OobleckRules::for_model(parameters, shallowest)).unwrap();
        let results = [
            ("varuna", replay(&trace, |minute| varuna.step(minute, 60.0).0)),
            ("bamboo", replay(&trace, |minute| bamboo.step(minute, 60.0).0)),
            ("oobleck", replay(&trace, |minute| oobleck.step(minute, 60.0).0)),
        ];
        for (name, (rate, hours)) in results {
            println!(
                "{model:<10} ideal {ideal:>9.2} {name:<8} {rate:>9.2} {:.2} of it, hours useful/redone/migrating/idle {hours:.2?}",
                rate / ideal
            );
            let max_ratio = if name == "oobleck" { 1.1 } else { 1.0 };
            assert!(rate >= 0.0 && rate <= max_ratio * ideal, "{model} {name}: {rate} of {ideal}");
            assert!(
                (hours.iter().sum::<f64>() - trace.len() as f64 / 60.0).abs() < 1e-6,
                "{model} {name}: {hours:?}"
            );
            let fits = (model, name) != ("gpt-6.7b", "bamboo"); // That profile has no layout deep enough for Bamboo.
            assert_eq!(rate > 0.0, fits, "{model} {name}");
        }
    }
}
