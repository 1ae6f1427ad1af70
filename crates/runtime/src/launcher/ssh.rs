//! Trains on remote hosts that need only SSH access.
//!
//! 1. The launcher uploads the current executable to every host and the data to the first one, keeping
//!    the relative paths.
//! 2. Each host starts its ranks, which connect to each other. Rank 0 runs on the first host, and its
//!    output is forwarded.
//! 3. The launcher downloads the run directory and deletes everything on the hosts except the executable,
//!    which is cached for later runs.
//!
//! The executable must accept the arguments of `dunlin train`, and for [`RemoteCluster::diagnose`] it must
//! handle `doctor --probe RANK` by calling [`run_probe`].

mod doctor;
mod download;
mod host;
mod host_file;
mod probe;
mod shell;
mod supervisor;

pub use host::RemoteOptions;
pub use probe::run_probe;
pub use shell::{DEFAULT_SSH_COMMAND, Ssh};

use crate::console::log_line;
use crate::output_paths::check_directory;
use crate::run_dir::{check_no_foreign_files, contains_run};
use crate::timeouts::Timeouts;
use dunlin::checkpoint;
use dunlin::data::to_relative_path;
use dunlin::run::Run;
use dunlin::table::io::checksum_of_file;
use dunlin::train::INTERRUPTED;
use dunlin::{Error, Result};
use dunlin_report::format::plural;
use host::{Deployment, Member, RemoteHost};
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use supervisor::{AttemptResult, EXIT_RANK_FAILED, RendezvousFiles};

/// The maximum number of consecutive failures of rank 0 without a new checkpoint.
const MAX_LEADER_RESTARTS: usize = 3;

/// A `train` command to run on remote hosts, with the options in it that the launcher needs to know.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RemoteJob {
    arguments: Vec<String>,
    /// The run directory that the arguments specify.
    pub out: Option<PathBuf>,
    /// Whether the arguments include `--resume`.
    pub resume: bool,
    /// Whether to resume on the surviving hosts if rank 0 fails.
    pub is_elastic: bool,
}

impl RemoteJob {
    /// Creates an elastic job from `arguments`, which start with `train`.
    pub fn new(arguments: Vec<String>) -> RemoteJob {
        RemoteJob { arguments, out: None, resume: false, is_elastic: true }
    }
}

/// The hosts listed in a host file, and the options for reaching them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RemoteCluster {
    members: Vec<Member>,
    options: RemoteOptions,
}

impl RemoteCluster {
    /// Reads a host file with one worker per line, as `[USER@]HOST[:PORT]` or `[USER@]HOST ADDRESS[:PORT]`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the file is unreadable or invalid.
    pub fn read(path: &str, options: RemoteOptions) -> Result<RemoteCluster> {
        Ok(RemoteCluster { members: host_file::read(path, &options)?, options })
    }

    /// Runs `job` and returns the exit code of rank 0. If rank 0 fails, the surviving hosts resume from its
    /// last downloaded checkpoint.
    ///
    /// `resolve` parses and validates the job's arguments before each attempt.
    ///
    /// # Errors
    /// Returns an error if the job is invalid, or if the upload or the download fails.
    pub fn train(mut self, mut job: RemoteJob, resolve: impl Fn(&[String]) -> Result<Run>) -> Result<i32> {
        let out = job.out.clone();
        let out = out.as_deref();
        if let Some(out) = out.filter(|out| !job.resume && contains_run(out)) {
            let text = "this directory already contains a run; continue it with --resume, or choose another \
             directory with --out";
            return Err(Error::Usage(format!("{}: {text}", out.display())));
        }
        let mut run = resolve(&job.arguments)?;
        if let Some(out) = out {
            check_download_target(out, &run)?;
        }
        let (mut last_checkpoint, mut failures) = (out.and_then(checkpoint::last), 0);
        loop {
            let (leader, advice) = match self.attempt(&job, &run)? {
                AttemptResult::Exited(code) => return Ok(code),
                AttemptResult::LeaderFailed { leader, advice } => (leader, advice),
            };
            let new_checkpoint = out.and_then(checkpoint::last);
            failures = if new_checkpoint == last_checkpoint { failures + 1 } else { 1 };
            last_checkpoint = new_checkpoint;
            let survivors = match (&last_checkpoint, job.is_elastic) {
                (Some(_), true)
                    if failures <= MAX_LEADER_RESTARTS && !INTERRUPTED.load(Ordering::Relaxed) =>
                {
                    reachable_logins(&RemoteHost::from_members(&self.options, &self.members))
                }
                _ => Vec::new(),
            };
            self.members.retain(|member| survivors.contains(&member.login));
            if self.members.is_empty() {
                log_line(&format!("dunlin: {leader} failed; {advice}"));
                return Ok(EXIT_RANK_FAILED);
            }
            let checkpoint_name = last_checkpoint.as_deref().unwrap_or_default();
            let workers = plural(self.members.len(), "worker");
            log_line(&format!(
                "dunlin: {leader} failed; resuming from checkpoint {checkpoint_name} with {workers}"
            ));
            if !std::mem::replace(&mut job.resume, true) {
                job.arguments.push("--resume".into());
            }
            run = resolve(&job.arguments)?;
        }
    }

