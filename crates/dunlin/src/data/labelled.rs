//! From rows of features with labels, as a reader finds them, to blocks: classes numbered, layout chosen.

mod labels;
mod target_origin;
mod weights;

use super::cut::{Pile, cut_rows};
use super::far;
use super::text::grouped;
use super::{
    Block, Contents, Data, DenseRows, Kind, Layout, Names, Notes, ReadOptions, Shape, SparseRows, UNKNOWN,
};
use crate::{Error, Result};
pub(super) use labels::{Labels, Targets, number_classes};
pub(super) use target_origin::shift_targets;
pub use weights::ClassWeights;

/// The largest feature index we take, counted from 0: indices of other programs are signed.
pub(super) const LAST_COLUMN: u64 = i32::MAX as u64 - 1;

/// The most values that rows are spread to because somebody asks for it: 16 GiB.
const MOST_CELLS: f64 = (1u64 << 32) as f64;

/// Rows as they are read. Entries go in with [`Rows::entry`], then [`Rows::end_row`] ends the row.
#[derive(Debug, Default)]
pub(super) struct Rows {
    lengths: Vec<u32>,
    columns: Pile<u32>,
    values: Pile<f32>,
    /// Position of each row's label in the list of labels, in order of appearance.
    labels: Vec<u32>,
    /// Each row's target, where labels are read as such.
    targets: Vec<f64>,
    /// Each row's weight, where rows have any.
    weights: Vec<f32>,
    length: u32,
    entries: u64,
    /// Columns: one more than the greatest seen.
    width: usize,
    /// Columns from [`far::FIRST`] on that some row has; what the training data have of them.
    far: far::Seen,
    known_far: Vec<u32>,
    /// Columns from here on are dropped and counted.
    limit: usize,
    dropped: u64,
    /// What stands for missing values, by column; empty if none is missing.
    means: Vec<f32>,
}

impl Rows {
    /// No rows yet; with `like`, columns beyond its are dropped.
    pub(super) fn new(options: &ReadOptions, like: Option<&Data>) -> Rows {
        let (columns, values) = (Pile::new(options.scratch()), Pile::new(options.scratch()));
        let limit = like.map_or(usize::MAX, |like| like.shape.columns);
        let known_far = like.map_or(Vec::new(), |like| like.names.far_columns.clone());
        Rows { columns, values, limit, known_far, ..Rows::default() }
    }

    /// Adds an entry to the row; columns must ascend. Zeros count for the width alone.
    #[inline(always)]
    pub(super) fn entry(&mut self, column: u32, value: f32) {
        match column < far::FIRST {
            true => self.place(column, value),
            false => self.far_entry(column, value),
        }
    }

    fn far_entry(&mut self, column: u32, value: f32) {
        if !self.known_far.is_empty() {
            match far::place(&self.known_far, column) {
                Some(place) => self.place(place, value),
                None => self.dropped += 1,
            }
            return;
        }
        if value != 0.0 {
            self.far.insert(column);
        }
        self.place(column, value);
    }

