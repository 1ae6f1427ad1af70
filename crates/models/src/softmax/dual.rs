//! Stochastic dual coordinate ascent. Each step solves exactly for the dual variables of one example.
//!
//! The dual variables of example i form a distribution p_i over the classes. With the one-hot label e_{y_i},
//! the weights are
//!
//! ```text
//! W = C Σ_i (e_{y_i} − p_i) x_iᵀ
//! ```
//!
//! Let V be the number of lanes (logical workers), H the entropy, z an example's current scores and a = C V
//! ‖x‖² its curvature. With all other examples fixed, its optimal p is
//!
//! ```text
//! argmax over the simplex  H(p) + z·p − a/2 ‖p − p_old‖²,    so    ln p_k + a p_k = z_k + a p_old_k − μ,  Σ p = 1
//! ```
//!
//! where μ is the Lagrange multiplier of Σ p = 1. `solve` finds p by Newton's method on (ln p, μ) jointly,
//! which costs one exponential per class and iteration.
//!
//! Each lane works on its own copy of the weights for one clock and scales its updates by V (CoCoA+, Ma et
//! al. 2015, with γ = 1 and σ' = V). The mean of the copies then equals the weights implied by all dual
//! variables. The combined step never decreases the dual objective, because the updates u_v of the lanes
//! satisfy ‖Σ_v u_v‖² ≤ V Σ ‖u_v‖².

use super::double_precision;
use crate::kernel::{Rows, Width, WidthKernel};
use crate::linear::squared_norms;
use dunlin::TableMut;
use dunlin::table::prefetch;
use dunlin_math::loops::{exp, l1_distance, ln, max_value, sum};
use serde::{Deserialize, Serialize};

/// The dual variables of a block.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Duals {
    /// ‖x‖² of each row, including the bias column.
    #[doc(alias = "squared_norms")]
    pub squares: Vec<f32>,
    /// Each row's distribution over the classes, padded with zeros to the stride of the weight table.
    pub probabilities: Vec<f32>,
}

impl Duals {
    /// Returns the initial state, with all mass on each row's true class, which corresponds to zero weights.
    pub(super) fn new(rows: &mut Rows, classes: &[u32], stride: usize, has_bias: bool) -> Duals {
        let mut duals = Duals {
            squares: squared_norms(rows, classes.len(), has_bias),
            probabilities: vec![0.0; classes.len() * stride],
        };
        for (row, class) in classes.iter().enumerate() {
            duals.probabilities[row * stride + *class as usize] = 1.0;
        }
        duals
    }
}

/// One pass over a block's rows in the given order. It returns whether any dual variable changed, or `None`
/// if a score is not finite.
pub(super) struct Pass<'a, 'b> {
    pub(super) rows: Rows<'a>,
    pub(super) labels: &'a [u32],
    /// The order in which to visit the rows.
    pub(super) order: &'a [u32],
    pub(super) duals: &'a mut Duals,
    /// The weights, of shape (features + bias, width).
    pub(super) weights: TableMut<'b, f32>,
    /// Number of classes, excluding padding.
    pub(super) classes: usize,
    /// The row of the bias, if there is one.
    pub(super) bias: Option<usize>,
    /// C, which is multiplied by the weight of each row.
    pub(super) c: f32,
    /// The number of lanes V, by which CoCoA+ scales each update.
    pub(super) cocoa_scale: f32,
    /// A distribution is left unchanged if it would move by at most this L1 distance.
    pub(super) min_change: f32,
}

impl WidthKernel for Pass<'_, '_> {
    type Out = Option<bool>;

