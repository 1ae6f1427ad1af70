//! Topic quality: the joint log-likelihood of training data, and document completion on test data.

use super::assignments::DocumentCounts;
use super::options::Inference;
use super::proportions::Proportions;
use super::{Assignments, Lda, Sampler, TOTALS, WORD_TOPIC};
use dunlin::algorithm::Baseline;
use dunlin::algorithm::warm_start::WarmStart;
use dunlin::data::{Contents, Documents};
use dunlin::rng::stream;
use dunlin::{Block, Params, Sums};
use libm::lgamma;

/// The function lgamma(n + prior) − lgamma(prior), with a lookup table for the common small counts.
#[derive(Clone, Debug)]
pub(super) struct LogRisingFactorial {
    prior: f64,
    lookup_table: Vec<f64>,
}

impl LogRisingFactorial {
    pub(super) fn new(prior: f64) -> LogRisingFactorial {
        LogRisingFactorial {
            prior,
            lookup_table: (0..1024).map(|n| lgamma(n as f64 + prior) - lgamma(prior)).collect(),
        }
    }

    /// Evaluates the function. A negative count, which only a stale read can produce, gives 0.
    #[inline(always)]
    fn eval(&self, count: i32) -> f64 {
        match self.lookup_table.get(count as usize) {
            Some(value) => *value,
            None => self.compute(count),
        }
    }

    #[cold]
    fn compute(&self, count: i32) -> f64 {
        lgamma(f64::from(count.max(0)) + self.prior) - lgamma(self.prior)
    }

    /// Returns the sum over `counts`. Four accumulators hide the latency of the additions.
    fn sum(&self, counts: &[i32]) -> f64 {
        let (chunks, rest) = counts.as_chunks::<4>();
        let mut sums = [0.0; 4];
        for chunk in chunks {
            sums.iter_mut().zip(chunk).for_each(|(sum, count)| *sum += self.eval(*count));
        }
        rest.iter().fold(sums.iter().sum(), |sum: f64, count| sum + self.eval(*count))
    }
}

impl Lda {
    /// Returns the log-probability of the topic assignments, where n_d is the length of document d:
    ///
    /// ```text
    /// log p(z) = Σ_d [ lgamma(Kα) − lgamma(Kα + n_d) + Σ_k (lgamma(n_dk + α) − lgamma(α)) ]
    /// ```
    pub(super) fn documents_loglik(&self, local: &Assignments) -> f64 {
        let topics = self.config.topics;
        let prior_sum = topics as f64 * self.config.alpha;
        let log_gamma_of_sum = lgamma(prior_sum);
        let length_term = |length: usize| log_gamma_of_sum - lgamma(prior_sum + length as f64);
        let dense_terms = |counts: &[i32]| {
            length_term(counts.iter().copied().fold(0, i32::wrapping_add) as usize)
                + self.document_terms.sum(counts)
        };
        if let DocumentCounts::Dense(counts) = &local.document_counts {
            let documents = counts.chunks_exact(topics.div_ceil(16));
            return documents
                .fold(0.0, |total, counts| total + dense_terms(&counts.as_flattened()[..topics]));
        }
        // A dense sampler's result must not depend on whether its counts are cached, so it sums in the same
        // order.
        let is_dense = matches!(self.sampler(), Sampler::Dense | Sampler::Ahead);
        let mut counts = vec![0i32; topics];
        let mut total = 0.0;
        for assignments in local.documents().iter() {
            assignments.iter().for_each(|topic| counts[usize::from(*topic)] += 1);
            if is_dense {
                total += dense_terms(&counts);
                counts.fill(0);
                continue;
            }
            total += length_term(assignments.len());
            for topic in assignments {
                // `take` resets the count, so each topic is added only once.
                total += self.document_terms.eval(std::mem::take(&mut counts[usize::from(*topic)]));
            }
        }
        total
    }

    /// Returns the log-probability of the words given their topics:
    ///
    /// ```text
    /// log p(w | z) = Σ_k [ lgamma(Vβ) − lgamma(Vβ + n_k) + Σ_w (lgamma(n_wk + β) − lgamma(β)) ]
    /// ```
    ///
    /// `word_terms` is the total of [`Lda::word_terms`] over all words.
    pub(super) fn words_loglik(&self, params: &Params, word_terms: f64) -> f64 {
        let prior_sum = self.words as f64 * self.config.beta;
        let totals = params.table::<i32>(TOTALS).row(0).iter();
        totals.fold(word_terms, |sum, total| {
            sum + (lgamma(prior_sum) - lgamma(prior_sum + f64::from((*total).max(0))))
        })
    }

    /// Returns Σ_k (lgamma(n_wk + β) − lgamma(β)), summed over `words`.
    pub(super) fn word_terms(&self, params: &Params, words: std::ops::Range<usize>) -> f64 {
        let counts = params.table::<i32>(WORD_TOPIC);
        words.fold(0.0, |sum, word| sum + self.word_terms.sum(counts.row(word)))
    }

