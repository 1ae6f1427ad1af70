//! Single-precision matrix multiplication: C ← C + L R.
//!
//! Each element of C is one chain of fused multiply-adds over the inner dimension, in order. The result is
//! therefore bitwise identical for all instruction sets and tilings.
//!
//! Both factors are first packed into panels as wide as a tile of C, so that the inner loop reads memory
//! sequentially (Goto and van de Geijn 2008, `Anatomy of high-performance matrix multiplication`). A *line*
//! is a row of L or a column of R.

use crate::isa::Isa;
use crate::simd::{self, Simd};
use crate::sparse_product::{SparseFactor, TILE_COLUMNS, prefetch_run};
use dunlin_os::memory::prefetch_at;

/// Block size along the inner dimension. A panel of the right factor then fills half of a 32 KiB L1 cache.
const DEPTH_BLOCK: usize = 256;
/// Rows of the left factor per block. With [`DEPTH_BLOCK`] values each, they fit in the L2 cache.
const ROW_BLOCK: usize = 144;
/// The number of values per line that a transposing pack copies at a time, so that the destination stays in
/// the L1 cache.
const PACK_BLOCK: usize = 64;
/// Block size along the inner dimension with a sparse left factor. A panel of the right one then fits in the L1 cache.
const SPARSE_DEPTH_BLOCK: usize = 104;
/// Skipping zeros is faster up to this fraction of nonzero values.
const MAX_SPARSE_DENSITY: f64 = 0.45;
/// The number of columns from which skipping zeros saves more time than finding them takes.
const MIN_SPARSE_COLUMNS: usize = 128;

/// A matrix in which element d of line l is `values[l * strides[0] + d * strides[1]]`, as `(values, strides)`.
pub type Strided<'a> = (&'a [f32], [usize; 2]);

/// A block of the right factor, aligned so that no load crosses a cache line.
#[repr(align(64))]
struct SparsePanel([[f32; TILE_COLUMNS]; SPARSE_DEPTH_BLOCK]);

/// A factor packed into panels of `width` interleaved lines.
#[derive(Clone, Debug, Default)]
struct PackedMatrix {
    values: Vec<f32>,
    /// The position of the first panel in `values`, which is aligned so that no load crosses a cache line.
    start: usize,
    lines: usize,
    depth: usize,
    width: usize,
}

impl PackedMatrix {
    /// Packs a matrix in which element d of line l is `values[l * strides[0] + d * strides[1]]`. `depth` is
    /// the length of a line, which is the inner dimension of the product.
    fn pack<const W: usize>(
        &mut self,
        level: Isa,
        values: &[f32],
        strides: [usize; 2],
        lines: usize,
        depth: usize,
    ) {
        (self.lines, self.depth, self.width) = (lines, depth, W);
        let length = lines.div_ceil(W) * depth * W;
        self.values.resize(length + 15, 0.0);
        self.start = self.values.as_ptr().align_offset(64).min(15);
        let panels = self.values[self.start..][..length].chunks_exact_mut((depth * W).max(1));
        for (panel, start) in panels.zip((0..lines).step_by(W)) {
            pack_panel::<W>(
                level,
                panel.as_chunks_mut().0,
                &values[start * strides[0]..],
                strides,
                W.min(lines - start),
            );
        }
    }
}

/// Interleaves the first `count` lines of `source` in `rows`, and pads them with zeros.
fn pack_panel<const W: usize>(
    level: Isa,
    rows: &mut [[f32; W]],
    source: &[f32],
    [line_stride, depth_stride]: [usize; 2],
    count: usize,
) {
    if line_stride == 1 {
        for (d, row) in rows.iter_mut().enumerate() {
            prefetch_run(source, (d + 8) * depth_stride, W);
            match source[d * depth_stride..].first_chunk::<W>().filter(|_| count == W) {
                Some(full) => *row = *full,
                None => {
                    row[..count].copy_from_slice(&source[d * depth_stride..][..count]);
                    row[count..].fill(0.0);
                }
            }
        }
    } else if depth_stride == 1 && count == W && W >= 8 {
        simd::run(level.min(Isa::Avx2), Transpose { rows, source, line_stride });
    } else {
        for (block, rows) in rows.chunks_mut(PACK_BLOCK).enumerate() {
            for l in 0..W {
                let line = if l < count {
                    &source[l * line_stride + block * PACK_BLOCK * depth_stride..]
                } else {
                    &[]
                };
                match depth_stride {
                    1 => rows.iter_mut().zip(line).for_each(|(row, value)| row[l] = *value),
                    _ => rows
                        .iter_mut()
                        .zip(line.iter().step_by(depth_stride))
                        .for_each(|(row, value)| row[l] = *value),
                }
                if l >= count {
                    rows.iter_mut().for_each(|row| row[l] = 0.0);
                }
            }
        }
    }
}

