//! Tests of workers whose files or flags differ from the leader's. Each host has its own directory.

use crate::common::{ProcessOutput, TestDir, addresses, assert_contains};
use rustix::process::Signal;
use std::net::TcpStream;

/// Creates a host with rating files, each given by its name and random seed.
pub(super) fn host(files: &[(&str, u64)]) -> TestDir {
    let dir = TestDir::new();
    for (name, seed) in files {
        let mut rng = dunlin::rng::stream(*seed, "ratings", &[]);
        let ratings =
            (0..600).map(|_| format!("{}\t{}\t{}\n", rng.below(60), rng.below(40), 1 + rng.below(5)));
        std::fs::create_dir_all(dir.path(name).parent().unwrap()).unwrap();
        dir.write(name, ratings.collect::<String>());
    }
    dir
}

/// Completes the interrupted run in `dir`, and compares its model with that of an uninterrupted run of the
/// command `train`.
pub(super) fn assert_undisturbed(dir: &TestDir, train: &str) {
    let checkpoint = dunlin::checkpoint::last(&dir.path("run")).unwrap();
    let epochs = checkpoint["epochs-".len()..][..6].parse::<usize>().unwrap() + 1;
    dir.run_line(&format!("{train} --epochs {epochs} --out run --resume --cluster threads")).assert_exit(0);
    dir.run_line(&format!("{train} --epochs {epochs} --out reference")).assert_exit(0);
    assert!(dir.model("run") == dir.model("reference"), "the models differ");
}

const PARTS: [(&str, u64); 2] = [("data/0.tsv", 0), ("data/1.tsv", 1)];

/// Runs a leader that has the files [`PARTS`] and one worker in the directory `worker`. Both `flags` and the
/// result list the leader first.
fn train_with(worker: &TestDir, flags: [&str; 2]) -> [ProcessOutput; 2] {
    let (leader, address) = (host(&PARTS), &addresses(1)[0]);
    let train = format!("train mf --epochs 1 --workers 2 --cluster join:{address}");
    let mut running = leader.start_line(&format!("{train} {}", flags[0]));
    running.wait_for("its listener", |_| TcpStream::connect(address).ok());
    let worker = worker.run_line(&format!("{train} {}", flags[1]));
    [running.wait(), worker]
}

#[test]
fn files_that_training_would_skip_are_an_error() {
    for (file, flags) in [
        (("data/0.tsv", 2), ["--train data"; 2]),
        (("data/2.tsv", 2), ["--train data/0.tsv", "--train data/2.tsv"]),
    ] {
        for rank in train_with(&host(&[file]), flags) {
            rank.assert_exit(2).assert_error(&["rank 1 on the host", file.0, "would skip"]);
        }
    }
}

#[test]
fn a_worker_may_have_a_partial_or_renamed_copy() {
    for (file, flags) in [(PARTS[1], "--train data"), (("copy.tsv", 0), "--train copy.tsv")] {
        for rank in train_with(&host(&[file]), ["--train data", flags]) {
            assert!(!rank.assert_exit(0).err.contains("warning"));
        }
    }
}

#[test]
fn a_worker_warns_about_flags_that_the_leader_overrides() {
    let [leader, worker] = train_with(&host(&PARTS), ["--train data", "--train data --set rank=3"]);
    leader.assert_exit(0);
    assert_contains(&worker.assert_exit(0).err, "differs from rank 0 in --set rank;");
}

#[test]
fn only_the_stale_joiner_is_rejected() {
    let files = [PARTS[0], ("test.tsv", 9)];
    let (dir, address) = (host(&files), &addresses(1)[0]);
    let train = "train mf --train data --test test.tsv --lanes 3 --set rate=0.001";
    let line = format!(
        "{train} --epochs 999999 --slow random:1:10 --cluster join:{address} --workers 3 --min-workers 2 --out run"
    );
    let mut leader = dir.start_with_timeouts(&line, "settle=1");
    leader.wait_for("its listener", |_| TcpStream::connect(address).ok());
    let worker = dir.start_line(&line);
    leader.wait_for_stderr("\nepoch ");
    let corrupt = host(&files);
    corrupt.write("data/0.tsv", dir.text("data/0.tsv") + "1\t2\tfive\n");
    let stale = [
        (host(&[("data/0.tsv", 5), files[1]]), "the training data in data differs"),
        (host(&[files[0], ("test.tsv", 5)]), "the test data in test.tsv differs"),
        (host(&PARTS), "data/1.tsv holds data"),
        (corrupt, "five"),
    ];
    // Rejections must not count as failures, so reject more workers than the limit on consecutive failures.
    for (joiner, reason) in stale.iter().cycle().take(7) {
        joiner.run_line(&line).assert_exit(2).assert_error(&["was rejected", reason]);
        leader.wait_for_stderr(reason);
    }
    let _healthy = dir.start_line(&line);
    leader.wait_for_stderr(" 3 workers");
    leader.signal(Signal::TERM);
    leader.wait().assert_exit(3);
    worker.wait().assert_exit(3);
    assert_undisturbed(&dir, train);
}
