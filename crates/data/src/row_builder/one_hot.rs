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
        let mut end = columns.len();
        columns.resize(end + numeric.columns.len() + rest.len(), 0);
        values.resize(columns.len(), 1.0);
        for (bounds, count) in numeric.offsets.windows(2).zip(counts) {
            let (entries, count) = (bounds[0] as usize..bounds[1] as usize, *count as usize);
            columns[end..][..entries.len()].copy_from_slice(&numeric.columns[entries.clone()]);
            values[end..][..entries.len()].copy_from_slice(&numeric.values[entries.clone()]);
            end += entries.len();
            let is_complete =
                sort_distinct(rest, &mut columns[end..][..count]) && columns[end + count - 1] != UNKNOWN;
            let features = rest.split_off_mut(..count).unwrap_or_default();
            if is_complete {
                end += count;
            } else {
                features.sort_unstable();
                for equal in features.chunk_by(u32::eq).filter(|equal| equal[0] != UNKNOWN) {
                    (columns[end], values[end]) = (equal[0], equal.len() as f32);
                    end += 1;
                }
            }
            offsets.push(end as u32);
        }
        columns.truncate(end);
        values.truncate(end);
    }
}

/// Fills `sorted` with as many of the first `features`, in ascending order. Returns false, and leaves it unspecified,
/// if they are not distinct or the lengths do not suit this method.
///
/// It counts, for each feature, how many others are smaller. This is vectorized and has no branches to mispredict,
/// which makes it several times as fast as a comparison sort.
#[inline(always)]
fn sort_distinct(features: &[u32], sorted: &mut [u32]) -> bool {
    const MAX_COUNTED: usize = 32;
    let (Some(window), count @ 8..=MAX_COUNTED) = (features.first_chunk::<MAX_COUNTED>(), sorted.len())
    else {
        return false;
    };
    // AVX2 compares only signed integers. Flipping the sign bit keeps the order.
    let (mut keys, mut positions) = ([0; MAX_COUNTED], [0u32; MAX_COUNTED]);
    keys.iter_mut().zip(window).for_each(|(key, feature)| *key = (feature ^ 1 << 31).cast_signed());
    for other in &keys[..count] {
        positions.iter_mut().zip(&keys).for_each(|(position, key)| *position += u32::from(other < key));
    }
    let mut sum = 0;
    for (feature, position) in window.iter().zip(&positions[..count]) {
        sorted[*position as usize] = *feature;
        sum += *position as usize;
    }
    // Equal features get the same position, which lowers the sum.
    sum == count * (count - 1) / 2
}

#[inline(always)]
fn feature(features: &[u32], id: u32) -> u32 {
    features.get(id as usize).copied().unwrap_or(UNKNOWN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn joined_rows_have_sorted_features_with_their_counts() {
        const ROWS: u32 = 2000;
        let mut rng = dunlin_rng::stream(1, "one-hot sort", &[]);
        let empty = || SparseRows { offsets: vec![0], ..SparseRows::default() };
        let (mut one_hot, mut numeric, mut expected, mut actual) =
            (OneHot::default(), empty(), empty(), empty());
        for _ in 0..ROWS {
            let (length, spread) = (rng.below(40), [30, 1000, 1 << 20][rng.below(3)]);
            let base = [3, UNKNOWN - (spread - 1)][rng.below(2)];
            let ids: Vec<u32> = (0..length).map(|_| base + rng.below(spread as usize) as u32).collect();
            one_hot.push_row(&ids);
            let numbers: BTreeMap<u32, f32> = (0..rng.below(4) as u32).map(|column| (column, 0.5)).collect();
            let mut all = numbers.clone();
            ids.iter().filter(|id| **id != UNKNOWN).for_each(|id| *all.entry(*id).or_default() += 1.0);
            for (rows, entries) in [(&mut numeric, numbers), (&mut expected, all)] {
                rows.columns.extend(entries.keys());
                rows.values.extend(entries.values());
                rows.offsets.push(rows.columns.len() as u32);
            }
        }
        one_hot.append_rows(0..ROWS as usize, &numeric, &mut actual).unwrap();
        assert!(actual == expected);
    }
}
