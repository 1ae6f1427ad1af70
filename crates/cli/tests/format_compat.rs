//! Tests that runs saved by earlier releases still load, predict and resume.
//!
//! Each directory in `stored/` was written by the last release that used its formats. It holds runs of
//! `dunlin train` with the arguments in `runs.txt` and `--lanes 2 --epochs 2 --checkpoint-epochs 2 --out
//! NAME`, and the results that this release computed from them. A commit that changes a format adds a
//! directory and leaves the others unchanged.

use crate::common::TestDir;
use serde_json::Value;
use std::path::{Path, PathBuf};

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().flatten() {
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() { copy(&path, &target) } else { assert!(std::fs::copy(&path, &target).is_ok()) }
    }
}

/// Asserts that `found` has every key of `expected`, with values equal within a relative tolerance of 1e-5.
fn assert_close(found: &Value, expected: &Value, run_name: &str) {
    for (name, value) in expected.as_object().unwrap() {
        let (found, expected) = (found[name].as_f64().unwrap(), value.as_f64().unwrap());
        assert!(
            (found - expected).abs() <= 1e-5 * expected.abs().max(1e-3),
            "{run_name}: {name} is {found}, expected {expected}"
        );
    }
}

fn numbers(line: &str) -> Vec<f64> {
    line.split('\t').map(|word| word.parse().unwrap()).collect()
}

#[test]
fn stored_runs_load_predict_and_resume() {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored");
    let releases: Vec<PathBuf> =
        std::fs::read_dir(releases).unwrap().flatten().map(|entry| entry.path()).collect();
    assert!(!releases.is_empty());
    for release in releases {
        let dir = TestDir::new();
        copy(&release, dir.root());
        let expected: Vec<Value> = serde_json::from_str(&dir.text("expected.json")).unwrap();
        let runs = dir.text("runs.txt");
        assert_eq!(runs.lines().count(), expected.len());
        for (line, expected) in runs.lines().zip(expected) {
            let (name, arguments) = line.split_once('|').unwrap();
            let data = arguments.split(' ').skip_while(|word| *word != "--train").nth(1).unwrap();
            let evaluated = dir.run_line(&format!("eval {name} {data} --json")).assert_exit(0).json();
            assert_close(&evaluated["metrics"], &expected["evaluated"], name);
            let predicted = dir.run_line(&format!("predict {name} {data}")).assert_exit(0).out;
            for (line, reference) in predicted.lines().zip(expected["predicted"].as_array().unwrap()) {
                let pairs = numbers(line).into_iter().zip(numbers(reference.as_str().unwrap()));
                pairs.for_each(|(found, reference)| {
                    assert!((found - reference).abs() <= 1e-5, "{name}: {line}")
                });
            }
            // Omitted options keep their saved values.
            let resumed =
                dir.run_line(&format!("train --out {name} --resume --epochs 4 --json")).assert_exit(0).json();
            assert_eq!(resumed["epochs"], 4, "{name}");
            assert_close(&resumed["metrics"], &expected["resumed"], name);
        }
    }
}
