//! Tests that simulate entire runs in one thread. A random seed determines the order of messages, forward and
//! backward passes, failures and joins.

mod fencing;
mod host_model;
mod rebalancing;
mod rollback;
mod toy;
mod user_code;

use crate::audit::{Audit, Verification};
use crate::layout_policy::{ClusterState, LayoutPolicy, Stage};
use crate::leader::Leader;
use crate::leader_node::LeaderNode;
use crate::ledger::{Event, Line};
use crate::model::{TrainingSpec, split_range};
use crate::protocol::{Envelope, Machine, PipelineMessage, Term};
use crate::tensor_model::TensorModel;
use crate::worker::{StopReason, Worker};
use dunlin_comm::{Buffer, Error};
use dunlin_rng::{Stream, cases, stream};
use dunlin_spot::Layout;
use rollback::MemoryStore;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use toy::{LAYERS, ToyModel};

const LEADER: &str = "home";
/// The value of [`TrainingSpec::data`] that selects a model that repeats every other step.
const REPEATING: u64 = 1;

/// A policy that picks random layouts. The second field is the worker that it currently deprioritizes.
struct RandomPolicy(Stream, Option<u64>);

impl LayoutPolicy for RandomPolicy {
    fn choose(&mut self, cluster: &ClusterState) -> (Layout, String) {
        let (machines, current) = (cluster.there.len() as u32, cluster.layout);
        self.1 = cluster.there.keys().copied().nth(self.0.below(16));
        if self.0.below(40) == 0 {
            return (Layout::IDLE, "machines are too expensive".into());
        }
        let fits = current.machines() <= machines && !current.is_idle();
        if fits && self.0.below(8) > 0 {
            return (current, "unchanged".into());
        }
        let stages = 1 + self.0.below(machines.clamp(1, LAYERS) as usize) as u32;
        let layout = if machines == 0 { Layout::IDLE } else { Layout::new(machines / stages, stages) };
        (layout, "chosen at random".into())
    }

    fn cut(&self, stages: u32) -> Vec<Stage> {
        let stage = |index| split_range(LAYERS as usize, index as usize, stages as usize);
        (0..stages)
            .map(|index| Stage {
                layers: stage(index).start as u32..stage(index).end as u32,
                lean: index % 2 == 1,
                ahead: (stages - index) * (2 - index % 2),
            })
            .collect()
    }

    fn shuns(&self, worker: u64) -> bool {
        self.1 == Some(worker)
    }

    fn bytes(&self, _: u32) -> f64 {
        1.0
    }
}

/// A policy that uses as many pipelines of a fixed depth as fit.
struct FixedDepth(u32);

impl LayoutPolicy for FixedDepth {
    fn choose(&mut self, cluster: &ClusterState) -> (Layout, String) {
        (Layout::new(cluster.there.len() as u32 / self.0, self.0), String::new())
    }

    fn cut(&self, stages: u32) -> Vec<Stage> {
        RandomPolicy(stream(0, "unused", &[]), None).cut(stages)
    }

    fn bytes(&self, _: u32) -> f64 {
        1.0
    }
}

/// A checkpoint: the step count, the latest whole-model reductions (such as the gradient norm) and each layer's state.
type Checkpoint = (u64, Arc<Buffer>, Vec<Buffer>);

/// The messages in flight from one process to another.
type Queue = VecDeque<(PipelineMessage, Arc<Buffer>)>;

/// An upload in progress: its view, its destination and the copied layers.
type Upload = (u64, Arc<Buffer>, Vec<(u32, Buffer)>);

struct Simulation {
    spec: TrainingSpec,
    seed: u64,
    node: LeaderNode,
    full_replica: ToyModel,
    workers: BTreeMap<String, (Worker, ToyModel)>,
    links: BTreeMap<(String, String), Queue>,
    events: Vec<Event>,
    checkpoint: Checkpoint,
    /// The checkpoints of a leader without a copy of the model.
    store: Option<MemoryStore>,
    uploads: BTreeMap<String, Upload>,
    /// Number of events that are certain to survive the leader.
    flushed_events: usize,
    term: Term,
    /// A worker whose passes take ten times as long.
    slow_worker: Option<&'static str>,
    now: f64,
    last_id: u64,
}

