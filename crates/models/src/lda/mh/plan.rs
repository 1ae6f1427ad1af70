//! The parts of a token's Metropolis-Hastings steps that can be computed in advance.

use super::counts::{NO_TOPIC, Span};
use super::{BATCH_TOKENS, Token, TokensByWord};
use crate::lda::dense::Sweep;
use dunlin::rng::Lanes;
use dunlin::table::prefetch;

/// A proposed topic. It is `topic`, unless that is [`NO_TOPIC`], in which case it is the current topic of the
/// token at `index`.
#[derive(Clone, Copy, Default)]
pub(super) struct Proposal {
    index: u32,
    topic: u16,
}

impl Proposal {
    #[inline(always)]
    pub(super) fn topic(&self, topics: &[u16]) -> u16 {
        let other = topics[self.index as usize];
        if self.topic == NO_TOPIC { other } else { self.topic }
    }
}

/// The precomputed inputs of a token's two steps.
#[derive(Clone, Copy, Default)]
pub(super) struct StepPlan {
    pub(super) token: Token,
    pub(super) word: u32,
    /// The index of the word in `TokensByWord::runs`.
    pub(super) run: u32,
    pub(super) document_proposal: Proposal,
    pub(super) word_proposal: Proposal,
    /// Uniform numbers in [0, 1) for the two acceptance tests.
    pub(super) uniforms: [f32; 2],
}

/// A proposal distribution in which each other token has weight 1 and each topic has weight `weight`.
pub(super) struct ProposalDistribution {
    /// The weight of one topic.
    pub(super) weight: f32,
    /// The total weight of all topics, in fixed point with 32 fractional bits.
    topic_mass: u64,
    /// The number of topics divided by `topic_mass`, in fixed point with 64 fractional bits.
    topics_per_mass: u64,
    topics: u32,
}

impl ProposalDistribution {
    /// Creates the distribution. Weights below 2⁻³¹ are rounded up to it.
    pub(super) fn new(weight: f32, topics: usize) -> ProposalDistribution {
        let topic_mass = ((f64::from(weight) * topics as f64 * 2f64.powi(32)) as u64).max(2 * topics as u64);
        let topics_per_mass = ((topics as u128) << 64) / u128::from(topic_mass);
        ProposalDistribution {
            weight,
            topic_mass,
            topics_per_mass: topics_per_mass as u64,
            topics: topics as u32,
        }
    }

    /// Samples a proposal from random `bits`, for the token at index `current` among `other_tokens + 1`
    /// tokens. Returns (index, [`NO_TOPIC`]) if it picks another token, or (0, topic) if it picks a uniformly
    /// random topic.
    #[inline(always)]
    pub(super) fn draw(&self, bits: u32, other_tokens: u32, current: u32) -> (u32, u16) {
        let other_tokens = u64::from(other_tokens) << 32;
        let threshold = ((u128::from(other_tokens + self.topic_mass) * u128::from(bits)) >> 32) as u64;
        let index = (threshold >> 32) as u32;
        let topic_offset = threshold.wrapping_sub(other_tokens);
        let topic = ((u128::from(topic_offset) * u128::from(self.topics_per_mass)) >> 64) as u32;
        let topic = topic.min(self.topics - 1) as u16;
        if threshold < other_tokens { (index + u32::from(index >= current), NO_TOPIC) } else { (0, topic) }
    }
}

/// A generator of [`StepPlan`]s for consecutive tokens.
pub(super) struct Planner<'a> {
    tokens_by_word: &'a TokensByWord,
    /// The index in `TokensByWord::runs` of the word whose token was planned last.
    run: usize,
    document_distribution: ProposalDistribution,
    pub(super) word_distribution: ProposalDistribution,
    rng_lanes: Lanes,
}

impl<'a> Planner<'a> {
    pub(super) fn new(sweep: &mut Sweep, tokens_by_word: &'a TokensByWord) -> Planner<'a> {
        let topics = sweep.totals.len();
        let tokens: f64 = sweep.totals.iter().map(|total| f64::from(*total)).sum();
        // A much smaller weight would be lost to rounding.
        let weight =
            (f64::from(sweep.prior.beta) * tokens_by_word.tokens.len() as f64 / tokens.max(1.0)).max(1e-6);
        Planner {
            tokens_by_word,
            run: 0,
            document_distribution: ProposalDistribution::new(sweep.prior.alpha, topics),
            word_distribution: ProposalDistribution::new(weight as f32, topics),
            rng_lanes: Lanes::new(&mut sweep.rng),
        }
    }

    /// Plans a batch of tokens starting at `first` and prefetches the assignments that they will read.
    #[inline(always)]
    pub(super) fn plan(
        &mut self,
        first: usize,
        spans: &[Span],
        topics: &[u16],
        plans: &mut [StepPlan; BATCH_TOKENS],
    ) {
        let TokensByWord { tokens, runs } = self.tokens_by_word;
        let mut other_tokens = [[0; BATCH_TOKENS]; 2];
        let mut current = [[0; BATCH_TOKENS]; 2];
        for (i, (token, plan)) in tokens[first..].iter().zip(&mut *plans).enumerate() {
            if first + i >= runs[self.run].end as usize {
                self.run += 1;
            }
            let (run, span) = (runs[self.run], spans[token.document as usize]);
            (plan.token, plan.word, plan.run) = (*token, run.word, self.run as u32);
            (plan.document_proposal.index, plan.word_proposal.index) = (span.start, run.first);
            (other_tokens[0][i], current[0][i]) = (span.length - 1, token.index - span.start);
            (other_tokens[1][i], current[1][i]) = (run.end - run.first - 1, (first + i) as u32 - run.first);
        }
        let bits =
            [self.rng_lanes.next(), self.rng_lanes.next(), self.rng_lanes.next(), self.rng_lanes.next()];
        let mut draws = [[(0, 0); BATCH_TOKENS]; 2];
        for i in 0..BATCH_TOKENS {
            draws[0][i] = self.document_distribution.draw(bits[0][i], other_tokens[0][i], current[0][i]);
            draws[1][i] = self.word_distribution.draw(bits[1][i], other_tokens[1][i], current[1][i]);
        }
        for (i, plan) in plans.iter_mut().enumerate().take(tokens.len() - first) {
            plan.document_proposal =
                Proposal { index: plan.document_proposal.index + draws[0][i].0, topic: draws[0][i].1 };
            let occurrence = tokens[(plan.word_proposal.index + draws[1][i].0) as usize];
            plan.word_proposal = Proposal { index: occurrence.index, topic: draws[1][i].1 };
            plan.uniforms = [to_uniform(bits[2][i]), to_uniform(bits[3][i])];
            for index in [plan.token.index, plan.document_proposal.index, plan.word_proposal.index] {
                prefetch(&topics[index as usize..]);
            }
        }
    }
}

/// Converts random bits to a uniform number in [0, 1) with 24 bits of precision.
#[inline(always)]
pub(super) fn to_uniform(bits: u32) -> f32 {
    (bits >> 8) as f32 * (1.0 / (1u32 << 24) as f32)
}
