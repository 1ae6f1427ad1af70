//! Who is there, under the numbers of the ledger.

use dunlin::comm::Seat;
use dunlin_pipeline::ledger::Event;
use dunlin_pipeline::{Machine, Present};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a process says of itself, in JSON. A plain `dunlin train` may join too, and says nothing.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Label {
    pub(super) machine: Machine,
}

impl Label {
    fn of(seat: &Seat) -> Label {
        serde_json::from_str(&seat.label).unwrap_or_default()
    }
}

pub(super) struct Roll {
    /// By seat.
    there: BTreeMap<usize, Entry>,
    /// The highest number that was given.
    last: u64,
}

struct Entry {
    worker: u64,
    machine: Machine,
    waits: bool,
}

impl Roll {
    /// Of a run whose machines so far had numbers up to `last`.
    pub(super) fn after(last: u64) -> Roll {
        Roll { there: BTreeMap::new(), last }
    }

    /// Who has gone and come, now that there are these `seats`; `loss` is why the run was broken off meanwhile, if it was.
    pub(super) fn call(&mut self, seats: &[Seat], loss: Option<&str>) -> Vec<Event> {
        let gone = self.there.extract_if(.., |number, _| seats.iter().all(|seat| seat.number != *number));
        let gone = gone.map(|(_, Entry { worker, waits, .. })| {
            let loss = loss.filter(|_| !waits);
            Event::Gone { worker, handed_over: loss.is_none(), why: loss.unwrap_or("it has left").into() }
        });
        let mut events: Vec<Event> = gone.collect();
        for seat @ Seat { number, waits, .. } in seats {
            let entry = self.there.entry(*number).or_insert_with(|| {
                self.last += 1;
                let Label { machine } = Label::of(seat);
                let Machine { host, zone, stays } = machine.clone();
                events.push(Event::Came { worker: self.last, host, zone, stays });
                Entry { worker: self.last, machine, waits: *waits }
            });
            entry.waits = *waits;
        }
        events
    }

    /// As the planner is told. None is too busy to be let go: it trains as long as it is paid for, and hands over when it is switched off.
    pub(super) fn present(&self) -> BTreeMap<u64, Present> {
        self.there
            .values()
            .map(|one| (one.worker, Present { machine: one.machine.clone(), is_busy: false }))
            .collect()
    }

    /// How many are not in the run.
    pub(super) fn waiting(&self) -> usize {
        self.there.values().filter(|one| one.waits).count()
    }
}
