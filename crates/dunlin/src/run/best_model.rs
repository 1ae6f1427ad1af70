//! Tracking of the best evaluation for early stopping. The state is identical on all ranks and is
//! checkpointed.

use crate::algorithm::metadata::{ModelInfo, validation_name};
use crate::run::Run;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The metrics of an evaluation, by name.
pub type MetricValues = BTreeMap<String, f64>;

/// The best evaluation so far, by one metric.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Best {
    /// The monitored metric.
    pub metric: String,
    /// Whether higher values are better.
    pub rises: bool,
    /// Completed epochs at the best evaluation.
    pub epochs: usize,
    /// All metrics of the best evaluation.
    #[serde(with = "non_finite_as_null")]
    pub metrics: MetricValues,
    /// Number of evaluations since the best one, except those of the best model itself.
    pub since: usize,
    /// Completed epochs at the last evaluation.
    pub seen: usize,
}

impl Best {
    fn value(&self, metrics: &MetricValues) -> f64 {
        metrics.get(&self.metric).copied().unwrap_or(f64::NAN)
    }

    /// Returns whether `metrics` are better. Any number is better than NaN.
    fn is_beaten_by(&self, metrics: &MetricValues) -> bool {
        let (best_value, new_value) = (self.value(&self.metrics), self.value(metrics));
        let is_better = if self.rises { new_value > best_value } else { new_value < best_value };
        is_better || (best_value.is_nan() && !new_value.is_nan())
    }

    /// Returns whether `metrics` come from the best model itself. Some solvers spend epochs on a line search
    /// without changing the model, which is not a lack of improvement.
    fn is_same_model(&self, metrics: &MetricValues) -> bool {
        let is_equal =
            |name: &str| metrics.get(name).is_some_and(|value| self.metrics.get(name) == Some(value));
        is_equal("train_objective") && is_equal(&self.metric)
    }

    /// Records an evaluation after `epochs` epochs and returns whether it is the best. Tracking restarts if
    /// `best` is `None` or monitors another metric.
    pub fn record(
        best: &mut Option<Best>,
        (metric, rises): (String, bool),
        epochs: usize,
        metrics: &MetricValues,
    ) -> bool {
        match best.as_mut().filter(|best| best.metric == metric && !best.is_beaten_by(metrics)) {
            Some(best) => {
                // An epoch may be evaluated again after a resume or recovery.
                best.since += usize::from(epochs > best.seen && !best.is_same_model(metrics));
                best.seen = epochs;
                false
            }
            None => {
                let metrics = metrics.clone();
                *best = Some(Best { metric, rises, epochs, metrics, since: 0, seen: epochs });
                true
            }
        }
    }
}

/// Returns the metric that `run` monitors and whether higher is better, or `None` if there is none. This is
/// the metric that the run names, or else the model's preferred validation or test metric among `metrics`.
pub fn monitored_metric(run: &Run, info: &ModelInfo, metrics: &MetricValues) -> Option<(String, bool)> {
    let is_reported = |name: &String| metrics.contains_key(name);
    let preferred = || {
        let names = info.held_out_metrics().into_iter();
        let validation = names.clone().map(validation_name).find(is_reported);
        // A model may report metrics that it does not describe.
        let undescribed = || {
            ["validation_", "test_"]
                .iter()
                .find_map(|prefix| metrics.keys().find(|name| name.starts_with(prefix)))
        };
        validation.or_else(|| names.map(String::from).find(is_reported)).or_else(|| undescribed().cloned())
    };
    let named = run.patience.as_ref().and_then(|patience| patience.metric.clone());
    let metric = named.or_else(preferred)?;
    let rises = info.metric(&metric).is_some_and(|note| note.rises());
    Some((metric, rises))
}

/// Serializes non-finite metrics as `null`, because JSON cannot represent them.
mod non_finite_as_null {
    use super::MetricValues;
    use serde::{Deserialize, Deserializer, Serializer};
    use std::collections::BTreeMap;

