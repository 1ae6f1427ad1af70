//! Compares the samplers with a scalar reference implementation.

use super::*;

/// Reproduces the dense sampler's summation order in scalar code: weights are summed over k ≡ lane (mod 16)
/// in groups of four, then across lanes as in `Simd::scan`. Returns `None` if the extra weight `delta` is
/// selected.
fn draw_dense(weights: &[f32], delta: f32, uniform: f32) -> Option<usize> {
    let lanes = weights.len().min(16);
    let (mut columns, mut parts) = (vec![Vec::new(); 16], Vec::new());
    for (topic, weight) in weights.iter().enumerate() {
        let column: &mut Vec<f32> = &mut columns[topic % 16];
        // Add the partial sum within the group of four to the total before the group.
        let first = column.len() / 4 * 4;
        parts.push(if column.len() == first { *weight } else { parts[topic - 16] + weight });
        let part = parts[topic];
        let before = first.checked_sub(1).map(|last| column[last]);
        column.push(before.map_or(part, |before| before + part));
    }
    let lane_totals: Vec<f32> = columns.iter().map(|column| column.last().copied().unwrap_or(0.0)).collect();
    let mut inclusive = lane_totals.clone();
    for step in [1, 2, 4, 8] {
        let before = inclusive.clone();
        (0..16)
            .filter(|i| i & step != 0)
            .for_each(|i| inclusive[i] += before[(i / (2 * step)) * 2 * step + step - 1]);
    }
    let threshold = uniform * (inclusive[15] + delta);
    if threshold >= inclusive[15] {
        return None;
    }
    let lane = (0..lanes).find(|i| inclusive[*i] > threshold).unwrap_or(lanes - 1);
    let rest = threshold - (inclusive[lane] - lane_totals[lane]);
    let vector = columns[lane].iter().filter(|sum| **sum <= rest).count().min(columns[lane].len() - 1);
    Some(16 * vector + lane)
}

/// Dense counts as floats.
struct Counts {
    /// n_dk.
    in_document: Vec<Vec<f32>>,
    /// n_wk.
    in_word: Vec<Vec<f32>>,
    /// n_k.
    topic_totals: Vec<f32>,
    alpha: f32,
    beta: f32,
    words_beta: f32,
}

impl Counts {
    fn add(&mut self, (document, word): (usize, usize), topic: usize, delta: f32) {
        self.in_document[document][topic] += delta;
        self.in_word[word][topic] += delta;
        self.topic_totals[topic] += delta;
    }

    /// Returns the document and word factors of a topic's weight.
    fn factors(&self, (document, word): (usize, usize), topic: usize) -> (f32, f32) {
        let factor = (self.in_document[document][topic] + self.alpha)
            * (1.0 / (self.topic_totals[topic] + self.words_beta));
        (factor, self.in_word[word][topic] + self.beta)
    }
}

/// Runs scalar collapsed Gibbs sampling on one block. For `ahead`, it computes the weights before the
/// previous token is assigned, and adds that topic's gain as an extra outcome.
fn reference_gibbs(
    rows: &[Vec<(u32, u32)>],
    words: usize,
    config: &Config,
    seed: u64,
    sweeps: u64,
) -> Vec<u16> {
    let topics = config.topics;
    let mut counts = Counts {
        in_document: vec![vec![0.0; topics]; rows.len()],
        in_word: vec![vec![0.0; topics]; words],
        topic_totals: vec![0.0; topics],
        alpha: config.alpha as f32,
        beta: config.beta as f32,
        words_beta: (words as f64 * config.beta) as f32,
    };
    let tokens: Vec<(usize, usize)> = rows
        .iter()
        .enumerate()
        .flat_map(|(d, row)| row.iter().flat_map(move |(w, n)| (0..*n).map(move |_| (d, *w as usize))))
        .collect();
    let mut rng = stream(seed, "lda-init", &[0, 0]);
    let mut z: Vec<usize> = tokens.iter().map(|_| rng.below(topics)).collect();
    tokens.iter().zip(&z).for_each(|(token, k)| counts.add(*token, *k, 1.0));
    for sweep in 0..sweeps {
        let mut rng = stream(seed, "lda-sweep", &[0, sweep]);
        for (at, token) in tokens.iter().enumerate() {
            let previous_pending = at > 0 && tokens[at - 1].0 == token.0;
            if previous_pending && config.sampler == Sampler::Dense {
                counts.add(tokens[at - 1], z[at - 1], 1.0);
            }
            counts.add(*token, z[at], -1.0);
            let factors = (0..topics).map(|k| counts.factors(*token, k));
            let weights: Vec<f32> = factors.map(|(factor, in_word)| factor * in_word).collect();
            let mut delta = 0.0;
            if previous_pending && config.sampler == Sampler::Ahead {
                let last = z[at - 1];
                let before = counts.factors(*token, last);
                counts.add(tokens[at - 1], last, 1.0);
                let after = counts.factors(*token, last);
                delta = (after.0 - before.0) * before.1 + after.0 * (after.1 - before.1);
            }
            z[at] = draw_dense(&weights, delta, rng.unit_f32()).unwrap_or_else(|| z[at - 1]);
            if tokens.get(at + 1).is_none_or(|next| next.0 != token.0) {
                counts.add(*token, z[at], 1.0);
            }
        }
    }
    z.iter().map(|k| *k as u16).collect()
}

#[test]
fn one_lane_matches_scalar_reference_bitwise() {
    let rows = synthetic_corpus(40, 60, 1);
    for topics in [1, 2, 5, 16, 17, 20, 40, 100, 112, 130, 200] {
        for sampler in [Sampler::Ahead, Sampler::Dense] {
            let config = config(topics, sampler);
            let mut serial = Serial::<Lda>::new(&config, data(&rows, 60, 1), 1, 1, 7).unwrap();
            (0..5).for_each(|_| serial.epoch().unwrap());
            let topics_drawn = &serial.locals[0].cells[0].topics;
            assert_eq!(
                *topics_drawn,
                reference_gibbs(&rows, 60, &config, 7, 5),
                "{topics} topics, {sampler:?}"
            );
        }
    }
}

#[test]
fn all_instruction_sets_are_bitwise_identical() {
    let rows = synthetic_corpus(60, 80, 2);
    for sampler in [Sampler::Ahead, Sampler::Dense, Sampler::Sparse, Sampler::Mh] {
        for topics in [1, 3, 17, 20, 36, 64, 100, 128, 300] {
            let run = |isa| {
                let config = config(topics, sampler);
                let mut serial = Serial::<Lda>::new(&config, data(&rows, 80, 2), 1, 1, 3).unwrap();
                serial.algorithm.isa = isa;
                (0..4).for_each(|_| serial.epoch().unwrap());
                serial.locals.into_iter().map(|local| local.cells[0].topics.clone()).collect::<Vec<_>>()
            };
            for isa in Isa::available() {
                assert_eq!(run(isa), run(Isa::Portable), "{isa:?}, {sampler:?}, {topics} topics");
            }
        }
    }
}
