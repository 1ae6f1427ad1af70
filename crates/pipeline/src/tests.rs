//! Whole runs in one thread, where letters, work, losses and newcomers come in any order that a seed makes.

mod toy;
mod validation;

use crate::choose::{Choose, Situation, Stage};
use crate::home::Home;
use crate::lead::Lead;
use crate::ledger::Event;
use crate::network::{Course, Network, part};
use crate::order;
use crate::word::{Letter, Machine, Word};
use crate::worker::{End, Worker};
use dunlin_comm::Buffer;
use dunlin_rng::{Stream, cases, stream};
use dunlin_spot::Layout;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use toy::{LAYERS, Toy};

const HOME: &str = "home";
/// The [`Course::data`] of runs in which the model repeats every other step.
const REPEATING: u64 = 1;

/// The most machines in the deepest pipelines that fit, or what a seed says; and a machine that is shunned.
struct Any(Stream, Option<u64>);

impl Choose for Any {
    fn choose(&mut self, situation: &Situation) -> (Layout, String) {
        let (machines, current) = (situation.there.len() as u32, situation.layout);
        self.1 = situation.there.keys().copied().nth(self.0.below(16));
        if self.0.below(40) == 0 {
            return (Layout::IDLE, "they are too dear".into());
        }
        let stays = current.machines() <= machines && !current.is_idle();
        if stays && self.0.below(8) > 0 {
            return (current, "it stays".into());
        }
        let stages = 1 + self.0.below(machines.clamp(1, LAYERS) as usize) as u32;
        let layout = if machines == 0 { Layout::IDLE } else { Layout::new(machines / stages, stages) };
        (layout, "a seed says so".into())
    }

