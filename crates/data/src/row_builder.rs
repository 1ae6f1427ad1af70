//! Builds blocks from parsed feature rows and labels: assigns class indices and chooses the dense or sparse
//! layout.

mod class_weights;
mod finish;
mod labels;
mod one_hot;
mod target_origin;

use super::collective::Assignment;
use super::feature_remap;
use super::partition::ChunkQueue;
use super::{Data, Names, Notes, ReadOptions, Reader, Scratch, SparseRows, UNKNOWN};
pub use class_weights::ClassWeights;
use dunlin_error::Result;
use dunlin_os::memory::vec_to_fill;
pub(crate) use finish::finish_splits;
pub use labels::LabelKind;
pub(crate) use labels::{LabelIndex, index_classes};
use one_hot::OneHot;
use std::ops::Range;
pub(crate) use target_origin::shift_targets;

/// The largest supported zero-based feature index. Other libraries use signed 32-bit indices.
pub(crate) const MAX_COLUMN_INDEX: u64 = i32::MAX as u64 - 1;

/// The number of rows whose numeric and one-hot features are joined at a time, so that the buffers stay in the cache.
const ROWS_PER_BATCH: usize = 512;

/// A builder for blocks of feature rows. Call [`RowBuilder::add_entry`] for each entry, then
/// [`RowBuilder::end_row`].
#[derive(Debug, Default)]
pub(crate) struct RowBuilder {
    /// The number of entries in each finished row.
    lengths: Vec<u32>,
    columns: ChunkQueue<u32>,
    values: ChunkQueue<f32>,
    /// The categorical features, which follow the entries of each row.
    one_hot: OneHot,
    /// The position of each row's label in the list of distinct labels, which is in order of appearance.
    labels: Vec<u32>,
    /// The target of each row, if labels are read as regression targets.
    targets: Vec<f64>,
    /// The weight of each row, if the rows are weighted.
    weights: Vec<f32>,
    /// The number of entries in the current row.
    length: u32,
    /// The number of columns: the largest index seen, plus one.
    width: usize,
    /// The feature IDs from [`feature_remap::FIRST_REMAPPED_ID`] on that occur in these rows.
    /// `training_large_ids` lists those of the training data.
    large_ids: feature_remap::UsedIds,
    training_large_ids: Vec<u32>,
    /// Entries in this and later columns are dropped, and counted in `dropped`.
    column_limit: usize,
    dropped: u64,
    /// The value to impute in each column. Empty if no value is missing.
    means: Vec<f32>,
}

impl RowBuilder {
    /// Creates an empty builder. If `training_data` is given, columns that it lacks are dropped.
    pub(crate) fn new(options: &ReadOptions, training_data: Option<&Data>) -> RowBuilder {
        let (columns, values) = (ChunkQueue::new(options.scratch()), ChunkQueue::new(options.scratch()));
        let column_limit = training_data.map_or(usize::MAX, |data| data.shape.columns);
        let training_large_ids = training_data.map_or(Vec::new(), |data| data.names.far_columns.clone());
        let one_hot = OneHot::new(options.scratch());
        RowBuilder { columns, values, one_hot, column_limit, training_large_ids, ..RowBuilder::default() }
    }

    /// Adds an entry to the current row. Columns must ascend. A zero is not stored but still extends the
    /// width.
    #[inline(always)]
    pub(crate) fn add_entry(&mut self, column: u32, value: f32) {
        match column < feature_remap::FIRST_REMAPPED_ID {
            true => self.push_entry(column, value),
            false => self.add_large_id_entry(column, value),
        }
    }

    /// Adds an entry for each of the first columns, as [`RowBuilder::add_entry`] would.
    #[inline(always)]
    pub(crate) fn add_leading_entries(&mut self, values: &[f64]) {
        const GROUP: usize = 16;
        if values.len() > self.width.min(feature_remap::FIRST_REMAPPED_ID as usize) {
            return values.iter().zip(0..).for_each(|(value, column)| self.add_entry(column, *value as f32));
        }
        let (mut columns, mut nonzeros) = ([0; GROUP], [0.0; GROUP]);
        for (group, first) in values.chunks(GROUP).zip((0u32..).step_by(GROUP)) {
            let mut count = 0;
            if let Some(group) = group.first_chunk::<GROUP>()
                && group.iter().fold(true, |all, value| all & (*value as f32 != 0.0))
            {
                columns = std::array::from_fn(|index| first + index as u32);
                (nonzeros, count) = (group.map(|value| value as f32), GROUP);
            } else {
                // Zeros are unpredictable, so they are overwritten instead of skipped with a branch.
                for (value, column) in group.iter().zip(first..) {
                    (columns[count], nonzeros[count]) = (column, *value as f32);
                    count += usize::from(*value as f32 != 0.0);
                }
            }
            self.columns.extend(&columns[..count]);
            self.values.extend(&nonzeros[..count]);
            self.length += count as u32;
        }
    }

