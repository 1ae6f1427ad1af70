//! Tests of resuming from a checkpoint. Under synchronous strategies, the result must be bitwise identical to
//! an uninterrupted run, on any number of workers.

use crate::common::retry::{MissedWindow, missed_if, retry_if_missed};
use crate::common::{ProcessOutput, RunningProcess, TestDir, assert_contains, assert_exited, processes};
use rustix::process::Signal;
use std::ops::Range;
use std::time::Duration;

const MF: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --clocks-per-epoch 2 --set rate=0.01";
const LDA: &str = "train lda --train synth:lda?docs=150&words=200&length=30 --set topics=8";
const SOFTMAX: &str = "train softmax --train synth:softmax?n=900&columns=40&nonzeros=8&classes=4";
const SLOW_FLAGS: &str = "--slow random:1:200 --checkpoint-epochs 1";

/// Returns the final metrics and the bytes of the saved model.
fn metrics_and_model(dir: &TestDir, out: &str, output: &ProcessOutput) -> (String, Vec<u8>) {
    let metrics = output.json()["metrics"].to_string();
    assert!(!metrics.contains("null"), "the metrics must be finite: {output}");
    (metrics, dir.model(out))
}

/// Returns whether the run in `out` has a checkpoint of `epoch` or later. Older checkpoints are deleted, so a
/// test cannot wait for a specific one.
fn has_checkpoint(dir: &TestDir, out: &str, epoch: usize) -> bool {
    dunlin::checkpoint::last(&dir.path(out)).is_some_and(|name| name >= format!("epochs-{epoch:06}"))
}

/// Kills a run and waits for all of its processes to exit. Returns [`MissedWindow`] if it had finished.
fn kill_run(running: RunningProcess) -> Result<(), MissedWindow> {
    let children = processes::children_of(running.pid());
    running.signal(Signal::KILL);
    let output = running.wait();
    assert_exited(&children);
    missed_if(output.code == Some(0))?;
    assert_eq!(output.code, None, "the run must not fail by itself: {output}");
    Ok(())
}

/// Leaves in `out` a run of `line` that was killed while its latest checkpoint was within `epochs`. The kill
/// follows the first such checkpoint by at least `delay`.
fn kill_within(dir: &TestDir, line: &str, out: &str, epochs: Range<usize>, delay: Duration) {
    retry_if_missed(|| {
        dir.remove_dir(out);
        let mut running = dir.start_line(&format!("{line} --out {out}"));
        running.wait_for("a checkpoint", |_| has_checkpoint(dir, out, epochs.start).then_some(()));
        dunlin::comm::time::sleep(delay);
        kill_run(running)?;
        missed_if(has_checkpoint(dir, out, epochs.end))
    });
}

fn copy(dir: &TestDir, from: &str, to: &str) {
    let copied = std::process::Command::new("cp").arg("-r").args([dir.path(from), dir.path(to)]).status();
    assert!(copied.unwrap().success());
}

/// Runs `line` on three lanes with the cluster flags `killed_flags`, and kills it after at least two of six
/// epochs. Resumes it with each of `resumed_flags`, and compares the results with an uninterrupted run.
fn assert_resume_is_identical(line: &str, killed_flags: &str, resumed_flags: &[&str]) {
    let dir = TestDir::new();
    let line = format!("{line} --lanes 3 --epochs 6 --json");
    let uninterrupted = dir.run_line(&format!("{line} --out reference")).assert_exit(0);
    let expected = metrics_and_model(&dir, "reference", &uninterrupted);
    kill_within(&dir, &format!("{line} {SLOW_FLAGS} {killed_flags}"), "killed", 2..6, Duration::ZERO);
    for (number, cluster_flags) in resumed_flags.iter().enumerate() {
        let out = format!("resumed-{number}");
        copy(&dir, "killed", &out);
        let output = dir.run_line(&format!("{line} {cluster_flags} --out {out} --resume")).assert_exit(0);
        let events = dir.text(&format!("{out}/events.jsonl"));
        assert!(
            !events.contains("\"resumed_epochs\":6") && !events.contains("\"resumed_epochs\":1,"),
            "{output}"
        );
        assert!(events.contains("\"resumed_epochs\":"), "{output}");
        let shown = dir.run_line(&format!("show {out}")).assert_exit(0);
        assert!(shown.out.contains("the leader stopped without recording an end"), "{shown}");
        assert!(
            metrics_and_model(&dir, &out, &output) == expected,
            "{cluster_flags}: {}\n{output}",
            expected.0
        );
    }
}

const OTHER_CLUSTERS: [&str; 2] = ["--workers 1", "--workers 2 --cluster processes"];

#[test]
fn mf_resumes_identically() {
    for strategy in ["bsp", "allreduce"] {
        let line = format!("{MF} --strategy {strategy}");
        assert_resume_is_identical(&line, "--workers 3 --cluster processes", &OTHER_CLUSTERS);
    }
    assert_resume_is_identical(MF, "--workers 2", &["--workers 3", "--workers 3 --servers 2"]);
}

