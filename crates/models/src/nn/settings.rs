//! Training hyperparameters that all neural networks share.

use dunlin::algorithm::Settings;
use dunlin::algorithm::warm_start::{Absent, WarmStartRules};
use dunlin::data::{ClassWeights, ReadOptions, ScaleSensitivity};
use dunlin::{Error, Result, Shape};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// The settings of a neural network.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Config<M> {
    /// The model-specific settings.
    #[serde(flatten)]
    pub(crate) model: M,
    /// The shared training settings.
    #[serde(flatten)]
    pub(crate) training: TrainingConfig,
}

impl<M: ModelSettings> Default for Config<M> {
    fn default() -> Config<M> {
        Config {
            model: M::default(),
            training: TrainingConfig { scale_rate: M::SCALES_RATE, ..TrainingConfig::default() },
        }
    }
}

/// The model-specific settings of a neural network.
pub(crate) trait ModelSettings: Serialize + DeserializeOwned + Default + Clone + Send + Sync {
    /// The minimum number of rows at which several workers on one machine are faster, or `None` if steps are
    /// too short to benefit.
    const MIN_PARALLEL_ROWS: Option<usize>;
    /// The default of [`TrainingConfig::scale_rate`]. Convolutions lose accuracy at the higher rate.
    const SCALES_RATE: bool;

    /// Adds the reading options that these settings imply.
    fn reading(&self, _options: &mut ReadOptions) {}
}

/// Deserializes the flattened settings by routing each key to the struct that defines it, and rejects unknown
/// keys. This is written by hand because serde cannot combine `deny_unknown_fields` with `flatten`.
impl<'de, M: DeserializeOwned> Deserialize<'de> for Config<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Config<M>, D::Error> {
        let entries = Map::deserialize(deserializer)?;
        let training_keys = serde_json::to_value(TrainingConfig::default()).map_err(D::Error::custom)?;
        let (training, model): (Map<_, _>, Map<_, _>) =
            entries.into_iter().partition(|(name, _)| training_keys.get(name).is_some());
        Ok(Config {
            model: serde_json::from_value(model.into()).map_err(D::Error::custom)?,
            training: serde_json::from_value(training.into()).map_err(D::Error::custom)?,
        })
    }
}

impl<M: ModelSettings> Settings for Config<M> {
    /// Allows columns to be shifted and to have any units, because the network standardizes its inputs.
    fn reading(&self, options: &mut ReadOptions) {
        options.from_origins = true;
        options.units = ScaleSensitivity::NoMatter;
        options.class_weight = self.training.class_weight.clone();
        self.model.reading(options);
    }

    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        M::MIN_PARALLEL_ROWS.is_some_and(|rows| shape.is_none_or(|shape| shape.rows >= rows))
    }

    fn prepare_warm_start(&mut self) -> dunlin::Result<Option<WarmStartRules>> {
        Ok(Some(WarmStartRules::new(Absent::Weakened, &[])))
    }
}

/// Deserializes a string setting. A value such as `10`, which the settings parser turns into a number, is
/// converted back to text.
pub(crate) fn deserialize_text<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<String, D::Error> {
    let value = Value::deserialize(deserializer)?;
    Ok(value.as_str().map_or_else(|| value.to_string(), String::from))
}

/// A number, or `auto` (`None`) to choose one automatically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub(crate) struct AutoNumber(pub(crate) Option<f64>);

impl TryFrom<Value> for AutoNumber {
    type Error = String;

    fn try_from(value: Value) -> std::result::Result<AutoNumber, String> {
        match (&value, value.as_f64()) {
            (_, Some(number)) => Ok(AutoNumber(Some(number))),
            (Value::String(name), _) if name == "auto" => Ok(AutoNumber(None)),
            _ => Err(format!("{value}; allowed: auto or a number")),
        }
    }
}

impl From<AutoNumber> for Value {
    fn from(choice: AutoNumber) -> Value {
        match choice.0 {
            None => "auto".into(),
            Some(number) if number.fract() == 0.0 && number.abs() < 1e15 => (number as i64).into(),
            Some(number) => number.into(),
        }
    }
}

impl AutoNumber {
    /// Returns the batch size for `rows` training rows. `auto` is 1% of the rows, but at least 8 and at most
    /// 64, and never more than `rows`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] unless the batch size is an integer from 1 to `rows`.
    pub(super) fn batch_size(self, model: &str, rows: usize) -> Result<usize> {
        match self.0 {
            None => Ok((rows / 100).clamp(8, 64).min(rows.max(1))),
            Some(batch) if batch >= 1.0 && batch.fract() == 0.0 && batch <= rows as f64 => Ok(batch as usize),
            Some(batch) => Err(Error::Usage(format!(
                "{model}: batch = {batch}; allowed: auto, or an integer from 1 to the {rows} rows of \
                 the training data"
            ))),
        }
    }
}

