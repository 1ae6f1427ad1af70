//! Determines a node's position in its job. With a *rendezvous*, the launchers meet before each attempt, so they need no
//! node ranks and may start different numbers of ranks. Without one, each derives its position from its own options.

use super::LocalLauncher;
use super::peers::{Connections, Disconnected, PeerMonitor, RestartCause};
use crate::console::log_line;
use crate::launcher::process::find_ports;
use crate::timeouts::Timeouts;
use dunlin::comm::rendezvous::rejection_reason;
use dunlin::comm::time::{Clock, sleep};
use dunlin::comm::{self, Buffer, Hosts, Message};
use dunlin::table::io::checksum;
use dunlin::{Error, Result};
use dunlin_os::process::host_name;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// The limit on the ranks of one node.
pub(super) const MAX_LOCAL_RANKS: usize = 1000;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The heartbeat timeout between launchers. It is long because a false alarm costs a restart.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of a rendezvous of launchers. The defaults are those of torchrun's `c10d` backend.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeRendezvous {
    /// The number of nodes that an attempt needs.
    pub min_nodes: usize,
    /// The time that those nodes have to arrive.
    pub join_timeout: Duration,
    /// The time without an arrival after which an attempt starts with fewer than all nodes.
    pub last_call_timeout: Duration,
    /// The value of `MASTER_ADDR` if this node gets rank 0, or `None` for the address that it has in the rendezvous.
    pub local_addr: Option<String>,
    /// Whether all nodes must have the same command. That keeps the successive jobs at an endpoint apart.
    pub same_command: bool,
}

impl NodeRendezvous {
    /// Returns the default settings for at least `min_nodes`.
    pub fn new(min_nodes: usize) -> NodeRendezvous {
        let (join_timeout, last_call_timeout) = (Duration::from_secs(600), Duration::from_secs(30));
        NodeRendezvous { min_nodes, join_timeout, last_call_timeout, local_addr: None, same_command: true }
    }
}

/// The position of this node in one attempt.
#[derive(Debug, PartialEq)]
pub(super) struct Layout {
    /// The number of earlier attempts of the job, including those that this node has missed.
    pub(super) attempt: u32,
    pub(super) node_rank: usize,
    pub(super) nodes: usize,
    /// The global rank of local rank 0.
    pub(super) first_rank: usize,
    pub(super) world_size: usize,
    pub(super) master_addr: String,
    /// The port of `torch.distributed`.
    pub(super) master_port: u16,
    /// The port of `dunlin.join`, unless the ranks derive it from their environment.
    pub(super) dunlin_port: Option<u16>,
}

/// What a launcher knows about its attempt that has failed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct PreviousAttempt {
    /// The value of [`Layout::attempt`].
    pub(super) number: u32,
    pub(super) nodes: usize,
    /// Whether the failure has ended the job. Otherwise the ranks of other nodes may have tolerated it.
    pub(super) is_over: bool,
}

/// What a launcher tells the others in a rendezvous.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Node {
    requested_rank: Option<usize>,
    name: String,
    ranks: usize,
    /// The host and two free ports for rank 0, in case this node gets it.
    host: String,
    ports: [u16; 2],
    previous: Option<PreviousAttempt>,
    /// Whether the ranks handle failures themselves, so that other launchers must not restart them.
    has_recovery: bool,
}

impl LocalLauncher {
    /// Returns the layout of the next attempt, and the monitor of the other launchers after a rendezvous.
    /// `disconnected` comes from the monitor of the `previous` attempt.
    ///
    /// # Errors
    /// Returns [`Error::Interrupted`] if `should_stop` ends a rendezvous, or the error of that rendezvous.
    pub(super) fn find_layout(
        &self,
        previous: Option<PreviousAttempt>,
        disconnected: Option<Disconnected>,
        mut should_stop: impl FnMut() -> bool,
    ) -> Result<(Layout, Option<PeerMonitor>)> {
        // The second port is higher, because the workers of `dunlin.join` listen above it.
        let ports: [u16; 2] = find_ports()?;
        let Some(rendezvous) = self.rendezvous.clone() else {
            return Ok((self.static_layout(ports, previous), None));
        };
        let (launcher, (sender, receiver)) = (self.clone(), channel());
        let meet = move || drop(sender.send(launcher.meet(&rendezvous, ports, previous, disconnected)));
        std::thread::Builder::new().spawn(meet).map_err(Error::io("cannot start the rendezvous"))?;
        let (clock, mut log_after) = (Clock::start(), Some(Timeouts::from_env()?.rendezvous_log_delay));
        loop {
            match receiver.recv_timeout(Duration::from_millis(10)) {
                Ok(outcome) => return outcome.map(|(layout, peers)| (layout, Some(peers))),
                Err(RecvTimeoutError::Timeout) if !should_stop() => {}
                Err(_) => {
                    return Err(Error::Interrupted("interrupted while waiting for the other nodes".into()));
                }
            }
            if log_after.take_if(|seconds| clock.now().seconds() > *seconds).is_some() {
                log_line(&format!("dunlin: waiting for the other nodes at {}", self.endpoint()));
            }
        }
    }