    pub(super) fn serialize<S: Serializer>(metrics: &MetricValues, serializer: S) -> Result<S::Ok, S::Error> {
        let nullable =
            metrics.iter().map(|(name, value)| (name, Some(*value).filter(|value| value.is_finite())));
        serializer.collect_map(nullable)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<MetricValues, D::Error> {
        let nullable = BTreeMap::<String, Option<f64>>::deserialize(deserializer)?;
        let mut metrics = MetricValues::new();
        metrics.extend(nullable.into_iter().map(|(name, value)| (name, value.unwrap_or(f64::NAN))));
        Ok(metrics)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::algorithm::ANY_STRATEGY;
    use crate::algorithm::metadata::MetricNote;
    use crate::data::Kind;

    const fn note(name: &'static str, meaning: &'static str) -> MetricNote {
        MetricNote { name, meaning, needs_test: true }
    }

    const NOTES: [MetricNote; 2] = [
        note("test_accuracy", "fraction of correct predictions; rises"),
        note("test_log_loss", "in nats; falls"),
    ];

    fn metric_values(values: &[(&str, f64)]) -> MetricValues {
        values.iter().map(|(name, value)| (name.to_string(), *value)).collect()
    }

    #[test]
    fn patience_counts_from_the_best_in_either_direction() {
        for rises in [false, true] {
            let (mut best, sign) = (None, if rises { -1.0 } else { 1.0 });
            let values = [f64::NAN, 5.0, 4.0, 4.0, f64::NAN, 4.5, 3.0, 9.0].map(|value| sign * value);
            let history = values.iter().zip(1..).map(|(value, epochs)| {
                let is_best = Best::record(
                    &mut best,
                    ("loss".into(), rises),
                    epochs,
                    &metric_values(&[("loss", *value)]),
                );
                let best = best.as_ref().unwrap();
                (is_best, best.epochs, best.since, best.seen)
            });
            let expected = [(1, 0), (2, 0), (3, 0), (3, 1), (3, 2), (3, 3), (7, 0), (7, 1)];
            let expected =
                expected.iter().zip(1..).map(|((epochs, since), seen)| (*since == 0, *epochs, *since, seen));
            assert_eq!(history.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
            Best::record(&mut best, ("loss".into(), rises), 8, &metric_values(&[("loss", sign * 9.0)]));
            assert_eq!(best.unwrap().since, 1, "a repeated epoch is not counted");
        }
    }

    #[test]
    fn validation_loss_is_monitored_by_default() {
        let info = ModelInfo { metrics: &NOTES, ..ModelInfo::new("m", "", Kind::Labelled, ANY_STRATEGY) };
        let test = metric_values(&[("train_loss", 1.0), ("test_accuracy", 0.5), ("test_log_loss", 1.0)]);
        let all = metric_values(&[
            ("test_log_loss", 1.0),
            ("validation_accuracy", 0.5),
            ("validation_log_loss", 1.0),
        ]);
        let monitored = |patience: Option<&str>, metrics| {
            let patience = patience.map(|text| text.parse().unwrap());
            monitored_metric(&Run { patience, ..Run::default() }, &info, metrics)
        };
        assert_eq!(monitored(None, &test), Some(("test_log_loss".into(), false)));
        assert_eq!(monitored(Some("3"), &all), Some(("validation_log_loss".into(), false)));
        assert_eq!(
            monitored(Some("3,validation_accuracy"), &all),
            Some(("validation_accuracy".into(), true))
        );
        assert_eq!(monitored(Some("3"), &metric_values(&[("train_loss", 1.0)])), None);
    }

    #[test]
    fn non_finite_metrics_round_trip_as_nan() {
        let metrics = metric_values(&[("a", f64::NAN), ("b", f64::INFINITY), ("c", 0.1)]);
        let best = Best { metric: "c".into(), rises: false, epochs: 3, metrics, since: 1, seen: 4 };
        let text = serde_json::to_string(&best).unwrap();
        let read: Best = serde_json::from_str(&text).unwrap();
        assert!(
            read.metrics["a"].is_nan() && read.metrics["b"].is_nan() && read.metrics["c"] == 0.1,
            "{text}"
        );
        let bytes = postcard::to_stdvec(&best).unwrap();
        assert_eq!(postcard::from_bytes::<Best>(&bytes).unwrap().epochs, 3);
    }
}