/// The update rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Optimizer {
    /// Adam with decoupled weight decay (Loshchilov and Hutter 2019).
    AdamW,
    /// Stochastic gradient descent with Nesterov momentum.
    Sgd,
    /// Gradients divided by their running root mean square (Tieleman and Hinton 2012).
    RmsProp,
}

/// Training hyperparameters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct TrainingConfig {
    /// Global batch size over all lanes. Default `auto`.
    pub(crate) batch: AutoNumber,
    /// `adamw`, `sgd` or `rmsprop`. Default `adamw`.
    #[serde(rename = "optimiser")]
    pub(crate) optimizer: Optimizer,
    /// Learning rate, above 0. Default `auto`: 0.001, or 0.05 for `sgd`.
    pub(crate) rate: AutoNumber,
    /// Whether the automatic rate grows with the number of averaged replicas.
    pub(crate) scale_rate: bool,
    /// Learning-rate schedule. Default `linear`.
    #[serde(deserialize_with = "deserialize_text")]
    pub(crate) schedule: String,
    /// Number of steps over which the learning rate rises from 0. Default 0.
    pub(crate) warmup: u64,
    /// Momentum of `sgd`, in [0, 1). Default 0.9.
    pub(crate) momentum: f64,
    /// Weight decay, at least 0. Default 0.0001.
    pub(crate) weight_decay: f64,
    /// Maximum norm of the mean loss's gradient; 0 disables clipping. Default 0.
    pub(crate) clip: f64,
    /// Decay of the parameters' moving average, in [0, 1); 0 disables averaging. Default 0.
    pub(crate) average: f64,
    /// Class weights: `none`, `balanced` or a list such as `a=2,b=1`. Default `none`.
    pub(crate) class_weight: ClassWeights,
}

impl Default for TrainingConfig {
    fn default() -> TrainingConfig {
        TrainingConfig {
            batch: AutoNumber(None),
            optimizer: Optimizer::AdamW,
            rate: AutoNumber(None),
            scale_rate: false,
            schedule: "linear".into(),
            warmup: 0,
            momentum: 0.9,
            weight_decay: 1e-4,
            clip: 0.0,
            average: 0.0,
            class_weight: ClassWeights::None,
        }
    }
}

impl TrainingConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] with the invalid setting, its value and the allowed values.
    pub(super) fn check(&self, model: &str) -> Result<()> {
        let invalid = |text: String| Err(Error::Usage(format!("{model}: {text}")));
        let fractions = [("momentum", self.momentum), ("average", self.average)];
        if let Some((name, value)) = fractions.iter().find(|(_, value)| !(0.0..1.0).contains(value)) {
            return invalid(format!("{name} = {value}; allowed: from 0 to below 1"));
        }
        let non_negative = [("weight_decay", self.weight_decay), ("clip", self.clip)];
        if let Some((name, value)) = non_negative.iter().find(|(_, value)| !(0.0..1e9).contains(value)) {
            return invalid(format!("{name} = {value}; allowed: from 0 to below 1e9"));
        }
        if let Some(rate) = self.rate.0.filter(|rate| !(*rate > 0.0 && *rate < 1e3)) {
            return invalid(format!("rate = {rate}; allowed: auto, or above 0 and below 1000"));
        }
        if self.momentum != TrainingConfig::default().momentum && self.optimizer != Optimizer::Sgd {
            return invalid(format!(
                "momentum = {}; this setting applies only to optimiser = sgd",
                self.momentum
            ));
        }
        match self.schedule_at(0.0, 1) {
            Some(_) => Ok(()),
            None => invalid(format!(
                "schedule = {}; allowed: linear, cosine, constant, or a list of epochs such as 10,15 \
                 after which the rate is divided by 10",
                self.schedule
            )),
        }
    }

    /// Returns the names of the optimizer's state tables, each as long as the parameters.
    pub(super) fn state_table_names(&self) -> &'static [&'static str] {
        match self.optimizer {
            Optimizer::AdamW => &["first_moment", "second_moment"],
            Optimizer::RmsProp => &["second_moment"],
            Optimizer::Sgd => &["velocity"],
        }
    }
}
