//! `dunlin ui`: serves the live dashboard of one or more runs.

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
        if let Some(file) = self.runs.iter().find(|run| run.is_file()) {
            return Err(Error::Usage(format!("{} is a file; pass the run directory", file.display())));
        }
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
