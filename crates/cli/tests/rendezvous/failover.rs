//! Tests of leader changes with etcd as the coordinator.

use super::admission::{assert_undisturbed, host};
use crate::common::RunningProcess;
use crate::common::etcd::Etcd;
use rustix::process::Signal;

const TRAIN: &str = "train mf --train ratings.tsv --lanes 2 --set rate=0.001";

fn command(etcd: &Etcd) -> String {
    let url = etcd.url();
    format!(
        "{TRAIN} --epochs 999999 --slow random:1:20 --checkpoint-epochs 5 --out run --workers 2 --min-workers 1 \
         --cluster join --coordinator {url}/test --lost-after 3"
    )
}

#[test]
fn a_former_leader_rejoins_once() {
    let dir = host(&[("ratings.tsv", 0)]);
    let Some(etcd) = Etcd::start(&dir) else {
        return eprintln!("SKIPPED: a former leader rejoins: etcd is not installed (Debian: etcd-server)");
    };
    let mut former_leader = etcd.start_client(&dir, &command(&etcd), "settle=0.5,lease_renewal=0.1");
    former_leader.wait_for_stderr("\nepoch ");
    let mut successor = etcd.start_client(&dir, &command(&etcd), "");
    former_leader.wait_for_stderr(" 2 workers");
    former_leader.signal(Signal::STOP);
    successor.wait_for_stderr("rank 0 failed");
    successor.wait_for_stderr(" 1 worker");
    former_leader.signal(Signal::CONT);
    successor.wait_for_stderr(" 2 workers");
    // These epochs span many of the former leader's renewal intervals, none of which may cause a restart.
    let epochs = |process: &RunningProcess| process.stderr().matches("\nepoch ").count();
    let target = epochs(&successor) + 30;
    successor.wait_for("30 more epochs", |process| (epochs(process) >= target).then_some(()));
    successor.signal(Signal::TERM);
    let output = successor.wait().assert_exit(3);
    assert_eq!(output.err.matches(" 2 workers").count(), 1, "{output}");
    former_leader.wait().assert_exit(3);
    assert_undisturbed(&dir, TRAIN);
}

#[test]
fn a_mismatched_worker_is_rejected_even_while_the_leader_is_down() {
    let (dir, stale) = (host(&[("ratings.tsv", 0)]), host(&[("ratings.tsv", 1)]));
    let Some(etcd) = Etcd::start(&dir) else {
        return eprintln!("SKIPPED: a mismatched worker: etcd is not installed (Debian: etcd-server)");
    };
    let line = command(&etcd);
    let mut leader = etcd.start_client(&dir, &line, "settle=0.5");
    leader.wait_for_stderr("\nepoch ");
    let mut successor = etcd.start_client(&dir, &format!("{line} --resume"), "");
    leader.wait_for_stderr(" 2 workers");
    leader.signal(Signal::KILL);
    let mismatched: [(RunningProcess, &str); 4] = [
        (etcd.start_client(&dir, &line.replace("999999", "9 --resume"), ""), "in --epochs;"),
        (etcd.start_client(&dir, &format!("{line} --set rank=3"), ""), "in --set rank;"),
        (
            etcd.start_client(&dir, &line.replace(TRAIN, "train kmeans --train sample:digits"), ""),
            "the model",
        ),
        (etcd.start_client(&stale, &line, ""), "in the training data;"),
    ];
    for (worker, difference) in mismatched {
        worker.wait().assert_exit(2).assert_error(&["differs from the active run", difference]);
    }
    successor.wait_for_stderr("\nepoch ");
    successor.signal(Signal::TERM);
    successor.wait().assert_exit(3);
    assert_undisturbed(&dir, TRAIN);
}
