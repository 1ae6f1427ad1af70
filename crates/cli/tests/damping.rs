//! Tests of the setting `damping` of `mf`.

use crate::common::retry::{missed_if, retry_if_missed};
use crate::common::{TestDir, assert_contains};

const TRAIN: &str = "train mf --train train.csv --test test.csv --set rank=8 --lanes 4";

/// Writes 3 MB of ratings of 30 items, whose noise has a standard deviation of 0.5.
fn ratings() -> TestDir {
    let (dir, mut rng) = (TestDir::new(), dunlin::rng::stream(1, "damping", &[]));
    let [users, items] = [2000, 30].map(|count| (0..count).map(|_| rng.normal()).collect::<Vec<f64>>());
    for (name, rows) in [("train.csv", 200_000), ("test.csv", 5000)] {
        let row = |_| {
            let (user, item) = (rng.below(users.len()), rng.below(items.len()));
            format!("{user},{item},{:.6}\n", 3.0 + 0.5 * (users[user] * items[item] + rng.normal()))
        };
        dir.write(name, "user,item,rating\n".to_string() + &(0..rows).map(row).collect::<String>());
    }
    dir
}

#[test]
fn damping_reaches_a_lower_error_in_fewer_epochs() {
    let dir = ratings();
    let [damped, undamped] = ["damping=on --epochs 4", "damping=off --epochs 5"].map(|flags| {
        let result = dir.run_line(&format!("{TRAIN} --set {flags} --json")).assert_exit(0).json();
        result["metrics"]["test_rmse"].as_f64().unwrap()
    });
    assert!(damped < undamped, "{damped} {undamped}");
}

#[test]
fn auto_damps_from_a_million_ratings_and_100_per_item() {
    let dir = TestDir::new();
    for (ratings, items, is_damped) in
        [(900_000, 200, false), (1_000_000, 200, true), (1_100_000, 20_000, false)]
    {
        let line = format!(
            "train mf --train synth:mf?users=50000&items={items}&n={ratings} --set rank=8 --epochs 1"
        );
        let [auto, off] = ["auto", "off"].map(|damping| {
            let out = format!("{damping}-{ratings}");
            dir.run_line(&format!("{line} --set damping={damping} --exports off --out {out}")).assert_exit(0);
            dir.model(&out)
        });
        assert_eq!(auto != off, is_damped, "{ratings} ratings");
    }
}

#[test]
fn the_order_of_the_items_does_not_matter_if_frequent_users_drift_over_the_items() {
    let (dir, mut rng) = (TestDir::new(), dunlin::rng::stream(1, "drift", &[]));
    let slopes: Vec<f64> = (0..24).map(|_| rng.normal()).collect();
    let mut files = ["user,item,rating\n".to_string(), "user,item,rating\n".to_string()];
    for day in 0..4000 {
        for (user, slope) in slopes.iter().enumerate() {
            let rating = 3.0 + slope * (f64::from(day) / 2000.0 - 1.0) + 0.3 * rng.normal();
            files[usize::from(rng.below(10) == 0)] += &format!("{user},{day},{rating:.4}\n");
        }
    }
    dir.write("train.csv", &files[0]).write("test.csv", &files[1]);
    let rmse = |flags: &str| {
        let line = format!("train mf --train train.csv --test test.csv --json {flags}");
        dir.run_line(&line).assert_exit(0).json()["metrics"]["test_rmse"].as_f64().unwrap()
    };
    // One lane shuffles the items if their table is small, and otherwise sorts them.
    let shuffled = rmse("--lanes 1");
    assert!(shuffled < 0.35, "{shuffled}");
    for flags in ["--lanes 6", "--lanes 1 --set rank=300"] {
        let (damped, undamped) = (rmse(flags), rmse(&format!("{flags} --set damping=off")));
        assert!(
            damped < 1.05 * shuffled && undamped > 1.1 * shuffled,
            "{flags}: {damped} and {undamped}, against {shuffled}"
        );
    }
}

const SAMPLE: &str =
    "train mf --train sample:ratings --test sample:ratings-test --set rank=8 --compute-ns 20";

#[test]
fn stale_reads_and_many_lanes_reach_the_error_of_one_lane() {
    let rmse = |flags: &str| {
        let output = TestDir::new().run_line(&format!("{SAMPLE} --epochs 10 --json {flags}")).assert_exit(0);
        assert!(!output.err.contains("warning"), "{output}");
        output.json()["metrics"]["test_rmse"].as_f64().unwrap()
    };
    let expected = rmse("--cluster sim:1");
    for flags in ["ssp --blocks 256", "essp --blocks 256", "asp --blocks 256", "bsp --lanes 64"] {
        let found = rmse(&format!("--cluster sim:4 --strategy {flags}"));
        assert!(found < 1.05 * expected, "{flags}: {found}, against {expected}");
    }
}

#[test]
fn stale_reads_give_a_warning_without_damping_or_beyond_an_epoch() {
    for (flags, text) in [("ssp --set damping=off", "can overshoot"), ("ssp:1000", "must learn slowly")] {
        let line = format!("{SAMPLE} --epochs 1 --cluster sim:2 --strategy {flags}");
        assert_contains(&TestDir::new().run_line(&line).err, text);
    }
}

#[test]
fn the_model_is_the_same_after_resuming_and_after_a_worker_failure() {
    let (dir, line) = (ratings(), format!("{TRAIN} --set damping=on"));
    dir.run_line(&format!("{line} --epochs 12 --workers 1 --out single")).assert_exit(0);
    dir.run_line(&format!(
        "{line} --epochs 2 --workers 2 --memory 200MB --checkpoint-epochs 1 --out resumed"
    ))
    .assert_exit(0);
    dir.run_line("train --resume --epochs 12 --out resumed").assert_exit(0);
    assert!(dir.model("resumed") == dir.model("single"));
    let cluster = "--workers 3 --cluster processes --slow random:1:10 --checkpoint-epochs 1";
    let process = retry_if_missed(|| {
        dir.remove_dir("recovered");
        let mut process = dir.start_line(&format!("{line} --epochs 12 {cluster} --out recovered"));
        process.wait_for_stderr("epoch    2 ");
        process.kill_child(0, 2)?;
        missed_if(process.has_logged_epoch(11))?;
        Ok(process)
    });
    assert_contains(&process.wait().assert_exit(0).err, "rank 1");
    assert!(dir.model("recovered") == dir.model("single"));
}
