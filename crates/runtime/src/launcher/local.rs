//! Launches any command as several ranks on this machine, with the environment variables that `torchrun`
//! sets. A job on several machines, or *nodes*, has a launcher on each.

mod leader;
mod logs;
mod nodes;
mod peers;
mod reports;
mod startup;

pub use logs::{LogOptions, StreamSelection};
pub use nodes::NodeRendezvous;

use super::arguments::train_arguments;
use super::process::{RESTART_POLICY, StopSignals, child_command, exit_code, is_suspended};
use crate::console::log_line;
use crate::preemption::{NoticeListener, NoticeSource, PreemptionEvent};
use crate::timeouts::Timeouts;
use dunlin::comm::RankFailure;
use dunlin::comm::supervisor::{Driver, Exit, is_replaceable};
use dunlin::comm::time::{Clock, sleep, unix_time};
use dunlin::{Error, Result};
use dunlin_os::group_signals::GroupProbe;
use leader::LeaderTracker;
use logs::Logs;
use nodes::{Layout, MAX_LOCAL_RANKS, PreviousAttempt};
use peers::{PeerMonitor, RestartCause};
use reports::Reports;
use rustix::process::Signal;
use startup::StartupMonitor;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The time that a replacement process may keep running after the run has finished.
const REPLACEMENT_GRACE: Duration = Duration::from_secs(60);
/// The time that the ranks of the `torch.distributed` backend have to save their state once the job has failed.
const SAVE_GRACE: Duration = Duration::from_secs(300);
/// The time that Python has to import PyTorch and count the devices.
const DEVICE_COUNT_TIMEOUT: Duration = Duration::from_secs(300);
/// The variable with the URL of the coordinator through which `dunlin.join` elects its leader.
const COORDINATOR_VARIABLE: &str = "DUNLIN_COORDINATOR";
/// The variable with the file in which a rank reports its state.
const REPORT_VARIABLE: &str = "DUNLIN_REPORT_FILE";

/// The launcher of several ranks on this machine.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LocalLauncher {
    command: Vec<String>,
    ranks: usize,
    /// The number of ranks, on all nodes together, that must remain for the run to continue after a failure, or
    /// `None` for all.
    pub min_ranks: Option<usize>,
    /// Whether to replace ranks that are killed, evicted or disconnected.
    pub replaces: bool,
    /// The coordinator for `dunlin.join`, which overrides `DUNLIN_COORDINATOR`. Without one, rank 0 hosts the
    /// rendezvous, and its failure ends the run.
    pub coordinator: Option<String>,
    /// The number of nodes, or their maximum in a rendezvous. Without one, each runs equally many ranks.
    pub nodes: usize,
    /// The index of this node. The default is 0, or the choice of the rendezvous.
    pub node_rank: Option<usize>,
    /// The rendezvous in which the launchers of all nodes assign the ranks, if they have one.
    pub rendezvous: Option<NodeRendezvous>,
    /// The host of the rendezvous, or else of node 0, or `None` for the loopback address.
    pub master_addr: Option<String>,
    /// The port of the rendezvous, or else of rank 0, or `None` for a free port. Several nodes need a fixed port.
    pub master_port: Option<u16>,
    /// How often all local ranks may be restarted after a failure that ends the run.
    pub max_restarts: u32,
    /// The value of `TORCHELASTIC_RUN_ID`, or `None` for torchrun's default.
    pub run_id: Option<String>,
    /// The value of `ROLE_NAME`, or `None` for torchrun's default.
    pub role: Option<String>,
    /// The source of preemption notices, which the ranks receive as `SIGTERM`.
    pub notice: Option<NoticeSource>,
    /// Whether the ranks use Dunlin's `torch.distributed` backend. If the run fails, they receive `SIGUSR2`, on which
    /// they save their state and exit.
    pub uses_backend: bool,
    /// The destinations of the ranks' output.
    pub logs: LogOptions,
}

/// One start of all local ranks.
struct Attempt<'a> {
    run_id: &'a str,
    restarts: u32,
    layout: Layout,
    /// The number of ranks that must remain.
    min_ranks: usize,
    logs: Logs<'a>,
    /// The monitor of the other launchers, if there was a rendezvous.
    peers: Option<&'a PeerMonitor>,
}

/// The requests to stop the run: signals and preemption notices.
struct StopRequests {
    signals: StopSignals,
    notices: Option<NoticeListener>,
    /// Without a probe, `SIGINT` is assumed to reach the ranks directly.
    probe: Option<GroupProbe>,
    was_terminated: bool,
    was_interrupted: bool,
}

