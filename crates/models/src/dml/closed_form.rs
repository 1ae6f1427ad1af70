//! The closed-form solver, which computes the metric from covariances without pairs or gradient steps.
//!
//! Let S be the within-class covariance and T the total covariance. The metric M = LᵀL minimizes
//!
//! ```text
//! tr(M S) + tr(M⁻¹ T)
//! ```
//!
//! The solution satisfies M S M = T. It is the matrix geometric mean of S⁻¹ and T, written S⁻¹ # T (Zadeh,
//! Hosseini and Sra 2016). It is computed by the arithmetic-harmonic mean iteration, which converges in about
//! ten steps.

use super::pairs::Rows;
use super::{CLASS_SUMS, Dml, FEATURE_GRAM, MOMENTS, TRANSFORM, log_determinant};
use crate::factors::flat;
use crate::nmf::product::add_products;
use dunlin::{Error, Params, Result};
use dunlin_math::isa;
use dunlin_math::isa::{Kernel, run_at};

/// The fraction of the mean variance that is added to each variance, because small variances are estimated
/// poorly when there are few rows.
const RIDGE: f64 = 0.1;
/// A lower bound on the mean variance of S, relative to that of T, for data in which every row equals its
/// class mean.
const MIN_WITHIN_VARIANCE: f64 = 1e-4;
/// The maximum number of iterations. Each divides the largest eigenvalue ratio of the two matrices by four.
const MAX_ITERATIONS: usize = 60;
/// The number of rows that are eliminated together.
const PIVOT_BLOCK_ROWS: usize = 8;

impl Dml {
    /// Adds the labeled rows to the sums that the closed form needs.
    pub(super) fn accumulate(&self, rows: &Rows, params: &mut Params) {
        let (features, mut values) = (self.shape.columns, Vec::new());
        let mut classes = params.table_mut::<f64>(CLASS_SUMS);
        for (row, class) in rows.classes().iter().enumerate() {
            if *class as usize >= self.shape.classes.len() {
                continue; // The class is unknown.
            }
            let (start, sums) = (values.len(), classes.row_mut(*class as usize));
            values.resize(start + features, 0.0f32);
            rows.for_each_value(row, |column, value| {
                values[start + column] = value;
                sums[column] += f64::from(value);
            });
            sums[features] += 1.0;
        }
        let rows =
            dunlin::data::Rows::Dense { width: features, values: &values, count: values.len() / features };
        add_products(rows, &values, &mut params.table_mut(FEATURE_GRAM));
    }

    /// Returns the within-class and total covariances of the scaled features.
    fn covariances(&self, params: &Params) -> [Vec<f64>; 2] {
        let (size, table) = (self.shape.columns, params.table::<f64>(CLASS_SUMS));
        let mut within = flat(params.table(FEATURE_GRAM));
        let mut total = within.clone();
        let mut overall_sums = vec![0.0; size + 1];
        let subtract_mean = |scatter: &mut [f64], sums: &[f64]| {
            for (row, left) in scatter.chunks_exact_mut(size).zip(sums) {
                let factor = left / sums[size];
                row.iter_mut().zip(sums).for_each(|(value, right)| *value -= factor * right);
            }
        };
        for class in (0..table.rows()).map(|class| table.row(class)).filter(|class| class[size] > 0.0) {
            subtract_mean(&mut within, class);
            overall_sums.iter_mut().zip(class).for_each(|(sum, value)| *sum += value);
        }
        subtract_mean(&mut total, &overall_sums);
        let scales = self.scales(params);
        for matrix in [&mut within, &mut total] {
            for (row, left) in matrix.chunks_exact_mut(size).zip(&scales) {
                let factor = f64::from(*left) / overall_sums[size];
                row.iter_mut().zip(&scales).for_each(|(value, right)| *value *= factor * f64::from(*right));
            }
        }
        [within, total]
    }

