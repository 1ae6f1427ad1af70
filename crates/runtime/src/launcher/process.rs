//! Process, signal and port helpers shared by the launchers.

use dunlin::comm::supervisor::RestartPolicy;
use dunlin::{Error, Result};
use dunlin_os::process::{ignore_signal, ignores_signal, signal_on_parent_exit};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getppid, waitid};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// The time after which a running process has its restart budget restored.
pub(super) const STABLE_PERIOD: Duration = Duration::from_secs(600);
/// The restart policy for local processes. A recurring cause, such as running out of memory, will not resolve
/// itself.
pub(super) const RESTART_POLICY: RestartPolicy = RestartPolicy::new(20).with_stable_period(STABLE_PERIOD);

/// Flags that record the stop signals that a launcher has received.
#[derive(Default)]
pub(super) struct StopSignals {
    /// Set by `SIGTERM`, `SIGHUP` and `SIGUSR1`, which the launcher must forward.
    pub(super) terminated: Arc<AtomicBool>,
    /// Set by `SIGINT`. A terminal sends that of Ctrl-C to the children too.
    pub(super) interrupted: Arc<AtomicBool>,
}

impl StopSignals {
    pub(super) fn install() -> Result<StopSignals> {
        let flags = StopSignals::default();
        for (signal, flag) in [
            (SIGTERM, &flags.terminated),
            (SIGHUP, &flags.terminated),
            (SIGUSR1, &flags.terminated),
            (SIGINT, &flags.interrupted),
        ] {
            if signal == SIGHUP && ignores_signal(signal) {
                continue; // the launcher runs under `nohup`
            }
            signal_hook::flag::register(signal, flag.clone())
                .map_err(Error::io("cannot install signal handlers"))?;
        }
        Ok(flags)
    }
}

/// Returns `N` free loopback ports in ascending order. The OS assigns the last one to no other socket for about a
/// minute.
///
/// A script takes seconds to start listening, and another process could take a port that is merely free. Closing a
/// connection leaves the last port in `TIME_WAIT`, so that only a server that names it and sets `SO_REUSEADDR` can bind
/// it. Dunlin's servers do, but a user's may not.
///
/// # Errors
/// Returns [`Error::Io`] if there are none.
pub(super) fn find_ports<const N: usize>() -> Result<[u16; N]> {
    let find = || -> std::io::Result<[u16; N]> {
        let mut listeners = BTreeMap::new();
        for _ in 0..N {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            listeners.insert(listener.local_addr()?.port(), listener);
        }
        if let Some(last) = listeners.values().last() {
            let _client = TcpStream::connect_timeout(&last.local_addr()?, Duration::from_secs(10))?;
            drop(last.accept()?); // The side that closes first enters `TIME_WAIT`.
        }
        let ports: Vec<u16> = listeners.into_keys().collect();
        Ok(std::array::from_fn(|index| ports[index]))
    };
    find().map_err(Error::io("cannot find a free port"))
}

/// Returns the exit code as a shell reports it: 128 plus the signal number for a killed process.
pub(super) fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

pub(super) fn current_executable() -> Result<PathBuf> {
    std::env::current_exe().map_err(Error::io("cannot locate the dunlin executable"))
}

/// Returns a command that runs `command` through [`exec_child`].
pub(super) fn child_command(command: &[String]) -> Result<Command> {
    let mut child = Command::new(current_executable()?);
    child.args(["run", "--beneath", &std::process::id().to_string(), "--"]).args(command);
    Ok(child)
}

/// Replaces this process with `command`, which receives `SIGTERM` when the process `launcher` exits.
///
/// The command ignores `SIGHUP`. A closing terminal sends that signal to the whole process group, and it would
/// kill most programs before the launcher's `SIGTERM` lets them save their progress.
///
/// # Errors
/// Returns [`Error::Usage`] if the command cannot be started.
pub fn exec_child(launcher: i32, command: &[String]) -> Result<()> {
    ignore_signal(SIGHUP);
    ignore_signal(SIGUSR1); // Slurm sends it to every process, but only the launcher acts on it
    signal_on_parent_exit(Signal::TERM).map_err(Error::io("cannot monitor the launcher"))?;
    if getppid().map(|parent| parent.as_raw_nonzero().get()) != Some(launcher) {
        return Ok(()); // the launcher exited before the signal was set up
    }
    let executable = current_executable()?;
    let (program, arguments) = match &*command[0] {
        "dunlin" => (executable, &command[1..]),
        "train" => (executable, command),
        other => (other.into(), &command[1..]),
    };
    let error = Command::new(program).args(arguments).exec();
    Err(Error::Usage(format!("cannot start {}: {error}", command[0])))
}

/// Returns whether a signal such as `SIGSTOP` has suspended `child`.
pub(super) fn is_suspended(child: &Child) -> bool {
    let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    matches!(waitid(WaitId::Pid(Pid::from_child(child)), options), Ok(Some(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_port_is_used_only_by_a_server_that_names_it() {
        let reserved: Vec<u16> = (0..100).map(|_| find_ports::<2>().unwrap()[1]).collect();
        // Without the reservation, about one in 70 of these listeners would take one of the ports.
        for _ in 0..1000 {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            assert!(!reserved.contains(&listener.local_addr().unwrap().port()));
        }
        TcpListener::bind((Ipv4Addr::LOCALHOST, reserved[0])).unwrap();
    }
}
