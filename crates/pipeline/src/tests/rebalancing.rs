//! Tests of moving layers between stages. The simulation's clock follows the duration of each worker's passes.

use super::rollback::MemoryStore;
use super::toy::LAYERS;
use super::{LEADER, Simulation, spec, train_alone_with};
use crate::ledger::Event;
use crate::model::TrainingSpec;
use crate::profile::{LayerProfile, ModelProfile};
use crate::protocol::PipelineMessage;
use dunlin_rng::{cases, stream};
use std::collections::BTreeMap;
use std::ops::Range;

const LANES: u32 = 8;
/// The profiled seconds per lane of every layer.
const LAYER_S: f64 = 0.05;

/// Returns a profile of equal layers that have `bytes` bytes each, on workers with 1 GiB.
fn profile(bytes: f64) -> ModelProfile {
    let layer = LayerProfile {
        backward_ms: 1e3 * LAYER_S,
        bytes,
        parameters: bytes / 12.0,
        ..LayerProfile::default()
    };
    ModelProfile {
        name: String::new(),
        batch: 16,
        lanes: LANES,
        hidden: 1,
        memory_gib: 1.0,
        interval_s: 60.0,
        stages: None,
        layers: vec![layer; LAYERS as usize],
    }
}

/// A worker's position, and the step that it computes.
#[derive(Clone, Default)]
struct Work {
    pipeline: u32,
    stage: u32,
    layers: Range<u32>,
    step: u64,
}

struct TimedRun {
    simulation: Simulation,
    work: BTreeMap<String, Work>,
    /// When each computing worker finishes its pass.
    busy_until: BTreeMap<String, f64>,
}

impl TimedRun {
    fn new(layout: (u32, u32), steps: u64) -> TimedRun {
        TimedRun::start(layout, steps, profile(1.0), None)
    }

    fn start(
        (pipelines, stages): (u32, u32),
        steps: u64,
        profile: ModelProfile,
        store: Option<MemoryStore>,
    ) -> TimedRun {
        let spec = TrainingSpec { samples: 160, batch: 16, lanes: LANES, steps, ..spec() };
        let workers = (pipelines * stages) as usize;
        let mut simulation = Simulation::start(spec, (0, Some(stages)), Some(workers), store);
        simulation.node.leader.rebalance_stages(profile);
        (0..workers).for_each(|_| simulation.join());
        TimedRun { simulation, work: BTreeMap::new(), busy_until: BTreeMap::new() }
    }

    /// Delivers a message, starts a pass, or waits for one. A lane takes `factor` times its profiled time, all of
    /// it in the backward pass.
    fn advance(&mut self, factor: &mut impl FnMut(&Work) -> f64) {
        let TimedRun { simulation, work, busy_until } = self;
        assert!(simulation.now < 1e5, "the run does not finish: {}", simulation.describe());
        let now = simulation.now;
        for (name, _) in busy_until.extract_if(.., |_, until| *until <= now) {
            simulation.flush_outbox(&name);
        }
        let mut links = simulation.links.iter().filter(|((_, to), _)| !busy_until.contains_key(to));
        if let Some((link, header)) = links.find_map(|(link, queue)| Some((link.clone(), &queue.front()?.0)))
        {
            let work = work.entry(link.1.clone()).or_default();
            match header {
                PipelineMessage::Layout { role: Some(role), .. } => {
                    (work.pipeline, work.stage) = (role.pipeline.unwrap(), role.stage);
                    work.layers = role.layers.clone();
                }
                PipelineMessage::StartStep { step, .. } => work.step = *step,
                _ => {}
            }
            return simulation.deliver(&link);
        }
        for (name, (worker, model)) in &mut simulation.workers {
            model.splits = false; // The first part of a split pass would take no time.
            let passes = model.backward_passes;
            if !busy_until.contains_key(name) && worker.run_next_pass(model).unwrap() {
                let layers = (model.backward_passes - passes) * work[name].layers.len();
                let seconds = layers as f64 * LAYER_S * factor(&work[name]);
                worker.busy_seconds += seconds;
                busy_until.insert(name.clone(), now + seconds);
                return;
            }
        }
        simulation.node.poll(&mut simulation.full_replica, now).unwrap();
        simulation.flush_outbox(LEADER);
        if simulation.links.iter().all(|((_, to), queue)| queue.is_empty() || busy_until.contains_key(to)) {
            simulation.now = busy_until.values().copied().reduce(f64::min).unwrap_or(now + 0.001);
        }
    }

