//! Datasets built from compressed sparse row (CSR) matrices of features or word counts.

use super::{RowLabels, RowsMetadata, WeightedLabels, check_sizes};
use crate::docword::{DocumentsBuilder, MAX_WORD_COUNT};
use crate::precision::{PrecisionCheck, SparseOrigins};
use crate::{Contents, Data, DenseRows, Names, Notes, ReadOptions, Reader, SparseRows};
use dunlin_error::{Error, Result};
use std::ops::Range;

/// A borrowed matrix in compressed sparse row (CSR) format.
#[derive(Clone, Copy, Debug)]
pub struct Csr<'a, T> {
    offsets: &'a [i64],
    indices: &'a [i32],
    values: &'a [T],
    columns: usize,
}

impl<'a, T: Copy + Into<f64>> Csr<'a, T> {
    /// Creates a matrix whose row r has the entries `offsets[r]..offsets[r + 1]`. `indices` holds the column
    /// of each entry, ascending within a row.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the arrays are inconsistent, naming the row where possible.
    pub fn new(
        offsets: &'a [i64],
        indices: &'a [i32],
        values: &'a [T],
        columns: usize,
    ) -> Result<Csr<'a, T>> {
        let ends = (offsets.first().copied(), offsets.last().copied());
        if indices.len() != values.len() || ends != (Some(0), Some(values.len() as i64)) {
            return Err(Error::Data(format!(
                "invalid CSR matrix: {} values, {} column indices, and offsets from {:?} to {:?}; \
                 expected one index per value and offsets from 0 to the number of values",
                values.len(),
                indices.len(),
                ends.0.unwrap_or_default(),
                ends.1.unwrap_or_default()
            )));
        }
        if let Some(row) = offsets.windows(2).position(|pair| pair[0] > pair[1]) {
            return Err(Error::Data(format!("row {row} ends before it begins")));
        }
        let matrix = Csr { offsets, indices, values, columns };
        for row in 0..matrix.rows() {
            let indices = &indices[matrix.entries(row..row + 1)];
            let is_in_range = |column: &i32| usize::try_from(*column).is_ok_and(|column| column < columns);
            if !indices.iter().all(is_in_range) || !indices.is_sorted_by(|left, right| left < right) {
                return Err(Error::Data(format!(
                    "row {row}: column indices must be strictly increasing and below {columns}"
                )));
            }
        }
        Ok(matrix)
    }

    fn rows(&self) -> usize {
        self.offsets.len() - 1
    }

    fn entries(&self, rows: Range<usize>) -> Range<usize> {
        self.offsets[rows.start] as usize..self.offsets[rows.end] as usize
    }

    /// Returns the offsets, column indices and values of the selected rows.
    fn select_rows(&self, rows: &[usize]) -> (Vec<i64>, Vec<i32>, Vec<T>) {
        let (mut offsets, mut indices, mut values) = (vec![0], Vec::new(), Vec::new());
        for row in rows {
            let entries = self.entries(*row..row + 1);
            indices.extend_from_slice(&self.indices[entries.clone()]);
            values.extend_from_slice(&self.values[entries]);
            offsets.push(values.len() as i64);
        }
        (offsets, indices, values)
    }

    /// Returns the offset to subtract from each column so that single precision preserves its variation;
    /// empty if no column needs one.
    fn origins(&self, options: &ReadOptions, notes: &mut Notes) -> Result<Vec<f64>> {
        let (mut precision, mut origins) = (self.check_precision(&[]), Vec::new());
        if precision.move_origins(&mut origins, options) {
            origins.resize(self.columns, 0.0);
            let (offsets, indices, values) = &self.subtract(&SparseOrigins::new(&origins, self.columns));
            precision = Csr { offsets, indices, values, columns: self.columns }.check_precision(&origins);
        }
        notes.add_remarks(precision.finish("the sparse matrix", options, |column| column.to_string())?);
        Ok(origins)
    }

    /// Checks the values, from which `origins` have been subtracted.
    fn check_precision(&self, origins: &[f64]) -> PrecisionCheck {
        let mut precision = PrecisionCheck::new(origins);
        for entries in (0..self.rows()).map(|row| self.entries(row..row + 1)) {
            let (indices, values) = (&self.indices[entries.clone()], &self.values[entries]);
            let entries = indices.iter().zip(values).map(|(column, value)| (*column as u32, (*value).into()));
            precision.add(entries, |column| {
                indices.binary_search(&(column as i32)).map_or(0.0, |entry| values[entry].into())
            });
        }
        precision
    }

    /// Returns the CSR offsets, column indices and values of the matrix after subtracting `origins` from
    /// every row.
    fn subtract(&self, origins: &SparseOrigins) -> (Vec<i64>, Vec<i32>, Vec<f64>) {
        let (mut offsets, mut indices, mut values, mut entries) =
            (vec![0], Vec::new(), Vec::new(), Vec::new());
        for row in 0..self.rows() {
            entries.extend(
                self.entries(row..row + 1)
                    .map(|entry| (self.indices[entry] as u32, self.values[entry].into())),
            );
            origins.subtract(&mut entries);
            for (column, value) in entries.drain(..) {
                indices.push(column as i32);
                values.push(value);
            }
            offsets.push(values.len() as i64);
        }
        (offsets, indices, values)
    }

    fn into_data(self, mut rows: RowsMetadata) -> Result<Data> {
        rows.lengths = (0..self.rows()).map(|row| self.entries(row..row + 1).len() as u32).collect();
        rows.into_data(
            |range, entries| match entries {
                None => Contents::Dense(self.dense(range)),
                Some(_) => Contents::Sparse(self.sparse(range)),
            },
            |contents, entry| match contents {
                Contents::Sparse(rows) => rows.locate_entry(entry),
                _ => (entry / self.columns, entry % self.columns),
            },
        )
    }

    fn sparse(&self, rows: Range<usize>) -> SparseRows {
        let (first, entries) = (self.offsets[rows.start], self.entries(rows.clone()));
        SparseRows {
            offsets: self.offsets[rows.start..=rows.end]
                .iter()
                .map(|offset| (offset - first) as u32)
                .collect(),
            columns: self.indices[entries.clone()].iter().map(|column| *column as u32).collect(),
            values: self.values[entries].iter().map(|value| (*value).into() as f32).collect(),
            ..SparseRows::default()
        }
    }

    fn dense(&self, rows: Range<usize>) -> DenseRows {
        let (width, first) = (self.columns, rows.start);
        let mut values = vec![0.0; rows.len() * width];
        for row in rows {
            for entry in self.entries(row..row + 1) {
                values[(row - first) * width + self.indices[entry] as usize] =
                    self.values[entry].into() as f32;
            }
        }
        DenseRows { width, values, ..DenseRows::default() }
    }
}

