//! Runs whose leader keeps no copy of the model.

use super::toy::{LAYERS, ToyModel};
use super::{Checkpoint, LEADER, REPEATING, Simulation, check_random_faults, spec, train_alone};
use crate::checkpoint::LayerStore;
use crate::ledger::Event;
use crate::model::TrainingSpec;
use crate::protocol::{PipelineMessage, StoredLayer};
use crate::serialized_layer::SerializedLayer;
use crate::tensor_model::TensorModel;
use dunlin_comm::{Buffer, Error, Result};
use dunlin_rng::stream;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::Arc;
use twox_hash::XxHash3_64;

/// Checkpoints in memory, which outlive a leader.
#[derive(Clone)]
pub(super) struct MemoryStore {
    pub(super) interval_s: f64,
    pub(super) is_in_bucket: bool,
    /// Whether the workers can reach it.
    pub(super) is_shared: bool,
    pub(super) required_interval: Option<NonZeroU64>,
    contents: Rc<RefCell<Contents>>,
}

#[derive(Default)]
struct Contents {
    committed: BTreeMap<u64, Vec<Buffer>>,
    staged: (u64, BTreeMap<u32, Buffer>),
    /// The layers that workers have uploaded to each destination. The last one is current.
    uploads: Vec<BTreeMap<u32, Buffer>>,
    /// The latest commit, until the simulation has seen it.
    unseen: Option<Checkpoint>,
    /// The step count of the checkpoints that cannot be written.
    failing_steps: Option<u64>,
}

impl MemoryStore {
    pub(super) fn new(interval_s: f64, failing_steps: Option<u64>) -> MemoryStore {
        let initial = (0..LAYERS).map(|layer| ToyModel::new().state(layer).unwrap()).collect();
        let contents = Contents { committed: [(0, initial)].into(), failing_steps, ..Contents::default() };
        let contents = Rc::new(RefCell::new(contents));
        MemoryStore { interval_s, is_in_bucket: false, is_shared: false, required_interval: None, contents }
    }

    /// Stores a worker's layers, and returns their checksums.
    pub(super) fn upload(&self, destination: &Buffer, layers: Vec<(u32, Buffer)>) -> Vec<u64> {
        let checksums = layers.iter().map(|(_, state)| XxHash3_64::oneshot(state.bytes())).collect();
        let index = usize::from_le_bytes(destination.bytes().try_into().unwrap());
        self.contents.borrow_mut().uploads[index].extend(layers);
        checksums
    }

    pub(super) fn download(&mut self, stored: &StoredLayer) -> Result<Buffer> {
        self.read(stored.directory.to_str().unwrap().parse().unwrap(), stored.layer)
    }

    pub(super) fn take_commit(&self) -> Option<Checkpoint> {
        self.contents.borrow_mut().unseen.take()
    }
}

impl LayerStore for MemoryStore {
    fn read(&mut self, steps: u64, layer: u32) -> Result<Buffer> {
        Ok(self.contents.borrow().committed[&steps][layer as usize].clone())
    }

    fn open(&mut self, steps: u64, layer: u32) -> Result<Box<dyn SerializedLayer>> {
        Ok(Box::new(self.read(steps, layer)?))
    }

    fn locate(&mut self, steps: u64, layer: u32) -> Result<Option<StoredLayer>> {
        Ok(Some(StoredLayer { directory: steps.to_string().into(), layer, checksum: None }))
    }

    fn write(&mut self, steps: u64, layer: u32, state: &Buffer) -> Result<()> {
        let mut contents = self.contents.borrow_mut();
        if contents.failing_steps == Some(steps) && layer == 3 {
            return Err(Error::Body("the disk is full".into()));
        }
        if contents.staged.0 != steps {
            contents.staged = (steps, BTreeMap::new());
        }
        contents.staged.1.insert(layer, state.clone());
        Ok(())
    }

    fn stage_uploads(&mut self, steps: u64) -> Result<Buffer> {
        let mut contents = self.contents.borrow_mut();
        contents.staged = (steps, BTreeMap::new());
        contents.uploads.push(BTreeMap::new());
        Ok(Buffer::from(&(contents.uploads.len() - 1).to_le_bytes()[..]))
    }

    fn commit(&mut self, uploaded: &[(u32, u64)], global_values: &Buffer) -> Result<()> {
        let mut contents = self.contents.borrow_mut();
        let (steps, mut layers) = std::mem::take(&mut contents.staged);
        for (layer, checksum) in uploaded {
            let state = contents.uploads.last().unwrap()[layer].clone();
            assert_eq!(XxHash3_64::oneshot(state.bytes()), *checksum);
            layers.insert(*layer, state);
        }
        assert_eq!(layers.len(), LAYERS as usize);
        let layers: Vec<Buffer> = layers.into_values().collect();
        contents.committed.insert(steps, layers.clone());
        contents.unseen = Some((steps, Arc::new(global_values.clone()), layers));
        Ok(())
    }
}

