//! Tests of the availability forecasters on the sample trace and on synthetic series.

use super::*;
use crate::trace::generate::Batched;
use crate::trace::{Availability, ReadOptions, read};

fn p3() -> Availability {
    let text = include_str!("../../data/p3_minutes.csv");
    read(text.as_bytes(), "p3", &ReadOptions::default()).unwrap().availability(60_000).unwrap()
}

/// Returns the error on the p3 trace under Parcae's evaluation schedule.
fn error(name: &str, history: usize, horizon: usize) -> f64 {
    error_after(name, history, history, horizon)
}

fn error_after(name: &str, window: usize, warm_up: usize, horizon: usize) -> f64 {
    let settings = Settings { history: Some(window), ..Settings::default() };
    let mut forecaster = ForecasterKind::named(name).unwrap().make(&settings).unwrap();
    score(forecaster.as_mut(), &p3().intervals, &ScoringSchedule::parcae(warm_up, horizon)).error
}

#[test]
fn errors_on_the_p3_trace_match_the_reference() {
    let exact = [(8, 1.742), (12, 2.288)];
    for (length, expected) in exact {
        let actual = error("persistence", length, length);
        assert!((actual - expected).abs() <= 0.0006, "persistence {length}: {actual}, not {expected}");
    }
    let table = [
        ("smoothing", 1.74, 2.29),
        ("mean", 2.65, 3.22),
        ("holt", 2.80, 3.73),
        ("arima", 2.79, 3.75),
        ("arima-nodrift", 1.92, 2.41),
        ("parcae", 2.08, 2.74),
    ];
    for (name, at_horizon_8, at_horizon_12) in table {
        for (length, expected) in [(8, at_horizon_8), (12, at_horizon_12)] {
            let actual = error(name, length, length);
            assert!((actual / expected - 1.0).abs() < 0.05, "{name} {length}: {actual}, not {expected}");
        }
    }
    let window_of_3 = (error_after("mean", 3, 8, 8), error_after("mean", 3, 12, 12));
    assert!(
        (window_of_3.0 / 2.08 - 1.0).abs() < 0.05 && (window_of_3.1 / 2.55 - 1.0).abs() < 0.05,
        "{window_of_3:?}"
    );
}

/// Returns the scores of `name` on minutes 330 to 682, after observing the earlier ones.
fn second_half(name: &str) -> Score {
    let mut forecaster = ForecasterKind::named(name).unwrap().make(&Settings::default()).unwrap();
    score(forecaster.as_mut(), &p3().intervals, &ScoringSchedule { first: 330, horizon: 12, stride: 1 })
}

#[test]
fn probabilistic_forecast_beats_point_forecasts() {
    let (hazard, persistence) = (second_half("hazard"), second_half("persistence"));
    assert!(
        (persistence.mean_crps() - persistence.error).abs() < 1e-9,
        "the CRPS of a point forecast equals its error"
    );
    assert!(
        hazard.mean_crps() < 0.85 * persistence.mean_crps(),
        "{} {}",
        hazard.mean_crps(),
        persistence.mean_crps()
    );
    assert!(hazard.error < 1.06 * persistence.error, "{} {}", hazard.error, persistence.error);
    let (coverage_50, coverage_90) = hazard.mean_coverage();
    assert!(
        (0.5..0.75).contains(&coverage_50) && (0.85..0.97).contains(&coverage_90),
        "{coverage_50} {coverage_90}"
    );
    for name in ["arima", "parcae", "holt", "mean"] {
        assert!(hazard.mean_crps() < second_half(name).mean_crps(), "{name}");
    }
}

#[test]
fn every_forecaster_returns_valid_distributions() {
    let quiet = Availability::from_counts(60_000, &[5; 40]);
    let zero = Availability::from_counts(60_000, &[0; 40]);
    let jumps: Vec<u32> = (0..60).map(|index| if index % 7 < 3 { 1000 } else { 0 }).collect();
    let jumps = Availability::from_counts(60_000, &jumps);
    let short = Availability::from_counts(60_000, &[3]);
    for kind in FORECASTERS {
        for history in [None, Some(1), Some(2), Some(3), Some(12)] {
            for trace in [&quiet, &zero, &jumps, &short, &p3()] {
                let settings = Settings { history, ..Settings::default() };
                let mut forecaster = kind.make(&settings).unwrap();
                assert_eq!(forecaster.name(), kind.name);
                assert_eq!(forecaster.counts(3), [0, 0, 0], "{}: before the first observation", kind.name);
                for (index, interval) in trace.intervals.iter().enumerate() {
                    forecaster.observe(*interval);
                    let horizon = if index < 60 { index % 9 } else { 0 };
                    assert_eq!(forecaster.counts(horizon).len(), horizon, "{}", kind.name);
                }
                let machines = trace.intervals.last().unwrap().after();
                let forecasts = forecaster.outlook(machines, 12);
                assert_eq!(forecasts.len(), 12);
                for next in &forecasts {
                    for probabilities in [&next.lost, &next.gained] {
                        assert!(
                            (probabilities.iter().sum::<f64>() - 1.0).abs() < 1e-9,
                            "{}: {probabilities:?}",
                            kind.name
                        );
                        assert!(probabilities.iter().all(|probability| *probability >= 0.0));
                    }
                }
                for probabilities in count_distributions(machines, forecaster.ceiling(), &forecasts) {
                    assert!((probabilities.iter().sum::<f64>() - 1.0).abs() < 1e-9, "{}", kind.name);
                }
            }
        }
        let mut flat = kind.make(&Settings::default()).unwrap();
        (0..40).for_each(|index| flat.observe(quiet.intervals[index]));
        assert_eq!(flat.counts(4), [5; 4], "{}: a constant history predicts a constant", kind.name);
    }
}