    fn master_host(&self) -> &str {
        self.master_addr.as_deref().unwrap_or("127.0.0.1")
    }

    fn endpoint(&self) -> String {
        format!("{}:{}", self.master_host(), self.master_port.unwrap_or_default())
    }

    fn static_layout(&self, ports: [u16; 2], previous: Option<PreviousAttempt>) -> Layout {
        let (node_rank, master_port) = (self.node_rank.unwrap_or(0), self.master_port.unwrap_or(ports[0]));
        Layout {
            attempt: next_attempt(previous),
            node_rank,
            nodes: self.nodes,
            first_rank: node_rank * self.ranks,
            world_size: self.nodes * self.ranks,
            master_addr: self.master_host().into(),
            master_port,
            dunlin_port: (self.nodes == 1).then_some(ports[usize::from(ports[1] != master_port)]),
        }
    }

    /// Repeats the rendezvous until its nodes can start an attempt.
    fn meet(
        &self,
        rendezvous: &NodeRendezvous,
        ports: [u16; 2],
        previous: Option<PreviousAttempt>,
        disconnected: Option<Disconnected>,
    ) -> Result<(Layout, PeerMonitor)> {
        let (clock, endpoint) = (Clock::start(), self.endpoint());
        let remaining =
            || rendezvous.join_timeout.saturating_sub(Duration::from_secs(clock.now().seconds() as u64));
        let mut last_call = rendezvous.last_call_timeout;
        if disconnected.as_ref().is_some_and(|disconnected| disconnected.cause == Some(RestartCause::Arrival))
        {
            // A node that is still stopping its ranks would miss this rendezvous, and cause another restart.
            let stop_time = Duration::from_secs_f64(Timeouts::from_env()?.child_exit_grace);
            last_call = last_call.max(stop_time + 4 * RETRY_DELAY);
        }
        let mut hosts = disconnected.map_or_else(|| self.cluster(), |disconnected| disconnected.hosts);
        let mut last_obstacle = None;
        let (mut layout, connections) = loop {
            hosts = Hosts {
                least: Some(rendezvous.min_nodes),
                patience: if rendezvous.min_nodes < self.nodes {
                    remaining() + last_call
                } else {
                    remaining()
                },
                return_within: last_call,
                ..hosts.without_members()
            };
            let obstacle = match self.exchange(&hosts, rendezvous, ports, previous) {
                Ok((nodes, connections)) => {
                    let layout = assign_ranks(&nodes, connections.comm.rank())?;
                    match self.find_obstacle(&nodes, layout.world_size) {
                        Some(obstacle) => connections.comm.close().ok().map(|()| obstacle),
                        None => break (layout, connections),
                    }
                }
                Err(error) => explain_retry(error, previous.is_some(), &endpoint, last_obstacle.as_deref())?,
            };
            if let Some(obstacle) = obstacle.filter(|obstacle| Some(obstacle) != last_obstacle.as_ref()) {
                log_line(&format!("dunlin: waiting at {endpoint}: {}", last_obstacle.insert(obstacle)));
            }
            sleep(RETRY_DELAY);
            if remaining().is_zero() {
                let obstacle = last_obstacle.as_deref().unwrap_or("the connection to another node was lost");
                return Err(comm::Error::Launch(format!(
                    "the rendezvous at {endpoint} timed out: {obstacle}"
                ))
                .into());
            }
        };
        layout.dunlin_port = layout.dunlin_port.filter(|_| std::env::var_os("DUNLIN_PORT").is_none());
        let Layout { node_rank, nodes, world_size, .. } = layout;
        log_line(&format!(
            "dunlin: this is node {node_rank} of {nodes}, with {} of {world_size} ranks",
            self.ranks
        ));
        Ok((layout, PeerMonitor::start(connections)?))
    }

