//! Lower learning rates for frequent items and users.
//!
//! At the full rate, an item's row reflects only its last few hundred ratings. That noise slows down all users who
//! have rated the item. Under `rotation`, those ratings also come from a single lane, so more lanes need more epochs.
//! Damping makes the rate of a frequent item inversely proportional to its number of ratings, so that its row averages
//! over a fixed share of them. The objective is unchanged.
//!
//! Under `rotation`, and if the tables exceed the cache, a user's ratings arrive in the order of the items. At the full rate, the
//! row of a frequent user then reflects only the last items, which is a bias if their order has a meaning, as for dates.
//! [`FrequentUsers`] are therefore damped likewise.
//!
//! The same form of damping keeps the sum of concurrent updates from overshooting; see [`max_stable_rate_sum`].

use super::kernel::Step;
use super::ratings;
use dunlin::algorithm::Survey;
use dunlin::{Block, Result, Shape};
use serde::{Deserialize, Serialize};

/// The numbers of ratings, in total and per item, from which `auto` damps without rotation. Below them, few items are frequent.
const MIN_AUTO_RATINGS: usize = 1_000_000;
const MIN_AUTO_RATINGS_PER_ITEM: usize = 100;
/// An item is frequent if it has more ratings than this, and the sum of their initial rates exceeds [`MAX_RATE_SUM`].
const MAX_UNDAMPED_RATINGS: f64 = 1000.0;
const MAX_RATE_SUM: f64 = 60.0;
/// A user is frequent if the sum of the initial rates of its ratings exceeds this. After the default 20 epochs, the row then
/// averages over most of an epoch.
const MAX_USER_RATE_SUM: f64 = 10.0;
/// The smallest multiplier. Far below it, single precision would round away the weight decay.
const MIN_MULTIPLIER: f64 = 0.01;
/// The epoch, from 1, in which damping reaches its full strength. The factors grow from their small initial values
/// mainly through the frequent items, which full damping would delay.
const RAMP_EPOCHS: f32 = 4.0;

/// The largest multiple of an item's error that all lanes together may correct in a clock. Above 2, the error grows.
pub(super) const MAX_GAIN: f64 = 1.5;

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
    /// Returns whether frequent items are damped even if their updates are stable. `is_rotating` means that several lanes take
    /// turns with them.
    pub(super) fn applies_to(self, shape: &Shape, is_rotating: bool) -> bool {
        let min_ratings = MIN_AUTO_RATINGS.max(MIN_AUTO_RATINGS_PER_ITEM.saturating_mul(shape.columns));
        self == Damping::On || (self == Damping::Auto && (is_rotating || shape.entries >= min_ratings))
    }

    /// Returns the warning, if any, for a run with stale reads in which an item [`overshoots`] at the full rate.
    pub(super) fn staleness_warning(self, max_rate_sum: f64) -> Option<&'static str> {
        match self {
            Damping::Off => Some(
                "with stale reads, the summed updates of frequent items can overshoot and ruin the model; use \
                 damping=auto, or --strategy rotation",
            ),
            _ => (max_rate_sum < 1.0).then_some(
                "reads can be more than an epoch old, so the items must learn slowly; use a lower staleness bound, more \
                 --clocks-per-epoch, or --strategy rotation",
            ),
        }
    }
}

/// Returns the largest sum of the learning rates of an item's ratings in an epoch at which summed updates are stable.
///
/// A lane whose rates in a clock add up to r corrects 1 − exp(−r) of the item's error. If all lanes together correct g
/// times the error that they saw s clocks earlier, it converges only for g < 2 sin(π / (4s + 2)).
/// [`MAX_GAIN`] / (s + 1) is below that for every s, and s + 1 is `concurrent_clocks`.
pub(super) fn max_stable_rate_sum(lanes: usize, clocks: usize, concurrent_clocks: usize) -> f64 {
    let gain = MAX_GAIN / concurrent_clocks as f64;
    -(-gain / lanes as f64).ln_1p() * (lanes * clocks) as f64
}

/// Returns whether an item with one of these `counts` of ratings exceeds the result of [`max_stable_rate_sum`].
pub(super) fn overshoots(counts: &[u64], rate: f64, max_rate_sum: f64) -> bool {
    counts.iter().any(|count| *count as f64 * rate > max_rate_sum)
}

