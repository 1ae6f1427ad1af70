//! The categorical features of rows. They are stored as provisional IDs without values, because their final
//! indices are known only when the dictionaries of all splits have been merged.

use crate::partition::ChunkQueue;
use crate::{Scratch, SparseRows, UNKNOWN};
use dunlin_error::Result;
use std::ops::Range;

#[derive(Debug, Default)]
pub(super) struct OneHot {
    /// The number of IDs in each row. Empty if the rows have no categorical columns.
    counts: Vec<u32>,
    ids: ChunkQueue<u32>,
    /// The feature of each ID, or [`UNKNOWN`] to drop it. `None` if the IDs are the features.
    pub(super) features: Option<Vec<u32>>,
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

    /// Appends the features of the rows in `range`, which must be the next ones, to their other entries in
    /// `rows`. If hashing gives several columns the same feature, its value is their number.
    pub(super) fn append_to(&mut self, rows: SparseRows, range: Range<usize>) -> Result<SparseRows> {
        let Some(counts) = self.counts.get(range).filter(|counts| !counts.is_empty()) else {
            return Ok(rows);
        };
        let mut ids = self.ids.take(counts.iter().map(|count| *count as usize).sum())?;
        if let Some(features) = &self.features {
            ids.iter_mut().for_each(|id| *id = feature(features, *id));
        }
        let capacity = rows.columns.len() + ids.len();
        let (mut columns, mut values) = (Vec::with_capacity(capacity), Vec::with_capacity(capacity));
        let (mut offsets, mut rest) = (Vec::with_capacity(rows.offsets.len()), &mut ids[..]);
        offsets.push(0);
        for (bounds, count) in rows.offsets.windows(2).zip(counts) {
            let entries = bounds[0] as usize..bounds[1] as usize;
            columns.extend_from_slice(&rows.columns[entries.clone()]);
            values.extend_from_slice(&rows.values[entries]);
            let features = rest.split_off_mut(..*count as usize).unwrap_or_default();
            features.sort_unstable();
            if features.is_sorted_by(|a, b| a < b) && features.last() != Some(&UNKNOWN) {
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
        Ok(SparseRows { offsets, columns, values, ..rows })
    }
}

#[inline(always)]
fn feature(features: &[u32], id: u32) -> u32 {
    features.get(id as usize).copied().unwrap_or(UNKNOWN)
}
