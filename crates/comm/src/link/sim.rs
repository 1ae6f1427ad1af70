//! A deterministic simulator that runs unmodified rank code in virtual time.
//!
//! Every rank is a thread, all pinned to one core. Scheduling is cooperative: only the rank that holds the
//! *run permit* may run. A rank keeps the permit while it computes and
//! sends. When it waits or polls, it yields the permit if another rank or a frame is earlier in virtual time.
//! The order of events thus depends only on the [`SimConfig`], and a seed that finds a bug reproduces it.
//! Each yield costs a context switch of a few microseconds.
//!
//! Rank code must block only in [`crate::Comm`]. A rank that waits for another rank through a lock or a
//! thread keeps the permit and deadlocks.
//!
//! [`SimConfig`] and [`Fault`] describe the simulation, `network` models frame delivery, and `world`
//! schedules the ranks. This file implements the permit and the link.

mod config;
mod faults;
mod network;
mod random;
mod world;

pub use config::{Network, SimConfig, Stragglers};
pub use faults::{Fault, HEARTBEAT_SECONDS, MISSED_HEARTBEATS};
pub use world::Report;

use super::{Link, Locality};
use crate::wire::Frame;
use crate::{RankFailure, RankProgress, Result, Time};
use dunlin_os::sync::lock;
use random::{Purpose, Rng};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use world::World;

/// Virtual time charged for polling an empty inbox. Without it, a rank that polls in a loop would stop time.
const POLL_COST: Duration = Duration::from_micros(1);
/// The cost of a poll grows by [`POLL_COST`] after every this many consecutive empty polls, so that polling
/// for minutes of virtual time does not take millions of iterations.
const POLLS_PER_STEP: u32 = 16;

/// A rank's permission to run. The rank that yields sets the flag and the owner clears it; the lock is held
/// for nothing else.
#[derive(Default)]
struct RunPermit {
    is_granted: Mutex<bool>,
    granted: Condvar,
}

impl RunPermit {
    fn grant(&self) {
        *lock(&self.is_granted) = true;
        self.granted.notify_one();
    }

    fn wait(&self) {
        let mut is_granted = lock(&self.is_granted);
        while !*is_granted {
            is_granted = self.granted.wait(is_granted).unwrap_or_else(PoisonError::into_inner);
        }
        *is_granted = false;
    }
}

/// The state shared by the ranks of a simulation.
pub struct Hub {
    config: SimConfig,
    /// Locked only by the rank that holds the permit, which unlocks it before yielding, so it is never
    /// contended.
    world: Mutex<World>,
    permits: Vec<RunPermit>,
}

impl Hub {
    /// Creates the shared state and the links of all ranks, in rank order.
    ///
    /// # Errors
    /// Returns [`crate::Error::Launch`] if the configuration is invalid.
    pub fn links(config: &SimConfig) -> Result<(Arc<Hub>, Vec<SimLink>)> {
        config.check()?;
        let hub = Arc::new(Hub {
            config: config.clone(),
            world: Mutex::new(World::new(config)),
            permits: (0..config.ranks).map(|_| RunPermit::default()).collect(),
        });
        let link = |rank| SimLink {
            rank,
            hub: hub.clone(),
            time: Time(0),
            rng: Rng::new(config.seed, Purpose::Compute, rank),
            empty_polls: 0,
            bytes_sent: 0,
        };
        let links = (0..config.ranks).map(link).collect();
        Ok((hub, links))
    }

    /// Grants the permit to the first rank. Call it once all threads were started.
    pub fn start(&self) {
        let next = self.world().schedule();
        self.switch_to(next);
    }

    /// Records that `rank` returned at `time`, and passes the permit on. With a `failure`, the rank counts as
    /// failed.
    pub fn record_exit(&self, rank: usize, time: Time, failure: Option<String>) {
        let mut world = self.world();
        world.record_exit(rank, time, failure);
        let next = world.schedule();
        drop(world);
        self.switch_to(next);
    }

    /// Records that `rank` could not be started. Use it instead of [`Hub::record_exit`] before
    /// [`Hub::start`].
    pub fn record_start_failure(&self, rank: usize, cause: String) {
        self.world().record_exit(rank, Time(0), Some(cause));
    }

    /// Returns the first detected failure, if any.
    pub fn first_failure(&self) -> Option<RankFailure> {
        self.world().failure().cloned()
    }

    /// Returns the report of the simulation so far.
    pub fn report(&self) -> Report {
        self.world().report.clone()
    }

