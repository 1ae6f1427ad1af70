//! Measured throughputs from which the baseline systems choose a layout.

use crate::{Error, Layout, Result};
use std::collections::BTreeMap;

/// Samples per second by layout.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ThroughputTable {
    by_layout: BTreeMap<Layout, f64>,
    pub(super) global_batch: f64,
}

impl ThroughputTable {
    /// Builds the table.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if `rows` is empty, a layout is duplicated or has no pipelines or no stages,
    /// or a throughput or the batch size is not positive and finite.
    pub(super) fn new(rows: &[(Layout, f64)], global_batch: f64) -> Result<ThroughputTable> {
        if !(global_batch.is_finite() && global_batch > 0.0) {
            return Err(Error::data(format!(
                "global batch {global_batch} is invalid: expected a positive number"
            )));
        }
        if rows.is_empty() {
            return Err(Error::data("the profile has no layouts; add at least one"));
        }
        let mut by_layout = BTreeMap::new();
        for (layout, speed) in rows {
            if layout.is_idle() || !(speed.is_finite() && *speed > 0.0) {
                return Err(Error::data(format!(
                    "profile: {speed} samples/s at {}x{} is invalid: D and P must be at least 1 and the \
                     throughput positive",
                    layout.pipelines, layout.stages
                )));
            }
            if by_layout.insert(*layout, *speed).is_some() {
                return Err(Error::data(format!("profile: layout {layout} is given twice")));
            }
        }
        Ok(ThroughputTable { by_layout, global_batch })
    }

    /// Returns the fastest layout of an allowed depth that fits on `machines`. Ties go to fewer machines.
    pub(super) fn best(&self, machines: u32, allowed: impl Fn(u32) -> bool) -> Option<(Layout, f64)> {
        let fitting = self
            .by_layout
            .iter()
            .filter(|(layout, _)| layout.machines() <= machines && allowed(layout.stages));
        let fastest = fitting
            .max_by(|(a, x), (b, y)| x.total_cmp(y).then(b.machines().cmp(&a.machines())).then(b.cmp(a)));
        fastest.map(|(layout, speed)| (*layout, *speed))
    }

    /// Returns the distinct depths in ascending order.
    pub(super) fn depths(&self) -> Vec<u32> {
        let mut depths: Vec<u32> = self.by_layout.keys().map(|layout| layout.stages).collect();
        depths.sort_unstable();
        depths.dedup();
        depths
    }

    /// Returns the throughput per pipeline of the largest measured layout with this depth and at most
    /// `pipelines` pipelines.
    pub(super) fn per_pipeline(&self, pipelines: u32, depth: u32) -> Option<f64> {
        let candidates = self
            .by_layout
            .iter()
            .filter(|(layout, _)| layout.stages == depth && layout.pipelines <= pipelines);
        let (layout, speed) = candidates.max_by_key(|(layout, _)| layout.pipelines)?;
        Some(speed / f64::from(layout.pipelines))
    }
}
