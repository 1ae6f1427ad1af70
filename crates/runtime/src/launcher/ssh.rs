//! Trains on remote hosts that need only SSH access.
//!
//! 1. The launcher uploads the current executable to every host and the data to the first one, keeping
//!    the relative paths.
//! 2. On each host, it starts an *agent*, which runs and restarts the ranks there. Rank 0 runs on the first
//!    host. From then on, the job does not need the launcher.
//! 3. An *attached* launcher forwards the output of rank 0 and downloads checkpoints. Any later launcher can
//!    attach through the job's record in its run directory.
//! 4. Once the job has ended, a launcher downloads the run directory and deletes everything on the hosts except
//!    the executable, which is cached for later runs.
//!
//! The executable must accept the arguments of `dunlin train`, and handle `job agent REQUEST` by calling
//! [`run_agent`]. For [`RemoteCluster::diagnose`] it must handle `doctor --probe RANK` by calling [`run_probe`].

mod agent;
mod connection;
mod doctor;
mod download;
mod host;
mod host_file;
mod job;
mod monitor;
mod probe;
mod record;
mod shell;
mod status;

pub use agent::run_agent;
pub use host::RemoteOptions;
pub use job::Job;
pub use probe::run_probe;
pub use shell::{DEFAULT_SSH_COMMAND, Ssh};
pub use status::JobStatus;

use crate::console::log_line;
use crate::launcher::process::current_executable;
use crate::output_paths::check_directory;
use crate::run_dir::{check_no_foreign_files, contains_run};
use agent::{AgentConfig, AgentState};
use dunlin::checkpoint;
use dunlin::data::to_relative_path;
use dunlin::run::Run;
use dunlin::util::humanize::format_bytes;
use dunlin::{Error, Result};
use dunlin_report::format::plural;
use host::{Deployment, Member};
use record::JobRecord;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// A function that parses and validates the arguments of a `train` command.
pub type Resolver<'a> = &'a dyn Fn(&[String]) -> Result<Run>;

