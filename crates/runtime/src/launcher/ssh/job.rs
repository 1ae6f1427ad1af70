//! A job on remote hosts, from its start to the download of its result.

use super::agent::{AgentState, Entry, MAX_RESTARTS, ReadMode};
use super::host::RemoteHost;
use super::monitor::{self, Ending};
use super::record::{JobRecord, RecordDir};
use super::shell::Ssh;
use super::status::JobStatus;
use super::{RemoteCluster, Resolver, download};
use crate::console::{log_line, print_line};
use crate::signals;
use dunlin::comm::rendezvous::processes::random_token;
use dunlin::comm::supervisor::{RestartPolicy, Supervisor};
use dunlin::comm::{RankFailure, Time};
use dunlin::train::INTERRUPTED;
use dunlin::{Error, Result, checkpoint};
use dunlin_report::format::plural;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// A job that has files on its hosts.
#[derive(Debug)]
#[non_exhaustive]
pub struct Job {
    pub(super) record: JobRecord,
    /// The location of the record. A job without `--out` has none.
    record_dir: Option<RecordDir>,
    /// The job's `--out`, as the user named it to this launcher.
    name: PathBuf,
    /// The absolute path of the local run directory, unless the job has none or writes to a bucket.
    out: Option<PathBuf>,
    ssh: Ssh,
    pub(super) hosts: Vec<RemoteHost>,
}

impl Job {
    fn new(record: JobRecord, record_dir: Option<RecordDir>, name: PathBuf, ssh: Ssh) -> Job {
        let out = record.agent.run_dir.as_ref().and_then(|_| std::path::absolute(&name).ok());
        Job { hosts: record.deployment.hosts(&ssh), record, record_dir, name, out, ssh }
    }

    /// Returns the job whose `--out` is `out`, to be reached with `ssh` or else the default login command.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if there is no such job, or if it needs a login command and `ssh` is `None`.
    pub fn open(out: &Path, ssh: Option<Ssh>) -> Result<Job> {
        let (is_default, name) = (ssh.is_none(), out.display());
        match Job::find(out, ssh.unwrap_or_default())? {
            None => Err(Error::Usage(format!(
                "{name}: no job is recorded here; pass the --out of a job from `dunlin run --hosts` that has not \
                 been fetched yet"
            ))),
            Some(job) if is_default && job.record.has_custom_ssh => Err(Error::Usage(format!(
                "{name}: the job was started with --ssh, which is not recorded; pass the same --ssh again"
            ))),
            Some(job) => Ok(job),
        }
    }

    pub(super) fn find(out: &Path, ssh: Ssh) -> Result<Option<Job>> {
        let record_dir = RecordDir::of(out)?;
        Ok(record_dir.read()?.map(|record| Job::new(record, Some(record_dir), out.into(), ssh)))
    }

    /// Records the job, uploads its files and starts its agents.
    pub(super) fn start(record: JobRecord, ssh: Ssh) -> Result<Job> {
        let out = record.job.out.clone();
        let record_dir = out.as_deref().map(RecordDir::of).transpose()?;
        let mut job = Job::new(record, record_dir, out.unwrap_or_default(), ssh);
        let token = random_token()?;
        signals::install_in_launcher();
        job.lock()?;
        if job.record_dir.as_ref().map_or(Ok(None), RecordDir::read)?.is_some() {
            let text = "another launcher has just started a job here; choose another directory with --out";
            return Err(Error::Usage(format!("{}: {text}", job.name.display())));
        }
        job.record_dir.iter().try_for_each(|record_dir| record_dir.write(&job.record))?;
        let on_all_hosts = |work: &(dyn Fn(&RemoteHost) -> Result<()> + Sync)| {
            let result: Result<()> = RemoteHost::in_parallel(&job.hosts, work).into_iter().collect();
            match INTERRUPTED.load(Ordering::Relaxed) {
                true => {
                    Err(Error::Interrupted("interrupted during the upload; training had not started".into()))
                }
                false => result,
            }
        };
        let installed = on_all_hosts(&|host| host.install(&token));
        match installed.and_then(|()| on_all_hosts(&|host| host.start_agent(&job.record.agent))) {
            Ok(()) => Ok(job),
            Err(error) => {
                job.remove(0);
                Err(error)
            }
        }
    }

