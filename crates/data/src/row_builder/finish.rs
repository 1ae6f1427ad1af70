//! Turns the parsed rows of all splits into blocks: validates them, assigns class indices, and chooses the
//! layout and the block bounds.

use super::labels::target_precision_warning;
use super::target_origin::{self, TargetRange};
use super::{ClassWeights, LabelIndex, RowBuilder, index_classes, sum_of_nonzero_squares, sum_of_squares};
use crate::collective::{Assembler, Assignment, Group, malformed_message};
use crate::feature_remap::{self, UsedIds};
use crate::messages::with_separators;
use crate::partition::partition_rows;
use crate::stats::ValueStats;
use crate::{
    Block, Contents, Data, DenseRows, Kind, Layout, Names, Notes, ReadOptions, Reader, Shape, SparseRows,
    UNKNOWN,
};
use dunlin_error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The maximum number of values when the dense layout is requested explicitly (16 GiB).
const MAX_DENSE_VALUES: f64 = (1u64 << 32) as f64;

/// The size of one split or of all splits.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Totals {
    rows: usize,
    entries: u64,
    width: usize,
    dropped: u64,
    unknown_rows: u64,
    targets: Option<TargetRange>,
}

impl Totals {
    fn add(self, other: &Totals) -> Totals {
        Totals {
            rows: self.rows + other.rows,
            entries: self.entries + other.entries,
            width: self.width.max(other.width),
            dropped: self.dropped + other.dropped,
            unknown_rows: self.unknown_rows + other.unknown_rows,
            targets: self.targets.into_iter().chain(other.targets).reduce(TargetRange::union),
        }
    }
}

/// Partitions the rows of all splits into blocks. `builders` holds the local splits, whose rows refer to `labels`.
/// All ranks must call this.
///
/// # Errors
/// Returns [`Error::Data`] if there are no rows or no features, or if a classifier would get only one class.
pub(crate) fn finish_splits(
    (mut builders, splits): (Vec<RowBuilder>, &Assignment),
    source: &str,
    labels: &LabelIndex,
    mut names: Names,
    reader: Reader,
) -> Result<(Data, Notes)> {
    let Reader { options, training_data, .. } = reader;
    let class_labels = if options.is_regression() { &[][..] } else { &labels.values };
    let (classes, class_indices) = index_classes(class_labels, training_data);
    builders.iter_mut().for_each(|builder| builder.resolve_labels(labels, &class_indices, options));
    let lengths: Vec<Vec<u32>> = builders.iter_mut().map(RowBuilder::row_lengths).collect::<Result<_>>()?;
    let sizes = splits
        .all_gather(builders.iter().zip(&lengths).map(|(rows, lengths)| rows.totals(lengths)).collect())?;
    let totals = sizes.iter().fold(Totals::default(), Totals::add);
    validate(&totals, source, &names, &classes, options, training_data)?;
    let mut width = training_data.map_or(totals.width, |data| data.shape.columns);
    if training_data.is_none() {
        if names.columns.is_empty() && names.categories.is_empty() {
            names.far_columns = ids_to_remap(&builders, width, splits.group)?;
        }
        if !names.far_columns.is_empty() {
            width = feature_remap::FIRST_REMAPPED_ID as usize + names.far_columns.len();
        }
        apply_class_weights(&mut builders, splits, &options.class_weight, &names, &classes)?;
    }
    // Number columns from 1 by default, as svmlight, MatrixMarket and the writers do.
    names.first_column = u32::from(!options.zero_based);
    let is_dense = options.layout.is_dense((totals.rows, width), totals.entries, training_data);
    if is_dense && options.layout == Layout::Dense && totals.rows as f64 * width as f64 > MAX_DENSE_VALUES {
        let rows = with_separators(totals.rows as u64);
        return Err(Error::Data(format!(
            "{source}: {rows} rows of {width} columns are too large for the dense layout"
        )));
    }
    let origin = target_origin::choose(totals.targets, options, training_data);
    names.set_target_origin(width, origin);
    let shift =
        |builder: &mut RowBuilder| target_origin::subtract(&std::mem::take(&mut builder.targets), origin);
    let targets: Vec<Vec<f32>> = builders.iter_mut().map(shift).collect();
    let (target_stats, total_weight) =
        splits.fold((ValueStats::default(), 0.0), |local, (stats, weight)| {
            stats.extend(targets[local].iter().copied());
            *weight = builders[local].weights.iter().fold(*weight, |sum, weight| sum + f64::from(*weight));
            Ok(())
        })?;
    let ranges = block_ranges(lengths, splits, (totals.rows, is_dense.then_some(width)), options.blocks)?;
    let (min_target, max_target) = target_stats.range();
    let shape = training_data.map(|data| data.shape.clone()).unwrap_or(Shape {
        kind: Kind::Labelled,
        rows: totals.rows,
        columns: width,
        samples: totals.rows,
        classes,
        mean_target: target_stats.mean(),
        min_target,
        max_target,
        total_weight,
        // These two are summed over the finished blocks.
        entries: 0,
        mean_square: 0.0,
    });
    let mut finisher = BlockFinisher {
        source,
        names: training_data.map_or(&names, |data| &data.names),
        reader,
        group: splits.group,
        shape: &shape,
        stats: vec![(0, 0.0); ranges.len()],
        negative_value: None,
    };
    let used_ids = &finisher.names.far_columns;
    let empty = match is_dense {
        true => Contents::Dense(DenseRows { width, ..DenseRows::default() }),
        false => Contents::Sparse(SparseRows::default()),
    };
    let mut on_block = |block| finisher.finish(block);
    let mut assembler =
        Assembler::for_ranges(splits.group, (ranges, &empty), options.scratch(), &mut on_block)?;
    for ((split, mut builder), targets) in splits.local().zip(builders).zip(targets) {
        let start = sizes[..split].iter().map(|size| size.rows).sum();
        assembler.add_rows(split, start..start + builder.len(), |rows| {
            builder.take_rows(rows, &empty, &targets, used_ids)
        })?;
    }
    let blocks = assembler.finish()?;
    let (entries, squares) = finisher.into_totals()?;
    let unknown = class_labels.iter().zip(&class_indices).filter(|(_, class)| **class == UNKNOWN);
    let mut notes = Notes {
        dropped_entries: totals.dropped,
        unknown_rows: totals.unknown_rows,
        unknown_labels: unknown.map(|(label, _)| label.to_string()).take(10).collect(),
        ..Notes::default()
    };
    if let Some(Data { names, .. }) = training_data {
        let names = if reader.reads_batches { Names::default() } else { names.clone() };
        return Ok((Data { shape, names, blocks }, notes));
    }
    let shape = Shape { entries, mean_square: squares / totals.rows as f64, ..shape };
    notes.add_remarks(remarks(&shape, &totals, options));
    Ok((Data { shape, names, blocks }, notes))
}

