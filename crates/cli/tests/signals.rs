//! A run that is asked to stop, however that comes, is there to be gone on with.

use crate::common::{Folder, Running};
use dunlin::comm::time::{Clock, sleep};
use rustix::process::Signal;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

const RUN: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --set rate=0.001 --epochs 1000000";

/// A run into `out` that has trained for a while.
fn begun(folder: &Folder, out: &str, more: &str) -> Running {
    let mut running = folder.begin(&format!("{RUN} --slow random:1:20 --out {out} {more}"));
    running.until_said("epoch    2 ");
    running
}

/// Fails unless the run in `out` has a whole checkpoint and goes on from it.
fn goes_on(folder: &Folder, out: &str) {
    let text = folder.text(&format!("{out}/events.jsonl"));
    let epochs = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let epochs =
        epochs.filter(|event| event["event"] == "evaluated").filter_map(|event| event["epochs"].as_u64());
    let wanted = epochs.max().unwrap() + 1;
    let ran = folder.say(&format!("train --out {out} --resume --epochs {wanted}")).exits(0);
    assert!(ran.err.contains("resuming after epoch"), "{ran}");
}

#[test]
fn signals_that_come_in_pairs_are_one_wish() {
    let folder = Folder::new();
    let pairs = [[Signal::TERM, Signal::TERM], [Signal::TERM, Signal::HUP], [Signal::INT, Signal::INT]];
    for (number, pair) in pairs.into_iter().enumerate() {
        for more in ["--workers 2 --lanes 2", "--workers 2 --cluster processes"] {
            let out = format!("o{number}-{}", more.len());
            let running = begun(&folder, &out, more);
            running.signal(pair[0]);
            running.signal_group(pair[1]); // so does `timeout`
            running.end().exits(3).tells(&["interrupted after epoch", "--resume"]);
            goes_on(&folder, &out);
        }
    }
}

/// `nohup` starts a program with HUP ignored.
#[test]
fn a_signal_that_was_ignored_at_the_start_stays_ignored() {
    let folder = Folder::new();
    let log = std::fs::File::create(folder.path("log")).unwrap();
    let mut child = Command::new("nohup")
        .arg(env!("CARGO_BIN_EXE_dunlin"))
        .args(format!("{RUN} --slow random:1:20 --out o").split(' '))
        .current_dir(folder.root())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap();
    let clock = Clock::start();
    let said = |epochs: usize| folder.text("log").matches("epoch ").count() >= epochs;
    let wait = |epochs: usize| {
        while !said(epochs) {
            assert!(clock.now().seconds() < crate::common::BOUND, "{}", folder.text("log"));
            sleep(Duration::from_millis(5));
        }
    };
    wait(3);
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, Signal::HUP).unwrap();
    let then = folder.text("log").matches("epoch ").count();
    wait(then + 20);
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(3), "{}", folder.text("log"));
}

#[test]
fn a_reader_of_standard_error_who_leaves_ends_nothing() {
    let folder = Folder::new();
    for more in ["", "--workers 2 --cluster processes"] {
        let mut child = Command::new(env!("CARGO_BIN_EXE_dunlin"))
            .args(format!("train mf --train synth:mf?n=3000 --epochs 3 --json {more}").split_whitespace())
            .current_dir(folder.root())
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

/// One clock lasts longer than anybody waits: what there was before it is gone on with.
#[test]
fn a_clock_that_lasts_is_given_up() {
    let folder = Folder::new();
    for more in ["", "--workers 2 --cluster processes"] {
        let out = format!("o{}", more.len());
        let line = "train mf --train synth:mf?n=3000 --set rate=0.01 --lanes 2 --epochs 2";
        let mut running = folder.begin(&format!("{line} --slow random:1:60000 --seed 5 --out {out} {more}"));
        running.until_said("training mf");
        let clock = Clock::start();
        running.signal(Signal::TERM);
        running.end().exits(3).tells(&[
            "interrupted after epoch 0",
            "abandoned a long-running clock",
            "--resume",
        ]);
        assert!(clock.now().seconds() < 10.0, "{} s", clock.now().seconds());
        let whole = folder.say(&format!("{line} --json --seed 5")).exits(0).object();
        let ran = folder.say(&format!("{line} --json --out {out} --resume")).exits(0);
        assert_eq!(ran.object()["metrics"], whole["metrics"], "{ran}");
    }
}

#[test]
fn events_are_told_as_they_happen_and_a_run_for_nobody_stops() {
    let folder = Folder::new();
    let ran = folder.say("train softmax --train sample:digits --epochs 2 --quiet --events --out o").exits(0);
    assert_eq!(ran.out, folder.text("o/events.jsonl"));
    let mut child = Command::new(env!("CARGO_BIN_EXE_dunlin"))
        .args(format!("{RUN} --cluster processes --workers 2 --quiet --events").split(' '))
        .current_dir(folder.root())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut first = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut first).unwrap(); // and closes it
    assert!(first.contains("\"event\":\"started\""), "{first}");
    assert_eq!(child.wait().unwrap().code(), Some(3));
}