    pub(super) fn lock(&mut self) -> Result<()> {
        self.record_dir.iter_mut().try_for_each(|record_dir| record_dir.lock(&self.name))
    }

    /// Returns whether the job's command selects the files that were uploaded, and they have not changed since.
    pub(super) fn has_same_inputs(&self, resolve: Resolver<'_>) -> Result<bool> {
        let JobRecord { job, input_version, .. } = &self.record;
        // With `--resume`, a run keeps its parent even if its registry has a newer version.
        let run = resolve(&job.resumed().arguments)?;
        Ok(job.input_version(&run, &dunlin::train::staging::files(&run)?) == *input_version)
    }

    /// Returns the run directory on the first host and its local copy.
    pub(super) fn directories(&self) -> Option<(String, PathBuf)> {
        let run_dir = self.record.agent.run_dir.as_ref()?;
        Some((format!("{}/{}", self.hosts[0].work_dir, run_dir.display()), self.out.clone()?))
    }

    /// Queries all hosts.
    pub fn status(&self) -> JobStatus {
        let statuses = RemoteHost::in_parallel(&self.hosts, |host| host.status(false));
        JobStatus::new(&self.record.deployment.id, &self.hosts, statuses, self.last_checkpoint())
    }

    fn last_checkpoint(&self) -> Option<String> {
        self.out.as_deref().or(self.record.agent.run_url.as_deref()).and_then(checkpoint::last)
    }

    /// Prints the log of the host `login`, or of the first host. If `follows` is set, continues until the job
    /// ends there.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the host is unknown or unreachable.
    pub fn print_log(&self, login: Option<&str>, follows: bool) -> Result<()> {
        let Some(host) = self.hosts.iter().find(|host| login.is_none_or(|login| host.login == login)) else {
            let logins: Vec<&str> = self.hosts.iter().map(|host| &*host.login).collect();
            let (login, logins) = (login.unwrap_or_default(), logins.join(", "));
            return Err(Error::Usage(format!(
                "invalid value '{login}' for --host: expected one of {logins}"
            )));
        };
        let (mode, mut printed) = (if follows { ReadMode::Follow } else { ReadMode::Snapshot }, Ok(()));
        let result = host.read_log(&AtomicU64::new(0), mode, |entry| {
            if let Some(Entry::Stdout(line) | Entry::Stderr(line) | Entry::WorkerFailed(line)) = entry {
                printed = print_line(&line);
            }
            if printed.is_ok() { Ok(()) } else { Err(std::io::ErrorKind::BrokenPipe.into()) }
        });
        printed.and(result)
    }

    /// Stops the job with a checkpoint, and waits until it has ended on all hosts that are reachable.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the first host is unreachable, or if the job has not started there.
    pub fn stop(&self) -> Result<()> {
        if self.hosts[0].status(false)?.state == AgentState::Missing {
            let (login, name) = (&self.hosts[0].login, self.name.display());
            return Err(Error::Usage(format!(
                "the job has not started on {login}, or that host has lost it; if its launcher is still uploading, interrupt that or retry, and \
                 otherwise remove the job with `dunlin job fetch {name}`"
            )));
        }
        self.hosts[0].stop(true)?;
        self.stop_workers();
        Ok(())
    }

    /// Stops the ranks on all hosts except the first. An agent that is unreachable gives up by itself.
    fn stop_workers(&self) {
        RemoteHost::in_parallel(&self.hosts[1..], |host| host.stop(true));
    }

