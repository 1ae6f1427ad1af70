//! Reconstructs from the ledger when each machine joined and left, and in which periods the run was active.

use super::{Span, TimedEvent};
use crate::ledger::{Event, LEADER_FAILED, LEADER_RESIGNED};
use serde::Serialize;
use std::collections::BTreeMap;

/// The history of one machine in the run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Machine {
    /// The worker ID.
    pub worker: u64,
    /// The host name.
    pub host: String,
    /// The availability zone, if known.
    pub zone: Option<String>,
    /// Whether the machine is on-demand and priced accordingly.
    #[doc(alias = "on_demand")]
    pub stays: bool,
    /// The time at which it joined.
    pub from: f64,
    /// The time at which it left, or that of the last line if it is still running.
    pub to: f64,
    /// The time of its first preemption notice.
    pub noticed: Option<f64>,
    /// How it left the run.
    pub end: End,
    /// Its activities, which cover its lifetime without gaps.
    #[doc(alias = "activities")]
    pub uses: Vec<Span>,
}

/// How a machine left a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "how", rename_all = "snake_case")]
pub enum End {
    /// It is still running.
    #[doc(alias = "Running")]
    There,
    /// It stopped because the run did.
    Stopped,
    /// It failed or exited while the run continued.
    Gone {
        /// Whether it was drained first.
        handed_over: bool,
        /// A description of the cause.
        why: String,
    },
}

/// A period in which the run was active.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct ActivePeriod {
    /// The start time.
    pub from: f64,
    /// The end time.
    pub to: f64,
}

impl ActivePeriod {
    /// Returns the duration in seconds.
    pub fn seconds(&self) -> f64 {
        self.to - self.from
    }
}

/// The state of a scan over the ledger.
#[derive(Default)]
struct Scan {
    machines: Vec<Machine>,
    /// The index in `machines` of each running worker, by worker ID.
    running: BTreeMap<u64, usize>,
    /// The workers that were running when the last leader failed or resigned. Its successor logs the survivors again.
    orphaned: BTreeMap<u64, usize>,
    periods: Vec<ActivePeriod>,
    is_active: bool,
    /// The time of the last step or layout in the current [`ActivePeriod`].
    last_trained: Option<f64>,
}

/// Returns all machines, without their activities, and the active periods of the run.
pub(super) fn lifetimes(entries: &[TimedEvent<'_>]) -> (Vec<Machine>, Vec<ActivePeriod>) {
    let last_mention = last_mention(entries);
    let mut scan = Scan::default();
    for (line_index, TimedEvent { at, event }) in entries.iter().enumerate() {
        scan.advance_to(*at, event);
        match event {
            Event::Came { .. } => scan.join(*at, event),
            Event::Noticed { worker, .. } => {
                if let Some(index) = scan.running.get(worker) {
                    scan.machines[*index].noticed.get_or_insert(*at);
                }
            }
            Event::Gone { worker, handed_over: was_drained, why } => {
                let end = End::Gone { handed_over: *was_drained, why: why.clone() };
                scan.leave(*worker, *at, end);
            }
            Event::Step { .. } | Event::Layout { .. } => scan.last_trained = Some(*at),
            Event::Begun { .. } => scan.restart(*at, |worker| last_mention[&worker] > line_index),
            Event::Ended { reason, .. } => {
                let is_failover = reason == LEADER_FAILED || reason == LEADER_RESIGNED;
                scan.orphaned = if is_failover { scan.running.clone() } else { BTreeMap::new() };
                scan.stop(*at);
            }
            _ => {}
        }
    }
    (scan.machines, scan.periods)
}

/// Returns the index of the last line that mentions each worker.
fn last_mention(entries: &[TimedEvent<'_>]) -> BTreeMap<u64, usize> {
    let mut last = BTreeMap::new();
    for (line_index, entry) in entries.iter().enumerate() {
        match entry.event {
            Event::Came { worker, .. } | Event::Noticed { worker, .. } | Event::Gone { worker, .. } => {
                last.insert(*worker, line_index);
            }
            Event::Layout { workers, .. } => last.extend(workers.iter().map(|worker| (*worker, line_index))),
            _ => {}
        }
    }
    last
}

impl Scan {
    /// Extends the current period and all running machines to time `at`.
    fn advance_to(&mut self, at: f64, event: &Event) {
        if !self.is_active && matches!(event, Event::Came { .. } | Event::Begun { .. }) {
            self.periods.push(ActivePeriod { from: at, to: at });
            self.is_active = true;
        }
        if let Some(period) = self.periods.last_mut().filter(|_| self.is_active) {
            period.to = at;
        }
        for index in self.running.values() {
            self.machines[*index].to = at;
        }
    }

    fn join(&mut self, at: f64, event: &Event) {
        let Event::Came { worker, host, zone, stays: is_on_demand } = event else { return };
        if let Some(index) = self.orphaned.remove(worker) {
            return self.continue_after_failover(index, at);
        }
        // A new leader may log a worker that is already running, which must not create a second entry.
        self.running.entry(*worker).or_insert_with(|| {
            self.machines.push(Machine {
                worker: *worker,
                host: host.clone(),
                zone: zone.clone(),
                stays: *is_on_demand,
                from: at,
                to: at,
                noticed: None,
                end: End::There,
                uses: Vec::new(),
            });
            self.machines.len() - 1
        });
    }

    /// Records that the machine at `index` has survived its leader, so that the run was active all along.
    fn continue_after_failover(&mut self, index: usize, at: f64) {
        let machine = &mut self.machines[index];
        let failover_at = std::mem::replace(&mut machine.to, at);
        machine.end = End::There;
        self.running.insert(machine.worker, index);
        if let [.., previous, _] = &mut self.periods[..]
            && previous.to == failover_at
        {
            previous.to = at;
            self.periods.pop();
        }
    }

    fn leave(&mut self, worker: u64, at: f64, end: End) {
        let Some(index) = self.running.remove(&worker) else { return };
        (self.machines[index].to, self.machines[index].end) = (at, end);
    }

    fn stop(&mut self, at: f64) {
        for worker in self.running.keys().copied().collect::<Vec<_>>() {
            self.leave(worker, at, End::Stopped);
        }
        (self.is_active, self.last_trained) = (false, None);
    }

    /// Handles an [`Event::Begun`] that follows a leader failure.
    ///
    /// The machines that no later line mentions failed together with the leader, which could not record that. Their
    /// lifetimes end at the last step. If no machine survived, so does the current [`ActivePeriod`], because the run may
    /// have been restarted much later.
    fn restart(&mut self, at: f64, is_mentioned_again: impl Fn(u64) -> bool) {
        let Some(last_trained) = self.last_trained else { return };
        let (survivors, failed): (Vec<u64>, Vec<u64>) = self
            .running
            .iter()
            .filter(|(_, index)| self.machines[**index].from <= last_trained)
            .map(|(worker, _)| *worker)
            .partition(|worker| is_mentioned_again(*worker));
        let end = match survivors.is_empty() {
            true => End::Stopped,
            false => End::Gone { handed_over: false, why: "it failed together with the leader".into() },
        };
        failed.iter().for_each(|worker| self.leave(*worker, last_trained, end.clone()));
        if failed.is_empty() || !survivors.is_empty() {
            return;
        }
        if let Some(period) = self.periods.last_mut() {
            period.to = last_trained;
        }
        let period_start = self.running.values().map(|index| self.machines[*index].from).fold(at, f64::min);
        self.periods.push(ActivePeriod { from: period_start, to: at });
    }
}
