//! The scores and probabilities of rows.

use crate::kernel::Rows;
use dunlin_math::isa::Kernel;
use dunlin_math::loops::exp;

/// Returns 1 / (1 + exp(−x)) to about 1 ulp. The result is exactly 0 below −87.
#[inline(always)]
pub(super) fn sigmoid(x: f32) -> f32 {
    let exp_neg_abs = exp(-x.abs());
    (if x < 0.0 { exp_neg_abs } else { 1.0 }) / (1.0 + exp_neg_abs)
}

/// Returns w·x for one row, using four accumulators. All columns must be valid weight indices.
#[inline(always)]
pub(super) fn dot(weights: impl Fn(usize) -> f32, columns: &[u32], values: &[f32]) -> f32 {
    // Use four variables: an array would be kept in memory and stall every multiply-add.
    let (mut a, mut b, mut c, mut d) = (0.0f32, 0.0f32, 0.0f32, 0.0f32);
    let (column_chunks, last_columns) = columns.as_chunks::<4>();
    let (value_chunks, last_values) = values.as_chunks::<4>();
    for (columns, values) in column_chunks.iter().zip(value_chunks) {
        a = values[0].mul_add(weights(columns[0] as usize), a);
        b = values[1].mul_add(weights(columns[1] as usize), b);
        c = values[2].mul_add(weights(columns[2] as usize), c);
        d = values[3].mul_add(weights(columns[3] as usize), d);
    }
    for (column, value) in last_columns.iter().zip(last_values) {
        a = value.mul_add(weights(*column as usize), a);
    }
    (a + c) + (b + d)
}

/// Returns [`dot`] for a row whose columns are 0, 1, 2 and so on. The four accumulators then fit in one vector.
#[inline(always)]
fn dense_dot(weights: &[f32], values: &[f32]) -> f32 {
    let ((weights, last_weights), (values, last_values)) =
        (weights[..values.len()].as_chunks::<4>(), values.as_chunks::<4>());
    let mut sums = [0.0f32; 4];
    for (weights, values) in weights.iter().zip(values) {
        sums = std::array::from_fn(|lane| values[lane].mul_add(weights[lane], sums[lane]));
    }
    let [a, b, c, d] = sums;
    let a = last_weights.iter().zip(last_values).fold(a, |sum, (weight, value)| value.mul_add(*weight, sum));
    (a + c) + (b + d)
}

/// A kernel that computes w·x + b for every row.
pub(super) struct Margins<'a> {
    pub(super) rows: Rows<'a>,
    /// Number of rows.
    pub(super) row_count: usize,
    /// One weight per feature, followed by the bias.
    pub(super) weights: &'a [f32],
    /// The index of the bias, if there is one.
    pub(super) bias: Option<usize>,
}

impl Kernel for Margins<'_> {
    type Out = Vec<f32>;

    #[inline(always)]
    fn run(mut self) -> Vec<f32> {
        let bias = self.bias.map_or(0.0, |bias| self.weights[bias]);
        let mut margins = Vec::with_capacity(self.row_count);
        for row in 0..self.row_count {
            let product = match self.rows.full_row(row) {
                Some(values) => {
                    self.rows.prefetch_dense_after(row);
                    dense_dot(self.weights, values)
                }
                None => {
                    let (columns, values) = self.rows.row(row);
                    dot(|column| self.weights[column], columns, values)
                }
            };
            margins.push(bias + product);
        }
        margins
    }
}