fn start_leader(
    spec: &TrainingSpec,
    (seed, stages): (u64, Option<u32>),
    expected_workers: Option<usize>,
    (checkpoint, store): (&Checkpoint, Option<&MemoryStore>),
    (last_id, recorded_steps, term): (u64, u64, Term),
) -> (LeaderNode, ToyModel) {
    let mut full_replica = ToyModel::new();
    full_replica.repeats = spec.data == REPEATING;
    for (layer, state) in checkpoint.2.iter().enumerate() {
        full_replica.restore(layer as u32, Arc::new(state.clone())).unwrap();
    }
    let policy: Box<dyn LayoutPolicy> = match stages {
        Some(stages) => Box::new(FixedDepth(stages)),
        None => Box::new(RandomPolicy(stream(seed, "layouts", &[last_id]), None)),
    };
    let mut leader =
        Leader::new((spec.clone(), 7, term), policy, expected_workers, (last_id, recorded_steps), 0.0);
    let mut worker = Worker::new(
        (LEADER.into(), LEADER.into()),
        Machine::default(),
        0..LAYERS,
        (checkpoint.0, checkpoint.1.clone()),
    );
    if let Some(store) = store {
        full_replica.keep(0..0);
        full_replica.first_checksums = Some(BTreeMap::new());
        leader.rely_on_checkpoints(
            (checkpoint.0, checkpoint.1.clone()),
            store.interval_s,
            store.is_in_bucket,
            0.0,
        );
        leader.require_checkpoints(store.required_interval);
        worker.store = Some(Box::new(store.clone()));
    }
    let node = LeaderNode::new(LEADER.into(), leader, worker, &mut full_replica, 0.0).unwrap();
    (node, full_replica)
}

fn begun(spec: &TrainingSpec, step: u64) -> Event {
    let TrainingSpec { samples, batch, lanes, steps, seed, layers, .. } = *spec;
    Event::Begun { version: String::new(), samples, batch, lanes, steps, seed, layers, step, run: 7 }
}

impl Simulation {
    /// Starts a run with `workers` workers in pipelines of `stages` stages.
    fn with_layout(seed: u64, workers: usize, stages: u32) -> Simulation {
        let mut simulation = Simulation::start(spec(), (seed, Some(stages)), Some(workers), None);
        (0..workers).for_each(|_| simulation.join());
        simulation
    }

    /// Advances until `is_done`, or until the leader has finished.
    fn run_until(&mut self, stream: &mut Stream, is_done: impl Fn(&Simulation) -> bool) {
        while !self.node.is_finished() && !is_done(self) {
            assert!(self.now < 500.0, "seed {} does not finish: {}", self.seed, self.describe());
            self.advance(stream);
        }
    }

    fn new(spec: TrainingSpec, seed: u64, expected_workers: Option<usize>) -> Simulation {
        Simulation::start(spec, (seed, None), expected_workers, None)
    }

    fn start(
        spec: TrainingSpec,
        (seed, stages): (u64, Option<u32>),
        expected_workers: Option<usize>,
        store: Option<MemoryStore>,
    ) -> Simulation {
        let checkpoint = (0, Arc::default(), Vec::new());
        let (node, full_replica) = start_leader(
            &spec,
            (seed, stages),
            expected_workers,
            (&checkpoint, store.as_ref()),
            Default::default(),
        );
        Simulation {
            events: vec![begun(&spec, 0)],
            flushed_events: 1,
            term: Term::default(),
            spec,
            seed,
            node,
            full_replica,
            workers: BTreeMap::new(),
            links: BTreeMap::new(),
            checkpoint,
            store,
            uploads: BTreeMap::new(),
            slow_worker: None,
            now: 0.0,
            last_id: 0,
        }
    }

    fn join(&mut self) {
        self.join_with(Buffer::new());
    }

