//! Ranks that are on no list: those that a launcher starts, and hosts that come by themselves.

mod admission;
mod failover;

use crate::common::{Folder, Ran, Running, addresses};
use rustix::process::{Signal, test_kill_process};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

const RUN: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 6 --set rate=0.001 --epochs 24 --strategy rotation";

#[test]
fn a_launcher_makes_one_run_of_many_processes() {
    let folder = Folder::new();
    let ran = folder.say(&format!("run -n 3 -- dunlin {RUN} --json")).exits(0);
    let object = ran.object();
    assert_eq!(object["workers"], 3, "{ran}");
    let alone = folder.say(&format!("{RUN} --json")).exits(0).object();
    assert_eq!(object["metrics"], alone["metrics"]);
    let ran = folder.say(&format!("run -n 2 -- train {}", &RUN[6..])).exits(0);
    assert!(ran.err.contains("rank 0 of 2 according to the environment"), "{ran}");
}

#[test]
fn any_command_is_started_as_ranks_that_end_together() {
    let folder = Folder::new();
    let script = "echo $RANK of $WORLD_SIZE at $MASTER_ADDR; touch $RANK; test $RANK = 1 || exec sleep 100
        until test -e 0 && test -e 2; do sleep 0.05; done; exit 7";
    let ran = folder.run(&["run", "-n", "3", "--", "sh", "-c", script]).exits(7);
    assert!(ran.err.contains("rank 1 exited with exit status: 7; stopping the other ranks"), "{ran}");
    let mut said: Vec<&str> = ran.out.lines().collect();
    said.sort_unstable();
    assert_eq!(said, ["0 of 3 at 127.0.0.1", "1 of 3 at 127.0.0.1", "2 of 3 at 127.0.0.1"]);
    // Where enough are left, nobody is stopped.
    let script = "test $RANK = 0 || exit 3; sleep 0.3";
    let ran = folder.run(&["run", "-n", "3", "--least", "1", "--", "sh", "-c", script]).exits(0);
    assert_eq!(ran.err.matches("exited with exit status: 3; the other ranks continue").count(), 2, "{ran}");
    folder.run(&["run", "-n", "3", "--least", "2", "--", "sh", "-c", script]).exits(3);
    // Who is killed is replaced, if that is wanted; who fails by itself is not.
    let script = "if test $RANK = 1; then
            if test -e again; then touch over; exit 4; fi; touch again; kill -9 $$
        fi
        until test -e over; do sleep 0.05; done; sleep 0.3";
    let ran = folder.run(&["run", "-n", "3", "--least", "1", "--replace", "--", "sh", "-c", script]).exits(0);
    assert_eq!(ran.err.matches("starting a replacement").count(), 1, "{ran}");
    assert_eq!(ran.err.matches("exit status: 4; the other ranks continue").count(), 1, "{ran}");
    folder
        .run(&["run", "-n", "1", "--", "no-such-program"])
        .exits(2)
        .tells(&["cannot start no-such-program"]);

    let mut running = folder.start(&["run", "-n", "2", "--", "sleep", "100"]);
    let children = running.until_children(2);
    let mut other = folder.start(&["run", "-n", "1", "--", "sleep", "100"]);
    other.until_children(1);
    running.signal(Signal::KILL);
    other.until("ranks to end with their launcher", |_| {
        children.iter().all(|child| test_kill_process(*child).is_err()).then_some(())
    });
    other.signal(Signal::TERM);
    assert_eq!(other.end().code, Some(143));
}

#[test]
fn hosts_join_and_stand_in_for_each_other() {
    let folder = Folder::new();
    folder.say(&format!("{RUN} --quiet --out alone")).exits(0);
    let address = &addresses(1)[0];
    let slow = "--slow random:1:40 --checkpoint-epochs 1";
    let line = format!("{RUN} {slow} --cluster join:{address} --workers 3 --min-workers 2 --out joined");
    let mut first = folder.begin(&line);
    first.until_said("waiting for the other hosts to join: 1 of 3 ranks connected");
    let second = folder.begin(&line);
    first.until_said(" 2 workers");
    let third = folder.begin(&line);
    first.until_said(" 3 workers");
    let mut spare = folder.begin(&line);
    spare.until_said("the cluster is full; waiting on standby");
    second.signal(Signal::KILL);
    first.until("the spare to join", |first| {
        (first.stderr().matches(" 3 workers").count() == 2).then_some(())
    });
    spare.signal(Signal::TERM);
    let spare = spare.end().exits(0);
    assert!(spare.err.contains("this rank has left the run, which continues"), "{spare}");
    let [first, third] = [first, third].map(|host| host.end().exits(0));
    assert!(
        first.err.contains("cluster membership changed") && third.err.contains("rank 0 has"),
        "{first}\n{third}"
    );
    let model = |run: &str| std::fs::read(folder.path(run).join("model.safetensors")).unwrap();
    assert!(model("alone") == model("joined"), "other bits: {first}");
}

