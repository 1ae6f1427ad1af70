//! Initial topic assignments from the topics of a parent model, so that topics keep their numbers.
//!
//! The count tables must match the assignments of the training tokens, so the parent's counts are not copied. Instead,
//! each document is sampled a few times with the parent's topics held fixed:
//!
//! ```text
//! p(k) ∝ (n_dk + α) n_wk / (n_k + Vβ)
//! ```
//!
//! Leaving β out of the numerator restricts a word to its topics in the parent, which are few even if K is large.

use super::{Config, TOTALS, WORD_TOPIC};
use dunlin::algorithm::warm_start::WarmStart;
use dunlin::data::Documents;
use dunlin::rng::Stream;

/// The number of sweeps over a document. In the first, a token sees only the topics of the tokens before it.
const SWEEPS: usize = 3;

/// The topics of a parent, for the words of the new data.
#[derive(Clone, Debug)]
pub(super) struct ParentTopics {
    /// The topics k of each word w, with n_wk / (n_k + Vβ). A new word has none.
    by_word: Vec<Vec<(u16, f32)>>,
    topics: usize,
    alpha: f32,
}

impl ParentTopics {
    pub(super) fn new(start: &WarmStart, words: usize, config: &Config) -> ParentTopics {
        let (counts, totals) =
            (start.params().table::<i32>(WORD_TOPIC), start.params().table::<i32>(TOTALS).row(0));
        let prior_sum = start.shape().columns as f64 * config.beta;
        let topics_of = |word: usize| {
            let entries = (0..=u16::MAX).zip(counts.row(word).iter().zip(totals));
            let weight = |count: i32, total: i32| {
                (f64::from(count) / (f64::from(total.max(count)) + prior_sum)) as f32
            };
            let present = entries.filter(|(_, (count, _))| **count > 0);
            present.map(|(topic, (count, total))| (topic, weight(*count, *total))).collect()
        };
        let by_word = (0..words).map(|word| start.column(word).map_or_else(Vec::new, topics_of)).collect();
        ParentTopics { by_word, topics: config.topics, alpha: config.alpha as f32 }
    }

    /// Returns a topic for each token of `documents`.
    pub(super) fn assign(&self, documents: &Documents, rng: &mut Stream) -> Vec<u16> {
        let (mut assignments, mut counts) = (Vec::new(), vec![0u32; self.topics]);
        for range in documents.offsets.windows(2) {
            let (entries, first) = (range[0] as usize..range[1] as usize, assignments.len());
            let tokens = documents.words[entries.clone()].iter().zip(&documents.counts[entries]);
            let tokens =
                tokens.flat_map(|(word, count)| std::iter::repeat_n(*word as usize, *count as usize));
            for sweep in 0..SWEEPS {
                for (word, token) in tokens.clone().zip(first..) {
                    match sweep {
                        0 => assignments.push(0),
                        _ => counts[usize::from(assignments[token])] -= 1,
                    }
                    assignments[token] = self.sample(word, &counts, rng);
                    counts[usize::from(assignments[token])] += 1;
                }
            }
            assignments[first..].iter().for_each(|topic| counts[usize::from(*topic)] = 0);
        }
        assignments
    }

    /// Draws a topic for `word` in a document with these topic `counts`. It is uniform for a new word.
    fn sample(&self, word: usize, counts: &[u32], rng: &mut Stream) -> u16 {
        let topics = &self.by_word[word];
        let Some((last, _)) = topics.last() else { return rng.below(self.topics) as u16 };
        let mass = |(topic, weight): &(u16, f32)| (counts[usize::from(*topic)] as f32 + self.alpha) * weight;
        let mut remaining = rng.unit_f32() * topics.iter().map(mass).sum::<f32>();
        let is_drawn = |entry: &&(u16, f32)| {
            remaining -= mass(entry);
            remaining < 0.0
        };
        topics.iter().find(is_drawn).map_or(*last, |(topic, _)| *topic)
    }
}
