//! Performs the actions of a [`Supervisor`] on real processes.

use super::{Action, RestartPolicy, Supervisor};
use crate::RankFailure;
use crate::time::{Clock, Time, sleep};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::io;
use std::ops::{Deref, DerefMut};
use std::process::{Child, ExitStatus};
use std::time::Duration;

/// The backend of a [`Driver`]: a local child, or a handle to a process elsewhere.
pub trait Process {
    /// The description of how the process ended.
    type Status;

    /// Returns the status if the process has ended.
    ///
    /// # Errors
    /// Returns the operating system's error.
    fn try_wait(&mut self) -> io::Result<Option<Self::Status>>;

    /// Sends `signal`, which has no effect if the process has ended.
    fn signal(&mut self, signal: Signal);
}

impl Process for Child {
    type Status = ExitStatus;

    fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        Child::try_wait(self)
    }

    fn signal(&mut self, signal: Signal) {
        let _ = kill_process(Pid::from_child(self), signal); // Fails only if the process has exited.
    }
}

/// Returns whether a replacement can succeed after a worker ended with `status`: it was killed, evicted or
/// disconnected. Any other error would recur.
pub fn is_replaceable(status: ExitStatus) -> bool {
    status.code().is_none_or(|code| code == i32::from(RankFailure::GONE))
}

/// The end of a slot's process.
#[derive(Debug)]
#[non_exhaustive]
pub struct Exit<K, S> {
    /// The slot.
    pub slot: K,
    /// How the process ended.
    pub status: S,
    /// How long the process ran.
    pub uptime: Duration,
}

/// A [`Supervisor`], to which it dereferences, together with the processes of its slots.
#[derive(Debug)]
#[non_exhaustive]
pub struct Driver<K, P = Child> {
    supervisor: Supervisor<K>,
    processes: BTreeMap<K, P>,
}

impl<K: Copy + Ord, P: Process> Driver<K, P> {
    /// Creates a driver without slots.
    pub fn new(policy: RestartPolicy) -> Driver<K, P> {
        Driver { supervisor: Supervisor::new(policy), processes: BTreeMap::new() }
    }

    /// Performs the actions that are due at `now`, calling `spawn` to start the process of a slot.
    ///
    /// # Errors
    /// Returns the first error of `spawn`. That slot counts as exited.
    pub fn apply<E>(&mut self, now: Time, mut spawn: impl FnMut(K) -> Result<P, E>) -> Result<(), E> {
        while let Some((slot, action)) = self.supervisor.next_action(now) {
            match action {
                Action::Start => {
                    let process = spawn(slot).inspect_err(|_| _ = self.supervisor.record_exit(slot, now))?;
                    self.processes.insert(slot, process);
                }
                Action::Terminate => self.signal(slot, Signal::TERM),
                Action::Kill => self.signal(slot, Signal::KILL),
            }
        }
        Ok(())
    }

    /// Records and returns the exit of the lowest slot whose process has ended.
    ///
    /// # Errors
    /// Returns the error of [`Process::try_wait`].
    pub fn next_exit(&mut self, now: Time) -> io::Result<Option<Exit<K, P::Status>>> {
        for (&slot, process) in &mut self.processes {
            if let Some(status) = process.try_wait()? {
                self.processes.remove(&slot);
                return Ok(Some(Exit { slot, status, uptime: self.supervisor.record_exit(slot, now) }));
            }
        }
        Ok(None)
    }

    /// Returns the process of `slot`, if it has one.
    pub fn process(&self, slot: K) -> Option<&P> {
        self.processes.get(&slot)
    }

    /// Sends `signal` to the process of `slot`, without changing the state of the slot.
    pub fn signal(&mut self, slot: K, signal: Signal) {
        if let Some(process) = self.processes.get_mut(&slot) {
            process.signal(signal);
        }
    }

    /// Sends `signal` to all processes, without changing the state of their slots.
    pub fn signal_all(&mut self, signal: Signal) {
        self.processes.values_mut().for_each(|process| process.signal(signal));
    }

    /// Blocks until the processes of `slots` have exited, and kills those that remain after `grace`. Their
    /// exits are not reported.
    pub fn wait_or_kill(&mut self, slots: &[K], grace: Duration) {
        let (clock, deadline) = (Clock::start(), Time::default() + grace);
        slots.iter().for_each(|slot| self.supervisor.kill_at(*slot, Time::NEVER));
        let mut remaining: Vec<P> = slots.iter().filter_map(|slot| self.processes.remove(slot)).collect();
        let mut poll_interval = Duration::from_micros(200);
        loop {
            remaining.retain_mut(|process| matches!(process.try_wait(), Ok(None)));
            if remaining.is_empty() {
                break;
            }
            if clock.now() >= deadline {
                remaining.iter_mut().for_each(|process| process.signal(Signal::KILL));
            }
            sleep(poll_interval);
            poll_interval = (poll_interval * 2).min(Duration::from_millis(10));
        }
        slots.iter().for_each(|slot| _ = self.supervisor.record_exit(*slot, Time::default()));
    }

    /// Applies [`Driver::wait_or_kill`] to all slots.
    pub fn shut_down(&mut self, grace: Duration) {
        self.wait_or_kill(&self.supervisor.active_slots(), grace);
    }
}

impl<K, P> Deref for Driver<K, P> {
    type Target = Supervisor<K>;

    fn deref(&self) -> &Supervisor<K> {
        &self.supervisor
    }
}

impl<K, P> DerefMut for Driver<K, P> {
    fn deref_mut(&mut self) -> &mut Supervisor<K> {
        &mut self.supervisor
    }
}
