//! Detects when a topic model has stopped improving. These models have no duality gap, so the log-likelihood
//! of recent passes over the data is compared with that of earlier ones.

use dunlin::Sums;
use serde::{Deserialize, Deserializer, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of passes in each of the two windows that are compared.
const WINDOW: usize = 5;

/// A block's recent log-likelihoods in nats, oldest first. They are checkpointed with the block, so a resumed
/// run stops at the same point.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct History(Vec<f64>);

impl History {
    /// Appends a value, dropping the oldest one if both windows are full.
    pub(crate) fn push(&mut self, log_likelihood: f64) {
        if self.0.len() == 2 * WINDOW {
            self.0.remove(0);
        }
        self.0.push(log_likelihood);
    }

    /// Adds the mean improvement of the later window over the earlier one to `sums`.
    pub(crate) fn add_to(&self, sums: &mut Sums) {
        if self.0.len() < 2 * WINDOW {
            return sums.add("short_histories", 1.0);
        }
        let (earlier, later) = self.0.split_at(WINDOW);
        sums.add("gain", (later.iter().sum::<f64>() - earlier.iter().sum::<f64>()) / WINDOW as f64);
    }

    /// Deserializes a trailing field that older checkpoints lack, defaulting to an empty history.
    pub(crate) fn deserialize_or_default<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<History, D::Error> {
        Ok(History::deserialize(deserializer).unwrap_or_default())
    }
}

/// A flag for whether training has reached a plateau, updated whenever metrics are computed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plateau(Arc<AtomicBool>);

impl Plateau {
    /// Updates the flag from the training sums. It is set if `min_gain` is positive and the gain per token is
    /// below it.
    pub(crate) fn update(&self, train: &Sums, tokens: f64, min_gain: f64) {
        let is_flat =
            train.get("short_histories") == 0.0 && min_gain > 0.0 && train.get("gain") < min_gain * tokens;
        self.0.store(tokens > 0.0 && is_flat, Ordering::Relaxed);
    }

    /// Returns the result of the latest check.
    pub(crate) fn is_reached(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plateau_is_detected_when_gain_is_small() {
        let (plateau, mut history) = (Plateau::default(), History::default());
        let update = |history: &History| {
            let mut sums = Sums::default();
            sums.add("tokens", 100.0);
            history.add_to(&mut sums);
            plateau.update(&sums, sums.get("tokens"), 0.01);
            plateau.is_reached()
        };
        for value in 0..9 {
            history.push(f64::from(value));
            assert!(!update(&history), "{value}: the history is too short");
        }
        history.push(9.0);
        assert!(!update(&history), "the later window is 5 nats higher");
        (0..9).for_each(|_| history.push(9.0));
        // The history now holds ten equal values.
        assert!(update(&history));
        plateau.update(&Sums::default(), 0.0, 0.01);
        assert!(!plateau.is_reached(), "an evaluation without tokens is not a plateau");
    }
}
