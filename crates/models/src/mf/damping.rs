//! Lower learning rates for frequent items.
//!
//! At the full rate, an item's row reflects only its last few hundred ratings. That noise slows down all users who
//! have rated the item. Under `rotation`, those ratings also come from a single lane, so more lanes need more epochs.
//! Damping makes the rate of a frequent item inversely proportional to its number of ratings, so that its row averages
//! over a fixed share of them. The objective is unchanged.

use dunlin::Shape;
use serde::{Deserialize, Serialize};

/// The numbers of ratings, in total and per item, from which `auto` damps. Below them, few items are frequent.
const MIN_AUTO_RATINGS: usize = 1_000_000;
const MIN_AUTO_RATINGS_PER_ITEM: usize = 100;
/// An item is frequent if it has more ratings than this, and the sum of their initial rates exceeds [`MAX_RATE_SUM`].
const MAX_UNDAMPED_RATINGS: f64 = 1000.0;
const MAX_RATE_SUM: f64 = 60.0;
/// The smallest multiplier. Far below it, single precision would round away the weight decay.
const MIN_MULTIPLIER: f64 = 0.01;
/// The epoch, from 1, in which damping reaches its full strength. The factors grow from their small initial values
/// mainly through the frequent items, which full damping would delay.
const RAMP_EPOCHS: f32 = 4.0;

/// The setting `damping`. Saved settings without that key mean `off`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Damping {
    Auto,
    On,
    #[default]
    Off,
}

impl Damping {
    pub(super) fn applies_to(self, shape: &Shape) -> bool {
        let min_ratings = MIN_AUTO_RATINGS.max(MIN_AUTO_RATINGS_PER_ITEM.saturating_mul(shape.columns));
        self == Damping::On || (self == Damping::Auto && shape.entries >= min_ratings)
    }
}

/// The multiplier of each item's learning rate at full strength, before it is capped at 1.
#[derive(Clone, Debug)]
pub(super) struct Multipliers(Vec<f32>);

impl Multipliers {
    /// Computes them from each item's number of ratings.
    pub(super) fn new(counts: &[u64], initial_rate: f64) -> Multipliers {
        let limit = (MAX_RATE_SUM / initial_rate).max(MAX_UNDAMPED_RATINGS);
        Multipliers(counts.iter().map(|count| (limit / *count as f64).max(MIN_MULTIPLIER) as f32).collect())
    }

    /// Returns the multipliers in the zero-based `epoch`.
    pub(super) fn in_epoch(&self, epoch: usize) -> EpochMultipliers<'_> {
        EpochMultipliers { at_full_strength: &self.0, boost: (RAMP_EPOCHS / (epoch + 1) as f32).max(1.0) }
    }
}

/// The multipliers in one epoch.
#[derive(Clone, Copy)]
pub(super) struct EpochMultipliers<'a> {
    at_full_strength: &'a [f32],
    boost: f32,
}

impl EpochMultipliers<'_> {
    #[inline(always)]
    pub(super) fn of(self, item: u32) -> f32 {
        (self.boost * self.at_full_strength[item as usize]).min(1.0)
    }
}
