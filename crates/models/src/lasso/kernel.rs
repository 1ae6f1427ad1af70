//! Vectorized dot products of columns.
//!
//! A product uses sixteen single-precision accumulators over [`CHUNK_ROWS`] rows, and the chunks are summed
//! in double precision, so the error does not grow with the column length. The order of additions depends on
//! neither the tiling nor the instruction set, so results are bitwise identical.

use dunlin_math::isa::{Isa, Kernel, run_at};

/// The number of values in a vector. Columns are padded to a multiple of it.
pub(super) const SIMD_WIDTH: usize = 16;
/// The number of rows after which the accumulators are flushed.
const CHUNK_ROWS: usize = 1024;
/// The number of four-column tiles that stay in cache while the other columns are streamed.
const CACHED_TILES: usize = 8;

/// A SIMD vector.
pub(super) type Vector = [f32; SIMD_WIDTH];

/// Iterates over the vectors of four columns in lockstep.
#[inline(always)]
fn zip_vectors([a, b, c, d]: [&[f32]; 4]) -> impl Iterator<Item = [Vector; 4]> {
    let [a, b, c, d] = [a, b, c, d].map(|column| column.as_chunks::<SIMD_WIDTH>().0.iter());
    a.zip(b).zip(c).zip(d).map(|(((a, b), c), d)| [*a, *b, *c, *d])
}

/// Returns the 4 x 4 dot products of two groups of columns, over at most [`CHUNK_ROWS`] rows.
#[allow(clippy::needless_range_loop, reason = "indices of tiles")]
#[inline(always)]
fn tile(left: [&[f32]; 4], right: [&[f32]; 4]) -> [[f32; 4]; 4] {
    let mut accumulators = [[[0.0f32; SIMD_WIDTH]; 4]; 4];
    for (left, right) in zip_vectors(left).zip(zip_vectors(right)) {
        for i in 0..4 {
            for j in 0..4 {
                for lane in 0..SIMD_WIDTH {
                    accumulators[i][j][lane] =
                        left[i][lane].mul_add(right[j][lane], accumulators[i][j][lane]);
                }
            }
        }
    }
    // Avoid `map`: if it is not inlined, it is compiled without the target's SIMD instructions.
    let mut sums = [[0.0f32; 4]; 4];
    for i in 0..4 {
        for j in 0..4 {
            sums[i][j] = horizontal_sum(&accumulators[i][j]);
        }
    }
    sums
}

/// Returns the dot products of eight columns with a vector. All have the same length, a multiple of
/// [`SIMD_WIDTH`].
#[allow(clippy::needless_range_loop, reason = "indices of tiles")]
#[inline(always)]
fn dot8(columns: [&[f32]; 8], vector: &[f32]) -> [f64; 8] {
    let mut sums = [0.0f64; 8];
    for start in (0..vector.len()).step_by(CHUNK_ROWS) {
        let range = start..vector.len().min(start + CHUNK_ROWS);
        let vector = vector[range.clone()].as_chunks::<SIMD_WIDTH>().0;
        let columns =
            columns.map(|column| &column[range.clone()].as_chunks::<SIMD_WIDTH>().0[..vector.len()]);
        let mut accumulators = [[0.0f32; SIMD_WIDTH]; 8];
        for (index, right) in vector.iter().enumerate() {
            for i in 0..8 {
                let left = columns[i][index];
                for lane in 0..SIMD_WIDTH {
                    accumulators[i][lane] = left[lane].mul_add(right[lane], accumulators[i][lane]);
                }
            }
        }
        sums.iter_mut()
            .zip(&accumulators)
            .for_each(|(sum, accumulator)| *sum += f64::from(horizontal_sum(accumulator)));
    }
    sums
}

/// Returns the sum of a vector's elements, by pairwise reduction.
#[inline(always)]
fn horizontal_sum(accumulators: &[f32; SIMD_WIDTH]) -> f32 {
    let mut eight = [0.0f32; 8];
    (0..8).for_each(|index| eight[index] = accumulators[index] + accumulators[index + 8]);
    let mut four = [0.0f32; 4];
    (0..4).for_each(|index| four[index] = eight[index] + eight[index + 4]);
    (four[0] + four[2]) + (four[1] + four[3])
}

/// A column-major matrix whose columns are `stride` long.
#[derive(Clone, Copy)]
pub(super) struct Matrix<'a> {
    pub(super) values: &'a [f32],
    pub(super) stride: usize,
}

