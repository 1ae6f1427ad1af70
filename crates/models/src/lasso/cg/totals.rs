//! Sums and extremes over the columns, from which the solver makes all its decisions.

use bytemuck::{Pod, Zeroable};

/// The totals of one fit. The function that computes them documents their meaning.
#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
pub(super) struct Totals {
    pub(super) sums: [f64; 6],
    pub(super) maxima: [f64; 2],
    pub(super) minimum: f64,
}

impl Totals {
    pub(super) fn with_sums<const N: usize>(sums: [f64; N]) -> Totals {
        let mut totals = Totals::default();
        totals.sums[..N].copy_from_slice(&sums);
        totals
    }

    /// Includes the columns of another shard.
    pub(super) fn merge(&mut self, other: &Totals) {
        self.sums.iter_mut().zip(other.sums).for_each(|(sum, other)| *sum += other);
        self.maxima.iter_mut().zip(other.maxima).for_each(|(maximum, other)| *maximum = maximum.max(other));
        self.minimum = self.minimum.min(other.minimum);
    }
}
