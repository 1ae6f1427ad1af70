//! Tests of a local run directory under an elected leader.

use super::MF;
use crate::common::{RunningProcess, TIMEOUTS_VARIABLE, TestDir, addresses};
use rustix::process::Signal;

/// Starts a leader and a worker in the given directories, with the coordinator in the first.
fn start_two(dirs: [&TestDir; 2]) -> [RunningProcess; 2] {
    let line = format!(
        "{MF} --epochs 999999 --slow random:1:20 --checkpoint-epochs 1 --out o --workers 2 --min-workers 1 \
         --cluster join --heartbeat-timeout 3 --coordinator file://{}",
        dirs[0].path("coordinator").display()
    );
    let port = addresses(1)[0].replace("127.0.0.1:", "");
    let variables =
        [("DUNLIN_TEST_BASE_PORT", &*port), (TIMEOUTS_VARIABLE, "settle=0.3,lease=3,lease_renewal=0.2")];
    let start = |dir: &TestDir| dir.start_with_env(&line.split_whitespace().collect::<Vec<_>>(), &variables);
    let mut leader = start(dirs[0]);
    leader.wait_for_stderr("\nepoch ");
    let worker = start(dirs[1]);
    leader.wait_for_stderr(" 2 workers");
    [leader, worker]
}

#[test]
fn a_successor_does_not_wait_for_the_lock_of_a_paused_leader() {
    let dir = TestDir::new();
    let [leader, mut successor] = start_two([&dir, &dir]);
    leader.signal(Signal::STOP);
    successor.wait_for_stderr("resuming after epoch");
    successor.wait_for_stderr("checkpoint epochs-");
    assert!(!leader.stderr().contains("is not shared"), "{}", leader.stderr());
}

#[test]
fn a_directory_that_is_not_shared_is_reported_before_and_after_the_failover() {
    let dirs = [TestDir::new(), TestDir::new()];
    let [mut leader, mut successor] = start_two(dirs.each_ref());
    leader.wait_for_stderr("--out o is not shared with 1 of the 1 other ranks");
    leader.signal(Signal::KILL);
    successor.wait_for_stderr("the new leader finds no run in o, so training restarts from scratch");
}