/// The kernel of [`pack_panel`] for `W` contiguous lines, where `W` is at least 8.
struct Transpose<'a, const W: usize> {
    rows: &'a mut [[f32; W]],
    source: &'a [f32],
    line_stride: usize,
}

impl<const W: usize> simd::Kernel for Transpose<'_, W> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) {
        let Transpose { rows, source, line_stride } = self;
        let (blocks, rest) = rows.as_chunks_mut::<8>();
        // The last group of eight lines may overlap the previous one.
        for first in (0..W).step_by(8).map(|first| first.min(W.saturating_sub(8))) {
            let mut lines = [&[][..]; 8];
            for (l, line) in lines.iter_mut().enumerate() {
                *line = &source[(first + l) * line_stride..].as_chunks::<8>().0[..blocks.len()];
            }
            for (index, block) in blocks.iter_mut().enumerate() {
                let mut tile = [&[0.0; 8]; 8];
                for (row, line) in tile.iter_mut().zip(lines) {
                    *row = &line[index];
                    prefetch_at(*row, 8 * line_stride);
                }
                for (row, values) in block.iter_mut().zip(simd.transpose(tile)) {
                    row[first..][..8].copy_from_slice(&values);
                }
            }
        }
        for (row, d) in rest.iter_mut().zip(8 * blocks.len()..) {
            *row = std::array::from_fn(|l| source[l * line_stride + d]);
        }
    }
}

/// A matrix multiplication with reusable packing buffers for its two factors.
#[derive(Clone, Debug)]
pub struct Product {
    level: Isa,
    left: PackedMatrix,
    right: PackedMatrix,
    sparse_left: SparseFactor,
}

impl Product {
    /// Creates a multiplication that uses `level`, capped at what the CPU supports.
    pub fn new(level: Isa) -> Product {
        Product {
            level: level.min(Isa::detected()),
            left: PackedMatrix::default(),
            right: PackedMatrix::default(),
            sparse_left: SparseFactor::default(),
        }
    }

    /// Sets the left factor, with shape (lines, depth). Its element (l, d) is
    /// `values[l * strides[0] + d * strides[1]]`.
    pub fn left(&mut self, values: &[f32], strides: [usize; 2], lines: usize, depth: usize) -> &mut Product {
        match self.level {
            Isa::Avx512 => self.left.pack::<12>(self.level, values, strides, lines, depth),
            _ => self.left.pack::<6>(self.level, values, strides, lines, depth),
        }
        self
    }

    /// Sets the right factor, with shape (depth, lines). Its element (d, l) is
    /// `values[l * strides[0] + d * strides[1]]`.
    pub fn right(&mut self, values: &[f32], strides: [usize; 2], lines: usize, depth: usize) -> &mut Product {
        match self.level {
            Isa::Avx512 => self.right.pack::<32>(self.level, values, strides, lines, depth),
            _ => self.right.pack::<16>(self.level, values, strides, lines, depth),
        }
        self
    }

    /// Adds the product to `out`, which has shape (left lines, right lines) and row stride `stride`.
    ///
    /// # Panics
    /// Panics if the factors have different depths or `out` is too short.
    pub fn add_to(&mut self, out: &mut [f32], stride: usize) {
        let Product { level, left, right, .. } = self;
        assert_eq!(left.depth, right.depth, "the factors must have the same inner dimension");
        simd::run(*level, Tiles { left, right, out, stride });
    }

