//! Machine availability over time. A [`Trace`] tracks machines by name; an [`Availability`] has only counts
//! per interval.
//!
//! [`read`](read::read) parses both, [`Statistics`] summarizes them, and [`generate`] creates synthetic
//! traces.

pub mod generate;
pub mod read;
pub mod statistics;
pub mod zones;

pub use read::{Content, ReadOptions, TraceFile, read};
pub use statistics::Statistics;
pub use zones::ZoneCounts;

use crate::{Error, Interval, Result};
use std::collections::BTreeMap;
use std::io::Write;

#[doc(hidden)]
pub use crate::compat::trace::*;

/// A sample trace for [`read()`]: per-minute counts over 11.4 hours of a request for 32 AWS p3.2xlarge spot
/// instances. It comes from the trace released by the authors of Parcae (MIT license).
pub const SAMPLE: &str = include_str!("../data/p3_minutes.csv");
/// Maximum number of intervals in an [`Availability`].
pub const MAX_INTERVALS: u64 = 10_000_000;
/// Maximum number of machines at any time.
pub const MAX_MACHINES: u32 = 1_000_000;
/// Maximum arrivals or preemptions per interval, so that sums with [`MAX_MACHINES`] do not overflow.
const MAX_CHANGES: u32 = 1_000_000_000;

/// The machine count over time, in intervals of equal length.
#[derive(Clone, Debug, PartialEq)]
pub struct Availability {
    /// Length of an interval, milliseconds; at least 1.
    pub interval_ms: u64,
    /// The intervals in order; `intervals[i].before` equals `intervals[i - 1].after()`.
    pub intervals: Vec<Interval>,
}

impl Availability {
    /// Creates intervals that end with `counts` machines, starting from zero. No interval has both arrivals
    /// and preemptions.
    pub fn from_counts(interval_ms: u64, counts: &[u32]) -> Availability {
        let mut before = 0;
        let intervals = counts.iter().map(|after| {
            let (added, removed) = (after.saturating_sub(before), before.saturating_sub(*after));
            let interval = Interval { before, added, removed };
            before = *after;
            interval
        });
        Availability { interval_ms, intervals: intervals.collect() }
    }

    /// Returns a copy without the first drop below `minimum` machines. Once the count has reached `minimum`,
    /// the first preemption that would take it lower stops at `minimum` instead. The machines that this saves
    /// stay for the rest of the trace.
    pub fn without_first_fall_below(&self, minimum: u32) -> Availability {
        let (mut reached, mut retained) = (false, 0);
        let adjusted = self.intervals.iter().map(|interval| {
            let mut interval = Interval { before: interval.before + retained, ..*interval };
            reached |= interval.before >= minimum;
            if reached && retained == 0 && interval.after() < minimum {
                retained = (minimum - interval.after()).min(interval.removed);
                interval.removed -= retained;
            }
            interval
        });
        Availability { interval_ms: self.interval_ms, intervals: adjusted.collect() }
    }

    /// Returns the machine count at the end of each interval.
    pub fn counts(&self) -> Vec<u32> {
        self.intervals.iter().map(Interval::after).collect()
    }

    /// Returns the mean of the end-of-interval counts, or 0 if there are no intervals.
    pub fn mean(&self) -> f64 {
        let sum: f64 = self.intervals.iter().map(|interval| f64::from(interval.after())).sum();
        sum / self.intervals.len().max(1) as f64
    }

    /// Returns a hash of all intervals and their length.
    pub fn fingerprint(&self) -> u64 {
        let values =
            self.intervals.iter().flat_map(|interval| [interval.before, interval.added, interval.removed]);
        let bytes: Vec<u8> =
            values.flat_map(u32::to_le_bytes).chain(self.interval_ms.to_le_bytes()).collect();
        crate::fingerprint(&bytes)
    }

    /// Returns the highest end-of-interval count.
    pub fn peak(&self) -> u32 {
        self.intervals.iter().map(Interval::after).max().unwrap_or(0)
    }

    /// Returns intervals `from..to`. The initial machines remain in the first interval's `before`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the range is empty or out of bounds.
    pub fn segment(&self, from: usize, to: usize) -> Result<Availability> {
        match self.intervals.get(from..to) {
            Some(part) if !part.is_empty() => {
                Ok(Availability { interval_ms: self.interval_ms, intervals: part.to_vec() })
            }
            _ => Err(Error::usage(format!(
                "segment {from}..{to} is invalid: expected a nonempty range within intervals 0..{}",
                self.intervals.len()
            ))),
        }
    }

