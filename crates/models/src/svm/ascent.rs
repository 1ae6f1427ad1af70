//! The dual coordinate ascent and evaluation kernels of the SVM.
//!
//! The weights are w = Σ_i α_i y_i x_i. The hinge requires 0 ≤ α ≤ C. The squared hinge requires only 0 ≤ α,
//! and adds D = 1 / (2 C) to the curvature. With all other dual variables fixed, the optimal α of a row is
//!
//! ```text
//! clamp(α − (y w·x − 1 + D α) / (V ‖x‖² + D), 0, upper bound)
//! ```
//!
//! C is multiplied by the weight of each row. V is the number of lanes (logical workers). Each lane scales
//! its updates by V and applies them to its own copy of w (CoCoA+).
//!
//! A row whose dual variables stay at their bounds is visited less and less often, but at least every
//! [`MAX_VISIT_PERIOD`] epochs. This replaces the usual shrinking heuristic and needs no information about
//! the rows of other lanes.

use crate::kernel::{RowCallback, Rows, Width, WidthKernel};
use crate::linear::losses::positive_column;
use crate::linear::squared_norms;
use crate::softmax::dual::add_bias;
use dunlin::data::UNKNOWN;
use dunlin::rng::Stream;
use dunlin::table::prefetch;
use dunlin::{Table, TableMut};
use serde::{Deserialize, Serialize};

/// The dual variables of a block.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Duals {
    /// ‖x‖² of each row, including the bias column.
    #[doc(alias = "squared_norms")]
    pub squares: Vec<f32>,
    /// The dual variables α of each row, padded with zeros to the stride of the weight table.
    pub alphas: Vec<f32>,
    /// For each row, the number of consecutive visits in which its dual variables stayed at their bounds, up
    /// to 255.
    #[doc(alias = "idle_visits")]
    pub quiet: Vec<u8>,
}

/// Maximum number of epochs between visits to a row whose dual variables stay at their bounds.
pub const MAX_VISIT_PERIOD: usize = 8;
#[doc(hidden)]
pub use MAX_VISIT_PERIOD as SLEEP;

impl Duals {
    /// Returns the initial state, α = 0 for every row, which corresponds to zero weights.
    pub(super) fn new(rows: &mut Rows, count: usize, stride: usize, has_bias: bool) -> Duals {
        Duals {
            squares: squared_norms(rows, count, has_bias),
            alphas: vec![0.0; count * stride],
            quiet: vec![0; count],
        }
    }

    /// Returns the rows to visit in `epoch`, in random order.
    pub(super) fn active_rows(&self, epoch: usize, rng: &mut Stream) -> Vec<u32> {
        let idle_visits = &self.quiet;
        let is_due = |row: &u32| {
            let period = usize::from(idle_visits[*row as usize]).clamp(1, MAX_VISIT_PERIOD);
            (*row as usize + epoch).is_multiple_of(period)
        };
        let mut order: Vec<u32> = (0..idle_visits.len() as u32).filter(is_due).collect();
        rng.shuffle(&mut order);
        order
    }

    /// Returns Σ α − ½ D α², the dual objective without the penalty, over all rows of the block and their
    /// first `columns` dual variables.
    pub(super) fn objective_term(
        &self,
        columns: usize,
        stride: usize,
        curvature: f64,
        weights: &[f32],
    ) -> f64 {
        let mut sum = 0.0;
        for (row, alphas) in self.alphas.chunks_exact(stride).enumerate() {
            let curvature = weights.get(row).map_or(curvature, |weight| curvature / f64::from(*weight));
            for alpha in &alphas[..columns] {
                let alpha = f64::from(*alpha);
                sum += alpha - 0.5 * curvature * alpha * alpha;
            }
        }
        sum
    }
}

/// One pass over rows in the given order. It returns false if a score is not finite.
pub(super) struct Pass<'a, 'b> {
    pub(super) rows: Rows<'a>,
    pub(super) classes: &'a [u32],
    /// The rows to visit.
    pub(super) order: &'a [u32],
    /// The dual variables of all rows of the block.
    pub(super) duals: &'a mut Duals,
    /// The weights, of shape (features + bias, width).
    pub(super) weights: TableMut<'b, f32>,
    /// Number of weight columns, excluding padding.
    pub(super) columns: usize,
    /// The row of the bias, if there is one.
    pub(super) bias: Option<usize>,
    /// The upper bound on a dual variable, for a row of weight 1.
    pub(super) max_dual: f32,
    /// The curvature D that the loss adds, for a row of weight 1.
    pub(super) curvature: f32,
    /// The number of lanes V, by which CoCoA+ scales each update.
    pub(super) cocoa_scale: f32,
}

impl WidthKernel for Pass<'_, '_> {
    type Out = bool;

