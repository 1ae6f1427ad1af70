//! Settings of [`DsSoftmax`](super::DsSoftmax).

use crate::linear::settings::Extended;
use dunlin::algorithm::Settings;
use dunlin::data::{ReadOptions, ScaleSensitivity};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::{Map, Value};

/// Settings of [`DsSoftmax`](super::DsSoftmax).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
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

/// The settings of the entry in [`crate::MODELS`]: those of the linear classifiers, plus `solver=pcg`.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelSettings {
    pub(super) linear: Extended<Config>,
    /// Whether `solver=pcg` is set. `linear` then holds `auto`.
    pub(super) is_pcg: bool,
}

impl Settings for ModelSettings {
    fn reading(&self, options: &mut ReadOptions) {
        self.linear.reading(options);
    }
}

impl Serialize for ModelSettings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serde_json::to_value(&self.linear).map_err(ser::Error::custom)?;
        if self.is_pcg {
            fields["solver"] = "pcg".into();
        }
        fields.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ModelSettings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ModelSettings, D::Error> {
        let mut fields = Map::deserialize(deserializer)?;
        let is_pcg = fields.get("solver").is_some_and(|solver| solver == "pcg");
        if is_pcg {
            fields.remove("solver");
        }
        let linear = serde_json::from_value(Value::Object(fields)).map_err(de::Error::custom)?;
        Ok(ModelSettings { linear, is_pcg })
    }
}
