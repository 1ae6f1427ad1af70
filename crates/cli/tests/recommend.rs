//! Tests of `dunlin recommend` with implicit feedback and ratings, for known and new users.

mod inputs;

use crate::common::{TestDir, assert_contains, dunlin};

/// Returns one line per click, without ratings. Each of 30 users clicks all but two of the items in the
/// user's group.
fn clicks() -> String {
    let is_clicked =
        |user: usize, item: usize| user % 3 == item % 3 && item / 3 != user % 7 && item / 3 != (user + 3) % 7;
    let pairs = (0..30).flat_map(|user| (0..21).map(move |item| (user, item)));
    pairs
        .filter(|(user, item)| is_clicked(*user, *item))
        .map(|(user, item)| format!("u{user}\ti{item}\n"))
        .collect()
}

/// Returns the items of `user` in a table with the columns `user item score`.
fn items<'a>(table: &'a str, user: &str) -> Vec<&'a str> {
    let rows = table.lines().map(|line| line.split('\t').collect::<Vec<_>>());
    rows.filter(|row| row[0] == user).map(|row| row[1]).collect()
}

#[test]
fn implicit_model_recommends_from_clicks() {
    let dir = TestDir::new();
    dir.write("clicks.tsv", clicks()).write("later.tsv", "u0\ti0\nu1\ti4\nu2\ti8\n");
    dir.write("users.txt", "u1\n\nu5\nzoe\n").write("new.tsv", "ann\ti2\nann\ti5\nann\ti8\nann\tother\n");
    let trained =
        dunlin(&dir, "train implicit --train clicks.tsv --test later.tsv --set rank=4 --epochs 20 --out run")
            .assert_exit(0);
    assert_contains(&trained.out, "test_ndcg");
    let one_user = dunlin(&dir, "recommend run u0 --n 2").assert_exit(0).out;
    // Expect the two items of the user's group that the user has not clicked.
    let mut found = items(&one_user, "u0");
    found.sort_unstable();
    assert_eq!(found, ["i0", "i9"], "{one_user}");
    let listed_users = dunlin(&dir, "recommend run --users users.txt --n 3").assert_exit(0);
    assert_eq!((items(&listed_users.out, "u1").len(), items(&listed_users.out, "u5").len()), (3, 3));
    assert_contains(&listed_users.err, "1 user not seen in training: zoe; use --new DATA");
    dir.write("users.csv", "\u{feff}\"u1\"\r\n\"\"\r\nu5\r\n");
    assert_eq!(dunlin(&dir, "recommend run --users users.csv --n 3").assert_exit(0).out, listed_users.out);
    for flags in ["--output clicks.tsv", "--seen later.tsv --output later.tsv", "--seen . --output later.tsv"]
    {
        dunlin(&dir, &format!("recommend run u0 {flags}")).assert_exit(2).assert_error(&["input file"]);
    }
    dunlin(&dir, "recommend run u0 --output out.json").assert_exit(2).assert_error(&["add --json"]);
    dunlin(&dir, "recommend run u0 --json --output out.csv").assert_exit(2).assert_error(&["Parquet or CSV"]);
    dunlin(&dir, "recommend run u0 --output out.pq").assert_exit(2).assert_error(&["cannot be written"]);
    dunlin(&dir, "recommend run u0 --output -").assert_exit(2).assert_error(&["standard output"]);
    let all_users = dunlin(&dir, "recommend run --all --n 1").assert_exit(0).out;
    assert_eq!(all_users.lines().count(), 30);
    let with_seen = dunlin(&dir, "recommend run u0 --n 5 --include-seen").assert_exit(0).out;
    assert!(
        items(&with_seen, "u0").iter().filter(|item| item[1..].parse::<usize>().unwrap() % 3 == 0).count()
            == 5,
        "{with_seen}"
    );
    dir.write("header.csv", "u0\nu1\nu5\n").write("seen.tsv", "ann\ti11\nbob\ti14\n");
    assert_eq!(dunlin(&dir, "recommend run --users header.csv --header yes --n 3").out, listed_users.out);
    let is_recommended = |flags: &str| {
        let table = dunlin(&dir, &format!("recommend run --new new.tsv --n 21 {flags}")).assert_exit(0).out;
        ["i2", "i11", "i14"].map(|item| items(&table, "ann").contains(&item))
    };
    assert_eq!(is_recommended("--seen seen.tsv"), [false, false, true]);
    dir.write("others.tsv", "u0\ti11\nu1\ti14\n");
    assert_eq!(is_recommended("--seen others.tsv"), [false, true, true]);
    dir.write("swapped.tsv", "i4\tu0\ni5\tu1\ni6\tu2\ni11\tann\n");
    let swapped = dunlin(&dir, "recommend run --new new.tsv --seen swapped.tsv").assert_exit(0);
    assert_contains(&swapped.err, "swapped.tsv: 4 ratings of items not seen in training");
    assert_eq!(is_recommended("--include-seen"), [true; 3]);
    let new_user = dunlin(&dir, "recommend run --new new.tsv --n 4").assert_exit(0);
    let found = items(&new_user.out, "ann");
    assert!(
        found.len() == 4 && found.iter().all(|item| item[1..].parse::<usize>().unwrap() % 3 == 2),
        "{}",
        new_user.out
    );
    assert_contains(&new_user.err, "1 rating of items not seen in training");
    let object: serde_json::Value =
        serde_json::from_str(&dunlin(&dir, "recommend run --similar i3 --n 3 --json").assert_exit(0).out)
            .unwrap();
    let similar: Vec<&str> =
        object["items"].as_array().unwrap().iter().map(|item| item["item"].as_str().unwrap()).collect();
    assert!(similar.iter().all(|item| item[1..].parse::<usize>().unwrap() % 3 == 0), "{object}");
    // Evaluation excludes seen items and reproduces the metrics from training.
    let eval_output = dunlin(&dir, "eval run later.tsv --json").assert_exit(0).out;
    let found: serde_json::Value = serde_json::from_str(&eval_output).unwrap();
    assert!(found["metrics"]["test_recall"].as_f64().unwrap() > 0.9, "{eval_output}");
    let outcome: serde_json::Value =
        serde_json::from_str(&dunlin(&dir, "show run --json").assert_exit(0).out).unwrap();
    assert_eq!(outcome["metrics"]["test_map"], found["metrics"]["test_map"]);
}

