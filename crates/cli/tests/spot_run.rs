//! Tests of `dunlin spot run` with built-in models. Neural networks need PyTorch and are tested in
//! `python/tests`.

use crate::common::etcd::Etcd;
use crate::common::{RunningProcess, TestDir, addresses, assert_contains};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

const ENDLESS_RUN: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 4 --set rate=0.001 --strategy rotation \
                   --slow random:1:20 --epochs 1000000 --out run";

#[test]
fn new_workers_wait_until_they_improve_the_lane_balance() {
    let dir = TestDir::new();
    let address = &addresses(1)[0];
    let mut first =
        dir.start_line(&format!("spot run --listen {address} --workers 2 --deadline 10m -- {ENDLESS_RUN}"));
    first.wait_for_stderr(" 2 workers");
    first.wait_for_stderr(" is 0%; more machines would not make it likely");
    let join = || dir.start_line(&format!("spot run --join {address} --workers 1 -- {ENDLESS_RUN}"));
    // A third worker does not improve the balance, because one of the three would still have two of the four
    // lanes.
    let third = join();
    let decision_to_stay = r#""decided","machines":3,"from":"2x1","to":"2x1""#;
    first.wait_for("a decision", |_| dir.text("run/ledger.jsonl").contains(decision_to_stay).then_some(()));
    let fourth = join();
    first.wait_for_stderr(" 4 workers");
    first.signal(Signal::TERM);
    let output = first.wait().assert_exit(3);
    assert!(!output.err.contains(" 3 workers"), "{output}");
    drop([third, fourth]);
    let audit = dir.run_line("audit run --replay").assert_exit(0);
    assert!(
        audit.err.contains("with identical results") && !audit.err.contains("dunlin: replayed 0 of"),
        "{audit}"
    );
}

#[test]
fn a_run_file_may_name_the_run_directory() {
    let dir = TestDir::new();
    dir.write("run.toml", "model = 'softmax'\ntrain = 'sample:digits'\nepochs = 1\nout = 'named'\n");
    dir.run_line("spot run -n 1 -- train run.toml").assert_exit(0);
    assert!(dir.path("named/model.json").exists());
}

/// The command of a run that finishes by itself.
const SHORT_RUN: &str = "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 3 --set rate=0.001 --strategy rotation --epochs 60";
const SLOW_FLAGS: &str = "--slow random:1:40 --checkpoint-epochs 1 --out run";

/// Returns the ledger entries of the given `kind` written so far.
fn ledger_entries(dir: &TestDir, kind: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(dir.path("run/ledger.jsonl")).unwrap_or_default();
    text.lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|line| line["event"] == kind)
        .collect()
}

fn assert_matches_single_process(dir: &TestDir) {
    dir.run_line(&format!("{SHORT_RUN} --quiet --out alone")).assert_exit(0);
    assert!(dir.model("alone") == dir.model("run"), "the models differ");
    dir.run_line("audit run --replay").assert_exit(0);
}

#[test]
fn killed_leader_is_restarted() {
    let dir = TestDir::new();
    let mut run = dir.start_line(&format!("spot run -n 3 --deadline 1s -- {SHORT_RUN} {SLOW_FLAGS}"));
    run.wait_for_stderr("epoch    3 ");
    kill_process(run.wait_for_children(3)[0], Signal::KILL).unwrap();
    assert_contains(&run.wait().assert_exit(0).err, "resuming after epoch");
    assert_contains(&ledger_entries(&dir, "remark").pop().unwrap().to_string(), "after the deadline");
    assert_eq!(ledger_entries(&dir, "gone")[0]["worker"], 1);
    assert_eq!(ledger_entries(&dir, "ended")[0]["reason"], "whoever led was lost");
    assert_eq!(
        ledger_entries(&dir, "saved").pop().unwrap()["step"],
        60 * 6,
        "an epoch has a clock per row block"
    );
    assert_matches_single_process(&dir);
}

#[test]
fn leader_fails_over_after_preemption_and_after_a_kill() {
    let dir = TestDir::new();
    let Some(etcd) = Etcd::start(&dir) else {
        return eprintln!("SKIPPED: leader failover: etcd is not installed (Debian: etcd-server)");
    };
    let line = format!(
        "spot run -n 1 --coordinator {}/test -- {SHORT_RUN} {SLOW_FLAGS} --min-workers 2",
        etcd.url()
    );
    let mut machines: Vec<RunningProcess> = (0..4).map(|_| etcd.start_client(&dir, &line, "")).collect();
    let mut take_leader = || {
        let (first, others) = machines.split_first_mut().unwrap();
        let is_leader = |machine: &RunningProcess| machine.stderr().matches("\nepoch ").count() > 2;
        let index =
            first.wait_for("a leader", |first| std::iter::once(first).chain(&*others).position(is_leader));
        machines.remove(index)
    };
    let preempted = take_leader();
    preempted.signal(Signal::TERM);
    preempted.wait().assert_exit(0);
    take_leader().signal_group(Signal::KILL);
    assert_contains(&take_leader().wait().assert_exit(0).err, "epoch   60 ");
    machines.remove(0).wait().assert_exit(0);
    let reasons: Vec<Value> =
        ledger_entries(&dir, "ended").iter().map(|line| line["reason"].clone()).collect();
    assert_eq!(reasons, ["the lead is handed over", "whoever led was lost", "epochs"]);
    assert_matches_single_process(&dir);
}