    fn join_with(&mut self, fingerprint: Buffer) {
        self.last_id += 1;
        let name = format!("w{}", self.last_id);
        let machine = Machine { host: format!("host-{name}"), ..Machine::default() };
        let mut worker = Worker::new((name.clone(), LEADER.into()), machine, 0..0, (0, Arc::default()));
        worker.fingerprint = fingerprint;
        worker.join();
        self.workers.insert(name.clone(), (worker, ToyModel::new()));
        self.flush_outbox(&name);
    }

    /// Moves the outbox of `name` onto its links.
    fn flush_outbox(&mut self, name: &str) {
        let outbox = match self.workers.get_mut(name) {
            Some((worker, _)) => std::mem::take(&mut worker.outbox),
            None => std::mem::take(&mut self.node.outbox),
        };
        for Envelope { to, header, body } in outbox {
            if to == LEADER || self.workers.contains_key(&to) {
                self.links.entry((name.into(), to)).or_default().push_back((header, body));
            }
        }
        self.events.append(&mut self.node.leader.events);
        if let Some(committed) = self.store.as_ref().and_then(MemoryStore::take_commit) {
            (self.checkpoint, self.flushed_events) = (committed, self.events.len());
        }
        if self.node.leader.is_finished() {
            // The driver flushes the ledger before it stops the workers.
            self.flushed_events = self.events.len();
        }
    }

    fn kill(&mut self, name: &str) {
        self.workers.remove(name);
        self.uploads.remove(name);
        self.links.retain(|(from, to), _| from != name && to != name);
        let outcome = self.node.handle_failure(&mut self.full_replica, name, "killed", self.now);
        self.flush_outbox(LEADER);
        self.recover(outcome);
    }

    /// Restarts the leader, as its launcher would, if the last worker with newer state failed before the new
    /// replica had caught up. Ends the run if the leader has given up.
    fn recover(&mut self, outcome: dunlin_comm::Result<()>) {
        if let Err(error) = outcome {
            if self.node.leader.has_given_up() {
                self.node.leader.fail(&error.to_string(), error.status());
                return self.flush_outbox(LEADER);
            }
            assert!(error.to_string().contains("no surviving worker holds layer"), "{error}");
            self.fail_leader();
        }
    }

    /// Breaks a random connection between two workers and drops its messages.
    fn break_random_link(&mut self, stream: &mut Stream) {
        let names: Vec<String> = self.workers.keys().cloned().collect();
        let [from, to] = [(); 2].map(|()| names[stream.below(names.len())].clone());
        self.break_link((from, to));
    }

    fn break_link(&mut self, (from, to): (String, String)) {
        if from != to && self.links.remove(&(from.clone(), to.clone())).is_some() {
            self.workers.get_mut(&to).unwrap().0.report_unreachable(from, "broken".into());
            self.flush_outbox(&to);
        }
    }

    /// Fails the leader and starts a new one from the checkpoint.
    fn fail_leader(&mut self) {
        self.links.retain(|(from, to), _| from != LEADER && to != LEADER);
        self.uploads.clear();
        let joined_count =
            self.events.iter().filter(|event| matches!(event, Event::Came { .. })).count() as u64;
        // With an odd seed, the ledger is written late, so the leader's last lines are lost.
        if self.seed % 2 == 1 {
            self.events.truncate(self.flushed_events);
        }
        let recorded_steps = self.events.iter().rev().find_map(|event| match event {
            Event::Step { step, .. } => Some(step + 1),
            _ => None,
        });
        self.events.push(begun(&self.spec, self.checkpoint.0));
        self.flushed_events = self.events.len();
        self.term.number += 1;
        let prior = (joined_count, recorded_steps.unwrap_or(0), self.term);
        (self.node, self.full_replica) = start_leader(
            &self.spec,
            (self.seed, None),
            Some(2),
            (&self.checkpoint, self.store.as_ref()),
            prior,
        );
        // The workers rejoin in any order.
        for name in self.workers.keys().cloned().collect::<Vec<_>>() {
            self.workers.get_mut(&name).unwrap().0.join();
            self.flush_outbox(&name);
        }
    }

