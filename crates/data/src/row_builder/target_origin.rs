//! Origins for regression targets that are far from zero, such as Unix times. An *origin* is an offset that
//! is subtracted from all targets.
//!
//! Blocks store targets in single precision, which rounds a Unix time to a multiple of 128 seconds. Relative
//! to the middle of their range, targets are accurate to 2⁻²⁵ of that range. The model trains on the
//! differences, and prediction adds the origin back.

use crate::precision::rounded_integers_warning;
use crate::{Data, Names, ReadOptions, Shape};
use serde::{Deserialize, Serialize};

/// The magnitude above which single precision cannot represent every integer.
const MAX_EXACT_INTEGER: f64 = (1u32 << f32::MANTISSA_DIGITS) as f64;
/// The ratio of magnitude to range above which targets get an origin even though they are below
/// [`MAX_EXACT_INTEGER`].
const MAX_MAGNITUDE_PER_RANGE: f64 = 256.0;

impl ReadOptions {
    /// Reads labels as regression targets, relative to [`Names::target_origin`] if they are far from zero.
    ///
    /// Only a model with an unpenalized intercept should request this.
    pub fn shift_targets(&mut self) {
        // `ReadOptions` is a released type and cannot gain a field, so the request is stored in `deeds`,
        // which otherwise applies only to ratings.
        (self.targets, self.deeds) = (true, true);
    }

    fn shifts_targets(&self) -> bool {
        self.targets && self.deeds
    }
}

impl Names {
    /// Returns the offset that was subtracted from the targets in the blocks and in `shape`; see
    /// [`ReadOptions::shift_targets`].
    ///
    /// It is stored in [`Names::origins`], after the origins of all features.
    pub fn target_origin(&self, shape: &Shape) -> f64 {
        self.origins.get(shape.columns).copied().unwrap_or(0.0)
    }

    pub(crate) fn set_target_origin(&mut self, columns: usize, origin: f64) {
        if origin != 0.0 {
            self.origins.resize(columns, 0.0);
            self.origins.push(origin);
        }
    }
}

/// Returns the origin, the single-precision targets relative to it, and any warning about their precision. Test data use
/// the origin of `training_data`.
pub(crate) fn shift_targets(
    targets: &[f64],
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> (f64, Vec<f32>, Option<String>) {
    let range = TargetRange::of(targets);
    let origin = choose(range, options, training_data);
    let warning = range.filter(|_| training_data.is_none()).and_then(TargetRange::rounded_integers_warning);
    (origin, subtract(targets, origin), warning)
}

/// The minimum and maximum of a non-empty set of targets.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct TargetRange {
    min: f64,
    max: f64,
}

impl TargetRange {
    pub(super) fn of(targets: &[f64]) -> Option<TargetRange> {
        targets.iter().map(|target| TargetRange { min: *target, max: *target }).reduce(TargetRange::union)
    }

    pub(super) fn union(self, other: TargetRange) -> TargetRange {
        TargetRange { min: self.min.min(other.min), max: self.max.max(other.max) }
    }

    /// Returns a warning if the targets may be integers that were rounded before their origin could be subtracted.
    pub(super) fn rounded_integers_warning(self) -> Option<String> {
        rounded_integers_warning("the target", self.min, self.max)
    }
}

/// Returns the origin for targets in `range`.
pub(super) fn choose(range: Option<TargetRange>, options: &ReadOptions, training_data: Option<&Data>) -> f64 {
    match training_data {
        Some(training_data) => training_data.names.target_origin(&training_data.shape),
        None => range.filter(|_| options.shifts_targets()).map_or(0.0, origin_of),
    }
}

pub(super) fn subtract(targets: &[f64], origin: f64) -> Vec<f32> {
    targets.iter().map(|target| (target - origin) as f32).collect()
}

fn origin_of(TargetRange { min, max }: TargetRange) -> f64 {
    let (middle, range) = (min.midpoint(max), max - min);
    let max_ratio = if middle.abs() > MAX_EXACT_INTEGER { 1.0 } else { MAX_MAGNITUDE_PER_RANGE };
    if middle.abs() <= max_ratio * range {
        0.0
    } else if range >= 1.0 {
        middle.round() // Integer targets remain integers.
    } else {
        middle
    }
}
