//! `dunlin tune`: the result of a search, resuming it, and invalid options.

use crate::common::{TestDir, assert_contains};
use rustix::process::Signal;
use serde_json::Value;

const SEARCH: &str = "tune mf --train sample:ratings --search rank=2,8 --search rate=0.001,0.06,8 --epochs 9";

/// Returns the output of `--json` without the times.
fn results(dir: &TestDir, line: &str) -> Value {
    let mut results = dir.run_line(&format!("{line} --json")).assert_exit(0).json();
    results["search"]["trials"]
        .as_array_mut()
        .unwrap()
        .iter_mut()
        .for_each(|trial| trial["seconds"] = 0.into());
    results
}

#[test]
fn the_winner_is_saved_as_an_ordinary_run() {
    let dir = TestDir::new();
    let found = results(&dir, &format!("{SEARCH} --workers 3 --out tuned"));
    assert_eq!(found, results(&dir, &format!("{SEARCH} --workers 1")));
    let trials = found["search"]["trials"].as_array().unwrap();
    for trial in trials {
        match trial["settings"]["rate"].as_f64() {
            Some(8.0) => assert_contains(trial["error"].as_str().unwrap(), "NaN"),
            Some(0.001) => assert_eq!(trial["epochs"], 3, "{trial}"),
            _ => {}
        }
    }
    let best = &trials[found["search"]["best"].as_u64().unwrap() as usize];
    let settings =
        format!("--set rank={} --set rate={}", found["settings"]["rank"], found["settings"]["rate"]);
    let train = format!("train mf --train sample:ratings --epochs 9 {settings}");
    let trial = dir.run_line(&format!("{train} --validation 0.2 --json")).assert_exit(0).json();
    assert_eq!(best["score"], trial["metrics"]["validation_rmse"]);
    dir.run_line(&format!("{train} --out plain")).assert_exit(0);
    assert!(dir.model("tuned") == dir.model("plain"));
    dir.run_line(&format!("{SEARCH} --out tuned --resume")).assert_rejected(&["a finished search"]);
    dir.run_line("show tuned").assert_exit(0);
    dir.run_line(&format!("{SEARCH} --out plain")).assert_rejected(&["already contains a run"]);
}

#[test]
fn a_search_resumes_from_a_truncated_log() {
    let dir = TestDir::new();
    let expected = results(&dir, &format!("{SEARCH} --out whole"));
    let lines: Vec<String> = dir.text("whole/trials.jsonl").lines().map(String::from).collect();
    let truncated = format!("{}\n{}", lines[..5].join("\n"), &lines[5][..30]);
    std::fs::create_dir(dir.path("part")).unwrap();
    dir.write("part/trials.jsonl", &truncated);
    let resume = format!("{SEARCH} --out part --resume");
    dir.run_line(&format!("{SEARCH} --out part")).assert_rejected(&["already contains a search", "--resume"]);
    dir.run_line(&format!("{resume} --seed 2")).assert_exit(2).assert_error(&["--seed differs"]);
    let other_data = resume.replace("sample:ratings", "sample:ratings-test");
    dir.run_line(&other_data).assert_exit(2).assert_error(&["the training data differs"]);
    assert_eq!(dir.text("part/trials.jsonl"), truncated);

    assert_eq!(results(&dir, &resume), expected);
    assert_eq!(
        dir.text("part/trials.jsonl").lines().count(),
        lines.len() + 1,
        "only the cut trial is repeated"
    );
    assert!(dir.model("part") == dir.model("whole"));
}

#[test]
fn a_cross_validated_line_search_does_not_depend_on_workers_or_interruptions() {
    let (dir, search) = (TestDir::new(), "tune logistic --train table.csv --label y");
    let row =
        |row: usize| format!("{},{},{}\n", row % 17, row * 7 % 11, usize::from(row % 17 + row % 5 > 10));
    dir.write("table.csv", format!("a,b,y\n{}", (0..120).map(row).collect::<String>()));
    let expected = results(&dir, &format!("{search} --workers 1 --out whole"));
    assert_eq!(expected["search"]["folds"], 5);
    let lines: Vec<String> = dir.text("whole/trials.jsonl").lines().map(|line| format!("{line}\n")).collect();
    std::fs::create_dir(dir.path("part")).unwrap();
    dir.write("part/trials.jsonl", lines[..4].concat());
    let resume = format!("{search} --workers 3 --out part --resume");
    dir.run_line(&format!("{resume} --folds 4")).assert_exit(2).assert_error(&["the validation differs"]);
    assert_eq!(results(&dir, &resume), expected);
    assert_eq!(dir.text("part/trials.jsonl").lines().count(), lines.len());
}

#[test]
fn a_running_search_locks_its_log_and_can_be_interrupted() {
    let dir = TestDir::new();
    let search = "tune mf --train sample:ratings --epochs 10000000 --workers 1 --out run";
    let mut running = dir.start_line(search);
    running.wait_for_stderr("round 1");
    dir.run_line(&format!("{search} --resume")).assert_exit(2).assert_error(&["another search"]);
    dir.run_line("train mf --train sample:ratings --out run")
        .assert_exit(2)
        .assert_error(&["holds a search"]);
    running.signal(Signal::TERM);
    running.wait().assert_exit(3).assert_error(&["--resume"]);
    assert_eq!(dir.text("run/trials.jsonl").lines().count(), 1, "an interrupted trial has no score");
}

#[test]
fn a_wider_search_does_not_resume_the_run_of_another_winner() {
    let (dir, search) = (TestDir::new(), "tune mf --train sample:ratings --epochs 3 --resume");
    dir.run_line(&format!("{search} --search regularisation=5,10 --out narrow")).assert_exit(0);
    // This is the state after an interruption of the final training.
    std::fs::remove_file(dir.path("narrow/model.json")).unwrap();
    let wider = format!("{search} --search regularisation=0.05,5,10");
    dir.run_line(&format!("{wider} --out narrow")).assert_exit(2).assert_error(&["now selects", "0.05"]);
    std::fs::create_dir(dir.path("wide")).unwrap();
    dir.write("wide/trials.jsonl", dir.text("narrow/trials.jsonl"));
    dir.run_line(&format!("{wider} --out wide")).assert_exit(0);
}

#[test]
fn invalid_options_are_rejected_before_anything_is_written() {
    let dir = TestDir::new();
    for (options, message) in [
        ("softmax --search cc=1,2", "did you mean c?"),
        ("softmax --search c=", "expected a setting and its values"),
        ("softmax --search c=1,x", "--search c=x"),
        ("softmax --search c=1,-1", "-1"),
        ("softmax --search c=1,2 --set c=3", "given twice"),
        ("softmax --search class_weight=none,balanced", "changes how the data is read"),
        ("softmax --metric r2", "expected one of log_loss, accuracy"),
        ("softmax --trials 0", "--trials"),
        ("softmax --validation 1", "--validation"),
        ("softmax --folds 1", "expected 2 to 20"),
        ("softmax --folds 3 --validation 0.1", "exclude each other"),
        ("softmax --set c=1 --set standardise=true", "no default ranges"),
        ("kmeans", "no default ranges"),
    ] {
        let line = format!("tune {options} --train sample:digits --out run --quiet");
        dir.run_line(&line).assert_rejected(&[message]);
        assert!(!dir.path("run").exists(), "{options}");
    }
    dir.run_line(&format!("{SEARCH} --folds 2 --out run --quiet"))
        .assert_rejected(&["cannot be cross-validated"]);
    assert!(!dir.path("run").exists());
}