    /// Trains to the end, and checks that the result is that of a single machine.
    fn finish(mut self, mut factor: impl FnMut(&Work) -> f64) -> TimedRun {
        while !self.simulation.node.is_finished() {
            self.advance(&mut factor);
        }
        let (expected, reference) = train_alone_with(self.simulation.spec.clone());
        self.simulation.check_digests();
        assert!(self.simulation.bits() == expected && self.simulation.losses() == reference.losses());
        self
    }

    /// Returns the first step and the stage sizes of each move in the ledger.
    fn moves(&self) -> Vec<(u64, &str)> {
        let moves = self.simulation.events.iter().filter_map(|event| match event {
            Event::Layout { step, why, .. } if why.starts_with("rebalancing") => {
                Some((*step, why.split_once(" to ")?.1.split_once(' ')?.0))
            }
            _ => None,
        });
        moves.collect()
    }

    fn sizes(&self) -> Vec<&str> {
        self.moves().into_iter().map(|(_, sizes)| sizes).collect()
    }

    /// Returns the simulated duration of the last step, relative to that of the first.
    fn time_ratio(&self) -> f64 {
        let seconds =
            |event: &Event| if let Event::Step { seconds, .. } = event { Some(*seconds) } else { None };
        let steps: Vec<f64> = self.simulation.events.iter().filter_map(seconds).collect();
        steps[steps.len() - 1] / steps[0]
    }
}

fn slow_if(is_slow: bool) -> f64 {
    if is_slow { 3.0 } else { 1.0 }
}

#[test]
fn a_slow_worker_gets_fewer_layers_until_it_recovers() {
    let run = TimedRun::new((1, 2), 20).finish(|work| slow_if(work.stage == 1));
    assert_eq!(run.moves(), [(6, "5+2")]);
    assert!(run.time_ratio() < 0.6, "{}", run.time_ratio());
    // In the first case, it recovers before the effect of the move has been measured.
    for recovery in [6, 30] {
        let run = TimedRun::new((1, 2), 60).finish(|work| slow_if(work.stage == 1 && work.step < recovery));
        assert_eq!(run.sizes(), ["5+2", "3+4"]);
    }
}

#[test]
fn workers_keep_their_stages_when_several_boundaries_move() {
    let mut run = TimedRun::new((1, 3), 30);
    while run.simulation.node.leader.steps() == 0 {
        run.advance(&mut |work| slow_if(work.stage < 2));
    }
    let stages = |run: &TimedRun| ["w1", "w2", "w3"].map(|name| run.work[name].stage);
    let before = stages(&run);
    let run = run.finish(|work| slow_if(work.stage < 2));
    assert_eq!((run.sizes(), stages(&run)), (vec!["1+1+5"], before));
}

#[test]
fn noise_short_delays_and_tiny_steps_move_nothing() {
    let mut noise = stream(0, "noise", &[]);
    let noisy = TimedRun::new((1, 3), 200).finish(|_| 0.2 + 1.6 * noise.unit());
    assert_eq!(noisy.moves(), []);
    let delayed =
        TimedRun::new((1, 2), 60).finish(|work| slow_if(work.stage == 1 && work.step % 10 < 3).powi(3));
    assert_eq!(delayed.moves(), []);
    let tiny = TimedRun::new((1, 2), 600).finish(|work| 0.004 * slow_if(work.stage == 1));
    assert!(tiny.simulation.now > 10.0 && tiny.moves().is_empty(), "{:?}", tiny.moves());
}

#[test]
fn moves_become_rare_if_the_slow_worker_keeps_changing() {
    let run = TimedRun::new((1, 2), 400).finish(|work| slow_if(u64::from(work.stage) == work.step / 8 % 2));
    assert!((1..=8).contains(&run.moves().len()), "{:?}", run.moves());
}

