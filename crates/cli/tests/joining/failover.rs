//! Leader changes under etcd.

use super::Etcd;
use super::admission::{assert_undisturbed, host};
use crate::common::Running;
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
    let folder = host(&[("ratings.tsv", 0)]);
    let Some((_etcd, nodes)) = Etcd::start(&folder) else {
        return eprintln!("SKIPPED: a former leader rejoins: etcd is not installed (Debian: etcd-server)");
    };
    let mut former = folder.begin(&command(&nodes));
    former.until_said("\nepoch ");
    let mut successor = folder.begin(&command(&nodes));
    former.until_said(" 2 workers");
    former.signal(Signal::STOP);
    successor.until_said("1 of 2 ranks connected");
    former.signal(Signal::CONT);
    successor.until_said(" 2 workers");
    sleep(Duration::from_secs(4)); // two lease renewals
    successor.signal(Signal::TERM);
    let ran = successor.end().exits(3);
    assert_eq!(ran.err.matches(" 2 workers").count(), 1, "{ran}");
    former.end().exits(3);
    assert_undisturbed(&folder, TRAIN);
}

#[test]
fn a_mismatched_worker_is_rejected_even_while_the_leader_is_down() {
    let (folder, stale) = (host(&[("ratings.tsv", 0)]), host(&[("ratings.tsv", 1)]));
    let Some((_etcd, nodes)) = Etcd::start(&folder) else {
        return eprintln!("SKIPPED: a mismatched worker: etcd is not installed (Debian: etcd-server)");
    };
    let line = command(&nodes);
    let mut leader = folder.begin(&line);
    leader.until_said("\nepoch ");
    let mut successor = folder.begin(&format!("{line} --resume"));
    leader.until_said(" 2 workers");
    leader.signal(Signal::KILL);
    let mismatched: [(Running, &str); 4] = [
        (folder.begin(&line.replace("999999", "9 --resume")), "in --epochs;"),
        (folder.begin(&format!("{line} --set rank=3")), "in --set rank;"),
        (folder.begin(&line.replace(TRAIN, "train kmeans --train sample:digits")), "the model"),
        (stale.begin(&line), "in the training data;"),
    ];
    for (worker, difference) in mismatched {
        worker.end().exits(2).tells(&["differs from the active run", difference]);
    }
    successor.until_said("\nepoch ");
    successor.signal(Signal::TERM);
    successor.end().exits(3);
    assert_undisturbed(&folder, TRAIN);
}
