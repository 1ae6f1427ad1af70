//! From the words of `--cluster` to a cluster.

use crate::console::note;
use crate::coordinator::Coordinator;
use crate::interrupt;
use dunlin::comm::launch::environment::{self, Started};
use dunlin::comm::time::Clock;
use dunlin::comm::{Awaited, Cluster, Hosts, Network, Processes, SimConfig, Stragglers};
use dunlin::train::JOINING;
use dunlin::words::did_you_mean;
use dunlin::{Error, Result};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Where the ranks are to live, as the user says it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Place {
    Threads,
    Processes,
    Hosts(String),
    /// On hosts that are on no list: `host:port` where all meet, unless a coordinator knows.
    Join(Option<String>),
    /// Wherever a launcher has started them.
    Env(Started),
    Sim(Option<usize>),
}

/// How long hosts that are on no list wait for each other, in seconds: people and clouds start them one by one.
const MEETING: f64 = 3600.0;
/// The same for those that a launcher starts.
const LAUNCHED: f64 = 300.0;
/// The port of `join:HOST`.
pub(crate) const PORT: u16 = 7000;

/// What only some kinds of cluster need.
#[derive(Clone, Debug, Default)]
pub(crate) struct Details {
    pub(crate) network: Option<String>,
    pub(crate) stragglers: Option<String>,
    pub(crate) rank: Option<usize>,
    pub(crate) token: Option<String>,
    pub(crate) insecure: bool,
    /// How long hosts wait for each other to join, in seconds, if it was given.
    pub(crate) patience: Option<f64>,
    /// How many ranks are enough to begin with, or to go on with after a loss, if it was given.
    pub(crate) least: Option<usize>,
    /// Who knows where rank 0 is.
    pub(crate) coordinator: Option<Coordinator>,
    /// After how many seconds of silence a host is lost, if it was given.
    pub(crate) lost_after: Option<f64>,
    pub(crate) seed: u64,
    /// True if a run goes on after the loss of a rank.
    pub(crate) is_elastic: bool,
    /// True if others may join it: there are checkpoints to go on from.
    pub(crate) takes_in: bool,
}

impl Place {
    /// `threads`, `processes`, `hosts:FILE`, `join:HOST:PORT`, `env`, `sim` or `sim:N`.
    pub(crate) fn parse(text: &str) -> Result<Place> {
        let wrong = || {
            let word = text.split(':').next().unwrap_or_default();
            let near = did_you_mean(word, &["threads", "processes", "hosts", "join", "env", "sim"]);
            Error::Usage(format!(
                "--cluster {text}{near} (there is threads, processes, hosts:FILE, join:HOST:PORT, env and sim:WORKERS)"
            ))
        };
        match text.split_once(':').map_or((text, None), |(word, rest)| (word, Some(rest))) {
            ("threads", None) => Ok(Place::Threads),
            ("processes", None) => Ok(Place::Processes),
            ("hosts", Some(file)) if !file.is_empty() => Ok(Place::Hosts(file.into())),
            ("join", Some(address)) => meeting_point(address).map(|address| Place::Join(Some(address))),
            ("join", None) => Ok(Place::Join(None)),
            ("env", None) => match environment::started().map_err(|text| Error::Usage(format!("--cluster env: {text}")))? {
                Some(started) => Ok(Place::Env(started)),
                None => Err(Error::Usage(
                    "--cluster env: no launcher has started this process: it takes both RANK and WORLD_SIZE, or what srun and mpirun \
                     set; `dunlin run -n 4 -- COMMAND` starts four here"
                        .into(),
                )),
            },
            ("sim", None) => Ok(Place::Sim(None)),
            ("sim", Some(ranks)) => ranks.parse().map(|ranks| Place::Sim(Some(ranks))).map_err(|_| wrong()),
            _ => Err(wrong()),
        }
    }

