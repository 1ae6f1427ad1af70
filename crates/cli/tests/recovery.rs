//! Tests of recovery from worker failures. Under deterministic strategies, the result must be bitwise
//! identical to a run without failures.

mod large_models;

use crate::common::retry::{MissedWindow, missed_if, retry_if_missed};
use crate::common::{ProcessOutput, RunningProcess, TestDir, addresses};
use rustix::process::{Signal, kill_process};

const RUN: &str =
    "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 6 --set rate=0.001 --epochs 24";
const SLOW_FLAGS: &str = "--slow random:1:10 --checkpoint-epochs 1";

/// Returns the model of a run without failures.
fn reference_model(dir: &TestDir, strategy: &str) -> Vec<u8> {
    dir.run_line(&format!("{RUN} --strategy {strategy} --quiet --out {strategy}")).assert_exit(0);
    dir.model(strategy)
}

/// Returns the event log of the run directory `out` so far.
fn read_events(dir: &TestDir, out: &str) -> String {
    std::fs::read_to_string(dir.path(out).join("events.jsonl")).unwrap_or_default()
}

/// Returns the part of an event log that belongs to the given `attempt`, counting from 1, once it has
/// started.
fn events_of_attempt(events: &str, attempt: usize) -> Option<&str> {
    events.split("\"event\":\"started\"").nth(attempt)
}

/// Returns whether `events` contain an evaluation after at least `epoch` epochs.
fn has_evaluated(events: &str, epoch: u64) -> bool {
    let mut events = events.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    events.any(|event| event["event"] == "evaluated" && event["epochs"].as_u64().unwrap() >= epoch)
}

/// Kills one of the two children of a run of `epochs` epochs for each `(epoch, child index)` in `kills`. Before
/// each kill, waits until the run has recovered from the previous one and has reached the epoch. `events`
/// returns the event log so far.
fn kill_workers(
    running: &mut RunningProcess,
    kills: &[(u64, usize)],
    epochs: u64,
    events: impl Fn(&RunningProcess) -> String,
) -> Result<(), MissedWindow> {
    for (attempt, &(epoch, child)) in (1..).zip(kills) {
        running.wait_for("an evaluation", |running| {
            has_evaluated(events_of_attempt(&events(running), attempt)?, epoch).then_some(())
        });
        running.kill_child(child, 2)?;
        missed_if(has_evaluated(&events(running), epochs - 1))?;
    }
    Ok(())
}

/// Runs `line` with `--out killed`, calls [`kill_workers`] on it and waits for it to succeed.
fn train_with_kills(dir: &TestDir, line: &str, kills: &[(u64, usize)], epochs: u64) -> ProcessOutput {
    retry_if_missed(|| {
        dir.remove_dir("killed");
        let mut running = dir.start_line(&format!("{line} --out killed"));
        let timing = kill_workers(&mut running, kills, epochs, |_| read_events(dir, "killed"));
        let output = running.wait();
        timing.map(|()| output.assert_exit(0))
    })
}

#[test]
fn killed_worker_is_replaced() {
    let dir = TestDir::new();
    for strategy in ["bsp", "allreduce", "rotation"] {
        let model = reference_model(&dir, strategy);
        let line = format!("{RUN} {SLOW_FLAGS} --strategy {strategy} --workers 3 --cluster processes");
        let output = train_with_kills(&dir, &line, &[(4, 0), (10, 1), (16, 0)], 24);
        let message = "recovering with a replacement process, from checkpoint epochs-0000";
        assert_eq!(output.err.matches(message).count(), 3, "{output}");
        assert_eq!(dir.model("killed"), model, "{output}");
        let shown = dir.run_line("show killed").assert_exit(0);
        assert_eq!(shown.out.matches("recovered from").count(), 3, "{shown}");
    }
}

/// Surviving workers keep their blocks, whose features `pcg` renumbers in place.
#[test]
fn sharded_solvers_recover_with_their_original_features() {
    let logistic = "logistic --train synth:softmax?classes=2&n=600&columns=3000&nonzeros=10 --set solver=pcg --set c=100 \
         --set tolerance=1e-12";
    let implicit = "implicit --train synth:mf?users=500&items=40000&n=16000 --set rank=4";
    // An epoch of `implicit` has four clocks.
    for (model, delay) in [(logistic, 100), (implicit, 25)] {
        let (dir, run) = (TestDir::new(), format!("train {model} --lanes 3 --epochs 12"));
        dir.run_line(&format!("{run} --quiet --out reference")).assert_exit(0);
        let line =
            format!("{run} --slow random:1:{delay} --checkpoint-epochs 1 --workers 3 --cluster processes");
        let output = train_with_kills(&dir, &line, &[(3, 0)], 12);
        assert!(output.err.contains("recovering with a replacement process"), "{output}");
        assert!(dir.model("killed") == dir.model("reference"), "{output}");
    }
}

