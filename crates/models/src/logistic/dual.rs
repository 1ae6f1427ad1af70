//! Stochastic dual coordinate ascent for the penalty ½‖w‖². Each step solves exactly for the dual variable of
//! one example.
//!
//! The dual variable of an example is p in [0, 1], and w = C Σ_i p_i y_i x_i. With all other variables fixed
//! and V lanes, the optimal p satisfies
//!
//! ```text
//! ln(p / (1 − p)) + a p = t,    a = C V ‖x‖²,    t = a p_old − y w·x
//! ```
//!
//! The solver stores the logit u of p, which stays accurate when p is near 0 or 1. With the sigmoid σ, the
//! equation becomes u + a σ(u) = t. Newton's method solves it, approaching the root from the side on which it
//! cannot overshoot. On several lanes the method is CoCoA+, as in [`softmax::dual`](crate::softmax::dual),
//! and the mean of the lanes' copies of the weights equals the weights implied by all dual variables.

use super::kernel::{dot, sigmoid};
use crate::kernel::Rows;
use crate::linear::squared_norms;
use dunlin::TableMut;
use dunlin::table::prefetch;
use dunlin_math::isa::Kernel;
use dunlin_math::loops::exp;
use serde::{Deserialize, Serialize};

/// The dual variables of a block. They are empty for the other solvers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Duals {
    /// ‖x‖² of each row, including the bias column.
    #[doc(alias = "squared_norms")]
    pub squares: Vec<f32>,
    /// ln(p / (1 − p)) of each row.
    pub logits: Vec<f32>,
}

/// The logit that represents p = 0. Its sigmoid is exactly 0.
const ZERO_LOGIT: f32 = -100.0;

impl Duals {
    /// Returns the initial state, p = 0 for every row, which corresponds to zero weights.
    pub(super) fn new(rows: &mut Rows, count: usize, has_bias: bool) -> Duals {
        Duals { squares: squared_norms(rows, count, has_bias), logits: vec![ZERO_LOGIT; count] }
    }
}

/// One pass over a block's rows in the given order. It returns false if a score is not finite.
pub(super) struct Pass<'a, 'b> {
    pub(super) rows: Rows<'a>,
    /// The class of each row, 0 or 1.
    pub(super) classes: &'a [u32],
    /// The order in which to visit the rows.
    pub(super) order: &'a [u32],
    pub(super) duals: &'a mut Duals,
    /// The weights, of shape (features + bias, 1).
    pub(super) weights: TableMut<'b, f32>,
    /// The row of the bias, if there is one.
    pub(super) bias: Option<usize>,
    /// C, which is multiplied by the weight of each row.
    pub(super) c: f32,
    /// The number of lanes V, by which CoCoA+ scales each update.
    pub(super) cocoa_scale: f32,
    /// A dual variable is left unchanged if it would change by less than this fraction of min(p, 1 − p).
    pub(super) min_change: f32,
}

impl Kernel for Pass<'_, '_> {
    type Out = bool;

    #[inline(always)]
    fn run(mut self) -> bool {
        for (index, row) in self.order.iter().enumerate() {
            // Rows are visited in random order, so prefetch in two stages: first a row's offset, then its
            // entries.
            if let Some(upcoming_row) = self.order.get(index + 6) {
                self.rows.prefetch_offset(*upcoming_row as usize);
                prefetch(&self.duals.squares[*upcoming_row as usize..]);
                prefetch(&self.duals.logits[*upcoming_row as usize..]);
            }
            if let Some(next_row) = self.order.get(index + 2) {
                self.rows.prefetch(*next_row as usize);
            }
            let row = *row as usize;
            let sign = if self.classes[row] == 0 { -1.0f32 } else { 1.0 };
            let c = self.c * self.rows.weight(row);
            let (columns, values) = self.rows.row(row);
            let bias = self.bias.map_or(0.0, |bias| self.weights.padded(bias)[0]);
            let score = sign * (bias + dot(|column| self.weights.padded(column)[0], columns, values));
            let a = c * self.cocoa_scale * self.duals.squares[row];
            if !(score.is_finite() && a.is_finite()) {
                return false;
            }
            let old_logit = self.duals.logits[row];
            let probability = sigmoid(old_logit);
            let complement = sigmoid(-old_logit);
            let new_logit =
                solve(a.mul_add(probability, -score), a.mul_add(-complement, -score), a, old_logit);
            let change = sigmoid(new_logit) - probability;
            if change.abs() <= self.min_change * probability.min(complement) {
                continue;
            }
            self.duals.logits[row] = new_logit;
            let step = sign * c * self.cocoa_scale * change;
            for (column, value) in columns.iter().zip(values) {
                let [weight] = self.weights.array_mut::<1>(*column as usize);
                *weight = value.mul_add(step, *weight);
            }
            if let Some(bias) = self.bias {
                self.weights.array_mut::<1>(bias)[0] += step;
            }
        }
        true
    }
}

/// A safety limit on the Newton iterations for one example.
const MAX_ITERATIONS: usize = 30;

/// Solves u + a σ(u) = t for u, with a ≥ 0, starting from `guess`. The caller passes both t and t − a so that
/// each is accurate when it is small.
#[inline(always)]
pub(super) fn solve(t: f32, t_minus_a: f32, a: f32, guess: f32) -> f32 {
    // Since σ(−u) = 1 − σ(u), the solution for t < a / 2 is the negative of the solution for a − t, which is
    // nonnegative. For u ≥ 0, the function u − a σ(−u) − (t − a) is concave, so Newton's method approaches
    // the root from below without overshooting.
    let is_mirrored = t + t_minus_a < 0.0;
    let (offset, guess) = if is_mirrored { (-t, -guess) } else { (t_minus_a, guess) };
    let lower_bound = offset.max(0.0);
    let mut u = guess.max(lower_bound);
    for _ in 0..MAX_ITERATIONS {
        let exp_neg_u = exp(-u);
        let sigmoid_u = 1.0 / (1.0 + exp_neg_u);
        let residual = a.mul_add(-exp_neg_u * sigmoid_u, u - offset);
        let change = residual / a.mul_add(exp_neg_u * sigmoid_u * sigmoid_u, 1.0);
        let next = (u - change).max(lower_bound);
        let step_size = (next - u).abs();
        u = next;
        // The error is of the order of the square of the last change.
        if step_size <= 1e-3 {
            break;
        }
    }
    if is_mirrored { -u } else { u }
}

/// Returns the minimum relative change for which a dual variable is updated.
pub(super) fn min_change(tolerance: f64) -> f32 {
    (1e-3 * tolerance) as f32
}
