//! The policy for starting, replacing and stopping a run's processes on one spot instance.

use super::SpotLauncher;
use super::chaos::Chaos;
use super::environment::FINISHED_VARIABLE;
use super::socket::LauncherSocket;
use crate::console::log_line;
use crate::launcher::process::{RESTART_POLICY, child_command, exit_code};
use dunlin::comm::supervisor::{Driver, Exit, is_replaceable};
use dunlin::comm::time::{Clock, Time, sleep};
use dunlin::{Error, Result};
use rustix::process::Signal;
use serde_json::Value;
use std::net::TcpStream;
use std::process::{Child, ExitStatus};
use std::time::Duration;

/// The time to wait for the first worker to listen, in seconds.
const LEADER_START_TIMEOUT: f64 = 10.0;

/// The value of `DUNLIN_SPOT_ROLE` for the leader.
const LEADER_ROLE: &str = "lead";
/// The value of `DUNLIN_SPOT_ROLE` for a worker.
const WORKER_ROLE: &str = "work";

/// The status of the run on this machine.
pub(super) enum RunStatus {
    Running,
    Exited(i32),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Slot {
    Leader,
    /// A worker and its rank on this machine, which is the lowest that was free when it started.
    Worker(usize),
}

/// The leader and worker processes on this machine.
pub(super) struct Supervisor<'a> {
    command: Vec<String>,
    variables: Vec<(&'static str, String)>,
    socket: &'a LauncherSocket,
    /// Whether the command is `dunlin train`, in which one of the workers is the leader.
    is_built_in_model: bool,
    /// With `dunlin train`, the local worker that has reported being the leader, if any.
    leading_worker: Option<Slot>,
    is_leader: bool,
    /// The exit status of the local leader, while its restart waits for an election.
    unconfirmed_restart: Option<ExitStatus>,
    /// Whether another machine can take over as the leader.
    has_failover: bool,
    /// Whether the local leader should exit once the local workers have.
    is_stepping_down: bool,
    /// Whether other machines can join.
    accepts_joins: bool,
    /// The GPUs to assign, one per worker.
    gpus: Vec<String>,
    /// The number of workers that finished normally.
    finished_workers: usize,
    processes: Driver<Slot>,
    /// The time of the last poll.
    now: Time,
    /// The rendezvous address.
    rendezvous: String,
    /// The exit code of the run, once it is determined.
    exit: Option<i32>,
    /// The time that the remaining processes have to exit once `exit` is set.
    exit_grace: Duration,
}

impl<'a> Supervisor<'a> {
    /// Creates a supervisor for a run that starts with `initial_workers` and has at most
    /// `max_workers`, and starts the leader if it belongs on this machine.
    pub(super) fn new(
        launcher: &SpotLauncher,
        rendezvous: String,
        (initial_workers, max_workers): (usize, usize),
        socket: &'a LauncherSocket,
        exit_grace: f64,
    ) -> Result<Supervisor<'a>> {
        let (is_built_in_model, has_failover) =
            (launcher.is_built_in_model(), launcher.coordinator.is_some());
        let command = if is_built_in_model {
            launcher.train_command(&rendezvous, max_workers)?
        } else {
            launcher.command.clone()
        };
        let variables = launcher.variables(&rendezvous, initial_workers, socket.path())?;
        if let (Some(address), false) = (&launcher.listen, has_failover) {
            log_line(&format!(
                "dunlin: to add a machine, run `dunlin spot run --join {address}` on it with the same command"
            ));
        }
        if let Some(address) = &launcher.join {
            log_line(&format!("dunlin: joining the run at {address}; progress is shown on that machine"));
        }
        let mut supervisor = Supervisor {
            command,
            variables,
            socket,
            is_built_in_model,
            leading_worker: None,
            is_leader: launcher.join.is_none() && !has_failover,
            unconfirmed_restart: None,
            has_failover,
            is_stepping_down: false,
            accepts_joins: launcher.listen.is_some() || has_failover,
            gpus: gpus(),
            finished_workers: 0,
            processes: Driver::new(RESTART_POLICY),
            now: Time::default(),
            rendezvous,
            exit: None,
            exit_grace: Duration::from_secs_f64(exit_grace),
        };
        if supervisor.is_leader && !is_built_in_model {
            supervisor.start(Slot::Leader)?;
        }
        Ok(supervisor)
    }

