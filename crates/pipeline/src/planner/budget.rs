//! Decides which machines a run with a deadline should pay for, given their prices and the number of machines
//! that its plans need.
//!
//! A run does not rent machines itself. A command that the user provides does that, and deals with cloud
//! accounts, images and quotas. The run only reports which machines are [released](Event::Released) and
//! [requested](Event::Wanted). Like `dunlin spot replay`, it assumes that a released machine can be requested
//! again, until a request goes unanswered.

use crate::layout_policy::{AvailableWorker, ClusterState};
use crate::ledger::{Event, Line, lines_since_last_end};
use crate::protocol::Machine;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Number of planning intervals for which a machine is kept after a plan last needed it, because a released
/// machine takes time to restart.
const RETENTION_INTERVALS: f64 = 5.0;
/// Seconds that a requested machine may take to join.
const REQUEST_TIMEOUT_S: f64 = 600.0;
/// A running or requested machine is replaced only by one that costs less than this fraction of its price.
const REPLACEMENT_THRESHOLD: f64 = 0.9;

/// A source of machine prices.
pub trait Prices: Send {
    /// Returns the price of `machine` in dollars per hour, `now` seconds after the current leader started.
    #[doc(alias = "price")]
    fn of(&self, machine: &Machine, now: f64) -> f64;

    /// Starts looking for new prices. Must return quickly.
    #[doc(alias = "refresh")]
    fn renew(&mut self) {}

    /// Applies any new prices, and returns a message if they are invalid. Must return quickly.
    #[doc(alias = "poll")]
    fn news(&mut self) -> Option<String> {
        None
    }
}

/// The machines that are running or can be requested, and which of them to pay for.
pub struct Budget {
    pub(super) prices: Box<dyn Prices>,
    /// The last reported spot price.
    reported_price: f64,
    /// The leader's host name.
    leader_host: String,
    running: BTreeMap<u64, AvailableWorker>,
    /// The machines that are not running but can be requested, each with the time of its pending request, if
    /// any.
    absent: Vec<(Machine, Option<f64>)>,
    /// The time and machine count of each recent plan.
    plans: VecDeque<(f64, u32)>,
    /// The running workers that are not among the cheapest machines that the plans need.
    deprioritized: BTreeSet<u64>,
    released: BTreeSet<u64>,
    /// The running workers that were released at some point. Even if one is needed again, it may already be
    /// shutting down, so its exit does not count as a preemption.
    ever_released: BTreeSet<u64>,
    /// Number of machines that were available to the last plan.
    offered: usize,
}

/// A key into [`Budget::running`] or [`Budget::absent`].
enum Candidate {
    Running(u64),
    Absent(usize),
}

impl Budget {
    /// Creates the budget of a run that is led on `leader_host` and may have up to `on_demand` on-demand
    /// machines.
    pub fn new(prices: Box<dyn Prices>, on_demand: u32, leader_host: String) -> Budget {
        Budget {
            reported_price: prices.of(&Machine::default(), 0.0),
            prices,
            leader_host,
            running: BTreeMap::new(),
            absent: vec![(Machine { stays: true, ..Machine::default() }, None); on_demand as usize],
            plans: VecDeque::new(),
            deprioritized: BTreeSet::new(),
            released: BTreeSet::new(),
            ever_released: BTreeSet::new(),
            offered: 0,
        }
    }

    /// Restores the budget of a new leader from the ledger `lines`. Machines that the previous leader had or
    /// released count as available.
    pub fn resume(mut self, lines: &[Line]) -> Budget {
        let mut running = BTreeMap::new();
        for Line { event, .. } in lines_since_last_end(lines) {
            match event.clone() {
                Event::Came { worker, host, zone, stays: is_on_demand } => {
                    self.on_join(running.entry(worker).or_insert(Machine {
                        host,
                        zone,
                        stays: is_on_demand,
                    }));
                }
                Event::Released { worker, .. } => self.ever_released.extend([worker]),
                Event::Gone { worker, .. } => {
                    running.remove(&worker).iter().for_each(|departed| self.on_leave(worker, departed))
                }
                // The workers of the previous leader rejoin with new IDs, so they count as absent until then.
                Event::Begun { .. } | Event::Ended { .. } => {
                    self.absent.extend(std::mem::take(&mut running).into_values().map(|entry| (entry, None)))
                }
                _ => {}
            }
        }
        self.absent.extend(running.into_values().map(|machine| (machine, None)));
        self
    }

    /// Returns the price that the planner uses, in dollars per hour. The leader's host is paid for anyway, so
    /// the price of its workers is capped at the initial spot price.
    pub(super) fn price(&self, machine: &Machine, now: f64) -> f64 {
        let price = self.prices.of(machine, now);
        if machine.host == self.leader_host {
            price.min(self.prices.of(&Machine::default(), 0.0))
        } else {
            price
        }
    }

    /// Applies new prices. Returns a message if they are invalid or have changed by at least 10%.
    pub(super) fn refresh_prices(&mut self, now: f64) -> Option<String> {
        self.prices.news().or_else(|| {
            let (price, reported_price) = (self.prices.of(&Machine::default(), now), self.reported_price);
            (price.min(reported_price) < REPLACEMENT_THRESHOLD * price.max(reported_price)).then(|| {
                self.reported_price = price;
                format!(
                    "a spot machine now costs up to ${price:.3} per hour, previously ${reported_price:.3}"
                )
            })
        })
    }