impl<'a> Matrix<'a> {
    #[inline(always)]
    fn column(&self, index: u32) -> &'a [f32] {
        &self.values[index as usize * self.stride..][..self.stride]
    }
}

/// Sets `out[k]` to the dot product of column `indices[k]` with `vector`.
pub(super) fn products(isa: Isa, matrix: Matrix, indices: &[u32], vector: &[f32], out: &mut [f64]) {
    struct Products<'a>(Matrix<'a>, &'a [u32], &'a [f32], &'a mut [f64]);
    impl Kernel for Products<'_> {
        type Out = ();
        #[inline(always)]
        fn run(self) {
            let Products(matrix, indices, vector, out) = self;
            for (indices, out) in indices.chunks(8).zip(out.chunks_mut(8)) {
                // Pad an incomplete group by repeating the last column.
                let column = |index: usize| matrix.column(indices[index.min(indices.len() - 1)]);
                out.copy_from_slice(&dot8(std::array::from_fn(column), vector)[..out.len()]);
            }
        }
    }
    run_at(isa, Products(matrix, indices, vector, out));
}

/// Calls `out(i, j, product)` for all positions i ≤ j in `indices` with j ≥ `first_new`.
///
/// A block of new columns stays in cache while all columns are streamed, [`CHUNK_ROWS`] rows at a time.
pub(super) fn pairwise_dots(
    isa: Isa,
    matrix: Matrix,
    indices: &[u32],
    first_new: usize,
    mut out: impl FnMut(usize, usize, f64),
) {
    let mut sums = vec![[[0.0f64; 4]; 4]; indices.len().div_ceil(4) * CACHED_TILES];
    for start in (first_new..indices.len()).step_by(4 * CACHED_TILES) {
        let indices = &indices[..indices.len().min(start + 4 * CACHED_TILES)];
        sums.fill([[0.0; 4]; 4]);
        run_at(isa, Tiles { matrix, indices, start, sums: &mut sums });
        for (i, j, index) in upper_tiles(indices.len(), start) {
            for (a, row) in sums[index].iter().enumerate() {
                for (b, product) in row.iter().enumerate() {
                    if i + a <= j + b && j + b < indices.len() {
                        out(i + a, j + b, *product);
                    }
                }
            }
        }
    }
}

/// Iterates over the tiles on or above the diagonal in the column block at `start`. Yields each tile's first
/// row, first column and index into the sums.
#[inline(always)]
fn upper_tiles(count: usize, start: usize) -> impl Iterator<Item = (usize, usize, usize)> {
    let tiles_in_row = move |i: usize| (start..count).step_by(4).enumerate().filter(move |(_, j)| i < j + 4);
    (0..count)
        .step_by(4)
        .flat_map(move |i| tiles_in_row(i).map(move |(index, j)| (i, j, i / 4 * CACHED_TILES + index)))
}

/// A kernel that adds the products of all columns in `indices` with those from `start` on to the tiles of
/// `sums`.
struct Tiles<'a> {
    matrix: Matrix<'a>,
    indices: &'a [u32],
    start: usize,
    sums: &'a mut [[[f64; 4]; 4]],
}

impl Kernel for Tiles<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Tiles { matrix, indices, start, sums } = self;
        for first_row in (0..matrix.stride).step_by(CHUNK_ROWS) {
            let range = first_row..matrix.stride.min(first_row + CHUNK_ROWS);
            // Pad an incomplete tile by repeating the last column.
            let last = indices.len() - 1;
            let four_columns = |index: usize| -> [&[f32]; 4] {
                std::array::from_fn(|offset| {
                    &matrix.column(indices[(index + offset).min(last)])[range.clone()]
                })
            };
            for (i, j, index) in upper_tiles(indices.len(), start) {
                for (sums, products) in sums[index].iter_mut().zip(&tile(four_columns(i), four_columns(j))) {
                    sums.iter_mut().zip(products).for_each(|(sum, product)| *sum += f64::from(*product));
                }
            }
        }
    }
}

/// Computes `y += factor · x` with the instruction set `isa`.
pub(super) fn add(isa: Isa, y: &mut [f64], factor: f64, x: &[f32]) {
    struct Add<'a>(&'a mut [f64], f64, &'a [f32]);
    impl Kernel for Add<'_> {
        type Out = ();
        #[inline(always)]
        fn run(self) {
            axpy(self.0, self.1, self.2);
        }
    }
    run_at(isa, Add(y, factor, x));
}

