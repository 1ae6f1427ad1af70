//! The agent's policy for the ranks on its host.

use super::AgentConfig;
use super::state::{self, Entry};
use crate::control::SUPERVISED_VARIABLE;
use crate::launcher::process::{STABLE_PERIOD, child_command};
use crate::run_dir::origin::ORIGIN_VARIABLE;
use crate::timeouts::Timeouts;
use dunlin::comm::RankFailure;
use dunlin::comm::supervisor::{Driver, Exit, Process, RestartPolicy, is_replaceable};
use dunlin::comm::time::{Clock, Time, sleep};
use dunlin::{Error, Result, checkpoint};
use dunlin_os::sync::lock;
use rustix::process::Signal;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// The maximum number of restarts of a rank without progress.
pub(in super::super) const MAX_RESTARTS: u32 = 3;
/// The factor by which the delay grows from one restart to the next.
const BACKOFF_FACTOR: u32 = 10;
/// The time that rank 0 has to write a checkpoint after a stop request.
pub(super) const CHECKPOINT_GRACE: Duration = Duration::from_secs(600);

/// Runs the ranks until all have ended, and then deletes the token and logs the result.
pub(super) fn supervise(config: &AgentConfig) -> Result<()> {
    let log = OpenOptions::new().append(true).open(state::LOG).map_err(Error::io("cannot open the log"))?;
    let timeouts = Timeouts::from_env()?;
    let backoff = Duration::from_secs_f64(timeouts.restart_backoff);
    let policy = RestartPolicy::new(MAX_RESTARTS).with_stable_period(STABLE_PERIOD);
    let mut agent = Agent {
        config,
        log: Log(Arc::new(Mutex::new(log))),
        ranks: Driver::new(policy.with_backoff(backoff, BACKOFF_FACTOR, Duration::MAX)),
        exit_grace: Duration::from_secs_f64(timeouts.remote_exit_grace),
        last_checkpoint: None,
        is_leader_restart: false,
        code: None,
    };
    if let Err(error) = agent.run() {
        agent.log.append(&Entry::Stderr(format!("dunlin: {}: {error}", config.login)));
        agent.code = Some(error.status().into());
    }
    agent.ranks.shut_down(Duration::ZERO);
    if !state::is_deleted() {
        let _ = std::fs::remove_file("token.txt"); // the launcher deletes the whole directory later
        agent.log.append(&Entry::Exit(agent.code));
    }
    Ok(())
}

#[derive(Clone)]
struct Log(Arc<Mutex<File>>);

impl Log {
    fn append(&self, entry: &Entry) {
        state::append(&mut lock(&self.0), entry);
    }
}

struct Agent<'a> {
    config: &'a AgentConfig,
    log: Log,
    ranks: Driver<usize, RankProcess>,
    /// The time that a rank other than rank 0 has to exit.
    exit_grace: Duration,
    /// The latest checkpoint at the last failure of rank 0.
    last_checkpoint: Option<String>,
    is_leader_restart: bool,
    /// The latest exit code of the host's first rank.
    code: Option<i32>,
}

