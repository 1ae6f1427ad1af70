//! Solver selection of the linear classifiers across resumed runs and strategies.

use crate::common::{Folder, holds};

const TRAIN: &str = "train logistic --train wide.csv --categorical shop --lanes 2 --json";

/// Writes a table with 600 categories whose label depends on one unscaled column.
fn wide_table() -> Folder {
    let mut text = String::from("shop,spent,label\n");
    for row in 0..1800 {
        let spent = 1000 + row * 7919 % 5003;
        text += &format!("s{},{spent},{}\n", row % 600, u8::from(spent > 4000));
    }
    let folder = Folder::new();
    folder.write("wide.csv", text);
    folder
}

#[test]
fn defaults_converge_on_processes_with_several_clocks_per_epoch() {
    let flags = "--workers 2 --cluster processes --blocks 4 --clocks-per-epoch 2";
    let outcome = wide_table().say(&format!("{TRAIN} {flags}")).exits(0).object();
    assert_eq!(outcome["reason"], "converged");
    assert!(outcome["metrics"]["train_accuracy"].as_f64().unwrap() > 0.99);
}

#[test]
fn a_run_with_the_first_auto_rules_resumes_with_dual_ascent_and_no_intercept() {
    let folder = wide_table();
    folder.say(&format!("{TRAIN} --set auto_rules=1 --epochs 2 --checkpoint-epochs 2 --out run")).exits(0);
    let resumed = folder.say("train --out run --resume --epochs 4 --json").exits(0).object();
    let explicit =
        folder.say(&format!("{TRAIN} --set solver=dual --set bias=false --epochs 4")).exits(0).object();
    assert_eq!(resumed["metrics"], explicit["metrics"]);
}

#[test]
fn a_run_that_ends_far_from_the_optimum_warns_even_if_quiet() {
    let line = format!("{TRAIN} --strategy ssp:2 --set solver=proximal --eval-every 500 --quiet");
    holds(&wide_table().say(&line).exits(0).err, "may be far from the optimum");
}
