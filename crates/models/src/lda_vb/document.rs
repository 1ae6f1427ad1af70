//! The E-step: fixed-point iteration for a document's posterior q(θ) = Dirichlet(γ) under fixed topics.
//!
//! In the formulas of this module, x_w is the count of word w in the document, and ψ is the digamma function.
//! θ_k and β_wk are short for exp E[log θ_k] and exp E[log β_wk].

use super::digamma::{digamma, exp_digamma};
use super::weights::{TopicTotals, WordWeights};
use dunlin::data::Documents;
use dunlin::model::Predictions;
use dunlin::table::AlignedVec;
use dunlin::{Table, TableMut};
use dunlin_math::isa::Kernel;

/// The SIMD width, which is also the number of accumulators.
const SIMD_WIDTH: usize = 8;
/// The number of words processed in one pass over the topics.
const WORDS_PER_GROUP: usize = 4;
/// The threshold for the largest exp E[log θ] below which a document's values are rescaled.
const RESCALE_THRESHOLD: f32 = 1e-6;
/// The lower bound on exp E[log θ] and exp E[log β], which keeps every word's total weight positive.
pub(super) const MIN_WEIGHT: f32 = 1e-20;
/// A factor in θ that keeps the product of two minimal weights from being subnormal, which is ten times slower. It cancels
/// exactly, because it is a power of two.
const THETA_SCALE: f32 = 65_536.0;

/// The parameters of the fixed-point iteration.
#[derive(Clone, Copy, Debug)]
pub(super) struct EStepOptions {
    /// Prior weight of every topic.
    pub(super) alpha: f32,
    /// The maximum number of iterations.
    pub(super) max_iterations: usize,
    /// The mean change of γ at which the iteration stops.
    pub(super) tolerance: f32,
}

/// Reusable buffers for fitting one document's posterior at a time.
pub(super) struct Posterior {
    options: EStepOptions,
    topics: usize,
    /// α for each topic, zero-padded to a multiple of the SIMD width.
    prior: Vec<f32>,
    gamma: Vec<f32>,
    /// The topic weights exp ψ(γ), up to a constant factor.
    theta: Vec<f32>,
    /// The sums Σ_w x_w β_wk / Σ_j θ_j β_wj of the current iteration.
    accumulators: Vec<f32>,
    /// The weights exp E[log β] of the document's words, padded with zeros to whole vectors and groups.
    word_weights: AlignedVec<f32>,
    /// The counts of those words.
    counts: Vec<f32>,
    /// The terms of Σ_k θ_k β_wk for each word, one per SIMD lane.
    partial_sums: Vec<[f32; SIMD_WIDTH]>,
    /// The values x_w / Σ_k θ_k β_wk, or 0 for padding.
    normalized_counts: Vec<f32>,
}

impl Posterior {
    pub(super) fn new(options: EStepOptions, topics: usize) -> Posterior {
        let width = topics.next_multiple_of(SIMD_WIDTH);
        let mut prior = vec![0.0; width];
        prior[..topics].fill(options.alpha);
        let zeros = || vec![0.0; width];
        Posterior {
            options,
            topics,
            prior,
            gamma: zeros(),
            theta: zeros(),
            accumulators: zeros(),
            word_weights: AlignedVec::default(),
            counts: Vec::new(),
            partial_sums: Vec::new(),
            normalized_counts: Vec::new(),
        }
    }

    /// Returns γ of the most recently fitted document.
    pub(super) fn gamma(&self) -> &[f32] {
        &self.gamma[..self.topics]
    }

