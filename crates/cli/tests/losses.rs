//! Runs that lose workers and go on: to the same bits where the strategy promises them.

mod large_models;

use crate::common::{Folder, Running, addresses};
use dunlin::comm::time::sleep;
use rustix::process::{Signal, kill_process};
use std::time::Duration;

const RUN: &str =
    "train mf --train synth:mf?n=3000&users=200&items=50 --lanes 6 --set rate=0.001 --epochs 24";
const SLOW: &str = "--slow random:1:10 --checkpoint-epochs 1";

/// The model of a run that nobody disturbed.
fn undisturbed(folder: &Folder, strategy: &str) -> Vec<u8> {
    folder.say(&format!("{RUN} --strategy {strategy} --quiet --out {strategy}")).exits(0);
    std::fs::read(folder.path(strategy).join("model.safetensors")).unwrap()
}

/// Kills child `rank` - 1 once the run has done so many epochs.
fn kill(running: &mut Running, epoch: usize, rank: usize) {
    running.until_said(&format!("epoch {epoch:>4} "));
    let children = running.until_children(2);
    kill_process(children[rank - 1], Signal::KILL).unwrap();
}

#[test]
fn a_new_process_takes_the_place_of_a_killed_one() {
    let folder = Folder::new();
    for strategy in ["bsp", "allreduce", "rotation"] {
        let model = undisturbed(&folder, strategy);
        let line = format!("{RUN} {SLOW} --strategy {strategy} --workers 3 --cluster processes --out killed");
        let mut running = folder.begin(&line);
        [(4, 1), (11, 2), (18, 1)].into_iter().for_each(|(epoch, rank)| kill(&mut running, epoch, rank));
        let ran = running.end().exits(0);
        let told = "recovering with a replacement process, from checkpoint epochs-0000";
        assert_eq!(ran.err.matches(told).count(), 3, "{ran}");
        assert_eq!(std::fs::read(folder.path("killed/model.safetensors")).unwrap(), model, "{ran}");
        let shown = folder.say("show killed").exits(0);
        assert_eq!(shown.out.matches("recovered from").count(), 3, "{shown}");
        std::fs::remove_dir_all(folder.path("killed")).unwrap();
    }
}

#[test]
fn strategies_that_promise_no_bits_go_on_too() {
    let folder = Folder::new();
    for strategy in ["ssp:2", "asp", "rotation:async"] {
        let run = RUN.replace("--epochs 24", "--epochs 12");
        let line =
            format!("{run} {SLOW} --strategy {strategy} --eval-every 1 --workers 3 --cluster processes");
        let mut running = folder.begin(&format!("{line} --out {}", strategy.replace(':', "-")));
        kill(&mut running, 6, 2);
        let ran = running.end().exits(0);
        assert!(ran.err.contains("recovering with a replacement process"), "{ran}");
        assert!(ran.out.contains("train_rmse"), "{ran}");
    }
}

/// What lanes have for themselves is not lost with one of them, and no checkpoint is needed.
#[test]
fn lanes_of_a_network_go_on_from_where_they_are() {
    let folder = Folder::new();
    let run = "train mlp --train synth:softmax?n=4000&columns=20&classes=3 --lanes 6 --epochs 12 --set hidden=32 --set batch=96";
    for strategy in ["allreduce", "allreduce:every=8", "gossip", "gossip:pairs", "easgd", "downpour", "auto"]
    {
        let alone = folder.say(&format!("{run} --strategy {strategy} --out alone --json")).exits(0).object();
        let line = format!("{run} --slow random:1:6 --strategy {strategy} --workers 3 --cluster processes");
        let mut running = folder.begin(&format!("{line} --eval-every 1 --out killed --json"));
        for count in 1..=2 {
            let children = running.until_children(2);
            sleep(Duration::from_millis(400));
            kill_process(children[count - 1], Signal::KILL).unwrap();
            running.until("the loss to be told", |running| {
                (running.stderr().matches("; recovering ").count() == count).then_some(())
            });
        }
        let ran = running.end().exits(0);
        assert_eq!(
            ran.err.matches("with a replacement process, from the current state").count(),
            2,
            "{strategy}: {ran}"
        );
        let model = |name: &str| std::fs::read(folder.path(name).join("model.safetensors")).unwrap();
        assert!(strategy != "allreduce" || model("killed") == model("alone"), "{ran}");
        let accuracy = |run: &serde_json::Value| run["metrics"]["train_accuracy"].as_f64().unwrap();
        let both = (accuracy(&ran.object()), accuracy(&alone));
        assert!(both.0 > both.1 - 0.05, "{strategy}: {both:?}");
        ["alone", "killed"].into_iter().for_each(|name| std::fs::remove_dir_all(folder.path(name)).unwrap());
    }
}

#[test]
fn without_a_run_folder_it_goes_on_too() {
    let folder = Folder::new();
    let line = format!("{RUN} --slow random:1:10 --strategy bsp --workers 3 --cluster processes --json");
    let mut running = folder.begin(&line);
    let children = running.until_children(2);
    sleep(Duration::from_millis(300));
    kill_process(children[1], Signal::KILL).unwrap();
    let ran = running.end().exits(0);
    assert!(ran.err.contains("from the start, because there is no checkpoint yet"), "{ran}");
    let alone = folder.say(&format!("{RUN} --strategy bsp --json")).exits(0).object();
    assert_eq!(ran.object()["metrics"], alone["metrics"]);
}

/// Two of four hosts go at one moment, one of them comes back.
#[test]
fn hosts_are_lost_and_come_back() {
    let folder = Folder::new();
    let model = undisturbed(&folder, "rotation");
    folder.write("hosts.txt", addresses(4).join("\n"));
    let slow = "--slow random:1:40 --checkpoint-epochs 1";
    let line = format!("{RUN} {slow} --strategy rotation --cluster hosts:hosts.txt --out left");
    let begin = |rank: usize| folder.begin(&format!("{line} --rank {rank}"));
    let [mut first, lost, other, gone] = [0, 1, 2, 3].map(begin);
    first.until_said("epoch    5 ");
    [&lost, &gone].into_iter().for_each(|host| host.signal(Signal::KILL));
    first.until_said("hosts:hosts.txt 2 workers");
    first.until_said("epoch   10 ");
    let back = folder.begin(&line); // as a rank that nobody is
    first.until_said("hosts:hosts.txt 3 workers");
    let first = first.end().exits(0);
    let [other, back] = [other.end().exits(0), back.end().exits(0)];
    assert!(
        other.err.contains("recovering with the surviving workers") && back.err.contains("rank 0 has"),
        "{other}"
    );
    assert!(first.err.contains("cluster membership changed"), "{first}");
    assert_eq!(std::fs::read(folder.path("left/model.safetensors")).unwrap(), model, "{first}");
}

#[test]
fn a_loss_that_comes_again_and_again_ends_the_run() {
    let folder = Folder::new();
    let line = format!("{RUN} --slow random:1:50 --strategy bsp --workers 3 --cluster processes --quiet");
    let mut running = folder.begin(&line);
    for count in 1..=6 {
        let children = running.until_children(2);
        sleep(Duration::from_millis(200));
        kill_process(children[0], Signal::KILL).unwrap();
        if count <= 5 {
            running.until("the loss to be told", |running| {
                (running.stderr().matches("; recovering ").count() == count).then_some(())
            });
        }
    }
    let ran = running.end().exits(4).tells(&["failed: its connection closed"]);
    assert!(ran.err.contains("giving up after 5 restarts without progress"), "{ran}");
}
