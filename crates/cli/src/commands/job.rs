//! `dunlin job`: manages a job that `dunlin run --hosts` started.

use super::run::{exit_with, resolve_train_arguments};
use dunlin::Result;
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::launcher::ssh::{self, Job, Ssh};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  dunlin run --hosts hosts.txt --detach -- train mf --train ratings.csv --out run
  dunlin job logs run --follow
  dunlin job fetch run")]
pub(crate) struct JobCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show the state of the job on each host
    Status {
        #[command(flatten)]
        target: Target,
        /// Print the status as a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Print the job's output
    Logs {
        #[command(flatten)]
        target: Target,
        /// Keep printing until the job ends. Ctrl-C does not stop the job
        #[arg(short, long)]
        follow: bool,
        /// Print the failures of the ranks on this host instead
        #[arg(long, value_name = "HOST")]
        host: Option<String>,
    },
    /// Follow the job as `dunlin run` does, and download its result. Ctrl-C stops the job
    Attach(Target),
    /// Stop the job with a checkpoint
    Stop(Target),
    /// Download the result and delete the job from its hosts, or download the latest checkpoint if it is running
    Fetch(Target),
    /// Internal: handle a launcher's request on a host
    #[command(hide = true)]
    Agent { request: String },
}

#[derive(Debug, clap::Args)]
struct Target {
    /// The job's --out
    #[arg(value_name = "DIR")]
    out: PathBuf,
    /// The command that logs in to a host, if the job was started with one
    #[arg(long, value_name = "COMMAND", value_parser = Ssh::parse)]
    ssh: Option<Ssh>,
}

impl Target {
    fn open(&self) -> Result<Job> {
        Job::open(&self.out, self.ssh.clone())
    }
}

impl JobCommand {
    pub(crate) fn run(self) -> Result<()> {
        match self.action {
            Action::Status { target, json: true } => print_line(&serde_json::json!(target.open()?.status())),
            Action::Status { target, json: false } => print_line(&target.open()?.status()),
            Action::Logs { target, follow, host } => target.open()?.print_log(host.as_deref(), follow),
            Action::Attach(target) => exit_with(target.open()?.attach(&resolve_train_arguments)?),
            Action::Stop(target) => {
                target.open()?.stop()?;
                let out = target.out.display();
                log_line(&format!("dunlin: the job has ended; download it with `dunlin job fetch {out}`"));
                Ok(())
            }
            Action::Fetch(target) => print_line(&target.open()?.fetch()?),
            Action::Agent { request } => ssh::run_agent(&request),
        }
    }
}
