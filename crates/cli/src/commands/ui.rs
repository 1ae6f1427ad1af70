//! `dunlin ui`: serves the live dashboard of one or more runs.

use dunlin::model::registry;
use dunlin::{Error, Result};
use dunlin_runtime::console::{log_line, print_line};
use dunlin_runtime::dashboard::Dashboard;
use dunlin_store::is_url;
use std::net::IpAddr;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin ui runs-out/first
  dunlin ui runs-out/*                          (compares the runs)
  dunlin ui s3://bucket/run --host 0.0.0.0 --token-file token.txt

Prometheus metrics are served at /metrics.")]
pub(crate) struct Ui {
    /// Run directories, or their URLs. A run may be active or finished, or start later
    #[arg(required = true, value_name = "RUN")]
    runs: Vec<PathBuf>,
    /// IP address to listen on. Any but a loopback address needs --token-file [default: 127.0.0.1]
    #[arg(long, value_name = "ADDRESS")]
    host: Option<IpAddr>,
    /// Port to listen on; 0 selects a free one [default: 8470, or a free port if that is in use]
    #[arg(long)]
    port: Option<u16>,
    /// File containing a secret of at least 16 characters that every request must present
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl Ui {
    pub(crate) fn run(self) -> Result<()> {
        check_directories(&self.runs)?;
        let dashboard = Dashboard::bind(&self.runs, self.host, self.port, self.token_file.as_deref())?;
        for run in self.runs.iter().filter(|run| !is_url(&run.to_string_lossy()) && !run.exists()) {
            log_line(&format!("dunlin: {} does not exist; waiting for a run to start there", run.display()));
        }
        print_line(&dashboard.url())?;
        log_line("dunlin: serving the dashboard; press Ctrl-C to stop");
        dashboard.serve();
        Ok(())
    }
}

/// The `--dashboard` flag of a launcher. It names the run directory, which only the launched program knows.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DashboardFlag {
    /// While COMMAND runs, serve the live page of `dunlin ui` on 127.0.0.1 for the run directory that it writes
    #[arg(long, value_name = "RUN")]
    dashboard: Option<PathBuf>,
}

impl DashboardFlag {
    /// Runs `launch`, and serves the dashboard in the meantime if it was requested.
    pub(crate) fn serve_during<T>(&self, launch: impl FnOnce() -> Result<T>) -> Result<T> {
        let runs = self.dashboard.as_slice();
        if runs.is_empty() {
            return launch();
        }
        check_directories(runs)?;
        bind_on_loopback(runs, None)?.serve_during(launch)
    }
}

/// Starts to listen for requests about `runs`, and logs the URL.
pub(crate) fn bind_on_loopback(runs: &[PathBuf], port: Option<u16>) -> Result<Dashboard> {
    let dashboard = Dashboard::bind(runs, None, port, None)?;
    log_line(&format!("dunlin: dashboard at {}", dashboard.url()));
    Ok(dashboard)
}

/// Rejects files and registries in place of `runs`.
pub(super) fn check_directories(runs: &[PathBuf]) -> Result<()> {
    for run in runs {
        let kind = match run.is_file() {
            true => "a file",
            false if run.is_dir() && registry::resolve(run)? != *run => "a model registry",
            false => continue,
        };
        return Err(Error::Usage(format!("{} is {kind}; pass the run directory", run.display())));
    }
    Ok(())
}
