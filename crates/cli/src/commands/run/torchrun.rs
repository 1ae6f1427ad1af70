//! The flags that `dunlin run` shares with torchrun.

use dunlin::{Error, Result};
use dunlin_runtime::console::log_line;
use dunlin_runtime::launcher::local::{LocalLauncher, NodeRendezvous, StreamSelection};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// torchrun's default ports for its `static` and `c10d` rendezvous backends.
const STATIC_PORT: u16 = 29500;
const C10D_PORT: u16 = 29400;
const BACKENDS: [&str; 2] = ["static", "c10d"];

/// The layout of a job, its restart limit and its logs.
#[derive(Debug, Default, PartialEq, clap::Args)]
#[group(conflicts_with = "hosts")]
#[command(next_help_heading = "torchrun options (`_` may replace `-`)")]
pub(super) struct TorchrunArgs {
    /// Number of machines, or MIN:MAX with `c10d`. Run the same command on each [default: 1]
    #[arg(long, value_name = "NODES", value_parser = parse_nodes)]
    nnodes: Option<(usize, usize)>,
    /// Index of this machine, from 0. Optional with `c10d` [default: 0]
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
    /// `static`: each machine has a --node-rank and the same -n. `c10d`: the machines meet at --rdzv-endpoint, which
    /// must be on one of them, and assign the ranks [default: static]
    #[arg(long, alias = "rdzv_backend", value_name = "NAME", value_parser = BACKENDS)]
    rdzv_backend: Option<String>,
    /// Overrides --master-addr and --master-port
    #[arg(long, alias = "rdzv_endpoint", value_name = "HOST[:PORT]", value_parser = parse_endpoint)]
    rdzv_endpoint: Option<(String, Option<u16>)>,
    /// The value of TORCHELASTIC_RUN_ID
    #[arg(long, alias = "rdzv_id", value_name = "ID")]
    rdzv_id: Option<String>,
    /// With `c10d`: `join_timeout=SECONDS,last_call_timeout=SECONDS,same_command=BOOL`. Other settings are ignored,
    /// with a warning
    #[arg(long, alias = "rdzv_conf", value_name = "SETTINGS")]
    rdzv_conf: Option<String>,
    /// With `c10d`: the value of MASTER_ADDR if this machine gets rank 0
    #[arg(long, alias = "local_addr", value_name = "HOST")]
    local_addr: Option<String>,
    /// Write the output of the ranks to files: 1 for stdout, 2 for stderr, 3 for both, or a value per local rank such as
    /// 0:1,1:3
    #[arg(short, long, value_name = "STREAMS")]
    redirects: Option<StreamSelection>,
    /// Like --redirects, but also print that output, with the local rank before each line
    #[arg(short, long, value_name = "STREAMS")]
    tee: Option<StreamSelection>,
    /// Directory for those files [default: the temporary directory]
    #[arg(long, alias = "log_dir", value_name = "DIR")]
    log_dir: Option<PathBuf>,
    /// Print the output of these local ranks only, such as 0,1
    #[arg(long, alias = "local_ranks_filter", value_name = "RANKS", value_parser = parse_ranks)]
    local_ranks_filter: Option<Box<[usize]>>,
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

/// Parses `N` or `MIN:MAX`, and returns both bounds.
fn parse_nodes(text: &str) -> std::result::Result<(usize, usize), &'static str> {
    let (min, max) = text.split_once(':').unwrap_or((text, text));
    match (min.parse(), max.parse()) {
        (Ok(min @ 1..), Ok(max @ ..=1000)) if min <= max => Ok((min, max)),
        _ => Err("expected a number from 1 to 1000, or a range such as 2:4"),
    }
}

fn parse_ranks(text: &str) -> std::result::Result<Box<[usize]>, &'static str> {
    text.split_terminator(',')
        .map(|rank| rank.trim().parse().map_err(|_| "expected local ranks such as 0,1"))
        .collect()
}