    fn describe(&self) -> String {
        let links: Vec<_> = self.links.iter().filter(|(_, outbox)| !outbox.is_empty()).collect();
        let workers: Vec<String> = self.workers.values().map(|(worker, _)| format!("{worker:?}")).collect();
        let last = &self.events[self.events.len().saturating_sub(5)..];
        format!("{:?}\n{workers:#?}\n{links:?}\n{last:?}\n{:?}", self.node.full_replica, self.node.leader)
    }

    /// Delivers the next message on `link`.
    fn deliver(&mut self, link: &(String, String)) {
        let (header, body) = self.links.get_mut(link).unwrap().pop_front().unwrap();
        // Check that every message survives serialization.
        let header: PipelineMessage = postcard::from_bytes(&postcard::to_vec(&header).unwrap()).unwrap();
        match self.workers.get_mut(&link.1) {
            Some((worker, toy)) => {
                worker.handle(toy, &link.0, header, body).unwrap();
                if self.store.as_ref().is_some_and(|store| !store.is_shared) {
                    while let Some(request) = worker.download_requests.pop() {
                        worker
                            .finish_download(toy, &request, Err(Error::Body("it is missing".into())))
                            .unwrap();
                    }
                }
                if let Some(request) = worker.upload_request.take() {
                    let layers =
                        request.layers.iter().map(|layer| (*layer, toy.state(*layer).unwrap())).collect();
                    self.uploads.insert(link.1.clone(), (request.view, request.destination, layers));
                    worker.report_upload_start(request.view);
                }
            }
            None => {
                let outcome = self.node.handle(&mut self.full_replica, (&link.0, header, body), self.now);
                self.flush_outbox(LEADER);
                self.recover(outcome);
            }
        }
        self.flush_outbox(&link.1.clone());
        if self.workers.get(&link.1).is_some_and(|(worker, _)| {
            matches!(worker.stop_reason, Some(StopReason::Left | StopReason::Rejected(_)))
        }) {
            self.kill(&link.1.clone());
        }
    }

    /// Delivers one message or runs one pass.
    fn advance(&mut self, stream: &mut Stream) {
        self.now += 0.001;
        let busy_links: Vec<(String, String)> = self
            .links
            .iter()
            .filter(|(_, outbox)| !outbox.is_empty())
            .map(|(link, _)| link.clone())
            .collect();
        if !busy_links.is_empty() && stream.below(3) > 0 {
            return self.deliver(&busy_links[stream.below(busy_links.len())]);
        }
        let names: Vec<String> = self.workers.keys().cloned().chain([LEADER.to_string()]).collect();
        let name = &names[stream.below(names.len())];
        let is_shared = self.store.as_ref().is_some_and(|store| store.is_shared);
        match self.workers.get_mut(name) {
            // An upload takes about as long as a step, and one in ten fails.
            Some((worker, _)) if self.uploads.contains_key(name) && stream.below(20) == 0 => {
                let (view, destination, layers) = self.uploads.remove(name).unwrap();
                let checksums = self.store.as_ref().unwrap().upload(&destination, layers);
                worker.report_upload(
                    view,
                    if is_shared && stream.below(10) > 0 { Ok(checksums) } else { Err("503".into()) },
                );
            }
            // One download in ten fails too.
            Some((worker, toy)) if !worker.download_requests.is_empty() => {
                let request =
                    worker.download_requests.swap_remove(stream.below(worker.download_requests.len()));
                let state = self.store.as_mut().unwrap().download(&request.stored);
                let state = if stream.below(10) > 0 { state } else { Err(Error::Body("503".into())) };
                worker.finish_download(toy, &request, state).unwrap();
            }
            Some(_) if self.slow_worker == Some(name) && stream.below(10) > 0 => {}
            Some((worker, toy)) => worker.run_next_pass(toy).map(|_| ()).unwrap(),
            None => {
                let worked = self.node.poll(&mut self.full_replica, self.now);
                self.flush_outbox(LEADER);
                self.recover(worked.map(|_| ()));
            }
        }
        self.flush_outbox(name);
    }

