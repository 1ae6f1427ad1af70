//! The order of a lane's items in its matrices: first the *private* ones, then its other own items, and then those of other lanes.
//!
//! An item is private if all its counts are in one block. The other items are *shared*.

use crate::implicit::rows::CountLists;
use crate::implicit::{BlockCounts, Implicit};
use dunlin::sharding::{ShardGroup, Subset};
use dunlin::{Block, Result};
use std::borrow::Cow;

/// The rows of a lane's items, and its counts in terms of those rows.
pub(super) struct Layout {
    pub(super) private_count: usize,
    pub(super) used_count: usize,
    pub(super) shared: Subset,
    /// The row of each item that the lane owns, in ascending order of the items.
    pub(super) owned_rows: Vec<u32>,
    /// The row of each item in the dataset that the lane uses.
    rows: Vec<u32>,
    counts: Vec<BlockCounts>,
}

impl Layout {
    /// Returns the layouts of the hosted lanes, for a dataset with this number of `items`. This is a collective.
    pub(super) fn of_lanes(group: &mut ShardGroup, items: usize) -> Result<Vec<Layout>> {
        let shared_items = |lane: usize| match group.labels(lane).len() {
            1 => group.shared_features(lane),
            _ => (0..group.owned(lane) as u32).collect(),
        };
        let shared: Vec<Vec<u32>> = group.lanes().map(shared_items).collect();
        let subsets = group.subsets(&Vec::from_iter(shared.iter().map(Vec::as_slice)))?;
        Ok(group.lanes().zip(subsets).map(|(lane, shared)| Layout::new(group, lane, shared, items)).collect())
    }

    fn new(group: &ShardGroup, lane: usize, shared: Subset, items: usize) -> Layout {
        let used = group.features(lane);
        let (private_count, mut rows, mut next_private) =
            (used.len() - shared.members().len(), vec![0; items], 0);
        for (item, position) in used.iter().zip(shared.positions()) {
            let is_private = *position == Subset::ABSENT;
            rows[*item as usize] = if is_private { next_private } else { private_count as u32 + position };
            next_private += u32::from(is_private);
        }
        let owned_rows = used[..group.owned(lane)].iter().map(|item| rows[*item as usize]).collect();
        let counts = vec![BlockCounts::default(); group.labels(lane).len()];
        Layout { private_count, used_count: used.len(), shared, owned_rows, rows, counts }
    }

    /// Returns the counts of the `block` at `index`, by the rows of `table`.
    pub(super) fn lists(
        &self,
        model: &Implicit,
        table: usize,
        index: usize,
        block: &Block,
    ) -> Cow<'_, CountLists> {
        model.renumbered_lists(table, block, &self.counts[index], self.used_count, |item| {
            self.rows[item as usize]
        })
    }
}
