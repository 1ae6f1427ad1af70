//! The supervisor of a run's processes on one spot instance.

use super::SpotLauncher;
use super::chaos::Chaos;
use super::events::EventRelay;
use crate::console::log_line;
use crate::launcher::process::{exit_code, signal_child};
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

/// The maximum number of consecutive restarts. A recurring cause, such as running out of memory, will not
/// resolve itself.
const MAX_RESTARTS: usize = 20;
/// The number of seconds without a restart after which the restart count is reset.
const RESTART_RESET_SECONDS: f64 = 600.0;
/// The time to wait for the first worker to listen, in seconds.
const LEADER_START_TIMEOUT: f64 = 10.0;
/// The exit code of a run that lost either rank 0 or some state that only one machine held.
const EXIT_RANK_FAILED: i32 = 4;

/// The value of `DUNLIN_SPOT_ROLE` for the leader.
const LEADER_ROLE: &str = "lead";
/// The value of `DUNLIN_SPOT_ROLE` for a worker.
const WORKER_ROLE: &str = "work";

/// The status of the run on this machine.
pub(super) enum RunStatus {
    Running,
    Exited(i32),
}

struct Worker {
    /// The rank of the worker on this machine, which is the lowest that was free when it started.
    local_rank: usize,
    child: Child,
    /// The time at which fault injection will kill the worker.
    kill_at: Option<f64>,
}

/// The leader and worker processes on this machine.
pub(super) struct Supervisor {
    command: Vec<String>,
    variables: Vec<(&'static str, String)>,
    notice_file: PathBuf,
    /// Whether the command is `dunlin train`, in which one of the workers is the leader.
    is_built_in_model: bool,
    /// With `dunlin train`, the process ID of the local worker that has reported being the leader, if any.
    leader_pid: Option<u32>,
    is_leader: bool,
    /// Whether another machine can take over as the leader.
    has_failover: bool,
    /// Whether the local leader should exit once the local workers have.
    is_stepping_down: bool,
    /// Whether all steps are done and the program is running its post-training code.
    training_finished: bool,
    /// Whether other machines can join.
    accepts_joins: bool,
    /// The GPUs to assign, one per worker.
    gpus: Vec<String>,
    /// The number of workers that finished normally.
    finished_workers: usize,
    leader: Option<Child>,
    workers: Vec<Worker>,
    restarts: usize,
    /// The time of the last restart.
    last_restart: f64,
    /// The rendezvous address.
    rendezvous: String,
    /// The exit code of the run and the time when it was determined.
    exit: Option<(i32, f64)>,
    /// The time that the remaining processes have to exit once `exit` is set, in seconds.
    exit_grace: f64,
}

impl Supervisor {
    /// Creates a supervisor for a run that starts with `initial_workers` and has at most
    /// `max_workers`, and starts the leader if it belongs on this machine.
    pub(super) fn new(
        launcher: &SpotLauncher,
        rendezvous: String,
        (initial_workers, max_workers): (usize, usize),
        relay: &EventRelay,
        exit_grace: f64,
    ) -> Result<Supervisor> {
        let (is_built_in_model, has_failover) =
            (launcher.is_built_in_model(), launcher.coordinator.is_some());
        let command = if is_built_in_model {
            launcher.train_command(&rendezvous, max_workers)?
        } else {
            launcher.command.clone()
        };
        let variables = launcher.variables(&rendezvous, initial_workers, relay)?;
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
            notice_file: relay.notice_file(),
            is_built_in_model,
            leader_pid: None,
            is_leader: launcher.join.is_none() && !has_failover,
            has_failover,
            is_stepping_down: false,
            training_finished: false,
            accepts_joins: launcher.listen.is_some() || has_failover,
            gpus: gpus(),
            finished_workers: 0,
            leader: None,
            workers: Vec::new(),
            restarts: 0,
            last_restart: 0.0,
            rendezvous,
            exit: None,
            exit_grace,
        };
        if supervisor.is_leader && !is_built_in_model {
            supervisor.leader = Some(supervisor.start(LEADER_ROLE, 0)?);
        }
        Ok(supervisor)
    }