    #[inline(always)]
    fn run(mut self, width: impl Width) -> Option<bool> {
        let mut has_changed = false;
        let stride = width.get();
        let (mut scores, mut new, mut step) = (width.zeros(), width.zeros(), width.zeros());
        let mut scratch = Scratch::new(width);
        let (scores, new) = (&mut scores.as_mut()[..stride], &mut new.as_mut()[..stride]);
        let step = &mut step.as_mut()[..stride];
        for (index, row) in self.order.iter().enumerate() {
            // Rows are visited in random order, so prefetch in two stages: first a row's offset, then its
            // entries.
            if let Some(upcoming_row) = self.order.get(index + 6) {
                self.rows.prefetch_offset(*upcoming_row as usize);
                prefetch(&self.duals.squares[*upcoming_row as usize..]);
                prefetch(&self.duals.probabilities[*upcoming_row as usize * stride..]);
            }
            if let Some(next_row) = self.order.get(index + 2) {
                self.rows.prefetch(*next_row as usize);
            }
            let row = *row as usize;
            let old = &mut self.duals.probabilities[row * stride..][..stride];
            let c = self.c * self.rows.weight(row);
            let (columns, values) = self.rows.row(row);
            width.dot(&self.weights, columns, values, scores);
            if let Some(bias) = self.bias {
                add_bias(scores, self.weights.padded(bias));
            }
            let curvature = c * self.cocoa_scale * self.duals.squares[row];
            if curvature > double_precision::CURVATURE_THRESHOLD {
                let (class_range, label) = (..self.classes, Some(self.labels[row] as usize));
                let a = f64::from(curvature);
                if !double_precision::solve(
                    &scores[class_range],
                    &old[class_range],
                    |_| a,
                    label,
                    &mut new[class_range],
                    &mut step[class_range],
                )? {
                    continue;
                }
                step.iter_mut().for_each(|step| *step *= c * self.cocoa_scale);
                old[class_range].copy_from_slice(&new[class_range]);
            } else {
                if !solve(scores, old, curvature, self.classes, new, &mut scratch) {
                    return None;
                }
                if l1_distance(old, new) <= self.min_change {
                    continue;
                }
                for k in 0..stride {
                    step[k] = (c * self.cocoa_scale) * (old[k] - new[k]);
                    old[k] = new[k];
                }
            }
            has_changed = true;
            width.add(&mut self.weights, columns, values, step);
            if let Some(bias) = self.bias {
                width.add(&mut self.weights, &[bias as u32], &[1.0], step);
            }
        }
        Some(has_changed)
    }
}

/// Adds the bias `row` of the weight table to `scores`.
#[inline(always)]
pub(crate) fn add_bias(scores: &mut [f32], row: &[f32]) {
    for (score, weight) in scores.iter_mut().zip(row) {
        *score += weight;
    }
}

/// Subtracts the maximum from `scores`, sets their padding to −10⁴ and writes softmax(scores) to `new`.
/// Returns Σ exp(scores − max), which is NaN if any score is.
#[inline(always)]
pub(super) fn softmax(scores: &mut [f32], classes: usize, new: &mut [f32]) -> f32 {
    for padding in &mut scores[classes..] {
        *padding = f32::NEG_INFINITY;
    }
    let max = max_value(scores);
    for padding in &mut scores[classes..] {
        *padding = max - 1e4;
    }
    for (score, new) in scores.iter_mut().zip(new.iter_mut()) {
        *score -= max;
        *new = exp(*score);
    }
    let total = sum(new);
    let inverse = 1.0 / total;
    new.iter_mut().for_each(|new| *new *= inverse);
    total
}

/// A safety limit on the Newton iterations for one example. An inexact step still gives a feasible dual
/// point.
const MAX_ITERATIONS: usize = 40;

/// Scratch buffers for [`solve`].
#[derive(Debug)]
pub(crate) struct Scratch<R> {
    target: R,
    log_probabilities: R,
    damping: R,
    terms: R,
}

impl<R> Scratch<R> {
    /// Allocates buffers of the given width.
    #[inline(always)]
    pub(crate) fn new<W: Width<Row = R>>(width: W) -> Scratch<R> {
        Scratch {
            target: width.zeros(),
            log_probabilities: width.zeros(),
            damping: width.zeros(),
            terms: width.zeros(),
        }
    }
}

