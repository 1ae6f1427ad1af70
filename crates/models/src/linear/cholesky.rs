//! Cholesky factorization A = L Lᵀ of a symmetric matrix, stored as its packed lower triangle in row-major
//! order.
//!
//! Like all kernels, this code uses plain loops. A closure passed to the standard library may be compiled
//! without the caller's target features, which turns a fused multiply-add into a function call.

/// The minimum pivot as a fraction of the diagonal entry. Smaller pivots are rounding error.
const MIN_RELATIVE_PIVOT: f64 = 1e-12;

/// Returns the offset of a row in a packed triangle.
#[inline(always)]
pub(crate) fn row_start(row: usize) -> usize {
    row * (row + 1) / 2
}

/// Returns the dot product of two slices of equal length, using eight accumulators.
#[inline(always)]
pub(crate) fn fma_dot(a: &[f64], b: &[f64]) -> f64 {
    // Zipping borrowed `chunks_exact` iterators would test both for their end, and the loop would not be unrolled.
    let ((left, left_tail), (right, right_tail)) = (a.as_chunks::<8>(), b.as_chunks::<8>());
    let mut sums = [0.0f64; 8];
    for (left, right) in left.iter().zip(right) {
        for lane in 0..8 {
            sums[lane] = left[lane].mul_add(right[lane], sums[lane]);
        }
    }
    let tail = left_tail.iter().zip(right_tail).map(|(a, b)| a * b).sum::<f64>();
    sums.iter().sum::<f64>() + tail
}

/// Overwrites A, which has `size` rows, with its factor L.
#[inline(always)]
pub(crate) fn factorize(triangle: &mut [f64], size: usize) {
    for row in 0..size {
        factorize_row(triangle, row);
    }
}

/// Overwrites a row of A with that of L, given the earlier rows of L. Returns false if the row depends linearly on them,
/// in which case it gets the minimum pivot.
#[inline(always)]
pub(crate) fn factorize_row(triangle: &mut [f64], row: usize) -> bool {
    let (previous_rows, current_row) = triangle.split_at_mut(row_start(row));
    let current_row = &mut current_row[..=row];
    for column in 0..row {
        let previous_row = &previous_rows[row_start(column)..][..=column];
        current_row[column] = (current_row[column]
            - fma_dot(&current_row[..column], &previous_row[..column]))
            / previous_row[column];
    }
    let pivot = current_row[row] - fma_dot(&current_row[..row], &current_row[..row]);
    let min_pivot = MIN_RELATIVE_PIVOT * current_row[row];
    current_row[row] = pivot.max(min_pivot).sqrt();
    pivot > min_pivot
}

/// Estimates A over all data rows, given the triangle of a sample of rows and the exact diagonal. The result
/// has the exact diagonal and `correlation_scale` times the sample's correlations. A scale below 1 leaves
/// some curvature in directions that the sample does not cover; steps along them would otherwise be too long.
#[inline(always)]
pub(crate) fn rescale_to_diagonal(triangle: &mut [f64], diagonal: &[f64], correlation_scale: f64) {
    let mut scales = vec![0.0; diagonal.len()];
    for (row, exact_diagonal) in diagonal.iter().enumerate() {
        let current_row = &mut triangle[row_start(row)..][..=row];
        scales[row] = if current_row[row] > 0.0 { (exact_diagonal / current_row[row]).sqrt() } else { 0.0 };
        for (value, scale) in current_row.iter_mut().zip(&scales) {
            *value *= correlation_scale * scales[row] * scale;
        }
        current_row[row] = *exact_diagonal;
    }
}

/// Eliminates the last variable from A = [[B, h], [hᵀ, β]]. B becomes the Schur complement B − h hᵀ / β, and
/// the last row becomes h / β followed by β.
#[inline(always)]
pub(crate) fn eliminate_last(triangle: &mut [f64], size: usize) {
    let (leading_rows, last_row) = triangle.split_at_mut(row_start(size - 1));
    let (means, pivot) = last_row.split_at_mut(size - 1);
    pivot[0] = pivot[0].max(f64::MIN_POSITIVE);
    for row in 0..size - 1 {
        let coupling = means[row];
        means[row] /= pivot[0];
        for (value, mean) in leading_rows[row_start(row)..][..=row].iter_mut().zip(&*means) {
            *value = mean.mul_add(-coupling, *value);
        }
    }
}

/// Overwrites x with (L Lᵀ)⁻¹ x.
#[inline(always)]
pub(crate) fn solve_vector(factor: &[f64], x: &mut [f64]) {
    for row in 0..x.len() {
        let factors = &factor[row_start(row)..][..=row];
        x[row] = (x[row] - fma_dot(&factors[..row], &x[..row])) / factors[row];
    }
    for row in (0..x.len()).rev() {
        let factors = &factor[row_start(row)..][..=row];
        let value = x[row] / factors[row];
        x[row] = value;
        for (earlier, factor) in x[..row].iter_mut().zip(factors) {
            *earlier = factor.mul_add(-value, *earlier);
        }
    }
}

/// Overwrites X, of shape (rows of A, `stride`), with A⁻¹ X. `has_unpenalized_intercept` means that the last
/// variable was removed by [`eliminate_last`].
#[inline(always)]
pub(crate) fn solve(factor: &[f64], has_unpenalized_intercept: bool, x: &mut [f64], stride: usize) {
    if !has_unpenalized_intercept {
        return solve_columns(factor, x, stride);
    }
    let (leading_rows, last_row) = x.split_at_mut(x.len() - stride);
    let size = leading_rows.len() / stride;
    let (factor, means) = factor.split_at(row_start(size));
    for (row, mean) in leading_rows.chunks_exact_mut(stride).zip(means) {
        axpy(row, -mean, last_row);
    }
    solve_columns(factor, leading_rows, stride);
    for value in last_row.iter_mut() {
        *value /= means[size];
    }
    for (row, mean) in leading_rows.chunks_exact(stride).zip(means) {
        axpy(last_row, -mean, row);
    }
}

/// Computes y += scale × x.
#[inline(always)]
pub(crate) fn axpy(y: &mut [f64], scale: f64, x: &[f64]) {
    for (y, x) in y.iter_mut().zip(x) {
        *y = scale.mul_add(*x, *y);
    }
}

/// Applies [`solve_vector`] to every column of X.
#[inline(always)]
fn solve_columns(factor: &[f64], x: &mut [f64], stride: usize) {
    if stride == 1 {
        return solve_vector(factor, x);
    }
    let size = x.len() / stride;
    for row in 0..size {
        let (previous_rows, current_row) = x.split_at_mut(row * stride);
        let current_row = &mut current_row[..stride];
        let factors = &factor[row_start(row)..][..=row];
        for (previous_row, factor) in previous_rows.chunks_exact(stride).zip(factors) {
            for (current_row, previous_row) in current_row.iter_mut().zip(previous_row) {
                *current_row = factor.mul_add(-previous_row, *current_row);
            }
        }
        for current_row in current_row {
            *current_row /= factors[row];
        }
    }
    for row in (0..size).rev() {
        let (previous_rows, current_row) = x.split_at_mut(row * stride);
        let current_row = &mut current_row[..stride];
        let factors = &factor[row_start(row)..][..=row];
        for current_row in current_row.iter_mut() {
            *current_row /= factors[row];
        }
        for (previous_row, factor) in previous_rows.chunks_exact_mut(stride).zip(factors) {
            for (previous_row, current_row) in previous_row.iter_mut().zip(&*current_row) {
                *previous_row = factor.mul_add(-current_row, *previous_row);
            }
        }
    }
}