    /// The number of workers that the words imply, if they do.
    pub(crate) fn workers(&self, servers: usize) -> Result<Option<usize>> {
        match self {
            Place::Sim(workers) => Ok(*workers),
            Place::Hosts(file) => {
                let ranks = addresses(file)?.len();
                beside(ranks, servers, &format!("{file}: {ranks} hosts"))
            }
            Place::Env(Started { ranks, by, .. }) => beside(*ranks, servers, &format!("{by}: {ranks} ranks")),
            Place::Threads | Place::Processes | Place::Join(_) => Ok(None),
        }
    }

    /// True if every rank is started by somebody, and reads the data for itself.
    pub(crate) fn is_on_hosts(&self) -> bool {
        matches!(self, Place::Hosts(_) | Place::Join(_) | Place::Env(_))
    }

    /// The cluster for `ranks` ranks.
    pub(crate) fn cluster(&self, ranks: usize, details: &Details) -> Result<Cluster> {
        let simulated = matches!(self, Place::Sim(_));
        if !simulated && (details.network.is_some() || details.stragglers.is_some()) {
            return Err(Error::Usage(
                "--net and --stragglers describe a simulated cluster: --cluster sim:N".into(),
            ));
        }
        Ok(match self {
            Place::Threads => Cluster::Threads(ranks),
            Place::Processes => {
                Cluster::Processes(Processes { goes_on: details.is_elastic, ..Processes::new(ranks) })
            }
            Place::Hosts(file) => details.hosts(Hosts::new(addresses(file)?)),
            Place::Join(address) => {
                let (address, chair) = match (address, &details.coordinator) {
                    (Some(address), None) => (address.clone(), None),
                    (None, Some(coordinator)) => {
                        (format!("{}:{PORT}", coordinator.host()), Some(coordinator.chair()))
                    }
                    _ => {
                        let text = "give either join:HOST:PORT or --coordinator, which knows where rank 0 is";
                        return Err(Error::Usage(format!("--cluster join: {text}")));
                    }
                };
                let patience = Duration::from_secs_f64(MEETING);
                details.hosts(Hosts { patience, chair, ..Hosts::meet(address, ranks) })
            }
            Place::Env(started) => {
                let (rank, patience) = (Some(started.rank), Duration::from_secs_f64(LAUNCHED));
                details.hosts(Hosts { rank, patience, ..Hosts::meet(started.address.clone(), ranks) })
            }
            Place::Sim(_) => {
                let mut config = SimConfig::new(ranks, details.seed);
                if let Some(network) = &details.network {
                    config.network = Network::parse(network).map_err(|error| wrong("--net", &error))?;
                }
                if let Some(stragglers) = &details.stragglers {
                    let parsed = Stragglers::parse(stragglers);
                    config.stragglers = parsed.map_err(|error| wrong("--stragglers", &error))?;
                }
                Cluster::Sim(config)
            }
        })
    }
}

impl Details {
    /// `hosts` with all that is said here.
    fn hosts(&self, hosts: Hosts) -> Cluster {
        let knocked: Option<fn()> = Some(|| JOINING.store(true, Ordering::Relaxed));
        let patience = self.patience.or(self.least.map(|_| MEETING));
        Cluster::Hosts(Hosts {
            rank: self.rank.or(hosts.rank),
            insecure: self.insecure,
            token: self.token.clone().unwrap_or_default(),
            waits: is_interrupted_as_ranks_join,
            patience: patience.map_or(hosts.patience, Duration::from_secs_f64),
            lost_after: self.lost_after.map_or(hosts.lost_after, Duration::from_secs_f64),
            goes_on: self.is_elastic,
            knocked: knocked.filter(|_| self.takes_in),
            least: self.least,
            ..hosts
        })
    }
}

/// A wait for other ranks.
struct Wait {
    clock: Clock,
    /// When it began, and when it was asked about last.
    since: [f64; 2],
    /// What was told last.
    told: Option<Awaited>,
}