#[test]
fn known_users_show_the_order_of_the_columns_that_new_users_have_seen() {
    let dir = TestDir::new();
    let pairs: String = (0..60).map(|index| format!("{}\t{}\n", index % 12, index % 5)).collect();
    dir.write("clicks.tsv", format!("item\tuser\n{pairs}")).write("new.csv", "user,item\n77,10\n");
    dunlin(&dir, "train implicit --train clicks.tsv --epochs 2 --out run").assert_exit(0);
    // Users 1 to 3 are also items, so the items alone would suggest the order of the training file.
    dir.write("seen.tsv", "1\t97\n2\t98\n3\t99\n77\t11\n");
    let table = dunlin(&dir, "recommend run --new new.csv --seen seen.tsv --n 12").assert_exit(0).out;
    let found = items(&table, "77");
    assert!(found.len() == 10 && !found.contains(&"10") && !found.contains(&"11"), "{table}");
}

#[test]
fn unknown_ids_and_missing_training_data_are_reported() {
    let dir = TestDir::new();
    dir.write("clicks.tsv", clicks());
    dunlin(&dir, "train implicit --train clicks.tsv --set rank=4 --epochs 2 --out run").assert_exit(0);
    let unknown_user = dunlin(&dir, "recommend run u99").assert_exit(2).err;
    assert_contains(
        &unknown_user,
        "user \"u99\" is not among the 30 users in the training data; did you mean",
    );
    assert_contains(&unknown_user, "; use --new DATA to recommend for new users");
    dir.write("indexed.csv", ",user\n0,u1\n1,u2\n");
    dunlin(&dir, "recommend run --users indexed.csv")
        .assert_exit(2)
        .assert_error(&["several columns", "index=False"]);
    assert_contains(&dunlin(&dir, "recommend run").assert_exit(2).err, "no users specified; pass user IDs");
    assert_contains(
        &dunlin(&dir, "recommend run --similar zz").assert_exit(2).err,
        "item \"zz\" is not among the 21 items",
    );
    std::fs::rename(dir.path("clicks.tsv"), dir.path("old.tsv")).unwrap();
    assert_contains(
        &dunlin(&dir, "recommend run u1").assert_exit(2).err,
        "use --seen FILE to specify the interactions to exclude",
    );
    assert_eq!(dunlin(&dir, "recommend run u1 --seen old.tsv --n 2").assert_exit(0).out.lines().count(), 2);
    dunlin(&dir, "train kmeans --train sample:digits --set clusters=2 --epochs 1 --out other").assert_exit(0);
    assert_contains(
        &dunlin(&dir, "recommend other u1").assert_exit(2).err,
        "kmeans cannot make recommendations; use mf for ratings",
    );
}

