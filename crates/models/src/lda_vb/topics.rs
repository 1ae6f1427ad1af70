//! The M-step: updates the topics' posterior λ and the values that the E-step derives from it.

use super::digamma::{digamma, exp_digamma};
use super::document::scaled_exp;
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

/// A kernel that computes exp E[log β_wk] = exp ψ(λ_wk) / exp ψ(Σ_v λ_vk). A row of tiny values is rescaled
/// to a maximum of 1, and the last column stores the logarithm of the scale.
struct ComputeWeights<'a> {
    lambda: TableMut<'a, f32>,
    weights: TableMut<'a, f32>,
    /// The digamma function of each topic's total, ψ(Σ_w λ_wk).
    digamma_totals: &'a [f64],
    /// The reciprocal of the exponential of each value in `digamma_totals`.
    inverse: &'a [f32],
}

impl Kernel for ComputeWeights<'_> {
    type Out = ();

    #[inline(always)]
    fn run(mut self) {
        let is_finite = self.inverse.iter().all(|inverse| inverse.is_finite());
        for word in 0..self.lambda.rows() {
            let lambda = self.lambda.row(word);
            let (word_row, log_scale) = self.weights.row_mut(word).split_at_mut(lambda.len());
            for ((weight, lambda), inverse) in word_row.iter_mut().zip(lambda).zip(self.inverse) {
                let value = exp_digamma(*lambda) * inverse;
                *weight =
                    if value > super::document::MIN_WEIGHT { value } else { super::document::MIN_WEIGHT };
            }
            log_scale.fill(0.0);
            if !is_finite || !word_row.iter().any(|weight| *weight >= RESCALE_THRESHOLD) {
                log_scale.fill(rescaled_weights(lambda, self.digamma_totals, word_row) as f32);
            }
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
    let digamma_totals: Vec<f64> = totals.iter().map(|total| digamma(*total)).collect();
    let inverse: Vec<f32> = digamma_totals.iter().map(|log| (-log).exp() as f32).collect();
    let [lambda, weights] = params.tables_mut([LAMBDA, WEIGHTS]);
    isa::run(ComputeWeights { lambda, weights, digamma_totals: &digamma_totals, inverse: &inverse });
}
