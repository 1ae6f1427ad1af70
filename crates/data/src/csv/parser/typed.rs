//! Parsing of batches of typed columns.
//!
//! Valid numbers and known categories are converted a column at a time, and new categories in row order. The rows
//! are then added, and any other value is formatted and parsed as a field of a CSV file, so that the same rules
//! apply.

use super::{Label, ParsedSplit, RowParser};
use crate::UNKNOWN;
use crate::columnar::{Batch, Cell, Column, IdCache, RowError, Scalars, Vectors, widen_via_decimal};
use crate::csv::columns::{Columns, Plan, Role};
use crate::csv::layout::Layout;
use crate::dictionary::with_upcoming;
use crate::messages::excerpt;
use crate::parse::ParseResult;
use crate::precision::is_wide_integer;
use dunlin_math::isa::vectorize;
use dunlin_os::memory::prefetch_at;
use dunlin_text::is_missing;
use std::num::NonZero;
use std::ops::Range;

/// The number of rows whose category IDs fill one cache line.
const ROWS_PER_CACHE_LINE: usize = 16;

/// A column of a batch, prepared for its role. NaN and [`UNKNOWN`] mark the values that remain to be parsed.
enum PreparedColumn<'b> {
    Feature(usize, Vec<f64>),
    Target(Vec<f64>),
    Weight(Vec<f64>),
    Category(Vec<u32>),
    Class(Vec<u32>),
    Vector(usize, &'b Vectors),
    /// A column whose values all remain to be parsed.
    Text,
    Unused,
}

/// The prepared columns of a batch, arranged so that most values of a row are copied without a branch.
struct PreparedBatch<'p> {
    columns: &'p [PreparedColumn<'p>],
    features: Vec<(usize, &'p [f64])>,
    categories: Vec<&'p [u32]>,
    /// For each group of 32 columns and each row, a bit mask of the values that these two lists do not supply.
    remaining: Vec<Vec<u32>>,
}

impl<'p> PreparedBatch<'p> {
    fn new(columns: &'p [PreparedColumn<'p>], rows: usize) -> PreparedBatch<'p> {
        let (mut features, mut categories) = (Vec::new(), Vec::new());
        let mut remaining = vec![vec![0; rows]; columns.len().div_ceil(32)];
        for (index, column) in columns.iter().enumerate() {
            let (masks, bit) = (remaining[index / 32].iter_mut(), index % 32);
            match column {
                PreparedColumn::Feature(feature, values) => {
                    masks.zip(values).for_each(|(mask, value)| *mask |= u32::from(value.is_nan()) << bit);
                    features.push((*feature, &values[..]));
                }
                PreparedColumn::Category(ids) => {
                    masks.zip(ids).for_each(|(mask, id)| *mask |= u32::from(*id == UNKNOWN) << bit);
                    categories.push(&ids[..]);
                }
                PreparedColumn::Unused => {}
                _ => masks.for_each(|mask| *mask |= 1 << bit),
            }
        }
        PreparedBatch { columns, features, categories, remaining }
    }

    /// Prefetches [`ROWS_PER_CACHE_LINE`] rows from `row` on. The hardware cannot follow dozens of columns at once.
    fn prefetch_rows(&self, row: usize) {
        for (_, column) in &self.features {
            prefetch_at(column, row);
            prefetch_at(column, row + ROWS_PER_CACHE_LINE / 2);
        }
        self.categories.iter().for_each(|column| prefetch_at(column, row));
    }

    /// Returns the indices of the columns that remain to be added to `row`, in order.
    #[inline(always)]
    fn remaining_columns(&self, row: usize) -> impl Iterator<Item = usize> {
        self.remaining
            .iter()
            .enumerate()
            .flat_map(move |(group, masks)| set_bits(masks[row]).map(move |bit| 32 * group + bit))
    }
}

/// Calls `visit` with the position of each [`UNKNOWN`] in `ids`. They are unpredictable, so it finds them in bit masks.
#[inline(always)]
fn for_each_unknown(ids: &[u32], mut visit: impl FnMut(usize)) {
    #[inline(always)]
    fn mask(ids: &[u32]) -> u32 {
        ids.iter().enumerate().fold(0, |mask, (bit, id)| mask | u32::from(*id == UNKNOWN) << bit)
    }
    let (groups, rest) = ids.as_chunks::<32>();
    let mut masks = vec![mask(rest); groups.len() + 1];
    vectorize(
        #[inline(always)]
        || {
            for (bits, group) in masks.iter_mut().zip(groups) {
                *bits = mask(group);
            }
        },
    );
    for (group, mask) in masks.into_iter().enumerate() {
        set_bits(mask).for_each(|bit| visit(32 * group + bit));
    }
}

