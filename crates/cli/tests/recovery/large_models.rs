//! Tests of models that exceed the size limit of a message header, trained on processes. The reference is a
//! single process, which sends no messages.

use crate::common::retry::{MissedWindow, missed_if, retry_if_missed};
use crate::common::{TestDir, assert_contains};
use dunlin::comm::Cluster;
use dunlin::comm::wire::MAX_HEAD;
use dunlin::run::Run;
use dunlin::train::{Observer, Source};
use rustix::process::{Signal, kill_process};
use std::path::Path;
use std::time::Duration;

/// Returns the saved model and deletes its run directory.
fn take_model(dir: &TestDir) -> Vec<u8> {
    let model = dir.model("run");
    std::fs::remove_dir_all(dir.path("run")).unwrap();
    model
}

fn assert_checkpoints_resumes_and_saves(arguments: &str) {
    let dir = TestDir::new();
    // nmf needs non-negative features, which the synthetic generators do not produce.
    let row = |row: usize| {
        String::from_iter((1..=300).map(|index| format!(" {}:{}", 100 * index - row, 1 + index * row % 7)))
    };
    dir.write("counts.svm", String::from_iter((0..100).map(|index| format!("0{}\n", row(index)))));
    let train = format!("train {arguments} --lanes 2 --out run --quiet");
    dir.run_line(&format!("{train} --epochs 2")).assert_exit(0);
    let expected = take_model(&dir);
    assert!(expected.len() > MAX_HEAD, "the model has only {} bytes", expected.len());
    dir.run_line(&format!("{train} --epochs 1 --checkpoint-epochs 1 --workers 2 --cluster processes"))
        .assert_exit(0);
    dir.run_line("train --out run --resume --epochs 2 --quiet").assert_exit(0);
    assert!(take_model(&dir) == expected, "{arguments}: the models differ");
}

// Datasets that make one dimension of the model large.
const USERS: &str = "synth:mf?users=80000&items=50&n=240000";
const WORDS: &str = "synth:lda?docs=200&words=12000&length=50 --blocks 4";
const CLASSES: &str = "synth:softmax?n=400&columns=30000&nonzeros=100&classes=40 --blocks 4";
const COLUMNS: &str = "synth:softmax?n=4000&columns=1100000&nonzeros=200&classes=2 --blocks 4";

macro_rules! large_models {
    ($($name:ident: $arguments:literal;)*) => {
        $(#[test]
        fn $name() {
            assert_checkpoints_resumes_and_saves(&format!($arguments));
        })*
    };
}

large_models! {
    mf: "mf --train {USERS}";
    mf_keeping_the_best: "mf --train {USERS} --strategy bsp --validation 0.05 --keep best";
    implicit: "implicit --train {USERS} --set rank=32";
    lda: "lda --train {WORDS} --set topics=100";
    lda_vb: "lda-vb --train {WORDS} --set topics=100";
    softmax: "softmax --train {CLASSES}";
    ds_softmax: "ds-softmax --train {CLASSES}";
    kmeans: "kmeans --train {CLASSES} --set clusters=40";
    nmf: "nmf --train counts.svm --blocks 4 --set components=40";
    sparse_coding: "sparse-coding --train {CLASSES} --set atoms=40";
    dml: "dml --train synth:softmax?n=100&columns=2000&nonzeros=400&classes=2 --blocks 4 \
          --set solver=descent --set rank=600 --set prior=0 --set rate=0.001";
    logistic: "logistic --train {COLUMNS}";
    svm: "svm --train {COLUMNS}";
    lasso: "lasso --train synth:correlated?n=400&columns=1100000&nonzeros=1 --set lambda_fraction=0.5";
    mlp: "mlp --train synth:softmax?n=64 --set hidden=1100 --set batch=32 --set schedule=constant";
    lenet: "lenet --train synth:softmax?n=32&columns=1600 --set batch=16 --set schedule=constant";
}

#[test]
fn epinions_survives_a_killed_worker() {
    let mut candidates =
        Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|parent| parent.join("shared/data/epinions"));
    let Some(data) = candidates.find(|path| path.is_dir()) else {
        return eprintln!("SKIPPED: Epinions on processes: ../shared/data/epinions is absent");
    };
    let dir = TestDir::new();
    std::os::unix::fs::symlink(data, dir.path("epinions")).unwrap();
    for model in ["mf", "implicit"] {
        let train = format!("train {model} --train epinions --set rank=4 --lanes 4 --epochs 3 --out run");
        let result = || (dir.run_line("recommend run 1 2 22166").assert_exit(0).out, take_model(&dir));
        dir.run_line(&train).assert_exit(0);
        let expected = result();
        for workers in [2, 4] {
            let output = retry_if_missed(|| {
                dir.remove_dir("run");
                let mut running = dir.start_line(&format!(
                    "{train} --cluster processes --workers {workers} --checkpoint-epochs 1"
                ));
                running.wait_for("a checkpoint", |_| dunlin::checkpoint::last(&dir.path("run")));
                running.kill_child(0, workers - 1)?;
                let is_late = running.has_logged_epoch(3);
                let output = running.wait();
                missed_if(is_late).map(|()| output.assert_exit(0))
            });
            assert_contains(&output.err, "from checkpoint epochs-");
            assert!(result() == expected, "{model} differs on {workers} processes");
        }
    }
}

#[test]
fn a_worker_may_fail_while_the_model_is_saved() {
    let dir = TestDir::new();
    let train = format!("train mf --train {USERS} --lanes 2 --epochs 1 --checkpoint-seconds 0 --out run");
    dir.run_line(&train).assert_exit(0);
    let expected = take_model(&dir);
    retry_if_missed(|| {
        dir.remove_dir("run");
        let mut running = dir.start_line(&format!("{train} --workers 2 --cluster processes"));
        let victim = running.find_child(0, 1)?;
        // The model is the second file group that the first leader stages, after run.json.
        let has_started = || ["run/.term-1-1", "run/model.json"].iter().any(|name| dir.path(name).exists());
        running.wait_for("the first output file", |_| has_started().then_some(()));
        let timing = kill_process(victim, Signal::KILL).map_err(|_| MissedWindow);
        running.wait().assert_exit(0);
        timing
    });
    assert!(take_model(&dir) == expected, "the models differ");
}

#[test]
fn saving_may_take_longer_than_the_stall_timeout() {
    struct SlowDisk;
    impl Observer for SlowDisk {
        fn event(&mut self, _: &dunlin::run::event::Event) {}

        fn finished(&mut self, _: Option<&dunlin::Params>, _: &Source) -> dunlin::Result<()> {
            dunlin::comm::time::sleep(Duration::from_secs(5));
            Ok(())
        }
    }
    let model = dunlin_models::find("mf").unwrap();
    let run = Run { workers: 2, lanes: 2, stall_timeout: 4.0, ..model.run("synth:mf?n=3000").unwrap() };
    let source = Source::new(dunlin::data::read(&run.train, &run.read, None).unwrap(), None);
    Cluster::Threads(2).run_closure(|comm| Ok(model.train(&run, &source, comm, &mut SlowDisk)?)).unwrap();
}