    /// Returns the reason why `nodes`, which have `world_size` ranks, must wait for more.
    fn find_obstacle(&self, nodes: &[Node], world_size: usize) -> Option<String> {
        if may_be_running(nodes) {
            return Some(
                "the job may still be running on other nodes, which a restart would duplicate".into(),
            );
        }
        let min_ranks =
            self.min_ranks.filter(|min_ranks| world_size < *min_ranks && nodes.len() < self.nodes)?;
        Some(format!("the nodes have {world_size} ranks, but --min-workers is {min_ranks}"))
    }

    /// Returns the cluster in which each launcher is one rank.
    fn cluster(&self) -> Hosts {
        let token = std::env::var("DUNLIN_TOKEN").unwrap_or_default();
        Hosts {
            insecure: token.is_empty(), // A plain `torch.distributed` job has no secret, and its own ports are open.
            token,
            lost_after: HEARTBEAT_TIMEOUT,
            goes_on: true,
            knocked: Some(|| {}), // A surplus node waits instead of being rejected.
            ..Hosts::dynamic(self.endpoint(), self.nodes)
        }
    }

    /// Returns the name that launchers need in order to meet. Rejected peers see it, so it has only a checksum of the command.
    fn job_name(&self, rendezvous: &NodeRendezvous) -> String {
        let id = format!("--rdzv-id {}", self.run_id.as_deref().unwrap_or("none"));
        let Some((program, arguments)) = self.command.split_first().filter(|_| rendezvous.same_command)
        else {
            return id;
        };
        // Machines may have the interpreter in different directories.
        let program = Path::new(program).file_name().unwrap_or_default().to_string_lossy();
        format!("{id}, command {}", checksum(format!("{program}\0{}", arguments.join("\0")).as_bytes()))
    }

    /// Returns all nodes of `hosts`, and the connections to them. The launcher that listens at the endpoint comes first.
    fn exchange(
        &self,
        hosts: &Hosts,
        rendezvous: &NodeRendezvous,
        ports: [u16; 2],
        previous: Option<PreviousAttempt>,
    ) -> comm::Result<(Vec<Node>, Connections)> {
        let job = self.job_name(rendezvous);
        let mut comm = hosts.open_job(&job)?;
        let own_index = comm.rank();
        let address =
            hosts.address_of(own_index).filter(|_| own_index > 0).unwrap_or_else(|| self.endpoint());
        let host = rendezvous.local_addr.as_deref().or(address.rsplit_once(':').map(|(host, _)| host));
        let node = Node {
            requested_rank: self.node_rank,
            name: host_name(),
            ranks: self.ranks,
            host: host.unwrap_or_default().trim_matches(['[', ']']).into(),
            ports,
            previous,
            has_recovery: self.min_ranks.is_some() || self.uses_backend || self.is_built_in_model(),
        };
        let messages = comm.all_gather(Message::new(&node, Buffer::new()))?;
        let nodes: Vec<Node> = messages.iter().map(Message::head).collect::<comm::Result<_>>()?;
        let restart_together = nodes.iter().all(|node| !node.has_recovery);
        Ok((nodes, Connections { hosts: hosts.clone(), comm, job, restart_together }))
    }
}

/// Returns the reason to log, if any, before a rendezvous at `endpoint` that has failed with `error` is repeated.
///
/// # Errors
/// Returns an error if repeating it is pointless.
fn explain_retry(
    error: comm::Error,
    is_restart: bool,
    endpoint: &str,
    last_obstacle: Option<&str>,
) -> comm::Result<Option<String>> {
    // A launcher that is rejected or dismissed may belong to the next job of a script.
    if let Some(reason) = rejection_reason(&error) {
        return Ok(Some(format!(
            "this node was rejected, because {reason}; all nodes need the same --nnodes, --rdzv-id and DUNLIN_TOKEN, and \
             the same command unless they pass --rdzv-conf same_command=false"
        )));
    }
    match error {
        comm::Error::Failed { status: 0, .. } if is_restart => {
            Err(comm::Error::Launch("the job has finished on the other nodes".into()))
        }
        comm::Error::Failed { status: 0, .. } => {
            Ok(Some("the job has finished without this node, which would run it again".into()))
        }
        comm::Error::Failed { text, .. } => Ok(Some(text)), // Another node could not connect.
        comm::Error::Lost(_) => Ok(None), // A node has failed, or the others have started without this one.
        comm::Error::Launch(reason) => {
            let earlier =
                last_obstacle.map(|obstacle| format!("; before that, {obstacle}")).unwrap_or_default();
            Err(comm::Error::Launch(format!(
                "{reason} (in the rendezvous at {endpoint}, each node is one rank, and only DUNLIN_TOKEN controls TLS){earlier}"
            )))
        }
        error => Err(error),
    }
}

