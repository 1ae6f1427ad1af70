//! Starts the ranks on remote hosts, monitors and restarts them, and downloads the run directory.

use super::download;
use super::host::{Deployment, Member, RemoteHost, RemoteOptions};
use super::shell::script_output;
use crate::console::log_line;
use crate::signals;
use crate::timeouts::Timeouts;
use dunlin::comm::rendezvous::processes::random_token;
use dunlin::comm::time::{Clock, sleep};
use dunlin::train::INTERRUPTED;
use dunlin::{Error, Result};
use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

/// The delay before each successive restart of a failed rank, as a multiple of [`Timeouts::restart_backoff`].
const BACKOFF_FACTORS: [f64; 3] = [1.0, 10.0, 100.0];
/// The exit code for a failed rank.
pub(crate) const EXIT_RANK_FAILED: i32 = 4;
/// The maximum interval between checkpoint downloads, in seconds. The interval doubles until it reaches this.
const MAX_DOWNLOAD_INTERVAL: f64 = 60.0;

/// The result of one attempt to train on remote hosts.
pub(crate) enum AttemptResult {
    /// Rank 0 exited with this code and has printed any error.
    Exited(i32),
    /// Rank 0 failed. `leader` identifies its host, and `advice` explains how to recover the run.
    LeaderFailed { leader: String, advice: String },
}

/// A temporary directory with the rank addresses and the shared secret. It is deleted on drop.
pub(crate) struct RendezvousFiles {
    pub(crate) directory: PathBuf,
    /// The working directory on the hosts.
    pub(crate) work_dir: String,
}

impl RendezvousFiles {
    pub(crate) fn write(members: &[Member], options: &RemoteOptions) -> Result<RendezvousFiles> {
        let token = random_token()?;
        let name = &token[..12];
        // Unlike a `TempDir`, this directory has an unpredictable name, so no other user can create it first.
        let directory = std::env::temp_dir().join(format!("dunlin-run-{name}"));
        let rendezvous_files =
            RendezvousFiles { directory, work_dir: format!("{}/run-{name}", options.remote_dir) };
        let write = |name: &str, text: &str| {
            use std::os::unix::fs::OpenOptionsExt;
            let path = rendezvous_files.directory.join(name);
            let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
            file.and_then(|mut file| file.write_all(text.as_bytes()))
        };
        let addresses: Vec<&str> = members.iter().map(|member| &*member.address).collect();
        std::fs::create_dir(&rendezvous_files.directory)
            .and_then(|()| write("hosts.txt", &(addresses.join("\n") + "\n")))
            .and_then(|()| write("token.txt", &token))
            .map_err(Error::io(format!("cannot write {}", rendezvous_files.directory.display())))?;
        Ok(rendezvous_files)
    }
}

impl Drop for RendezvousFiles {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.directory); // the secret is useless after the run
    }
}

/// Trains on `hosts` and downloads the remote run directory `remote_out` into `out`.
pub(crate) fn train(
    hosts: &[RemoteHost],
    deployment: &Arc<Deployment>,
    (out, remote_out): (Option<&Path>, &str),
    timeouts: &Timeouts,
) -> Result<AttemptResult> {
    signals::install_in_launcher();
    let installation: Result<()> =
        RemoteHost::in_parallel(hosts, |host| host.install(deployment)).into_iter().collect();
    let clean_up =
        |hosts: &[RemoteHost]| hosts.iter().for_each(|host| host.remove_work_dir(&deployment.work_dir));
    if INTERRUPTED.load(Ordering::Relaxed) {
        clean_up(hosts);
        return Err(Error::Interrupted("interrupted during the upload; training had not started".into()));
    }
    installation.inspect_err(|_| clean_up(hosts))?;
    let status = supervise(
        hosts,
        deployment,
        out.map(|out| {
            CheckpointSync::new(&hosts[0], &deployment.work_dir, remote_out, out, timeouts.download_interval)
        }),
        timeouts,
    );
    let login = &hosts[0].login;
    let remote_path = format!("{}/{remote_out}", deployment.work_dir);
    let succeeded = status.as_ref().is_ok_and(ExitStatus::success);
    let download_result =
        out.map_or(Ok(false), |out| match download::verified_directory(&hosts[0], &remote_path, out)? {
            false if succeeded => {
                Err(Error::Usage("training finished, but the run directory was not found".into()))
            }
            exists => Ok(exists),
        });
    // After a failed download, delete nothing on any host, because the hosts may share a home directory.
    if download_result.is_ok() {
        clean_up(hosts);
    }
    let code = status?.code().filter(|code| (0..128).contains(code));
    let with_remote_path =
        |error: &Error| format!("{error}; the remote files were kept at {login}:{remote_path}");
    match (code, download_result) {
        (Some(code), Ok(_)) => Ok(AttemptResult::Exited(code)),
        (Some(_), Err(error)) => Err(Error::Usage(with_remote_path(&error))),
        (None, download_result) => {
            let advice = match (download_result, out) {
                (Ok(true), Some(out)) => format!("resume with --out {} --resume", out.display()),
                (Err(error), _) => with_remote_path(&error),
                _ => "there is no checkpoint to resume from".into(),
            };
            Ok(AttemptResult::LeaderFailed { leader: format!("rank 0 at {login}"), advice })
        }
    }
}

