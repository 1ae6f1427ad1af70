//! Cholesky factorizations for Newton steps. The caller refines the single-precision solutions iteratively.

use super::kernel::{SIMD_WIDTH, Vector, axpy, dot_f64};
use crate::linear::dot;
use dunlin_math::isa::{Isa, Kernel, run_at};

/// A pivot below this fraction of its diagonal entry marks a column as linearly dependent on the previous
/// ones.
const MIN_PIVOT: f32 = 1e-5;

/// The single-precision factor L of A = L Lᵀ, in row-major order.
pub(super) struct Cholesky {
    isa: Isa,
    size: usize,
    stride: usize,
    values: Vec<f32>,
    /// 1 / L_ii, or 0 for a linearly dependent column, whose component of a solution is 0.
    inverse_diagonal: Vec<f64>,
}

impl Cholesky {
    /// Factors a symmetric matrix. `row(i, values)` must fill `values[..=i]` with row i of its lower
    /// triangle.
    pub(super) fn new(isa: Isa, size: usize, mut row: impl FnMut(usize, &mut [f32])) -> Cholesky {
        let stride = size.next_multiple_of(SIMD_WIDTH);
        let mut values = vec![0.0f32; size * stride];
        values.chunks_exact_mut(stride.max(1)).enumerate().for_each(|(i, values)| row(i, values));
        let mut inverse_diagonal = vec![0.0; size];
        run_at(isa, Factorize { size, stride, values: &mut values, inverse_diagonal: &mut inverse_diagonal });
        Cholesky { isa, size, stride, values, inverse_diagonal }
    }

    /// Replaces `vector` with A⁻¹ `vector`.
    pub(super) fn solve(&self, vector: &mut [f64]) {
        run_at(self.isa, Solve(self, vector));
    }
}

/// A kernel that computes a blocked Cholesky factorization in place.
struct Factorize<'a> {
    size: usize,
    stride: usize,
    values: &'a mut [f32],
    inverse_diagonal: &'a mut [f64],
}

/// The number of rows that are reduced together.
const ROW_BATCH: usize = 6;

impl Factorize<'_> {
    /// Transposes the first `panel_start` columns of the `SIMD_WIDTH` rows that start at `panel_start`, so
    /// that `packed[k]` holds column k.
    #[inline(always)]
    fn pack(&self, panel_start: usize, packed: &mut [Vector]) {
        for lane in 0..SIMD_WIDTH.min(self.size - panel_start) {
            let row = &self.values[(panel_start + lane) * self.stride..][..panel_start];
            packed.iter_mut().zip(row).for_each(|(packed, value)| packed[lane] = *value);
        }
    }

    /// Multiplies each row from `first_row` on, starting at column `first_column`, by `packed`. Calls
    /// `update` with the row's panel at column `panel_start` and the product.
    #[inline(always)]
    fn update_rows(
        &mut self,
        first_row: usize,
        first_column: usize,
        packed: &[Vector],
        panel_start: usize,
        update: impl Fn(&mut [f32], &Vector),
    ) {
        let (stride, last_row) = (self.stride, self.size - 1);
        for first_row in (first_row..self.size).step_by(ROW_BATCH) {
            let rows: [&[f32]; ROW_BATCH] = std::array::from_fn(|offset| {
                &self.values[(first_row + offset).min(last_row) * stride + first_column..][..packed.len()]
            });
            let product = multiply_rows(rows, packed);
            for (row, product) in (first_row..self.size).zip(&product) {
                update(&mut self.values[row * stride + panel_start..][..SIMD_WIDTH], product);
            }
        }
    }

    /// Factors the diagonal block at `panel_start` and returns the inverse of its factor, in column-major
    /// order.
    #[allow(clippy::needless_range_loop, reason = "several arrays are indexed by row and column")]
    #[inline(always)]
    fn factor_diagonal_block(&mut self, panel_start: usize, diagonal: &[f32]) -> [Vector; SIMD_WIDTH] {
        let count = SIMD_WIDTH.min(self.size - panel_start);
        let mut block = [[0.0f32; SIMD_WIDTH]; SIMD_WIDTH];
        for row in 0..count {
            block[row].copy_from_slice(
                &self.values[(panel_start + row) * self.stride + panel_start..][..SIMD_WIDTH],
            );
        }
        let mut inverse = [[0.0f32; SIMD_WIDTH]; SIMD_WIDTH];
        for row in 0..count {
            for column in 0..row {
                let sum: f32 = (0..column).map(|k| block[row][k] * block[column][k]).sum();
                block[row][column] = (block[row][column] - sum) * inverse[column][column];
            }
            let sum: f32 = (0..row).map(|k| block[row][k] * block[row][k]).sum();
            let pivot = block[row][row] - sum;
            block[row][row..].fill(0.0);
            if pivot > MIN_PIVOT * diagonal[panel_start + row] {
                block[row][row] = pivot.sqrt();
                self.inverse_diagonal[panel_start + row] = 1.0 / f64::from(block[row][row]);
                let inverse_pivot = self.inverse_diagonal[panel_start + row] as f32;
                for column in 0..row {
                    let sum: f32 = (column..row).map(|k| block[row][k] * inverse[column][k]).sum();
                    inverse[column][row] = -sum * inverse_pivot;
                }
                inverse[row][row] = inverse_pivot;
            }
            self.values[(panel_start + row) * self.stride + panel_start..][..SIMD_WIDTH]
                .copy_from_slice(&block[row]);
        }
        inverse
    }
}