    #[inline(always)]
    fn place(&mut self, column: u32, value: f32) {
        if column as usize >= self.width {
            if column as usize >= self.limit {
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

    /// Ends the row, whose label has this position.
    #[inline(always)]
    pub(super) fn end_row(&mut self, label: u32) {
        self.lengths.push(self.length);
        self.entries += u64::from(self.length);
        self.length = 0;
        self.labels.push(label);
    }

    /// Ends the row, which has this target.
    #[inline(always)]
    pub(super) fn end_row_with(&mut self, target: impl Into<f64>) {
        self.end_row(0);
        self.targets.push(target.into());
    }

    /// Gives the row that has just ended a weight; then all must have one.
    pub(super) fn weigh(&mut self, weight: f32) {
        self.weights.push(weight);
    }

    /// Says that there are at least `columns` columns, even if the last are zero throughout.
    pub(super) fn at_least(&mut self, columns: usize) {
        self.width = self.width.max(columns.min(self.limit));
    }

    /// Sets the numbers that stand for missing ones: entries that are not a number become their column's.
    pub(super) fn fill(&mut self, means: &[f32]) {
        self.means = means.to_vec();
    }

    /// Makes targets of the labels, each of which stands for a number.
    pub(super) fn set_targets(&mut self, numbers: &[impl Into<f64> + Copy]) {
        self.targets = self.labels.iter().map(|label| numbers[*label as usize].into()).collect();
        self.labels.fill(0);
    }

    /// Rows so far.
    pub(super) fn len(&self) -> usize {
        self.labels.len()
    }

    /// Cuts the rows into blocks.
    ///
    /// # Errors
    /// [`Error::Data`]: no rows, no features, or one class where a model wants to tell classes apart.
    pub(super) fn finish(
        mut self,
        place: &str,
        labels: &Labels,
        mut names: Names,
        options: &ReadOptions,
        like: Option<&Data>,
    ) -> Result<(Data, Notes)> {
        if self.labels.is_empty() {
            return Err(Error::Data(format!("{place}: no rows; the file is empty")));
        }
        if options.targets && self.targets.is_empty() {
            // A format or generator whose labels are classes: their numbers are the targets.
            self.targets = self.labels.iter().map(|label| labels.values[*label as usize] as f64).collect();
        }
        let of_classes = if options.targets { &[][..] } else { &labels.values };
        let (classes, numbers) = number_classes(of_classes, like);
        let unknown = of_classes.iter().zip(&numbers).filter(|(_, class)| **class == UNKNOWN);
        let unknown_labels = unknown.map(|(label, _)| label.to_string()).take(10).collect();
        self.check(place, &names, &classes, options, like)?;
        let all = self.width;
        if like.is_none() && names.columns.is_empty() {
            names.far_columns = self.far.few_of(all);
        }
        if !names.far_columns.is_empty() {
            self.width = far::FIRST as usize + names.far_columns.len();
        }
        // As svmlight and MatrixMarket count, and as data are written.
        names.first_column = u32::from(!options.zero_based);
        let mut notes = Notes { dropped_entries: self.dropped, unknown_labels, ..Notes::default() };
        for label in &mut self.labels {
            // New rows may have no label, and rows with targets have no classes.
            let none = if *label == UNKNOWN { UNKNOWN } else { 0 };
            *label = numbers.get(*label as usize).copied().unwrap_or(none);
        }
        if like.is_none() {
            let class =
                |(at, label): (usize, &i64)| names.classes.get(at).cloned().unwrap_or(label.to_string());
            let titles: Vec<String> = classes.iter().enumerate().map(class).collect();
            options.class_weight.weigh(&mut self.weights, &self.labels, &titles)?;
        }
        notes.understood.remarks = self.remarks(all, classes.len(), options, like);
        notes.unknown_rows = self.labels.iter().filter(|class| **class == UNKNOWN).count() as u64;
        let width = like.map_or(self.width, |like| like.shape.columns);
        let dense = self.is_dense(width, options.layout, like);
        if dense && options.layout == Layout::Dense {
            self.check_cells(place, width)?;
        }
        let (rows, entries) = (self.len(), if dense { self.len() * width } else { self.entries as usize });
        let total_weight = self.weights.iter().map(|weight| f64::from(*weight)).sum();
        let (origin, shifted) = shift_targets(&std::mem::take(&mut self.targets), options, like);
        names.set_target_origin(width, origin);
        let (targets, known) = (Targets::of(&shifted), like.map_or(&names, |like| &like.names));
        notes.understood.remarks.extend(targets.coarse().filter(|_| like.is_none()));
        let (blocks, squares) = self.blocks(place, (width, dense), &shifted, known, options)?;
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
        let (shape, names) = like.map_or((shape, names), |like| (like.shape.clone(), like.names.clone()));
        Ok((Data { shape, names, blocks }, notes))
    }

    /// # Errors
    /// [`Error::Data`] for more than can be stored dense.
    fn check_cells(&self, place: &str, width: usize) -> Result<()> {
        if self.len() as f64 * width as f64 <= MOST_CELLS {
            return Ok(());
        }
        let rows = grouped(self.len() as u64);
        Err(Error::Data(format!("{place}: {rows} rows of {width} columns are too much to store dense")))
    }

    /// # Errors
    /// [`Error::Data`] for rows that a model of these `options` cannot learn from.
    fn check(
        &self,
        place: &str,
        names: &Names,
        classes: &[i64],
        options: &ReadOptions,
        like: Option<&Data>,
    ) -> Result<()> {
        if options.wants_classes() && !self.targets.is_empty() {
            return Err(Error::Data(format!(
                "{place}: its rows have targets; wanted here are rows with classes (for regression, use lasso, or mlp with \
                 --set task=regression)"
            )));
        }
        if like.is_none() && options.wants_classes() && classes.len() < 2 {
            let rows = grouped(self.len() as u64);
            let label = names.classes.first().cloned().unwrap_or_else(|| classes[0].to_string());
            return Err(Error::Data(format!(
                "{place}: all {rows} rows have the label {label}; there must be at least two classes to tell apart"
            )));
        }
        if like.is_none() && self.width == 0 {
            return Err(Error::Data(format!("{place}: no row has a feature")));
        }
        Ok(())
    }

    /// What a person would not expect of rows that had `all` columns before some were left out.
    fn remarks(&self, all: usize, classes: usize, options: &ReadOptions, like: Option<&Data>) -> Vec<String> {
        let mut remarks = Vec::new();
        if like.is_none() && options.wants_classes() && classes >= 50 && 2 * classes > self.len() {
            let remark = "most rows have a label of their own: if it is a number to predict, take lasso";
            remarks.push(remark.into());
        }
        if self.width < all {
            let remark = format!(
                "{} columns up to {} that no row has are left out",
                grouped((all - self.width) as u64),
                grouped(all as u64)
            );
            remarks.push(remark);
        }
        remarks
    }

    /// Test rows are laid out as the training rows, unless that would blow them up.
    fn is_dense(&self, width: usize, layout: Layout, like: Option<&Data>) -> bool {
        let cells = self.len() as f64 * width as f64;
        let entries = self.entries as f64;
        match (like.and_then(|like| like.blocks.first()), layout) {
            (Some(block), _) => block.contents.is_dense() && cells <= 16.0 * entries + 1e7,
            (None, Layout::Auto) => entries >= 0.4 * cells,
            (None, Layout::Sparse) => false,
            (None, Layout::Dense) => true,
        }
    }

    /// The blocks, and the sum of all squares in them.
    fn blocks(
        mut self,
        place: &str,
        (width, dense): (usize, bool),
        targets: &[f32],
        names: &Names,
        options: &ReadOptions,
    ) -> Result<(Vec<Block>, f64)> {
        let weight = |row: usize| if dense { width as u64 } else { u64::from(self.lengths[row]) };
        let ranges = cut_rows(self.labels.len(), weight, options.blocks);
        let mut list = Vec::with_capacity(ranges.len());
        let mut squares = 0.0;
        for (id, range) in ranges.into_iter().enumerate() {
            let classes = self.labels[range.clone()].to_vec();
            let offsets = offsets(self.lengths[range.clone()].iter().map(|length| u64::from(*length)));
            let count = offsets.last().copied().unwrap_or(0) as usize;
            let (mut columns, mut values) = (self.columns.take(count)?, self.values.take(count)?);
            if self.known_far.is_empty() && !names.far_columns.is_empty() {
                for column in &mut columns {
                    *column = far::place(&names.far_columns, *column).unwrap_or(*column);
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
                    "{place}: row {row} (from 0), column {column:?}: value {value}; this model takes 0 and more"
                )));
            }
            let [targets, weights] = [targets, &self.weights[..]]
                .map(|marks| marks.get(range.clone()).unwrap_or_default().to_vec());
            let sparse = SparseRows { offsets, columns, values, classes, targets, weights };
            let contents =
                if dense { Contents::Dense(spread(sparse, width)) } else { Contents::Sparse(sparse) };
            let block = Block { id: id as u32, first_row: range.start, end_row: range.end, contents };
            list.push(options.keep(block)?);
        }
        Ok((list, squares))
    }
}

/// In eight running sums, which do not wait for each other.
pub(super) fn sum_of_squares(values: &[f32]) -> f64 {
    let mut sums = [0.0f64; 8];
    for values in values.chunks(8) {
        sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += f64::from(*value) * f64::from(*value));
    }
    sums.iter().sum()
}

/// Positions from lengths; [`cut`] sees to it that they fit.
pub(super) fn offsets(lengths: impl ExactSizeIterator<Item = u64>) -> Vec<u32> {
    let mut at = 0u64;
    let mut offsets = Vec::with_capacity(lengths.len() + 1);
    offsets.push(0);
    for length in lengths {
        at += length;
        offsets.push(at as u32);
    }
    offsets
}

fn spread(rows: SparseRows, width: usize) -> DenseRows {
    let mut values = vec![0.0; rows.classes.len() * width];
    for row in 0..rows.classes.len() {
        for at in rows.offsets[row] as usize..rows.offsets[row + 1] as usize {
            values[row * width + rows.columns[at] as usize] = rows.values[at];
        }
    }
    DenseRows { width, values, classes: rows.classes, targets: rows.targets, weights: rows.weights }
}
