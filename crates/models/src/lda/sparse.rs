//! The sparse sampler, whose cost per token depends on the number of topics in its document.
//!
//! A block is processed word by word. For each word, all q_k = (n_wk + β) / (n_k + Vβ) are computed once, and
//! two of them are updated whenever a token changes topic. A topic's weight splits into two terms (Yu, Hsieh,
//! Yun, Vishwanathan and Dhillon 2015). The first, n_dk q_k, is nonzero only for the document's topics. The
//! sum of the second, α q_k, is maintained incrementally. A sample rarely falls in the second term, so this
//! module searches it with sums over groups of topics instead of that paper's tree.
//!
//! Document counts are short (topic, count) lists that are rebuilt in each sweep.

use super::dense::{CountVectors, Sweep, sample_topic};
use super::prior::Prior;
use dunlin::data::Documents;
use dunlin::rng::Stream;
use dunlin::table::{prefetch, prefetch_slice};
use dunlin_math::simd::{Kernel, Simd};

/// The number of vectors of q per group sum. Group sums avoid scanning all of q when sampling from it.
const GROUP_VECTORS: usize = 8;

/// The prefetch distance, in (document, word) pairs.
const PREFETCH_DISTANCE: usize = 6;

/// The occurrences of one word in one document, which the sampler processes together.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct WordEntry {
    word: u32,
    document: u32,
    /// Position of its first occurrence among the block's tokens.
    token: u32,
    count: u32,
}

/// Returns a block's (word, document) pairs, sorted by word and then by document.
pub(super) fn word_entries(documents: &Documents) -> Vec<WordEntry> {
    let mut word_entries = Vec::with_capacity(documents.words.len());
    let mut token = 0;
    for (document, range) in documents.offsets.windows(2).enumerate() {
        for entry in range[0] as usize..range[1] as usize {
            let (word, count) = (documents.words[entry], documents.counts[entry]);
            word_entries.push(WordEntry { word, document: document as u32, token, count });
            token += count;
        }
    }
    word_entries.sort_by_key(|entry| entry.word);
    word_entries
}

/// The location of a document's list.
#[derive(Clone, Copy, Debug)]
struct Span {
    start: u32,
    length: u32,
}

/// The counts n_dk of all documents, as (topic, count) lists. Each list starts at a multiple of 16 and is
/// padded with zero counts to the next one.
#[derive(Clone, Debug, Default)]
pub(super) struct TopicLists {
    spans: Vec<Span>,
    topics: Vec<u16>,
    counts: Vec<f32>,
}

impl TopicLists {
    /// Builds the lists from each document's assignments, for `topics` topics.
    pub(super) fn new<'a>(documents: impl Iterator<Item = &'a [u16]>, topics: usize) -> TopicLists {
        let mut lists = TopicLists::default();
        let mut counts = vec![0u32; topics];
        for assignments in documents {
            assignments.iter().for_each(|topic| counts[usize::from(*topic)] += 1);
            let start = lists.topics.len();
            for topic in assignments {
                // `take` resets the count, so each topic is listed only once.
                let count = std::mem::take(&mut counts[usize::from(*topic)]);
                if count > 0 {
                    lists.topics.push(*topic);
                    lists.counts.push(count as f32);
                }
            }
            lists.spans.push(Span { start: start as u32, length: (lists.topics.len() - start) as u32 });
            // Reserve space for the maximum number of topics that the document can have.
            let end = start + assignments.len().min(topics).next_multiple_of(16);
            lists.topics.resize(end, 0);
            lists.counts.resize(end, 0.0);
        }
        lists
    }

    /// Returns the start and length of a document's list.
    #[inline(always)]
    fn span(&self, document: usize) -> (usize, usize) {
        let span = self.spans[document];
        (span.start as usize, span.length as usize)
    }

    /// Returns the index of `topic` in the list of `document`, if present.
    #[inline(always)]
    fn find(&self, document: usize, topic: u16) -> Option<usize> {
        let (start, length) = self.span(document);
        let chunks = self.topics[start..start + length.next_multiple_of(16)].as_chunks::<16>().0;
        for (chunk, topics) in chunks.iter().enumerate() {
            let match_mask = (0..16).fold(0u32, |bits, i| bits | u32::from(topics[i] == topic) << i);
            if match_mask != 0 {
                let index = 16 * chunk + match_mask.trailing_zeros() as usize;
                return (index < length).then_some(start + index);
            }
        }
        None
    }

    /// Decrements the count at `index` and removes the entry if it reaches 0. Returns the new index of the
    /// entry `tracked`, which the removal may move.
    #[inline(always)]
    fn decrement(&mut self, document: usize, index: usize, tracked: Option<usize>) -> Option<usize> {
        self.counts[index] -= 1.0;
        if self.counts[index] > 0.0 {
            return tracked;
        }
        self.spans[document].length -= 1;
        let (start, length) = self.span(document);
        let last = start + length;
        self.topics[index] = self.topics[last];
        self.counts[index] = self.counts[last];
        self.counts[last] = 0.0;
        if tracked == Some(last) { Some(index) } else { tracked }
    }

    /// Increments the count of `topic`, whose index is `index` if it is already in the list.
    #[inline(always)]
    fn increment(&mut self, document: usize, topic: u16, index: Option<usize>) {
        match index {
            Some(index) => self.counts[index] += 1.0,
            None => {
                let (start, length) = self.span(document);
                self.topics[start + length] = topic;
                self.counts[start + length] = 1.0;
                self.spans[document].length += 1;
            }
        }
    }

    #[inline(always)]
    fn prefetch(&self, document: usize) {
        let (start, length) = self.span(document);
        prefetch_slice(&self.topics[start..start + length]);
        prefetch_slice(&self.counts[start..start + length]);
    }
}