    /// Returns the within-class variance of L x divided by its total variance.
    pub(super) fn scatter_ratio(&self, params: &Params) -> f64 {
        let (size, rows) = (self.shape.columns, self.shape.rows as f64);
        let (transform, moments) = (params.table::<f32>(TRANSFORM), params.table::<f64>(MOMENTS));
        let (scales, classes, mut between_variance) =
            (self.scales(params), params.table::<f64>(CLASS_SUMS), 0.0);
        for sums in classes.range().map(|class| classes.row(class)).filter(|sums| sums[size] > 0.0) {
            let mut embedding = vec![0.0; size];
            for (feature, scale) in scales.iter().enumerate() {
                let offset =
                    (sums[feature] / sums[size] - moments.row(feature)[0] / rows) * f64::from(*scale);
                embedding
                    .iter_mut()
                    .zip(transform.row(feature))
                    .for_each(|(sum, value)| *sum += offset * f64::from(*value));
            }
            between_variance += sums[size] / rows * embedding.iter().map(|value| value * value).sum::<f64>();
        }
        // `solve` scales L so that the within-class and total variances sum to the margin. Their difference
        // is the between-class variance.
        (self.config.margin - between_variance).max(0.0) / (self.config.margin + between_variance)
    }

    /// Sets L to the closed-form solution, scaled so that the margin is halfway between the mean squared
    /// distances of similar and of random pairs.
    pub(super) fn solve(&self, params: &mut Params) -> Result<()> {
        let (size, [within, total]) = (self.shape.columns, self.covariances(params));
        let solution = geometric_mean_metric(within.clone(), total.clone(), size);
        let mut metric = solution.ok_or_else(|| {
            Error::Data(
                "dml: the feature covariances are all 0 or not finite; check that at least one feature \
                 varies"
                    .into(),
            )
        })?;
        let mean_squared_distance =
            |covariance: &[f64]| metric.iter().zip(covariance).map(|(m, c)| 2.0 * m * c).sum::<f64>();
        let scale =
            2.0 * self.config.margin / (mean_squared_distance(&within) + mean_squared_distance(&total));
        metric.iter_mut().for_each(|value| *value *= scale);
        if !log_determinant(&mut metric, size).is_finite() {
            return Err(Error::Data("dml: the closed-form metric is singular; use solver=descent".into()));
        }
        let mut transform = params.table_mut::<f32>(TRANSFORM);
        for (feature, factor) in metric.chunks_exact(size).enumerate() {
            let row = &mut transform.row_mut(feature)[..=feature];
            row.iter_mut().zip(factor).for_each(|(value, factor)| *value = *factor as f32);
        }
        Ok(())
    }
}

