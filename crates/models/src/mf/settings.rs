//! Settings of `mf`, and automatic selection of the rating scale.

use super::damping::Damping;
use dunlin::{Error, Result, Shape};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The standard deviations that the default rate and penalty suit, such as those of ratings from 1 to 5.
const STAR_DEVIATIONS: RangeInclusive<f64> = 0.75..=1.5;

/// For [`Scaling::Range`], the interval for half of [`max_deviation`].
const UNSCALED_RANGE: RangeInclusive<f64> = 0.25..=4.5;

/// The distance from the mean, in standard deviations, from which a rating counts as an outlier.
const OUTLIER_DEVIATIONS: f64 = 20.0;
/// Frequent outliers inflate the deviation, so a rating also counts as one if it is this many times as far from the mean as the
/// opposite extreme, unless the range is at most [`MAX_STAR_RANGE`].
const OUTLIER_ASYMMETRY: f64 = 10.0;
const MAX_STAR_RANGE: f64 = 10.0;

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

/// What decides whether `unit=0` leaves the ratings unscaled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Scaling {
    /// Their standard deviation.
    Deviation,
    /// Their range. This is the default for saved settings without a `scaling` key.
    #[default]
    Range,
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
    #[serde(default)]
    pub(super) scaling: Scaling,
}

fn is_centered_by_default() -> bool {
    true
}

impl Options {
    /// Returns the constant term of every prediction.
    pub(crate) fn mean(&self, shape: &Shape) -> f32 {
        if self.center { shape.mean_target as f32 } else { 0.0 }
    }

    /// Returns the rating scale s. By default, that is the standard deviation, unless the ratings resemble stars.
    pub(crate) fn unit(&self, shape: &Shape) -> f32 {
        if self.config.unit > 0.0 {
            return self.config.unit as f32;
        }
        let range = f64::from(shape.max_target) - f64::from(shape.min_target);
        let unit = standard_deviation(shape).max(MIN_UNIT_FRACTION * range);
        let is_unscaled = match self.scaling {
            Scaling::Deviation => STAR_DEVIATIONS.contains(&unit),
            Scaling::Range => UNSCALED_RANGE.contains(&(max_deviation(shape) / 2.0)),
        };
        if is_unscaled || !(unit as f32).is_normal() { 1.0 } else { unit as f32 }
    }

    /// Returns the smallest initial value of an item's first factor under ALS, if the factors must represent the mean
    /// rating. With random signs, parts of a sparse matrix settle on opposite signs, and take many epochs to agree.
    pub(super) fn min_first_factor(&self, shape: &Shape) -> Option<f32> {
        (!self.center && !self.config.bias).then(|| shape.mean_target.abs().sqrt() as f32)
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            config: Config::default(),
            damping: Damping::Auto,
            center: is_centered_by_default(),
            scaling: Scaling::Deviation,
        }
    }
}

/// Returns a warning about a rating that is far from all others, such as a placeholder. It distorts the factors and the scale.
pub(super) fn outlier_warning(shape: &Shape) -> Option<String> {
    let (below, above) = extents(shape);
    let (far, near, deviation) = (below.max(above), below.min(above), standard_deviation(shape));
    let is_far = far > OUTLIER_DEVIATIONS * deviation
        || (far > OUTLIER_ASYMMETRY * near && far + near > MAX_STAR_RANGE);
    let has_two_values = deviation >= (1.0 - 1e-6) * max_deviation(shape);
    (is_far && !has_two_values).then(|| {
        format!(
            "the rating {} is far from most others, which distorts the model; remove placeholders, or take logarithms of counts",
            if above > below { shape.max_target } else { shape.min_target }
        )
    })
}

/// Returns the distances from the mean to the smallest and to the largest rating.
fn extents(shape: &Shape) -> (f64, f64) {
    (shape.mean_target - f64::from(shape.min_target), f64::from(shape.max_target) - shape.mean_target)
}

/// Returns the largest standard deviation that the mean and the range allow. Only ratings with two values reach it (Bhatia
/// and Davis 2000).
fn max_deviation(shape: &Shape) -> f64 {
    let (below, above) = extents(shape);
    (above * below).max(0.0).sqrt()
}

fn standard_deviation(shape: &Shape) -> f64 {
    (shape.mean_square - shape.mean_target * shape.mean_target).max(0.0).sqrt()
}
