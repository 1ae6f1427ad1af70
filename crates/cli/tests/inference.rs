//! Tests of `predict`, `eval` and `recommend` on several threads and within a memory budget, and of the files
//! that they write.

use crate::common::TestDir;

fn stdout(dir: &TestDir, line: &str) -> String {
    dir.run_line(line).assert_exit(0).out
}

/// Each budget is less than three times the size of the model, which makes the commands stream the model from
/// disk.
#[test]
fn results_do_not_depend_on_memory_or_threads() {
    let dir = TestDir::new();
    let classes = "synth:softmax?n=900&columns=1000&nonzeros=5&classes=300";
    let ratings = "synth:mf?users=9000&items=40&n=40000";
    stdout(&dir, &format!("data {ratings} --write ratings.tsv"));
    stdout(&dir, &format!("train ds-softmax --train {classes} --set solver=dual --epochs 1 --out classes"));
    for model in ["mf", "implicit"] {
        stdout(&dir, &format!("train {model} --train ratings.tsv --set rank=64 --epochs 1 --out {model}"));
    }
    dir.write(
        "test.tsv",
        dir.text("ratings.tsv").lines().step_by(9).map(|line| format!("{line}\n")).collect::<String>()
            + "x\t1\t3\n1\ty\t3\n",
    );
    for (command, memory) in [
        (format!("predict classes {classes}"), "2MB"),
        (format!("eval classes {classes} --json"), "2MB"),
        ("predict mf test.tsv".into(), "5MB"),
        ("eval mf test.tsv --json".into(), "5MB"),
        ("predict implicit test.tsv".into(), "5MB"),
        ("eval implicit test.tsv --json --include-seen".into(), "5MB"),
        ("recommend mf --all --n 2".into(), "5MB"),
    ] {
        let expected = stdout(&dir, &command);
        assert!(expected.contains('.'), "{command}: {expected}");
        assert!(stdout(&dir, &format!("{command} --memory {memory} --workers 3")) == expected, "{command}");
        dir.run_line(&format!("{command} --memory 10kB"))
            .assert_exit(2)
            .assert_error(&["too small", "at least"]);
    }
    // Ratings span several blocks, and must come back in file order.
    let lines = stdout(&dir, "predict mf ratings.tsv --id-columns 0,1 --memory 1GB --workers 2");
    let keys = |text: &str| {
        text.lines().map(|line| line.rsplit_once('\t').unwrap().0.to_string()).collect::<Vec<_>>()
    };
    assert!(keys(&lines) == keys(&dir.text("ratings.tsv")));
}

#[test]
fn recommend_streams_items_that_exceed_the_budget() {
    let dir = TestDir::new();
    let line = |item: usize| format!("u{}\ti{item}\t{}\n", item % 50, 1 + item * item % 5);
    dir.write("ratings.tsv", (0..20_000).map(line).collect::<String>());
    dir.write("new.tsv", "x\ti7\t5\nx\ti19000\t1\n");
    for model in ["mf", "implicit"] {
        stdout(&dir, &format!("train {model} --train ratings.tsv --epochs 1 --set rank=32 --out {model}"));
        assert!(dir.model(model).len() > 2_500_000);
        for request in ["--all", "--new new.tsv", "--similar i19999"] {
            let command = format!("recommend {model} {request}");
            let expected = stdout(&dir, &command);
            assert!(expected.lines().count() >= 10, "{command}: {expected}");
            assert!(stdout(&dir, &format!("{command} --memory 1.5MB --workers 2")) == expected, "{command}");
        }
    }
}

#[test]
fn a_model_that_is_replaced_during_an_evaluation_is_not_mixed_with_the_new_one() {
    let dir = TestDir::new();
    let ratings: String =
        (0..20_000).map(|item| format!("u{}\ti{item}\t{}\n", item % 50, 1 + item % 5)).collect();
    dir.write("ratings.tsv", ratings);
    assert!(std::process::Command::new("mkfifo").arg(dir.path("pipe")).status().unwrap().success());
    for (model, flags, message) in
        [("mf", "--memory 4MB", "was overwritten"), ("implicit", "", "has replaced")]
    {
        for seed in [1, 2] {
            stdout(
                &dir,
                &format!(
                    "train {model} --train ratings.tsv --epochs 1 --set rank=64 --seed {seed} --out {model}{seed}"
                ),
            );
        }
        let running = dir.start_line(&format!("eval {model}1 pipe {flags}"));
        // The command opens its input after the model.
        let mut pipe = std::fs::File::create(dir.path("pipe")).unwrap();
        for name in ["model.safetensors", "model.json", "run.json"] {
            dir.write(
                &format!("{model}1/{name}"),
                std::fs::read(dir.path(&format!("{model}2/{name}"))).unwrap(),
            );
        }
        std::io::Write::write_all(&mut pipe, b"u1\ti2\t3\nu2\ti3\t4\n").unwrap();
        drop(pipe);
        running.wait().assert_error(&[message]);
    }
}

