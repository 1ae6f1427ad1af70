//! Synthetic traces fitted to a reference [`Availability`]. The same seed always yields the same trace.
//!
//! | Generator | Properties preserved |
//! |---|---|
//! | [`Poisson`] | arrival and preemption rates of individual machines |
//! | [`Batched`] | event rates and batch sizes |
//! | [`Diurnal`] | the daily cycle and the rate of reversion to it |
//! | [`Zones`] | correlated preemptions within one zone |
//! | [`Bootstrap`] | all structure within a block of intervals |

mod bootstrap;
mod diurnal;
mod independent;
mod sampling;
mod zones;

pub use bootstrap::Bootstrap;
pub use diurnal::Diurnal;
pub use independent::{Batched, Poisson};
pub(crate) use sampling::poisson;
pub use zones::Zones;

use super::{Availability, Change, Event, MAX_INTERVALS, Trace};
use crate::{Error, Interval, Result};
use dunlin_rng::stream;

#[doc(hidden)]
pub use crate::compat::generate::*;

/// Fits and generates a trace from (reference, capacity, intervals, seed).
type GenerateFn = fn(&Availability, u32, usize, u64) -> Result<Trace>;

/// A named trace generator.
pub struct Generator {
    /// The command-line name.
    pub name: &'static str,
    /// A one-line description.
    pub summary: &'static str,
    make: GenerateFn,
}

/// All generators.
pub const GENERATORS: &[Generator] = &[
    Generator {
        name: "poisson",
        summary: "independent arrivals and preemptions at the trace's rates",
        make: |reference, capacity, length, seed| {
            assign_machine_names(&Poisson::fit(reference, capacity).generate(length, seed), seed)
        },
    },
    Generator {
        name: "batched",
        summary: "batched arrivals and preemptions with the trace's batch sizes",
        make: |reference, capacity, length, seed| {
            assign_machine_names(&Batched::fit(reference, capacity).generate(length, seed), seed)
        },
    },
    Generator {
        name: "diurnal",
        summary: "fluctuation around a daily cycle",
        make: |reference, capacity, length, seed| {
            assign_machine_names(&Diurnal::fit(reference, capacity).generate(length, seed), seed)
        },
    },
    Generator {
        name: "zones",
        summary: "three zones, with correlated preemptions within a zone",
        make: |reference, capacity, length, seed| Zones::fit(reference, capacity, 3).generate(length, seed),
    },
    Generator {
        name: "bootstrap",
        summary: "resampled blocks of the trace",
        make: |reference, capacity, length, seed| {
            assign_machine_names(&Bootstrap::fit(reference, capacity).generate(length, seed), seed)
        },
    },
];

impl Generator {
    /// Looks up a generator by name.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the name is unknown.
    pub fn named(name: &str) -> Result<&'static Generator> {
        let names = || GENERATORS.iter().map(|generator| generator.name).collect::<Vec<_>>().join(", ");
        let found = GENERATORS.iter().find(|generator| generator.name == name);
        found.ok_or_else(|| Error::usage(format!("unknown generator `{name}`: expected one of {}", names())))
    }

    /// Generates a trace of `intervals` intervals that resembles `reference` and has at most `capacity`
    /// machines.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `reference` is empty or exceeds `capacity`, or if `intervals` is out of
    /// range.
    pub fn generate(
        &self,
        reference: &Availability,
        capacity: u32,
        intervals: usize,
        seed: u64,
    ) -> Result<Trace> {
        if reference.intervals.is_empty() || intervals == 0 {
            return Err(Error::usage(
                "the reference trace and the generated trace each need at least one interval",
            ));
        }
        if capacity < reference.peak() {
            return Err(Error::usage(format!(
                "capacity {capacity} is below the trace's peak of {} machines",
                reference.peak()
            )));
        }
        if intervals as u64 > MAX_INTERVALS {
            return Err(Error::usage(format!("{intervals} intervals exceed the limit of {MAX_INTERVALS}")));
        }
        (self.make)(reference, capacity, intervals, seed)
    }
}

