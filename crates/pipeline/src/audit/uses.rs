//! What machines did with their time.
//!
//! First the time of the whole run is cut into phases, each with the machines that had a role in it; then each machine takes from them
//! what lies in its own time. So every second of every machine is counted, and counted once.

use super::{Machine, Moment};
use crate::ledger::Event;
use serde::Serialize;

/// What a machine does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Use {
    /// It trains in a step that counts.
    Useful,
    /// It trains in a step that is done again.
    Repeated,
    /// It has a role, or is getting one, and nobody trains: roles change, state moves, the run ends.
    Migrating,
    /// It has no role.
    Waiting,
}

impl Use {
    /// All of them.
    pub const ALL: [Use; 4] = [Use::Useful, Use::Repeated, Use::Migrating, Use::Waiting];
}

/// A time with one use.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Span {
    /// Since when.
    pub from: f64,
    /// Until when.
    pub to: f64,
    /// For what.
    pub on: Use,
}

/// Machine-seconds by use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Seconds {
    /// See [`Use::Useful`].
    pub useful: f64,
    /// See [`Use::Repeated`].
    pub repeated: f64,
    /// See [`Use::Migrating`].
    pub migrating: f64,
    /// See [`Use::Waiting`].
    pub waiting: f64,
}

impl Seconds {
    pub(super) fn of<'s>(spans: impl Iterator<Item = &'s Span>) -> Seconds {
        let mut seconds = Seconds::default();
        for span in spans {
            let sum = match span.on {
                Use::Useful => &mut seconds.useful,
                Use::Repeated => &mut seconds.repeated,
                Use::Migrating => &mut seconds.migrating,
                Use::Waiting => &mut seconds.waiting,
            };
            *sum += span.to - span.from;
        }
        seconds
    }

    /// In the order of [`Use::ALL`].
    pub fn each(&self) -> [f64; 4] {
        [self.useful, self.repeated, self.migrating, self.waiting]
    }

    /// All machine-seconds that there were.
    pub fn sum(&self) -> f64 {
        self.each().iter().sum()
    }
}

/// A time in which the machines with a role all did the same.
#[derive(Debug)]
pub(super) struct Phase {
    span: Span,
    /// Who had a role, sorted.
    workers: Vec<u64>,
}

struct Walk {
    phases: Vec<Phase>,
    /// Up to when phases have been made.
    since: f64,
    /// Who has a role, sorted.
    workers: Vec<u64>,
}

impl Walk {
    /// The time up to `to` was for `on`.
    fn spend(&mut self, to: f64, on: Use, workers: Vec<u64>) {
        let from = self.since;
        if to <= from {
            return;
        }
        self.since = to;
        // Steps by the million are one phase.
        match self.phases.last_mut() {
            Some(last) if last.span.on == on && last.workers == workers => last.span.to = to,
            _ => self.phases.push(Phase { span: Span { from, to, on }, workers }),
        }
    }
}

/// Phases from the first line to the last, without gaps. `counting` are the lines of steps that count, rising.
///
/// Time belongs to the step that ends it. Before a new layout stand, by its own words, seconds of a broken step that are kept, those that
/// are done again, then seconds in which nobody trained.
pub(super) fn phases(moments: &[Moment<'_>], counting: &[usize]) -> Vec<Phase> {
    let mut walk = Walk { phases: Vec::new(), since: 0.0, workers: Vec::new() };
    for (number, Moment { at, event }) in moments.iter().enumerate() {
        let had = walk.workers.clone();
        match event {
            Event::Step { .. } => {
                let counts = counting.binary_search(&number).is_ok();
                walk.spend(*at, if counts { Use::Useful } else { Use::Repeated }, had);
            }
            // While there are too few machines, nothing can move before the last of those has come that make them enough.
            Event::Came { .. } if had.is_empty() => walk.spend(*at, Use::Waiting, had),
            Event::Layout { workers, kept_seconds, repeated_seconds, paused_seconds, .. } => {
                let paused = at - paused_seconds;
                walk.spend(paused - repeated_seconds - kept_seconds, Use::Migrating, had.clone());
                walk.spend(paused - repeated_seconds, Use::Useful, had.clone());
                walk.spend(paused, Use::Repeated, had.clone());
                let mut has = workers.clone();
                has.sort_unstable();
                let mut either = [had, has.clone()].concat();
                either.sort_unstable();
                either.dedup();
                walk.spend(*at, Use::Migrating, either);
                walk.workers = has;
            }
            Event::Ended { .. } => {
                walk.spend(*at, Use::Migrating, had);
                walk.workers.clear();
            }
            _ => {}
        }
    }
    // A step that is at work will count, as far as anybody knows.
    let (end, has) = (moments.last().map_or(0.0, |last| last.at), walk.workers.clone());
    walk.spend(end, Use::Useful, has);
    walk.phases
}

/// What `machine` did in `phases`.
pub(super) fn of(machine: &Machine, phases: &[Phase]) -> Vec<Span> {
    let first = phases.partition_point(|phase| phase.span.to <= machine.from);
    let mut spans: Vec<Span> = Vec::new();
    for phase in phases[first..].iter().take_while(|phase| phase.span.from < machine.to) {
        let has_role = phase.workers.binary_search(&machine.worker).is_ok();
        let on = if has_role { phase.span.on } else { Use::Waiting };
        let (from, to) = (phase.span.from.max(machine.from), phase.span.to.min(machine.to));
        match spans.last_mut() {
            Some(last) if last.on == on => last.to = to,
            _ => spans.push(Span { from, to, on }),
        }
    }
    spans
}
