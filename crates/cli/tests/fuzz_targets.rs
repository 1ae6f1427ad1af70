//! Runs the targets in `fuzz/` on their corpora and on seeded mutations of them.
//!
//! The targets are included as modules, because building their own workspace would compile all dependencies again.

#![allow(unused_attributes, reason = "`no_main` has no effect in a module")]
#![allow(clippy::duplicate_mod, reason = "the targets are separate programs that share a module")]

use dunlin::rng::{Stream, stream};
use std::path::Path;

/// Stands in for the macro of libFuzzer, whose crate name the root of this binary takes.
#[macro_export]
macro_rules! fuzz_target {
    (|$bytes:ident: &[u8]| $body:block) => {
        pub(super) fn run($bytes: &[u8]) $body
    };
}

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

type Target = fn(&[u8]);

const TARGETS: &[(&str, Target)] = &[
    ("csv", csv::run),
    ("docword", docword::run),
    ("frame", frame::run),
    ("idx", idx::run),
    ("lane", lane::run),
    ("mtx", mtx::run),
    ("ratings", ratings::run),
    ("spotprices", spotprices::run),
    ("spotprofile", spotprofile::run),
    ("spottrace", spottrace::run),
    ("svmlight", svmlight::run),
];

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

#[test]
fn targets_pass_on_mutated_corpora() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus");
    assert_eq!(std::fs::read_dir(&corpora).unwrap().count(), TARGETS.len(), "every corpus needs an entry");
    for &(name, run) in TARGETS {
        let mut paths: Vec<_> =
            std::fs::read_dir(corpora.join(name)).unwrap().map(|file| file.unwrap().path()).collect();
        paths.sort();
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
