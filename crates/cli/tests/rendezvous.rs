//! Tests of rendezvous without a host list: ranks started by a launcher, and hosts that join dynamically.

mod admission;
mod etcd_security;
mod failover;
mod storage_coordinator;

use crate::common::etcd::Etcd;
use crate::common::{ProcessOutput, RunningProcess, TestDir, addresses};
use rustix::process::{Signal, test_kill_process};

const RUN: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 6 --set rate=0.001 --epochs 24 --strategy rotation";

#[test]
fn launcher_combines_processes_into_one_run() {
    let dir = TestDir::new();
    let output = dir.run_line(&format!("run -n 3 -- dunlin {RUN} --json")).assert_exit(0);
    let object = output.json();
    assert_eq!(object["workers"], 3, "{output}");
    let reference = dir.run_line(&format!("{RUN} --json")).assert_exit(0).json();
    assert_eq!(object["metrics"], reference["metrics"]);
    let output = dir.run_line(&format!("run -n 2 -- train {}", &RUN[6..])).assert_exit(0);
    assert!(output.err.contains("rank 0 of 2 according to the environment"), "{output}");
}

#[test]
fn launcher_supervises_arbitrary_commands() {
    let dir = TestDir::new();
    let script = "echo $RANK of $WORLD_SIZE at $MASTER_ADDR; touch $RANK; test $RANK = 1 || exec sleep 100
        until test -e 0 && test -e 2; do sleep 0.05; done; exit 7";
    let output = dir.run(&["run", "-n", "3", "--", "sh", "-c", script]).assert_exit(7);
    assert!(output.err.contains("rank 1 exited (exit status: 7); stopping the other ranks"), "{output}");
    let mut lines: Vec<&str> = output.out.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["0 of 3 at 127.0.0.1", "1 of 3 at 127.0.0.1", "2 of 3 at 127.0.0.1"]);
    // No rank is stopped while enough ranks remain. Rank 0 waits until the launcher has logged both failures.
    let script = "test $RANK = 0 || exit 3
        until test $(cat .*.err | grep -c 'status: 3') = 2; do sleep 0.05; done";
    let output = dir.run(&["run", "-n", "3", "--least", "1", "--", "sh", "-c", script]).assert_exit(0);
    assert_eq!(
        output.err.matches("exited (exit status: 3); the other ranks continue").count(),
        2,
        "{output}"
    );
    let script = "test $RANK = 0 || exit 3; exec sleep 100";
    dir.run(&["run", "-n", "3", "--least", "2", "--", "sh", "-c", script]).assert_exit(3);
    // With --replace, a killed rank is replaced, but a rank that exits with an error is not.
    let script = "if test $RANK = 1; then
            if test -e again; then exit 8; fi; touch again; kill -9 $$
        fi
        until grep -q 'status: 8' .*.err; do sleep 0.05; done";
    let output =
        dir.run(&["run", "-n", "3", "--least", "1", "--replace", "--", "sh", "-c", script]).assert_exit(0);
    assert_eq!(output.err.matches("starting a replacement").count(), 1, "{output}");
    assert_eq!(output.err.matches("(exit status: 8); the other ranks continue").count(), 1, "{output}");
    dir.run(&["run", "-n", "1", "--", "no-such-program"])
        .assert_exit(2)
        .assert_error(&["cannot start no-such-program"]);

    let mut running = dir.start(&["run", "-n", "2", "--", "sleep", "100"]);
    let children = running.wait_for_children(2);
    let mut other = dir.start(&["run", "-n", "1", "--", "sleep", "100"]);
    other.wait_for_children(1);
    running.signal(Signal::KILL);
    other.wait_for("the ranks to exit with their launcher", |_| {
        children.iter().all(|child| test_kill_process(*child).is_err()).then_some(())
    });
    other.signal(Signal::TERM);
    assert_eq!(other.wait().code, Some(143));
}