    /// Adds the product of two factors to the contiguous matrix `out`. If most values of `left` are zero, as they are
    /// after a ReLU, it uses the [sparse product](crate::sparse_product). That choice does not depend on the level.
    ///
    /// # Panics
    /// Panics if a slice is too short for the shape.
    pub fn add_skipping_zeros(
        &mut self,
        (left, left_strides): Strided,
        (right, right_strides): Strided,
        [rows, depth, columns]: [usize; 3],
        out: &mut [f32],
    ) {
        if columns < MIN_SPARSE_COLUMNS || !is_sparse(left) {
            self.left(left, left_strides, rows, depth).right(right, right_strides, columns, depth);
            return self.add_to(out, columns);
        }
        let mut panel = SparsePanel([[0.0; TILE_COLUMNS]; SPARSE_DEPTH_BLOCK]);
        let offsets: [usize; SPARSE_DEPTH_BLOCK] = std::array::from_fn(|d| d * TILE_COLUMNS);
        for start in (0..depth).step_by(SPARSE_DEPTH_BLOCK) {
            let panel = &mut panel.0[..SPARSE_DEPTH_BLOCK.min(depth - start)];
            let left = self.sparse_left.set(
                &left[start * left_strides[1]..],
                left_strides,
                rows,
                &offsets[..panel.len()],
            );
            for column in (0..columns).step_by(TILE_COLUMNS) {
                let count = TILE_COLUMNS.min(columns - column);
                pack_panel(
                    self.level,
                    panel,
                    &right[column * right_strides[0] + start * right_strides[1]..],
                    right_strides,
                    count,
                );
                left.add_product(self.level, panel.as_flattened(), count, &mut out[column..], columns);
            }
        }
    }
}

/// Estimates from a sample whether skipping the zeros of a matrix is worthwhile.
fn is_sparse(values: &[f32]) -> bool {
    // A prime stride visits all columns of almost any matrix.
    let sample = values.iter().step_by(if values.len() < 256 { 1 } else { 13 });
    let max_nonzeros = MAX_SPARSE_DENSITY * sample.len() as f64;
    (sample.filter(|value| **value != 0.0).count() as f64) < max_nonzeros
}

struct Tiles<'a> {
    left: &'a PackedMatrix,
    right: &'a PackedMatrix,
    out: &'a mut [f32],
    stride: usize,
}

impl simd::Kernel for Tiles<'_> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) {
        match self.left.width {
            12 => self.multiply::<S, 12, 2>(simd),
            _ => self.multiply::<S, 6, 1>(simd),
        }
    }
}

impl Tiles<'_> {
    /// Multiplies in tiles of `R` rows by `V` vectors of 16 columns each.
    #[inline(always)]
    fn multiply<S: Simd, const R: usize, const V: usize>(self, simd: S) {
        let Tiles { left, right, out, stride } = self;
        let depth = left.depth;
        let left_panels = left.values[left.start..].as_chunks::<R>().0;
        let right_panels = right.values[right.start..].as_chunks::<16>().0.as_chunks::<V>().0;
        for depth_start in (0..depth).step_by(DEPTH_BLOCK) {
            let depth_end = (depth_start + DEPTH_BLOCK).min(depth);
            for block in (0..left.lines).step_by(ROW_BLOCK) {
                for column in (0..right.lines).step_by(16 * V) {
                    let offset = column / (16 * V) * depth;
                    let right_panel = &right_panels[offset + depth_start..offset + depth_end];
                    for row in (block..(block + ROW_BLOCK).min(left.lines)).step_by(R) {
                        let offset = row / R * depth;
                        let left_panel = &left_panels[offset + depth_start..offset + depth_end];
                        let out_tile = &mut out[row * stride + column..];
                        let size = [(left.lines - row).min(R), (right.lines - column).min(16 * V)];
                        if size == [R, 16 * V] {
                            multiply_tile::<S, R, V>(simd, left_panel, right_panel, out_tile, stride);
                            continue;
                        }
                        let mut padded_tile = [[[0.0; 16]; V]; R];
                        let flat = padded_tile.as_flattened_mut().as_flattened_mut();
                        for r in 0..size[0] {
                            flat[r * 16 * V..][..size[1]].copy_from_slice(&out_tile[r * stride..][..size[1]]);
                        }
                        multiply_tile::<S, R, V>(simd, left_panel, right_panel, flat, 16 * V);
                        for r in 0..size[0] {
                            out_tile[r * stride..][..size[1]].copy_from_slice(&flat[r * 16 * V..][..size[1]]);
                        }
                    }
                }
            }
        }
    }
}

