//! Running statistics of targets and ratings.

use serde::{Deserialize, Serialize};

/// The count, sums and range of values. The sums depend on the order in which the values are added.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ValueStats {
    pub(crate) count: usize,
    sum: f64,
    squares: f64,
    min: f32,
    max: f32,
}

impl Default for ValueStats {
    fn default() -> ValueStats {
        ValueStats { count: 0, sum: 0.0, squares: 0.0, min: f32::INFINITY, max: f32::NEG_INFINITY }
    }
}

impl ValueStats {
    pub(crate) fn of(values: &[f32]) -> ValueStats {
        let mut stats = ValueStats::default();
        stats.extend(values.iter().copied());
        stats
    }

    pub(crate) fn extend(&mut self, values: impl Iterator<Item = f32>) {
        *self = values.fold(*self, |stats, value| ValueStats {
            count: stats.count + 1,
            sum: stats.sum + f64::from(value),
            squares: stats.squares + f64::from(value) * f64::from(value),
            min: if value < stats.min { value } else { stats.min },
            max: if value > stats.max { value } else { stats.max },
        });
    }

    /// Returns the mean, which is 0 if there are no values.
    pub(crate) fn mean(&self) -> f64 {
        self.sum / self.count.max(1) as f64
    }

    pub(crate) fn mean_square(&self) -> f64 {
        self.squares / self.count.max(1) as f64
    }

    /// Returns the minimum and the maximum, which are 0 if there are no values.
    pub(crate) fn range(&self) -> (f32, f32) {
        if self.count == 0 { (0.0, 0.0) } else { (self.min, self.max) }
    }
}
