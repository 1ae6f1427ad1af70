//! Tests of `dunlin run --hosts`. The remote hosts are local directories, reached through a script that
//! replaces SSH.

mod jobs;
mod local;
mod logins;
mod torchrun;

use crate::common::{RunningProcess, TIMEOUTS_VARIABLE, TestDir, addresses, processes};
use rustix::process::{Pid, Signal, kill_process};
use std::path::PathBuf;

/// A shell script that replaces `ssh` and maps the host NAME to the directory home-NAME.
const LOGIN_SCRIPT: &str = "test \"$1\" != gone && test ! -e \"down-$1\" || { echo 'no route to host' >&2; exit 255; }\n\
    mkdir -p home-$1 && cd home-$1 && HOME=$PWD exec sh -c \"$2\"\n";

/// Creates a directory with ratings and a host file for three workers on two hosts. The ratings are outside
/// the hosts' directories.
fn test_dir() -> TestDir {
    let dir = TestDir::new();
    let ports = addresses(3).into_iter().map(|address| address.replace("127.0.0.1:", ""));
    let ports: Vec<String> = ports.collect();
    let hosts =
        format!("localhost:{}\nme@localhost:{}  # another\nlocalhost:{}\n", ports[0], ports[1], ports[2]);
    let ratings: String =
        (0..900).map(|index| format!("u{}\ti{}\t{}\n", index % 90, index % 31, 1 + index % 5)).collect();
    dir.write("login.sh", LOGIN_SCRIPT).write("hosts.txt", hosts).write("r.tsv", ratings);
    dir
}

#[test]
fn remote_run_is_downloaded_and_cleaned_up() {
    let dir = test_dir();
    let train =
        format!("train mf --train {} --epochs 6 --strategy rotation --lanes 3", dir.path("r.tsv").display());
    dir.run_line(&format!("{train} --quiet --out here")).assert_exit(0);
    let line = format!("run --hosts hosts.txt --ssh sh@login.sh -- {train} --out there");
    let arguments: Vec<String> = line.split(' ').map(|word| word.replace('@', " ")).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let output = dir.run(&arguments).assert_exit(0);
    assert!(output.err.contains("to 2 machines") && output.out.contains("train_rmse"), "{output}");
    assert_eq!(dir.model("here"), dir.model("there"), "{output}");
    for home in ["home-localhost", "home-me@localhost"] {
        let remaining = std::fs::read_dir(dir.path(home).join(".cache/dunlin")).unwrap().flatten();
        let remaining: Vec<String> =
            remaining.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        std::assert_matches!(&remaining[..], [program] if program.starts_with("program-"));
    }
    dir.run(&arguments)
        .assert_exit(2)
        .assert_error(&["there: this directory already contains a run", "--resume"]);
    let recorded: serde_json::Value = serde_json::from_str(&dir.text("there/run.json")).unwrap();
    assert_eq!(recorded["train"], dir.path("r.tsv").to_str().unwrap());
}

/// Starts the `train` command on the hosts of `dir`.
fn start_remote(dir: &TestDir, train: &str) -> RunningProcess {
    start_remote_with_timeouts(dir, train, "")
}

fn start_remote_with_timeouts(dir: &TestDir, train: &str, timeouts: &str) -> RunningProcess {
    let start = ["run", "--hosts", "hosts.txt", "--ssh", "sh login.sh", "--"];
    dir.start_with_env(
        &[&start[..], &train.split(' ').collect::<Vec<_>>()].concat(),
        &[(TIMEOUTS_VARIABLE, timeouts)],
    )
}

const ENDLESS_RUN: &str = "train mf --train r.tsv --epochs 1000000 --slow random:1:5 --out there";