    fn on_join(&mut self, machine: &Machine) {
        let same_kind = self.absent.iter().enumerate().filter(|(_, (other, _))| other.stays == machine.stays);
        let best_match = same_kind
            .max_by_key(|(_, (other, requested_at))| (requested_at.is_some(), other.zone == machine.zone));
        if let Some((index, _)) = best_match {
            self.absent.remove(index);
        }
    }

    fn on_leave(&mut self, worker: u64, machine: &Machine) {
        self.released.remove(&worker);
        // A spot machine that left without being released was preempted, and cannot be requested again.
        if self.ever_released.remove(&worker) || machine.stays {
            self.absent.push((machine.clone(), None));
        }
    }

    /// Returns the machines that are not running but can be requested.
    pub(super) fn absent(&self) -> impl Iterator<Item = &Machine> {
        self.absent.iter().map(|(machine, _)| machine)
    }

    pub(super) fn is_deprioritized(&self, worker: u64) -> bool {
        self.deprioritized.contains(&worker)
    }

    /// Records a plan that uses `machines` of the `offered` machines.
    pub(super) fn record_plan(&mut self, (machines, offered): (u32, u32), now: f64, interval_s: f64) {
        self.offered = offered as usize;
        self.plans.retain(|(at, _)| now - at < RETENTION_INTERVALS * interval_s);
        self.plans.push_back((now, machines));
    }

    /// Returns the number of machines to pay for, or `None` before the first plan.
    pub(super) fn paid_machines(&self) -> Option<u32> {
        self.plans.iter().map(|(_, machines)| *machines).max()
    }

    /// Updates the set of running machines, and gives up on a request that has timed out.
    pub(super) fn update(&mut self, cluster: &ClusterState) -> Option<Event> {
        let before = std::mem::replace(&mut self.running, cluster.there.clone());
        let departed = before.iter().filter(|(id, _)| !cluster.there.contains_key(id));
        departed.for_each(|(id, entry)| self.on_leave(*id, &entry.machine));
        let joined = cluster.there.iter().filter(|(id, _)| !before.contains_key(id));
        joined.for_each(|(_, entry)| self.on_join(&entry.machine));
        let is_late = |(_, requested_at): &(Machine, Option<f64>)| {
            requested_at.is_some_and(|at| cluster.now - at > REQUEST_TIMEOUT_S)
        };
        self.absent.remove(self.absent.iter().position(is_late)?);
        let text =
            format!("a requested machine did not join within {REQUEST_TIMEOUT_S} s; planning without it");
        Some(Event::Remark { text })
    }

    /// Selects the cheapest machines for the plans and requests those that are not running. Releases the
    /// rest, except as needed to keep `used` machines in the layout.
    pub(super) fn rebalance(&mut self, used: u32, now: f64) -> Vec<Event> {
        // Skip a plan that was made for a different number of machines, so that it cannot release a worker
        // that joined afterward.
        let is_plan_current = self.offered == self.running.len() + self.absent.len();
        let Some(budgeted) = self.paid_machines().filter(|_| is_plan_current) else { return Vec::new() };
        let mut events = Vec::new();
        let (mut retained, mut spare) = (0, Vec::new());
        self.deprioritized.clear();
        for (position, (candidate, dollars_per_hour)) in (0..).zip(self.cheapest_first(now)) {
            match candidate {
                Candidate::Absent(index) => {
                    if let ((machine, requested_at @ None), true) =
                        (&mut self.absent[index], position < budgeted)
                    {
                        *requested_at = Some(now);
                        events.push(Event::Wanted {
                            stays: machine.stays,
                            zone: machine.zone.clone(),
                            dollars_per_hour,
                        });
                    }
                }
                // Keep this worker until its cheaper replacement has joined.
                Candidate::Running(id) if position < budgeted || retained < used => {
                    retained += 1;
                    self.released.remove(&id);
                }
                Candidate::Running(id) => {
                    self.deprioritized.insert(id);
                    spare.push((id, dollars_per_hour));
                }
            }
        }
        for (worker, dollars_per_hour) in spare {
            let AvailableWorker { machine: Machine { host, .. }, is_busy } = &self.running[&worker];
            if !is_busy && self.released.insert(worker) {
                self.ever_released.insert(worker);
                let whole_host = *host != self.leader_host
                    && self
                        .running
                        .iter()
                        .all(|(id, entry)| entry.machine.host != *host || self.released.contains(id));
                events.push(Event::Released { worker, host: host.clone(), whole_host, dollars_per_hour });
            }
        }
        events
    }

    /// Returns all machines with their prices, cheapest first. Ties favor machines that are already paid for
    /// or busy.
    fn cheapest_first(&self, now: f64) -> Vec<(Candidate, f64)> {
        let running = self.running.iter().map(|(id, entry)| {
            let is_released = self.released.contains(id);
            (Candidate::Running(*id), &entry.machine, !is_released, entry.is_busy)
        });
        let absent = self.absent.iter().enumerate();
        let absent = absent.map(|(index, (machine, requested_at))| {
            (Candidate::Absent(index), machine, requested_at.is_some(), false)
        });
        let mut ranked: Vec<_> = running
            .chain(absent)
            .map(|(candidate, machine, is_paid, is_busy)| {
                let price = self.prices.of(machine, now);
                let weight = if machine.host == self.leader_host {
                    0.0
                } else if is_paid {
                    REPLACEMENT_THRESHOLD
                } else {
                    1.0
                };
                (weight * price, !is_busy, (candidate, price))
            })
            .collect();
        ranked.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        ranked.into_iter().map(|(.., priced)| priced).collect()
    }
}
