//! The differentiable per-row losses of the linear classifiers, evaluated in double precision.

use super::pass::{Loss, exp};

/// The minimum curvature h of a row. It keeps Σ h positive when every probability has saturated.
pub(super) const MIN_CURVATURE: f64 = 1e-20;

/// The logistic loss ln(1 + exp(−y z)), with y = 1 for class 1 and −1 for class 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogLoss;

impl Loss for LogLoss {
    const IS_SINGLE_COLUMN: bool = true;

    #[inline(always)]
    fn evaluate<const W: usize>(self, scores: &mut [[f64; W]], _: usize, class: usize) -> (f64, f64) {
        let score = &mut scores.as_flattened_mut()[0];
        let sign = if class == 1 { 1.0 } else { -1.0 };
        let margin = sign * *score;
        // The exponential is at most 1 for either sign of the margin, so it cannot overflow.
        let exp_neg_abs = exp(-margin.abs());
        let loss = (-margin).max(0.0) + (1.0 + exp_neg_abs).ln();
        let error_probability = if margin > 0.0 { exp_neg_abs } else { 1.0 } / (1.0 + exp_neg_abs);
        *score = -sign * error_probability;
        (loss, error_probability * (1.0 - error_probability))
    }
}

/// The cross-entropy loss −ln softmax(z)_y.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CrossEntropy;

impl CrossEntropy {
    /// Returns the second derivative with respect to a score, given the first.
    #[inline(always)]
    pub(super) fn curvature(slope: f64) -> f64 {
        (slope.abs() * (1.0 - slope.abs())).max(MIN_CURVATURE)
    }
}

impl Loss for CrossEntropy {
    /// Evaluates the loss with an approximate curvature. For the probabilities p of K classes, the Hessian is
    /// diag(p) − p pᵀ. This function approximates it by (1 − Σ_k p_k²) / (K − 1) for every class. On scores
    /// that sum to 0, as those of the optimum do, that is exact for uniform p and has the correct trace
    /// otherwise.
    #[inline(always)]
    fn evaluate<const W: usize>(self, scores: &mut [[f64; W]], columns: usize, class: usize) -> (f64, f64) {
        let label_score = scores.as_flattened()[class];
        scores.as_flattened_mut()[columns..].fill(f64::NEG_INFINITY);
        let mut maxima = [f64::NEG_INFINITY; W];
        for scores in &*scores {
            for k in 0..W {
                maxima[k] = if scores[k] > maxima[k] { scores[k] } else { maxima[k] };
            }
        }
        let max = maxima.iter().fold(f64::NEG_INFINITY, |max, score| if *score > max { *score } else { max });
        // Groups of one are vectorized only apart from the sum, whose order is fixed.
        if W == 1 {
            for score in scores.as_flattened_mut() {
                *score = exp(*score - max);
            }
        }
        let mut totals = [0.0; W];
        for scores in &mut *scores {
            for k in 0..W {
                scores[k] = if W == 1 { scores[k] } else { exp(scores[k] - max) };
                totals[k] += scores[k];
            }
        }
        let total = totals.iter().sum::<f64>();
        let inverse_total = 1.0 / total;
        let mut squared_probabilities = [0.0; W];
        for scores in &mut *scores {
            for k in 0..W {
                scores[k] *= inverse_total;
                squared_probabilities[k] = scores[k].mul_add(scores[k], squared_probabilities[k]);
            }
        }
        let curvature = (1.0 - squared_probabilities.iter().sum::<f64>()).max(0.0) / (columns - 1) as f64;
        scores.as_flattened_mut()[class] -= 1.0;
        (total.ln() + (max - label_score), curvature)
    }
}

/// The squared hinge loss Σ_k max(0, 1 − y_k z_k)².
#[derive(Clone, Copy, Debug)]
pub(crate) struct SquaredHinge;

impl SquaredHinge {
    /// Returns the second derivative at the `deficit` 1 − y z, except that it decays gradually instead of dropping to 0.
    #[inline(always)]
    pub(super) fn smoothed_curvature(deficit: f64) -> f64 {
        let overshoot = 10.0 * deficit.min(0.0);
        2.0 / (1.0 + overshoot * overshoot)
    }
}

impl Loss for SquaredHinge {
    const CONSTANT_CURVATURE: Option<f64> = Some(2.0);

    #[inline(always)]
    fn evaluate<const W: usize>(self, scores: &mut [[f64; W]], columns: usize, class: usize) -> (f64, f64) {
        let positive = positive_column(class as u32, columns);
        let (mut loss, mut curvature) = (0.0, 0.0);
        for (k, score) in scores.as_flattened_mut()[..columns].iter_mut().enumerate() {
            let sign = if k == positive { 1.0f64 } else { -1.0 };
            let deficit = sign.mul_add(-*score, 1.0).max(0.0);
            loss += deficit * deficit;
            *score = -2.0 * sign * deficit;
            curvature = if deficit > 0.0 { 2.0 } else { curvature };
        }
        (loss, curvature)
    }
}

/// Returns the column in which a row of class `class` has y = 1.
#[inline(always)]
pub(crate) fn positive_column(class: u32, columns: usize) -> usize {
    // With a single column, class 1 maps to column 0 and class 0 maps to no column.
    if columns == 1 { (class as usize).wrapping_sub(1) } else { class as usize }
}

/// Returns whether `scores` predict `class`. The first of equal scores wins.
#[inline(always)]
pub(super) fn is_correct(scores: &[f64], class: usize) -> bool {
    if let [margin] = scores {
        return usize::from(*margin > 0.0) == class;
    }
    let own = scores[class];
    scores
        .iter()
        .enumerate()
        .fold(true, |wins, (other, score)| wins & ((*score < own) | (*score == own) & (other >= class)))
}
