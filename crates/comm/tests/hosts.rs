//! Tests of clusters that span several hosts. Most tests run each rank as a thread with its own connections,
//! heartbeat thread and link. The last test uses two network namespaces.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

mod large_messages;

use crate::ports::addresses;
use dunlin_comm::Job;
use dunlin_comm::collective::Op;
use dunlin_comm::time::sleep;
use dunlin_comm::wire::{Frame, Kind, VERSION};
use dunlin_comm::{Channel, Cluster, Comm, Error, Hosts, Message, RendezvousStatus, Result};
use serde::{Deserialize, Serialize};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

#[derive(Serialize, Deserialize)]
struct SumJob;

impl Job for SumJob {
    const NAME: &'static str = "sum";
    type Out = u64;
    fn body(&self, comm: &mut Comm) -> Result<u64> {
        let mut sum = [10u64.pow(comm.rank() as u32)];
        comm.all_reduce(&mut sum, Op::Sum)?;
        Ok(sum[0])
    }
}

fn start(hosts: Hosts) -> JoinHandle<Result<Vec<u64>>> {
    spawn(move || Cluster::Hosts(hosts).run(&SumJob))
}

fn listed_member(rank: usize, addresses: &[String]) -> Hosts {
    let token = "grey plover".into();
    Hosts { rank: Some(rank), token, patience: Duration::from_secs(20), ..Hosts::new(addresses.to_vec()) }
}

fn error_message(run: JoinHandle<Result<Vec<u64>>>) -> String {
    run.join().unwrap().unwrap_err().to_string()
}

/// Connects as soon as the address is listening.
fn connect(address: &str) -> TcpStream {
    for _ in 0..500 {
        match TcpStream::connect(address) {
            Ok(stream) => return stream,
            Err(_) => sleep(Duration::from_millis(10)),
        }
    }
    panic!("no process is listening at {address}");
}

#[test]
fn rank_0_gathers_all_results() {
    let addresses = addresses(3);
    let runs: Vec<_> = [2, 0, 1].into_iter().map(|index| start(listed_member(index, &addresses))).collect();
    let mut results: Vec<_> = runs.into_iter().map(|run| run.join().unwrap().unwrap()).collect();
    results.sort();
    assert_eq!(results, [vec![], vec![], vec![111; 3]]);
}

#[test]
fn rank_is_detected_from_the_host_list() {
    let addresses = addresses(3);
    let runs: Vec<_> = (0..3).map(|_| start(Hosts { rank: None, ..listed_member(0, &addresses) })).collect();
    let results: Vec<_> = runs.into_iter().flat_map(|run| run.join().unwrap().unwrap()).collect();
    assert_eq!(results, [111; 3]);
}

/// Returns a member of a dynamic cluster of at most `ranks` ranks at `address`.
fn dynamic_member(address: &str, ranks: usize) -> Hosts {
    Hosts {
        token: "grey plover".into(),
        patience: Duration::from_secs(20),
        ..Hosts::dynamic(address.into(), ranks)
    }
}

#[test]
fn dynamic_cluster_needs_only_one_address() {
    let address = &addresses(1)[0];
    let runs: Vec<_> = (0..4).map(|_| start(dynamic_member(address, 4))).collect();
    let results: Vec<_> = runs.into_iter().flat_map(|run| run.join().unwrap().unwrap()).collect();
    assert_eq!(results, [1111; 4]);
    let ranked_runs = [2, 0, 1].map(|rank| start(Hosts { rank: Some(rank), ..dynamic_member(address, 3) }));
    let results = ranked_runs.map(|run| run.join().unwrap().unwrap());
    assert_eq!(results, [vec![], vec![111; 3], vec![]], "each process keeps its configured rank");
}

#[test]
fn run_starts_with_the_minimum_number_of_ranks() {
    let address = &addresses(1)[0];
    let rejoin_timeout = Duration::from_millis(50);
    let runs = [(); 2].map(|()| {
        start(Hosts { least: Some(2), return_within: rejoin_timeout, ..dynamic_member(address, 5) })
    });
    let results: Vec<_> = runs.into_iter().flat_map(|run| run.join().unwrap().unwrap()).collect();
    assert_eq!(results, [11; 2]);
    let join_timeout = Duration::from_millis(100);
    let error =
        error_message(start(Hosts { least: Some(2), patience: join_timeout, ..dynamic_member(address, 5) }));
    assert!(error.contains("1 of at least 2 ranks joined within 0.1 s"), "{error}");
}

