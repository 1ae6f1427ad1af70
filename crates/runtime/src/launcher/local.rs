//! Launches any command as several ranks on this machine, with the environment variables that `torchrun`
//! sets.

use super::process::{RESTART_POLICY, StopSignals, child_command, exit_code, find_ports};
use crate::console::log_line;
use crate::timeouts::Timeouts;
use dunlin::comm::supervisor::{Driver, Exit, is_replaceable};
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::process::Child;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The time that a replacement process may keep running after the run has finished.
const REPLACEMENT_GRACE: Duration = Duration::from_secs(60);
/// The variable with the URL of the coordinator through which `dunlin.join` elects its leader.
const COORDINATOR_VARIABLE: &str = "DUNLIN_COORDINATOR";

/// The launcher of several ranks on this machine.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LocalLauncher {
    command: Vec<String>,
    ranks: usize,
    /// The number of ranks that must remain for the run to continue after a failure.
    pub min_ranks: usize,
    /// Whether to replace ranks that are killed, evicted or disconnected.
    pub replaces: bool,
    /// The coordinator for `dunlin.join`, which overrides `DUNLIN_COORDINATOR`. Without one, rank 0 hosts the
    /// rendezvous, and its failure ends the run.
    pub coordinator: Option<String>,
}

impl LocalLauncher {
    /// Creates a launcher that runs `command` as `ranks` processes and stops all at the first failure.
    pub fn new(command: Vec<String>, ranks: usize) -> LocalLauncher {
        LocalLauncher { command, ranks, min_ranks: ranks, replaces: false, coordinator: None }
    }

    /// Supervises the ranks until they exit. Returns 0, or the exit code of the failure that ended the run.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if an option is invalid, and [`Error::Io`] if a process cannot be started.
    pub fn run(&self) -> Result<i32> {
        self.validate()?;
        let (StopSignals { terminated, interrupted }, timeouts) =
            (StopSignals::install()?, Timeouts::from_env()?);
        let (ports, clock, has_failover) = (find_ports(2)?, Clock::start(), self.has_failover());
        let mut ranks = Driver::new(RESTART_POLICY);
        (0..self.ranks).for_each(|rank| ranks.start(rank));
        let (mut replaced, mut failure) = (BTreeSet::new(), None);
        let (mut is_stopping, mut finished_at) = (false, None);
        // The ranks from the oldest process to the newest. The oldest is the one that saves the result.
        let mut by_age: Vec<usize> = (0..self.ranks).collect();
        // The replacements that are newer than a rank that has finished, and the last error of the oldest process.
        let (mut late_ranks, mut leader_error) = (BTreeSet::new(), None);
        let exit_grace = Duration::from_secs_f64(timeouts.child_exit_grace);
        while !ranks.active_slots().is_empty() {
            let now = clock.now();
            ranks.apply(now, |rank| self.spawn(rank, &ports, replaced.contains(&rank)))?;
            sleep(Duration::from_millis(10));
            if terminated.swap(false, Ordering::Relaxed) {
                is_stopping = true;
                ranks.signal_all(Signal::TERM);
            }
            while let Some(Exit { slot: rank, status, .. }) =
                ranks.next_exit(now).map_err(Error::io("cannot wait for a rank"))?
            {
                is_stopping |= interrupted.load(Ordering::Relaxed) || terminated.load(Ordering::Relaxed);
                let others = ranks.active_slots();
                let log = |consequence: &str| {
                    log_line(&format!("dunlin: rank {rank} exited ({status}); {consequence}"));
                };
                let age = by_age.iter().position(|other| *other == rank).unwrap_or(0);
                if status.success() {
                    if has_failover || rank == 0 {
                        finished_at.get_or_insert(now);
                        late_ranks.extend(by_age[age..].iter().filter(|rank| replaced.contains(*rank)));
                    }
                    continue;
                }
                by_age.retain(|other| *other != rank);
                if failure.is_some() || late_ranks.contains(&rank) {
                    // The run has failed already, or a late replacement had nothing to join.
                } else if others.len() < self.min_ranks
                    || (age == 0 && (!has_failover || finished_at.is_some()))
                {
                    if !is_stopping && !others.is_empty() {
                        log("stopping the other ranks");
                    }
                    failure = Some(exit_code(status));
                    ranks.stop_all(now + exit_grace);
                } else if self.replaces
                    && is_replaceable(status)
                    && !is_stopping
                    && finished_at.is_none()
                    && ranks.restart(rank, now).is_some()
                {
                    replaced.insert(rank);
                    by_age.push(rank);
                    log("starting a replacement");
                } else {
                    if age == 0 && !is_replaceable(status) {
                        leader_error = Some((exit_code(status), now));
                    }
                    log("the other ranks continue");
                }
            }
            if finished_at.is_some_and(|finished_at| now.since(finished_at) > REPLACEMENT_GRACE) {
                late_ranks.iter().for_each(|rank| ranks.stop(*rank, now + exit_grace));
            }
        }
        // If the others were only shutting down, the leader failed after training, for example while it was saving.
        let failed_at_end = leader_error.filter(|(_, failed_at)| clock.now().since(*failed_at) < exit_grace);
        Ok(failure.or(failed_at_end.map(|(code, _)| code)).unwrap_or(0))
    }

