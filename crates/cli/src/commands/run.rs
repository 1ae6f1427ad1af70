//! `dunlin run`: trains on remote hosts over SSH, or launches any command as several local ranks.

mod python;
mod torchrun;

use crate::commands::train::Train;
use crate::commands::ui::DashboardFlag;
use crate::flags::{RemoteArgs, TrainFlags};
use crate::one_line_message;
use clap::Parser;
use dunlin::run::Run;
use dunlin::{Error, Result};
use dunlin_runtime::console::log_line;
use dunlin_runtime::launcher::ssh::{RemoteCluster, RemoteJob};
use dunlin_runtime::launcher::{self, local::LocalLauncher};
use dunlin_runtime::preemption::NoticeSource;
use dunlin_runtime::train::differing_options;
use python::PythonArgs;
use torchrun::TorchrunArgs;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("backend").multiple(true).conflicts_with_all(["replace", "coordinator"]))]
#[command(after_help = "Examples:
  dunlin run --hosts hosts.txt -- train mf --train ratings.csv --out run
  dunlin run -n 4 -- python train.py
  dunlin run --nproc-per-node 8 --min-workers 4 --strategy diloco:100 ddp_script.py

hosts.txt has one worker per line: [USER@]HOST[:PORT], where HOST may be an SSH alias and PORT is for training traffic [default: 7000].
If the hosts reach each other at different addresses, write [USER@]HOST ADDRESS[:PORT]. Traffic between hosts is encrypted.")]
pub(crate) struct RunCommand {
    /// Host file with one worker per line; the first prints progress and writes the run directory
    #[arg(long, value_name = "FILE", conflicts_with = "dashboard")]
    hosts: Option<String>,
    /// With `--hosts`: return once the job has started. Manage it with `dunlin job`
    #[arg(long, requires = "hosts", conflicts_with = "ranks")]
    detach: bool,
    /// Launch this many local ranks instead, with torchrun's environment variables: a number, `cpu`, `gpu`,
    /// `xpu` or `auto`. By default, the first failure stops all ranks
    #[arg(short = 'n', long, value_name = "RANKS", conflicts_with = "hosts")]
    #[arg(visible_alias = "nproc-per-node", alias = "nproc_per_node")]
    ranks: Option<String>,
    /// With `-n`: continue after a failure as long as this many ranks remain on all nodes together [default: all]
    #[arg(long, visible_alias = "least", value_name = "RANKS", requires = "ranks")]
    min_workers: Option<usize>,
    /// With `--min-workers`: replace killed and evicted processes. With `dunlin.join`, the replacement joins at the next step
    #[arg(long, requires = "min_workers")]
    replace: bool,
    /// With `-n`: elect the leader of `dunlin.join` through this coordinator, so that rank 0 may fail like any
    /// other rank [default: $DUNLIN_COORDINATOR]
    #[arg(long, value_name = "URL", requires = "ranks", conflicts_with = "hosts")]
    coordinator: Option<String>,
    /// With `-n`: send SIGTERM to the ranks on a preemption notice from aws, gcp, azure, kubernetes or slurm
    #[arg(long, value_name = "PROVIDER", conflicts_with = "hosts")]
    notice: Option<NoticeSource>,
    /// Internal: run COMMAND as a child of the launcher with this process ID
    #[arg(long = "beneath", hide = true)]
    launcher_pid: Option<i32>,
    #[command(flatten)]
    dashboard: DashboardFlag,
    #[command(flatten)]
    remote: RemoteArgs,
    /// Command to run: `train` and its flags with --hosts, or any command or Python script with -n
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
    #[command(flatten)]
    python: PythonArgs,
    #[command(flatten)]
    torchrun: TorchrunArgs,
}

/// The arguments of a `train` command.
#[derive(Debug, Parser)]
struct TrainArguments {
    #[command(flatten)]
    train: Train,
}

impl RunCommand {
    pub(crate) fn run(self) -> Result<()> {
        if let Some(launcher_pid) = self.launcher_pid {
            return launcher::exec_child(launcher_pid, &self.command);
        }
        exit_with(match &self.hosts {
            Some(hosts) => self.run_on_hosts(hosts)?,
            None => {
                let (dashboard, launcher) = (self.dashboard.clone(), self.local_launcher()?);
                dashboard.serve_during(|| launcher.run())?
            }
        })
    }