    /// Returns the trained model.
    fn bits(&self) -> Vec<u32> {
        if self.store.is_none() {
            return self.full_replica.bits();
        }
        let mut model = ToyModel::new();
        (0..)
            .zip(&self.checkpoint.2)
            .for_each(|(layer, state)| model.restore(layer, Arc::new(state.clone())).unwrap());
        model.bits()
    }

    /// Returns the last reported loss of each step.
    fn losses(&self) -> Vec<f64> {
        let losses = self.events.iter().filter_map(|event| match event {
            Event::Step { step, loss, .. } => Some((*step, *loss)),
            _ => None,
        });
        BTreeMap::from_iter(losses).into_values().collect()
    }

    /// Checks that the events pass the audit, and cover all steps.
    fn check_digests(&self) {
        let lines: Vec<Line> =
            self.events.iter().map(|event| Line { at: 0.0, event: event.clone() }).collect();
        let audit = Audit::of(&lines);
        std::assert_matches!(audit.proof, Verification::Holds { .. }, "seed {}: {}", self.seed, audit.proof);
        assert_eq!(audit.steps.len() as u64, self.spec.steps, "seed {}", self.seed);
    }

    /// Returns the log messages and end reasons that contain `part`.
    fn messages(&self, part: &str) -> Vec<&str> {
        let texts = self.events.iter().filter_map(|event| match event {
            Event::Remark { text } | Event::Ended { reason: text, .. } => Some(text.as_str()),
            _ => None,
        });
        texts.filter(|text| text.contains(part)).collect()
    }
}

fn spec() -> TrainingSpec {
    // The last step of an epoch has fewer samples than there are lanes.
    TrainingSpec { samples: 43, batch: 20, lanes: 5, steps: 11, seed: Some(3), layers: LAYERS, data: 0 }
}

/// Trains on a single machine and returns the reference result.
fn train_alone() -> (Vec<u32>, Simulation) {
    train_alone_with(spec())
}

fn train_alone_with(spec: TrainingSpec) -> (Vec<u32>, Simulation) {
    let mut simulation = Simulation::new(spec, 0, None);
    while !simulation.node.is_finished() {
        simulation.advance(&mut stream(0, "alone", &[]));
    }
    simulation.check_digests();
    (simulation.full_replica.bits(), simulation)
}

#[test]
fn one_machine_trains_alone_and_learns() {
    let losses = train_alone().1.losses();
    assert!(losses[10] < losses[0] / 2.0, "{losses:?}");
}

#[test]
fn random_faults_give_the_single_machine_result_bitwise() {
    check_random_faults(&spec(), |_| None);
}

#[test]
fn repeated_steps_survive_random_faults() {
    let repeating = TrainingSpec { data: REPEATING, ..spec() };
    assert!(
        train_alone_with(repeating.clone()).0 != train_alone().0,
        "repeating a step must change the result"
    );
    check_random_faults(&repeating, |_| None);
}

