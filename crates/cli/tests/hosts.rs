//! Tests of hosts without a shared disk. Each simulated host has its own directory.

use crate::common::{TIMEOUT_SECONDS, TestDir, addresses};
use dunlin::comm::time::{Clock, sleep};
use rustix::process::{Pid, Signal, kill_process};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

const RUN: &str = "train mf --train ratings.tsv --set rate=0.001 --lanes 4";

/// Creates directories for two hosts, each with the same ratings and the same host file of free addresses.
fn hosts() -> TestDir {
    hosts_named(["a", "b"])
}

fn hosts_named<const N: usize>(names: [&str; N]) -> TestDir {
    let dir = TestDir::new();
    let host_list = addresses(N).join("\n");
    let mut rng = dunlin::rng::stream(7, "hosts", &[]);
    let ratings: String =
        (0..3000).map(|_| format!("{}\t{}\t{}\n", rng.below(200), rng.below(50), 1 + rng.below(5))).collect();
    for host in names {
        std::fs::create_dir(dir.path(host)).unwrap();
        dir.write(&format!("{host}/hosts.txt"), &host_list).write(&format!("{host}/ratings.tsv"), &ratings);
    }
    dir
}

fn start(dir: &TestDir, rank: usize, extra_flags: &str) -> Child {
    start_command(dir, rank, &format!("{RUN} {extra_flags}"))
}