    /// Applies an election result: starts a leader if this machine won, and stops any earlier one.
    pub(super) fn apply_election(&mut self, is_leader: bool) -> Result<()> {
        // If the previous leader is still running, it was unreachable for so long that the run continued
        // without it, so it must be stopped.
        if let Some(mut leader) = self.leader.take() {
            let _ = leader.kill(); // it may have exited
            leader.wait().map_err(Error::io("cannot wait for the previous leader"))?;
        }
        self.is_leader = is_leader && self.exit.is_none();
        self.leader = self.is_leader.then(|| self.start(LEADER_ROLE, 0)).transpose()?;
        Ok(())
    }

    /// Starts a process. A worker is assigned the GPU for its local rank.
    fn start(&self, role: &str, local_rank: usize) -> Result<Child> {
        let program = std::env::current_exe().map_err(Error::io("cannot locate the dunlin executable"))?;
        let launcher_pid = std::process::id().to_string();
        let mut child_command = Command::new(program);
        child_command.args(["run", "--beneath", &launcher_pid, "--"]).args(&self.command);
        child_command
            .envs(self.variables.iter().map(|(name, value)| (name, value)))
            .env("DUNLIN_SPOT_ROLE", role);
        if role == WORKER_ROLE && !self.gpus.is_empty() {
            child_command.env("CUDA_VISIBLE_DEVICES", &self.gpus[local_rank % self.gpus.len()]);
        }
        child_command.spawn().map_err(Error::io("cannot start a process"))
    }

    /// Returns the minimum number of workers. `dunlin train` needs one to be the leader.
    pub(super) fn min_workers(&self) -> usize {
        usize::from(self.is_built_in_model)
    }

    /// Returns the number of workers that are not scheduled to be killed.
    pub(super) fn worker_count(&self) -> usize {
        self.workers.iter().filter(|worker| worker.kill_at.is_none()).count()
    }

    /// Returns whether all processes have exited.
    pub(super) fn have_all_exited(&self) -> bool {
        self.workers.is_empty() && self.leader.is_none()
    }

    /// Starts workers until there are `target_workers`.
    pub(super) fn scale_up_to(&mut self, target_workers: usize) -> Result<()> {
        while self.worker_count() < target_workers && self.exit.is_none() {
            let local_rank = (0..)
                .find(|local_rank| self.workers.iter().all(|worker| worker.local_rank != *local_rank))
                .unwrap_or(0);
            let child = self.start(WORKER_ROLE, local_rank)?;
            self.workers.push(Worker { local_rank, child, kill_at: None });
            if self.is_built_in_model && self.is_leader && local_rank == 0 {
                self.wait_for_leader();
            }
        }
        Ok(())
    }

    /// Waits until the first worker is listening, so that no other worker becomes the leader.
    fn wait_for_leader(&self) {
        let clock = Clock::start();
        while clock.now().seconds() < LEADER_START_TIMEOUT && TcpStream::connect(&self.rendezvous).is_err() {
            sleep(Duration::from_millis(10));
        }
    }