/// Returns the factor by which the multipliers exceed their full strength in the zero-based `epoch`.
fn ramp(epoch: usize) -> f32 {
    (RAMP_EPOCHS / (epoch + 1) as f32).max(1.0)
}

/// The frequent users in ascending order, each with its multiplier at full strength.
#[derive(Clone, Debug)]
pub(super) struct FrequentUsers(pub(super) Vec<(u32, f32)>);

impl FrequentUsers {
    /// Finds them in `data`, in which all ratings of a user are in one block.
    ///
    /// # Errors
    /// Returns an error if a block cannot be read or a rank fails.
    pub(super) fn find(data: &mut Survey, initial_rate: f64) -> Result<FrequentUsers> {
        let limit = MAX_USER_RATE_SUM / initial_rate;
        let add_block = |found: &mut Vec<(u32, f32)>, block: &Block| {
            let mut counts = vec![0u32; block.rows()];
            for user in ratings(block).into_iter().flat_map(|ratings| &ratings.users) {
                counts
                    .get_mut((*user as usize).wrapping_sub(block.first_row))
                    .into_iter()
                    .for_each(|count| *count += 1);
            }
            let frequent =
                (block.first_row as u32..).zip(counts).filter(|(_, count)| f64::from(*count) > limit);
            found.extend(
                frequent.map(|(user, count)| (user, (limit / f64::from(count)).max(MIN_MULTIPLIER) as f32)),
            );
        };
        let mut found = data.all_reduce(Vec::new(), add_block, Vec::extend)?;
        found.sort_unstable_by_key(|(user, _)| *user);
        Ok(FrequentUsers(found))
    }

    /// Returns the damped `step` of each user of `block` in the zero-based `epoch`, or nothing if none is frequent.
    pub(super) fn steps(&self, block: &Block, epoch: usize, step: Step) -> Vec<Step> {
        let [start, end] = [block.first_row, block.end_row]
            .map(|row| self.0.partition_point(|(user, _)| (*user as usize) < row));
        let mut steps = vec![step; if start < end { block.rows() } else { 0 }];
        for (user, at_full_strength) in &self.0[start..end] {
            steps[*user as usize - block.first_row] = step.damped((ramp(epoch) * at_full_strength).min(1.0));
        }
        steps
    }
}

/// The multipliers of the items' learning rates.
#[derive(Clone, Debug)]
pub(super) struct Multipliers {
    /// Each item's multiplier at full strength, before it is capped at 1.
    at_full_strength: Vec<f32>,
    /// Whether to damp frequent items even if their updates are stable.
    reduces_noise: bool,
    /// The largest stable learning rate of an item whose multiplier at full strength is 1.
    max_rate: f64,
}

impl Multipliers {
    /// Computes them from each item's number of ratings. Returns `None` if there is no reason to damp.
    pub(super) fn new(
        counts: &[u64],
        initial_rate: f64,
        reduces_noise: bool,
        max_rate_sum: f64,
    ) -> Option<Multipliers> {
        let limit = (MAX_RATE_SUM / initial_rate).max(MAX_UNDAMPED_RATINGS);
        let is_unstable = overshoots(counts, initial_rate, max_rate_sum);
        let (min, max_rate) =
            if is_unstable { (0.0, max_rate_sum / limit) } else { (MIN_MULTIPLIER, f64::INFINITY) };
        let at_full_strength = counts.iter().map(|count| (limit / *count as f64).max(min) as f32).collect();
        let is_frequent = |count: &u64| *count as f64 > limit;
        (is_unstable || (reduces_noise && counts.iter().any(is_frequent))).then_some(Multipliers {
            at_full_strength,
            reduces_noise,
            max_rate,
        })
    }

    /// Returns the multipliers in the zero-based `epoch`, which has the learning rate `rate`.
    pub(super) fn in_epoch(&self, epoch: usize, rate: f64) -> EpochMultipliers<'_> {
        let ramp = if self.reduces_noise { ramp(epoch) } else { f32::INFINITY };
        EpochMultipliers {
            at_full_strength: &self.at_full_strength,
            boost: ramp.min((self.max_rate / rate) as f32),
        }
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