/// A `train` command to run on remote hosts, with the options in it that the launcher needs to know.
#[derive(Clone, Debug, Serialize, Deserialize)]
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

    /// Returns the run directory, unless the job has none or writes to a bucket.
    fn local_out(&self) -> Option<&Path> {
        self.out.as_deref().filter(|out| !dunlin_store::is_url(&out.to_string_lossy()))
    }

    /// Returns whether `other` is the same command, apart from `--resume`.
    fn is_same_command(&self, other: &RemoteJob) -> bool {
        let is_relevant = |argument: &&String| *argument != "--resume";
        self.arguments.iter().filter(is_relevant).eq(other.arguments.iter().filter(is_relevant))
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

    /// Starts `job`, or finds it on the hosts if it resumes. Returns 0 at once if `detaches` is set, and
    /// otherwise continues like [`Job::attach`].
    ///
    /// # Errors
    /// Returns an error if the job is invalid, or if the upload or the download fails.
    pub fn train(self, job: RemoteJob, detaches: bool, resolve: Resolver<'_>) -> Result<i32> {
        if detaches && job.out.is_none() {
            return Err(Error::Usage(
                "--detach needs a run directory to identify the job; pass --out to `train`".into(),
            ));
        }
        let name = job.out.clone().unwrap_or_default();
        let has_custom_ssh = self.options.ssh != Ssh::default();
        match self.find_earlier(&job)? {
            Some(earlier) if !detaches => return earlier.attach(resolve),
            Some(_) => {}
            None if !detaches => return self.start(job, resolve)?.follow(resolve),
            None => drop(self.start(job, resolve)?),
        }
        let ssh_hint = if has_custom_ssh { " and the same --ssh" } else { "" };
        log_line(&format!(
            "dunlin: the job is detached; manage it with `dunlin job status|logs|attach|stop|fetch {}`{ssh_hint}",
            name.display()
        ));
        Ok(0)
    }

    /// Returns the earlier job with the same `--out` if it is running or has already done the work of `job`. Any
    /// other is fetched, so that `job` resumes from its latest checkpoint.
    fn find_earlier(&self, job: &RemoteJob) -> Result<Option<Job>> {
        let Some(out) = &job.out else { return Ok(None) };
        let Some(mut earlier) = Job::find(out, self.options.ssh.clone())? else { return Ok(None) };
        let (name, login) = (out.display(), earlier.hosts[0].login.clone());
        if !job.resume {
            return Err(Error::Usage(format!(
                "{name}: a job on {login} uses this run directory; continue it with --resume or `dunlin job attach \
                 {name}`, or choose another directory with --out"
            )));
        }
        earlier.lock()?;
        let is_same_command = job.is_same_command(&earlier.record.job);
        let state = match earlier.hosts[0].status(false) {
            Ok(status) => status.state,
            Err(error) if self.members.iter().any(|member| member.login == login) => {
                return Err(Error::Usage(format!(
                    "{error}; this host has the latest state of {name}. Retry when it is back, or remove it from the \
                     host file to resume from the fetched files"
                )));
            }
            Err(error) => {
                log_line(&format!("dunlin: warning: {error}; abandoning the job on that host"));
                earlier.remove(1);
                return Ok(None);
            }
        };
        log_line(&format!("dunlin: the job on {login} {}", state.describe()));
        let has_finished = state == AgentState::Exited(Some(0));
        if state == AgentState::Running && !is_same_command {
            return Err(Error::Usage(format!(
                "{name}: the running job has other options; follow it with `dunlin job attach {name}`, or end it \
                 with `dunlin job stop {name}` and resume with the new options"
            )));
        }
        if state == AgentState::Running || (has_finished && is_same_command) {
            return Ok(Some(earlier));
        }
        earlier.collect(has_finished).map(|_| None)
    }

    /// Validates `job` and starts it on the hosts.
    fn start(self, job: RemoteJob, resolve: Resolver<'_>) -> Result<Job> {
        let out = job.local_out();
        if let Some(out) = out.filter(|out| !job.resume && contains_run(out)) {
            let text = "this directory already contains a run; continue it with --resume, or choose another \
             directory with --out";
            return Err(Error::Usage(format!("{}: {text}", out.display())));
        }
        let run = resolve(&job.arguments)?;
        out.map_or(Ok(()), |out| check_download_target(out, &run))?;
        let data = dunlin::train::staging::files(&run)?;
        let mut files = data.clone();
        files.extend(job.arguments.get(1).filter(|argument| argument.ends_with(".toml")).map(PathBuf::from));
        files.extend(out.filter(|out| job.resume && out.exists()).map(PathBuf::from));
        files.sort();
        files.dedup();
        check_remote_paths(&run, &files)?;
        if let Some(out) =
            out.filter(|out| job.resume && !checkpoint::any(out) && !out.join("model.json").exists())
        {
            log_line(&format!(
                "dunlin: warning: {} has no checkpoint, so the run starts from scratch",
                out.display()
            ));
        }
        let agent = AgentConfig {
            arguments: job.arguments.iter().map(|argument| remote_argument(argument, &files, out)).collect(),
            run_dir: out.map(to_relative_path),
            run_url: job.out.clone().filter(|_| out.is_none()),
            // A rank can join only through a checkpoint, and the log of `--log-order` cannot be continued.
            restarts: job.is_elastic && job.out.is_some() && run.log_order.is_none(),
            ..AgentConfig::default()
        };
        let mut deployment = Deployment::new(self.members, &self.options)?;
        files.retain(|file| !data.contains(file));
        (deployment.files, deployment.data) = (files, data);
        let machines = plural(deployment.hosts(&self.options.ssh).len(), "machine");
        log_line(&format!("dunlin: uploading {} to {machines}", describe_upload(&deployment.data)?));
        let directory = std::env::current_dir().map_err(Error::io("cannot locate the working directory"))?;
        let has_custom_ssh = self.options.ssh != Ssh::default();
        let record = JobRecord { format: record::FORMAT, directory, job, deployment, agent, has_custom_ssh };
        Job::start(record, self.options.ssh)
    }
}

/// Describes the upload of the executable and `data`, for the log.
fn describe_upload(data: &[PathBuf]) -> Result<String> {
    let bytes = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.len());
    let size = |files: &[PathBuf]| format_bytes(files.iter().map(bytes).sum::<u64>() as f64);
    let program = format!("the executable ({})", size(&[current_executable()?]));
    Ok(match data.len() {
        0 => program,
        count => {
            format!("{program} and, for rank 0 only, {} of data ({})", plural(count, "file"), size(data))
        }
    })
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