/// Returns the products of the row segments with the `packed` columns.
#[inline(always)]
fn multiply_rows(rows: [&[f32]; ROW_BATCH], packed: &[Vector]) -> [Vector; ROW_BATCH] {
    let mut sums = [[0.0f32; SIMD_WIDTH]; ROW_BATCH];
    let [a, b, c, d, e, f] = rows;
    let values = a.iter().zip(b).zip(c).zip(d).zip(e).zip(f).zip(packed);
    for ((((((a, b), c), d), e), f), columns) in values {
        let values = [*a, *b, *c, *d, *e, *f];
        for row in 0..ROW_BATCH {
            for lane in 0..SIMD_WIDTH {
                sums[row][lane] = values[row].mul_add(columns[lane], sums[row][lane]);
            }
        }
    }
    sums
}

impl Kernel for Factorize<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        let diagonal: Vec<f32> =
            (0..self.size).map(|index| self.values[index * self.stride + index]).collect();
        let mut packed = vec![[0.0f32; SIMD_WIDTH]; self.size];
        for panel_start in (0..self.size).step_by(SIMD_WIDTH) {
            self.pack(panel_start, &mut packed[..panel_start]);
            self.update_rows(panel_start, 0, &packed[..panel_start], panel_start, |panel, product| {
                panel.iter_mut().zip(product).for_each(|(panel, product)| *panel -= product);
            });
            let inverse = self.factor_diagonal_block(panel_start, &diagonal);
            self.update_rows(
                panel_start + SIMD_WIDTH,
                panel_start,
                &inverse,
                panel_start,
                |panel, product| panel.copy_from_slice(product),
            );
        }
    }
}

/// A kernel that runs forward and back substitution.
struct Solve<'a>(&'a Cholesky, &'a mut [f64]);

impl Kernel for Solve<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Solve(factor, vector) = self;
        for row in 0..factor.size {
            let values = &factor.values[row * factor.stride..][..row];
            vector[row] = (vector[row] - dot_f64(&vector[..row], values)) * factor.inverse_diagonal[row];
        }
        for row in (0..factor.size).rev() {
            vector[row] *= factor.inverse_diagonal[row];
            let value = vector[row];
            axpy(&mut vector[..row], -value, &factor.values[row * factor.stride..][..row]);
        }
    }
}

/// A double-precision factor of the matrix plus a small ridge, for the rare cases in which single precision
/// is insufficient.
///
/// If columns are linearly dependent, a solution has a large component in the null space, and the caller's
/// line search limits the step.
pub(super) struct DoubleCholesky {
    size: usize,
    /// The lower triangular factor, stored as a full square matrix in row-major order.
    values: Vec<f64>,
}

