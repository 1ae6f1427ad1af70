//! Tests that new data is parsed as the training data was. Each case must give the same result as the same
//! rows written without ambiguity.

use crate::common::{TestDir, assert_contains, dunlin};
use serde_json::json;

/// Trains `arguments` on `table` into the directory `run`.
fn trained(table: impl AsRef<[u8]>, arguments: &str) -> TestDir {
    let dir = TestDir::new();
    dir.write("train.csv", table);
    dunlin(&dir, &format!("train {arguments} --train train.csv --out run")).assert_exit(0);
    dir
}

/// Returns the predictions for `table`, which must cause no warning.
#[track_caller]
fn predict(dir: &TestDir, table: impl AsRef<[u8]>, flags: &str) -> String {
    dir.write("new.csv", table);
    let output = dunlin(dir, format!("predict run new.csv {flags}").trim()).assert_exit(0);
    assert_eq!(output.err, "");
    output.out
}

#[test]
fn ambiguous_numbers_use_the_training_format() {
    let table = "km;size;label\n120.000;1,6;old\n950;2;new\n45.000;1,4;new\n230.000;1,2;old\n";
    for flags in [
        "softmax",
        "softmax --decimal comma",
        "softmax --memory 100MB",
        "softmax --workers 2 --cluster processes",
    ] {
        let dir = trained(table, flags);
        let expected = predict(&dir, "km,size\n80000,2\n", "");
        assert_eq!(predict(&dir, "km;size\n80.000;2\n", ""), expected);
        assert_eq!(predict(&dir, "km;size\n80.000;2,000\n", ""), expected);
        assert_eq!(predict(&dir, "km,size\n80000.0,2.0\n", ""), expected);
        assert_ne!(predict(&dir, "km;size\n80.000;2\n", "--decimal point"), expected);
        dir.write("test.csv", "km;size;label\n200.000;2;old\n");
        for command in
            ["eval run test.csv".into(), format!("train {flags} --train train.csv --test test.csv")]
        {
            assert_eq!(
                dunlin(&dir, &format!("{command} --json")).assert_exit(0).json()["metrics"]["test_accuracy"],
                1.0
            );
        }
    }
}

#[test]
fn the_training_encoding_is_preferred_to_a_guess() {
    let dir = trained(
        b"answer,label\n\xe4\xe0,a\n\xed\xe5\xf2,b\n",
        "softmax --categorical auto --encoding cp1251",
    );
    assert_eq!(predict(&dir, b"answer\n\xed\xe5\xf2\n\xe4\xe0\n", "--labels"), "b\na\n");
    assert_eq!(predict(&dir, "answer\nнет\nда\n", "--labels"), "b\na\n");
}

#[test]
fn every_row_gets_a_prediction_or_an_error() {
    let dir = trained("x,y,label\n1,1,a\n5,1,b\n2,4,a\n8,2,b\n", "softmax");
    let expected = predict(&dir, "x,y\n4,2\n1,1\n4,2\n6,1\n4,2\n", "--json");
    assert_eq!(predict(&dir, "x,y\n,\n1,1\n\"\",\"\"\n\n6,1\n,\n", "--json --missing mean"), expected);
    assert_eq!(predict(&dir, ",\n1,1\n,\n6,1\n,\n", "--json --missing mean"), expected);
    dir.write("part-1.csv", "x,y\n,\n1,1\n").write("part-2.csv", "x,y\n,\n6,1\n,\n");
    assert_eq!(dunlin(&dir, "predict run part-*.csv --json --missing mean").assert_exit(0).out, expected);
    dir.write("gap.csv", "x,y\n1,1\n,\n,\n6,1\n").write("end.csv", "x,y\n1,1\n,\n");
    dunlin(&dir, "predict run gap.csv").assert_rejected(&["gap.csv:3", "--missing mean"]);
    assert_contains(
        &dunlin(&dir, "predict run gap.csv --missing drop --json").assert_exit(0).out,
        "\"row\":3",
    );
    assert_contains(&dunlin(&dir, "predict run end.csv").assert_exit(0).err, "skipped 1 empty row");
}

