//! The leader's table of the nodes in a cluster, as a state machine without sockets or clocks.
//!
//! ```text
//! join ─▶ pending ── start_generation ──▶ active ── fail ──▶ removed
//!                                          │  ▲
//!                                     join ▼  │ start_generation
//!                                     active, waiting
//! ```
//! A node is one run of a process. Its *number* stays the same while it is in the table, whereas its rank is its
//! position in the current generation. The rendezvous and the pipeline leader both keep their workers here.

use crate::Time;
use dunlin_os::process::nonce;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest time that a recovery waits for the replacement of a failed node. Admitting it later costs a checkpoint and
/// a second restart.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(1);

/// The identity of one run of a process. A process that restarts at the same address gets a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(u128);

impl NodeId {
    /// Returns an ID that no other node has.
    pub fn random() -> NodeId {
        NodeId(u128::from(nonce()) << 64 | u128::from(nonce()))
    }

    /// Returns the ID of the node with the unique `name`, such as the name of its [`Endpoint`](crate::Endpoint).
    pub fn from_name(name: &str) -> NodeId {
        let hash = digest(&SHA256, name.as_bytes());
        NodeId(hash.as_ref()[..16].iter().fold(0, |id, byte| id << 8 | u128::from(*byte)))
    }
}

impl std::fmt::Display for NodeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The version of a cluster's membership. Later generations compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Generation {
    /// The term of the leader, or 0 if there is no election.
    pub term: u64,
    /// A counter that increases with every change of the active nodes.
    pub sequence: u64,
}

/// The conditions under which a rendezvous is complete.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Quorum {
    min_nodes: usize,
    max_nodes: usize,
    settle_time: Duration,
}

impl Quorum {
    /// Creates a quorum of `min_nodes` to `max_nodes`. With fewer than `max_nodes`, the rendezvous waits until all
    /// active nodes have rejoined, or until none has arrived for `settle_time`.
    pub fn new(min_nodes: usize, max_nodes: usize, settle_time: Duration) -> Quorum {
        Quorum { min_nodes, max_nodes, settle_time }
    }

    pub(crate) fn min_nodes(&self) -> usize {
        self.min_nodes
    }

    pub(crate) fn settle_time(&self) -> Duration {
        self.settle_time
    }
}

#[derive(Debug)]
struct Member<T> {
    node: NodeId,
    /// Whether it belongs to the current generation, so that the next rendezvous expects it.
    is_active: bool,
    /// Whether it has asked to take part in the next generation.
    is_waiting: bool,
    is_draining: bool,
    /// The time until which a rendezvous waits for it, even after the settle time.
    busy_until: Time,
    data: T,
}

impl<T> Member<T> {
    fn new(node: NodeId, is_active: bool, is_waiting: bool, data: T) -> Member<T> {
        Member { node, is_active, is_waiting, is_draining: false, busy_until: Time(0), data }
    }
}

/// The place that the last failure has left. A crashed process is restarted at once, but a preempted machine is not, so a
/// recovery waits for a replacement only if the previous one was in time.
#[derive(Debug, Default)]
struct Vacancy {
    deadline: Time,
    is_awaited: bool,
    is_filled_in_time: bool,
}

/// The nodes of a cluster by number, each with the caller's data `T`.
#[derive(Debug)]
pub struct Membership<T> {
    members: BTreeMap<u64, Member<T>>,
    /// The number of each rank of the current generation.
    ranks: Vec<u64>,
    generation: Generation,
    /// The highest sequence number that a node has reported. It can exceed this leader's own after a failover.
    highest_sequence: u64,
    next_number: u64,
    last_arrival: Time,
    vacancy: Vacancy,
}

impl<T> Membership<T> {
    /// Creates an empty table that assigns numbers from `first_number` on. Nodes may request lower ones.
    pub fn new(first_number: u64) -> Membership<T> {
        Membership {
            members: BTreeMap::new(),
            ranks: Vec::new(),
            generation: Generation::default(),
            highest_sequence: 0,
            next_number: first_number,
            last_arrival: Time(0),
            vacancy: Vacancy::default(),
        }
    }

    /// Records that `node` asks to take part in the next generation, and returns its number.
    ///
    /// A known node keeps its number. A node that requests the number of another replaces it.
    pub fn join(&mut self, node: NodeId, requested_number: Option<u64>, data: T, now: Time) -> u64 {
        let known_number = self.number_of(node);
        let number = requested_number.or(known_number).unwrap_or_else(|| self.assign_number());
        let previous = known_number.and_then(|known_number| self.members.remove(&known_number));
        let is_active = self.is_active(number) || previous.is_some_and(|member| member.is_active);
        self.members.insert(number, Member::new(node, is_active, true, data));
        self.last_arrival = now;
        self.vacancy.is_filled_in_time |= known_number.is_none() && now < self.vacancy.deadline;
        number
    }

    /// Makes the next rendezvous wait for `node`, which was active under the previous leader.
    pub fn expect(&mut self, node: NodeId, data: T) {
        let number = self.assign_number();
        self.members.insert(number, Member::new(node, true, false, data));
    }

