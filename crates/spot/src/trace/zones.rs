//! Counts the machines of a trace by availability zone, so that each can be charged its zone's price.

use super::{Change, MAX_INTERVALS, Trace};
use crate::{Error, Result};
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::zones::*;

/// The machine count in each zone at the end of each interval.
#[derive(Clone, Debug, PartialEq)]
pub struct ZoneCounts {
    /// Zone names, with `None` for machines in an unknown zone.
    zones: Vec<Option<String>>,
    /// For each interval, the machine counts in the order of `zones`.
    counts: Vec<Vec<u32>>,
}

impl ZoneCounts {
    /// Returns the names of the known zones.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.zones.iter().flatten().map(String::as_str)
    }

    /// Returns whether any machine's zone is unknown.
    pub fn has_unknown_zone(&self) -> bool {
        self.zones.contains(&None)
    }

    /// Returns each named zone's count at the end of interval `index`, or at the end of the trace if `index`
    /// is beyond it.
    pub fn at(&self, index: usize) -> impl Iterator<Item = (&str, u32)> {
        let counts = self.counts.get(index).or(self.counts.last());
        let counts = counts.map_or(&[][..], Vec::as_slice);
        self.zones.iter().zip(counts).filter_map(|(zone, &count)| Some((zone.as_deref()?, count)))
    }
}

impl Trace {
    /// Returns the counts by zone, in the same intervals as [`Trace::availability`]. A machine's zone comes
    /// from the event that added it.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `interval_ms` is 0 or yields more than [`MAX_INTERVALS`] counts.
    pub fn by_zone(&self, interval_ms: u64) -> Result<ZoneCounts> {
        let length = self.end_ms.div_ceil(interval_ms.max(1));
        let mut zones: Vec<Option<String>> = self
            .events
            .iter()
            .filter(|event| event.change == Change::Add)
            .map(|event| event.zone.clone())
            .collect();
        zones.sort_unstable();
        zones.dedup();
        if interval_ms == 0 || length.saturating_mul(zones.len() as u64) > MAX_INTERVALS {
            return Err(Error::usage(format!(
                "{length} intervals of {interval_ms} ms in {} zones exceed the limit of \
                 {MAX_INTERVALS} counts; use a longer interval",
                zones.len()
            )));
        }
        let (mut current_counts, mut zone_of) = (vec![0u32; zones.len()], BTreeMap::new());
        let mut counts = Vec::with_capacity(length as usize);
        for event in &self.events {
            let index = (event.ms / interval_ms) as usize;
            counts.resize(index.max(counts.len()), current_counts.clone());
            if event.change == Change::Add {
                let zone = zones.binary_search(&event.zone).unwrap_or(0);
                current_counts[zone] += 1;
                zone_of.insert(&event.machine, zone);
            } else if let Some(zone) = zone_of.remove(&event.machine) {
                current_counts[zone] -= 1;
            }
        }
        counts.resize(length as usize, current_counts);
        Ok(ZoneCounts { zones, counts })
    }
}
