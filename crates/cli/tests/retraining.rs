//! `--from`, `promote`, `rollback` and `versions`. `python/tests/test_retraining.py` tests the numerical results.

use crate::common::{TestDir, assert_contains, dunlin};
use dunlin::model::SavedModel;
use dunlin_models::recommend::training_ratings;
use dunlin_store::mock::MockStore;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

fn ratings(users: Range<usize>, items: Range<usize>) -> String {
    let pairs = users.flat_map(|user| items.clone().map(move |item| (user, item)));
    let pairs = pairs.filter(|(user, item)| (user * 7 + item * 3) % 4 != 0);
    pairs.map(|(user, item)| format!("u{user}\ti{item}\t{}\n", 1 + user % 3 + item % 3)).collect()
}

/// Trains `old` on users 0 to 39 and items 0 to 29. `new.tsv` overlaps both and adds others.
fn with_ratings() -> TestDir {
    let dir = TestDir::new();
    dir.write("old.tsv", ratings(0..40, 0..30)).write("new.tsv", ratings(30..50, 20..36));
    dir.write("test.tsv", ratings(0..52, 15..36));
    dunlin(&dir, "train mf --train old.tsv --set rank=4 --epochs 5 --out old --quiet").assert_exit(0);
    dir
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => [(path.clone(), std::fs::read(path).unwrap())].into(),
    };
    entries.flat_map(read).collect()
}

fn predictions(dir: &TestDir, run: &str, file: &str) -> String {
    dunlin(dir, &format!("predict {run} {file}")).assert_exit(0).out
}

#[test]
fn a_recommender_keeps_absent_users_and_is_compared_with_its_parent() {
    let dir = with_ratings();
    let parent_files = files(&dir.path("old"));
    let child = dunlin(&dir, "train --from old --train new.tsv --test test.tsv --out new --json")
        .assert_exit(0)
        .json();
    assert_eq!((&child["data"]["rows"], &child["data"]["columns"]), (&50.into(), &36.into()));
    assert_eq!(files(&dir.path("old")), parent_files);

    dir.write("absent.tsv", ratings(0..30, 0..20));
    assert_eq!(predictions(&dir, "new", "absent.tsv"), predictions(&dir, "old", "absent.tsv"));
    for (run, metric) in [("old", "parent_test_rmse"), ("new", "test_rmse")] {
        let expected = &dunlin(&dir, &format!("eval {run} test.tsv --json")).json()["metrics"]["test_rmse"];
        assert!(
            (child["metrics"][metric].as_f64().unwrap() - expected.as_f64().unwrap()).abs() < 1e-9,
            "{metric}"
        );
    }
    assert!(child["metrics"]["test_rmse"].as_f64() < child["metrics"]["parent_test_rmse"].as_f64());

    let card = |run: &str| {
        serde_json::from_str::<serde_json::Value>(&dir.text(&format!("{run}/model.json"))).unwrap()
    };
    assert_eq!(card("new")["parent"]["xxh3"], card("old")["xxh3"]);
    assert_eq!(card("new")["parent"]["location"].as_str(), dir.path("old").canonicalize().unwrap().to_str());

    // The items that user 31 rated in either file are excluded.
    let seen = ratings(31..32, 0..36).lines().count();
    assert_eq!(dunlin(&dir, "recommend new u31 --n 100").assert_exit(0).out.lines().count(), 36 - seen);
}

#[test]
fn respelled_integer_ids_are_matched_or_reported() {
    let dir = TestDir::new();
    dir.write("old.tsv", "457\t1\t4\n1187\t2\t2\n457\t2\t3\n");
    dunlin(&dir, "train mf --train old.tsv --out old --quiet").assert_exit(0);
    let retrain = |name: &str, user: &str| {
        dir.write(name, format!("{user}\t1\t3\n{user}\t2\t3\n"));
        let output =
            dunlin(&dir, &format!("train --from old --train {name} --out {name}.run --json")).assert_exit(0);
        (output.json()["data"]["rows"].as_u64().unwrap(), output.err)
    };
    for (name, user, users) in [("a.tsv", "457.0", 2), ("c.tsv", "458", 3)] {
        assert_eq!(retrain(name, user), (users, String::new()), "{user}");
    }
    let (users, warning) = retrain("b.tsv", "4.57E+02");
    assert_eq!(users, 2);
    assert_contains(&warning, "may have been rounded");
    let (users, warning) = retrain("d.tsv", "1 187");
    assert_eq!(users, 3);
    assert_contains(&warning, "user IDs are plain integers, but the training data has others (\"1 187\")");
}

