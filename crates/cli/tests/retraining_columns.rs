//! With `--from`, columns keep the meaning that they had for the parent.

use crate::common::{TestDir, assert_contains};
use std::ops::Range;

fn cell(column: &str, row: usize) -> String {
    match column {
        "user" | "shopper" => (row % 20).to_string(),
        "item" | "thing" => (row / 20 % 20).to_string(),
        "sku" => (100 + row / 20 % 20).to_string(),
        "rating" => (1 + row % 20 / 4).to_string(),
        "x" => (row % 17).to_string(),
        "churn" => u8::from(row % 17 + row % 5 > 10).to_string(),
        "w" => (1 + row % 3).to_string(),
        "rooms" => ["1", "2", "many"][row % if row < 400 { 3 } else { 2 }].into(),
        _ => (row * 7 % 11 % 2).to_string(),
    }
}

fn rows(header: &str, range: Range<usize>) -> String {
    range.map(|row| Vec::from_iter(header.split(',').map(|name| cell(name, row))).join(",") + "\n").collect()
}

fn table(header: &str, range: Range<usize>) -> String {
    format!("{header}\n{}", rows(header, range))
}

/// Trains the run `parent` on the first 400 rows of the columns in `header`.
fn with_parent(header: &str, arguments: &str) -> TestDir {
    let dir = TestDir::new();
    dir.write("parent.csv", table(header, 0..400));
    dir.run_line(&format!("train {arguments} --train parent.csv --out parent")).assert_exit(0);
    dir
}

/// Trains the run `name` from `parent` on `contents`, and returns its predictions for `parent.csv`.
fn retrain(dir: &TestDir, parent: &str, name: &str, contents: String) -> String {
    dir.write(&format!("{name}.csv"), contents);
    dir.run_line(&format!("train --from {parent} --train {name}.csv --out {name}")).assert_exit(0);
    dir.run_line(&format!("predict {name} parent.csv")).assert_exit(0).out
}

#[test]
fn users_and_items_are_not_swapped() {
    for (header, flags, other) in [
        ("sku,user,rating", "", rows("sku,user,rating", 0..100)),
        ("sku,user,rating", "", rows("user,sku,rating", 0..100)),
        ("sku,shopper,rating", "--columns user=shopper,item=sku", rows("sku,user,rating", 0..100)),
        ("shopper,thing,rating", "", table("thing,shopper,rating", 0..100)),
        ("user,item,rating", "--columns user=0,item=1,rating=2", table("item,user,rating", 0..100)),
    ] {
        let dir = with_parent(header, &format!("mf --set rank=2 {flags}"));
        let same = || table(header, 0..100);
        assert_eq!(
            retrain(&dir, "parent", "a", same()),
            retrain(&dir, "parent", "b", other.clone()),
            "{header}"
        );
        assert_eq!(retrain(&dir, "a", "c", other), retrain(&dir, "b", "d", same()), "{header}");
        // This verifies the pairs of every ancestor.
        dir.run_line("recommend d 1").assert_exit(0);
    }
}

#[test]
fn an_unclear_order_and_obsolete_names_need_the_option_columns() {
    let dir = with_parent("thing,shopper,rating", "mf --set rank=2 --columns user=1,item=0,rating=2");
    dir.write("bare.csv", rows("item,user,rating", 0..100))
        .write("renamed.csv", table("item,user,rating", 0..100));
    retrain(&dir, "parent", "same", table("thing,shopper,rating", 0..100));
    for (name, problem) in
        [("bare", "--columns user=1,item=0,rating=2 for the parent's"), ("renamed", "shopper")]
    {
        let line = format!("train --from parent --train {name}.csv --out {name}");
        dir.run_line(&line).assert_exit(2).assert_error(&[problem]);
        dir.run_line(&format!("{line} --columns user=1,item=0,rating=2")).assert_exit(0);
        assert!(dir.model(name) == dir.model("same"), "{name}");
    }
}

