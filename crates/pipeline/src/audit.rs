//! Analysis of a run from its ledger (event log) alone, without any I/O.
//!
//! [`Audit::of`] verifies that every sample was trained on once per epoch ([`Verification`]) and accounts for
//! the time of every [`Machine`]. [`Audit::bill`] adds costs, and [`Audit::baselines`] estimates other
//! policies on the same machines.
//!
//! All times are seconds since the first line of the ledger. They never decrease, even if the clocks of the
//! ledger's writers disagreed.

mod baselines;
mod cost;
mod exactly_once;
mod machines;
#[cfg(test)]
mod tests;
mod utilization;

use crate::ledger::{Event, Line};
use crate::model::TrainingSpec;
pub use baselines::Baseline;
pub use cost::Bill;
pub use exactly_once::{Verification, VerificationFailure};
pub use machines::{ActivePeriod, End, Machine};
use serde::Serialize;
pub use utilization::{Activity, MachineSeconds, Span};

#[doc(hidden)]
pub use crate::compat::audit_aliases::*;

/// The analysis of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Audit {
    /// The Unix time of the first line, or 0 for an empty ledger.
    #[doc(alias = "started_at")]
    pub began: f64,
    /// The training settings. `None` before training starts, and for commands such as `dunlin train` that
    /// record their steps elsewhere.
    pub plan: Option<TrainingSettings>,
    /// Whether every sample was trained on once per epoch.
    #[doc(alias = "verification")]
    pub proof: Verification,
    /// The committed steps.
    pub steps: Vec<Step>,
    /// All machines, in the order in which they joined.
    pub machines: Vec<Machine>,
    /// The periods in which the run was active. There are several if it was stopped and resumed.
    #[doc(alias = "active_periods")]
    pub parts: Vec<ActivePeriod>,
    /// The layouts, in order.
    pub layouts: Vec<Layout>,
    /// The planner's decisions.
    pub decisions: Vec<Decision>,
    /// Why the run ended, or `None` if it is still running or was killed.
    pub ended: Option<String>,
    /// The planning interval in seconds.
    pub interval_seconds: f64,
}

/// The training settings from the last [`Event::Begun`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TrainingSettings {
    /// Number of samples in the dataset.
    pub samples: u32,
    /// Number of samples per step. The last step of an epoch takes the remainder.
    pub batch: u32,
    /// Total number of steps.
    pub steps: u64,
    /// The shuffle seed, or `None` for the dataset order.
    pub seed: Option<u64>,
    /// Number of layers in the model.
    pub layers: u32,
    /// The Dunlin version.
    pub version: String,
}

impl TrainingSettings {
    /// Returns the number of steps per epoch, or 0 if the dataset or batch size is zero.
    pub fn steps_per_epoch(&self) -> u64 {
        self.to_spec().map_or(0, |spec| spec.steps_per_epoch())
    }

    /// Converts the settings to a [`TrainingSpec`], or returns `None` if the dataset or batch size is zero.
    pub fn to_spec(&self) -> Option<TrainingSpec> {
        let TrainingSettings { samples, batch, steps, seed, layers, .. } = *self;
        let spec = TrainingSpec { samples, batch, lanes: 1, steps, seed, layers, data: 0 };
        (samples > 0 && batch > 0).then_some(spec)
    }
}

/// A committed step.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Step {
    /// The time of the commit.
    pub at: f64,
    /// The zero-based step.
    pub step: u64,
    /// Number of samples in the step.
    pub samples: u32,
    /// The mean loss, or NaN if it was not finite.
    pub loss: f64,
}

/// A layout and the cost of switching to it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Layout {
    /// The time at which it took effect.
    pub at: f64,
    /// The first step computed in this layout.
    pub step: u64,
    /// The layout, such as `2x3` (two pipelines of three stages) or `idle`.
    pub layout: String,
    /// The reason for this layout.
    pub why: String,
    /// Seconds of training under the previous layout that had to be repeated.
    pub repeated_seconds: f64,
    /// Seconds without training.
    pub paused_seconds: f64,
    /// Bytes of layer state transferred between machines.
    pub moved_bytes: u64,
}

/// A decision of the planner.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Decision {
    /// The time of the decision.
    pub at: f64,
    /// Number of available machines.
    pub machines: u32,
    /// The layout in use when the planner was queried.
    pub from: String,
    /// The chosen layout.
    pub to: String,
    /// The reason for the decision.
    pub why: String,
}

/// A ledger event with its relative time.
#[derive(Clone, Copy, Debug)]
struct TimedEvent<'l> {
    /// Seconds since the first line. The value never decreases, even across leaders with different clocks.
    at: f64,
    event: &'l Event,
}