    fn assign_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    /// Withdraws the join requests of the nodes that `is_disconnected` selects.
    pub fn withdraw(&mut self, mut is_disconnected: impl FnMut(&mut T) -> bool) {
        self.members.retain(|_, member| {
            member.is_waiting = member.is_waiting && !is_disconnected(&mut member.data);
            member.is_waiting || member.is_active
        });
    }

    /// Records the failure of `rank` in the current generation. If its node has already reconnected, it is pending
    /// like a new one.
    pub fn fail(&mut self, rank: usize) {
        let Some(number) = self.ranks.get(rank) else { return };
        match self.members.get_mut(number) {
            Some(member) if member.is_waiting => member.is_active = false,
            _ => drop(self.members.remove(number)),
        }
    }

    /// Records that a node has failed at time `now`, so that a replacement may be about to join.
    pub(crate) fn open_vacancy(&mut self, now: Time) {
        let is_awaited = self.vacancy.is_filled_in_time;
        self.vacancy = Vacancy { deadline: now + REPLACEMENT_WAIT, is_awaited, is_filled_in_time: false };
    }

    /// Removes a node and returns its data.
    pub fn remove(&mut self, number: u64) -> Option<T> {
        self.members.remove(&number).map(|member| member.data)
    }

    /// Marks a node as about to leave, or cancels that. Returns whether its state changed.
    pub fn set_draining(&mut self, number: u64, is_draining: bool) -> bool {
        let member = self.members.get_mut(&number);
        member.is_some_and(|member| std::mem::replace(&mut member.is_draining, is_draining) != is_draining)
    }

    /// Makes the rendezvous wait until `time` for a node that is still computing.
    pub(crate) fn set_busy_until(&mut self, number: u64, time: Time) {
        self.members.get_mut(&number).into_iter().for_each(|member| member.busy_until = time);
    }

    /// Returns whether a node that has not rejoined is still computing at time `now`.
    pub(crate) fn awaits_busy_node(&self, now: Time) -> bool {
        self.members.values().any(|member| !member.is_waiting && now < member.busy_until)
    }

    /// Returns whether the waiting nodes satisfy `quorum` at time `now`.
    pub fn is_ready(&self, quorum: &Quorum, now: Time) -> bool {
        let waiting = self.waiting().count();
        let mut active = self.members.values().filter(|member| member.is_active).peekable();
        let have_all_rejoined = active.peek().is_some() && active.all(|member| member.is_waiting);
        let has_settled = now.since(self.last_arrival) >= quorum.settle_time && !self.awaits_busy_node(now);
        let Vacancy { deadline, is_awaited, is_filled_in_time } = self.vacancy;
        let awaits_replacement =
            is_awaited && !is_filled_in_time && now < deadline && waiting < self.ranks.len();
        waiting >= quorum.max_nodes
            || (waiting >= quorum.min_nodes && (have_all_rejoined || has_settled) && !awaits_replacement)
    }

    /// Starts a generation of the waiting nodes, and returns their numbers in rank order. Nodes beyond the
    /// quorum's maximum stay pending, and active nodes that have not rejoined are removed.
    pub fn start_generation(&mut self, quorum: &Quorum) -> Vec<u64> {
        self.members.retain(|_, member| member.is_waiting);
        self.ranks = self.members.keys().copied().take(quorum.max_nodes).collect();
        for (rank, member) in self.members.values_mut().enumerate() {
            member.is_active = rank < quorum.max_nodes;
            member.is_waiting = !member.is_active;
        }
        self.advance();
        self.ranks.clone()
    }

    /// Increases the generation above every one that a node has reported, and returns it.
    pub fn advance(&mut self) -> Generation {
        self.generation.sequence = self.generation.sequence.max(self.highest_sequence) + 1;
        self.generation
    }

    /// Records the sequence number of the last generation in which a joining node took part.
    pub fn observe_sequence(&mut self, sequence: u64) {
        // The number comes from the network, so leave room for increments.
        self.highest_sequence = self.highest_sequence.max(sequence.min(u64::MAX / 2));
    }

    /// Sets the leader's term.
    pub fn set_term(&mut self, term: u64) {
        self.generation.term = term;
    }

    /// Returns the current generation.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the number of `node`.
    pub fn number_of(&self, node: NodeId) -> Option<u64> {
        self.members.iter().find(|(_, member)| member.node == node).map(|(number, _)| *number)
    }

    /// Returns the ID of the node with `number`.
    pub fn node(&self, number: u64) -> Option<NodeId> {
        self.members.get(&number).map(|member| member.node)
    }

    /// Returns whether a node belongs to the current generation.
    pub fn is_active(&self, number: u64) -> bool {
        self.members.get(&number).is_some_and(|member| member.is_active)
    }

    /// Returns whether a node is about to leave.
    pub fn is_draining(&self, number: u64) -> bool {
        self.members.get(&number).is_some_and(|member| member.is_draining)
    }

    /// Returns the numbers of the nodes that wait for the next generation, in ascending order.
    pub fn waiting(&self) -> impl Iterator<Item = u64> {
        self.members.iter().filter(|(_, member)| member.is_waiting).map(|(number, _)| *number)
    }

