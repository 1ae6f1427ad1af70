//! Runs the targets in `fuzz/` on their corpora and on seeded mutations of them.
//!
//! The targets are included as modules, because building their own workspace would compile all dependencies again.

#![allow(unused_attributes, reason = "`no_main` has no effect in a module")]
#![allow(clippy::duplicate_mod, reason = "the targets are separate programs that share a module")]

use dunlin::rng::{Stream, stream};
use mutate::mutate;
use std::path::Path;

/// Stands in for the macro of libFuzzer, whose crate name the root of this binary takes.
#[macro_export]
macro_rules! fuzz_target {
    (|$bytes:ident: &[u8]| $body:block) => {
        pub(super) fn run($bytes: &[u8]) $body
    };
}

#[path = "../../../fuzz/fuzz_targets/allreduce.rs"]
mod allreduce;
#[path = "../../../fuzz/fuzz_targets/csv.rs"]
mod csv;
#[path = "../../../fuzz/fuzz_targets/docword.rs"]
mod docword;
#[path = "../../../fuzz/fuzz_targets/frame.rs"]
mod frame;
#[path = "../../../fuzz/fuzz_targets/idx.rs"]
mod idx;
#[path = "../../../fuzz/fuzz_targets/lane.rs"]
mod lane;
#[path = "../../../fuzz/fuzz_targets/mtx.rs"]
mod mtx;
#[path = "../../../fuzz/fuzz_targets/packing.rs"]
mod packing;
#[path = "../../../fuzz/fuzz_targets/ratings.rs"]
mod ratings;
#[path = "../../../fuzz/fuzz_targets/spotprices.rs"]
mod spotprices;
#[path = "../../../fuzz/fuzz_targets/spotprofile.rs"]
mod spotprofile;
#[path = "../../../fuzz/fuzz_targets/spottrace.rs"]
mod spottrace;
#[path = "../../../fuzz/fuzz_targets/svmlight.rs"]
mod svmlight;

#[path = "../../../fuzz/mutate.rs"]
mod mutate;

type Target = fn(&[u8]);

/// The name of each target, the minimum number of files in its corpus, and its function.
const TARGETS: &[(&str, usize, Target)] = &[
    ("allreduce", 2, allreduce::run),
    ("csv", 3, csv::run),
    ("docword", 3, docword::run),
    ("frame", 2, frame::run),
    ("idx", 3, idx::run),
    ("lane", 2, lane::run),
    ("mtx", 5, mtx::run),
    ("packing", 2, packing::run),
    ("ratings", 4, ratings::run),
    ("spotprices", 6, spotprices::run),
    ("spotprofile", 8, spotprofile::run),
    ("spottrace", 8, spottrace::run),
    ("svmlight", 5, svmlight::run),
];

#[test]
fn targets_pass_on_mutated_corpora() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus");
    assert_eq!(std::fs::read_dir(&corpora).unwrap().count(), TARGETS.len(), "every corpus needs an entry");
    for &(name, min_files, run) in TARGETS {
        let mut paths: Vec<_> =
            std::fs::read_dir(corpora.join(name)).unwrap().map(|file| file.unwrap().path()).collect();
        paths.sort();
        assert!(paths.len() >= min_files, "{name}: {paths:?}");
        for (index, path) in paths.iter().enumerate() {
            let original = std::fs::read(path).unwrap();
            run(&original);
            for seed in 0..500 {
                let mut bytes = original.clone();
                mutate(&mut stream(seed, name, &[index as u64]), &mut bytes);
                let outcome = std::panic::catch_unwind(|| run(&bytes));
                assert!(outcome.is_ok(), "{}, seed {seed}: {bytes:?}", path.display());
            }
        }
    }
}

#[test]
fn manifests_list_every_target() {
    for manifest in
        [include_str!("../../../fuzz/Cargo.toml"), include_str!("../../../tests/fuzz-targets/Cargo.toml")]
    {
        for (name, ..) in TARGETS {
            assert!(
                manifest.contains(&format!("fuzz_targets/{name}.rs")),
                "{name} is missing from {manifest}"
            );
        }
    }
}

/// Mutations cannot repair a checksum, so frames of another wire version would test only its rejection.
#[test]
fn the_corpus_of_frames_has_the_current_wire_version() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/frame");
    for name in ["data", "goodbye"] {
        let bytes = std::fs::read(corpus.join(name)).unwrap();
        assert!(dunlin::comm::wire::decode(&bytes).unwrap().is_some(), "{name}");
    }
}
