//! The Metropolis-Hastings sampler, whose cost per token is independent of topic count and document length.
//!
//! A token's topic k has the following weight, where all counts exclude the token:
//!
//! ```text
//! p(k) = (n_dk + α) w_k        w_k = (n_wk + β) / (n_k + Vβ)
//! ```
//!
//! Each token takes two steps that preserve this distribution. Each step proposes a move from k to a topic j:
//!
//! - The document proposal q(j) ∝ n_dj + α picks the topic of another token in the document, or a uniformly
//!   random topic. It is accepted with probability min(1, w_j / w_k), because the rest of p cancels.
//! - The word proposal q(j) ∝ l_wj + c picks the topic of another occurrence of the word in the block, or a
//!   uniformly random topic. Here l_wj counts the word's tokens of topic j within the block only, and c is β
//!   times the block's fraction of all tokens.
//!   It is accepted with probability min(1, p(j) q(k) / (p(k) q(j))).
//!
//! The proposals are those of LightLDA (Yuan et al. 2015), drawn by picking another token as in WarpLDA
//! (Chen, Li, Zhu and Chen 2016). No count or proposal is stale, so the sampler is exact.
//!
//! A block is processed word by word. Random numbers do not depend on the counts, so batches of tokens are
//! pipelined. The first stage *plans* the steps: it draws the random numbers and prefetches the tokens whose
//! topics will be proposed. The second prefetches the counts of those topics, and the third reads the actual
//! proposals and takes the steps.

mod counts;
mod plan;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;

use super::dense::Sweep;
use super::prior::Prior;
use super::split_by_document;
use counts::Counts;
use dunlin::data::Documents;
use dunlin::table::prefetch;
use dunlin_math::isa::Isa;
use dunlin_math::simd::{self, Kernel, Simd};
use plan::{Planner, StepPlan};
use std::ops::Range;

/// The number of tokens planned together.
const BATCH_TOKENS: usize = 16;

/// A token and the document that contains it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Token {
    /// The token's index in the assignments of the full documents.
    index: u32,
    document: u32,
}

/// The *run* of one word: the range of [`TokensByWord::tokens`] that holds its tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
struct WordRun {
    word: u32,
    first: u32,
    end: u32,
}

impl WordRun {
    fn range(&self) -> Range<usize> {
        self.first as usize..self.end as usize
    }
}

/// A block's tokens, grouped by word.
#[derive(Clone, Debug, Default)]
pub(super) struct TokensByWord {
    tokens: Vec<Token>,
    runs: Vec<WordRun>,
}

impl TokensByWord {
    /// Groups the tokens by word. `starts` holds the index of each document's first token.
    pub(super) fn new(documents: &Documents, starts: &[u32]) -> TokensByWord {
        let mut all_tokens = Vec::new();
        for (document, (range, start)) in documents.offsets.windows(2).zip(starts).enumerate() {
            let mut token = *start;
            for entry in range[0] as usize..range[1] as usize {
                for _ in 0..documents.counts[entry] {
                    all_tokens
                        .push((documents.words[entry], Token { index: token, document: document as u32 }));
                    token += 1;
                }
            }
        }
        all_tokens.sort_by_key(|(word, _)| *word);
        let (mut runs, mut first) = (Vec::new(), 0);
        for run in all_tokens.chunk_by(|a, b| a.0 == b.0) {
            let end = first + run.len() as u32;
            runs.push(WordRun { word: run[0].0, first, end });
            first = end;
        }
        TokensByWord { tokens: all_tokens.into_iter().map(|(_, token)| token).collect(), runs }
    }

    /// Returns whether this order was built for a block of `tokens` tokens.
    pub(super) fn has_len(&self, tokens: usize) -> bool {
        self.tokens.len() == tokens
    }
}

/// The assignments and counts of full documents, including their tokens in other cells.
#[derive(Clone, Debug)]
pub(super) struct FullDocuments {
    topics: Vec<u16>,
    counts: Counts,
}

impl FullDocuments {
    pub(super) fn new<'a>(documents: impl Iterator<Item = &'a [u16]>, topics: usize) -> FullDocuments {
        let (mut all_tokens, mut lengths) = (Vec::new(), Vec::new());
        for document in documents {
            all_tokens.extend_from_slice(document);
            lengths.push(document.len());
        }
        let counts = Counts::new(&lengths, &all_tokens, topics);
        FullDocuments { topics: all_tokens, counts }
    }
}

