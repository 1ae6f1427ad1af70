//! Builds blocks from parsed feature rows and labels: assigns class indices and chooses the dense or sparse
//! layout.

mod class_weights;
mod labels;
mod target_origin;

use super::feature_remap;
use super::messages::with_separators;
use super::partition::{ChunkQueue, partition_rows};
use super::{
    Block, Contents, Data, DenseRows, Kind, Layout, Names, Notes, ReadOptions, Shape, SparseRows, UNKNOWN,
};
pub use class_weights::ClassWeights;
use dunlin_error::{Error, Result};
pub use labels::LabelKind;
pub(crate) use labels::{LabelIndex, TargetStats, index_classes};
pub(crate) use target_origin::shift_targets;

/// The largest supported zero-based feature index. Other libraries use signed 32-bit indices.
pub(crate) const LAST_COLUMN: u64 = i32::MAX as u64 - 1;

/// The maximum number of values when the dense layout is requested explicitly (16 GiB).
const MAX_DENSE_VALUES: f64 = (1u64 << 32) as f64;

/// A builder for blocks of feature rows. Call [`RowBuilder::entry`] for each entry, then
/// [`RowBuilder::end_row`].
#[derive(Debug, Default)]
pub(crate) struct RowBuilder {
    lengths: Vec<u32>,
    columns: ChunkQueue<u32>,
    values: ChunkQueue<f32>,
    /// The position of each row's label in the list of distinct labels, which is in order of appearance.
    labels: Vec<u32>,
    /// The target of each row, if labels are read as regression targets.
    targets: Vec<f64>,
    /// The weight of each row, if the rows are weighted.
    weights: Vec<f32>,
    length: u32,
    entries: u64,
    /// The number of columns: the largest index seen, plus one.
    width: usize,
    /// The feature IDs from [`feature_remap::FIRST_REMAPPED`] on that occur in these rows. `training_ids`
    /// lists those of the training data.
    large_ids: feature_remap::UsedIds,
    training_ids: Vec<u32>,
    /// Entries in this and later columns are dropped, and counted in `dropped`.
    column_limit: usize,
    dropped: u64,
    /// The value to impute in each column. Empty if no value is missing.
    means: Vec<f32>,
}

impl RowBuilder {
    /// Creates an empty builder. If `reference` is given, columns that it lacks are dropped.
    pub(crate) fn new(options: &ReadOptions, reference: Option<&Data>) -> RowBuilder {
        let (columns, values) = (ChunkQueue::new(options.scratch()), ChunkQueue::new(options.scratch()));
        let column_limit = reference.map_or(usize::MAX, |reference| reference.shape.columns);
        let training_ids = reference.map_or(Vec::new(), |reference| reference.names.far_columns.clone());
        RowBuilder { columns, values, column_limit, training_ids, ..RowBuilder::default() }
    }

    /// Adds an entry to the current row. Columns must ascend. A zero is not stored but still extends the
    /// width.
    #[inline(always)]
    pub(crate) fn entry(&mut self, column: u32, value: f32) {
        match column < feature_remap::FIRST_REMAPPED {
            true => self.push_entry(column, value),
            false => self.large_id_entry(column, value),
        }
    }