#[test]
fn id_columns_stay_aligned_when_rows_are_dropped() {
    let dir = TestDir::new();
    dir.write("train.csv", "x,kind\n1,low\n2,low\n3,low\n7,high\n8,high\n9,high\n");
    dir.write("new.csv", "key,x\n007,1\nlost,\n,\n\"a,\nb\",9\n\n1e3,2\n");
    stdout(&dir, "train logistic --train train.csv --label kind --out run");
    let predict = "predict run new.csv --missing drop --id-columns key";
    assert_eq!(stdout(&dir, &format!("{predict} --labels")), "007\tlow\n\"a,\nb\"\thigh\n1e3\tlow\n");
    let json = stdout(&dir, &format!("{predict} --json --memory 10MB"));
    let last: serde_json::Value = serde_json::from_str(json.lines().last().unwrap()).unwrap();
    assert_eq!((&last["ids"]["key"], &last["row"]), (&"1e3".into(), &4.into()));
    // Read the Parquet output back through its ID columns.
    stdout(&dir, &format!("{predict},x --table --output out.parquet"));
    assert_eq!(
        stdout(&dir, "predict run out.parquet --labels --id-columns label,x"),
        "low\t1\tlow\nhigh\t9\thigh\nlow\t2\tlow\n"
    );
    stdout(&dir, &format!("{predict} --labels --output out.csv"));
    assert_eq!(dir.text("out.csv"), "key,label\n007,low\n\"a,\nb\",high\n1e3,low\n");
    dir.run_line(&format!("{predict} --output out.csv.gz"))
        .assert_exit(2)
        .assert_error(&["cannot be written"]);
    let by_position = "predict run new.csv --missing drop --id-columns 0 --table";
    assert_eq!(stdout(&dir, by_position), stdout(&dir, &format!("{predict} --table")));
    dir.run_line("predict run new.csv --id-columns kye").assert_exit(2).assert_error(&["ID column", "key"]);
    dir.run_line("predict run new.csv --output new.csv").assert_exit(2).assert_error(&["input file"]);
    let redirected =
        format!("exec {} predict run - --output new.csv < new.csv", env!("CARGO_BIN_EXE_dunlin"));
    dir.run(&["run", "-n", "1", "--", "sh", "-c", &redirected]).assert_exit(2).assert_error(&["input file"]);
}

#[test]
fn a_single_pair_that_resembles_a_header_is_not_an_empty_table() {
    let dir = TestDir::new();
    dir.write("ratings.csv", "who,what,stars\nann,dune,4\nbob,emma,3\nann,emma,2\n");
    stdout(&dir, "train mf --train ratings.csv --epochs 1 --out run");
    dir.write("same.csv", "who,what\n").write("usual.csv", "user,item\n").write("pair.csv", "zed,zorba\n");
    for arguments in ["same.csv", "usual.csv", "pair.csv --header yes"] {
        assert_eq!(stdout(&dir, &format!("predict run {arguments} --table")), "rating\n", "{arguments}");
    }
    dir.run_line("predict run pair.csv").assert_exit(2).assert_error(&["no ratings"]);
}

#[test]
fn later_parts_are_compared_with_the_decimal_mark_of_the_first() {
    let (dir, commas) = (TestDir::new(), "a;b;y\n0,25;66,834;no\n0,5;66,534;yes\n1,25;64,67;no\n");
    dir.write("part0.csv", commas).write("part1.csv", commas);
    dir.run_line("train logistic --train part*.csv --out run").assert_exit(0);
    let warnings = || dir.run_line("predict run part*.csv").assert_exit(0).err;
    assert!(!warnings().contains("read as"), "{}", warnings());
    dir.write("part1.csv", "a;b;y\n1;66.834;no\n");
    assert!(warnings().contains("66.834 is read as 66834"), "{}", warnings());
}

