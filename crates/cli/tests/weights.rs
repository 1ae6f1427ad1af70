//! Tests that `--weight` applies sample weights in memory, on disk and across processes.

use crate::common::{TestDir, assert_contains};

/// Writes a table with a weight column, and an equivalent table in which each row is repeated by its weight.
fn write_tables(dir: &TestDir) {
    let (mut weighted, mut repeated) =
        (String::from("bill,wing,seen,species\n"), String::from("bill,wing,species\n"));
    for index in 0..240 {
        let (bill, wing, weight) = (20 + index * 7 % 13, 100 + index * 11 % 29, index % 4);
        let species = if bill * 3 + wing * 2 + index * 5 % 9 > 312 { "knot" } else { "dunlin" };
        weighted += &format!("{bill},{wing},{weight},{species}\n");
        repeated += &format!("{bill},{wing},{species}\n").repeat(weight);
    }
    dir.write("weighted.csv", weighted).write("copies.csv", repeated);
}

#[test]
fn weights_equal_repeated_rows_in_memory_on_disk_and_on_processes() {
    let dir = TestDir::new();
    write_tables(&dir);
    let tolerance = "--set tolerance=1e-6";
    dir.run_line(&format!("train logistic --train copies.csv --test copies.csv {tolerance} --out copies"))
        .assert_exit(0);
    let evaluated =
        |out: &str, data: &str| dir.run_line(&format!("eval {out} {data} --json")).assert_exit(0).json();
    let expected = evaluated("copies", "copies.csv");
    let train = format!(
        "train logistic --train weighted.csv --test weighted.csv --weight seen {tolerance} --lanes 2"
    );
    for (out, flags) in [
        ("threads", "--workers 1"),
        ("memory", "--workers 1 --memory 1GB"),
        ("processes", "--workers 2 --cluster processes"),
    ] {
        let output = dir.run_line(&format!("{train} {flags} --out {out}")).assert_exit(0);
        assert_contains(&output.err, "column \"seen\" has the weights of rows");
        // The saved model records the weight column.
        for data in ["weighted.csv", "copies.csv"] {
            let found = evaluated(out, data);
            for metric in ["test_accuracy", "test_log_loss"] {
                let [found, expected] =
                    [&found, &expected].map(|all| all["metrics"][metric].as_f64().unwrap());
                assert!(
                    (found - expected).abs() < 1e-3 * expected,
                    "{out}, {data}: {metric} is {found}, expected {expected}"
                );
            }
        }
        assert!(dir.text(&format!("{out}/weights.tsv")).contains("\twing\t"));
    }
    let models = ["threads", "memory", "processes"].map(|out| dir.model(out));
    assert!(models[0] == models[1] && models[0] == models[2], "the models must be identical");
}

#[test]
fn unsupported_or_invalid_weights_are_rejected() {
    let dir = TestDir::new();
    write_tables(&dir);
    let assert_rejected = |run: &str, parts: &[&str]| {
        dir.run_line(run).assert_exit(2).assert_error(parts);
    };
    assert_rejected(
        "train nmf --train weighted.csv --weight seen --label species",
        &["nmf", "the rows have weights"],
    );
    assert_rejected("train softmax --train weighted.csv --weight sen", &["--weight", "did you mean seen"]);
    assert_rejected("train softmax --train sample:digits --weight seen", &["--weight"]);
    assert_rejected("train mf --train sample:ratings --weight seen", &["--weight applies only to"]);
    let with_class_weight =
        |value: &str| format!("train softmax --train weighted.csv --set class_weight={value}");
    assert_rejected(&with_class_weight("owl=2"), &["there is no class owl", "dunlin, knot"]);
    assert_rejected(&with_class_weight("balance"), &["class_weight=balance", "such as a=2,b=1"]);
    let is_reported =
        |line: &str| dir.run_line(line).assert_exit(0).err.contains("the validation metrics too");
    assert!(!is_reported(&with_class_weight("knot=2,dunlin=0.5")));
    assert!(is_reported(&with_class_weight("balanced --validation 0.2")));
    assert!(is_reported(&with_class_weight("balanced --search c=1,2").replace("train s", "tune s")));
    let description = dir.run_line("models softmax").assert_exit(0).out;
    ["class_weight", "--weight COLUMN"].iter().for_each(|part| assert_contains(&description, part));
}