/// This case is separate because `rotation` does not accept --clocks-per-epoch.
#[test]
fn mf_under_rotation_resumes_identically() {
    let line = format!("{} --strategy rotation", MF.replace("--clocks-per-epoch 2 ", ""));
    assert_resume_is_identical(&line, "--workers 3 --cluster processes", &OTHER_CLUSTERS);
    assert_resume_is_identical(&line, "--workers 2", &["--workers 3 --cluster sim:3"]);
}

/// Rotation checkpoints store item rows per lane, whereas other strategies use one file. Each must load the
/// other's layout.
#[test]
fn checkpoints_convert_between_rotation_and_bsp() {
    let dir = TestDir::new();
    let line = format!(
        "{} --lanes 3 --blocks 24 --checkpoint-epochs 1 --json",
        MF.replace("--clocks-per-epoch 2 ", "")
    );
    for (first, second) in [("rotation", "bsp"), ("bsp", "rotation")] {
        let out = format!("{first}-{second}");
        let train_to = |epochs: usize, strategy: &str, extra_flags: &str| {
            let line = format!("{line} --epochs {epochs} --strategy {strategy} --out {out} {extra_flags}");
            metrics_and_model(&dir, &out, &dir.run_line(&line).assert_exit(0))
        };
        let rmse = |(metrics, _): &(String, Vec<u8>)| {
            let metrics: serde_json::Value = serde_json::from_str(metrics).unwrap();
            metrics["train_rmse"].as_f64().unwrap()
        };
        let (before, after) = (train_to(3, first, ""), train_to(3, second, "--resume"));
        assert!(before.1 == after.1, "{out}: resuming must not change the model of epoch 3");
        let continued = train_to(6, second, "--resume");
        assert!(rmse(&continued) < rmse(&after), "{out}: {} then {}", after.0, continued.0);
    }
}

/// Local state can be stored per row block, and `rotation:async` uses more row blocks than `rotation`. A
/// resumed run must keep the number of row blocks of its checkpoint.
#[test]
fn checkpoints_convert_between_sync_and_async_rotation() {
    let dir = TestDir::new();
    let mf = format!("{} --blocks 24", MF.replace("--clocks-per-epoch 2 ", ""));
    let softmax = "train ds-softmax --train synth:softmax?n=900&columns=40&nonzeros=8&classes=24";
    let strategies = ["rotation", "rotation:async"];
    for (name, model, metric, min_value, epochs) in [
        ("mf", &mf[..], "train_rmse", 0.0, 30),
        ("dual", &format!("{softmax} --set solver=dual"), "train_objective", 1.0, 100),
        ("pcg", &format!("{softmax} --set solver=pcg"), "train_objective", 1.0, 30),
        ("paper", &format!("{softmax} --set solver=stochastic"), "train_objective", 1.0, 30),
    ] {
        let run = |out: &str, epochs: usize, strategy: &str, extra_flags: &str| {
            let line = format!(
                "{model} --lanes 3 --checkpoint-epochs 1 --json --epochs {epochs} --strategy {strategy} --out {out} {extra_flags}"
            );
            let output = dir.run_line(&line).assert_exit(0);
            (metrics_and_model(&dir, out, &output), output.json())
        };
        let value = |object: &serde_json::Value| object["metrics"][metric].as_f64().unwrap();
        let uninterrupted =
            strategies.map(|strategy| run(&format!("{name}-{strategy}"), epochs, strategy, "").1);
        for (first, second) in [(strategies[0], strategies[1]), (strategies[1], strategies[0])] {
            let out = format!("{name}-{first}-{second}");
            let (before, json_before) = run(&out, 3, first, "");
            let (after, json_after) = run(&out, 3, second, "--workers 2 --resume");
            assert!(before.1 == after.1, "{out}: resuming must not change the model of epoch 3");
            assert_eq!(json_before["row_blocks"], json_after["row_blocks"], "{out}");
            // The results are only close, because the sums over lanes are taken in a different order.
            assert!(
                (value(&json_before) / value(&json_after) - 1.0).abs() < 1e-6,
                "{out}: {json_before} and {json_after}"
            );
            let (_, continued) = run(&out, epochs, second, "--workers 3 --cluster processes --resume");
            let worst = uninterrupted.iter().map(&value).fold(min_value, f64::max);
            assert!(value(&continued) < 1.02 * worst, "{out}: {} and {worst}", value(&continued));
            assert!(value(&continued) < value(&json_after), "{out}: {continued}");
            if (name, second) == ("dual", "rotation:async") {
                // The epochs that this solver needs to reach its tolerance depend on the timing of the visits.
                assert!(continued["metrics"]["relative_gap"].as_f64().unwrap() < 0.01, "{out}: {continued}");
            } else {
                assert_eq!(continued["reason"], uninterrupted[0]["reason"], "{out}: {continued}");
            }
        }
    }
}

