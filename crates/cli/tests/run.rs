//! Other machines: here folders of this one, into which a script logs in.

mod logins;

use crate::common::{Folder, Running, addresses};
use dunlin::comm::time::sleep;
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;

/// Stands for ssh: the machine NAME is the folder home-NAME.
const LOGIN: &str = "test \"$1\" != gone && test ! -e \"down-$1\" || { echo 'no route to host' >&2; exit 255; }\n\
    mkdir -p home-$1 && cd home-$1 && HOME=$PWD exec sh -c \"$2\"\n";

/// A folder with three workers on two machines and ratings outside the folder that the program is started in.
fn folder() -> Folder {
    let folder = Folder::new();
    let ports = addresses(3).into_iter().map(|address| address.replace("127.0.0.1:", ""));
    let ports: Vec<String> = ports.collect();
    let hosts =
        format!("localhost:{}\nme@localhost:{}  # another\nlocalhost:{}\n", ports[0], ports[1], ports[2]);
    let ratings: String =
        (0..900).map(|at| format!("u{}\ti{}\t{}\n", at % 90, at % 31, 1 + at % 5)).collect();
    folder.write("login.sh", LOGIN).write("hosts.txt", hosts).write("r.tsv", ratings);
    folder
}

#[test]
fn a_run_on_other_machines_comes_back_and_leaves_nothing_there() {
    let folder = folder();
    let train = format!(
        "train mf --train {} --epochs 6 --strategy rotation --lanes 3",
        folder.path("r.tsv").display()
    );
    folder.say(&format!("{train} --quiet --out here")).exits(0);
    let line = format!("run --hosts hosts.txt --ssh sh@login.sh -- {train} --out there");
    let arguments: Vec<String> = line.split(' ').map(|word| word.replace('@', " ")).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let ran = folder.run(&arguments).exits(0);
    assert!(ran.err.contains("to 2 machines") && ran.out.contains("train_rmse"), "{ran}");
    let model = |out: &str| std::fs::read(folder.path(out).join("model.safetensors")).unwrap();
    assert_eq!(model("here"), model("there"), "{ran}");
    for home in ["home-localhost", "home-me@localhost"] {
        let left = std::fs::read_dir(folder.path(home).join(".cache/dunlin")).unwrap().flatten();
        let left: Vec<String> = left.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        assert!(matches!(&left[..], [program] if program.starts_with("program-")), "{left:?}");
    }
    folder.run(&arguments).exits(2).tells(&["there: this directory already contains a run", "--resume"]);
}

/// Starts `train ...` on the machines of `folder`.
fn begin(folder: &Folder, train: &str) -> Running {
    let start = ["run", "--hosts", "hosts.txt", "--ssh", "sh login.sh", "--"];
    folder.start(&[&start[..], &train.split(' ').collect::<Vec<_>>()].concat())
}

const LONG: &str = "train mf --train r.tsv --epochs 1000000 --slow random:1:5 --out there";

#[test]
fn an_interrupt_here_saves_the_run_there_also_after_a_loss() {
    let folder = folder();
    let mut running = begin(&folder, &LONG.replace("--out", "--resume --out"));
    running.until_said("epoch    3 ");
    kill_process(find(&folder, 2), Signal::KILL).unwrap();
    running.until_said("hosts:hosts.txt 2 workers");
    running.signal(Signal::INT);
    let ran = running.end().exits(3).tells(&["interrupted after epoch", "--resume"]);
    assert!(folder.path("there/checkpoints").is_dir(), "{ran}");
    let ran = begin(&folder, "train --out there --resume --seconds 1").end().exits(0);
    assert!(ran.err.contains("hosts:hosts.txt 3 workers"), "{ran}");
}

#[test]
fn a_lost_rank_0_ends_the_run_only_if_asked_to() {
    let folder = folder();
    let mut running = begin(&folder, &format!("{LONG} --checkpoint-epochs 1 --elastic off"));
    running.until_said("epoch    3 ");
    kill_process(find(&folder, 0), Signal::KILL).unwrap();
    running.end().exits(4).tells(&["rank 0 at localhost failed", "resume with --out there --resume"]);
    assert!(folder.path("there/checkpoints").is_dir());
}

