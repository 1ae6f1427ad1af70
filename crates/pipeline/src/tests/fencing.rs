//! Tests that a deposed leader affects neither the workers nor the run directory.

use super::*;
use crate::checkpoint::latest_settings;
use crate::driver::{ControlRequest, LeaderConfig, LeaderCopy, RunHooks, run_tensor_leader};
use crate::history::History;
use crate::ledger;
use crate::options::SpotOptions;
use crate::planner::Planner;
use crate::profile::{LayerProfile, ModelProfile};
use dunlin_comm::{RankFailure, Result};
use dunlin_os::temp_dir::TempDir;
use dunlin_store::mock::MockStore;
use dunlin_store::{EventFile, RunReader, Store};
use std::path::{Path, PathBuf};

fn term(directory: u64, number: u64) -> Term {
    Term { directory, number }
}

#[test]
fn a_worker_obeys_only_its_latest_leader() {
    let (mut worker, mut toy) = (
        Worker::new(("w".into(), LEADER.into()), Machine::default(), 0..0, Default::default()),
        ToyModel::new(),
    );
    let mut follows = |worker: &mut Worker, leader: &str, term: Term, view: u64| {
        worker.outbox.clear();
        let layout = PipelineMessage::Layout {
            view,
            steps: 0,
            history: History::default(),
            role: None,
            fetch: Vec::new(),
        };
        for header in [PipelineMessage::Welcome { spec: spec(), run: 7, term, id: 1 }, layout] {
            worker.handle(&mut toy, leader, header, Arc::<Buffer>::default()).unwrap();
        }
        !worker.outbox.is_empty()
    };
    assert!(follows(&mut worker, "new", term(1, 5), 1));
    assert!(!follows(&mut worker, "old", term(1, 4), 2));
    worker.join();
    assert!(!follows(&mut worker, "old", term(1, 4), 3));
    assert!(follows(&mut worker, "in another directory", term(2, 1), 4));
}

#[test]
fn a_worker_of_a_later_term_deposes_the_leader() {
    let (mut simulation, mut stream) = (Simulation::with_layout(0, 2, 1), stream(0, "terms", &[]));
    let (mut old, mut old_replica) =
        start_leader(&spec(), (0, None), Some(2), (&simulation.checkpoint, None), Default::default());
    simulation.fail_leader();
    simulation.run_until(&mut stream, |simulation| simulation.node.leader.steps() == 3);
    let (worker, _) = simulation.workers.get_mut("w1").unwrap();
    worker.join();
    let Envelope { header, body, .. } = worker.outbox.remove(0);
    let error = old.handle(&mut old_replica, ("w1", header, body), 0.0).unwrap_err();
    assert_eq!(error.status(), RankFailure::DEPOSED);
}

pub(super) struct Hooks<F>(pub(super) F);

impl<F: FnMut(&Event)> RunHooks for Hooks<F> {
    fn tell(&mut self, event: &Event) {
        self.0(event);
    }

    fn wish(&mut self) -> Result<Option<ControlRequest>> {
        Ok(None)
    }
}

/// Returns the settings of an elected leader that trains alone.
pub(super) fn setup(out: &Path, spec: TrainingSpec, save_every: f64) -> Result<(LeaderConfig, Planner)> {
    let layer = LayerProfile { forward_ms: 1.0, parameters: 1.0, bytes: 4.0, ..LayerProfile::default() };
    let profile = ModelProfile {
        name: "toy".into(),
        batch: spec.batch,
        lanes: spec.lanes,
        hidden: 1,
        memory_gib: 1.0,
        interval_s: 60.0,
        stages: Some(1),
        layers: vec![layer; spec.layers as usize],
    };
    let terms = SpotOptions { name: Some("job".into()), started: f64::MAX, ..SpotOptions::default() };
    let (host, out) = ("here".into(), Some(out.into()));
    let config = LeaderConfig { hosts: None, host, wanted: 0, course: spec, out, save_every, terms };
    Ok((config, Planner::new(profile)?))
}