#[test]
fn interrupt_saves_the_remote_run_after_a_worker_failure() {
    let dir = test_dir();
    let mut running = start_remote(&dir, &ENDLESS_RUN.replace("--out", "--resume --out"));
    running.wait_for_stderr("epoch    3 ");
    kill_process(find_rank(&dir, 2), Signal::KILL).unwrap();
    running.wait_for_stderr("hosts.txt 2 workers");
    running.signal(Signal::INT);
    let output = running.wait().assert_exit(3).assert_error(&["interrupted after epoch", "--resume"]);
    assert!(dir.path("there/checkpoints").is_dir(), "{output}");
    let output = start_remote(&dir, "train --out there --resume --seconds 1").wait().assert_exit(0);
    assert!(output.err.contains("hosts.txt 3 workers"), "{output}");
}

#[test]
fn leader_failure_ends_the_run_with_elastic_off() {
    let dir = test_dir();
    let mut running = start_remote(&dir, &format!("{ENDLESS_RUN} --checkpoint-epochs 1 --elastic off"));
    running.wait_for_stderr("epoch    3 ");
    kill_process(find_rank(&dir, 0), Signal::KILL).unwrap();
    running
        .wait()
        .assert_exit(4)
        .assert_error(&["rank 0 at localhost failed", "resume with --out there --resume"]);
    assert!(dir.path("there/checkpoints").is_dir());
}

/// Starts an endless run with `flags`, and calls `change` once a checkpoint has been downloaded. The first host then becomes
/// unreachable with all of its files.
fn lose_first_host(dir: &TestDir, flags: &str, change: impl FnOnce()) -> RunningProcess {
    let hosts = dir.text("hosts.txt").lines().rev().collect::<Vec<_>>().join("\n");
    dir.write("hosts.txt", hosts.replacen("localhost", "other@localhost", 1));
    let train = format!("{ENDLESS_RUN} --checkpoint-epochs 1{flags}");
    let mut running = start_remote_with_timeouts(dir, &train, "download_interval=0.5");
    running.wait_for("a downloaded checkpoint", |_| dunlin::checkpoint::last(&dir.path("there")));
    change();
    running.wait_for("the download to finish", |_| (!dir.path("there/.download.tmp").exists()).then_some(()));
    dir.write("down-other@localhost", "");
    // Kill the agent before rank 0, which it would restart, and the connection last.
    for pattern in ["{\"Run\"", " --rank 0 ", "ReadLog"] {
        let is_on_host = |line: &str| line.contains("/home-other@localhost/") && line.contains(pattern);
        let _ = find_process(dir, is_on_host).map(|pid| kill_process(pid, Signal::KILL)); // it may have exited
    }
    running
}

#[test]
fn surviving_hosts_resume_after_the_leader_host_fails_even_if_the_parent_is_no_longer_current() {
    let dir = test_dir();
    let promote = |seed: u32| {
        dir.run_line(&format!("train mf --train r.tsv --epochs 1 --seed {seed} --out v{seed}"))
            .assert_exit(0);
        dir.run_line(&format!("promote v{seed} registry")).assert_exit(0);
    };
    promote(1);
    let parent = format!(" --from {}", dir.path("registry").display());
    assert_fails_over(lose_first_host(&dir, &parent, || promote(2)));
}

#[test]
fn surviving_hosts_resume_after_the_leader_host_fails() {
    assert_fails_over(lose_first_host(&test_dir(), "", || ()));
}

/// Asserts that the other hosts resume from the last downloaded checkpoint.
fn assert_fails_over(mut running: RunningProcess) {
    running.wait_for_stderr("rank 0 at other@localhost failed; resuming from checkpoint epochs-");
    running.wait_for_stderr("hosts.txt 2 workers");
    running.signal(Signal::INT);
    running.wait().assert_exit(3).assert_error(&["interrupted"]);
}

#[test]
fn surviving_hosts_do_not_resume_with_changed_test_data() {
    let dir = test_dir();
    dir.write("test.tsv", "u1\ti1\t3\n");
    let running = lose_first_host(&dir, " --test test.tsv", || _ = dir.write("test.tsv", "u2\ti2\t1\n"));
    running.wait().assert_exit(4).assert_error(&["the local input files have changed"]);
}