#[test]
fn a_wrong_profile_is_corrected_without_oscillation() {
    let mut ratios = Vec::new();
    for seed in 0..cases(40, 500) as u64 {
        let mut stream = stream(seed, "costs", &[]);
        let costs = [(); LAYERS as usize].map(|()| [0.3, 1.0, 1.0, 1.0, 3.0, 8.0][stream.below(6)]);
        let slowdowns = [(); 3].map(|()| slow_if(stream.below(3) == 0));
        let run = TimedRun::new((1, 2 + seed as u32 % 2), 250).finish(|work| {
            let cost: f64 = work.layers.clone().map(|layer| costs[layer as usize]).sum();
            slowdowns[work.stage as usize] * cost / work.layers.len() as f64
        });
        let (moves, ratio) = (run.moves(), run.time_ratio());
        assert!(
            moves.len() <= 4 && ratio < 1.0 / 0.9,
            "seed {seed}: {costs:?} {slowdowns:?} {moves:?} {ratio}"
        );
        ratios.push(ratio);
    }
    assert!(ratios.iter().sum::<f64>() < 0.9 * ratios.len() as f64, "{ratios:?}");
}

#[test]
fn layers_move_only_if_dividing_the_lanes_is_not_enough() {
    let slow_pipeline = TimedRun::new((2, 2), 30).finish(|work| slow_if(work.pipeline == 1));
    assert!(slow_pipeline.moves().is_empty() && slow_pipeline.time_ratio() < 0.8);
    let slow_stage = TimedRun::new((2, 2), 30).finish(|work| slow_if(work.stage == 1));
    assert_eq!(slow_stage.sizes(), ["5+2"]);
    let both =
        TimedRun::new((2, 2), 30).finish(|work| slow_if(work.stage == 1) * slow_if(work.pipeline == 1));
    assert!(both.sizes() == ["5+2"] && both.time_ratio() < 0.4, "{:?} {}", both.moves(), both.time_ratio());
}

#[test]
fn a_stage_grows_only_within_its_memory() {
    // With their gradients and temporaries, four layers take 10 times a layer's state, and five take 12.3 times.
    for (layer_gib, expected) in [(0.08, &["5+2"][..]), (0.09, &["4+3"]), (0.11, &[])] {
        let run = TimedRun::start((1, 2), 30, profile(layer_gib * 2f64.powi(30)), None);
        assert_eq!(run.finish(|work| slow_if(work.stage == 1)).sizes(), expected);
    }
}

#[test]
fn a_move_must_pay_for_its_transfer() {
    // The simulated link has a few hundred GB/s, so moving three layers takes about a minute.
    let moves = |steps: u64| {
        let run = TimedRun::start((1, 2), steps, ModelProfile { memory_gib: 1e6, ..profile(8e12) }, None);
        run.finish(|work| slow_if(work.stage == 1)).moves().iter().map(|(step, _)| *step).collect::<Vec<_>>()
    };
    let [step @ (10..)] = moves(100)[..] else { panic!("{:?}", moves(100)) };
    assert!(moves(step + 5).is_empty(), "too few steps remain");
}

#[test]
fn failures_during_a_move_do_not_change_the_result() {
    let mut moves = 0;
    for seed in 0..cases(60, 2000) as u64 {
        let mut stream = stream(seed, "failures", &[]);
        let store = (seed % 2 == 1).then(|| MemoryStore::new(10.0, None));
        let mut run = TimedRun::start((1 + seed as u32 / 2 % 2, 3), 25, profile(1.0), store);
        let mut factor = |work: &Work| slow_if(work.stage == 2);
        while run.simulation.node.leader.steps() < 6 {
            run.advance(&mut factor);
        }
        (0..stream.below(40)).for_each(|_| run.advance(&mut factor));
        let victim = format!("w{}", 1 + stream.below(run.simulation.workers.len()));
        run.busy_until.remove(&victim);
        run.simulation.kill(&victim);
        run.simulation.join();
        let run = run.finish(factor);
        moves += run.moves().len();
        assert!(run.time_ratio() < 0.7, "seed {seed}: the new boundaries should outlast the failure");
    }
    assert!((1..cases(60, 2000)).contains(&moves), "some failures should interrupt the move: {moves}");
}
