//! Any command as several ranks on this machine, told who they are by the variables that launchers set.

use crate::console::note;
use dunlin::comm::time::{Clock, sleep};
use dunlin::{Error, Result};
use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long ranks may take to end once another has failed.
const LAST_WORDS: f64 = 10.0;
/// How often a rank is started again: what takes one away each time, such as too little memory, does not go by itself.
const MOST: usize = 20;
/// How long one that was started in the place of another may go on once rank 0 has ended well.
const TOO_LATE: f64 = 60.0;

/// Runs `command` as `ranks` processes to their end; gives the exit code of the first that fails and ends the others, or 0. As long as `least`
/// of them are left they go on, but not without rank 0, where all meet. If it `replaces` them, those that were killed are started again.
///
/// # Errors
/// [`Error::Usage`] if the command cannot be started.
pub(super) fn run(ranks: usize, least: usize, replaces: bool, command: &[String]) -> Result<i32> {
    if !(1..=1000).contains(&ranks) {
        return Err(Error::Usage(format!("-n {ranks}: from 1 to 1000")));
    }
    if !(1..=ranks).contains(&least) {
        return Err(Error::Usage(format!("--least {least} with -n {ranks}: from 1 to {ranks}")));
    }
    // A terminal tells all ranks of a Ctrl-C by itself.
    let (asked, told) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    for (signal, heard) in [(SIGTERM, &asked), (SIGHUP, &asked), (SIGINT, &told)] {
        flag::register(signal, heard.clone()).map_err(Error::io("listening for signals"))?;
    }
    // `torch.distributed` listens on the first port and `dunlin.join` on the second.
    let ports = find_ports(2)?;
    let program = std::env::current_exe().map_err(Error::io("asking which program this is"))?;
    let start = |rank: usize| {
        let own = std::process::id().to_string();
        let mut shim = Command::new(&program);
        shim.args(["run", "--beneath", &own, "--"]).args(command).env("MASTER_ADDR", "127.0.0.1");
        // The variables that torchrun sets on a single node.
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
            shim.env(name, value.to_string());
        }
        // Otherwise every PyTorch process starts one thread per core.
        if ranks > 1 && std::env::var_os("OMP_NUM_THREADS").is_none() {
            shim.env("OMP_NUM_THREADS", "1");
        }
        shim.env("MASTER_PORT", ports[0].to_string())
            .env("DUNLIN_PORT", ports[1].to_string())
            .env("DUNLIN_CLUSTER", "env");
        shim.spawn().map_err(Error::io(format!("starting rank {rank}")))
    };
    let mut children = Vec::new();
    for rank in 0..ranks {
        match start(rank) {
            Ok(child) => children.push((rank, child)),
            Err(error) => {
                tell(&children, Signal::TERM);
                return Err(error);
            }
        }
    }
    attend(children, least, if replaces { Some(&start) } else { None }, &asked, &told)
}

/// Waits for all. One that fails ends the others, if fewer than `least` are left. One that was killed may be started again by `replace`: who fails by
/// itself would do so again. `asked` to stop, it passes that on; of what a terminal has `told` all ranks it only knows.
fn attend(
    mut children: Vec<(usize, Child)>,
    least: usize,
    replace: Option<&dyn Fn(usize) -> Result<Child>>,
    asked: &AtomicBool,
    told: &AtomicBool,
) -> Result<i32> {
    let (clock, mut failed, mut is_asked) = (Clock::start(), None::<(i32, f64)>, false);
    let (mut running, mut late, mut over) = (children.len(), Vec::new(), None::<f64>);
    while !children.is_empty() {
        if asked.swap(false, Ordering::Relaxed) {
            is_asked = true;
            tell(&children, Signal::TERM);
        }
        let (mut left, mut first) = (Vec::new(), None);
        for (rank, mut child) in children {
            match child.try_wait().map_err(Error::io(format!("waiting for rank {rank}")))? {
                None => left.push((rank, child)),
                Some(status) if status.success() || failed.is_some() => {
                    running -= 1;
                    over = over.or((rank == 0).then(|| clock.now().seconds()));
                }
                // There was nobody any more whom it could join.
                Some(_) if over.is_some() && late.contains(&rank) => running -= 1,
                Some(status) if running > least && rank > 0 => {
                    let is_hopeless = late.iter().filter(|other| **other == rank).count() >= MOST;
                    let is_over =
                        is_asked || told.load(Ordering::Relaxed) || status.signal().is_none() || is_hopeless;
                    if let Some(replace) = replace.filter(|_| !is_over) {
                        note(&format!("dunlin: rank {rank} ended with {status}; another takes its place"));
                        left.push((rank, replace(rank)?));
                        late.push(rank);
                        continue;
                    }
                    running -= 1;
                    note(&format!("dunlin: rank {rank} ended with {status}; the others go on"));
                }
                Some(status) => {
                    failed = Some((exit_code(status), clock.now().seconds()));
                    first = Some((rank, status));
                }
            }
        }
        if let (Some((rank, status)), false) = (first, left.is_empty()) {
            if !is_asked && !told.load(Ordering::Relaxed) {
                note(&format!("dunlin: rank {rank} ended with {status}; the others are stopped"));
            }
            tell(&left, Signal::TERM);
        }
        if failed.is_some_and(|(_, since)| clock.now().seconds() - since > LAST_WORDS) {
            tell(&left, Signal::KILL);
        }
        if over.is_some_and(|since| clock.now().seconds() - since > TOO_LATE) {
            left.iter()
                .filter(|(rank, _)| late.contains(rank))
                .for_each(|(_, child)| tell_child(child, Signal::TERM));
        }
        children = left;
        sleep(Duration::from_millis(10));
    }
    Ok(failed.map_or(0, |(code, _)| code))
}

/// A port of this machine that nobody listens at.
///
/// # Errors
/// [`Error::Io`] if there is none.
pub(crate) fn find_port() -> Result<u16> {
    Ok(find_ports(1)?[0])
}

/// Returns `count` distinct free ports in ascending order.
fn find_ports(count: usize) -> Result<Vec<u16>> {
    let find = || -> std::io::Result<Vec<u16>> {
        let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
        listeners.into_iter().map(|listener| Ok(listener?.local_addr()?.port())).collect()
    };
    let mut ports = find().map_err(Error::io("looking for a free port"))?;
    ports.sort_unstable();
    Ok(ports)
}

/// As a shell says it.
pub(crate) fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

fn tell(children: &[(usize, Child)], signal: Signal) {
    children.iter().for_each(|(_, child)| tell_child(child, signal));
}

pub(crate) fn tell_child(child: &Child, signal: Signal) {
    let _ = kill_process(Pid::from_child(child), signal); // it may have ended
}

/// Becomes `command`, which is asked to end if process `launcher` does.
///
/// # Errors
/// [`Error::Usage`] if it cannot be started.
pub(super) fn become_rank(launcher: i32, command: &[String]) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::TERM))
        .map_err(|error| Error::io("asking to end with the launcher")(error.into()))?;
    if getppid().map(|parent| parent.as_raw_nonzero().get()) != Some(launcher) {
        return Ok(()); // it has ended before this could be asked for
    }
    let own = std::env::current_exe().map_err(Error::io("asking which program this is"))?;
    let (program, arguments) = match &*command[0] {
        "dunlin" => (own, &command[1..]),
        "train" => (own, command),
        other => (other.into(), &command[1..]),
    };
    let error = Command::new(program).args(arguments).exec();
    Err(Error::Usage(format!("cannot start {}: {error}", command[0])))
}
