//! Checks remote hosts and the links between them before a run, and describes any problems.

use super::RemoteCluster;
use super::host::{Deployment, Member, RemoteHost};
use super::probe::{HostInfo, LinkInfo};
use super::shell::script_output;
use crate::console::log_line;
use dunlin::Result;
use dunlin::comm::rendezvous::processes::random_token;
use dunlin::comm::time::{Clock, sleep, unix_seconds};
use dunlin::util::humanize::format_bytes;
use dunlin_report::format::plural;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{BufRead, Write as _};
use std::process::{Child, ChildStdout};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// The time that a host has to report its resources, in seconds.
const PROBE_TIMEOUT: f64 = 30.0;
/// The additional time allowed per link, in seconds. It covers a peer that does not respond.
const LINK_TIMEOUT: f64 = 4.0;
/// The clock skew above which a host is reported, in seconds.
const MAX_CLOCK_SKEW: i64 = 5;
/// The free disk space below which a host is reported, in bytes.
const MIN_FREE_DISK: f64 = 1e9;
/// The factor by which a host's links must be slower than the median for it to be reported.
const SLOW_LINK_FACTOR: f64 = 2.5;

impl RemoteCluster {
    /// Probes all hosts and the links between them. Returns a text report and the number of problems in it.
    ///
    /// # Errors
    /// Returns an error if the probes cannot be started. An unreachable host is a problem in the report.
    pub fn diagnose(&self) -> Result<(String, usize)> {
        let hosts = Deployment::new(self.members.clone(), &self.options)?.hosts(&self.options.ssh);
        log_line(&format!("dunlin: checking {}", plural(hosts.len(), "machine")));
        Ok(probe_hosts(&hosts)?.report(&self.members))
    }
}

/// The results of all probes, keyed by rank.
#[derive(Default)]
struct ProbeResults {
    /// The errors of hosts that could not be probed, keyed by login.
    unreachable: BTreeMap<String, String>,
    hosts: BTreeMap<usize, HostInfo>,
    /// The offset of each host's clock from the local clock, in seconds.
    clock_skew: BTreeMap<usize, i64>,
    links: BTreeMap<usize, Vec<LinkInfo>>,
}

/// A probe process on a remote host.
struct Probe {
    rank: usize,
    login: String,
    child: Child,
    lines: Receiver<String>,
}

impl Probe {
    fn new(rank: usize, login: &str, mut child: Child) -> Probe {
        let (sender, lines) = channel();
        let read = move |stdout: ChildStdout| {
            script_output(stdout)
                .ok()?
                .lines()
                .map_while(std::result::Result::ok)
                .try_for_each(|line| sender.send(line).ok())
        };
        if let Some(stdout) = child.stdout.take() {
            std::thread::spawn(move || read(stdout));
        }
        Probe { rank, login: login.into(), child, lines }
    }

    /// Returns the probe's next message, waiting for up to `timeout` seconds.
    fn receive<T: DeserializeOwned>(&self, timeout: f64) -> Option<T> {
        let line = self.lines.recv_timeout(Duration::from_secs_f64(timeout.max(0.0))).ok()?;
        serde_json::from_str(&line).ok()
    }
}

/// Runs a probe on every host, which reports its resources and then measures its links.
fn probe_hosts(hosts: &[RemoteHost]) -> Result<ProbeResults> {
    let (mut results, token) = (ProbeResults::default(), random_token()?);
    let install_results = RemoteHost::in_parallel(hosts, |host| host.install(&token));
    let mut probes = Vec::new();
    for (host, result) in hosts.iter().zip(&install_results) {
        if let Err(error) = result {
            results.unreachable.insert(host.login.clone(), error.to_string());
            continue;
        }
        for rank in &host.ranks {
            probes.push(Probe::new(
                *rank,
                &host.login,
                host.spawn_program(&format!("doctor --probe {rank}"))?,
            ));
        }
    }
    results.collect(&mut probes);
    for Probe { mut child, .. } in probes {
        drop(child.stdin.take());
        let clock = Clock::start();
        while matches!(child.try_wait(), Ok(None)) && clock.now().seconds() < 1.0 {
            sleep(Duration::from_millis(5));
        }
        let _ = child.kill(); // fails only if it has exited
        let _ = child.wait();
    }
    let installed_hosts = hosts.iter().zip(&install_results).filter(|(_, result)| result.is_ok());
    installed_hosts.for_each(|(host, _)| drop(host.remove()));
    Ok(results)
}

impl ProbeResults {
    /// Collects the resources of all hosts, and then their link measurements.
    fn collect(&mut self, probes: &mut [Probe]) {
        let clock = Clock::start();
        for probe in &*probes {
            match probe.receive::<HostInfo>(PROBE_TIMEOUT - clock.now().seconds()) {
                Some(info) => {
                    self.clock_skew.insert(probe.rank, info.unix_time as i64 - unix_seconds() as i64);
                    self.hosts.insert(probe.rank, info);
                }
                None => {
                    let text = format!("{}: the probe on this host is not responding", probe.login);
                    self.unreachable.insert(probe.login.clone(), text);
                }
            }
        }
        let live_ranks: Vec<String> = self.hosts.keys().map(ToString::to_string).collect();
        for probe in &mut *probes {
            if let Some(stdin) = &mut probe.child.stdin {
                let _ = writeln!(stdin, "{}", live_ranks.join(" ")); // a probe that has exited is already reported
            }
        }
        let clock = Clock::start();
        for probe in probes.iter().filter(|probe| self.hosts.contains_key(&probe.rank)) {
            let timeout = LINK_TIMEOUT * live_ranks.len() as f64 + PROBE_TIMEOUT - clock.now().seconds();
            self.links.insert(probe.rank, probe.receive(timeout).unwrap_or_default());
        }
    }