#[test]
fn nondeterministic_strategies_recover() {
    let dir = TestDir::new();
    for strategy in ["ssp:2", "asp", "rotation:async"] {
        let run = RUN.replace("--epochs 24", "--epochs 12");
        let line = format!(
            "{run} {SLOW_FLAGS} --strategy {strategy} --eval-every 1 --workers 3 --cluster processes"
        );
        let output = train_with_kills(&dir, &line, &[(4, 1)], 12);
        assert!(output.err.contains("recovering with a replacement process"), "{output}");
        assert!(output.out.contains("train_rmse"), "{output}");
    }
}

/// Replica strategies recover from the state of the surviving workers, without a checkpoint.
#[test]
fn neural_network_lanes_recover_from_their_current_state() {
    let dir = TestDir::new();
    let run = "train mlp --train synth:softmax?n=4000&columns=20&classes=3 --lanes 6 --epochs 12 --set hidden=32 --set batch=96";
    for strategy in ["allreduce", "allreduce:every=8", "gossip", "gossip:pairs", "easgd", "downpour", "auto"]
    {
        let reference =
            dir.run_line(&format!("{run} --strategy {strategy} --out alone --json")).assert_exit(0).json();
        let line = format!("{run} --slow random:1:6 --strategy {strategy} --workers 3 --cluster processes");
        let output = train_with_kills(&dir, &format!("{line} --eval-every 1 --json"), &[(0, 0), (0, 1)], 12);
        assert_eq!(
            output.err.matches("with a replacement process, from the current state").count(),
            2,
            "{strategy}: {output}"
        );
        assert!(strategy != "allreduce" || dir.model("killed") == dir.model("alone"), "{output}");
        let accuracy = |run: &serde_json::Value| run["metrics"]["train_accuracy"].as_f64().unwrap();
        let accuracies = (accuracy(&output.json()), accuracy(&reference));
        assert!(accuracies.0 > accuracies.1 - 0.05, "{strategy}: {accuracies:?}");
        dir.remove_dir("alone");
    }
}

#[test]
fn recovery_works_without_a_run_directory() {
    let dir = TestDir::new();
    let line = format!("{RUN} --slow random:1:10 --strategy bsp --workers 3 --cluster processes --events");
    let output = retry_if_missed(|| {
        let mut running = dir.start_line(&line);
        kill_workers(&mut running, &[(0, 1)], 24, RunningProcess::stdout)?;
        Ok(running.wait().assert_exit(0))
    });
    assert!(output.err.contains("from the start, because there is no checkpoint yet"), "{output}");
    let reference = dir.run_line(&format!("{RUN} --strategy bsp --json")).assert_exit(0).json();
    let ended = output.out.lines().find(|line| line.contains("\"event\":\"ended\"")).unwrap();
    let ended: serde_json::Value = serde_json::from_str(ended).unwrap();
    assert_eq!(ended["outcome"]["metrics"], reference["metrics"]);
}

/// Two of four hosts fail at the same time, and one rejoins.
#[test]
fn hosts_fail_and_rejoin() {
    let dir = TestDir::new();
    let model = reference_model(&dir, "rotation");
    dir.write("hosts.txt", addresses(4).join("\n"));
    let slow = "--slow random:1:40 --checkpoint-epochs 1";
    let line = format!("{RUN} {slow} --strategy rotation --cluster hosts:hosts.txt --out run");
    let start_rank = |rank: usize| dir.start_line(&format!("{line} --rank {rank}"));
    let [mut leader, failed, survivor, also_failed] = [0, 1, 2, 3].map(start_rank);
    leader.wait_for_stderr("epoch    5 ");
    [&failed, &also_failed].into_iter().for_each(|host| host.signal(Signal::KILL));
    leader.wait_for_stderr("hosts:hosts.txt 2 workers");
    leader.wait_for_stderr("epoch   10 ");
    let rejoined = dir.start_line(&line); // without --rank, it takes a free one
    leader.wait_for_stderr("hosts:hosts.txt 3 workers");
    let leader = leader.wait().assert_exit(0);
    let [survivor, rejoined] = [survivor.wait().assert_exit(0), rejoined.wait().assert_exit(0)];
    assert!(
        survivor.err.contains("recovering with the surviving workers") && rejoined.err.contains("rank 0 has"),
        "{survivor}"
    );
    assert!(leader.err.contains("cluster membership changed"), "{leader}");
    assert_eq!(dir.model("run"), model, "{leader}");
}

#[test]
fn repeated_worker_failures_abort_the_run() {
    let dir = TestDir::new();
    let endless = RUN.replace("--epochs 24", "--epochs 1000000");
    let line = format!(
        "{endless} --slow random:1:50 --strategy bsp --workers 3 --cluster processes --quiet --events"
    );
    let mut running = dir.start_line(&line);
    for count in 1..=6 {
        running
            .wait_for("training to start", |running| events_of_attempt(&running.stdout(), count).map(drop));
        let children = running.wait_for_children(2);
        kill_process(children[0], Signal::KILL).unwrap();
        if count <= 5 {
            running.wait_for("the recovery message", |running| {
                (running.stderr().matches("; recovering ").count() == count).then_some(())
            });
        }
    }
    let output = running.wait().assert_exit(4).assert_error(&["failed: its connection closed"]);
    assert!(output.err.contains("giving up after 5 restarts without progress"), "{output}");
}
