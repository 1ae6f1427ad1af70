//! Cholesky factorizations for Newton steps. The caller refines the single-precision solutions iteratively.

use super::kernel::{VECTOR, Vector, axpy, dot_f64};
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
    inverses: Vec<f64>,
}

impl Cholesky {
    /// Factors a symmetric matrix. `row(i, values)` must fill `values[..=i]` with row i of its lower
    /// triangle.
    pub(super) fn new(isa: Isa, size: usize, mut row: impl FnMut(usize, &mut [f32])) -> Cholesky {
        let stride = size.next_multiple_of(VECTOR);
        let mut values = vec![0.0f32; size * stride];
        values.chunks_exact_mut(stride.max(1)).enumerate().for_each(|(at, values)| row(at, values));
        let mut inverses = vec![0.0; size];
        run_at(isa, Factor { size, stride, values: &mut values, inverses: &mut inverses });
        Cholesky { isa, size, stride, values, inverses }
    }

    /// Replaces `vector` with A⁻¹ `vector`.
    pub(super) fn solve(&self, vector: &mut [f64]) {
        run_at(self.isa, Solve(self, vector));
    }
}

struct Factor<'a> {
    size: usize,
    stride: usize,
    values: &'a mut [f32],
    inverses: &'a mut [f64],
}

/// The number of rows that are reduced together.
const ROWS: usize = 6;

impl Factor<'_> {
    /// Transposes the first `done` columns of the `VECTOR` rows that start at `done`, so that `packed[k]`
    /// holds column k.
    #[inline(always)]
    fn pack(&self, done: usize, packed: &mut [Vector]) {
        for lane in 0..VECTOR.min(self.size - done) {
            let row = &self.values[(done + lane) * self.stride..][..done];
            packed.iter_mut().zip(row).for_each(|(packed, value)| packed[lane] = *value);
        }
    }

    /// Multiplies each row from `first` on, starting at column `start`, by `packed`. Calls `each` with the
    /// row's panel at column `done` and the product.
    #[inline(always)]
    fn each_row(
        &mut self,
        first: usize,
        start: usize,
        packed: &[Vector],
        done: usize,
        each: impl Fn(&mut [f32], &Vector),
    ) {
        let (stride, last) = (self.stride, self.size - 1);
        for first in (first..self.size).step_by(ROWS) {
            let rows: [&[f32]; ROWS] = std::array::from_fn(|next| {
                &self.values[(first + next).min(last) * stride + start..][..packed.len()]
            });
            let found = times(rows, packed);
            for (row, found) in (first..self.size).zip(&found) {
                each(&mut self.values[row * stride + done..][..VECTOR], found);
            }
        }
    }

    /// Factors the diagonal block at `done` and returns the inverse of its factor, in column-major order.
    #[allow(clippy::needless_range_loop, reason = "several arrays are indexed by row and column")]
    #[inline(always)]
    fn square(&mut self, done: usize, diagonal: &[f32]) -> [Vector; VECTOR] {
        let count = VECTOR.min(self.size - done);
        let mut square = [[0.0f32; VECTOR]; VECTOR];
        for row in 0..count {
            square[row].copy_from_slice(&self.values[(done + row) * self.stride + done..][..VECTOR]);
        }
        let mut inverse = [[0.0f32; VECTOR]; VECTOR];
        for row in 0..count {
            for column in 0..row {
                let sum: f32 = (0..column).map(|at| square[row][at] * square[column][at]).sum();
                square[row][column] = (square[row][column] - sum) * inverse[column][column];
            }
            let sum: f32 = (0..row).map(|at| square[row][at] * square[row][at]).sum();
            let pivot = square[row][row] - sum;
            square[row][row..].fill(0.0);
            if pivot > MIN_PIVOT * diagonal[done + row] {
                square[row][row] = pivot.sqrt();
                self.inverses[done + row] = 1.0 / f64::from(square[row][row]);
                let own = self.inverses[done + row] as f32;
                for column in 0..row {
                    let sum: f32 = (column..row).map(|at| square[row][at] * inverse[column][at]).sum();
                    inverse[column][row] = -sum * own;
                }
                inverse[row][row] = own;
            }
            self.values[(done + row) * self.stride + done..][..VECTOR].copy_from_slice(&square[row]);
        }
        inverse
    }
}

/// Returns the products of the row segments with the `packed` columns.
#[inline(always)]
fn times(rows: [&[f32]; ROWS], packed: &[Vector]) -> [Vector; ROWS] {
    let mut sums = [[0.0f32; VECTOR]; ROWS];
    let [a, b, c, d, e, f] = rows;
    let values = a.iter().zip(b).zip(c).zip(d).zip(e).zip(f).zip(packed);
    for ((((((a, b), c), d), e), f), columns) in values {
        let values = [*a, *b, *c, *d, *e, *f];
        for row in 0..ROWS {
            for lane in 0..VECTOR {
                sums[row][lane] = values[row].mul_add(columns[lane], sums[row][lane]);
            }
        }
    }
    sums
}

