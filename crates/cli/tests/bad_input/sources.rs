//! Locations and formats that must not be misinterpreted.

use super::GOOD_RATINGS;
use crate::common::Folder;

#[test]
fn urls_are_rejected_before_anything_is_written() {
    let folder = Folder::new();
    folder.write("job.toml", "model = 'mf'\ntrain = 'sample:ratings'\nout = 's3://bucket/run'\n");
    for line in [
        "train mf --train sample:ratings --out s3://bucket/run",
        "train mf --train sample:ratings --out s3:/bucket/run",
        "train job.toml",
        "spot run --workers 1 -- train mf --train sample:ratings --out s3://bucket/run",
        "train mf --train s3://bucket/ratings.csv",
        "data gs://bucket/part-*.csv",
    ] {
        folder.say(line).exits(2).tells(&["URLs and object stores are not supported"]);
        assert!(!folder.path("s3:").exists(), "{line}");
    }
}

#[test]
fn no_part_of_a_dataset_is_skipped() {
    let folder = Folder::new();
    for directory in ["data/region=1", "data/_temporary"] {
        std::fs::create_dir_all(folder.path(directory)).unwrap();
    }
    folder.write("data/a.tsv", GOOD_RATINGS).write("data/_temporary/partial", "u9\ti9\t1\n");
    // Empty directories, metadata and earlier runs hold no data.
    folder.say("train mf --train data --epochs 1 --out data/runs/first").exits(0);
    assert_eq!(folder.say("data data --json").exits(0).object()["samples"], 4);
    std::fs::remove_dir_all(folder.path("data/runs")).unwrap();

    folder.write("data/region=1/b.tsv", "u3\ti1\t2\n");
    for source in ["data", "data/*"] {
        folder.run(&["data", source]).exits(2).tells(&["subdirectories such as data/region=1"]);
    }
    assert_eq!(folder.say("data data/**/*.tsv --json").exits(0).object()["samples"], 5);
    std::os::unix::fs::symlink("unmounted/c.tsv", folder.path("data/c.tsv")).unwrap();
    folder.say("data data/*.tsv").exits(2).tells(&["data/c.tsv: broken symbolic link"]);
}

#[test]
fn times_of_day_do_not_make_a_table_svmlight() {
    let folder = Folder::new();
    for (title, time) in [("", "2020-05-01 10:00:00"), ("", "10:00"), ("Exported 09:15\n", "Mon 10:00")] {
        let rows: String =
            (0..6).map(|row| format!("{row},green tea {},{},{time}\n", row % 2, row % 3)).collect();
        folder.write("sales.txt", format!("{title}number,article,buyer,when\n{rows}"));
        folder.say("train implicit --train sales.txt --columns user=buyer,item=article --epochs 1").exits(0);
        let table = folder.say("data sales.txt --label article --ignore when --json").exits(0).object();
        assert_eq!(table["rows"], 6);
    }
}