/// Computes `y += factor · x` inside a kernel.
#[inline(always)]
pub(super) fn axpy<T: Copy + Into<f64>>(y: &mut [f64], factor: f64, x: &[T]) {
    y.iter_mut().zip(x).for_each(|(y, x)| *y = factor.mul_add((*x).into(), *y));
}

/// Works like [`pairwise_dots`], but entirely in double precision.
pub(super) fn pairwise_dots_f64(
    isa: Isa,
    matrix: Matrix,
    indices: &[u32],
    first_new: usize,
    mut out: impl FnMut(usize, usize, f64),
) {
    struct Row<'a>(Matrix<'a>, &'a [u32], &'a mut [f64]);
    impl Kernel for Row<'_> {
        type Out = ();
        #[inline(always)]
        fn run(self) {
            let Row(matrix, indices, out) = self;
            let Some(last) = indices.last() else { return };
            let last_f64: Vec<f64> = matrix.column(*last).iter().map(|value| f64::from(*value)).collect();
            for (column, out) in indices.iter().zip(out) {
                *out = dot_f64(&last_f64, matrix.column(*column));
            }
        }
    }
    let mut products = vec![0.0; indices.len()];
    for j in first_new..indices.len() {
        run_at(isa, Row(matrix, &indices[..=j], &mut products));
        products[..=j].iter().enumerate().for_each(|(i, product)| out(i, j, *product));
    }
}

/// Returns the dot product in double precision, using eight accumulators.
#[inline(always)]
pub(super) fn dot_f64<T: Copy + Into<f64>>(a: &[f64], b: &[T]) -> f64 {
    let (left, left_tail) = a.as_chunks::<8>();
    let (right, right_tail) = b.as_chunks::<8>();
    let mut sums = [0.0f64; 8];
    for (left, right) in left.iter().zip(right) {
        (0..8).for_each(|index| sums[index] = left[index].mul_add(right[index].into(), sums[index]));
    }
    let tail: f64 = left_tail.iter().zip(right_tail).map(|(a, b)| a * (*b).into()).sum();
    ((sums[0] + sums[4]) + (sums[2] + sums[6])) + ((sums[1] + sums[5]) + (sums[3] + sums[7])) + tail
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::rng::stream;

    /// Covers columns longer than a chunk, and more columns than a block.
    #[test]
    fn products_match_double_precision_at_every_instruction_level() {
        for (count, rows) in [(1, 16), (7, 48), (75, 32), (41, 2 * CHUNK_ROWS + 48)] {
            let mut rng = stream(5, "lasso kernel", &[count as u64, rows as u64]);
            let values: Vec<f32> = (0..count * rows).map(|_| rng.normal() as f32).collect();
            let matrix = Matrix { values: &values, stride: rows };
            let vector: Vec<f64> = (0..rows).map(|_| f64::from(rng.normal() as f32)).collect();
            let vector_f32: Vec<f32> = vector.iter().map(|value| *value as f32).collect();
            let indices: Vec<u32> = (0..count as u32).rev().collect();
            let product = |i: usize, other: &[f64]| -> f64 {
                matrix.column(indices[i]).iter().zip(other).map(|(a, b)| f64::from(*a) * b).sum()
            };
            let is_close = |actual: f64, expected: f64| (actual - expected).abs() < 1e-6 * rows as f64;
            let mut results: Vec<Vec<f64>> = Vec::new();
            for isa in Isa::available() {
                let mut dots = vec![0.0; count];
                products(isa, matrix, &indices, &vector_f32, &mut dots);
                assert!((0..count).all(|index| is_close(dots[index], product(index, &vector))));
                let first = count / 3;
                let mut actual = vec![f64::NAN; count * count];
                pairwise_dots(isa, matrix, &indices, first, |i, j, product| actual[i * count + j] = product);
                for (i, j) in (0..count).flat_map(|i| (0..count).map(move |j| (i, j))) {
                    let right: Vec<f64> = matrix.column(indices[j]).iter().map(|b| f64::from(*b)).collect();
                    let actual = actual[i * count + j];
                    let is_requested = i <= j && j >= first;
                    assert_eq!(is_requested, !actual.is_nan(), "{i}, {j} of {count}");
                    assert!(!is_requested || is_close(actual, product(i, &right)), "{i}, {j} of {count}");
                }
                actual.retain(|product| !product.is_nan());
                results.push([dots, actual].concat());
            }
            assert!(
                results.iter().all(|actual| *actual == results[0]),
                "instruction levels differ at {count} x {rows}"
            );
        }
    }
}
