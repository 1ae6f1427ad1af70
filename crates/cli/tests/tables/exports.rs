//! Tests of irregularities in exported tables. Each must give the same result as the plainly written values.

use crate::common::{TestDir, assert_contains, dunlin};

/// Returns the rows of `table` as svmlight text, and the description of how it was read.
#[track_caller]
fn parse(table: &str, flags: &str) -> (String, String) {
    let dir = TestDir::new();
    dir.write("a.csv", table);
    let summary = dunlin(&dir, format!("data a.csv {flags}").trim()).assert_exit(0).out;
    dunlin(&dir, format!("data a.csv --write a.svm {flags}").trim()).assert_exit(0);
    (dir.text("a.svm"), summary)
}

/// Trains `arguments` on `table` into the directory `run`.
fn trained(table: &str, arguments: &str) -> TestDir {
    let dir = TestDir::new();
    dir.write("train.csv", table);
    dunlin(&dir, &format!("train {arguments} --train train.csv --out run")).assert_exit(0);
    dir
}

#[track_caller]
fn predict(dir: &TestDir, table: &str) -> String {
    dunlin(dir.write("new.csv", table), "predict run new.csv").assert_exit(0).out
}

#[test]
fn each_column_keeps_its_own_decimal_mark() {
    let table = "heat,beer,label\n\"27,5\",25.125,0\n\"1,125\",28.5,1\n";
    let (rows, summary) = parse(table, "");
    assert_eq!(rows, "0 1:27.5 2:25.125\n1 1:1.125 2:28.5\n");
    assert_contains(&summary, "decimal comma in \"heat\"");
    let dir = trained(table, "softmax");
    let expected = predict(&dir, "heat,beer\n2.1250,26.1250\n");
    for new in ["heat,beer\n\"2,125\",26.125\n", "heat,beer\n\"2,1250\",26.125\n"] {
        assert_eq!(predict(&dir, new), expected);
    }
    dunlin(&dir, "data train.csv --decimal point").assert_rejected(&["train.csv:2", "27,5"]);
}

#[test]
fn points_that_may_group_thousands_are_reported() {
    assert_contains(&parse("km;label\n950;0\n1.200;1\n", "").1, "if it means 1200, use --decimal comma");
    let euros = "rent;label\n950 €;0\n1.200 €;1\n";
    dunlin(TestDir::new().write("a.csv", euros), "data a.csv").assert_rejected(&["a.csv --decimal comma"]);
    assert_eq!(parse(euros, "--decimal comma").0, "0 1:950\n1 1:1200\n");
}

#[test]
fn grouped_and_open_ended_numbers_are_not_silently_categories() {
    let indian_grouping = "price,label\n\"₹12,50,000\",0\n\"₹80,000\",1\n";
    assert_eq!(parse(indian_grouping, "--categorical auto").0, "0 1:1250000\n1 1:80000\n");
    assert_contains(
        &parse("installs,label\n\"10,000+\",0\n500+,1\n", "--categorical auto").1,
        "looks numeric",
    );
}

#[test]
fn codes_that_resemble_spreadsheet_errors_are_categories() {
    assert_eq!(parse("color,label\n#00A,0\n#00B,1\n", "--categorical color").0, "0 1:1\n1 2:1\n");
}

#[test]
fn repeated_headers_and_footnotes_are_skipped() {
    let table = "a,b,label\n1,2,0\na,b,label\n3,4,1\n\nSource: a survey\n";
    for flags in ["", "--categorical auto"] {
        let (rows, summary) = parse(table, flags);
        assert_eq!(rows, "0 1:1 2:2\n1 1:3 2:4\n");
        assert_contains(&summary, "skipped 1 repeated header; skipped 1 line of text");
    }
    let dir = TestDir::new();
    dir.write("a.csv", format!("{table}5,6,1\n"));
    dunlin(&dir, "data a.csv").assert_rejected(&["a.csv:6: 1 field;"]);
    dir.write("a.csv", "name,b,label\nLee, Ann,2,0\nKim,4,1\nDoe,4,1\n");
    dunlin(&dir, "data a.csv --ignore name").assert_rejected(&["a.csv:2: 4 fields"]);
}

#[test]
fn a_row_of_totals_is_reported() {
    assert_contains(
        &parse("shop,a,y\nx,1,2\nz,3,4\nTotal,4,6\n", "--targets --ignore shop").1,
        "starts with \"total\"",
    );
}

#[test]
fn empty_columns_are_not_the_label() {
    assert_eq!(parse("1.5;0;;\n2.5;1;;\n", "--ignore 3 --missing mean").0, "0 1:1.5\n1 1:2.5\n");
}

#[test]
fn repeated_names_are_numbered_as_in_pandas() {
    let dir = trained("a,a,label\n1,9,0\n9,2,1\n", "softmax");
    assert_eq!(predict(&dir, "a,a\n3,7\n"), predict(&dir, "a.1,a\n7,3\n"));
    let dir = trained("a,b,label\n1,9,0\n9,2,1\n", "softmax");
    dunlin(dir.write("new.csv", "a,a,b\n1,2,3\n"), "predict run new.csv").assert_rejected(&["two columns"]);
}

#[test]
fn a_column_does_not_replace_one_that_differs_in_case() {
    let dir = trained("x,X,label\n1,9,0\n9,2,1\n", "softmax");
    dunlin(dir.write("new.csv", "x,other\n1,2\n"), "predict run new.csv")
        .assert_rejected(&["no column \"X\""]);
}

#[test]
fn an_unclear_header_is_reported_with_the_other_problems() {
    let dir = TestDir::new();
    dir.write("a.csv", "id,400.5,401.5,label\n1,1.5,,0\n2,2,3,1\n");
    dunlin(&dir, "data a.csv").assert_rejected(&["--header no", "a.csv --missing mean --header yes"]);
}

#[test]
fn doubtful_values_in_ratings_are_reported() {
    let dir = TestDir::new();
    dir.write("a.csv", "user;item;plays\nNA;tea;1.200\nbo;tea;950\n");
    let summary = dunlin(&dir, "data a.csv").assert_exit(0).out;
    assert_contains(&summary, "if it means 1200");
    assert_contains(&summary, "\"NA\" is read as one user");
}

#[test]
fn empty_rows_may_end_the_ratings_to_predict() {
    let dir = trained("user,item,rating\nann,tea,1\nbo,tea,3\nann,ink,4\n", "mf");
    assert_eq!(predict(&dir, "user,item\nbo,ink\n,\n,\n"), predict(&dir, "user,item\nbo,ink\n"));
}