/// Returns the number of times that a run lost committed steps. `store` supplies the checkpoints for each seed.
fn check_random_faults(spec: &TrainingSpec, store: impl Fn(u64) -> Option<MemoryStore>) -> usize {
    let mut rollbacks = 0;
    let (expected, reference) = train_alone_with(spec.clone());
    for seed in 0..cases(300, 20_000) as u64 {
        let mut stream = stream(seed, "faults", &[]);
        let mut simulation = Simulation::start(spec.clone(), (seed, None), Some(3), store(seed));
        (0..3).for_each(|_| simulation.join());
        let (mut iterations, mut faults) = (0, 0);
        // The iterations at which workers withdraw their preemption notices, possibly too late.
        let mut withdrawn: Vec<(usize, String)> = Vec::new();
        while !simulation.node.is_finished() {
            iterations += 1;
            assert!(iterations < 200_000, "seed {seed} does not finish: {}", simulation.describe());
            simulation.advance(&mut stream);
            if stream.below(150) == 0 && faults < 12 {
                faults += 1;
                let names: Vec<String> = simulation.workers.keys().cloned().collect();
                let victim = names.get(stream.below(names.len().max(1))).cloned();
                match (stream.below(12), victim) {
                    (0..3, Some(victim)) => simulation.kill(&victim),
                    (3..5, Some(victim)) => {
                        simulation.workers.get_mut(&victim).unwrap().0.drain(Some(5.0));
                        withdrawn.extend(
                            (stream.below(2) == 0).then(|| (iterations + stream.below(200), victim.clone())),
                        );
                        simulation.flush_outbox(&victim);
                    }
                    (5, _) if simulation.store.is_none() => {
                        if let Some((steps, global_values)) =
                            simulation.node.full_replica.full_model_progress(LAYERS)
                        {
                            let states =
                                (0..LAYERS).map(|layer| simulation.full_replica.state(layer).unwrap());
                            simulation.checkpoint = (steps, global_values, states.collect());
                            simulation.flushed_events = simulation.events.len();
                        }
                    }
                    (6, _) => simulation.fail_leader(),
                    (7..9, Some(_)) => simulation.break_random_link(&mut stream),
                    (9, _) => simulation.flushed_events = simulation.events.len(),
                    _ => simulation.join(),
                }
            }
            for (_, name) in withdrawn.extract_if(.., |(at, _)| *at <= iterations) {
                if let Some((worker, _)) = simulation.workers.get_mut(&name) {
                    worker.cancel_drain();
                    simulation.flush_outbox(&name);
                }
            }
            if simulation.workers.len() < 2 {
                simulation.join();
            }
        }
        simulation.check_digests();
        assert_eq!(simulation.messages("rejected").len(), 0, "seed {seed}");
        assert!(simulation.bits() == expected, "seed {seed}: the result is not bitwise identical");
        assert_eq!(simulation.losses(), reference.losses(), "seed {seed}");
        rollbacks += simulation.messages("lost the step").len();
    }
    rollbacks
}

#[test]
fn drained_worker_leaves_without_repeating_a_step() {
    let expected = train_alone().0;
    for seed in 0..50 {
        let mut stream = stream(seed, "notices", &[]);
        let mut simulation = Simulation::new(spec(), seed, Some(4));
        (0..4).for_each(|_| simulation.join());
        while !simulation.node.is_finished() {
            if simulation.node.leader.steps() == 5 && simulation.workers.contains_key("w2") {
                simulation.workers.get_mut("w2").unwrap().0.drain(None);
                simulation.flush_outbox("w2");
                while simulation.workers.contains_key("w2") && !simulation.node.is_finished() {
                    simulation.advance(&mut stream);
                }
            }
            simulation.advance(&mut stream);
        }
        let repeated = simulation
            .events
            .iter()
            .any(|event| matches!(event, Event::Layout { repeated_seconds, .. } if *repeated_seconds > 0.0));
        assert!(!repeated, "seed {seed}");
        assert!(simulation.events.iter().any(|event| matches!(event, Event::Gone { handed_over: true, .. })));
        assert!(simulation.full_replica.bits() == expected);
    }
}

#[test]
fn only_lanes_of_failed_workers_are_recomputed() {
    let (expected, reference) = train_alone();
    let mut salvaging_layouts = [0; 3];
    for seed in 0..cases(300, 20_000) as u64 {
        let (mut stream, stages) = (stream(seed, "kept", &[]), 1 + seed as u32 % 3);
        let machines = 2 * stages as usize + 1;
        let mut simulation = Simulation::with_layout(seed, machines, stages);
        // `passes_before_step` holds each worker's backward passes at the start of the current step.
        // `passes_of_failed` counts the backward passes that failed workers ran in committed steps.
        let (mut passes_before_step, mut steps, mut passes_of_failed) = (BTreeMap::new(), 0, 0);
        while !simulation.node.is_finished() {
            simulation.advance(&mut stream);
            if std::mem::replace(&mut steps, simulation.node.leader.steps()) != steps {
                passes_before_step = simulation
                    .workers
                    .iter()
                    .map(|(name, (_, toy))| (name.clone(), toy.backward_passes))
                    .collect();
            }
            if steps > 0 && stream.below(60 * stages as usize) == 0 {
                let victim = simulation.workers.keys().nth(stream.below(machines)).unwrap().clone();
                passes_of_failed += passes_before_step.remove(&victim).unwrap_or(0);
                simulation.kill(&victim);
                simulation.join();
            }
        }
        simulation.check_digests();
        assert!(
            simulation.full_replica.bits() == expected && simulation.losses() == reference.losses(),
            "seed {seed}"
        );
        let backward_passes =
            passes_of_failed + simulation.workers.values().map(|(_, toy)| toy.backward_passes).sum::<usize>();
        assert!(
            stages > 1 || backward_passes == reference.full_replica.backward_passes,
            "seed {seed}: {backward_passes} lanes for {}",
            reference.full_replica.backward_passes
        );
        let has_salvaged = |event: &&Event| matches!(event, Event::Layout { kept_lanes: 1.., .. });
        salvaging_layouts[stages as usize - 1] += simulation.events.iter().filter(has_salvaged).count();
    }
    assert!(salvaging_layouts.iter().all(|layouts| *layouts > 100), "{salvaging_layouts:?}");
}