/// Trains alone, and returns the final model.
fn lead(out: &Path, spec: TrainingSpec, save_every: f64, on_event: impl FnMut(&Event)) -> Result<Vec<u32>> {
    let (config, planner) = setup(out, spec, save_every)?;
    let mut toy = ToyModel::new();
    run_tensor_leader(&config, planner, &mut toy, &mut Hooks(on_event), LeaderCopy::Keep, false)?;
    Ok(toy.bits())
}

fn in_directory_and_bucket(test: impl Fn(&Path)) {
    let (dir, bucket) = (TempDir::new("fencing").unwrap(), MockStore::start("s3"));
    test(&dir.path().join("run"));
    test(&PathBuf::from(bucket.url("run")));
}

#[test]
fn a_paused_leader_writes_nothing_after_a_takeover() {
    let expected = train_alone().0;
    in_directory_and_bucket(|out| {
        let state = || {
            let ledger = EventFile::read(&Store::open(out).unwrap(), ledger::FILE).unwrap().unwrap();
            let (_, steps) = latest_settings(&RunReader::open(out).unwrap()).unwrap().unwrap();
            (String::from_utf8(ledger).unwrap(), steps)
        };
        let mut after_takeover = None;
        let paused = lead(out, spec(), 0.0, |event| {
            if matches!(event, Event::Step { step: 4, .. }) {
                lead(out, TrainingSpec { steps: 7, ..spec() }, 1e9, |_| ()).unwrap();
                after_takeover = Some(state());
            }
        });
        assert_eq!(paused.unwrap_err().status(), RankFailure::DEPOSED);
        assert_eq!(Some(state()), after_takeover);
        let (text, steps) = state();
        assert!(steps == 7 && text.contains(r#""term":1}"#) && !text.ends_with("\"term\":1}\n"), "{text}");

        assert!(lead(out, spec(), 1e9, |_| ()).unwrap() == expected);
        let audit = Audit::of(&ledger::read(out).unwrap().unwrap().lines);
        assert_eq!(audit.proof, Verification::Holds { epochs: 3, samples_beyond: 40 });
    });
}

#[test]
fn another_job_does_not_depose_the_leader() {
    in_directory_and_bucket(|out| {
        // The first attempt finds only a ledger, and the second a checkpoint.
        for steps in [3, 6] {
            let intrude = |event: &Event| {
                if matches!(event, Event::Layout { .. }) {
                    let error = lead(out, TrainingSpec { batch: 10, ..spec() }, 1e9, |_| ()).unwrap_err();
                    assert!(error.to_string().contains("holds a different run"), "{error}");
                }
            };
            lead(out, TrainingSpec { steps, ..spec() }, 1e9, intrude).unwrap();
        }
    });
}

#[test]
fn the_leader_of_another_election_respects_the_lock() {
    let (dir, mut errors) = (TempDir::new("elections").unwrap(), Vec::new());
    let intrude = |event: &Event| {
        if matches!(event, Event::Layout { .. }) {
            let (mut config, planner) = setup(dir.path(), spec(), 1e9).unwrap();
            config.terms.name = Some("other".into());
            let (toy, hooks) = (&mut ToyModel::new(), &mut Hooks(|_: &Event| ()));
            errors.extend(run_tensor_leader(&config, planner, toy, hooks, LeaderCopy::Keep, false).err());
        }
    };
    lead(dir.path(), spec(), 1e9, intrude).unwrap();
    assert!(errors[0].to_string().contains("is already the leader"), "{errors:?}");
}

#[test]
fn a_restart_from_scratch_is_reported() {
    let dir = TempDir::new("scratch").unwrap();
    lead(dir.path(), spec(), 1e9, |_| ()).unwrap();
    std::fs::remove_dir_all(dir.path().join("saved")).unwrap();
    let mut is_reported = false;
    lead(dir.path(), spec(), 1e9, |event| {
        is_reported |= matches!(event, Event::Remark { text } if text.ends_with("restarting from scratch"));
    })
    .unwrap();
    assert!(is_reported);
}
