//! What users say of how a network is trained; every network has these settings, and its own.

use dunlin::algorithm::Settings;
use dunlin::data::{ClassWeights, ReadOptions, Units};
use dunlin::{Error, Result, Shape};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// Settings of a network: its own, and how it is trained.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Config<O> {
    /// Its own.
    #[serde(flatten)]
    pub(crate) own: O,
    /// Those of all networks.
    #[serde(flatten)]
    pub(crate) training: Training,
}

/// What a network says of its own settings.
pub(crate) trait Own: Serialize + DeserializeOwned + Default + Clone + Send + Sync {
    /// Rows from which on several workers on one machine are faster; `None` if a step is too short for that.
    const SHARED_FROM: Option<usize>;

    /// Adds the reading options that these settings imply.
    fn reading(&self, _options: &mut ReadOptions) {}
}

/// `deny_unknown_fields` and `flatten` do not go together: names are dealt to those who know them, and the rest is refused.
impl<'de, O: DeserializeOwned> Deserialize<'de> for Config<O> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Config<O>, D::Error> {
        let all = Map::deserialize(deserializer)?;
        let known = serde_json::to_value(Training::default()).map_err(D::Error::custom)?;
        let (training, own): (Map<_, _>, Map<_, _>) =
            all.into_iter().partition(|(name, _)| known.get(name).is_some());
        Ok(Config {
            own: serde_json::from_value(own.into()).map_err(D::Error::custom)?,
            training: serde_json::from_value(training.into()).map_err(D::Error::custom)?,
        })
    }
}

impl<O: Own> Settings for Config<O> {
    /// Columns are scaled, so that none needs to keep its place or its unit.
    fn reading(&self, options: &mut ReadOptions) {
        options.from_origins = true;
        options.units = Units::NoMatter;
        options.class_weight = self.training.class_weight.clone();
        self.own.reading(options);
    }

    fn gains_from_workers(&self, shape: Option<&Shape>) -> bool {
        O::SHARED_FROM.is_some_and(|rows| shape.is_none_or(|shape| shape.rows >= rows))
    }
}

/// A text that may look like a number.
pub(crate) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<String, D::Error> {
    let value = Value::deserialize(deserializer)?;
    Ok(value.as_str().map_or_else(|| value.to_string(), String::from))
}

/// A number, or `auto` for one that suits the rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub(crate) struct Choice(pub(crate) Option<f64>);

impl TryFrom<Value> for Choice {
    type Error = String;

    fn try_from(value: Value) -> std::result::Result<Choice, String> {
        match (&value, value.as_f64()) {
            (_, Some(number)) => Ok(Choice(Some(number))),
            (Value::String(word), _) if word == "auto" => Ok(Choice(None)),
            _ => Err(format!("{value}; allowed: auto or a number")),
        }
    }
}

impl From<Choice> for Value {
    fn from(choice: Choice) -> Value {
        match choice.0 {
            None => "auto".into(),
            Some(number) if number.fract() == 0.0 && number.abs() < 1e15 => (number as i64).into(),
            Some(number) => number.into(),
        }
    }
}

impl Choice {
    /// Samples of a step, of `rows` in all: a hundredth of them if nobody says, from 8 to 64.
    ///
    /// # Errors
    /// [`Error::Usage`] for a batch that is larger than the data.
    pub(super) fn of(self, model: &str, rows: usize) -> Result<usize> {
        match self.0 {
            None => Ok((rows / 100).clamp(8, 64).min(rows.max(1))),
            Some(batch) if batch >= 1.0 && batch.fract() == 0.0 && batch <= rows as f64 => Ok(batch as usize),
            Some(batch) => Err(Error::Usage(format!(
                "{model}: batch = {batch}; allowed: auto, or a whole number from 1 to the {rows} rows of the training data"
            ))),
        }
    }
}

/// How a step follows from the gradient.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Optimiser {
    /// Adam with decoupled weight decay (Loshchilov and Hutter 2019).
    AdamW,
    /// Gradient descent with Nesterov's momentum.
    Sgd,
    /// Steps divided by the running size of the gradient (Tieleman and Hinton 2012).
    RmsProp,
}

