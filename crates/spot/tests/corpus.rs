//! Checks that the trace, profile and price readers do not panic on the fuzz corpora or seeded mutations of
//! them.

#![allow(clippy::unwrap_used, reason = "a test")]

use dunlin_rng::{Stream, stream};
use dunlin_spot::cost::{CostModel, MembershipChange};
use dunlin_spot::market::PriceSeries;
use dunlin_spot::profile::Profile;
use dunlin_spot::trace::{Content, ReadOptions, Statistics, read};
use std::path::Path;

fn feed_trace(bytes: &[u8]) {
    for options in [ReadOptions::default(), ReadOptions { interval_ms: Some(60_000), capacity: Some(40) }] {
        let Ok(source) = read(bytes, "corpus", &options) else { continue };
        for interval_ms in [420_000, 3_600_000] {
            let Ok(availability) = source.availability(interval_ms) else { continue };
            let statistics = Statistics::of(&availability);
            assert!(
                statistics.time_average >= 0.0 && statistics.lowest <= statistics.highest,
                "{statistics:?}"
            );
            if let Content::Events(trace) = &source.content {
                let full_segment = trace.segment(0, trace.end_ms()).unwrap();
                assert_eq!(full_segment.events(), trace.events());
            }
        }
    }
}

fn mutate(rng: &mut Stream, bytes: &mut Vec<u8>) {
    for _ in 0..1 + rng.below(5) {
        let index = rng.below(bytes.len().max(1));
        match rng.below(4) {
            _ if bytes.is_empty() => bytes.push(rng.next() as u8),
            0 => bytes[index] = rng.next() as u8,
            1 => bytes[index] ^= 1 << rng.below(8),
            2 => bytes.truncate(index),
            _ => bytes.insert(index, b"\n\t ,:;\"-19.e\0\xff"[rng.below(14)]),
        }
    }
}

/// Checks that an accepted profile has positive throughputs and finite costs.
fn feed_profile(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    for model in [None, Some("mine")] {
        let Ok(profile) = Profile::read(text, "corpus", model) else { continue };
        let costs = CostModel::new(&profile);
        for &layout in profile.layouts() {
            let rate = profile.samples_per_second(layout);
            let start = costs.restart_ms(layout, MembershipChange::Add) + costs.fetch_ms(layout.stages);
            assert!(
                rate.is_finite() && rate > 0.0 && start.is_finite() && start >= 0.0,
                "{layout}: {rate} {start}"
            );
        }
    }
}

/// Checks that an accepted series has valid prices at all times.
fn feed_prices(bytes: &[u8]) {
    let Ok(series) = PriceSeries::read(bytes, "corpus") else { return };
    for zone in series.zones() {
        for from_s in [0.0, 59.5, 14_399.0, 1e12] {
            let mean = series.mean(zone, from_s, from_s + 60.0).unwrap();
            assert!((0.0..=1e6).contains(&mean), "{zone} {from_s}: {mean}");
        }
    }
}

fn assert_never_panics(corpus: &str, files: usize, feed: fn(&[u8])) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus").join(corpus);
    let mut names: Vec<_> = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    names.sort();
    assert!(names.len() >= files, "{names:?}");
    for (index, path) in names.iter().enumerate() {
        let valid = std::fs::read(path).unwrap();
        feed(&valid);
        for seed in 0..500 {
            let mut bytes = valid.clone();
            mutate(&mut stream(seed, "corpus", &[index as u64]), &mut bytes);
            let outcome = std::panic::catch_unwind(|| feed(&bytes));
            assert!(outcome.is_ok(), "{}, seed {seed}: {bytes:?}", path.display());
        }
    }
}

#[test]
fn trace_reader_never_panics() {
    assert_never_panics("spottrace", 8, feed_trace);
}

#[test]
fn profile_reader_never_panics() {
    assert_never_panics("spotprofile", 8, feed_profile);
}

#[test]
fn price_reader_never_panics() {
    assert_never_panics("spotprices", 4, feed_prices);
}