#[test]
fn training_counts_the_rows_without_any_value() {
    let dir = TestDir::new();
    dir.write("gaps.csv", "x,y\n1,1\n,\n\n5,\n\"\",\"\"\n2,4\n").write("padded.csv", "x,y\n1,1\n2,4\n,\n");
    let stderr = |line: &str| {
        dunlin(&dir, &format!("train kmeans --set clusters=2 --train {line}")).assert_exit(0).err
    };
    for missing in ["mean", "drop"] {
        assert_contains(
            &stderr(&format!("gaps.csv --missing {missing}")),
            "skipped 2 rows in which every field is empty",
        );
    }
    assert!(!stderr("padded.csv").contains("skipped"));
}

#[test]
fn a_single_column_is_not_split_and_may_have_gaps() {
    let dir = trained("x;label\n1,5;a\n4,5;b\n", "softmax --missing mean");
    assert_eq!(predict(&dir, "x\n1,5\n\n2,5\n", ""), predict(&dir, "x\n1.5\n3\n2.5\n", ""));
    let dir = trained("city,label\nNew York,a\nSan Jose,b\n", "softmax --categorical auto");
    assert_eq!(predict(&dir, "city\nSan Jose\nNew York\n", "--labels"), "b\na\n");
}

#[test]
fn columns_without_a_header_keep_their_training_order() {
    let dir = trained(
        "p,red,flat\ne,blue,flat\np,red,round\ne,blue,round\n",
        "softmax --label 0 --categorical auto",
    );
    for table in ["red,flat\nblue,round\n", "?,red,flat\n?,blue,round\n"] {
        assert_eq!(predict(&dir, table, "--labels"), "p\ne\n");
    }
}

#[test]
fn a_row_of_units_is_optional_in_new_data() {
    let dir = trained("height,mass,label\ncm,kg,\n1,2,a\n8,9,b\n", "softmax");
    for table in ["height,mass\ncm,kg\n1,2\n8,9\n", "height,mass\n1,2\n8,9\n"] {
        assert_eq!(predict(&dir, table, "--labels"), "a\nb\n");
    }
}

#[test]
fn missing_labels_are_not_classes() {
    let dir = TestDir::new();
    dir.write("a.csv", "x,label\n1,owl\n2,none\n3,-\n4,NA\n5,#N/A\n");
    dunlin(&dir, "data a.csv").assert_rejected(&["a.csv:5", "no label"]);
    let classes = |flags: &str| {
        dunlin(&dir, &format!("data a.csv --json {flags}")).assert_exit(0).json()["classes"].clone()
    };
    for flags in ["--missing drop", "--missing mean"] {
        assert_eq!(classes(flags), json!([["-", 1], ["none", 1], ["owl", 1]]));
    }
    assert_eq!(classes("--label label --categorical label")[2], json!(["NA", 1]));
}

#[test]
fn labels_are_printed_as_written_and_escaped_in_tables() {
    let dir = trained("x,label\na,01\nb,001\nc,2\n", "softmax --categorical x --header yes");
    assert_eq!(predict(&dir, "x\na\nb\nc\n", "--labels"), "01\n001\n2\n");
    let dir = trained("x,label\n1,=1+1\n9,\"\"\"big\"\n", "softmax");
    assert_eq!(predict(&dir, "x\n1\n9\n", "--labels"), "=1+1\n\"big\n");
    let table = predict(&dir, "x\n1\n9\n", "--table");
    assert_contains(&table, "\n'=1+1\t");
    assert_contains(&table, "\n\"\"\"big\"\t");
}

#[test]
fn categories_match_by_value_and_unseen_ones_are_named() {
    let dir = trained("shop,label\n1,a\n1.0,a\n02,b\n02,b\n", "softmax --categorical shop");
    assert_eq!(predict(&dir, "shop\n1.0\n2.0\n", ""), predict(&dir, "shop\n1\n02\n", ""));
    assert_eq!(dunlin(&dir, "data train.csv --categorical shop --json").assert_exit(0).json()["columns"], 2);
    dir.write("new.csv", "shop\n7\n");
    dunlin(&dir, "predict run new.csv").assert_exit(0).assert_error(&["column \"shop\"", "\"7\""]);
}