#[test]
fn respelled_classes_and_categories_are_those_of_the_parent() {
    let dir = TestDir::new();
    let table = |rows: &str| format!("flag,label\n{}", rows.repeat(20));
    dir.write("old.csv", table("True,01\nFalse,10\n")).write("new.csv", table("0,10\n1,1\n"));
    dunlin(&dir, "train softmax --train old.csv --categorical flag --out old --quiet").assert_exit(0);
    let retrained = dunlin(&dir, "train --from old --train new.csv --test new.csv --out new --json")
        .assert_exit(0)
        .json();
    assert_eq!(retrained["metrics"]["parent_test_accuracy"], 1.0);
    assert_eq!(retrained["data"]["columns"], 2);
    assert_eq!(dunlin(&dir, "predict new old.csv --labels").assert_exit(0).out, "01\n10\n".repeat(20));
}

#[test]
fn seen_items_need_the_files_of_all_ancestors_but_not_their_runs() {
    let dir = with_ratings();
    let unseen = 36 - ratings(31..32, 0..36).lines().count();
    let count =
        |run: &str| dunlin(&dir, &format!("recommend {run} u31 --n 100")).assert_exit(0).out.lines().count();
    dunlin(&dir, "train --from old --train new.tsv --out second --quiet").assert_exit(0);
    dunlin(&dir, "train --from second --train new.tsv --out third --quiet").assert_exit(0);
    dir.remove_dir("second");
    assert_eq!(count("third"), unseen);

    dir.write("old.tsv", dir.text("old.tsv") + &dir.text("new.tsv"));
    dunlin(&dir, "train --from old --train old.tsv --out appended --quiet").assert_exit(0);
    assert_eq!(count("appended"), unseen);

    dir.write("old.tsv", dir.text("new.tsv"));
    dunlin(&dir, "train --from old --train old.tsv --out replaced --quiet").assert_exit(0);
    dunlin(&dir, "recommend replaced u31").assert_rejected(&["old.tsv has changed", "--seen"]);
}

#[test]
fn a_replaced_file_with_all_users_and_items_is_detected() {
    let dir = with_ratings();
    let original = dir.text("old.tsv");
    // User 0 has rated item 1, but not item 0. All counts and IDs stay the same.
    let replaced = original.replacen("u0\ti1\t", "u0\ti0\t", 1);
    dunlin(&dir, "train --from old --train new.tsv --validation 0.1 --out child --quiet").assert_exit(0);
    dunlin(&dir, "train --from child --train new.tsv --out grandchild --quiet").assert_exit(0);
    dir.write("old.tsv", &replaced).write("original.tsv", &original);
    dunlin(&dir, "train --from old --train old.tsv --out reused --quiet").assert_exit(0);
    for run in ["old", "child", "grandchild", "reused"] {
        dunlin(&dir, &format!("recommend {run} u0")).assert_rejected(&["old.tsv has changed", "--seen"]);
    }

    let items = |line: &str| {
        let out = dunlin(&dir, line).assert_exit(0).out;
        let mut items: Vec<usize> =
            out.lines().map(|line| line.split('\t').nth(1).unwrap()[1..].parse().unwrap()).collect();
        items.sort_unstable();
        items
    };
    assert_eq!(items("recommend old u0 --n 99 --seen original.tsv"), [0, 4, 8, 12, 16, 20, 24, 28]);
    // The order, the values and later additions do not make the seen items wrong.
    let reordered: String = original.lines().rev().map(|line| line.replace("\t5", "\t4") + "\n").collect();
    dir.write("old.tsv", reordered + "u0\ti4\t1\nzoe\ti0\t1\n");
    assert_eq!(items("recommend old u0 --n 99"), [0, 8, 12, 16, 20, 24, 28]);
    assert_eq!(
        items("recommend grandchild u0 --n 99 --memory 100MB"),
        [0, 8, 12, 16, 20, 24, 28, 30, 31, 32, 33, 34, 35]
    );

    // Earlier releases stored no checksums.
    let mut metadata: serde_json::Value = serde_json::from_str(&dir.text("old/run.json")).unwrap();
    metadata.as_object_mut().unwrap().remove("pairs").unwrap();
    dir.write("old/run.json", metadata.to_string()).write("old.tsv", &original);
    assert_eq!(items("recommend old u0 --n 99"), [0, 4, 8, 12, 16, 20, 24, 28]);
    dunlin(&dir, "train --from old --train new.tsv --out mixed --quiet").assert_exit(0);
    assert_eq!(items("recommend mixed u0 --n 99").len(), 14);
    dir.write("new.tsv", ratings(30..50, 21..36));
    dunlin(&dir, "recommend mixed u0").assert_rejected(&["new.tsv has changed"]);
}

