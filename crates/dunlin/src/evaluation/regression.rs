//! The errors of predicted targets and ratings.

use super::{Evaluation, Score};

/// The number of words in an encoded row.
pub(super) const WIDTH: usize = 3;

pub(super) fn encode(target: f32, prediction: f32, weight: f32, out: &mut Vec<u32>) {
    out.extend([target, prediction, weight].map(f32::to_bits));
}

/// Weighted sums of errors. Each pair is for the model and the baseline.
#[derive(Default)]
pub(super) struct ErrorTotals {
    training_mean: f64,
    weight: f64,
    squared: [f64; 2],
    absolute: [f64; 2],
    /// The mean of the targets and their squared deviations from it, updated by Welford's method.
    mean: f64,
    deviations: f64,
}

impl ErrorTotals {
    pub(super) fn new(training_mean: f64) -> ErrorTotals {
        ErrorTotals { training_mean, ..ErrorTotals::default() }
    }

    pub(super) fn add(&mut self, row: &[u32]) {
        let [target, prediction, weight] = [0, 1, 2].map(|field| f64::from(f32::from_bits(row[field])));
        if weight <= 0.0 {
            return;
        }
        for (index, error) in [prediction - target, self.training_mean - target].into_iter().enumerate() {
            self.squared[index] += weight * error * error;
            self.absolute[index] += weight * error.abs();
        }
        self.weight += weight;
        let deviation = target - self.mean;
        self.mean += deviation * (weight / self.weight);
        self.deviations += weight * deviation * (target - self.mean);
    }

    pub(super) fn finish(self, rows: u64) -> Evaluation {
        let metrics = [
            ("rmse", self.squared.map(|sum| (sum / self.weight).sqrt())),
            ("mae", self.absolute.map(|sum| sum / self.weight)),
            ("r2", self.squared.map(|sum| 1.0 - sum / self.deviations)),
        ];
        let score = |(name, [value, baseline]): (&str, [f64; 2])| Score::new(name, value, baseline);
        Evaluation {
            rows,
            baseline: "always predicts the mean of the training data".into(),
            metrics: metrics.into_iter().filter_map(score).collect(),
            classes: Vec::new(),
            confusion: Vec::new(),
        }
    }
}