/// Starts a run with `workers` workers in pipelines of `stages` stages, and without periodic checkpoints.
fn start(seed: u64, workers: usize, stages: u32) -> Simulation {
    let store = MemoryStore::new(f64::INFINITY, None);
    let mut simulation = Simulation::start(spec(), (seed, Some(stages)), Some(workers), Some(store));
    (0..workers).for_each(|_| simulation.join());
    simulation
}

#[test]
fn random_faults_give_the_single_machine_result_bitwise() {
    let store = |seed: u64| {
        let store = MemoryStore::new([0.0, 1.0, 1e9][seed as usize % 3], Some(seed % 11));
        Some(MemoryStore { required_interval: NonZeroU64::new(seed % 5), ..store })
    };
    for spec in [spec(), TrainingSpec { data: REPEATING, ..spec() }] {
        let rollbacks = check_random_faults(&spec, store);
        assert!(rollbacks > 30, "{rollbacks}");
    }
}

fn bucket(interval_s: f64) -> Option<MemoryStore> {
    Some(MemoryStore { is_in_bucket: true, is_shared: true, ..MemoryStore::new(interval_s, None) })
}

#[test]
fn random_faults_during_uploads_give_the_single_machine_result_bitwise() {
    let rollbacks = check_random_faults(&spec(), |seed| {
        let store = bucket([0.0, 0.0, 1.0][seed as usize % 3])?;
        Some(MemoryStore {
            required_interval: NonZeroU64::new(seed % 5),
            is_in_bucket: seed % 4 > 0,
            ..store
        })
    });
    assert!(rollbacks > 30, "{rollbacks}");
}

#[test]
fn workers_upload_checkpoints_while_training_continues() {
    let (expected, mut overlapping, mut retried) = (train_alone().0, 0, 0);
    for seed in 0..40 {
        let mut simulation = Simulation::start(spec(), (seed, Some(2)), Some(4), bucket(0.0));
        (0..4).for_each(|_| simulation.join());
        simulation.run_until(&mut stream(seed, "uploads", &[]), |simulation| {
            let to_leader = simulation.links.iter().filter(|((_, to), _)| to == LEADER);
            let mut headers = to_leader.flat_map(|(_, queue)| queue).map(|(header, _)| header);
            let is_relayed = headers.any(|header| matches!(header, PipelineMessage::LayerState { .. }));
            assert!(!is_relayed || !simulation.messages("failed to save").is_empty(), "seed {seed}");
            false
        });
        assert!(simulation.bits() == expected, "seed {seed}");
        let mut steps = 0;
        for event in &simulation.events {
            steps += u64::from(matches!(event, Event::Step { .. }));
            overlapping += usize::from(matches!(event, Event::Saved { step, .. } if *step < steps));
        }
        retried += simulation.messages("failed to save").len();
    }
    assert!(overlapping > 5 && retried > 5, "{overlapping} {retried}");
}

#[test]
fn a_rollback_passes_through_the_leader_only_if_a_download_fails() {
    let (expected, mut failures) = (train_alone().0, 0);
    for seed in 0..40 {
        let mut simulation = Simulation::start(spec(), (seed, Some(2)), Some(2), bucket(1e9));
        let mut stream = stream(seed, "downloads", &[]);
        let mut run_to = |simulation: &mut Simulation, steps: u64| {
            simulation.run_until(&mut stream, |simulation| {
                let from_leader = simulation.links.iter().filter(|((from, _), _)| from == LEADER);
                let mut headers = from_leader.flat_map(|(_, queue)| queue).map(|(header, _)| header);
                let is_relayed = headers.any(|header| matches!(header, PipelineMessage::LayerState { .. }));
                assert!(!is_relayed || !simulation.messages("failed to download").is_empty(), "seed {seed}");
                simulation.node.leader.steps() == steps
            });
        };
        (0..2).for_each(|_| simulation.join());
        run_to(&mut simulation, 5);
        simulation.kill("w2");
        simulation.join();
        run_to(&mut simulation, u64::MAX);
        assert_eq!(simulation.messages("lost the steps from 1 to 5").len(), 1, "seed {seed}");
        assert!(simulation.bits() == expected, "seed {seed}");
        failures += usize::from(!simulation.messages("failed to download").is_empty());
    }
    assert!((5..35).contains(&failures), "{failures}");
}