impl Agent<'_> {
    fn run(&mut self) -> Result<()> {
        let clock = Clock::start();
        self.config.ranks.iter().for_each(|rank| self.ranks.start(*rank));
        while !self.ranks.active_slots().is_empty() && !state::is_deleted() {
            let now = clock.now();
            while let Some(exit) = self.ranks.next_exit(now).map_err(Error::io("cannot wait for a rank"))? {
                if self.config.ranks.first() == Some(&exit.slot) {
                    self.code = exit.status.0.code();
                }
                if exit.slot == 0 {
                    self.on_leader_exit(exit.status.0, now)
                } else {
                    self.on_worker_exit(exit, now)
                }
            }
            if Path::new(state::STOP).exists() {
                // Rank 0 ends the run for all ranks, so the others keep running until it has exited.
                match self.ranks.is_active(0) {
                    true => self.ranks.stop(0, now + CHECKPOINT_GRACE),
                    false => self.ranks.stop_all(now + self.exit_grace),
                }
            }
            self.ranks.apply(now, |rank| {
                RankProcess::spawn(self.config, rank, self.is_leader_restart, &self.log)
            })?;
            sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    fn on_leader_exit(&mut self, status: ExitStatus, now: Time) {
        let checkpoint =
            self.config.run_dir.as_deref().or(self.config.run_url.as_deref()).and_then(checkpoint::last);
        if std::mem::replace(&mut self.last_checkpoint, checkpoint.clone()) != checkpoint {
            self.ranks.record_progress(0);
        }
        let is_killed = status.code().is_none();
        let Some(delay) = (is_killed && self.config.restarts).then(|| self.ranks.restart(0, now)).flatten()
        else {
            return self.ranks.stop_all(now + self.exit_grace);
        };
        self.is_leader_restart = true;
        let consequence = match (checkpoint, &self.config.run_dir) {
            (Some(name), _) => format!("resuming from checkpoint {name}"),
            (None, Some(_)) => "there is no checkpoint yet, so restarting from scratch".into(),
            (None, None) => "resuming from the latest checkpoint, if any,".into(),
        };
        let (login, delay) = (&self.config.login, delay.as_secs_f64());
        self.log
            .append(&Entry::Stderr(format!("dunlin: rank 0 at {login} failed; {consequence} in {delay} s")));
    }

    fn on_worker_exit(&mut self, exit: Exit<usize, (ExitStatus, String)>, now: Time) {
        let Exit { slot: rank, status: (status, last_line), uptime, .. } = exit;
        let has_code = |code: u8| status.code() == Some(code.into());
        if status.success() || has_code(RankFailure::INTERRUPTED) || self.ranks.is_stop_requested(rank) {
            return;
        }
        // The rank had joined the run. Rank 0 has its own limit on failures without progress.
        if has_code(RankFailure::GONE) {
            self.ranks.record_progress(rank);
        }
        // Rank 0 may have been unreachable for the moment. Later errors end the whole run.
        let has_failed_to_join = has_code(1) && uptime < STABLE_PERIOD;
        let should_restart = self.config.restarts && (is_replaceable(status) || has_failed_to_join);
        let consequence = match should_restart.then(|| self.ranks.restart(rank, now)).flatten() {
            Some(delay) => format!("restarting it in {} s", delay.as_secs_f64()),
            None => "not restarting it".into(),
        };
        let message = last_line.strip_prefix("dunlin: ").unwrap_or(&last_line);
        let cause =
            if status.code().is_none() || message.is_empty() { "".into() } else { format!(": {message}") };
        let login = &self.config.login;
        self.log.append(&Entry::WorkerFailed(format!(
            "dunlin: rank {rank} at {login} exited ({status}){cause}; {consequence}"
        )));
    }
}

/// A rank and the threads that read its standard output and standard error.
struct RankProcess {
    child: Child,
    readers: Vec<JoinHandle<String>>,
}

impl RankProcess {
    fn spawn(config: &AgentConfig, rank: usize, is_leader_restart: bool, log: &Log) -> Result<RankProcess> {
        let mut command = child_command(&config.arguments)?;
        if rank == 0 && is_leader_restart {
            // Resume with the ranks that return, because other hosts may have failed too.
            for option in ["--resume", "--min-workers=1"] {
                let name = |argument: &str| argument.split('=').next().map(String::from);
                command
                    .args(config.arguments.iter().all(|other| name(other) != name(option)).then_some(option));
            }
        }
        let job_dir: PathBuf = config.working_directory.components().map(|_| "..").collect();
        command.arg(format!("--cluster=hosts:{}", job_dir.join("hosts.txt").display()));
        command.args(["--rank", &rank.to_string(), "--token-file"]).arg(job_dir.join("token.txt"));
        std::fs::create_dir_all(&config.working_directory)
            .map_err(Error::io("cannot create the working directory"))?;
        command.current_dir(&config.working_directory).env(ORIGIN_VARIABLE, super::encode(&config.origin));
        command.env(SUPERVISED_VARIABLE, "1");
        // The rank inherits the lock, so the job counts as running until it exits, even if the agent is killed.
        command.stdin(Stdio::inherit()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(Error::io(format!("cannot start rank {rank}")))?;
        let log = (rank == 0).then_some(log); // rank 0 reports for all ranks
        let stdout = child.stdout.take().map(|pipe| spawn_reader(pipe, Entry::Stdout, log.cloned()));
        let stderr = child.stderr.take().map(|pipe| spawn_reader(pipe, Entry::Stderr, log.cloned()));
        Ok(RankProcess { child, readers: stdout.into_iter().chain(stderr).collect() })
    }
}

impl Process for RankProcess {
    /// The exit status and the last line of standard error.
    type Status = (ExitStatus, String);

    fn try_wait(&mut self) -> io::Result<Option<Self::Status>> {
        // The process is reaped only after its output is complete, so its ID stays valid for signals.
        if !self.readers.iter().all(JoinHandle::is_finished) {
            return Ok(None);
        }
        let status = self.child.try_wait()?;
        Ok(status.map(|status| {
            (status, self.readers.pop().and_then(|reader| reader.join().ok()).unwrap_or_default())
        }))
    }

    fn signal(&mut self, signal: Signal) {
        self.child.signal(signal);
    }
}

/// Starts a thread that copies the lines of `pipe` to `log`, if given, and returns the last one.
fn spawn_reader(
    pipe: impl Read + Send + 'static,
    wrap: fn(String) -> Entry,
    log: Option<Log>,
) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut last_line = String::new();
        for line in BufReader::new(pipe).split(b'\n').map_while(io::Result::ok) {
            last_line = String::from_utf8_lossy(&line).into_owned();
            log.iter().for_each(|log| log.append(&wrap(last_line.clone())));
        }
        last_line
    })
}