/// Takes both Metropolis-Hastings steps for every token of a cell. `starts` and `lengths` locate the cell's
/// tokens in each document. `full_documents` covers all cells, or is `None` if this is the only cell.
pub(super) fn sweep(
    isa: Isa,
    sweep: Sweep,
    tokens_by_word: &TokensByWord,
    starts: &[u32],
    lengths: &[u32],
    full_documents: Option<&mut FullDocuments>,
) {
    let mut cell_documents;
    let full_documents = match full_documents {
        Some(full_documents) => full_documents,
        None => {
            cell_documents = FullDocuments::new(split_by_document(sweep.topics, lengths), sweep.totals.len());
            &mut cell_documents
        }
    };
    let FullDocuments { topics, counts } = full_documents;
    let Sweep { topics: cell, documents, word_topic, totals, rng, prior } = sweep;
    let sweep = Sweep { topics, documents, word_topic, totals, rng, prior };
    simd::run(isa, Mh { sweep, tokens_by_word, counts });
    copy_back(topics, starts, lengths, cell);
}

/// Copies a cell's assignments back from the full documents.
fn copy_back(full_documents: &[u16], starts: &[u32], lengths: &[u32], mut cell: &mut [u16]) {
    for (start, length) in starts.iter().zip(lengths) {
        let (document, rest) = std::mem::take(&mut cell).split_at_mut(*length as usize);
        document.copy_from_slice(&full_documents[*start as usize..][..document.len()]);
        cell = rest;
    }
}

/// The sampler over a [`Sweep`] whose assignments cover full documents.
struct Mh<'a> {
    sweep: Sweep<'a>,
    tokens_by_word: &'a TokensByWord,
    counts: &'a mut Counts,
}

impl Kernel for Mh<'_> {
    type Out = ();

    #[inline(always)]
    fn run<S: Simd>(self, _: S) {
        let Mh { mut sweep, tokens_by_word, counts } = self;
        let mut planner = Planner::new(&mut sweep, tokens_by_word);
        let mut state = SamplerState::new(&sweep, counts, planner.word_distribution.weight);
        let mut plans = [[StepPlan::default(); BATCH_TOKENS]; 3];
        let batches = tokens_by_word.tokens.len().div_ceil(BATCH_TOKENS);
        let batch_len = |batch: usize| BATCH_TOKENS.min(tokens_by_word.tokens.len() - BATCH_TOKENS * batch);
        for batch in 0..batches + 2 {
            if batch < batches {
                planner.plan(BATCH_TOKENS * batch, &state.counts.spans, sweep.topics, &mut plans[batch % 3]);
            }
            if (1..=batches).contains(&batch) {
                state.prefetch_counts(&sweep, &plans[(batch - 1) % 3][..batch_len(batch - 1)]);
            }
            if batch >= 2 {
                for plan in &plans[(batch - 2) % 3][..batch_len(batch - 2)] {
                    if plan.run != state.run {
                        state.begin_word(sweep.topics, tokens_by_word, plan.run);
                    }
                    state.step(&mut sweep, plan);
                }
            }
        }
        for (total, topic) in sweep.totals.iter_mut().zip(&state.by_topic) {
            *total = topic.total;
        }
    }
}

/// The cached values of one topic during a sweep.
#[derive(Clone, Copy)]
struct TopicState {
    /// The topic's number of tokens, n_k.
    total: i32,
    /// The reciprocal 1 / (n_k + Vβ).
    inverse: f32,
    /// The reciprocal with one token excluded, 1 / (n_k − 1 + Vβ).
    inverse_minus_one: f32,
    /// The number of the current word's tokens in this block that have this topic, l_wk.
    block_count: u32,
}

/// The counts and the values derived from them.
struct SamplerState<'a> {
    counts: &'a mut Counts,
    by_topic: Vec<TopicState>,
    /// The index of the current word in [`TokensByWord::runs`]; `u32::MAX` initially.
    run: u32,
    prior: Prior,
    /// The smoothing weight c of the word proposal.
    smoothing: f32,
}

