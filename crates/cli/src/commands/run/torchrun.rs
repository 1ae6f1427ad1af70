//! The flags that `dunlin run` shares with torchrun.

use dunlin::{Error, Result};
use dunlin_runtime::console::log_line;
use dunlin_runtime::launcher::local::LocalLauncher;
use std::fmt::Display;

/// torchrun's default ports for its `static` and `c10d` rendezvous backends.
const STATIC_PORT: u16 = 29500;
const C10D_PORT: u16 = 29400;
const BACKENDS: [&str; 2] = ["static", "c10d"];

/// The layout of a job, and its restart limit.
#[derive(Debug, Default, PartialEq, clap::Args)]
#[group(conflicts_with = "hosts")]
#[command(next_help_heading = "torchrun options (`_` may replace `-`)")]
pub(super) struct TorchrunArgs {
    /// Number of machines. Run the same command on each, with its own --node-rank [default: 1]
    #[arg(long, value_name = "NODES", value_parser = parse_nodes)]
    nnodes: Option<usize>,
    /// Index of this machine, from 0 [default: 0]
    #[arg(long, alias = "node_rank", value_name = "INDEX")]
    node_rank: Option<usize>,
    /// Address of node 0 [default: 127.0.0.1]
    #[arg(long, alias = "master_addr", value_name = "HOST")]
    master_addr: Option<String>,
    /// Port of rank 0 [default: a free port, or 29500 with several nodes]
    #[arg(long, alias = "master_port", value_name = "PORT")]
    master_port: Option<u16>,
    /// Run on this machine alone, on a free port. Other addresses and ports are ignored
    #[arg(long)]
    standalone: bool,
    /// Restart all ranks after a failure that ends the job, at most this many times [default: 0]
    #[arg(long, alias = "max_restarts", value_name = "COUNT")]
    max_restarts: Option<u32>,
    /// `static` or `c10d`. Both use --node-rank, and node 0 must be the host of --rdzv-endpoint
    #[arg(long, alias = "rdzv_backend", value_name = "NAME", value_parser = BACKENDS)]
    rdzv_backend: Option<String>,
    /// Overrides --master-addr and --master-port
    #[arg(long, alias = "rdzv_endpoint", value_name = "HOST[:PORT]", value_parser = parse_endpoint)]
    rdzv_endpoint: Option<(String, Option<u16>)>,
    /// The value of TORCHELASTIC_RUN_ID
    #[arg(long, alias = "rdzv_id", value_name = "ID")]
    rdzv_id: Option<String>,
    /// Ignored, with a warning
    #[arg(long, alias = "rdzv_conf", value_name = "SETTINGS")]
    rdzv_conf: Option<String>,
    /// The value of ROLE_NAME [default: default]
    #[arg(long, value_name = "NAME")]
    role: Option<String>,
    /// Ignored: the ranks are checked every 10 ms
    #[arg(long, alias = "monitor_interval", hide = true)]
    monitor_interval: Option<f64>,
    /// Ignored: as in torchrun, it does not apply to scripts
    #[arg(long, alias = "start_method", hide = true)]
    start_method: Option<String>,
}

/// Parses `N`, or torchrun's `MIN:MAX` with equal bounds.
fn parse_nodes(text: &str) -> std::result::Result<usize, &'static str> {
    let (min, max) = text.split_once(':').unwrap_or((text, text));
    match (min.parse(), max.parse::<usize>()) {
        (Ok(min @ 1..=1000), Ok(max)) if min == max => Ok(min),
        (Ok(min), Ok(max)) if min < max => {
            Err("a range of nodes is not supported; give one number, and --min-workers to tolerate failures")
        }
        _ => Err("expected a number from 1 to 1000"),
    }
}

fn parse_endpoint(text: &str) -> std::result::Result<(String, Option<u16>), &'static str> {
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, Some(port.parse().map_err(|_| "expected a port from 0 to 65535")?)),
        None => (text, None),
    };
    if host.is_empty() { Err("expected HOST or HOST:PORT") } else { Ok((host.into(), port)) }
}