impl Audit {
    /// Analyzes the ledger of a finished or running run.
    ///
    /// # Examples
    /// ```
    /// use dunlin_pipeline::{audit::{Audit, Verification}, ledger::{Event, Line}, sampler};
    /// let begun = Event::Begun {
    ///     version: "1".into(), samples: 5, batch: 3, lanes: 1, steps: 2, seed: None, layers: 4, step: 0, run: 0,
    /// };
    /// let step = |step, samples: &[u32]| Event::Step {
    ///     step, samples: samples.len() as u32, digest: format!("{:016x}", sampler::digest(samples)), loss: 1.0, seconds: 1.0,
    /// };
    /// let events = [begun, step(0, &[0, 1, 2]), step(1, &[3, 4])];
    /// let lines: Vec<Line> = events.into_iter().zip(0..).map(|(event, at)| Line { at: at.into(), event }).collect();
    /// assert_eq!(Audit::of(&lines).proof, Verification::Holds { epochs: 1, samples_beyond: 0 });
    /// std::assert_matches!(Audit::of(&lines[..1]).proof, Verification::NoSteps);
    /// ```
    pub fn of(lines: &[Line]) -> Audit {
        let started_at = lines.first().map_or(0.0, |first| first.at);
        let mut latest_at = 0.0f64;
        let mut entries = Vec::with_capacity(lines.len());
        for line in lines {
            latest_at = latest_at.max(line.at - started_at);
            entries.push(TimedEvent { at: latest_at, event: &line.event });
        }
        let settings = entries.iter().rev().find_map(|entry| training_settings(entry.event));
        let committed = exactly_once::committed(&entries);
        let (mut machines, periods) = machines::lifetimes(&entries);
        let mut committed_lines = committed.clone();
        committed_lines.sort_unstable();
        let phases = utilization::phases(&entries, &committed_lines);
        for machine in &mut machines {
            machine.uses = utilization::spans_of(machine, &phases);
        }
        Audit {
            began: started_at,
            proof: exactly_once::verify(settings.as_ref(), &entries, &committed),
            plan: settings,
            steps: committed.iter().filter_map(|index| step(&entries[*index])).collect(),
            machines,
            parts: periods,
            layouts: entries.iter().filter_map(layout).collect(),
            decisions: entries.iter().filter_map(decision).collect(),
            ended: end_reason(&entries),
            interval_seconds: baselines::interval(&entries),
        }
    }

    /// Returns the machine-seconds of all machines by activity.
    pub fn seconds(&self) -> MachineSeconds {
        MachineSeconds::of(self.machines.iter().flat_map(|machine| &machine.uses))
    }

    /// Returns the number of samples in committed steps.
    pub fn samples(&self) -> u64 {
        self.steps.iter().map(|step| u64::from(step.samples)).sum()
    }

    /// Returns how many seconds the run had been active at time `at`, excluding the time during which it was
    /// stopped.
    pub fn running_seconds(&self, at: f64) -> f64 {
        self.parts.iter().map(|period| (at.min(period.to) - period.from).max(0.0)).sum()
    }
}

fn training_settings(event: &Event) -> Option<TrainingSettings> {
    let Event::Begun { version, samples, batch, steps, seed, layers, .. } = event else { return None };
    Some(TrainingSettings {
        samples: *samples,
        batch: *batch,
        steps: *steps,
        seed: *seed,
        layers: *layers,
        version: version.clone(),
    })
}

fn step(entry: &TimedEvent<'_>) -> Option<Step> {
    let Event::Step { step, samples, loss, .. } = entry.event else { return None };
    Some(Step { at: entry.at, step: *step, samples: *samples, loss: *loss })
}

fn layout(entry: &TimedEvent<'_>) -> Option<Layout> {
    let Event::Layout { step, pipelines, stages, why, repeated_seconds, paused_seconds, moved_bytes, .. } =
        entry.event
    else {
        return None;
    };
    Some(Layout {
        at: entry.at,
        step: *step,
        layout: dunlin_spot::Layout::new(*pipelines, *stages).to_string(),
        why: why.clone(),
        repeated_seconds: *repeated_seconds,
        paused_seconds: *paused_seconds,
        moved_bytes: *moved_bytes,
    })
}

fn decision(entry: &TimedEvent<'_>) -> Option<Decision> {
    let Event::Decided { machines, from, to, why } = entry.event else { return None };
    Some(Decision { at: entry.at, machines: *machines, from: from.clone(), to: to.clone(), why: why.clone() })
}

/// Returns why the run last ended, unless there was activity afterwards.
fn end_reason(entries: &[TimedEvent<'_>]) -> Option<String> {
    let last = entries.iter().rev().find(|entry| {
        matches!(
            entry.event,
            Event::Ended { .. } | Event::Begun { .. } | Event::Came { .. } | Event::Step { .. }
        )
    })?;
    let Event::Ended { reason, .. } = last.event else { return None };
    Some(reason.clone())
}