#[test]
fn who_cannot_join_is_told_why() {
    let folder = Folder::new();
    let train = "train mf --train sample:ratings --cluster";
    for (line, told) in [
        ("env", "no launcher detected"),
        ("join:host-a", "set the number of workers with --workers N"),
        ("join:host-a:x --workers 2", "expected join:HOST:PORT"),
        ("join: --workers 2", "expected join:HOST:PORT"),
        ("join:127.0.0.1:7000 --workers 2 --min-workers 3", "'3' for --min-workers: expected 1 to 2"),
    ] {
        folder.say(&format!("{train} {line}")).exits(2).tells(&[told]);
    }
    let ran = folder.say(&format!("{train} join:192.0.2.1:7000 --workers 2"));
    ran.exits(1).tells(&["require TLS with a shared secret; pass --token-file"]);
}

/// Workers that meet by etcd take the same ports in all tests, and one would answer for another's that is lost.
static PORTS: Mutex<()> = Mutex::new(());

/// Nodes of etcd, which end with this.
pub(crate) struct Etcd {
    nodes: Vec<Child>,
    _ports: MutexGuard<'static, ()>,
}

impl Etcd {
    /// Three nodes in `folder`, and where they listen; `None` where etcd is not installed.
    pub(crate) fn start(folder: &Folder) -> Option<(Etcd, String)> {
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
                .arg(folder.path(&format!("etcd{node}")))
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
        let _ = self.nodes[node].kill(); // it has ended if this fails
        self.nodes[node].wait().unwrap();
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.kill(node));
    }
}

#[test]
fn rank_0_may_be_lost_where_etcd_knows_the_next() {
    let folder = Folder::new();
    let Some((mut etcd, nodes)) = Etcd::start(&folder) else {
        eprintln!("SKIPPED: rank 0 may be lost: etcd is not installed (Debian: etcd-server)");
        return;
    };
    folder.say(&format!("{RUN} --quiet --out alone")).exits(0);
    let line = format!(
        "{RUN} --slow random:1:40 --checkpoint-epochs 1 --cluster join --coordinator etcd://{nodes}/test --workers 3 --out shared"
    );
    let mut hosts: Vec<Running> = (0..3).map(|_| folder.begin(&line)).collect();
    // Whoever is rank 0 prints the epochs.
    let first =
        hosts[0].until("the run to begin", |_| hosts_that_say(&folder, "epoch    3 ").first().copied());
    etcd.kill(0);
    hosts.remove(first).signal(Signal::KILL);
    let ended: Vec<Ran> = hosts.into_iter().map(|host| host.end().exits(0)).collect();
    let told = |text: &str| ended.iter().filter(|ran| ran.err.contains(text)).count();
    assert_eq!(told("rank 0 failed"), 2, "{}\n{}", ended[0], ended[1]);
    assert_eq!(told("epoch   24 "), 1, "one of the others has become rank 0: {}\n{}", ended[0], ended[1]);
    let model = |run: &str| std::fs::read(folder.path(run).join("model.safetensors")).unwrap();
    assert!(model("alone") == model("shared"), "other bits");
}

/// The places, in the order of their start, of the programs in `folder` that have said `text`.
fn hosts_that_say(folder: &Folder, text: &str) -> Vec<usize> {
    let names = std::fs::read_dir(folder.root()).unwrap().flatten().map(|entry| entry.file_name());
    let mut names: Vec<String> = names.filter_map(|name| name.into_string().ok()).collect();
    names.retain(|name| name.ends_with(".err"));
    names.sort_by_key(|name| name[1..name.len() - 4].parse::<usize>().unwrap_or(0));
    // The first was the undisturbed run.
    let said = names.iter().skip(1).map(|name| folder.text(name).contains(text));
    said.enumerate().filter(|(_, said)| *said).map(|(place, _)| place).collect()
}
