//! Tracking of the best evaluation for early stopping. The state is identical on all ranks and is
//! checkpointed.

use crate::algorithm::metadata::{ModelInfo, validation_name};
use crate::run::Run;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The metrics of an evaluation, by name.
pub type MetricValues = BTreeMap<String, f64>;

/// The prefix of the keys in [`Best::metrics`] that hold values of the latest evaluation. The values are
/// checkpointed there because [`Best`] and the manifest are released types, which cannot gain a field.
const LATEST: &str = "latest ";

/// The best evaluation so far, by one metric.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Best {
    /// The monitored metric.
    pub metric: String,
    /// Whether higher values are better.
    #[doc(alias = "higher_is_better")]
    pub rises: bool,
    /// Completed epochs at the best evaluation.
    pub epochs: usize,
    /// All metrics of the best evaluation. In a checkpoint, names that start with `latest ` describe the most
    /// recent evaluation instead.
    #[serde(with = "non_finite_as_null")]
    pub metrics: MetricValues,
    /// Number of evaluations since the best one, except repeated evaluations of an unchanged model.
    #[doc(alias = "evaluations_since_best")]
    pub since: usize,
    /// Completed epochs at the last evaluation.
    #[doc(alias = "last_evaluated_epoch")]
    pub seen: usize,
}

impl Best {
    fn value(&self, metrics: &MetricValues) -> f64 {
        metrics.get(&self.metric).copied().unwrap_or(f64::NAN)
    }

    /// Returns whether `metrics` are better. Any number is better than NaN.
    fn is_improved_by(&self, metrics: &MetricValues) -> bool {
        let (best_value, new_value) = (self.value(&self.metrics), self.value(metrics));
        let is_better = if self.rises { new_value > best_value } else { new_value < best_value };
        is_better || (best_value.is_nan() && !new_value.is_nan())
    }

    /// Returns the metrics that are compared to detect whether the model has changed.
    fn identifying_metrics(&self) -> [&str; 2] {
        ["train_objective", &self.metric]
    }

    /// Returns whether `metrics` come from the same model as the previous evaluation. Some solvers spend epochs
    /// on a line search without changing the model, which is not a lack of improvement.
    fn is_same_model(&self, metrics: &MetricValues) -> bool {
        self.identifying_metrics().into_iter().all(|name| {
            let previous = self.metrics.get(&format!("{LATEST}{name}")).or_else(|| self.metrics.get(name));
            previous.is_some() && previous == metrics.get(name)
        })
    }

    /// Records an evaluation like [`Best::record`], but does not count it if the model has not changed since
    /// the previous one.
    pub(crate) fn track(
        best: &mut Option<Best>,
        monitored: (String, bool),
        epochs: usize,
        metrics: &MetricValues,
    ) -> bool {
        if let Some(best) = best.as_mut().filter(|best| best.is_same_model(metrics)) {
            best.seen = best.seen.max(epochs);
        }
        let is_best = Best::record(best, monitored, epochs, metrics);
        if let Some(best) = best.as_mut().filter(|_| !is_best) {
            let entry = |name| (format!("{LATEST}{name}"), metrics.get(name).copied().unwrap_or(f64::NAN));
            let latest = best.identifying_metrics().map(entry);
            best.metrics.extend(latest);
        }
        is_best
    }

    /// Returns the metrics of the best evaluation, without the entries that [`Best::track`] adds.
    pub(crate) fn best_metrics(&self) -> MetricValues {
        let mut metrics = self.metrics.clone();
        metrics.retain(|name, _| !name.starts_with(LATEST));
        metrics
    }

    /// Records an evaluation after `epochs` epochs and returns whether it is the best. Tracking restarts if
    /// `best` is `None` or monitors another metric.
    pub fn record(
        best: &mut Option<Best>,
        (metric, higher_is_better): (String, bool),
        epochs: usize,
        metrics: &MetricValues,
    ) -> bool {
        match best.as_mut().filter(|best| best.metric == metric && !best.is_improved_by(metrics)) {
            Some(best) => {
                // An epoch may be evaluated again after a resume or recovery.
                best.since += usize::from(epochs > best.seen);
                best.seen = epochs;
                false
            }
            None => {
                let metrics = metrics.clone();
                *best =
                    Some(Best { metric, rises: higher_is_better, epochs, metrics, since: 0, seen: epochs });
                true
            }
        }
    }
}

/// Returns the metric that `run` monitors and whether higher is better, or `None` if there is none. This is
/// the metric that the run names, or else the model's preferred validation or test metric among `metrics`.
pub fn monitored_metric(run: &Run, info: &ModelInfo, metrics: &MetricValues) -> Option<(String, bool)> {
    // A model may report metrics that it does not describe.
    let undescribed = || {
        ["validation_", "test_"]
            .iter()
            .find_map(|prefix| metrics.keys().find(|name| name.starts_with(prefix)))
    };
    let preferred = || preferred_held_out_metric(info, metrics).or_else(|| undescribed().cloned());
    let requested = run.patience.as_ref().and_then(|patience| patience.metric.clone());
    let metric = requested.or_else(preferred)?;
    let higher_is_better = info.metric(&metric).is_some_and(|note| note.higher_is_better());
    Some((metric, higher_is_better))
}

/// Returns the first of the model's validation metrics among `metrics`, or else the first of its test metrics.
pub(crate) fn preferred_held_out_metric(info: &ModelInfo, metrics: &MetricValues) -> Option<String> {
    let names = info.held_out_metrics().into_iter();
    names.clone().map(validation_name).chain(names.map(String::from)).find(|name| metrics.contains_key(name))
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
        for higher_is_better in [false, true] {
            let (mut best, sign) = (None, if higher_is_better { -1.0 } else { 1.0 });
            let values = [f64::NAN, 5.0, 4.0, 4.0, f64::NAN, 4.5, 3.0, 9.0].map(|value| sign * value);
            let history = values.iter().zip(1..).map(|(value, epochs)| {
                let is_best = Best::record(
                    &mut best,
                    ("loss".into(), higher_is_better),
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
            Best::record(
                &mut best,
                ("loss".into(), higher_is_better),
                8,
                &metric_values(&[("loss", sign * 9.0)]),
            );
            assert_eq!(best.unwrap().since, 1, "a repeated epoch is not counted");
        }
    }

    #[test]
    fn an_unchanged_model_counts_once_even_across_a_checkpoint() {
        // (train_objective, test_loss, evaluations counted since the best)
        let history =
            [(9.0, 2.0, 0), (9.0, 2.0, 0), (8.0, 3.0, 1), (8.0, 3.0, 1), (8.0, 3.0, 1), (7.0, 3.0, 2)];
        let mut best = None;
        for ((objective, loss, since), epochs) in history.into_iter().zip(1..) {
            let metrics = metric_values(&[("train_objective", objective), ("test_loss", loss)]);
            Best::track(&mut best, ("test_loss".into(), false), epochs, &metrics);
            best = serde_json::from_str(&serde_json::to_string(&best).unwrap()).unwrap();
            assert_eq!(best.as_ref().map(|best| (best.since, best.seen)), Some((since, epochs)));
        }
        let expected = metric_values(&[("train_objective", 9.0), ("test_loss", 2.0)]);
        assert_eq!(best.unwrap().best_metrics(), expected);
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
        let bytes = postcard::to_vec(&best).unwrap();
        assert_eq!(postcard::from_bytes::<Best>(&bytes).unwrap().epochs, 3);
    }
}