#[test]
fn implicit_can_ignore_the_rating() {
    let plain = with_parent("user,sku", "implicit --set rank=2");
    let expected = retrain(&plain, "parent", "child", table("user,sku", 0..390));
    for contents in [table, rows] {
        let dir = with_parent("user,sku,rating", "implicit --set rank=2 --columns rating=none");
        assert_eq!(retrain(&dir, "parent", "child", contents("user,sku,rating", 0..390)), expected);
        dir.run_line("recommend child 1").assert_exit(0);
        dir.run_line("train mf --train parent.csv --columns rating=none").assert_exit(2);
    }

    let dir = with_parent("user,sku,order_id", "implicit --set rank=2");
    dir.write("bare.csv", rows("user,sku,rating", 0..390));
    let (line, remedy) =
        ("train --from parent --train bare.csv --out child", "--columns user=0,item=1,rating=none");
    dir.run_line(line).assert_exit(2).assert_error(&[remedy]);
    dir.run_line(&format!("{line} {remedy}")).assert_exit(0);
    assert!(dir.model("child") == plain.model("child"));
}

#[test]
fn three_decimals_are_not_silently_read_as_thousands_after_decimal_commas() {
    let dir = TestDir::new();
    let rows: String = (1..50).map(|row| format!("{row}.125,{}\n", row / 25)).collect();
    let points = format!("x,label\n{rows}");
    dir.write("parent.csv", points.replace(',', ";").replace(".125", ",1250"));
    dir.run_line("train logistic --train parent.csv --out parent").assert_exit(0);
    let expected = retrain(&dir, "parent", "four", points.replace(".125", ".1250"));
    assert_eq!(retrain(&dir, "parent", "three", points), expected);
    assert_contains(&dir.run_line("eval parent three.csv").assert_exit(0).err, "1.125 is read as 1125");
}

#[test]
fn ids_keep_the_spelling_of_the_parent() {
    let dir = with_parent("user,item,rating", "mf --set rank=2");
    retrain(&dir, "parent", "child", "user,item,rating\n1.0,3.0,2\n2.0,20.0,4\n".into());
    let items = std::fs::read_to_string(dir.path("child/items.tsv")).unwrap();
    let mut ids = Vec::from_iter(items.lines().skip(1).map(|line| line.split('\t').next()?.parse().ok()));
    ids.sort_unstable();
    assert_eq!(ids, Vec::from_iter((0..=20_u32).map(Some)));
}

#[test]
fn the_label_the_weights_and_ignored_columns_are_found_by_name() {
    for (header, flags, other) in [
        ("x,churn", "", table("churn,x", 400..600)),
        ("x,churn", "", rows("x,churn", 400..600)),
        ("x,churn,w,note", "--label 1 --weight 2 --ignore 3", table("churn,x,note,w", 400..600)),
        ("x,churn,w,note", "--label churn --weight w --ignore note", rows("x,churn,w,note", 400..600)),
        ("x,note,churn", "--ignore note", table("x,churn", 400..600)),
        ("x,rooms,churn", "--label churn --categorical auto", table("rooms,x,churn", 400..600)),
    ] {
        let dir = with_parent(header, &format!("logistic {flags}"));
        let expected = retrain(&dir, "parent", "a", table(header, 400..600));
        assert_eq!(retrain(&dir, "parent", "b", other.clone()), expected, "{header} {flags}");
        assert_eq!(retrain(&dir, "b", "c", other), retrain(&dir, "b", "d", table(header, 400..600)));
    }
}

#[test]
fn a_new_last_column_is_the_label_only_in_place_of_the_old_one() {
    let dir = with_parent("x,churn", "logistic");
    dir.write("added.csv", table("x,churn,mobile", 0..400)).write("other.csv", table("x,mobile", 0..400));
    dir.run_line("train --from parent --train added.csv --out child").assert_exit(0);
    assert_contains(&std::fs::read_to_string(dir.path("child/names.json")).unwrap(), r#""label":"churn""#);
    let output = dir.run_line("train --from parent --train other.csv").assert_exit(0);
    assert_contains(&output.err, r#"the label is column "mobile", but the parent's is "churn""#);
}

#[test]
fn another_unit_is_rejected() {
    let dir = TestDir::new();
    for unit in ["kg", "g"] {
        let rows: String = (0..50).map(|row| format!("{row} {unit},{}\n", row / 25)).collect();
        dir.write(&format!("{unit}.csv"), format!("mass,label\n{rows}"));
    }
    dir.run_line("train logistic --train kg.csv --out parent").assert_exit(0);
    dir.run_line("train --from parent --train kg.csv").assert_exit(0);
    dir.run_line("train --from parent --train g.csv")
        .assert_exit(2)
        .assert_error(&["is in g, but the parent's is in kg"]);
}
