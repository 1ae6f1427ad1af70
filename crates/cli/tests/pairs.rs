//! Tests of `dml` with a pairs file: identical results on any number of workers, and one-line errors for
//! invalid files.

use crate::common::TestDir;
use std::io::Write;

/// Writes the digits sample to `d.svm`, and 600 pairs of its rows to `p.txt`. Every third pair is similar.
fn digits() -> TestDir {
    let dir = TestDir::new();
    dir.run_line("data sample:digits --write d.svm").assert_exit(0);
    let text = dir.text("d.svm");
    let labels: Vec<&str> = text.lines().map(|line| line.split(' ').next().unwrap()).collect();
    let mut pairs = String::from("# row row mark\n");
    for index in 0..600 {
        let (row, similar) = (index * 5 % labels.len(), index % 3 == 0);
        let candidates = (1..labels.len()).map(|step| (row + 7 * index + step) % labels.len());
        let other =
            candidates.into_iter().find(|other| *other != row && (labels[*other] == labels[row]) == similar);
        pairs += &format!("{row} {} {}\n", other.unwrap(), if similar { "1" } else { "-1" });
    }
    dir.write("p.txt", pairs);
    dir
}

fn metric(output: &crate::common::ProcessOutput, name: &str) -> f64 {
    output.json()["metrics"][name].as_f64().unwrap_or_else(|| panic!("{name}: {output}"))
}

#[test]
fn pairs_file_gives_identical_results_on_any_number_of_workers() {
    let dir = digits();
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(dir.text("p.txt").as_bytes()).unwrap();
    dir.write("p.gz", encoder.finish().unwrap());
    let train =
        "train dml --train d.svm --test sample:digits-test --epochs 4 --lanes 3 --json --set pairs_file=";
    let reference = dir.run_line(&format!("{train}p.txt --out one")).assert_exit(0);
    assert!(
        metric(&reference, "heldout_pair_accuracy") > 0.6 && metric(&reference, "test_pair_accuracy") > 0.6,
        "{reference}"
    );
    let others = ["p.gz --workers 2", "p.txt --workers 3", "p.txt --workers 2 --cluster processes"];
    for (index, flags) in others.into_iter().enumerate() {
        let output = dir.run_line(&format!("{train}{flags} --out {index}")).assert_exit(0);
        assert_eq!(output.json()["metrics"], reference.json()["metrics"], "{flags}");
        assert!(dir.model(&index.to_string()) == dir.model("one"), "{flags}");
    }
    // Predictions map each row through L, and metric.tsv holds LᵀL.
    let output = dir.run_line("predict one d.svm").assert_exit(0);
    assert_eq!((output.out.lines().count(), dir.text("one/metric.tsv").lines().count()), (1438, 64));
}

#[test]
fn test_metrics_do_not_depend_on_blocks() {
    let dir = TestDir::new();
    let train = "train dml --train sample:digits --test sample:digits-test --epochs 2 --json --out run";
    let output = dir.run_line(train).assert_exit(0);
    for name in ["test_pair_loss", "test_pair_accuracy"] {
        for blocks in ["", "--blocks 1", "--blocks 41"] {
            let eval_output =
                dir.run_line(&format!("eval run sample:digits-test --json {blocks}")).assert_exit(0);
            let (trained, evaluated) = (metric(&output, name), metric(&eval_output, name));
            assert!((evaluated / trained - 1.0).abs() < 1e-9, "{name} {blocks}: {trained} {evaluated}");
        }
    }
}

#[test]
fn unusable_pairs_are_rejected() {
    let dir = TestDir::new();
    let rows = "1 1:0.5 3:1\n-1 2:1\n1 1:1 2:3\n-1 2:0.5 3:0.25\n";
    dir.write("a.svm", rows).write("one.svm", rows.replace("-1 ", "1 ")).write("good", "0 1 -1\n2 0 1\n");
    dir.write("equal.svm", "3 1:1\n3 1:2\n4 1:3\n4 1:4\n5 1:5\n5 1:6\n")
        .write("odd.svm", rows.repeat(5) + "1 1:2\n");
    std::fs::create_dir(dir.path("some")).unwrap();
    let train = "train dml --train a.svm --set held_out=0 --set pairs_file=";
    dir.run_line(&format!("{train}good --epochs 2")).assert_exit(0);
    dir.run_line(&format!("{train}good --epochs 2 --train one.svm").replace("--train a.svm ", ""))
        .assert_exit(0);
    let invalid_files: [(&str, &[&str]); 7] = [
        ("0 1 -1\n2 9 1\n", &["p:2", "row 9", "4 rows", "0 to 3"]),
        ("0 1 -1\n2 0 3\n", &["p:2", "\"3\"", "1 (similar)", "-1 or 0"]),
        ("0 1 -1\n2 2 1\n", &["p:2", "row 2", "itself"]),
        ("0 1 -1\n1 0 1\n", &["p:2", "similar here", "dissimilar in line 1"]),
        ("# nothing\n", &["p: no pairs", "row row 1"]),
        ("0 1 1\n2 0 1\n", &["no dissimilar pair", "p must list both"]),
        ("0 1 0\n2 3 -1\n", &["no similar pair", "p must list both"]),
    ];
    for (text, parts) in invalid_files {
        dir.write("p", text);
        dir.run_line(&format!("{train}p")).assert_rejected(parts);
        dir.run_line(&format!("{train}p --workers 2 --lanes 2 --blocks 2 --cluster processes"))
            .assert_rejected(parts.get(..1).unwrap());
    }
    dir.run_line(&format!("{train}god")).assert_rejected(&["god", "no such file", "good"]);
    dir.run_line(&format!("{train}some")).assert_rejected(&["some", "directory"]);
    dir.run_line(&format!("{train}-")).assert_rejected(&["from a file", "standard input"]);
    dir.run_line(&format!("{train}good --set pairs=9")).assert_rejected(&[
        "pairs_file = good",
        "neither",
        "pairs",
    ]);
    dir.run_line("train dml --train one.svm").assert_rejected(&["one.svm", "label 1", "two classes"]);
    dir.run_line("train dml --train a.svm --set solver=descent").assert_rejected(&[
        "no pair to train on",
        "4 blocks",
        "fewer --blocks",
    ]);
    // Adjacent rows stay together when the rows are shuffled and assigned to blocks.
    dir.run_line("train dml --train equal.svm --set source=adjacent")
        .assert_rejected(&["no dissimilar pair", "adjacent"]);
    dir.run_line("train dml --train odd.svm --set source=adjacent")
        .assert_rejected(&["odd.svm: 21 rows", "even number"]);
}