/// Returns the process ID of `rank` on the hosts of `dir`.
fn find_rank(dir: &TestDir, rank: usize) -> Pid {
    find_process(dir, |line| line.contains(&format!(" --rank {rank} "))).unwrap()
}

/// Returns a process of the uploaded executable whose command line `matches`.
fn find_process(dir: &TestDir, matches: impl Fn(&str) -> bool) -> Option<Pid> {
    let dir_name = format!("/{}/", dir.root().file_name().unwrap().to_string_lossy());
    let is_match = |process: &processes::Process| {
        let line = process.command_line();
        line.split(' ').next().is_some_and(|program| program.contains(&dir_name)) && matches(&line)
    };
    processes::all().into_iter().find(is_match).map(|process| process.pid)
}

/// Returns the files called `name` in the working directories of all jobs on the hosts of `dir`.
fn remote_files(dir: &TestDir, name: &str) -> Vec<PathBuf> {
    let list =
        |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().map(|entry| entry.unwrap().path());
    let work_dirs = list(dir.root().into()).flat_map(|home| list(home.join(".cache/dunlin")));
    work_dirs.map(|work_dir| work_dir.join(name)).filter(|file| file.exists()).collect()
}

#[test]
fn failed_rank_is_restarted_on_a_fresh_host() {
    let dir = test_dir();
    let mut running = start_remote(&dir, ENDLESS_RUN);
    running.wait_for_stderr("epoch    3 ");
    kill_process(find_rank(&dir, 1), Signal::KILL).unwrap();
    // Simulate a fresh host with the same name.
    std::fs::remove_dir_all(dir.path("home-me@localhost/.cache")).unwrap();
    running.wait_for_stderr("hosts.txt 2 workers");
    running.wait_for_stderr("cluster membership changed");
    running.wait_for("three workers", |running| {
        (running.stderr().matches("hosts.txt 3 workers").count() == 2).then_some(())
    });
    running.signal(Signal::INT);
    running.wait().assert_exit(3).assert_error(&["interrupted"]);
}

#[test]
fn invalid_remote_runs_are_rejected_before_starting() {
    let dir = test_dir();
    dir.write("gone.txt", "localhost\ngone\n");
    let run = |hosts: &str, arguments: &str| {
        let arguments: Vec<&str> = arguments.split(' ').collect();
        dir.run(&[&["run", "--hosts", hosts, "--ssh", "sh login.sh", "--"][..], &arguments].concat())
            .assert_exit(2)
    };
    run("gone.txt", "train mf --train r.tsv").assert_error(&["gone: no route to host"]);
    run("hosts.txt", "train mf --train lost.tsv").assert_error(&["lost.tsv"]);
    run("hosts.txt", "train mf --train r.tsv --rank 1").assert_error(&["--rank", "remove them"]);
    run("hosts.txt", "show there").assert_error(&["--hosts supports only `train`"]);
    run("none.txt", "train mf --train r.tsv").assert_error(&["none.txt"]);
}

#[test]
fn doctor_reports_host_problems() {
    let dir = test_dir();
    let doctor = |hosts: &str| dir.run(&["doctor", "--hosts", hosts, "--ssh", "sh login.sh"]);
    let output = doctor("hosts.txt").assert_exit(0);
    assert!(output.out.contains("Mbit/s") && output.out.ends_with("\nno problems found\n"), "{output}");
    assert_eq!(output.out.matches("\nlocalhost:").count(), 3, "{output}");
    let remaining = std::fs::read_dir(dir.path("home-localhost/.cache/dunlin")).unwrap().count();
    assert_eq!(remaining, 1, "only the cached executable may remain");

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    dir.write("faulty.txt", format!("{}gone\nme@localhost:{port}\n", dir.text("hosts.txt")));
    let output = doctor("faulty.txt").assert_exit(2).assert_error(&["2 problems with these machines"]);
    assert!(output.out.contains("- gone: no route to host"), "{output}");
    assert!(
        output.out.contains(&format!("cannot listen at 127.0.0.1:{port}: another program uses")),
        "{output}"
    );
}
