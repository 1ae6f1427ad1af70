//! Exact pruning of a top-k search by the items' norms (Teflioudi, Gemulla and Mykytiuk 2015).
//!
//! A score u · q is at most |u| |q|, and most items of a large catalog have short factors. The items are therefore scored in
//! *tiers* of decreasing norm, until none of the rest can enter a user's list. Each tier is as large as all earlier ones together.
//! Within a tier the items keep their order, so a file is read in a few forward passes even if nothing can be skipped.

use super::{Factors, ITEMS_PER_BLOCK, RowSource};
use dunlin_math::reduce::add_squares;
use std::ops::Range;

/// The number of users from which the tiers save more time than they take to compute.
const MIN_USERS: usize = 64;
/// A factor that covers the rounding of a single-precision dot product of several thousand terms.
const ROUNDING_MARGIN: f64 = 1.001;

/// The items, divided into tiers.
#[derive(Debug)]
pub(crate) struct NormTiers {
    /// The items of all tiers, or nothing if they are in their original order.
    order: Vec<u32>,
    tiers: Vec<Tier>,
}

#[derive(Debug)]
pub(super) struct Tier {
    /// The tier's part of the order.
    positions: Range<usize>,
    /// An upper bound on the norms in this and all later tiers.
    max_norm: f32,
}

pub(super) fn norm(factors: &[f32]) -> f64 {
    add_squares([0.0; 8], factors).iter().sum::<f64>().sqrt()
}

impl Tier {
    /// Returns whether a user with this norm scores all items of this and the later tiers below `threshold`.
    pub(super) fn is_below(&self, user_norm: f64, threshold: f32) -> bool {
        // The last term covers underflow.
        ROUNDING_MARGIN * user_norm * f64::from(self.max_norm) + f64::from(f32::MIN_POSITIVE)
            < f64::from(threshold)
    }
}

impl NormTiers {
    /// The peak memory per item.
    pub(crate) const BYTES_PER_ITEM: usize = size_of::<(f32, u32)>() + size_of::<u32>();

    /// Returns a single tier of `count` items, which is never skipped.
    pub(crate) fn single(count: usize) -> NormTiers {
        NormTiers { order: Vec::new(), tiers: vec![Tier { positions: 0..count, max_norm: f32::INFINITY }] }
    }

    /// Divides `items` into tiers, if that is worthwhile for this number of `users`.
    pub(crate) fn new<E>(items: &dyn RowSource<Error = E>, users: usize) -> Result<NormTiers, E> {
        let count = items.shape().0;
        if users < MIN_USERS || count <= ITEMS_PER_BLOCK {
            return Ok(NormTiers::single(count));
        }
        let mut by_norm: Vec<(f32, u32)> = Vec::with_capacity(count);
        items.for_each_block(&mut |first, block| {
            let norms = (0..block.count()).map(|row| (norm(block.row(row)) as f32).next_up());
            by_norm.extend(norms.map(|norm| if norm.is_nan() { f32::INFINITY } else { norm }).zip(first..));
        })?;
        let (mut tiers, mut end) = (Vec::new(), count);
        while end > 0 {
            let start = if end > ITEMS_PER_BLOCK { end.next_power_of_two() / 2 } else { 0 };
            let (_, (max_norm, _), _) =
                by_norm[..end].select_nth_unstable_by(start, |a, b| b.0.total_cmp(&a.0));
            tiers.insert(0, Tier { positions: start..end, max_norm: *max_norm });
            end = start;
        }
        let mut order: Vec<u32> = by_norm.iter().map(|(_, item)| *item).collect();
        tiers.iter().for_each(|tier| order[tier.positions.clone()].sort_unstable());
        Ok(NormTiers { order, tiers })
    }

    /// Returns the tiers in descending order of their norms.
    pub(super) fn tiers(&self) -> &[Tier] {
        &self.tiers
    }

    /// Calls `visit` with blocks of the items in `tier`, and their rows in `source`.
    pub(super) fn for_each_block<E>(
        &self,
        tier: &Tier,
        source: &dyn RowSource<Error = E>,
        visit: &mut dyn FnMut(&[u32], &Factors),
    ) -> Result<(), E> {
        let item_at = |position: usize| self.order.get(position).copied().unwrap_or(position as u32);
        for start in tier.positions.clone().step_by(ITEMS_PER_BLOCK) {
            let items: Vec<u32> = (start..tier.positions.end).take(ITEMS_PER_BLOCK).map(item_at).collect();
            visit(&items, &source.select(&items)?);
        }
        Ok(())
    }
}
