//! Tests that a CSV error suggests a corrected command, and that the command succeeds.

use crate::common::{TestDir, assert_contains, dunlin};
use serde_json::{Value, json};

/// Runs `arguments`, then runs the corrected command in a shell. Returns the error and the output of the
/// second attempt.
#[track_caller]
fn run_corrected_command(dir: &TestDir, arguments: &str) -> (String, Value) {
    let error = dunlin(dir, &format!("{arguments} --json")).assert_exit(2).last_line().to_string();
    let (_, command) = error.split_once("; run: ").unwrap_or_else(|| panic!("{error}"));
    let output =
        std::process::Command::new("sh").args(["-c", command]).current_dir(dir.root()).output().unwrap();
    assert!(output.status.success(), "{error}\n{}", String::from_utf8_lossy(&output.stderr));
    (error, serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
fn one_error_reports_all_problems_in_a_table() {
    let row = |index: usize| {
        let override_at = |row: usize, special_value: &str, default_value: String| {
            if index == row { special_value.into() } else { default_value }
        };
        let (age, power) = (
            override_at(400, "?", (20 + index % 37).to_string()),
            override_at(450, "unknown", format!("{}.5", index % 41)),
        );
        let (pool, late) =
            (override_at(500, "good", "NA".into()), override_at(550, "", (index % 2).to_string()));
        format!(
            "{index},\"Lee, {index}\",2024-05-{},{},{age},{power},{pool},7,{late}\n",
            1 + index % 28,
            ["north", "south"][index % 2]
        )
    };
    let dir = TestDir::new();
    let header = "TripId,\"owner's name, full\",day,home port,age,power ($x),pool,extra,late";
    dir.write("a.csv", format!("{header}\n{}", (0..600).map(row).collect::<String>()));
    dir.write("run.toml", "model = \"logistic\"\ntrain = \"a.csv\"\nignore = [\"extra\"]\n");
    for arguments in [
        "train run.toml",
        "train logistic --train a.csv --ignore=extra --categorical auto --missing refuse --out run --checkpoint-epochs 1",
        "train logistic --train a.csv --ignore extra --test a.csv --workers 2 --cluster processes",
    ] {
        let (error, outcome) = run_corrected_command(&dir, arguments);
        assert_contains(&error, "missing values: \"age\" (1), \"pool\" (599), \"late\" (1)");
        assert_eq!(
            (&outcome["data"]["rows"], &outcome["data"]["columns"]),
            (&json!(599), &json!(5)),
            "{error}"
        );
        assert_eq!(outcome["metrics"]["train_accuracy"], 1.0);
    }
    assert_eq!(dunlin(&dir, "predict run a.csv").assert_exit(0).out.lines().count(), 600);
    dunlin(&dir, "train --out run --resume").assert_exit(0);
}

#[test]
fn ambiguities_are_reported_together_with_other_problems() {
    let dir = TestDir::new();
    dir.write("a.csv", "sex,income,survived\nmale,\"1,200\",0\nfemale,,1\n");
    let (error, summary) = run_corrected_command(&dir, "data a.csv");
    assert_contains(&error, "--label survived --categorical sex --missing mean --decimal point");
    assert_eq!(summary["max"], 1200.0);
}
