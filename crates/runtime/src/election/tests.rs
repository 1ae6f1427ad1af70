//! Tests of the election's rules, with storage in memory and explicit times.

use super::candidate::{Candidate, JobIdentity, Status};
use super::lease::Release;
use super::storage::StorageLease;
use super::{Coordinator, Signature, address};
use dunlin::comm::Time;
use dunlin::comm::session::{Leader, NodeId};
use dunlin::{Error, Result};
use dunlin_store::Storage;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const LEASE: u64 = 6;
const FAILOVER_TIME: u64 = 20;
const A: &str = "10.0.0.1:7001";
const B: &str = "10.0.0.2:7001";
const C: &str = "10.0.0.3:7001";

#[derive(Default)]
struct Memory {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    reads_fail: AtomicBool,
    writes_fail: AtomicBool,
}

fn fail_if(flag: &AtomicBool) -> Result<()> {
    if flag.load(Ordering::Relaxed) { Err(Error::io("outage")(ErrorKind::TimedOut.into())) } else { Ok(()) }
}

impl Storage for Memory {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        fail_if(&self.reads_fail)?;
        Ok(self.objects.lock().unwrap().get(key).cloned())
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        fail_if(&self.writes_fail)?;
        self.objects.lock().unwrap().insert(key.into(), bytes.into());
        Ok(())
    }

    fn create(&self, key: &str, bytes: &[u8]) -> Result<bool> {
        let is_absent = self.get(key)?.is_none();
        if is_absent { self.put(key, bytes).map(|()| true) } else { Ok(false) }
    }
}

