//! The overrelaxed sampler, which computes every topic's weight as [`dense`](super::dense) does, but mixes faster and
//! samples several tokens at a time.
//!
//! **Overrelaxation.** The weights form a circle, and the new topic is about half a turn from a uniform point of the old
//! one. The circle does not depend on the old topic and a rotation keeps a point uniform, so the stationary distribution
//! is that of Gibbs sampling. Tokens keep their topics less often.
//!
//! **Batches.** Sampling a token is a long dependency chain, so the processor is kept busy with a batch of tokens
//! that lie far apart. They do not see each other's new topics, just as the tokens of different lanes do not. A batch of
//! one token is exact.
//!
//! A token stays in the counts while its weights are computed. Only its old topic's weight is too large then, and
//! the excess is left out of the circle.

use super::dense::{CountVectors, CumulativeWeights, Sweep};
use super::dispatch::VectorKernel;
use super::prior::Prior;
use dunlin::TableMut;
use dunlin::data::Documents;
use dunlin::rng::Stream;
use dunlin::table::{prefetch_at, prefetch_slice};
use dunlin_math::simd::Simd;
use std::ops::Range;

/// The maximum number of tokens in a batch.
const BATCH: usize = 16;
/// A corpus has at least this many tokens for each token of a batch.
const MIN_TOKENS_PER_SLOT: usize = 1024;
/// Tokens of the same document share a batch only if they are at least this far apart.
const MIN_DISTANCE: usize = 256;
/// A group ends with the document that brings it to this number of tokens or documents.
const GROUP_SIZE: usize = BATCH * MIN_DISTANCE;

/// The total of the topics that only fill the last vector.
const PADDING: i32 = i32::MIN;

/// The range of the rotation, in turns. Exactly half a turn would only swap pairs of equal weights.
const MIN_TURN: f32 = 0.35;
const MAX_TURN: f32 = 0.65;

/// Returns whether single precision can tell the smallest possible circle from the excess of a token's old topic.
pub(super) fn supports(prior: Prior, topics: usize) -> bool {
    topics as f32 * prior.alpha * prior.beta >= 1e-4
}

/// The overrelaxed sampler over a [`Sweep`].
pub(super) struct Overrelaxed<'a> {
    pub(super) sweep: Sweep<'a>,
    /// As for [`Dense`](super::dense::Dense).
    pub(super) lengths: &'a [u32],
    pub(super) counts: Option<&'a mut [[i32; 16]]>,
    /// Number of tokens in all lanes.
    pub(super) corpus_tokens: usize,
}

/// Consecutive documents, whose tokens are sampled together.
#[derive(Default)]
struct Group {
    documents: Range<usize>,
    /// The distance between the tokens of a batch, which is also the number of batches.
    distance: usize,
    /// The word of each token, and its document's position in the group.
    words: Vec<u32>,
    positions: Vec<u32>,
}

impl Group {
    /// Moves to the next of `documents`, which have these `lengths`. Returns false if there are none.
    fn advance(&mut self, documents: &Documents, lengths: &[u32], batch_size: usize) -> bool {
        let (start, mut end, mut tokens) = (self.documents.end, self.documents.end, 0_usize);
        while end < lengths.len() && tokens.max(end - start) < GROUP_SIZE {
            tokens += lengths[end] as usize;
            end += 1;
        }
        self.documents = start..end;
        let lengths = &lengths[start..end];
        let longest = lengths.iter().max().map_or(0, |length| *length as usize);
        self.distance = longest.min(MIN_DISTANCE).max(tokens.div_ceil(batch_size));
        let entries = documents.offsets[start] as usize..documents.offsets[end] as usize;
        let words = documents.words[entries.clone()].iter().copied();
        expand_runs(words.zip(&documents.counts[entries]), tokens, &mut self.words);
        expand_runs((0..).zip(lengths), tokens, &mut self.positions);
        !lengths.is_empty()
    }
}

/// Sets `out` to each value of `runs`, repeated by its count. The counts add up to `total`.
fn expand_runs<'a>(runs: impl Iterator<Item = (u32, &'a u32)>, total: usize, out: &mut Vec<u32>) {
    /// Runs up to this length are written without a branch, and the next run overwrites the surplus.
    const SHORT: usize = 8;
    out.resize(total + SHORT, 0);
    let mut end = 0;
    for (value, count) in runs {
        let count = *count as usize;
        out[end..end + SHORT].fill(value);
        if count > SHORT {
            out[end..end + count].fill(value);
        }
        end += count;
    }
    out.truncate(total);
}

/// The counts that a group reads and updates.
struct Counts<'a, 'b> {
    word_topic: &'a mut TableMut<'b, i32>,
    /// The counts n_dk of the group's documents, with shape (documents, vectors, 16).
    documents: &'a mut [[i32; 16]],
    /// The totals n_k, with shape (vectors, 16).
    totals: &'a mut [[i32; 16]],
}

