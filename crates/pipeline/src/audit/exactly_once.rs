//! Verifies that every sample was trained on exactly once per epoch.
//!
//! Workers record a digest of the sample indices that they read. The expected indices follow from the seed
//! alone, so the two can be compared for each step.

use super::{Plan, TimedEvent};
use crate::ledger::Event;
use crate::sampler;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// The result of verifying the committed steps.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
#[doc(alias = "Verification")]
pub enum Proof {
    /// There are no committed steps.
    NoSteps,
    /// Every sample was trained on exactly once in each complete epoch, and at most once in the next.
    Holds {
        /// Number of complete epochs.
        epochs: u64,
        /// Number of samples in the incomplete epoch.
        samples_beyond: u32,
    },
    /// The guarantee was violated, or the ledger is incomplete.
    Broken(Fault),
}

/// The first step that fails verification.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Fault {
    /// The zero-based step.
    pub step: u64,
    /// A description of what the ledger contains.
    pub found: String,
    /// A description of what it should contain.
    pub wanted: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {}: found {}, expected {}", self.step, self.found, self.wanted)
    }
}

impl fmt::Display for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Proof::NoSteps => f.write_str("nothing to verify: the ledger has no steps"),
            Proof::Holds { epochs: 0, samples_beyond } => {
                write!(f, "{samples_beyond} samples of the first epoch so far, none twice")
            }
            Proof::Holds { epochs, samples_beyond } => {
                let s = if *epochs == 1 { "" } else { "s" };
                write!(f, "every sample exactly once in {epochs} complete epoch{s}")?;
                match samples_beyond {
                    0 => Ok(()),
                    beyond => write!(f, "; {beyond} samples of the next, none twice"),
                }
            }
            Proof::Broken(fault) => write!(f, "verification failed at {fault}"),
        }
    }
}

/// Returns the line indices of the committed steps in step order, excluding steps that were rolled back.
///
/// A new leader may start from a checkpoint, which rolls back the later steps, and then find a worker that
/// still has their result. Those steps then count as committed again.
pub(super) fn committed(entries: &[TimedEvent<'_>]) -> Vec<usize> {
    let mut steps: Vec<(u64, usize)> = Vec::new();
    let mut rolled_back = BTreeMap::new();
    for (index, entry) in entries.iter().enumerate() {
        match entry.event {
            Event::Step { step, .. } => steps.push((*step, index)),
            Event::Begun { step, .. } | Event::Layout { step, .. } | Event::Ended { step, .. } => {
                while let Some((step, line)) = steps.pop_if(|last| last.0 >= *step) {
                    rolled_back.insert(step, line);
                }
                let next = |steps: &[(u64, usize)]| steps.last().map_or(0, |last| last.0 + 1);
                while next(&steps) < *step
                    && let Some(line) = rolled_back.remove(&next(&steps))
                {
                    steps.push((next(&steps), line));
                }
            }
            _ => {}
        }
    }
    steps.into_iter().map(|(_, index)| index).collect()
}

/// Checks that the `committed` lines are steps 0, 1, 2, ... of `plan`.
pub(super) fn verify(plan: Option<&Plan>, entries: &[TimedEvent<'_>], committed: &[usize]) -> Proof {
    let steps = committed.len() as u64;
    let Some(plan) = plan else {
        return match steps {
            0 => Proof::NoSteps,
            _ => broken(0, "no line with the training settings", "one before the first step"),
        };
    };
    let mut order = Order { plan, epoch: u64::MAX, samples: Vec::new() };
    for (expected_step, index) in (0..).zip(committed) {
        if let Err(fault) = order.check(expected_step, entries[*index].event) {
            return Proof::Broken(fault);
        }
    }
    // A missing final step leaves no gap in the sequence, so also compare with the step count in the line
    // that ended or resumed the run.
    if let Some(reported) = reported_steps(entries).filter(|reported| *reported > steps) {
        return broken(
            steps,
            "no line",
            &format!("one because the ledger reports {reported} committed steps"),
        );
    }
    if steps == 0 {
        return Proof::NoSteps;
    }
    let steps_per_epoch = plan.steps_per_epoch();
    // The incomplete epoch has only full batches, because only the last step of an epoch can have a different
    // size.
    let beyond = (steps % steps_per_epoch) * u64::from(plan.batch);
    Proof::Holds { epochs: steps / steps_per_epoch, samples_beyond: beyond as u32 }
}

/// Returns the step count in the last [`Event::Ended`] or [`Event::Begun`], or `None` if a later layout may
/// have rolled steps back.
fn reported_steps(entries: &[TimedEvent<'_>]) -> Option<u64> {
    let has_step_count =
        |event: &Event| matches!(event, Event::Ended { .. } | Event::Begun { .. } | Event::Layout { .. });
    match entries.iter().rev().find(|entry| has_step_count(entry.event))?.event {
        Event::Ended { step, .. } | Event::Begun { step, .. } => Some(*step),
        _ => None,
    }
}

fn broken(step: u64, found: &str, expected: &str) -> Proof {
    Proof::Broken(Fault { step, found: found.into(), wanted: expected.into() })
}

/// The sample order, cached for one epoch.
struct Order<'p> {
    plan: &'p Plan,
    /// The epoch to which `samples` belongs.
    epoch: u64,
    samples: Vec<u32>,
}

impl Order<'_> {
    /// Verifies that `event` is step `expected_step` and has the expected samples.
    fn check(&mut self, expected_step: u64, event: &Event) -> Result<(), Fault> {
        let fault =
            |found: String, expected: String| Err(Fault { step: expected_step, found, wanted: expected });
        let Event::Step { step, samples, digest, .. } = event else { return Ok(()) };
        if *step != expected_step {
            return fault(format!("step {step} instead"), "every step once, in order".into());
        }
        let Some(spec) = self.plan.course() else {
            return fault("a step".into(), "none because the dataset or batch size is zero".into());
        };
        let epoch = expected_step / spec.steps_per_epoch();
        if self.epoch != epoch {
            self.samples = sampler::epoch(self.plan.seed, epoch, self.plan.samples);
            self.epoch = epoch;
        }
        let positions = spec.positions(expected_step);
        let (from, to) = (positions.start as usize, positions.end as usize);
        let batch = &self.samples[from..to];
        if *samples as usize != batch.len() {
            return fault(format!("{samples} samples"), format!("{}", batch.len()));
        }
        let expected_digest = sampler::digest(batch);
        if u64::from_str_radix(digest, 16) != Ok(expected_digest) {
            return fault(
                format!("different samples (digest {digest})"),
                format!(
                    "those at positions {from} to {} of epoch {epoch} (digest {expected_digest:016x})",
                    to - 1
                ),
            );
        }
        Ok(())
    }
}