/// The sum Σ n_dk q_k over a document's list, kept in four interleaved accumulators.
struct DocumentSums {
    /// The running sums after each group of four topics.
    cumulative: Vec<[f32; 4]>,
    /// The number of entries of `cumulative` in use.
    used: usize,
}

impl DocumentSums {
    /// Computes the running sums of a list and returns the total.
    #[inline(always)]
    fn fill(&mut self, topics: &[u16], counts: &[f32], q: &[f32; 65_536]) -> f32 {
        let (topics, counts) = (topics.as_chunks::<4>().0, counts.as_chunks::<4>().0);
        let mut sums = [0.0f32; 4];
        self.used = topics.len();
        for ((topics, counts), cumulative) in topics.iter().zip(counts).zip(&mut self.cumulative) {
            for i in 0..4 {
                sums[i] += counts[i] * q[usize::from(topics[i])];
            }
            *cumulative = sums;
        }
        (sums[0] + sums[1]) + (sums[2] + sums[3])
    }

    /// Returns the list index selected by `threshold`, a value in [0, total).
    #[inline(always)]
    fn select_index(&self, threshold: f32) -> usize {
        let [a, b, c, _] = self.cumulative[self.used - 1];
        let (first_bound, second_bound, third_bound) = (a, a + b, (a + b) + c);
        let accumulator = usize::from(threshold >= first_bound)
            + usize::from(threshold >= second_bound)
            + usize::from(threshold >= third_bound);
        let remainder = threshold - [0.0, first_bound, second_bound, third_bound][accumulator];
        let is_below = self.cumulative[..self.used - 1]
            .iter()
            .map(|cumulative| usize::from(cumulative[accumulator] <= remainder));
        4 * is_below.sum::<usize>() + accumulator
    }
}

/// The sparse sampler over a [`Sweep`].
pub(super) struct Sparse<'a> {
    pub(super) sweep: Sweep<'a>,
    /// The block's [`word_entries`].
    pub(super) word_entries: &'a [WordEntry],
    /// The documents' topic counts over all their tokens.
    pub(super) lists: &'a mut TopicLists,
}

/// The sampling state of the current word.
struct WordState<'a> {
    /// The word's count in each topic, n_wk.
    counts: &'a mut [i32],
    /// The sum of q_k over all topics.
    mass: f64,
}

/// State of a sweep beyond the [`Sweep`] itself.
struct SamplerState<'a> {
    lists: &'a mut TopicLists,
    document_sums: DocumentSums,
    /// The weights q_k of the current word. The array covers every `u16`, so indexing needs no bounds check.
    q: Box<[f32; 65_536]>,
    /// Elementwise sums of q over [`GROUP_VECTORS`] vectors.
    groups: Vec<[f32; 16]>,
    /// The reciprocal 1 / (n_k + Vβ) of each topic, and 0 in the padding.
    inverse: Vec<[f32; 16]>,
}

