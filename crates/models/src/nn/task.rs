//! The choice between classification and regression, and the standardization of regression targets.

use dunlin::data::LabelKind;
use dunlin::{Block, Error, Result, Shape};
use serde::{Deserialize, Serialize};

/// The kind of prediction that a network learns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Task {
    /// Classification, except that labels that look like regression targets are rejected.
    #[default]
    Auto,
    Classification,
    Regression,
}

impl Task {
    /// Returns the number of outputs of the last layer.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if the labels do not suit the task.
    pub(super) fn outputs(self, model: &str, shape: &Shape) -> Result<usize> {
        if self == Task::Regression {
            return Ok(1);
        }
        let (labels, rows) = (&shape.classes, shape.rows);
        let &[first, .., last] = labels.as_slice() else {
            return Err(Error::Data(format!(
                "{model}: the only label is {labels:?}; at least two classes are needed"
            )));
        };
        let count = labels.len();
        if self == Task::Auto && shape.label_kind() != LabelKind::Classes {
            return Err(Error::Data(format!(
                "{model}: the label looks like a quantity ({count} distinct values from {first} to {last} in {rows} rows); use \
                 --set task=regression to predict it as a number, or --set task=classification if the values are classes"
            )));
        }
        Ok(count)
    }
}

/// The running weighted mean and variance of the targets.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TargetMoments {
    weight: f64,
    mean: f64,
    squared_deviations: f64,
}

impl TargetMoments {
    pub(super) fn add(&mut self, block: &Block) {
        for (row, target) in block.targets().iter().enumerate() {
            let (weight, difference) = (block.weight(row), f64::from(*target) - self.mean);
            self.weight += weight;
            self.mean += difference * (weight / self.weight);
            self.squared_deviations += weight * difference * (f64::from(*target) - self.mean);
        }
    }

    /// Adds the moments of other rows (Chan et al. 1979).
    pub(super) fn merge(&mut self, other: &TargetMoments) {
        if other.weight > 0.0 {
            let (difference, share) = (other.mean - self.mean, other.weight / (self.weight + other.weight));
            self.squared_deviations +=
                other.squared_deviations + difference * difference * self.weight * share;
            self.mean += difference * share;
            self.weight += other.weight;
        }
    }

    pub(super) fn scale(&self) -> TargetScale {
        TargetScale {
            mean: self.mean as f32,
            deviation: (self.squared_deviations / self.weight).max(0.0).sqrt() as f32,
        }
    }
}

/// The map between targets and the standardized output of the network.
#[derive(Clone, Copy, Debug)]
pub(super) struct TargetScale {
    pub(super) mean: f32,
    pub(super) deviation: f32,
}

impl TargetScale {
    pub(super) fn standardize(self, target: f32) -> f32 {
        if self.deviation > 0.0 { (target - self.mean) / self.deviation } else { 0.0 }
    }

    pub(super) fn unstandardize(self, output: f32) -> f32 {
        self.mean + self.deviation * output
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_moments_are_those_of_all_rows() {
        let mut total = TargetMoments::default();
        // No rows; 1 and 3; no rows; 10 with a weight of 2.
        for (weight, mean, squared_deviations) in
            [(0.0, 0.0, 0.0), (2.0, 2.0, 2.0), (0.0, 0.0, 0.0), (2.0, 10.0, 0.0)]
        {
            total.merge(&TargetMoments { weight, mean, squared_deviations });
        }
        assert_eq!((total.weight, total.mean, total.squared_deviations), (4.0, 6.0, 66.0));
    }
}
