//! Tests that a wait continues while the awaited rank makes progress, and names that rank if it stalls.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use dunlin_comm::Job;
use dunlin_comm::{Channel, Cluster, Comm, Error, Message, Processes, Result, SimConfig, child, job};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Processes report their progress in heartbeats, so their timeout must span several of those.
const PROCESS_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A job in which rank `waiter` waits for rank 1, with the stall timeout `timeout`. Rank 1 replies only after
/// 5/3 of that time. If `makes_progress` is set, rank 1 updates its status in the meantime.
#[derive(Serialize, Deserialize)]
struct SlowReplyJob {
    waiter: usize,
    makes_progress: bool,
    timeout: Duration,
}

impl Job for SlowReplyJob {
    const NAME: &'static str = "slow";
    type Out = ();
    fn body(&self, comm: &mut Comm) -> Result<()> {
        comm.barrier()?;
        if comm.rank() == 1 {
            for clock in 0..10 {
                if self.makes_progress || clock == 0 {
                    comm.set_status(&format!("lane 5 at clock {clock}"));
                }
                comm.pause(self.timeout / 6);
            }
            return comm.send(self.waiter, Channel::USER, Message::default());
        }
        if comm.rank() == self.waiter {
            comm.waits.stall_timeout = self.timeout;
            return comm.recv(Channel::USER, Some(1), "an answer").map(drop);
        }
        Ok(())
    }
}

/// A job in which rank 2 starts to wait for rank 1 long after that has stalled.
#[derive(Serialize, Deserialize)]
struct LateWaitJob;

impl Job for LateWaitJob {
    const NAME: &'static str = "late";
    type Out = ();
    fn body(&self, comm: &mut Comm) -> Result<()> {
        comm.barrier()?;
        match comm.rank() {
            1 => comm.pause(3 * PROCESS_STALL_TIMEOUT),
            2 => {
                comm.pause(PROCESS_STALL_TIMEOUT);
                comm.waits.stall_timeout = PROCESS_STALL_TIMEOUT;
                comm.recv(Channel::USER, Some(1), "an answer")?;
            }
            _ => {}
        }
        Ok(())
    }
}

#[test]
fn entry() {
    child(&[job::<SlowReplyJob>(), job::<LateWaitJob>()]);
}

fn check_stall_detection(cluster: &Cluster, timeout: Duration) {
    std::thread::scope(|scope| {
        for waiter in [0, 2] {
            scope
                .spawn(move || cluster.run(&SlowReplyJob { waiter, timeout, makes_progress: true }).unwrap());
            scope.spawn(move || {
                let error = cluster
                    .run(&SlowReplyJob { waiter, timeout, makes_progress: false })
                    .unwrap_err()
                    .to_string();
                assert!(error.contains("for rank 1 (an answer)"), "waiter {waiter}: {error}");
                let blames = |text: &str| error.contains(&format!("rank 1 (lane 5 at clock 0) {text}"));
                // A process may receive its first report about rank 1 only after the last progress.
                let may_not_know = matches!(cluster, Cluster::Processes(_));
                assert!(
                    blames("last made progress") || may_not_know && blames("has shown no progress"),
                    "waiter {waiter}: {error}"
                );
            });
        }
    });
}

#[test]
fn progress_extends_the_timeout_on_threads() {
    check_stall_detection(&Cluster::Threads(3), STALL_TIMEOUT);
}

fn three_processes() -> Processes {
    let arguments = ["--exact", "stall_detection::entry", "--nocapture"].map(String::from).to_vec();
    Processes { arguments, ..Processes::new(3) }
}

#[test]
fn progress_extends_the_timeout_across_processes() {
    check_stall_detection(&Cluster::Processes(three_processes()), PROCESS_STALL_TIMEOUT);
}

#[test]
fn error_omits_the_time_of_progress_before_the_first_report() {
    let error = Cluster::Processes(three_processes()).run(&LateWaitJob).unwrap_err().to_string();
    assert!(error.contains("rank 1 has shown no progress"), "{error}");
}

#[test]
fn cluster_that_recovers_evicts_the_stalled_rank() {
    let cluster = Cluster::Processes(Processes { goes_on: true, ..three_processes() });
    let job = SlowReplyJob { waiter: 2, timeout: PROCESS_STALL_TIMEOUT, makes_progress: false };
    let Err(Error::Lost(failure)) = cluster.run(&job) else { panic!("rank 1 must be evicted") };
    assert_eq!((failure.rank, failure.status, &*failure.held), (1, 4, "lane 5 at clock 0"));
    assert!(failure.cause.starts_with("no progress for 3 s"), "{failure}");
}

#[test]
fn progress_extends_the_timeout_in_the_simulator() {
    for seed in 0..50 {
        check_stall_detection(&Cluster::Sim(SimConfig::new(3, seed)), STALL_TIMEOUT);
    }
}

#[test]
fn indirect_wait_names_the_slowest_rank() {
    // Rank 0 waits for rank 1, which cannot answer before rank 2 is done.
    let body = |comm: &mut Comm| {
        comm.waits.stall_timeout = if comm.rank() == 0 { STALL_TIMEOUT } else { 100 * STALL_TIMEOUT };
        comm.barrier()?;
        match comm.rank() {
            0 => comm.recv(Channel::USER, Some(1), "a row").map(drop),
            1 => {
                (0..9).for_each(|_| comm.set_status("a shard"));
                comm.recv(Channel::USER, Some(2), "a commit")?;
                comm.send(0, Channel::USER, Message::default())
            }
            _ => {
                comm.set_status("lane 2 at clock 4");
                comm.pause(2 * STALL_TIMEOUT);
                comm.send(1, Channel::USER, Message::default())
            }
        }
    };
    for cluster in [Cluster::Threads(3), Cluster::Sim(SimConfig::new(3, 7))] {
        let error = cluster.run_closure(body).unwrap_err();
        std::assert_matches!(error, Error::Timeout { .. });
        let text = error.to_string();
        assert!(text.contains("for rank 1 (a row)"), "{text}");
        assert!(text.contains("rank 2 (lane 2 at clock 4) has made the least progress"), "{text}");
    }
}
