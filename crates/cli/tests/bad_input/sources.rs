//! Tests of data locations and formats that must not be misinterpreted.

use super::VALID_RATINGS;
use crate::common::TestDir;

#[test]
fn unsupported_urls_are_rejected_before_anything_is_written() {
    let dir = TestDir::new();
    dir.write("job.toml", "model = 'mf'\ntrain = 'sample:ratings'\nout = 'hdfs://cluster/run'\n");
    for line in [
        "train mf --train sample:ratings --out hdfs://cluster/run",
        "train mf --train sample:ratings --out s3:/bucket/run",
        "train job.toml",
        "spot run --workers 1 -- train mf --train sample:ratings --out hdfs://cluster/run",
    ] {
        dir.run_line(line).assert_exit(2).assert_error(&["unsupported URL", "s3://"]);
        assert!(!dir.path("s3:").exists() && !dir.path("hdfs:").exists(), "{line}");
    }
    for line in ["train mf --train hdfs://cluster/ratings.csv", "data gs:/bucket/part-*.csv"] {
        dir.run_line(line).assert_exit(2).assert_error(&["unsupported URL", "s3://"]);
    }
}

#[test]
fn no_part_of_a_dataset_is_skipped() {
    let dir = TestDir::new();
    for directory in ["data/region=1", "data/_temporary"] {
        std::fs::create_dir_all(dir.path(directory)).unwrap();
    }
    dir.write("data/a.tsv", VALID_RATINGS).write("data/_temporary/partial", "u9\ti9\t1\n");
    // Empty directories, metadata and earlier runs hold no data.
    dir.run_line("train mf --train data --epochs 1 --out data/runs/first").assert_exit(0);
    assert_eq!(dir.run_line("data data --json").assert_exit(0).json()["samples"], 4);
    std::fs::remove_dir_all(dir.path("data/runs")).unwrap();

    dir.write("data/region=1/b.tsv", "u3\ti1\t2\n");
    for source in ["data", "data/*"] {
        dir.run(&["data", source]).assert_exit(2).assert_error(&["subdirectories such as data/region=1"]);
    }
    assert_eq!(dir.run_line("data data/**/*.tsv --json").assert_exit(0).json()["samples"], 5);
    std::os::unix::fs::symlink("unmounted/c.tsv", dir.path("data/c.tsv")).unwrap();
    dir.run_line("data data/*.tsv").assert_exit(2).assert_error(&["data/c.tsv: broken symbolic link"]);
}

#[test]
fn times_of_day_do_not_make_a_table_svmlight() {
    let dir = TestDir::new();
    for (title, time) in [("", "2020-05-01 10:00:00"), ("", "10:00"), ("Exported 09:15\n", "Mon 10:00")] {
        let rows: String =
            (0..6).map(|row| format!("{row},green tea {},{},{time}\n", row % 2, row % 3)).collect();
        dir.write("sales.txt", format!("{title}number,article,buyer,when\n{rows}"));
        dir.run_line("train implicit --train sales.txt --columns user=buyer,item=article --epochs 1")
            .assert_exit(0);
        let table = dir.run_line("data sales.txt --label article --ignore when --json").assert_exit(0).json();
        assert_eq!(table["rows"], 6);
    }
}