    fn cut(&self, stages: u32) -> Vec<Stage> {
        let stage = |at| part(LAYERS as usize, at as usize, stages as usize);
        (0..stages)
            .map(|at| Stage {
                layers: stage(at).start as u32..stage(at).end as u32,
                lean: at % 2 == 1,
                ahead: (stages - at) * (2 - at % 2),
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

/// As many pipelines of so many stages as fit.
struct Deep(u32);

impl Choose for Deep {
    fn choose(&mut self, situation: &Situation) -> (Layout, String) {
        (Layout::new(situation.there.len() as u32 / self.0, self.0), String::new())
    }

    fn cut(&self, stages: u32) -> Vec<Stage> {
        Any(stream(0, "unused", &[]), None).cut(stages)
    }

    fn bytes(&self, _: u32) -> f64 {
        1.0
    }
}

/// What is on disk: steps, what was settled before the last, and each layer's state.
type Saved = (u64, Arc<Buffer>, Vec<Buffer>);

/// What is on its way from one to another.
type Wire = VecDeque<(Word, Arc<Buffer>)>;

struct World {
    course: Course,
    seed: u64,
    home: Home,
    keeper: Toy,
    workers: BTreeMap<String, (Worker, Toy)>,
    wires: BTreeMap<(String, String), Wire>,
    events: Vec<Event>,
    saved: Saved,
    now: f64,
    born: u64,
}

fn begin(
    course: &Course,
    (seed, stages): (u64, Option<u32>),
    wanted: Option<usize>,
    saved: &Saved,
    born: u64,
) -> (Home, Toy) {
    let mut keeper = Toy::new();
    keeper.repeats = course.data == REPEATING;
    for (layer, state) in saved.2.iter().enumerate() {
        keeper.restore(layer as u32, state).unwrap();
    }
    let choose: Box<dyn Choose> = match stages {
        Some(stages) => Box::new(Deep(stages)),
        None => Box::new(Any(stream(seed, "layouts", &[born]), None)),
    };
    let lead = Lead::new((course.clone(), 7), choose, wanted, (born, saved.0), 0.0);
    let worker =
        Worker::new((HOME.into(), HOME.into()), Machine::default(), 0..LAYERS, (saved.0, saved.1.clone()));
    let home = Home::new(HOME.into(), lead, worker, &mut keeper, 0.0).unwrap();
    (home, keeper)
}

impl World {
    fn new(course: Course, seed: u64, wanted: Option<usize>) -> World {
        let saved = (0, Arc::default(), Vec::new());
        let (home, keeper) = begin(&course, (seed, None), wanted, &saved, 0);
        World {
            course,
            seed,
            home,
            keeper,
            workers: BTreeMap::new(),
            wires: BTreeMap::new(),
            events: Vec::new(),
            saved,
            now: 0.0,
            born: 0,
        }
    }

    fn join(&mut self) {
        self.join_with(Buffer::new());
    }

    fn join_with(&mut self, fingerprint: Buffer) {
        self.born += 1;
        let name = format!("w{}", self.born);
        let mut worker =
            Worker::new((name.clone(), HOME.into()), Machine::default(), 0..0, (0, Arc::default()));
        worker.fingerprint = fingerprint;
        worker.call();
        self.workers.insert(name.clone(), (worker, Toy::new()));
        self.post(&name);
    }

    /// Puts what `name` has written on its way.
    fn post(&mut self, name: &str) {
        let letters = match self.workers.get_mut(name) {
            Some((worker, _)) => std::mem::take(&mut worker.letters),
            None => std::mem::take(&mut self.home.letters),
        };
        for Letter { to, word, body } in letters {
            if to == HOME || self.workers.contains_key(&to) {
                self.wires.entry((name.into(), to)).or_default().push_back((word, body));
            }
        }
        self.events.append(&mut self.home.lead.events);
    }

    fn kill(&mut self, name: &str) {
        self.workers.remove(name);
        self.wires.retain(|(from, to), _| from != name && to != name);
        let lost = self.home.lose(&mut self.keeper, name, "killed", self.now);
        self.post(HOME);
        self.mend(lost);
    }

    /// A keeper that is new may lose the last that knows more than it does: then whoever has started it does so again.
    fn mend(&mut self, outcome: dunlin_comm::Result<()>) {
        if let Err(error) = outcome {
            assert!(error.to_string().contains("was lost with the last machine"), "{error}");
            self.lose_home();
        }
    }

    /// A connection between two workers breaks, with all that was on its way.
    fn part(&mut self, stream: &mut Stream) {
        let names: Vec<String> = self.workers.keys().cloned().collect();
        let [one, other] = [(); 2].map(|()| names[stream.below(names.len())].clone());
        self.sever((one, other));
    }

    fn sever(&mut self, (one, other): (String, String)) {
        if one != other && self.wires.remove(&(one.clone(), other.clone())).is_some() {
            self.workers.get_mut(&other).unwrap().0.misses(one);
            self.post(&other);
        }
    }

    /// Whoever leads is gone, and another begins with what was saved.
    fn lose_home(&mut self) {
        self.wires.retain(|(from, to), _| from != HOME && to != HOME);
        let known = self.events.iter().filter(|event| matches!(event, Event::Came { .. })).count() as u64;
        (self.home, self.keeper) = begin(&self.course, (self.seed, None), Some(2), &self.saved, known);
        // Each notices when it does.
        for name in self.workers.keys().cloned().collect::<Vec<_>>() {
            self.workers.get_mut(&name).unwrap().0.call();
            self.post(&name);
        }
    }

    fn tell(&self) -> String {
        let wires: Vec<_> = self.wires.iter().filter(|(_, letters)| !letters.is_empty()).collect();
        let workers: Vec<String> = self.workers.values().map(|(worker, _)| format!("{worker:?}")).collect();
        let last = &self.events[self.events.len().saturating_sub(5)..];
        format!("{:?}\n{workers:#?}\n{wires:?}\n{last:?}\n{:?}", self.home.keeper, self.home.lead)
    }

    /// One thing happens.
    fn turn(&mut self, stream: &mut Stream) {
        self.now += 0.001;
        let busy: Vec<(String, String)> = self
            .wires
            .iter()
            .filter(|(_, letters)| !letters.is_empty())
            .map(|(wire, _)| wire.clone())
            .collect();
        if !busy.is_empty() && stream.below(3) > 0 {
            let wire = &busy[stream.below(busy.len())];
            let (word, body) = self.wires.get_mut(wire).unwrap().pop_front().unwrap();
            // What is said is what can be sent.
            let word: Word = postcard::from_bytes(&postcard::to_stdvec(&word).unwrap()).unwrap();
            match self.workers.get_mut(&wire.1) {
                Some((worker, toy)) => worker.hear(toy, &wire.0, word, body).unwrap(),
                None => {
                    let heard = self.home.hear(&mut self.keeper, (&wire.0, word, body), self.now);
                    self.post(HOME);
                    self.mend(heard);
                }
            }
            self.post(&wire.1.clone());
            if self
                .workers
                .get(&wire.1)
                .is_some_and(|(worker, _)| matches!(worker.end, Some(End::Left | End::Rejected(_))))
            {
                self.kill(&wire.1.clone());
            }
            return;
        }
        let names: Vec<String> = self.workers.keys().cloned().chain([HOME.to_string()]).collect();
        let name = &names[stream.below(names.len())];
        match self.workers.get_mut(name) {
            Some((worker, toy)) => worker.work(toy).map(|_| ()).unwrap(),
            None => {
                let worked = self.home.work(&mut self.keeper, self.now);
                self.post(HOME);
                self.mend(worked.map(|_| ()));
            }
        }
        self.post(name);
    }

    /// The loss of each step, as it was told last.
    fn losses(&self) -> Vec<f64> {
        let losses = self.events.iter().filter_map(|event| match event {
            Event::Step { step, loss, .. } => Some((*step, *loss)),
            _ => None,
        });
        BTreeMap::from_iter(losses).into_values().collect()
    }

    /// Every sample once an epoch, as the workers say that they have read them.
    fn check(&self) {
        // A step that was done again is there more than once: the last counts.
        let mut digests = BTreeMap::new();
        for event in &self.events {
            if let Event::Step { step, digest, .. } = event {
                digests.insert(*step, digest.clone());
            }
        }
        assert_eq!(digests.len() as u64, self.course.steps);
        for (step, digest) in digests {
            let places = self.course.places(step);
            let order =
                order::epoch(self.course.seed, step / self.course.steps_per_epoch(), self.course.samples);
            let samples = &order[places.start as usize..places.end as usize];
            assert_eq!(digest, format!("{:016x}", order::digest(samples)), "step {step}");
        }
    }
}

fn course() -> Course {
    // The last step of an epoch has fewer samples than there are lanes.
    Course { samples: 43, batch: 20, lanes: 5, steps: 11, seed: Some(3), layers: LAYERS, data: 0 }
}

/// What a machine learns alone.
fn alone() -> (Vec<u32>, World) {
    alone_on(course())
}

fn alone_on(course: Course) -> (Vec<u32>, World) {
    let mut world = World::new(course, 0, None);
    while !world.home.is_over() {
        world.turn(&mut stream(0, "alone", &[]));
    }
    world.check();
    (world.keeper.bits(), world)
}

#[test]
fn one_machine_trains_alone_and_learns() {
    let losses = alone().1.losses();
    assert!(losses[10] < losses[0] / 2.0, "{losses:?}");
}

#[test]
fn whatever_happens_to_the_machines_the_bits_are_those_of_one() {
    check_random_faults(&course());
}

#[test]
fn repeated_steps_survive_random_faults() {
    let repeating = Course { data: REPEATING, ..course() };
    assert!(alone_on(repeating.clone()).0 != alone().0, "corrections change the result");
    check_random_faults(&repeating);
}

fn check_random_faults(course: &Course) {
    let (expected, one) = alone_on(course.clone());
    for seed in 0..cases(300, 20_000) as u64 {
        let mut stream = stream(seed, "faults", &[]);
        let mut world = World::new(course.clone(), seed, Some(3));
        (0..3).for_each(|_| world.join());
        let (mut turns, mut faults) = (0, 0);
        // When notices are taken back, which may be too late.
        let mut withdrawn: Vec<(usize, String)> = Vec::new();
        while !world.home.is_over() {
            turns += 1;
            assert!(turns < 200_000, "seed {seed} comes to no end: {}", world.tell());
            world.turn(&mut stream);
            if stream.below(150) == 0 && faults < 12 {
                faults += 1;
                let names: Vec<String> = world.workers.keys().cloned().collect();
                let victim = names.get(stream.below(names.len().max(1))).cloned();
                match (stream.below(11), victim) {
                    (0..3, Some(victim)) => world.kill(&victim),
                    (3..5, Some(victim)) => {
                        world.workers.get_mut(&victim).unwrap().0.leaves(Some(5.0));
                        withdrawn.extend(
                            (stream.below(2) == 0).then(|| (turns + stream.below(200), victim.clone())),
                        );
                        world.post(&victim);
                    }
                    (5, _) => {
                        if let Some((steps, settled)) = world.home.keeper.whole(LAYERS) {
                            let states = (0..LAYERS).map(|layer| world.keeper.state(layer).unwrap());
                            world.saved = (steps, settled, states.collect());
                        }
                    }
                    (6, _) => world.lose_home(),
                    (7..9, Some(_)) => world.part(&mut stream),
                    _ => world.join(),
                }
            }
            for (_, name) in withdrawn.extract_if(.., |(at, _)| *at <= turns) {
                if let Some((worker, _)) = world.workers.get_mut(&name) {
                    worker.stays();
                    world.post(&name);
                }
            }
            if world.workers.len() < 2 {
                world.join();
            }
        }
        world.check();
        assert_eq!(validation::rejections(&world), 0, "seed {seed}");
        assert!(world.keeper.bits() == expected, "seed {seed}: other bits");
        assert_eq!(world.losses(), one.losses(), "seed {seed}");
    }
}

#[test]
fn a_machine_that_is_told_in_time_leaves_without_a_step_done_again() {
    let expected = alone().0;
    for seed in 0..50 {
        let mut stream = stream(seed, "notices", &[]);
        let mut world = World::new(course(), seed, Some(4));
        (0..4).for_each(|_| world.join());
        while !world.home.is_over() {
            if world.home.lead.steps() == 5 && world.workers.contains_key("w2") {
                world.workers.get_mut("w2").unwrap().0.leaves(None);
                world.post("w2");
                while world.workers.contains_key("w2") && !world.home.is_over() {
                    world.turn(&mut stream);
                }
            }
            world.turn(&mut stream);
        }
        let repeated = world
            .events
            .iter()
            .any(|event| matches!(event, Event::Layout { repeated_seconds, .. } if *repeated_seconds > 0.0));
        assert!(!repeated, "seed {seed}");
        assert!(world.events.iter().any(|event| matches!(event, Event::Gone { handed_over: true, .. })));
        assert!(world.keeper.bits() == expected);
    }
}

#[test]
fn only_the_lanes_of_machines_that_are_lost_are_done_again() {
    let (expected, one) = alone();
    let mut kept = [0; 3];
    for seed in 0..cases(300, 20_000) as u64 {
        let (mut stream, stages) = (stream(seed, "kept", &[]), 1 + seed as u32 % 3);
        let (mut world, machines) = (World::new(course(), seed, None), 2 * stages as usize + 1);
        (world.home, world.keeper) = begin(&course(), (seed, Some(stages)), Some(machines), &world.saved, 0);
        (0..machines).for_each(|_| world.join());
        // What each had done when the step at hand began, and what the dead have done in steps that count.
        let (mut before, mut steps, mut of_dead) = (BTreeMap::new(), 0, 0);
        while !world.home.is_over() {
            world.turn(&mut stream);
            if std::mem::replace(&mut steps, world.home.lead.steps()) != steps {
                before = world.workers.iter().map(|(name, (_, toy))| (name.clone(), toy.done)).collect();
            }
            if steps > 0 && stream.below(60 * stages as usize) == 0 {
                let victim = world.workers.keys().nth(stream.below(machines)).unwrap().clone();
                of_dead += before.remove(&victim).unwrap_or(0);
                world.kill(&victim);
                world.join();
            }
        }
        world.check();
        assert!(world.keeper.bits() == expected && world.losses() == one.losses(), "seed {seed}");
        let done = of_dead + world.workers.values().map(|(_, toy)| toy.done).sum::<usize>();
        assert!(stages > 1 || done == one.keeper.done, "seed {seed}: {done} lanes for {}", one.keeper.done);
        let keeps = |event: &&Event| matches!(event, Event::Layout { kept_lanes: 1.., .. });
        kept[stages as usize - 1] += world.events.iter().filter(keeps).count();
    }
    assert!(kept.iter().all(|layouts| *layouts > 100), "{kept:?}");
}

#[test]
fn a_letter_that_is_lost_before_its_receiver_knows_the_layout_is_missed() {
    let expected = alone().0;
    let mut lost = 0;
    for seed in 0..200 {
        let (mut world, mut stream) = (World::new(course(), seed, Some(4)), stream(seed, "early", &[]));
        (0..4).for_each(|_| world.join());
        let before = lost;
        while !world.home.is_over() {
            assert!(world.now < 200.0, "seed {seed} comes to no end: {}", world.tell());
            world.turn(&mut stream);
            let words =
                || world.wires.iter().flat_map(|(ends, wire)| wire.iter().map(move |(word, _)| (ends, word)));
            let is_behind = |who: &String| {
                words().any(|(ends, word)| ends.1 == *who && matches!(word, Word::Layout { .. }))
            };
            let early = words().find(|(ends, word)| matches!(word, Word::Want { .. }) && is_behind(&ends.1));
            if let (Some(ends), true) = (early.map(|(ends, _)| ends.clone()), lost == before) {
                world.sever(ends);
                lost += 1;
            }
        }
        assert!(world.keeper.bits() == expected, "seed {seed}");
    }
    assert!(lost > 10, "{lost}");
}
