//! The convergence test, which estimates how far the objective can still decrease.
//!
//! The loss is convex, so it lies above its tangent plane. Minimizing that plane plus the penalty gives the
//! duality gap. For the L2 penalty, with gradient g and feature scales s, the gap is
//!
//! ```text
//! Σ_j g_j² / (2 s_j²)
//! ```
//!
//! That gap is infinite for an unpenalized intercept and never closes for a feature with very large values,
//! so the minimum is taken over a box instead. Each weight may change by its own magnitude plus
//! [`MAX_SCORE_CHANGE`] divided by the standard deviation of its feature. By convexity, if the optimum is k
//! times as far away as the box allows, the estimate is too small by at most a factor of k.

use super::{FEATURES, Plbfgs, Vector, penalty_coefficients};
use crate::linear::dot;
use dunlin::Params;

/// The largest change of a score that the convergence test considers. A change of this size multiplies the
/// odds by 22,000.
pub(crate) const MAX_SCORE_CHANGE: f64 = 10.0;

impl Plbfgs {
    /// Returns the largest possible decrease of the objective from the accepted point, whose summed loss is
    /// `loss`.
    pub(super) fn max_decrease(&self, params: &Params, loss: f64) -> f64 {
        let subgradient = self.centered_subgradient(params);
        let features = params.table::<f64>(FEATURES);
        let (mut weight_decrease, mut intercept_decrease) = (0.0, 0.0);
        for (output, subgradient) in subgradient.chunks_exact(self.inputs).enumerate() {
            let [point, means, scatter] = [Vector::Point, Vector::Means, Vector::Scatter]
                .map(|vector| &vector.get(params)[output * self.inputs..][..self.inputs]);
            let total_curvature = self.total_curvature(params, output);
            for (input, coefficient) in penalty_coefficients(params).take(self.penalized_inputs).enumerate() {
                let slope = subgradient[input].abs();
                if slope == 0.0 {
                    continue;
                }
                // One outlier inflates the standard deviation, which would shrink the box and hide possible
                // progress on the other rows. The geometric mean of the magnitudes therefore caps it.
                let feature_scale = (scatter[input] / total_curvature).sqrt().min(features.row(input)[2]);
                let decrease_within_box = slope * (point[input].abs() + MAX_SCORE_CHANGE / feature_scale);
                weight_decrease += if self.objective.is_l1 {
                    decrease_within_box
                } else {
                    decrease_within_box.min(0.5 * slope * slope / coefficient)
                };
            }
            if let Some(intercept) = self.unpenalized_intercept() {
                intercept_decrease +=
                    subgradient[intercept].abs() * (dot(means, point).abs() + MAX_SCORE_CHANGE);
            }
        }
        if self.objective.is_l1 {
            weight_decrease = weight_decrease.min(self.l1_duality_gap(params, loss));
        }
        weight_decrease + intercept_decrease
    }

    /// Returns the gap to the dual point that results from shrinking the gradient until it is feasible.
    fn l1_duality_gap(&self, params: &Params, loss: f64) -> f64 {
        let (point, gradient) = (Vector::Point.get(params), self.centered_gradient(params));
        let gradient = &gradient[..self.penalized_inputs];
        let ratios = gradient
            .iter()
            .zip(penalty_coefficients(params))
            .map(|(slope, coefficient)| slope.abs() / coefficient);
        loss + self.penalty(params, point) - (loss - dot(gradient, point)) / ratios.fold(1.0, f64::max)
    }
}