#[test]
fn only_the_failure_of_a_last_replica_causes_a_rollback() {
    let expected = train_alone().0;
    for (seed, (pipelines, rollbacks)) in (0..40).zip([(1, 1), (2, 0)].into_iter().cycle()) {
        let (mut simulation, mut stream) = (start(seed, 3 * pipelines, 3), stream(seed, "last", &[]));
        simulation.run_until(&mut stream, |simulation| simulation.node.leader.steps() == 5);
        simulation.kill("w2");
        simulation.join();
        simulation.run_until(&mut stream, |_| false);
        simulation.check_digests();
        assert_eq!(simulation.messages("lost the steps from 1 to 5").len(), rollbacks, "seed {seed}");
        assert!(simulation.bits() == expected, "seed {seed}");
    }
}

#[test]
fn a_required_checkpoint_survives_the_failure_of_a_replica() {
    for seed in 0..20 {
        let store = MemoryStore {
            required_interval: NonZeroU64::new(4),
            is_in_bucket: seed % 2 == 1,
            is_shared: seed % 4 > 0,
            ..MemoryStore::new(1e9, None)
        };
        let mut simulation = Simulation::start(spec(), (seed, Some(2)), Some(4), Some(store));
        let mut stream = stream(seed, "required", &[]);
        (0..4).for_each(|_| simulation.join());
        simulation.run_until(&mut stream, |simulation| simulation.node.leader.steps() == 4);
        simulation.kill(&format!("w{}", 1 + seed % 4));
        simulation.run_until(&mut stream, |_| false);
        let saved = simulation.events.iter().filter_map(|event| match event {
            Event::Saved { step, .. } => Some(*step),
            _ => None,
        });
        assert_eq!(saved.collect::<Vec<_>>(), [4, 8, 11], "seed {seed}");
    }
}

#[test]
fn a_failed_required_checkpoint_is_attempted_again_after_a_rollback() {
    let store = MemoryStore { required_interval: NonZeroU64::new(4), ..MemoryStore::new(1e9, Some(4)) };
    let mut simulation = Simulation::start(spec(), (0, Some(2)), Some(2), Some(store.clone()));
    let mut stream = stream(0, "again", &[]);
    (0..2).for_each(|_| simulation.join());
    simulation.run_until(&mut stream, |simulation| simulation.node.leader.steps() == 6);
    assert_eq!(simulation.messages("the disk is full").len(), 1);
    store.contents.borrow_mut().failing_steps = None;
    simulation.kill("w2");
    simulation.join();
    simulation.run_until(&mut stream, |_| false);
    assert!(simulation.events.iter().any(|event| matches!(event, Event::Saved { step: 4, .. })));
}

#[test]
fn a_draining_last_replica_is_saved_before_it_exits() {
    let expected = train_alone().0;
    for seed in 0..20 {
        let (mut simulation, mut stream) = (start(seed, 2, 2), stream(seed, "drain", &[]));
        simulation.run_until(&mut stream, |simulation| simulation.node.leader.steps() == 5);
        simulation.workers.get_mut("w2").unwrap().0.drain(None);
        simulation.flush_outbox("w2");
        simulation.run_until(&mut stream, |simulation| !simulation.workers.contains_key("w2"));
        simulation.join();
        simulation.run_until(&mut stream, |_| false);
        assert_eq!(simulation.messages("lost the step").len(), 0, "seed {seed}");
        assert!(simulation.bits() == expected, "seed {seed}");
    }
}

#[test]
fn the_leader_receives_no_gradient_and_saves_when_it_is_stopped() {
    let (mut simulation, mut stream) = (start(0, 4, 2), stream(0, "stop", &[]));
    simulation.run_until(&mut stream, |simulation| {
        let to_leader =
            simulation.links.iter().filter(|((_, to), _)| to == LEADER).flat_map(|(_, queue)| queue);
        for (header, _) in to_leader {
            assert!(!matches!(
                header,
                PipelineMessage::ReducedShard { .. } | PipelineMessage::TiedGradient { .. }
            ));
        }
        simulation.node.leader.steps() == 4
    });
    simulation.node.leader.stop();
    simulation.run_until(&mut stream, |_| false);
    assert_eq!(simulation.checkpoint.0, 5);
    assert_eq!(simulation.messages("training will pause for checkpoints").len(), 1);
    assert_eq!(simulation.events.last(), Some(&Event::Ended { step: 5, reason: "interrupted".into() }));
}

#[test]
fn survivors_of_a_leader_keep_their_ids() {
    let (mut simulation, mut stream) = (start(0, 3, 1), stream(0, "ids", &[]));
    simulation.run_until(&mut stream, |simulation| simulation.node.leader.steps() == 3);
    simulation.fail_leader();
    simulation.join();
    simulation.run_until(&mut stream, |_| false);
    let ids = simulation.events.iter().filter_map(|event| match event {
        crate::ledger::Event::Came { worker, .. } => Some(*worker),
        _ => None,
    });
    let mut ids: Vec<u64> = ids.collect();
    ids.sort_unstable();
    assert_eq!(ids, [1, 1, 2, 2, 3, 3, 4]);
}
