//! Padded factor matrices and sparse count lists for the inner loops.

use dunlin::{Table, TableMut};
use dunlin_math::isa;
use dunlin_math::product::Product;
use std::ops::Range;

/// The number of values in a SIMD chunk.
pub(super) const CHUNK_LEN: usize = 16;

pub(super) type Chunk = [f32; CHUNK_LEN];

/// Rows of factors, zero-padded to a multiple of the chunk size.
#[derive(Clone, Debug)]
pub(super) struct PaddedRows {
    /// The row length without padding.
    rank: usize,
    /// The number of chunks per row.
    pub(super) chunks: usize,
    values: Vec<Chunk>,
}

impl PaddedRows {
    pub(super) fn new(count: usize, rank: usize) -> PaddedRows {
        let chunks = rank.div_ceil(CHUNK_LEN);
        PaddedRows { rank, chunks, values: vec![[0.0; CHUNK_LEN]; count * chunks] }
    }

    /// Copies rows `range` of a table with `rank` columns.
    pub(super) fn from_table(table: Table<f32>, range: Range<usize>, rank: usize) -> PaddedRows {
        let mut rows = PaddedRows::new(range.len(), rank);
        for (index, row) in range.enumerate() {
            rows.row_mut(index).as_flattened_mut()[..rank].copy_from_slice(table.row(row));
        }
        rows
    }

    /// Copies these rows into `table`, starting at row `first`.
    pub(super) fn copy_to(&self, mut table: TableMut<f32>, first: usize) {
        for row in 0..self.count() {
            table.row_mut(first + row).copy_from_slice(&self.row(row).as_flattened()[..self.rank]);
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

    pub(super) fn is_finite(&self) -> bool {
        self.values.as_flattened().iter().all(|value| value.is_finite())
    }

    /// Returns the sum of the squared norms of all rows.
    pub(super) fn squared_norm(&self) -> f64 {
        self.values.as_flattened().iter().map(|value| f64::from(value * value)).sum()
    }

    /// Returns the Gram matrix Σ y yᵀ, summed over all rows y.
    pub(super) fn gram(&self) -> PaddedRows {
        let (stride, count) = (self.chunks * CHUNK_LEN, self.count());
        let (values, mut gram) = (self.values.as_flattened(), PaddedRows::new(self.rank, self.rank));
        let mut product = Product::new(isa::level());
        product.left(values, [1, stride], self.rank, count).right(values, [1, stride], self.rank, count);
        product.add_to(gram.values.as_flattened_mut(), stride);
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

    /// Returns the number of distinct pairs with a positive count.
    pub(super) fn pair_count(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn rows(&self) -> usize {
        self.starts.len().saturating_sub(1)
    }

    /// Returns the IDs and weights of the entries in `row`.
    #[inline(always)]
    pub(super) fn row(&self, row: usize) -> (&[u32], &[f32]) {
        let range = self.starts[row]..self.starts[row + 1];
        (&self.ids[range.clone()], &self.weights[range])
    }
}