    /// Resamples to intervals of `interval_ms`. Events are placed at the start of their old interval and
    /// summed within each new one. The last interval can extend past the end of the trace.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `interval_ms` is 0 or yields more than [`MAX_INTERVALS`] intervals.
    pub fn resample(&self, interval_ms: u64) -> Result<Availability> {
        if interval_ms == self.interval_ms {
            return Ok(self.clone());
        }
        let end_ms = self.interval_ms.saturating_mul(self.intervals.len() as u64);
        let before = self.intervals.first().map_or(0, |first| first.before);
        let changes = (0..).zip(&self.intervals).map(|(index, interval)| {
            (self.interval_ms.saturating_mul(index), u64::from(interval.added), u64::from(interval.removed))
        });
        aggregate(interval_ms, end_ms, before, changes)
    }
}

/// Aggregates unordered (milliseconds, added, removed) changes into intervals up to `end_ms`, exclusive.
fn aggregate(
    interval_ms: u64,
    end_ms: u64,
    before: u32,
    changes: impl Iterator<Item = (u64, u64, u64)>,
) -> Result<Availability> {
    if interval_ms == 0 {
        return Err(Error::usage("an interval of 0 ms is invalid: expected at least 1 ms"));
    }
    let length = end_ms.div_ceil(interval_ms);
    if length > MAX_INTERVALS {
        return Err(Error::usage(format!(
            "{length} intervals of {interval_ms} ms in {end_ms} ms exceed the limit of \
             {MAX_INTERVALS}; use a longer interval"
        )));
    }
    let mut sums = vec![(0u64, 0u64); length as usize];
    for (ms, added, removed) in changes {
        if let Some(sum) = sums.get_mut((ms / interval_ms) as usize) {
            *sum = (sum.0 + added, sum.1 + removed);
        }
    }
    let fits = |sum: u64| match u32::try_from(sum) {
        Ok(sum) if sum <= MAX_CHANGES => Ok(sum),
        _ => Err(Error::data(format!(
            "{sum} arrivals or preemptions in one interval exceed the limit of {MAX_CHANGES}"
        ))),
    };
    let mut before = before;
    let intervals = sums.into_iter().map(|(added, removed)| {
        let interval = Interval { before, added: fits(added)?, removed: fits(removed)? };
        before = interval.after();
        Ok(interval)
    });
    Ok(Availability { interval_ms, intervals: intervals.collect::<Result<_>>()? })
}

/// The type of a trace event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The machine arrives.
    Add,
    /// The machine is preempted.
    Remove,
}

/// The arrival or preemption of one machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Milliseconds since the start of the trace.
    pub ms: u64,
    /// The type of event.
    pub change: Change,
    /// The machine's name. A preempted machine can return under the same name.
    pub machine: String,
    /// The machine's zone, if known.
    pub zone: Option<String>,
}

/// A time-ordered sequence of events for named machines. Only absent machines are added, and only present
/// ones removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trace {
    events: Vec<Event>,
    end_ms: u64,
}

impl Trace {
    /// Creates a trace that ends just after its last event, or at `end_ms` (exclusive) if that is later.
    ///
    /// # Errors
    /// Returns [`Error::Data`] with the 1-based number of the first invalid event.
    pub fn new(events: Vec<Event>, end_ms: u64) -> Result<Trace> {
        let mut present = PresentMachines::default();
        for (index, event) in events.iter().enumerate() {
            present
                .apply(event, MAX_MACHINES)
                .map_err(|problem| Error::data(format!("event {}: {problem}", index + 1)))?;
        }
        Ok(Trace::from_validated(events, end_ms))
    }

    fn from_validated(events: Vec<Event>, end_ms: u64) -> Trace {
        let last = events.last().map_or(0, |event| event.ms + 1);
        Trace { events, end_ms: end_ms.max(last) }
    }

    /// Returns the events in time order.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Returns the exclusive end of the trace, in milliseconds.
    pub fn end_ms(&self) -> u64 {
        self.end_ms
    }