#[test]
fn threads_that_divide_the_input_predict_the_rows_of_one_thread() {
    let dir = TestDir::new();
    let rows = |keys: std::ops::Range<usize>| -> String {
        keys.map(|key| format!("{key:060},{},{},{}\n", key % 97, key % 13, 1 + key % 2)).collect()
    };
    let header = "key,user,item,rating\n";
    dir.write("train.csv", header.to_owned() + &rows(0..2000));
    dir.write("plain.csv", header.to_owned() + &rows(0..50_000));
    // With two threads, the first split ends among the empty rows.
    dir.write("gap.csv", [header, &rows(0..25_000), &",,,\n".repeat(3000), &rows(25_000..50_000)].concat());
    dir.write("padded.csv", [header, &rows(0..9000), &",,,\n".repeat(400_000)].concat());
    for (part, keys) in [0..30_000, 30_000..50_000].into_iter().enumerate() {
        dir.write(&format!("part-{part}.csv"), [header, &rows(keys), ",,,\n,,,\n"].concat());
    }
    stdout(
        &dir,
        "train logistic --train train.csv --label rating --ignore key --categorical item --out table",
    );
    stdout(&dir, "train mf --train train.csv --epochs 1 --out ratings");
    for run in ["table", "ratings"] {
        let parts = dir.run_line(&format!("predict {run} part-*.csv --id-columns KEY")).assert_exit(0);
        assert!(parts.out == stdout(&dir, &format!("predict {run} plain.csv --id-columns key")));
        assert!(parts.err.contains("skipped 4 empty rows"), "{}", parts.err);
        for (line, code) in [
            (format!("predict {run} part-*.csv --id-columns key"), 0),
            (format!("predict {run} plain.csv --id-columns key"), 0),
            (format!("predict {run} gap.csv --id-columns key --missing drop --json"), 0),
            (format!("predict {run} gap.csv"), 2),
            (format!("predict {run} padded.csv --id-columns key"), 0),
            (format!("eval {run} plain.csv --json"), 0),
        ] {
            let expected = dir.run_line(&line).assert_exit(code);
            for limits in ["--workers 2", "--workers 3 --memory 200MB"] {
                let actual = dir.run_line(&format!("{line} {limits}")).assert_exit(code);
                assert!(actual.out == expected.out, "{line} {limits}");
                // An error may end with the corrected command.
                assert_eq!(actual.err.replace(&format!(" {limits}"), ""), expected.err, "{line} {limits}");
            }
        }
    }
}

#[test]
fn workers_save_their_shards_and_exports_are_optional() {
    let dir = TestDir::new();
    let train =
        "train mf --train synth:mf?users=5000&items=40&n=20000 --lanes 2 --strategy rotation --epochs 1";
    // The best model is gathered on rank 0.
    stdout(&dir, &format!("{train} --test synth:mf?users=5000&items=40&n=100 --keep best --out gathered"));
    stdout(&dir, &format!("{train} --workers 2 --cluster processes --out sharded"));
    stdout(&dir, &format!("{train} --workers 2 --cluster processes --exports off --out bare"));
    assert!(dir.model("sharded") == dir.model("gathered") && dir.model("bare") == dir.model("gathered"));
    let users = dir.text("sharded/users.tsv");
    assert!(users == dir.text("gathered/users.tsv"));
    assert_eq!(users.lines().filter(|line| line.starts_with("id\t")).count(), 1);
    assert!(!dir.path("bare/users.tsv").exists() && dir.path("bare/names.json").exists());
}

#[test]
fn workers_save_their_users_under_allreduce_and_resume_together() {
    let dir = TestDir::new();
    let train = "train implicit --train synth:mf?users=5000&items=40&n=20000 --set rank=4 --lanes 3 --checkpoint-epochs 1";
    stdout(&dir, &format!("{train} --epochs 2 --workers 1 --out single"));
    stdout(&dir, &format!("{train} --epochs 1 --workers 3 --cluster processes --out shared"));
    let resumed = dir.run_line("train --resume --epochs 2 --cluster processes --out shared").assert_exit(0);
    assert!(resumed.err.contains("3 workers"), "{}", resumed.err);
    assert!(dir.model("shared") == dir.model("single"));
    for file in ["users.tsv", "items.tsv"] {
        assert!(dir.text(&format!("shared/{file}")) == dir.text(&format!("single/{file}")), "{file}");
    }
}

/// The model is streamed under the first budget, and loaded under the one that `recommend` asks for.
#[test]
fn the_memory_that_an_error_asks_for_is_enough() {
    let dir = TestDir::new();
    stdout(&dir, "data synth:mf?users=1500&items=1500&n=20000 --write ratings.tsv");
    stdout(&dir, "train implicit --train ratings.tsv --set rank=16 --epochs 1 --out run");
    stdout(&dir, "train mlp --train sample:digits --epochs 1 --out unstreamed");
    for command in [
        "predict unstreamed sample:digits",
        "recommend run --all",
        "recommend run --new ratings.tsv",
        "eval run ratings.tsv",
        "predict run ratings.tsv",
    ] {
        let error = dir.run_line(&format!("{command} --memory 10kB")).assert_exit(2).err;
        let minimum: String = error.split_once("at least").unwrap().1.split_whitespace().take(2).collect();
        stdout(&dir, &format!("{command} --memory {minimum}"));
    }
}