#[test]
fn categories_of_dropped_rows_are_not_reported_as_unseen() {
    let flags = "--categorical pet --missing drop";
    let dir = trained("pet,age,label\ncat,1,0\nowl,,1\ndog,2,1\n", &format!("softmax {flags}"));
    // The fingerprints of stored runs depend on the feature `pet=owl`.
    assert_eq!(dunlin(&dir, &format!("data train.csv --json {flags}")).assert_exit(0).json()["columns"], 4);
    let warnings = |rows: &str| {
        dir.write("test.csv", format!("pet,age,label\n{rows}"));
        dunlin(&dir, "eval run test.csv --missing drop").assert_exit(0).err
    };
    assert_contains(
        &warnings("fox,,0\nemu,,1\ndog,3,1\nyak,4,0\nemu,5,0\nemu,NA,1\nyak,7,1\n"),
        "not seen in training are treated as missing in 3 rows, such as \"yak\", \"emu\"\n",
    );
    let only_dropped = warnings("fox,,0\ndog,3,1\n");
    assert_contains(&only_dropped, "1 row lacks a value");
    assert!(!only_dropped.contains("not seen"), "{only_dropped}");
}

#[test]
fn formatted_numbers_are_parsed_in_one_unit() {
    let dir = trained(
        "price,rate,label\n\"$1,200.50\",5%,0\n($3.25),7.5%,1\n-$4,-1%,1\n",
        "softmax --categorical auto",
    );
    dir.write("comma.csv", "area;rent;label\n41 250,5;1.200 €;0\n7;12,50 €;1\n");
    for (file, expected) in [
        ("train", "0 1:1200.5 2:5\n1 1:-3.25 2:7.5\n1 1:-4 2:-1\n"),
        ("comma", "0 1:41250.5 2:1200\n1 1:7 2:12.5\n"),
    ] {
        dunlin(&dir, &format!("data {file}.csv --write {file}.svm")).assert_exit(0);
        assert_eq!(dir.text(&format!("{file}.svm")), expected);
    }
    assert_eq!(predict(&dir, "price,rate\n$600,5%\n", ""), predict(&dir, "price,rate\n600,5 %\n", ""));
    for (row, unit) in [("€600,5%", "not in $"), ("$600,0.05", "not in %")] {
        dir.write("new.csv", format!("price,rate\n{row}\n"));
        dunlin(&dir, "predict run new.csv").assert_rejected(&["new.csv:2", unit]);
    }
}

#[test]
fn types_are_inferred_from_the_whole_table() {
    let row = |index: usize| {
        let (pool, code) = (if index == 1150 { "good" } else { "" }, ["12", "34", "QX 1"][index % 3]);
        format!("k{index},shop{},{pool},{code},{},{}\n", index % 300, index % 4, index % 2)
    };
    let table = format!("key,shop,pool,code,zip,label\n{}", (0..1200).map(row).collect::<String>());
    let flags = "--categorical auto,zip --missing mean";
    let dir = trained(&table, &format!("logistic --epochs 2 {flags}"));
    let summary = dunlin(&dir, &format!("data train.csv --json {flags}")).assert_exit(0).json();
    assert_eq!((&summary["rows"], &summary["columns"]), (&json!(1200), &json!(300 + 1 + 3 + 4)));
    // The ID column that training left out causes no warning.
    assert_eq!(predict(&dir, &table, "").lines().count(), 1200);
}

/// The fixture and the expected objective come from release 83c3f0b, which read `NA` as a class, and `1` and
/// `1.0` as two categories.
#[test]
fn a_run_from_before_schemas_resumes_with_its_own_classes() {
    let dir = TestDir::new();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tables/before-schema/.");
    assert!(
        std::process::Command::new("cp").args(["-R", fixture]).arg(dir.root()).status().unwrap().success()
    );
    assert_eq!(predict(&dir, dir.text("train.csv"), "--labels"), "a\nb\nNA\nb\na\n");
    let resumed = dunlin(&dir, "train --out run --resume --epochs 3 --json").assert_exit(0);
    assert_contains(&resumed.err, "an earlier release started this run");
    assert!((resumed.json()["metrics"]["train_objective"].as_f64().unwrap() - 3.442846).abs() < 1e-5);
}
