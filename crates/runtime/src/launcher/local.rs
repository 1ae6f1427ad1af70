//! Launches any command as several ranks on this machine, with the environment variables that `torchrun`
//! sets.

use super::process::{StopSignals, exit_code, find_ports, signal_child};
use crate::console::log_line;
use crate::timeouts::Timeouts;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use rustix::process::Signal;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The maximum number of restarts per rank. A recurring cause, such as running out of memory, will not
/// resolve itself.
const MAX_RESTARTS: usize = 20;
/// The time that a replacement process may keep running after rank 0 has finished, in seconds.
const REPLACEMENT_GRACE: f64 = 60.0;

/// Runs `command` as `ranks` processes. Returns 0, or the exit code of the failure that ended the run.
///
/// The run survives failures as long as `min_ranks` ranks remain and rank 0, which hosts the rendezvous, is
/// among them. If `replace_killed` is set, killed ranks are restarted.
///
/// # Errors
/// Returns [`Error::Usage`] if a count is out of range, and [`Error::Io`] if a process cannot be started.
pub fn run(ranks: usize, min_ranks: usize, replace_killed: bool, command: &[String]) -> Result<i32> {
    if !(1..=1000).contains(&ranks) {
        return Err(Error::Usage(format!("invalid value '{ranks}' for -n: expected 1 to 1000")));
    }
    if !(1..=ranks).contains(&min_ranks) {
        return Err(Error::Usage(format!(
            "invalid value '{min_ranks}' for --min-workers: expected 1 to {ranks}, the value of -n"
        )));
    }
    let (signals, timeouts) = (StopSignals::install()?, Timeouts::from_env()?);
    // `torch.distributed` listens on the first port and `dunlin.join` on the second.
    let ports = find_ports(2)?;
    let program = std::env::current_exe().map_err(Error::io("cannot locate the dunlin executable"))?;
    let start = |rank: usize| {
        let launcher_pid = std::process::id().to_string();
        let mut child_command = Command::new(&program);
        child_command
            .args(["run", "--beneath", &launcher_pid, "--"])
            .args(command)
            .env("MASTER_ADDR", "127.0.0.1");
        // Set the variables that torchrun sets on a single node.
        for (name, value) in [
            ("RANK", rank),
            ("LOCAL_RANK", rank),
            ("ROLE_RANK", rank),
            ("GROUP_RANK", 0),
            ("WORLD_SIZE", ranks),
            ("LOCAL_WORLD_SIZE", ranks),
            ("ROLE_WORLD_SIZE", ranks),
            ("GROUP_WORLD_SIZE", 1),
        ] {
            child_command.env(name, value.to_string());
        }
        // Limit the threads, because every PyTorch process would otherwise start one per core.
        if ranks > 1 && std::env::var_os("OMP_NUM_THREADS").is_none() {
            child_command.env("OMP_NUM_THREADS", "1");
        }
        child_command
            .env("MASTER_PORT", ports[0].to_string())
            .env("DUNLIN_PORT", ports[1].to_string())
            .env("DUNLIN_CLUSTER", "env");
        child_command.spawn().map_err(Error::io(format!("cannot start rank {rank}")))
    };
    let mut children = Vec::new();
    for rank in 0..ranks {
        match start(rank) {
            Ok(child) => children.push((rank, child)),
            Err(error) => {
                signal_all(&children, Signal::TERM);
                return Err(error);
            }
        }
    }
    supervise(children, min_ranks, if replace_killed { Some(&start) } else { None }, &signals, &timeouts)
}

/// Waits for all ranks, and stops them if a failure leaves fewer than `min_ranks`.
///
/// A rank killed by a signal is restarted with `start_replacement`. A rank that exits with an error is not,
/// because it would fail again.
fn supervise(
    mut children: Vec<(usize, Child)>,
    min_ranks: usize,
    start_replacement: Option<&dyn Fn(usize) -> Result<Child>>,
    StopSignals { terminated, interrupted }: &StopSignals,
    timeouts: &Timeouts,
) -> Result<i32> {
    let (clock, mut failure, mut is_stopping) = (Clock::start(), None::<(i32, f64)>, false);
    let (mut running_count, mut replaced_ranks, mut finished_at) = (children.len(), Vec::new(), None::<f64>);
    while !children.is_empty() {
        if terminated.swap(false, Ordering::Relaxed) {
            is_stopping = true;
            signal_all(&children, Signal::TERM);
        }
        let (mut running_children, mut first_failure) = (Vec::new(), None);
        for (rank, mut child) in children {
            match child.try_wait().map_err(Error::io(format!("cannot wait for rank {rank}")))? {
                None => running_children.push((rank, child)),
                Some(status) if status.success() || failure.is_some() => {
                    running_count -= 1;
                    finished_at = finished_at.or((rank == 0).then(|| clock.now().seconds()));
                }
                // A replacement that started after the run finished had nothing to join.
                Some(_) if finished_at.is_some() && replaced_ranks.contains(&rank) => running_count -= 1,
                Some(status) if running_count > min_ranks && rank > 0 => {
                    let has_no_restarts_left =
                        replaced_ranks.iter().filter(|other| **other == rank).count() >= MAX_RESTARTS;
                    let must_not_restart = is_stopping
                        || interrupted.load(Ordering::Relaxed)
                        || status.signal().is_none()
                        || has_no_restarts_left;
                    if let Some(start_replacement) = start_replacement.filter(|_| !must_not_restart) {
                        log_line(&format!("dunlin: rank {rank} exited ({status}); starting a replacement"));
                        running_children.push((rank, start_replacement(rank)?));
                        replaced_ranks.push(rank);
                        continue;
                    }
                    running_count -= 1;
                    log_line(&format!("dunlin: rank {rank} exited ({status}); the other ranks continue"));
                }
                Some(status) => {
                    failure = Some((exit_code(status), clock.now().seconds()));
                    first_failure = Some((rank, status));
                }
            }
        }
        if let (Some((rank, status)), false) = (first_failure, running_children.is_empty()) {
            if !is_stopping && !interrupted.load(Ordering::Relaxed) {
                log_line(&format!("dunlin: rank {rank} exited ({status}); stopping the other ranks"));
            }
            signal_all(&running_children, Signal::TERM);
        }
        if failure.is_some_and(|(_, failed_at)| clock.now().seconds() - failed_at > timeouts.child_exit_grace)
        {
            signal_all(&running_children, Signal::KILL);
        }
        if finished_at.is_some_and(|finished_at| clock.now().seconds() - finished_at > REPLACEMENT_GRACE) {
            running_children
                .iter()
                .filter(|(rank, _)| replaced_ranks.contains(rank))
                .for_each(|(_, child)| signal_child(child, Signal::TERM));
        }
        children = running_children;
        sleep(Duration::from_millis(10));
    }
    Ok(failure.map_or(0, |(code, _)| code))
}

fn signal_all(children: &[(usize, Child)], signal: Signal) {
    children.iter().for_each(|(_, child)| signal_child(child, signal));
}