/// Asserts that `recommend` excludes exactly the pairs in `seen` for a user of each generation, with and without `--memory`.
fn assert_excludes(dir: &TestDir, arguments: &str, seen: &str) {
    let pair = |line: &str| line.split('\t').take(2).collect::<Vec<_>>().join("\t");
    let seen: BTreeSet<String> = seen.lines().map(pair).collect();
    let all = [0, 31, 45].into_iter().flat_map(|user| (0..36).map(move |item| format!("u{user}\ti{item}")));
    let expected: BTreeSet<String> = all.filter(|pair| !seen.contains(pair)).collect();
    for memory in ["", " --memory 100MB"] {
        let out = dunlin(dir, &format!("recommend {arguments} u0 u31 u45 --n 99{memory}")).assert_exit(0).out;
        assert_eq!(out.lines().map(pair).collect::<BTreeSet<_>>(), expected, "{arguments}{memory}");
    }
}

#[test]
fn each_generation_is_read_in_its_own_format() {
    let dir = with_ratings();
    let (old, new) = (dir.text("old.tsv"), dir.text("new.tsv"));
    let reversed = |text: &str| -> String {
        text.lines().map(|line| line.rsplit('\t').collect::<Vec<_>>().join(",") + "\n").collect()
    };
    dir.write("named.csv", format!("rating,item,user\n{}", reversed(&old)));
    dir.write("custom.csv", format!("a,b,c\n{}", reversed(&old)));
    dir.write("bare.csv", reversed(&old)).write("later.csv", reversed(&new));
    let (forward, backward) = ("--columns user=0,item=1,rating=2", "--columns user=2,item=1,rating=0");
    let variants = [
        ("named.csv".to_string(), "new.tsv".to_string()),
        ("custom.csv --columns user=c,item=b,rating=a".into(), format!("new.tsv {forward}")),
        (format!("bare.csv {backward}"), format!("new.tsv {forward} --header no")),
        ("old.tsv".into(), format!("later.csv {backward}")),
    ];
    for (index, (first, second)) in variants.iter().enumerate() {
        dunlin(&dir, &format!("train mf --train {first} --epochs 1 --out a{index}")).assert_exit(0);
        dunlin(&dir, &format!("train --from a{index} --train {second} --out b{index}")).assert_exit(0);
        assert_excludes(&dir, &format!("b{index}"), &format!("{old}{new}"));
    }
    dunlin(&dir, &format!("train --from b3 --train new.tsv {forward} --out third")).assert_exit(0);
    assert_excludes(&dir, "third", &format!("{old}{new}"));
}

#[test]
fn relative_training_paths_are_found_from_another_directory() {
    let (first, second, elsewhere) = (with_ratings(), TestDir::new(), TestDir::new());
    second.write("day-1.tsv", first.text("new.tsv"));
    let parent = first.path("old");
    dunlin(&second, &format!("train --from {} --train day-*.tsv --out new", parent.display())).assert_exit(0);
    let seen = first.text("old.tsv") + &first.text("new.tsv");
    assert_excludes(&elsewhere, &second.path("new").display().to_string(), &seen);
}

