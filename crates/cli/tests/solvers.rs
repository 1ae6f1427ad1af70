//! Tests of how the linear classifiers select a solver, across resumed runs and strategies.

use crate::common::{TestDir, assert_contains};

const TRAIN: &str = "train logistic --train wide.csv --categorical shop --lanes 2 --json";

/// Writes a table with 600 categories whose label depends on one unscaled column.
fn wide_table() -> TestDir {
    let mut text = String::from("shop,spent,label\n");
    for row in 0..1800 {
        let spent = 1000 + row * 7919 % 5003;
        text += &format!("s{},{spent},{}\n", row % 600, u8::from(spent > 4000));
    }
    let dir = TestDir::new();
    dir.write("wide.csv", text);
    dir
}

#[test]
fn defaults_converge_on_processes_with_several_clocks_per_epoch() {
    let flags = "--workers 2 --cluster processes --blocks 4 --clocks-per-epoch 2";
    let outcome = wide_table().run_line(&format!("{TRAIN} {flags}")).assert_exit(0).json();
    assert_eq!(outcome["reason"], "converged");
    assert!(outcome["metrics"]["train_accuracy"].as_f64().unwrap() > 0.99);
}

#[test]
fn run_with_auto_rules_version_1_resumes_with_dual_ascent_and_no_intercept() {
    let dir = wide_table();
    dir.run_line(&format!("{TRAIN} --set auto_rules=1 --epochs 2 --checkpoint-epochs 2 --out run"))
        .assert_exit(0);
    let resumed = dir.run_line("train --out run --resume --epochs 4 --json").assert_exit(0).json();
    let explicit =
        dir.run_line(&format!("{TRAIN} --set solver=dual --set bias=false --epochs 4")).assert_exit(0).json();
    assert_eq!(resumed["metrics"], explicit["metrics"]);
}

#[test]
fn a_run_that_ends_far_from_the_optimum_warns_even_if_quiet() {
    let line = format!("{TRAIN} --strategy ssp:2 --set solver=proximal --eval-every 500 --quiet");
    assert_contains(&wide_table().run_line(&line).assert_exit(0).err, "may be far from the optimum");
}

#[test]
fn warnings_about_the_training_data_are_logged_once_even_if_quiet() {
    let dir = TestDir::new();
    dir.write("gaps.csv", "x,label\n1.5,0\n,1\n2.5,1\n0.5,0\n");
    for flags in ["", " --quiet", " --json"] {
        let output =
            dir.run_line(&format!("train logistic --train gaps.csv --missing drop{flags}")).assert_exit(0);
        assert_eq!(output.err.matches("1 row lacks a value").count(), 1, "{output}");
    }
}
