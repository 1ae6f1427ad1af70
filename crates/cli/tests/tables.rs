//! Spreadsheets' files through the program: what is understood is told, new rows need no label, names stay those of the file.

mod corrections;
mod exports;
mod precision;
mod schema;

use crate::common::{Folder, dunlin, holds};

const FLOWERS: &str = "length,width,species\n5.1,0.2,setosa\n4.9,0.2,setosa\n4.7,0.3,setosa\n7.0,1.4,versicolor\n\
                       6.4,1.5,versicolor\n6.9,1.6,versicolor\n";

#[test]
fn new_rows_are_predicted_by_the_names_of_their_columns() {
    let folder = Folder::new();
    folder.write("train.csv", FLOWERS).write("new.csv", "width,length\n0.2,5\n1.4,6.6\n");
    folder.write("other.csv", "length;width;species\n5;0.2;setosa\n6;1.5;virginica\n");
    let ran = dunlin(&folder, "train softmax --train train.csv --epochs 50 --out run").exits(0);
    holds(&ran.err, "train.csv: 6 rows, 2 features, label \"species\": 2 classes, header read");
    assert_eq!(dunlin(&folder, "predict run new.csv").exits(0).out.lines().count(), 2);
    holds(&dunlin(&folder, "eval run new.csv").exits(2).err, "2 rows without a label to compare with");
    let other = dunlin(&folder, "eval run other.csv").exits(0);
    holds(&other.err, "1 row with labels not seen in training (virginica)");
    folder.write("narrow.csv", "length\n5\n");
    holds(
        &dunlin(&folder, "predict run narrow.csv").exits(2).err,
        "no column \"width\", which the training data have",
    );
    holds(&dunlin(&folder, "show run").exits(0).out, "classes                      setosa, versicolor\n");
}

#[test]
fn rows_that_lack_a_value_can_be_left_out_of_predictions() {
    let folder = Folder::new();
    folder.write("train.csv", FLOWERS).write("new.csv", "length,width\n5,0.2\n,1.4\n6.6,1.4\n");
    dunlin(&folder, "train softmax --train train.csv --epochs 50 --out run").exits(0);
    let refused = dunlin(&folder, "predict run new.csv").exits(2).err;
    holds(&refused, "new.csv:3: no value in column \"length\"");
    holds(&refused, "predict run new.csv --missing mean");
    let said = dunlin(&folder, "predict run new.csv --missing drop --json").exits(0);
    holds(&said.err, "1 row lacks a value and was left out");
    let rows = said.out.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let named: Vec<_> = rows.map(|row| (row["row"].clone(), row["label"].clone())).collect();
    assert_eq!(
        named,
        [(0.into(), "setosa".into()), (2.into(), "versicolor".into())],
        "by their places in the file"
    );
}

#[test]
fn seconds_since_1970_are_clustered_to_the_second() {
    let folder = Folder::new();
    let time = |row: usize| 1_766_188_800 + 10 * (row % 2) + row / 20;
    let rows: String = (0..40).map(|row| format!("{},{}\n", time(row), row % 2)).collect();
    folder.write("a.csv", format!("time,side\n{rows}"));
    dunlin(&folder, "train kmeans --train a.csv --set clusters=2 --epochs 9 --out run --checkpoint-epochs 1")
        .exits(0);
    let mut centres: Vec<String> =
        folder.text("run/centres.tsv").lines().skip(1).map(|line| line[2..].into()).collect();
    centres.sort();
    assert_eq!(centres, ["20\t1766188800.5\t0", "20\t1766188810.5\t1"]);
    let said = dunlin(&folder, "predict run a.csv").exits(0).out;
    assert!(said.lines().all(|line| line.ends_with("\t0.25")), "{said}");
    dunlin(&folder, "train --out run --resume --epochs 12").exits(0);
}

#[test]
fn features_are_called_as_in_the_file() {
    let folder = Folder::new();
    folder.write("a.svm", "1 3:9 7:1\n2 3:1 7:8\n1 3:8\n2 7:9\n").write("b.csv", "x,y\n1,2\n1,3\n9,8\n9,9\n");
    dunlin(&folder, "train nmf --train a.svm --set components=2 --epochs 5 --quiet --out a").exits(0);
    let text = folder.text("a/components.tsv");
    assert!(text.contains('3') && text.contains('7') && !text.contains("\t6"), "{text}");
    dunlin(&folder, "train kmeans --train b.csv --set clusters=2 --epochs 5 --quiet --out b").exits(0);
    holds(&folder.text("b/centres.tsv"), "\tx\ty");
}

