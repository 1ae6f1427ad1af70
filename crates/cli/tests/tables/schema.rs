//! New data is parsed as the training data was. The reference is the same rows written without ambiguity.

use crate::common::{Folder, dunlin, holds};
use serde_json::json;

/// Trains `arguments` on `table` into the directory `run`.
fn trained(table: impl AsRef<[u8]>, arguments: &str) -> Folder {
    let folder = Folder::new();
    folder.write("train.csv", table);
    dunlin(&folder, &format!("train {arguments} --train train.csv --out run")).exits(0);
    folder
}

/// Returns the predictions for `table`, which must cause no warning.
#[track_caller]
fn predict(folder: &Folder, table: impl AsRef<[u8]>, flags: &str) -> String {
    folder.write("new.csv", table);
    let ran = dunlin(folder, format!("predict run new.csv {flags}").trim()).exits(0);
    assert_eq!(ran.err, "");
    ran.out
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
        let folder = trained(table, flags);
        let expected = predict(&folder, "km,size\n80000,2\n", "");
        assert_eq!(predict(&folder, "km;size\n80.000;2\n", ""), expected);
        assert_eq!(predict(&folder, "km;size\n80.000;2,000\n", ""), expected);
        assert_eq!(predict(&folder, "km,size\n80000.0,2.0\n", ""), expected);
        assert_ne!(predict(&folder, "km;size\n80.000;2\n", "--decimal point"), expected);
        folder.write("test.csv", "km;size;label\n200.000;2;old\n");
        for command in
            ["eval run test.csv".into(), format!("train {flags} --train train.csv --test test.csv")]
        {
            assert_eq!(
                dunlin(&folder, &format!("{command} --json")).exits(0).object()["metrics"]["test_accuracy"],
                1.0
            );
        }
    }
}

#[test]
fn the_training_encoding_is_preferred_to_a_guess() {
    let folder = trained(
        b"answer,label\n\xe4\xe0,a\n\xed\xe5\xf2,b\n",
        "softmax --categorical auto --encoding cp1251",
    );
    assert_eq!(predict(&folder, b"answer\n\xed\xe5\xf2\n\xe4\xe0\n", "--labels"), "b\na\n");
    assert_eq!(predict(&folder, "answer\nнет\nда\n", "--labels"), "b\na\n");
}

#[test]
fn every_row_gets_a_prediction_or_an_error() {
    let folder = trained("x,y,label\n1,1,a\n5,1,b\n2,4,a\n8,2,b\n", "softmax");
    let expected = predict(&folder, "x,y\n4,2\n1,1\n4,2\n6,1\n4,2\n", "--json");
    assert_eq!(predict(&folder, "x,y\n,\n1,1\n\"\",\"\"\n\n6,1\n,\n", "--json --missing mean"), expected);
    assert_eq!(predict(&folder, ",\n1,1\n,\n6,1\n,\n", "--json --missing mean"), expected);
    folder.write("part-1.csv", "x,y\n,\n1,1\n").write("part-2.csv", "x,y\n,\n6,1\n,\n");
    assert_eq!(dunlin(&folder, "predict run part-*.csv --json --missing mean").exits(0).out, expected);
    folder.write("gap.csv", "x,y\n1,1\n,\n,\n6,1\n").write("end.csv", "x,y\n1,1\n,\n");
    dunlin(&folder, "predict run gap.csv").refused(&["gap.csv:3", "--missing mean"]);
    holds(&dunlin(&folder, "predict run gap.csv --missing drop --json").exits(0).out, "\"row\":3");
    holds(&dunlin(&folder, "predict run end.csv").exits(0).err, "skipped 1 empty row");
}

#[test]
fn a_single_column_is_not_split_and_may_have_gaps() {
    let folder = trained("x;label\n1,5;a\n4,5;b\n", "softmax --missing mean");
    assert_eq!(predict(&folder, "x\n1,5\n\n2,5\n", ""), predict(&folder, "x\n1.5\n3\n2.5\n", ""));
    let folder = trained("city,label\nNew York,a\nSan Jose,b\n", "softmax --categorical auto");
    assert_eq!(predict(&folder, "city\nSan Jose\nNew York\n", "--labels"), "b\na\n");
}

#[test]
fn columns_without_a_header_keep_their_training_order() {
    let folder = trained(
        "p,red,flat\ne,blue,flat\np,red,round\ne,blue,round\n",
        "softmax --label 0 --categorical auto",
    );
    for table in ["red,flat\nblue,round\n", "?,red,flat\n?,blue,round\n"] {
        assert_eq!(predict(&folder, table, "--labels"), "p\ne\n");
    }
}

#[test]
fn a_row_of_units_is_optional_in_new_data() {
    let folder = trained("height,mass,label\ncm,kg,\n1,2,a\n8,9,b\n", "softmax");
    for table in ["height,mass\ncm,kg\n1,2\n8,9\n", "height,mass\n1,2\n8,9\n"] {
        assert_eq!(predict(&folder, table, "--labels"), "a\nb\n");
    }
}