    fn local_launcher(mut self) -> Result<LocalLauncher> {
        if self.command[0].starts_with('-') {
            return Err(Error::Usage(format!(
                "unsupported option '{}'; see --help for usage",
                self.command[0]
            )));
        }
        torchrun::fill_from_environment(&mut self.ranks, "NPROC_PER_NODE", str::parse)?;
        self.torchrun.read_environment()?;
        if self.ranks.is_none() && self.torchrun.is_empty() && !self.python.omits_interpreter(&self.command) {
            let text = "specify --hosts FILE to run on remote hosts, or -n RANKS to run locally";
            return Err(Error::Usage(text.into()));
        }
        let mut command = self.python.add_interpreter(self.command);
        let ranks = python::count_ranks(self.ranks.as_deref().unwrap_or("1"), &command)?;
        if self.python.uses_backend() {
            self.python.add_backend(&mut command, self.min_workers)?;
        }
        let mut launcher = LocalLauncher::new(command, ranks);
        (launcher.min_ranks, launcher.uses_backend) = (self.min_workers, self.python.uses_backend());
        (launcher.replaces, launcher.coordinator, launcher.notice) =
            (self.replace, self.coordinator, self.notice);
        self.torchrun.configure(&mut launcher)?;
        Ok(launcher)
    }

    /// Trains on the hosts in the file `hosts` and returns the exit code of rank 0.
    fn run_on_hosts(&self, hosts: &str) -> Result<i32> {
        if self.min_workers.is_some() || self.replace {
            log_line(
                "dunlin: warning: --min-workers and --replace before `--` apply only to -n, and are ignored with --hosts",
            );
        }
        let mut arguments = self.command[usize::from(self.command[0] == "dunlin")..].to_vec();
        let cluster = RemoteCluster::read(hosts, self.remote.options())?;
        launcher::add_run_file_output(&mut arguments, &resolve_train_arguments)?;
        let flags = parse_train_flags(&arguments)?;
        let mut job = RemoteJob::new(arguments);
        job.is_elastic = matches!(flags.elastic.as_deref(), None | Some("auto"));
        (job.out, job.resume) = (flags.out, flags.resume);
        cluster.train(job, self.detach, &resolve_train_arguments)
    }
}

/// Exits with the `code` of a child, which has already printed its error, unless that is 0.
pub(super) fn exit_with(code: i32) -> Result<()> {
    if code == 0 { Ok(()) } else { std::process::exit(code) }
}

/// Parses and validates a `train` command for remote hosts.
pub(super) fn resolve_train_arguments(arguments: &[String]) -> Result<Run> {
    check_locally(parse_train_flags(arguments)?)
}

/// Parses a `train` command and checks that it can run on remote hosts.
fn parse_train_flags(arguments: &[String]) -> Result<TrainFlags> {
    if arguments.first().is_none_or(|first| first != "train") {
        return Err(Error::Usage(format!(
            "cannot run `{}` on remote hosts; --hosts supports only `train`",
            arguments.join(" ")
        )));
    }
    let flags = TrainArguments::try_parse_from(arguments)
        .map_err(|error| Error::Usage(one_line_message(&error)))?
        .train
        .flags;
    let has_cluster_flag =
        [&flags.cluster, &flags.token, &flags.coordinator].iter().any(|argument| argument.is_some());
    if has_cluster_flag || flags.rank.is_some() || flags.token_file.is_some() {
        let text = "`dunlin run` sets --cluster, --rank and --token itself; remove them";
        return Err(Error::Usage(text.into()));
    }
    Ok(flags)
}

/// Validates `flags` on the local machine, before any host is contacted. The options that only apply to a
/// cluster of hosts are validated later, on the hosts.
fn check_locally(flags: TrainFlags) -> Result<Run> {
    let cluster = Some("threads".into());
    let local = TrainFlags {
        cluster,
        insecure: false,
        heartbeat_timeout: None,
        elastic: None,
        min_workers: None,
        ..flags
    };
    Ok(local.check()?.run)
}

/// Returns the options that a `train` command omits, and that it would take from the run in its `--out` if it were resumed.
/// Any error is left to the command itself.
pub(super) fn inherited_options(arguments: &[String]) -> Option<String> {
    let flags = parse_train_flags(arguments).ok().filter(|flags| !flags.resume)?.merged().ok()?;
    let saved = TrainFlags { resume: true, ..flags.clone() }.saved_run().ok()??;
    let resumed = TrainFlags { workers: Some(saved.workers), ..flags.clone() }.with_options_of(&saved);
    // The defaults of the lanes and blocks depend on the cluster, and a registry may have a newer parent.
    let resolve = |flags: TrainFlags| {
        let (lanes, blocks) = (flags.lanes.or(Some(saved.lanes)), flags.blocks.or(Some(saved.read.blocks)));
        let from = flags.from.as_ref().and(saved.parent()).map(|parent| parent.location.into());
        check_locally(TrainFlags { lanes, blocks, from, workers: Some(saved.workers), ..flags }).ok()
    };
    differing_options(&resolve(resumed)?, &resolve(flags)?)
}