#[test]
fn forecasts_respect_the_capacity() {
    for kind in FORECASTERS {
        let mut forecaster = kind.make(&Settings { capacity: Some(32), ..Settings::default() }).unwrap();
        for interval in &p3().intervals {
            forecaster.observe(*interval);
            if interval.after() < 30 {
                continue;
            }
            assert!(forecaster.counts(6).iter().all(|count| *count <= 32), "{}", kind.name);
        }
    }
}

#[test]
fn invalid_settings_are_rejected() {
    let invalid = [
        (Settings { history: Some(0), ..Settings::default() }, "expected 1 to 1000"),
        (Settings { history: Some(1001), ..Settings::default() }, "1001"),
        (Settings { clip: (9, 8), ..Settings::default() }, "9..8"),
    ];
    for (settings, part) in invalid {
        let message = FORECASTERS[0].make(&settings).err().unwrap().to_string();
        assert!(message.contains(part), "{message}");
    }
    let message = ForecasterKind::named("oracle").err().unwrap().to_string();
    assert!(message.contains("`oracle`") && message.contains("hazard"), "{message}");
}

#[test]
fn autoregression_recovers_its_parameters() {
    let mut rng = dunlin_rng::stream(5, "forecast-test", &[]);
    let (mut value, mut differences) = (0.0, Vec::new());
    for _ in 0..20_000 {
        value = 0.6 * value + rng.normal();
        differences.push(value + 0.25);
    }
    let actual = Autoregression::fit(&differences, true);
    assert!((actual.slope - 0.6).abs() < 0.02 && (actual.mean - 0.25).abs() < 0.1, "{actual:?}");
    let mean = differences.iter().sum::<f64>() / differences.len() as f64;
    assert!((actual.mean - mean).abs() < 0.001, "{actual:?}, mean {mean}");
    let path = Autoregression { slope: 0.5, mean: 1.0 }.path(10.0, 3.0, 3);
    assert_eq!(path, [12.0, 13.5, 14.75]);
}

#[test]
fn hazard_learns_event_rates_and_the_ceiling() {
    let generator = Batched { removal_chance: 0.3, addition_chance: 0.5, ..Batched::fit(&p3(), 32) };
    let trace = generator.generate(4000, 9);
    let mut hazard = Hazard::new(&Settings::default());
    trace.intervals.iter().for_each(|interval| hazard.observe(*interval));
    let next = &hazard.outlook(20, 1)[0];
    assert!((next.lost[0] - 0.7).abs() < 0.1 && (next.gained[0] - 0.5).abs() < 0.15, "{next:?}");
    let mut saturated = Hazard::new(&Settings::default());
    trace.intervals.iter().for_each(|interval| saturated.observe(*interval));
    for _ in 0..60 {
        saturated.observe(Interval { before: 32, added: 0, removed: 0 });
    }
    assert_eq!(saturated.ceiling(), Some(32));
    let full = &saturated.outlook(32, 1)[0].gained;
    assert!(full[1..].iter().all(|probability| *probability < 1e-12), "no arrivals at capacity: {full:?}");
    assert!(saturated.outlook(32, 4)[3].gained[0] > 0.9, "preemptions may free some capacity later");
    let outlooks = saturated.outlook(1, 3);
    assert!(
        outlooks[0].lost[2..].iter().all(|probability| *probability == 0.0),
        "preemptions cannot exceed the machine count: {outlooks:?}"
    );
}

#[test]
fn regime_change_is_detected() {
    let calm = Batched { removal_chance: 0.02, addition_chance: 0.02, ..Batched::fit(&p3(), 64) };
    let volatile = Batched { removal_chance: 0.5, addition_chance: 0.5, ..calm.clone() };
    let mut alarms = 0;
    for seed in 0..20 {
        let mut hazard = Hazard::new(&Settings::default());
        calm.generate(600, seed).intervals.iter().for_each(|interval| hazard.observe(*interval));
        alarms += hazard.changes().0;
        let before = hazard.changes().0;
        volatile.generate(60, seed).intervals[1..].iter().for_each(|interval| hazard.observe(*interval));
        assert!(hazard.changes().0 > before, "seed {seed}");
        let probability = 1.0 - hazard.outlook(20, 1)[0].lost[0];
        assert!(probability > 0.15, "seed {seed}: {probability} an hour after the change");
    }
    assert!(alarms <= 10, "{alarms} false alarms in 12,000 calm intervals");
}
