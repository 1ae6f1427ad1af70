//! Rows of factors as the inner loops want them, and who has counts with whom.

use dunlin::{Table, TableMut};
use dunlin_math::isa;
use dunlin_math::product::Product;
use std::ops::Range;

/// Numbers that are added side by side.
pub(super) const WIDE: usize = 16;

pub(super) type Chunk = [f32; WIDE];

/// Rows of factors, padded with zeros to whole chunks.
#[derive(Clone, Debug)]
pub(super) struct Rows {
    /// Numbers of a row without padding.
    rank: usize,
    /// Chunks of a row.
    pub(super) chunks: usize,
    values: Vec<Chunk>,
}

impl Rows {
    pub(super) fn new(count: usize, rank: usize) -> Rows {
        let chunks = rank.div_ceil(WIDE);
        Rows { rank, chunks, values: vec![[0.0; WIDE]; count * chunks] }
    }

    /// Rows `range` of a table of `rank` columns.
    pub(super) fn of(table: Table<f32>, range: Range<usize>, rank: usize) -> Rows {
        let mut rows = Rows::new(range.len(), rank);
        for (own, row) in range.enumerate() {
            rows.row_mut(own).as_flattened_mut()[..rank].copy_from_slice(table.row(row));
        }
        rows
    }

    /// Sets the rows of a table from `first` on to these.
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

    /// Σ |y|² over all rows.
    pub(super) fn square(&self) -> f64 {
        self.values.as_flattened().iter().map(|value| f64::from(value * value)).sum()
    }

    /// Σ y yᵀ over all rows.
    pub(super) fn gram(&self) -> Rows {
        let (stride, count) = (self.chunks * WIDE, self.count());
        let (values, mut gram) = (self.values.as_flattened(), Rows::new(self.rank, self.rank));
        let mut product = Product::new(isa::level());
        product.left(values, [1, stride], self.rank, count).right(values, [1, stride], self.rank, count);
        product.add_to(gram.values.as_flattened_mut(), stride);
        gram
    }
}

/// Counts by row of one side: of row r, `ids` of the other side and their weights α · count, from `starts[r]` on.
#[derive(Clone, Debug, Default)]
pub(super) struct Lists {
    starts: Vec<usize>,
    ids: Vec<u32>,
    weights: Vec<f32>,
}

impl Lists {
    /// Of entries (row, id, count), with rows below `rows`. What was counted several times is added up.
    pub(super) fn new(
        rows: usize,
        entries: impl Iterator<Item = (u32, u32, f32)> + Clone,
        alpha: f32,
    ) -> Lists {
        let mut starts = vec![0usize; rows + 1];
        entries.clone().for_each(|(row, ..)| starts[row as usize + 1] += 1);
        (0..rows).for_each(|row| starts[row + 1] += starts[row]);
        let (mut next, mut sorted) = (starts.clone(), vec![(0u32, 0.0f32); starts[rows]]);
        for (row, id, count) in entries {
            sorted[next[row as usize]] = (id, count);
            next[row as usize] += 1;
        }
        let mut lists = Lists { starts: vec![0], ..Lists::default() };
        for range in starts.windows(2) {
            let own = &mut sorted[range[0]..range[1]];
            own.sort_by_key(|(id, _)| *id);
            for same in own.chunk_by(|a, b| a.0 == b.0) {
                let count: f32 = same.iter().map(|(_, count)| count).sum();
                if count > 0.0 {
                    lists.ids.push(same[0].0);
                    lists.weights.push(alpha * count);
                }
            }
            lists.starts.push(lists.ids.len());
        }
        lists
    }

    pub(super) fn is_empty(&self) -> bool {
        self.starts.is_empty()
    }

    /// Returns the number of distinct pairs with a positive count.
    pub(super) fn pairs(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn rows(&self) -> usize {
        self.starts.len().saturating_sub(1)
    }

    /// The other side's rows that `row` has, and their weights.
    #[inline(always)]
    pub(super) fn of(&self, row: usize) -> (&[u32], &[f32]) {
        let range = self.starts[row]..self.starts[row + 1];
        (&self.ids[range.clone()], &self.weights[range])
    }
}