#[test]
fn evaluation_needs_exactly_the_pairs_that_the_run_read() {
    let dir = TestDir::new();
    dir.write("clicks.tsv", clicks()).write("later.tsv", "u0\ti0\nu1\ti4\nu2\ti8\n");
    for options in ["--out all", "--out split --validation 0.3"] {
        dunlin(&dir, &format!("train implicit --train clicks.tsv --set rank=4 --epochs 2 {options}"))
            .assert_exit(0);
    }
    let evaluate = || {
        ["all", "split"].map(|run| dunlin(&dir, &format!("eval {run} later.tsv --json")).assert_exit(0).out)
    };
    let expected = evaluate();

    dir.write("clicks.tsv", clicks().lines().rev().map(|line| format!("{line}\n")).collect::<String>());
    assert_eq!(evaluate(), expected);

    dir.write("clicks.tsv", clicks() + "u0\ti0\n");
    dunlin(&dir, "eval all later.tsv").assert_rejected(&["clicks.tsv has changed", "--seen"]);
}

/// The file is large enough to be loaded in parts.
#[test]
fn the_checksums_of_the_pairs_do_not_depend_on_how_they_are_loaded() {
    let dir = TestDir::new();
    let line = |row: usize| format!("user-{:020}\titem-{:020}\t{}\n", row * 7 % 501, row % 199, 1 + row % 5);
    dir.write("ratings.tsv", (0..45_000).map(line).collect::<String>());
    let variants =
        ["", "--workers 2 --lanes 2", "--workers 2 --lanes 2 --cluster processes", "--memory 200MB"];
    let checksums = [0, 1, 2, 3].map(|index| {
        let options = format!("--validation 0.1 --set rank=2 --epochs 1 --out run{index} {}", variants[index]);
        dunlin(&dir, &format!("train mf --train ratings.tsv {options}")).assert_exit(0);
        serde_json::from_str::<serde_json::Value>(&dir.text(&format!("run{index}/run.json"))).unwrap()["pairs"].take()
    });
    assert_eq!(checksums[0]["all"]["count"], 45_000);
    assert!(checksums.iter().all(|pairs| *pairs == checksums[0]), "{checksums:?}");
    assert_eq!(dunlin(&dir, "recommend run2 --all --n 1").assert_exit(0).out.lines().count(), 501);
}

#[test]
fn mf_recommends_and_predicts_pairs_without_ratings() {
    let dir = TestDir::new();
    dunlin(&dir, "train mf --train sample:ratings --set rank=8 --epochs 5 --out run").assert_exit(0);
    let best = dunlin(&dir, "recommend run 7 --n 3 --include-seen").assert_exit(0).out;
    let (user_and_item, score) = best.lines().next().unwrap().rsplit_once('\t').unwrap();
    dir.write("pairs.tsv", format!("{user_and_item}\n"))
        .write("named.csv", format!("user,item\n{}\n", user_and_item.replace('\t', ",")));
    for file in ["pairs.tsv", "named.csv"] {
        let predicted: f32 =
            dunlin(&dir, &format!("predict run {file}")).assert_exit(0).out.trim().parse().unwrap();
        let score: f32 = score.parse().unwrap();
        assert!((predicted - score).abs() < 1e-3 || score > predicted, "{file}: {predicted} {score}");
    }
    assert!(dunlin(&dir, "predict run pairs.tsv --table").assert_exit(0).out.starts_with("rating\n"));
}