    /// Aggregates the events into intervals. An event at `ms` falls in interval `ms / interval_ms`, and a
    /// machine that arrives and leaves within one interval counts as both. The last interval contains the
    /// trace's last millisecond.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `interval_ms` is 0 or yields more than [`MAX_INTERVALS`] intervals.
    ///
    /// # Examples
    /// ```
    /// use dunlin_spot::trace::{ReadOptions, read};
    /// let rows = "0,add,a\n0,add,b\n61000,remove,a\n";
    /// let trace = read(rows.as_bytes(), "rows", &ReadOptions::default()).unwrap();
    /// assert_eq!(trace.availability(60_000).unwrap().counts(), [2, 1]);
    /// ```
    pub fn availability(&self, interval_ms: u64) -> Result<Availability> {
        let changes = self.events.iter().map(|event| match event.change {
            Change::Add => (event.ms, 1, 0),
            Change::Remove => (event.ms, 0, 1),
        });
        aggregate(interval_ms, self.end_ms, 0, changes)
    }

    /// Returns the events in `from_ms..to_ms`, with times relative to `from_ms`. Machines present at
    /// `from_ms` arrive first, at time 0.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the range is empty or starts after the trace ends.
    pub fn segment(&self, from_ms: u64, to_ms: u64) -> Result<Trace> {
        if from_ms >= to_ms || from_ms >= self.end_ms {
            return Err(Error::usage(format!(
                "segment {from_ms}..{to_ms} ms is invalid: expected a nonempty range that starts within \
                 0..{} ms",
                self.end_ms
            )));
        }
        let first = self.events.partition_point(|event| event.ms < from_ms);
        let last = self.events.partition_point(|event| event.ms < to_ms);
        let mut present = BTreeMap::new();
        for (index, event) in self.events[..first].iter().enumerate() {
            match event.change {
                Change::Add => present.insert(&event.machine, index),
                Change::Remove => present.remove(&event.machine),
            };
        }
        let mut initial: Vec<usize> = present.into_values().collect();
        initial.sort_unstable(); // Restore arrival order.
        let initial = initial.into_iter().map(|index| Event { ms: 0, ..self.events[index].clone() });
        let within = self.events[first..last].iter();
        let within = within.map(|event| Event { ms: event.ms - from_ms, ..event.clone() });
        Ok(Trace::from_validated(initial.chain(within).collect(), to_ms.min(self.end_ms) - from_ms))
    }

    /// Returns the time-weighted mean machine count up to the last event, or the final count if all events
    /// are at time 0.
    pub fn time_average(&self) -> f64 {
        let (mut weighted, mut count, mut previous_ms) = (0.0, 0.0, 0);
        for event in &self.events {
            weighted += count * (event.ms - previous_ms) as f64;
            previous_ms = event.ms;
            count += if event.change == Change::Add { 1.0 } else { -1.0 };
        }
        if previous_ms == 0 { count } else { weighted / previous_ms as f64 }
    }

    /// Writes `ms,add|remove,machine[,zone]` rows that [`read`](read::read) can parse. The written trace ends
    /// at its last event.
    ///
    /// # Errors
    /// Returns any I/O error from `out`.
    pub fn write(&self, out: &mut impl Write) -> std::io::Result<()> {
        for Event { ms, change, machine, zone } in &self.events {
            let change = if *change == Change::Add { "add" } else { "remove" };
            match zone {
                Some(zone) => writeln!(out, "{ms},{change},{machine},{zone}")?,
                None => writeln!(out, "{ms},{change},{machine}")?,
            }
        }
        Ok(())
    }
}

/// The set of present machines, used to validate events in order.
#[derive(Debug, Default)]
pub(crate) struct PresentMachines {
    machines: std::collections::BTreeSet<String>,
    ms: u64,
}

impl PresentMachines {
    pub(crate) fn apply(&mut self, event: &Event, capacity: u32) -> std::result::Result<(), String> {
        let Event { ms, change, machine, .. } = event;
        if *ms < self.ms {
            return Err(format!(
                "{ms} ms comes after {} ms; rows must be in order of time (sort them: sort -n -s)",
                self.ms
            ));
        }
        self.ms = *ms;
        match change {
            Change::Add if !self.machines.insert(machine.clone()) => {
                Err(format!("`{machine}` is added but already present; remove it first"))
            }
            Change::Add if self.machines.len() > capacity as usize => Err(format!(
                "{} machines with `{machine}` exceed the capacity of {capacity}",
                self.machines.len()
            )),
            Change::Remove if !self.machines.remove(machine) => {
                Err(format!("`{machine}` is removed but not present; add it first"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
