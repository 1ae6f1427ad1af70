//! Leader changes under etcd.

use super::Etcd;
use super::admission::{assert_undisturbed, host};
use crate::common::RunningProcess;
use dunlin::comm::time::sleep;
use rustix::process::Signal;
use std::time::Duration;

const TRAIN: &str = "train mf --train ratings.tsv --lanes 2 --set rate=0.001";

fn command(nodes: &str) -> String {
    format!(
        "{TRAIN} --epochs 999999 --slow random:1:20 --checkpoint-epochs 5 --out run --workers 2 --min-workers 1 \
         --cluster join --coordinator etcd://{nodes}/test --lost-after 3"
    )
}

#[test]
fn a_former_leader_rejoins_once() {
    let dir = host(&[("ratings.tsv", 0)]);
    let Some((_etcd, nodes)) = Etcd::start(&dir) else {
        return eprintln!("SKIPPED: a former leader rejoins: etcd is not installed (Debian: etcd-server)");
    };
    let mut former = dir.start_line(&command(&nodes));
    former.wait_for_stderr("\nepoch ");
    let mut successor = dir.start_line(&command(&nodes));
    former.wait_for_stderr(" 2 workers");
    former.signal(Signal::STOP);
    successor.wait_for_stderr("1 of 2 ranks connected");
    former.signal(Signal::CONT);
    successor.wait_for_stderr(" 2 workers");
    sleep(Duration::from_secs(4)); // two lease renewals
    successor.signal(Signal::TERM);
    let output = successor.wait().assert_exit(3);
    assert_eq!(output.err.matches(" 2 workers").count(), 1, "{output}");
    former.wait().assert_exit(3);
    assert_undisturbed(&dir, TRAIN);
}

#[test]
fn a_mismatched_worker_is_rejected_even_while_the_leader_is_down() {
    let (dir, stale) = (host(&[("ratings.tsv", 0)]), host(&[("ratings.tsv", 1)]));
    let Some((_etcd, nodes)) = Etcd::start(&dir) else {
        return eprintln!("SKIPPED: a mismatched worker: etcd is not installed (Debian: etcd-server)");
    };
    let line = command(&nodes);
    let mut leader = dir.start_line(&line);
    leader.wait_for_stderr("\nepoch ");
    let mut successor = dir.start_line(&format!("{line} --resume"));
    leader.wait_for_stderr(" 2 workers");
    leader.signal(Signal::KILL);
    let mismatched: [(RunningProcess, &str); 4] = [
        (dir.start_line(&line.replace("999999", "9 --resume")), "in --epochs;"),
        (dir.start_line(&format!("{line} --set rank=3")), "in --set rank;"),
        (dir.start_line(&line.replace(TRAIN, "train kmeans --train sample:digits")), "the model"),
        (stale.start_line(&line), "in the training data;"),
    ];
    for (worker, difference) in mismatched {
        worker.wait().assert_exit(2).assert_error(&["differs from the active run", difference]);
    }
    successor.wait_for_stderr("\nepoch ");
    successor.signal(Signal::TERM);
    successor.wait().assert_exit(3);
    assert_undisturbed(&dir, TRAIN);
}