impl StopRequests {
    fn listen(notice: Option<&NoticeSource>) -> Result<StopRequests> {
        let notices = notice.map(NoticeListener::start).transpose()?;
        let signals = StopSignals::install()?;
        let probe = GroupProbe::start().ok();
        Ok(StopRequests { signals, notices, probe, was_terminated: false, was_interrupted: false })
    }

    /// Returns whether a `SIGINT` has arrived that the ranks have not received, as they do from a terminal.
    fn take_interrupt(&mut self) -> bool {
        if !self.signals.interrupted.swap(false, Ordering::Relaxed) {
            return false;
        }
        self.was_interrupted = true;
        let must_forward = self.probe.as_mut().is_some_and(GroupProbe::is_group_unsignaled);
        if !must_forward {
            // The group's signal may have followed one to this process alone, and must not count again.
            self.signals.interrupted.store(false, Ordering::Relaxed);
            self.probe = GroupProbe::start().ok();
        }
        must_forward
    }

    /// Returns whether a request has arrived that the ranks must receive as `SIGTERM`.
    fn take_termination(&mut self) -> bool {
        let mut is_new = self.signals.terminated.swap(false, Ordering::Relaxed);
        // Some notices are signals, which have been forwarded already.
        if let Some(PreemptionEvent::Preemption { reason, .. }) =
            self.notices.as_ref().and_then(NoticeListener::next)
        {
            log_line(&format!("dunlin: preemption notice: {reason}; stopping the ranks"));
            is_new |= !self.was_terminated;
        }
        self.was_terminated |= is_new;
        is_new
    }

    fn is_stopping(&self) -> bool {
        let StopSignals { terminated, interrupted } = &self.signals;
        let is_pending = terminated.load(Ordering::Relaxed) || interrupted.load(Ordering::Relaxed);
        is_pending || self.was_terminated || self.was_interrupted
    }
}

impl LocalLauncher {
    /// Creates a launcher that runs `command` as `ranks` processes and stops all at the first failure.
    pub fn new(command: Vec<String>, ranks: usize) -> LocalLauncher {
        LocalLauncher {
            command,
            ranks,
            min_ranks: None,
            replaces: false,
            coordinator: None,
            nodes: 1,
            node_rank: None,
            rendezvous: None,
            master_addr: None,
            master_port: None,
            max_restarts: 0,
            run_id: None,
            role: None,
            notice: None,
            uses_backend: false,
            logs: LogOptions::default(),
        }
    }

    /// Supervises the ranks until they exit. Returns 0, or the exit code of the failure that ended the run.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an option is invalid, [`Error::Io`] if a process cannot be started, or the error
    /// of a rendezvous.
    pub fn run(&self) -> Result<i32> {
        self.validate()?;
        let mut requests = StopRequests::listen(self.notice.as_ref())?;
        let run_id = self.run_id.clone().unwrap_or_else(|| match self.nodes {
            1 => format!("{:.0}-{}", unix_time(), std::process::id()),
            _ => "none".into(),
        });
        let (log_directory, mut restarts) = (self.logs.job_directory(&run_id), 0);
        let (mut previous, mut disconnected, mut code) = (None, None, 0);
        loop {
            let should_stop = || requests.take_termination() || requests.is_stopping();
            let (layout, peers) = match self.find_layout(previous, disconnected, should_stop) {
                Err(error @ Error::Comm(_)) if previous.is_some() => {
                    log_line(&format!("dunlin: cannot restart: {error}"));
                    return Ok(code);
                }
                found => found?,
            };
            let (number, nodes) = (layout.attempt, layout.nodes);
            let min_ranks = self.min_ranks_of(layout.world_size)?;
            let directory = log_directory.join(format!("attempt_{number}"));
            let logs = Logs::create(&self.logs, &directory, self.ranks, self.role_name())?;
            let attempt =
                Attempt { run_id: &run_id, restarts, layout, min_ranks, logs, peers: peers.as_ref() };
            let is_over;
            (code, is_over) = self.supervise(&attempt, &mut requests)?;
            drop(attempt); // This prints the remaining output.
            previous = Some(PreviousAttempt { number, nodes, is_over });
            disconnected = peers.map(PeerMonitor::stop);
            // All nodes follow such a restart, even if their ranks have just finished. As in torchrun, it does not count.
            let is_growing =
                disconnected.as_ref().and_then(|peers| peers.cause) == Some(RestartCause::Arrival);
            if code == 0 && is_growing {
                code = RankFailure::GONE.into();
            } else if let (0, Some(disconnected)) = (code, &disconnected) {
                disconnected.hosts.dismiss_pending();
            }
            if code == 0 || (restarts == self.max_restarts && !is_growing) || requests.is_stopping() {
                return Ok(code);
            }
            if !is_growing {
                restarts += 1;
                log_line(&format!(
                    "dunlin: restarting all ranks ({restarts} of {} restarts)",
                    self.max_restarts
                ));
            }
        }
    }