/// The tokens of a batch. Each field has one element per token, so that arithmetic on all of them is vectorized.
#[derive(Default)]
struct Batch {
    size: usize,
    words: [usize; BATCH],
    /// The index of each document's first vector in [`Counts::documents`].
    documents: [usize; BATCH],
    old_topics: [usize; BATCH],
    /// The counts n_dk, n_wk and n_k of the old topic, which include the token.
    old_counts: [[i32; BATCH]; 3],
}

impl Batch {
    /// Returns for each token a cumulative weight about half a turn from a uniform point of its old topic. That topic
    /// ends at `old_ends`, and all weights add up to `totals`.
    #[inline(always)]
    fn thresholds(
        &self,
        old_ends: [f32; BATCH],
        totals: [f32; BATCH],
        prior: Prior,
        rng: &mut Stream,
    ) -> [f32; BATCH] {
        let mut bits = [0; BATCH];
        for pair in bits.as_chunks_mut().0 {
            let random = rng.next();
            *pair = [random as u32, (random >> 32) as u32];
        }
        let [document_counts, word_counts, topic_totals] = &self.old_counts;
        let mut thresholds = [0.0; BATCH];
        for i in 0..BATCH {
            let weight_without = |tokens: i32| {
                (document_counts[i].wrapping_sub(tokens) as f32 + prior.alpha)
                    * prior.inverse_total(topic_totals[i].wrapping_sub(tokens))
                    * prior.smoothed_count(word_counts[i].wrapping_sub(tokens))
            };
            let (weight, total) = (weight_without(1), totals[i]);
            let circle = total - weight_without(0) + weight;
            let fraction = (bits[i] >> 8) as i32 as f32 / (1 << 24) as f32;
            let turn = MIN_TURN + f32::from(bits[i] as u8) * ((MAX_TURN - MIN_TURN) / 256.0);
            // The excess is at the start of the old topic, so a rotation that reaches it returns to that topic.
            let threshold = old_ends[i] - fraction * weight + turn * circle;
            thresholds[i] = if threshold < total { threshold } else { threshold - total };
        }
        thresholds
    }
}

/// The state that all batches of a sweep share. Its arrays are borrowed, so that the compiler keeps the other fields in
/// registers and sees that the number of vectors is constant.
struct Sampler<'a, S: Simd> {
    prior: Prior,
    topic_count: usize,
    has_partial_vector: bool,
    rng: &'a mut Stream,
    /// The reciprocals 1 / (n_k + Vβ), and 0 in the padding.
    inverses: &'a mut [[f32; 16]],
    /// Each token's weights accumulated over the vectors, with shape (tokens, vectors).
    sums: &'a mut [S::Floats],
    weights: &'a mut [CumulativeWeights<S>; BATCH],
    batch: &'a mut Batch,
}

