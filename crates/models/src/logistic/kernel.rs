//! Kernels that do not modify the weights: row scores, losses and the entropy of the dual variables.

use crate::kernel::Rows;
use dunlin::data::UNKNOWN;
use dunlin_math::isa::Kernel;
use dunlin_math::loops::{exp, ln};

/// Returns 1 / (1 + exp(−x)) to about 1 ulp. The result is exactly 0 below −87.
#[inline(always)]
pub(super) fn sigmoid(x: f32) -> f32 {
    let exp_neg_abs = exp(-x.abs());
    (if x < 0.0 { exp_neg_abs } else { 1.0 }) / (1.0 + exp_neg_abs)
}

/// Returns ln(1 + exp(−|x|)), given exp(−|x|).
#[inline(always)]
fn log1p(exp_neg_abs: f32) -> f32 {
    if exp_neg_abs < 1e-3 { exp_neg_abs * exp_neg_abs.mul_add(-0.5, 1.0) } else { ln(1.0 + exp_neg_abs) }
}

/// Returns w·x for one row, using four accumulators. All columns must be valid weight indices.
#[inline(always)]
pub(super) fn dot(weights: impl Fn(usize) -> f32, columns: &[u32], values: &[f32]) -> f32 {
    // Use four variables: an array would be kept in memory and stall every multiply-add.
    let (mut a, mut b, mut c, mut d) = (0.0f32, 0.0f32, 0.0f32, 0.0f32);
    let (mut column_chunks, mut value_chunks) = (columns.chunks_exact(4), values.chunks_exact(4));
    for (columns, values) in (&mut column_chunks).zip(&mut value_chunks) {
        a = values[0].mul_add(weights(columns[0] as usize), a);
        b = values[1].mul_add(weights(columns[1] as usize), b);
        c = values[2].mul_add(weights(columns[2] as usize), c);
        d = values[3].mul_add(weights(columns[3] as usize), d);
    }
    for (column, value) in column_chunks.remainder().iter().zip(value_chunks.remainder()) {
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

/// A kernel that replaces each score s with y σ(−y s) and returns Σ ln(1 + exp(−y s)), where σ is the sigmoid
/// and y is −1 for class 0 and 1 for class 1. Rows of an unknown class contribute nothing. All outputs are
/// multiplied by the row weights, if there are any.
pub(super) struct Losses<'a> {
    /// The score of each row on input, and y σ(−y s) on output.
    pub(super) margins: &'a mut [f32],
    /// Classes: 0, 1 or [`UNKNOWN`].
    pub(super) classes: &'a [u32],
    /// The weight of each row, or empty.
    pub(super) weights: &'a [f32],
    /// Receives the second derivative σ(s) σ(−s) of each row, unless it is empty.
    pub(super) curvatures: &'a mut [f32],
}

/// Number of rows processed at a time.
const CHUNK_ROWS: usize = 64;

impl Kernel for Losses<'_> {
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        let mut total = 0.0f64;
        let (mut curvatures, mut weights) =
            (self.curvatures.chunks_mut(CHUNK_ROWS), self.weights.chunks(CHUNK_ROWS));
        for (margins, classes) in self.margins.chunks_mut(CHUNK_ROWS).zip(self.classes.chunks(CHUNK_ROWS)) {
            let (mut losses, mut chunk_curvatures) = ([0.0f32; CHUNK_ROWS], [0.0f32; CHUNK_ROWS]);
            let outputs = losses.iter_mut().zip(&mut chunk_curvatures);
            for ((margin, class), (loss, curvature)) in margins.iter_mut().zip(classes).zip(outputs) {
                let sign = if *class == 0 { -1.0f32 } else { 1.0 };
                let known_class_mask = if *class == UNKNOWN { 0.0f32 } else { 1.0 };
                let signed_margin = sign * *margin;
                let exp_neg_abs = exp(-signed_margin.abs());
                let inverse = 1.0 / (1.0 + exp_neg_abs);
                *loss = known_class_mask
                    * (log1p(exp_neg_abs) + if signed_margin < 0.0 { -signed_margin } else { 0.0 });
                let slope = if signed_margin < 0.0 { inverse } else { exp_neg_abs * inverse };
                *curvature = known_class_mask * (exp_neg_abs * inverse * inverse);
                *margin = known_class_mask * sign * slope;
            }
            if let Some(weights) = weights.next() {
                for (((margin, loss), curvature), weight) in
                    margins.iter_mut().zip(&mut losses).zip(&mut chunk_curvatures).zip(weights)
                {
                    (*margin, *loss, *curvature) = (*margin * weight, *loss * weight, *curvature * weight);
                }
            }
            total += losses.iter().map(|loss| f64::from(*loss)).sum::<f64>();
            if let Some(curvatures) = curvatures.next() {
                curvatures.copy_from_slice(&chunk_curvatures[..curvatures.len()]);
            }
        }
        total
    }
}

/// A kernel that returns Σ −p ln p − (1 − p) ln(1 − p) in nats, where p = σ(logit). The fields are the logits
/// and the row weights, which may be empty.
pub(super) struct Entropy<'a>(pub(super) &'a [f32], pub(super) &'a [f32]);

impl Kernel for Entropy<'_> {
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        let (mut total, mut weights) = (0.0f64, self.1.chunks(CHUNK_ROWS));
        for logits in self.0.chunks(CHUNK_ROWS) {
            let mut terms = [0.0f32; CHUNK_ROWS];
            for (term, logit) in terms.iter_mut().zip(logits) {
                // With u = |logit|, the entropy is ln(1 + e⁻ᵘ) + u σ(−u).
                let u = logit.abs();
                let exp_neg_abs = exp(-u);
                *term = log1p(exp_neg_abs) + u * (exp_neg_abs / (1.0 + exp_neg_abs));
            }
            if let Some(weights) = weights.next() {
                terms.iter_mut().zip(weights).for_each(|(term, weight)| *term *= weight);
            }
            total += terms[..logits.len()].iter().map(|term| f64::from(*term)).sum::<f64>();
        }
        total
    }
}
