//! The categorical features of rows. They are stored as provisional IDs without values, because their final
//! indices are known only when the dictionaries of all splits have been merged.

use crate::partition::ChunkQueue;
use crate::{Scratch, SparseRows, UNKNOWN};
use dunlin_error::Result;
use dunlin_math::isa::{self, Kernel};
use std::ops::Range;

#[derive(Debug, Default)]
pub(super) struct OneHot {
    /// The number of IDs in each row. Empty if the rows have no categorical columns.
    counts: Vec<u32>,
    ids: ChunkQueue<u32>,
    /// The feature of each ID, or [`UNKNOWN`] to drop it. `None` if each feature is its ID plus `first_feature`.
    features: Option<Vec<u32>>,
    first_feature: u32,
}

impl OneHot {
    pub(super) fn new(scratch: Option<&Scratch>) -> OneHot {
        OneHot { ids: ChunkQueue::new(scratch), ..OneHot::default() }
    }

    #[inline(always)]
    pub(super) fn push_row(&mut self, ids: &[u32]) {
        self.counts.push(ids.len() as u32);
        self.ids.extend(ids);
    }

    /// Sets the feature of each ID. Those of the first split are consecutive, and need no lookup.
    pub(super) fn set_features(&mut self, features: Vec<u32>) {
        match features.first() {
            Some(first) if (*first..UNKNOWN).take(features.len()).eq(features.iter().copied()) => {
                self.first_feature = *first
            }
            _ => self.features = Some(features),
        }
    }

    /// Adds the number of features in each row to `lengths`.
    pub(super) fn add_lengths(&mut self, lengths: &mut [u32]) -> Result<()> {
        self.ids.check()?;
        lengths.iter_mut().zip(&self.counts).for_each(|(length, count)| *length += count);
        let Some(features) = self.features.as_ref().filter(|features| features.contains(&UNKNOWN)) else {
            return Ok(());
        };
        let mut rows =
            self.counts.iter().enumerate().flat_map(|(row, count)| std::iter::repeat_n(row, *count as usize));
        for ids in self.ids.chunks() {
            for (id, row) in ids?.iter().zip(&mut rows) {
                lengths[row] -= u32::from(feature(features, *id) == UNKNOWN);
            }
        }
        Ok(())
    }

    /// Returns the number of IDs in these `rows`.
    pub(super) fn count(&self, rows: Range<usize>) -> usize {
        self.counts.get(rows).unwrap_or_default().iter().map(|count| *count as usize).sum()
    }

    /// Appends the rows in `range`, which must be the next ones, to `out`. Each row consists of its entries
    /// in `numeric` and its one-hot features. If hashing gives several columns the same feature, its value is
    /// the number of those columns.
    pub(super) fn append_rows(
        &mut self,
        range: Range<usize>,
        numeric: &SparseRows,
        out: &mut SparseRows,
    ) -> Result<()> {
        let mut ids = self.ids.take(self.count(range.clone()))?;
        match (&self.features, self.first_feature) {
            (Some(features), _) => ids.iter_mut().for_each(|id| *id = feature(features, *id)),
            (None, first) => ids.iter_mut().for_each(|id| *id += first),
        }
        isa::run(JoinRows { numeric, counts: &self.counts[range], features: &mut ids, out });
        Ok(())
    }
}

/// The loop of [`OneHot::append_rows`].
struct JoinRows<'a> {
    numeric: &'a SparseRows,
    counts: &'a [u32],
    features: &'a mut [u32],
    out: &'a mut SparseRows,
}

impl Kernel for JoinRows<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let JoinRows {
            numeric,
            counts,
            features: mut rest,
            out: SparseRows { offsets, columns, values, .. },
        } = self;
        for (bounds, count) in numeric.offsets.windows(2).zip(counts) {
            let entries = bounds[0] as usize..bounds[1] as usize;
            columns.extend_from_slice(&numeric.columns[entries.clone()]);
            values.extend_from_slice(&numeric.values[entries]);
            let features = rest.split_off_mut(..*count as usize).unwrap_or_default();
            if sort_distinct(features) && features.last() != Some(&UNKNOWN) {
                columns.extend_from_slice(features);
                values.resize(columns.len(), 1.0);
            } else {
                for equal in features.chunk_by(u32::eq).filter(|equal| equal[0] != UNKNOWN) {
                    columns.push(equal[0]);
                    values.push(equal.len() as f32);
                }
            }
            offsets.push(columns.len() as u32);
        }
    }
}

/// Sorts `features` and returns whether they are distinct.
///
/// A short list is sorted by counting, for each feature, how many others are smaller. This is vectorized and
/// has no branches to mispredict, which makes it several times as fast as a comparison sort.
#[inline(always)]
fn sort_distinct(features: &mut [u32]) -> bool {
    const MAX_COUNTED: usize = 32;
    if (8..=MAX_COUNTED).contains(&features.len()) {
        // AVX2 compares only signed integers. Flipping the sign bit keeps the order.
        let signed = |feature: u32| (feature ^ 1 << 31).cast_signed();
        let (count, mut padded) = (features.len(), [0; MAX_COUNTED]);
        padded[..count].copy_from_slice(features);
        let (keys, mut positions) = (padded.map(signed), [0u32; MAX_COUNTED]);
        for other in &keys[..count] {
            positions.iter_mut().zip(&keys).for_each(|(position, key)| *position += u32::from(other < key));
        }
        // Equal features get the same position, which lowers the sum. Nothing is smaller than the padding.
        if positions.iter().sum::<u32>() as usize == count * (count - 1) / 2 {
            padded
                .iter()
                .zip(&positions[..count])
                .for_each(|(feature, position)| features[*position as usize] = *feature);
            return true;
        }
    }
    features.sort_unstable();
    features.is_sorted_by(|left, right| left < right)
}

#[inline(always)]
fn feature(features: &[u32], id: u32) -> u32 {
    features.get(id as usize).copied().unwrap_or(UNKNOWN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorting_matches_the_standard_library() {
        let mut rng = dunlin_rng::stream(1, "one-hot sort", &[]);
        for _ in 0..2000 {
            let (length, spread) = (rng.below(40), [30, 1000, 1 << 20][rng.below(3)]);
            let base = [0, UNKNOWN - (spread - 1)][rng.below(2)];
            let mut features: Vec<u32> =
                (0..length).map(|_| base + rng.below(spread as usize) as u32).collect();
            let mut expected = features.clone();
            expected.sort_unstable();
            let are_distinct = expected.windows(2).all(|pair| pair[0] != pair[1]);
            assert_eq!((sort_distinct(&mut features), features), (are_distinct, expected));
        }
    }
}
