//! Tests of CSV tables: the detected format is reported, new rows need no label, and outputs use the file's
//! column names.

mod corrections;
mod exports;
mod precision;
mod schema;

use crate::common::{TestDir, assert_contains, dunlin};

const FLOWERS: &str = "length,width,species\n5.1,0.2,setosa\n4.9,0.2,setosa\n4.7,0.3,setosa\n7.0,1.4,versicolor\n\
                       6.4,1.5,versicolor\n6.9,1.6,versicolor\n";

#[test]
fn new_rows_are_predicted_by_the_names_of_their_columns() {
    let dir = TestDir::new();
    dir.write("train.csv", FLOWERS).write("new.csv", "width,length\n0.2,5\n1.4,6.6\n");
    dir.write("other.csv", "length;width;species\n5;0.2;setosa\n6;1.5;virginica\n");
    let output = dunlin(&dir, "train softmax --train train.csv --epochs 50 --out run").assert_exit(0);
    assert_contains(&output.err, "train.csv: 6 rows, 2 features, label \"species\": 2 classes, header read");
    assert_eq!(dunlin(&dir, "predict run new.csv").assert_exit(0).out.lines().count(), 2);
    assert_contains(
        &dunlin(&dir, "eval run new.csv").assert_exit(2).err,
        "2 rows without a label to compare with",
    );
    let other = dunlin(&dir, "eval run other.csv").assert_exit(0);
    assert_contains(&other.err, "1 row with labels not seen in training (virginica)");
    dir.write("narrow.csv", "length\n5\n");
    assert_contains(
        &dunlin(&dir, "predict run narrow.csv").assert_exit(2).err,
        "no column \"width\", which the training data has",
    );
    assert_contains(
        &dunlin(&dir, "show run").assert_exit(0).out,
        "classes                      setosa, versicolor\n",
    );
}

#[test]
fn rows_with_missing_values_can_be_dropped_from_predictions() {
    let dir = TestDir::new();
    dir.write("train.csv", FLOWERS).write("new.csv", "length,width\n5,0.2\n,1.4\n6.6,1.4\n");
    dunlin(&dir, "train softmax --train train.csv --epochs 50 --out run").assert_exit(0);
    let error = dunlin(&dir, "predict run new.csv").assert_exit(2).err;
    assert_contains(&error, "new.csv:3: no value in column \"length\"");
    assert_contains(&error, "predict run new.csv --missing mean");
    let output = dunlin(&dir, "predict run new.csv --missing drop --json").assert_exit(0);
    assert_contains(&output.err, "1 row lacks a value and was left out");
    let rows = output.out.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let labeled_rows: Vec<_> = rows.map(|row| (row["row"].clone(), row["label"].clone())).collect();
    assert_eq!(
        labeled_rows,
        [(0.into(), "setosa".into()), (2.into(), "versicolor".into())],
        "rows must keep their positions in the file"
    );
}

#[test]
fn unix_timestamps_are_clustered_to_the_second() {
    let dir = TestDir::new();
    let time = |row: usize| 1_766_188_800 + 10 * (row % 2) + row / 20;
    let rows: String = (0..40).map(|row| format!("{},{}\n", time(row), row % 2)).collect();
    dir.write("a.csv", format!("time,side\n{rows}"));
    dunlin(&dir, "train kmeans --train a.csv --set clusters=2 --epochs 9 --out run --checkpoint-epochs 1")
        .assert_exit(0);
    let mut centers: Vec<String> =
        dir.text("run/centres.tsv").lines().skip(1).map(|line| line[2..].into()).collect();
    centers.sort();
    assert_eq!(centers, ["20\t1766188800.5\t0", "20\t1766188810.5\t1"]);
    let output = dunlin(&dir, "predict run a.csv").assert_exit(0).out;
    assert!(output.lines().all(|line| line.ends_with("\t0.25")), "{output}");
    dunlin(&dir, "train --out run --resume --epochs 12").assert_exit(0);
}

#[test]
fn features_keep_their_names_from_the_file() {
    let dir = TestDir::new();
    dir.write("a.svm", "1 3:9 7:1\n2 3:1 7:8\n1 3:8\n2 7:9\n").write("b.csv", "x,y\n1,2\n1,3\n9,8\n9,9\n");
    dunlin(&dir, "train nmf --train a.svm --set components=2 --epochs 5 --quiet --out a").assert_exit(0);
    let text = dir.text("a/components.tsv");
    assert!(text.contains('3') && text.contains('7') && !text.contains("\t6"), "{text}");
    dunlin(&dir, "train kmeans --train b.csv --set clusters=2 --epochs 5 --quiet --out b").assert_exit(0);
    assert_contains(&dir.text("b/centres.tsv"), "\tx\ty");
}

