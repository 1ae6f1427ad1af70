//! Follows a job from the launcher: forwards its output and stop requests, downloads its checkpoints, and
//! restores hosts that have lost their agent.

use super::agent::{AgentState, Entry, ReadMode};
use super::download;
use super::host::RemoteHost;
use super::job::Job;
use crate::console::{log_line, print_line};
use crate::signals;
use crate::timeouts::Timeouts;
use dunlin::comm::supervisor::{Driver, Exit, Process, RestartPolicy};
use dunlin::comm::time::{Clock, Time};
use dunlin::train::INTERRUPTED;
use dunlin::{Error, Result};
use rustix::process::Signal;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// The variable with which the Python package marks an `--out` that it deletes after the run.
const TEMPORARY_OUT_VARIABLE: &str = "DUNLIN_TEMPORARY_OUT";

/// The maximum number of consecutive attempts to reconnect to a host.
const MAX_RECONNECTS: u32 = 20;
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(30);
/// The maximum interval between checkpoint downloads. The interval doubles until it reaches this.
const MAX_DOWNLOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before the failure of a worker is printed. If the job ends meanwhile, rank 0 has reported the cause.
const WORKER_FAILURE_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why the launcher stopped following a job.
pub(super) enum Ending {
    /// Rank 0 exited with this code, or was killed and not restarted.
    Exited(Option<i32>),
    /// The first host has lost its agent, or neither the launcher nor the other hosts can reach it.
    FirstHostFailed,
    /// The launcher cannot reach the first host, where the job may still be running.
    Disconnected(Error),
}

/// Follows `job` until it ends.
pub(super) fn follow(job: &Job) -> Result<Ending> {
    let timeouts = Timeouts::from_env()?;
    let backoff = Duration::from_secs_f64(timeouts.restart_backoff);
    let (sender, entries) = channel();
    let mut monitor = Monitor {
        job,
        tasks: Driver::new(RestartPolicy::new(MAX_RECONNECTS).with_backoff(backoff, 2, MAX_RECONNECT_DELAY)),
        offsets: job.hosts.iter().map(|_| Arc::default()).collect(),
        has_ended: vec![false; job.hosts.len()],
        has_connected: vec![false; job.hosts.len()],
        sender,
        entries,
        worker_failures: VecDeque::new(),
    };
    let ending = monitor.run(Duration::from_secs_f64(timeouts.download_interval), backoff);
    monitor.tasks.shut_down(Duration::ZERO);
    ending
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Slot {
    /// The connection that reads the log of the host with this index.
    Log(usize),
    /// The download of a checkpoint.
    Download,
}

/// The SSH backend of the supervisor: a thread that runs commands on a host. Any signal cancels it.
struct RemoteTask {
    thread: Option<JoinHandle<Result<()>>>,
    is_canceled: Arc<AtomicBool>,
}

impl RemoteTask {
    fn spawn(host: &RemoteHost, work: impl FnOnce(&RemoteHost) -> Result<()> + Send + 'static) -> RemoteTask {
        let (host, is_canceled) = host.cancelable();
        RemoteTask { thread: Some(std::thread::spawn(move || work(&host))), is_canceled }
    }
}

impl Process for RemoteTask {
    type Status = Result<()>;

    fn try_wait(&mut self) -> io::Result<Option<Result<()>>> {
        let outcome = self.thread.take_if(|thread| thread.is_finished()).map(JoinHandle::join);
        outcome.transpose().map_err(|_| io::Error::other("its thread panicked"))
    }

    fn signal(&mut self, _: Signal) {
        self.is_canceled.store(true, Ordering::Relaxed);
    }
}

struct Monitor<'a> {
    job: &'a Job,
    tasks: Driver<Slot, RemoteTask>,
    /// The position in the log of each host.
    offsets: Vec<Arc<AtomicU64>>,
    /// Whether the agent of each host has logged its exit.
    has_ended: Vec<bool>,
    /// Whether a connection to each host has been attempted.
    has_connected: Vec<bool>,
    sender: Sender<(usize, Option<Entry>)>,
    /// The log entries and heartbeats of all hosts.
    entries: Receiver<(usize, Option<Entry>)>,
    /// The failures of workers, each with the time at which to print it.
    worker_failures: VecDeque<(Time, String)>,
}