impl RowBuilder {
    /// Replaces the label positions by class indices, or by targets if the model needs those.
    fn resolve_labels(&mut self, labels: &LabelIndex, class_indices: &[u32], options: &ReadOptions) {
        if options.is_regression() && self.targets.is_empty() {
            // The format or generator provides only class labels, so their values serve as the targets.
            self.targets = self.labels.iter().map(|label| labels.values[*label as usize] as f64).collect();
        }
        self.map_labels(class_indices);
    }

    fn totals(&self, lengths: &[u32]) -> Totals {
        Totals {
            rows: self.len(),
            entries: lengths.iter().map(|length| u64::from(*length)).sum(),
            width: self.width,
            dropped: self.dropped,
            unknown_rows: self.labels.iter().filter(|class| **class == UNKNOWN).count() as u64,
            targets: TargetRange::of(&self.targets),
        }
    }
}

/// Checks that a model with these `options` can be trained on the rows.
fn validate(
    totals: &Totals,
    source: &str,
    names: &Names,
    classes: &[i64],
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<()> {
    let problem = if totals.rows == 0 {
        "no rows; the file is empty".into()
    } else if options.needs_class_labels() && totals.targets.is_some() {
        "the rows have regression targets, but the model requires classes (for regression, use lasso, or mlp with \
         --set task=regression)"
            .into()
    } else if training_data.is_none() && options.needs_class_labels() && classes.len() < 2 {
        let label = names.classes.first().cloned().unwrap_or_else(|| classes[0].to_string());
        let rows = with_separators(totals.rows as u64);
        format!("all {rows} rows have the label {label}; there must be at least two classes")
    } else if training_data.is_none() && totals.width == 0 {
        "no row has a feature".into()
    } else {
        return Ok(());
    };
    Err(Error::Data(format!("{source}: {problem}")))
}

/// Returns warnings about surprising properties of training data. The width in `totals` includes unused
/// columns that were removed.
fn remarks(shape: &Shape, totals: &Totals, options: &ReadOptions) -> Vec<String> {
    let (mut remarks, classes) = (Vec::new(), shape.classes.len());
    if options.needs_class_labels() && classes >= 50 && 2 * classes > shape.rows {
        remarks.push("most rows have a unique label; if the label is a number to predict, use lasso".into());
    }
    if shape.columns < totals.width {
        remarks.push(format!(
            "{} of {} columns are unused and were removed",
            with_separators((totals.width - shape.columns) as u64),
            with_separators(totals.width as u64)
        ));
    }
    let rounded_integers = totals.targets.and_then(TargetRange::rounded_integers_warning);
    remarks.extend(rounded_integers.or_else(|| target_precision_warning(shape.min_target, shape.max_target)));
    remarks
}

/// Returns the large feature IDs that occur in any split if they are to be remapped, and otherwise an empty list.
fn ids_to_remap(builders: &[RowBuilder], width: usize, group: Group) -> Result<Vec<u32>> {
    if !feature_remap::is_sparse(0, width) {
        return Ok(Vec::new());
    }
    // The union is `None` once too many IDs occur for remapping, so that no long list is sent.
    let union = |ids: &mut dyn Iterator<Item = u32>| {
        let mut set = UsedIds::default();
        ids.for_each(|id| set.insert(id));
        feature_remap::is_sparse(set.iter().count(), width).then(|| set.iter().collect::<Vec<u32>>())
    };
    let local = union(&mut builders.iter().flat_map(|builder| builder.large_ids.iter()));
    let all = group.all_reduce(local, |all, other| {
        *all = all.take().zip(other).and_then(|(all, other)| union(&mut all.into_iter().chain(other)));
    })?;
    Ok(all.unwrap_or_default())
}

fn apply_class_weights(
    builders: &mut [RowBuilder],
    splits: &Assignment,
    weights: &ClassWeights,
    names: &Names,
    classes: &[i64],
) -> Result<()> {
    if *weights == ClassWeights::None {
        return Ok(());
    }
    let name = |(class, label): (usize, &i64)| names.classes.get(class).cloned().unwrap_or(label.to_string());
    let class_names: Vec<String> = classes.iter().enumerate().map(name).collect();
    let totals = splits.fold(vec![0.0; classes.len()], |local, totals| {
        ClassWeights::add_totals(totals, &builders[local].weights, &builders[local].labels);
        Ok(())
    })?;
    let factors = weights.factors(totals, &class_names)?;
    builders
        .iter_mut()
        .for_each(|builder| ClassWeights::multiply(&mut builder.weights, &builder.labels, &factors));
    Ok(())
}

/// Returns the rows of each block. `lengths` has the number of entries in each row of the local splits.
fn block_ranges(
    lengths: Vec<Vec<u32>>,
    splits: &Assignment,
    (rows, dense_width): (usize, Option<usize>),
    blocks: usize,
) -> Result<Vec<Range<usize>>> {
    let ranges = match dense_width {
        Some(width) => (splits.group.rank() == 0).then(|| partition_rows(rows, |_| width as u64, blocks)),
        None => splits.gather(lengths)?.map(|lengths| {
            let lengths = lengths.concat();
            partition_rows(lengths.len(), |row| u64::from(lengths[row]), blocks)
        }),
    };
    splits.group.broadcast(0, ranges)
}

/// The last step for each block, which checks and stores it.
struct BlockFinisher<'a> {
    source: &'a str,
    names: &'a Names,
    reader: Reader<'a>,
    group: Group<'a>,
    shape: &'a Shape,
    /// The number of entries and the sum of squared values in each block.
    stats: Vec<(usize, f64)>,
    /// The first row with a negative value and the message for it, if the model rejects those.
    negative_value: Option<(usize, String)>,
}