/// Only one rank is killed. The others abort, and the run resumes from the last saved ring pass (one full rotation
/// of the row blocks, which is an epoch).
#[test]
fn rank_failure_under_rotation_loses_at_most_one_lap() {
    let dir = TestDir::new();
    let line = format!(
        "{} --strategy rotation --lanes 4 --epochs 6 --json",
        MF.replace("--clocks-per-epoch 2 ", "")
    );
    let uninterrupted = dir.run_line(&format!("{line} --out reference")).assert_exit(0);
    let expected = metrics_and_model(&dir, "reference", &uninterrupted);
    let mut running = dir
        .start_line(&format!("{line} {SLOW_FLAGS} --workers 2 --cluster processes --elastic off --out lost"));
    let children = running.wait_for_children(1);
    running.wait_for("a checkpoint", |_| has_checkpoint(&dir, "lost", 2).then_some(()));
    rustix::process::kill_process(children[0], Signal::KILL).unwrap();
    running.wait().assert_exit(4).assert_error(&["rank 1 failed", "last status: lane", " with row block "]);
    let output = dir.run_line(&format!("{line} --workers 3 --out lost --resume")).assert_exit(0);
    assert!(dir.text("lost/events.jsonl").contains("\"resumed_epochs\":"), "{output}");
    assert!(metrics_and_model(&dir, "lost", &output) == expected, "{output}");
}

#[test]
fn softmax_resumes_identically() {
    assert_resume_is_identical(SOFTMAX, "--workers 3 --cluster processes", &OTHER_CLUSTERS);
    assert_resume_is_identical(&format!("{SOFTMAX} --strategy allreduce"), "--workers 2", &OTHER_CLUSTERS);
    assert_resume_is_identical(
        &format!("{SOFTMAX} --strategy allreduce --set solver=lbfgs"),
        "--workers 3",
        &OTHER_CLUSTERS,
    );
}

/// Returns `train_objective` for each evaluated epoch.
fn objectives(dir: &TestDir, out: &str) -> Vec<(u64, f64)> {
    let text = dir.text(&format!("{out}/events.jsonl"));
    let events = text.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let evaluated = events.filter(|event| event["event"] == "evaluated");
    evaluated
        .map(|event| {
            (event["epochs"].as_u64().unwrap(), event["metrics"]["train_objective"].as_f64().unwrap())
        })
        .collect()
}

#[test]
fn stale_strategies_resume() {
    let dir = TestDir::new();
    for (out, strategy) in [("a", "ssp:2"), ("b", "asp"), ("c", "essp:1")] {
        let line = format!("{MF} --strategy {strategy} --lanes 3 --epochs 8 --eval-every 1");
        kill_within(
            &dir,
            &format!("{line} {SLOW_FLAGS} --workers 3 --cluster processes"),
            out,
            2..8,
            Duration::ZERO,
        );
        let output = dir
            .run_line(&format!("{line} --workers 2 --cluster processes --out {out} --resume"))
            .assert_exit(0);
        let history = objectives(&dir, out);
        let (first, last) = (history.iter().find(|(epoch, _)| *epoch == 2).unwrap(), history.last().unwrap());
        assert_eq!(last.0, 8, "{output}");
        assert!(last.1.is_finite() && last.1 < first.1, "{strategy}: {history:?} {output}");
    }
}