fn start_command(dir: &TestDir, rank: usize, command: &str) -> Child {
    Command::new(env!("CARGO_BIN_EXE_dunlin"))
        .args(format!("{command} --cluster hosts:hosts.txt --rank {rank}").split_whitespace())
        .current_dir(dir.path(["a", "b", "c"][rank]))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits for all ranks to exit.
fn wait_all<const N: usize>(ranks: [Child; N]) -> [Output; N] {
    ranks.map(|rank| rank.wait_with_output().unwrap())
}

/// Waits until rank 0 has logged epoch 3 to the run directory `o`.
fn wait_for_epoch_3(dir: &TestDir) {
    let events = dir.path("a/o/events.jsonl");
    let clock = Clock::start();
    while !std::fs::read_to_string(&events).unwrap_or_default().contains("\"epochs\":3,") {
        assert!(clock.now().seconds() < TIMEOUT_SECONDS, "timed out waiting for epoch 3");
        sleep(Duration::from_millis(5));
    }
}

fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn rank_0_saves_and_resumes_the_run() {
    let dir = hosts();
    let ranks = [0, 1].map(|rank| start(&dir, rank, "--epochs 100000 --slow random:1:20 --out o"));
    wait_for_epoch_3(&dir);
    kill_process(Pid::from_child(&ranks[1]), Signal::TERM).unwrap(); // signaling any rank stops all
    let outputs = wait_all(ranks);
    assert_eq!(
        [&outputs[0], &outputs[1]].map(|rank| rank.status.code()),
        [Some(3); 2],
        "{}",
        stderr_of(&outputs[0])
    );
    assert!(!dir.path("b/o").exists(), "only rank 0 may write a run directory");
    let name = std::fs::read_dir(dir.path("a/o/checkpoints")).unwrap().next().unwrap().unwrap().file_name();
    let completed_epochs: usize = name.to_string_lossy()[7..13].parse().unwrap();
    let line = format!("--epochs {} --json", completed_epochs + 2);
    let outputs = wait_all([0, 1].map(|rank| start(&dir, rank, &format!("{line} --out o --resume"))));
    assert!(outputs[0].status.success(), "{}", stderr_of(&outputs[0]));
    let events = dir.text("a/o/events.jsonl");
    assert!(events.contains(&format!("\"resumed_epochs\":{completed_epochs}")), "{events}");
    let outcome: serde_json::Value = serde_json::from_slice(&outputs[0].stdout).unwrap();
    std::fs::copy(dir.path("a/ratings.tsv"), dir.path("ratings.tsv")).unwrap();
    let reference = dir.run_line(&format!("{RUN} {line}")).assert_exit(0).json();
    assert_eq!(outcome["metrics"], reference["metrics"], "the metrics must be identical");
}

#[test]
fn nested_directories_of_text_are_read_from_a_local_or_a_staged_copy() {
    let dir = hosts_named(["a", "b", "c"]);
    for (root, index) in [".", "a", "b"].into_iter().flat_map(|root| (0..12).map(move |index| (root, index)))
    {
        let (class, text) = [("ham", "see you at lunch"), ("spam", "win a boat")][index % 2];
        std::fs::create_dir_all(dir.path(&format!("{root}/mail/{class}"))).unwrap();
        dir.write(&format!("{root}/mail/{class}/{index}.txt"), format!("{text} word{}", index % 5));
    }
    for flags in ["", "--documents lines"] {
        let command = format!("train softmax --train mail --test mail --lanes 3 --epochs 3 --json {flags}");
        let outputs = wait_all([0, 1, 2].map(|rank| start_command(&dir, rank, &command)));
        outputs.iter().for_each(|rank| assert!(rank.status.success(), "{}", stderr_of(rank)));
        let outcome: serde_json::Value = serde_json::from_slice(&outputs[0].stdout).unwrap();
        assert_eq!(outcome["metrics"], dir.run_line(&command).assert_exit(0).json()["metrics"]);
    }
}

#[test]
fn data_on_rank_0_is_staged_to_other_hosts() {
    let dir = hosts_named(["a", "b", "c"]);
    ["a/test", "test"].into_iter().for_each(|path| std::fs::create_dir(dir.path(path)).unwrap());
    dir.write("a/test/more.tsv", "1\t1\t5\n2\t3\t1\n");
    ["b", "c"].into_iter().for_each(|host| std::fs::remove_file(dir.path(host).join("ratings.tsv")).unwrap());
    let line = "--epochs 3 --test test/*.tsv";
    let outputs = wait_all([0, 1, 2].map(|rank| start(&dir, rank, &format!("{line} --json"))));
    assert!(outputs.iter().all(|rank| rank.status.success()), "{}", stderr_of(&outputs[1]));
    let outcome: serde_json::Value = serde_json::from_slice(&outputs[0].stdout).unwrap();
    std::fs::copy(dir.path("a/ratings.tsv"), dir.path("ratings.tsv")).unwrap();
    dir.write("test/more.tsv", dir.text("a/test/more.tsv"));
    let reference = dir.run_line(&format!("{RUN} {line} --json")).assert_exit(0).json();
    assert_eq!(outcome["metrics"], reference["metrics"], "the metrics must be identical");
    let outputs = wait_all([0, 1, 2].map(|rank| start(&dir, rank, line)));
    assert!(
        stderr_of(&outputs[0]).contains("of data to 2 ranks that lack the files"),
        "{}",
        stderr_of(&outputs[0])
    );
}

/// Starts a rank of a launcher that sets `variables`, which are `NAME=VALUE` pairs. Rank 0 listens at `address`.
fn start_launched(dir: &TestDir, address: &str, variables: &str, extra_flags: &str) -> Child {
    let (host, port) = address.rsplit_once(':').unwrap();
    Command::new(env!("CARGO_BIN_EXE_dunlin"))
        .args(format!("{RUN} --cluster env --quiet {extra_flags}").split_whitespace())
        .envs(variables.split(' ').filter_map(|pair| pair.split_once('=')))
        .envs([("MASTER_ADDR", host), ("MASTER_PORT", port)])
        .current_dir(dir.path("a"))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

#[test]
fn rank_of_another_slurm_step_is_rejected() {
    let (dir, address) = (hosts(), addresses(1).remove(0));
    let start = |step: usize, rank: usize| {
        let variables =
            format!("SLURM_JOB_ID=9 SLURM_STEP_ID={step} SLURM_PROCID={rank} SLURM_STEP_NUM_TASKS=2");
        start_launched(&dir, &address, &variables, "--epochs 2")
    };
    let leader = start(0, 0);
    let [stranger] = wait_all([start(1, 1)]);
    assert!(stderr_of(&stranger).contains("step 9.1, but this run is step 9.0"), "{}", stderr_of(&stranger));
    for rank in wait_all([leader, start(0, 1)]) {
        assert!(rank.status.success(), "{}", stderr_of(&rank));
    }
}

/// A Kubernetes Job replaces an evicted pod only if it does not exit with code 0.
#[test]
fn launched_rank_that_leaves_exits_as_interrupted() {
    let (dir, address) = (hosts(), addresses(1).remove(0));
    let flags = "--epochs 100000 --slow random:1:20 --min-workers 1 --out o";
    let [leader, worker] =
        [0, 1].map(|rank| start_launched(&dir, &address, &format!("RANK={rank} WORLD_SIZE=2"), flags));
    let clock = Clock::start();
    let wait_for_workers = |workers: usize| loop {
        let events = std::fs::read_to_string(dir.path("a/o/events.jsonl")).unwrap_or_default();
        let latest_run = events.rsplit(r#""event":"started""#).next().unwrap();
        if latest_run.contains(&format!(r#""workers":{workers},"#)) && latest_run.contains("evaluated") {
            break;
        }
        assert!(clock.now().seconds() < TIMEOUT_SECONDS, "timed out waiting for {workers} workers: {events}");
        sleep(Duration::from_millis(5));
    };
    wait_for_workers(2);
    kill_process(Pid::from_child(&worker), Signal::TERM).unwrap();
    let [worker] = wait_all([worker]);
    wait_for_workers(1);
    kill_process(Pid::from_child(&leader), Signal::TERM).unwrap();
    let [leader] = wait_all([leader]);
    assert_eq!([worker.status.code(), leader.status.code()], [Some(3); 2], "{}", stderr_of(&worker));
    assert!(stderr_of(&worker).contains("has left the run"), "{}", stderr_of(&worker));
}

#[test]
fn a_worker_explains_how_to_resume_after_the_leader_fails() {
    let dir = hosts();
    let ranks = [0, 1].map(|rank| start(&dir, rank, "--epochs 100000 --slow random:1:20 --out o"));
    wait_for_epoch_3(&dir);
    kill_process(Pid::from_child(&ranks[0]), Signal::KILL).unwrap();
    let [_, worker] = wait_all(ranks);
    assert_eq!(worker.status.code(), Some(4), "{}", stderr_of(&worker));
    assert!(stderr_of(&worker).contains("run the same command with --resume"), "{}", stderr_of(&worker));
}

#[test]
fn mismatched_data_is_rejected_with_the_host_name() {
    let dir = hosts();
    let ratings = dir.text("b/ratings.tsv") + "1\t1\t1\n";
    dir.write("b/ratings.tsv", ratings);
    let outputs = wait_all([0, 1].map(|rank| start(&dir, rank, "--epochs 2")));
    let host = dunlin_os::process::host_name();
    for rank in &outputs {
        let stderr = stderr_of(rank);
        assert_eq!(rank.status.code(), Some(2), "{stderr}");
        assert!(
            stderr.contains(&format!("rank 1 on the host {host}")) && stderr.contains("must be identical"),
            "{stderr}"
        );
    }
}
