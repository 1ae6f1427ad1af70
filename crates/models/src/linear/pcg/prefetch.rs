//! Prefetching for the passes over sparse rows, which are otherwise bound by the latency of their random accesses.

use dunlin::data::{Contents, SparseRows};
use dunlin::sharding::LocalRows;
use dunlin::table::{prefetch_at, prefetch_slice};

/// The size up to which a matrix is assumed to stay in the CPU cache.
const MAX_CACHED_BYTES: usize = 256 << 10;
/// The number of entries by which the matrix is prefetched.
const MATRIX_DISTANCE: usize = 64;
/// The further number of entries by which the data is prefetched. The hardware does not keep up between random accesses.
const DATA_DISTANCE: usize = 512;
/// The number of column indices in a cache line.
const GROUP: usize = 16;

/// A cursor that runs ahead of a pass over a block. It ignores row boundaries, so its loops have fixed lengths.
pub(super) struct Prefetcher<'a> {
    rows: Option<&'a SparseRows>,
    /// The first entry that has not been prefetched.
    next: usize,
}

impl<'a> Prefetcher<'a> {
    pub(super) fn new(rows: LocalRows<'a>) -> Prefetcher<'a> {
        let rows = if let Contents::Sparse(rows) = &rows.block().contents { Some(rows) } else { None };
        Prefetcher { rows, next: 0 }
    }

    /// Prefetches what the entries after `row` need of a `matrix` with `width` values per feature.
    #[inline(always)]
    pub(super) fn advance<T>(&mut self, row: usize, matrix: &[T], width: usize) {
        let Some(rows) = self.rows.filter(|_| size_of_val(matrix) > MAX_CACHED_BYTES) else { return };
        let end = rows.offsets[row + 1] as usize + MATRIX_DISTANCE;
        self.next = self.next.max(rows.offsets[row] as usize);
        while self.next < end
            && let Some(columns) = rows.columns[self.next..].first_chunk::<GROUP>()
        {
            prefetch_at(&rows.columns, self.next + DATA_DISTANCE);
            prefetch_at(&rows.values, self.next + DATA_DISTANCE);
            for column in columns {
                let start = *column as usize * width;
                if width > 1 {
                    prefetch_slice(&matrix[start..start + width]);
                }
                prefetch_at(matrix, start + width - 1);
            }
            self.next += GROUP;
        }
    }
}