#[test]
fn message_lost_before_its_receiver_has_the_layout_triggers_recovery() {
    let expected = train_alone().0;
    let mut lost = 0;
    for seed in 0..200 {
        let (mut simulation, mut stream) =
            (Simulation::new(spec(), seed, Some(4)), stream(seed, "early", &[]));
        (0..4).for_each(|_| simulation.join());
        let lost_before = lost;
        while !simulation.node.is_finished() {
            assert!(simulation.now < 200.0, "seed {seed} does not finish: {}", simulation.describe());
            simulation.advance(&mut stream);
            let messages = || {
                simulation
                    .links
                    .iter()
                    .flat_map(|(ends, link)| link.iter().map(move |(header, _)| (ends, header)))
            };
            let is_behind = |name: &String| {
                messages()
                    .any(|(ends, header)| ends.1 == *name && matches!(header, PipelineMessage::Layout { .. }))
            };
            let early_fetch = messages().find(|(ends, header)| {
                matches!(header, PipelineMessage::FetchLayer { .. }) && is_behind(&ends.1)
            });
            if let (Some(ends), true) = (early_fetch.map(|(ends, _)| ends.clone()), lost == lost_before) {
                simulation.break_link(ends);
                lost += 1;
            }
        }
        assert!(simulation.full_replica.bits() == expected, "seed {seed}");
    }
    assert!(lost > 10, "{lost}");
}

#[test]
fn mismatched_and_diverged_workers_do_not_affect_the_result() {
    let (expected, reference) = train_alone();
    for seed in 0..60 {
        let (mut stream, stages) = (stream(seed, "diverged", &[]), 1 + seed as u32 % 3);
        let mut simulation = Simulation::with_layout(seed, 6, stages);
        simulation.join_with(Buffer::from(&b"another script"[..]));
        simulation.workers.get_mut("w2").unwrap().1.diverges_at = Some(seed % 9);
        simulation.run_until(&mut stream, |_| false);
        simulation.check_digests();
        assert!(
            simulation.full_replica.bits() == expected && simulation.losses() == reference.losses(),
            "seed {seed}"
        );
        assert_eq!(simulation.messages("rejected").len(), 2, "seed {seed}");
        assert!(
            !simulation.workers.contains_key("w2") && !simulation.workers.contains_key("w7"),
            "seed {seed}"
        );
    }
}

#[test]
fn a_slow_worker_computes_fewer_lanes_with_the_same_result() {
    let spec = TrainingSpec { samples: 40, lanes: 10, steps: 20, ..spec() };
    let (mut simulation, mut stream) =
        (Simulation::start(spec.clone(), (0, Some(1)), Some(2), None), stream(0, "slow", &[]));
    (0..2).for_each(|_| simulation.join());
    simulation.slow_worker = Some("w2");
    simulation.run_until(&mut stream, |_| false);
    let passes = |name: &str| simulation.workers[name].1.backward_passes;
    assert!(passes("w1") > 2 * passes("w2"), "{} and {}", passes("w1"), passes("w2"));
    assert!(simulation.bits() == train_alone_with(spec).0);
}
