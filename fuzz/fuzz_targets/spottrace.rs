//! Fuzzes the availability trace reader. Every accepted trace must have consistent statistics.
#![no_main]

use dunlin_spot::trace::{Content, ReadOptions, Statistics, read};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    for options in [ReadOptions::default(), ReadOptions { interval_ms: Some(60_000), capacity: Some(40) }] {
        let Ok(source) = read(bytes, "fuzz", &options) else { continue };
        for interval_ms in [420_000, 3_600_000] {
            let Ok(availability) = source.availability(interval_ms) else { continue };
            let statistics = Statistics::of(&availability);
            assert!(
                statistics.time_average >= 0.0 && statistics.lowest <= statistics.highest,
                "{statistics:?}"
            );
            if let Content::Events(trace) = &source.content {
                let full_segment = trace.segment(0, trace.end_ms()).expect("a trace contains itself");
                assert_eq!(full_segment.events(), trace.events());
            }
        }
    }
});