    /// Downloads the latest checkpoint of a running job. If the job has ended, downloads its run directory and
    /// deletes its files on the hosts. Returns a description of the result.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if another launcher is attached or the download fails. If the job has failed, returns an
    /// error with its exit code after the download.
    pub fn fetch(mut self) -> Result<String> {
        self.lock()?;
        let (status, name) = (self.hosts[0].status(false)?, self.name.display().to_string());
        let summary = status.state.describe();
        if status.state == AgentState::Running {
            let Some((remote, out)) = self.directories() else {
                return Ok(format!("the job is writing to {name}"));
            };
            return Ok(match download::latest_checkpoint(&self.hosts[0], &remote, &out)? {
                Some(checkpoint) => {
                    format!("the job is still running; {name} has its checkpoint {checkpoint}")
                }
                None => "the job is still running, and has no checkpoint yet".into(),
            });
        }
        if status.state != AgentState::Exited(Some(0)) {
            status.last_message.iter().for_each(|message| log_line(message)); // the log is about to be deleted
        }
        let exists = self.collect(status.state == AgentState::Exited(Some(0)))?;
        let text = match (exists, self.out.is_some()) {
            (true, _) => format!("the job {summary}; downloaded it to {name}"),
            (false, true) => format!("the job {summary}; there was nothing to download"),
            (false, false) => format!("the job {summary}; its output is in {name}"),
        };
        let status = status.state.exit_code().map_or(RankFailure::GONE, |code| code.try_into().unwrap_or(1));
        match status {
            0 | RankFailure::INTERRUPTED => Ok(text),
            _ => Err(dunlin::comm::Error::Failed { status, text }.into()),
        }
    }

    /// Downloads the run directory of a job that has ended, and then deletes the job. Returns whether there was
    /// a run directory.
    pub(super) fn collect(&mut self, has_succeeded: bool) -> Result<bool> {
        let exists = self.download(has_succeeded).inspect_err(|_| self.stop_workers())?;
        let cleaned = self.remove(0);
        self.hosts.iter().filter(|host| !cleaned.contains(&host.login)).for_each(warn_about_remaining_files);
        Ok(exists)
    }

    fn download(&self, has_succeeded: bool) -> Result<bool> {
        let Some((remote, out)) = self.directories() else { return Ok(false) };
        let result = match download::verified_directory(&self.hosts[0], &remote, &out) {
            Ok(false) if has_succeeded => {
                Err(Error::Usage("training finished, but the run directory was not found".into()))
            }
            result => result,
        };
        result.map_err(|error| {
            Error::Usage(format!(
                "{error}; the remote files were kept at {}:{remote}; retry with `dunlin job fetch {}`",
                self.hosts[0].login,
                self.name.display()
            ))
        })
    }

    /// Stops the job on the hosts from the index `first_host` on, deletes their files, and deletes the record.
    /// Returns the logins of the hosts that responded.
    pub(super) fn remove(&mut self, first_host: usize) -> Vec<String> {
        let hosts = &self.hosts[first_host..];
        let results = RemoteHost::in_parallel(hosts, |host| host.remove().map(|()| host.login.clone()));
        self.record_dir.iter_mut().for_each(RecordDir::delete);
        results.into_iter().flatten().collect()
    }

    /// Forwards the job's output from its start and any stop signal, downloads the result, and returns the exit
    /// code of rank 0. If the first host fails, the others resume from the last downloaded checkpoint.
    ///
    /// This changes the working directory to the one in which the job was started.
    ///
    /// # Errors
    /// Returns an error if another launcher is attached, or if an upload or the download fails.
    pub fn attach(mut self, resolve: Resolver<'_>) -> Result<i32> {
        self.lock()?;
        self.hosts[0].status(false)?; // an unreachable host may have the finished model, so do not fail over
        // The recorded paths are useless if the directories have moved.
        let directory = &self.record.agent.origin.working_directory;
        let recorded_out = self.record.job.out.as_ref().map(|out| directory.join(out));
        let is_same =
            |out: &PathBuf| recorded_out.and_then(|path| path.canonicalize().ok()) == out.canonicalize().ok();
        let is_in_place = self.out.as_ref().is_none_or(is_same);
        self.record.job.is_elastic &= std::env::set_current_dir(directory).is_ok() && is_in_place;
        self.follow(resolve)
    }