    fn add_large_id_entry(&mut self, column: u32, value: f32) {
        if !self.training_large_ids.is_empty() {
            match feature_remap::column_index(&self.training_large_ids, column) {
                Some(index) => self.push_entry(index, value),
                None => self.dropped += 1,
            }
            return;
        }
        if value != 0.0 {
            self.large_ids.insert(column);
        }
        self.push_entry(column, value);
    }

    #[inline(always)]
    fn push_entry(&mut self, column: u32, value: f32) {
        if column as usize >= self.width {
            if column as usize >= self.column_limit {
                self.dropped += 1;
                return;
            }
            self.width = column as usize + 1;
        }
        if value != 0.0 {
            self.columns.push(column);
            self.values.push(value);
            self.length += 1;
        }
    }

    /// Sets the categorical features of the current row, in any order. Either all rows or none must have them.
    #[inline(always)]
    pub(crate) fn set_one_hot(&mut self, ids: &[u32]) {
        self.one_hot.push_row(ids);
    }

    /// Appends entries to all finished rows. `append` is called once per row, in order, with a function that adds an
    /// entry. The new columns must follow the existing ones.
    pub(crate) fn extend_rows(
        &mut self,
        scratch: Option<&Scratch>,
        mut append: impl FnMut(&mut dyn FnMut(u32, f32)) -> Result<()>,
    ) -> Result<()> {
        let mut old_columns = std::mem::replace(&mut self.columns, ChunkQueue::new(scratch));
        let mut old_values = std::mem::replace(&mut self.values, ChunkQueue::new(scratch));
        for length in &mut self.lengths {
            self.columns.extend(&old_columns.take(*length as usize)?);
            self.values.extend(&old_values.take(*length as usize)?);
            append(&mut |column, value| {
                self.columns.push(column);
                self.values.push(value);
                *length += 1;
            })?;
        }
        Ok(())
    }

    /// Sets the feature that each ID in [`RowBuilder::set_one_hot`] stands for, or [`UNKNOWN`] to drop it. By
    /// default the IDs are the features.
    pub(crate) fn map_one_hot(&mut self, features: Vec<u32>) {
        self.one_hot.set_features(features);
    }

    /// Replaces the label position of each row by its entry in `positions`.
    pub(crate) fn map_labels(&mut self, positions: &[u32]) {
        for label in self.labels.iter_mut().filter(|label| **label != UNKNOWN) {
            *label = positions.get(*label as usize).copied().unwrap_or(0);
        }
    }

    /// Adds the entries of each column to its sum, and counts those that are NaN instead.
    pub(crate) fn add_column_sums(&self, sums: &mut [(f64, u64)]) -> Result<()> {
        for (columns, values) in self.columns.chunks().zip(self.values.chunks()) {
            for (column, value) in columns?.iter().zip(&*values?) {
                let Some((sum, missing)) = sums.get_mut(*column as usize) else { continue };
                if value.is_nan() { *missing += 1 } else { *sum += f64::from(*value) }
            }
        }
        Ok(())
    }

    /// Finishes the current row. `label` is the position of its label in the list of distinct labels.
    #[inline(always)]
    pub(crate) fn end_row(&mut self, label: u32) {
        self.lengths.push(self.length);
        self.length = 0;
        self.labels.push(label);
    }

    /// Finishes the current row with a regression target.
    #[inline(always)]
    pub(crate) fn end_row_with_target(&mut self, target: impl Into<f64>) {
        self.end_row(0);
        self.targets.push(target.into());
    }

    /// Sets the weight of the row that was just finished. Either all rows or none must have a weight.
    pub(crate) fn set_weight(&mut self, weight: f32) {
        self.weights.push(weight);
    }

    /// Ensures that there are at least `columns` columns, even if the last ones are all zero.
    pub(crate) fn ensure_columns(&mut self, columns: usize) {
        self.width = self.width.max(columns.min(self.column_limit));
    }