#[test]
fn hosts_join_and_a_standby_replaces_a_failed_host() {
    let dir = TestDir::new();
    dir.run_line(&format!("{RUN} --quiet --out alone")).assert_exit(0);
    let address = &addresses(1)[0];
    let slow = "--slow random:1:40 --checkpoint-epochs 1";
    let line = format!("{RUN} {slow} --cluster join:{address} --workers 3 --min-workers 2 --out joined");
    let mut first = dir.start_with_timeouts(&line, "rendezvous_log_delay=0.01");
    first.wait_for_stderr("waiting for the other hosts to join: 1 of 3 ranks connected");
    let second = dir.start_line(&line);
    first.wait_for_stderr(" 2 workers");
    let third = dir.start_line(&line);
    first.wait_for_stderr(" 3 workers");
    let mut standby = dir.start_with_timeouts(&line, "rendezvous_log_delay=0.01");
    standby.wait_for_stderr("the cluster is full; waiting on standby");
    second.signal(Signal::KILL);
    first.wait_for("the standby to join", |first| {
        (first.stderr().matches(" 3 workers").count() == 2).then_some(())
    });
    standby.signal(Signal::TERM);
    let standby = standby.wait().assert_exit(0);
    assert!(standby.err.contains("this rank has left the run, which continues"), "{standby}");
    let [first, third] = [first, third].map(|host| host.wait().assert_exit(0));
    assert!(
        first.err.contains("cluster membership changed") && third.err.contains("rank 0 has"),
        "{first}\n{third}"
    );
    assert!(dir.model("alone") == dir.model("joined"), "the models differ: {first}");
}

#[test]
fn invalid_join_options_are_explained() {
    let dir = TestDir::new();
    let train = "train mf --train sample:ratings --cluster";
    for (line, message) in [
        ("env", "no launcher detected"),
        ("join:host-a", "set the number of workers with --workers N"),
        ("join:host-a:x --workers 2", "expected join:HOST:PORT"),
        ("join: --workers 2", "expected join:HOST:PORT"),
        ("join:127.0.0.1:7000 --workers 2 --min-workers 3", "'3' for --min-workers: expected 1 to 2"),
    ] {
        dir.run_line(&format!("{train} {line}")).assert_exit(2).assert_error(&[message]);
    }
    let output = dir.run_line(&format!("{train} join:192.0.2.1:7000 --workers 2"));
    output.assert_exit(1).assert_error(&["require TLS with a shared secret; pass --token-file"]);
}

#[test]
fn leader_fails_over_with_etcd() {
    let dir = TestDir::new();
    let Some(mut etcd) = Etcd::start(&dir) else {
        eprintln!("SKIPPED: leader failover: etcd is not installed (Debian: etcd-server)");
        return;
    };
    dir.run_line(&format!("{RUN} --quiet --out alone")).assert_exit(0);
    let line = format!(
        "{RUN} --slow random:1:40 --checkpoint-epochs 1 --cluster join --coordinator {}/test --workers 3 --out shared",
        etcd.url()
    );
    let mut hosts: Vec<RunningProcess> = (0..3).map(|_| etcd.start_client(&dir, &line, "")).collect();
    // Only rank 0 logs epochs.
    let (first, others) = hosts.split_first_mut().unwrap();
    let leader = first.wait_for("training to start", |first| {
        std::iter::once(first).chain(&*others).position(|host| host.stderr().contains("epoch    3 "))
    });
    etcd.kill(0);
    hosts.remove(leader).signal(Signal::KILL);
    let outputs: Vec<ProcessOutput> = hosts.into_iter().map(|host| host.wait().assert_exit(0)).collect();
    let count_logged = |text: &str| outputs.iter().filter(|output| output.err.contains(text)).count();
    assert_eq!(count_logged("rank 0 failed"), 2, "{}\n{}", outputs[0], outputs[1]);
    assert_eq!(
        count_logged("epoch   24 "),
        1,
        "exactly one survivor must become rank 0: {}\n{}",
        outputs[0],
        outputs[1]
    );
    assert!(dir.model("alone") == dir.model("shared"), "the models differ");
}