/// One block of all ratings would need more than the budget.
#[test]
fn users_with_many_ratings_fit_a_small_budget() {
    let dir = TestDir::new();
    stdout(&dir, "data synth:mf?users=1000&items=5000&n=1000000 --write ratings.tsv");
    stdout(&dir, "train mf --train ratings.tsv --set rank=2 --epochs 1 --out run");
    assert!(stdout(&dir, "recommend run --all --memory 16MB") == stdout(&dir, "recommend run --all"));
}

#[test]
fn the_largest_block_of_test_pairs_counts_toward_the_budget() {
    let dir = TestDir::new();
    let pairs =
        |count, users| (0..count).map(|row| format!("{},{}\n", row % users, row % 97)).collect::<String>();
    dir.write("train.csv", pairs(40_000, 20_000));
    dir.write("uniform.csv", pairs(400_000, 20_000)).write("skewed.csv", pairs(400_000, 10));
    stdout(&dir, "train implicit --train train.csv --set rank=2 --epochs 1 --out run");
    stdout(&dir, "eval run uniform.csv --memory 8MB");
    dir.run_line("eval run skewed.csv --memory 8MB").assert_exit(2).assert_error(&["is too small"]);
}

#[test]
fn eval_rejects_weights_that_the_metrics_would_ignore() {
    let dir = TestDir::new();
    let rows: String = (0..40).map(|row| format!("{},{},{}\n", row % 7, 1 + row % 3, row % 2)).collect();
    dir.write("rows.csv", format!("x,w,label\n{rows}"));
    for model in ["ds-softmax", "dml"] {
        stdout(&dir, &format!("train {model} --train rows.csv --ignore w --epochs 1 --out {model}"));
        stdout(&dir, &format!("eval {model} rows.csv"));
        let output = dir.run_line(&format!("eval {model} rows.csv --weight w"));
        output.assert_exit(2).assert_error(&["does not support sample weights"]);
    }
}

/// Returns ratings of 10 users for 30 items as a table with these `columns`, of which `u`, `i` and `r` name the roles.
fn ratings_table(header: &str, columns: &str) -> String {
    let cell = |column: char, row: usize| match column {
        'u' => row % 10,
        'i' => row / 10,
        _ => 1 + (row % 10 * (row / 10)) % 5,
    };
    let line =
        |row| Vec::from_iter(columns.chars().map(|column| cell(column, row).to_string())).join(",") + "\n";
    format!("{header}{}", String::from_iter((0..300).map(line)))
}

/// Trains the model `m` on `train.csv`, which has unconventional names and the item before the user.
fn with_item_first_model() -> TestDir {
    let dir = TestDir::new();
    dir.write("train.csv", ratings_table("ware,kunde,note\n", "iur"));
    stdout(&dir, "train mf --train train.csv --columns user=kunde,item=ware,rating=note --epochs 3 --out m");
    dir
}

#[test]
fn positions_from_training_do_not_override_the_names_of_new_columns() {
    let dir = TestDir::new();
    dir.write("train.csv", ratings_table("", "iur"))
        .write("new.csv", ratings_table("user,item,rating\n", "uir"));
    stdout(&dir, "train mf --train train.csv --columns user=1,item=0,rating=2 --epochs 3 --out m");
    for line in
        ["predict m new.csv", "eval m new.csv", "recommend m --new new.csv", "train --from m --train new.csv"]
    {
        dir.run_line(line).assert_exit(2).assert_error(&[
            "new.csv",
            "column 1 would be the user",
            "--columns",
        ]);
        stdout(&dir, &format!("{line} --columns user=user,item=item"));
    }
    assert_eq!(
        stdout(&dir, "predict m new.csv --columns user=user,item=item"),
        stdout(&dir, "predict m train.csv")
    );
}

#[test]
fn unrecognized_column_names_may_have_the_training_order_or_the_standard_one() {
    let dir = with_item_first_model();
    let expected = stdout(&dir, "predict m train.csv");
    for (header, columns) in [("a,b\n", "iu"), ("a,b\n", "ui"), ("a,b,c\n", "iur"), ("a,b,c\n", "uir")] {
        dir.write("new.csv", ratings_table(header, columns));
        assert_eq!(stdout(&dir, "predict m new.csv"), expected, "{columns}");
    }
}