    /// Logs why the other nodes have left `attempt`, and returns whether the local ranks must stop for a restart.
    fn follows_restart(&self, cause: RestartCause, attempt: &Attempt) -> bool {
        let (reason, follows) = match cause {
            RestartCause::Arrival => ("a node has arrived", true),
            RestartCause::Failure => ("another node has failed", attempt.restarts < self.max_restarts),
        };
        let consequence = if follows {
            "stopping the ranks for a restart"
        } else {
            "the ranks may wait for it until their timeout"
        };
        log_line(&format!("dunlin: {reason}; {consequence}"));
        follows
    }

    /// Starts the local ranks, and waits for them. Returns the exit code, and whether the job is known to have ended on all nodes.
    fn supervise(&self, attempt: &Attempt, requests: &mut StopRequests) -> Result<(i32, bool)> {
        let (timeouts, clock, has_failover) = (Timeouts::from_env()?, Clock::start(), self.has_failover());
        let Layout { first_rank, world_size, .. } = attempt.layout;
        let remote_ranks = world_size - self.ranks;
        let local_ranks = first_rank..first_rank + self.ranks;
        let mut ranks = Driver::new(RESTART_POLICY);
        local_ranks.clone().for_each(|rank| ranks.start(rank));
        let (mut replaced, mut failure, mut is_over) = (BTreeSet::new(), None, false);
        let (mut successes, mut succeeded_at, mut finished_at) = (0, None, None);
        let reports = Reports::new(has_failover)?;
        let mut leader = LeaderTracker::new(local_ranks.clone(), has_failover.then_some(&reports));
        let (mut startup, mut has_seen_cause) = (StartupMonitor::default(), false);
        // The ranks that may have missed the end of the run, such as late replacements.
        let mut late_ranks = BTreeSet::new();
        let exit_grace = Duration::from_secs_f64(timeouts.child_exit_grace);
        while !ranks.active_slots().is_empty() {
            let now = clock.now();
            ranks
                .apply(now, |rank| self.spawn(rank, attempt, reports.file(rank), replaced.contains(&rank)))?;
            sleep(Duration::from_millis(10));
            if requests.take_termination() {
                ranks.signal_all(Signal::TERM);
            }
            if requests.take_interrupt() {
                ranks.signal_all(Signal::INT);
            }
            while let Some(Exit { slot: rank, status, .. }) =
                ranks.next_exit(now).map_err(Error::io("cannot wait for a rank"))?
            {
                let (is_stopping, others) = (requests.is_stopping(), ranks.active_slots());
                let log = |consequence: &str| {
                    log_line(&format!("dunlin: rank {rank} exited ({status}); {consequence}"));
                };
                let was_last_leader = leader.record_exit(rank, exit_code(status));
                reports.remove(rank);
                if status.success() {
                    successes += usize::from(!is_stopping); // Such a rank has finished, so it is not lost.
                    succeeded_at = Some(now);
                    if let Some(peers) = attempt.peers.filter(|_| !is_stopping && failure.is_none()) {
                        peers.report_finish();
                    }
                    startup.record_exit(rank, 1);
                    if has_failover || rank == 0 || first_rank > 0 {
                        finished_at.get_or_insert(now);
                        late_ranks.extend(&replaced);
                    }
                    continue;
                }
                if failure.is_some() || late_ranks.contains(&rank) {
                    // The run has failed already, or it finished without this rank.
                } else if was_last_leader || others.len() + successes + remote_ranks < attempt.min_ranks {
                    // If the last process has printed its own error, that should remain the last line.
                    let is_explained = status.code().is_some()
                        && remote_ranks == 0
                        && self.logs.shows_errors(rank - first_rank);
                    if !is_stopping && !others.is_empty() {
                        log("stopping the other ranks");
                    } else if !is_stopping && !is_explained {
                        log("the job has failed");
                    }
                    (failure, is_over) = (Some(exit_code(status)), true);
                    if self.uses_backend && !is_stopping {
                        ranks.signal_all(Signal::USR2);
                        others.iter().for_each(|other| ranks.kill_at(*other, now + SAVE_GRACE));
                    } else {
                        ranks.stop_all(now + exit_grace);
                    }
                } else if self.replaces
                    && is_replaceable(status)
                    && !is_stopping
                    && finished_at.is_none()
                    && ranks.restart(rank, now).is_some()
                {
                    replaced.insert(rank);
                    log("starting a replacement");
                } else if others.is_empty() && succeeded_at.is_none() {
                    failure = Some(exit_code(status)); // Only the other nodes can know whether the run continues.
                    if !is_stopping && remote_ranks > 0 {
                        log("no rank is left on this machine");
                    }
                } else if !is_stopping {
                    log("the other ranks continue");
                    startup.record_exit(rank, exit_code(status));
                }
            }
            // The host of the rendezvous may have announced an arrival before it learned of a finished rank.
            let applies = |cause: &RestartCause| *cause == RestartCause::Arrival || succeeded_at.is_none();
            let is_running = failure.is_none() && !requests.is_stopping() && !has_seen_cause;
            let cause = attempt
                .peers
                .and_then(PeerMonitor::restart_cause)
                .filter(|cause| is_running && applies(cause));
            has_seen_cause |= cause.is_some();
            if cause.is_some_and(|cause| self.follows_restart(cause, attempt)) {
                (failure, is_over) = (Some(RankFailure::GONE.into()), true);
                ranks.stop_all(now + exit_grace);
            }
            // A replacement waits for the next step of the others, which may be on other machines.
            let is_connecting = |rank| !replaced.contains(&rank) && reports.read(rank).is_connecting;
            let awaited =
                startup.poll(|| ranks.active_slots().into_iter().all(is_connecting), now, exit_grace);
            if let (Some((rank, code)), None) = (awaited, failure) {
                log_line(&format!("dunlin: the ranks cannot connect without rank {rank}; stopping them"));
                (failure, is_over) = (Some(code), true);
                ranks.stop_all(now + exit_grace);
            }
            let is_overdue = succeeded_at.is_some_and(|succeeded_at| now.since(succeeded_at) > exit_grace);
            let Some(finished_at) = finished_at else { continue };
            // The leader is spared, because it may still have to save the result.
            for rank in ranks.active_slots() {
                // A suspended rank would never exit.
                let is_stuck = is_overdue
                    && attempt.min_ranks < world_size
                    && ranks.process(rank).is_some_and(is_suspended);
                if is_stuck && leader.rank() != Some(rank) && late_ranks.insert(rank) {
                    log_line(&format!(
                        "dunlin: rank {rank} is suspended, and other ranks have finished; killing it"
                    ));
                    ranks.kill_at(rank, now);
                }
                // A replacement that has joined in time may still be running the end of its script.
                let grace = || if reports.read(rank).is_connecting { exit_grace } else { REPLACEMENT_GRACE };
                let is_too_late = late_ranks.contains(&rank) && now.since(finished_at) > grace();
                if is_too_late && leader.rank() != Some(rank) {
                    ranks.stop(rank, now + exit_grace);
                }
            }
        }
        if failure.is_none() && leader.failure().is_some() {
            log_line(
                "dunlin: the leader failed, and no other rank took over, so the result may not have been saved",
            );
        }
        Ok((failure.or(leader.failure()).unwrap_or(0), is_over))
    }