/// After a failure, the surviving ranks of a program without a `Job` open a new communicator.
#[test]
fn communicator_is_reopened_after_a_failure() {
    let addresses = addresses(3);
    let sum = |comm: &mut Comm| {
        let mut sum = [comm.size() as u64];
        comm.all_reduce(&mut sum, Op::Sum).map(|()| sum[0])
    };
    let body = move |hosts: Hosts| -> Result<[u64; 2]> {
        let should_fail = hosts.rank == Some(1);
        let mut comm = hosts.open()?;
        let first = sum(&mut comm)?;
        if should_fail {
            (0..2).try_for_each(|_| comm.recv(Channel::USER, None, "the others' sums").map(drop))?;
            return Ok([first, 0]); // Returning closes all of its connections.
        }
        comm.send(1, Channel::USER, Message::default())?;
        let Err(Error::Lost(failure)) = comm.barrier() else { panic!("expected a rank failure") };
        drop(comm);
        let Some(Cluster::Hosts(survivors)) = Cluster::Hosts(hosts).without(failure.rank) else {
            panic!("expected a host cluster")
        };
        let mut comm = survivors.open()?;
        let second = sum(&mut comm)?;
        comm.close().map(|()| [first, second])
    };
    let start_rank = |index| {
        let hosts = Hosts { goes_on: true, ..listed_member(index, &addresses) };
        spawn(move || body(hosts))
    };
    let results = [2, 1, 0].map(start_rank).map(|run| run.join().unwrap().unwrap());
    assert_eq!(results, [[9, 4], [9, 0], [9, 4]]);
}

/// The recovery would time out if the leader took the open port for a sign that the failed worker is alive.
#[test]
fn recovery_does_not_wait_for_a_failed_worker_whose_port_is_reused() {
    let addresses = addresses(3);
    let member = |rank| Hosts {
        rank: Some(rank),
        goes_on: true,
        return_within: Duration::from_secs(600),
        ..dynamic_member(&addresses[0], 3)
    };
    let open = |hosts: &Hosts| {
        let hosts = hosts.clone();
        spawn(move || hosts.open().and_then(|mut comm| comm.barrier().map(|()| comm)).unwrap())
    };
    let [leader, failed, survivor] = [0, 1, 2].map(member);
    let failing = open(&failed);
    drop(connect(&addresses[1])); // It now has the first port for workers.
    drop([failing, open(&survivor), open(&leader)].map(|run| run.join().unwrap()));
    let recovered = [&leader, &survivor].map(open).map(|run| run.join().unwrap());
    assert_eq!(recovered.each_ref().map(Comm::size), [2, 2]);
}

#[test]
fn invalid_connections_do_not_end_the_run() {
    let addresses = addresses(2);
    let leader = start(listed_member(0, &addresses));
    let idle_connection = connect(&addresses[0]);
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 100_000], &[0; 40], b"DLNf", b""] {
        let _ = connect(&addresses[0]).write_all(garbage); // The server may close the connection during the write.
    }
    let oversized_hello = Frame { head: vec![0; 1 << 20], ..malformed_hello() }.encode().unwrap();
    let _ = connect(&addresses[0]).write_all(&oversized_hello);
    let other = start(listed_member(1, &addresses));
    assert_eq!(leader.join().unwrap().unwrap(), [11; 2]);
    assert!(other.join().unwrap().unwrap().is_empty());
    drop(idle_connection);
}

fn malformed_hello() -> Frame {
    let (head, body) = (vec![1, 2, 3], Default::default());
    Frame { kind: Kind::Hello, from: 1, to: 0, channel: 0, rest: 0, sequence: 0, head, body }
}