#[test]
fn columns_keep_their_roles_if_a_name_or_the_width_changes() {
    let dir = with_item_first_model();
    let expected = stdout(&dir, "eval m train.csv --json");
    for (header, columns) in [("ware,x,note\n", "iur"), ("note,x,kunde\n", "riu"), ("", "iurr")] {
        dir.write("new.csv", ratings_table(header, columns));
        assert_eq!(stdout(&dir, "eval m new.csv --json"), expected, "{header}");
    }
    // Both orders have known IDs here, so the choice is a guess.
    dir.write("new.csv", "a,b\n1,2\n");
    for line in ["predict m new.csv", "recommend m 1 --seen new.csv"] {
        let output = dir.run_line(line).assert_exit(0);
        assert!(output.err.contains("assumed to be user=0,item=1"), "{output}");
    }
}

#[test]
fn unknown_ids_in_unnamed_columns_are_reported_with_the_assumed_order() {
    let dir = TestDir::new();
    dir.write("train.csv", "1,1,3\n1,3,4\n2,2,5\n2,3,1\n");
    stdout(&dir, "train mf --train train.csv --epochs 1 --out m");
    for (text, is_doubtful) in
        [("3,1,4\n", true), ("1,3,4\n", false), ("u,i,4\n", false), ("user,item,rating\n3,1,4\n", false)]
    {
        dir.write("new.csv", text);
        let output = dir.run_line("eval m new.csv").assert_exit(0);
        assert_eq!(output.err.contains("are read as user=0,item=1"), is_doubtful, "{output}");
    }
}

#[test]
fn an_inherited_position_does_not_select_timestamps() {
    let dir = TestDir::new();
    dir.write("train.csv", ratings_table("", "uir"));
    stdout(&dir, "train mf --train train.csv --columns user=0,item=1,rating=2 --epochs 3 --out m");
    dir.write("plain.csv", "1,2,3\n").write("new.csv", "user,item,timestamp,rating\n1,2,1700000000,3\n");
    assert_eq!(stdout(&dir, "eval m new.csv --json"), stdout(&dir, "eval m plain.csv --json"));
    dir.write("new.csv", "user,item,timestamp\n1,2,1700000000\n");
    assert_eq!(stdout(&dir, "predict m new.csv"), stdout(&dir, "predict m plain.csv"));
    dir.run_line("eval m new.csv").assert_exit(2);
}

#[test]
fn renamed_counts_give_a_warning() {
    let dir = TestDir::new();
    dir.write("train.csv", ratings_table("user,item,clicks\n", "uir"));
    stdout(&dir, "train implicit --train train.csv --set rank=2 --epochs 1 --out m");
    for (header, columns, warns) in
        [("user,item,n\n", "uir", true), ("user,item,clicks\n", "uir", false), ("user,item\n", "ui", false)]
    {
        dir.write("new.csv", ratings_table(header, columns));
        let output = dir.run_line("recommend m --new new.csv").assert_exit(0);
        assert_eq!(output.err.contains("each row counts once"), warns, "{output}");
    }
}

#[test]
fn ignoring_a_feature_after_training_gives_a_warning_that_names_it() {
    let dir = TestDir::new();
    dir.write("train.csv", "size,y\n1,0\n2,0\n8,1\n9,1\n").write("test.csv", "id,SIZE,y\n1,1,0\n2,9,1\n");
    stdout(&dir, "train logistic --train train.csv --label y --out m");
    for name in ["SIZE", "size", "0"] {
        let output = dir.run_line(&format!("eval m test.csv --ignore {name}")).assert_exit(0);
        assert!(output.err.contains("the model was trained on column \"size\""), "{output}");
    }
}

#[test]
fn the_position_of_the_label_does_not_select_an_ignored_column() {
    let dir = TestDir::new();
    dir.write("train.csv", "a,y,flag\n1,0,1\n2,0,1\n8,1,0\n9,1,0\n");
    stdout(&dir, "train logistic --train train.csv --label 1 --ignore flag --out m");
    dir.write("unlabeled.csv", "a,flag\n1,1\n9,0\n").write("renamed.csv", "a,z\n1,0\n9,1\n");
    dir.write("bare.csv", "1,1\n9,0\n");
    for file in ["unlabeled.csv", "bare.csv"] {
        dir.run_line(&format!("eval m {file}")).assert_exit(2).assert_error(&["without a label"]);
    }
    let output = dir.run_line("eval m renamed.csv --json").assert_exit(0);
    assert!(output.err.contains("the label is column 1, \"z\""), "{output}");
    assert_eq!(output.json()["metrics"]["test_accuracy"], 1.0);
}