impl<S: Simd> Sampler<'_, S> {
    /// Resamples `topics`, the assignments of `group`.
    #[inline(always)]
    fn resample(&mut self, simd: S, group: &Group, topics: &mut [u16], counts: Counts) {
        let vectors = self.inverses.len();
        let (words, positions) = (&group.words[..topics.len()], &group.positions[..topics.len()]);
        for first in 0..group.distance {
            self.begin_batch(counts.totals);
            let mut token = first;
            while token < topics.len() && self.batch.size < BATCH {
                // For short rows, prefetching costs more than it saves.
                if let Some(upcoming) = words.get(token + 1).filter(|_| vectors > 2) {
                    let row = counts.word_topic.padded(*upcoming as usize);
                    (0..vectors).for_each(|vector| prefetch_at(row, 16 * vector));
                }
                let document = positions[token] as usize * vectors;
                self.add_token(simd, &counts, words[token] as usize, document, topics[token].into());
                token += group.distance;
            }
            let (new_topics, batch) = (self.sample_batch(simd), &*self.batch);
            for (i, new_topic) in new_topics.into_iter().take(batch.size).enumerate() {
                topics[first + i * group.distance] = new_topic as u16;
                let move_token = |counts: &mut [i32]| {
                    counts[batch.old_topics[i]] -= 1;
                    counts[new_topic] += 1;
                };
                move_token(counts.word_topic.row_mut(batch.words[i]));
                move_token(counts.documents[batch.documents[i]..][..vectors].as_flattened_mut());
                move_token(counts.totals.as_flattened_mut());
            }
        }
    }

    #[inline(always)]
    fn begin_batch(&mut self, totals: &[[i32; 16]]) {
        self.batch.size = 0;
        for (inverse, total) in self.inverses.as_flattened_mut().iter_mut().zip(totals.as_flattened()) {
            *inverse = if *total == PADDING { 0.0 } else { self.prior.inverse_total(*total) };
        }
    }

    /// Adds a token to the batch, and computes its weights.
    #[inline(always)]
    fn add_token(&mut self, simd: S, counts: &Counts, word: usize, document: usize, topic: usize) {
        let (vectors, batch, prior) = (self.inverses.len(), &mut *self.batch, self.prior);
        let (i, row) = (batch.size, counts.word_topic.padded(word));
        let word_counts = CountVectors::new(row, vectors, self.has_partial_vector);
        let document_counts = &counts.documents[document..][..vectors];
        let (sums, mut sum) = (&mut self.sums[i * vectors..][..vectors], simd.splat(0.0));
        for v in 0..vectors {
            let document_factor = simd.add(simd.counts(&document_counts[v]), simd.splat(prior.alpha));
            let word_factor = simd.add(simd.counts(word_counts.vector(v)), simd.splat(prior.beta));
            sum = simd.fma(simd.mul(document_factor, simd.floats(&self.inverses[v])), word_factor, sum);
            sums[v] = sum;
        }
        (batch.words[i], batch.documents[i], batch.old_topics[i]) = (word, document, topic);
        batch.old_counts[0][i] = document_counts.as_flattened()[topic];
        batch.old_counts[1][i] = row[topic];
        batch.old_counts[2][i] = counts.totals.as_flattened()[topic];
        batch.size += 1;
    }

    /// Returns the new topics of the batch. Each step has its own loop, because the processor overlaps more
    /// iterations of a short one.
    #[inline(always)]
    fn sample_batch(&mut self, simd: S) -> [usize; BATCH] {
        let (batch, weights) = (&*self.batch, &mut *self.weights);
        let tokens = self.sums.chunks_exact(self.inverses.len()).take(batch.size.min(BATCH)).enumerate();
        for (i, sums) in tokens.clone() {
            weights[i] = CumulativeWeights::new(simd, sums);
        }
        let (mut old_ends, mut totals) = ([0.0; BATCH], [0.0; BATCH]);
        for (i, sums) in tokens.clone() {
            (old_ends[i], totals[i]) = (weights[i].end_of(simd, sums, batch.old_topics[i]), weights[i].total);
        }
        let thresholds = batch.thresholds(old_ends, totals, self.prior, self.rng);
        let mut new_topics = [0; BATCH];
        for (i, sums) in tokens {
            new_topics[i] = weights[i].select_topic(simd, sums, self.topic_count, thresholds[i]);
        }
        new_topics
    }
}

impl VectorKernel for Overrelaxed<'_> {
    fn sweep(&self) -> &Sweep<'_> {
        &self.sweep
    }

    #[inline(always)]
    fn run<S: Simd>(self, simd: S, vectors: usize, has_partial_vector: bool) {
        let Overrelaxed { mut sweep, lengths, counts: mut cached_counts, corpus_tokens } = self;
        let topic_count = sweep.totals.len();
        let mut totals = vec![[PADDING; 16]; vectors];
        totals.as_flattened_mut()[..topic_count].copy_from_slice(sweep.totals);
        let (mut inverses, mut sums) = (vec![[0.0; 16]; vectors], vec![simd.splat(0.0); BATCH * vectors]);
        let mut sampler = Sampler {
            prior: sweep.prior,
            topic_count,
            has_partial_vector,
            rng: &mut sweep.rng,
            inverses: &mut inverses[..vectors],
            weights: &mut [CumulativeWeights::new(simd, &sums); BATCH],
            sums: &mut sums[..BATCH * vectors],
            batch: &mut Batch::default(),
        };
        let batch_size = (corpus_tokens / MIN_TOKENS_PER_SLOT).clamp(1, BATCH);
        let (mut group, mut group_counts, mut start) = (Group::default(), Vec::new(), 0);
        while group.advance(sweep.documents, lengths, batch_size) {
            let topics = &mut sweep.topics[start..start + group.words.len()];
            start += topics.len();
            let documents = match &mut cached_counts {
                Some(counts) => {
                    let counts = &mut counts[group.documents.start * vectors..group.documents.end * vectors];
                    prefetch_slice(counts); // Batches read them in an order that the hardware cannot predict.
                    counts
                }
                None => {
                    group_counts.clear();
                    group_counts.resize(group.documents.len() * vectors, [0; 16]);
                    for (position, topic) in group.positions.iter().zip(&*topics) {
                        group_counts.as_flattened_mut()
                            [*position as usize * vectors * 16 + usize::from(*topic)] += 1;
                    }
                    &mut group_counts[..]
                }
            };
            let counts =
                Counts { word_topic: &mut sweep.word_topic, documents, totals: &mut totals[..vectors] };
            sampler.resample(simd, &group, topics, counts);
        }
        sweep.totals.copy_from_slice(&totals.as_flattened()[..topic_count]);
    }
}
