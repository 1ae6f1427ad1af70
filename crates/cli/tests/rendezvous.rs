//! Tests of rendezvous without a host list: ranks started by a launcher, and hosts that join dynamically.

mod admission;
mod failover;

use crate::common::{ProcessOutput, RunningProcess, TestDir, addresses};
use rustix::process::{Signal, test_kill_process};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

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
    // No rank is stopped while enough ranks remain.
    let script = "test $RANK = 0 || exit 3; sleep 0.3";
    let output = dir.run(&["run", "-n", "3", "--least", "1", "--", "sh", "-c", script]).assert_exit(0);
    assert_eq!(
        output.err.matches("exited (exit status: 3); the other ranks continue").count(),
        2,
        "{output}"
    );
    dir.run(&["run", "-n", "3", "--least", "2", "--", "sh", "-c", script]).assert_exit(3);
    // With --replace, a killed rank is replaced, but a rank that exits with an error is not.
    let script = "if test $RANK = 1; then
            if test -e again; then touch over; exit 4; fi; touch again; kill -9 $$
        fi
        until test -e over; do sleep 0.05; done; sleep 0.3";
    let output =
        dir.run(&["run", "-n", "3", "--least", "1", "--replace", "--", "sh", "-c", script]).assert_exit(0);
    assert_eq!(output.err.matches("starting a replacement").count(), 1, "{output}");
    assert_eq!(output.err.matches("(exit status: 4); the other ranks continue").count(), 1, "{output}");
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
    let mut first = dir.start_line(&line);
    first.wait_for_stderr("waiting for the other hosts to join: 1 of 3 ranks connected");
    let second = dir.start_line(&line);
    first.wait_for_stderr(" 2 workers");
    let third = dir.start_line(&line);
    first.wait_for_stderr(" 3 workers");
    let mut spare = dir.start_line(&line);
    spare.wait_for_stderr("the cluster is full; waiting on standby");
    second.signal(Signal::KILL);
    first.wait_for("the spare to join", |first| {
        (first.stderr().matches(" 3 workers").count() == 2).then_some(())
    });
    spare.signal(Signal::TERM);
    let spare = spare.wait().assert_exit(0);
    assert!(spare.err.contains("this rank has left the run, which continues"), "{spare}");
    let [first, third] = [first, third].map(|host| host.wait().assert_exit(0));
    assert!(
        first.err.contains("cluster membership changed") && third.err.contains("rank 0 has"),
        "{first}\n{third}"
    );
    let model = |run: &str| std::fs::read(dir.path(run).join("model.safetensors")).unwrap();
    assert!(model("alone") == model("joined"), "the models differ: {first}");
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

/// Serializes the etcd tests. Their workers all use the same ports, so one could answer in place of another
/// test's failed worker.
static PORTS: Mutex<()> = Mutex::new(());

/// An etcd cluster, killed on drop.
pub(crate) struct Etcd {
    nodes: Vec<Child>,
    _ports: MutexGuard<'static, ()>,
}

impl Etcd {
    /// Starts three nodes in `dir` and returns them with their client addresses, or `None` if etcd is not
    /// installed.
    pub(crate) fn start(dir: &TestDir) -> Option<(Etcd, String)> {
        let ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
        let all = addresses(6);
        let (clients, peers) = all.split_at(3);
        let url = |address: &String| format!("http://{address}");
        let cluster =
            (0..3).map(|node| format!("node{node}={}", url(&peers[node]))).collect::<Vec<_>>().join(",");
        let start = |node: usize| {
            let (client, peer) = (url(&clients[node]), url(&peers[node]));
            Command::new("etcd")
                .args(["--name", &format!("node{node}"), "--data-dir"])
                .arg(dir.path(&format!("etcd{node}")))
                .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
                .args([
                    "--initial-cluster",
                    &cluster,
                    "--heartbeat-interval",
                    "50",
                    "--election-timeout",
                    "500",
                ])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
        };
        let nodes: Vec<Child> = (0..3).map_while(|node| start(node).ok()).collect();
        (nodes.len() == 3).then(|| (Etcd { nodes, _ports: ports }, clients.join(",")))
    }

    fn kill(&mut self, node: usize) {
        let _ = self.nodes[node].kill(); // fails only if it has already exited
        self.nodes[node].wait().unwrap();
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.kill(node));
    }
}

#[test]
fn leader_fails_over_with_etcd() {
    let dir = TestDir::new();
    let Some((mut etcd, nodes)) = Etcd::start(&dir) else {
        eprintln!("SKIPPED: leader failover: etcd is not installed (Debian: etcd-server)");
        return;
    };
    dir.run_line(&format!("{RUN} --quiet --out alone")).assert_exit(0);
    let line = format!(
        "{RUN} --slow random:1:40 --checkpoint-epochs 1 --cluster join --coordinator etcd://{nodes}/test --workers 3 --out shared"
    );
    let mut hosts: Vec<RunningProcess> = (0..3).map(|_| dir.start_line(&line)).collect();
    // Only rank 0 logs epochs.
    let first =
        hosts[0].wait_for("training to start", |_| hosts_that_logged(&dir, "epoch    3 ").first().copied());
    etcd.kill(0);
    hosts.remove(first).signal(Signal::KILL);
    let ended: Vec<ProcessOutput> = hosts.into_iter().map(|host| host.wait().assert_exit(0)).collect();
    let count_logged = |text: &str| ended.iter().filter(|output| output.err.contains(text)).count();
    assert_eq!(count_logged("rank 0 failed"), 2, "{}\n{}", ended[0], ended[1]);
    assert_eq!(
        count_logged("epoch   24 "),
        1,
        "exactly one survivor must become rank 0: {}\n{}",
        ended[0],
        ended[1]
    );
    let model = |run: &str| std::fs::read(dir.path(run).join("model.safetensors")).unwrap();
    assert!(model("alone") == model("shared"), "the models differ");
}

/// Returns the indices, in start order, of the processes in `dir` that have logged `text`.
fn hosts_that_logged(dir: &TestDir, text: &str) -> Vec<usize> {
    let names = std::fs::read_dir(dir.root()).unwrap().flatten().map(|entry| entry.file_name());
    let mut names: Vec<String> = names.filter_map(|name| name.into_string().ok()).collect();
    names.retain(|name| name.ends_with(".err"));
    names.sort_by_key(|name| name[1..name.len() - 4].parse::<usize>().unwrap_or(0));
    // Skip the reference run, which started first.
    let logged = names.iter().skip(1).map(|name| dir.text(name).contains(text));
    logged.enumerate().filter(|(_, logged)| *logged).map(|(index, _)| index).collect()
}