    /// Returns the numbers of all nodes, in ascending order.
    pub fn numbers(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    /// Returns the data of a node.
    pub fn get(&self, number: u64) -> Option<&T> {
        self.members.get(&number).map(|member| &member.data)
    }

    /// Returns the data of a node for modification.
    pub fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        self.members.get_mut(&number).map(|member| &mut member.data)
    }

    /// Returns the number and data of each node, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.members.iter().map(|(number, member)| (*number, &member.data))
    }

    /// Returns the data of each node.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.members.values().map(|member| &member.data)
    }

    /// Returns the data of each node for modification.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.members.values_mut().map(|member| &mut member.data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUORUM: Quorum = Quorum { min_nodes: 2, max_nodes: 3, settle_time: Duration::from_secs(3) };

    fn join(table: &mut Membership<()>, name: &str, seconds: f64) -> u64 {
        table.join(NodeId::from_name(name), None, (), Time::from_seconds(seconds))
    }

    fn is_ready(table: &Membership<()>, seconds: f64) -> bool {
        table.is_ready(&QUORUM, Time::from_seconds(seconds))
    }

    #[test]
    fn first_rendezvous_waits_for_the_minimum_and_the_settle_time() {
        let mut table = Membership::new(0);
        join(&mut table, "a", 0.0);
        assert!(!is_ready(&table, 100.0));
        join(&mut table, "b", 100.0);
        assert!(!is_ready(&table, 102.0) && is_ready(&table, 103.0));
        join(&mut table, "c", 102.0);
        assert!(is_ready(&table, 102.0));
        let standby = join(&mut table, "d", 102.0);
        assert_eq!(table.start_generation(&QUORUM), [0, 1, 2]);
        assert_eq!(table.waiting().collect::<Vec<_>>(), [standby]);
    }

    #[test]
    fn recovery_waits_only_for_the_survivors() {
        let mut table = Membership::new(0);
        assert_eq!(["a", "b", "c"].map(|name| join(&mut table, name, 0.0)), [0, 1, 2]);
        table.start_generation(&QUORUM);
        assert_eq!(["c", "a"].map(|name| join(&mut table, name, 9.0)), [2, 0]);
        assert!(!is_ready(&table, 9.0), "b may still rejoin");
        table.fail(1);
        assert!(is_ready(&table, 9.0));
        assert_eq!(table.start_generation(&QUORUM), [0, 2]);
        assert_eq!(join(&mut table, "b, restarted", 10.0), 3, "numbers are not reused");
    }

    #[test]
    fn recovery_waits_for_a_busy_node_beyond_the_settle_time() {
        let mut table = Membership::new(0);
        assert_eq!(["a", "b", "c"].map(|name| join(&mut table, name, 0.0)), [0, 1, 2]);
        table.start_generation(&QUORUM);
        assert_eq!(["a", "b"].map(|name| join(&mut table, name, 9.0)), [0, 1]);
        table.set_busy_until(2, Time::from_seconds(50.0));
        assert!(!is_ready(&table, 49.0) && is_ready(&table, 50.0));
        table.fail(2);
        assert!(is_ready(&table, 10.0));
    }

    #[test]
    fn recovery_waits_for_a_replacement_only_if_the_last_one_was_in_time() {
        let mut table = Membership::new(0);
        let mut waits_after_failure = |seconds: f64, replacement_delay: f64| {
            for name in ["a", "b", &format!("c at {seconds}")] {
                join(&mut table, name, seconds);
            }
            table.start_generation(&QUORUM);
            table.fail(2);
            table.open_vacancy(Time::from_seconds(seconds));
            assert_eq!(["a", "b"].map(|name| join(&mut table, name, seconds)), [0, 1]);
            assert!(is_ready(&table, seconds + 1.0));
            let waits = !is_ready(&table, seconds + 0.1);
            let replacement = join(&mut table, "replacement", seconds + replacement_delay);
            table.remove(replacement);
            waits
        };
        let failures = [(100.0, 0.5), (200.0, 0.5), (300.0, 60.0), (400.0, 60.0)];
        assert_eq!(
            failures.map(|(seconds, delay)| waits_after_failure(seconds, delay)),
            [false, true, true, false]
        );
    }

    #[test]
    fn node_that_reconnects_before_its_failure_is_handled_stays_pending() {
        let mut table = Membership::new(0);
        assert_eq!(["a", "b"].map(|name| join(&mut table, name, 0.0)), [0, 1]);
        table.start_generation(&QUORUM);
        join(&mut table, "b", 1.0);
        table.fail(1);
        assert!(!table.is_active(1) && table.waiting().eq([1]));
        table.withdraw(|()| true);
        assert_eq!(table.numbers(), [0]);
    }

    #[test]
    fn new_leader_continues_above_the_reported_generations() {
        let mut table = Membership::<()>::new(0);
        table.set_term(2);
        table.observe_sequence(7);
        assert_eq!(table.advance(), Generation { term: 2, sequence: 8 });
    }
}
