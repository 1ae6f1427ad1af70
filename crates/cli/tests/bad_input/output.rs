//! Tests of standard output that is full, closed or redirected.

use crate::common::TestDir;
use std::process::{Command, Stdio};

#[cfg(target_os = "linux")] // needs /dev/full
#[test]
fn full_stdout_is_an_error() {
    let full = || std::fs::File::options().write(true).open("/dev/full").unwrap();
    for arguments in
        [&["models"][..], &["data", "sample:digits"], &["train", "mf", "--train", "sample:ratings", "--json"]]
    {
        let output =
            Command::new(env!("CARGO_BIN_EXE_dunlin")).args(arguments).stdout(full()).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!((output.status.code(), stderr.lines().count()), (Some(1), 1), "{arguments:?}: {stderr}");
        assert!(stderr.starts_with("dunlin: cannot write to standard output: No space left"), "{stderr}");
    }
}

/// Runs the CLI with `arguments` and pipes its output through `head -1`, including standard error if
/// `merge_stderr` is set. Returns the first output line, the exit code and standard error.
fn first_line_of(dir: &TestDir, arguments: &str, merge_stderr: bool) -> (String, Option<i32>, String) {
    let mut command = Command::new("sh");
    let redirect = if merge_stderr { "2>&1" } else { "2>err" };
    let script = format!("{{ \"$0\" \"$@\" {redirect}; echo $? > status; }} | head -1");
    command.arg("-c").arg(script).arg(env!("CARGO_BIN_EXE_dunlin")).args(arguments.split_whitespace());
    let output = command.current_dir(dir.root()).stdin(Stdio::null()).output().unwrap();
    let status = std::fs::read_to_string(dir.path("status")).unwrap();
    let err = std::fs::read_to_string(dir.path("err")).unwrap_or_default();
    (String::from_utf8_lossy(&output.stdout).into_owned(), status.trim().parse().ok(), err)
}

#[test]
fn closed_pipe_exits_quietly() {
    let dir = TestDir::new();
    dir.run_line("train mf --train synth:mf?n=60000 --epochs 1 --out o").assert_exit(0);
    dir.run_line("data synth:mf?n=60000 --write r.tsv").assert_exit(0);
    for line in ["predict o r.tsv", "models", "models --json", "train --help", "data r.tsv", "eval o r.tsv"] {
        let (out, status, err) = first_line_of(&dir, line, false);
        assert_eq!((out.lines().count(), status, err.as_str()), (1, Some(0), ""), "{line}: {out}");
    }
    let output = dir.run_line("predict o r.tsv").assert_exit(0);
    assert_eq!(output.out.lines().count(), 60_000);
    // A closed pipe for progress output must not stop training.
    let (out, status, _) = first_line_of(&dir, "train mf --train r.tsv --epochs 30 --out p", true);
    assert!(out.contains("r.tsv: 60,000 ratings"), "{out}");
    assert_eq!(status, Some(0));
    assert!(dir.path("p/model.safetensors").exists());
}

#[test]
fn output_to_dev_stdout_keeps_its_place_in_a_redirected_file() {
    let dir = TestDir::new();
    let script = "{ echo first; \"$0\" data synth:mf?n=50 --write /dev/stdout --json; echo last; } > out";
    let status = Command::new("sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_dunlin")])
        .current_dir(dir.root())
        .status();
    assert!(status.unwrap().success());
    let summary = dir.run_line("data synth:mf?n=50 --write rows --json").assert_exit(0).out;
    assert_eq!(dir.text("out"), format!("first\n{}{summary}last\n", dir.text("rows")));
}