impl<'a> SamplerState<'a> {
    fn new(sweep: &Sweep, counts: &'a mut Counts, smoothing: f32) -> SamplerState<'a> {
        let Sweep { prior, totals, .. } = sweep;
        let topic = |total: &i32| TopicState {
            total: *total,
            inverse: prior.inverse_total(*total),
            inverse_minus_one: prior.inverse_total(*total - 1),
            block_count: 0,
        };
        SamplerState {
            counts,
            by_topic: totals.iter().map(topic).collect(),
            run: u32::MAX,
            prior: *prior,
            smoothing,
        }
    }

    /// Prefetches the counts that the planned steps are likely to need.
    #[inline(always)]
    fn prefetch_counts(&self, sweep: &Sweep, plans: &[StepPlan]) {
        for plan in plans {
            let row = sweep.word_topic.padded(plan.word as usize);
            let span = self.counts.spans[plan.token.document as usize];
            let current = sweep.topics[plan.token.index as usize];
            let (document_proposal, word_proposal) =
                (plan.document_proposal.topic(sweep.topics), plan.word_proposal.topic(sweep.topics));
            for topic in [current, document_proposal, word_proposal] {
                prefetch(&row[usize::from(topic)..]);
                self.counts.prefetch(span, topic);
            }
        }
    }

    /// Counts the topics of a word's tokens.
    #[inline(always)]
    fn begin_word(&mut self, topics: &[u16], tokens_by_word: &TokensByWord, run: u32) {
        if let Some(previous_run) = tokens_by_word.runs.get(self.run as usize) {
            for token in &tokens_by_word.tokens[previous_run.range()] {
                self.by_topic[usize::from(topics[token.index as usize])].block_count = 0;
            }
        }
        for token in &tokens_by_word.tokens[tokens_by_word.runs[run as usize].range()] {
            self.by_topic[usize::from(topics[token.index as usize])].block_count += 1;
        }
        self.run = run;
    }

    /// Returns the topic's word weight w_k and its word proposal weight l_wk + c. If `exclude_one` is true,
    /// one token is excluded from the counts.
    #[inline(always)]
    fn word_weights(&self, row: &[i32], topic: u16, exclude_one: bool) -> (f32, f32) {
        let TopicState { inverse, inverse_minus_one, block_count, .. } = self.by_topic[usize::from(topic)];
        let count = (row[usize::from(topic)] - i32::from(exclude_one)).max(0) as f32;
        let inverse = if exclude_one { inverse_minus_one } else { inverse };
        ((count + self.prior.beta) * inverse, (block_count - u32::from(exclude_one)) as f32 + self.smoothing)
    }

    /// Takes both steps for a token. The token stays in the counts unless it moves, so 1 is subtracted from
    /// each count of its current topic when read.
    #[inline(always)]
    fn step(&mut self, sweep: &mut Sweep, plan: &StepPlan) {
        let row = sweep.word_topic.row(plan.word as usize);
        let (token, span) = (plan.token.index as usize, self.counts.spans[plan.token.document as usize]);
        let old_topic = sweep.topics[token];

        let (weight, block_weight) = self.word_weights(row, old_topic, true);
        let proposed = plan.document_proposal.topic(sweep.topics);
        let (proposed_weight, proposed_block_weight) =
            self.word_weights(row, proposed, proposed == old_topic);
        let accepted = plan.uniforms[0] * weight < proposed_weight;
        let topic = if accepted { proposed } else { old_topic };
        let (weight, block_weight) =
            if accepted { (proposed_weight, proposed_block_weight) } else { (weight, block_weight) };

        let proposed = plan.word_proposal.topic(sweep.topics);
        let (proposed_weight, proposed_block_weight) =
            self.word_weights(row, proposed, proposed == old_topic);
        let document_weight =
            |topic| (self.counts.get(span, topic) - u32::from(topic == old_topic)) as f32 + self.prior.alpha;
        let current_mass = document_weight(topic) * weight * proposed_block_weight;
        let accepted =
            plan.uniforms[1] * current_mass < document_weight(proposed) * proposed_weight * block_weight;
        let topic = if accepted { proposed } else { topic };
        if topic != old_topic {
            self.move_token(sweep, plan, [old_topic, topic]);
        }
    }

    /// Moves a token from one topic to another.
    #[inline(always)]
    fn move_token(&mut self, sweep: &mut Sweep, plan: &StepPlan, [old_topic, new_topic]: [u16; 2]) {
        let (token, span) = (plan.token.index as usize, self.counts.spans[plan.token.document as usize]);
        sweep.topics[token] = new_topic;
        self.counts.decrement(span, old_topic);
        self.counts.increment(span, new_topic);
        let row = sweep.word_topic.row_mut(plan.word as usize);
        row[usize::from(old_topic)] -= 1;
        row[usize::from(new_topic)] += 1;
        let from = &mut self.by_topic[usize::from(old_topic)];
        (from.total, from.block_count, from.inverse) =
            (from.total - 1, from.block_count - 1, from.inverse_minus_one);
        from.inverse_minus_one = self.prior.inverse_total(from.total - 1);
        let to = &mut self.by_topic[usize::from(new_topic)];
        (to.total, to.block_count, to.inverse_minus_one) = (to.total + 1, to.block_count + 1, to.inverse);
        to.inverse = self.prior.inverse_total(to.total);
    }
}
