//! Tests of ranks that run as local processes, with real sockets and signals.

#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use dunlin_comm::Job;
use dunlin_comm::collective::Op;
use dunlin_comm::failure_detector::print_error;
use dunlin_comm::time::{Clock, sleep};
use dunlin_comm::{
    Buffer, Channel, Cluster, Comm, Error, Message, Outbox, Processes, Result, Service, child, job,
};
use dunlin_os::fs::write_atomically;
use dunlin_os::process::has_exited;
use dunlin_os::temp_dir::TempDir;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// A job that sums an array across all ranks.
#[derive(Serialize, Deserialize)]
struct SumJob {
    count: usize,
}

impl Job for SumJob {
    const NAME: &'static str = "sum";
    type Out = (usize, Vec<f64>, u64);
    fn body(&self, comm: &mut Comm) -> Result<Self::Out> {
        let mut values: Vec<f64> = (0..self.count).map(|i| (i * (comm.rank() + 1)) as f64 * 0.1).collect();
        comm.all_reduce(&mut values, Op::Sum)?;
        comm.barrier()?;
        Ok((comm.rank(), values, comm.counters().bytes_sent))
    }
}

/// A job in which every rank sends a large body to every other rank before receiving.
#[derive(Serialize, Deserialize)]
struct ExchangeJob {
    bytes: usize,
}

impl Job for ExchangeJob {
    const NAME: &'static str = "exchange";
    type Out = usize;
    fn body(&self, comm: &mut Comm) -> Result<usize> {
        let others: Vec<usize> = (0..comm.size()).filter(|&rank| rank != comm.rank()).collect();
        for &to in &others {
            let mut body = Buffer::zeroed(self.bytes);
            body.bytes_mut().iter_mut().enumerate().for_each(|(i, b)| *b = (i * (comm.rank() + 3)) as u8);
            comm.send(to, Channel::USER, Message::new(&comm.rank(), body))?;
        }
        let mut received = 0;
        for &from in &others {
            let message = comm.recv(Channel::USER, Some(from), "large body")?;
            assert_eq!(message.head::<usize>()?, from);
            assert!(message.body.bytes().iter().enumerate().all(|(i, b)| *b == (i * (from + 3)) as u8));
            received += message.body.len();
        }
        Ok(received)
    }
}

/// A job that runs until a rank fails. The `busy_ranks` never poll their link.
#[derive(Serialize, Deserialize)]
struct EndlessJob {
    dir: PathBuf,
    busy_ranks: Vec<usize>,
}

impl Job for EndlessJob {
    const NAME: &'static str = "endless";
    type Out = ();
    fn body(&self, comm: &mut Comm) -> Result<()> {
        comm.set_status(&format!("part {} of the work", comm.rank()));
        comm.barrier()?;
        write_pid(&self.dir, comm.rank());
        if self.busy_ranks.contains(&comm.rank()) {
            sleep(Duration::from_secs(60));
        }
        loop {
            comm.all_reduce(&mut [1.0f32; 1000], Op::Sum)?;
            sleep(Duration::from_millis(1));
        }
    }
}

/// A job that fails on rank 1.
#[derive(Serialize, Deserialize)]
struct FailingJob {
    panics: bool,
}

impl Job for FailingJob {
    const NAME: &'static str = "failing";
    type Out = ();
    fn body(&self, comm: &mut Comm) -> Result<()> {
        comm.barrier()?;
        if comm.rank() == 1 {
            assert!(!self.panics, "on purpose");
            return Err(Error::Body("ratings.tsv:17: no number".into()));
        }
        comm.recv(Channel::USER, None, "a message that is never sent").map(drop)
    }
}

/// A job in which some ranks abort. The others return how many runs their process has taken part in.
#[derive(Serialize, Deserialize)]
struct AbortingJob {
    aborting_ranks: Vec<usize>,
}