    /// Applies an election result: starts a leader if this machine won, and stops any earlier one.
    pub(super) fn apply_election(&mut self, is_leader: bool) -> Result<()> {
        if let Some(status) = self.unconfirmed_restart.take().filter(|_| is_leader) {
            return self.restart_leader(status, false);
        }
        // If the previous leader is still running, it was unreachable for so long that the run continued
        // without it, so it must be stopped.
        self.processes.wait_or_kill(&[Slot::Leader], Duration::ZERO);
        self.is_leader = is_leader && self.exit.is_none();
        if !self.is_leader {
            return Ok(());
        }
        self.socket.reset_result_awaited();
        self.start(Slot::Leader)
    }

    fn start(&mut self, slot: Slot) -> Result<()> {
        self.processes.start(slot);
        self.apply()
    }

    /// Starts, terminates and kills the processes that are due. A worker is assigned the GPU for its local rank.
    fn apply(&mut self) -> Result<()> {
        self.processes.apply(self.now, |slot| {
            let mut command = child_command(&self.command)?;
            command.envs(self.variables.iter().map(|(name, value)| (name, value)));
            command.env("DUNLIN_SPOT_ROLE", if slot == Slot::Leader { LEADER_ROLE } else { WORKER_ROLE });
            if let (Slot::Worker(local_rank), false) = (slot, self.gpus.is_empty()) {
                command.env("CUDA_VISIBLE_DEVICES", &self.gpus[local_rank % self.gpus.len()]);
            }
            let child = command.spawn().map_err(Error::io("cannot start a process"))?;
            if self.is_built_in_model && self.is_leader && slot == Slot::Worker(0) {
                wait_for_leader(&self.rendezvous);
            }
            Ok(child)
        })
    }

    fn workers(&self) -> Vec<Slot> {
        self.processes.active_slots().into_iter().filter(|slot| *slot != Slot::Leader).collect()
    }

    /// Returns the workers that are not scheduled to be killed.
    fn staying_workers(&self) -> Vec<Slot> {
        self.workers().into_iter().filter(|slot| !self.processes.is_stop_requested(*slot)).collect()
    }

    fn signal_workers(&mut self, signal: Signal) {
        self.workers().into_iter().for_each(|slot| self.processes.signal(slot, signal));
    }

    /// Returns the minimum number of workers. `dunlin train` needs one to be the leader.
    pub(super) fn min_workers(&self) -> usize {
        usize::from(self.is_built_in_model)
    }

    /// Returns the number of workers that are not scheduled to be killed.
    pub(super) fn worker_count(&self) -> usize {
        self.staying_workers().len()
    }

    /// Returns whether all processes have exited.
    pub(super) fn have_all_exited(&self) -> bool {
        self.processes.active_slots().is_empty()
    }

    /// Starts workers until there are `target_workers`.
    pub(super) fn scale_up_to(&mut self, target_workers: usize) -> Result<()> {
        while self.worker_count() < target_workers && self.exit.is_none() {
            let free_slot = (0..).map(Slot::Worker).find(|slot| !self.processes.is_active(*slot));
            free_slot.into_iter().try_for_each(|slot| self.start(slot))?;
        }
        Ok(())
    }

