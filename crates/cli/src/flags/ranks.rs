//! The options with which `predict`, `eval` and `recommend` run on several machines.

use super::validation::read_token;
use dunlin::data::Notes;
use dunlin::data::distributed::Group;
use dunlin::model::check_same;
use dunlin::{Error, Result};
use dunlin_runtime::cluster::{ClusterOptions, ClusterSpec};
use dunlin_runtime::console::log_line;
use dunlin_runtime::train::log_data_warnings;
use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

/// The default stall timeout. It is long because a rank reports no progress while it loads the model or the seen items.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);

/// The processes that divide the work.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Several machines")]
pub(crate) struct RankArgs {
    /// Divide the work among processes that all run this command: `env` for those of a launcher such as srun, or
    /// `hosts:FILE`. Rank 0 writes the output
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// Rank of this process, as a zero-based line of the host file [default: the first free local address]
    #[arg(long, requires = "cluster")]
    rank: Option<usize>,
    /// File containing the secret that the processes share [default: $DUNLIN_TOKEN]
    #[arg(long, value_name = "FILE", requires = "cluster")]
    token_file: Option<PathBuf>,
    /// Disable TLS, which is otherwise used for all connections beyond loopback
    #[arg(long, requires = "cluster")]
    insecure: bool,
    /// Timeout for waiting on another rank, in seconds [default: 3600; for the rendezvous 30, or 300 with `env`]
    #[arg(long, value_name = "SECONDS", requires = "cluster", value_parser = clap::value_parser!(u32).range(1..))]
    stall_timeout: Option<u32>,
}

impl RankArgs {
    /// Runs `body`, which is the command `name`, in the group of all ranks. They must have equal values of the named `options`, and
    /// cannot share standard input as one of the `inputs`.
    pub(crate) fn run(
        &self,
        name: &str,
        options: &[(&str, &dyn Debug)],
        inputs: &[String],
        body: impl FnOnce(Group) -> Result<()>,
    ) -> Result<()> {
        let Some(cluster) = &self.cluster else {
            if std::env::var("RANK").is_ok_and(|rank| rank == "1") {
                log_line(
                    "dunlin: warning: each rank processes the whole input; add --cluster env to divide it",
                );
            }
            return body(Group::single());
        };
        let cluster = ClusterSpec::parse(cluster)?;
        if self.rank.is_some() && !matches!(cluster, ClusterSpec::Hosts(_)) {
            return Err(Error::Usage("--rank requires --cluster hosts:FILE".into()));
        }
        if inputs.iter().any(|input| ["-", "/dev/stdin"].contains(&input.as_str())) {
            return Err(Error::Usage("standard input cannot be read by several ranks; name a file".into()));
        }
        let mut settings = ClusterOptions::default();
        (settings.rank, settings.insecure) = (self.rank, self.insecure);
        settings.token = read_token(None, self.token_file.as_deref())?;
        settings.rendezvous_timeout = self.stall_timeout.map(f64::from);
        let stall_timeout = settings.rendezvous_timeout.map_or(STALL_TIMEOUT, Duration::from_secs_f64);
        cluster.run_on_ranks(name, &settings, stall_timeout, |group| {
            options.iter().try_for_each(|(name, value)| check_same(group, name, &format!("{value:?}")))?;
            body(group)
        })
    }
}

/// Logs a line that all ranks of `group` have.
pub(crate) fn log_on_rank_0(group: Group, line: &str) {
    if group.rank() == 0 {
        log_line(line);
    }
}

/// Logs the warnings in the `notes` on `source`, which are complete only on rank 0 of `group`.
pub(crate) fn log_notes_on_rank_0(group: Group, source: &str, notes: &Notes) {
    if group.rank() == 0 {
        log_data_warnings(source, notes);
    }
}
