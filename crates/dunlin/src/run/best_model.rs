//! The best evaluation of a run so far, and how long ago it was. All ranks know it alike; it is in checkpoints.

use crate::algorithm::metadata::{About, validation_name};
use crate::run::Run;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Metrics by name, of an evaluation.
pub type Named = BTreeMap<String, f64>;

/// The best evaluation so far, by one metric.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Best {
    /// The metric that tells.
    pub metric: String,
    /// True if more of it is better.
    pub rises: bool,
    /// Whole epochs that the run had done then.
    pub epochs: usize,
    /// All metrics of then.
    #[serde(with = "with_gaps")]
    pub metrics: Named,
    /// Evaluations since, none of them better.
    pub since: usize,
    /// Whole epochs at the last evaluation.
    pub seen: usize,
}

impl Best {
    fn value(&self, metrics: &Named) -> f64 {
        metrics.get(&self.metric).copied().unwrap_or(f64::NAN)
    }

    /// True if `metrics` are better; what is no number is better than nothing.
    fn is_beaten_by(&self, metrics: &Named) -> bool {
        let (then, now) = (self.value(&self.metrics), self.value(metrics));
        let is_better = if self.rises { now > then } else { now < then };
        is_better || (then.is_nan() && !now.is_nan())
    }

    /// Takes in an evaluation after `epochs` epochs, which is the first that `best` hears of if there is none, or if another metric tells now.
    /// True if it is the best.
    pub fn hear(
        best: &mut Option<Best>,
        (metric, rises): (String, bool),
        epochs: usize,
        metrics: &Named,
    ) -> bool {
        match best.as_mut().filter(|best| best.metric == metric && !best.is_beaten_by(metrics)) {
            Some(best) => {
                // An epoch may be evaluated again, as after a checkpoint or a loss.
                best.since += usize::from(epochs > best.seen);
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

/// The metric by which `run` compares evaluations that have `metrics`, and whether more of it is better: the one that it names, or that of the
/// model, for validation data if there are any, else for test data. `None` if there is none.
pub fn watched(run: &Run, about: &About, metrics: &Named) -> Option<(String, bool)> {
    let is_there = |name: &String| metrics.contains_key(name);
    let by_model = || {
        let names = about.of_unseen_data().into_iter();
        let validation = names.clone().map(validation_name).find(is_there);
        // A model that tells nothing of its metrics has them all the same.
        let other = || {
            ["validation_", "test_"]
                .iter()
                .find_map(|data| metrics.keys().find(|name| name.starts_with(data)))
        };
        validation.or_else(|| names.map(String::from).find(is_there)).or_else(|| other().cloned())
    };
    let named = run.patience.as_ref().and_then(|patience| patience.metric.clone());
    let metric = named.or_else(by_model)?;
    let rises = about.metric(&metric).is_some_and(|note| note.rises());
    Some((metric, rises))
}

/// JSON has no number for what is none.
mod with_gaps {
    use super::Named;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::collections::BTreeMap;

    pub(super) fn serialize<S: Serializer>(metrics: &Named, serializer: S) -> Result<S::Ok, S::Error> {
        let gaps = metrics.iter().map(|(name, value)| (name, Some(*value).filter(|value| value.is_finite())));
        gaps.collect::<BTreeMap<_, _>>().serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Named, D::Error> {
        let gaps = BTreeMap::<String, Option<f64>>::deserialize(deserializer)?;
        Ok(gaps.into_iter().map(|(name, value)| (name, value.unwrap_or(f64::NAN))).collect())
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

    const NOTES: [MetricNote; 2] =
        [note("test_accuracy", "share that is right; rises"), note("test_log_loss", "in nats; falls")];

    fn named(values: &[(&str, f64)]) -> Named {
        values.iter().map(|(name, value)| (name.to_string(), *value)).collect()
    }

    #[test]
    fn evaluations_are_counted_from_the_best_whatever_its_metric_does() {
        for rises in [false, true] {
            let (mut best, sign) = (None, if rises { -1.0 } else { 1.0 });
            let values = [f64::NAN, 5.0, 4.0, 4.0, f64::NAN, 4.5, 3.0, 9.0].map(|value| sign * value);
            let heard = values.iter().zip(1..).map(|(value, epochs)| {
                let is_best =
                    Best::hear(&mut best, ("loss".into(), rises), epochs, &named(&[("loss", *value)]));
                let best = best.as_ref().unwrap();
                (is_best, best.epochs, best.since, best.seen)
            });
            let expected = [(1, 0), (2, 0), (3, 0), (3, 1), (3, 2), (3, 3), (7, 0), (7, 1)];
            let expected =
                expected.iter().zip(1..).map(|((epochs, since), seen)| (*since == 0, *epochs, *since, seen));
            assert_eq!(heard.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
            Best::hear(&mut best, ("loss".into(), rises), 8, &named(&[("loss", sign * 9.0)]));
            assert_eq!(best.unwrap().since, 1, "the same epoch once more");
        }
    }

    #[test]
    fn a_loss_on_validation_data_tells_unless_another_is_named() {
        let about = About { metrics: &NOTES, ..About::new("m", "", Kind::Labelled, ANY_STRATEGY) };
        let test = named(&[("train_loss", 1.0), ("test_accuracy", 0.5), ("test_log_loss", 1.0)]);
        let all =
            named(&[("test_log_loss", 1.0), ("validation_accuracy", 0.5), ("validation_log_loss", 1.0)]);
        let by = |patience: Option<&str>, metrics| {
            let patience = patience.map(|text| text.parse().unwrap());
            watched(&Run { patience, ..Run::default() }, &about, metrics)
        };
        assert_eq!(by(None, &test), Some(("test_log_loss".into(), false)));
        assert_eq!(by(Some("3"), &all), Some(("validation_log_loss".into(), false)));
        assert_eq!(by(Some("3,validation_accuracy"), &all), Some(("validation_accuracy".into(), true)));
        assert_eq!(by(Some("3"), &named(&[("train_loss", 1.0)])), None);
    }

    #[test]
    fn what_is_no_number_comes_back_from_json() {
        let metrics = named(&[("a", f64::NAN), ("b", f64::INFINITY), ("c", 0.1)]);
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