    /// Loads a document. `weights` returns a word's row, which starts with exp E[log β] for each topic.
    #[inline(always)]
    fn load<'a>(&mut self, words: &[u32], counts: &[u32], weights: impl Fn(usize) -> &'a [f32]) {
        self.load_counts(counts);
        for (row, word) in self.word_weights.as_mut_slice().chunks_exact_mut(self.theta.len()).zip(words) {
            row[..self.topics].copy_from_slice(&weights(*word as usize)[..self.topics]);
        }
    }

    /// Loads the counts of a document's words, and sets their weights to zero.
    #[inline(always)]
    fn load_counts(&mut self, counts: &[u32]) {
        let padded = counts.len().next_multiple_of(WORDS_PER_GROUP);
        self.word_weights.reset(padded * self.theta.len());
        self.counts.clear();
        self.counts.extend(counts.iter().map(|count| *count as f32));
        self.counts.resize(padded, 0.0);
        self.partial_sums.resize(padded, [0.0; SIMD_WIDTH]);
        self.normalized_counts.resize(padded, 0.0);
    }

    /// Fits γ, from `initial_gamma` if it is given, else from all ones.
    #[inline(always)]
    fn fit(&mut self, initial_gamma: Option<&[f32]>) {
        match initial_gamma {
            Some(initial_gamma) => self.gamma[..self.topics].copy_from_slice(initial_gamma),
            None => self.gamma[..self.topics].fill(1.0),
        }
        self.update_theta();
        for _ in 0..self.options.max_iterations {
            let change = self.iterate();
            self.update_theta();
            if change <= self.options.tolerance * self.topics as f32 {
                break;
            }
        }
    }

    /// Updates `normalized_counts`. Separate loops let the compiler vectorize first over topics and then over words.
    #[inline(always)]
    fn normalize_counts(&mut self, width: usize) {
        let (groups, theta) =
            (self.word_weights.as_slice().chunks_exact(WORDS_PER_GROUP * width), &self.theta[..width]);
        for (rows, sums) in groups.zip(self.partial_sums.as_chunks_mut().0) {
            *sums = partial_sums(rows, theta);
        }
        for ((normalized, sums), count) in
            self.normalized_counts.iter_mut().zip(&self.partial_sums).zip(&self.counts)
        {
            *normalized = normalize(*count, *sums);
        }
    }

    /// Updates `accumulators` for rows of length `WIDTH`, which is small enough to keep them in registers.
    #[inline(always)]
    fn accumulate_narrow<const WIDTH: usize>(&mut self) {
        self.normalize_counts(WIDTH);
        let mut sums = [0.0; WIDTH];
        add_weighted_rows(self.word_weights.as_slice(), &self.normalized_counts, &mut sums);
        self.accumulators.copy_from_slice(&sums);
    }

    /// Updates γ_k = α + θ_k Σ_w x_w β_wk / Σ_j θ_j β_wj and returns Σ |change|.
    #[inline(always)]
    fn iterate(&mut self) -> f32 {
        match self.theta.len() {
            8 => self.accumulate_narrow::<8>(),
            16 => self.accumulate_narrow::<16>(),
            24 => self.accumulate_narrow::<24>(),
            width => {
                self.normalize_counts(width);
                self.accumulators.fill(0.0);
                add_weighted_rows(
                    self.word_weights.as_slice(),
                    &self.normalized_counts,
                    &mut self.accumulators,
                );
            }
        }
        let (gamma, _) = self.gamma.as_chunks_mut::<SIMD_WIDTH>();
        let (theta, _) = self.theta.as_chunks::<SIMD_WIDTH>();
        let (accumulators, _) = self.accumulators.as_chunks::<SIMD_WIDTH>();
        let (prior, _) = self.prior.as_chunks::<SIMD_WIDTH>();
        let mut change = [0.0f32; SIMD_WIDTH];
        for (((gamma, theta), accumulators), prior) in
            gamma.iter_mut().zip(theta).zip(accumulators).zip(prior)
        {
            for lane in 0..SIMD_WIDTH {
                let new = prior[lane] + theta[lane] * accumulators[lane];
                change[lane] += (new - gamma[lane]).abs();
                gamma[lane] = new;
            }
        }
        horizontal_sum(change)
    }

    /// Computes θ = exp ψ(γ), rescaled if all values are small.
    #[inline(always)]
    fn update_theta(&mut self) {
        let mut is_small = true;
        for (theta, gamma) in self.theta.iter_mut().zip(&self.gamma) {
            *theta = exp_digamma(*gamma).max(MIN_WEIGHT);
            is_small &= *theta < RESCALE_THRESHOLD;
        }
        if is_small {
            let exact: Vec<f64> = self.gamma().iter().map(|gamma| digamma(f64::from(*gamma))).collect();
            scaled_exp(&exact, &mut self.theta[..self.topics]);
        }
        self.theta.iter_mut().for_each(|theta| *theta *= THETA_SCALE);
    }

    /// Adds the expected count of every (word, topic) pair, x_w θ_k β_wk / Σ_j θ_j β_wj.
    #[inline(always)]
    fn add_statistics(&mut self, words: &[u32], statistics: &mut TableMut<f32>) {
        self.normalize_counts(self.theta.len());
        let rows = self.word_weights.as_slice().chunks_exact(self.theta.len());
        for ((row, scale), word) in rows.zip(self.normalized_counts.iter().copied()).zip(words) {
            let sums = statistics.row_mut(*word as usize);
            for ((sum, weight), theta) in sums.iter_mut().zip(row).zip(&self.theta) {
                *sum += scale * weight * theta;
            }
        }
    }

    /// Returns Σ_w x_w log(Σ_k γ_k β_wk / Σ_k γ_k), with exp E[log β] in place of β.
    #[inline(always)]
    fn log_likelihood(&self) -> f64 {
        let groups = self
            .word_weights
            .as_slice()
            .chunks_exact(WORDS_PER_GROUP * self.gamma.len())
            .zip(self.counts.as_chunks::<WORDS_PER_GROUP>().0);
        let total: f32 = self.gamma.iter().sum();
        let mut sum = 0.0;
        for (rows, counts) in groups {
            for (sums, count) in partial_sums(rows, &self.gamma).into_iter().zip(counts) {
                if *count > 0.0 {
                    sum += f64::from(*count) * f64::from(count / (normalize(*count, sums) * total)).ln();
                }
            }
        }
        sum
    }
}