    #[inline(always)]
    fn run(mut self, width: impl Width) -> bool {
        let stride = width.get();
        let (mut scores, mut step) = (width.zeros(), width.zeros());
        let (scores, step) = (&mut scores.as_mut()[..stride], &mut step.as_mut()[..stride]);
        for (index, row) in self.order.iter().enumerate() {
            // Rows are visited in random order, so prefetch in two stages: first a row's offset, then its
            // entries.
            if let Some(upcoming_row) = self.order.get(index + 6) {
                self.rows.prefetch_offset(*upcoming_row as usize);
                prefetch(&self.duals.squares[*upcoming_row as usize..]);
                prefetch(&self.duals.alphas[*upcoming_row as usize * stride..]);
            }
            if let Some(next_row) = self.order.get(index + 2) {
                self.rows.prefetch(*next_row as usize);
            }
            let row = *row as usize;
            let weight = self.rows.weight(row);
            let (columns, values) = self.rows.row(row);
            width.dot(&self.weights, columns, values, scores);
            if let Some(bias) = self.bias {
                add_bias(scores, self.weights.padded(bias));
            }
            let positive = positive_column(self.classes[row], self.columns);
            let (max_dual, curvature) = match weight == 1.0 {
                true => (self.max_dual, self.curvature),
                false => (self.max_dual * weight, self.curvature / weight),
            };
            let denominator = self.cocoa_scale.mul_add(self.duals.squares[row], curvature);
            let alphas = &mut self.duals.alphas[row * stride..][..stride];
            let (mut has_changed, mut is_interior, mut is_finite) = (false, false, denominator.is_finite());
            for k in 0..self.columns {
                let sign = if k == positive { 1.0f32 } else { -1.0 };
                let slope = curvature.mul_add(alphas[k], sign * scores[k] - 1.0);
                is_finite &= slope.is_finite();
                // Under the hinge, an all-zero row has no curvature and slope −1, so its variable goes to the
                // upper bound.
                let new_alpha = (alphas[k] - slope / denominator).clamp(0.0, max_dual);
                step[k] = sign * self.cocoa_scale * (new_alpha - alphas[k]);
                has_changed |= new_alpha != alphas[k];
                is_interior |= new_alpha > 0.0 && new_alpha < max_dual;
                alphas[k] = new_alpha;
            }
            if !is_finite {
                return false;
            }
            let idle_visits = &mut self.duals.quiet[row];
            *idle_visits = if has_changed || is_interior { 0 } else { idle_visits.saturating_add(1) };
            if !has_changed {
                continue;
            }
            width.add(&mut self.weights, columns, values, step);
            if let Some(bias) = self.bias {
                width.add(&mut self.weights, &[bias as u32], &[1.0], step);
            }
        }
        true
    }
}

/// A kernel that evaluates the model on a block's rows, in order.
pub(super) struct Evaluation<'a> {
    pub(super) rows: Rows<'a>,
    /// The class of each row, or [`UNKNOWN`].
    pub(super) classes: &'a [u32],
    /// The weights, of shape (features + bias, width).
    pub(super) weights: Table<'a, f32>,
    /// Number of weight columns.
    pub(super) columns: usize,
    /// The row of the bias, if there is one.
    pub(super) bias: Option<usize>,
    /// An optional callback that receives each row's index and its `columns` margins.
    pub(super) on_row: Option<RowCallback<'a>>,
}

/// The sums that [`Evaluation`] returns, weighted by the row weights.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    /// Σ max(0, 1 − y w·x) over all columns and all rows of a known class.
    pub(super) hinge: f64,
    /// The corresponding sum of squares.
    pub(super) squared_hinge: f64,
    /// The number of rows.
    pub(super) rows: f64,
    /// The number of rows whose class was seen in training.
    pub(super) known_class_rows: f64,
    /// The number of correctly classified rows. Ties go to the lowest class.
    pub(super) correct_rows: f64,
}

impl WidthKernel for Evaluation<'_> {
    type Out = Totals;

    #[inline(always)]
    fn run(mut self, width: impl Width) -> Totals {
        let stride = width.get();
        let mut scores = width.zeros();
        let scores = &mut scores.as_mut()[..stride];
        let mut totals = Totals::default();
        for (row, class) in self.classes.iter().enumerate() {
            let (columns, values) = self.rows.row(row);
            width.dot(&self.weights, columns, values, scores);
            if let Some(bias) = self.bias {
                add_bias(scores, self.weights.padded(bias));
            }
            let scores = &scores[..self.columns];
            if let Some(on_row) = &mut self.on_row {
                on_row(row, scores);
            }
            let weight = f64::from(self.rows.weight(row));
            totals.rows += weight;
            if *class == UNKNOWN {
                continue;
            }
            totals.known_class_rows += weight;
            let positive = positive_column(*class, self.columns);
            for (k, score) in scores.iter().enumerate() {
                let deficit = f64::from((1.0 - if k == positive { *score } else { -score }).max(0.0));
                totals.hinge += weight * deficit;
                totals.squared_hinge += weight * (deficit * deficit);
            }
            let best = (1..scores.len()).fold(0, |best, k| if scores[k] > scores[best] { k } else { best });
            let best = if self.columns == 1 { usize::from(scores[0] > 0.0) } else { best };
            totals.correct_rows += if best == *class as usize { weight } else { 0.0 };
        }
        totals
    }
}