    fn validate(&self) -> Result<()> {
        let LocalLauncher { ranks, nodes, node_rank, .. } = *self;
        if !(1..=MAX_LOCAL_RANKS).contains(&ranks) {
            return Err(Error::Usage(format!(
                "invalid value '{ranks}' for -n: expected 1 to {MAX_LOCAL_RANKS}"
            )));
        }
        if let Some(node_rank) = node_rank.filter(|node_rank| *node_rank >= nodes) {
            return Err(Error::Usage(format!(
                "invalid value '{node_rank}' for --node-rank: expected less than {nodes}, the value of --nnodes"
            )));
        }
        if nodes > 1 && self.master_port.is_none() {
            return Err(Error::Usage(
                "several nodes cannot agree on a free port; give a port above 0".into(),
            ));
        }
        if self.coordinator.is_some() && self.is_built_in_model() {
            let text = "--coordinator before `--` applies only to dunlin.join; for `train`, use `dunlin spot \
                        run --coordinator URL -- train ...`";
            return Err(Error::Usage(text.into()));
        }
        Ok(())
    }

    /// Returns the number of ranks that must remain of `world_size`.
    fn min_ranks_of(&self, world_size: usize) -> Result<usize> {
        let min_ranks = self.min_ranks.unwrap_or(world_size);
        if !(1..=world_size).contains(&min_ranks) {
            let limit = if self.nodes > 1 { "the ranks of all nodes" } else { "the value of -n" };
            return Err(Error::Usage(format!(
                "invalid value '{min_ranks}' for --min-workers: expected 1 to {world_size}, {limit}"
            )));
        }
        Ok(min_ranks)
    }

