//! Rows with every value at hand.

use super::pages::room_for;
use super::{Marks, Rows, Weighted, check_sizes};
use crate::data::precision::PrecisionCheck;
use crate::data::{Contents, Data, DenseRows, Names, ReadOptions, SparseRows};
use crate::{Error, Result};
use std::ops::Range;

/// Rows that are looked at to find out where a column is to be counted from.
const LOOKED_AT: usize = 1000;

impl Data {
    /// Rows of `columns` numbers each, one row after the other, with [`Labels`](super::Labels) and, if they are
    /// [`weighted`](super::Labels::weighted), weights. With `like`, rows to be tested or predicted by what was trained on that.
    ///
    /// # Errors
    /// [`Error::Data`] with row and column of a value that cannot be used, or what labels lack.
    ///
    /// # Examples
    /// ```
    /// use dunlin::data::{Data, Labels, ReadOptions};
    /// let values = [0.5, 1.0, 1.5, 2.0, 2.5, 3.0];
    /// let data = Data::from_dense(&values, 2, Labels::Classes(&[7, 9, 7]), &ReadOptions::default(), None)?;
    /// assert_eq!((data.shape.rows, data.shape.columns), (3, 2));
    /// assert_eq!(data.shape.classes, [7, 9]);
    /// # Ok::<(), dunlin::Error>(())
    /// ```
    pub fn from_dense<'a, T: Copy + Into<f64>>(
        values: &[T],
        columns: usize,
        labels: impl Into<Weighted<'a>>,
        options: &ReadOptions,
        like: Option<&Data>,
    ) -> Result<Data> {
        let rows = values.len() / columns.max(1);
        check_sizes(rows, columns, like)?;
        if rows * columns != values.len() {
            let count = values.len();
            return Err(Error::Data(format!("{count} values do not make whole rows of {columns} columns")));
        }
        let marks = Marks::new(labels.into(), rows, options, like)?;
        let counted: Vec<T>;
        let (values, rows) = match marks.counted() {
            None => (values, rows),
            Some(rows) => {
                let row = |row: &usize| values[row * columns..][..columns].iter().copied();
                counted = rows.iter().flat_map(row).collect();
                (&counted[..], rows.len())
            }
        };
        let mut origins = origins(values, columns, options, like);
        if like.is_none() && size_of::<T>() > size_of::<f32>() {
            let mut precision = PrecisionCheck::new(
                (0..columns as u32)
                    .filter(|column| origins.get(*column as usize).is_none_or(|origin| *origin == 0.0)),
            );
            values.chunks_exact(columns).for_each(|row| precision.add(|column| row[column as usize].into()));
            if !precision.move_origins(&mut origins, options) {
                precision.finish("the array", options, |column| column.to_string())?;
            }
        }
        if !origins.is_empty() {
            origins.resize(columns, 0.0); // the one-hot features of a table have none
        }
        let table = Table { values, columns, origins };
        let names = Names { origins: table.origins.clone(), ..Names::default() };
        let mut rows = Rows { marks, count: rows, columns, lengths: Vec::new(), names, options, like };
        // Entries that are enough for dense rows are no fewer with the rest of the rows.
        let mut entries = 0;
        while rows.lengths.len() < rows.count && !rows.is_dense(entries) {
            let filled = table.filled(rows.lengths.len());
            entries += u64::from(filled);
            rows.lengths.push(filled);
        }
        rows.cut(
            |range, entries| match entries {
                None => table.dense(range),
                Some(entries) => table.sparse(range, entries),
            },
            |contents, at| match contents {
                Contents::Sparse(rows) => rows.place(at),
                _ => (at / columns, at % columns),
            },
        )
    }
}

struct Table<'a, T> {
    values: &'a [T],
    columns: usize,
    /// Of each column; empty if all are 0.
    origins: Vec<f64>,
}

