//! Divides tables into chunks, the units in which updates are sent, and assigns each chunk to the shard that
//! sums its updates.

use super::{TableSpec, Type};
use std::ops::Range;

/// Maximum size of a chunk in bytes.
pub const CHUNK_BYTES: usize = 64 << 10;

/// The division of a table into chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// Type of the elements.
    pub element: Type,
    /// Elements per row, including padding.
    pub stride: usize,
    /// Number of chunks.
    pub chunks: usize,
    rows: usize,
    rows_per_chunk: usize,
    pieces_per_row: usize,
}

impl Geometry {
    /// Returns the chunking of the table `spec`.
    ///
    /// # Examples
    /// ```
    /// use dunlin_params::table::{Geometry, TableSpec};
    /// let narrow = Geometry::new(&TableSpec::new("items", 1000, 32)); // 128 bytes per row, 512 rows per chunk
    /// assert_eq!((narrow.chunks, narrow.rows(1), narrow.elements(1)), (2, 512..1000, 512 * 32..1000 * 32));
    /// let wide = Geometry::new(&TableSpec::new("classes", 2, 40_000)); // 160 kB per row, 3 chunks per row
    /// assert_eq!((wide.chunks, wide.rows(4)), (6, 1..2));
    /// ```
    pub fn new(spec: &TableSpec) -> Geometry {
        let (stride, rows) = (spec.stride(), spec.rows);
        let row_bytes = spec.bytes_per_row();
        let rows_per_chunk = (CHUNK_BYTES / row_bytes).max(1);
        let pieces_per_row = row_bytes.div_ceil(CHUNK_BYTES);
        let chunks = if pieces_per_row > 1 { rows * pieces_per_row } else { rows.div_ceil(rows_per_chunk) };
        Geometry { element: spec.element, stride, chunks, rows, rows_per_chunk, pieces_per_row }
    }

    /// Returns the rows that `chunk` contains or is a part of.
    pub fn rows(&self, chunk: usize) -> Range<usize> {
        if self.pieces_per_row > 1 {
            let row = chunk / self.pieces_per_row;
            return row..row + 1;
        }
        let start = chunk * self.rows_per_chunk;
        start..(start + self.rows_per_chunk).min(self.rows)
    }

    /// Returns the range of `chunk` in the flat table.
    pub fn elements(&self, chunk: usize) -> Range<usize> {
        let rows = self.rows(chunk);
        if self.pieces_per_row == 1 {
            return rows.start * self.stride..rows.end * self.stride;
        }
        let piece = chunk % self.pieces_per_row;
        let boundary =
            |piece: usize| (self.stride * piece / self.pieces_per_row).next_multiple_of(16).min(self.stride);
        rows.start * self.stride + boundary(piece)..rows.start * self.stride + boundary(piece + 1)
    }
}

impl Type {
    /// Returns the size of one element in bytes.
    pub fn bytes(self) -> usize {
        match self {
            Type::F32 | Type::I32 => 4,
            Type::F64 => 8,
        }
    }
}

/// Returns the shard that owns `chunk` of `table`.
pub fn shard_of(table: usize, chunk: usize, shards: usize) -> usize {
    (table + chunk) % shards
}

/// Evaluates `$body` with `$t` bound to the element type that `$tag` denotes.
macro_rules! with_type {
    ($tag:expr, $t:ident => $body:expr) => {
        match $tag {
            $crate::table::Type::F32 => {
                type $t = f32;
                $body
            }
            $crate::table::Type::F64 => {
                type $t = f64;
                $body
            }
            $crate::table::Type::I32 => {
                type $t = i32;
                $body
            }
        }
    };
}
pub(crate) use with_type;
