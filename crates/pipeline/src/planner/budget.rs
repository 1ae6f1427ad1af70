//! Which machines are worth their price. A run rents none itself: it says which are [released](Event::Released) and
//! [wanted](Event::Wanted), and counts on those that it has let go as a replay does, until one that is wanted does not come.

use crate::choose::{Present, Situation};
use crate::ledger::{Event, Line, ongoing};
use crate::word::Machine;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A machine is kept for so many intervals after a plan has wanted it last: unlike one of a replay, it takes time to start again.
const KEPT: f64 = 5.0;
/// How long a machine that is wanted may take to come, seconds.
const COMING_S: f64 = 600.0;
/// One that is there or on its way makes room only for one that costs less than this share of it.
const CHEAPER: f64 = 0.9;

/// What machines cost.
pub trait Prices: Send {
    /// Dollars an hour for `machine`, `now` seconds after whoever leads began to.
    fn of(&self, machine: &Machine, now: f64) -> f64;

    /// Begins to look for new prices.
    fn renew(&mut self) {}

    /// Takes in those that were found, if any; says what is wrong with them. Neither takes long.
    fn news(&mut self) -> Option<String> {
        None
    }
}

/// The machines that are there or can be had, and which of them are to be paid for.
pub struct Budget {
    pub(super) prices: Box<dyn Prices>,
    /// What was told last of spot machines.
    told: f64,
    /// What the host is called that leads.
    home: String,
    there: BTreeMap<u64, Present>,
    /// Machines that can be had, and since when each is wanted.
    absent: Vec<(Machine, Option<f64>)>,
    /// When plans were made, and for how many machines.
    plans: VecDeque<(f64, u32)>,
    /// Those that are there and not among the cheapest that the plans need.
    shunned: BTreeSet<u64>,
    released: BTreeSet<u64>,
    /// Those that ever were: one that is needed again may be on its way out already.
    dismissed: BTreeSet<u64>,
    /// Of how many machines the last plan has known.
    offered: usize,
}

/// Of [`Budget::there`] or [`Budget::absent`].
enum Which {
    There(u64),
    Absent(usize),
}

impl Budget {
    /// Of a run that is led on the host `home`, and may ask for machines that stay until it has `on_demand` of them.
    pub fn new(prices: Box<dyn Prices>, on_demand: u32, home: String) -> Budget {
        Budget {
            told: prices.of(&Machine::default(), 0.0),
            prices,
            home,
            there: BTreeMap::new(),
            absent: vec![(Machine { stays: true, ..Machine::default() }, None); on_demand as usize],
            plans: VecDeque::new(),
            shunned: BTreeSet::new(),
            released: BTreeSet::new(),
            dismissed: BTreeSet::new(),
            offered: 0,
        }
    }

    /// The same for one who takes over the run of these `lines`: it counts on the machines that whoever led before had, or had let go.
    pub fn after(mut self, lines: &[Line]) -> Budget {
        let mut there = BTreeMap::new();
        for Line { event, .. } in ongoing(lines) {
            match event.clone() {
                Event::Came { worker, host, zone, stays } => {
                    self.come(there.entry(worker).or_insert(Machine { host, zone, stays }));
                }
                Event::Released { worker, .. } => self.dismissed.extend([worker]),
                Event::Gone { worker, .. } => {
                    there.remove(&worker).iter().for_each(|gone| self.go(worker, gone))
                }
                // They come again under other numbers.
                Event::Begun { .. } | Event::Ended { .. } => {
                    self.absent.extend(std::mem::take(&mut there).into_values().map(|one| (one, None)))
                }
                _ => {}
            }
        }
        self.absent.extend(there.into_values().map(|machine| (machine, None)));
        self
    }

    /// Dollars an hour as plans count them. The host that leads is paid for anyway, so its workers are never too dear.
    pub(super) fn price(&self, machine: &Machine, now: f64) -> f64 {
        let price = self.prices.of(machine, now);
        if machine.host == self.home { price.min(self.prices.of(&Machine::default(), 0.0)) } else { price }
    }

    /// Takes in new prices; says what is wrong with them, or that they have changed by a tenth or more.
    pub(super) fn news(&mut self, now: f64) -> Option<String> {
        self.prices.news().or_else(|| {
            let (price, told) = (self.prices.of(&Machine::default(), now), self.told);
            (price.min(told) < CHEAPER * price.max(told)).then(|| {
                self.told = price;
                format!("a spot machine now costs up to ${price:.3} an hour, after ${told:.3}")
            })
        })
    }

    fn come(&mut self, machine: &Machine) {
        let alike = self.absent.iter().enumerate().filter(|(_, (other, _))| other.stays == machine.stays);
        let nearest = alike.max_by_key(|(_, (other, wanted))| (wanted.is_some(), other.zone == machine.zone));
        if let Some((at, _)) = nearest {
            self.absent.remove(at);
        }
    }