    /// Returns whether the run has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.finished_workers > 0 || self.exit.is_some()
    }

    /// Processes an event from the local leader.
    pub(super) fn handle_event(&mut self, event: &Value) {
        self.training_finished |= event["reason"] == "steps";
        if let Some(worker) = self.workers.iter().find(|worker| event["process"] == worker.child.id()) {
            self.leader_pid = Some(worker.child.id());
        }
    }

    /// Returns whether this is the `dunlin train` worker whose failure ends the run on this machine: the
    /// leader, or else the first worker.
    fn is_primary(&self, worker: &Worker) -> bool {
        self.is_built_in_model
            && self.leader_pid.map_or(worker.local_rank == 0, |process| process == worker.child.id())
    }

    /// Simulates the preemption of a random worker, which is killed `grace` seconds after a notice, or
    /// immediately if `grace` is zero.
    pub(super) fn preempt_worker(&mut self, chaos: &mut Chaos, grace: f64, now: f64) -> Result<()> {
        let is_eligible = |worker: &Worker| worker.kill_at.is_none() && !self.is_primary(worker);
        let candidates: Vec<usize> =
            (0..self.workers.len()).filter(|index| is_eligible(&self.workers[*index])).collect();
        if candidates.is_empty() {
            return Ok(());
        }
        let worker = &mut self.workers[candidates[chaos.choose_victim(candidates.len())]];
        worker.kill_at = Some(now + grace);
        if grace > 0.0 {
            std::fs::write(&self.notice_file, json!({"within": grace}).to_string())
                .map_err(Error::io("cannot write the preemption notice"))?;
            signal_child(&worker.child, Signal::TERM);
        }
        Ok(())
    }

    /// Asks all processes to hand over their work and exit.
    pub(super) fn drain(&mut self, seconds_left: Option<f64>) -> Result<()> {
        let notice = json!({"within": seconds_left}).to_string();
        std::fs::write(&self.notice_file, notice).map_err(Error::io("cannot write the preemption notice"))?;
        if self.training_finished {
            return Ok(()); // the remaining time is needed to save the result
        }
        self.is_stepping_down = self.has_failover;
        match self.is_stepping_down {
            true => self.workers.iter().for_each(|worker| signal_child(&worker.child, Signal::TERM)),
            false => self.signal_all(Signal::TERM),
        }
        Ok(())
    }

    /// Cancels the drain for the processes that are still running.
    pub(super) fn cancel_drain(&mut self) -> Result<()> {
        std::fs::write(&self.notice_file, json!({"stays": true}).to_string())
            .map_err(Error::io("cannot write the preemption notice"))?;
        self.is_stepping_down = false;
        if !self.is_built_in_model {
            self.workers.iter().for_each(|worker| signal_child(&worker.child, Signal::TERM));
        }
        Ok(())
    }

    /// Stops the run after the current step, or leaves it if the leader is on another machine.
    pub(super) fn stop(&mut self) {
        log_line(match self.is_leader || self.leader_pid.is_some() {
            true => "dunlin: stopping after this step; progress is saved if there is a run directory",
            false => "dunlin: leaving the run, which will continue",
        });
        let _ = std::fs::remove_file(&self.notice_file); // an earlier notice no longer applies
        match &self.leader {
            Some(leader) if self.has_failover => signal_child(leader, Signal::INT),
            Some(leader) => signal_child(leader, Signal::TERM),
            None if self.has_failover && self.is_built_in_model => self.signal_all(Signal::INT),
            None => self.signal_all(Signal::TERM),
        }
    }

    fn signal_all(&self, signal: Signal) {
        self.workers
            .iter()
            .map(|worker| &worker.child)
            .chain(&self.leader)
            .for_each(|child| signal_child(child, signal));
    }

    /// Reaps exited processes and restarts those that were killed, unless this machine is leaving the run.
    pub(super) fn poll(&mut self, now: f64, is_leaving: bool) -> Result<RunStatus> {
        if now - self.last_restart > RESTART_RESET_SECONDS {
            self.restarts = 0;
        }
        if self.workers.is_empty() && std::mem::take(&mut self.is_stepping_down) && !self.training_finished {
            self.signal_all(Signal::TERM);
        }
        self.poll_leader(now, is_leaving)?;
        self.poll_workers(now, is_leaving)?;
        let Some((code, decided_at)) = self.exit else { return Ok(RunStatus::Running) };
        if self.have_all_exited() {
            // `dunlin.spot.train` creates the marker file `called` when it starts.
            if code == 0
                && self.is_leader
                && !self.is_built_in_model
                && !self.notice_file.with_file_name("called").exists()
            {
                log_line(
                    "dunlin: the program exited without calling dunlin.spot.train, so each process ran \
                     it independently",
                );
            }
            if code == 0 && !self.is_leader && self.leader_pid.is_none() && !is_leaving {
                log_line(
                    "dunlin: this machine has no more work; see the leader's output for the status of \
                     the run",
                );
            }
            return Ok(RunStatus::Exited(code));
        }
        if now - decided_at > self.exit_grace {
            self.signal_all(Signal::KILL);
        }
        Ok(RunStatus::Running)
    }

    fn poll_leader(&mut self, now: f64, is_leaving: bool) -> Result<()> {
        if let Some(leader) = &mut self.leader
            && let Some(status) = leader.try_wait().map_err(Error::io("cannot wait for the leader"))?
        {
            self.leader = None;
            let code = exit_code(status);
            if (status.signal().is_some() || code == EXIT_RANK_FAILED)
                && !is_leaving
                && self.restarts < MAX_RESTARTS
                && self.exit.is_none()
            {
                (self.restarts, self.last_restart) = (self.restarts + 1, now);
                log_line(&format!("dunlin: the leader exited ({status}); restarting it"));
                self.leader = Some(self.start(LEADER_ROLE, 0)?);
                // Workers that had already finished must restart too.
                let count = self.worker_count() + std::mem::take(&mut self.finished_workers);
                self.scale_up_to(count)?;
            } else {
                self.exit.get_or_insert((code, now));
                self.workers.iter().for_each(|worker| signal_child(&worker.child, Signal::TERM));
            }
        }
        Ok(())
    }

    fn poll_workers(&mut self, now: f64, is_leaving: bool) -> Result<()> {
        let (mut running_workers, mut killed_count, mut failure_code) = (Vec::new(), 0, None);
        for mut worker in std::mem::take(&mut self.workers) {
            if worker.kill_at.is_some_and(|kill_at| now >= kill_at) {
                let _ = worker.child.kill(); // it may have drained in time
            }
            let Some(status) = worker.child.try_wait().map_err(Error::io("cannot wait for a worker"))? else {
                running_workers.push(worker);
                continue;
            };
            let is_primary = self.is_primary(&worker);
            if worker.kill_at.is_some() || (status.success() && !(is_primary && self.is_leader)) {
                self.finished_workers += usize::from(worker.kill_at.is_none());
                continue; // an injected failure, or a normal exit
            }
            let can_resume = !self.is_built_in_model
                || !is_primary
                || self.command.iter().any(|argument| argument == "--resume");
            let can_restart =
                !is_leaving && self.restarts < MAX_RESTARTS && self.exit.is_none() && can_resume;
            let has_lost_leader = self.is_built_in_model
                && exit_code(status) == EXIT_RANK_FAILED
                && self.leader_pid != Some(worker.child.id());
            if (status.signal().is_some() || has_lost_leader) && can_restart {
                // All workers exit when rank 0 fails, which counts as one failure.
                (self.restarts, self.last_restart) =
                    (self.restarts + usize::from(is_primary || !has_lost_leader), now);
                self.leader_pid.take_if(|_| is_primary);
                killed_count += 1;
                log_line(&format!("dunlin: a worker exited ({status}); starting a replacement"));
            } else if self.is_built_in_model && !is_primary {
                failure_code = Some(exit_code(status)); // this worker may merely have timed out on standby
            } else if self.leader.is_none() {
                self.exit.get_or_insert((exit_code(status), now));
            } else {
                failure_code = Some(exit_code(status)); // the leader may know the cause and will end the run
            }
        }
        self.workers = running_workers;
        if let (Some(code), true, false) = (failure_code, self.workers.is_empty(), self.accepts_joins) {
            self.exit.get_or_insert((code, now));
            self.leader.iter().for_each(|leader| signal_child(leader, Signal::TERM));
        }
        let count = self.worker_count();
        if killed_count > 0 {
            self.scale_up_to(count + killed_count)?;
        }
        if !self.is_leader && self.workers.is_empty() && !is_leaving {
            self.exit.get_or_insert((failure_code.unwrap_or(0), now));
        }
        Ok(())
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
