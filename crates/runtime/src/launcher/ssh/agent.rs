//! The agent: a daemon on each host that supervises the job's ranks there and logs their output.
//!
//! The agent does not depend on any connection. A launcher logs in and runs the executable with a [`Request`],
//! which reads or changes the agent's files in the working directory. Both sides run the same build, so the
//! formats have no version.

mod ranks;
mod state;

pub(super) use ranks::MAX_RESTARTS;
pub(super) use state::{Entry, STATE_DIR};

use crate::console::print_line;
use crate::launcher::process::current_executable;
use crate::output_paths::check_directory;
use crate::run_dir::origin::Origin;
use dunlin::comm::time::{Clock, Time, sleep};
use dunlin::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between the empty lines that show a waiting request to be alive, in seconds.
const HEARTBEAT_INTERVAL: f64 = 1.0;
/// The time after which rank 0 counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The work of one agent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct AgentConfig {
    /// The name of the host in messages.
    pub(super) login: String,
    pub(super) ranks: Vec<usize>,
    /// The `train` command, with the paths that it has on the hosts.
    pub(super) arguments: Vec<String>,
    /// The working directory of the ranks. Like `run_dir`, it is relative to the job's directory.
    pub(super) working_directory: PathBuf,
    pub(super) origin: Origin,
    /// The run directory on the first host, unless the run has none or writes to a bucket.
    pub(super) run_dir: Option<PathBuf>,
    /// The run's location if it is in a bucket instead.
    pub(super) run_url: Option<PathBuf>,
    /// Whether failed ranks are restarted.
    pub(super) restarts: bool,
}

/// An operation that a launcher runs on a host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Starts the agent in the background, unless it is running.
    Start(AgentConfig),
    /// Runs the agent in this process.
    Run(AgentConfig),
    /// Prints the [`AgentStatus`], after trying to connect to `leader` if it is given.
    Status { leader: Option<String> },
    /// Prints the log from the byte `offset` on.
    ReadLog { offset: u64, mode: ReadMode },
    /// Stops the ranks, and optionally waits until the agent has exited.
    Stop { waits: bool },
}

/// The way in which a log is read.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum ReadMode {
    /// Reads the existing entries.
    Snapshot,
    /// Reads until the agent exits.
    Follow,
    /// Reads until the agent exits, and stops the job if the reader disconnects.
    Own,
}

/// The state of a job on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum AgentState {
    /// The agent was never started, or its files were deleted.
    #[default]
    Missing,
    Running,
    /// The agent has logged [`Entry::Exit`] with this code.
    Exited(Option<i32>),
    /// The agent was killed, for example by a reboot.
    Killed,
}

/// The reply to [`Request::Status`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct AgentStatus {
    pub(super) state: AgentState,
    /// The last message of rank 0 or, on other hosts, of the agent.
    pub(super) last_message: Option<String>,
    pub(super) reaches_leader: bool,
}

pub(super) fn encode(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// Handles a launcher's `request` in the working directory of a job.
///
/// # Errors
/// Returns [`Error::Usage`] if the request is invalid, and [`Error::Io`] if the agent's files are inaccessible.
pub fn run_agent(request: &str) -> Result<()> {
    let request = serde_json::from_str(request).map_err(|error| {
        Error::Usage(format!(
            "invalid request to the agent ({error}); use the version of dunlin that started the job"
        ))
    })?;
    match request {
        Request::Start(config) => {
            // Only the hosts have the credentials, and a detached launcher would not see a later error.
            config.run_url.iter().try_for_each(|url| check_directory("--out", url))?;
            start(config).map_err(Error::io("cannot start the agent"))
        }
        Request::Run(config) => {
            let _ = rustix::process::setsid(); // leaves the login's session; fails only in a group leader
            ranks::supervise(&config)
        }
        Request::Status { leader } => {
            print_line(&encode(&status(leader.as_deref()).map_err(Error::io("cannot read the job's log"))?))
        }
        Request::ReadLog { offset, mode } => {
            let result = copy_log(offset, mode);
            if result.is_err() && mode == ReadMode::Own {
                stop(false)?;
            }
            result.map_err(Error::io("cannot read the job's log"))
        }
        Request::Stop { waits } => stop(waits),
    }
}

fn start(config: AgentConfig) -> io::Result<()> {
    let Some(lock) = state::initialize()? else { return Ok(()) };
    let mut agent = Command::new(current_executable().map_err(io::Error::other)?);
    // The agent inherits the lock as its standard input, so it counts as running from now on.
    agent.args(["job", "agent", &encode(&Request::Run(config))]).stdin(lock.try_clone()?);
    state::record_agent(&lock, agent.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?.id())
}

fn status(leader: Option<&str>) -> io::Result<AgentStatus> {
    let state = if state::is_agent_running() { AgentState::Running } else { AgentState::Killed };
    let addresses = leader.and_then(|leader| leader.to_socket_addrs().ok());
    let connects = |address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok();
    let mut status = AgentStatus {
        state,
        last_message: None,
        reaches_leader: addresses.into_iter().flatten().any(connects),
    };
    let mut has_leader_output = false;
    for line in BufReader::new(File::open(state::LOG)?).split(b'\n') {
        match serde_json::from_slice(&line?) {
            Ok(Entry::Stderr(text)) => (status.last_message, has_leader_output) = (Some(text), true),
            Ok(Entry::WorkerFailed(text)) if !has_leader_output => {
                status.last_message = Some(format!("last failure: {text}")); // The rank may have been restarted since.
            }
            Ok(Entry::Exit(code)) => status.state = AgentState::Exited(code),
            _ => {}
        }
    }
    Ok(status)
}

/// Copies the complete lines of the log to standard output.
fn copy_log(mut offset: u64, mode: ReadMode) -> io::Result<()> {
    let (mut log, mut line) = (BufReader::new(File::open(state::LOG)?), Vec::new());
    let mut copy_new_lines = || {
        log.seek(SeekFrom::Start(offset))?;
        line.clear();
        while log.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            io::stdout().write_all(&line)?;
            offset += line.len() as u64;
            line.clear();
        }
        Ok(())
    };
    if mode != ReadMode::Snapshot {
        while_agent_runs(&mut copy_new_lines)?;
    }
    copy_new_lines()
}

fn stop(waits: bool) -> Result<()> {
    if state::is_agent_running() {
        File::create(state::STOP).map_err(Error::io("cannot request a stop"))?;
    }
    if waits {
        let (clock, deadline) = (Clock::start(), Time::default() + 2 * ranks::CHECKPOINT_GRACE);
        let check_time = || if clock.now() < deadline { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) };
        while_agent_runs(check_time).map_err(Error::io("cannot wait for the job"))?;
        let _ = std::fs::remove_file("token.txt"); // it remains only if the agent was killed
    }
    Ok(())
}

/// Calls `poll` repeatedly, and prints heartbeats, until the agent has exited.
fn while_agent_runs(mut poll: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut since_heartbeat = Clock::start();
    while state::is_agent_running() {
        poll()?;
        if since_heartbeat.now().seconds() > HEARTBEAT_INTERVAL {
            since_heartbeat = Clock::start();
            writeln!(io::stdout())?;
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}