    fn go(&mut self, worker: u64, machine: &Machine) {
        self.released.remove(&worker);
        // Any other was taken away.
        if self.dismissed.remove(&worker) || machine.stays {
            self.absent.push((machine.clone(), None));
        }
    }

    /// Those that are not there and can be had.
    pub(super) fn absent(&self) -> impl Iterator<Item = &Machine> {
        self.absent.iter().map(|(machine, _)| machine)
    }

    pub(super) fn shuns(&self, worker: u64) -> bool {
        self.shunned.contains(&worker)
    }

    /// A plan is for so many `machines` of those that were `offered`.
    pub(super) fn plan(&mut self, (machines, offered): (u32, u32), now: f64, interval_s: f64) {
        self.offered = offered as usize;
        self.plans.retain(|(at, _)| now - at < KEPT * interval_s);
        self.plans.push_back((now, machines));
    }

    /// How many machines are to be paid for; none before the first plan.
    pub(super) fn kept(&self) -> Option<u32> {
        self.plans.iter().map(|(_, machines)| *machines).max()
    }

    /// Sees who has come and gone, and who has not come.
    pub(super) fn count(&mut self, situation: &Situation) -> Option<Event> {
        let before = std::mem::replace(&mut self.there, situation.there.clone());
        let gone = before.iter().filter(|(id, _)| !situation.there.contains_key(id));
        gone.for_each(|(id, one)| self.go(*id, &one.machine));
        let new = situation.there.iter().filter(|(id, _)| !before.contains_key(id));
        new.for_each(|(_, one)| self.come(&one.machine));
        let is_late =
            |(_, wanted): &(Machine, Option<f64>)| wanted.is_some_and(|at| situation.now - at > COMING_S);
        self.absent.remove(self.absent.iter().position(is_late)?);
        let text = format!("a machine that was wanted has not come within {COMING_S} s; planning without it");
        Some(Event::Remark { text })
    }

    /// Finds the cheapest machines for the plans, asks for those of them that are absent, and lets go of the others that `used` machines leave over.
    pub(super) fn settle(&mut self, used: u32, now: f64) -> Vec<Event> {
        // A newcomer is not sent away by a plan that has not known of it.
        let is_known = self.offered == self.there.len() + self.absent.len();
        let Some(kept) = self.kept().filter(|_| is_known) else { return Vec::new() };
        let mut events = Vec::new();
        let (mut present, mut spare) = (0, Vec::new());
        self.shunned.clear();
        for (place, (which, dollars_per_hour)) in (0..).zip(self.cheapest_first(now)) {
            match which {
                Which::Absent(at) => {
                    if let ((machine, wanted @ None), true) = (&mut self.absent[at], place < kept) {
                        *wanted = Some(now);
                        events.push(Event::Wanted {
                            stays: machine.stays,
                            zone: machine.zone.clone(),
                            dollars_per_hour,
                        });
                    }
                }
                // It stands in for a cheaper one until that is there.
                Which::There(id) if place < kept || present < used => {
                    present += 1;
                    self.released.remove(&id);
                }
                Which::There(id) => {
                    self.shunned.insert(id);
                    spare.push((id, dollars_per_hour));
                }
            }
        }
        for (worker, dollars_per_hour) in spare {
            let Present { machine: Machine { host, .. }, is_busy } = &self.there[&worker];
            if !is_busy && self.released.insert(worker) {
                self.dismissed.insert(worker);
                let whole_host = *host != self.home
                    && self
                        .there
                        .iter()
                        .all(|(id, one)| one.machine.host != *host || self.released.contains(id));
                events.push(Event::Released { worker, host: host.clone(), whole_host, dollars_per_hour });
            }
        }
        events
    }

    /// All machines with their prices. Of equal ones, those first that would be missed most.
    fn cheapest_first(&self, now: f64) -> Vec<(Which, f64)> {
        let there = self.there.iter().map(|(id, one)| {
            let is_released = self.released.contains(id);
            (Which::There(*id), &one.machine, !is_released, one.is_busy)
        });
        let absent = self.absent.iter().enumerate();
        let absent =
            absent.map(|(at, (machine, wanted))| (Which::Absent(at), machine, wanted.is_some(), false));
        let mut all: Vec<_> = there
            .chain(absent)
            .map(|(which, machine, is_paid, is_busy)| {
                let price = self.prices.of(machine, now);
                let weight = if machine.host == self.home {
                    0.0
                } else if is_paid {
                    CHEAPER
                } else {
                    1.0
                };
                (weight * price, !is_busy, (which, price))
            })
            .collect();
        all.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        all.into_iter().map(|(.., priced)| priced).collect()
    }
}