impl Monitor<'_> {
    fn run(&mut self, mut download_interval: Duration, retry_delay: Duration) -> Result<Ending> {
        let (job, clock) = (self.job, Clock::start());
        let (mut next_download, mut next_stop_request) = (Time::default() + download_interval, None);
        (0..job.hosts.len()).for_each(|host| self.tasks.start(Slot::Log(host)));
        loop {
            let now = clock.now();
            // A task's entries are queued before it exits, and are handled before that exit.
            let exit = self.tasks.next_exit(now).map_err(Error::io("cannot follow the job"))?;
            let first_entry =
                self.entries.recv_timeout(if exit.is_some() { Duration::ZERO } else { POLL_INTERVAL });
            for (host, entry) in first_entry.into_iter().chain(self.entries.try_iter()).collect::<Vec<_>>() {
                if let Some(ending) = self.on_entry(host, entry, now) {
                    return Ok(ending);
                }
            }
            if let Some(Exit { slot: Slot::Log(host), status, .. }) = exit
                && let Some(ending) = self.on_disconnect(host, status, now)
            {
                return Ok(ending);
            }
            while let Some((_, text)) = self.worker_failures.pop_front_if(|(due, _)| *due <= now) {
                log_line(&text);
            }
            if INTERRUPTED.load(Ordering::Relaxed) {
                if next_stop_request.is_none() {
                    signals::log_stop_request("stopping");
                }
                if next_stop_request.is_none_or(|due| due <= now) {
                    next_stop_request = Some(match job.hosts[0].stop(false) {
                        Ok(()) => Time::NEVER,
                        Err(error) if self.tasks.process(Slot::Log(0)).is_none() => {
                            return Ok(Ending::Disconnected(error));
                        }
                        Err(_) => clock.now() + retry_delay,
                    });
                }
            } else if now >= next_download && job.directories().is_some() {
                download_interval = (2 * download_interval).min(MAX_DOWNLOAD_INTERVAL);
                next_download = now + download_interval;
                self.tasks.start(Slot::Download); // a failed download is repeated at the next interval
            }
            self.apply(now)?;
        }
    }

    /// Starts the tasks that are due.
    fn apply(&mut self, now: Time) -> Result<()> {
        let job = self.job;
        self.tasks.apply(now, |slot| {
            let Slot::Log(index) = slot else {
                let directories = job.directories();
                return Ok(RemoteTask::spawn(&job.hosts[0], move |host| {
                    directories.map_or(Ok(()), |(remote, out)| {
                        download::latest_checkpoint(host, &remote, &out).map(drop)
                    })
                }));
            };
            let is_reconnect = std::mem::replace(&mut self.has_connected[index], true);
            let may_restore = is_reconnect && index > 0 && job.record.agent.restarts;
            let (first_host, config) = (job.hosts[0].clone(), job.record.agent.clone());
            let (offset, sender) = (self.offsets[index].clone(), self.sender.clone());
            // Without a lasting `--out`, the job has no record, so no other launcher could ever stop it.
            let is_owned = job.record.job.out.is_none() || std::env::var_os(TEMPORARY_OUT_VARIABLE).is_some();
            let mode = if index == 0 && is_owned { ReadMode::Own } else { ReadMode::Follow };
            Ok(RemoteTask::spawn(&job.hosts[index], move |host| {
                if may_restore
                    && let state @ (AgentState::Missing | AgentState::Killed) = host.status(false)?.state
                {
                    let ranks: Vec<String> = host.ranks.iter().map(ToString::to_string).collect();
                    log_line(&format!("dunlin: restarting rank {} at {}", ranks.join(", "), host.login));
                    if state == AgentState::Missing {
                        offset.store(0, Ordering::Relaxed);
                    }
                    let installed = first_host.read_token().and_then(|token| host.install(&token));
                    installed.and_then(|()| host.start_agent(&config)).inspect_err(|error| {
                        let text = format!("dunlin: cannot restart rank {}: {error}", ranks.join(", "));
                        let _ = sender.send((index, Some(Entry::WorkerFailed(text)))); // the job may have ended
                    })?;
                }
                host.read_log(&offset, mode, |entry| sender.send((index, entry)).map_err(io::Error::other))
            }))
        })
    }

    fn on_entry(&mut self, host: usize, entry: Option<Entry>, now: Time) -> Option<Ending> {
        match entry {
            None => self.tasks.record_progress(Slot::Log(host)),
            Some(Entry::Stdout(line)) => {
                // As `train --events` does, stop if the reader has closed the pipe.
                INTERRUPTED.fetch_or(print_line(&line).is_err(), Ordering::Relaxed);
            }
            Some(Entry::Stderr(line)) => log_line(&line),
            Some(Entry::WorkerFailed(text)) => {
                self.worker_failures.push_back((now + WORKER_FAILURE_DELAY, text))
            }
            Some(Entry::Exit(code)) if host == 0 => return Some(Ending::Exited(code)),
            Some(Entry::Exit(_)) => self.has_ended[host] = true,
        }
        None
    }

    /// Handles the end of the connection to `host`. Its `result` is `Ok` if the host has no running agent.
    fn on_disconnect(&mut self, host: usize, result: Result<()>, now: Time) -> Option<Ending> {
        if host > 0 {
            if !self.has_ended[host] && self.tasks.restart(Slot::Log(host), now).is_none() {
                let login = &self.job.hosts[host].login;
                log_line(&format!("dunlin: giving up on reconnecting to {login}"));
            }
            return None;
        }
        let Err(error) = result else { return Some(Ending::FirstHostFailed) };
        if INTERRUPTED.load(Ordering::Relaxed) {
            return Some(Ending::Disconnected(error));
        }
        if has_first_host_failed(&self.job.hosts) && !INTERRUPTED.load(Ordering::Relaxed) {
            return Some(Ending::FirstHostFailed);
        }
        let Some(delay) = self.tasks.restart(Slot::Log(0), now) else {
            return Some(Ending::Disconnected(error));
        };
        log_line(&format!("dunlin: {error}; reconnecting in {} s", delay.as_secs_f64()));
        None
    }
}

/// Distinguishes a failure of the first host from one of the launcher's own connection. It has failed if other
/// hosts respond, none of them reaches rank 0 or has seen it finish, and it then still does not respond.
fn has_first_host_failed(hosts: &[RemoteHost]) -> bool {
    let statuses = RemoteHost::in_parallel(&hosts[1..], |host| host.status(true));
    let statuses: Vec<_> = statuses.into_iter().flatten().collect();
    !statuses.is_empty()
        && statuses.iter().all(|status| !status.reaches_leader && status.state != AgentState::Exited(Some(0)))
        && hosts[0].status(false).is_err()
}