/// A candidate and its address.
struct Node(Candidate, &'static str);

impl Node {
    fn new(storage: &Arc<Memory>, address: &'static str) -> Node {
        Node::with_job(storage, address, 10, false)
    }

    fn with_job(storage: &Arc<Memory>, address: &'static str, epochs: u32, runs_once: bool) -> Node {
        let mut signature = Signature::new("train");
        signature.insert("--epochs", &epochs.into());
        let job = JobIdentity { signature, failover_time: Duration::from_secs(FAILOVER_TIME), runs_once };
        let lease =
            StorageLease::new(storage.clone(), NodeId::random().to_string(), Duration::from_secs(LEASE));
        Node(Candidate::new(Box::new(lease), job, format!("host of {address}")), address)
    }

    fn campaign(&mut self, second: u64) -> Result<Status> {
        self.0.campaign(self.1, at(second))
    }

    /// Campaigns once per second, and returns the second in which this node wins.
    fn wins_in(&mut self, mut seconds: Range<u64>) -> Option<u64> {
        seconds.find(|second| self.campaign(*second).is_ok() && self.0.is_leader())
    }
}

fn at(second: u64) -> Time {
    Time(second * 1_000_000_000)
}

fn leader(address: &str, term: u64) -> Status {
    Status::Leader(Leader::new(address, term))
}

/// Returns new storage and the leader of its first term.
fn elect() -> (Arc<Memory>, Node) {
    let storage = Arc::default();
    let mut first = Node::new(&storage, A);
    assert_eq!(first.campaign(0).unwrap(), leader(A, 1));
    (storage, first)
}

#[test]
fn a_leader_is_replaced_only_after_it_stops_renewing_and_then_learns_of_that() {
    let (storage, mut first) = elect();
    let mut second = Node::new(&storage, B);
    // The two clocks are unrelated.
    for now in 1000..1100 {
        assert!(now % 2 == 0 || !first.0.renew(at(now - 1000)).unwrap());
        assert_eq!(second.campaign(now).unwrap(), leader(A, 1));
    }
    assert_eq!(second.wins_in(1100..1200), Some(1099 + LEASE + 1));
    assert!(first.0.renew(at(100)).unwrap() && !first.0.renew(at(101)).unwrap());
    first.0.release(Release::Finished).unwrap();
    assert_eq!(first.campaign(102).unwrap(), leader(B, 2));
}

#[test]
fn an_outage_does_not_depose_the_leader() {
    for reads_fail in [false, true] {
        let (storage, mut first) = elect();
        let mut second = Node::new(&storage, B);
        for now in 0..100 {
            let is_down = (10..70).contains(&now);
            storage.reads_fail.store(is_down && reads_fail, Ordering::Relaxed);
            storage.writes_fail.store(is_down, Ordering::Relaxed);
            // The candidate is the first to find the storage working again.
            assert_eq!(second.wins_in(now..now + 1), None, "at {now}");
            assert!(now % 2 == 0 || first.0.renew(at(now)).is_err() == is_down);
        }
    }
}

#[test]
fn a_stall_of_the_storage_does_not_count_toward_the_lease() {
    let (storage, mut first) = elect();
    let mut second = Node::new(&storage, B);
    assert_eq!([0, 60, 61, 62].map(|now| second.wins_in(now..now + 1)), [None; 4]);
    first.0.renew(at(62)).unwrap();
    assert_eq!(second.wins_in(63..63 + LEASE), None);
}

#[test]
fn a_dead_or_resigned_leader_is_replaced_at_once_by_one_candidate() {
    let (storage, _dead) = elect();
    let (mut second, mut third) = (Node::new(&storage, B), Node::new(&storage, C));
    for node in [&mut second, &mut third] {
        node.0.report_dead(&Leader::new(A, 1));
        assert_eq!(node.campaign(0).unwrap(), leader(B, 2));
    }
    second.0.release(Release::Resigned).unwrap();
    assert_eq!(third.campaign(0).unwrap(), leader(C, 4));
    assert_eq!(Node::new(&storage, C).campaign(0).unwrap(), leader(C, 5), "a restart at the same address");
}

#[test]
fn another_job_is_rejected_even_while_the_run_is_between_leaders() {
    let (storage, _dead) = elect();
    let mut stranger = Node::with_job(&storage, C, 99, false);
    stranger.0.report_dead(&Leader::new(A, 1));
    assert_eq!(stranger.wins_in(0..FAILOVER_TIME), None);
    let mut second = Node::new(&storage, B);
    assert!(second.wins_in(0..FAILOVER_TIME).is_some());
    assert_eq!(stranger.campaign(FAILOVER_TIME).unwrap(), Status::Contested);
    second.0.renew(at(FAILOVER_TIME)).unwrap();
    let error = stranger.campaign(FAILOVER_TIME + 1).unwrap_err().to_string();
    assert!(error.contains("differs from the active run in --epochs"), "{error}");
}

#[test]
fn another_job_takes_over_a_run_that_has_ended_or_was_abandoned() {
    for (release, delay) in [
        (Some(Release::Stopped), 0),
        (Some(Release::Finished), 0),
        (Some(Release::Resigned), FAILOVER_TIME),
        (None, FAILOVER_TIME),
    ] {
        let (storage, mut first) = elect();
        release.into_iter().for_each(|reason| first.0.release(reason).unwrap());
        assert_eq!(Node::with_job(&storage, B, 99, true).wins_in(0..100), Some(delay), "{release:?}");
    }
}

#[test]
fn a_finished_job_runs_again_only_for_a_new_process_that_asks_for_it() {
    let (storage, mut first) = elect();
    let mut cut_off = Node::new(&storage, B);
    cut_off.campaign(0).unwrap();
    first.0.release(Release::Finished).unwrap();
    cut_off.0.report_dead(&Leader::new(A, 1));
    assert_eq!(cut_off.campaign(100).unwrap(), Status::Finished);
    let mut mistyped = Node::with_job(&storage, C, 99, true);
    assert_eq!(mistyped.wins_in(0..1), Some(0));
    let mut follower = Node::with_job(&storage, B, 99, true);
    assert_eq!(cut_off.0.observe(at(100)).unwrap(), Status::Contested);
    mistyped.0.release(Release::Stopped).unwrap();
    assert_eq!(follower.0.observe(at(0)).unwrap(), Status::Stopped);
    assert_eq!(Node::with_job(&storage, C, 10, true).campaign(0).unwrap(), Status::Finished);
    assert_eq!(Node::new(&storage, C).campaign(0).unwrap(), leader(C, 5));
}

#[test]
fn a_loopback_address_is_rejected_on_another_host() {
    let (storage, mut first) = elect();
    let mut local = Node::new(&storage, "127.0.0.1:7001");
    assert_eq!(local.campaign(0).unwrap(), Status::Contested);
    first.0.renew(at(1)).unwrap();
    assert!(local.campaign(1).unwrap_err().to_string().contains("--advertise-address"));
}

#[test]
fn damaged_records_do_not_block_the_election() {
    let storage = Arc::<Memory>::default();
    storage.put("commits/0000000001.json", b"{").unwrap();
    assert_eq!(Node::new(&storage, A).campaign(0).unwrap(), leader(A, 2));
    storage.put("commits/0000000003.json", b"{").unwrap();
    let mut second = Node::new(&storage, B);
    assert!(second.wins_in(0..100).is_some());
    assert_eq!(second.campaign(100).unwrap(), leader(B, 4));
}

#[test]
fn urls_are_parsed_and_never_shown_with_a_password() {
    let parse = |url: &str| Coordinator::parse(url, "runs/a");
    for (url, shown) in [
        ("etcd://a:1,b:2", "etcd://a:1,b:2/runs/a"),
        ("etcds://a:1/x@y", "etcds://a:1/x@y"),
        ("etcd://me:hunter%2F@2@a:1/x", "etcd://a:1/x"),
        ("file:///shared/run", "file:///shared/run"),
    ] {
        let coordinator = parse(url).unwrap();
        assert_eq!(coordinator.to_string(), shown);
        assert!(!format!("{coordinator:?}").contains("hunter"));
    }
    let variables = parse("etcd://me:hunter%2F@2@a:1").unwrap().variables();
    assert!(variables.contains(&("ETCDCTL_PASSWORD", "hunter/@2".into())));
    for url in [
        "a:2379",
        "etcd://",
        "etcd://a",
        "etcd://a:1,:2",
        "file://run",
        "etcd://me:hunter/2@a:1",
        "me:hunter@a",
    ] {
        let error = parse(url).unwrap_err().to_string();
        assert!(error.contains("etcd://HOST:PORT") && !error.contains("hunter"), "{error}");
    }
}

#[test]
fn the_local_address_comes_from_any_usable_member() {
    let route = address::routing_to(["not a name:2379", "http://127.0.0.1:2379"], 7000);
    assert_eq!(route.as_deref(), Some("127.0.0.1:7000"));
    assert_eq!(address::advertised("127.0.0.1", 7000).unwrap(), "127.0.0.1:7000");
    for host in ["0.0.0.0", "192.0.2.1"] {
        assert!(address::advertised(host, 7000).unwrap_err().to_string().contains("--advertise-address"));
    }
}