/// Writes the optimal dual variables of one example to `new`, as described in the module documentation.
/// Returns false if a score is not finite. All slices must have the same padded length, and `scores` is
/// overwritten.
#[inline(always)]
pub(crate) fn solve<R: AsMut<[f32]>>(
    scores: &mut [f32],
    old: &[f32],
    a: f32,
    classes: usize,
    new: &mut [f32],
    scratch: &mut Scratch<R>,
) -> bool {
    solve_per_class(scores, old, (|_| a, a), classes, new, scratch)
}

/// Replaces the starting point `new`, which is far from the solution, with a point above the solution. The
/// solution lies between p_old and softmax(z). The function whose root is sought is convex, so Newton's
/// method descends from above without overshooting. Sets `log_probabilities` to ln `new` + ln `total`.
#[inline(always)]
fn start_above_solution(
    old: &[f32],
    a: impl Fn(usize) -> f32,
    total: f32,
    log_probabilities: &mut [f32],
    new: &mut [f32],
) {
    let inverse = 1.0 / total;
    for k in 0..new.len() {
        let start = new[k].min(old[k] + 2.0 / a(k)).max(old[k]).max(1e-30);
        log_probabilities[k] = ln(start * total);
        new[k] = exp(log_probabilities[k]) * inverse;
    }
}

/// Generalizes [`solve`] to a separate curvature `a(k)` ≤ `max_curvature` for each class k. The quadratic
/// term of the subproblem becomes ½ Σ_k a_k (p_k − p_old_k)².
#[inline(always)]
pub(crate) fn solve_per_class<R: AsMut<[f32]>>(
    scores: &mut [f32],
    old: &[f32],
    (a, max_curvature): (impl Fn(usize) -> f32, f32),
    classes: usize,
    new: &mut [f32],
    scratch: &mut Scratch<R>,
) -> bool {
    let width = scores.len();
    let (old, new) = (&old[..width], &mut new[..width]);
    let target = &mut scratch.target.as_mut()[..width];
    let log_probabilities = &mut scratch.log_probabilities.as_mut()[..width];
    let (damping, terms) = (&mut scratch.damping.as_mut()[..width], &mut scratch.terms.as_mut()[..width]);
    let total = softmax(scores, classes, new);
    // A NaN also fails this check, because all comparisons with it are false.
    if !(total >= 1.0 && total.is_finite() && max_curvature.is_finite()) {
        return false;
    }
    let inverse = 1.0 / total;
    for k in 0..width {
        target[k] = a(k).mul_add(old[k], scores[k]);
        log_probabilities[k] = scores[k];
    }
    if max_curvature * l1_distance(old, new) > 1.0 {
        start_above_solution(old, &a, total, log_probabilities, new);
    }
    for _ in 0..MAX_ITERATIONS {
        // The Newton step d in ln p and the multiplier μ solve the linearized optimality conditions:
        //   (1 + a p) d + μ = target − ln p − a p
        //   Σ p d = 1 − Σ p
        for k in 0..width {
            damping[k] = 1.0 / a(k).mul_add(new[k], 1.0);
            terms[k] = new[k] * damping[k];
        }
        let denominator = sum(terms);
        for k in 0..width {
            scores[k] = a(k).mul_add(-new[k], target[k] - log_probabilities[k]);
            terms[k] *= scores[k];
        }
        let mu = (sum(terms) + (sum(new) - 1.0)) / denominator;
        for k in 0..width {
            let change = (scores[k] - mu) * damping[k];
            let change = if change < 3.0 { change } else { 3.0 };
            log_probabilities[k] += change;
            let previous = new[k];
            new[k] = exp(log_probabilities[k]) * inverse;
            // The error of a Newton step is of the order of its square. A tiny probability that grew by more
            // than a factor of e may still become arbitrarily large.
            terms[k] = previous.max(new[k]).mul_add(change * change, (change - 1.0).max(0.0));
        }
        if sum(terms) < 1e-5 {
            break;
        }
    }
    let inverse = 1.0 / sum(new);
    new.iter_mut().for_each(|new| *new *= inverse);
    true
}

/// Returns the minimum L1 distance for which a distribution is updated.
pub(super) fn min_change(tolerance: f64) -> f32 {
    (1e-3 * tolerance) as f32
}
