//! Trains on remote hosts that need only SSH access.
//!
//! 1. The launcher uploads the current executable to every host and the data to the first one, keeping
//!    the relative paths (`layout`).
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
mod layout;
mod monitor;
mod probe;
mod record;
mod shell;
mod status;

pub use crate::run_dir::origin::{RECORDED_CLUSTER, is_remote_rank};
pub use agent::run_agent;
pub use host::RemoteOptions;
pub use job::Job;
pub use probe::run_probe;
pub use shell::{DEFAULT_SSH_COMMAND, Ssh};
pub use status::JobStatus;

use crate::console::log_line;
use crate::launcher::arguments::{Resolver, flag_value};
use crate::launcher::process::current_executable;
use crate::output_paths::check_directory;
use crate::run_dir::origin::Origin;
use crate::run_dir::{check_no_foreign_files, contains_run};
use agent::{AgentConfig, AgentState};
use dunlin::checkpoint;
use dunlin::data::Pairing;
use dunlin::run::Run;
use dunlin::table::io::checksum;
use dunlin::util::humanize::format_bytes;
use dunlin::util::location::{is_remote, is_stdin_or_builtin};
use dunlin::{Error, Result};
use dunlin_report::format::plural;
use host::{Deployment, Member};
use layout::Layout;
use record::JobRecord;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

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

    fn run_file(&self) -> Option<&Path> {
        self.arguments.get(1).filter(|argument| argument.ends_with(".toml")).map(Path::new)
    }

    /// Returns this job with `--resume`.
    fn resumed(&self) -> RemoteJob {
        let mut job = RemoteJob { resume: true, ..self.clone() };
        job.arguments.extend((!self.resume).then(|| "--resume".into()));
        job
    }

    /// Returns a checksum of the parent of `run`, and of the locations, sizes and modification times of the run file and
    /// the `data` files.
    fn input_version(&self, run: &Run, data: &[PathBuf]) -> String {
        let version = |path: &Path| {
            let file = path.metadata().ok()?;
            Some((path.canonicalize().ok()?, file.len(), file.modified().ok()?))
        };
        let versions: Vec<_> =
            data.iter().map(PathBuf::as_path).chain(self.run_file()).map(version).collect();
        checksum(agent::encode(&(versions, run.parent().map(|parent| parent.xxh3))).as_bytes())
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
        match self.find_earlier(&job, resolve)? {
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
    fn find_earlier(&self, job: &RemoteJob, resolve: Resolver<'_>) -> Result<Option<Job>> {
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
        let advise = |error| {
            Error::Usage(format!(
                "{error}; to get the job on {login} regardless, run `dunlin job attach {name}`"
            ))
        };
        let is_same_job =
            job.is_same_command(&earlier.record.job) && earlier.has_same_inputs(resolve).map_err(advise)?;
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
        if state == AgentState::Running && !is_same_job {
            return Err(Error::Usage(format!(
                "{name}: the running job has other options or input files; follow it with `dunlin job attach {name}`, or end it \
                 with `dunlin job stop {name}` and resume with the new options"
            )));
        }
        if state == AgentState::Running || (has_finished && is_same_job) {
            return Ok(Some(earlier));
        }
        if earlier.collect(has_finished)? && has_finished && !checkpoint::any(out) {
            return Err(Error::Usage(format!(
                "{name}: downloaded the finished job, which had other options or input files and has no checkpoint to \
                 resume from; to train again, choose another directory with --out"
            )));
        }
        Ok(None)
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
        check_reachable_paths(&job, &run)?;
        let files: Vec<&Path> =
            job.run_file().into_iter().chain(out.filter(|out| job.resume && out.exists())).collect();
        let layout = Layout::new(&local_paths(&job, &run))?;
        if let Some(out) =
            out.filter(|out| job.resume && !checkpoint::any(out) && !out.join("model.json").exists())
        {
            log_line(&format!(
                "dunlin: warning: {} has no checkpoint, so the run starts from scratch",
                out.display()
            ));
        }
        let agent = AgentConfig {
            arguments: remote_arguments(&job, &run, &layout),
            working_directory: layout.on_host(Path::new(".")),
            origin: Origin {
                working_directory: layout.working_directory.clone(),
                train: run.train.clone(),
                test: run.test.clone(),
                vocabulary: run.read.vocabulary.clone(),
            },
            run_dir: out.map(|out| layout.on_host(out)),
            run_url: job.out.clone().filter(|_| out.is_none()),
            // A rank can join only through a checkpoint, and the log of `--log-order` cannot be continued.
            restarts: job.is_elastic && job.out.is_some() && run.log_order.is_none(),
            ..AgentConfig::default()
        };
        let mut deployment = Deployment::new(self.members, &self.options)?;
        deployment.files = files.iter().map(|file| layout.below_root(file)).collect();
        deployment.data = data.iter().map(|file| layout.below_root(file)).collect();
        deployment.root = layout.root;
        let machines = plural(deployment.hosts(&self.options.ssh).len(), "machine");
        log_line(&format!("dunlin: uploading {} to {machines}", describe_upload(&data, &self.options)?));
        let record = JobRecord {
            format: record::FORMAT,
            input_version: job.input_version(&run, &data),
            job,
            deployment,
            agent,
            has_custom_ssh: self.options.ssh != Ssh::default(),
        };
        Job::start(record, self.options.ssh)
    }
}

/// Describes the upload of the executable and `data`, for the log.
fn describe_upload(data: &[PathBuf], options: &RemoteOptions) -> Result<String> {
    let bytes = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.len());
    let size = |files: &[PathBuf]| format_bytes(files.iter().map(bytes).sum::<u64>() as f64);
    let program = match options.remote_program {
        Some(_) => "the job".into(),
        None => format!("the executable ({})", size(&[current_executable()?])),
    };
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
    // holds the data.
    if out.file_name().is_none() {
        return Err(Error::Usage(format!(
            "--out {}: with --hosts, the path must end in a directory name, such as {}",
            out.display(),
            out.join("run").display()
        )));
    }
    check_directory("--out", out)?;
    if contains_run(out) { Ok(()) } else { check_no_foreign_files(out, run) }
}