#[test]
fn how_a_file_was_understood_is_there_for_programs_too() {
    let folder = Folder::new();
    folder.write("a.csv", "a;b;class\n1,5;2;0\n2,5;3;1\n").write("b.csv", "2019,2020\n7,9\n7,8\n");
    let told = dunlin(&folder, "data a.csv --json").exits(0).object();
    assert_eq!(told["header"], true);
    assert_eq!(told["label"], "class");
    assert_eq!(told["max"], 3.0);
    folder.write("c.csv", "a;b;class\n2,5;1;0\n3,5;3;1\n");
    let line = "train softmax --train a.csv --train c.csv --epochs 2 --json";
    let trained = dunlin(&folder, line).exits(0).object();
    let told = &trained["data"];
    assert_eq!((&told["rows"], &told["columns"], &told["classes"]), (&4.into(), &2.into(), &2.into()));
    assert_eq!((&told["header"], &told["label"]), (&true.into(), &"class".into()));
    folder.write("run.toml", "model = \"softmax\"\ntrain = [\"a.csv\", \"c.csv\"]\nepochs = 2\n");
    assert_eq!(dunlin(&folder, "train run.toml --json").exits(0).object()["metrics"], trained["metrics"]);
    let asked = dunlin(&folder, "data b.csv").exits(2).err;
    holds(&asked, "--header yes or --header no");
    holds(&dunlin(&folder, "data b.csv --header no").exits(0).out, "no header");
}

/// An hour of seconds since 1970 says as much as the seconds of that hour.
#[test]
fn the_origin_of_times_changes_no_linear_model() {
    let folder = Folder::new();
    let rows = |start: usize| -> String {
        let row =
            |at: usize| format!("{},{},{}\n", start + 45 * at, at * at % 17, usize::from(at * 7 % 80 > 33));
        (0..80).map(row).collect()
    };
    folder.write("since.csv", format!("time,size,late\n{}", rows(1_766_188_800)));
    folder.write("from.csv", format!("time,size,late\n{}", rows(0)));
    for model in ["softmax", "svm", "logistic", "lasso"] {
        let [since, from] = ["since", "from"].map(|file| {
            let line = format!("train {model} --train {file}.csv --label late --out {model}-{file} --json");
            dunlin(&folder, &line).exits(0).object()["metrics"].clone()
        });
        assert_eq!(since, from, "{model}");
        let predicted =
            |file: &str| dunlin(&folder, &format!("predict {model}-{file} {file}.csv")).exits(0).out;
        assert_eq!(predicted("since"), predicted("from"), "{model}");
    }
    let intercept = |file: &str| -> f64 {
        let text = folder.text(&format!("lasso-{file}/coefficients.tsv"));
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split('\t').collect()).collect();
        let of = |name: &str| {
            lines.iter().find(|line| line[0] == name).map_or(0.0, |line| line[1].parse().unwrap())
        };
        of("(intercept)") + if file == "since" { 1_766_188_800.0 * of("time") } else { 0.0 }
    };
    assert!((intercept("since") - intercept("from")).abs() < 1e-5, "told for the numbers of the file");
}

#[test]
fn a_table_of_predictions_has_a_header_and_the_likeliest_class() {
    let folder = Folder::new();
    folder.write("train.csv", FLOWERS).write("new.csv", "length,width\n5,0.2\n6.6,1.4\n");
    let header = |model: &str, name: &str| {
        dunlin(&folder, &format!("train {model} --train train.csv --epochs 50 --out {model}")).exits(0);
        let table = dunlin(&folder, &format!("predict {model} new.csv --table")).exits(0).out;
        let rows: Vec<(&str, &str)> = table.lines().map(|line| line.split_once('\t').unwrap()).collect();
        assert_eq!(rows.iter().map(|row| row.0).collect::<Vec<_>>(), ["label", "setosa", "versicolor"]);
        assert_eq!(rows[0].1, name);
        assert!(rows[1..].iter().all(|row| row.1.parse::<f32>().unwrap() > 0.0), "{table}");
        let plain = dunlin(&folder, &format!("predict {model} new.csv")).exits(0).out;
        assert_eq!(plain.lines().count(), 2, "as it was without --table");
    };
    header("softmax", "probability");
    header("svm", "margin");
}