/// Returns the positions of the bits that are set in `mask`, lowest first.
#[inline(always)]
fn set_bits(mask: u32) -> impl Iterator<Item = usize> {
    std::iter::successors(NonZero::new(mask), |mask| NonZero::new(mask.get() & (mask.get() - 1)))
        .map(|mask| mask.trailing_zeros() as usize)
}

/// Returns the indices that sort `rows` stably. All of them must be less than `count`.
fn order_by_row(rows: impl ExactSizeIterator<Item = usize> + Clone, count: usize) -> Vec<usize> {
    let (mut starts, mut order) = (vec![0; count], vec![0; rows.len()]);
    rows.clone().for_each(|row| starts[row] += 1);
    starts.iter_mut().fold(0, |total, start| total + std::mem::replace(start, total));
    for (index, row) in rows.enumerate() {
        order[starts[row]] = index;
        starts[row] += 1;
    }
    order
}

/// The parser of one split.
pub(in crate::csv) struct BatchParser<'a> {
    parser: RowParser<'a>,
    columns: &'a Columns<'a>,
    /// The position in the table of each column of a batch.
    positions: &'a [usize],
    caches: Vec<IdCache>,
    /// The features that are set in every row: those of scalar columns, and those with an origin.
    dense_features: Vec<u32>,
    /// The value of each feature that a sparse vector omits: zero, minus its origin.
    zeros: Vec<f64>,
    /// The features that the vectors of the current row have set one by one, and those that they have set at once.
    vector_features: Vec<u32>,
    dense_vectors: Vec<Range<usize>>,
    buffer: String,
}

