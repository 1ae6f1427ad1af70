//! Padded factor matrices and sparse count lists for the inner loops.

use dunlin::table::prefer_huge_pages;
use dunlin::{Table, TableMut};
use dunlin_math::isa;
use dunlin_math::product::Product;
use std::ops::Range;

/// The number of values in a SIMD chunk.
pub(super) const CHUNK_LEN: usize = 16;

/// The number of rows that are added to a Gram matrix at a time, so that their packed copies stay in the CPU cache.
const GRAM_BATCH_ROWS: usize = 512;

pub(super) type Chunk = [f32; CHUNK_LEN];

/// Rows of factors, zero-padded to a multiple of the chunk size.
#[derive(Clone, Debug)]
pub(super) struct PaddedRows {
    /// The row length without padding.
    pub(super) rank: usize,
    /// The number of chunks per row.
    pub(super) chunks: usize,
    values: Vec<Chunk>,
}

impl PaddedRows {
    pub(super) fn new(count: usize, rank: usize) -> PaddedRows {
        let chunks = rank.div_ceil(CHUNK_LEN);
        let mut values: Vec<Chunk> = bytemuck::zeroed_vec(count * chunks);
        prefer_huge_pages(values.as_flattened_mut());
        PaddedRows { rank, chunks, values }
    }

    /// Copies rows `range` of a table with `rank` columns.
    pub(super) fn from_table(table: Table<f32>, range: Range<usize>, rank: usize) -> PaddedRows {
        PaddedRows::from_rows(range.map(|row| table.row(row)), rank)
    }

    /// Copies `rows` of `rank` values.
    pub(super) fn from_rows<'a>(rows: impl ExactSizeIterator<Item = &'a [f32]>, rank: usize) -> PaddedRows {
        let mut padded = PaddedRows::new(rows.len(), rank);
        for (index, row) in rows.enumerate() {
            padded.set_row(index, row);
        }
        padded
    }

    /// Copies these rows into `table`, starting at row `first`.
    pub(super) fn copy_to(&self, mut table: TableMut<f32>, first: usize) {
        for row in 0..self.count() {
            table.row_mut(first + row).copy_from_slice(self.unpadded_row(row));
        }
    }

    pub(super) fn count(&self) -> usize {
        self.values.len() / self.chunks
    }

    #[inline(always)]
    pub(super) fn row(&self, row: usize) -> &[Chunk] {
        &self.values[row * self.chunks..][..self.chunks]
    }

    #[inline(always)]
    pub(super) fn row_mut(&mut self, row: usize) -> &mut [Chunk] {
        &mut self.values[row * self.chunks..][..self.chunks]
    }

    pub(super) fn unpadded_row(&self, row: usize) -> &[f32] {
        &self.row(row).as_flattened()[..self.rank]
    }

    /// Replaces `row` by unpadded `values`.
    pub(super) fn set_row(&mut self, row: usize, values: &[f32]) {
        let rank = self.rank;
        self.row_mut(row).as_flattened_mut()[..rank].copy_from_slice(values);
    }

    /// Iterates over the values of all rows, without padding.
    pub(super) fn values(&self) -> impl Iterator<Item = f32> {
        (0..self.count()).flat_map(|row| self.unpadded_row(row)).copied()
    }

    /// Returns the chunks of all rows from `first` on.
    pub(super) fn rows_from(&self, first: usize) -> &[Chunk] {
        &self.values[first * self.chunks..]
    }

    pub(super) fn rows_from_mut(&mut self, first: usize) -> &mut [Chunk] {
        &mut self.values[first * self.chunks..]
    }

    pub(super) fn is_finite(&self) -> bool {
        self.values.as_flattened().iter().all(|value| value.is_finite())
    }

    /// Returns the sum of the squared norms of all rows.
    pub(super) fn squared_norm(&self) -> f64 {
        self.values.as_flattened().iter().map(|value| f64::from(value * value)).sum()
    }

    /// Returns the Gram matrix Σ y yᵀ, summed over all rows y.
    pub(super) fn gram(&self) -> PaddedRows {
        self.gram_of_first(self.count())
    }

    /// Returns the Gram matrix of the first `count` rows.
    pub(super) fn gram_of_first(&self, count: usize) -> PaddedRows {
        let (stride, mut gram) = (self.chunks * CHUNK_LEN, PaddedRows::new(self.rank, self.rank));
        let mut product = Product::new(isa::level());
        for values in self.values.as_flattened()[..count * stride].chunks(GRAM_BATCH_ROWS * stride) {
            let rows = values.len() / stride;
            product.left(values, [1, stride], self.rank, rows).right(values, [1, stride], self.rank, rows);
            product.add_to(gram.values.as_flattened_mut(), stride);
        }
        gram
    }
}

/// Counts in compressed sparse row form. A row is a user and its `ids` are items, or vice versa. The IDs of
/// row r and their weights α · count begin at `starts[r]`.
#[derive(Clone, Debug, Default)]
pub(super) struct CountLists {
    starts: Vec<usize>,
    ids: Vec<u32>,
    weights: Vec<f32>,
}

impl CountLists {
    /// The size of a row's offsets while the lists are built.
    pub(super) const BYTES_PER_ROW: usize = 3 * size_of::<usize>();

    /// Builds the lists from (row, ID, count) entries with rows below `rows`, summing duplicates.
    pub(super) fn new(
        rows: usize,
        entries: impl Iterator<Item = (u32, u32, f32)> + Clone,
        alpha: f32,
    ) -> CountLists {
        let mut starts = vec![0usize; rows + 1];
        entries.clone().for_each(|(row, ..)| starts[row as usize + 1] += 1);
        (0..rows).for_each(|row| starts[row + 1] += starts[row]);
        let (mut next, mut sorted) = (starts.clone(), vec![(0u32, 0.0f32); starts[rows]]);
        for (row, id, count) in entries {
            sorted[next[row as usize]] = (id, count);
            next[row as usize] += 1;
        }
        let mut lists = CountLists { starts: vec![0], ..CountLists::default() };
        for range in starts.windows(2) {
            let row_entries = &mut sorted[range[0]..range[1]];
            row_entries.sort_by_key(|(id, _)| *id);
            for duplicates in row_entries.chunk_by(|a, b| a.0 == b.0) {
                let count: f32 = duplicates.iter().map(|(_, count)| count).sum();
                if count > 0.0 {
                    lists.ids.push(duplicates[0].0);
                    lists.weights.push(alpha * count);
                }
            }
            lists.starts.push(lists.ids.len());
        }
        lists
    }

    /// Returns the IDs of all rows, one for each distinct pair with a positive count.
    pub(super) fn ids(&self) -> &[u32] {
        &self.ids
    }

    /// Returns the IDs and weights of the entries in `row`.
    #[inline(always)]
    pub(super) fn row(&self, row: usize) -> (&[u32], &[f32]) {
        let range = self.starts[row]..self.starts[row + 1];
        (&self.ids[range.clone()], &self.weights[range])
    }
}
