//! The evaluation kernel: loss, accuracy, entropy of the dual variables, and class probabilities.

use super::double_precision;
use super::dual::{add_bias, softmax};
use crate::kernel::{RowCallback, Rows, Width, WidthKernel};
use dunlin::{Table, data::UNKNOWN};
use dunlin_math::loops::{ln, sum};

/// A kernel that evaluates the model on a block's rows, in order.
pub(super) struct Evaluation<'a> {
    pub(super) rows: Rows<'a>,
    /// The class of each row, or [`UNKNOWN`].
    pub(super) labels: &'a [u32],
    /// The dual variables, of shape (rows, stride), or empty.
    pub(super) probabilities: &'a [f32],
    /// The weights, of shape (features + bias, width).
    pub(super) weights: Table<'a, f32>,
    /// Number of classes.
    pub(super) classes: usize,
    /// The row of the bias, if there is one.
    pub(super) bias: Option<usize>,
    /// An optional callback that receives each row's index and its class probabilities.
    pub(super) on_row: Option<RowCallback<'a>>,
}

/// If a probability p exceeds this value, its single-precision rounding error is about a thousandth of 1 − p
/// or more, so its logarithm is computed in double precision.
const NEAR_ONE_PROBABILITY: f32 = 0.999_9;

/// The sums that [`Evaluation`] returns, weighted by the row weights.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    /// Σ −ln p(class), in nats, over rows whose class is known.
    pub(super) loss: f64,
    /// The total entropy −Σ_k p_k ln p_k of the dual variables, in nats.
    pub(super) entropy: f64,
    /// The number of rows.
    pub(super) rows: f64,
    /// The number of correctly classified rows. Ties go to the lowest class.
    pub(super) correct_rows: f64,
    /// The number of rows whose class was seen in training.
    pub(super) known_class_rows: f64,
}

impl WidthKernel for Evaluation<'_> {
    type Out = Totals;

    #[inline(always)]
    fn run(mut self, width: impl Width) -> Totals {
        let stride = width.get();
        let (mut scores, mut predicted_probabilities) = (width.zeros(), width.zeros());
        let (scores, predicted_probabilities) =
            (&mut scores.as_mut()[..stride], &mut predicted_probabilities.as_mut()[..stride]);
        let mut totals = Totals::default();
        for (row, label) in self.labels.iter().enumerate() {
            let weight = f64::from(self.rows.weight(row));
            totals.rows += weight;
            let (columns, values) = self.rows.row(row);
            width.dot(&self.weights, columns, values, scores);
            if let Some(bias) = self.bias {
                add_bias(scores, self.weights.padded(bias));
            }
            let total = softmax(scores, self.classes, predicted_probabilities);
            if let Some(on_row) = &mut self.on_row {
                on_row(row, &predicted_probabilities[..self.classes]);
            }
            if let Some(duals) = self.probabilities.get(row * stride..(row + 1) * stride) {
                for (term, p) in predicted_probabilities.iter_mut().zip(duals) {
                    *term = p * ln(p.max(1e-30));
                }
                let true_class = *label as usize;
                if duals.get(true_class).is_some_and(|p| *p > NEAR_ONE_PROBABILITY) {
                    predicted_probabilities[true_class] =
                        -double_precision::label_entropy(duals, true_class) as f32;
                }
                totals.entropy -= weight * f64::from(sum(predicted_probabilities));
            }
            if *label == UNKNOWN {
                continue;
            }
            let label_score = scores[*label as usize];
            totals.known_class_rows += weight;
            let log_sum_exp = match total * NEAR_ONE_PROBABILITY < 1.0 {
                true => double_precision::log_sum_exp(&scores[..self.classes]),
                false => f64::from(total).ln(),
            };
            totals.loss += weight * (log_sum_exp - f64::from(label_score));
            if scores.iter().position(|score| *score == 0.0) == Some(*label as usize) {
                totals.correct_rows += weight;
            }
        }
        totals
    }
}
