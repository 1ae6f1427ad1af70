//! The function that a fit minimizes: half the mean squared error plus the penalty of the scaled coefficients.

use super::columns::Column;
use crate::lasso::settings::Scaling;
use crate::penalty::{Penalty, soft_threshold};

/// The data from which the products of a fit are computed.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ProductSource {
    Grams,
    Rows,
    /// Wide sparse rows, whose columns are sharded.
    SparseRows,
    /// Only some columns of such rows. The other coefficients are held at zero, so a fit cannot know its true gap.
    WorkingSet,
}

pub(super) struct Objective<'a> {
    /// The columns of this shard.
    pub(super) columns: &'a [Column],
    pub(super) penalty: Penalty,
    pub(super) scaling: Scaling,
    pub(super) positive: bool,
    pub(super) source: ProductSource,
    pub(super) rows: usize,
    /// Whether the dataset has at least as many used columns as rows.
    pub(super) is_wide: bool,
    /// The relative gap at which a fit stops. `None` selects the coarse stopping rule of cross-validation.
    pub(super) tolerance: Option<f64>,
    /// Whether the coarse rule must not ignore small correlations with the residual. Those of nearly identical columns are small
    /// even if their difference predicts the target.
    pub(super) resolves_differences: bool,
}

impl Objective<'_> {
    /// Returns the factor by which a coefficient is multiplied before the penalty is applied.
    pub(super) fn scale(&self, column: &Column) -> f64 {
        let is_scaled =
            self.scaling == Scaling::All || (self.scaling == Scaling::Numeric && !column.is_indicator);
        if is_scaled && column.std_dev > 0.0 { column.std_dev } else { 1.0 }
    }

    /// Returns the entry of the diagonal preconditioner, which gradients are divided by.
    pub(super) fn diagonal(&self, column: &Column) -> f64 {
        // Least squares has many solutions if there are one-hot columns or too few rows. With equal entries
        // in the preconditioner, conjugate gradients converge to the solution of minimum norm.
        let Penalty { l1, l2 } = self.penalty;
        let is_underdetermined = l1 + l2 == 0.0 && (column.is_indicator || self.is_wide);
        match is_underdetermined || column.std_dev == 0.0 {
            true => 1.0,
            false => column.std_dev.powi(2) + l2 * self.scale(column).powi(2),
        }
    }

    /// Returns the subgradient of least magnitude for one coefficient, given the gradient of the loss.
    pub(super) fn subgradient(&self, column: &Column, weight: f64, gradient: f64) -> f64 {
        let (Penalty { l1, l2 }, scale) = (self.penalty, self.scale(column));
        if weight != 0.0 {
            gradient + scale * (l1 * weight.signum() + l2 * scale * weight)
        } else if column.std_dev == 0.0 || (self.positive && gradient > 0.0) {
            0.0
        } else {
            soft_threshold(gradient, l1 * scale)
        }
    }

    /// Returns how steeply the smooth part of the objective can fall along a scaled coefficient. For a zero
    /// coefficient, this is the smallest L1 penalty that keeps it zero.
    pub(super) fn steepness(&self, column: &Column, weight: f64, gradient: f64) -> f64 {
        if column.std_dev == 0.0 {
            return 0.0;
        }
        let scale = self.scale(column);
        let gradient = gradient / scale + self.penalty.l2 * (scale * weight);
        if self.positive { -gradient } else { gradient.abs() }
    }

    /// Returns the coefficient after a proximal gradient step of this `length`.
    pub(super) fn proximal_weight(&self, column: &Column, weight: f64, gradient: f64, length: f64) -> f64 {
        if column.std_dev == 0.0 {
            return weight;
        }
        let (Penalty { l1, l2 }, scale, rate) =
            (self.penalty, self.scale(column), length / self.diagonal(column));
        let moved =
            soft_threshold(weight - rate * (gradient + l2 * scale * scale * weight), rate * l1 * scale);
        if self.positive { moved.max(0.0) } else { moved }
    }

    /// Returns whether steps must stop where a coefficient reaches zero.
    pub(super) fn stops_at_zero(&self) -> bool {
        self.positive || self.penalty.l1 > 0.0
    }

    /// Returns the length at which a step in `direction` must stop because of `weight`, or infinity.
    pub(super) fn length_to_zero(&self, weight: f64, direction: f64) -> f64 {
        let length = -weight / direction;
        if self.stops_at_zero() && length > 0.0 { length } else { f64::INFINITY }
    }
}