impl Kernel for Sparse<'_> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, simd: S) {
        let Sparse { mut sweep, word_entries, lists } = self;
        let mut state = SamplerState::new(&sweep, lists);
        let has_partial_vector = !sweep.word_topic.stride().is_multiple_of(16);
        let mut sums = vec![simd.splat(0.0); state.groups.len()];
        let mut entry_index = 0;
        for same_word in word_entries.chunk_by(|a, b| a.word == b.word) {
            let word = same_word[0].word as usize;
            let mass = state.compute_weights(simd, &sweep, sweep.word_topic.padded(word), has_partial_vector);
            // Destructure the sweep to borrow the word's row and the other fields separately.
            let Sweep { word_topic, topics, totals, rng, prior, .. } = &mut sweep;
            let mut word = WordState { counts: word_topic.row_mut(word), mass };
            let mut sampler = TokenSampler { state: &mut state, totals, rng, prior: *prior };
            for entry in same_word {
                entry_index += 1;
                if let Some(next) = word_entries.get(entry_index + PREFETCH_DISTANCE) {
                    sampler.state.lists.prefetch(next.document as usize);
                    prefetch(&topics[next.token as usize..]);
                }
                for topic in &mut topics[entry.token as usize..(entry.token + entry.count) as usize] {
                    *topic = sampler.resample(simd, &mut word, &mut sums, entry.document as usize, *topic);
                }
            }
        }
    }
}

