//! The word weights exp E[log β], which the E-step derives from λ.

use super::digamma::{digamma, exp_digamma};
use super::document::{MIN_WEIGHT, scaled_exp};
use super::{LAMBDA, TOTALS};
use dunlin::{Params, Table};
use dunlin_math::isa::{self, Kernel};
use std::sync::{Arc, OnceLock};

/// The threshold for the largest exp E[log β] below which a word's values are rescaled.
const RESCALE_THRESHOLD: f32 = 1e-9;

/// The weights of the words that a worker has needed since λ last changed. Its part of a mini-batch uses only a small
/// part of a large vocabulary.
pub(super) struct WordWeights {
    totals: TopicTotals,
    rows: Vec<OnceLock<Box<[f32]>>>,
}

impl WordWeights {
    /// Returns the current weights, which cover at least `words`.
    pub(super) fn of(params: &Params, words: &[u32]) -> Arc<WordWeights> {
        let lambda = params.table(LAMBDA);
        let weights = params.derived(LAMBDA, || {
            let totals = TopicTotals::new(params.table(TOTALS).row(0));
            Arc::new(WordWeights { totals, rows: lambda.range().map(|_| OnceLock::new()).collect() })
        });
        isa::run(ComputeWeights { weights, lambda, words });
        weights.clone()
    }

    /// Returns the weights of a covered word, divided by a scale factor, followed by the logarithm of that factor.
    #[inline(always)]
    pub(super) fn row(&self, word: usize) -> &[f32] {
        self.rows[word].get().expect("the word was passed to `WordWeights::of`")
    }

    pub(super) fn bytes_per_word(topics: usize) -> usize {
        size_of::<OnceLock<Box<[f32]>>>() + (topics + 1) * size_of::<f32>()
    }
}

/// A kernel that adds the missing rows for `words`.
struct ComputeWeights<'a> {
    weights: &'a WordWeights,
    lambda: Table<'a, f32>,
    words: &'a [u32],
}

impl Kernel for ComputeWeights<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        for word in self.words.iter().map(|word| *word as usize) {
            let slot = &self.weights.rows[word];
            // A closure for `get_or_init` would not be compiled for the kernel's instruction set.
            if slot.get().is_none() {
                let lambda = self.lambda.row(word);
                let mut row = vec![0.0; lambda.len() + 1];
                row[lambda.len()] = self.weights.totals.word_weights(lambda, &mut row[..lambda.len()]);
                slot.get_or_init(|| row.into());
            }
        }
    }
}

/// The terms of exp E[log β] that all words share.
pub(super) struct TopicTotals {
    /// The digamma function of each topic's total, ψ(Σ_w λ_wk).
    digammas: Vec<f64>,
    /// The reciprocal of the exponential of each value in `digammas`.
    inverse: Vec<f32>,
    /// Whether all of `inverse` is finite.
    is_finite: bool,
}

impl TopicTotals {
    pub(super) fn new(totals: &[f64]) -> TopicTotals {
        let digammas: Vec<f64> = totals.iter().map(|total| digamma(*total)).collect();
        let inverse: Vec<f32> = digammas.iter().map(|log| (-log).exp() as f32).collect();
        TopicTotals { is_finite: inverse.iter().all(|inverse| inverse.is_finite()), digammas, inverse }
    }

    /// Computes a word's `weights` exp E[log β_wk] = exp ψ(λ_wk) / exp ψ(Σ_v λ_vk). Tiny values are rescaled to a maximum
    /// of 1. Returns the logarithm of the scale.
    #[inline(always)]
    pub(super) fn word_weights(&self, lambda: &[f32], weights: &mut [f32]) -> f32 {
        for ((weight, lambda), inverse) in weights.iter_mut().zip(lambda).zip(&self.inverse) {
            let value = exp_digamma(*lambda) * inverse;
            *weight = if value > MIN_WEIGHT { value } else { MIN_WEIGHT };
        }
        match self.is_finite && weights.iter().any(|weight| *weight >= RESCALE_THRESHOLD) {
            true => 0.0,
            false => rescaled_weights(lambda, &self.digammas, weights) as f32,
        }
    }
}

/// Computes a word's rescaled weights in double precision and returns the logarithm of the scale.
#[cold]
fn rescaled_weights(lambda: &[f32], digamma_totals: &[f64], weights: &mut [f32]) -> f64 {
    let values: Vec<f64> = lambda
        .iter()
        .zip(digamma_totals)
        .map(|(lambda, digamma_total)| digamma(f64::from(*lambda)) - digamma_total)
        .collect();
    scaled_exp(&values, weights)
}
