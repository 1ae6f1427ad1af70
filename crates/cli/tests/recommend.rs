//! Recommendations from the program: learned from clicks alone or from ratings, for users old and new.

mod inputs;

use crate::common::{Folder, dunlin, holds};

/// Users 0 to 29 click on items of their own kind, all but two each; a line a click, without a rating.
fn clicks() -> String {
    let takes =
        |user: usize, item: usize| user % 3 == item % 3 && item / 3 != user % 7 && item / 3 != (user + 3) % 7;
    let pairs = (0..30).flat_map(|user| (0..21).map(move |item| (user, item)));
    pairs
        .filter(|(user, item)| takes(*user, *item))
        .map(|(user, item)| format!("u{user}\ti{item}\n"))
        .collect()
}

/// The items of a user in a table of `user item score`.
fn items<'a>(table: &'a str, user: &str) -> Vec<&'a str> {
    let rows = table.lines().map(|line| line.split('\t').collect::<Vec<_>>());
    rows.filter(|row| row[0] == user).map(|row| row[1]).collect()
}

#[test]
fn clicks_alone_are_learned_and_recommended_from() {
    let folder = Folder::new();
    folder.write("clicks.tsv", clicks()).write("later.tsv", "u0\ti0\nu1\ti4\nu2\ti8\n");
    folder.write("users.txt", "u1\n\nu5\nzoe\n").write("new.tsv", "ann\ti2\nann\ti5\nann\ti8\nann\tother\n");
    let trained = dunlin(
        &folder,
        "train implicit --train clicks.tsv --test later.tsv --set rank=4 --epochs 20 --out run",
    )
    .exits(0);
    holds(&trained.out, "test_ndcg");
    let one = dunlin(&folder, "recommend run u0 --n 2").exits(0).out;
    // Of its kind, those two that it has not clicked on.
    let mut found = items(&one, "u0");
    found.sort_unstable();
    assert_eq!(found, ["i0", "i9"], "{one}");
    let many = dunlin(&folder, "recommend run --users users.txt --n 3").exits(0);
    assert_eq!((items(&many.out, "u1").len(), items(&many.out, "u5").len()), (3, 3));
    holds(&many.err, "1 user not seen in training: zoe; use --new DATA");
    let everybody = dunlin(&folder, "recommend run --all --n 1").exits(0).out;
    assert_eq!(everybody.lines().count(), 30);
    let again = dunlin(&folder, "recommend run u0 --n 5 --include-seen").exits(0).out;
    assert!(
        items(&again, "u0").iter().filter(|item| item[1..].parse::<usize>().unwrap() % 3 == 0).count() == 5,
        "{again}"
    );
    let new = dunlin(&folder, "recommend run --new new.tsv --n 4").exits(0);
    let found = items(&new.out, "ann");
    assert!(
        found.len() == 4 && found.iter().all(|item| item[1..].parse::<usize>().unwrap() % 3 == 2),
        "{}",
        new.out
    );
    holds(&new.err, "1 rating of items not seen in training");
    let object: serde_json::Value =
        serde_json::from_str(&dunlin(&folder, "recommend run --similar i3 --n 3 --json").exits(0).out)
            .unwrap();
    let alike: Vec<&str> =
        object["items"].as_array().unwrap().iter().map(|item| item["item"].as_str().unwrap()).collect();
    assert!(alike.iter().all(|item| item[1..].parse::<usize>().unwrap() % 3 == 0), "{object}");
    // The same numbers as while training, without what users had.
    let later = dunlin(&folder, "eval run later.tsv --json").exits(0).out;
    let found: serde_json::Value = serde_json::from_str(&later).unwrap();
    assert!(found["metrics"]["test_recall"].as_f64().unwrap() > 0.9, "{later}");
    let outcome: serde_json::Value =
        serde_json::from_str(&dunlin(&folder, "show run --json").exits(0).out).unwrap();
    assert_eq!(outcome["metrics"]["test_map"], found["metrics"]["test_map"]);
}

#[test]
fn who_is_not_known_and_data_that_are_gone_are_told() {
    let folder = Folder::new();
    folder.write("clicks.tsv", clicks());
    dunlin(&folder, "train implicit --train clicks.tsv --set rank=4 --epochs 2 --out run").exits(0);
    let stranger = dunlin(&folder, "recommend run u99").exits(2).err;
    holds(&stranger, "user \"u99\" is not among the 30 users in the training data; did you mean");
    holds(&stranger, "; use --new DATA to recommend for new users");
    holds(&dunlin(&folder, "recommend run").exits(2).err, "no users specified; pass user IDs");
    holds(
        &dunlin(&folder, "recommend run --similar zz").exits(2).err,
        "item \"zz\" is not among the 21 items",
    );
    std::fs::rename(folder.path("clicks.tsv"), folder.path("old.tsv")).unwrap();
    holds(
        &dunlin(&folder, "recommend run u1").exits(2).err,
        "use --seen FILE to specify the interactions to exclude",
    );
    assert_eq!(dunlin(&folder, "recommend run u1 --seen old.tsv --n 2").exits(0).out.lines().count(), 2);
    dunlin(&folder, "train kmeans --train sample:digits --set clusters=2 --epochs 1 --out other").exits(0);
    holds(
        &dunlin(&folder, "recommend other u1").exits(2).err,
        "kmeans recommends nothing; mf does, from ratings",
    );
}

#[test]
fn ratings_recommend_too_and_pairs_to_predict_need_none() {
    let folder = Folder::new();
    dunlin(&folder, "train mf --train sample:ratings --set rank=8 --epochs 5 --out run").exits(0);
    let best = dunlin(&folder, "recommend run 7 --n 3 --include-seen").exits(0).out;
    let (first, score) = best.lines().next().unwrap().rsplit_once('\t').unwrap();
    folder
        .write("pairs.tsv", format!("{first}\n"))
        .write("named.csv", format!("user,item\n{}\n", first.replace('\t', ",")));
    for file in ["pairs.tsv", "named.csv"] {
        let expected: f32 =
            dunlin(&folder, &format!("predict run {file}")).exits(0).out.trim().parse().unwrap();
        let score: f32 = score.parse().unwrap();
        assert!((expected - score).abs() < 1e-3 || score > expected, "{file}: {expected} {score}");
    }
    assert!(dunlin(&folder, "predict run pairs.tsv --table").exits(0).out.starts_with("rating\n"));
}