/// Returns S⁻¹ # T for two (`size`, `size`) covariances after adding their ridges, or `None` if there is no
/// finite solution.
pub(super) fn geometric_mean_metric(
    mut within: Vec<f64>,
    mut total: Vec<f64>,
    size: usize,
) -> Option<Vec<f64>> {
    let mean_diagonal = |matrix: &[f64]| matrix.iter().step_by(size + 1).sum::<f64>() / size as f64;
    let (mean_within, mean_total) = (mean_diagonal(&within), mean_diagonal(&total));
    within
        .iter_mut()
        .step_by(size + 1)
        .for_each(|value| *value += RIDGE * mean_within.max(MIN_WITHIN_VARIANCE * mean_total));
    total.iter_mut().step_by(size + 1).for_each(|value| *value += RIDGE * mean_total);
    // The two means start at S⁻¹ and T and converge to each other. Their inverses are tracked too.
    let (mut arithmetic_mean, mut harmonic_mean) = (inverse(&within, size)?, total);
    let (mut arithmetic_inverse, mut harmonic_inverse) = (within, inverse(&harmonic_mean, size)?);
    // For any c > 0, the matrices c · S⁻¹ and T / c have the same geometric mean. Choosing c to equalize
    // their traces brings them closer together.
    let balance = (mean_diagonal(&harmonic_mean) / mean_diagonal(&arithmetic_mean)).sqrt();
    for (matrix, factor) in [
        (&mut arithmetic_mean, balance),
        (&mut harmonic_mean, 1.0 / balance),
        (&mut arithmetic_inverse, 1.0 / balance),
        (&mut harmonic_inverse, balance),
    ] {
        matrix.iter_mut().for_each(|value| *value *= factor);
    }
    for _ in 0..MAX_ITERATIONS {
        let squared_difference: f64 =
            arithmetic_mean.iter().zip(&harmonic_mean).map(|(a, b)| (a - b) * (a - b)).sum();
        let squared_norm: f64 = arithmetic_mean.iter().map(|a| a * a).sum();
        arithmetic_mean.iter_mut().zip(&harmonic_mean).for_each(|(a, b)| *a = 0.5 * (*a + b));
        // Convergence is quadratic, so the error of this mean is below single precision.
        if squared_difference <= 1e-9 * squared_norm {
            return Some(arithmetic_mean);
        }
        harmonic_inverse.iter_mut().zip(&arithmetic_inverse).for_each(|(a, b)| *a = 0.5 * (*a + b));
        (arithmetic_inverse, harmonic_mean) =
            (inverse(&arithmetic_mean, size)?, inverse(&harmonic_inverse, size)?);
    }
    None
}

/// Returns the inverse of a symmetric matrix, or `None` if it is not positive definite.
fn inverse(matrix: &[f64], size: usize) -> Option<Vec<f64>> {
    let mut inverse = matrix.to_vec();
    run_at(isa::level(), Invert { matrix: &mut inverse, size }).then_some(inverse)
}

/// In-place Gauss-Jordan elimination, [`PIVOT_BLOCK_ROWS`] rows at a time.
struct Invert<'a> {
    matrix: &'a mut [f64],
    size: usize,
}

impl Kernel for Invert<'_> {
    type Out = bool;
    #[inline(always)]
    fn run(self) -> bool {
        let Invert { matrix, size } = self;
        let mut panel = vec![0.0f64; PIVOT_BLOCK_ROWS * size];
        for first in (0..size).step_by(PIVOT_BLOCK_ROWS) {
            let count = PIVOT_BLOCK_ROWS.min(size - first);
            let mut pivot_block = [[0.0f64; PIVOT_BLOCK_ROWS]; PIVOT_BLOCK_ROWS];
            for (row, pivot_block) in pivot_block[..count].iter_mut().enumerate() {
                pivot_block[..count].copy_from_slice(&matrix[(first + row) * size + first..][..count]);
            }
            if !invert_pivot_block(&mut pivot_block, count) {
                return false;
            }
            // Multiply the pivot rows by the inverse of the pivot block.
            for (out, pivot_block) in panel.chunks_exact_mut(size).zip(&pivot_block[..count]) {
                out.fill(0.0);
                for (factor, row) in
                    pivot_block.iter().zip(matrix[first * size..].chunks_exact(size)).take(count)
                {
                    for (out, value) in out.iter_mut().zip(row) {
                        *out = factor.mul_add(*value, *out);
                    }
                }
                out[first..first + count].copy_from_slice(&pivot_block[..count]);
            }
            for (index, row) in matrix.chunks_exact_mut(size).enumerate() {
                if (first..first + count).contains(&index) {
                    row.copy_from_slice(&panel[(index - first) * size..][..size]);
                    continue;
                }
                let mut factors = [0.0f64; PIVOT_BLOCK_ROWS];
                for (factor, value) in factors.iter_mut().zip(&mut row[first..first + count]) {
                    *factor = -std::mem::take(value);
                }
                add_panel(row, &factors, &panel);
            }
        }
        true
    }
}