impl Kernel for Factor<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        let diagonal: Vec<f32> = (0..self.size).map(|at| self.values[at * self.stride + at]).collect();
        let mut packed = vec![[0.0f32; VECTOR]; self.size];
        for done in (0..self.size).step_by(VECTOR) {
            self.pack(done, &mut packed[..done]);
            self.each_row(done, 0, &packed[..done], done, |to, found| {
                to.iter_mut().zip(found).for_each(|(to, found)| *to -= found);
            });
            let inverse = self.square(done, &diagonal);
            self.each_row(done + VECTOR, done, &inverse, done, |to, found| to.copy_from_slice(found));
        }
    }
}

struct Solve<'a>(&'a Cholesky, &'a mut [f64]);

impl Kernel for Solve<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Solve(factor, vector) = self;
        for row in 0..factor.size {
            let values = &factor.values[row * factor.stride..][..row];
            vector[row] = (vector[row] - dot_f64(&vector[..row], values)) * factor.inverses[row];
        }
        for row in (0..factor.size).rev() {
            vector[row] *= factor.inverses[row];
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
    /// The lower triangle, (size, size).
    values: Vec<f64>,
}

/// The ridge, relative to the diagonal. It is large enough that no pivot consists of rounding error, and too
/// small to affect the eigenvalues that matter.
const RIDGE: f64 = 1e-11;

impl DoubleCholesky {
    /// Factors a symmetric matrix that is provided as for [`Cholesky::new`].
    pub(super) fn new(size: usize, mut row: impl FnMut(usize, &mut [f64])) -> DoubleCholesky {
        let mut values = vec![0.0; size * size];
        values.chunks_exact_mut(size.max(1)).enumerate().for_each(|(at, values)| row(at, values));
        let inner = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
        for at in 0..size {
            let (above, own) = values.split_at_mut(at * size);
            let own = &mut own[..=at];
            for column in 0..at {
                let other = &above[column * size..][..=column];
                own[column] = (own[column] - inner(&own[..column], other)) / other[column];
            }
            let (before, diagonal) = (inner(&own[..at], &own[..at]), own[at]);
            let ridge = (RIDGE * diagonal).max(f64::MIN_POSITIVE);
            own[at] = (diagonal + ridge - before).max(0.1 * ridge).sqrt();
        }
        DoubleCholesky { size, values }
    }

    /// Replaces `vector` with A⁻¹ `vector`.
    pub(super) fn solve(&self, vector: &mut [f64]) {
        let row = |at: usize| &self.values[at * self.size..][..=at];
        for at in 0..self.size {
            let before: f64 = row(at).iter().zip(&vector[..at]).map(|(a, b)| a * b).sum();
            vector[at] = (vector[at] - before) / row(at)[at];
        }
        for at in (0..self.size).rev() {
            vector[at] /= row(at)[at];
            let value = vector[at];
            vector[..at].iter_mut().zip(row(at)).for_each(|(other, factor)| *other -= value * factor);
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
            let wanted: Vec<f64> = (0..size).map(|_| rng.normal()).collect();
            let image = |x: &[f64]| -> Vec<f64> {
                (0..size)
                    .map(|i| (0..size).map(|j| (product(i, j) + f64::from(i == j)) * x[j]).sum())
                    .collect()
            };
            let mut answers = Vec::new();
            for isa in Isa::available() {
                let factor = Cholesky::new(isa, size, |i, row| {
                    (0..=i).for_each(|j| row[j] = (product(i, j) + f64::from(i == j)) as f32);
                });
                let mut answer = image(&wanted);
                factor.solve(&mut answer);
                let worst = answer.iter().zip(&wanted).map(|(a, b)| (a - b).abs()).fold(0.0, f64::max);
                assert!(worst < 1e-3, "{size}: off by {worst}");
                answers.push(answer);
            }
            assert!(answers.iter().all(|answer| *answer == answers[0]), "levels differ at {size}");
        }
    }

    #[test]
    fn duplicate_column_gets_a_zero_component() {
        let matrix = [[2.0f32, 2.0, 1.0], [2.0, 2.0, 1.0], [1.0, 1.0, 3.0]];
        let factor = Cholesky::new(Isa::Portable, 3, |i, row| row[..=i].copy_from_slice(&matrix[i][..=i]));
        let mut answer = vec![3.0, 3.0, 4.0];
        factor.solve(&mut answer);
        assert!((answer[0] - 1.0).abs() < 1e-6 && answer[1] == 0.0 && (answer[2] - 1.0).abs() < 1e-6);
    }
}
