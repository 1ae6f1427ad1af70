//! Tests that a run can be resumed after any kind of stop request.

use crate::common::retry::{ended_before_first_clock, missed_if, retry_if_missed};
use crate::common::{RunningProcess, TestDir};
use dunlin::comm::time::{Clock, sleep};
use rustix::process::Signal;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

const RUN: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --set rate=0.001 --epochs 1000000";

/// Starts a run in `out` and waits for its second epoch.
fn start_training(dir: &TestDir, out: &str, extra_flags: &str) -> RunningProcess {
    // However long the test is delayed between two signals, they must count as back to back.
    let line = format!("{RUN} --slow random:1:20 --out {out} {extra_flags}");
    let mut running = dir.start_with_timeouts(&line, "abort_delay=600");
    running.wait_for_stderr("epoch    2 ");
    running
}

/// Asserts that the run in `out` has a complete checkpoint and resumes from it.
fn assert_resumes(dir: &TestDir, out: &str) {
    let text = dir.text(&format!("{out}/events.jsonl"));
    let epochs = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let epochs =
        epochs.filter(|event| event["event"] == "evaluated").filter_map(|event| event["epochs"].as_u64());
    let target = epochs.max().unwrap() + 1;
    let output = dir.run_line(&format!("train --out {out} --resume --epochs {target}")).assert_exit(0);
    assert!(output.err.contains("resuming after epoch"), "{output}");
}

#[test]
fn back_to_back_signals_count_as_one_request() {
    let dir = TestDir::new();
    let pairs = [[Signal::TERM, Signal::HUP], [Signal::INT, Signal::INT], [Signal::USR1, Signal::USR1]];
    for (index, pair) in pairs.into_iter().enumerate() {
        for extra_flags in ["--workers 2 --lanes 2", "--workers 2 --cluster processes"] {
            let out = format!("o{index}-{}", extra_flags.len());
            let running = start_training(&dir, &out, extra_flags);
            running.signal(pair[0]);
            running.signal_group(pair[1]); // `timeout` signals both the process and its group
            running.wait().assert_exit(3).assert_error(&["interrupted after epoch", "--resume"]);
            assert_resumes(&dir, &out);
        }
    }
}

/// This matters because `nohup` starts a program with SIGHUP ignored.
#[test]
fn a_signal_that_was_ignored_at_the_start_stays_ignored() {
    let dir = TestDir::new();
    let log = std::fs::File::create(dir.path("log")).unwrap();
    let mut child = Command::new("nohup")
        .arg(env!("CARGO_BIN_EXE_dunlin"))
        .args(format!("{RUN} --slow random:1:20 --out o").split(' '))
        .current_dir(dir.root())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap();
    let clock = Clock::start();
    let has_logged_epochs = |epochs: usize| dir.text("log").matches("epoch ").count() >= epochs;
    let wait = |epochs: usize| {
        while !has_logged_epochs(epochs) {
            assert!(clock.now().seconds() < crate::common::TIMEOUT_SECONDS, "{}", dir.text("log"));
            sleep(Duration::from_millis(5));
        }
    };
    wait(3);
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, Signal::HUP).unwrap();
    let epochs_before = dir.text("log").matches("epoch ").count();
    wait(epochs_before + 20);
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(3), "{}", dir.text("log"));
}

#[test]
fn closed_stderr_does_not_stop_the_run() {
    let dir = TestDir::new();
    for extra_flags in ["", "--workers 2 --cluster processes"] {
        let mut child = Command::new(env!("CARGO_BIN_EXE_dunlin"))
            .args(
                format!("train mf --train synth:mf?n=3000 --epochs 3 --json {extra_flags}")
                    .split_whitespace(),
            )
            .current_dir(dir.root())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        drop(child.stderr.take());
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && text.contains("\"epochs\":3"), "{:?} {text}", output.status);
    }
}

/// A clock (training step) that would take too long is abandoned, and the run resumes from the state before
/// it.
#[test]
fn long_clock_is_abandoned_on_interrupt() {
    let dir = TestDir::new();
    for extra_flags in ["", "--workers 2 --cluster processes"] {
        let out = format!("o{}", extra_flags.len());
        let line = "train mf --train synth:mf?n=3000 --set rate=0.01 --lanes 2 --epochs 2";
        let slow_line = format!("{line} --slow random:1:60000 --seed 5 --out {out} {extra_flags}");
        // No output marks the start of a clock, so wait longer whenever the signal arrived before it.
        let mut delay = Duration::from_millis(100);
        let interrupted = retry_if_missed(|| {
            dir.remove_dir(&out);
            let mut running = dir.start_with_timeouts(&slow_line, "stop_grace=3");
            running.wait_for_stderr("training mf");
            sleep(delay);
            delay += Duration::from_millis(500);
            running.signal(Signal::TERM);
            let output = running.wait().assert_exit(3);
            missed_if(ended_before_first_clock(&dir.text(&format!("{out}/events.jsonl"))))?;
            Ok(output)
        });
        interrupted.assert_error(&[
            "interrupted after epoch 0",
            "abandoned a long-running clock",
            "--resume",
        ]);
        let uninterrupted = dir.run_line(&format!("{line} --json --seed 5")).assert_exit(0).json();
        let output = dir.run_line(&format!("{line} --json --out {out} --resume")).assert_exit(0);
        assert_eq!(output.json()["metrics"], uninterrupted["metrics"], "{output}");
    }
}

#[test]
fn events_are_streamed_and_a_closed_stream_stops_the_run() {
    let dir = TestDir::new();
    let output = dir
        .run_line("train softmax --train sample:digits --epochs 2 --quiet --events --out o")
        .assert_exit(0);
    assert_eq!(output.out, dir.text("o/events.jsonl"));
    let mut child = Command::new(env!("CARGO_BIN_EXE_dunlin"))
        .args(format!("{RUN} --cluster processes --workers 2 --quiet --events").split(' '))
        .current_dir(dir.root())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut first = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut first).unwrap(); // dropping the reader closes the pipe
    assert!(first.contains("\"event\":\"started\""), "{first}");
    assert_eq!(child.wait().unwrap().code(), Some(3));
}