/// How a network is trained.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Training {
    /// Samples of a step, in all lanes together. Default `auto`.
    pub(crate) batch: Choice,
    /// `adamw`, `sgd` or `rmsprop`. Default `adamw`.
    pub(crate) optimiser: Optimiser,
    /// Length of steps. Above 0. Default `auto`: 0.001, for `sgd` 0.05.
    pub(crate) rate: Choice,
    /// How the rate goes on. Default `linear`.
    #[serde(deserialize_with = "text")]
    pub(crate) schedule: String,
    /// Steps in which the rate grows from 0. Default 0.
    pub(crate) warmup: u64,
    /// For `sgd`: how much of a step the next one keeps, from 0 to below 1. Default 0.9.
    pub(crate) momentum: f64,
    /// How fast weights shrink. At least 0. Default 0.0001.
    pub(crate) weight_decay: f64,
    /// The longest gradient of a mean loss that is taken whole; 0 for any. Default 0.
    pub(crate) clip: f64,
    /// How much of the mean parameters a step leaves, from 0 (no mean is kept) to below 1. Default 0.
    pub(crate) average: f64,
    /// `none`, `balanced` or `a=2,b=1`: what the rows of each class count. Default `none`.
    pub(crate) class_weight: ClassWeights,
}

impl Default for Training {
    fn default() -> Training {
        Training {
            batch: Choice(None),
            optimiser: Optimiser::AdamW,
            rate: Choice(None),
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

impl Training {
    /// # Errors
    /// [`Error::Usage`] with the setting, what was given and what is allowed.
    pub(super) fn check(&self, model: &str) -> Result<()> {
        let wrong = |text: String| Err(Error::Usage(format!("{model}: {text}")));
        let below_1 = [("momentum", self.momentum), ("average", self.average)];
        if let Some((name, value)) = below_1.iter().find(|(_, value)| !(0.0..1.0).contains(value)) {
            return wrong(format!("{name} = {value}; allowed: from 0 to below 1"));
        }
        let sizes = [("weight_decay", self.weight_decay), ("clip", self.clip)];
        if let Some((name, value)) = sizes.iter().find(|(_, value)| !(0.0..1e9).contains(value)) {
            return wrong(format!("{name} = {value}; allowed: from 0 to below 1e9"));
        }
        if let Some(rate) = self.rate.0.filter(|rate| !(*rate > 0.0 && *rate < 1e3)) {
            return wrong(format!("rate = {rate}; allowed: auto, or above 0 and below 1000"));
        }
        if self.momentum != Training::default().momentum && self.optimiser != Optimiser::Sgd {
            return wrong(format!(
                "momentum = {}; it is for optimiser = sgd, and adamw has its own",
                self.momentum
            ));
        }
        match self.schedule_at(0.0, 1) {
            Some(_) => Ok(()),
            None => wrong(format!(
                "schedule = {}; allowed: linear, cosine, constant, or epochs such as 10,15 after each of which the rate is a \
                 tenth of what it was",
                self.schedule
            )),
        }
    }

    /// The optimiser's tables, as long as the parameters.
    pub(super) fn moments(&self) -> &'static [&'static str] {
        match self.optimiser {
            Optimiser::AdamW => &["first_moment", "second_moment"],
            Optimiser::RmsProp => &["second_moment"],
            Optimiser::Sgd => &["velocity"],
        }
    }

    /// The rate in `epoch` of `epochs`, after so many steps.
    pub(super) fn rate_at(&self, epoch: f64, epochs: usize, steps: f64) -> f64 {
        let usual = if self.optimiser == Optimiser::Sgd { 0.05 } else { 1e-3 };
        let warm = if self.warmup == 0 { 1.0 } else { (steps / self.warmup as f64).min(1.0) };
        self.rate.0.unwrap_or(usual) * warm * self.schedule_at(epoch, epochs).unwrap_or(1.0)
    }

    fn schedule_at(&self, epoch: f64, epochs: usize) -> Option<f64> {
        let done = (epoch / epochs.max(1) as f64).min(1.0);
        match self.schedule.as_str() {
            "constant" => Some(1.0),
            // The last epoch has a rate, and a run that ends within it too.
            "linear" => Some((1.0 - done).max(0.01)),
            "cosine" => Some((0.5 + 0.5 * libm::cos(std::f64::consts::PI * done)).max(0.01)),
            list => {
                let cuts: Option<Vec<f64>> = list.split(',').map(|text| text.trim().parse().ok()).collect();
                Some(libm::pow(0.1, cuts?.iter().filter(|cut| **cut <= epoch).count() as f64))
            }
        }
    }
}
