//! Workers whose files or flags differ from the leader's. Each host has its own directory.

use crate::common::{Folder, Ran, addresses, holds};
use rustix::process::Signal;
use std::net::TcpStream;

/// Creates a host with rating files, each given by its name and random seed.
pub(super) fn host(files: &[(&str, u64)]) -> Folder {
    let folder = Folder::new();
    for (name, seed) in files {
        let mut rng = dunlin::rng::stream(*seed, "ratings", &[]);
        let ratings =
            (0..600).map(|_| format!("{}\t{}\t{}\n", rng.below(60), rng.below(40), 1 + rng.below(5)));
        std::fs::create_dir_all(folder.path(name).parent().unwrap()).unwrap();
        folder.write(name, ratings.collect::<String>());
    }
    folder
}

/// Completes the interrupted run in `folder`, and compares its model with that of an undisturbed `train`.
pub(super) fn assert_undisturbed(folder: &Folder, train: &str) {
    let checkpoint = dunlin::checkpoint::last(&folder.path("run")).unwrap();
    let epochs = checkpoint["epochs-".len()..][..6].parse::<usize>().unwrap() + 1;
    folder.say(&format!("{train} --epochs {epochs} --out run --resume --cluster threads")).exits(0);
    folder.say(&format!("{train} --epochs {epochs} --out reference")).exits(0);
    let model = |run: &str| std::fs::read(folder.path(run).join("model.safetensors")).unwrap();
    assert!(model("run") == model("reference"), "the models differ");
}

const PARTS: [(&str, u64); 2] = [("data/0.tsv", 0), ("data/1.tsv", 1)];

/// Runs a leader that has [`PARTS`] and one `worker`, each with its own flags.
fn train_with(worker: &Folder, flags: [&str; 2]) -> [Ran; 2] {
    let (leader, address) = (host(&PARTS), &addresses(1)[0]);
    let train = format!("train mf --epochs 1 --workers 2 --cluster join:{address}");
    let mut running = leader.begin(&format!("{train} {}", flags[0]));
    running.until("its listener", |_| TcpStream::connect(address).ok());
    let worker = worker.say(&format!("{train} {}", flags[1]));
    [running.end(), worker]
}

#[test]
fn files_that_only_a_worker_has_are_an_error() {
    let extra = ("data/2.tsv", 2);
    for (files, flags, skipped) in [
        (&[extra][..], ["--train data"; 2], "data/2.tsv"),
        (&[extra], ["--train data/*.tsv --min-workers 1"; 2], "data/2.tsv"),
        (&[PARTS[0], PARTS[1], extra], ["--train data"; 2], "data/2.tsv"),
        (&[("data/0.tsv", 2)], ["--train data"; 2], "data/0.tsv"),
        (&[("data/day=2/0.tsv", 2)], ["--train data"; 2], "data/day=2"),
        (&[extra], ["--train data/0.tsv", "--train data/2.tsv"], "data/2.tsv"),
        (&[extra], ["--train data/0.tsv --test data"; 2], "data/2.tsv"),
    ] {
        for rank in train_with(&host(files), flags) {
            rank.exits(2).tells(&["rank 1 on the host", skipped, "put all of its files on rank 0"]);
        }
    }
}

#[test]
fn a_worker_may_have_a_partial_or_renamed_copy() {
    for (file, flags) in [(PARTS[1], "--train data"), (("copy.tsv", 0), "--train copy.tsv")] {
        for rank in train_with(&host(&[file]), ["--train data", flags]) {
            assert!(!rank.exits(0).err.contains("warning"));
        }
    }
}

#[test]
fn a_worker_warns_about_flags_that_the_leader_overrides() {
    let [leader, worker] = train_with(&host(&PARTS), ["--train data", "--train data --set rank=3"]);
    leader.exits(0);
    holds(&worker.exits(0).err, "differs from rank 0 in --set rank;");
}

#[test]
fn only_the_stale_joiner_is_rejected() {
    let files = [PARTS[0], ("test.tsv", 9)];
    let (folder, address) = (host(&files), &addresses(1)[0]);
    let train = "train mf --train data --test test.tsv --lanes 3 --set rate=0.001";
    let line = format!(
        "{train} --epochs 999999 --slow random:1:10 --cluster join:{address} --workers 3 --min-workers 2 --out run"
    );
    let mut leader = folder.begin(&line);
    leader.until("its listener", |_| TcpStream::connect(address).ok());
    let worker = folder.begin(&line);
    leader.until_said("\nepoch ");
    let corrupt = host(&files);
    corrupt.write("data/0.tsv", folder.text("data/0.tsv") + "1\t2\tfive\n");
    let stale = [
        (host(&[("data/0.tsv", 5), files[1]]), "the training data in data differs"),
        (host(&[files[0], ("test.tsv", 5)]), "the test data in test.tsv differs"),
        (host(&PARTS), "data/1.tsv holds data"),
        (corrupt, "five"),
    ];
    // More rejections than the number of consecutive failures that ends a run.
    for (joiner, reason) in stale.iter().cycle().take(7) {
        joiner.say(&line).exits(2).tells(&["was rejected", reason]);
        leader.until_said(reason);
    }
    let _healthy = folder.begin(&line);
    leader.until_said(" 3 workers");
    leader.signal(Signal::TERM);
    leader.end().exits(3);
    worker.end().exits(3);
    assert_undisturbed(&folder, train);
}
