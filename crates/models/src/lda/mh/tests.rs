//! Tests of the Metropolis-Hastings sampler against the exact posterior, and of its data structures.

use super::super::{Config, Lda, Sampler};
use super::counts::NO_TOPIC;
use super::*;
use dunlin::algorithm::serial::Serial;
use dunlin::data::{Block, Contents, Data, Kind, Names, Shape};
use dunlin::rng::stream;
use libm::lgamma;

/// A document as a list of (word, count).
type Row<'a> = &'a [(u32, u32)];

fn documents(rows: &[Row]) -> Documents {
    let mut documents = Documents { offsets: vec![0], ..Documents::default() };
    for row in rows {
        documents.words.extend(row.iter().map(|(word, _)| word));
        documents.counts.extend(row.iter().map(|(_, count)| count));
        documents.offsets.push(documents.words.len() as u32);
    }
    documents
}

/// Builds one block per list of rows.
fn data(blocks: &[&[Row]], words: usize) -> Data {
    let rows: Vec<Row> = blocks.concat();
    let shape = Shape {
        kind: Kind::Documents,
        rows: rows.len(),
        columns: words,
        entries: rows.iter().map(|row| row.len()).sum(),
        samples: rows.concat().iter().map(|(_, count)| *count as usize).sum(),
        classes: Vec::new(),
        mean_target: 0.0,
        min_target: 0.0,
        max_target: 0.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    let mut first_row = 0;
    let block = |(id, rows): (usize, &&[Row])| {
        let contents = Contents::Documents(documents(rows));
        let block = Block { id: id as u32, first_row, end_row: first_row + rows.len(), contents };
        first_row += rows.len();
        block
    };
    Data { shape, names: Names::default(), blocks: blocks.iter().enumerate().map(block).collect() }
}

/// Returns log p(w, z) for the assignments `topics`, up to a constant.
fn log_joint(rows: &[Row], words: usize, config: &Config, topics: &[u16]) -> f64 {
    let (alpha, beta, k) = (config.alpha, config.beta, config.topics);
    let (mut word_topic_counts, mut token, mut sum) = (vec![vec![0.0; k]; words], 0, 0.0);
    for row in rows {
        let mut document_counts = vec![0.0; k];
        for (word, count) in *row {
            for _ in 0..*count {
                document_counts[usize::from(topics[token])] += 1.0;
                word_topic_counts[*word as usize][usize::from(topics[token])] += 1.0;
                token += 1;
            }
        }
        sum += document_counts.iter().map(|count| lgamma(count + alpha)).sum::<f64>();
    }
    for topic in 0..k {
        sum += word_topic_counts.iter().map(|row| lgamma(row[topic] + beta)).sum::<f64>();
        let total: f64 = word_topic_counts.iter().map(|row| row[topic]).sum();
        sum -= lgamma(total + words as f64 * beta);
    }
    sum
}

/// Returns the posterior probability of every assignment of topics to tokens. The digits of an assignment's
/// index in base `config.topics` are the tokens' topics, least significant first.
fn posterior(rows: &[Row], words: usize, config: &Config) -> Vec<f64> {
    let tokens: u32 = rows.concat().iter().map(|(_, count)| *count).sum();
    let states = config.topics.pow(tokens);
    let topics =
        |state| (0..tokens).map(move |token| (state / config.topics.pow(token) % config.topics) as u16);
    let weight = |state| log_joint(rows, words, config, &topics(state).collect::<Vec<u16>>()).exp();
    let weights: Vec<f64> = (0..states).map(weight).collect();
    let total: f64 = weights.iter().sum();
    weights.into_iter().map(|weight| weight / total).collect()
}

/// Asserts that each assignment's frequency is within five standard errors of its posterior. The errors are
/// estimated from 100 batch means, because consecutive sweeps are correlated.
fn assert_frequencies_match_posterior(blocks: &[&[Row]], words: usize, config: &Config) {
    let (seed, batches, sweeps) = (3, 100, dunlin::rng::cases(800, 2_500) as u32);
    let exact = posterior(&blocks.concat(), words, config);
    let mut serial = Serial::<Lda>::new(config, data(blocks, words), 1, 1, seed).unwrap();
    (0..50).for_each(|_| serial.epoch().unwrap());
    let (mut means, mut squares) = (vec![0.0; exact.len()], vec![0.0; exact.len()]);
    for _ in 0..batches {
        let mut frequencies = vec![0.0; exact.len()];
        for _ in 0..sweeps {
            serial.epoch().unwrap();
            let topics = serial.locals.iter().flat_map(|local| &local.cells[0].topics);
            let (state, _) = topics.fold((0, 1), |(state, radix_power), topic| {
                (state + radix_power * usize::from(*topic), radix_power * config.topics)
            });
            frequencies[state] += 1.0 / f64::from(sweeps);
        }
        for (state, frequencies) in frequencies.into_iter().enumerate() {
            means[state] += frequencies / f64::from(batches);
            squares[state] += frequencies * frequencies / f64::from(batches);
        }
    }
    for (state, expected) in exact.into_iter().enumerate() {
        let variance = (squares[state] - means[state] * means[state]) / f64::from(batches - 1);
        // Batch means can underestimate a rare assignment's variance, so use at least that of independent
        // samples.
        let error = variance.max(expected / f64::from(batches * sweeps)).sqrt();
        let z_score = (means[state] - expected) / error;
        assert!(
            z_score.abs() < 5.0,
            "seed {seed}, state {state}: frequency {}, expected {expected}, z-score {z_score:.2}",
            means[state]
        );
    }
}

fn config(topics: usize, alpha: f64, beta: f64) -> Config {
    Config { topics, alpha, beta, sampler: Sampler::Mh, ..Config::default() }
}

#[test]
fn three_topic_frequencies_match_posterior() {
    let block: &[Row] = &[&[(0, 2), (1, 1)], &[(1, 1), (2, 1)], &[(0, 1)]];
    assert_frequencies_match_posterior(&[block], 3, &config(3, 0.5, 0.3));
}

/// With two blocks, a word's counts within a block differ from those in the table.
#[test]
fn two_block_frequencies_match_posterior() {
    let blocks: [&[Row]; 2] = [&[&[(0, 2), (1, 1)], &[(0, 1), (1, 1)]], &[&[(0, 1), (1, 2)]]];
    assert_frequencies_match_posterior(&blocks, 2, &config(2, 0.4, 0.6));
}

#[test]
fn hashed_counts_match_reference_for_any_length() {
    for topics in [1u16, 5, 900, 65_535] {
        let lengths = [40, 0, 1, 1600, 65_540];
        let mut rng = stream(5, "counts-test", &[u64::from(topics)]);
        let mut assignments: Vec<u16> = (0..67_181).map(|_| rng.below(usize::from(topics)) as u16).collect();
        let mut counts = Counts::new(&lengths, &assignments, usize::from(topics));
        let mut start = 0;
        for (document, length) in lengths.into_iter().enumerate() {
            let span = counts.spans[document];
            assert_eq!((span.start as usize, span.length as usize), (start, length));
            // Move each token once, as a sweep does.
            for topic in assignments[start..start + length].iter_mut().take(1600) {
                counts.decrement(span, *topic);
                *topic = rng.below(usize::from(topics)) as u16;
                counts.increment(span, *topic);
            }
            let mut expected = vec![0; usize::from(topics)];
            let document_topics = &assignments[start..start + length];
            document_topics.iter().for_each(|topic| expected[usize::from(*topic)] += 1);
            let actual: Vec<u32> = (0..topics).map(|topic| counts.get(span, topic)).collect();
            assert_eq!(actual, expected, "seed 5, document {document}, {topics} topics");
            start += length;
        }
    }
}

#[test]
fn proposals_follow_token_and_topic_weights() {
    let mut rng = stream(6, "source-test", &[]);
    for (other_tokens, current, weight) in [(0, 0, 0.1f32), (1, 1, 0.5), (7, 3, 2.0), (9, 0, 0.001)] {
        let distribution = plan::ProposalDistribution::new(weight, 5);
        let (mut token_frequencies, mut topics, draws) =
            (vec![0.0; other_tokens as usize + 1], [0.0; 5], 100_000);
        for _ in 0..draws {
            match distribution.draw((rng.next() >> 32) as u32, other_tokens, current) {
                (index, NO_TOPIC) => token_frequencies[index as usize] += 1.0 / f64::from(draws),
                (_, topic) => topics[usize::from(topic)] += 1.0 / f64::from(draws),
            }
        }
        let total_weight = f64::from(other_tokens) + 5.0 * f64::from(weight);
        let is_close = |frequency: f64, weight: f64| (frequency - weight / total_weight).abs() < 0.008;
        for (index, frequency) in token_frequencies.iter().enumerate() {
            let weight = f64::from(u8::from(index != current as usize));
            assert!(
                is_close(*frequency, weight),
                "seed 6, {other_tokens} others, index {index}: {frequency}"
            );
        }
        assert!(topics.iter().all(|frequency| is_close(*frequency, f64::from(weight))), "seed 6: {topics:?}");
    }
}

#[test]
fn order_groups_all_tokens_by_word() {
    let documents = documents(&[&[(0, 2), (2, 3)], &[(2, 1)], &[(0, 1), (1, 1), (2, 2)]]);
    // Other cells have two tokens of the first document.
    let order = TokensByWord::new(&documents, &[0, 7, 8]);
    let runs: Vec<(u32, u32, u32)> = order.runs.iter().map(|run| (run.word, run.first, run.end)).collect();
    assert_eq!(runs, [(0, 0, 3), (1, 3, 4), (2, 4, 10)]);
    let tokens: Vec<u32> = order.tokens.iter().map(|token| token.index).collect();
    assert_eq!(tokens, [0, 1, 8, 9, 2, 3, 4, 7, 10, 11]);
    assert!(order.has_len(10) && !order.has_len(0));
}

/// State that is omitted from checkpoints does not affect the result.
#[test]
fn serialized_state_resumes_bitwise_identically() {
    let blocks: [&[Row]; 2] = [&[&[(0, 9), (1, 4), (3, 7)], &[(0, 5), (2, 8)]], &[&[(0, 6), (1, 7), (2, 3)]]];
    let run = |round_trip: bool| {
        let mut serial = Serial::<Lda>::new(&config(40, 0.1, 0.01), data(&blocks, 4), 1, 1, 5).unwrap();
        for epoch in 0..6 {
            for local in serial.locals.iter_mut().filter(|_| round_trip && epoch == 3) {
                *local = serde_json::from_value(serde_json::to_value(&*local).unwrap()).unwrap();
            }
            serial.epoch().unwrap();
        }
        serial.locals.into_iter().map(|local| local.cells[0].topics.clone()).collect::<Vec<_>>()
    };
    assert_eq!(run(true), run(false));
}