    /// Returns a document fitter for φ_wk = (n_wk + β) / (n_k + Vβ). With `start`, the words are those of the new model.
    pub(super) fn document_fitter<'a>(
        &'a self,
        params: &'a Params,
        start: Option<&'a WarmStart>,
    ) -> DocumentFitter<impl Fn(usize, &mut Vec<f32>) + use<'a>> {
        let words = start.map_or(self.words, WarmStart::column_count);
        let (beta, prior_sum) = (self.config.beta as f32, words as f64 * self.config.beta);
        let totals = params.table::<i32>(TOTALS).row(0);
        let inverse: Vec<f32> =
            totals.iter().map(|n| (1.0 / (f64::from((*n).max(0)) + prior_sum)) as f32).collect();
        let table = params.table::<i32>(WORD_TOPIC);
        let phi = move |word: usize, phi: &mut Vec<f32>| {
            let Some(word) = start.map_or(Some(word), |start| start.column(word)) else {
                return phi.extend(inverse.iter().map(|inverse| beta * inverse));
            };
            let row = table.row(word).iter().zip(&inverse);
            phi.extend(row.map(|(count, inverse)| ((*count).max(0) as f32 + beta) * inverse));
        };
        DocumentFitter::new(words, self.config.topics, self.config.alpha, phi)
    }
}

/// Returns the number of test documents that report the progress of training on this many `documents`. Fitting one takes
/// about as long as sampling the topics of eight.
pub(crate) fn test_sample_size(documents: usize) -> usize {
    (documents / 200).max(200)
}

/// Returns the model with a single topic, p(w) = (n_w + β) / (n + Vβ), given the training `counts` n_w of all V words.
pub(crate) fn unigram_baseline(counts: Vec<f64>, beta: f64) -> Baseline {
    let smoothed = move |count: f64| count.max(0.0) + beta;
    let total: f64 = counts.iter().copied().map(smoothed).sum();
    Baseline::new("predicts each word by its frequency in the training data", move |unit, sums| {
        let Contents::Documents(documents) = &unit.block.contents else { return };
        let phi = |word: usize, phi: &mut Vec<f32>| phi.push((smoothed(counts[word]) / total) as f32);
        DocumentFitter::new(counts.len(), 1, 1.0, phi).add_held_out_loglik(unit.block, documents, sums);
    })
}

/// Infers the topic [`Proportions`] of documents, given the probability φ_wk of each word w in each topic k.
pub(crate) struct DocumentFitter<F> {
    words: usize,
    topics: usize,
    /// Appends a word's φ, one value per topic.
    append_phi: F,
    /// The probabilities φ of the document's words that were seen in training, of shape (words, topics).
    phi: Vec<f32>,
    /// Positions of those words in the document.
    known_positions: Vec<usize>,
    proportions: Proportions,
}

impl<F: Fn(usize, &mut Vec<f32>)> DocumentFitter<F> {
    /// Creates a solver for `topics` topics over `words` words. `append_phi` appends a word's φ, one value
    /// per topic.
    pub(crate) fn new(words: usize, topics: usize, alpha: f64, append_phi: F) -> DocumentFitter<F> {
        let proportions = Proportions::new(topics, alpha as f32);
        DocumentFitter {
            words,
            topics,
            append_phi,
            phi: Vec::new(),
            known_positions: Vec::new(),
            proportions,
        }
    }

    /// Adds the log-likelihood of half of each document's tokens under the proportions fitted to the other
    /// half. The split depends only on the document's index, and the fit is the same for all topic models, so that
    /// their results are comparable.
    pub(crate) fn add_held_out_loglik(&mut self, block: &Block, documents: &Documents, sums: &mut Sums) {
        let (mut observed, mut held_out) = (Vec::new(), Vec::new());
        let (mut total, mut tokens) = (0.0, 0.0);
        for (document, range) in documents.offsets.windows(2).enumerate() {
            let entries = range[0] as usize..range[1] as usize;
            let mut rng = stream(0, "lda-halves", &[(block.first_row + document) as u64]);
            observed.clear();
            held_out.clear();
            for count in &documents.counts[entries.clone()] {
                let observed_count = (0..*count).filter(|_| rng.next() >> 63 == 0).count() as u32;
                observed.push(observed_count as f32);
                held_out.push((count - observed_count) as f32);
            }
            self.fit(&documents.words[entries], &observed, Inference::Fixed);
            for (phi, position) in self.phi.chunks_exact(self.topics).zip(&self.known_positions) {
                let held_out_count = f64::from(held_out[*position]);
                total += if held_out_count > 0.0 {
                    held_out_count * self.proportions.log_likelihood(phi)
                } else {
                    0.0
                };
                tokens += held_out_count;
            }
        }
        sums.add("heldout_loglik", total);
        sums.add("heldout_tokens", tokens);
    }

    /// Passes each document's topic proportions, fitted to all its words, to `out`.
    pub(crate) fn proportions(
        &mut self,
        documents: &Documents,
        inference: Inference,
        out: &mut dyn FnMut(usize, &[f32]),
    ) {
        for (document, range) in documents.offsets.windows(2).enumerate() {
            let entries = range[0] as usize..range[1] as usize;
            let counts: Vec<f32> =
                documents.counts[entries.clone()].iter().map(|count| *count as f32).collect();
            self.fit(&documents.words[entries], &counts, inference);
            out(document, self.proportions.theta());
        }
    }

    /// Fits `proportions` to a document in which `words[i]` occurs `counts[i]` times, ignoring words not seen in
    /// training.
    fn fit(&mut self, words: &[u32], counts: &[f32], inference: Inference) {
        self.known_positions.clear();
        self.phi.clear();
        for (index, word) in words.iter().enumerate().filter(|(_, word)| (**word as usize) < self.words) {
            (self.append_phi)(*word as usize, &mut self.phi);
            self.known_positions.push(index);
        }
        let counts = self.known_positions.iter().map(|position| counts[*position]);
        self.proportions.fit(self.phi.chunks_exact(self.topics).zip(counts), inference);
    }
}
