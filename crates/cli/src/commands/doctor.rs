//! `dunlin doctor`: checks hosts, or the handling of preemption notices, before a run.

use crate::flags::RemoteArgs;
use dunlin::{Error, Result};
use dunlin_report::format::plural;
use dunlin_runtime::console::print_line;
use dunlin_runtime::launcher::ssh::{self, RemoteCluster};
use dunlin_runtime::preemption::{NoticeSource, simulate_notice};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  dunlin doctor --hosts hosts.txt
  dunlin doctor --notice aws

The host file is the same as for `dunlin run`. The executable is uploaded to every host, where it is cached for later runs.
Each host then connects to all others on the listed ports.")]
pub(crate) struct Doctor {
    /// Host file with one worker per line
    #[arg(long, value_name = "FILE", required_unless_present_any = ["probe", "notice"])]
    hosts: Option<String>,
    /// Instead, test that a preemption notice is detected in time: aws, gcp, azure, kubernetes or slurm. The
    /// notice is simulated locally, without contacting the provider
    #[arg(long, value_name = "PROVIDER", conflicts_with = "hosts")]
    notice: Option<NoticeSource>,
    #[command(flatten)]
    remote: RemoteArgs,
    /// Internal: run the probe for this rank
    #[arg(long, hide = true)]
    probe: Option<usize>,
}

impl Doctor {
    pub(crate) fn run(self) -> Result<()> {
        if let Some(source) = &self.notice {
            return print_line(&simulate_notice(source)?);
        }
        let hosts = match (self.probe, &self.hosts) {
            (Some(rank), _) => return ssh::run_probe(rank),
            (None, hosts) => hosts.as_deref().unwrap_or_default(),
        };
        let (text, problems) = RemoteCluster::read(hosts, self.remote.options())?.diagnose()?;
        print_line(&text.trim_end())?;
        match problems {
            0 => Ok(()),
            count => Err(Error::Usage(format!(
                "found {} with these machines; see above",
                plural(count, "problem")
            ))),
        }
    }
}
