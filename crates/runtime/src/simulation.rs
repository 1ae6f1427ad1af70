//! A deterministic simulation of a run under overlapping faults.
//!
//! It runs the real state machines: the election, the commit log, the membership table, the failure detector, the
//! session's recovery loop and the supervisor. `process` connects them in the same order as the rendezvous and the training
//! loop do, with a toy model. Only sockets, storage and clocks are imitated, in `network` and `storage`.

mod network;
mod process;
mod storage;

use dunlin::comm::Time;
use dunlin::comm::supervisor::{Action, RestartPolicy, Supervisor};
use dunlin::rng::{self, Stream};
use dunlin_store::Record;
use network::Network;
use process::{Model, Process, STEPS};
use std::time::Duration;
use storage::Bucket;

const HOSTS: usize = 4;
/// The virtual time in which every running process acts once.
const TICK: Duration = Duration::from_millis(250);
/// The tick from which no new faults begin.
const CALM_FROM: u64 = 120;
/// The longest that a fault lasts, in ticks. It is several times the lease and the heartbeat timeout.
const MAX_FAULT_TICKS: usize = 60;
/// The tick by which a run that has not ended counts as hung.
const HUNG_AT: u64 = 1000;

fn time(tick: u64) -> Time {
    Time(tick * TICK.as_nanos() as u64)
}

/// What a process can reach or affect.
struct World {
    tick: u64,
    network: Network,
    bucket: Bucket,
    /// The term of the latest takeover of the run.
    latest_term: u64,
    /// The latest checkpoint.
    committed: Model,
    /// The number of commits that fencing refused.
    refused_commits: usize,
}

impl World {
    /// Checks the records that have been committed since the last call.
    fn check_commits(&mut self) -> Result<(), String> {
        for Record { term, payload: model, .. } in self.bucket.take_commits() {
            if term < self.latest_term {
                return Err(format!("stale commit in term {term}, after term {} began", self.latest_term));
            }
            if model != Model::after(model.steps) || model.steps < self.committed.steps {
                return Err(format!("{model:?} follows {:?}, and miscounts steps", self.committed));
            }
            (self.latest_term, self.committed) = (term, model);
        }
        Ok(())
    }
}

#[derive(Default)]
struct Host {
    process: Option<Process>,
    /// The tick until which nothing runs on it.
    paused_until: u64,
}

struct Simulation {
    world: World,
    hosts: [Host; HOSTS],
    supervisor: Supervisor<usize>,
    random: Stream,
}

impl Simulation {
    fn new(seed: u64, is_fenced: bool) -> Simulation {
        let policy = RestartPolicy::new(1000).with_backoff(TICK, 2, 8 * TICK);
        let mut supervisor = Supervisor::new(policy);
        (0..HOSTS).for_each(|host| supervisor.start(host));
        let world = World {
            tick: 0,
            network: Network::default(),
            bucket: Bucket::new(is_fenced),
            latest_term: 0,
            committed: Model::default(),
            refused_commits: 0,
        };
        Simulation {
            world,
            hosts: Default::default(),
            supervisor,
            random: rng::stream(seed, "cluster faults", &[]),
        }
    }

    /// Runs until all processes have finished. Returns the final state, or the first violation.
    fn run(mut self) -> Result<World, String> {
        for tick in 0..HUNG_AT {
            self.world.tick = tick;
            self.world.network.set_tick(tick);
            self.world.bucket.set_tick(tick);
            if tick < CALM_FROM && self.random.below(6) == 0 {
                self.inject_fault();
            }
            while let Some((host, Action::Start)) = self.supervisor.next_action(time(tick)) {
                self.hosts[host].process = Some(Process::start(host, &mut self.world));
            }
            let mut order: [usize; HOSTS] = std::array::from_fn(|host| host);
            self.random.shuffle(&mut order);
            order.into_iter().for_each(|host| self.run_host(host));
            self.world.check_commits()?;
            if self.supervisor.active_slots().is_empty() {
                let is_complete = self.world.committed == Model::after(STEPS);
                return if is_complete { Ok(self.world) } else { Err("all processes exited early".into()) };
            }
        }
        Err(format!("hung at {:?}", self.world.committed))
    }

    fn run_host(&mut self, host: usize) {
        let Host { process: Some(process), paused_until } = &mut self.hosts[host] else { return };
        if self.world.tick >= *paused_until
            && let Some(has_finished) = process.act(&mut self.world)
        {
            self.end_process(host, !has_finished);
        }
    }

    fn end_process(&mut self, host: usize, must_restart: bool) {
        if self.hosts[host].process.take().is_some() {
            self.world.network.close_listener(host);
            self.supervisor.record_exit(host, time(self.world.tick));
            if must_restart {
                self.supervisor.restart(host, time(self.world.tick));
            }
        }
    }

    fn inject_fault(&mut self) {
        let leader = self.hosts.iter().position(|host| host.process.as_ref().is_some_and(Process::is_leader));
        let host = leader.filter(|_| self.random.below(2) == 0).unwrap_or_else(|| self.random.below(HOSTS));
        let until = self.world.tick + 1 + self.random.below(MAX_FAULT_TICKS) as u64;
        let isolate =
            |network: &mut Network| (0..HOSTS).for_each(|other| network.partition(host, other, until));
        match self.random.below(8) {
            0 => self.end_process(host, true),
            1 => self.hosts[host].paused_until = until,
            2 => self.world.network.partition(host, self.random.below(HOSTS), until),
            3 => isolate(&mut self.world.network),
            4 => self.world.bucket.disconnect(host, until),
            5 => self.world.bucket.lose_next_response(host),
            // The host is cut off from everything, and in the last case it also reboots without closing its sockets.
            kind => {
                isolate(&mut self.world.network);
                self.world.bucket.disconnect(host, until);
                if kind == 7 {
                    self.end_process(host, true);
                }
            }
        }
    }
}

#[test]
fn random_histories_finish_with_every_step_counted_once_and_no_stale_commit() {
    let (mut takeovers, mut refused_commits, histories) = (0, 0, rng::cases(500, 100_000));
    for seed in 0..histories as u64 {
        let world =
            Simulation::new(seed, true).run().unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        takeovers += usize::from(world.latest_term > 1);
        refused_commits += world.refused_commits;
    }
    eprintln!("{histories} histories: {takeovers} with a recovery, {refused_commits} commits refused");
    assert!(takeovers > histories / 2 && refused_commits > 0, "the faults are too mild");
}

#[test]
fn stale_leaders_commit_without_fencing() {
    let violation = (0..500).find_map(|seed| Simulation::new(seed, false).run().err());
    assert!(violation.as_ref().is_some_and(|text| text.starts_with("stale commit")), "{violation:?}");
}