    fn world(&self) -> MutexGuard<'_, World> {
        lock(&self.world)
    }

    fn switch_to(&self, next: Option<usize>) {
        if let Some(rank) = next {
            self.permits[rank].grant();
        }
    }

    /// Suspends `rank` at `time` until `deadline`, or until a frame arrives unless `ignores_frames` is set.
    /// Returns when the rank is again the earliest in virtual time.
    fn park<'a>(
        &'a self,
        rank: usize,
        mut world: MutexGuard<'a, World>,
        (time, deadline): (Time, Time),
        ignores_frames: bool,
    ) -> MutexGuard<'a, World> {
        world.park(rank, time, deadline, ignores_frames);
        let next = world.schedule();
        if next == Some(rank) {
            return world;
        }
        drop(world);
        self.switch_to(next);
        self.permits[rank].wait();
        self.world()
    }
}

/// One rank's link to the [`Hub`].
pub struct SimLink {
    rank: usize,
    hub: Arc<Hub>,
    time: Time,
    rng: Rng,
    /// Number of consecutive empty polls.
    empty_polls: u32,
    bytes_sent: u64,
}

impl SimLink {
    /// Waits for this rank's first turn. The rank's thread must call it before running the job.
    ///
    /// # Errors
    /// Returns [`crate::Error::Lost`] if another rank could not be started.
    pub fn enter(&mut self) -> Result<()> {
        self.hub.permits[self.rank].wait();
        self.hub.world().check(self.rank)
    }
}

impl Link for SimLink {
    fn send(&mut self, frame: Frame) -> Result<()> {
        let bytes = frame.wire_bytes() as u64;
        self.hub.world().send(self.time, frame)?;
        self.bytes_sent += bytes;
        self.empty_polls = 0;
        Ok(())
    }

    fn receive(&mut self, deadline: Time) -> Result<Option<Frame>> {
        let is_polling = deadline <= self.time;
        let mut world = self.hub.world();
        match is_polling && self.empty_polls > 0 {
            true => world.check_polling_deadlock(self.rank, self.time),
            false => world.record_activity(self.time),
        }
        let mut world = self.hub.park(self.rank, world, (self.time, deadline), false);
        self.time = world.time(self.rank);
        world.check(self.rank)?;
        let received = world.take_frame(self.rank);
        drop(world);
        if received.is_some() || !is_polling {
            self.empty_polls = 0;
        } else {
            self.time = self.time + POLL_COST * (1 + self.empty_polls / POLLS_PER_STEP);
            self.empty_polls = self.empty_polls.saturating_add(1);
        }
        Ok(received)
    }

    fn now(&self) -> Time {
        self.time
    }

    fn compute(&mut self, cost: Duration) {
        let jitter = 1.0 + self.hub.config.compute_jitter * (2.0 * self.rng.uniform() - 1.0);
        let factor = self.hub.config.stragglers.factor(self.rank, &mut self.rng);
        self.time = self.time + Duration::from_nanos((cost.as_nanos() as f64 * factor * jitter) as u64);
        self.empty_polls = 0;
    }

    fn place(&self) -> Locality {
        Locality::Simulator
    }

    fn describe(&mut self, status: &str) {
        self.hub.world().set_status(self.rank, self.time, status);
    }

    fn standings(&self) -> Vec<RankProgress> {
        self.hub.world().peer_progress(self.rank, self.time)
    }

    fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    fn finish(&mut self) -> Result<()> {
        let mut sends_done_at = self.time;
        for _ in 0..2 {
            // The first iteration waits for the sent frames to enter the simulated network interface, and the
            // second for them to leave it.
            let world = self.hub.park(self.rank, self.hub.world(), (self.time, sends_done_at), true);
            self.time = world.time(self.rank);
            world.check(self.rank)?;
            sends_done_at = world.send_completion_time(self.rank);
        }
        Ok(())
    }
}

/// Returns the CPU core that this thread runs on, if the OS reports it.
pub(crate) fn current_core() -> Option<usize> {
    #[cfg(target_os = "linux")]
    return Some(rustix::thread::sched_getcpu());
    #[cfg(not(target_os = "linux"))]
    None
}

/// Pins this thread to one core, which makes context switches cheapest. Errors are ignored.
pub(crate) fn pin_to(core: Option<usize>) {
    #[cfg(target_os = "linux")]
    if let Some(core) = core.filter(|number| *number < rustix::thread::CpuSet::MAX_CPU) {
        let mut set = rustix::thread::CpuSet::new();
        set.set(core);
        let _ = rustix::thread::sched_setaffinity(None, &set);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = core;
}
