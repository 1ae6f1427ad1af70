//! Column sums and sums of squares over the raw rows of a block.

use super::input::for_each_value;
use dunlin::data::{Block, Contents};
use dunlin_math::isa::{Isa, Kernel, run_at};

/// The number of rows that are summed in registers before the totals are loaded and stored.
const GROUP_ROWS: usize = 4;

/// Returns Σ v x for each of `width` columns, where v are the `weights`, or 1 if there are none.
pub(super) fn sums(block: &Block, weights: &[f64], width: usize, isa: Isa) -> Vec<f64> {
    match weights.is_empty() {
        true => column_dots(block, &vec![1.0; block.rows()], width, isa),
        false => column_dots(block, weights, width, isa),
    }
}

/// Returns Σ v (x − center)² for each column, where v are the `weights` or 1, and the result of
/// [`column_dots`] for `vector`.
pub(super) fn squares(
    block: &Block,
    weights: &[f64],
    centers: &[f64],
    vector: &[f64],
    isa: Isa,
) -> [Vec<f64>; 2] {
    if let (true, Contents::Dense(rows)) = (weights.is_empty(), &block.contents) {
        let mut out = [(); 2].map(|()| vec![0.0; centers.len()]);
        run_at(isa, Squares { values: &rows.values, centers, vector, out: &mut out });
        return out;
    }
    [sparse_squares(block, weights, centers), column_dots(block, vector, centers.len(), isa)]
}

/// Returns the first result of [`squares`] for a block that is sparse or has weights.
pub(super) fn sparse_squares(block: &Block, weights: &[f64], centers: &[f64]) -> Vec<f64> {
    match weights.is_empty() {
        true => unweighted_squares(block, centers),
        false => weighted_squares(block, weights, centers),
    }
}

fn unweighted_squares(block: &Block, centers: &[f64]) -> Vec<f64> {
    let mut out = vec![0.0; centers.len()];
    if let Contents::Sparse(rows) = &block.contents {
        let mut stored_count = vec![0usize; centers.len()];
        for (column, value) in rows.columns.iter().zip(&rows.values) {
            let column = *column as usize;
            stored_count[column] += 1;
            out[column] += (f64::from(*value) - centers[column]).powi(2);
        }
        for ((out, stored_count), center) in out.iter_mut().zip(stored_count).zip(centers) {
            *out += (block.rows() - stored_count) as f64 * center * center;
        }
    }
    out
}

/// Returns Σ v (x − center)² for each column. It sums in row order, so that the weights of a column without
/// zeros add up to exactly the total weight.
fn weighted_squares(block: &Block, weights: &[f64], centers: &[f64]) -> Vec<f64> {
    let (mut out, mut stored_weight) = (vec![0.0; centers.len()], vec![0.0; centers.len()]);
    for_each_value(block, |row, column, value| {
        stored_weight[column] += weights[row];
        out[column] += weights[row] * (value - centers[column]).powi(2);
    });
    let total = weights.iter().fold(0.0, |total, weight| total + weight);
    for ((out, stored_weight), center) in out.iter_mut().zip(stored_weight).zip(centers) {
        *out += (total - stored_weight) * center * center;
    }
    out
}

/// Returns the dot product of each of `width` columns with `vector`.
pub(super) fn column_dots(block: &Block, vector: &[f64], width: usize, isa: Isa) -> Vec<f64> {
    let mut out = vec![0.0; width];
    match &block.contents {
        Contents::Dense(rows) => run_at(isa, ColumnDots { values: &rows.values, vector, out: &mut out }),
        Contents::Sparse(rows) => {
            for (range, target) in rows.offsets.windows(2).zip(vector) {
                for index in range[0] as usize..range[1] as usize {
                    out[rows.columns[index] as usize] += f64::from(rows.values[index]) * target;
                }
            }
        }
        _ => {}
    }
    out
}

/// The kernel of [`squares`] for dense, unweighted rows.
struct Squares<'a> {
    values: &'a [f32],
    centers: &'a [f64],
    vector: &'a [f64],
    out: &'a mut [Vec<f64>; 2],
}