#[test]
fn ratings_can_be_added_to_any_one_file_or_as_a_new_file() {
    let dir = with_ratings();
    let (old, new, added) = (dir.text("old.tsv"), dir.text("new.tsv"), "u0\ti0\t1\nu45\ti2\t1\n");
    dir.write("day-2.tsv", &old);
    dunlin(&dir, "train mf --train day-*.tsv --epochs 1 --out days").assert_exit(0);
    dir.write("day-1.tsv", &new);
    dunlin(&dir, "train --from days --train day-*.tsv --out more-days").assert_exit(0);
    assert_excludes(&dir, "more-days", &format!("{old}{new}"));

    dunlin(&dir, "train mf --train old.tsv --train new.tsv --epochs 1 --out both").assert_exit(0);
    dir.write("old.tsv", format!("{old}{added}"));
    assert_excludes(&dir, "both", &format!("{old}{new}{added}"));
    dir.write("new.tsv", format!("{new}u31\ti1\t1\n"));
    dunlin(&dir, "recommend both u0").assert_rejected(&["has changed", "in one place", "--seen"]);
    assert_excludes(&dir, "both --seen old.tsv --seen new.tsv", &format!("{old}{new}{added}u31\ti1\n"));
    // Added ratings must not hide a removed one.
    dir.write("old.tsv", old.split_once('\n').unwrap().1.to_string() + added).write("new.tsv", &new);
    dunlin(&dir, "recommend both u0").assert_rejected(&["has changed"]);
}

#[test]
fn newer_files_can_be_added_anywhere_in_the_name_order() {
    let dir = with_ratings();
    let (old, new, added) = (dir.text("old.tsv"), dir.text("new.tsv"), ["u0\ti0\t1\n", "u45\ti2\t1\n"]);
    let write_old = |name: &str, text: &str| {
        dir.write(name, text);
        let file = std::fs::File::options().write(true).open(dir.path(name)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(1 << 30)).unwrap();
    };
    write_old("part-east-1.tsv", &old);
    write_old("part-west-1.tsv", &new);
    dunlin(&dir, "train mf --train part-*.tsv --epochs 1 --out run").assert_exit(0);
    dir.write("part-east-2.tsv", added[0]).write("part-west-2.tsv", added[1]);
    assert_excludes(&dir, "run", &format!("{old}{new}{}", added.concat()));
    write_old("part-east-1.tsv", old.split_once('\n').unwrap().1);
    dunlin(&dir, "recommend run u0").assert_rejected(&["has changed"]);
}

#[test]
fn the_result_is_the_same_on_processes_and_after_resuming() {
    let dir = with_ratings();
    dunlin(&dir, "train softmax --train sample:digits --epochs 2 --out digits --quiet").assert_exit(0);
    dunlin(&dir, "train ds-softmax --train sample:digits-test --epochs 2 --out classes --quiet")
        .assert_exit(0);
    let lines = |words: Range<usize>| {
        (0..40)
            .map(|row| format!("w{} w{} w{}\n", words.start + row % 5, row % 3, words.end))
            .collect::<String>()
    };
    dir.write("old.txt", lines(0..8)).write("new.txt", lines(4..12));
    dunlin(&dir, "train lda --train old.txt --documents lines --set topics=3 --epochs 2 --out topics")
        .assert_exit(0);
    let runs = [
        "--from old --train new.tsv --validation 0.1",
        "--from old --train new.tsv --strategy bsp",
        "--from digits --train sample:digits-test",
        "--from classes --train sample:digits-test",
        "--from topics --train new.txt --test old.txt",
    ];
    for (index, options) in runs.iter().enumerate() {
        let train = |name: &str, more: &str| {
            let line = format!("train {options} --lanes 2 {more} --out {name}{index} --json");
            dunlin(&dir, &line).assert_exit(0).json()["metrics"].clone()
        };
        let expected = train("threads", "--epochs 4");
        assert_eq!(train("processes", "--epochs 4 --workers 2 --cluster processes"), expected, "{options}");
        train("resumed", "--epochs 2 --checkpoint-epochs 1");
        let resumed = dunlin(&dir, &format!("train --out resumed{index} --resume --epochs 4 --json"));
        assert_eq!(resumed.assert_exit(0).json()["metrics"], expected, "{options}");
        for name in ["processes", "resumed"] {
            assert!(
                dir.model(&format!("{name}{index}")) == dir.model(&format!("threads{index}")),
                "{name}: {options}"
            );
        }
    }
    let words = |run: &str| {
        let names: serde_json::Value = serde_json::from_str(&dir.text(&format!("{run}/names.json"))).unwrap();
        names["schema"]["text"]["words"].as_array().unwrap().len()
    };
    assert_eq!((words("topics"), words("processes4")), (6, 10));
    dunlin(&dir, "train --from threads0 --out resumed0 --resume --epochs 5")
        .assert_exit(2)
        .assert_error(&["--from"]);
}

