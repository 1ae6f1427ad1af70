//! Verifies that every sample was trained on exactly once per epoch.
//!
//! Workers record a digest of the sample indices that they read. The expected indices follow from the seed
//! alone, so the two can be compared for each step.

use super::{TimedEvent, TrainingSettings};
use crate::ledger::Event;
use crate::sampler;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// The result of verifying the committed steps.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum Verification {
    /// There are no committed steps.
    NoSteps,
    /// Every sample was trained on exactly once in each complete epoch, and at most once in the next.
    #[doc(alias = "Passed")]
    Holds {
        /// Number of complete epochs.
        epochs: u64,
        /// Number of samples in the incomplete epoch.
        samples_beyond: u32,
    },
    /// The guarantee was violated, or the ledger is incomplete.
    #[doc(alias = "Failed")]
    Broken(VerificationFailure),
}

/// The first step that fails verification.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct VerificationFailure {
    /// The zero-based step.
    pub step: u64,
    /// A description of what the ledger contains.
    pub found: String,
    /// A description of what it should contain.
    #[doc(alias = "expected")]
    pub wanted: String,
}

impl fmt::Display for VerificationFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {}: found {}, expected {}", self.step, self.found, self.wanted)
    }
}

impl fmt::Display for Verification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verification::NoSteps => f.write_str("nothing to verify: the ledger has no steps"),
            Verification::Holds { epochs: 0, samples_beyond: extra_samples } => {
                write!(f, "{extra_samples} samples of the first epoch so far, none twice")
            }
            Verification::Holds { epochs, samples_beyond: extra_samples } => {
                let s = if *epochs == 1 { "" } else { "s" };
                write!(f, "every sample exactly once in {epochs} complete epoch{s}")?;
                match extra_samples {
                    0 => Ok(()),
                    extra_samples => write!(f, "; {extra_samples} samples of the next, none twice"),
                }
            }
            Verification::Broken(failure) => write!(f, "verification failed at {failure}"),
        }
    }
}

/// Returns the line indices of the committed steps in step order, excluding steps that were rolled back.
///
/// A new leader may start from a checkpoint, which rolls back the later steps, and then find a worker that
/// still has their result. Those steps then count as committed again. Before its first layout, the leader
/// also records the worker's steps that are missing from the ledger.
pub(super) fn committed(entries: &[TimedEvent<'_>]) -> Vec<usize> {
    let mut steps: Vec<(u64, usize)> = Vec::new();
    let (mut rolled_back, mut is_taking_over) = (BTreeMap::new(), false);
    for (index, entry) in entries.iter().enumerate() {
        match entry.event {
            Event::Step { step, .. } => {
                if is_taking_over {
                    restore_before(*step, &mut steps, &mut rolled_back);
                }
                steps.push((*step, index));
            }
            Event::Begun { step, .. } | Event::Layout { step, .. } | Event::Ended { step, .. } => {
                while let Some((step, line)) = steps.pop_if(|last| last.0 >= *step) {
                    rolled_back.insert(step, line);
                }
                restore_before(*step, &mut steps, &mut rolled_back);
                is_taking_over = matches!(entry.event, Event::Begun { .. });
            }
            _ => {}
        }
    }
    steps.into_iter().map(|(_, index)| index).collect()
}

/// Moves the lines that continue `steps` out of `rolled_back`, up to but excluding step `end`.
fn restore_before(end: u64, steps: &mut Vec<(u64, usize)>, rolled_back: &mut BTreeMap<u64, usize>) {
    let next = steps.last().map_or(0, |last| last.0.saturating_add(1));
    steps.extend((next..end).map_while(|step| Some((step, rolled_back.remove(&step)?))));
}

/// Checks that the `committed` lines are steps 0, 1, 2, ... of `settings`.
pub(super) fn verify(
    settings: Option<&TrainingSettings>,
    entries: &[TimedEvent<'_>],
    committed: &[usize],
) -> Verification {
    let steps = committed.len() as u64;
    let Some(settings) = settings else {
        return match steps {
            0 => Verification::NoSteps,
            _ => verification_failure(0, "no line with the training settings", "one before the first step"),
        };
    };
    let mut order = SampleOrder { settings, epoch: u64::MAX, samples: Vec::new() };
    for (expected_step, index) in (0..).zip(committed) {
        if let Err(failure) = order.check(expected_step, entries[*index].event) {
            return Verification::Broken(failure);
        }
    }
    // A missing final step leaves no gap in the sequence, so also compare with the step count in the line
    // that ended or resumed the run.
    if let Some(reported) = reported_steps(entries).filter(|reported| *reported > steps) {
        return verification_failure(
            steps,
            "no line",
            &format!("one because the ledger reports {reported} committed steps"),
        );
    }
    if steps == 0 {
        return Verification::NoSteps;
    }
    let steps_per_epoch = settings.steps_per_epoch();
    // The incomplete epoch has only full batches, because only the last step of an epoch can have a different
    // size.
    let extra_samples = (steps % steps_per_epoch) * u64::from(settings.batch);
    Verification::Holds { epochs: steps / steps_per_epoch, samples_beyond: extra_samples as u32 }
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

fn verification_failure(step: u64, found: &str, expected: &str) -> Verification {
    Verification::Broken(VerificationFailure { step, found: found.into(), wanted: expected.into() })
}

/// The sample order, cached for one epoch.
struct SampleOrder<'p> {
    settings: &'p TrainingSettings,
    /// The epoch to which `samples` belongs.
    epoch: u64,
    samples: Vec<u32>,
}

impl SampleOrder<'_> {
    /// Verifies that `event` is step `expected_step` and has the expected samples.
    fn check(&mut self, expected_step: u64, event: &Event) -> Result<(), VerificationFailure> {
        let failure = |found: String, expected: String| {
            Err(VerificationFailure { step: expected_step, found, wanted: expected })
        };
        let Event::Step { step, samples, digest, .. } = event else { return Ok(()) };
        if *step != expected_step {
            return failure(format!("step {step} instead"), "every step once, in order".into());
        }
        let Some(spec) = self.settings.to_spec() else {
            return failure("a step".into(), "none because the dataset or batch size is zero".into());
        };
        let epoch = expected_step / spec.steps_per_epoch();
        if self.epoch != epoch {
            self.samples = sampler::epoch(self.settings.seed, epoch, self.settings.samples);
            self.epoch = epoch;
        }
        let positions = spec.positions(expected_step);
        let (from, to) = (positions.start as usize, positions.end as usize);
        let batch = &self.samples[from..to];
        if *samples as usize != batch.len() {
            return failure(format!("{samples} samples"), format!("{}", batch.len()));
        }
        let expected_digest = sampler::digest(batch);
        if u64::from_str_radix(digest, 16) != Ok(expected_digest) {
            return failure(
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