/// Adds the rows of `panel`, weighted by `factors`, to `row`.
#[inline(always)]
fn add_panel(row: &mut [f64], factors: &[f64; PIVOT_BLOCK_ROWS], panel: &[f64]) {
    let size = row.len();
    let rows: [&[f64]; PIVOT_BLOCK_ROWS] = std::array::from_fn(|index| &panel[index * size..][..size]);
    for index in 0..size {
        let mut sum = row[index];
        for k in 0..PIVOT_BLOCK_ROWS {
            sum = factors[k].mul_add(rows[k][index], sum);
        }
        row[index] = sum;
    }
}

/// Inverts the leading `count` x `count` block in place. Returns false if a pivot is not positive.
#[inline(always)]
fn invert_pivot_block(pivot_block: &mut [[f64; PIVOT_BLOCK_ROWS]; PIVOT_BLOCK_ROWS], count: usize) -> bool {
    for k in 0..count {
        let pivot = std::mem::replace(&mut pivot_block[k][k], 1.0);
        if !(pivot > 0.0 && pivot.is_finite()) {
            return false;
        }
        pivot_block[k].iter_mut().for_each(|value| *value /= pivot);
        let pivot_row = pivot_block[k];
        for (_, row) in pivot_block.iter_mut().enumerate().filter(|(index, _)| *index != k) {
            let factor = std::mem::take(&mut row[k]);
            row.iter_mut().zip(&pivot_row).for_each(|(value, entry)| *value -= factor * entry);
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::rng::stream;

    fn product(a: &[f64], b: &[f64], size: usize) -> Vec<f64> {
        let element =
            |index: usize| (0..size).map(|k| a[index / size * size + k] * b[k * size + index % size]).sum();
        (0..size * size).map(element).collect()
    }

    /// Returns the covariance of random rows whose feature scales range from 1 to 1,000.
    fn covariance(size: usize, seed: u64) -> Vec<f64> {
        let mut rng = stream(seed, "closed-test", &[]);
        let rows: Vec<f64> =
            (0..3 * size * size).map(|index| rng.normal() * 10f64.powi((index % size % 4) as i32)).collect();
        let element =
            |index: usize| rows.chunks_exact(size).map(|row| row[index / size] * row[index % size]).sum();
        (0..size * size).map(element).collect()
    }

    #[test]
    fn the_inverse_times_the_matrix_is_the_identity() {
        for size in [1, 7, 8, 9, 30] {
            let matrix = covariance(size, 1);
            let identity = product(&matrix, &inverse(&matrix, size).expect("definite"), size);
            for (index, value) in identity.iter().enumerate() {
                let expected = f64::from(u8::from(index / size == index % size));
                assert!((value - expected).abs() < 1e-6, "{size}: {value} at {index}");
            }
        }
        assert_eq!(inverse(&[1.0, 2.0, 2.0, 1.0], 2), None);
    }

    /// Checks M S M = T for the matrices with their ridges.
    #[test]
    fn geometric_mean_maps_one_covariance_to_the_other() {
        for size in [1, 5, 20] {
            let (within, total) = (covariance(size, 1), covariance(size, 2));
            let solution = geometric_mean_metric(within.clone(), total.clone(), size)
                .expect("the geometric mean exists");
            let add_ridge = |mut matrix: Vec<f64>| {
                let mean = matrix.iter().step_by(size + 1).sum::<f64>() / size as f64;
                matrix.iter_mut().step_by(size + 1).for_each(|value| *value += RIDGE * mean);
                matrix
            };
            let (within, total) = (add_ridge(within), add_ridge(total));
            let reconstructed = product(&product(&solution, &within, size), &solution, size);
            let largest = total.iter().fold(0.0f64, |largest, value| largest.max(value.abs()));
            for (reconstructed, total) in reconstructed.iter().zip(&total) {
                assert!((reconstructed - total).abs() < 1e-6 * largest, "{size}: {reconstructed} {total}");
            }
        }
    }
}