#[test]
fn an_incompatible_parent_is_rejected_and_nothing_changes() {
    let dir = with_ratings();
    let table = |header: &str, row: &dyn Fn(usize) -> String| {
        (0..40).fold(format!("{header}\n"), |text, index| text + &row(index) + "\n")
    };
    let (city, label) = (|row: usize| ["Oslo", "Lima", "Pune"][row % 3], |row: usize| ["no", "yes"][row % 2]);
    let header = "age,city,label";
    dir.write("a.csv", table(header, &|row| format!("{row}.5,{},{}", city(row), label(row))));
    dir.write("no-age.csv", table("size,city,label", &|row| format!("{row}.5,{},{}", city(row), label(row))));
    dir.write("no-city.csv", table("age,label", &|row| format!("{row}.5,{}", label(row))));
    dir.write("coded.csv", table(header, &|row| format!("{row}.5,{},{}", row % 3, label(row))));
    dir.write("text.csv", table(header, &|row| format!("{},{},{}", city(row / 2), city(row), label(row))));
    dir.write("labels.csv", table(header, &|row| format!("{row}.5,{},{}", city(row), row % 2)));
    dir.write("strangers.tsv", ratings(100..110, 100..110)).write("percent.tsv", "u1\ti1\t80\nu2\ti1\t60\n");
    for model in ["logistic", "mlp", "ds-softmax", "lasso"] {
        let data = if model == "lasso" { "labels.csv" } else { "a.csv" };
        dunlin(&dir, &format!("train {model} --train {data} --categorical auto --epochs 2 --out {model}"))
            .assert_exit(0);
    }
    dunlin(&dir, "train implicit --train old.tsv --set rank=4 --epochs 1 --out implicit").assert_exit(0);
    let before = files(dir.root());
    for (options, expected) in [
        ("--from logistic --train no-age.csv", "no column \"age\""),
        ("--from logistic --train no-city.csv", "no column \"city\""),
        ("--from logistic --train coded.csv", "\"city\" is categorical in the parent"),
        ("--from logistic --train text.csv", "\"age\" is numeric in the parent"),
        (
            "--from logistic --train labels.csv",
            "has the classes \"0\", \"1\", but the parent has \"no\", \"yes\"",
        ),
        ("--from logistic --train a.csv --hash-bits 4", "--hash-bits"),
        ("--from logistic --train a.csv --set solver=dual", "solver=dual cannot start"),
        ("--from logistic --train a.csv --memory 1GB", "remove --memory"),
        ("softmax --from logistic --train a.csv", "this is a logistic model"),
        ("--from mlp --train a.csv --set hidden=8", "the layers differ"),
        ("--from mlp --train labels.csv --set task=regression", "classification and regression"),
        ("--from ds-softmax --train a.csv --set solver=dual", "use --set solver=pcg"),
        ("--from lasso --train labels.csv --set path=3", "with path"),
        ("--from old --train new.tsv --set rank=8", "rank = 4, which cannot change to 8"),
        ("--from old --train new.tsv --set solver=als", "30 of the parent's users"),
        ("--from old --train strangers.tsv", "none of the parent's users and items"),
        ("--from old --train percent.tsv", "range from 1 to 5"),
        ("--from implicit --train new.tsv", "implicit would forget them"),
        ("--from nowhere --train new.tsv", "model.json not found"),
    ] {
        dunlin(&dir, &format!("train {options} --out child --quiet")).assert_rejected(&[expected]);
        assert!(!dir.path("child").exists(), "{options}");
    }
    dunlin(&dir, "train --from old --train new.tsv --out ./old/ --resume")
        .assert_rejected(&["never overwrites"]);
    let is_kept = |(path, bytes): &(PathBuf, Vec<u8>)| std::fs::read(path).unwrap() == *bytes;
    assert!(
        before.into_iter().filter(|(path, _)| path.parent() != Some(dir.root())).all(|file| is_kept(&file))
    );
}