#[test]
fn missing_labels_are_not_classes() {
    let folder = Folder::new();
    folder.write("a.csv", "x,label\n1,owl\n2,none\n3,-\n4,NA\n5,#N/A\n");
    dunlin(&folder, "data a.csv").refused(&["a.csv:5", "no label"]);
    let classes = |flags: &str| {
        dunlin(&folder, &format!("data a.csv --json {flags}")).exits(0).object()["classes"].clone()
    };
    for flags in ["--missing drop", "--missing mean"] {
        assert_eq!(classes(flags), json!([["-", 1], ["none", 1], ["owl", 1]]));
    }
    assert_eq!(classes("--label label --categorical label")[2], json!(["NA", 1]));
}

#[test]
fn labels_are_printed_as_written_and_escaped_in_tables() {
    let folder = trained("x,label\na,01\nb,001\nc,2\n", "softmax --categorical x --header yes");
    assert_eq!(predict(&folder, "x\na\nb\nc\n", "--labels"), "01\n001\n2\n");
    let folder = trained("x,label\n1,=1+1\n9,\"\"\"big\"\n", "softmax");
    assert_eq!(predict(&folder, "x\n1\n9\n", "--labels"), "=1+1\n\"big\n");
    let table = predict(&folder, "x\n1\n9\n", "--table");
    holds(&table, "\n'=1+1\t");
    holds(&table, "\n\"\"\"big\"\t");
}

#[test]
fn categories_match_by_value_and_unseen_ones_are_named() {
    let folder = trained("shop,label\n1,a\n1.0,a\n02,b\n02,b\n", "softmax --categorical shop");
    assert_eq!(predict(&folder, "shop\n1.0\n2.0\n", ""), predict(&folder, "shop\n1\n02\n", ""));
    assert_eq!(dunlin(&folder, "data train.csv --categorical shop --json").exits(0).object()["columns"], 2);
    folder.write("new.csv", "shop\n7\n");
    dunlin(&folder, "predict run new.csv").exits(0).tells(&["column \"shop\"", "\"7\""]);
}

#[test]
fn formatted_numbers_are_parsed_in_one_unit() {
    let folder = trained(
        "price,rate,label\n\"$1,200.50\",5%,0\n($3.25),7.5%,1\n-$4,-1%,1\n",
        "softmax --categorical auto",
    );
    folder.write("comma.csv", "area;rent;label\n41 250,5;1.200 €;0\n7;12,50 €;1\n");
    for (file, expected) in [
        ("train", "0 1:1200.5 2:5\n1 1:-3.25 2:7.5\n1 1:-4 2:-1\n"),
        ("comma", "0 1:41250.5 2:1200\n1 1:7 2:12.5\n"),
    ] {
        dunlin(&folder, &format!("data {file}.csv --write {file}.svm")).exits(0);
        assert_eq!(folder.text(&format!("{file}.svm")), expected);
    }
    assert_eq!(predict(&folder, "price,rate\n$600,5%\n", ""), predict(&folder, "price,rate\n600,5 %\n", ""));
    for (row, unit) in [("€600,5%", "not in $"), ("$600,0.05", "not in %")] {
        folder.write("new.csv", format!("price,rate\n{row}\n"));
        dunlin(&folder, "predict run new.csv").refused(&["new.csv:2", unit]);
    }
}

#[test]
fn types_are_inferred_from_the_whole_table() {
    let row = |at: usize| {
        let (pool, code) = (if at == 1150 { "good" } else { "" }, ["12", "34", "QX 1"][at % 3]);
        format!("k{at},shop{},{pool},{code},{},{}\n", at % 300, at % 4, at % 2)
    };
    let table = format!("key,shop,pool,code,zip,label\n{}", (0..1200).map(row).collect::<String>());
    let flags = "--categorical auto,zip --missing mean";
    let folder = trained(&table, &format!("logistic --epochs 2 {flags}"));
    let summary = dunlin(&folder, &format!("data train.csv --json {flags}")).exits(0).object();
    assert_eq!((&summary["rows"], &summary["columns"]), (&json!(1200), &json!(300 + 1 + 3 + 4)));
    // The ID column that training left out causes no warning.
    assert_eq!(predict(&folder, &table, "").lines().count(), 1200);
}

/// Commit 83c3f0b wrote the fixture, with `NA` as a class and `1` and `1.0` as two categories, and gave the expected objective.
#[test]
fn a_run_from_before_schemas_resumes_with_its_own_classes() {
    let folder = Folder::new();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tables/before-schema/.");
    assert!(
        std::process::Command::new("cp").args(["-R", fixture]).arg(folder.root()).status().unwrap().success()
    );
    assert_eq!(predict(&folder, folder.text("train.csv"), "--labels"), "a\nb\nNA\nb\na\n");
    let resumed = dunlin(&folder, "train --out run --resume --epochs 3 --json").exits(0);
    holds(&resumed.err, "an earlier release started this run");
    assert!((resumed.object()["metrics"]["train_objective"].as_f64().unwrap() - 3.442846).abs() < 1e-5);
}