impl Job for AbortingJob {
    const NAME: &'static str = "aborting";
    type Out = usize;
    fn body(&self, comm: &mut Comm) -> Result<usize> {
        static RUNS: AtomicUsize = AtomicUsize::new(0);
        let runs = RUNS.fetch_add(1, Ordering::Relaxed) + 1;
        // This barrier fails on a slow rank if another one has already passed it and aborted.
        let started = comm.barrier();
        if self.aborting_ranks.contains(&comm.rank()) {
            std::process::abort();
        }
        started?;
        comm.barrier()?;
        Ok(if comm.rank() == 0 { 0 } else { runs })
    }
}

/// A job in which rank 0 sends more than the socket buffers hold, then computes until its service receives
/// the acknowledgment.
#[derive(Serialize, Deserialize)]
struct BusySender;

static ACKNOWLEDGED_BYTES: AtomicUsize = AtomicUsize::new(0);

struct AckService;

impl Service for AckService {
    fn handle(&mut self, message: Message, out: &mut Outbox) -> Result<()> {
        ACKNOWLEDGED_BYTES.store(message.head()?, Ordering::Relaxed);
        out.push((message.from, Channel::USER, Message::default()));
        Ok(())
    }
}

impl Job for BusySender {
    const NAME: &'static str = "busy_sender";
    type Out = usize;
    fn body(&self, comm: &mut Comm) -> Result<usize> {
        comm.install(|_| Box::new(AckService));
        comm.barrier()?;
        if comm.rank() > 0 {
            let length = comm.recv(Channel::USER, Some(0), "a large body")?.body.len();
            comm.call(0, Message::new(&length, Buffer::new()))?;
            comm.recv(Channel::USER, Some(0), "the reply of a busy rank")?;
            return Ok(length);
        }
        comm.send(1, Channel::USER, Message::new(&(), Buffer::zeroed(64 << 20)))?;
        let clock = Clock::start();
        while ACKNOWLEDGED_BYTES.load(Ordering::Relaxed) == 0 && clock.now().seconds() < 60.0 {
            std::hint::spin_loop();
        }
        Ok(ACKNOWLEDGED_BYTES.load(Ordering::Relaxed))
    }
}

const JOBS: [dunlin_comm::JobEntry; 7] = [
    job::<SumJob>(),
    job::<ExchangeJob>(),
    job::<EndlessJob>(),
    job::<FailingJob>(),
    job::<AbortingJob>(),
    job::<BusySender>(),
    job::<crate::services::CallPeers>(),
];

/// The entry point of the child processes for all tests in this file.
#[test]
fn entry() {
    child(&JOBS);
}

pub(crate) fn cluster(ranks: usize) -> Cluster {
    let arguments = ["--exact", "processes::entry", "--nocapture"].map(String::from).to_vec();
    Cluster::Processes(Processes { arguments, ..Processes::new(ranks) })
}

#[test]
fn results_are_bitwise_identical_to_threads() {
    for ranks in 1..=4 {
        for count in [1, 1000, 100_000] {
            let job = SumJob { count };
            let on_processes = cluster(ranks).run(&job).unwrap();
            let on_threads = Cluster::Threads(ranks).run(&job).unwrap();
            assert_eq!(on_processes.len(), ranks);
            for (rank, (process_result, thread_result)) in on_processes.iter().zip(&on_threads).enumerate() {
                assert_eq!(process_result.0, rank);
                assert_eq!(process_result.1, thread_result.1, "{ranks} ranks, {count} numbers");
                assert!(process_result.1.iter().all(|v| v.is_finite()));
                assert_eq!(process_result.2 > 0, ranks > 1, "{} framed bytes", process_result.2);
            }
        }
    }
}

#[test]
fn large_bodies_both_ways_do_not_block() {
    assert_eq!(cluster(2).run(&ExchangeJob { bytes: 64 << 20 }).unwrap(), [64 << 20; 2]);
    assert_eq!(cluster(3).run(&ExchangeJob { bytes: 5_000_001 }).unwrap(), [10_000_002; 3]);
    assert_eq!(cluster(2).run(&ExchangeJob { bytes: 260 << 20 }).unwrap(), [260 << 20; 2], "in two frames");
}

