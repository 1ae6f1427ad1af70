//! Ranks on hosts without a shared disk: here each has a folder of its own.

use crate::common::Folder;
use dunlin::comm::time::sleep;
use rustix::process::{Pid, Signal, kill_process};
use std::net::TcpListener;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

const RUN: &str = "train mf --train ratings.tsv --set rate=0.001 --lanes 4";

/// The folders of two hosts, with the same ratings in both, and a list of two free addresses.
fn hosts() -> Folder {
    hosts_named(["a", "b"])
}

fn hosts_named<const N: usize>(names: [&str; N]) -> Folder {
    let folder = Folder::new();
    let listeners = names.map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    let list = listeners.map(|listener| listener.local_addr().unwrap().to_string()).join("\n");
    let mut rng = dunlin::rng::stream(7, "hosts", &[]);
    let ratings: String =
        (0..3000).map(|_| format!("{}\t{}\t{}\n", rng.below(200), rng.below(50), 1 + rng.below(5))).collect();
    for host in names {
        std::fs::create_dir(folder.path(host)).unwrap();
        folder.write(&format!("{host}/hosts.txt"), &list).write(&format!("{host}/ratings.tsv"), &ratings);
    }
    folder
}

fn start(folder: &Folder, rank: usize, more: &str) -> Child {
    Command::new(env!("CARGO_BIN_EXE_dunlin"))
        .args(format!("{RUN} --cluster hosts:hosts.txt --rank {rank} {more}").split_whitespace())
        .current_dir(folder.path(["a", "b", "c"][rank]))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// The ranks, once they have ended.
fn ends<const N: usize>(ranks: [Child; N]) -> [Output; N] {
    ranks.map(|rank| rank.wait_with_output().unwrap())
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_run_is_kept_by_rank_0_and_gone_on_with_from_there() {
    let folder = hosts();
    let begun = [0, 1].map(|rank| start(&folder, rank, "--epochs 100000 --slow random:1:20 --out o"));
    let events = folder.path("a/o/events.jsonl");
    while !std::fs::read_to_string(&events).unwrap_or_default().contains("\"epochs\":3,") {
        sleep(Duration::from_millis(5));
    }
    kill_process(Pid::from_child(&begun[1]), Signal::TERM).unwrap(); // whichever is asked, all stop
    let ended = ends(begun);
    assert_eq!([&ended[0], &ended[1]].map(|rank| rank.status.code()), [Some(3); 2], "{}", said(&ended[0]));
    assert!(!folder.path("b/o").exists(), "nothing is left elsewhere");
    let name =
        std::fs::read_dir(folder.path("a/o/checkpoints")).unwrap().next().unwrap().unwrap().file_name();
    let done: usize = name.to_string_lossy()[7..13].parse().unwrap();
    let line = format!("--epochs {} --json", done + 2);
    let ended = ends([0, 1].map(|rank| start(&folder, rank, &format!("{line} --out o --resume"))));
    assert!(ended[0].status.success(), "{}", said(&ended[0]));
    let events = folder.text("a/o/events.jsonl");
    assert!(events.contains(&format!("\"resumed_epochs\":{done}")), "{events}");
    let object: serde_json::Value = serde_json::from_slice(&ended[0].stdout).unwrap();
    std::fs::copy(folder.path("a/ratings.tsv"), folder.path("ratings.tsv")).unwrap();
    let alone = folder.say(&format!("{RUN} {line}")).exits(0).object();
    assert_eq!(object["metrics"], alone["metrics"], "the same bits");
}

#[test]
fn data_that_rank_0_alone_has_are_brought_to_the_others() {
    let folder = hosts_named(["a", "b", "c"]);
    ["a/test", "test"].into_iter().for_each(|place| std::fs::create_dir(folder.path(place)).unwrap());
    folder.write("a/test/more.tsv", "1\t1\t5\n2\t3\t1\n");
    ["b", "c"]
        .into_iter()
        .for_each(|host| std::fs::remove_file(folder.path(host).join("ratings.tsv")).unwrap());
    let line = "--epochs 3 --test test/*.tsv";
    let ended = ends([0, 1, 2].map(|rank| start(&folder, rank, &format!("{line} --json"))));
    assert!(ended.iter().all(|rank| rank.status.success()), "{}", said(&ended[1]));
    let object: serde_json::Value = serde_json::from_slice(&ended[0].stdout).unwrap();
    std::fs::copy(folder.path("a/ratings.tsv"), folder.path("ratings.tsv")).unwrap();
    folder.write("test/more.tsv", folder.text("a/test/more.tsv"));
    let alone = folder.say(&format!("{RUN} {line} --json")).exits(0).object();
    assert_eq!(object["metrics"], alone["metrics"], "the same bits");
    let ended = ends([0, 1, 2].map(|rank| start(&folder, rank, line)));
    assert!(said(&ended[0]).contains("of data to 2 ranks that lack the files"), "{}", said(&ended[0]));
}

#[test]
fn another_copy_of_the_data_is_refused_with_its_host() {
    let folder = hosts();
    let ratings = folder.text("b/ratings.tsv") + "1\t1\t1\n";
    folder.write("b/ratings.tsv", ratings);
    let ended = ends([0, 1].map(|rank| start(&folder, rank, "--epochs 2")));
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    for rank in &ended {
        let said = said(rank);
        assert_eq!(rank.status.code(), Some(2), "{said}");
        assert!(
            said.contains(&format!("rank 1 on the host {}", host.trim())) && said.contains("same copy"),
            "{said}"
        );
    }
}