/// Writes exp(value − maximum), clamped to at least [`MIN_WEIGHT`], to `out` and returns the maximum.
#[cold]
pub(super) fn scaled_exp(values: &[f64], out: &mut [f32]) -> f64 {
    let largest = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    out.iter_mut()
        .zip(values)
        .for_each(|(out, value)| *out = ((value - largest).exp() as f32).max(MIN_WEIGHT));
    largest
}

/// Splits four rows of length `width` into vectors.
#[inline(always)]
fn split_into_vectors(rows: &[f32], width: usize) -> [&[[f32; SIMD_WIDTH]]; WORDS_PER_GROUP] {
    let row = |index: usize| rows[index * width..][..width].as_chunks::<SIMD_WIDTH>().0;
    [row(0), row(1), row(2), row(3)]
}

/// Adds each of the `rows` times its factor to `sums`.
#[inline(always)]
fn add_weighted_rows(rows: &[f32], factors: &[f32], sums: &mut [f32]) {
    let width = sums.len();
    for (rows, &[a, b, c, d]) in rows.chunks_exact(WORDS_PER_GROUP * width).zip(factors.as_chunks().0) {
        let rows = split_into_vectors(rows, width);
        for (index, sums) in sums.as_chunks_mut::<SIMD_WIDTH>().0.iter_mut().enumerate() {
            let vectors = rows.map(|row| row[index]);
            for lane in 0..SIMD_WIDTH {
                sums[lane] += (a * vectors[0][lane] + b * vectors[1][lane])
                    + (c * vectors[2][lane] + d * vectors[3][lane]);
            }
        }
    }
}

/// Returns the terms of Σ_k θ_k β_wk for four words, one per SIMD lane.
#[inline(always)]
fn partial_sums(rows: &[f32], theta: &[f32]) -> [[f32; SIMD_WIDTH]; WORDS_PER_GROUP] {
    let rows = split_into_vectors(rows, theta.len());
    let mut sums = [[0.0f32; SIMD_WIDTH]; WORDS_PER_GROUP];
    for (index, theta) in theta.as_chunks::<SIMD_WIDTH>().0.iter().enumerate() {
        for (sum, row) in sums.iter_mut().zip(rows) {
            for lane in 0..SIMD_WIDTH {
                sum[lane] += theta[lane] * row[index][lane];
            }
        }
    }
    sums
}

/// Divides `count` by the total of `sums`. The result is finite, and 0 for padding.
#[inline(always)]
fn normalize(count: f32, sums: [f32; SIMD_WIDTH]) -> f32 {
    (count / (horizontal_sum(sums) + f32::MIN_POSITIVE)).min(1e30)
}

#[inline(always)]
fn horizontal_sum(sums: [f32; SIMD_WIDTH]) -> f32 {
    let [a, b, c, d, e, f, g, h] = sums;
    ((a + e) + (c + g)) + ((b + f) + (d + h))
}

/// The log-likelihood is estimated from one in this many documents.
const SAMPLE_INTERVAL: usize = 8;