#[test]
fn surviving_processes_take_part_in_the_next_run() {
    let Cluster::Processes(processes) = cluster(4) else { panic!("expected a process cluster") };
    let mut cluster = Cluster::Processes(Processes { goes_on: true, ..processes });
    for aborting_ranks in [vec![2], vec![1, 3]] {
        let Err(Error::Lost(failure)) = cluster.run(&AbortingJob { aborting_ranks: aborting_ranks.clone() })
        else {
            panic!("expected a rank failure")
        };
        assert!(aborting_ranks.contains(&failure.rank), "{failure}");
        cluster = cluster.without(failure.rank).unwrap();
    }
    assert_eq!(cluster.run(&AbortingJob { aborting_ranks: vec![] }).unwrap(), [0, 1, 2, 1]);
    assert_eq!(
        cluster.run(&AbortingJob { aborting_ranks: vec![] }).unwrap(),
        [0, 1, 1, 1],
        "all children exited after the previous run"
    );
}

#[test]
fn io_and_services_continue_while_a_rank_computes() {
    assert_eq!(cluster(2).run(&BusySender).unwrap(), [64 << 20; 2]);
}

#[test]
fn closures_are_rejected() {
    let error = cluster(2).run_closure(|_| Ok(())).unwrap_err().to_string();
    assert!(error.contains("closure") && error.contains("Job"), "{error}");
}

#[test]
fn error_of_a_failing_rank_is_propagated() {
    let error = cluster(3).run(&FailingJob { panics: false }).unwrap_err();
    std::assert_matches!(error, Error::Failed { status: 1, .. });
    assert_eq!(error.to_string(), "rank 1: ratings.tsv:17: no number");
    let error = cluster(3).run(&FailingJob { panics: true }).unwrap_err().to_string();
    assert!(error.contains("rank 1: internal error") && error.contains("on purpose"), "{error}");
}

#[test]
fn error_names_a_child_that_exits_before_joining() {
    // Without arguments, a child would run all tests. With these, it runs none and exits.
    let arguments = vec!["--exact".into(), "no such test".into()];
    let cluster = Cluster::Processes(Processes { arguments, ..Processes::new(3) });
    let error = cluster.run(&SumJob { count: 1 }).unwrap_err().to_string();
    assert!(error.contains("exited before it joined: exit status: 0"), "{error}");
}

#[test]
fn error_names_an_unregistered_job() {
    #[derive(Serialize, Deserialize)]
    struct UnknownJob;
    impl Job for UnknownJob {
        const NAME: &'static str = "unknown";
        type Out = ();
        fn body(&self, comm: &mut Comm) -> Result<()> {
            comm.barrier()
        }
    }
    let error = cluster(2).run(&UnknownJob).unwrap_err().to_string();
    assert!(error.contains("the job \"unknown\" is not registered") && error.contains("sum"), "{error}");
}

// The failure tests observe a run from outside, so the launcher is also a separate process.

const DIR_VARIABLE: &str = "DUNLIN_TEST_DIR";

/// The launcher process for the tests below; not a test itself.
#[test]
#[ignore = "run by other tests"]
fn launcher() {
    let Some(dir) = std::env::var_os(DIR_VARIABLE) else { return };
    let ranks = std::env::var("DUNLIN_TEST_RANKS").unwrap().parse().unwrap();
    let busy_ranks = std::env::var("DUNLIN_TEST_COMPUTING").unwrap();
    let busy_ranks = busy_ranks.split_whitespace().map(|rank| rank.parse().unwrap()).collect();
    let Err(error) = cluster(ranks).run(&EndlessJob { dir: dir.into(), busy_ranks }) else { return };
    print_error(&error);
    std::process::exit(if matches!(error, Error::Lost(_)) { 4 } else { 1 });
}

fn write_pid(dir: &Path, rank: usize) {
    write_atomically(&dir.join(rank.to_string()), std::process::id().to_string().as_bytes()).unwrap();
}

