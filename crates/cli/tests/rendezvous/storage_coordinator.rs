//! Tests of spot runs whose coordinator is a shared directory. The Python tests cover buckets.

use crate::common::{RunningProcess, TIMEOUTS_VARIABLE, TestDir, addresses, assert_contains, assert_exited};
use rustix::process::Signal;

const TRAIN: &str =
    "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 2 --set rate=0.001 --strategy rotation";
const SLOW_FLAGS: &str = "--slow random:1:20 --checkpoint-epochs 1 --out run";

/// The shared directory and the ports of a run.
struct Site {
    dir: TestDir,
    base_port: String,
}

impl Site {
    fn new() -> Site {
        Site { dir: TestDir::new(), base_port: addresses(1)[0].replace("127.0.0.1:", "") }
    }

    /// Starts a machine that trains for `epochs`, with a lease of `lease` seconds.
    fn start(&self, epochs: usize, lease: u32) -> RunningProcess {
        self.launch(&format!("{TRAIN} {SLOW_FLAGS} --epochs {epochs}"), lease)
    }

    fn launch(&self, train: &str, lease: u32) -> RunningProcess {
        let url = format!("file://{}", self.dir.path("run").display());
        let command = format!("-- {train} --heartbeat-timeout 3");
        let arguments =
            ["spot", "run", "-n", "1", "--coordinator", &url].into_iter().chain(command.split(' '));
        let timeouts = format!("settle=0.3,lease={lease},lease_renewal=0.2");
        let variables = [("DUNLIN_TEST_BASE_PORT", &*self.base_port), (TIMEOUTS_VARIABLE, &timeouts)];
        self.dir.start_with_env(&arguments.collect::<Vec<_>>(), &variables)
    }

    /// Starts a leader, and a second machine once the leader trains.
    fn start_two(&self, epochs: usize, lease: u32) -> [RunningProcess; 2] {
        let mut leader = self.start(epochs, lease);
        leader.wait_for_stderr("\nepoch ");
        let follower = self.start(epochs, lease);
        leader.wait_for_stderr(" 2 workers");
        [leader, follower]
    }
}

/// The lease outlasts the test, so every takeover must come from finding the leader dead.
#[test]
fn a_run_survives_the_loss_of_its_leader_and_of_all_machines() {
    const LEASE: u32 = 9999;
    let site = Site::new();
    let [leader, mut follower] = site.start_two(80, LEASE);
    site.start(81, LEASE).wait().assert_exit(2).assert_error(&["differs from the active run in --epochs"]);
    leader.signal_group(Signal::KILL);
    follower.wait_for_stderr("\nepoch ");
    follower.signal_group(Signal::KILL);
    assert_contains(&site.start(80, LEASE).wait().assert_exit(0).err, "resuming after epoch");
    site.dir.run_line(&format!("{TRAIN} --epochs 80 --out alone")).assert_exit(0);
    assert!(site.dir.model("run") == site.dir.model("alone"), "the models differ");

    let events = site.dir.text("run/events.jsonl");
    assert_contains(&site.start(80, LEASE).wait().assert_exit(0).err, "nothing to train");
    assert_eq!(site.dir.text("run/events.jsonl"), events);
    assert_contains(&site.start(81, LEASE).wait().assert_exit(0).err, "epoch   81 ");
}

