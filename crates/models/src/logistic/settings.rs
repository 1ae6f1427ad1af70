//! Settings of [`Logistic`](super::Logistic).

use crate::linear::Bias;
use dunlin::algorithm::Settings;
use dunlin::data::{ClassWeights, ReadOptions, ScaleSensitivity};
use serde::{Deserialize, Serialize};

/// Settings of [`Logistic`](super::Logistic).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// The weight C of the loss, which is summed over examples, relative to the penalty. Above 0, at most
    /// 10⁹. Default 1.
    pub c: f64,
    /// `l2` for ½‖w‖², or `l1` for ‖w‖₁, which gives a sparse model. Default `l2`.
    pub penalty: Penalty,
    /// `auto`, `free`, `true` or `false`. `free` adds an unpenalized intercept as the last row of the table,
    /// which `newton` supports for `l2`. `true` adds a column of ones whose weight is penalized like the
    /// others. Default `auto`: `free` if that suits the data, otherwise `false`.
    pub bias: Bias,
    /// `auto`, `newton`, `dual`, `coordinate` or `proximal`. Default `auto`.
    pub solver: Solver,
    /// Training has converged when the relative gap (objective − lower bound) / objective is at most this
    /// value. Above 0, below 1; single precision reaches about 10⁻⁶. Default 0.001.
    pub tolerance: f64,
    /// The weight of each class's rows: `none`, `balanced` or a list such as `a=2,b=1`. Default `none`.
    pub class_weight: ClassWeights,
}

/// The regularization term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Penalty {
    /// ½‖w‖².
    L2,
    /// ‖w‖₁.
    L1,
}

/// The optimization method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// Selected from the penalty, the shape of the data and the strategy.
    Auto,
    /// Newton's method, with one pass over the data per clock.
    Newton,
    /// Stochastic dual coordinate ascent; `l2` only.
    Dual,
    /// Coordinate descent, under the strategy `scheduled` only.
    Coordinate,
    /// Proximal gradient, which takes more passes but tolerates stale reads.
    Proximal,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            c: 1.0,
            penalty: Penalty::L2,
            bias: Bias::Auto,
            solver: Solver::Auto,
            tolerance: 1e-3,
            class_weight: ClassWeights::None,
        }
    }
}

impl Settings for Config {
    /// Lets the reader shift features only if an unpenalized intercept absorbs the shift. Otherwise a
    /// feature's offset may be serving as the intercept.
    fn reading(&self, options: &mut ReadOptions) {
        let has_intercept = self.bias == Bias::Auto && self.penalty == Penalty::L2;
        options.from_origins = has_intercept || self.bias == Bias::Free;
        options.units = ScaleSensitivity::Weights;
        options.class_weight = self.class_weight.clone();
    }
}
