use dunlin::comm::Seat;
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::{Machine, Present};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The JSON label in a worker's handshake. A plain `dunlin train` process can also join and has an empty
/// label.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Label {
    pub(super) machine: Machine,
}

impl Label {
    fn of(seat: &Seat) -> Label {
        serde_json::from_str(&seat.label).unwrap_or_default()
    }
}

pub(super) struct MemberList {
    /// The current members, keyed by their rendezvous ID.
    members: BTreeMap<usize, TrackedMember>,
    /// The highest ledger ID assigned so far.
    last: u64,
}

struct TrackedMember {
    worker: u64,
    machine: Machine,
    waits: bool,
}

impl MemberList {
    /// Creates an empty list that assigns ledger IDs above `last`.
    pub(super) fn after(last: u64) -> MemberList {
        MemberList { members: BTreeMap::new(), last }
    }

    /// Updates the list from `seats` and returns the join and departure events. `failure` is the failure that
    /// aborted training since the last update, if any.
    pub(super) fn update(&mut self, seats: &[Seat], failure: Option<&str>) -> Vec<Event> {
        let gone = self.members.extract_if(.., |number, _| seats.iter().all(|seat| seat.number != *number));
        let gone = gone.map(|(_, TrackedMember { worker, waits, .. })| {
            let failure = failure.filter(|_| !waits);
            Event::Gone {
                worker,
                handed_over: failure.is_none(),
                why: failure.unwrap_or("it has left").into(),
            }
        });
        let mut events: Vec<Event> = gone.collect();
        for seat @ Seat { number, waits, .. } in seats {
            let entry = self.members.entry(*number).or_insert_with(|| {
                self.last += 1;
                let Label { machine } = Label::of(seat);
                let Machine { host, zone, stays } = machine.clone();
                events.push(Event::Came { worker: self.last, host, zone, stays });
                TrackedMember { worker: self.last, machine, waits: *waits }
            });
            entry.waits = *waits;
        }
        events
    }

    /// Returns the members in the planner's format. None is marked busy: a node trains for as long as it is
    /// rented and drains when it is shut down.
    pub(super) fn present(&self) -> BTreeMap<u64, Present> {
        self.members
            .values()
            .map(|member| (member.worker, Present { machine: member.machine.clone(), is_busy: false }))
            .collect()
    }

    /// Returns the number of members that are waiting to be admitted.
    pub(super) fn waiting(&self) -> usize {
        self.members.values().filter(|member| member.waits).count()
    }
}
