//! The cached scores of a block's rows, and their loss along the search direction.

use crate::linear::log_loss::Losses;
use crate::linear::losses::{CrossEntropy, MIN_CURVATURE, SquaredHinge, positive_column};
use crate::linear::pass::Loss as _;
use crate::linear::plbfgs::Loss;
use dunlin::Block;
use dunlin_math::isa::Kernel;
use serde::{Deserialize, Serialize};

/// The state of a block's rows. Each vector has the shape (rows, outputs).
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RowState {
    /// w·x + b.
    pub(super) scores: Vec<f64>,
    /// The derivative x·d of each score along the direction d.
    #[serde(skip)]
    pub(super) score_derivatives: Vec<f64>,
    /// The negative first derivative of the weighted loss at the last trial step, without the factor C.
    #[serde(skip)]
    pub(super) residuals: Vec<f32>,
    /// The corresponding second derivative, for the preconditioner.
    #[serde(skip)]
    pub(super) curvatures: Vec<f32>,
    /// The weighted loss at the last trial step. Between epochs, that is the loss of `scores`.
    #[serde(skip)]
    pub(super) loss: Option<f64>,
}

impl RowState {
    pub(super) fn new(scores: Vec<f64>) -> RowState {
        RowState { scores, ..RowState::default() }
    }
}

/// Returns the curvature of an unweighted row whose scores are zero.
pub(super) fn initial_curvature(loss: Loss, outputs: usize) -> f64 {
    match loss {
        Loss::Logistic => 0.25,
        Loss::Softmax => CrossEntropy::curvature(1.0 / outputs as f64),
        Loss::SquaredHinge | Loss::Hinge => SquaredHinge::smoothed_curvature(1.0),
    }
}

/// A kernel that sets the rows' residuals r and curvatures h at a step. It returns the loss, its negative slope and
/// its curvature along the direction, followed by Σ r of each output and then Σ h of each output.
pub(super) struct Evaluate<'a> {
    pub(super) state: &'a mut RowState,
    pub(super) labels: &'a Block,
    pub(super) loss: Loss,
    pub(super) outputs: usize,
    pub(super) step: f64,
}

impl Kernel for Evaluate<'_> {
    type Out = Vec<f64>;

    #[inline(always)]
    fn run(mut self) -> Vec<f64> {
        let length = self.state.scores.len();
        self.state.score_derivatives.resize(length, 0.0);
        self.state.residuals.resize(length, 0.0);
        self.state.curvatures.resize(length, 0.0);
        let sums = match self.outputs {
            _ if self.loss == Loss::Logistic => self.logistic().to_vec(),
            1 => self.by_row(1), // A constant width removes the inner loops.
            outputs => self.by_row(outputs),
        };
        self.state.loss = Some(sums[0]);
        sums
    }
}