/// The ridge, relative to the diagonal. It is large enough that no pivot consists of rounding error, and too
/// small to affect the eigenvalues that matter.
const RIDGE: f64 = 1e-11;

impl DoubleCholesky {
    /// Factors a symmetric matrix that is provided as for [`Cholesky::new`].
    pub(super) fn new(size: usize, mut row: impl FnMut(usize, &mut [f64])) -> DoubleCholesky {
        let mut values = vec![0.0; size * size];
        values.chunks_exact_mut(size.max(1)).enumerate().for_each(|(i, values)| row(i, values));
        for i in 0..size {
            let (above, current) = values.split_at_mut(i * size);
            let current = &mut current[..=i];
            for column in 0..i {
                let other = &above[column * size..][..=column];
                current[column] = (current[column] - dot(&current[..column], other)) / other[column];
            }
            let (partial_sum, diagonal) = (dot(&current[..i], &current[..i]), current[i]);
            let ridge = (RIDGE * diagonal).max(f64::MIN_POSITIVE);
            current[i] = (diagonal + ridge - partial_sum).max(0.1 * ridge).sqrt();
        }
        DoubleCholesky { size, values }
    }

    /// Replaces `vector` with A⁻¹ `vector`.
    pub(super) fn solve(&self, vector: &mut [f64]) {
        let row = |i: usize| &self.values[i * self.size..][..=i];
        for i in 0..self.size {
            let partial_sum: f64 = row(i).iter().zip(&vector[..i]).map(|(a, b)| a * b).sum();
            vector[i] = (vector[i] - partial_sum) / row(i)[i];
        }
        for i in (0..self.size).rev() {
            vector[i] /= row(i)[i];
            let value = vector[i];
            vector[..i].iter_mut().zip(row(i)).for_each(|(other, factor)| *other -= value * factor);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::rng::stream;

    #[test]
    fn solves_systems_of_any_size_at_every_instruction_level() {
        for size in [0, 1, 2, 15, 16, 17, 70, 133] {
            let mut rng = stream(3, "cholesky", &[size as u64]);
            let root: Vec<f64> = (0..size * (size + 5)).map(|_| rng.normal()).collect();
            let rows: Vec<&[f64]> = root.chunks(size + 5).take(size).collect();
            let product = |i: usize, j: usize| rows[i].iter().zip(rows[j]).map(|(a, b)| a * b).sum::<f64>();
            let expected: Vec<f64> = (0..size).map(|_| rng.normal()).collect();
            let multiply = |x: &[f64]| -> Vec<f64> {
                (0..size)
                    .map(|i| (0..size).map(|j| (product(i, j) + f64::from(i == j)) * x[j]).sum())
                    .collect()
            };
            let mut solutions = Vec::new();
            for isa in Isa::available() {
                let factor = Cholesky::new(isa, size, |i, row| {
                    (0..=i).for_each(|j| row[j] = (product(i, j) + f64::from(i == j)) as f32);
                });
                let mut solution = multiply(&expected);
                factor.solve(&mut solution);
                let max_error =
                    solution.iter().zip(&expected).map(|(a, b)| (a - b).abs()).fold(0.0, f64::max);
                assert!(max_error < 1e-3, "size {size}: error {max_error}");
                solutions.push(solution);
            }
            assert!(
                solutions.iter().all(|solution| *solution == solutions[0]),
                "instruction levels differ at size {size}"
            );
        }
    }

    #[test]
    fn duplicate_column_gets_a_zero_component() {
        let matrix = [[2.0f32, 2.0, 1.0], [2.0, 2.0, 1.0], [1.0, 1.0, 3.0]];
        let factor = Cholesky::new(Isa::Portable, 3, |i, row| row[..=i].copy_from_slice(&matrix[i][..=i]));
        let mut solution = vec![3.0, 3.0, 4.0];
        factor.solve(&mut solution);
        assert!((solution[0] - 1.0).abs() < 1e-6 && solution[1] == 0.0 && (solution[2] - 1.0).abs() < 1e-6);
    }
}
