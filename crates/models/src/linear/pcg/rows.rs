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

/// A kernel that sets the rows' residuals r and curvatures h, given a step for each problem. It returns the loss of each
/// problem, then their negative slopes and their curvatures along the direction, then Σ r of each output and Σ h of each output.
pub(super) struct Evaluate<'a> {
    pub(super) state: &'a mut RowState,
    pub(super) labels: &'a Block,
    pub(super) loss: Loss,
    pub(super) outputs: usize,
    pub(super) steps: &'a [f64],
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
            outputs if self.loss == Loss::Softmax => self.cross_entropy(outputs),
            1 => self.squared_hinge(1), // A constant width removes the inner loops.
            outputs => self.squared_hinge(outputs),
        };
        self.state.loss = Some(sums[..self.steps.len()].iter().sum());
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
            *margin = (score + self.steps[0] * score_derivative) as f32;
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
    fn cross_entropy(&mut self, outputs: usize) -> Vec<f64> {
        let (RowState { scores, score_derivatives, residuals, curvatures, .. }, step) =
            (&mut *self.state, self.steps[0]);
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
                *value = score + step * derivative;
            }
            let terms = cross_entropy(*class as usize, derivatives, &mut values, &mut row_curvatures);
            line_sums.iter_mut().zip(terms).for_each(|(sum, term)| *sum += weight * term);
            store_and_sum(-weight, &values, &mut residuals[start..][..outputs], &mut residual_sums);
            store_and_sum(weight, &row_curvatures, &mut curvatures[start..][..outputs], &mut curvature_sums);
        }
        [&line_sums[..], &residual_sums, &curvature_sums].concat()
    }

    #[inline(always)]
    fn squared_hinge(&mut self, outputs: usize) -> Vec<f64> {
        let RowState { scores, score_derivatives, residuals, curvatures, .. } = self.state;
        let steps = &self.steps[..outputs];
        let [mut losses, mut slopes, mut line_curvatures, mut residual_sums, mut curvature_sums] =
            std::array::from_fn(|_| vec![0.0; outputs]);
        let [mut row_residuals, mut row_curvatures] = std::array::from_fn(|_| vec![0.0; outputs]);
        for (index, class) in self.labels.classes().iter().enumerate() {
            let (start, weight) = (index * outputs, self.labels.weight(index));
            let (scores, derivatives) = (&scores[start..][..outputs], &score_derivatives[start..][..outputs]);
            let positive = positive_column(*class, outputs);
            for k in 0..outputs {
                let sign = 2.0 * f64::from(k == positive) - 1.0;
                let deficit = 1.0 - sign * (scores[k] + steps[k] * derivatives[k]);
                let hinge = deficit.max(0.0);
                row_residuals[k] = 2.0 * sign * hinge;
                row_curvatures[k] = SquaredHinge::smoothed_curvature(deficit).max(MIN_CURVATURE);
                losses[k] += weight * hinge * hinge;
                slopes[k] += weight * row_residuals[k] * derivatives[k];
                line_curvatures[k] +=
                    weight * 2.0 * f64::from(deficit > 0.0) * derivatives[k] * derivatives[k];
            }
            store_and_sum(weight, &row_residuals, &mut residuals[start..][..outputs], &mut residual_sums);
            store_and_sum(weight, &row_curvatures, &mut curvatures[start..][..outputs], &mut curvature_sums);
        }
        [losses, slopes, line_curvatures, residual_sums, curvature_sums].concat()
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

/// Returns the loss of one row, and its negative slope and curvature along the direction.
///
/// `derivatives` are those of the scores along the direction. `values` holds the scores, padded to a multiple of [`GROUP`],
/// and receives the derivatives of the loss. `curvatures` receives the curvature of each score.
#[inline(always)]
fn cross_entropy(class: usize, derivatives: &[f64], values: &mut [f64], curvatures: &mut [f64]) -> [f64; 3] {
    let (loss, _) = CrossEntropy.evaluate(values.as_chunks_mut::<GROUP>().0, derivatives.len(), class);
    for (curvature, slope) in curvatures.iter_mut().zip(&*values) {
        *curvature = CrossEntropy::curvature(*slope);
    }
    // Relative to the true class, the slope and the curvature are the mean and the variance of the derivatives
    // under the predicted probabilities.
    let (mut mean, mut mean_square) = (0.0, 0.0);
    for (probability, derivative) in values.iter().zip(derivatives) {
        let relative = derivative - derivatives[class];
        mean += probability * relative;
        mean_square += probability * relative * relative;
    }
    [loss, -mean, (mean_square - mean * mean).max(0.0)]
}
