//! Traces and reference data that several test modules use.
#![allow(clippy::unwrap_used, reason = "a test")]

use dunlin_spot::trace::{Availability, ReadOptions, SAMPLE, read};
use std::path::Path;

/// The runs in the Parcae paper (NSDI 2024), as (model, whether it uses the variant of the trace that stays
/// at or above 12 machines, trace length in minutes).
pub(crate) const PARCAE_RUNS: [(&str, bool, usize); 5] = [
    ("resnet152", true, 683),
    ("vgg19", false, 666),
    ("bert", false, 683),
    ("gpt-1.5b", false, 683),
    ("gpt-6.7b", true, 666),
];

/// Returns the first `minutes` of the sample trace.
pub(crate) fn sample_trace(minutes: usize) -> Availability {
    let source = read(SAMPLE.as_bytes(), "p3_minutes.csv", &ReadOptions::default()).unwrap();
    source.availability(60_000).unwrap().segment(0, minutes).unwrap()
}

/// Returns the text of an external data file, or logs that the test is skipped.
pub(crate) fn external_data(path: &str) -> Option<String> {
    let ancestors = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let file =
        ancestors.map(|directory| directory.join("shared/data/spot").join(path)).find(|file| file.exists());
    if file.is_none() {
        eprintln!("NOT TESTED: no file ../shared/data/spot/{path}");
    }
    file.map(|file| std::fs::read_to_string(file).unwrap())
}