    fn role_name(&self) -> &str {
        self.role.as_deref().unwrap_or("default")
    }

    fn is_built_in_model(&self) -> bool {
        train_arguments(&self.command).is_some()
    }

    /// Returns whether the run survives the failure of rank 0.
    fn has_failover(&self) -> bool {
        let coordinator = self.coordinator.clone().or_else(|| std::env::var(COORDINATOR_VARIABLE).ok());
        coordinator.is_some_and(|url| !url.is_empty()) && !self.is_built_in_model() && !self.uses_backend
    }

    /// Starts the process with the global `rank`.
    fn spawn(
        &self,
        rank: usize,
        attempt: &Attempt,
        report_file: Option<PathBuf>,
        is_replacement: bool,
    ) -> Result<Child> {
        let (mut command, layout) = (child_command(&self.command)?, &attempt.layout);
        let local_rank = rank - layout.first_rank;
        for (name, value) in [
            ("RANK", rank),
            ("LOCAL_RANK", local_rank),
            ("ROLE_RANK", rank),
            ("GROUP_RANK", layout.node_rank),
            ("WORLD_SIZE", layout.world_size),
            ("LOCAL_WORLD_SIZE", self.ranks),
            ("ROLE_WORLD_SIZE", layout.world_size),
            ("GROUP_WORLD_SIZE", layout.nodes),
        ] {
            command.env(name, value.to_string());
        }
        // Limit the threads, because every PyTorch process would otherwise start one per core.
        if self.ranks > 1 && std::env::var_os("OMP_NUM_THREADS").is_none() {
            command.env("OMP_NUM_THREADS", "1");
        }
        if std::env::var_os("TORCH_NCCL_ASYNC_ERROR_HANDLING").is_none() {
            command.env("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1");
        }
        command
            .env("MASTER_ADDR", &layout.master_addr)
            .env("MASTER_PORT", layout.master_port.to_string())
            .envs(layout.dunlin_port.map(|port| ("DUNLIN_PORT", port.to_string())))
            .env("ROLE_NAME", self.role_name())
            .env("TORCHELASTIC_RUN_ID", attempt.run_id)
            .env("TORCHELASTIC_RESTART_COUNT", attempt.restarts.to_string())
            .env("TORCHELASTIC_MAX_RESTARTS", self.max_restarts.to_string())
            // Rank 0 hosts the store of `torch.distributed`, which torchrun hosts itself.
            .env("TORCHELASTIC_USE_AGENT_STORE", "False")
            .env("DUNLIN_CLUSTER", "env")
            .envs(self.coordinator.iter().map(|url| (COORDINATOR_VARIABLE, url)));
        command.envs(report_file.map(|file| (REPORT_VARIABLE, file)));
        if is_replacement {
            // `dunlin.join` then fails instead of starting from scratch if no process with state is left.
            command.env("DUNLIN_REPLACEMENT", "1");
        }
        let child = attempt.logs.connect(local_rank, &mut command).and_then(|()| command.spawn());
        child.map_err(Error::io(format!("cannot start rank {rank}")))
    }
}

/// Returns the number of ranks that torchrun would start for `--nproc-per-node KIND`, or `None` if the
/// interpreter `python` cannot tell.
///
/// # Errors
/// Returns [`Error::Io`] if `python` cannot be run.
pub fn count_devices(python: &str, kind: &str) -> Result<Option<usize>> {
    let code =
        "import sys; from torch.distributed.run import *; print(determine_local_world_size(sys.argv[1]))";
    let failed = || Error::io(format!("cannot count the devices with {python}"));
    let mut child =
        Command::new(python).args(["-c", code, kind]).stdout(Stdio::piped()).spawn().map_err(failed())?;
    let clock = Clock::start();
    while child.try_wait().map_err(failed())?.is_none() {
        if clock.now().seconds() > DEVICE_COUNT_TIMEOUT.as_secs_f64() {
            child.kill().map_err(failed())?;
        }
        sleep(Duration::from_millis(10));
    }
    let output = child.wait_with_output().map_err(failed())?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().last().and_then(|line| line.parse().ok()))
}