/// The first machine goes with all that it has: what was fetched before is gone on with by the others.
#[test]
fn the_others_go_on_if_the_first_machine_is_lost() {
    let folder = folder();
    let hosts = folder.text("hosts.txt").lines().rev().collect::<Vec<_>>().join("\n");
    let hosts = hosts.replacen("localhost", "other@localhost", 1);
    folder.write("hosts.txt", hosts);
    let mut running = begin(&folder, &format!("{LONG} --checkpoint-epochs 1"));
    running.until("a copy of a checkpoint", |_| folder.path("there/checkpoints").is_dir().then_some(()));
    sleep(Duration::from_millis(500)); // for all of it
    folder.write("down-other@localhost", "");
    kill_process(find(&folder, 0), Signal::KILL).unwrap();
    running.until_said("rank 0 at other@localhost failed; resuming from checkpoint epochs-");
    running.until_said("hosts:hosts.txt 2 workers");
    running.signal(Signal::INT);
    running.end().exits(3).tells(&["interrupted"]);
}

/// The process of rank `rank` on one of these machines.
fn find(folder: &Folder, rank: usize) -> Pid {
    let wanted = format!("--rank\0{rank}\0");
    let place = folder.root().to_string_lossy().into_owned();
    let numbers = std::fs::read_dir("/proc").unwrap().flatten();
    let mut numbers = numbers.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_it = |number: &i32| {
        let line = std::fs::read_to_string(format!("/proc/{number}/cmdline")).unwrap_or_default();
        let at = std::fs::read_link(format!("/proc/{number}/cwd")).unwrap_or_default();
        line.contains(&wanted) && at.to_string_lossy().starts_with(&place)
    };
    numbers.find(is_it).and_then(Pid::from_raw).unwrap()
}

#[test]
fn a_lost_rank_is_started_again_and_joins_also_from_an_empty_machine() {
    let folder = folder();
    let mut running = begin(&folder, LONG);
    running.until_said("epoch    3 ");
    kill_process(find(&folder, 1), Signal::KILL).unwrap();
    std::fs::remove_dir_all(folder.path("home-me@localhost/.cache")).unwrap(); // a new machine of this name
    running.until_said("hosts:hosts.txt 2 workers");
    running.until_said("cluster membership changed");
    running.until("three workers", |running| {
        (running.stderr().matches("hosts:hosts.txt 3 workers").count() == 2).then_some(())
    });
    running.signal(Signal::INT);
    running.end().exits(3).tells(&["interrupted"]);
}

#[test]
fn what_cannot_be_run_there_is_refused_before() {
    let folder = folder();
    folder.write("gone.txt", "localhost\ngone\n");
    let run = |hosts: &str, words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        folder.run(&[&["run", "--hosts", hosts, "--ssh", "sh login.sh", "--"][..], &words].concat()).exits(2)
    };
    run("gone.txt", "train mf --train r.tsv").tells(&["gone: no route to host"]);
    run("hosts.txt", "train mf --train lost.tsv").tells(&["lost.tsv"]);
    run("hosts.txt", "train mf --train r.tsv --rank 1").tells(&["--rank", "remove them"]);
    run("hosts.txt", "show there").tells(&["--hosts supports only `train`"]);
    run("none.txt", "train mf --train r.tsv").tells(&["none.txt"]);
}

#[test]
fn the_doctor_says_what_is_wrong_with_machines() {
    let folder = folder();
    let look = |hosts: &str| folder.run(&["doctor", "--hosts", hosts, "--ssh", "sh login.sh"]);
    let ran = look("hosts.txt").exits(0);
    assert!(ran.out.contains("Mbit/s") && ran.out.ends_with("\nno problems found\n"), "{ran}");
    assert_eq!(ran.out.matches("\nlocalhost:").count(), 3, "{ran}");
    let left = std::fs::read_dir(folder.path("home-localhost/.cache/dunlin")).unwrap().count();
    assert_eq!(left, 1, "the program stays, and nothing else");

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    folder.write("ill.txt", format!("{}gone\nme@localhost:{port}\n", folder.text("hosts.txt")));
    let ran = look("ill.txt").exits(2).tells(&["2 problems with these machines"]);
    assert!(ran.out.contains("- gone: no route to host"), "{ran}");
    assert!(ran.out.contains(&format!("cannot listen at 127.0.0.1:{port}: another program uses")), "{ran}");
}