#[test]
fn a_finished_run_is_not_taken_for_the_result_of_another_command() {
    let site = Site::new();
    let ratings = |seed: usize| {
        (0..90).map(|row| format!("u{}\ti{}\t{}\n", row % 9, row % 7, 1 + row * seed % 5)).collect::<String>()
    };
    std::fs::create_dir(site.dir.path("data")).unwrap();
    site.dir.write("data/0.tsv", ratings(1)).write("other.tsv", ratings(2));
    site.dir.run_line("train mf --train other.tsv --epochs 1 --out parent").assert_exit(0);
    let run = |flags: &str| site.launch(&format!("train mf --epochs 2 --out run {flags}"), 5).wait();
    run("--train data --seed 2").assert_exit(0);
    let (model, repeated) = (site.dir.model("run"), run("--train data --seed 2").assert_exit(0));
    assert!(repeated.err.contains("nothing to train") && !repeated.err.contains("warning"), "{repeated}");
    assert_contains(&run("--train data").assert_exit(0).err, "keeps its own values of --seed,");

    run("--train data --seed 2 --from parent").assert_exit(2).assert_error(&["--from"]);
    run("--train other.tsv --seed 2").assert_exit(2).assert_error(&["differs"]);
    run("--train data --seed 2").assert_exit(0);
    run("--train absent --seed 2").assert_exit(2);
    run("--train data --seed 2").assert_exit(0);
    site.dir.write("data/1.tsv", ratings(3));
    run("--train data --seed 2").assert_exit(2).assert_error(&["differs"]);
    assert!(site.dir.model("run") == model, "the model changed");

    // The coordinator knows nothing of a run that has reused the directory.
    let train = "train mf --epochs 2 --lanes 1 --out reused --train";
    site.launch(&format!("{train} other.tsv"), 5).wait().assert_exit(0);
    site.dir.remove_dir("reused");
    site.dir.run_line(&format!("{train} data/0.tsv --resume")).assert_exit(0);
    site.launch(&format!("{train} other.tsv"), 5).wait().assert_exit(2).assert_error(&["differs"]);
}

#[test]
fn a_run_restarts_while_another_one_has_the_port_of_its_failed_leader() {
    let site = Site::new();
    let mut failed = site.start(80, 1);
    failed.wait_for_stderr("\nepoch ");
    let workers = failed.wait_for_children(1);
    failed.signal_group(Signal::KILL);
    assert_exited(&workers);

    let other = Site { dir: TestDir::new(), base_port: site.base_port.clone() };
    let mut occupant = other.launch(&format!("{TRAIN} {SLOW_FLAGS} --epochs 999999 --token another"), 1);
    occupant.wait_for_stderr("\nepoch ");
    assert_contains(&site.start(80, 1).wait().assert_exit(0).err, "epoch   80 ");
}

#[test]
fn only_the_last_machine_to_leave_reports_an_interruption() {
    let site = Site::new();
    let [leader, mut follower] = site.start_two(999_999, 5);
    leader.signal(Signal::TERM);
    leader.wait().assert_exit(0);
    follower.wait_for_stderr("\nepoch ");
    follower.signal(Signal::TERM);
    follower.wait().assert_exit(3).assert_error(&["training is incomplete"]);
}

#[test]
fn a_leader_that_was_paused_while_the_run_finished_does_not_train_again() {
    let site = Site::new();
    let [leader, follower] = site.start_two(60, 2);
    leader.signal_group(Signal::STOP);
    assert_contains(&follower.wait().assert_exit(0).err, "epoch   60 ");
    let model = site.dir.model("run");
    leader.signal_group(Signal::CONT);
    let output = leader.wait().assert_exit(0);
    assert!(output.err.contains("nothing to train") && !output.err.contains("epoch   60 "), "{output}");
    assert!(site.dir.model("run") == model, "the model changed");
}

#[test]
fn a_replacement_that_is_elected_continues_the_run_without_resume() {
    let site = Site::new();
    let url = format!("file://{}", site.dir.path("run").display());
    let line = format!("{TRAIN} {SLOW_FLAGS} --epochs 40 --cluster join --workers 1 --coordinator {url}");
    let arguments: Vec<&str> = line.split(' ').collect();
    let start = || site.dir.start_with_env(&arguments, &[("DUNLIN_TEST_BASE_PORT", &*site.base_port)]);
    let mut leader = start();
    leader.wait_for_stderr("checkpoint epochs-");
    leader.signal(Signal::KILL);
    leader.wait();
    assert_contains(&start().wait().assert_exit(0).err, "resuming after epoch");
    start().wait().assert_exit(2).assert_error(&["already contains a run"]);
}