impl<T: Copy + Into<f64>> Table<'_, T> {
    /// Gives `take` all values of a row.
    #[inline(always)]
    fn each(&self, row: usize, mut take: impl FnMut(f32)) {
        let values = &self.values[row * self.columns..][..self.columns];
        if self.origins.is_empty() {
            values.iter().for_each(|value| take((*value).into() as f32));
            return;
        }
        values.iter().zip(&self.origins).for_each(|(value, origin)| take(((*value).into() - origin) as f32));
    }

    /// How many values of a row are not 0.
    fn filled(&self, row: usize) -> u32 {
        let mut filled = 0;
        self.each(row, |value| filled += u32::from(value != 0.0));
        filled
    }

    fn dense(&self, rows: Range<usize>) -> Contents {
        let mut values = room_for(rows.len() * self.columns);
        let from = &self.values[rows.start * self.columns..rows.end * self.columns];
        match self.origins.is_empty() {
            true => values.extend(from.iter().map(|value| (*value).into() as f32)),
            false => from.chunks_exact(self.columns).for_each(|row| {
                let row = row.iter().zip(&self.origins);
                values.extend(row.map(|(value, origin)| ((*value).into() - origin) as f32));
            }),
        }
        Contents::Dense(DenseRows { width: self.columns, values, ..DenseRows::default() })
    }

    /// The rows without their zeros, of which `entries` are left.
    fn sparse(&self, rows: Range<usize>, entries: usize) -> Contents {
        // Every value is written down, and the next in its place if it was 0: no branch has to be foretold.
        let (mut columns, mut values) = (vec![0; entries + 1], vec![0.0; entries + 1]);
        let (mut offsets, mut at) = (vec![0], 0);
        for row in rows {
            let mut column = 0;
            self.each(row, |value| {
                (columns[at], values[at]) = (column, value);
                at += usize::from(value != 0.0);
                column += 1;
            });
            offsets.push(at as u32);
        }
        columns.truncate(entries);
        values.truncate(entries);
        Contents::Sparse(SparseRows { offsets, columns, values, ..SparseRows::default() })
    }
}

impl SparseRows {
    /// Row and column of entry `at`.
    pub(super) fn place(&self, at: usize) -> (usize, usize) {
        let row = self.offsets.partition_point(|offset| *offset as usize <= at) - 1;
        (row, self.columns[at] as usize)
    }
}

/// Where the values of each column are counted from, as in tables that are read: 0, or its first value if single precision would move
/// some of the values by more than a millionth of what they span. Empty if all are 0.
fn origins<T: Copy + Into<f64>>(
    values: &[T],
    columns: usize,
    options: &ReadOptions,
    like: Option<&Data>,
) -> Vec<f64> {
    if let Some(like) = like {
        return like.names.origins.clone();
    }
    if !options.from_origins || size_of::<T>() <= size_of::<f32>() {
        return Vec::new();
    }
    let rows = values.len() / columns;
    let (mut least, mut most) = (vec![f64::INFINITY; columns], vec![f64::NEG_INFINITY; columns]);
    // How far single precision moves a value of the column at most.
    let mut moved = vec![0.0f64; columns];
    for (seen, row) in values.chunks_exact(columns).step_by(rows.div_ceil(LOOKED_AT)).enumerate() {
        // Rounding moves a value by 6e-8 of itself, and none is further from 0 than the first and the span together: a column that spans a
        // tenth of its first value needs no origin, whatever comes.
        let is_wide = |column: usize| most[column] - least[column] >= 0.1 * values[column].into().abs();
        if seen.is_power_of_two() && (0..columns).all(is_wide) {
            return Vec::new();
        }
        for (((value, least), most), moved) in row.iter().zip(&mut least).zip(&mut most).zip(&mut moved) {
            let value: f64 = (*value).into();
            let way = (value - f64::from(value as f32)).abs();
            *least = if value < *least { value } else { *least };
            *most = if value > *most { value } else { *most };
            *moved = if way > *moved { way } else { *moved };
        }
    }
    let origin = |column: usize| {
        let first: f64 = values[column].into();
        let is_moved = moved[column] > 1e-6 * (most[column] - least[column]);
        if is_moved && first.is_finite() { first } else { 0.0 }
    };
    let origins: Vec<f64> = (0..columns).map(origin).collect();
    if origins.iter().all(|origin| *origin == 0.0) { Vec::new() } else { origins }
}