#[test]
fn duplicate_rank_is_rejected() {
    let addresses = addresses(4);
    let (host_list, spare_address) = (addresses[..3].to_vec(), addresses[3].clone());
    static HAS_JOINED: AtomicBool = AtomicBool::new(false);
    let record_join = |status: RendezvousStatus| {
        HAS_JOINED.fetch_or(matches!(status, RendezvousStatus::Others { here: 2, .. }), Ordering::Relaxed);
        false
    };
    let leader = start(Hosts { waits: record_join, ..listed_member(0, &host_list) });
    let first = start(listed_member(1, &host_list));
    while !HAS_JOINED.load(Ordering::Relaxed) && !leader.is_finished() {
        sleep(Duration::from_millis(5));
    }
    let duplicate = start(listed_member(1, &[host_list[0].clone(), spare_address, host_list[2].clone()]));
    let error = error_message(duplicate);
    assert!(error.contains("rank 1 has already joined from 127.0.0.1"), "{error}");
    let last = start(listed_member(2, &host_list));
    assert_eq!(leader.join().unwrap().unwrap(), [111; 3], "the run continues");
    assert!(first.join().unwrap().is_ok() && last.join().unwrap().is_ok());
}

#[test]
fn wire_version_mismatch_is_reported_on_both_sides() {
    let addresses = addresses(3);
    let leader = start(Hosts { patience: Duration::from_secs(2), ..listed_member(0, &addresses) });
    let mut bytes = malformed_hello().encode().unwrap();
    bytes[4] = VERSION + 1;
    let mut stream = connect(&addresses[0]);
    stream.write_all(&bytes).unwrap();
    let mut reply = [0; 6];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply[..5], [b'D', b'L', b'N', b'f', VERSION], "the reply carries the local version");
    let error = error_message(leader);
    assert!(error.contains("expected 3 ranks, 1 joined within 2 s; ranks 1, 2 are missing"), "{error}");
    let expected = format!("wire version {}, but this process uses {VERSION}", VERSION + 1);
    assert!(error.contains(&expected), "{error}");
}

#[test]
fn interrupt_aborts_the_rendezvous() {
    let addresses = addresses(3);
    for index in 0..3 {
        let error =
            start(Hosts { waits: |_| true, ..listed_member(index, &addresses) }).join().unwrap().unwrap_err();
        assert!(error.status() == 3 && error.to_string().contains("interrupted"), "{error:?}");
    }
}

#[test]
fn wrong_token_is_rejected() {
    let addresses = addresses(2);
    let leader = start(listed_member(0, &addresses));
    let error = error_message(start(Hosts { token: "ruff".into(), ..listed_member(1, &addresses) }));
    assert!(error.contains("rejected this process") && error.contains("token"), "{error}");
    assert!(!error.contains("plover") && !error.contains("ruff"), "errors must not reveal tokens: {error}");
    let authorized = start(listed_member(1, &addresses));
    assert_eq!(leader.join().unwrap().unwrap(), [11; 2]);
    authorized.join().unwrap().unwrap();
}

#[test]
fn error_names_an_unreachable_rank_0() {
    let addresses = addresses(2);
    let error =
        error_message(start(Hosts { patience: Duration::from_millis(100), ..listed_member(1, &addresses) }));
    assert!(error.contains("cannot reach rank 0 at 127.0.0.1") && error.contains("within 0.1 s"), "{error}");
}

#[test]
fn elected_leader_that_exits_after_the_probe_counts_as_failed() {
    static LEADER: Mutex<Option<TcpListener>> = Mutex::new(None);
    let address = addresses(8).remove(0);
    *LEADER.lock().unwrap() = Some(TcpListener::bind(&address).unwrap());
    // This is first called between the probe and the connection.
    let exit_leader = |_| {
        LEADER.lock().unwrap().take();
        false
    };
    let hosts = Hosts { waits: exit_leader, ..Hosts::dynamic(address.clone(), 2) };
    let error =
        error_message(start(Hosts { chair: Some(Arc::new(move |_| Some(address.clone()))), ..hosts }));
    assert!(error.starts_with("rank 0 failed"), "{error}");
}

#[test]
fn timeouts_and_stall_warnings_name_ranks_by_their_ids() {
    let (sender, warnings) = std::sync::mpsc::channel::<String>();
    let addresses = addresses(2);
    let worker = listed_member(1, &addresses);
    let worker = spawn(move || {
        let mut comm = worker.open()?;
        let warning = warnings.recv_timeout(Duration::from_secs(60)).unwrap();
        comm.barrier()?;
        comm.close().map(|_| warning)
    });
    let mut leader = listed_member(0, &addresses).open().unwrap();
    leader.set_rank_ids(vec![4, 2]);
    leader.waits.stall_timeout = Duration::from_millis(100);
    let error = leader.recv(Channel::USER, Some(1), "an answer").unwrap_err().to_string();
    assert!(error.contains("for rank 2 (an answer)") && !error.contains("rank 1"), "{error}");
    leader.waits.stall_timeout = Duration::from_secs(60);
    leader.waits.warn = Some(Box::new(move |text| drop(sender.send(text.into()))));
    leader.barrier().unwrap();
    leader.close().unwrap();
    let warning = worker.join().unwrap().unwrap();
    assert!(
        warning.starts_with("rank 4 has waited 5 s for rank 2") && !warning.contains("rank 1"),
        "{warning}"
    );
}