/// Returns the number of the attempt after all `previous` ones.
fn next_attempt(previous: impl IntoIterator<Item = PreviousAttempt>) -> u32 {
    previous.into_iter().map(|attempt| attempt.number.saturating_add(1)).max().unwrap_or(0)
}

/// Returns whether the latest attempt of any of `nodes` may continue on other nodes.
fn may_be_running(nodes: &[Node]) -> bool {
    let attempts = || nodes.iter().filter_map(|node| node.previous);
    let latest = attempts().map(|attempt| attempt.number).max();
    let reports: Vec<_> = attempts().filter(|attempt| Some(attempt.number) == latest).collect();
    reports.iter().all(|report| !report.is_over) && reports.iter().any(|report| report.nodes > reports.len())
}

/// Returns the layout of `nodes[own_index]`. The first of the `nodes` has hosted the rendezvous.
///
/// Nodes are ordered by the rank that they request. Among equals, that host comes first and the others follow by name, so
/// that the ranks do not depend on the order of arrival.
fn assign_ranks(nodes: &[Node], own_index: usize) -> Result<Layout> {
    if let Some(node) = nodes.iter().find(|node| !(1..=MAX_LOCAL_RANKS).contains(&node.ranks)) {
        return Err(Error::Usage(format!("the node {:?} reports {} ranks", node.name, node.ranks)));
    }
    let key = |index: usize| {
        (nodes[index].requested_rank.unwrap_or(usize::MAX), index > 0, &nodes[index].name, index)
    };
    let earlier: Vec<usize> = (0..nodes.len()).filter(|index| key(*index) < key(own_index)).collect();
    let master = &nodes[earlier.iter().copied().min_by_key(|index| key(*index)).unwrap_or(own_index)];
    Ok(Layout {
        attempt: next_attempt(nodes.iter().filter_map(|node| node.previous)),
        node_rank: earlier.len(),
        nodes: nodes.len(),
        first_rank: earlier.iter().map(|index| nodes[*index].ranks).sum(),
        world_size: nodes.iter().map(|node| node.ranks).sum(),
        master_addr: master.host.clone(),
        master_port: master.ports[0],
        dunlin_port: Some(master.ports[1]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(&(name, ranks, requested_rank): &(&str, usize, Option<usize>)) -> Node {
        let (name, host) = (name.into(), name.into());
        Node { requested_rank, name, ranks, host, ports: [1, 2], previous: None, has_recovery: false }
    }

    /// Returns the node rank, the first rank and the master of nodes with these names, ranks and requested node ranks.
    fn positions(nodes: &[(&str, usize, Option<usize>)]) -> Vec<(usize, usize, String)> {
        let nodes: Vec<Node> = nodes.iter().map(node).collect();
        let layouts = (0..nodes.len()).map(|index| assign_ranks(&nodes, index).unwrap());
        layouts.map(|layout| (layout.node_rank, layout.first_rank, layout.master_addr)).collect()
    }

    #[test]
    fn the_host_of_the_rendezvous_comes_first_and_the_others_follow_by_name() {
        let found = positions(&[("m", 2, None), ("z", 1, None), ("a", 4, None)]);
        assert_eq!(found, [(0, 0, "m".into()), (2, 6, "m".into()), (1, 2, "m".into())]);
    }

    #[test]
    fn only_the_nodes_of_the_latest_attempt_can_show_that_it_has_ended() {
        let after = |number, is_over| Node {
            previous: Some(PreviousAttempt { number, nodes: 2, is_over }),
            ..node(&("a", 1, None))
        };
        let missed_one = [after(1, false), after(0, true)];
        assert!(may_be_running(&missed_one));
        assert_eq!(assign_ranks(&missed_one, 1).unwrap().attempt, 2);
        assert!(may_be_running(&[after(1, false), after(0, false)]));
        assert!(!may_be_running(&[after(1, true), after(0, false)]));
        assert!(!may_be_running(&[after(1, false), after(1, false)]));
    }

    #[test]
    fn requested_ranks_determine_the_order_even_with_gaps_and_duplicates() {
        let found = positions(&[("m", 2, Some(5)), ("z", 1, Some(0)), ("a", 4, Some(5))]);
        assert_eq!(found, [(1, 1, "z".into()), (0, 0, "z".into()), (2, 3, "z".into())]);
    }
}