    /// Makes one attempt to run `job`, whose arguments describe `run`.
    fn attempt(&self, job: &RemoteJob, run: &Run) -> Result<AttemptResult> {
        let RemoteJob { arguments, out, resume, .. } = job;
        let data = dunlin::train::staging::files(run)?;
        let mut files = data.clone();
        files.extend(arguments.get(1).filter(|argument| argument.ends_with(".toml")).map(PathBuf::from));
        files.extend(out.iter().filter(|out| *resume && out.exists()).cloned());
        files.sort();
        files.dedup();
        check_remote_paths(run, &files)?;
        let quoted_arguments = arguments
            .iter()
            .map(|argument| shell::quote(&remote_argument(argument, &files, out.as_deref())))
            .collect::<Vec<_>>();
        let program = std::env::current_exe().map_err(Error::io("cannot locate the dunlin executable"))?;
        let rendezvous_files = RendezvousFiles::write(&self.members, &self.options)?;
        let deployment = Arc::new(Deployment {
            hash: checksum_of_file(&program)?,
            program,
            files: files.into_iter().filter(|file| !data.contains(file)).collect(),
            data,
            rendezvous_files: rendezvous_files.directory.clone(),
            arguments: quoted_arguments.join(" "),
            work_dir: rendezvous_files.work_dir.clone(),
        });
        let hosts = RemoteHost::from_members(&self.options, &self.members);
        log_line(&format!(
            "dunlin: uploading {} to {}",
            deployment.describe(),
            plural(hosts.len(), "machine")
        ));
        let remote_out =
            out.as_deref().map(|out| to_relative_path(out).display().to_string()).unwrap_or_default();
        supervisor::train(&hosts, &deployment, (out.as_deref(), &remote_out), &Timeouts::from_env()?)
    }
}

/// Checks that the run directory can be downloaded to `out` without overwriting other files. Rank 0 cannot
/// check this, because it sees only the remote directory.
fn check_download_target(out: &Path, run: &Run) -> Result<()> {
    // Without a final directory name, the run directory would be the remote working directory, which also
    // holds the data and the shared secret.
    if to_relative_path(out).file_name().is_none() {
        return Err(Error::Usage(format!(
            "--out {}: with --hosts, the path must end in a directory name, such as {}",
            out.display(),
            out.join("run").display()
        )));
    }
    check_directory("--out", out)?;
    if contains_run(out) { Ok(()) } else { check_no_foreign_files(out, run) }
}

/// Rejects input `files` that would overwrite each other on the hosts, and output that would never be
/// downloaded.
fn check_remote_paths(run: &Run, files: &[PathBuf]) -> Result<()> {
    let mut uploads = BTreeMap::new();
    for file in files {
        let other = uploads.insert(Path::new(".").join(to_relative_path(file)), file);
        if let Some(other) = other.filter(|other| other.canonicalize().ok() != file.canonicalize().ok()) {
            return Err(Error::Usage(format!(
                "{} and {} would have the same path on the hosts; use absolute paths for both",
                other.display(),
                file.display()
            )));
        }
    }
    let is_downloaded = |path: &Path| run.out.as_ref().is_some_and(|out| path.starts_with(out));
    match &run.log_order {
        Some(log) if log.is_relative() && !is_downloaded(log) => Err(Error::Usage(format!(
            "--log-order {}: only the run directory is downloaded from the hosts; choose a path inside --out",
            log.display()
        ))),
        _ => Ok(()),
    }
}

/// Returns the logins of the `hosts` that are reachable.
fn reachable_logins(hosts: &[RemoteHost]) -> Vec<String> {
    let is_reachable = RemoteHost::in_parallel(hosts, |host| Ok(host.is_reachable()));
    let reachable =
        hosts.iter().zip(is_reachable).filter(|(_, is_reachable)| matches!(is_reachable, Ok(true)));
    reachable.map(|(host, _)| host.login.clone()).collect()
}

/// Rewrites an argument for the remote hosts. Input files, patterns and the run directory are moved into the
/// working directory if they are outside it.
fn remote_argument(argument: &str, files: &[PathBuf], out: Option<&Path>) -> String {
    let (flag, value) = match argument.split_once('=').filter(|_| argument.starts_with("--")) {
        Some((flag, value)) => (format!("{flag}="), value),
        None => (String::new(), argument),
    };
    let path = Path::new(value);
    let directory = if value.contains(['*', '?', '[']) { path.parent().unwrap_or(path) } else { path };
    let contains_inputs = || files.iter().any(|file| file.starts_with(directory));
    let is_outside = path.is_absolute() || path.components().any(|part| part == Component::ParentDir);
    match is_outside && (out == Some(path) || contains_inputs()) {
        true => format!("{flag}{}", to_relative_path(path).display()),
        false => argument.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_outside_the_working_directory_are_made_relative() {
        let files = [PathBuf::from("/data/a.csv"), PathBuf::from("../b.csv"), PathBuf::from("c/d.csv")];
        let out = Path::new("/runs/x");
        for (local, expected) in [
            ("/data/a.csv", "data/a.csv"),
            ("--train=/data/*.csv", "--train=data/*.csv"),
            ("../b.csv", "b.csv"),
            ("c/d.csv", "c/d.csv"),
            ("/runs/x", "runs/x"),
            ("/elsewhere", "/elsewhere"),
            ("--set", "--set"),
        ] {
            assert_eq!(remote_argument(local, &files, Some(out)), expected);
        }
    }
}