#[test]
fn addresses_are_checked() {
    let occupied_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let list = [occupied_listener.local_addr().unwrap().to_string()];
    let error = error_message(start(listed_member(0, &list)));
    assert!(error.contains(&list[0]) && error.contains("another program uses this port"), "{error}");
    let error = error_message(start(listed_member(0, &["192.0.2.1:7000".into()])));
    assert!(error.contains("192.0.2.1:7000 of rank 0") && error.contains("--insecure"), "{error}");
    let error =
        error_message(start(Hosts { insecure: true, ..listed_member(0, &["192.0.2.1:7000".into()]) }));
    assert!(error.contains("does not belong to this host"), "{error}");
    let error = error_message(start(listed_member(3, &list)));
    assert!(error.contains("rank 3") && error.contains("1 addresses"), "{error}");
}

#[test]
fn host_file_errors_name_the_line() {
    for (text, expected) in [
        ("a:1\nb\n", "hosts.txt:2: \"b\" is not host:port"),
        ("a:1\n\n# c\nd:99999", "hosts.txt:4"),
        (":7000", "hosts.txt:1"),
        ("a:1\nb:1\na:1 # again", "hosts.txt:3: a:1 already appears on line 1"),
        ("# nothing\n", "hosts.txt: no addresses"),
    ] {
        let error = Hosts::parse("hosts.txt", text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

const RANK_VARIABLE: &str = "DUNLIN_TEST_HOST_RANK";
const NAMESPACES: [&str; 2] = ["dunlin-test-0", "dunlin-test-1"];

/// One rank of the namespace test below; not a test itself.
#[test]
#[ignore = "run by another test"]
fn rank_in_a_namespace() {
    let Ok(local_rank) = std::env::var(RANK_VARIABLE) else { return };
    let list = [0, 1].map(|rank| format!("10.213.7.{}:7000", rank + 1));
    let token = "grey plover, golden plover".into();
    let hosts = Hosts { rank: None, token, ..listed_member(0, &list) };
    let results = Cluster::Hosts(hosts).run(&SumJob).unwrap();
    assert_eq!(results, if local_rank == "0" { vec![11; 2] } else { vec![] });
}

fn ip(arguments: &str) -> bool {
    let status = Command::new("ip").args(arguments.split(' ')).stderr(std::process::Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

#[test]
fn ranks_in_two_network_namespaces() {
    let [a, b] = NAMESPACES;
    let remove = || NAMESPACES.map(|name| ip(&format!("netns del {name}")));
    remove(); // Clean up after a killed test.
    let set_up = [
        format!("netns add {a}"),
        format!("netns add {b}"),
        format!("link add dunlin0 netns {a} type veth peer name dunlin1 netns {b}"),
        format!("-n {a} address add 10.213.7.1/24 dev dunlin0"),
        format!("-n {b} address add 10.213.7.2/24 dev dunlin1"),
        format!("-n {a} link set dunlin0 up"),
        format!("-n {b} link set dunlin1 up"),
    ];
    if let Some(failed) = set_up.iter().find(|arguments| !ip(arguments)) {
        remove();
        eprintln!(
            "SKIPPED: ranks in two network namespaces: `ip {failed}` failed; it requires root and \
             iproute2"
        );
        return;
    }
    let program = std::env::current_exe().unwrap();
    let run = |rank: usize| {
        Command::new("ip")
            .args(["netns", "exec", NAMESPACES[rank]])
            .arg(&program)
            .args(["--exact", "hosts::rank_in_a_namespace", "--ignored", "--nocapture"])
            .env(RANK_VARIABLE, rank.to_string())
            .spawn()
            .unwrap()
    };
    let statuses = [run(0), run(1)].map(|mut process| process.wait().unwrap());
    remove();
    assert!(statuses.iter().all(|status| status.success()), "{statuses:?}");
}