    /// Returns whether the run has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.finished_workers > 0 || self.exit.is_some()
    }

    /// Returns whether the program is running its post-training code.
    fn has_finished_training(&self) -> bool {
        self.socket.finish_event().is_some()
    }

    /// Processes an event from the local leader.
    pub(super) fn handle_event(&mut self, event: &Value) {
        let is_sender = |child: &Child| event["process"] == child.id();
        let sender =
            self.workers().into_iter().find(|slot| self.processes.process(*slot).is_some_and(is_sender));
        self.leading_worker = sender.or(self.leading_worker);
    }

    /// Returns whether this is the `dunlin train` worker whose failure ends the run on this machine: the
    /// leader, or else the first worker.
    fn is_primary(&self, worker: Slot) -> bool {
        self.is_built_in_model && worker == self.leading_worker.unwrap_or(Slot::Worker(0))
    }

    /// Simulates the preemption of a random worker, which is killed `grace` seconds after a notice, or
    /// immediately if `grace` is zero.
    pub(super) fn preempt_worker(&mut self, chaos: &mut Chaos, grace: f64, now: f64) -> Result<()> {
        let mut candidates = self.staying_workers();
        candidates.retain(|worker| !self.is_primary(*worker));
        if candidates.is_empty() {
            return Ok(());
        }
        let (victim, deadline) =
            (candidates[chaos.choose_victim(candidates.len())], Time::from_seconds(now + grace));
        if grace > 0.0 {
            self.publish_notice(Some(grace));
            self.processes.stop(victim, deadline);
        } else {
            self.processes.kill_at(victim, deadline);
        }
        self.apply()
    }

    /// Asks all processes to hand over their work and exit.
    pub(super) fn drain(&mut self, seconds_left: Option<f64>) {
        self.publish_notice(seconds_left);
        if self.has_finished_training() {
            return; // the remaining time is needed to save the result
        }
        self.is_stepping_down = self.has_failover;
        match self.is_stepping_down {
            true => self.signal_workers(Signal::TERM),
            false => self.processes.signal_all(Signal::TERM),
        }
    }

    /// Makes the next `SIGTERM` start a drain.
    fn publish_notice(&self, seconds_left: Option<f64>) {
        self.socket
            .publish(|status| (status.seconds_left, status.is_notice_withdrawn) = (seconds_left, false));
    }

    /// Cancels the drain for the processes that are still running.
    pub(super) fn cancel_drain(&mut self) {
        self.socket.publish(|status| status.is_notice_withdrawn = true);
        self.is_stepping_down = false;
        if !self.is_built_in_model {
            self.signal_workers(Signal::TERM);
        }
    }

    /// Stops the run after the current step, or leaves it if the leader is on another machine.
    /// Only Ctrl-C interrupts a program that has finished training, because it may be saving the result.
    pub(super) fn stop(&mut self, is_ctrl_c: bool) {
        if self.has_finished_training() && !is_ctrl_c && !self.is_built_in_model {
            return log_line("dunlin: training has finished; waiting for the program to exit");
        }
        log_line(match self.is_leader || self.leading_worker.is_some() {
            true => "dunlin: stopping after this step; progress is saved if there is a run directory",
            false => "dunlin: leaving the run, which will continue",
        });
        self.publish_notice(None); // an earlier notice no longer applies
        match self.processes.is_active(Slot::Leader) {
            true if self.has_failover => self.processes.signal(Slot::Leader, Signal::INT),
            true => self.processes.signal(Slot::Leader, Signal::TERM),
            false if self.has_failover && self.is_built_in_model => self.processes.signal_all(Signal::INT),
            false => self.processes.signal_all(Signal::TERM),
        }
    }

    /// Reaps exited processes and replaces those that were killed or evicted, unless this machine is leaving
    /// the run.
    pub(super) fn poll(&mut self, now: f64, is_leaving: bool) -> Result<RunStatus> {
        self.now = Time::from_seconds(now);
        if self.workers().is_empty()
            && std::mem::take(&mut self.is_stepping_down)
            && !self.has_finished_training()
        {
            self.processes.signal_all(Signal::TERM);
        }
        let mut failure_code = None;
        while let Some(Exit { slot, status, .. }) =
            self.processes.next_exit(self.now).map_err(Error::io("cannot wait for a process"))?
        {
            match slot {
                Slot::Leader => self.on_leader_exit(status, is_leaving)?,
                Slot::Worker(_) => {
                    failure_code = self.on_worker_exit(slot, status, is_leaving).or(failure_code)
                }
            }
        }
        if let (Some(code), true, false) = (failure_code, self.workers().is_empty(), self.accepts_joins) {
            self.processes.signal(Slot::Leader, Signal::TERM);
            self.end(code);
        }
        if !self.is_leader && self.workers().is_empty() && !is_leaving {
            self.end(failure_code.unwrap_or(0));
        }
        self.apply()?;
        let Some(code) = self.exit.filter(|_| self.have_all_exited()) else { return Ok(RunStatus::Running) };
        if code == 0 && self.is_leader && !self.is_built_in_model && !self.socket.has_had_child() {
            log_line(
                "dunlin: the program exited without calling dunlin.spot.train, so each process ran it \
                 independently",
            );
        }
        if code == 0 && !self.is_leader && self.leading_worker.is_none() && !is_leaving {
            log_line(match self.has_failover && self.socket.is_result_awaited() {
                true => "dunlin: training has ended; waiting for the leader's script to exit",
                false => {
                    "dunlin: this machine has no more work; if the run continues elsewhere, its leader shows the progress"
                }
            });
        }
        Ok(RunStatus::Exited(code))
    }

    /// Ends the run with `code`, unless it has ended already. The remaining processes are killed after the
    /// grace period.
    fn end(&mut self, code: i32) {
        self.exit.get_or_insert(code);
        let deadline = self.now + self.exit_grace;
        self.processes.active_slots().into_iter().for_each(|slot| self.processes.kill_at(slot, deadline));
    }

    /// Returns whether the local leader has exited and must win another election before it is restarted.
    pub(super) fn awaits_election(&self) -> bool {
        self.unconfirmed_restart.is_some()
    }

    fn on_leader_exit(&mut self, status: ExitStatus, is_leaving: bool) -> Result<()> {
        // The leader may have been deposed, and a restart would then depose its successor.
        if self.has_failover
            && status.code().is_some()
            && is_replaceable(status)
            && !is_leaving
            && !self.has_ended()
        {
            self.unconfirmed_restart = Some(status);
            return Ok(());
        }
        self.restart_leader(status, is_leaving)
    }

    /// Restarts the leader after it has exited with `status`, or else ends the run.
    fn restart_leader(&mut self, status: ExitStatus, is_leaving: bool) -> Result<()> {
        if is_replaceable(status) && !is_leaving && self.processes.restart(Slot::Leader, self.now).is_some() {
            log_line(&format!("dunlin: the leader exited ({status}); restarting it"));
            // Workers that had already finished must restart too.
            let count = self.worker_count() + std::mem::take(&mut self.finished_workers);
            if let Some(event) = self.socket.finish_event() {
                // Dismissed workers are about to exit, but the new leader may have to repeat the last steps. Before
                // that, they have the only current state.
                if self.socket.is_result_awaited() {
                    self.processes.wait_or_kill(&self.workers(), Duration::ZERO);
                }
                self.socket.reset_finish_event();
                self.variables.push((FINISHED_VARIABLE, event.to_string()));
            }
            self.socket.reset_result_awaited();
            return self.scale_up_to(count);
        }
        self.signal_workers(Signal::TERM);
        self.end(exit_code(status));
        Ok(())
    }

    /// Handles the exit of `worker`. Returns its exit code if it failed and the run continues without it.
    fn on_worker_exit(&mut self, worker: Slot, status: ExitStatus, is_leaving: bool) -> Option<i32> {
        let is_primary = self.is_primary(worker);
        if self.processes.is_stop_requested(worker) {
            return None; // an injected failure, or the run has ended
        }
        // A signal may reach a worker that has done its work, and is already exiting.
        let has_finished = status.success() || (is_leaving && self.socket.is_result_awaited());
        if has_finished && !(is_primary && self.is_leader) {
            self.finished_workers += 1;
            return None;
        }
        let can_resume = !is_primary || self.command.iter().any(|argument| argument == "--resume");
        // Without failover, nothing evicts the leader, so its exit code is the result of the run.
        let has_given_up =
            self.leading_worker == Some(worker) && !self.has_failover && status.code().is_some();
        if is_replaceable(status)
            && can_resume
            && !has_given_up
            && !is_leaving
            && self.processes.restart(worker, self.now).is_some()
        {
            self.leading_worker.take_if(|_| is_primary);
            log_line(&format!("dunlin: a worker exited ({status}); starting a replacement"));
            return None;
        }
        // Another `dunlin train` worker may merely have timed out on standby, and a local leader may know the
        // cause and will end the run.
        if (self.is_built_in_model && !is_primary) || self.processes.is_active(Slot::Leader) {
            return Some(exit_code(status));
        }
        self.end(exit_code(status));
        None
    }
}

/// Waits until the first worker is listening at `address`, so that no other worker becomes the leader.
fn wait_for_leader(address: &str) {
    let clock = Clock::start();
    while clock.now().seconds() < LEADER_START_TIMEOUT && TcpStream::connect(address).is_err() {
        sleep(Duration::from_millis(10));
    }
}

/// Returns the CUDA identifiers of the usable GPUs on this machine.
pub(super) fn gpus() -> Vec<String> {
    let count = std::fs::read_dir("/proc/driver/nvidia/gpus").map_or(0, |gpus| gpus.flatten().count());
    match std::env::var("CUDA_VISIBLE_DEVICES") {
        Ok(list) => visible_gpus(&list),
        Err(_) => (0..count).map(|gpu| gpu.to_string()).collect(),
    }
}

/// Parses `CUDA_VISIBLE_DEVICES`. As in CUDA, the list ends at the first invalid entry, such as `-1`.
fn visible_gpus(list: &str) -> Vec<String> {
    let is_valid =
        |gpu: &&str| gpu.parse::<u32>().is_ok() || gpu.starts_with("GPU-") || gpu.starts_with("MIG-");
    list.split(',').map(str::trim).take_while(is_valid).map(String::from).collect()
}
