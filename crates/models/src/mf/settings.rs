//! Settings of `mf`, and automatic selection of the rating scale.

use super::damping::Damping;
use dunlin::{Error, Result, Shape};
use serde::{Deserialize, Serialize};

/// Ratings are left unscaled if half of their maximum possible standard deviation, given their mean and
/// range, lies in this interval. Stored order logs and run files depend on it.
const UNSCALED_RANGE: std::ops::RangeInclusive<f64> = 0.25..=4.5;

/// The largest standard deviation of ratings from 1 to 5, which the default rate and penalty suit.
const MAX_STAR_DEVIATION: f64 = 2.0;

/// The minimum scale as a fraction of the rating range. A single outlier barely changes the standard
/// deviation but could destabilize a step.
const MIN_UNIT_FRACTION: f64 = 1.0 / 32.0;

/// A learning-rate schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Schedule {
    /// `rate` throughout.
    Constant,
    /// `rate` / (1 + `decay` · t) in epoch t, from 0.
    Inverse,
    /// `rate` · (t + `offset`)^−`exponent` in epoch t, from 0.
    Power,
}

/// The optimization algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Solver {
    /// Stochastic gradient descent.
    Sgd,
    /// Alternating least squares: users in even epochs, items in odd ones.
    Als,
}

/// Settings of [`Mf`](super::Mf).
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Config {
    /// `sgd` or `als`. `als` has no learning rate and requires `rotation` with several lanes. Default `sgd`.
    pub solver: Solver,
    /// Factors per user and item, 1 to 4096. Default 32; widths of 8, 16, 32, 64 and 128 are the fastest.
    pub rank: usize,
    /// Learning rate, above 0. Default 0.06.
    pub rate: f64,
    /// L2 penalty λ per rating, at least 0. Default 0.06.
    pub regularisation: f64,
    /// Whether users and items have biases. Default true.
    pub bias: bool,
    /// Learning-rate schedule: `constant`, `inverse` or `power`. Default `inverse`.
    pub schedule: Schedule,
    /// For `inverse`: decay of the learning rate per epoch, at least 0. Default 0.3.
    pub decay: f64,
    /// For `power`: added to the epoch, above 0. Default 1.
    pub offset: f64,
    /// For `power`: the exponent, 0 to 2. Default 0.5.
    pub exponent: f64,
    /// Factors and biases are initialized uniformly in [−`scale`, `scale`) / √rank. Above 0. Default 0.3.
    pub scale: f64,
    /// Rating scale s, at least 0; 0 infers it from the ratings. Default 0.
    pub unit: f64,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            solver: Solver::Sgd,
            rank: 32,
            rate: 0.06,
            regularisation: 0.06,
            bias: true,
            schedule: Schedule::Inverse,
            decay: 0.3,
            offset: 1.0,
            exponent: 0.5,
            scale: 0.3,
            unit: 0.0,
        }
    }
}

impl Config {
    pub(super) fn check(&self) -> Result<()> {
        let check_min = |name: &str, value: f64, min: f64, exclusive: bool| {
            if value.is_finite() && (value > min || (!exclusive && value == min)) {
                return Ok(());
            }
            let relation = if exclusive { "above" } else { "at least" };
            Err(Error::Usage(format!("mf: {name} = {value}; it must be a finite number {relation} {min}")))
        };
        if !(1..=4096).contains(&self.rank) {
            return Err(Error::Usage(format!("mf: rank = {}; it must be 1 to 4096", self.rank)));
        }
        check_min("rate", self.rate, 0.0, true)?;
        check_min("regularisation", self.regularisation, 0.0, false)?;
        check_min("decay", self.decay, 0.0, false)?;
        check_min("offset", self.offset, 0.0, true)?;
        check_min("scale", self.scale, 0.0, true)?;
        check_min("unit", self.unit, 0.0, false)?;
        check_min("exponent", self.exponent, 0.0, false)?;
        if self.exponent > 2.0 {
            return Err(Error::Usage(format!("mf: exponent = {}; it must be 0 to 2", self.exponent)));
        }
        if self.rate_at(0) * self.regularisation >= 1.0 {
            let (rate, weight) = (self.rate_at(0), self.regularisation);
            return Err(Error::Usage(format!(
                "mf: rate {rate} times regularisation {weight} is 1 or more, so one step would \
                 overshoot zero; lower one of them"
            )));
        }
        Ok(())
    }

    /// Returns a warning if the automatic scale leaves ratings unscaled that vary more than five stars can.
    pub(super) fn scale_warning(&self, shape: &Shape) -> Option<String> {
        let deviation = standard_deviation(shape);
        (self.unit == 0.0 && rating_scale(shape) == 1.0 && deviation > MAX_STAR_DEVIATION).then(|| {
            format!(
                "the ratings have a standard deviation of {deviation:.1}, but the default rate and penalty suit one \
                 near 1; training may overfit or diverge without unit={deviation:.1}"
            )
        })
    }

    /// Returns the learning rate in the zero-based `epoch`.
    pub fn rate_at(&self, epoch: usize) -> f64 {
        let t = epoch as f64;
        match self.schedule {
            Schedule::Constant => self.rate,
            Schedule::Inverse => self.rate / (1.0 + self.decay * t),
            Schedule::Power => self.rate * (t + self.offset).powf(-self.exponent),
        }
    }
}

/// All settings. This extends the public [`Config`], which cannot gain fields without breaking its users.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Options {
    #[serde(flatten)]
    pub(crate) config: Config,
    #[serde(default)]
    pub(super) damping: Damping,
    #[serde(default = "is_centered_by_default")]
    pub(super) center: bool,
}

fn is_centered_by_default() -> bool {
    true
}

impl Options {
    /// Returns the constant term of every prediction.
    pub(crate) fn mean(&self, shape: &Shape) -> f32 {
        if self.center { shape.mean_target as f32 } else { 0.0 }
    }

    /// Returns the smallest initial value of an item's first factor under ALS, if the factors must represent the mean
    /// rating. With random signs, parts of a sparse matrix settle on opposite signs, and take many epochs to agree.
    pub(super) fn min_first_factor(&self, shape: &Shape) -> Option<f32> {
        (!self.center && !self.config.bias).then(|| shape.mean_target.abs().sqrt() as f32)
    }
}

impl Default for Options {
    fn default() -> Options {
        Options { config: Config::default(), damping: Damping::Auto, center: is_centered_by_default() }
    }
}

/// Returns the rating scale: the standard deviation, subject to [`UNSCALED_RANGE`] and [`MIN_UNIT_FRACTION`].
///
/// The standard deviation is about 1 for ratings from 1 to 5, and never exceeds
/// √((max − mean) (mean − min)) (Bhatia and Davis 2000).
pub(crate) fn rating_scale(shape: &Shape) -> f32 {
    let (low, high, mean) = (f64::from(shape.min_target), f64::from(shape.max_target), shape.mean_target);
    let max_deviation = ((high - mean) * (mean - low)).max(0.0).sqrt();
    let unit = standard_deviation(shape).max(MIN_UNIT_FRACTION * (high - low)) as f32;
    if unit.is_normal() && !UNSCALED_RANGE.contains(&(max_deviation / 2.0)) { unit } else { 1.0 }
}

fn standard_deviation(shape: &Shape) -> f64 {
    (shape.mean_square - shape.mean_target * shape.mean_target).max(0.0).sqrt()
}