/// Applies the entries of `--rdzv-conf` that `rendezvous` supports, and warns about the others.
fn apply_rendezvous_settings(settings: &str, mut rendezvous: Option<&mut NodeRendezvous>) -> Result<()> {
    for entry in settings.split(',').filter(|entry| !entry.is_empty()) {
        let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
        let invalid =
            |expected| Error::Usage(format!("invalid value '{entry}' for --rdzv-conf: expected {expected}"));
        let seconds = || {
            let seconds: u32 = value.trim().parse().map_err(|_| invalid("whole seconds"))?;
            Ok::<_, Error>(Duration::from_secs(seconds.into()))
        };
        match (name.trim(), &mut rendezvous) {
            ("join_timeout", Some(rendezvous)) => rendezvous.join_timeout = seconds()?,
            ("last_call_timeout", Some(rendezvous)) => rendezvous.last_call_timeout = seconds()?,
            ("same_command", Some(rendezvous)) => {
                rendezvous.same_command = value.trim().parse().map_err(|_| invalid("true or false"))?;
            }
            _ => log_line(&format!("dunlin: warning: --rdzv-conf {entry} is ignored")),
        }
    }
    Ok(())
}

fn parse_endpoint(text: &str) -> std::result::Result<(String, Option<u16>), &'static str> {
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, Some(port.parse().map_err(|_| "expected a port from 0 to 65535")?)),
        None => (text, None),
    };
    // As in torchrun, an empty value stands for none.
    if host.is_empty() && !text.is_empty() {
        Err("expected HOST or HOST:PORT")
    } else {
        Ok((host.into(), port))
    }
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
        fill_from_environment(&mut self.redirects, "REDIRECTS", str::parse)?;
        fill_from_environment(&mut self.tee, "TEE", str::parse)?;
        fill_from_environment(&mut self.log_dir, "LOG_DIR", str::parse)?;
        fill_from_environment(&mut self.local_ranks_filter, "LOCAL_RANKS_FILTER", parse_ranks)?;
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
        fill_from_environment(&mut self.rdzv_conf, "RDZV_CONF", str::parse)?;
        fill_from_environment(&mut self.local_addr, "LOCAL_ADDR", str::parse)?;
        fill_from_environment(&mut self.rdzv_id, "RDZV_ID", str::parse)
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == TorchrunArgs::default()
    }

    /// Applies these flags to `launcher`.
    pub(super) fn configure(self, launcher: &mut LocalLauncher) -> Result<()> {
        let (min_nodes, nodes) = self.nnodes.unwrap_or((1, 1));
        let is_static = self.rdzv_backend.as_deref() != Some("c10d");
        if nodes > 1 && self.standalone {
            return Err(Error::Usage("--standalone runs on one machine; remove it or --nnodes".into()));
        }
        if min_nodes < nodes && is_static {
            return Err(Error::Usage(format!(
                "--nnodes {min_nodes}:{nodes}: a range needs --rdzv-backend c10d"
            )));
        }
        launcher.rendezvous = (nodes > 1 && !is_static).then(|| NodeRendezvous::new(min_nodes));
        apply_rendezvous_settings(&self.rdzv_conf.unwrap_or_default(), launcher.rendezvous.as_mut())?;
        if let Some(rendezvous) = &mut launcher.rendezvous {
            rendezvous.local_addr = self.local_addr;
        }
        if !self.standalone && (is_static || nodes > 1) {
            let (host, port) = match self.rdzv_endpoint.filter(|(host, _)| !host.is_empty()) {
                Some((host, port)) => {
                    (Some(host), port.or(Some(if is_static { STATIC_PORT } else { C10D_PORT })))
                }
                None => (self.master_addr, self.master_port.or((nodes > 1).then_some(STATIC_PORT))),
            };
            (launcher.master_addr, launcher.master_port) = (host, port.filter(|port| *port > 0));
        }
        (launcher.nodes, launcher.node_rank) = (nodes, self.node_rank);
        (launcher.run_id, launcher.role) = (self.rdzv_id, self.role);
        launcher.max_restarts = self.max_restarts.unwrap_or(0);
        // As in torchrun, this directory turns the other options for logs off.
        if self.log_dir.as_deref() != Some(Path::new("/dev/null")) {
            let logs = &mut launcher.logs;
            (logs.redirects, logs.tee) = (self.redirects.unwrap_or_default(), self.tee.unwrap_or_default());
            (logs.directory, logs.console_ranks) =
                (self.log_dir, self.local_ranks_filter.unwrap_or_default().into());
        }
        Ok(())
    }
}