    /// Returns the text report and the number of problems.
    fn report(&self, members: &[Member]) -> (String, usize) {
        let name = |rank: usize| &*members[rank].address;
        let width = members.iter().map(|member| member.address.len()).max().unwrap_or(0).max(7);
        let mut text = format!("{:width$}   CPU cores     memory  free disk  instructions\n", "machine");
        for (rank, info) in &self.hosts {
            let memory = info.memory.map_or("?".into(), format_bytes);
            let (cores, disk, isa) = (info.cores, info.free_disk.map_or("?".into(), format_bytes), &info.isa);
            let _ = writeln!(text, "{:width$}  {cores:>10}  {memory:>9}  {disk:>9}  {isa}", name(*rank));
        }
        let all_links: Vec<(usize, &LinkInfo)> =
            self.links.iter().flat_map(|(from, links)| links.iter().map(|link| (*from, link))).collect();
        let failed_links: Vec<(usize, &LinkInfo)> =
            all_links.iter().copied().filter(|(_, link)| link.failure.is_some()).collect();
        let working_links: Vec<(usize, &LinkInfo)> =
            all_links.into_iter().filter(|(_, link)| link.failure.is_none()).collect();
        let mut problems: Vec<String> = self.unreachable.values().cloned().collect();
        problems.extend(self.host_problems(members));
        for to in failed_links.iter().map(|(_, link)| link.to).collect::<BTreeSet<usize>>() {
            let failures: Vec<&(usize, &LinkInfo)> =
                failed_links.iter().filter(|(_, link)| link.to == to).collect();
            let (first, link) = failures[0];
            let subject = match failures.len() {
                1 => format!("{} cannot reach", name(*first)),
                count if count + 1 >= self.hosts.len() => "no host can reach".into(),
                count => format!("{} and {} more cannot reach", name(*first), count - 1),
            };
            if self.hosts.get(&to).is_some_and(|info| info.listen_error.is_none()) {
                problems.push(format!(
                    "{subject} {}: {}",
                    name(to),
                    link.failure.as_deref().unwrap_or_default()
                ));
            }
        }
        let (bandwidths, latencies) = (
            working_links.iter().map(|(_, link)| link.bandwidth),
            working_links.iter().map(|(_, link)| link.latency),
        );
        if let (Some(bandwidth), Some(latency)) = (median(bandwidths), median(latencies)) {
            let summary = format!("{}, {:.2} ms round trip", format_mbits(bandwidth), latency * 1e3);
            let _ = writeln!(text, "\nmedian link: {summary}");
            for rank in self.hosts.keys() {
                let host_links = working_links.iter().filter(|(from, link)| from == rank || link.to == *rank);
                if let Some(host_bandwidth) = median(host_links.map(|(_, link)| link.bandwidth))
                    .filter(|host_bandwidth| host_bandwidth * SLOW_LINK_FACTOR < bandwidth)
                {
                    problems.push(format!(
                        "{}: only {} to and from other hosts; it will slow down training",
                        name(*rank),
                        format_mbits(host_bandwidth)
                    ));
                }
            }
        }
        text.push('\n');
        match problems.len() {
            0 => text.push_str("no problems found"),
            _ => text += &problems.iter().map(|problem| format!("- {problem}\n")).collect::<String>(),
        }
        (text, problems.len())
    }

    /// Returns the problems of individual hosts.
    fn host_problems(&self, members: &[Member]) -> Vec<String> {
        let mut problems = Vec::new();
        for (rank, info) in &self.hosts {
            let name = &members[*rank].address;
            problems.extend(info.listen_error.as_ref().map(|reason| format!("{name}: {reason}")));
            let clock_skew = self.clock_skew.get(rank).copied().unwrap_or(0);
            if clock_skew.abs() > MAX_CLOCK_SKEW {
                let direction = if clock_skew > 0 { "ahead" } else { "behind" };
                problems.push(format!(
                    "{name}: its clock is {} s {direction}; timestamps in reports will be inconsistent",
                    clock_skew.abs()
                ));
            }
            if let Some(free_disk) = info.free_disk.filter(|bytes| *bytes < MIN_FREE_DISK) {
                problems.push(format!(
                    "{name}: only {} of disk space is free for the executable and data",
                    format_bytes(free_disk)
                ));
            }
        }
        problems
    }
}

/// Returns the median.
fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

fn format_mbits(bandwidth: f64) -> String {
    format!("{:.0} Mbit/s", bandwidth * 8.0 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_free_disk_space_is_not_a_problem() {
        let members = [Member { login: "a".into(), address: "a:7000".into() }];
        for (free_disk, expected_problems) in [(None, 0), (Some(0.0), 1), (Some(MIN_FREE_DISK), 0)] {
            let hosts = BTreeMap::from([(0, HostInfo { free_disk, ..HostInfo::default() })]);
            let (text, problems) = ProbeResults { hosts, ..ProbeResults::default() }.report(&members);
            assert_eq!(problems, expected_problems, "{text}");
        }
    }
}
