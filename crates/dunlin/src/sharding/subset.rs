//! Subsets of the features, for solvers that work on few of them at a time.

use super::{Exchange, Routes, ShardGroup};
use crate::Result;
use std::ops::Range;

/// The features of a subset that one lane uses. They keep their local order, so the owned ones come first.
#[derive(Debug)]
#[non_exhaustive]
pub struct Subset {
    /// The routes between *positions* in the subset. Their `features` are local indices.
    routes: Routes,
    positions: Vec<u32>,
}

impl Subset {
    /// The position of a feature that is not in the subset.
    pub const ABSENT: u32 = u32::MAX;

    fn new(all: &Routes, is_member: &[u8]) -> Subset {
        let features: Vec<u32> =
            (0..is_member.len() as u32).filter(|index| is_member[*index as usize] != 0).collect();
        let mut positions = vec![Subset::ABSENT; is_member.len()];
        features.iter().zip(0..).for_each(|(index, position)| positions[*index as usize] = position);
        let members_before = |end: usize| features.partition_point(|index| (*index as usize) < end);
        let narrow = |range: &Range<usize>| members_before(range.start)..members_before(range.end);
        let requested = all.requested.iter().map(narrow).collect();
        let served = all.served.iter().map(|indices| {
            let served = indices.iter().map(|index| positions[*index as usize]);
            served.filter(|position| *position != Subset::ABSENT).collect()
        });
        Subset { routes: Routes { served: served.collect(), requested, features }, positions }
    }

    /// Returns the local index of the feature at each position.
    pub fn members(&self) -> &[u32] {
        &self.routes.features
    }

    /// Returns the position of each of the lane's features, or [`Subset::ABSENT`].
    pub fn positions(&self) -> &[u32] {
        &self.positions
    }
}

impl ShardGroup<'_> {
    /// Returns each hosted lane's part of a subset, given the local indices of the members that it `owned`. This is a collective.
    ///
    /// # Errors
    /// Returns an error if communication fails.
    pub fn subsets(&mut self, owned: &[&[u32]]) -> Result<Vec<Subset>> {
        let mut masks: Vec<_> = self.routes.iter().map(|routes| vec![0u8; routes.features.len()]).collect();
        for (mask, owned) in masks.iter_mut().zip(owned) {
            owned.iter().for_each(|index| mask[*index as usize] = 1);
        }
        self.distribute(&mut masks, 1)?;
        Ok(self.routes.iter().zip(masks).map(|(routes, mask)| Subset::new(routes, &mask)).collect())
    }

    /// Returns a group whose [`reduce`](ShardGroup::reduce) and [`distribute`](ShardGroup::distribute) take vectors with
    /// entries for only the members of each hosted lane's subset. Its other methods are unchanged.
    pub fn restricted_to<'s>(&'s mut self, subsets: impl Iterator<Item = &'s Subset>) -> ShardGroup<'s> {
        let Exchange { comm, placement, blocked_seconds } = &mut self.exchange;
        ShardGroup {
            exchange: Exchange { comm, placement, blocked_seconds },
            shards: self.shards,
            routes: subsets.map(|subset| &subset.routes).collect(),
            blocks: self.blocks,
            seed: self.seed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_keep_only_members_and_refer_to_their_positions() {
        // Lane 1 owns its first three features. Lane 2 owns the next one, and lane 0 the last two.
        let all = Routes {
            features: vec![4, 7, 9, 2, 1, 8],
            requested: vec![4..6, 0..3, 3..4],
            served: vec![vec![0, 2], vec![], vec![1, 2]],
        };
        let subset = Subset::new(&all, &[0, 1, 1, 0, 0, 1]);
        assert_eq!(subset.members(), [1, 2, 5]);
        assert_eq!(subset.routes.requested, [2..3, 0..2, 2..2]);
        assert_eq!(subset.routes.served, [vec![1], vec![], vec![0, 1]]);
    }
}
