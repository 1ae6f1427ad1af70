//! The solver-independent parts of the problem: the duality gap, column scaling and the sequence of λs.
//!
//! ```text
//! P(w) = 1/(2n) ‖y − X̃ w‖² + Σ_j (l1 |w_j| + l2/2 w_j²),   l1 = λ ratio,  l2 = λ (1 − ratio)
//! ```
//!
//! X̃ has the columns (x − center) / standard deviation, and y is centered too. The *correlation* of column j
//! is c_j = x̃_jᵀ r / n at the residual r = y − X̃ w. It has the same unit as λ.

use crate::penalty::Penalty;

/// The terms from which the duality gap at a point is computed.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[doc(alias = "GapTerms")]
pub struct Point {
    /// Number of rows n.
    pub rows: f64,
    /// The squared norm of the residual, ‖r‖².
    #[doc(alias = "residual_norm_squared")]
    pub square: f64,
    /// The dot product of the targets and the residual, yᵀ r.
    #[doc(alias = "target_dot_residual")]
    pub with_target: f64,
    /// The sum of the squared coefficients.
    pub weights_square: f64,
    /// The total penalty of the coefficients.
    pub penalty: f64,
    /// The largest absolute correlation, including the L2 term: max_j |c_j − l2 w_j|.
    #[doc(alias = "max_correlation")]
    pub greatest: f64,
}

impl Point {
    /// Creates the terms for `rows` rows from ‖r‖² and yᵀ r. The terms that depend on the coefficients are 0.
    pub(super) fn from_residual_sums(rows: f64, [norm_squared, target_dot_residual]: [f64; 2]) -> Point {
        Point { rows, square: norm_squared, with_target: target_dot_residual, ..Point::default() }
    }

    /// Returns the primal objective P(w).
    pub fn primal(&self) -> f64 {
        self.square / (2.0 * self.rows) + self.penalty
    }

    /// Returns the dual objective D at the residual scaled into the feasible set, which is a lower bound on
    /// P.
    ///
    /// The elastic net is a lasso problem with √(n l2) I appended to X̃ and zeros appended to y. Its residual
    /// is r followed by −√(n l2) w. With the scale s,
    ///
    /// ```text
    /// s = l1 / max(l1, max_j |c_j − l2 w_j|)
    /// D = (2 s yᵀr − s² (‖r‖² + n l2 ‖w‖²)) / (2 n)
    /// ```
    pub fn dual(&self, penalty: Penalty) -> f64 {
        let max = penalty.l1.max(self.greatest);
        let scale = if max > 0.0 { penalty.l1 / max } else { 1.0 };
        let augmented_norm_squared = self.square + self.rows * penalty.l2 * self.weights_square;
        (2.0 * scale * self.with_target - scale * scale * augmented_norm_squared) / (2.0 * self.rows)
    }

    /// Returns (P − D) / P, or 0 if P is 0.
    pub fn relative_gap(&self, penalty: Penalty) -> f64 {
        relative_gap(self.primal(), self.dual(penalty))
    }
}

/// Returns (primal − dual) / primal, clamped to at least 0. Returns 0 if `primal` is 0, and 1 if either value
/// is NaN.
pub fn relative_gap(primal: f64, dual: f64) -> f64 {
    if primal.is_nan() || dual.is_nan() {
        return 1.0;
    }
    if primal > 0.0 { ((primal - dual) / primal).max(0.0) } else { 0.0 }
}

/// A column is constant if its centered sum of squares is below this fraction of Σ x², which is rounding
/// error.
const MIN_RELATIVE_VARIANCE: f64 = 1e-26;

/// The centering and scaling of a column.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scale {
    /// The offset subtracted from every value: the mean, or 0 without an intercept.
    pub centre: f64,
    /// The inverse standard deviation. It is 1 without standardization, and 0 for a column that is zero after
    /// centering.
    pub factor: f64,
}

impl Scale {
    /// Computes the scale of a column of `rows` values from their sum and their sum of squared distances from
    /// the center.
    pub fn new(rows: usize, sum: f64, squares: f64, intercept: bool, standardise: bool) -> Scale {
        let rows = rows.max(1) as f64;
        let center = if intercept { sum / rows } else { 0.0 };
        let is_constant = squares <= MIN_RELATIVE_VARIANCE * (squares + rows * center * center);
        let factor = match (is_constant, standardise) {
            (true, _) => 0.0,
            (false, true) => 1.0 / (squares / rows).sqrt(),
            (false, false) => 1.0,
        };
        Scale { centre: center, factor }
    }
}

/// Returns `count` λs that decrease geometrically from `max_lambda`, at which all coefficients are zero, to
/// `last_lambda`. All are `last_lambda` if `count` is 1 or `last_lambda` is not below `max_lambda`.
pub fn lambdas(max_lambda: f64, last_lambda: f64, count: usize) -> Vec<f64> {
    if count <= 1 {
        return vec![last_lambda];
    }
    if last_lambda >= max_lambda || last_lambda <= 0.0 {
        return vec![last_lambda; count];
    }
    let log_ratio = (last_lambda / max_lambda).ln();
    let lambda_at = |step: usize| max_lambda * (log_ratio * step as f64 / (count - 1) as f64).exp();
    (0..count).map(|step| if step + 1 == count { last_lambda } else { lambda_at(step) }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::penalty::soft_threshold;

    #[test]
    fn proximal_step_matches_grid_search() {
        let penalty = Penalty::new(0.7, 0.6);
        for correlation in [-3.0, -0.4, 0.0, 0.3, 0.43, 2.0] {
            let value = |w: f64| 0.5 * 1.7 * w * w - correlation * w + penalty.value(w);
            let best = penalty.minimizer(correlation, 1.7);
            let grid =
                (-4000..=4000).map(|index| value(f64::from(index) * 1e-3)).fold(f64::INFINITY, f64::min);
            assert!(value(best) <= grid + 1e-12, "{correlation}: {best}");
        }
        assert_eq!((Penalty::new(0.7, 1.0).minimizer(1.0, 0.0), soft_threshold(-1.0, 0.25)), (0.0, -0.75));
    }

    #[test]
    fn constant_columns_have_a_zero_factor() {
        let scale = |values: &[f64]| {
            let (rows, sum) = (values.len(), values.iter().sum::<f64>());
            let mean = sum / rows as f64;
            Scale::new(rows, sum, values.iter().map(|v| (v - mean).powi(2)).sum(), true, true)
        };
        assert_eq!(scale(&[0.1, 0.1, 0.1]).factor, 0.0);
        assert_eq!(scale(&[0.0; 4]).factor, 0.0);
        assert_eq!(scale(&[1.0, 3.0]), Scale { centre: 2.0, factor: 1.0 });
        assert!(scale(&[f64::from(1.0f32), f64::from(1.0f32 + f32::EPSILON)]).factor > 0.0);
    }

    #[test]
    fn path_is_geometric_and_ends_at_the_last_lambda() {
        let path = lambdas(2.0, 0.02, 3);
        assert!((path[0] - 2.0).abs() < 1e-15 && (path[1] - 0.2).abs() < 1e-15 && path[2] == 0.02);
        assert_eq!(lambdas(0.0, 0.0, 2), [0.0, 0.0]);
        assert_eq!(lambdas(1.0, 0.5, 1), [0.5]);
    }
}