#[test]
fn detected_format_is_included_in_json() {
    let dir = TestDir::new();
    dir.write("a.csv", "a;b;class\n1,5;2;0\n2,5;3;1\n").write("b.csv", "2019,2020\n7,9\n7,8\n");
    let summary = dunlin(&dir, "data a.csv --json").assert_exit(0).json();
    assert_eq!(summary["header"], true);
    assert_eq!(summary["label"], "class");
    assert_eq!(summary["max"], 3.0);
    dir.write("c.csv", "a;b;class\n2,5;1;0\n3,5;3;1\n");
    let line = "train softmax --train a.csv --train c.csv --epochs 2 --json";
    let trained = dunlin(&dir, line).assert_exit(0).json();
    let summary = &trained["data"];
    assert_eq!(
        (&summary["rows"], &summary["columns"], &summary["classes"]),
        (&4.into(), &2.into(), &2.into())
    );
    assert_eq!((&summary["header"], &summary["label"]), (&true.into(), &"class".into()));
    dir.write("run.toml", "model = \"softmax\"\ntrain = [\"a.csv\", \"c.csv\"]\nepochs = 2\n");
    assert_eq!(dunlin(&dir, "train run.toml --json").assert_exit(0).json()["metrics"], trained["metrics"]);
    let error = dunlin(&dir, "data b.csv").assert_exit(2).err;
    assert_contains(&error, "--header yes or --header no");
    assert_contains(&dunlin(&dir, "data b.csv --header no").assert_exit(0).out, "no header");
}

/// An hour of Unix timestamps carries the same information as the seconds within that hour.
#[test]
fn time_origin_does_not_affect_linear_models() {
    let dir = TestDir::new();
    let rows = |start: usize| -> String {
        let row = |index: usize| {
            format!("{},{},{}\n", start + 45 * index, index * index % 17, usize::from(index * 7 % 80 > 33))
        };
        (0..80).map(row).collect()
    };
    dir.write("absolute.csv", format!("time,size,late\n{}", rows(1_766_188_800)));
    dir.write("relative.csv", format!("time,size,late\n{}", rows(0)));
    for model in ["softmax", "svm", "logistic", "lasso"] {
        let [absolute, relative] = ["absolute", "relative"].map(|file| {
            let line = format!("train {model} --train {file}.csv --label late --out {model}-{file} --json");
            dunlin(&dir, &line).assert_exit(0).json()["metrics"].clone()
        });
        assert_eq!(absolute, relative, "{model}");
        let predicted =
            |file: &str| dunlin(&dir, &format!("predict {model}-{file} {file}.csv")).assert_exit(0).out;
        assert_eq!(predicted("absolute"), predicted("relative"), "{model}");
    }
    let intercept = |file: &str| -> f64 {
        let text = dir.text(&format!("lasso-{file}/coefficients.tsv"));
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split('\t').collect()).collect();
        let coefficient = |name: &str| {
            lines.iter().find(|line| line[0] == name).map_or(0.0, |line| line[1].parse().unwrap())
        };
        coefficient("(intercept)")
            + if file == "absolute" { 1_766_188_800.0 * coefficient("time") } else { 0.0 }
    };
    assert!(
        (intercept("absolute") - intercept("relative")).abs() < 1e-5,
        "the intercept must refer to the file's original values"
    );
}

#[test]
fn a_table_of_predictions_has_a_header_and_the_likeliest_class() {
    let dir = TestDir::new();
    dir.write("train.csv", FLOWERS).write("new.csv", "length,width\n5,0.2\n6.6,1.4\n");
    let assert_table = |model: &str, score_column: &str| {
        dunlin(&dir, &format!("train {model} --train train.csv --epochs 50 --out {model}")).assert_exit(0);
        let table = dunlin(&dir, &format!("predict {model} new.csv --table")).assert_exit(0).out;
        let rows: Vec<(&str, &str)> = table.lines().map(|line| line.split_once('\t').unwrap()).collect();
        assert_eq!(rows.iter().map(|row| row.0).collect::<Vec<_>>(), ["label", "setosa", "versicolor"]);
        assert_eq!(rows[0].1, score_column);
        assert!(rows[1..].iter().all(|row| row.1.parse::<f32>().unwrap() > 0.0), "{table}");
        let without_table = dunlin(&dir, &format!("predict {model} new.csv")).assert_exit(0).out;
        assert_eq!(without_table.lines().count(), 2, "the output without --table must have no header");
    };
    assert_table("softmax", "probability");
    assert_table("svm", "margin");
}