    fn large_id_entry(&mut self, column: u32, value: f32) {
        if !self.training_ids.is_empty() {
            match feature_remap::column_index(&self.training_ids, column) {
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

    /// Finishes the current row. `label` is the position of its label in the list of distinct labels.
    #[inline(always)]
    pub(crate) fn end_row(&mut self, label: u32) {
        self.lengths.push(self.length);
        self.entries += u64::from(self.length);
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
        mut self,
        source: &str,
        labels: &LabelIndex,
        mut names: Names,
        options: &ReadOptions,
        reference: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        if self.labels.is_empty() {
            return Err(Error::Data(format!("{source}: no rows; the file is empty")));
        }
        if options.targets && self.targets.is_empty() {
            // The format or generator provides only class labels, so their values serve as the targets.
            self.targets = self.labels.iter().map(|label| labels.values[*label as usize] as f64).collect();
        }
        let class_labels = if options.targets { &[][..] } else { &labels.values };
        let (classes, class_indices) = index_classes(class_labels, reference);
        let unknown = class_labels.iter().zip(&class_indices).filter(|(_, class)| **class == UNKNOWN);
        let unknown_labels = unknown.map(|(label, _)| label.to_string()).take(10).collect();
        self.validate(source, &names, &classes, options, reference)?;
        let original_width = self.width;
        if reference.is_none() && names.columns.is_empty() {
            names.far_columns = self.large_ids.ids_if_sparse(original_width);
        }
        if !names.far_columns.is_empty() {
            self.width = feature_remap::FIRST_REMAPPED as usize + names.far_columns.len();
        }
        // Number columns from 1 by default, as svmlight, MatrixMarket and the writers do.
        names.first_column = u32::from(!options.zero_based);
        let mut notes = Notes { dropped_entries: self.dropped, unknown_labels, ..Notes::default() };
        for label in &mut self.labels {
            // New rows may have no label, and rows with targets have no class.
            let fallback = if *label == UNKNOWN { UNKNOWN } else { 0 };
            *label = class_indices.get(*label as usize).copied().unwrap_or(fallback);
        }
        if reference.is_none() {
            let class =
                |(at, label): (usize, &i64)| names.classes.get(at).cloned().unwrap_or(label.to_string());
            let class_names: Vec<String> = classes.iter().enumerate().map(class).collect();
            options.class_weight.apply(&mut self.weights, &self.labels, &class_names)?;
        }
        notes.understood.remarks = self.remarks(original_width, classes.len(), options, reference);
        notes.unknown_rows = self.labels.iter().filter(|class| **class == UNKNOWN).count() as u64;
        let width = reference.map_or(self.width, |reference| reference.shape.columns);
        let dense = options.layout.is_dense((self.len(), width), self.entries, reference);
        if dense && options.layout == Layout::Dense {
            self.check_dense_size(source, width)?;
        }
        let (rows, entries) = (self.len(), if dense { self.len() * width } else { self.entries as usize });
        let total_weight = self.weights.iter().map(|weight| f64::from(*weight)).sum();
        let (origin, shifted) = shift_targets(&std::mem::take(&mut self.targets), options, reference);
        names.set_target_origin(width, origin);
        let (targets, known) =
            (TargetStats::new(&shifted), reference.map_or(&names, |reference| &reference.names));
        notes.understood.remarks.extend(targets.precision_warning().filter(|_| reference.is_none()));
        let (blocks, squares) = self.into_blocks(source, (width, dense), &shifted, known, options)?;
        let shape = Shape {
            kind: Kind::Labelled,
            rows,
            columns: width,
            entries,
            samples: rows,
            classes,
            mean_target: targets.mean,
            min_target: targets.min,
            max_target: targets.max,
            mean_square: squares / rows as f64,
            total_weight,
        };
        let (shape, names) =
            reference.map_or((shape, names), |reference| (reference.shape.clone(), reference.names.clone()));
        Ok((Data { shape, names, blocks }, notes))
    }

    /// Checks that the rows fit in the dense layout.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if they have too many values.
    fn check_dense_size(&self, source: &str, width: usize) -> Result<()> {
        if self.len() as f64 * width as f64 <= MAX_DENSE_VALUES {
            return Ok(());
        }
        let rows = with_separators(self.len() as u64);
        Err(Error::Data(format!(
            "{source}: {rows} rows of {width} columns are too large for the dense layout"
        )))
    }

    /// Checks that the rows suit the model.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a model with these `options` cannot be trained on them.
    fn validate(
        &self,
        source: &str,
        names: &Names,
        classes: &[i64],
        options: &ReadOptions,
        reference: Option<&Data>,
    ) -> Result<()> {
        if options.needs_class_labels() && !self.targets.is_empty() {
            return Err(Error::Data(format!(
                "{source}: the rows have regression targets, but the model requires classes (for \
                 regression, use lasso, or mlp with --set task=regression)"
            )));
        }
        if reference.is_none() && options.needs_class_labels() && classes.len() < 2 {
            let rows = with_separators(self.len() as u64);
            let label = names.classes.first().cloned().unwrap_or_else(|| classes[0].to_string());
            return Err(Error::Data(format!(
                "{source}: all {rows} rows have the label {label}; there must be at least two classes"
            )));
        }
        if reference.is_none() && self.width == 0 {
            return Err(Error::Data(format!("{source}: no row has a feature")));
        }
        Ok(())
    }

    /// Returns warnings about surprising properties of the rows. `original_width` is the number of columns
    /// before unused ones were removed.
    fn remarks(
        &self,
        original_width: usize,
        classes: usize,
        options: &ReadOptions,
        reference: Option<&Data>,
    ) -> Vec<String> {
        let mut remarks = Vec::new();
        if reference.is_none() && options.needs_class_labels() && classes >= 50 && 2 * classes > self.len() {
            let remark = "most rows have a unique label; if the label is a number to predict, use lasso";
            remarks.push(remark.into());
        }
        if self.width < original_width {
            let remark = format!(
                "{} of {} columns are unused and were removed",
                with_separators((original_width - self.width) as u64),
                with_separators(original_width as u64)
            );
            remarks.push(remark);
        }
        remarks
    }

    /// Returns the blocks and the sum of their squared values.
    fn into_blocks(
        mut self,
        source: &str,
        (width, dense): (usize, bool),
        targets: &[f32],
        names: &Names,
        options: &ReadOptions,
    ) -> Result<(Vec<Block>, f64)> {
        let weight = |row: usize| if dense { width as u64 } else { u64::from(self.lengths[row]) };
        let ranges = partition_rows(self.labels.len(), weight, options.blocks);
        let mut blocks = Vec::with_capacity(ranges.len());
        let mut squares = 0.0;
        for (id, range) in ranges.into_iter().enumerate() {
            let classes = self.labels[range.clone()].to_vec();
            let offsets = offsets(self.lengths[range.clone()].iter().map(|length| u64::from(*length)));
            let count = offsets.last().copied().unwrap_or(0) as usize;
            let (mut columns, mut values) = (self.columns.take(count)?, self.values.take(count)?);
            if self.training_ids.is_empty() && !names.far_columns.is_empty() {
                for column in &mut columns {
                    *column = feature_remap::column_index(&names.far_columns, *column).unwrap_or(*column);
                }
            }
            for (value, column) in values.iter_mut().zip(&columns).filter(|_| !self.means.is_empty()) {
                if value.is_nan() {
                    *value = self.means[*column as usize];
                }
            }
            squares += sum_of_squares(&values);
            if options.non_negative
                && let Some(at) = values.iter().position(|value| *value < 0.0)
            {
                let row = range.start + offsets.partition_point(|offset| *offset as usize <= at) - 1;
                let (column, value) = (names.column(columns[at] as usize), values[at]);
                return Err(Error::Data(format!(
                    "{source}: row {row} (from 0), column {column:?}: value {value}; this model requires \
                     non-negative values"
                )));
            }
            let [targets, weights] = [targets, &self.weights[..]]
                .map(|per_row| per_row.get(range.clone()).unwrap_or_default().to_vec());
            let sparse = SparseRows { offsets, columns, values, classes, targets, weights };
            let contents =
                if dense { Contents::Dense(to_dense(sparse, width)) } else { Contents::Sparse(sparse) };
            let block = Block { id: id as u32, first_row: range.start, end_row: range.end, contents };
            blocks.push(options.store_block(block)?);
        }
        Ok((blocks, squares))
    }
}

/// Returns the sum of squares. Eight independent accumulators allow vectorization.
pub(crate) fn sum_of_squares(values: &[f32]) -> f64 {
    let mut sums = [0.0f64; 8];
    for values in values.chunks(8) {
        sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += f64::from(*value) * f64::from(*value));
    }
    sums.iter().sum()
}

/// Converts row lengths to CSR offsets. [`partition_rows`] ensures that a block's offsets fit in a `u32`.
pub(crate) fn offsets(lengths: impl ExactSizeIterator<Item = u64>) -> Vec<u32> {
    let mut at = 0u64;
    let mut offsets = Vec::with_capacity(lengths.len() + 1);
    offsets.push(0);
    for length in lengths {
        at += length;
        offsets.push(at as u32);
    }
    offsets
}

fn to_dense(rows: SparseRows, width: usize) -> DenseRows {
    let mut values = vec![0.0; rows.classes.len() * width];
    for row in 0..rows.classes.len() {
        for at in rows.offsets[row] as usize..rows.offsets[row + 1] as usize {
            values[row * width + rows.columns[at] as usize] = rows.values[at];
        }
    }
    DenseRows { width, values, classes: rows.classes, targets: rows.targets, weights: rows.weights }
}
