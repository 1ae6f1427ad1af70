//! Settings of [`DsSoftmax`](super::DsSoftmax).

use dunlin::algorithm::Settings;
use dunlin::data::{ReadOptions, ScaleSensitivity};
use serde::{Deserialize, Serialize};

/// Settings of [`DsSoftmax`](super::DsSoftmax).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// The weight C of the loss, which is summed over examples, relative to the penalty ½‖W‖². Above 0, at
    /// most 10⁹. Default 1.
    pub c: f64,
    /// Whether to add a column of ones, whose weights are penalized like the others. Default false.
    pub bias: bool,
    /// `auto`, `newton`, `dual` or `stochastic`. Default `auto`: `newton` on one lane with few features,
    /// otherwise `dual`.
    pub solver: Solver,
    /// For `dual`: training has converged when `relative_gap` is at most this value. Above 0, below 1.
    /// Default 0.001.
    pub tolerance: f64,
    /// For `dual` under `rotation`: the number of passes over the rows per visit of a class block. 1 to 100.
    /// Default 1.
    pub passes: usize,
    /// For `stochastic`: η₀ in the learning rate η₀ / √(1 + t) of epoch t, counted from 0. Above 0. Default
    /// 0.1.
    pub rate: f64,
}

/// The optimization method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// Selected from the number of features and lanes.
    Auto,
    /// A quasi-Newton method that uses the curvature of the data; one lane only.
    Newton,
    /// Dual ascent.
    Dual,
    /// Stochastic gradient steps, the paper's method.
    Stochastic,
}

impl Default for Config {
    fn default() -> Config {
        Config { c: 1.0, bias: false, solver: Solver::Auto, tolerance: 1e-3, passes: 1, rate: 0.1 }
    }
}

impl Settings for Config {
    fn reading(&self, options: &mut ReadOptions) {
        options.units = ScaleSensitivity::Weights;
    }
}