/// Adds the product of two panels to a tile, whose sums stay in registers.
#[inline(always)]
fn multiply_tile<S: Simd, const R: usize, const V: usize>(
    simd: S,
    left: &[[f32; R]],
    right: &[[[f32; 16]; V]],
    out: &mut [f32],
    stride: usize,
) {
    let mut sums = [[simd.splat(0.0); V]; R];
    for r in 0..R {
        let (row, _) = out[r * stride..][..16 * V].as_chunks::<16>();
        for v in 0..V {
            prefetch_at(&row[v], R * stride); // the next tile
            sums[r][v] = simd.floats(&row[v]);
        }
    }
    for (left, right) in left.iter().zip(right) {
        let mut vectors = [simd.splat(0.0); V];
        for v in 0..V {
            vectors[v] = simd.floats(&right[v]);
        }
        for r in 0..R {
            let factor = simd.splat(left[r]);
            for v in 0..V {
                sums[r][v] = simd.fma(factor, vectors[v], sums[r][v]);
            }
        }
    }
    for r in 0..R {
        let (row, _) = out[r * stride..][..16 * V].as_chunks_mut::<16>();
        for v in 0..V {
            simd.store(sums[r][v], &mut row[v]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_values(count: usize, seed: u32) -> Vec<f32> {
        let mut state = seed;
        let mut next = || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 8) as f32 / (1 << 23) as f32 - 1.0
        };
        (0..count).map(|_| next()).collect()
    }

    #[test]
    fn empty_factors_add_nothing() {
        let mut out = [1.0; 40 * 40];
        Product::new(Isa::detected())
            .left(&[], [1, 40], 40, 0)
            .right(&[], [1, 40], 40, 0)
            .add_to(&mut out, 40);
        assert!(out.iter().all(|value| *value == 1.0));
    }

    #[test]
    fn skipping_zeros_does_not_change_the_product() {
        for shape @ [rows, depth, columns] in
            [[1, 9, 128], [7, 300, 129], [37, 104, 220], [5, 105, 176], [3, 40, 250]]
        {
            let left: Vec<f32> =
                random_values(rows * depth, 1).iter().map(|value| (value - 0.4).max(0.0)).collect();
            let (right, start) = (random_values(depth * columns, 2), random_values(rows * columns, 3));
            for (left_strides, right_strides) in [([depth, 1], [depth, 1]), ([1, rows], [1, columns])] {
                for mut product in Isa::available().into_iter().map(Product::new) {
                    let (mut expected, mut actual) = (start.clone(), start.clone());
                    product.add_skipping_zeros(
                        (&left, left_strides),
                        (&right, right_strides),
                        shape,
                        &mut actual,
                    );
                    assert!(product.left.values.is_empty(), "{shape:?} should take the sparse path");
                    product.left(&left, left_strides, rows, depth).right(
                        &right,
                        right_strides,
                        columns,
                        depth,
                    );
                    product.add_to(&mut expected, columns);
                    assert!(actual == expected, "{shape:?} {left_strides:?} {:?}", product.level);
                }
            }
        }
    }

    /// Compares all shapes, memory layouts and levels bitwise with a naive FMA loop.
    #[test]
    fn product_matches_naive_loop_at_every_level() {
        for [lines, depth, columns] in
            [[1, 1, 1], [6, 16, 16], [7, 300, 17], [13, 19, 33], [150, 3, 40], [25, 576, 20], [3, 0, 5]]
        {
            let (left, right) = (random_values(lines * depth, 1), random_values(depth * columns, 2));
            let start = random_values(lines * (columns + 3), 3);
            let mut expected = start.clone();
            for l in 0..lines {
                for c in 0..columns {
                    let element = &mut expected[l * (columns + 3) + c];
                    *element = (0..depth)
                        .fold(*element, |sum, d| left[l * depth + d].mul_add(right[d * columns + c], sum));
                }
            }
            let transpose = |values: &[f32], rows: usize, width: usize| -> Vec<f32> {
                (0..rows * width).map(|index| values[index % rows * width + index / rows]).collect()
            };
            let (left_transposed, right_transposed) =
                (transpose(&left, lines, depth), transpose(&right, depth, columns));
            for level in Isa::available() {
                let mut product = Product::new(level);
                for is_transposed in [false, true] {
                    match is_transposed {
                        false => product.left(&left, [depth, 1], lines, depth).right(
                            &right,
                            [1, columns],
                            columns,
                            depth,
                        ),
                        true => product.left(&left_transposed, [1, lines], lines, depth).right(
                            &right_transposed,
                            [depth, 1],
                            columns,
                            depth,
                        ),
                    };
                    let mut actual = start.clone();
                    product.add_to(&mut actual, columns + 3);
                    assert!(
                        actual == expected,
                        "{lines} x {depth} x {columns}, {level:?}, transposed {is_transposed}"
                    );
                }
            }
        }
    }
}
