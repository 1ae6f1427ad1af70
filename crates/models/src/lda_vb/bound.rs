//! Computes the variational lower bound on the log-likelihood (Hoffman, Blei and Bach 2010, equation 4) in
//! double precision.

use super::digamma::digamma;
use super::document::InferDocuments;
use super::weights::WordWeights;
use super::{LAMBDA, LdaVb, TOTALS};
use dunlin::data::Documents;
use dunlin::{Params, Sums};
use dunlin_math::isa;
use libm::lgamma;
use std::ops::Range;

/// The threshold for Σ_k θ_k β_wk below which the sum is recomputed in log space.
const LOG_SPACE_THRESHOLD: f64 = 1e-9;

impl LdaVb {
    /// Adds the documents' term of the bound, at the γ that the E-step finds when it starts from
    /// `warm_gamma`:
    ///
    /// ```text
    /// Σ_d ( Σ_w n_dw log Σ_k exp(E[log θ_dk] + E[log β_wk]) + E[log p(θ_d)] − E[log q(θ_d)] )
    /// ```
    pub(super) fn add_documents_bound(
        &self,
        documents: &Documents,
        warm_gamma: &[f32],
        params: &Params,
        sums: &mut Sums,
    ) {
        let weights = &WordWeights::of(params, &documents.words);
        let document_bound = DocumentBound::new(self, params, weights);
        let mut bound = 0.0;
        isa::run(InferDocuments {
            documents,
            posterior: self.posterior(),
            warm_gamma,
            weights,
            out: |document: usize, gamma: &[f32]| {
                let range = documents.offsets[document] as usize..documents.offsets[document + 1] as usize;
                bound +=
                    document_bound.evaluate(&documents.words[range.clone()], &documents.counts[range], gamma);
            },
        });
        sums.add("documents_bound", bound);
        sums.add("tokens", documents.counts.iter().map(|count| f64::from(*count)).sum());
    }

    /// Returns E[log p(β)] − E[log q(β)], summed over topics, given the `word_terms` of all words.
    pub(super) fn topics_bound(&self, params: &Params, word_terms: f64) -> f64 {
        let (totals, prior_sum) = (params.table::<f64>(TOTALS).row(0), self.words as f64 * self.config.beta);
        totals.iter().map(|total| lgamma(prior_sum) - lgamma(*total)).sum::<f64>() + word_terms
    }

    /// Returns the terms of the topics' bound that belong to `words`.
    pub(super) fn word_terms(&self, params: &Params, words: Range<usize>) -> f64 {
        let (prior, lambda) = (self.config.beta, params.table::<f32>(LAMBDA));
        let totals = params.table::<f64>(TOTALS).row(0);
        let (prior_f32, log_prior) = (prior as f32, lgamma(prior));
        let digamma_totals: Vec<f64> = totals.iter().map(|total| digamma(*total)).collect();
        let mut bound = 0.0;
        for word in words {
            for (value, digamma_total) in
                lambda.row(word).iter().zip(&digamma_totals).filter(|(value, _)| **value != prior_f32)
            {
                let value = f64::from(*value);
                bound += (prior - value) * (digamma(value) - digamma_total) + lgamma(value) - log_prior;
            }
        }
        bound
    }
}

/// The topic-dependent values that a document's bound needs.
struct DocumentBound<'a> {
    params: &'a Params,
    weights: &'a WordWeights,
    alpha: f64,
    /// The constants lgamma(α) and lgamma(topics · α).
    prior_log_gammas: [f64; 2],
    /// The digamma function of each topic's total, ψ(Σ_w λ_wk).
    digamma_totals: Vec<f64>,
}

impl<'a> DocumentBound<'a> {
    fn new(model: &LdaVb, params: &'a Params, weights: &'a WordWeights) -> DocumentBound<'a> {
        let alpha = model.config.alpha;
        let digamma_totals = params.table::<f64>(TOTALS).row(0).iter().map(|total| digamma(*total)).collect();
        let prior_log_gammas = [lgamma(alpha), lgamma(alpha * model.config.topics as f64)];
        DocumentBound { params, weights, alpha, prior_log_gammas, digamma_totals }
    }

    fn evaluate(&self, words: &[u32], counts: &[u32], gamma: &[f32]) -> f64 {
        let total: f64 = gamma.iter().map(|gamma| f64::from(*gamma)).sum();
        let digamma_total = digamma(total);
        let log_theta: Vec<f64> =
            gamma.iter().map(|gamma| digamma(f64::from(*gamma)) - digamma_total).collect();
        let mut bound = self.prior_log_gammas[1] - lgamma(total);
        for (gamma, log_term) in gamma.iter().zip(&log_theta) {
            let gamma = f64::from(*gamma);
            bound += (self.alpha - gamma) * log_term + lgamma(gamma) - self.prior_log_gammas[0];
        }
        let largest = log_theta.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let theta: Vec<f64> = log_theta.iter().map(|log_term| (log_term - largest).exp()).collect();
        for (word, count) in words.iter().zip(counts) {
            let (word_weights, scale) = self.weights.row(*word as usize).split_at(theta.len());
            let sum: f64 =
                theta.iter().zip(word_weights).map(|(theta, weight)| theta * f64::from(*weight)).sum();
            let log_term = match sum > LOG_SPACE_THRESHOLD {
                true => sum.ln() + largest + f64::from(scale[0]),
                false => self.log_sum_exp(*word as usize, &log_theta),
            };
            bound += f64::from(*count) * log_term;
        }
        bound
    }

    /// Returns log Σ_k exp(E[log θ_k] + E[log β_wk]), computed in log space.
    fn log_sum_exp(&self, word: usize, log_theta: &[f64]) -> f64 {
        let lambda = self.params.table::<f32>(LAMBDA).row(word);
        let topics = lambda.iter().zip(&self.digamma_totals).zip(log_theta);
        let values: Vec<f64> = topics
            .map(|((lambda, digamma_total), log_theta)| {
                log_theta + digamma(f64::from(*lambda)) - digamma_total
            })
            .collect();
        let largest = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        largest + values.iter().map(|value| (value - largest).exp()).sum::<f64>().ln()
    }
}
