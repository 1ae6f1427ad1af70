//! Matrix multiplication with a sparse left factor: C ← C + L R.
//!
//! Each element of C is one chain of fused multiply-adds over the nonzero entries of a row of L, in order. If R is
//! finite, the result equals that of [`Product`](crate::product::Product), except possibly for the sign of a zero.

use crate::isa::{Isa, vectorize};
use crate::simd::{self, Simd};
use dunlin_os::memory::prefetch_slice;

/// The number of columns whose sums stay in registers.
pub(crate) const TILE_COLUMNS: usize = 64;

/// The rows of a sparse left factor. An entry has the *offset* at which its row of the right factor starts, so those
/// rows may overlap, as the windows of a convolution do.
#[derive(Clone, Debug, Default)]
pub struct SparseFactor {
    /// The offsets and values of all rows, followed by unused space.
    entries: Vec<(u32, f32)>,
    /// The end of each row in `entries`.
    ends: Vec<usize>,
    /// A buffer for 16 rows of a column-major matrix.
    strip: Vec<[f32; 16]>,
    /// A buffer for the [`nonzero_masks`] of `strip`.
    masks: Vec<[u64; 16]>,
}

impl SparseFactor {
    /// Stores the nonzero elements of a matrix with `rows` rows and one column for each of the `offsets`. Its element
    /// (r, c) is `values[r * strides[0] + c * strides[1]]`.
    ///
    /// # Panics
    /// Panics if an offset does not fit in 32 bits.
    pub fn set(
        &mut self,
        values: &[f32],
        strides: [usize; 2],
        rows: usize,
        offsets: &[usize],
    ) -> &SparseFactor {
        self.entries.resize(self.entries.len().max(rows * offsets.len()), (0, 0.0));
        self.ends.clear();
        assert!(
            u32::try_from(offsets.iter().fold(0, |all, offset| all | offset)).is_ok(),
            "an offset is too large"
        );
        // In a column-major matrix, the elements of a row may all compete for the same cache set.
        let copied_rows = if strides[0] == 1 { rows - rows % 16 } else { 0 };
        vectorize(
            #[inline(always)]
            || {
                for first in (0..copied_rows).step_by(16) {
                    self.push_strip(&values[first..], strides[1], offsets);
                }
                for row in copied_rows..rows {
                    let row = &values[row * strides[0]..];
                    match strides[1] {
                        1 => self.push_row(
                            offsets,
                            #[inline(always)]
                            |group| nonzero_mask(&row[64 * group..offsets.len()]),
                            |column| row[column],
                        ),
                        stride => self.push_strided_row(row, stride, offsets),
                    }
                }
            },
        );
        self
    }

    /// Adds the first 16 rows of a column-major matrix.
    #[inline(always)]
    fn push_strip(&mut self, values: &[f32], stride: usize, offsets: &[usize]) {
        let (mut strip, mut masks) = (std::mem::take(&mut self.strip), std::mem::take(&mut self.masks));
        strip.resize(offsets.len(), [0.0; 16]);
        for (column, copy) in strip.iter_mut().enumerate() {
            *copy = values[column * stride..].as_chunks().0[0];
        }
        masks.clear();
        for columns in strip.chunks(64) {
            masks.push(nonzero_masks(columns));
        }
        for row in 0..16 {
            self.push_row(
                offsets,
                #[inline(always)]
                |group| masks[group][row],
                |column| strip[column][row],
            );
        }
        (self.strip, self.masks) = (strip, masks);
    }

    /// Adds a row, given a bit `mask` of the nonzeros in each group of 64 columns, and the `value` in each column.
    #[inline(always)]
    fn push_row(&mut self, offsets: &[usize], mask: impl Fn(usize) -> u64, value: impl Fn(usize) -> f32) {
        let mut end = self.ends.last().copied().unwrap_or(0);
        for group in 0..offsets.len().div_ceil(64) {
            let mut bits = mask(group);
            let entries = &mut self.entries[end..][..bits.count_ones() as usize];
            end += entries.len();
            for entry in entries {
                let column = 64 * group + bits.trailing_zeros() as usize;
                *entry = (offsets[column] as u32, value(column));
                bits &= bits.wrapping_sub(1);
            }
        }
        self.ends.push(end);
    }

    #[inline(always)]
    fn push_strided_row(&mut self, values: &[f32], stride: usize, offsets: &[usize]) {
        let (entries, mut end) = (&mut self.entries[..], self.ends.last().copied().unwrap_or(0));
        for (column, offset) in offsets.iter().enumerate() {
            // Zeros are unpredictable, so they are overwritten instead of skipped with a branch.
            entries[end] = (*offset as u32, values[column * stride]);
            end += usize::from(entries[end].1.to_bits() << 1 != 0);
        }
        self.ends.push(end);
    }

    /// Adds the sum of each row to `sums`.
    pub fn add_row_sums(&self, sums: &mut [f32]) {
        for (sum, entries) in sums.iter_mut().zip(self.rows()) {
            *sum += entries.iter().map(|(_, value)| value).sum::<f32>();
        }
    }

    #[inline(always)]
    fn rows(&self) -> impl Iterator<Item = &[(u32, f32)]> {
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

/// Returns a bit mask of the nonzeros among the first 64 `values`.
#[inline(always)]
fn nonzero_mask(values: &[f32]) -> u64 {
    let mut halves = [0u32; 2];
    for (half, values) in halves.iter_mut().zip(values.chunks(32)) {
        for (value, bit) in values.iter().zip(0u32..32) {
            *half |= u32::from(*value != 0.0) << bit;
        }
    }
    u64::from(halves[0]) | u64::from(halves[1]) << 32
}

/// Returns the [`nonzero_mask`] of each of the 16 rows that have these `columns`.
#[inline(always)]
fn nonzero_masks(columns: &[[f32; 16]]) -> [u64; 16] {
    let mut masks = [0u64; 16];
    for column in columns.iter().rev() {
        for row in 0..16 {
            masks[row] = masks[row] << 1 | u64::from(column[row] != 0.0);
        }
    }
    masks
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
            prefetch_run(out, (row + 2) * stride, 16 * V);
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

/// Starts to load `count` of the `values` from `start` on, if they exist. The rows of a tile are too short and too far
/// apart for the hardware prefetcher.
#[inline(always)]
pub(crate) fn prefetch_run(values: &[f32], start: usize, count: usize) {
    if let Some(run) = values.get(start..start + count) {
        prefetch_slice(run);
    }
}

/// Adds a multiple of a row of `right` for each of the `entries` to `out`.
#[inline(always)]
fn add_rows<S: Simd, const V: usize>(
    simd: S,
    entries: &[(u32, f32)],
    right: &[f32],
    out: &mut [[f32; 16]; V],
) {
    let mut sums = [simd.splat(0.0); V];
    for v in 0..V {
        sums[v] = simd.floats(&out[v]);
    }
    for (offset, value) in entries {
        let offset = *offset as usize;
        let (row, factor) = (right[offset..offset + 16 * V].as_chunks().0, simd.splat(*value));
        for v in 0..V {
            sums[v] = simd.fma(factor, simd.floats(&row[v]), sums[v]);
        }
    }
    for v in 0..V {
        simd.store(sums[v], &mut out[v]);
    }
}