impl BlockFinisher<'_> {
    fn finish(&mut self, block: Block) -> Result<Block> {
        let Self { reader, group, shape, .. } = *self;
        let is_stub = !group.local_blocks(self.stats.len()).contains(&(block.id as usize));
        if is_stub {
            return reader.options.store_block(block);
        }
        let is_test = reader.training_data.is_some();
        if group.size() > 1 && block.validation_error(shape, &(0..shape.columns), is_test).is_some() {
            return Err(malformed_message());
        }
        let (values, squares) = match &block.contents {
            Contents::Sparse(rows) => (&rows.values, sum_of_squares(&rows.values)),
            Contents::Dense(rows) => (&rows.values, sum_of_nonzero_squares(&rows.values)),
            _ => return Err(malformed_message()),
        };
        if reader.options.non_negative
            && let Some(index) = values.iter().position(|value| *value < 0.0)
        {
            let (row, column) = self.locate(&block, index);
            let (row, column, value) = (block.first_row + row + 1, self.names.column(column), values[index]);
            let message = format!(
                "{}: row {row}, column {column:?}: value {value}; this model requires non-negative values",
                self.source
            );
            self.negative_value = self.negative_value.take().into_iter().chain([(row, message)]).min();
        }
        self.stats[block.id as usize] = (block.entries(), squares);
        reader.options.store_block(block)
    }

    /// Returns the row and the column of the value at `index`.
    fn locate(&self, block: &Block, index: usize) -> (usize, usize) {
        let Contents::Sparse(rows) = &block.contents else {
            return (index / self.shape.columns, index % self.shape.columns);
        };
        (rows.offsets.partition_point(|offset| *offset as usize <= index) - 1, rows.columns[index] as usize)
    }

    /// Returns the number of entries and the sum of squared values over the blocks of all ranks.
    fn into_totals(self) -> Result<(usize, f64)> {
        let group = self.group;
        group.share_error(self.negative_value.map_or(Ok(()), |(_, message)| Err(Error::Data(message))))?;
        let stats = group.concat(self.stats[group.local_blocks(self.stats.len())].to_vec())?;
        Ok(stats.into_iter().fold((0, 0.0), |sum, (entries, squares)| (sum.0 + entries, sum.1 + squares)))
    }
}
