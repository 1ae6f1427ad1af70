//! Compressed sparse rows, as most libraries keep them: features, or words of documents with their counts.

use super::{Marks, Rows, Weighted, check_sizes};
use crate::data::docword::{Bags, MOST_COUNT};
use crate::data::precision::{PrecisionCheck, SparseOrigins};
use crate::data::{Contents, Data, DenseRows, Names, ReadOptions, SparseRows};
use crate::{Error, Result};
use std::ops::Range;

/// Rows of which few values are not zero.
#[derive(Clone, Copy, Debug)]
pub struct Csr<'a, T> {
    offsets: &'a [i64],
    places: &'a [i32],
    values: &'a [T],
    columns: usize,
}

impl<'a, T: Copy + Into<f64>> Csr<'a, T> {
    /// Row r has the values from `offsets[r]` up to `offsets[r + 1]`, in the columns `places`, which ascend within a row.
    ///
    /// # Errors
    /// [`Error::Data`] with the row whose numbers do not fit together.
    pub fn new(offsets: &'a [i64], places: &'a [i32], values: &'a [T], columns: usize) -> Result<Csr<'a, T>> {
        let ends = (offsets.first().copied(), offsets.last().copied());
        if places.len() != values.len() || ends != (Some(0), Some(values.len() as i64)) {
            return Err(Error::Data(format!(
                "{} values, {} columns of them, and offsets from {:?} to {:?}; offsets go from 0 to the number of values",
                values.len(),
                places.len(),
                ends.0.unwrap_or_default(),
                ends.1.unwrap_or_default()
            )));
        }
        if let Some(row) = offsets.windows(2).position(|pair| pair[0] > pair[1]) {
            return Err(Error::Data(format!("row {row} ends before it begins")));
        }
        let sparse = Csr { offsets, places, values, columns };
        for row in 0..sparse.rows() {
            let places = &places[sparse.entries(row..row + 1)];
            let is_inside = |place: &i32| usize::try_from(*place).is_ok_and(|place| place < columns);
            if !places.iter().all(is_inside) || !places.is_sorted_by(|left, right| left < right) {
                return Err(Error::Data(format!(
                    "row {row}: its columns must ascend, each once, and be below {columns}"
                )));
            }
        }
        Ok(sparse)
    }

    fn rows(&self) -> usize {
        self.offsets.len() - 1
    }

    fn entries(&self, rows: Range<usize>) -> Range<usize> {
        self.offsets[rows.start] as usize..self.offsets[rows.end] as usize
    }

    /// Offsets, places and values of some rows alone.
    fn only(&self, rows: &[usize]) -> (Vec<i64>, Vec<i32>, Vec<T>) {
        let (mut offsets, mut places, mut values) = (vec![0], Vec::new(), Vec::new());
        for row in rows {
            let entries = self.entries(*row..row + 1);
            places.extend_from_slice(&self.places[entries.clone()]);
            values.extend_from_slice(&self.values[entries]);
            offsets.push(values.len() as i64);
        }
        (offsets, places, values)
    }

    /// Returns the origins that keep the variation of all columns in single precision; empty if none is needed.
    fn origins(&self, options: &ReadOptions) -> Result<Vec<f64>> {
        let first_row = &self.places[self.entries(0..self.rows().min(1))];
        let mut precision = PrecisionCheck::new(first_row.iter().map(|column| *column as u32));
        for entries in (0..self.rows()).map(|row| self.entries(row..row + 1)) {
            let (places, values) = (&self.places[entries.clone()], &self.values[entries]);
            precision
                .add(|column| places.binary_search(&(column as i32)).map_or(0.0, |at| values[at].into()));
        }
        let mut origins = Vec::new();
        if precision.move_origins(&mut origins, options) {
            origins.resize(self.columns, 0.0);
        } else {
            precision.finish("the sparse matrix", options, |column| column.to_string())?;
        }
        Ok(origins)
    }

    /// Returns the offsets, columns and values of the rows minus `origins`.
    fn subtract(&self, origins: &SparseOrigins) -> (Vec<i64>, Vec<i32>, Vec<f64>) {
        let (mut offsets, mut places, mut values, mut entries) =
            (vec![0], Vec::new(), Vec::new(), Vec::new());
        for row in 0..self.rows() {
            entries.extend(
                self.entries(row..row + 1).map(|at| (self.places[at] as u32, self.values[at].into())),
            );
            origins.subtract(&mut entries);
            for (column, value) in entries.drain(..) {
                places.push(column as i32);
                values.push(value);
            }
            offsets.push(values.len() as i64);
        }
        (offsets, places, values)
    }

    fn cut(&self, mut rows: Rows) -> Result<Data> {
        rows.lengths = (0..self.rows()).map(|row| self.entries(row..row + 1).len() as u32).collect();
        rows.cut(
            |range, entries| match entries {
                None => Contents::Dense(self.dense(range)),
                Some(_) => Contents::Sparse(self.sparse(range)),
            },
            |contents, at| match contents {
                Contents::Sparse(rows) => rows.place(at),
                _ => (at / self.columns, at % self.columns),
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
            columns: self.places[entries.clone()].iter().map(|place| *place as u32).collect(),
            values: self.values[entries].iter().map(|value| (*value).into() as f32).collect(),
            ..SparseRows::default()
        }
    }

    fn dense(&self, rows: Range<usize>) -> DenseRows {
        let (width, first) = (self.columns, rows.start);
        let mut values = vec![0.0; rows.len() * width];
        for row in rows {
            for at in self.entries(row..row + 1) {
                values[(row - first) * width + self.places[at] as usize] = self.values[at].into() as f32;
            }
        }
        DenseRows { width, values, ..DenseRows::default() }
    }
}

impl Data {
    /// Rows of features from compressed sparse rows; `like` as in [`Data::from_dense`].
    ///
    /// # Errors
    /// [`Error::Data`] with row and column of a value that cannot be used, or what labels lack.
    pub fn from_csr<'a, T: Copy + Into<f64>>(
        table: Csr<T>,
        labels: impl Into<Weighted<'a>>,
        options: &ReadOptions,
        like: Option<&Data>,
    ) -> Result<Data> {
        let columns = table.columns;
        check_sizes(table.rows(), columns, like)?;
        let marks = Marks::new(labels.into(), table.rows(), options, like)?;
        let (offsets, places, values);
        let table = match marks.counted() {
            None => table,
            Some(rows) => {
                (offsets, places, values) = table.only(rows);
                Csr { offsets: &offsets, places: &places, values: &values, columns }
            }
        };
        let origins = match like {
            Some(like) => like.names.origins.clone(),
            None => table.origins(options)?,
        };
        let nonzero_origins = SparseOrigins::new(&origins, columns);
        let names = Names { origins, ..Names::default() };
        let rows = Rows { marks, count: table.rows(), columns, lengths: Vec::new(), names, options, like };
        if nonzero_origins.is_empty() {
            return table.cut(rows);
        }
        let (offsets, places, values) = table.subtract(&nonzero_origins);
        Csr { offsets: &offsets, places: &places, values: &values, columns }.cut(rows)
    }

    /// Documents, one a row: how often each word, which is a column, occurs in it. `like` as in [`Data::from_dense`].
    ///
    /// # Errors
    /// [`Error::Data`] with row and column of a count that is none.
    pub fn from_counts<T: Copy + Into<f64>>(
        table: Csr<T>,
        options: &ReadOptions,
        like: Option<&Data>,
    ) -> Result<Data> {
        check_sizes(table.rows(), table.columns, like)?;
        let mut bags = Bags::new(options);
        for row in 0..table.rows() {
            for at in table.entries(row..row + 1) {
                let (word, count): (i32, f64) = (table.places[at], table.values[at].into());
                if count.fract() != 0.0 || !(0.0..=MOST_COUNT as f64).contains(&count) {
                    return Err(Error::Data(format!(
                        "row {row}, column {word}: count {count}; whole numbers up to {MOST_COUNT} are wanted"
                    )));
                }
                if count > 0.0 {
                    bags.word(word as u32, count as u32);
                }
            }
            let twice = |word| Error::Data(format!("row {row}: word {word} is in it twice"));
            bags.end_document().map_err(twice)?;
        }
        let mut data = bags.finish("these counts", table.columns, Vec::new(), options, like)?;
        if like.is_none() {
            data.names.first_column = 0;
        }
        Ok(data)
    }
}
