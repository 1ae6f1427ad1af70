//! Parses `--cluster` and builds the corresponding cluster backend.

pub use crate::election::Coordinator;

use crate::control::RunControl;
use crate::election::DEFAULT_PORT;
use dunlin::comm::rendezvous::environment::{self, LauncherEnv};
use dunlin::comm::{self, Cluster, Hosts, Network, Processes, SimConfig, Stragglers};
use dunlin::data::distributed::Group;
use dunlin::loading::with_equal_ranks;
use dunlin::train::JOINING;
use dunlin::util::humanize::did_you_mean;
use dunlin::{Error, Result};
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The cluster backend selected by `--cluster`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum ClusterSpec {
    /// Threads in this process.
    Threads,
    /// Child processes on this machine.
    Processes,
    /// The hosts listed in this file.
    Hosts(String),
    /// Hosts that join dynamically, with the rendezvous address (`host:port`) unless a coordinator provides
    /// it.
    Join(Option<String>),
    /// Processes started by an external launcher such as `srun` or `mpirun`.
    Env(LauncherEnv),
    /// The simulator, with the number of workers if it is given.
    Sim(Option<usize>),
}

/// The environment variable in which the Python package passes [`Hosts::with_call_number`] to `--cluster env`.
const CALL_VARIABLE: &str = "DUNLIN_CALL";
/// The rendezvous timeout for dynamic clusters, in seconds. It is long because such hosts are often started
/// one at a time.
const DYNAMIC_RENDEZVOUS_TIMEOUT: f64 = 3600.0;
/// The rendezvous timeout for processes started by a launcher, in seconds.
const LAUNCHER_RENDEZVOUS_TIMEOUT: f64 = 300.0;

/// Options that apply only to some cluster backends.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ClusterOptions {
    /// The simulated network, such as `1gbit,0.5ms`.
    pub network: Option<String>,
    /// The simulated stragglers, such as `0.1:5x`.
    pub stragglers: Option<String>,
    /// The rank of this process in a multi-host run.
    pub rank: Option<usize>,
    /// The shared secret that authenticates hosts.
    pub token: Option<String>,
    /// Whether to disable TLS between hosts.
    pub insecure: bool,
    /// The rendezvous timeout in seconds, if it overrides the default.
    pub rendezvous_timeout: Option<f64>,
    /// The minimum number of ranks needed to start, or to continue after a failure.
    pub min_ranks: Option<usize>,
    /// The service that elects the leader.
    pub coordinator: Option<Coordinator>,
    /// The heartbeat timeout in seconds, if it overrides the default.
    pub heartbeat_timeout: Option<f64>,
    /// The random seed of the simulator.
    pub seed: u64,
    /// Whether the run recovers from the failure of a rank.
    pub is_elastic: bool,
    /// Whether workers may join during training, which requires checkpoints to restart from.
    pub accepts_joins: bool,
}

impl ClusterSpec {
    /// Parses `threads`, `processes`, `hosts:FILE`, `join:HOST:PORT`, `env`, `sim` or `sim:N`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `text` is invalid, or if it is `env` and no launcher started this process.
    pub fn parse(text: &str) -> Result<ClusterSpec> {
        let invalid = || {
            let name = text.split(':').next().unwrap_or_default();
            let suggestion = did_you_mean(name, &["threads", "processes", "hosts", "join", "env", "sim"]);
            Error::Usage(format!(
                "invalid value '{text}' for --cluster{suggestion} (expected threads, processes, hosts:FILE, \
                 join:HOST:PORT, env or sim:WORKERS)"
            ))
        };
        match text.split_once(':').map_or((text, None), |(name, rest)| (name, Some(rest))) {
            ("threads", None) => Ok(ClusterSpec::Threads),
            ("processes", None) => Ok(ClusterSpec::Processes),
            ("hosts", Some(file)) if !file.is_empty() => Ok(ClusterSpec::Hosts(file.into())),
            ("join", Some(address)) => {
                rendezvous_address(address).map(|address| ClusterSpec::Join(Some(address)))
            }
            ("join", None) => Ok(ClusterSpec::Join(None)),
            ("env", None) => {
                match environment::from_env()
                    .map_err(|text| Error::Usage(format!("--cluster env: {text}")))?
                {
                    Some(launcher) => Ok(ClusterSpec::Env(launcher)),
                    None => Err(Error::Usage(
                        "--cluster env: no launcher detected; set both RANK and WORLD_SIZE, or use srun or \
                     mpirun. `dunlin run -n 4 -- COMMAND` starts four local ranks"
                            .into(),
                    )),
                }
            }
            ("sim", None) => Ok(ClusterSpec::Sim(None)),
            ("sim", Some(ranks)) => {
                ranks.parse().map(|ranks| ClusterSpec::Sim(Some(ranks))).map_err(|_| invalid())
            }
            _ => Err(invalid()),
        }
    }