impl<'a> SamplerState<'a> {
    fn new(sweep: &Sweep, lists: &'a mut TopicLists) -> SamplerState<'a> {
        let vectors = sweep.totals.len().div_ceil(16);
        let mut inverse = vec![[0.0f32; 16]; vectors];
        for (inverse, total) in inverse.as_flattened_mut().iter_mut().zip(&*sweep.totals) {
            *inverse = sweep.prior.inverse_total(*total);
        }
        let ends = lists
            .spans
            .get(1..)
            .into_iter()
            .flatten()
            .map(|span| span.start)
            .chain([lists.topics.len() as u32]);
        let longest = lists.spans.iter().zip(ends).map(|(span, end)| end - span.start).max();
        let document_sums =
            DocumentSums { cumulative: vec![[0.0; 4]; longest.unwrap_or(0) as usize / 4 + 1], used: 1 };
        let (q, groups) = (bytemuck::zeroed_box(), vectors.div_ceil(GROUP_VECTORS));
        SamplerState { lists, document_sums, q, groups: vec![[0.0; 16]; groups], inverse }
    }

    /// Computes q for a word and returns Σ q_k.
    #[inline(always)]
    fn compute_weights<S: Simd>(
        &mut self,
        simd: S,
        sweep: &Sweep,
        counts: &[i32],
        has_partial_vector: bool,
    ) -> f64 {
        let beta = simd.splat(sweep.prior.beta);
        let counts = CountVectors::new(counts, self.inverse.len(), has_partial_vector);
        let (q_vectors, mut total) = (self.q.as_chunks_mut::<16>().0, simd.splat(0.0));
        for (group, sums) in self.groups.iter_mut().enumerate() {
            let mut sum = simd.splat(0.0);
            for (v, inverse) in
                self.inverse.iter().enumerate().skip(GROUP_VECTORS * group).take(GROUP_VECTORS)
            {
                let in_word = simd.counts(counts.vector(v));
                let q = simd.mul(simd.add(in_word, beta), simd.floats(inverse));
                simd.store(q, &mut q_vectors[v]);
                sum = simd.add(sum, q);
            }
            simd.store(sum, sums);
            total = simd.add(total, sum);
        }
        f64::from(simd.first(simd.scan(total).1))
    }

    /// Sets q of a topic and returns the change.
    #[inline(always)]
    fn set_weight(&mut self, topic: usize, q: f32) -> f64 {
        let old_q = std::mem::replace(&mut self.q[topic], q);
        self.groups[topic / (16 * GROUP_VECTORS)][topic % 16] += q - old_q;
        f64::from(q) - f64::from(old_q)
    }

    /// Samples a topic with weights q: first the SIMD lane and group, then a vector within the group.
    #[inline(always)]
    fn sample_from_prior<S: Simd>(
        &self,
        simd: S,
        sums: &mut [S::Floats],
        topics: usize,
        rng: &mut Stream,
    ) -> usize {
        let mut sum = simd.splat(0.0);
        for (group, slot) in self.groups.iter().zip(&mut *sums) {
            sum = simd.add(sum, simd.floats(group));
            *slot = sum;
        }
        let full_groups = self.groups.len() - 1;
        let used_slots = 16 * full_groups + (topics - 16 * GROUP_VECTORS * full_groups).min(16);
        let chosen = sample_topic(simd, sums, used_slots, rng.unit_f32());
        let first = 16 * GROUP_VECTORS * (chosen / 16) + chosen % 16;
        let mut cumulative = [0.0; GROUP_VECTORS];
        let mut sum = 0.0;
        for (i, slot) in cumulative.iter_mut().enumerate() {
            // Beyond the last topic q is 0.
            sum += self.q[(first + 16 * i) & 0xffff];
            *slot = sum;
        }
        let threshold = rng.unit_f32() * sum;
        let vector = cumulative.iter().map(|slot| usize::from(*slot <= threshold)).sum::<usize>();
        first + 16 * vector.min((topics - 1 - first) / 16).min(GROUP_VECTORS - 1)
    }
}

/// The word-independent state needed to sample a token.
struct TokenSampler<'a, 's> {
    state: &'a mut SamplerState<'s>,
    totals: &'a mut [i32],
    rng: &'a mut Stream,
    prior: Prior,
}

impl TokenSampler<'_, '_> {
    /// Resamples a token's topic and updates the counts.
    #[inline(always)]
    fn resample<S: Simd>(
        &mut self,
        simd: S,
        word: &mut WordState,
        sums: &mut [S::Floats],
        document: usize,
        old_topic: u16,
    ) -> u16 {
        let old = usize::from(old_topic);
        let SamplerState { lists, document_sums, q, .. } = &mut *self.state;
        let Some(old_index) = lists.find(document, old_topic) else { return old_topic };
        // Exclude this token from the counts, and compute the weight of its old topic separately from those
        // of the document's other topics.
        let inverse_without_token = self.prior.inverse_total(self.totals[old] - 1);
        let q_without_token =
            ((word.counts[old] - 1).max(0) as f32 + self.prior.beta) * inverse_without_token;
        let q_before = std::mem::take(&mut q[old]);
        let old_topic_weight = (lists.counts[old_index] - 1.0) * q_without_token;
        let (start, length) = lists.span(document);
        let list = start..start + length.next_multiple_of(4);
        let other_topics_weight = document_sums.fill(&lists.topics[list.clone()], &lists.counts[list], q);
        q[old] = q_before;
        let mass = word.mass - f64::from(q_before) + f64::from(q_without_token);
        let threshold =
            self.rng.unit_f32() * (old_topic_weight + other_topics_weight + self.prior.alpha * mass as f32);
        if threshold < old_topic_weight {
            return old_topic;
        }
        self.state.set_weight(old, q_without_token);
        let (new, new_index) = if threshold - old_topic_weight < other_topics_weight {
            let new_index =
                start + self.state.document_sums.select_index(threshold - old_topic_weight).min(length - 1);
            (usize::from(self.state.lists.topics[new_index]), Some(new_index))
        } else {
            let new = self.state.sample_from_prior(simd, sums, self.totals.len(), self.rng);
            (new, self.state.lists.find(document, new as u16))
        };
        if new == old {
            self.state.set_weight(old, q_before);
            return old_topic;
        }
        let new_index = self.state.lists.decrement(document, old_index, new_index);
        self.state.lists.increment(document, new as u16, new_index);
        word.counts[old] -= 1;
        word.counts[new] += 1;
        self.totals[old] -= 1;
        self.totals[new] += 1;
        let inverse_with_token = self.prior.inverse_total(self.totals[new]);
        self.state.inverse.as_flattened_mut()[old] = inverse_without_token;
        self.state.inverse.as_flattened_mut()[new] = inverse_with_token;
        let q_with_token = (word.counts[new].max(0) as f32 + self.prior.beta) * inverse_with_token;
        word.mass = mass + self.state.set_weight(new, q_with_token);
        new as u16
    }
}
