//! Splits each machine's time into useful training, repeated training, migration and waiting.
//!
//! The run is first split into phases. In a phase, a fixed set of machines has a role (a stage of a
//! pipeline), and all of them have the same activity. A machine's time is then the part of each phase that
//! overlaps its lifetime, so every second is counted exactly once.

use super::{Machine, TimedEvent};
use crate::ledger::Event;
use serde::Serialize;

/// The activity of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// Training in a step that was committed.
    Useful,
    /// Training that had to be repeated.
    Repeated,
    /// Holding or receiving a role while training is paused for a layout change, a transfer or the end of the
    /// run.
    Migrating,
    /// Idle, without a role.
    Waiting,
}

impl Activity {
    /// All activities.
    pub const ALL: [Activity; 4] =
        [Activity::Useful, Activity::Repeated, Activity::Migrating, Activity::Waiting];
}

/// A time interval with one activity.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Span {
    /// The start time.
    pub from: f64,
    /// The end time.
    pub to: f64,
    /// The activity.
    #[doc(alias = "activity")]
    pub on: Activity,
}

/// Machine-seconds by activity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct MachineSeconds {
    /// See [`Activity::Useful`].
    pub useful: f64,
    /// See [`Activity::Repeated`].
    pub repeated: f64,
    /// See [`Activity::Migrating`].
    pub migrating: f64,
    /// See [`Activity::Waiting`].
    pub waiting: f64,
}

impl MachineSeconds {
    pub(super) fn of<'s>(spans: impl Iterator<Item = &'s Span>) -> MachineSeconds {
        let mut seconds = MachineSeconds::default();
        for span in spans {
            let sum = match span.on {
                Activity::Useful => &mut seconds.useful,
                Activity::Repeated => &mut seconds.repeated,
                Activity::Migrating => &mut seconds.migrating,
                Activity::Waiting => &mut seconds.waiting,
            };
            *sum += span.to - span.from;
        }
        seconds
    }

    /// Returns the values in the order of [`Activity::ALL`].
    pub fn to_array(&self) -> [f64; 4] {
        [self.useful, self.repeated, self.migrating, self.waiting]
    }

    /// Returns the total machine-seconds.
    pub fn sum(&self) -> f64 {
        self.to_array().iter().sum()
    }
}

/// An interval in which all machines with a role had the same activity.
#[derive(Debug)]
pub(super) struct Phase {
    span: Span,
    /// The workers that had a role, sorted.
    workers: Vec<u64>,
}

struct PhaseBuilder {
    phases: Vec<Phase>,
    /// The end of the last phase.
    since: f64,
    /// The workers that currently have a role, sorted.
    workers: Vec<u64>,
}

impl PhaseBuilder {
    /// Attributes the time up to `to` to `activity`.
    fn attribute(&mut self, to: f64, activity: Activity, workers: Vec<u64>) {
        let from = self.since;
        if to <= from {
            return;
        }
        self.since = to;
        // Extend the previous phase if nothing has changed, since a run may have millions of steps.
        match self.phases.last_mut() {
            Some(last) if last.span.on == activity && last.workers == workers => last.span.to = to,
            _ => self.phases.push(Phase { span: Span { from, to, on: activity }, workers }),
        }
    }
}

/// Returns contiguous phases from the first line to the last. `committed` holds the line indices of the
/// committed steps in ascending order.
///
/// The time before a step's line is attributed to that step. The time before a layout's line is split into
/// the three durations that the line reports, in this order: work on the aborted step that could be reused,
/// work that had to be repeated, and the pause.
pub(super) fn phases(entries: &[TimedEvent<'_>], committed: &[usize]) -> Vec<Phase> {
    let mut builder = PhaseBuilder { phases: Vec::new(), since: 0.0, workers: Vec::new() };
    let mut is_taking_over = false;
    for (index, TimedEvent { at, event }) in entries.iter().enumerate() {
        let previous = builder.workers.clone();
        match event {
            Event::Begun { .. } => is_taking_over = true,
            Event::Step { .. } if is_taking_over => {} // An earlier leader committed it, at an unknown time.
            Event::Step { .. } => {
                let is_committed = committed.binary_search(&index).is_ok();
                builder.attribute(
                    *at,
                    if is_committed { Activity::Useful } else { Activity::Repeated },
                    previous,
                );
            }
            // If no machine has a role, the run has too few machines. That time counts as waiting until the
            // last required machine has joined.
            Event::Came { .. } if previous.is_empty() => builder.attribute(*at, Activity::Waiting, previous),
            Event::Layout {
                workers,
                kept_seconds: salvaged_seconds,
                repeated_seconds,
                paused_seconds,
                ..
            } => {
                is_taking_over = false;
                let pause_start = at - paused_seconds;
                builder.attribute(
                    pause_start - repeated_seconds - salvaged_seconds,
                    Activity::Migrating,
                    previous.clone(),
                );
                builder.attribute(pause_start - repeated_seconds, Activity::Useful, previous.clone());
                builder.attribute(pause_start, Activity::Repeated, previous.clone());
                let mut current = workers.clone();
                current.sort_unstable();
                let mut participants = [previous, current.clone()].concat();
                participants.sort_unstable();
                participants.dedup();
                builder.attribute(*at, Activity::Migrating, participants);
                builder.workers = current;
            }
            Event::Ended { .. } => {
                builder.attribute(*at, Activity::Migrating, previous);
                builder.workers.clear();
            }
            _ => {}
        }
    }
    // Assume that a step in progress will be committed.
    let (end, current) = (entries.last().map_or(0.0, |last| last.at), builder.workers.clone());
    builder.attribute(end, Activity::Useful, current);
    builder.phases
}

/// Returns the activities of `machine` during `phases`.
pub(super) fn spans_of(machine: &Machine, phases: &[Phase]) -> Vec<Span> {
    let first = phases.partition_point(|phase| phase.span.to <= machine.from);
    let mut spans: Vec<Span> = Vec::new();
    for phase in phases[first..].iter().take_while(|phase| phase.span.from < machine.to) {
        let has_role = phase.workers.binary_search(&machine.worker).is_ok();
        let activity = if has_role { phase.span.on } else { Activity::Waiting };
        let (from, to) = (phase.span.from.max(machine.from), phase.span.to.min(machine.to));
        match spans.last_mut() {
            Some(last) if last.on == activity => last.to = to,
            _ => spans.push(Span { from, to, on: activity }),
        }
    }
    spans
}
