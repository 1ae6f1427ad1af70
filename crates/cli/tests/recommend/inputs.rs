//! Tests that equivalent ratings files give equal results.

use crate::common::TestDir;

#[test]
fn rows_with_missing_values_can_be_dropped() {
    let dir = TestDir::new();
    dir.write("gaps.csv", "user,item,rating\nann,tea,1\n,tea,2\nNA,ink,2\nbo,ink,\nbo,tea,3\nann,ink,4\n");
    dir.write("clean.csv", "user,item,rating\nann,tea,1\nbo,tea,3\nann,ink,4\n");
    for model in ["mf", "implicit"] {
        let [dropped, clean] = ["gaps", "clean"].map(|name| {
            dir.run_line(&format!("train {model} --train {name}.csv --missing drop --out {model}-{name}"))
                .assert_exit(0);
            dir.run_line(&format!("recommend {model}-{name} --all")).assert_exit(0).out
        });
        assert!(clean.starts_with("bo\tink\t"), "{clean}");
        assert_eq!(dropped, clean);
    }
}

#[test]
fn new_files_are_read_with_the_training_schema() {
    let dir = TestDir::new();
    dir.write("train.csv", "wert;ware;kunde\n1.500;10;1\n2,5;11;1\n4.000;10;2\n900;12;2\n70;12;3\n");
    dir.run_line("train mf --train train.csv --columns user=kunde,item=ware,rating=wert --out run")
        .assert_exit(0);
    let predictions = dir.run_line("predict run train.csv").assert_exit(0).out;
    let expected: Vec<&str> = predictions.lines().step_by(2).collect();
    assert_ne!(expected[0], expected[1]);
    for text in [
        "kunde,ware\n1,10\n2,10\n3,12\n",
        "ware,kunde,age\n10.0,1.0,30\n10.0,2.0,40\n12.0,03,50\n",
        "wert;ware;kunde\n;10;1\n?;10;2\n5;12;3\n",
        "5;10;1\n5;10;2\n5;12;3\n",
        "10,1\n10,2\n12,3\n",
        "1,10\n2,10\n3,12\n",
        "user,item\n1,10\n2,10\n3,12\n",
    ] {
        let found = dir.write("new.csv", text).run_line("predict run new.csv").assert_exit(0).out;
        assert_eq!(found.lines().collect::<Vec<_>>(), expected, "{text}");
    }
    let [grouped, ungrouped] = ["1.500", "1500"].map(|rating| {
        dir.write("test.csv", format!("wert;ware;kunde\n{rating};10;1\n"));
        ["eval run", "recommend run --new"]
            .map(|command| dir.run_line(&format!("{command} test.csv")).assert_exit(0).out)
    });
    assert_eq!(grouped, ungrouped);
}

#[test]
fn predict_skips_no_row() {
    let dir = TestDir::new();
    dir.write("train.csv", "who,what,rating\nann,tea,1\nbo,tea,3\nann,ink,4\n,,\n");
    dir.run_line("train mf --train train.csv --out run").assert_exit(0);
    for (text, rows) in
        [("ann,tea\n", 1), ("zoe,tea\nbo,ink\n", 2), ("what,who\ntea,ann\n", 1), ("ann,tea,\nbo,tea,2\n", 2)]
    {
        let found = dir.write("new.csv", text).run_line("predict run new.csv").assert_exit(0).out;
        assert_eq!(found.lines().count(), rows, "{text}");
    }
    for (text, line) in
        [("who,what\nann,tea\n,\nbo,ink\n", "new.csv:3"), ("who,what\n,\nbo,ink\n", "new.csv:2")]
    {
        dir.write("new.csv", text).run_line("predict run new.csv").assert_rejected(&[line, "--missing drop"]);
    }
    assert_eq!(dir.run_line("predict run new.csv --missing drop --json").assert_exit(0).json()["row"], 1);
}

#[test]
fn repeated_lines_and_counts_give_the_same_model() {
    let (dir, clicks) = (TestDir::new(), super::clicks());
    dir.write("lines", clicks.repeat(3))
        .write("counts", clicks.replace('\n', "\t3\n"))
        .write("new", "zoe\ti2\t1\n");
    let [lines, counts] = ["lines", "counts"].map(|name| {
        dir.run_line(&format!("train implicit --train {name} --set rank=4 --lanes 2 --out {name}-run"))
            .assert_exit(0);
        ["--all", "--new new"]
            .map(|users| dir.run_line(&format!("recommend {name}-run {users}")).assert_exit(0).out)
    });
    assert_eq!(lines, counts);
}

#[test]
fn column_of_order_ids_is_not_read_as_counts() {
    let dir = TestDir::new();
    let train = |name: &str, value: u32| {
        dir.write("a.csv", format!("{name},user,item\n{value},ann,tea\n1,bo,tea\n1,ann,ink\n"));
        let [json, text] = ["--json", ""]
            .map(|flag| dir.run_line(&format!("train implicit --train a.csv {flag}")).assert_exit(0));
        (json.json()["metrics"].clone(), text.err.contains("the only other numeric column"))
    };
    assert_eq!(train("order", 700), train("count", 1));
    assert_eq!(train("Menge", 700), (train("count", 700).0, true));
}

#[test]
fn test_metrics_exclude_validation_pairs() {
    let dir = TestDir::new();
    let train = "train implicit --train sample:ratings --test sample:ratings-test --validation 0.3 --set rank=4 --epochs 2";
    let ndcg =
        |line: &str| dir.run_line(line).assert_exit(0).json()["metrics"]["test_ndcg"].as_f64().unwrap();
    for (run, options) in
        ["--lanes 1", "--lanes 3 --workers 2 --blocks 7", "--memory 200MB"].iter().enumerate()
    {
        let trained = ndcg(&format!("{train} {options} --out run{run} --json"));
        for seen in ["", "--seen sample:ratings"] {
            let evaluated = ndcg(&format!("eval run{run} sample:ratings-test {seen} --json"));
            assert!((evaluated - trained).abs() < 1e-9, "{options} {seen}: {evaluated} {trained}");
        }
    }
}

#[test]
fn ids_are_escaped_in_tables_and_can_be_read_back() {
    let dir = TestDir::new();
    dir.write("train.csv", "user,item,rating\n\"a\tb\",=1+1,5\n-1,\"\"\"Big\nBird\",4\n");
    dir.run_line("train mf --train train.csv --out run").assert_exit(0);
    let table = dir.run_line("recommend run --all").assert_exit(0).out;
    assert!(table.starts_with("\"a\tb\"\t\"\"\"Big\nBird\"\t") && table.contains("\n-1\t'=1+1\t"), "{table}");
    assert!(dir.text("run/items.tsv").contains("\n'=1+1\t"));
    assert_eq!(dir.run_line("recommend run --json -- -1").assert_exit(0).json()["items"][0]["item"], "=1+1");
    let predicted = dir.write("table.tsv", table).run_line("predict run table.tsv").assert_exit(0);
    assert!(predicted.out.lines().count() == 2 && !predicted.err.contains("not seen"), "{predicted}");
}