    /// Returns the number of workers if the backend determines it, given that `servers` ranks are dedicated
    /// servers.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the host file is invalid or no rank is left to be a worker.
    pub fn workers(&self, servers: usize) -> Result<Option<usize>> {
        match self {
            ClusterSpec::Sim(workers) => Ok(*workers),
            ClusterSpec::Hosts(file) => {
                let ranks = read_addresses(file)?.len();
                count_workers(ranks, servers, &format!("{file}: {ranks} hosts"))
            }
            ClusterSpec::Env(LauncherEnv { ranks, by: launcher, .. }) => {
                count_workers(*ranks, servers, &format!("{launcher}: {ranks} ranks"))
            }
            ClusterSpec::Threads | ClusterSpec::Processes | ClusterSpec::Join(_) => Ok(None),
        }
    }

    /// Returns whether each rank is started separately and loads its own data.
    pub fn is_multi_host(&self) -> bool {
        matches!(self, ClusterSpec::Hosts(_) | ClusterSpec::Join(_) | ClusterSpec::Env(_))
    }

    /// Runs `body` with the ranks of a host file or a launcher, each of which runs the command `name`. There is no recovery,
    /// so an error, a failure or a `stall_timeout` without progress on any rank ends all.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] for another backend, the error of the rendezvous, or the first error of any rank.
    pub fn run_on_ranks(
        &self,
        name: &str,
        options: &ClusterOptions,
        stall_timeout: Duration,
        body: impl FnOnce(Group) -> Result<()>,
    ) -> Result<()> {
        let ranks = self.workers(0)?.filter(|_| self.is_multi_host());
        let cluster =
            ranks.map(|ranks| self.build_cluster(ranks, options, &RunControl::current())).transpose()?;
        let Some(Cluster::Hosts(hosts)) = cluster else {
            return Err(Error::Usage(format!(
                "--cluster: `dunlin {name}` supports env and hosts:FILE; on one machine, use --workers"
            )));
        };
        let outcome = hosts.run_closure(name, |comm| {
            comm.waits.stall_timeout = stall_timeout;
            match with_equal_ranks(comm, &format!("running {name}"), body) {
                // The reader of the output needs no more of it, so all ranks can end successfully.
                Err(Error::Io { source, .. }) if source.kind() == ErrorKind::BrokenPipe => {
                    Err(comm::Error::Failed { status: 0, text: "the output was closed".into() })
                }
                result => result.map_err(Into::into).and_then(|()| comm.barrier()), // Wait for the output of rank 0.
            }
        });
        outcome.or_else(|error| if error.status() == 0 { Ok(()) } else { Err(error.into()) })
    }

    /// Builds a cluster of `ranks` ranks whose leader is not elected.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the options or the host file are invalid for this backend.
    pub(crate) fn build_cluster(
        &self,
        ranks: usize,
        options: &ClusterOptions,
        control: &Arc<RunControl>,
    ) -> Result<Cluster> {
        let is_simulated = matches!(self, ClusterSpec::Sim(_));
        if !is_simulated && (options.network.is_some() || options.stragglers.is_some()) {
            return Err(Error::Usage(
                "--net and --stragglers require a simulated cluster; add --cluster sim:N".into(),
            ));
        }
        Ok(match self {
            ClusterSpec::Threads => Cluster::Threads(ranks),
            ClusterSpec::Processes => {
                let mut processes = Processes { goes_on: options.is_elastic, ..Processes::new(ranks) };
                if let Some(seconds) = options.heartbeat_timeout {
                    processes = processes.with_heartbeat_timeout(Duration::from_secs_f64(seconds));
                }
                Cluster::Processes(processes)
            }
            ClusterSpec::Hosts(file) => options.configure_hosts(Hosts::new(read_addresses(file)?), control),
            ClusterSpec::Join(Some(address)) if options.coordinator.is_none() => {
                options.configure_dynamic_hosts(Hosts::dynamic(address.clone(), ranks), control)
            }
            ClusterSpec::Join(_) => {
                let text = "specify the leader with either join:HOST:PORT or --coordinator";
                return Err(Error::Usage(format!("--cluster join: {text}")));
            }
            ClusterSpec::Env(launcher) => {
                let (rank, join_timeout) =
                    (Some(launcher.rank), Duration::from_secs_f64(LAUNCHER_RENDEZVOUS_TIMEOUT));
                let mut hosts = Hosts::dynamic(launcher.address.clone(), ranks);
                if let Some(call) = std::env::var(CALL_VARIABLE).ok().and_then(|text| text.parse().ok()) {
                    hosts = hosts.with_call_number(call);
                }
                options.configure_hosts(Hosts { rank, patience: join_timeout, ..hosts }, control)
            }
            ClusterSpec::Sim(_) => {
                let mut config = SimConfig::new(ranks, options.seed);
                if let Some(network) = &options.network {
                    config.network =
                        Network::parse(network).map_err(|error| invalid_flag("--net", &error))?;
                }
                if let Some(stragglers) = &options.stragglers {
                    let parsed = Stragglers::parse(stragglers);
                    config.stragglers = parsed.map_err(|error| invalid_flag("--stragglers", &error))?;
                }
                Cluster::Sim(config)
            }
        })
    }
}