impl Reader<'_> {
    /// Builds a dataset like [`Data::from_csr`], with the options and rules of this reader. Also returns its warnings.
    ///
    /// # Errors
    /// Returns the errors of that function.
    pub fn read_csr<T: Copy + Into<f64>>(
        self,
        matrix: Csr<T>,
        labels: WeightedLabels,
    ) -> Result<(Data, Notes)> {
        let Reader { options, training_data, .. } = self;
        let columns = matrix.columns;
        check_sizes(matrix.rows(), columns, training_data)?;
        let row_labels = RowLabels::new(labels, matrix.rows(), options, training_data)?;
        let (offsets, indices, values);
        let matrix = match row_labels.kept_rows() {
            None => matrix,
            Some(rows) => {
                (offsets, indices, values) = matrix.select_rows(rows);
                Csr { offsets: &offsets, indices: &indices, values: &values, columns }
            }
        };
        let mut notes = Notes::default();
        notes.add_remarks(row_labels.warning.clone());
        let origins = match training_data {
            Some(training_data) => training_data.names.origins.clone(),
            None if self.legacy_rules => Vec::new(),
            None => matrix.origins(options, &mut notes)?,
        };
        let nonzero_origins = SparseOrigins::new(&origins, columns);
        let names = Names { origins, ..Names::default() };
        let rows = RowsMetadata {
            row_labels,
            count: matrix.rows(),
            columns,
            lengths: Vec::new(),
            names,
            options,
            training_data,
        };
        if nonzero_origins.is_empty() {
            return Ok((matrix.into_data(rows)?, notes));
        }
        let (offsets, indices, values) = matrix.subtract(&nonzero_origins);
        Ok((Csr { offsets: &offsets, indices: &indices, values: &values, columns }.into_data(rows)?, notes))
    }
}

impl Data {
    /// Builds a dataset of feature rows from a CSR matrix. See [`Data::from_dense`] for `training_data`.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the labels are unusable, or with the row and column of an invalid value.
    pub fn from_csr<'a, T: Copy + Into<f64>>(
        matrix: Csr<T>,
        labels: impl Into<WeightedLabels<'a>>,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<Data> {
        Ok(Reader { training_data, ..Reader::new(options) }.read_csr(matrix, labels.into())?.0)
    }

    /// Builds documents from a matrix of word counts, with one row per document and one column per word. See
    /// [`Data::from_dense`] for `training_data`.
    ///
    /// # Errors
    /// Returns [`Error::Data`] with the row and column of an invalid count.
    pub fn from_counts<T: Copy + Into<f64>>(
        matrix: Csr<T>,
        options: &ReadOptions,
        training_data: Option<&Data>,
    ) -> Result<Data> {
        check_sizes(matrix.rows(), matrix.columns, training_data)?;
        let mut builder = DocumentsBuilder::new(options);
        for row in 0..matrix.rows() {
            for entry in matrix.entries(row..row + 1) {
                let (word, count): (i32, f64) = (matrix.indices[entry], matrix.values[entry].into());
                if count.fract() != 0.0 || !(0.0..=MAX_WORD_COUNT as f64).contains(&count) {
                    return Err(Error::Data(format!(
                        "row {row}, column {word}: count {count}; expected an integer from 0 to \
                         {MAX_WORD_COUNT}"
                    )));
                }
                if count > 0.0 {
                    builder.add_word(word as u32, count as u32);
                }
            }
            let duplicate = |word| Error::Data(format!("row {row}: word {word} occurs twice"));
            builder.end_document().map_err(duplicate)?;
        }
        let mut data =
            builder.finish("the count matrix", matrix.columns, Vec::new(), options, training_data)?;
        if training_data.is_none() {
            data.names.first_column = 0;
        }
        Ok(data)
    }
}
