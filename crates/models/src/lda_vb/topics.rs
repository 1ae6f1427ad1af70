//! The M-step: updates the topics' posterior λ and the values that the E-step derives from it.

use super::digamma::{digamma, exp_digamma};
use super::document::{MIN_WEIGHT, scaled_exp};
use super::{LAMBDA, STATISTICS, TOTALS, WEIGHTS};
use dunlin::{Params, TableMut};
use dunlin_math::isa::{self, Kernel};

/// The threshold for the largest exp E[log β] below which a word's values are rescaled.
const RESCALE_THRESHOLD: f32 = 1e-9;

/// A kernel that sets λ to `decay · λ + prior + scale · statistics` and zeroes the statistics.
struct Blend<'a> {
    lambda: TableMut<'a, f32>,
    statistics: TableMut<'a, f32>,
    decay: f32,
    prior: f32,
    scale: f32,
}

impl Kernel for Blend<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        let Blend { decay, prior, scale, .. } = self;
        for word in 0..self.lambda.rows() {
            let lambda = self.lambda.row_mut(word);
            let word_row = self.statistics.row(word);
            if word_row.iter().all(|sum| *sum == 0.0) {
                lambda.iter_mut().for_each(|lambda| *lambda = decay * *lambda + prior);
                continue;
            }
            for (lambda, sum) in lambda.iter_mut().zip(self.statistics.row_mut(word)) {
                *lambda = decay * *lambda + (prior + scale * *sum);
                *sum = 0.0;
            }
        }
    }
}

/// Blends a batch into λ with weight `rho`. `scale` is the corpus size divided by the batch size.
pub(super) fn blend(params: &mut Params, rho: f64, beta: f64, scale: f64) {
    let [lambda, statistics] = params.tables_mut([LAMBDA, STATISTICS]);
    let (decay, prior, scale) = ((1.0 - rho) as f32, (rho * beta) as f32, (rho * scale) as f32);
    isa::run(Blend { lambda, statistics, decay, prior, scale });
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

/// A kernel that fills the table [`WEIGHTS`].
struct ComputeWeights<'a> {
    lambda: TableMut<'a, f32>,
    weights: TableMut<'a, f32>,
    totals: TopicTotals,
}

impl Kernel for ComputeWeights<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        for word in 0..self.lambda.rows() {
            let lambda = self.lambda.row(word);
            let (word_row, log_scale) = self.weights.row_mut(word).split_at_mut(lambda.len());
            log_scale[0] = self.totals.word_weights(lambda, word_row);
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

/// Recomputes the totals and exp E[log β] from λ.
pub(super) fn update_totals_and_weights(params: &mut Params) {
    let lambda = params.table::<f32>(LAMBDA);
    let mut totals = vec![0.0f64; params.table::<f64>(TOTALS).row(0).len()];
    for word in 0..lambda.rows() {
        totals.iter_mut().zip(lambda.row(word)).for_each(|(sum, lambda)| *sum += f64::from(*lambda));
    }
    params.table_mut::<f64>(TOTALS).row_mut(0).copy_from_slice(&totals);
    let [lambda, weights] = params.tables_mut([LAMBDA, WEIGHTS]);
    isa::run(ComputeWeights { lambda, weights, totals: TopicTotals::new(&totals) });
}