#[test]
fn a_machine_that_cannot_reach_the_leader_does_not_report_success() {
    let (dir, address) = (TestDir::new(), &addresses(1)[0]);
    // Like a worker of `dunlin.spot.train`, this program exits with code 0 when it is asked to leave.
    dir.write("worker.sh", "trap 'exit 0' TERM; echo ready >&2; while :; do sleep 0.1; done");
    let mut machine =
        dir.start_with_timeouts(&format!("spot run -n 1 --join {address} -- sh worker.sh"), "lease=0.1");
    machine.wait_for_stderr("ready");
    machine.signal(Signal::TERM);
    machine.wait().assert_exit(3).assert_error(&["training is incomplete"]);
}

#[test]
fn new_workers_discover_leader_restarted_at_same_address() {
    let dir = TestDir::new();
    let Some(etcd) = Etcd::start(&dir) else {
        return eprintln!("SKIPPED: leader restart: etcd is not installed (Debian: etcd-server)");
    };
    let line = format!("spot run -n 1 --coordinator {} -- {ENDLESS_RUN}", etcd.url());
    let mut first = etcd.start_client(&dir, &line, "settle=0.5");
    first.wait_for_stderr("\nepoch ");
    // A run without an explicit name is identified by its command.
    let name = ENDLESS_RUN.split_whitespace().collect::<Vec<_>>().join(" ");
    let lease = first.wait_for("the leader's lease", |_| etcd.leader_lease(&name));
    kill_process(first.wait_for_children(1)[0], Signal::KILL).unwrap();
    first.wait_for("the killed leader's lease to expire", |_| etcd.has_expired(&lease).then_some(()));
    let _second = etcd.start_client(&dir, &line, "");
    first.wait_for_stderr(" 2 workers");
}

#[test]
fn expensive_machine_is_released_and_billed_at_its_price() {
    let dir = TestDir::new();
    dir.write("prices.csv", "seconds;dollars_per_hour\r\n0;0,36\r\n");
    let (address, train) =
        (&addresses(1)[0], ENDLESS_RUN.replace("1000000", "600").replace("lanes 4", "lanes 2"));
    let price_flags = "--deadline 4m --price-file prices.csv --on-demand-price 36";
    let mut cheap = dir.start_line(&format!("spot run -n 1 --listen {address} {price_flags} -- {train}"));
    cheap.wait_for("the leader", |_| std::net::TcpStream::connect(address).ok());
    let expensive =
        dir.start_line(&format!("spot run -n 1 --join {address} --stays --name i-0abc -- {train}"));
    cheap.wait_for_stderr("machine 2 (i-0abc) is not needed: shut it down to save $36.000 per hour");
    expensive.signal(Signal::TERM);
    assert_eq!(
        cheap.wait_for("the machine to leave", |_| ledger_entries(&dir, "gone").pop())["handed_over"],
        true
    );
    cheap.signal(Signal::TERM);
    cheap.wait().assert_exit(3);
    let audit = dir.run_line("audit run --replay --json").assert_exit(0).json();
    let number = |value: &Value| value.as_f64().unwrap();
    for (index, kind, price) in [(0, "spot", 1e-4), (1, "on_demand", 1e-2)] {
        let seconds = number(&audit["machines"][index]["to"]) - number(&audit["machines"][index]["from"]);
        assert!((number(&audit["dollars"][kind]) / seconds / price - 1.0).abs() < 1e-6, "{audit}");
    }
}

#[test]
fn invalid_options_are_rejected_before_starting() {
    let dir = TestDir::new();
    std::fs::write(dir.path("zones.csv"), "seconds,zone,dollars_per_hour\n0,a,1\n0,b,2\n").unwrap();
    for (flags, message) in [
        ("--price-file zones.csv", "has prices for the zones a, b; select one with --zone"),
        ("--price-file zones.csv --zone c", "has prices for the zones a, b"),
        ("--price-file -", "expected a regular file"),
        ("--price-file zones.csv --stays --on-demand-price nan", "expected 0 to 1000000 dollars per hour"),
        ("--coordinator db:2379", "expected etcd://HOST:PORT"),
        ("--advertise-address 127.0.0.1", "requires --coordinator"),
        ("--coordinator etcd://127.0.0.1:1 --advertise-address 192.0.2.1", "one of this machine's"),
    ] {
        dir.run_line(&format!("spot run -n 1 --deadline 1h {flags} -- touch started"))
            .assert_exit(2)
            .assert_error(&[message]);
    }
    assert!(!dir.path("started").exists());
}