/// A periodic download of the checkpoints of rank 0, which limits the progress lost if its host fails.
struct CheckpointSync {
    host: RemoteHost,
    remote_out: String,
    out: PathBuf,
    /// The time of the next download, in seconds.
    next_download: f64,
    /// The current interval between downloads, in seconds.
    interval: f64,
    thread: Option<JoinHandle<()>>,
}

impl CheckpointSync {
    fn new(host: &RemoteHost, work_dir: &str, remote_out: &str, out: &Path, interval: f64) -> CheckpointSync {
        let (host, remote_out, out) = (host.clone(), format!("{work_dir}/{remote_out}"), out.into());
        CheckpointSync { host, remote_out, out, next_download: interval, interval, thread: None }
    }

    fn poll(&mut self, now: f64) {
        if now < self.next_download || self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        self.interval = (2.0 * self.interval).min(MAX_DOWNLOAD_INTERVAL);
        self.next_download = now + self.interval;
        let (host, remote_out, out) = (self.host.clone(), self.remote_out.clone(), self.out.clone());
        // An incomplete download is discarded and retried at the next interval.
        self.thread =
            Some(std::thread::spawn(move || drop(download::latest_checkpoint(&host, &remote_out, &out))));
    }
}

impl Drop for CheckpointSync {
    fn drop(&mut self) {
        let _ = self.thread.take().map(JoinHandle::join); // a failed download is harmless
    }
}

/// A rank other than rank 0.
struct RemoteRank<'a> {
    index: usize,
    host: &'a RemoteHost,
    state: RankState,
    /// The number of restarts so far.
    restarts: usize,
}

enum RankState {
    Running(Child),
    /// The rank was found to have failed at this time, in seconds.
    Failed(f64),
    /// The rank is restarting in a thread, because its host may need a new upload or may be slow to respond.
    Restarting(JoinHandle<Result<Child>>),
}