/// Gives an absent flag the value of the variable `PET_NAME`, as torchrun does. Kubeflow configures jobs in this way.
pub(super) fn fill_from_environment<T, E: Display>(
    flag: &mut Option<T>,
    name: &str,
    parse: impl Fn(&str) -> std::result::Result<T, E>,
) -> Result<()> {
    let value = std::env::var(format!("PET_{name}")).ok().filter(|value| flag.is_none() && !value.is_empty());
    if let Some(value) = value {
        let invalid = |error| Error::Usage(format!("invalid value '{value}' for PET_{name}: {error}"));
        *flag = Some(parse(&value).map_err(invalid)?);
    }
    Ok(())
}

impl TorchrunArgs {
    /// Completes these flags from torchrun's environment variables.
    pub(super) fn read_environment(&mut self) -> Result<()> {
        fill_from_environment(&mut self.max_restarts, "MAX_RESTARTS", str::parse)?;
        fill_from_environment(&mut self.role, "ROLE", str::parse)?;
        if self.standalone {
            return Ok(());
        }
        let parse_backend = |name: &str| match BACKENDS.contains(&name) {
            true => Ok(name.to_string()),
            false => Err("expected static or c10d"),
        };
        fill_from_environment(&mut self.nnodes, "NNODES", parse_nodes)?;
        fill_from_environment(&mut self.node_rank, "NODE_RANK", str::parse)?;
        fill_from_environment(&mut self.master_addr, "MASTER_ADDR", str::parse)?;
        fill_from_environment(&mut self.master_port, "MASTER_PORT", str::parse)?;
        fill_from_environment(&mut self.rdzv_backend, "RDZV_BACKEND", parse_backend)?;
        fill_from_environment(&mut self.rdzv_endpoint, "RDZV_ENDPOINT", parse_endpoint)?;
        fill_from_environment(&mut self.rdzv_id, "RDZV_ID", str::parse)
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == TorchrunArgs::default()
    }

    pub(super) fn nodes(&self) -> usize {
        self.nnodes.unwrap_or(1)
    }

    /// Applies these flags to `launcher`.
    pub(super) fn configure(self, launcher: &mut LocalLauncher) -> Result<()> {
        let (nodes, is_static) = (self.nodes(), self.rdzv_backend.as_deref() != Some("c10d"));
        if nodes > 1 && self.standalone {
            return Err(Error::Usage(format!(
                "--standalone runs on one machine; remove it or --nnodes {nodes}"
            )));
        }
        if nodes > 1 && !is_static && self.node_rank.is_none() {
            let text = "--rdzv-backend c10d: node ranks are not assigned automatically; pass --node-rank on \
                        each node, with 0 on the host of --rdzv-endpoint";
            return Err(Error::Usage(text.into()));
        }
        if let Some(settings) = self.rdzv_conf.filter(|settings| !settings.is_empty()) {
            log_line(&format!("dunlin: warning: --rdzv-conf {settings} is ignored"));
        }
        if !self.standalone && (is_static || nodes > 1) {
            let (host, port) = match self.rdzv_endpoint {
                Some((host, port)) => {
                    (Some(host), port.or(Some(if is_static { STATIC_PORT } else { C10D_PORT })))
                }
                None => (self.master_addr, self.master_port.or((nodes > 1).then_some(STATIC_PORT))),
            };
            (launcher.master_addr, launcher.master_port) = (host, port.filter(|port| *port > 0));
        }
        (launcher.nodes, launcher.node_rank) = (nodes, self.node_rank.unwrap_or(0));
        (launcher.run_id, launcher.role) = (self.rdzv_id, self.role);
        launcher.max_restarts = self.max_restarts.unwrap_or(0);
        Ok(())
    }
}
