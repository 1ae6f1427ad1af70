//! Builds blocks from parsed feature rows and labels: assigns class indices and chooses the dense or sparse
//! layout.

mod class_weights;
mod dense_prefix;
mod finish;
mod labels;
mod one_hot;
mod target_origin;
#[cfg(test)]
mod tests;

use super::collective::{Assignment, malformed_message};
use super::feature_remap;
use super::partition::ChunkQueue;
use super::{Contents, Data, DenseRows, Names, Notes, ReadOptions, Reader, Scratch, SparseRows, UNKNOWN};
pub use class_weights::ClassWeights;
use dense_prefix::DensePrefix;
use dunlin_error::Result;
use dunlin_math::reduce::add_squares;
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
    dense: DensePrefix,
    /// The entries of the rows that follow `dense`.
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
        let (dense, one_hot) = (DensePrefix::new(options.scratch()), OneHot::new(options.scratch()));
        RowBuilder {
            dense,
            columns,
            values,
            one_hot,
            column_limit,
            training_large_ids,
            ..RowBuilder::default()
        }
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

    /// Sets all entries of the current row: one for each of the first columns, as [`RowBuilder::add_entry`] would.
    #[inline(always)]
    pub(crate) fn set_entries(&mut self, values: &[f64]) {
        const GROUP: usize = 16;
        if values.len() > self.column_limit.min(feature_remap::FIRST_REMAPPED_ID as usize) {
            return values.iter().zip(0..).for_each(|(value, column)| self.add_entry(column, *value as f32));
        }
        self.ensure_columns(values.len());
        if self.dense.accepts(self.len(), values.len()) {
            self.length = self.dense.push(values);
            return;
        }
        let (mut columns, mut nonzeros) = ([0; GROUP], [0.0; GROUP]);
        for (group, first) in values.chunks(GROUP).zip((0u32..).step_by(GROUP)) {
            let mut count = 0;
            // Zeros are unpredictable, so they are overwritten instead of skipped with a branch.
            for (value, column) in group.iter().zip(first..) {
                (columns[count], nonzeros[count]) = (column, *value as f32);
                count += usize::from(*value as f32 != 0.0);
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
        let (mut columns, mut values) = (ChunkQueue::new(scratch), ChunkQueue::new(scratch));
        let mut old = SparseRows::default();
        for row in 0..self.len() {
            self.take_entries(row..row + 1, &mut old)?;
            old.columns.drain(..).for_each(|column| columns.push(column));
            old.values.drain(..).for_each(|value| values.push(value));
            append(&mut |column, value| {
                columns.push(column);
                values.push(value);
                self.lengths[row] += 1;
            })?;
        }
        (self.dense, self.columns, self.values) = (DensePrefix::default(), columns, values);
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

    /// Adds the entries of each column to its sum, except for NaNs, which it counts as `missing`.
    pub(crate) fn add_column_sums(&self, sums: &mut [f64], missing: &mut [u64]) -> Result<()> {
        self.dense.add_column_sums(sums, missing)?;
        for (columns, values) in self.columns.chunks().zip(self.values.chunks()) {
            for (column, value) in columns?.iter().zip(&*values?) {
                let Some((sum, missing)) =
                    sums.get_mut(*column as usize).zip(missing.get_mut(*column as usize))
                else {
                    continue;
                };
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
        self.columns.check().and_then(|()| self.values.check()).and_then(|()| self.dense.values.check())?;
        let mut lengths = self.lengths.clone();
        self.one_hot.add_lengths(&mut lengths)?;
        Ok(lengths)
    }

    /// Removes the entries of `rows`, which must be the next ones, and returns these rows in the layout of `empty`.
    /// `used_ids` is [`Names::far_columns`].
    fn take_rows(
        &mut self,
        rows: Range<usize>,
        empty: &Contents,
        targets: &[f32],
        used_ids: &[u32],
    ) -> Result<Contents> {
        let classes = self.labels[rows.clone()].to_vec();
        let [targets, weights] = [targets, &self.weights[..]]
            .map(|per_row| per_row.get(rows.clone()).unwrap_or_default().to_vec());
        Ok(match *empty {
            Contents::Dense(DenseRows { width, .. }) => {
                let values = self.take_dense(rows, width, used_ids)?;
                Contents::Dense(DenseRows { width, values, classes, targets, weights })
            }
            _ => Contents::Sparse(SparseRows {
                classes,
                targets,
                weights,
                ..self.take_sparse(rows, used_ids)?
            }),
        })
    }

    /// Removes the entries of `rows`, and returns them as a matrix with `width` columns.
    fn take_dense(&mut self, rows: Range<usize>, width: usize, used_ids: &[u32]) -> Result<Vec<f32>> {
        let mut values = vec_to_fill(rows.len() * width);
        for batch in batches(rows) {
            let start = values.len();
            if batch.end <= self.dense.rows && width == self.dense.width {
                self.dense.values.take_into(batch.len() * width, &mut values)?;
                for row in values[start..].chunks_exact_mut(width) {
                    for (value, mean) in row.iter_mut().zip(&self.means) {
                        *value = if value.is_nan() { *mean } else { *value };
                    }
                }
            } else {
                values.resize(start + batch.len() * width, 0.0);
                let sparse = self.take_sparse(batch, used_ids)?;
                for (row, bounds) in values[start..].chunks_mut(width.max(1)).zip(sparse.offsets.windows(2)) {
                    for entry in bounds[0] as usize..bounds[1] as usize {
                        // The indices of one-hot features come from other ranks.
                        *row.get_mut(sparse.columns[entry] as usize).ok_or_else(malformed_message)? =
                            sparse.values[entry];
                    }
                }
            }
        }
        Ok(values)
    }

    /// Removes the entries of `rows`, and returns them without labels.
    fn take_sparse(&mut self, rows: Range<usize>, used_ids: &[u32]) -> Result<SparseRows> {
        let ids = self.one_hot.count(rows.clone());
        if ids == 0 {
            return self.take_numeric(rows, used_ids);
        }
        let mut entries = with_capacity(ids + self.count_entries(rows.clone()));
        for batch in batches(rows) {
            let numeric = self.take_numeric(batch.clone(), used_ids)?;
            self.one_hot.append_rows(batch, &numeric, &mut entries)?;
        }
        Ok(entries)
    }

    fn count_entries(&self, rows: Range<usize>) -> usize {
        self.lengths[rows].iter().map(|length| *length as usize).sum()
    }

    /// Removes the entries of `rows` other than the one-hot features, and appends their columns and values to `out`.
    fn take_entries(&mut self, rows: Range<usize>, out: &mut SparseRows) -> Result<()> {
        let first_sparse = self.dense.rows.clamp(rows.start, rows.end);
        let dense = rows.start..first_sparse;
        self.dense.take_sparse(dense.len(), self.count_entries(dense), out)?;
        let count = self.count_entries(first_sparse..rows.end);
        self.columns.take_into(count, &mut out.columns)?;
        self.values.take_into(count, &mut out.values)
    }

    /// Returns the result of [`RowBuilder::take_entries`], with final column indices and imputed values.
    fn take_numeric(&mut self, rows: Range<usize>, used_ids: &[u32]) -> Result<SparseRows> {
        let offsets = offsets(self.lengths[rows.clone()].iter().map(|length| u64::from(*length)));
        let mut entries = with_capacity(self.count_entries(rows.clone()));
        self.take_entries(rows, &mut entries)?;
        let SparseRows { mut columns, mut values, .. } = entries;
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

fn batches(rows: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    rows.clone().step_by(ROWS_PER_BATCH).map(move |start| start..rows.end.min(start + ROWS_PER_BATCH))
}

/// Returns empty rows that the caller is about to fill with this number of `entries`.
fn with_capacity(entries: usize) -> SparseRows {
    // A block often gets a few more rows from the neighboring splits. Without room for them, it would be copied.
    let capacity = entries + entries / 32;
    let (columns, values) = (vec_to_fill(capacity), vec_to_fill(capacity));
    SparseRows { offsets: vec![0], columns, values, ..SparseRows::default() }
}

/// Returns the sum of squares.
pub(crate) fn sum_of_squares(values: &[f32]) -> f64 {
    add_squares([0.0; 8], values).iter().sum()
}

/// Returns the [`sum_of_squares`] of the nonzero `values`, so that dense rows round it like sparse ones.
fn sum_of_nonzero_squares(values: &[f32]) -> f64 {
    const GROUP: usize = 256;
    let (mut sums, mut nonzeros, mut total) = ([0.0; 8], [0.0; GROUP], 0);
    for mut group in values.chunks(GROUP) {
        if has_zero(group) {
            let mut count = 0;
            for value in group {
                nonzeros[count] = *value;
                count += usize::from(*value != 0.0);
            }
            group = &nonzeros[..count];
        }
        sums = add_squares(sums, group);
        // Move the accumulator of the next nonzero to the front.
        sums.rotate_left(group.len() % 8);
        total += group.len();
    }
    sums.rotate_right(total % 8);
    sums.iter().sum()
}

/// Works like `contains`, but without an early exit, which would prevent vectorization.
#[inline]
fn has_zero(values: &[f32]) -> bool {
    values.iter().fold(0, |any, value| any | u32::from(*value == 0.0)) != 0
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
