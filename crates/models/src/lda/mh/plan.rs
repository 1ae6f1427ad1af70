//! The parts of a token's Metropolis-Hastings steps that can be computed in advance.

use super::counts::{NONE, Span};
use super::{BATCH, Order};
use crate::lda::dense::Sweep;
use dunlin::rng::Lanes;
use dunlin::table::prefetch;

/// A proposed topic. It is `topic`, unless that is [`NONE`], in which case it is the current topic of the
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
        if self.topic == NONE { other } else { self.topic }
    }
}

/// The precomputed inputs of a token's two steps.
#[derive(Clone, Copy, Default)]
pub(super) struct Plan {
    /// The indices of the token and its document.
    pub(super) token: (u32, u32),
    pub(super) word: u32,
    /// The index of the word in `Order::runs`.
    pub(super) run: u32,
    pub(super) by_document: Proposal,
    pub(super) by_word: Proposal,
    /// Uniform numbers in [0, 1) for the two acceptance tests.
    pub(super) uniforms: [f32; 2],
}

/// A proposal distribution in which each other token has weight 1 and each topic has weight `weight`.
pub(super) struct ProposalDistribution {
    /// The weight of one topic.
    pub(super) weight: f32,
    /// The total weight of all topics, in fixed point with 32 fractional bits.
    mass: u64,
    /// The number of topics divided by `mass`, in fixed point with 64 fractional bits.
    per_mass: u64,
    topics: u32,
}

impl ProposalDistribution {
    /// Creates the distribution. Weights below 2⁻³¹ are rounded up to it.
    pub(super) fn new(weight: f32, topics: usize) -> ProposalDistribution {
        let mass = ((f64::from(weight) * topics as f64 * 2f64.powi(32)) as u64).max(2 * topics as u64);
        let per_mass = ((topics as u128) << 64) / u128::from(mass);
        ProposalDistribution { weight, mass, per_mass: per_mass as u64, topics: topics as u32 }
    }

    /// Samples a proposal from random `bits`, for the token at index `current` among `others + 1` tokens.
    /// Returns (index, [`NONE`]) if it picks another token, or (0, topic) if it picks a uniformly random
    /// topic.
    #[inline(always)]
    pub(super) fn draw(&self, bits: u32, others: u32, current: u32) -> (u32, u16) {
        let others = u64::from(others) << 32;
        let threshold = ((u128::from(others + self.mass) * u128::from(bits)) >> 32) as u64;
        let index = (threshold >> 32) as u32;
        let beyond = threshold.wrapping_sub(others);
        let topic = ((u128::from(beyond) * u128::from(self.per_mass)) >> 64) as u32;
        let topic = topic.min(self.topics - 1) as u16;
        if threshold < others { (index + u32::from(index >= current), NONE) } else { (0, topic) }
    }
}

/// A generator of [`Plan`]s for consecutive tokens.
pub(super) struct Planner<'a> {
    order: &'a Order,
    /// The index in `Order::runs` of the word whose token was planned last.
    run: usize,
    document: ProposalDistribution,
    pub(super) word: ProposalDistribution,
    random: Lanes,
}

impl<'a> Planner<'a> {
    pub(super) fn new(sweep: &mut Sweep, order: &'a Order) -> Planner<'a> {
        let topics = sweep.totals.len();
        let tokens: f64 = sweep.totals.iter().map(|total| f64::from(*total)).sum();
        // A much smaller weight would be lost to rounding.
        let weight = (f64::from(sweep.prior.beta) * order.tokens.len() as f64 / tokens.max(1.0)).max(1e-6);
        Planner {
            order,
            run: 0,
            document: ProposalDistribution::new(sweep.prior.alpha, topics),
            word: ProposalDistribution::new(weight as f32, topics),
            random: Lanes::new(&mut sweep.rng),
        }
    }

    /// Plans a batch of tokens starting at `first` and prefetches the assignments that they will read.
    #[inline(always)]
    pub(super) fn plan(&mut self, first: usize, spans: &[Span], topics: &[u16], plans: &mut [Plan; BATCH]) {
        let Order { tokens, runs } = self.order;
        let mut others = [[0; BATCH]; 2];
        let mut current = [[0; BATCH]; 2];
        for (i, (token, plan)) in tokens[first..].iter().zip(&mut *plans).enumerate() {
            if first + i >= runs[self.run].end as usize {
                self.run += 1;
            }
            let (run, span) = (runs[self.run], spans[token.document as usize]);
            (plan.token, plan.word, plan.run) = ((token.token, token.document), run.word, self.run as u32);
            (plan.by_document.index, plan.by_word.index) = (span.start, run.first);
            (others[0][i], current[0][i]) = (span.length - 1, token.token - span.start);
            (others[1][i], current[1][i]) = (run.end - run.first - 1, (first + i) as u32 - run.first);
        }
        let bits = [self.random.next(), self.random.next(), self.random.next(), self.random.next()];
        let mut drawn = [[(0, 0); BATCH]; 2];
        for i in 0..BATCH {
            drawn[0][i] = self.document.draw(bits[0][i], others[0][i], current[0][i]);
            drawn[1][i] = self.word.draw(bits[1][i], others[1][i], current[1][i]);
        }
        for (i, plan) in plans.iter_mut().enumerate().take(tokens.len() - first) {
            plan.by_document =
                Proposal { index: plan.by_document.index + drawn[0][i].0, topic: drawn[0][i].1 };
            let occurrence = tokens[(plan.by_word.index + drawn[1][i].0) as usize];
            plan.by_word = Proposal { index: occurrence.token, topic: drawn[1][i].1 };
            plan.uniforms = [to_uniform(bits[2][i]), to_uniform(bits[3][i])];
            for index in [plan.token.0, plan.by_document.index, plan.by_word.index] {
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