    fn validate(&self) -> Result<()> {
        let LocalLauncher { ranks, min_ranks, .. } = *self;
        if !(1..=1000).contains(&ranks) {
            return Err(Error::Usage(format!("invalid value '{ranks}' for -n: expected 1 to 1000")));
        }
        if !(1..=ranks).contains(&min_ranks) {
            return Err(Error::Usage(format!(
                "invalid value '{min_ranks}' for --min-workers: expected 1 to {ranks}, the value of -n"
            )));
        }
        if self.coordinator.is_some() && self.is_built_in_model() {
            let text = "--coordinator before `--` applies only to dunlin.join; for `train`, use `dunlin spot \
                        run --coordinator URL -- train ...`";
            return Err(Error::Usage(text.into()));
        }
        Ok(())
    }

    fn is_built_in_model(&self) -> bool {
        self.command.iter().find(|word| *word != "dunlin").is_some_and(|word| word == "train")
    }

    /// Returns whether the run survives the failure of rank 0.
    fn has_failover(&self) -> bool {
        let coordinator = self.coordinator.clone().or_else(|| std::env::var(COORDINATOR_VARIABLE).ok());
        coordinator.is_some_and(|url| !url.is_empty()) && !self.is_built_in_model()
    }

    /// Starts `rank`. `torch.distributed` listens on the first of `ports`, and `dunlin.join` on the second.
    fn spawn(&self, rank: usize, ports: &[u16], is_replacement: bool) -> Result<Child> {
        let mut command = child_command(&self.command)?;
        // Set the variables that torchrun sets on a single node.
        for (name, value) in [
            ("RANK", rank),
            ("LOCAL_RANK", rank),
            ("ROLE_RANK", rank),
            ("GROUP_RANK", 0),
            ("WORLD_SIZE", self.ranks),
            ("LOCAL_WORLD_SIZE", self.ranks),
            ("ROLE_WORLD_SIZE", self.ranks),
            ("GROUP_WORLD_SIZE", 1),
        ] {
            command.env(name, value.to_string());
        }
        // Limit the threads, because every PyTorch process would otherwise start one per core.
        if self.ranks > 1 && std::env::var_os("OMP_NUM_THREADS").is_none() {
            command.env("OMP_NUM_THREADS", "1");
        }
        command
            .env("MASTER_ADDR", "127.0.0.1")
            .env("MASTER_PORT", ports[0].to_string())
            .env("DUNLIN_PORT", ports[1].to_string())
            .env("DUNLIN_CLUSTER", "env")
            .envs(self.coordinator.iter().map(|url| (COORDINATOR_VARIABLE, url)));
        if is_replacement {
            // `dunlin.join` then fails instead of starting from scratch if no process with state is left.
            command.env("DUNLIN_REPLACEMENT", "1");
        }
        command.spawn().map_err(Error::io(format!("cannot start rank {rank}")))
    }
}