/// A kernel that fits all documents of a block, adds their statistics and returns the estimated
/// log-likelihood.
pub(super) struct EStep<'a> {
    pub(super) documents: &'a Documents,
    pub(super) posterior: Posterior,
    /// Every document's γ for warm starts, updated in place. Empty for cold starts.
    pub(super) warm_gamma: &'a mut [f32],
    /// Whether `warm_gamma` has been initialized.
    pub(super) is_gamma_initialized: bool,
    pub(super) statistics: TableMut<'a, f32>,
    pub(super) weights: &'a WordWeights,
}

impl Kernel for EStep<'_> {
    type Out = f64;

    #[inline(always)]
    fn run(self) -> f64 {
        let EStep { documents, mut posterior, warm_gamma, is_gamma_initialized, mut statistics, weights } =
            self;
        let (topics, mut log_likelihood_sum) = (posterior.topics, 0.0);
        for (document, range) in documents.offsets.windows(2).enumerate() {
            let entries = range[0] as usize..range[1] as usize;
            let words = &documents.words[entries.clone()];
            posterior.load(words, &documents.counts[entries], |word| weights.row(word));
            let document_gamma = warm_gamma.get_mut(document * topics..(document + 1) * topics);
            posterior.fit(document_gamma.as_deref().filter(|_| is_gamma_initialized));
            if let Some(document_gamma) = document_gamma {
                document_gamma.copy_from_slice(posterior.gamma());
            }
            posterior.add_statistics(words, &mut statistics);
            if document % SAMPLE_INTERVAL == 0 {
                log_likelihood_sum += SAMPLE_INTERVAL as f64 * posterior.log_likelihood();
            }
        }
        log_likelihood_sum
    }
}

/// A kernel that fits each document of a block and calls `out(document, γ)`.
pub(super) struct InferDocuments<'a, F> {
    pub(super) documents: &'a Documents,
    pub(super) posterior: Posterior,
    /// The initial γ of all documents. Empty for cold starts.
    pub(super) warm_gamma: &'a [f32],
    pub(super) weights: &'a WordWeights,
    pub(super) out: F,
}

impl<F: FnMut(usize, &[f32])> Kernel for InferDocuments<'_, F> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let InferDocuments { documents, mut posterior, warm_gamma, weights, mut out } = self;
        let topics = posterior.topics;
        for (document, range) in documents.offsets.windows(2).enumerate() {
            let entries = range[0] as usize..range[1] as usize;
            let words = &documents.words[entries.clone()];
            posterior.load(words, &documents.counts[entries], |word| weights.row(word));
            posterior.fit(warm_gamma.get(document * topics..(document + 1) * topics));
            out(document, posterior.gamma());
        }
    }
}

/// A kernel that passes the normalized γ of each document to `out`, ignoring words not seen in training. It computes the
/// word weights from λ, because a saved model lacks them.
pub(super) struct Predict<'a> {
    pub(super) documents: &'a Documents,
    pub(super) posterior: Posterior,
    pub(super) lambda: Table<'a, f32>,
    pub(super) totals: TopicTotals,
    pub(super) out: Predictions<'a>,
}

impl Kernel for Predict<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let Predict { documents, mut posterior, lambda, totals, out } = self;
        let (topics, width) = (posterior.topics, posterior.theta.len());
        for (document, range) in documents.offsets.windows(2).enumerate() {
            let (words, counts): (Vec<u32>, Vec<u32>) = (range[0] as usize..range[1] as usize)
                .map(|entry| (documents.words[entry], documents.counts[entry]))
                .filter(|(word, _)| (*word as usize) < lambda.rows())
                .unzip();
            posterior.load_counts(&counts);
            for (row, word) in posterior.word_weights.as_mut_slice().chunks_exact_mut(width).zip(words) {
                totals.word_weights(lambda.row(word as usize), &mut row[..topics]);
            }
            posterior.fit(None);
            let total = posterior.gamma().iter().map(|gamma| f64::from(*gamma)).sum::<f64>() as f32;
            out(document, &Vec::from_iter(posterior.gamma().iter().map(|gamma| gamma / total)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_topics_have_no_subnormal_products() {
        let mut posterior =
            Posterior::new(EStepOptions { alpha: 0.01, max_iterations: 5, tolerance: 0.0 }, 2);
        posterior.load(&[0], &[3], |_| &[0.5, MIN_WEIGHT]);
        posterior.fit(None);
        assert!((posterior.gamma()[0] - 3.01).abs() < 1e-6);
        assert!(posterior.partial_sums[0][1].is_normal());
    }
}