/// Flips one bit in the middle of `file`.
fn corrupt_file(dir: &TestDir, file: &str) {
    let path = dir.path(file);
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn corrupt_checkpoint_is_skipped() {
    let dir = TestDir::new();
    let line = format!("{MF} --lanes 2 --json");
    let uninterrupted = dir.run_line(&format!("{line} --epochs 6 --out reference")).assert_exit(0);
    dir.run_line(&format!("{line} --epochs 4 --checkpoint-epochs 1 --out o")).assert_exit(0);
    corrupt_file(&dir, "o/checkpoints/epochs-000004/lane-0001.bin");
    copy(&dir, "o", "p");
    let output = dir
        .run_line(&format!("{line} --epochs 6 --out o --resume --workers 2 --cluster processes"))
        .assert_exit(0);
    assert!(
        metrics_and_model(&dir, "o", &output) == metrics_and_model(&dir, "reference", &uninterrupted),
        "{output}"
    );
    let is_warning = |line: &&str| line.starts_with("dunlin: warning: ") && line.contains("checkpoint");
    let warnings: Vec<&str> = output.err.lines().filter(is_warning).collect();
    assert_eq!(warnings.len(), 1, "{output}");
    for part in ["epochs-000004/lane-0001.bin", "checksum", "an older checkpoint, taken after epoch 3"] {
        assert!(warnings[0].contains(part), "{part}: {output}");
    }
    corrupt_file(&dir, "p/checkpoints/epochs-000003/tables.safetensors");
    for extra_flags in ["", "--workers 2 --cluster processes"] {
        let output =
            dir.run_line(&format!("{line} --epochs 6 --out p --resume {extra_flags}")).assert_exit(1);
        let output = output.assert_error(&[
            "epochs-000004/lane-0001.bin",
            "epochs-000003/tables.safetensors",
            "checksum",
        ]);
        assert_eq!(output.err.lines().count(), 1, "{output}");
    }
    std::fs::write(dir.path("p/checkpoints/epochs-000004/manifest.json"), "{").unwrap();
    dir.run_line(&format!("{line} --epochs 6 --out p --resume"))
        .assert_exit(1)
        .assert_error(&["manifest.json", "tables"]);
}

#[test]
fn resume_with_different_settings_is_rejected() {
    let dir = TestDir::new();
    dir.run_line(&format!("{MF} --lanes 2 --epochs 2 --checkpoint-epochs 1 --out o")).assert_exit(0);
    let before = dir.text("o/run.json");
    let assert_rejected = |line: &str, parts: &[&str]| {
        drop(dir.run_line(&format!("{line} --resume --out o")).assert_rejected(parts))
    };
    assert_rejected(&format!("{MF} --lanes 3"), &["--lanes", "3", "2", "epochs-000002"]);
    assert_rejected(&format!("{MF} --lanes 2 --seed 9"), &["--seed", "9", "1"]);
    assert_rejected(&format!("{MF} --lanes 2 --set rank=8"), &["settings", "\"rank\":8", "\"rank\":32"]);
    assert_rejected(
        &MF.replace("n=3000", "n=3001").replace("train mf", "train mf --lanes 2"),
        &["n=3001", "n=3000"],
    );
    assert_rejected(&format!("{MF} --lanes 2 --blocks 7"), &["training data", "now {\"blocks\":7}"]);
    assert_rejected(&format!("{MF} --lanes 2 --workers 2 --cluster processes --seed 9"), &["--seed"]);
    assert_rejected(&format!("{SOFTMAX} --lanes 2"), &["model", "softmax", "mf"]);
    assert_eq!(dir.text("o/run.json"), before, "a rejected run must change nothing");
}

/// Returns the name of the only checkpoint, such as "epochs-000003+00002".
fn only_checkpoint(dir: &TestDir, out: &str) -> String {
    let entries = std::fs::read_dir(dir.path(out).join("checkpoints")).unwrap().flatten();
    let names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    assert_eq!(names.len(), 1, "{names:?}");
    names[0].clone()
}

/// Compatibility depends on the format version, not on the release.
#[test]
fn unknown_checkpoint_format_is_rejected() {
    let dir = TestDir::new();
    let line = format!("{MF} --lanes 2 --checkpoint-epochs 1 --out o");
    dir.run_line(&format!("{line} --epochs 2")).assert_exit(0);
    let path = dir.path("o/checkpoints/epochs-000002/manifest.json");
    let manifest = std::fs::read_to_string(&path).unwrap();
    assert!(manifest.contains("\"version\": 5"), "{manifest}");
    std::fs::write(&path, manifest.replace("\"version\": 5", "\"version\": 7")).unwrap();
    for cluster_flags in ["", "--workers 2 --cluster processes"] {
        let output = dir.run_line(&format!("{line} --epochs 3 --resume {cluster_flags}"));
        output.assert_rejected(&[
            "cannot resume",
            "epochs-000002/manifest.json",
            "version 7 of the format",
            "versions 4 to 5",
        ]);
    }
    // Format 1 shares only these keys with the current format.
    std::fs::write(&path, "{\"version\": 1, \"epochs\": 2}").unwrap();
    dir.run_line(&format!("{line} --epochs 3 --resume"))
        .assert_rejected(&["an unknown version", "version 1 of the format"]);
    // Imitate another release, from before manifests had a checksum.
    let current_release = format!("\"program\": \"{}\"", env!("CARGO_PKG_VERSION"));
    let old = manifest
        .replace("\"version\": 5", "\"version\": 4")
        .replace(&current_release, "\"program\": \"0.0.7\"");
    std::fs::write(&path, old).unwrap();
    let output = dir.run_line(&format!("{line} --epochs 3 --resume")).assert_exit(0);
    assert!(output.err.contains("resuming after epoch 2"), "{output}");
}

#[test]
fn resume_with_fewer_epochs_than_completed_is_rejected() {
    let dir = TestDir::new();
    let line = format!("{MF} --lanes 2 --checkpoint-epochs 1 --out o");
    dir.run_line(&format!("{line} --epochs 4")).assert_exit(0);
    let before = (dir.text("o/run.json"), dir.text("o/events.jsonl"));
    let output = dir.run_line(&format!("{line} --epochs 3 --resume"));
    output.assert_rejected(&["--epochs 3", "epochs-000004 is already at epoch 4", "increase --epochs"]);
    assert_eq!(
        (dir.text("o/run.json"), dir.text("o/events.jsonl")),
        before,
        "a rejected run must change nothing"
    );
    dir.run_line(&format!("{line} --epochs 4 --resume")).assert_exit(0);
}

/// The number of epochs saved with a run takes precedence over the model's default.
#[test]
fn resume_keeps_the_saved_epochs_unless_overridden() {
    let dir = TestDir::new();
    let line = format!("{MF} --lanes 2 --checkpoint-epochs 1 --out o --json");
    dir.run_line(&format!("{line} --epochs 4")).assert_exit(0);
    for checkpoint in ["checkpoints/epochs-000003", "checkpoints/epochs-000004"] {
        let _ = std::fs::remove_dir_all(dir.path(&format!("o/{checkpoint}")));
    }
    std::fs::remove_file(dir.path("o/model.json")).unwrap(); // otherwise the run counts as finished
    assert_eq!(dir.run_line(&format!("{line} --resume")).assert_exit(0).json()["epochs"], 4);
    assert_eq!(dir.run_line(&format!("{line} --resume --epochs 6")).assert_exit(0).json()["epochs"], 6);
    assert_eq!(dir.run_line(&format!("{line} --resume")).assert_exit(0).json()["epochs"], 6);
    let fresh = dir.run_line(&format!("{MF} --lanes 2 --out fresh --resume --json")).assert_exit(0);
    assert_eq!(fresh.json()["epochs"], 20, "expected the model's default");
}

#[test]
fn resume_keeps_the_options_of_the_latest_resume() {
    let dir = TestDir::new();
    dir.run_line(&format!("{MF} --epochs 6 --out whole")).assert_exit(0);
    dir.run_line(&format!("{MF} --epochs 2 --checkpoint-epochs 1 --out o")).assert_exit(0);
    dir.run_line("train --out o --resume --epochs 6 --checkpoint-epochs 0 --checkpoint-seconds 0")
        .assert_exit(0);
    assert!(!has_checkpoint(&dir, "o", 3));
    dir.run_line("train --out o --resume").assert_exit(0);
    assert_eq!(dir.model("o"), dir.model("whole"));
}

#[test]
fn a_finished_resume_leaves_no_earlier_checkpoint_to_go_back_to() {
    let dir = TestDir::new();
    dir.run_line(&format!("{MF} --epochs 2 --checkpoint-epochs 1 --out o")).assert_exit(0);
    dir.run_line("train --out o --resume --epochs 6 --checkpoint-epochs 0").assert_exit(0);
    dir.run_line("train --out o --resume --epochs 4").assert_exit(2).assert_error(&["epochs-000006"]);
}

#[test]
fn show_says_that_the_model_is_older_than_a_killed_resume() {
    let dir = TestDir::new();
    dir.run_line(&format!("{MF} --epochs 2 --checkpoint-epochs 1 --out o")).assert_exit(0);
    let has_warning = || dir.run_line("show o").assert_exit(0).out.contains("date from epoch 2");
    assert!(!has_warning());
    let mut running = dir.start_line(&format!("train --out o --resume --epochs 100000 {SLOW_FLAGS}"));
    running.wait_for("a checkpoint", |_| has_checkpoint(&dir, "o", 3).then_some(()));
    assert!(kill_run(running).is_ok());
    assert!(has_warning());
}

#[test]
fn repeating_the_strategy_keeps_its_options() {
    let dir = TestDir::new();
    let line = format!("{MF} --lanes 2 --strategy bsp --checkpoint-epochs 1");
    dir.run_line(&format!("{line} --epochs 4 --out whole")).assert_exit(0);
    dir.run_line(&format!("{line} --epochs 2 --out o")).assert_exit(0);
    dir.run_line("train --out o --resume --epochs 4 --strategy bsp").assert_exit(0);
    assert_eq!(dir.model("o"), dir.model("whole"));
}

#[test]
fn a_model_without_exports_removes_those_of_the_earlier_one() {
    let dir = TestDir::new();
    dir.run_line(&format!("{MF} --epochs 1 --checkpoint-epochs 1 --out o")).assert_exit(0);
    dir.write("o/topics.txt", "a file of the user");
    let exists = || ["users.tsv", "items.tsv", "topics.txt"].map(|name| dir.path("o").join(name).exists());
    dir.run_line("train --out o --resume --epochs 2 --exports off").assert_exit(0);
    assert_eq!(exists(), [false, false, true]);
    dir.run_line("train --out o --resume --epochs 3").assert_exit(0);
    assert_eq!(exists(), [true; 3]);
}

#[test]
fn a_reached_target_is_checked_again_on_other_test_data() {
    let dir = TestDir::new();
    let line = "train mf --train sample:ratings --test sample:ratings --until test_rmse<=0.5 --epochs 30";
    let first = dir.run_line(&format!("{line} --checkpoint-epochs 1 --out o --json")).assert_exit(0).json();
    let resume =
        |flags: &str| dir.run_line(&format!("train --out o --resume --json {flags}")).assert_exit(0).json();
    let same = resume("");
    assert_eq!((same["reason"].as_str(), &same["epochs"]), (Some("until"), &first["epochs"]));
    let other = resume("--test sample:ratings-test");
    assert_eq!(other["reason"] == "until", other["metrics"]["test_rmse"].as_f64().unwrap() <= 0.5);
    assert!(other["epochs"].as_u64() > first["epochs"].as_u64());
}

#[test]
fn resume_without_a_checkpoint_starts_from_scratch() {
    let dir = TestDir::new();
    let line = format!("{MF} --lanes 2 --epochs 2 --json --resume");
    let uninterrupted = dir.run_line(&format!("{line} --out reference")).assert_exit(0);
    retry_if_missed(|| {
        dir.remove_dir("o");
        let mut running = dir.start_line(&format!("{line} --slow random:1:200 --workers 2 --out o"));
        let events = dir.path("o/events.jsonl");
        running.wait_for("its start", |_| {
            std::fs::read_to_string(&events).ok()?.contains("started").then_some(())
        });
        running.wait_for("its run.json", |_| dir.path("o/run.json").exists().then_some(()));
        kill_run(running)?;
        missed_if(epochs_trained(&dir.text("o/events.jsonl")) >= 2.0)
    });
    assert!(!dir.path("o/model.safetensors").exists(), "the killed run must not have saved a model");
    for (change, parts) in [
        (line.replace("--lanes 2", "--lanes 3"), ["--lanes", "3", "o/run.json has 2"]),
        (format!("{line} --set rank=8"), ["the settings", "\"rank\":8", "o/run.json has"]),
        (line.replace("n=3000", "n=3001"), ["the training data read from", "n=3001", "n=3000"]),
        (format!("{SOFTMAX} --lanes 2 --resume"), ["the model", "softmax", "o/run.json has mf"]),
    ] {
        dir.run_line(&format!("{change} --out o")).assert_rejected(&parts);
    }
    let output = dir.run_line(&format!("{line} --out o")).assert_exit(0);
    assert!(
        metrics_and_model(&dir, "o", &output) == metrics_and_model(&dir, "reference", &uninterrupted),
        "{output}"
    );
}

#[test]
fn a_short_run_that_starts_with_resume_can_be_repeated_and_extended() {
    let dir = TestDir::new();
    for epochs in [2, 2, 3] {
        dir.run_line(&format!("{MF} --epochs {epochs} --out o --resume")).assert_exit(0);
    }
    dir.run_line(&format!("{MF} --epochs 3 --out whole")).assert_exit(0);
    assert!(dir.model("o") == dir.model("whole"));
}

#[test]
fn a_run_that_has_used_up_its_seconds_trains_no_further() {
    let dir = TestDir::new();
    let models = [(); 2].map(|()| {
        dir.run_line(&format!("{MF} --workers 2 --lanes 2 --epochs 1000000 --seconds 0.1 --out o --resume"))
            .assert_exit(0);
        dir.model("o")
    });
    assert!(models[0] == models[1]);
}

#[test]
fn a_resumed_run_diverges_in_the_same_epoch() {
    let dir = TestDir::new();
    let data = "synth:correlated?n=80&columns=120&nonzeros=8&support=6";
    let flags = "--lanes 8 --strategy scheduled:priority --epochs 100 --checkpoint-epochs 1 --out o --resume";
    let [first, second] =
        [(); 2].map(|()| dir.run_line(&format!("train lasso --train {data} {flags}")).assert_exit(5));
    assert_contains(first.last_line(), "is kept");
    assert_eq!(first.last_line(), second.last_line());
}

#[test]
fn finished_run_without_a_checkpoint_is_not_restarted() {
    let dir = TestDir::new();
    let line = format!("{MF} --lanes 2 --epochs 2 --out o");
    dir.run_line(&line).assert_exit(0);
    let files = || {
        let names = ["model.safetensors", "model.json", "run.json", "events.jsonl", "users.tsv"];
        names.map(|name| std::fs::read(dir.path("o").join(name)).unwrap())
    };
    let before = files();
    for extra_flags in ["", "--checkpoint-epochs 1", "--workers 2 --cluster processes"] {
        let parts = ["cannot resume", "in o has finished", "saved its model", "--out", "--checkpoint-epochs"];
        dir.run_line(&format!("{line} --resume {extra_flags}")).assert_rejected(&parts);
    }
    dir.run_line(&format!("{LDA} --out o --resume")).assert_rejected(&[
        "the model",
        "lda",
        "o/run.json has mf",
    ]);
    dir.run_line(&format!("{line} --resume --seed 7")).assert_rejected(&["--seed", "7", "o/run.json has 1"]);
    assert!(files() == before, "a rejected run must change nothing");
}

/// All lanes stop at the end of a ring pass, which is one full rotation of the row blocks and equals an epoch.
#[test]
fn rotation_stops_at_the_end_of_a_lap() {
    let dir = TestDir::new();
    let line = format!(
        "{} --strategy rotation --lanes 5 --epochs 12 --eval-every 12 --json",
        MF.replace("--clocks-per-epoch 2 ", "")
    );
    let uninterrupted = dir.run_line(&format!("{line} --out reference")).assert_exit(0);
    let expected = metrics_and_model(&dir, "reference", &uninterrupted);
    for (number, cluster_flags) in ["--workers 3 --cluster processes", "--workers 2"].into_iter().enumerate()
    {
        let stopped = format!("stopped-{number}");
        let mut running =
            dir.start_line(&format!("{line} --slow random:1:60 {cluster_flags} --out {stopped}"));
        let events = dir.path(&stopped).join("events.jsonl");
        running.wait_for("progress", |_| {
            std::fs::read_to_string(&events).ok()?.contains("\"progress\"").then_some(())
        });
        running.signal_group(Signal::INT);
        running.wait().assert_exit(3).assert_error(&["interrupted after epoch"]);
        let name = only_checkpoint(&dir, &stopped);
        assert!(!name.contains('+') && *name < *"epochs-000012", "{cluster_flags}: {name}");
        let output = dir.run_line(&format!("{line} --workers 4 --out {stopped} --resume")).assert_exit(0);
        assert!(metrics_and_model(&dir, &stopped, &output) == expected, "{cluster_flags}: {output}");
    }
}

/// Returns the highest epoch count in an event log, including fractions from progress events.
fn epochs_trained(events: &str) -> f64 {
    let events = events.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    events.filter_map(|event| event["epochs"].as_f64()).fold(0.0, f64::max)
}

#[test]
fn run_stopped_within_an_epoch_resumes_identically() {
    let dir = TestDir::new();
    let model = "train mf --train synth:mf?n=3000&users=200&items=50 --set rate=0.01 --lanes 3 --blocks 192 \
                 --clocks-per-epoch 64 --epochs 3 --json";
    for (strategy, cluster_flags) in [
        ("bsp", "--workers 3 --cluster processes"),
        ("bsp", "--workers 2"),
        ("allreduce", "--workers 3 --cluster processes"),
        ("allreduce", "--workers 2"),
        ("bsp", "--workers 2 --servers 1 --cluster processes"),
    ] {
        let (line, number) =
            (format!("{model} --strategy {strategy}"), dir.path("").read_dir().unwrap().count());
        let (uninterrupted, stopped) = (format!("reference-{number}"), format!("stopped-{number}"));
        let output = dir.run_line(&format!("{line} --out {uninterrupted}")).assert_exit(0);
        let expected = metrics_and_model(&dir, &uninterrupted, &output);
        let events = dir.path(&stopped).join("events.jsonl");
        let output = retry_if_missed(|| {
            dir.remove_dir(&stopped);
            let mut running =
                dir.start_line(&format!("{line} --slow random:1:40 {cluster_flags} --out {stopped}"));
            running.wait_for("progress", |_| {
                std::fs::read_to_string(&events).ok()?.contains("\"progress\"").then_some(())
            });
            running.signal_group(Signal::INT);
            // An epoch takes over a second. If the signal was sent in its first half, the run has 32 more
            // clocks in which to stop.
            let is_late = epochs_trained(&std::fs::read_to_string(&events).unwrap()) > 0.5;
            let output = running.wait();
            missed_if(is_late).map(|()| output)
        });
        output.assert_exit(3).assert_error(&["interrupted after epoch 0"]);
        let name = only_checkpoint(&dir, &stopped);
        assert!(name.starts_with("epochs-000000+"), "{strategy} {cluster_flags}: {name}");
        let other = line.replace("--clocks-per-epoch 64", "--clocks-per-epoch 32");
        dir.run_line(&format!("{other} --out {stopped} --resume"))
            .assert_rejected(&["--clocks-per-epoch 64", &name]);
        let output = dir.run_line(&format!("{line} --workers 2 --out {stopped} --resume")).assert_exit(0);
        assert!(
            metrics_and_model(&dir, &stopped, &output) == expected,
            "{strategy} {cluster_flags}: {output}"
        );
    }
}

#[test]
fn time_limit_stops_every_strategy_within_an_epoch() {
    let dir = TestDir::new();
    let strategies = ["bsp", "essp:1", "allreduce", "ssp:2", "asp"];
    for (number, strategy) in strategies.into_iter().enumerate().take(dunlin::rng::cases(2, 5)) {
        for (cluster, slow) in [("processes", "--slow random:1:20"), ("sim", "--compute-ns 100000")] {
            let out = format!("{cluster}-{number}");
            let line = format!(
                "train mf --train synth:mf?n=3000&users=200&items=50 --set rate=0.01 --workers 3 --blocks 96 \
                 --clocks-per-epoch 32 --epochs 9 --eval-every 9 --strategy {strategy} --cluster {cluster} {slow}"
            );
            let (output, clocks) = retry_if_missed(|| {
                dir.remove_dir(&out);
                let output = dir
                    .run_line(&format!("{line} --seconds 0.2 --checkpoint-epochs 1 --out {out} --json"))
                    .assert_exit(0);
                let object = output.json();
                let clocks = object["epochs"].as_u64().unwrap() * 32 + object["clock"].as_u64().unwrap();
                // On a loaded machine, the time limit can expire before the first clock.
                missed_if(clocks == 0).map(|()| (output, clocks))
            });
            let object = output.json();
            assert_eq!(object["reason"], "seconds", "{output}");
            assert!(clocks < 9 * 32, "{output}");
            assert!(object["metrics"]["train_objective"].as_f64().unwrap().is_finite(), "{output}");
            let output = dir.run_line(&format!("{line} --out {out} --resume --json")).assert_exit(0);
            assert_eq!(
                (&output.json()["reason"], &output.json()["epochs"]),
                (&"epochs".into(), &9.into()),
                "{output}"
            );
        }
    }
}

#[test]
fn all_workers_resume_from_a_checkpoint_that_was_committed_but_not_installed() {
    let dir = TestDir::new();
    let line = "train mf --train synth:mf?n=600&users=30&items=40 --lanes 4 --checkpoint-epochs 1 --json";
    let output = dir.run_line(&format!("{line} --epochs 4 --out reference")).assert_exit(0);
    let expected = metrics_and_model(&dir, "reference", &output);
    dir.run_line(&format!("{line} --epochs 2 --out killed")).assert_exit(0);
    // Undo the rename that follows the commit of the last checkpoint.
    let (checkpoints, workspace) = (dir.path("killed/checkpoints"), dir.path("killed/checkpoints/.term-1-2"));
    std::fs::create_dir(&workspace).unwrap();
    std::fs::rename(checkpoints.join("epochs-000002"), workspace.join("epochs-000002.term-1-2")).unwrap();
    let output = dir.run_line(&format!("{line} --epochs 4 --workers 4 --out killed --resume")).assert_exit(0);
    assert!(dir.text("killed/events.jsonl").contains("\"resumed_epochs\":2"), "{output}");
    assert!(metrics_and_model(&dir, "killed", &output) == expected, "{output}");
}

#[test]
fn kill_at_any_moment_leaves_a_valid_checkpoint() {
    let dir = TestDir::new();
    // With multi-megabyte tables and a checkpoint after each short epoch, most kills interrupt a checkpoint
    // write.
    let line = "train mf --train synth:mf?n=6000&users=3000&items=40000 --set rank=32 --set rate=0.01 --lanes 2 \
                --epochs 60 --json";
    let output = dir.run_line(&format!("{line} --out reference")).assert_exit(0);
    let expected = metrics_and_model(&dir, "reference", &output);
    let mut interrupted_writes = 0;
    let delays_ms = [0, 7, 19, 31, 53, 80];
    // Try every delay, and then continue until a kill has interrupted a write.
    for (number, milliseconds) in delays_ms.into_iter().cycle().take(30).enumerate() {
        if number >= delays_ms.len() && interrupted_writes > 0 {
            break;
        }
        let out = format!("killed-{number}");
        let cluster_flags = ["--workers 2", "--workers 2 --cluster processes"][number % 2];
        let killed_line = format!("{line} {cluster_flags} --checkpoint-epochs 1");
        kill_within(&dir, &killed_line, &out, 1..60, Duration::from_millis(milliseconds));
        let entries = std::fs::read_dir(dir.path(&out).join("checkpoints")).unwrap().flatten();
        interrupted_writes +=
            entries.filter(|entry| entry.file_name().to_string_lossy().starts_with('.')).count();
        let output = dir.run_line(&format!("{line} --workers 2 --out {out} --resume")).assert_exit(0);
        assert!(
            !output.err.contains("older checkpoint"),
            "every visible checkpoint must be complete: {output}"
        );
        assert!(!dir.text(&format!("{out}/events.jsonl")).contains("\"resumed_epochs\":60"), "{output}");
        assert!(metrics_and_model(&dir, &out, &output) == expected, "{milliseconds} ms: {output}");
    }
    assert!(interrupted_writes > 0, "no kill interrupted a checkpoint write");
}

#[test]
fn run_with_the_earlier_hashing_resumes_and_predicts_with_it() {
    let dir = TestDir::new();
    dir.write("a.csv", format!("c,label\n{}", "a,0\nb,1\n7,0\n8,1\n".repeat(8)));
    dir.write("padded.csv", "c,label\n07,0\n08,1\n");
    dir.run_line("train logistic --train a.csv --categorical c --hash-bits 12 --out new").assert_exit(0);
    // This run ended before its first checkpoint.
    std::fs::create_dir(dir.path("earlier")).unwrap();
    let earlier = |name: &str| dir.text(&format!("new/{name}")).replace("hash_bits_v2", "hash_bits");
    dir.write("earlier/run.json", earlier("run.json"));
    dir.write("earlier/events.jsonl", earlier("events.jsonl").split_inclusive('\n').next().unwrap());
    dir.run_line("train --resume --out earlier").assert_exit(0);
    for (run, accuracy) in [("new", 1.0), ("earlier", 0.5)] {
        let output = dir.run_line(&format!("eval {run} padded.csv --json")).assert_exit(0);
        assert_eq!(output.json()["metrics"]["test_accuracy"], accuracy, "{run}");
    }
}

#[test]
fn the_same_command_resumes_a_run_that_chose_one_worker() {
    let (dir, train) =
        (TestDir::new(), "train mf --train sample:ratings --workers 2 --checkpoint-epochs 1 --out run");
    assert_contains(&dir.run_line(&format!("{train} --epochs 1")).assert_exit(0).err, "using one worker");
    let output = dir.run_line(&format!("{train} --epochs 2 --resume --json")).assert_exit(0);
    assert!(output.json()["epochs"] == 2 && output.err.contains("the run has one lane"), "{output}");
}