impl ClusterOptions {
    /// Applies these options to the `hosts` of `--cluster join`.
    pub(crate) fn configure_dynamic_hosts(&self, hosts: Hosts, control: &RunControl) -> Cluster {
        let join_timeout = Duration::from_secs_f64(DYNAMIC_RENDEZVOUS_TIMEOUT);
        self.configure_hosts(Hosts { patience: join_timeout, ..hosts }, control)
    }

    /// Applies these options to `hosts`.
    fn configure_hosts(&self, hosts: Hosts, control: &RunControl) -> Cluster {
        let on_join_request: Option<fn()> = Some(|| JOINING.store(true, Ordering::Relaxed));
        let join_timeout = self.rendezvous_timeout.or(self.min_ranks.map(|_| DYNAMIC_RENDEZVOUS_TIMEOUT));
        Cluster::Hosts(Hosts {
            rank: self.rank.or(hosts.rank),
            insecure: self.insecure,
            token: self.token.clone().unwrap_or_default(),
            waits: |status| RunControl::current().poll_rendezvous(status),
            return_within: Duration::from_secs_f64(control.timeouts.settle),
            patience: join_timeout.map_or(hosts.patience, Duration::from_secs_f64),
            lost_after: self.heartbeat_timeout.map_or(hosts.lost_after, Duration::from_secs_f64),
            goes_on: self.is_elastic,
            knocked: on_join_request.filter(|_| self.accepts_joins),
            least: self.min_ranks,
            ..hosts
        })
    }
}

/// Returns the number of `ranks` that are not servers. `description` describes the ranks in the error
/// message.
fn count_workers(ranks: usize, servers: usize, description: &str) -> Result<Option<usize>> {
    let no_workers =
        || Error::Usage(format!("{description} for {servers} servers leaves no worker; reduce --servers"));
    ranks.checked_sub(servers).filter(|workers| *workers > 0).map(Some).ok_or_else(no_workers)
}

/// Validates `HOST` or `HOST:PORT` and adds the default port if it is missing.
fn rendezvous_address(text: &str) -> Result<String> {
    let address = match text.rsplit_once(':') {
        Some((host, _)) if !host.ends_with(':') || host.starts_with('[') => text.to_string(),
        _ => format!("{text}:{DEFAULT_PORT}"),
    };
    let invalid = || {
        Error::Usage(format!(
            "--cluster join:{text}: expected join:HOST:PORT, the address that rank 0 listens on"
        ))
    };
    Hosts::parse("", &address)
        .ok()
        .and_then(|mut list| list.pop())
        .filter(|_| !text.is_empty())
        .ok_or_else(invalid)
}

fn invalid_flag(flag: &str, error: &comm::Error) -> Error {
    Error::Usage(format!("{flag}: {error}"))
}

/// Returns the addresses in a host file.
fn read_addresses(file: &str) -> Result<Vec<String>> {
    Hosts::parse(file, &read_host_file(file)?).map_err(|error| Error::Usage(error.to_string()))
}

/// Reads a host file in any encoding, and strips the quotes and empty trailing columns that spreadsheets add.
pub(crate) fn read_host_file(file: &str) -> Result<String> {
    let invalid = |reason: String| Error::Usage(format!("cannot read the host file {file}: {reason}"));
    let bytes = std::fs::read(file).map_err(|error| invalid(error.to_string()))?;
    let (text, _) = dunlin_text::decode(&bytes, None).map_err(invalid)?;
    let strip = |line: &str| line.replace('"', "").trim_end_matches([',', ';', '\t', ' ']).to_string();
    let lines: Vec<String> = text.lines().map(strip).collect();
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_file_accepts_other_encodings_and_quoting() {
        let dir = dunlin_os::temp_dir::TempDir::new("hosts").unwrap();
        let path = dir.path().join("hosts.txt");
        let name = path.to_string_lossy().into_owned();
        let text = "10.0.0.1:7000 # rank 0\r\n10.0.0.2:7000\r\n";
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [
            text.as_bytes().to_vec(),
            format!("\u{feff}{text}").into_bytes(),
            utf16,
            b"10.0.0.1:7000\r10.0.0.2:7000\r".to_vec(),
            b"\"10.0.0.1:7000\",\n\"10.0.0.2:7000\",\n,\n".to_vec(),
        ] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(read_addresses(&name).unwrap(), ["10.0.0.1:7000", "10.0.0.2:7000"]);
        }
    }
}
