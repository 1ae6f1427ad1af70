//! Maps the members of the cluster to the worker IDs that they have in the ledger.

use dunlin::comm::MemberInfo;
use dunlin_pipeline::ledger::{Event, Line, last_worker};
use dunlin_pipeline::{AvailableWorker, Machine};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The JSON label in a worker's handshake. A plain `dunlin train` process can also join and has an empty
/// label.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Label {
    pub(super) machine: Machine,
}

impl Label {
    fn parse(info: &MemberInfo) -> Label {
        serde_json::from_str(&info.label).unwrap_or_default()
    }
}

/// The active and pending members, with the IDs that they have in the ledger.
pub(super) struct MemberList {
    /// The current members, keyed by their member ID.
    members: BTreeMap<usize, TrackedMember>,
    /// The workers of the previous leader, by ledger ID. A survivor takes the ID of one that has the same machine.
    orphans: BTreeMap<u64, Machine>,
    /// The highest ledger ID assigned so far.
    last_id: u64,
}

struct TrackedMember {
    /// The ID of the member in the ledger.
    worker: u64,
    machine: Machine,
    is_pending: bool,
}

impl MemberList {
    /// Creates an empty list for the leader that continues the ledger `lines`. If it `is_survivor` of the previous
    /// leader's cluster, the first members keep their IDs.
    pub(super) fn continuing(lines: &[Line], is_survivor: bool) -> MemberList {
        let previous_term = lines.rsplit(|line| matches!(line.event, Event::Ended { .. })).nth(1);
        let mut orphans = BTreeMap::new();
        for line in previous_term.filter(|_| is_survivor).unwrap_or_default() {
            match line.event.clone() {
                Event::Came { worker, host, zone, stays } => {
                    orphans.insert(worker, Machine { host, zone, stays })
                }
                Event::Gone { worker, .. } => orphans.remove(&worker),
                _ => None,
            };
        }
        MemberList { members: BTreeMap::new(), orphans, last_id: last_worker(lines) }
    }

    /// Returns the ledger ID of the leader, which has the lowest member number.
    pub(super) fn leader(&self) -> Option<u64> {
        self.members.values().next().map(|member| member.worker)
    }

    /// Updates the list from `current_members` and returns the join and departure events. `failure` is the
    /// failure that aborted training since the last update, if any.
    pub(super) fn update(&mut self, current_members: &[MemberInfo], failure: Option<&str>) -> Vec<Event> {
        let departures = self
            .members
            .extract_if(.., |member_id, _| current_members.iter().all(|info| info.number != *member_id));
        let departures = departures.map(|(_, TrackedMember { worker, is_pending, .. })| {
            let failure = failure.filter(|_| !is_pending);
            Event::Gone {
                worker,
                handed_over: failure.is_none(),
                why: failure.unwrap_or("it has left").into(),
            }
        });
        let mut events: Vec<Event> = departures.collect();
        for info @ MemberInfo { number: member_id, waits: is_pending, .. } in current_members {
            let entry = self.members.entry(*member_id).or_insert_with(|| {
                let Label { machine } = Label::parse(info);
                let orphan = self.orphans.extract_if(.., |_, orphan| *orphan == machine).next();
                let worker = orphan.map_or(self.last_id + 1, |(worker, _)| worker);
                self.last_id = self.last_id.max(worker);
                let Machine { host, zone, stays: is_on_demand } = machine.clone();
                events.push(Event::Came { worker, host, zone, stays: is_on_demand });
                TrackedMember { worker, machine, is_pending: *is_pending }
            });
            entry.is_pending = *is_pending;
        }
        self.orphans.clear(); // The others have not survived.
        events
    }

    /// Returns the members in the planner's format. No member is marked busy, because a node trains for as
    /// long as it is rented and drains when it is shut down.
    pub(super) fn available_workers(&self) -> BTreeMap<u64, AvailableWorker> {
        self.members
            .values()
            .map(|member| {
                (member.worker, AvailableWorker { machine: member.machine.clone(), is_busy: false })
            })
            .collect()
    }

    /// Returns the number of members that are waiting to be admitted.
    pub(super) fn pending_count(&self) -> usize {
        self.members.values().filter(|member| member.is_pending).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_survivors_keep_their_ids_under_a_new_leader() {
        let came = |worker, host: &str| Event::Came { worker, host: host.into(), zone: None, stays: false };
        let gone = Event::Gone { worker: 1, handed_over: false, why: String::new() };
        let ended = Event::Ended { step: 0, reason: String::new() };
        let lines =
            [came(1, "a"), came(2, "b"), came(3, "c"), gone, ended].map(|event| Line { at: 0.0, event });
        let members = [(0, "c"), (4, "b"), (5, "a")].map(|(number, host)| {
            let label = Label { machine: Machine { host: host.into(), ..Machine::default() } };
            MemberInfo { number, label: serde_json::to_string(&label).unwrap(), waits: false }
        });
        let joins = |is_survivor| MemberList::continuing(&lines, is_survivor).update(&members, None);
        assert_eq!(joins(true), [came(3, "c"), came(2, "b"), came(4, "a")]);
        assert_eq!(joins(false), [came(4, "c"), came(5, "b"), came(6, "a")]);
    }
}