#[test]
fn a_relative_penalty_replaces_the_absolute_one_of_the_parent() {
    let dir = TestDir::new();
    let nonzeros = |options: &str| {
        let command = format!("train {options} --train synth:lasso?n=200&columns=20 --quiet");
        let table = dunlin(&dir, &command).assert_exit(0).out;
        table.lines().find(|line| line.starts_with("nonzeros")).unwrap().to_string()
    };
    let (parent, expected) =
        (nonzeros("lasso --set lambda=1e-6 --out parent"), nonzeros("lasso --set lambda_fraction=0.9"));
    assert_ne!(parent, expected);
    assert_eq!(nonzeros("--from parent --set lambda_fraction=0.9"), expected);
}

#[test]
fn models_are_promoted_and_rolled_back() {
    let dir = with_ratings();
    dunlin(&dir, "rollback live").assert_rejected(&["no model has been promoted"]);
    dunlin(&dir, "promote old live").assert_exit(0);
    dunlin(&dir, "rollback live").assert_rejected(&["no version precedes version 1"]);
    dunlin(&dir, "train --from live --train new.tsv --out new --quiet").assert_exit(0);
    let [old, new] = ["old", "new"].map(|run| predictions(&dir, run, "test.tsv"));
    assert_ne!(old, new);

    for _ in 0..2 {
        assert_eq!(dunlin(&dir, "promote new live --json").assert_exit(0).json()["version"], 2);
    }
    dir.remove_dir("old");
    assert_eq!(predictions(&dir, "live", "test.tsv"), new);
    dunlin(&dir, "recommend live u31").assert_exit(0);
    assert_eq!(dunlin(&dir, "rollback live --json").assert_exit(0).json()["version"], 1);
    assert_eq!(predictions(&dir, "live", "test.tsv"), old);
    assert_contains(dunlin(&dir, "versions live").out.lines().last().unwrap(), "rolled back to version 1");

    let before = files(&dir.path("live"));
    dunlin(&dir, "train mf --train new.tsv --out live --quiet")
        .assert_rejected(&["this is a model registry"]);
    for command in ["ui live", "show live"] {
        dunlin(&dir, command).assert_rejected(&["is a model registry"]);
    }
    dunlin(&dir, "promote live new").assert_rejected(&["contains a run"]);
    dir.write("new/model.safetensors", &dir.model("new")[..100]);
    dunlin(&dir, "promote new live").assert_error(&["model.safetensors"]);
    assert_eq!(files(&dir.path("live")), before);

    dir.write("live/promotions/commits/0000000003.json", "{\"format\":1,");
    dunlin(&dir, "predict live test.tsv").assert_error(&["record 3 is damaged"]);
}

#[test]
fn a_loaded_model_keeps_its_seen_items_if_another_becomes_current() {
    let dir = with_ratings();
    dunlin(&dir, "train mf --train new.tsv --epochs 1 --out new --quiet").assert_exit(0);
    let make_current = |run: &str| {
        dunlin(&dir, &format!("promote {run} live")).assert_exit(0);
        std::os::unix::fs::symlink(run, dir.path("next")).unwrap();
        std::fs::rename(dir.path("next"), dir.path("link")).unwrap();
    };
    make_current("old");
    let locations = ["old", "live", "link/"].map(|name| dir.path(name));
    let models =
        locations.each_ref().map(|location| SavedModel::load(location, dunlin_models::MODELS).unwrap());
    make_current("new");
    let seen =
        [0, 1, 2].map(|index| training_ratings(&locations[index], &models[index], None).unwrap().blocks);
    assert!(seen[1] == seen[0] && seen[2] == seen[0]);
}

#[test]
fn a_model_with_the_same_weights_and_other_ids_is_a_new_version() {
    let dir = TestDir::new();
    for (prefix, version) in [("i", 1), ("corrected", 2)] {
        dir.write("r.tsv", format!("a\t{prefix}1\t5\na\t{prefix}2\t1\nb\t{prefix}1\t4\n"));
        dir.run_line("train mf --train r.tsv --epochs 1 --out run").assert_exit(0);
        assert_eq!(dunlin(&dir, "promote run live --json").assert_exit(0).json()["version"], version);
        assert_contains(&dunlin(&dir, "recommend live b").assert_exit(0).out, &format!("{prefix}2"));
        dir.remove_dir("run");
    }
}