impl<'a> BatchParser<'a> {
    pub(in crate::csv) fn new(
        plan: &'a Plan,
        columns: &'a Columns<'a>,
        layout: &Layout,
        positions: &'a [usize],
    ) -> BatchParser<'a> {
        let (mut parser, mut dense_features) = (RowParser::new(plan, layout, columns.reader), Vec::new());
        if parser.nonzero_features.is_some() {
            parser.values =
                (0..plan.numeric_count).map(|feature| parser.subtract_origin(feature, 0.0)).collect();
            dense_features.extend(
                (0..).zip(&parser.values).filter(|(_, value)| **value != 0.0).map(|(feature, _)| feature),
            );
            dense_features.extend(plan.roles.iter().filter_map(|role| match role {
                Role::Number(feature) => Some(*feature),
                _ => None,
            }));
        }
        let caches = positions.iter().map(|_| IdCache::default()).collect();
        BatchParser {
            zeros: parser.values.clone(),
            parser,
            columns,
            positions,
            caches,
            dense_features,
            vector_features: Vec::new(),
            dense_vectors: Vec::new(),
            buffer: String::new(),
        }
    }

    pub(in crate::csv) fn finish(mut self) -> ParsedSplit {
        self.parser.end_file();
        self.parser.finish()
    }

    pub(in crate::csv) fn add(&mut self, batch: &Batch) -> Result<(), RowError> {
        let mut prepared: Vec<PreparedColumn> =
            (0..batch.columns.len()).map(|index| self.prepare(batch, index)).collect();
        self.encode_new_categories(batch, &mut prepared)?;
        let prepared = PreparedBatch::new(&prepared, batch.rows);
        let skips_empty_rows = self.parser.reader.skips_empty_rows();
        for row in 0..batch.rows {
            if row % ROWS_PER_CACHE_LINE == 0 {
                prepared.prefetch_rows(row + 2 * ROWS_PER_CACHE_LINE);
            }
            if skips_empty_rows {
                match batch.scalars().map(|column| column.get(row)).find(|cell| *cell != Cell::Null) {
                    None => {
                        self.parser.stats.skipped_empty_rows += 1;
                        continue;
                    }
                    Some(Cell::Text(text)) => self.parser.record_first_value(text.as_bytes()),
                    Some(_) => self.parser.record_first_value(b""),
                }
            }
            self.add_row(batch, &prepared, row).map_err(|message| RowError { row, message })?;
        }
        Ok(())
    }

    /// Gives IDs to the categories that have none, in row order. Only missing values remain [`UNKNOWN`].
    fn encode_new_categories(
        &mut self,
        batch: &Batch,
        prepared: &mut [PreparedColumn],
    ) -> Result<(), RowError> {
        let BatchParser { parser, positions, caches, buffer, .. } = self;
        let (mut columns, mut unknown) = (Vec::new(), Vec::new());
        for (index, (prepared, cache)) in prepared.iter_mut().zip(caches).enumerate() {
            if let PreparedColumn::Category(ids) = prepared
                && let Column::Scalars(column) = &batch.columns[index]
                && let Role::Categorical(category) = parser.plan.roles[positions[index]]
            {
                let slot = columns.len();
                for_each_unknown(ids, |row| match column.get(row) {
                    Cell::Null => {}
                    cell => unknown.push((row, slot, cell)),
                });
                columns.push((category, column, ids, cache));
            }
        }
        let order = order_by_row(unknown.iter().map(|(row, ..)| *row), batch.rows);
        for ((row, slot, cell), upcoming) in with_upcoming(order.iter().map(|index| &unknown[*index])) {
            if let Some((_, slot, Cell::Text(text))) = upcoming
                && let Some(dictionary) = parser.categories.dictionary()
            {
                dictionary.prefetch_absent(columns[*slot].0, text.as_bytes());
            }
            let (category, column, ids, cache) = &mut columns[*slot];
            // An earlier row of this batch may have had the same value.
            ids[*row] = cache.get(column, *row);
            if ids[*row] == UNKNOWN {
                let text = cell.key(buffer, parser.reader.legacy_rules);
                if cell.may_be_rounded_integer() {
                    parser.stats.rounded_categories.entry(*category).or_insert_with(|| text.into());
                }
                let id = parser.categories.encode(*category, text.as_bytes());
                ids[*row] = id.map_err(|message| RowError { row: *row, message })?.unwrap_or(UNKNOWN);
                cache.insert(column, *row, ids[*row]);
            }
        }
        Ok(())
    }

    fn prepare<'b>(&mut self, batch: &'b Batch, index: usize) -> PreparedColumn<'b> {
        let (plan, position) = (self.parser.plan, self.positions[index]);
        let column = match (&batch.columns[index], plan.roles[position]) {
            (Column::Scalars(column), _) => column,
            (Column::Vectors(vectors), Role::Vector(first)) => {
                return PreparedColumn::Vector(first as usize, vectors);
            }
            (Column::Vectors(_), role) => {
                unreachable!("the plan has given a vector column the role {role:?}")
            }
        };
        match plan.roles[position] {
            Role::Categorical(category) => {
                PreparedColumn::Category(self.known_categories(batch, index, column, category))
            }
            Role::Text => PreparedColumn::Text,
            Role::Skip | Role::Empty => PreparedColumn::Unused,
            Role::Label if !self.parser.is_regression => {
                self.caches[index].start_batch(column);
                PreparedColumn::Class(self.caches[index].get_all(column, batch.rows))
            }
            Role::Label => PreparedColumn::Target(self.numbers(column, position, 0.0)),
            Role::Number(feature) => {
                let origin = plan.names.origins.get(feature as usize).copied().unwrap_or(0.0);
                let numbers = self.numbers(column, position, origin);
                self.record_wide_texts(
                    feature,
                    column,
                    numbers.iter().map(|number| is_wide_integer(number + origin)),
                );
                PreparedColumn::Feature(feature as usize, numbers)
            }
            _ => PreparedColumn::Weight(column.to_numbers(|cell| match cell.number() {
                weight if weight >= 0.0 && (weight as f32).is_finite() => weight,
                _ => f64::NAN,
            })),
        }
    }

    /// Passes the values of `column` that `are_wide` integers to the precision check.
    fn record_wide_texts(
        &mut self,
        feature: u32,
        column: &Scalars,
        are_wide: impl Iterator<Item = bool> + Clone,
    ) {
        // Unlike `any`, this is vectorized.
        if !are_wide.clone().fold(false, |any, is_wide| any | is_wide) {
            return;
        }
        let mut previous = None;
        for cell in are_wide.enumerate().filter(|(_, is_wide)| *is_wide).map(|(row, _)| column.get(row)) {
            if previous.replace(cell) != Some(cell)
                && !self.parser.record_wide_text(feature, cell.text(&mut self.buffer).as_bytes())
            {
                return;
            }
        }
    }

    /// Returns the IDs of most values that occurred in earlier batches. New values remain [`UNKNOWN`], because they must
    /// be numbered in row order.
    fn known_categories(
        &mut self,
        batch: &Batch,
        index: usize,
        column: &Scalars,
        category: usize,
    ) -> Vec<u32> {
        let (encoder, cache) = (&mut self.parser.categories, &mut self.caches[index]);
        cache.start_batch(column);
        let is_looked_up =
            encoder.dictionary().is_some_and(|known| cache.look_up_entries(column, known, category));
        let mut ids = cache.get_all(column, batch.rows);
        if is_looked_up {
            return ids;
        }
        let mut unknown = Vec::new();
        for_each_unknown(&ids, |row| {
            if let Cell::Text(text) = column.get(row) {
                unknown.push((row, text.as_bytes()));
            }
        });
        for ((row, text), upcoming) in with_upcoming(unknown.iter()) {
            upcoming.into_iter().for_each(|(_, text)| encoder.prefetch(category, text));
            if let Some(id) = encoder.get(category, text) {
                ids[*row] = id;
                cache.insert(column, *row, id);
            }
        }
        ids
    }

    /// Returns the numbers of a column minus its `origin`, with NaN for each value that must be parsed as
    /// text.
    fn numbers(&mut self, column: &Scalars, position: usize, origin: f64) -> Vec<f64> {
        let (plan, rejects_text) = (self.parser.plan, self.rejects_text(position));
        let has_unit = !plan.formats[position].unit.is_empty();
        // Earlier releases converted the file to CSV.
        let uses_decimals = self.parser.reader.legacy_rules && origin != 0.0;
        let buffer = &mut self.buffer;
        if column.is_numeric() && !has_unit && !uses_decimals {
            // Without the other cases, the loop is vectorized.
            return column.to_numbers(
                #[inline(always)]
                |cell| {
                    Some(cell.number()).filter(|value| (*value as f32).is_finite()).unwrap_or(f64::NAN)
                        - origin
                },
            );
        }
        column.to_numbers(
            #[inline(always)]
            |cell| {
                let value = match cell {
                    Cell::Text(text) if plan.has_doubtful_mark(position, text) => f64::NAN,
                    Cell::Text(text) if !rejects_text => plan.number(position, text).unwrap_or(f64::NAN),
                    _ if has_unit => f64::NAN,
                    Cell::Single(value) if uses_decimals => widen_via_decimal(value, buffer),
                    other => other.number(),
                };
                if (value as f32).is_finite() { value - origin } else { f64::NAN }
            },
        )
    }

    /// Returns whether a column is declared as text but must supply a numeric feature. Any value in it that
    /// is not missing is then an error.
    fn rejects_text(&self, position: usize) -> bool {
        self.columns.sample.columns[position].is_declared_text
            && matches!(self.parser.plan.roles[position], Role::Number(_))
    }

    #[inline(always)]
    fn add_row(&mut self, batch: &Batch, prepared: &PreparedBatch, row: usize) -> ParseResult<()> {
        let RowParser { values, one_hot, .. } = &mut self.parser;
        prepared.features.iter().for_each(|(feature, column)| values[*feature] = column[row]);
        one_hot.extend(prepared.categories.iter().map(move |column| column[row]));
        let mut lacks_category = false;
        for index in prepared.remaining_columns(row) {
            let parser = &mut self.parser;
            match &prepared.columns[index] {
                PreparedColumn::Class(ids) if ids[row] != UNKNOWN => {
                    parser.label = Label::ClassPosition(ids[row])
                }
                PreparedColumn::Target(values) if !values[row].is_nan() => {
                    parser.label = Label::Target(values[row])
                }
                PreparedColumn::Weight(values) if !values[row].is_nan() => {
                    parser.weight = Some(values[row] as f32)
                }
                PreparedColumn::Vector(first, vectors) => {
                    self.add_vector(self.positions[index], *first, vectors, row)?
                }
                other => {
                    lacks_category |= matches!(other, PreparedColumn::Category(_));
                    if let Column::Scalars(column) = &batch.columns[index] {
                        self.parse_cell(index, column, row)?;
                    }
                }
            }
        }
        if lacks_category {
            self.parser.one_hot.retain(|id| *id != UNKNOWN);
        }
        self.list_nonzero_features(prepared.features.len());
        self.parser.end_row(self.parser.plan.roles.len())?;
        let (values, zeros) = (&mut self.parser.values[..], &self.zeros[..]);
        self.vector_features.drain(..).for_each(|feature| values[feature as usize] = zeros[feature as usize]);
        self.dense_vectors.drain(..).for_each(|range| values[range.clone()].copy_from_slice(&zeros[range]));
        Ok(())
    }

    /// Tells the row parser which features the current row has set, if the table has vectors.
    #[inline(always)]
    fn list_nonzero_features(&mut self, scalar_count: usize) {
        let Some(features) = &mut self.parser.nonzero_features else { return };
        let dense_count = scalar_count + self.dense_vectors.iter().map(Range::len).sum::<usize>();
        if dense_count == self.zeros.len() && features.len() == dense_count {
            return; // The previous row has also set all features.
        }
        features.clone_from(&self.dense_features);
        features.extend_from_slice(&self.vector_features);
        self.dense_vectors.iter().for_each(|range| features.extend(range.start as u32..range.end as u32));
        if !features.is_sorted_by(|a, b| a < b) {
            features.sort();
            features.dedup();
        }
    }

    /// Parses a value as text, and caches its ID if it is a class.
    fn parse_cell(&mut self, index: usize, column: &Scalars, row: usize) -> ParseResult<()> {
        let position = self.positions[index];
        let rejects_text = self.rejects_text(position);
        let (parser, text) = (&mut self.parser, column.get(row).text(&mut self.buffer));
        if rejects_text && !is_missing(text) {
            let (snippet, name) = (excerpt(text.as_bytes()), &parser.plan.column_names[position]);
            let hint = if text.parse::<f64>().is_ok() {
                format!("; --numeric {name:?} reads it as one")
            } else {
                String::new()
            };
            return Err(format!("value {snippet:?} (column {name:?}) is text, not a number{hint}"));
        }
        parser.parse_field(position, text.as_bytes())?;
        if let (Role::Label, Label::ClassText) = (parser.plan.roles[position], parser.label) {
            parser
                .labels
                .get(&parser.class)
                .into_iter()
                .for_each(|id| self.caches[index].insert(column, row, id));
        }
        Ok(())
    }

    /// Copies the vector in `row` to the features that start at index `first`.
    fn add_vector(
        &mut self,
        position: usize,
        first: usize,
        vectors: &Vectors,
        row: usize,
    ) -> ParseResult<()> {
        let BatchParser { parser, vector_features, dense_vectors, buffer, .. } = self;
        let is_finite = |values: &&[f64]| {
            values.iter().fold(1, |all, value| all & u64::from(value.abs() <= f32::MAX.into())) == 1
        };
        if let Some(values) = vectors.dense_row(row).filter(is_finite) {
            let features = &mut parser.values[first..first + values.len()];
            features.copy_from_slice(values);
            let origins = parser.plan.names.origins.get(first..).unwrap_or_default();
            features.iter_mut().zip(origins).for_each(|(value, origin)| *value -= origin);
            dense_vectors.push(first..first + values.len());
            return Ok(());
        }
        let is_present = vectors.for_each(row, |index, value| {
            let feature = first + index;
            vector_features.push(feature as u32);
            if (value as f32).is_finite() {
                parser.values[feature] = parser.subtract_origin(feature, value);
                return Ok(());
            }
            parser.parse_feature(
                position,
                feature,
                if value.is_nan() { "" } else { Cell::Double(value).text(buffer) },
            )
        })?;
        let missing = if is_present { 0 } else { self.columns.vector_size(position).unwrap_or(0) };
        for feature in first..first + missing {
            vector_features.push(feature as u32);
            parser.parse_feature(position, feature, "")?;
            if parser.is_dropped {
                break;
            }
        }
        Ok(())
    }
}
