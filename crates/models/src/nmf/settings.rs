//! The settings of [`Nmf`](super::Nmf).

use crate::factors::gains_from_workers;
use dunlin::Shape;
use dunlin::algorithm::Settings;
use dunlin::algorithm::warm_start::{Absent, WarmStartRules};
use dunlin::data::ReadOptions;
use serde::{Deserialize, Serialize};

/// Settings of [`Nmf`](super::Nmf).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// Number of components K, 1 to the smaller of rows and features. Default 10.
    pub components: usize,
    /// `hals` or `multiplicative`. Default `hals`.
    pub solver: Solver,
    /// The number of sweeps over W and over H per clock, 1 to 100. Default 4.
    pub inner: usize,
    /// Weight of Σ W + Σ H, at least 0. Default 0.
    pub l1: f64,
    /// Weight of ½ (‖W‖² + ‖H‖²), at least 0. Default 0.
    pub l2: f64,
}

/// The update rule for W and H.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// Hierarchical alternating least squares: exact minimization over one component at a time.
    Hals,
    /// The multiplicative updates of Lee and Seung.
    Multiplicative,
}

impl Default for Config {
    fn default() -> Config {
        Config { components: 10, solver: Solver::Hals, inner: 4, l1: 0.0, l2: 0.0 }
    }
}

impl Settings for Config {
    fn reading(&self, options: &mut ReadOptions) {
        options.any_labels = true;
        options.non_negative = true;
    }

    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        shape.is_none_or(|shape| gains_from_workers(shape, self.components))
    }
}

/// All settings. This extends the public [`Config`], which cannot gain fields without breaking its users.
///
/// A `Config` keeps its results, because `tolerance`, `warmup`, `refit` and `shard_features` are off if they are missing.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    #[serde(flatten)]
    pub(super) config: Config,
    /// The L1 penalty of H, if it differs from `l1`.
    pub(super) l1_components: Option<f64>,
    /// The L2 penalty of H, if it differs from `l2`.
    pub(super) l2_components: Option<f64>,
    /// The initial H, one list per component.
    pub(super) initial: Option<Vec<Vec<f32>>>,
    /// The relative change of the objective up to which an epoch counts as stalled; 0 runs all epochs.
    #[serde(default)]
    pub(super) tolerance: f64,
    /// The number of epochs after a random start that ignore the penalties.
    #[serde(default)]
    pub(super) warmup: usize,
    /// Whether the final training metrics are those of the optimal W.
    #[serde(default)]
    pub(super) refit: bool,
    /// Whether several lanes divide the features of wide sparse data.
    #[serde(default)]
    pub(super) shard_features: bool,
}

impl From<Config> for Options {
    fn from(config: Config) -> Options {
        Options {
            config,
            l1_components: None,
            l2_components: None,
            initial: None,
            tolerance: 0.0,
            warmup: 0,
            refit: false,
            shard_features: false,
        }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options { tolerance: 1e-5, warmup: 2, shard_features: true, ..Config::default().into() }
    }
}

impl Settings for Options {
    fn reading(&self, options: &mut ReadOptions) {
        self.config.reading(options);
    }

    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        self.config.gains_from_workers(shape)
    }

    fn prepare_warm_start(&mut self) -> dunlin::Result<Option<WarmStartRules>> {
        self.initial = None; // The parent's components replace them.
        Ok(Some(WarmStartRules::new(Absent::Weakened, &["components"]).with_reconstruction_weight(0.5)))
    }
}
