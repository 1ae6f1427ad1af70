//! Matrix multiplication with a sparse left factor: C ← C + L R.
//!
//! Each element of C is one chain of fused multiply-adds over the nonzero entries of a row of L, in order. If R is
//! finite, the result equals that of [`Product`](crate::product::Product), except possibly for the sign of a zero.

use crate::isa::Isa;
use crate::simd::{self, Simd};

/// The number of columns whose sums stay in registers.
pub(crate) const TILE_COLUMNS: usize = 64;

/// The rows of a sparse left factor. An entry has the *offset* at which its row of the right factor starts, so those
/// rows may overlap, as the windows of a convolution do.
#[derive(Clone, Debug, Default)]
pub struct SparseFactor {
    /// The offsets and values of all rows, followed by unused space.
    entries: Vec<(usize, f32)>,
    /// The end of each row in `entries`.
    ends: Vec<usize>,
}

impl SparseFactor {
    /// Stores the nonzero elements of a matrix with `rows` rows and one column for each of the `offsets`. Its element
    /// (r, c) is `values[r * strides[0] + c * strides[1]]`.
    pub fn set(
        &mut self,
        values: &[f32],
        strides: [usize; 2],
        rows: usize,
        offsets: &[usize],
    ) -> &SparseFactor {
        self.entries.resize(self.entries.len().max(rows * offsets.len()), (0, 0.0));
        self.ends.clear();
        let (entries, mut count) = (&mut self.entries[..], 0);
        for row in 0..rows {
            for (column, offset) in offsets.iter().enumerate() {
                // Zeros are unpredictable, so they are overwritten instead of skipped with a branch.
                let value = values[row * strides[0] + column * strides[1]];
                entries[count] = (*offset, value);
                count += usize::from(value.to_bits() << 1 != 0);
            }
            self.ends.push(count);
        }
        self
    }

    /// Adds the sum of each row to `sums`.
    pub fn add_row_sums(&self, sums: &mut [f32]) {
        for (sum, entries) in sums.iter_mut().zip(self.rows()) {
            *sum += entries.iter().map(|(_, value)| value).sum::<f32>();
        }
    }

    #[inline(always)]
    fn rows(&self) -> impl Iterator<Item = &[(usize, f32)]> {
        let mut start = 0;
        self.ends.iter().map(move |end| &self.entries[std::mem::replace(&mut start, *end)..*end])
    }

    /// Adds the product with the first `columns` columns of `right` to `out`, which has the row stride `stride`.
    ///
    /// # Panics
    /// Panics if `out` is too short, or unless each row of `right` can be read up to the next multiple of 16 columns.
    pub fn add_product(&self, level: Isa, right: &[f32], columns: usize, out: &mut [f32], stride: usize) {
        for first in (0..columns).step_by(TILE_COLUMNS) {
            let (right, out, columns) =
                (&right[first..], &mut out[first..], TILE_COLUMNS.min(columns - first));
            simd::run(level, Tile { left: self, right, columns, out, stride });
        }
    }
}

/// The product for up to [`TILE_COLUMNS`] columns.
struct Tile<'a> {
    left: &'a SparseFactor,
    right: &'a [f32],
    columns: usize,
    out: &'a mut [f32],
    stride: usize,
}

impl simd::Kernel for Tile<'_> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) {
        match self.columns.div_ceil(16) {
            1 => self.multiply::<S, 1>(simd),
            2 => self.multiply::<S, 2>(simd),
            3 => self.multiply::<S, 3>(simd),
            _ => self.multiply::<S, 4>(simd),
        }
    }
}

impl Tile<'_> {
    #[inline(always)]
    fn multiply<S: Simd, const V: usize>(self, simd: S) {
        let Tile { left, right, columns, out, stride } = self;
        let mut padded = [[0.0; 16]; V];
        for (row, entries) in left.rows().enumerate().filter(|(_, entries)| !entries.is_empty()) {
            let out = &mut out[row * stride..][..columns];
            if let Some(vectors) = out.as_chunks_mut().0.first_chunk_mut::<V>() {
                add_rows(simd, entries, right, vectors);
            } else {
                padded.as_flattened_mut()[..columns].copy_from_slice(out);
                add_rows(simd, entries, right, &mut padded);
                out.copy_from_slice(&padded.as_flattened()[..columns]);
            }
        }
    }
}

/// Adds a multiple of a row of `right` for each of the `entries` to `out`.
#[inline(always)]
fn add_rows<S: Simd, const V: usize>(
    simd: S,
    entries: &[(usize, f32)],
    right: &[f32],
    out: &mut [[f32; 16]; V],
) {
    let mut sums = [simd.splat(0.0); V];
    for v in 0..V {
        sums[v] = simd.floats(&out[v]);
    }
    for (offset, value) in entries {
        let (row, factor) = (right[*offset..][..16 * V].as_chunks().0, simd.splat(*value));
        for v in 0..V {
            sums[v] = simd.fma(factor, simd.floats(&row[v]), sums[v]);
        }
    }
    for v in 0..V {
        simd.store(sums[v], &mut out[v]);
    }
}
