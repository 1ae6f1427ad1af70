//! Tests of input and models that exceed the memory limit.

use super::gzip;
use crate::common::TestDir;
use std::process::Command;

/// Runs the CLI with limited address space, expects exit code 2, and returns the error.
fn rejected_under_limit(dir: &TestDir, megabytes: u32, arguments: &str) -> String {
    let script = format!("ulimit -v {megabytes}000 && exec \"$0\" {arguments}");
    let mut command = Command::new("sh");
    let output =
        command.args(["-c", &script, env!("CARGO_BIN_EXE_dunlin")]).current_dir(dir.root()).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{arguments}: {error}");
    error
}

#[test]
fn a_model_beyond_the_memory_limit_is_an_error_with_size_and_limit() {
    let error = rejected_under_limit(
        &TestDir::new(),
        1000,
        "train mlp --train sample:digits --set hidden=11000,11000",
    );
    assert!(error.contains("the model needs about") && error.contains("(ulimit -v)"), "{error}");
}

#[test]
fn input_beyond_the_memory_limit_is_an_error_with_file_and_line() {
    let dir = TestDir::new();
    for (name, prefix, repeated, megabytes, expected) in [
        ("rows.svm.gz", "0 1:1\n", "1 1:1 2:1 3:1\n", 300, "(ulimit -v)"),
        ("rows.csv.gz", "a,b,y\n1,2,0\n", "3,4,1\n", 300, "(ulimit -v)"),
        ("line.csv.gz", "a,b,y\n1,2,0\n", "1", 1000, ":3: the line is longer than"),
        ("first.csv.gz", "", "a", 1000, ":1: the line is longer than"),
        ("first.csv.gz", "", "a", 200, "(ulimit -v)"),
    ] {
        let gzip_member = gzip(&repeated.repeat((1 << 20) / repeated.len()));
        dir.write(name, [gzip(prefix), gzip_member.repeat(2000)].concat());
        let error = rejected_under_limit(&dir, megabytes, &format!("data {name}"));
        assert!(error.contains(&format!("{name}:")) && error.contains(expected), "{error}");
    }
}