/// Also says what is waited for, if it takes a while, and on rank 0 again whenever somebody has come.
fn is_interrupted_as_ranks_join(awaited: Awaited) -> bool {
    static WAIT: Mutex<Option<Wait>> = Mutex::new(None);
    let mut wait = WAIT.lock().unwrap_or_else(PoisonError::into_inner);
    let wait = wait.get_or_insert_with(|| Wait { clock: Clock::start(), since: [0.0; 2], told: None });
    let now = wait.clock.now().seconds();
    if now - wait.since[1] > 3.0 {
        (wait.since[0], wait.told) = (now, None); // the run has gone on in between
    }
    wait.since[1] = now;
    if now - wait.since[0] > 2.0 && wait.told != Some(awaited) {
        wait.told = Some(awaited);
        let enough = |least: usize, most: usize| match least < most {
            true => format!("; {least} are enough"),
            false => String::new(),
        };
        note(&match awaited {
            Awaited::Others { here, least, most } => {
                let enough = enough(least, most);
                format!(
                    "dunlin: waiting for the other hosts to join: {here} of {most} ranks are here{enough}"
                )
            }
            Awaited::Beginning => "dunlin: waiting for the other hosts to join".into(),
            Awaited::Place => {
                "dunlin: all places are taken; waiting to stand in for a worker that is lost".into()
            }
        });
    }
    interrupt::is_asked()
}

/// How many of `ranks` work, if `servers` do not; `what` names them.
fn beside(ranks: usize, servers: usize, what: &str) -> Result<Option<usize>> {
    let few = || Error::Usage(format!("{what} for {servers} servers and no worker"));
    ranks.checked_sub(servers).filter(|workers| *workers > 0).map(Some).ok_or_else(few)
}

/// `HOST` or `HOST:PORT` with the port.
fn meeting_point(text: &str) -> Result<String> {
    let address = match text.rsplit_once(':') {
        Some((host, _)) if !host.ends_with(':') || host.starts_with('[') => text.to_string(),
        _ => format!("{text}:{PORT}"),
    };
    let wrong =
        || Error::Usage(format!("--cluster join:{text}: give join:HOST:PORT, where rank 0 is to listen"));
    Hosts::parse("", &address)
        .ok()
        .and_then(|mut list| list.pop())
        .filter(|_| !text.is_empty())
        .ok_or_else(wrong)
}

fn wrong(flag: &str, error: &dunlin::comm::Error) -> Error {
    Error::Usage(format!("{flag}: {error}"))
}

/// The addresses in `file`, whatever program wrote it: in any encoding, in quotes, with empty columns behind them.
fn addresses(file: &str) -> Result<Vec<String>> {
    Hosts::parse(file, &host_lines(file)?).map_err(|error| Error::Usage(error.to_string()))
}

/// The lines of a file of hosts, bare.
pub(crate) fn host_lines(file: &str) -> Result<String> {
    let wrong = |what: String| Error::Usage(format!("the list of hosts {file}: cannot read it: {what}"));
    let bytes = std::fs::read(file).map_err(|error| wrong(error.to_string()))?;
    let (text, _) = dunlin_text::decode(&bytes, None).map_err(wrong)?;
    let bare = |line: &str| line.replace('"', "").trim_end_matches([',', ';', '\t', ' ']).to_string();
    let lines: Vec<String> = text.lines().map(bare).collect();
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_hosts_may_come_from_any_program() {
        let path = std::env::temp_dir().join(format!("dunlin-hosts-{}.txt", std::process::id()));
        let name = path.to_string_lossy().into_owned();
        let plain = "10.0.0.1:7000 # rank 0\r\n10.0.0.2:7000\r\n";
        let wide: Vec<u8> = format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [
            plain.as_bytes().to_vec(),
            format!("\u{feff}{plain}").into_bytes(),
            wide,
            b"10.0.0.1:7000\r10.0.0.2:7000\r".to_vec(),
            b"\"10.0.0.1:7000\",\n\"10.0.0.2:7000\",\n,\n".to_vec(),
        ] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(addresses(&name).unwrap(), ["10.0.0.1:7000", "10.0.0.2:7000"]);
        }
        std::fs::remove_file(&path).unwrap();
    }
}
