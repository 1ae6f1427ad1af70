//! Tests of `dunlin compare`, which reports one row per strategy.

use crate::common::{TestDir, assert_contains, dunlin};

const MF: &str = "compare mf --train synth:mf?users=60&items=40&n=3000&seed=1 --cluster sim:2 --quiet";

#[test]
fn every_strategy_has_a_row_a_curve_and_a_bar() {
    let dir = TestDir::new();
    let arguments = format!("{MF} --set rate=0.02 --epochs 4 --strategies bsp,ssp:3,items=2,asp");
    let compared = dunlin(&dir, &format!("{arguments} --html page.html --out runs")).assert_exit(0);
    let lines: Vec<&str> = compared.out.lines().collect();
    assert_eq!((lines.len(), lines[7]), (8, "wrote page.html"), "{}", compared.out);
    assert_contains(lines[0], "mf on synth:mf?users=60&items=40&n=3000&seed=1, sim:2, 2 workers, 2 lanes");
    assert_contains(lines[1], "target: train_objective <= ");
    assert_contains(lines[1], "; times are simulated");
    for (line, strategy) in lines[4..].iter().zip(["bsp", "ssp:3,items=2", "asp"]) {
        assert!(line.starts_with(strategy) && line.ends_with("epochs"), "{}", compared.out);
        assert!(
            !line.contains("not reached"),
            "every strategy must reach the default target, the worst final value: {}",
            compared.out
        );
    }
    let page = dir.text("page.html");
    for strategy in ["bsp", "ssp:3,items=2", "asp"] {
        assert_contains(&page, &format!("\"name\":\"{strategy}\""));
        assert_contains(&page, &format!("<title>{strategy}: compute "));
    }
    assert_contains(&page, "times are simulated");
    assert!(!page.contains("http://") && !page.contains("https://") && !page.contains("src="));
    dunlin(&dir, "show runs/2-ssp-3-items-2").assert_exit(0);

    let json = dunlin(&dir, &format!("{arguments} --json")).assert_exit(0).out;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(
        (&json["virtual_time"], json["strategies"].as_array().map(Vec::len)),
        (&true.into(), Some(3)),
        "{json}"
    );
    for (row, line) in json["strategies"].as_array().unwrap().iter().zip(&lines[4..]) {
        let seconds = row["outcome"]["seconds"].as_f64().unwrap();
        assert_contains(line, &format!("{seconds:.3}")); // simulated times are exactly reproducible
    }
}

#[test]
fn rotation_is_compared_with_others() {
    let dir = TestDir::new();
    let arguments = format!("{MF} --set rate=0.02 --epochs 3 --clocks-per-epoch 2 --strategies");
    let compared = dunlin(&dir, &format!("{arguments} bsp,rotation --out runs")).assert_exit(0);
    let lines: Vec<&str> = compared.out.lines().collect();
    assert!(lines[4].starts_with("bsp") && lines[5].starts_with("rotation"), "{compared}");
    assert!(lines[5].ends_with("epochs") && lines[5].contains("  -  "), "expected no staleness: {compared}");
    let shown = dunlin(&dir, "show runs/2-rotation").assert_exit(0);
    assert_contains(&shown.out, "lanes                        2, 4 row blocks rotated once per epoch\n");
    assert!(!shown.out.contains("staleness"), "{shown}");
    let json = dunlin(&dir, "show runs/2-rotation --json").assert_exit(0).json();
    assert_eq!((&json["row_blocks"], &json["clocks_per_epoch"]), (&4.into(), &4.into()), "{json}");
    dunlin(&dir, &format!("{arguments} rotation --out alone"))
        .assert_rejected(&["--clocks-per-epoch 2", "sub-steps"]);
}

#[test]
fn explicit_target_overrides_the_default() {
    let dir = TestDir::new();
    let arguments = format!("{MF} --set rate=0.02 --epochs 6 --strategies bsp,asp --until train_rmse<=1000");
    let compared = dunlin(&dir, &arguments).assert_exit(0);
    assert_contains(&compared.out, "target: train_rmse <= 1000.000000");
    assert_eq!(compared.out.matches("  until\n").count(), 2, "{}", compared.out);
}

#[test]
fn first_error_is_returned_if_all_strategies_fail() {
    let dir = TestDir::new();

    let diverging =
        format!("{MF} --set rate=1 --set schedule=constant --set regularisation=0 --set scale=9 --epochs 5");
    let output = dunlin(&dir, &format!("{diverging} --strategies bsp,asp")).assert_exit(5);
    assert_contains(&output.err, "lower rate");
    assert_eq!(output.out, "");
}

#[test]
fn invalid_arguments_are_rejected_before_training() {
    let dir = TestDir::new();
    for (arguments, message) in [
        (
            "compare softmax --train sample:digits --strategies bsp,psp --out x",
            "did you mean asp?: expected bsp, ssp:S",
        ),
        (
            "compare softmax --train sample:digits --strategies bsp,asp --out x",
            "softmax does not support asp",
        ),
        (
            "compare softmax --train sample:digits --strategies bsp,, --out x",
            "--strategies: expected a comma-separated list",
        ),
        (
            "compare softmax --train sample:digits --strategy bsp --out x",
            "not supported by compare; use --strategies",
        ),
        ("compare softmax --train - --out x", "cannot use standard input"),
        ("compare softmax --train nothing.svm --strategies bsp", "nothing.svm"),
        (
            "compare softmax --train sample:digits --metric train_acuracy --out x",
            "did you mean train_accuracy? (expected one of train_objective, ",
        ),
        (
            "compare softmax --train sample:digits --metric test_accuracy --out x",
            "test metrics require --test",
        ),
    ] {
        let rejected = dunlin(&dir, arguments).assert_exit(2);
        assert_contains(&rejected.err, message);
        assert!(rejected.out.is_empty() && !dir.path("x").exists(), "{rejected:?}");
    }
}

/// Uses simulated time, so the result does not depend on the machine.
#[test]
fn backup_workers_avoid_waiting_for_stragglers() {
    let dir = TestDir::new();
    let run = "train mlp --train sample:digits --set hidden=32 --epochs 6 --cluster sim:6 --slow random:0.2:8 --lanes 24 \
               --compute-ns 300000 --json";
    let [no_backup, backup] = ["allreduce", "allreduce:backup=2"]
        .map(|strategy| dir.run_line(&format!("{run} --strategy {strategy}")).assert_exit(0).json());
    let number = |run: &serde_json::Value, pointer: &str| {
        run.pointer(pointer).and_then(|value| value.as_f64()).unwrap()
    };
    assert!(number(&backup, "/seconds") < 0.6 * number(&no_backup, "/seconds"), "{backup}");
    let (skipped, clocks) = (number(&backup, "/report/left_out"), number(&backup, "/clocks_per_epoch"));
    assert!(
        skipped > 0.0 && skipped < 0.5 * 6.0 * 24.0 * clocks,
        "{skipped} clocks skipped, with {clocks} per lane and epoch"
    );
    assert_eq!(number(&no_backup, "/report/left_out"), 0.0);
    let [no_backup, backup] = [&no_backup, &backup].map(|run| number(run, "/metrics/train_accuracy"));
    assert!(backup > no_backup - 0.05, "accuracy {backup} with backup workers, {no_backup} without");
    for (invalid, reason) in [
        ("--workers 2", "the backup count must be less than the number of workers"),
        ("--workers 4 --lanes 4", "each worker needs at least two"),
    ] {
        let line = format!("train mlp --train sample:digits --strategy allreduce:backup=2 {invalid}");
        dir.run_line(&line).assert_exit(2).assert_error(&[reason]);
    }
}
