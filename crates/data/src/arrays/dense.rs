//! Datasets built from dense arrays.

use super::{RowLabels, RowsMetadata, WeightedLabels, check_sizes};
use crate::precision::PrecisionCheck;
use crate::{Contents, Data, DenseRows, Names, Notes, ReadOptions, Reader, SparseRows};
use dunlin_error::{Error, Result};
use dunlin_os::memory::vec_to_fill;
use std::ops::Range;

/// The maximum number of rows sampled to choose the origin of each column, the offset that is subtracted from
/// its values.
const MAX_SAMPLED_ROWS: usize = 1000;

impl Data {
    /// Builds a dataset from row-major `values` with `columns` values per row, and [`Labels`](super::Labels)
    /// that may be [`weighted`](super::Labels::weighted). For evaluation or prediction, pass the
    /// `training_data`, whose columns and classes are then used.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the labels are unusable, or with the row and column of an invalid value.
    ///
    /// # Examples
    /// ```
    /// use dunlin_data::{Data, Labels, ReadOptions};
    /// let values = [0.5, 1.0, 1.5, 2.0, 2.5, 3.0];
    /// let data = Data::from_dense(&values, 2, Labels::Classes(&[7, 9, 7]), &ReadOptions::default(), None)?;
    /// assert_eq!((data.shape.rows, data.shape.columns), (3, 2));
    /// assert_eq!(data.shape.classes, [7, 9]);
    /// # Ok::<(), dunlin_error::Error>(())
    /// ```
    pub fn from_dense<'a, T: Copy + Into<f64>>(
        values: &[T],
        columns: usize,
        labels: impl Into<WeightedLabels<'a>>,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<Data> {
        Ok(Reader { training_data, ..Reader::new(options) }.read_dense(values, columns, labels.into())?.0)
    }
}

impl Reader<'_> {
    /// Builds a dataset like [`Data::from_dense`], with the options and rules of this reader. Also returns its warnings.
    ///
    /// # Errors
    /// Returns the errors of that function.
    pub fn read_dense<T: Copy + Into<f64>>(
        self,
        values: &[T],
        columns: usize,
        labels: WeightedLabels,
    ) -> Result<(Data, Notes)> {
        let Reader { options, training_data, .. } = self;
        let rows = values.len() / columns.max(1);
        check_sizes(rows, columns, training_data)?;
        if rows * columns != values.len() {
            let count = values.len();
            return Err(Error::Data(format!(
                "{count} values cannot be divided into rows of {columns} columns"
            )));
        }
        let row_labels = RowLabels::new(labels, rows, options, training_data)?;
        let kept_rows: Vec<T>;
        let (values, rows) = match row_labels.kept_rows() {
            None => (values, rows),
            Some(rows) => {
                let row = |row: &usize| values[row * columns..][..columns].iter().copied();
                kept_rows = rows.iter().flat_map(row).collect();
                (&kept_rows[..], rows.len())
            }
        };
        let (mut origins, mut notes) = (origins(values, columns, options, training_data), Notes::default());
        notes.add_remarks(row_labels.warning.clone());
        if training_data.is_none() && !self.legacy_rules {
            let mut precision = check_precision(values, columns, &origins);
            if precision.move_origins(&mut origins, options) {
                origins.resize(columns, 0.0);
                precision = check_precision(values, columns, &origins);
            }
            notes.add_remarks(precision.finish("the array", options, |column| column.to_string())?);
        }
        if !origins.is_empty() {
            origins.resize(columns, 0.0); // The one-hot features of a table have no origin.
        }
        let matrix = DenseMatrix { values, columns, origins };
        let names = Names { origins: matrix.origins.clone(), ..Names::default() };
        let mut rows = RowsMetadata {
            row_labels,
            count: rows,
            columns,
            lengths: Vec::new(),
            names,
            options,
            training_data,
        };
        // Stop counting once there are enough entries for the dense layout, since more rows can only add
        // entries.
        let mut entries = 0;
        while rows.lengths.len() < rows.count && !rows.is_dense(entries) {
            let length = matrix.nonzeros(rows.lengths.len());
            entries += u64::from(length);
            rows.lengths.push(length);
        }
        let data = rows.into_data(
            |range, entries| match entries {
                None => matrix.dense(range),
                Some(entries) => matrix.sparse(range, entries),
            },
            |contents, entry| match contents {
                Contents::Sparse(rows) => rows.locate_entry(entry),
                _ => (entry / columns, entry % columns),
            },
        )?;
        Ok((data, notes))
    }
}

struct DenseMatrix<'a, T> {
    values: &'a [T],
    columns: usize,
    /// The origin of each column. Empty if all are 0.
    origins: Vec<f64>,
}