/// Converts counts to a trace with the unique machine names `node1`, `node2`, and so on. The machines to
/// preempt are drawn at random from those present. Events occur at the start of their interval, with
/// preemptions before arrivals.
///
/// # Errors
/// Returns [`Error::Usage`] if there are more than [`MAX_INTERVALS`] events.
pub fn assign_machine_names(availability: &Availability, seed: u64) -> Result<Trace> {
    let events: u64 = availability.intervals.iter().map(|i| u64::from(i.added) + u64::from(i.removed)).sum();
    if events > MAX_INTERVALS {
        return Err(Error::usage(format!(
            "{events} events exceed the limit of {MAX_INTERVALS} for a trace with machine names"
        )));
    }
    let mut rng = stream(seed, "trace-names", &[]);
    let mut builder = TraceBuilder::default();
    for _ in 0..availability.intervals.first().map_or(0, |first| first.before) {
        builder.add(0, None);
    }
    for (index, interval) in (0u64..).zip(&availability.intervals) {
        let ms = availability.interval_ms.saturating_mul(index);
        let first = interval.removed.min(interval.before);
        for _ in 0..first {
            builder.remove(ms, rng.below(builder.present.len()));
        }
        for _ in 0..interval.added {
            builder.add(ms, None);
        }
        for _ in first..interval.removed.min(interval.before + interval.added) {
            builder.remove(ms, rng.below(builder.present.len()));
        }
    }
    Trace::new(builder.events, availability.interval_ms.saturating_mul(availability.intervals.len() as u64))
}

/// A builder of events that assigns machine names.
#[derive(Default)]
struct TraceBuilder {
    events: Vec<Event>,
    present: Vec<(String, Option<String>)>,
    names: u64,
}

impl TraceBuilder {
    fn add(&mut self, ms: u64, zone: Option<String>) {
        self.names += 1;
        let machine = format!("node{}", self.names);
        self.events.push(Event { ms, change: Change::Add, machine: machine.clone(), zone: zone.clone() });
        self.present.push((machine, zone));
    }

    /// Removes the machine at `index` in `present`, moving the last one into its place.
    fn remove(&mut self, ms: u64, index: usize) {
        let (machine, zone) = self.present.swap_remove(index);
        self.events.push(Event { ms, change: Change::Remove, machine, zone });
    }
}

/// The parameters that generated traces share with their reference.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CommonParams {
    /// Length of an interval, milliseconds.
    pub interval_ms: u64,
    /// Machines at the end of the first interval.
    pub start: u32,
    /// Maximum number of machines.
    pub capacity: u32,
}

impl CommonParams {
    fn from_reference(reference: &Availability, capacity: u32) -> CommonParams {
        let start = reference.intervals.first().map_or(0, Interval::after);
        CommonParams { interval_ms: reference.interval_ms, start, capacity: capacity.max(reference.peak()) }
    }

    /// Builds intervals from `change(interval, machines)`, which returns (added, removed). Counts are clamped
    /// between zero and the capacity. The first interval adds the initial machines.
    fn simulate(&self, length: usize, mut change: impl FnMut(usize, u32) -> (u32, u32)) -> Availability {
        let mut before = 0;
        let intervals = (0..length).map(|index| {
            let (added, removed) = if index == 0 { (self.start, 0) } else { change(index, before) };
            let removed = removed.min(before);
            let added = added.min(self.capacity - (before - removed));
            let interval = Interval { before, added, removed };
            before = interval.after();
            interval
        });
        Availability { interval_ms: self.interval_ms, intervals: intervals.collect() }
    }
}

/// Returns all intervals except the first, which only adds the initial machines.
fn after_first(reference: &Availability) -> &[Interval] {
    reference.intervals.get(1..).unwrap_or_default()
}

/// Returns `numerator / denominator`, or 0 unless `denominator` is positive.
fn ratio(numerator: f64, denominator: f64) -> f64 {
    if denominator > 0.0 { numerator / denominator } else { 0.0 }
}
