//! The elastic-net penalty, l1 |w| + l2/2 w² per weight.

/// The coefficients of the L1 and L2 penalties.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Penalty {
    /// The coefficient of Σ |w|.
    pub l1: f64,
    /// The coefficient of ½ Σ w².
    pub l2: f64,
}

impl Penalty {
    /// Creates a penalty of strength `lambda`, of which the fraction `l1_ratio` is L1.
    pub fn new(lambda: f64, l1_ratio: f64) -> Penalty {
        Penalty { l1: lambda * l1_ratio, l2: lambda * (1.0 - l1_ratio) }
    }

    /// Returns the penalty of one weight.
    #[inline(always)]
    pub fn value(&self, weight: f64) -> f64 {
        self.l1 * weight.abs() + 0.5 * self.l2 * weight * weight
    }

    /// Returns the w that minimizes ½ `squared_norm` w² − `correlation` w + penalty(w), or 0 if the curvature
    /// is 0.
    ///
    /// In coordinate descent, `squared_norm` is ‖x̃‖²/n, and `correlation` is the column's correlation with
    /// the residual of all other columns.
    #[inline(always)]
    pub fn minimizer(&self, correlation: f64, squared_norm: f64) -> f64 {
        let curvature = squared_norm + self.l2;
        if curvature > 0.0 { soft_threshold(correlation, self.l1) / curvature } else { 0.0 }
    }
}

/// Returns the soft threshold of `value`: it moves toward 0 by `threshold`, stopping at 0.
#[inline(always)]
pub(crate) fn soft_threshold(value: f64, threshold: f64) -> f64 {
    if value > threshold {
        value - threshold
    } else if value < -threshold {
        value + threshold
    } else {
        0.0
    }
}