impl RemoteRank<'_> {
    /// Checks the rank at time `now`, and restarts it if it has failed and its backoff has elapsed.
    fn supervise(&mut self, deployment: &Arc<Deployment>, now: f64, timeouts: &Timeouts) -> Result<()> {
        let backoff = BACKOFF_FACTORS.get(self.restarts).map(|factor| factor * timeouts.restart_backoff);
        let next_state = match &mut self.state {
            RankState::Running(child) => match try_wait(child)? {
                Some(status) if !status.success() => RankState::Failed(now),
                _ => return Ok(()),
            },
            RankState::Failed(failed_at) if backoff.is_some_and(|backoff| now - *failed_at >= backoff) => {
                self.restarts += 1;
                let (host, deployment, index) = (self.host.clone(), deployment.clone(), self.index);
                log_line(&format!("dunlin: restarting rank {index} at {}", host.login));
                let start = move || host.install(&deployment).and_then(|()| host.start(index, &deployment));
                RankState::Restarting(std::thread::spawn(start))
            }
            RankState::Restarting(thread) if thread.is_finished() => {
                let RankState::Restarting(thread) =
                    std::mem::replace(&mut self.state, RankState::Failed(now))
                else {
                    return Ok(());
                };
                match thread.join() {
                    Ok(Ok(child)) => RankState::Running(child),
                    outcome => {
                        let reason = match outcome {
                            Ok(Err(error)) => error.to_string(),
                            _ => "the restart thread panicked".into(),
                        };
                        let advice = match backoff {
                            Some(backoff) => format!("retrying in {backoff} s"),
                            None => "giving up on this rank".into(),
                        };
                        log_line(&format!("dunlin: cannot restart rank {}: {reason}; {advice}", self.index));
                        RankState::Failed(now)
                    }
                }
            }
            _ => return Ok(()),
        };
        self.state = next_state;
        Ok(())
    }

    fn child(&mut self) -> Option<&mut Child> {
        match &mut self.state {
            RankState::Running(child) => Some(child),
            _ => None,
        }
    }
}

/// Starts all ranks and returns the exit status of rank 0, forwarding any interrupt. If `checkpoint_sync` is
/// given, also downloads checkpoints and restarts failed ranks.
fn supervise(
    hosts: &[RemoteHost],
    deployment: &Arc<Deployment>,
    mut checkpoint_sync: Option<CheckpointSync>,
    timeouts: &Timeouts,
) -> Result<ExitStatus> {
    let mut leader = hosts[0].start(0, deployment)?;
    let forwarder = leader.stdout.take().map(|stdout| std::thread::spawn(move || forward_output(stdout)));
    let mut ranks = Vec::new();
    for host in hosts {
        for index in host.ranks.iter().copied().filter(|rank| *rank > 0) {
            let state = RankState::Running(host.start(index, deployment)?);
            ranks.push(RemoteRank { index, host, state, restarts: 0 });
        }
    }
    let clock = Clock::start();
    let status = loop {
        let is_stopping = INTERRUPTED.load(Ordering::Relaxed);
        if is_stopping && leader.stdin.is_some() {
            signals::log_stop_request("stopping");
            drop(leader.stdin.take());
            ranks.iter_mut().filter_map(RemoteRank::child).for_each(|child| drop(child.stdin.take()));
        }
        if let Some(status) = try_wait(&mut leader)? {
            break status;
        }
        let now = clock.now().seconds();
        if let (Some(checkpoint_sync), false) = (&mut checkpoint_sync, is_stopping) {
            checkpoint_sync.poll(now);
            ranks.iter_mut().try_for_each(|rank| rank.supervise(deployment, now, timeouts))?;
        }
        sleep(Duration::from_millis(20));
    };
    let leader_exit_time = clock.now().seconds();
    let is_running = |child: &mut Child| matches!(try_wait(child), Ok(None));
    while clock.now().seconds() - leader_exit_time < timeouts.remote_exit_grace
        && ranks.iter_mut().filter_map(RemoteRank::child).any(is_running)
    {
        sleep(Duration::from_millis(20));
    }
    for child in ranks.iter_mut().filter_map(RemoteRank::child) {
        let _ = child.kill(); // fails only if it has exited
        let _ = child.wait();
    }
    // A background process of the login may hold the pipe open, so this wait is bounded.
    let deadline = clock.now().seconds() + timeouts.remote_exit_grace;
    while forwarder.as_ref().is_some_and(|thread| !thread.is_finished()) && clock.now().seconds() < deadline {
        sleep(Duration::from_millis(5));
    }
    Ok(status)
}

/// Copies the output of rank 0 to standard output. Login messages are skipped, because they would corrupt
/// `--json` and `--events`.
fn forward_output(stdout: ChildStdout) -> std::io::Result<()> {
    script_output(stdout)?.lines().try_for_each(|line| writeln!(std::io::stdout(), "{}", line?))
}

fn try_wait(child: &mut Child) -> Result<Option<ExitStatus>> {
    child.try_wait().map_err(Error::io("cannot wait for the SSH process"))
}