impl Kernel for Squares<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let (width, [squares, products]) = (self.centers.len(), self.out);
        let square = |value: f32, center: f64| (f64::from(value) - center) * (f64::from(value) - center);
        let mut groups = self.values.chunks_exact((GROUP_ROWS * width).max(1));
        let (factors, remaining_factors) = self.vector.as_chunks::<GROUP_ROWS>();
        for (rows, [s, t, u, v]) in (&mut groups).zip(factors) {
            let [a, b, c, d] = split_group(rows, width);
            let out = squares.iter_mut().zip(products.iter_mut()).zip(self.centers);
            for (index, ((out, product), center)) in out.enumerate() {
                *out += (square(a[index], *center) + square(b[index], *center))
                    + (square(c[index], *center) + square(d[index], *center));
                *product += (f64::from(a[index]) * s + f64::from(b[index]) * t)
                    + (f64::from(c[index]) * u + f64::from(d[index]) * v);
            }
        }
        for (row, factor) in groups.remainder().chunks_exact(width.max(1)).zip(remaining_factors) {
            let out = squares.iter_mut().zip(products.iter_mut()).zip(self.centers);
            for (((out, product), center), value) in out.zip(row) {
                *out += square(*value, *center);
                *product += f64::from(*value) * factor;
            }
        }
    }
}

/// The kernel of [`column_dots`] for dense rows.
struct ColumnDots<'a> {
    values: &'a [f32],
    vector: &'a [f64],
    out: &'a mut [f64],
}

impl Kernel for ColumnDots<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let width = self.out.len();
        let mut groups = self.values.chunks_exact((GROUP_ROWS * width).max(1));
        let (factors, remaining_factors) = self.vector.as_chunks::<GROUP_ROWS>();
        for (rows, [s, t, u, v]) in (&mut groups).zip(factors) {
            let [a, b, c, d] = split_group(rows, width);
            for (index, out) in self.out.iter_mut().enumerate() {
                *out += (f64::from(a[index]) * s + f64::from(b[index]) * t)
                    + (f64::from(c[index]) * u + f64::from(d[index]) * v);
            }
        }
        for (row, factor) in groups.remainder().chunks_exact(width.max(1)).zip(remaining_factors) {
            self.out.iter_mut().zip(row).for_each(|(out, value)| *out += f64::from(*value) * factor);
        }
    }
}

/// Splits a group into its four rows of `width` values.
#[inline(always)]
fn split_group(rows: &[f32], width: usize) -> [&[f32]; GROUP_ROWS] {
    let (ab, cd) = rows.split_at(2 * width);
    let ((a, b), (c, d)) = (ab.split_at(width), cd.split_at(width));
    [&a[..width], &b[..width], &c[..width], &d[..width]]
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin::data::{DenseRows, SparseRows};

    #[test]
    fn dense_and_sparse_rows_have_the_same_sums() {
        let values = vec![1.0f32, 0.0, 2.0, 0.0, 0.0, -3.0];
        let dense = DenseRows { width: 3, values, classes: vec![0; 2], ..DenseRows::default() };
        let sparse = SparseRows {
            offsets: vec![0, 2, 3],
            columns: vec![0, 2, 2],
            values: vec![1.0, 2.0, -3.0],
            classes: vec![0; 2],
            ..SparseRows::default()
        };
        for contents in [Contents::Dense(dense), Contents::Sparse(sparse)] {
            let block = Block { id: 0, first_row: 0, end_row: 2, contents };
            for isa in Isa::available() {
                assert_eq!(sums(&block, &[], 3, isa), [1.0, 0.0, -1.0]);
                assert_eq!(sums(&block, &[2.0, 0.5], 3, isa), [2.0, 0.0, 2.5]);
                let [centers, vector] = [[0.5, 0.0, -0.5], [-1.0, 1.0, 0.0]];
                let squares = |weights: &[f64]| squares(&block, weights, &centers, &vector[..2], isa);
                assert_eq!(squares(&[]), [[0.5, 0.0, 12.5], [-1.0, 0.0, -5.0]]);
                assert_eq!(squares(&[2.0, 0.5]), [[0.625, 0.0, 15.625], [-1.0, 0.0, -5.0]]);
                assert_eq!(column_dots(&block, &[-1.0, 1.0], 3, isa), [-1.0, 0.0, -5.0]);
            }
        }
    }
}