/// Rejects input that the hosts would never get, and output that would never be downloaded.
fn check_reachable_paths(job: &RemoteJob, run: &Run) -> Result<()> {
    if let Some(parent) = flag_value(&job.arguments, "--from")
        .filter(|parent| !is_remote(parent) && Path::new(parent).is_relative())
    {
        return Err(Error::Usage(format!(
            "--from {parent}: the parent is not uploaded to the hosts; give its URL, or its absolute path on a file \
             system that all hosts share"
        )));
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

/// Returns the local paths and patterns of `run` that refer to uploaded or downloaded files, as the user wrote them.
fn local_paths<'a>(job: &'a RemoteJob, run: &'a Run) -> Vec<&'a Path> {
    let sources = run.train.lines().chain(run.test.iter().flat_map(|test| test.lines()));
    let mut paths: Vec<&Path> =
        sources.filter(|source| !is_stdin_or_builtin(source)).map(Path::new).collect();
    paths.extend(run.read.vocabulary.as_deref().into_iter().chain(job.run_file()).chain(job.local_out()));
    paths.extend(
        run.log_order.as_deref().filter(|log| job.local_out().is_some_and(|out| log.starts_with(out))),
    );
    if let Pairing::File(pairs) = &run.read.pairing {
        paths.push(pairs);
    }
    paths.retain(|path| !is_remote(&path.to_string_lossy()));
    paths
}

/// Returns the arguments of `job` with paths that are valid on the hosts.
fn remote_arguments(job: &RemoteJob, run: &Run, layout: &Layout) -> Vec<String> {
    let mut arguments = job.arguments.clone();
    // Sources that only a run file or a resumed run names may have to be rewritten too.
    let vocabulary = run.read.vocabulary.as_deref().and_then(Path::to_str);
    for (flag, source) in
        [("--train", Some(&*run.train)), ("--test", run.test.as_deref()), ("--vocabulary", vocabulary)]
    {
        if flag_value(&arguments, flag).is_none() {
            arguments.extend(source.into_iter().flat_map(str::lines).map(|line| format!("{flag}={line}")));
        }
    }
    let paths = local_paths(job, run);
    let is_local = |value: &str| paths.iter().any(|path| path.as_os_str() == value);
    let rewrite = |argument: &String| {
        // A path in a setting stays as it is, because a resumed run must have the same settings.
        let start = argument.find('=').filter(|_| argument.starts_with("--")).map_or(0, |index| index + 1);
        match argument.split_at(start) {
            (flag, value) if is_local(value) => {
                format!("{flag}{}", layout.portable(Path::new(value)).display())
            }
            _ => argument.clone(),
        }
    };
    arguments.iter().map(rewrite).collect()
}