    /// Sets the value that replaces NaN entries in each column.
    pub(crate) fn set_imputed_values(&mut self, means: &[f32]) {
        self.means = means.to_vec();
    }

    /// Converts the labels to regression targets. `values` holds the value of each distinct label.
    pub(crate) fn set_targets(&mut self, values: &[impl Into<f64> + Copy]) {
        self.targets = self.labels.iter().map(|label| values[*label as usize].into()).collect();
        self.labels.fill(0);
    }

    /// Returns the number of finished rows.
    pub(crate) fn len(&self) -> usize {
        self.labels.len()
    }

    /// Partitions the rows into blocks.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if there are no rows or no features, or if a classifier would get only one
    /// class.
    pub(crate) fn finish(
        self,
        source: &str,
        labels: &LabelIndex,
        names: Names,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        finish_splits(
            (vec![self], &Assignment::single()),
            source,
            labels,
            names,
            Reader::with_training_data(options, training_data),
        )
    }

    /// Returns the number of entries of each row.
    fn row_lengths(&mut self) -> Result<Vec<u32>> {
        self.columns.check().and_then(|()| self.values.check())?;
        let mut lengths = self.lengths.clone();
        self.one_hot.add_lengths(&mut lengths)?;
        Ok(lengths)
    }

    /// Removes the entries of `rows`, which must be the next ones, and returns these rows. `used_ids` is
    /// [`Names::far_columns`].
    fn take_rows(&mut self, rows: Range<usize>, targets: &[f32], used_ids: &[u32]) -> Result<SparseRows> {
        let entries = match self.one_hot.count(rows.clone()) {
            0 => self.take_numeric(rows.clone(), used_ids)?,
            ids => {
                let capacity =
                    ids + self.lengths[rows.clone()].iter().map(|length| *length as usize).sum::<usize>();
                let (columns, values) = (vec_to_fill(capacity), vec_to_fill(capacity));
                let mut entries = SparseRows { offsets: vec![0], columns, values, ..SparseRows::default() };
                for start in rows.clone().step_by(ROWS_PER_BATCH) {
                    let batch = start..rows.end.min(start + ROWS_PER_BATCH);
                    let numeric = self.take_numeric(batch.clone(), used_ids)?;
                    self.one_hot.append_rows(batch, &numeric, &mut entries)?;
                }
                entries
            }
        };
        let [targets, weights] = [targets, &self.weights[..]]
            .map(|per_row| per_row.get(rows.clone()).unwrap_or_default().to_vec());
        Ok(SparseRows { classes: self.labels[rows].to_vec(), targets, weights, ..entries })
    }

    /// Removes the entries of `rows` other than the one-hot features, and returns them without labels.
    fn take_numeric(&mut self, rows: Range<usize>, used_ids: &[u32]) -> Result<SparseRows> {
        let offsets = offsets(self.lengths[rows].iter().map(|length| u64::from(*length)));
        let count = offsets.last().copied().unwrap_or(0) as usize;
        let (mut columns, mut values) = (self.columns.take(count)?, self.values.take(count)?);
        if self.training_large_ids.is_empty() && !used_ids.is_empty() {
            for column in &mut columns {
                *column = feature_remap::column_index(used_ids, *column).unwrap_or(*column);
            }
        }
        for (value, column) in values.iter_mut().zip(&columns).filter(|_| !self.means.is_empty()) {
            if value.is_nan() {
                *value = self.means[*column as usize];
            }
        }
        Ok(SparseRows { offsets, columns, values, ..SparseRows::default() })
    }
}

/// Returns the sum of squares. Eight independent accumulators allow vectorization.
pub(crate) fn sum_of_squares(values: &[f32]) -> f64 {
    let mut sums = [0.0f64; 8];
    let mut add = |values: &[f32]| {
        sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += f64::from(*value) * f64::from(*value));
    };
    let (chunks, rest) = values.as_chunks::<8>();
    chunks.iter().for_each(|chunk| add(chunk));
    add(rest);
    sums.iter().sum()
}

/// Converts row lengths to CSR offsets. [`partition_rows`](super::partition::partition_rows) ensures that a block's offsets fit in a `u32`.
pub(crate) fn offsets(lengths: impl ExactSizeIterator<Item = u64>) -> Vec<u32> {
    let mut offset = 0u64;
    let mut offsets = Vec::with_capacity(lengths.len() + 1);
    offsets.push(0);
    for length in lengths {
        offset += length;
        offsets.push(offset as u32);
    }
    offsets
}