impl Evaluate<'_> {
    /// Evaluates the logistic loss, which is vectorized over the rows.
    #[inline(always)]
    fn logistic(&mut self) -> [f64; 5] {
        let RowState { scores, score_derivatives, residuals, curvatures, .. } = self.state;
        for ((margin, score), score_derivative) in residuals.iter_mut().zip(&*scores).zip(&*score_derivatives)
        {
            *margin = (score + self.step * score_derivative) as f32;
        }
        let (classes, weights) = (self.labels.classes(), self.labels.weights());
        let mut sums =
            [Losses { margins: residuals, classes, weights, curvatures }.run(), 0.0, 0.0, 0.0, 0.0];
        for ((residual, curvature), score_derivative) in
            residuals.iter().zip(&*curvatures).zip(&*score_derivatives)
        {
            let (residual, curvature) = (f64::from(*residual), f64::from(*curvature));
            sums[1] += residual * score_derivative;
            sums[2] += curvature * score_derivative * score_derivative;
            sums[3] += residual;
            sums[4] += curvature;
        }
        sums
    }

    #[inline(always)]
    fn by_row(&mut self, outputs: usize) -> Vec<f64> {
        let RowState { scores, score_derivatives, residuals, curvatures, .. } = self.state;
        let (mut line_sums, mut residual_sums, mut curvature_sums) =
            ([0.0; 3], vec![0.0; outputs], vec![0.0; outputs]);
        let (mut values, mut row_curvatures) =
            (vec![0.0; outputs.next_multiple_of(GROUP)], vec![0.0; outputs]);
        for (index, class) in self.labels.classes().iter().enumerate() {
            let (start, weight) = (index * outputs, self.labels.weight(index));
            let derivatives = &score_derivatives[start..][..outputs];
            for ((value, score), derivative) in
                values.iter_mut().zip(&scores[start..][..outputs]).zip(derivatives)
            {
                *value = score + self.step * derivative;
            }
            let row =
                Row { class: *class, derivatives, values: &mut values, curvatures: &mut row_curvatures };
            let terms = if self.loss == Loss::Softmax { row.cross_entropy() } else { row.squared_hinge() };
            line_sums.iter_mut().zip(terms).for_each(|(sum, term)| *sum += weight * term);
            store_and_sum(-weight, &values, &mut residuals[start..][..outputs], &mut residual_sums);
            store_and_sum(weight, &row_curvatures, &mut curvatures[start..][..outputs], &mut curvature_sums);
        }
        [&line_sums[..], &residual_sums, &curvature_sums].concat()
    }
}

/// Stores `scale` times `values`. It sums the rounded results, because centering subtracts other sums of them.
#[inline(always)]
fn store_and_sum(scale: f64, values: &[f64], stored: &mut [f32], sums: &mut [f64]) {
    for ((stored, sum), value) in stored.iter_mut().zip(sums).zip(values) {
        *stored = (scale * value) as f32;
        *sum += f64::from(*stored);
    }
}

/// The number of scores that the cross-entropy processes at a time.
const GROUP: usize = 4;

/// One row at a trial step. Its methods return a loss, and its negative slope and curvature along the direction.
struct Row<'a> {
    class: u32,
    /// The derivatives of the scores along the direction.
    derivatives: &'a [f64],
    /// The scores, padded to a multiple of [`GROUP`]. They are replaced with the derivatives of the loss.
    values: &'a mut [f64],
    /// Receives the curvature of each score.
    curvatures: &'a mut [f64],
}

impl Row<'_> {
    #[inline(always)]
    fn cross_entropy(self) -> [f64; 3] {
        let Row { class, derivatives, values, curvatures } = self;
        let (loss, _) =
            CrossEntropy.evaluate(values.as_chunks_mut::<GROUP>().0, derivatives.len(), class as usize);
        for (curvature, slope) in curvatures.iter_mut().zip(&*values) {
            *curvature = CrossEntropy::curvature(*slope);
        }
        // Relative to the true class, the slope and the curvature are the mean and the variance of the derivatives
        // under the predicted probabilities.
        let (mut mean, mut mean_square) = (0.0, 0.0);
        for (probability, derivative) in values.iter().zip(derivatives) {
            let relative = derivative - derivatives[class as usize];
            mean += probability * relative;
            mean_square += probability * relative * relative;
        }
        [loss, -mean, (mean_square - mean * mean).max(0.0)]
    }

    #[inline(always)]
    fn squared_hinge(self) -> [f64; 3] {
        let Row { class, derivatives, values, curvatures } = self;
        let (positive, mut sums) = (positive_column(class, derivatives.len()), [0.0; 3]);
        for (output, ((value, curvature), derivative)) in
            values.iter_mut().zip(curvatures).zip(derivatives).enumerate()
        {
            let sign = 2.0 * f64::from(output == positive) - 1.0;
            let deficit = 1.0 - sign * *value;
            let hinge = deficit.max(0.0);
            (*value, *curvature) =
                (-2.0 * sign * hinge, SquaredHinge::smoothed_curvature(deficit).max(MIN_CURVATURE));
            sums[0] += hinge * hinge;
            sums[1] -= *value * derivative;
            sums[2] += 2.0 * f64::from(deficit > 0.0) * derivative * derivative;
        }
        sums
    }
}