    /// Does the work of [`Job::attach`] for a job that this launcher has locked.
    pub(super) fn follow(mut self, resolve: Resolver<'_>) -> Result<i32> {
        signals::install_in_launcher();
        let (mut failovers, now) = (Supervisor::new(RestartPolicy::new(MAX_RESTARTS)), Time::default());
        failovers.start(());
        let advice = loop {
            let first_checkpoint = self.last_checkpoint();
            failovers.next_action(now);
            match monitor::follow(&self)? {
                Ending::Exited(Some(code)) => return self.collect(code == 0).map(|_| code),
                Ending::Exited(None) => break self.abandon(),
                Ending::Disconnected(error) if self.record_dir.is_some() => {
                    let name = self.name.display();
                    log_line(&format!(
                        "dunlin: {error}; the job may still be running; reconnect with `dunlin job attach {name}`"
                    ));
                    return Ok(RankFailure::GONE.into());
                }
                Ending::Disconnected(error) => break error.to_string(),
                Ending::FirstHostFailed => {}
            }
            let download = self.download(false);
            failovers.record_exit((), now);
            if self.last_checkpoint() != first_checkpoint {
                failovers.record_progress(());
            }
            let has_checkpoint = self.out.is_none() || self.last_checkpoint().is_some();
            let has_hosts = download.is_ok() || self.hosts.len() > 1;
            let may_resume =
                self.record.agent.restarts && self.record.job.is_elastic && has_checkpoint && has_hosts;
            if !may_resume || INTERRUPTED.load(Ordering::Relaxed) || failovers.restart((), now).is_none() {
                break self.abandon();
            }
            let obstacle = match self.has_same_inputs(resolve) {
                Ok(is_same) => {
                    (!is_same).then(|| "the local input files have changed since they were uploaded".into())
                }
                Err(error) => Some(error.to_string()),
            };
            if let Some(obstacle) = obstacle {
                break format!("{obstacle}; {}", self.abandon());
            }
            self = self.fail_over(download.is_ok(), resolve)?;
        };
        log_line(&format!("dunlin: rank 0 at {} failed; {advice}", self.hosts[0].login));
        Ok(RankFailure::GONE.into())
    }

    /// Collects what remains of a job whose rank 0 has failed, and returns advice on how to continue.
    fn abandon(&mut self) -> String {
        match self.collect(false) {
            Err(error) => error.to_string(),
            Ok(exists) if exists || (self.out.is_none() && self.record_dir.is_some()) => {
                format!("resume with --out {} --resume", self.name.display())
            }
            Ok(_) => "there is no checkpoint to resume from".into(),
        }
    }

    /// Replaces this job with one that resumes on the hosts that respond. The first host is among them only if
    /// its files have been downloaded.
    fn fail_over(mut self, is_downloaded: bool, resolve: Resolver<'_>) -> Result<Job> {
        let survivors = self.remove(usize::from(!is_downloaded));
        let checkpoint = self
            .last_checkpoint()
            .map_or("the latest checkpoint".into(), |name| format!("checkpoint {name}"));
        let JobRecord { job, deployment, .. } = self.record;
        let options = deployment.options(self.ssh);
        let members: Vec<_> =
            deployment.members.into_iter().filter(|member| survivors.contains(&member.login)).collect();
        let (login, name) = (&self.hosts[0].login, self.name.display());
        if members.is_empty() {
            let text =
                format!("rank 0 at {login} failed, and no host responds; resume with --out {name} --resume");
            return Err(dunlin::comm::Error::Failed { status: RankFailure::GONE, text }.into());
        }
        let workers = plural(members.len(), "worker");
        log_line(&format!("dunlin: rank 0 at {login} failed; resuming from {checkpoint} with {workers}"));
        if !survivors.contains(login) {
            warn_about_remaining_files(&self.hosts[0]);
        }
        RemoteCluster { members, options }.start(job.resumed(), resolve)
    }
}

fn warn_about_remaining_files(RemoteHost { login, work_dir, .. }: &RemoteHost) {
    log_line(&format!("dunlin: warning: delete {login}:{work_dir} when that host is back"));
}