impl<T: Copy + Into<f64>> DenseMatrix<'_, T> {
    /// Calls `visit` with each value of a row, minus its origin.
    #[inline(always)]
    fn for_each_value(&self, row: usize, mut visit: impl FnMut(f32)) {
        let values = &self.values[row * self.columns..][..self.columns];
        if self.origins.is_empty() {
            values.iter().for_each(|value| visit((*value).into() as f32));
            return;
        }
        values.iter().zip(&self.origins).for_each(|(value, origin)| visit(((*value).into() - origin) as f32));
    }

    /// Returns the number of non-zero values in a row.
    fn nonzeros(&self, row: usize) -> u32 {
        let mut nonzeros = 0;
        self.for_each_value(row, |value| nonzeros += u32::from(value != 0.0));
        nonzeros
    }

    fn dense(&self, rows: Range<usize>) -> Contents {
        let mut values = vec_to_fill::<f32>(rows.len() * self.columns);
        let source = &self.values[rows.start * self.columns..rows.end * self.columns];
        match self.origins.is_empty() {
            true => values.extend(source.iter().map(|value| (*value).into() as f32)),
            false => source.chunks_exact(self.columns).for_each(|row| {
                let row = row.iter().zip(&self.origins);
                values.extend(row.map(|(value, origin)| ((*value).into() - origin) as f32));
            }),
        }
        Contents::Dense(DenseRows { width: self.columns, values, ..DenseRows::default() })
    }

    /// Returns the rows in the sparse layout. `entries` is their number of non-zeros.
    fn sparse(&self, rows: Range<usize>, entries: usize) -> Contents {
        // Every value is written, and a zero is overwritten by the next value. This avoids an unpredictable
        // branch.
        let (mut columns, mut values) = (vec![0; entries + 1], vec![0.0; entries + 1]);
        let (mut offsets, mut entry) = (vec![0], 0);
        for row in rows {
            let mut column = 0;
            self.for_each_value(row, |value| {
                (columns[entry], values[entry]) = (column, value);
                entry += usize::from(value != 0.0);
                column += 1;
            });
            offsets.push(entry as u32);
        }
        columns.truncate(entries);
        values.truncate(entries);
        Contents::Sparse(SparseRows { offsets, columns, values, ..SparseRows::default() })
    }
}

impl SparseRows {
    /// Returns the row and column of the stored value with the index `entry`.
    pub(super) fn locate_entry(&self, entry: usize) -> (usize, usize) {
        let row = self.offsets.partition_point(|offset| *offset as usize <= entry) - 1;
        (row, self.columns[entry] as usize)
    }
}

/// Checks the `values` minus the `origins`, of which there is one per column or none.
fn check_precision<T: Copy + Into<f64>>(values: &[T], columns: usize, origins: &[f64]) -> PrecisionCheck {
    let (mut precision, mut shifted) = (PrecisionCheck::new(origins), Vec::new());
    for row in values.chunks_exact(columns) {
        if origins.is_empty() {
            precision.add_dense(row);
        } else {
            shifted.clear();
            shifted.extend(row.iter().zip(origins).map(|(value, origin)| (*value).into() - origin));
            precision.add_dense(&shifted);
        }
    }
    precision
}

/// Returns the origin of each column, by the same rule as for CSV tables. The origin is the column's first
/// value if rounding to single precision would change a value by more than a millionth of the column's range,
/// and 0 otherwise. Empty if all origins are 0.
fn origins<T: Copy + Into<f64>>(
    values: &[T],
    columns: usize,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Vec<f64> {
    if let Some(training_data) = training_data {
        return training_data.names.origins.clone();
    }
    if !options.is_shift_invariant() || size_of::<T>() <= size_of::<f32>() {
        return Vec::new();
    }
    let rows = values.len() / columns;
    let (mut min, mut max) = (vec![f64::INFINITY; columns], vec![f64::NEG_INFINITY; columns]);
    // The largest rounding error in each column.
    let mut max_error = vec![0.0f64; columns];
    for (sample_index, row) in
        values.chunks_exact(columns).step_by(rows.div_ceil(MAX_SAMPLED_ROWS)).enumerate()
    {
        // The relative rounding error is at most 6e-8, and no magnitude exceeds that of the first value plus
        // the range. A column whose range is at least a tenth of its first value therefore needs no origin,
        // whatever values follow.
        let has_wide_range = |column: usize| max[column] - min[column] >= 0.1 * values[column].into().abs();
        if sample_index.is_power_of_two() && (0..columns).all(has_wide_range) {
            return Vec::new();
        }
        for (((value, min), max), max_error) in row.iter().zip(&mut min).zip(&mut max).zip(&mut max_error) {
            let value: f64 = (*value).into();
            let error = (value - f64::from(value as f32)).abs();
            *min = if value < *min { value } else { *min };
            *max = if value > *max { value } else { *max };
            *max_error = if error > *max_error { error } else { *max_error };
        }
    }
    let origin = |column: usize| {
        let first: f64 = values[column].into();
        let needs_origin = max_error[column] > 1e-6 * (max[column] - min[column]);
        if needs_origin && first.is_finite() { first } else { 0.0 }
    };
    let origins: Vec<f64> = (0..columns).map(origin).collect();
    if origins.iter().all(|origin| *origin == 0.0) { Vec::new() } else { origins }
}