/// Runs [`EndlessJob`], calls `inject_fault` with the process IDs once all ranks are working, and returns the
/// launcher's output. Panics if a rank is still alive a few seconds later.
fn run_with_fault(name: &str, ranks: usize, busy_ranks: &str, inject_fault: impl FnOnce(&[Pid])) -> Output {
    let temp_dir = TempDir::new(name).unwrap();
    let dir = temp_dir.path();
    let launcher = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "processes::launcher", "--ignored", "--nocapture"])
        .env(DIR_VARIABLE, dir)
        .env("DUNLIN_TEST_RANKS", ranks.to_string())
        .env("DUNLIN_TEST_COMPUTING", busy_ranks)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let pids: Vec<Pid> = (0..ranks).map(|rank| wait_for_pid(&dir.join(rank.to_string()))).collect();
    sleep(Duration::from_millis(300)); // Let the ranks start working and send their status.
    inject_fault(&pids);
    let output = launcher.wait_with_output().unwrap();
    let clock = Clock::start();
    while let Some(rank) = pids.iter().position(|pid| !has_exited(pid.as_raw_nonzero().get().unsigned_abs()))
    {
        assert!(clock.now().seconds() < 5.0, "rank {rank} is still running");
        sleep(Duration::from_millis(10));
    }

    output
}

fn wait_for_pid(file: &Path) -> Pid {
    let clock = Clock::start();
    loop {
        if let Ok(text) = std::fs::read_to_string(file) {
            return Pid::from_raw(text.parse().unwrap()).unwrap();
        }
        assert!(clock.now().seconds() < 60.0, "{} was not created", file.display());
        sleep(Duration::from_millis(10));
    }
}

fn error_lines(output: &Output) -> Vec<String> {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    text.lines().filter(|line| line.starts_with("dunlin:")).map(String::from).collect()
}

#[test]
fn killed_rank_is_reported_once() {
    let output = run_with_fault("killed", 4, "", |pids| kill_process(pids[2], Signal::KILL).unwrap());
    assert_eq!(output.status.code(), Some(4));
    let expected = "dunlin: rank 2 failed: its connection closed; last status: part 2 of the work";
    assert_eq!(error_lines(&output), [expected], "only rank 0 prints the failure");
}

#[test]
fn killed_rank_aborts_busy_ranks() {
    let output = run_with_fault("computing", 3, "0 1", |pids| kill_process(pids[2], Signal::KILL).unwrap());
    assert_eq!(output.status.code(), Some(4));
    let expected = "dunlin: rank 2 failed: its connection closed; last status: part 2 of the work";
    assert_eq!(error_lines(&output), [expected]);
}

#[test]
fn stopped_rank_is_detected_by_heartbeat_timeout() {
    let output = run_with_fault("stopped", 3, "", |pids| kill_process(pids[1], Signal::STOP).unwrap());
    assert_eq!(output.status.code(), Some(4));
    let expected = "dunlin: rank 1 failed: no heartbeat for 1.5 s; last status: part 1 of the work";
    assert_eq!(error_lines(&output), [expected], "the stopped rank was killed");
}

#[test]
fn children_exit_when_the_launcher_dies() {
    let output = run_with_fault("launcher", 3, "1", |pids| kill_process(pids[0], Signal::KILL).unwrap());
    assert_eq!(output.status.code(), None, "killed");
    let expected = "dunlin: rank 0 failed: its connection closed; last status: part 0 of the work";
    assert_eq!(error_lines(&output), [expected; 2]);
}

#[test]
fn stopped_child_exits_when_the_launcher_dies() {
    let output = run_with_fault("orphan", 3, "", |pids| {
        kill_process(pids[1], Signal::STOP).unwrap();
        kill_process(pids[0], Signal::KILL).unwrap();
    });
    assert_eq!(output.status.code(), None, "killed");
    assert!(error_lines(&output).iter().any(|line| line.contains("rank 0 failed")), "{output:?}");
}
