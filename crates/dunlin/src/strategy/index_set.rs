//! A bit set of indices.

use crate::data::{Block, Contents};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// A set of indices below a bound that is known to all of its users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexSet(Vec<u64>);

impl IndexSet {
    /// Returns the empty set.
    pub(crate) fn new(bound: usize) -> IndexSet {
        IndexSet(vec![0; bound.div_ceil(64)])
    }

    /// Returns the set of all indices below `bound`.
    pub(crate) fn all(bound: usize) -> IndexSet {
        let mut set = IndexSet(vec![u64::MAX; bound.div_ceil(64)]);
        if let Some(last) = set.0.last_mut().filter(|_| !bound.is_multiple_of(64)) {
            *last = (1 << (bound % 64)) - 1;
        }
        set
    }

    pub(crate) fn contains(&self, index: usize) -> bool {
        self.0.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    pub(crate) fn insert(&mut self, index: usize) {
        if let Some(word) = self.0.get_mut(index / 64) {
            *word |= 1 << (index % 64);
        }
    }

    /// Adds the columns, items or words of `block` that are below `bound`. Test data may have others.
    pub(crate) fn insert_features_of(&mut self, block: &Block, bound: usize) {
        let features = match &block.contents {
            Contents::Sparse(rows) => &rows.columns,
            Contents::Ratings(ratings) => &ratings.items,
            Contents::Documents(documents) => &documents.words,
            Contents::Dense(_) | Contents::Pairs(_) => {
                return (0..bound).for_each(|column| self.insert(column));
            }
        };
        let known = features.iter().map(|feature| *feature as usize).filter(|feature| *feature < bound);
        known.for_each(|feature| self.insert(feature));
    }

    pub(crate) fn count(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn clear(&mut self) {
        self.0.fill(0);
    }

    /// Returns the intersection with `other`.
    pub(crate) fn intersection(&self, other: &IndexSet) -> IndexSet {
        IndexSet(self.0.iter().zip(&other.0).map(|(word, other)| word & other).collect())
    }

    /// Returns the indices that are not in `other`.
    pub(crate) fn difference(&self, other: &IndexSet) -> IndexSet {
        IndexSet(self.0.iter().zip(&other.0).map(|(word, other)| word & !other).collect())
    }

    /// Returns the indices within `range` as ascending runs of consecutive values.
    pub(crate) fn runs(&self, range: Range<usize>) -> Vec<Range<usize>> {
        let mut runs = Vec::new();
        let mut position = range.start;
        while let Some(start) = self.next(position, true).filter(|start| *start < range.end) {
            let end = self.next(start, false).unwrap_or(range.end).min(range.end);
            runs.push(start..end);
            position = end;
        }
        runs
    }

    /// Returns the first index at or after `start` whose membership equals `is_member`.
    fn next(&self, start: usize, is_member: bool) -> Option<usize> {
        let flip = if is_member { 0 } else { u64::MAX };
        let mut mask = u64::MAX << (start % 64);
        for (word_index, word) in self.0.iter().enumerate().skip(start / 64) {
            let found = (word ^ flip) & mask;
            if found != 0 {
                return Some(word_index * 64 + found.trailing_zeros() as usize);
            }
            mask = u64::MAX;
        }
        None
    }

    /// Returns whether this is a valid set for `bound`. Used to validate received sets.
    pub(crate) fn is_below(&self, bound: usize) -> bool {
        let excess_bits =
            self.0.last().map_or(0, |last| if bound.is_multiple_of(64) { 0 } else { last >> (bound % 64) });
        self.0.len() == bound.div_ceil(64) && excess_bits == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::stream;

    #[test]
    fn operations_match_a_boolean_vector() {
        for seed in 0..200 {
            let mut rng = stream(seed, "set", &[]);
            let bound = rng.below(300) + 1;
            let mut draw = || {
                let inverse_density = 1 + rng.below(5);
                let flags: Vec<bool> = (0..bound).map(|_| rng.below(inverse_density) == 0).collect();
                let mut set = IndexSet::new(bound);
                (0..bound).filter(|index| flags[*index]).for_each(|index| set.insert(index));
                (flags, set)
            };
            let ((a, left), (b, right)) = (draw(), draw());
            let matches = |set: &IndexSet, expected: &dyn Fn(usize) -> bool| {
                (0..bound).all(|index| set.contains(index) == expected(index)) && set.is_below(bound)
            };
            assert!(
                matches(&left, &|index| a[index])
                    && matches(&left.intersection(&right), &|index| a[index] && b[index]),
                "seed {seed}"
            );
            assert!(matches(&left.difference(&right), &|index| a[index] && !b[index]), "seed {seed}");
            assert!(matches(&IndexSet::all(bound), &|_| true), "seed {seed}");
            assert_eq!(left.count(), a.iter().filter(|flag| **flag).count(), "seed {seed}");
            assert_eq!(left.is_empty(), left.count() == 0, "seed {seed}");
            let start = rng.below(bound);
            let range = start..start + rng.below(bound - start + 1);
            let runs = left.runs(range.clone());
            let listed: Vec<usize> = runs.iter().cloned().flatten().collect();
            assert_eq!(listed, range.filter(|index| a[*index]).collect::<Vec<_>>(), "seed {seed}");
            assert!(runs.windows(2).all(|pair| pair[0].end < pair[1].start), "seed {seed}");
        }
    }
}