#[test]
fn a_rollback_skips_repeated_promotions_of_one_model() {
    let dir = with_ratings();
    dunlin(&dir, "train mf --train new.tsv --epochs 1 --set rank=1000 --out new --quiet").assert_exit(0);
    dunlin(&dir, "promote old live").assert_exit(0);
    let concurrent = [(); 4].map(|()| dir.start_line("promote new live --json"));
    let versions = concurrent.map(|process| process.wait().assert_exit(0).json());
    assert!(versions.iter().all(|version| version["version"] == 2), "{versions:?}");
    assert_eq!(std::fs::read_dir(dir.path("live/versions")).unwrap().count(), 2);

    // Promoting it again repairs a damaged copy.
    dir.write(&format!("live/versions/{}/names.json", versions[0]["id"].as_str().unwrap()), "");
    dunlin(&dir, "promote new live").assert_exit(0);
    assert_eq!(predictions(&dir, "live", "test.tsv"), predictions(&dir, "new", "test.tsv"));
    assert_eq!(dunlin(&dir, "rollback live --json").assert_exit(0).json()["version"], 1);
}

#[test]
fn using_the_model_of_an_unfinished_resume_gives_a_warning() {
    let dir = with_ratings();
    dunlin(&dir, "train mf --train new.tsv --epochs 1 --checkpoint-epochs 1 --out new --quiet")
        .assert_exit(0);
    let mut resumed = dir.start_line("train --resume --out new --epochs 1000000");
    resumed.wait_for_stderr("epoch    3 ");
    for command in ["promote new live", "export new --onnx"] {
        assert_contains(&dunlin(&dir, command).assert_exit(0).err, "date from epoch 1");
    }
    assert!(!dunlin(&dir, "promote old live").assert_exit(0).err.contains("warning"));
}

#[test]
fn a_retried_command_keeps_its_parent_after_a_promotion() {
    let dir = with_ratings();
    let train = "train --from live --train new.tsv --checkpoint-epochs 1 --resume --quiet";
    dunlin(&dir, "promote old live").assert_exit(0);
    dunlin(&dir, &format!("{train} --epochs 2 --out whole")).assert_exit(0);
    dunlin(&dir, &format!("{train} --epochs 1 --out part")).assert_exit(0);
    dunlin(&dir, "promote whole live").assert_exit(0);
    dunlin(&dir, &format!("{train} --epochs 2 --out part")).assert_exit(0);
    assert!(dir.model("part") == dir.model("whole"));
}

#[test]
fn concurrent_promotions_take_effect_one_after_the_other() {
    let dir = with_ratings();
    let runs = ["a", "b", "c", "d"];
    for run in runs {
        dunlin(&dir, &format!("train mf --train new.tsv --epochs 1 --out {run} --quiet")).assert_exit(0);
    }
    for process in runs.map(|run| dir.start_line(&format!("promote {run} live"))) {
        process.wait().assert_exit(0);
    }
    for version in [3, 2, 1] {
        assert_eq!(dunlin(&dir, "rollback live --json").assert_exit(0).json()["version"], version);
    }
}

#[test]
fn the_parent_and_the_registry_can_be_in_a_bucket() {
    let (dir, store) = (with_ratings(), MockStore::start("s3"));
    let environment = store.environment();
    let variables: Vec<_> = environment.iter().map(|(name, value)| (&**name, &**value)).collect();
    let run = |line: &str| {
        let line = line.replace("LIVE", &store.url("live")).replace("CHILD", &store.url("child"));
        dir.start_with_env(&line.split_whitespace().collect::<Vec<_>>(), &variables).wait().assert_exit(0).out
    };
    run("promote old LIVE");
    run("train --from LIVE --train new.tsv --out CHILD --quiet");
    run("train --from old --train new.tsv --out local --quiet");
    run("promote CHILD LIVE");
    assert_eq!(run("predict LIVE test.tsv"), predictions(&dir, "local", "test.tsv"));
    run("rollback LIVE");
    assert_eq!(run("predict LIVE test.tsv"), predictions(&dir, "old", "test.tsv"));
}
