//! Tests of the samplers against a scalar reference and the exact posterior, and of training end to end.

use super::*;
use crate::testing::context;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::comm::Cluster;
use dunlin::rng::cases;
use dunlin::rng::stream;
use dunlin::strategy::StrategySpec;
use dunlin::train::Source;

/// Documents as (word, count) lists.
pub(crate) type Rows = Vec<Vec<(u32, u32)>>;

/// Splits documents, given as (word, count) lists, into `blocks` blocks.
pub(crate) fn data(rows: &[Vec<(u32, u32)>], words: usize, blocks: usize) -> Data {
    let make_block = |id: usize| {
        let range = rows.len() * id / blocks..rows.len() * (id + 1) / blocks;
        let mut documents = Documents { offsets: vec![0], ..Documents::default() };
        for (word, count) in rows[range.clone()]
            .iter()
            .flat_map(|row| row.iter().map(Some).chain([None]))
            .map(|e| *e.unwrap_or(&(0, 0)))
        {
            if count == 0 {
                documents.offsets.push(documents.words.len() as u32);
            } else {
                documents.words.push(word);
                documents.counts.push(count);
            }
        }
        let contents = Contents::Documents(documents);
        Block { id: id as u32, first_row: range.start, end_row: range.end, contents }
    };
    let shape = Shape {
        kind: Kind::Documents,
        rows: rows.len(),
        columns: words,
        entries: rows.iter().map(Vec::len).sum(),
        samples: rows.iter().flatten().map(|(_, count)| *count as usize).sum(),
        classes: Vec::new(),
        mean_target: 0.0,
        min_target: 0.0,
        max_target: 0.0,
        mean_square: 0.0,
        total_weight: 0.0,
    };
    Data { shape, names: Names::default(), blocks: (0..blocks).map(make_block).collect() }
}

/// Generates documents of up to 40 tokens from a few themes of adjacent word IDs. One document is empty.
pub(crate) fn synthetic_corpus(documents: usize, words: usize, seed: u64) -> Rows {
    let mut rng = stream(seed, "lda-test-corpus", &[]);
    let mut rows = Vec::new();
    for document in 0..documents {
        let mut counts = vec![0; words];
        for _ in 0..if document == 3 { 0 } else { 5 + rng.below(36) } {
            let theme = (document + rng.below(2)) % 5;
            counts[(theme * words / 5 + rng.below(words / 5) * rng.below(2)) % words] += 1;
        }
        let row = counts.iter().enumerate().filter(|(_, count)| **count > 0);
        rows.push(row.map(|(word, count)| (word as u32, *count)).collect());
    }
    rows
}

fn config(topics: usize, sampler: Sampler) -> Config {
    Config { topics, sampler, ..Config::default() }
}

pub(crate) fn metric(metrics: &[(&'static str, f64)], name: &str) -> f64 {
    metrics.iter().find(|(key, _)| *key == name).map(|(_, value)| *value).unwrap_or(f64::NAN)
}

fn usage_error(config: &Config, data: &Data) -> String {
    match Lda::new(config, &context(&data.shape)) {
        Err(Error::Usage(message)) => message,
        other => panic!("expected a usage error, got {other:?}"),
    }
}

/// Asserts that the tables hold exactly the counts of the assignments.
fn assert_counts_match_assignments(serial: &Serial<Lda>, topics: usize) {
    let counts = serial.params.table::<i32>(WORD_TOPIC);
    let mut expected = vec![vec![0; topics]; counts.rows()];
    for (block, local) in serial.blocks().iter().zip(&serial.locals) {
        let documents = documents(block).unwrap();
        let mut assignments = local.cells[0].topics.iter();
        for (word, count) in documents.words.iter().zip(&documents.counts) {
            assignments
                .by_ref()
                .take(*count as usize)
                .for_each(|k| expected[*word as usize][usize::from(*k)] += 1);
        }
    }
    for (word, expected) in expected.iter().enumerate() {
        assert_eq!(counts.row(word), expected, "word {word}");
        assert!(counts.padded(word)[topics..].iter().all(|padding| *padding == 0));
    }
    let sums = |k: usize| expected.iter().map(|row| row[k]).sum::<i32>();
    assert_eq!(serial.params.table::<i32>(TOTALS).row(0), (0..topics).map(sums).collect::<Vec<i32>>());
}

#[test]
fn counts_are_conserved_on_any_number_of_lanes() {
    let rows = synthetic_corpus(80, 60, 4);
    for sampler in [Sampler::Ahead, Sampler::Dense, Sampler::Sparse, Sampler::Mh] {
        for (topics, lanes, clocks) in [(7, 1, 1), (24, 2, 2), (100, 4, 1), (150, 3, 2)] {
            let serial = Serial::<Lda>::new(&config(topics, sampler), data(&rows, 60, 8), lanes, clocks, 5);
            let mut serial = serial.unwrap();
            assert_counts_match_assignments(&serial, topics);
            (0..3).for_each(|_| serial.epoch().unwrap());
            assert_counts_match_assignments(&serial, topics);
        }
    }
}

/// The expected values are `lda._lda._loglikelihood(nzw, ndz, nz, nd, alpha, eta)` of the Python package
/// `lda` 3.0.2, with the counts of these documents and topics (`nzw` in Fortran order, all `numpy.intc`).
#[test]
fn joint_log_likelihood_matches_python_lda_package() {
    let rows = [vec![(0, 2), (1, 1), (3, 1)], vec![(1, 1), (2, 3), (4, 1)], vec![], vec![(0, 1), (4, 2)]];
    let topics = [0, 1, 0, 2, 2, 2, 0, 1, 1, 0, 1, 1];
    for (alpha, beta, expected) in [(0.1, 0.01, -59.229_991_137_379_28), (0.5, 0.2, -39.448_922_103_583_7)] {
        let config = Config { alpha, beta, ..config(3, Sampler::Auto) };
        let metrics = metrics_for_assignments(data(&rows, 5, 1), &config, &topics);
        let value = metric(&metrics, "train_loglik");
        assert!((value - expected).abs() < 1e-9, "{value} is not {expected}");
        assert_eq!(metric(&metrics, "train_loglik_per_token"), value / 12.0);
    }
}

/// Returns the metrics of a model whose tokens are assigned to `topics`.
fn metrics_for_assignments(data: Data, config: &Config, topics: &[u16]) -> Vec<(&'static str, f64)> {
    let mut serial = Serial::<Lda>::new(config, data, 1, 1, 1).unwrap();
    for (table, replica) in serial.algorithm.plan().tables.into_iter().zip(&mut serial.params.replicas) {
        *replica = dunlin::table::Replica::new(table, false);
    }
    serial.locals[0].cells[0].topics = topics.to_vec();
    let (block, local) = (&serial.blocks()[0].clone(), &serial.locals[0]);
    serial.algorithm.add_counts(documents(block).unwrap(), &local.cells[0], &mut serial.params);
    serial.metrics(None)
}

#[test]
fn document_likelihood_does_not_depend_on_cached_counts() {
    let data = data(&synthetic_corpus(20, 30, 1), 30, 1);
    let model = |sampler| Lda::new(&config(21, sampler), &crate::testing::context(&data.shape)).unwrap().0;
    let cell = |topics: &[u16], lengths: &[u32]| Cell {
        topics: topics.to_vec(),
        lengths: lengths.to_vec(),
        ..Cell::default()
    };
    // The documents have the topics [20, 3, 20], [] and [0, 17].
    let cells = vec![cell(&[20, 3, 0], &[2, 0, 1]), cell(&[20, 17], &[1, 0, 1])];
    let mut local = Assignments { cells, ..Assignments::default() };
    let expected = (0.1f64 * 0.1 * 1.1 / (2.1 * 3.1 * 4.1) * 0.1 * 0.1 / (2.1 * 3.1)).ln();
    let uncached = model(Sampler::Ahead).documents_loglik(&local);
    for actual in [uncached, model(Sampler::Sparse).documents_loglik(&local)] {
        assert!((actual - expected).abs() < 1e-12, "{actual} instead of {expected}");
    }
    local.cache_document_counts(21, Sampler::Ahead);
    assert_eq!(model(Sampler::Ahead).documents_loglik(&local), uncached);
}

#[test]
fn run_stops_at_plateau_or_reports_epoch_limit() {
    let stop_reason = |model: &str, epochs: usize, least_gain: f64| {
        let source = Source::new(data(&synthetic_corpus(90, 60, 4), 60, 6), None);
        let mut run = crate::run(model, "documents").expect("known");
        run.settings["topics"] = 5.into();
        run.settings["least_gain"] = least_gain.into();
        run.stop.epochs = epochs;
        let outcome = crate::train(&Cluster::Threads(1), &run, &source).expect("trained");
        (outcome.reason, outcome.epochs)
    };
    let (reason, epochs) = stop_reason("lda", 500, 0.01);
    assert!(reason == "converged" && epochs < 400, "{reason} after {epochs} epochs");
    assert_eq!(stop_reason("lda", epochs + 5, 0.0), ("epochs".into(), epochs + 5));
    for model in ["lda", "lda-vb"] {
        assert_eq!(
            stop_reason(model, 5, 0.01),
            (dunlin::run::event::EPOCH_LIMIT_REACHED.into(), 5),
            "{model}"
        );
    }
}

#[test]
fn the_sampler_is_chosen_by_topics_and_documents() {
    let sampler = |topics, length: usize, sampler| {
        let mut data = data(&synthetic_corpus(10, 20, 1), 20, 1);
        data.shape.samples = 10 * length;
        Lda::new(&config(topics, sampler), &context(&data.shape)).unwrap().0.sampler()
    };
    assert_eq!(sampler(128, 5, Sampler::Auto), Sampler::Ahead);
    assert_eq!(sampler(200, 50, Sampler::Auto), Sampler::Sparse);
    assert_eq!(sampler(200, 1000, Sampler::Auto), Sampler::Ahead);
    assert_eq!(sampler(128, 1000, Sampler::ByTopics), Sampler::Dense);
    assert_eq!(sampler(200, 1000, Sampler::ByTopics), Sampler::Sparse);
    assert_eq!(sampler(1000, 9000, Sampler::Auto), Sampler::Sparse);
    assert_eq!(sampler(30_000, 50, Sampler::Auto), Sampler::Mh);
}

#[test]
fn settings_are_checked() {
    let data = data(&synthetic_corpus(10, 20, 1), 20, 1);
    let error =
        |topics, alpha, beta| usage_error(&Config { topics, alpha, beta, ..Config::default() }, &data);
    assert_eq!(error(0, 0.1, 0.01), "topics = 0; expected 1 to 65535");
    assert_eq!(error(65_536, 0.1, 0.01), "topics = 65536; expected 1 to 65535");
    assert_eq!(error(10, 0.0, 0.01), "alpha = 0; expected 1e-9 to 1e9");
    assert_eq!(error(10, 0.1, f64::NAN), "beta = NaN; expected 1e-9 to 1e9");
    let mut other = data.clone();
    other.shape.kind = Kind::Ratings;
    assert!(usage_error(&Config::default(), &other).contains("got Ratings data"));
    let unknown = serde_json::from_str::<Config>(r#"{"topic": 5}"#).unwrap_err().to_string();
    assert!(unknown.contains("unknown field `topic`"), "{unknown}");
    let parsed: Config = serde_json::from_str(r#"{"topics": 5, "sampler": "sparse"}"#).unwrap();
    assert_eq!(parsed, config(5, Sampler::Sparse));
}

#[test]
fn a_word_outside_the_vocabulary_is_an_error() {
    let mut data = data(&synthetic_corpus(10, 20, 1), 20, 1);
    data.shape.columns = 19;
    let Contents::Documents(documents) = &mut data.blocks[0].contents else { panic!("documents") };
    documents.words[0] = 19;
    let error = Serial::<Lda>::new(&config(3, Sampler::Auto), data, 1, 1, 1).unwrap_err().to_string();
    assert_eq!(error, "block 0: word ID 19 is out of range; expected 0 to 18");
}

#[test]
fn test_documents_get_held_out_likelihood_and_topic_proportions() {
    let rows = synthetic_corpus(200, 50, 6);
    let (train, mut test) = (data(&rows[..150], 50, 2), data(&rows[150..], 50, 1));
    let mut serial = Serial::<Lda>::new(&config(5, Sampler::Auto), train, 1, 1, 2).unwrap();
    let before = metric(&serial.metrics(Some(&test)), "heldout_loglik_per_token");
    (0..50).for_each(|_| serial.epoch().unwrap());
    let after = metric(&serial.metrics(Some(&test)), "heldout_loglik_per_token");
    // Uniform words would give -ln 50 = -3.9.
    assert!(after > before + 0.3 && after < -1.0, "{before} to {after}");
    let Contents::Documents(documents) = &mut test.blocks[0].contents else { panic!("documents") };
    documents.words[0] = dunlin::data::UNKNOWN;
    let mut predicted_rows = 0;
    let predicted = serial.algorithm.predict(&test.blocks[0], &serial.params, &mut |row, theta| {
        assert_eq!((row, theta.len()), (predicted_rows, 5));
        assert!((theta.iter().sum::<f32>() - 1.0).abs() < 1e-5);
        predicted_rows += 1;
    });
    predicted.unwrap();
    assert_eq!(predicted_rows, 50);
    assert!(metric(&serial.metrics(Some(&test)), "heldout_loglik_per_token").is_finite());
    // Without held-out tokens, no held-out metric is reported.
    let empty = serial.metrics(Some(&data(&[vec![], vec![]], 50, 1)));
    assert!(empty.iter().all(|(name, _)| !name.starts_with("heldout")), "{empty:?}");
}

#[test]
fn top_words_are_the_most_frequent_ones() {
    let rows = [vec![(0, 3), (1, 1), (2, 1)]];
    let mut serial = Serial::<Lda>::new(&config(2, Sampler::Auto), data(&rows, 3, 1), 1, 1, 1).unwrap();
    let [mut counts] = serial.params.tables_mut::<i32, 1>([WORD_TOPIC]);
    for (word, row) in [[3, 0], [1, 1], [1, 2]].into_iter().enumerate() {
        counts.row_mut(word).copy_from_slice(&row);
    }
    let names = Names { rows: vec![], columns: vec!["tea".into(), "cup".into()], ..Names::default() };
    assert_eq!(top_words(&serial.params, &names, 2), [vec!["tea", "cup"], vec!["2", "cup"]]);
}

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
    /// The document-topic counts n_dk.
    document_topic: Vec<Vec<f32>>,
    /// The word-topic counts n_wk.
    word_topic: Vec<Vec<f32>>,
    /// The topic totals n_k.
    topic_totals: Vec<f32>,
    alpha: f32,
    beta: f32,
    beta_sum: f32,
}

impl Counts {
    fn add(&mut self, (document, word): (usize, usize), topic: usize, delta: f32) {
        self.document_topic[document][topic] += delta;
        self.word_topic[word][topic] += delta;
        self.topic_totals[topic] += delta;
    }

    /// Returns the document and word factors of a topic's weight.
    fn factors(&self, (document, word): (usize, usize), topic: usize) -> (f32, f32) {
        let factor = (self.document_topic[document][topic] + self.alpha)
            * (1.0 / (self.topic_totals[topic] + self.beta_sum));
        (factor, self.word_topic[word][topic] + self.beta)
    }
}

/// Returns the document and word of each token.
fn document_word_pairs(rows: &[Vec<(u32, u32)>]) -> Vec<(usize, usize)> {
    rows.iter()
        .enumerate()
        .flat_map(|(d, row)| row.iter().flat_map(move |(w, n)| (0..*n).map(move |_| (d, *w as usize))))
        .collect()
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
        document_topic: vec![vec![0.0; topics]; rows.len()],
        word_topic: vec![vec![0.0; topics]; words],
        topic_totals: vec![0.0; topics],
        alpha: config.alpha as f32,
        beta: config.beta as f32,
        beta_sum: (words as f64 * config.beta) as f32,
    };
    let tokens = document_word_pairs(rows);
    let mut rng = stream(seed, "lda-init", &[0, 0]);
    let mut z: Vec<usize> = tokens.iter().map(|_| rng.below(topics)).collect();
    tokens.iter().zip(&z).for_each(|(token, k)| counts.add(*token, *k, 1.0));
    for sweep in 0..sweeps {
        let mut rng = stream(seed, "lda-sweep", &[0, sweep]);
        for (index, token) in tokens.iter().enumerate() {
            let previous_pending = index > 0 && tokens[index - 1].0 == token.0;
            if previous_pending && config.sampler == Sampler::Dense {
                counts.add(tokens[index - 1], z[index - 1], 1.0);
            }
            counts.add(*token, z[index], -1.0);
            let factors = (0..topics).map(|k| counts.factors(*token, k));
            let weights: Vec<f32> =
                factors.map(|(document_factor, word_factor)| document_factor * word_factor).collect();
            let mut delta = 0.0;
            if previous_pending && config.sampler == Sampler::Ahead {
                let last = z[index - 1];
                let before = counts.factors(*token, last);
                counts.add(tokens[index - 1], last, 1.0);
                let after = counts.factors(*token, last);
                delta = (after.0 - before.0) * before.1 + after.0 * (after.1 - before.1);
            }
            z[index] = draw_dense(&weights, delta, rng.unit_f32()).unwrap_or_else(|| z[index - 1]);
            if tokens.get(index + 1).is_none_or(|next| next.0 != token.0) {
                counts.add(*token, z[index], 1.0);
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
    for sampler in [Sampler::Auto, Sampler::Ahead, Sampler::Dense, Sampler::Sparse, Sampler::Mh] {
        for topics in [1, 3, 17, 20, 36, 64, 100, 128, 300] {
            let run = |isa| {
                let config = config(topics, sampler);
                let mut serial = Serial::<Lda>::new(&config, data(&rows, 80, 2), 1, 1, 3).unwrap();
                serial.algorithm.isa = isa;
                serial.algorithm.is_overrelaxed = sampler == Sampler::Auto;
                (0..4).for_each(|_| serial.epoch().unwrap());
                serial.locals.into_iter().map(|local| local.cells[0].topics.clone()).collect::<Vec<_>>()
            };
            for isa in Isa::available() {
                assert_eq!(run(isa), run(Isa::Portable), "{isa:?}, {sampler:?}, {topics} topics");
            }
        }
    }
}

/// Returns the total variation distance between the frequencies of the states in 60,000 sweeps and their probabilities.
/// The corpus has two words, and a state z assigns a topic to each of its tokens:
///
/// ```text
/// p(z) ∝ Π_k [ Π_d Γ(n_dk + α) · Π_w Γ(n_wk + β) / Γ(n_k + Vβ) ]
/// ```
fn distance_from_posterior(rows: &[Vec<(u32, u32)>], config: &Config, is_overrelaxed: bool) -> f64 {
    let (&Config { topics, alpha, beta, .. }, sweeps) = (config, 60_000u32);
    let tokens = document_word_pairs(rows);
    let states = topics.pow(tokens.len() as u32);
    let mut serial = Serial::<Lda>::new(config, data(rows, 2, 1), 1, 1, 5).unwrap();
    serial.algorithm.is_overrelaxed = is_overrelaxed;
    let mut state_counts = vec![0u32; states];
    for _ in 0..sweeps {
        serial.epoch().unwrap();
        let assignments = serial.locals[0].cells[0].topics.iter().rev();
        state_counts[assignments.fold(0, |state, k| topics * state + usize::from(*k))] += 1;
    }
    let probability = |state: usize| {
        let (mut n_kd, mut n_kw) = (vec![vec![0.0; rows.len()]; topics], vec![[0.0; 2]; topics]);
        for (token, (d, w)) in tokens.iter().enumerate() {
            let k = state / topics.pow(token as u32) % topics;
            n_kd[k][*d] += 1.0;
            n_kw[k][*w] += 1.0;
        }
        let documents: f64 = n_kd.iter().flatten().map(|n| libm::lgamma(n + alpha)).sum();
        let words: f64 = n_kw.iter().flatten().map(|n| libm::lgamma(n + beta)).sum();
        let totals: f64 = n_kw.iter().map(|n| libm::lgamma(n[0] + n[1] + 2.0 * beta)).sum();
        (documents + words - totals).exp()
    };
    let normalizer: f64 = (0..states).map(probability).sum();
    let deviation = |state: usize| {
        (f64::from(state_counts[state]) / f64::from(sweeps) - probability(state) / normalizer).abs()
    };
    (0..states).map(deviation).sum::<f64>() / 2.0
}

/// Five tokens and three topics give 243 states, few enough to enumerate. With a large α, an extra token
/// lowers a topic's weight, which exercises the fallback path of `ahead`.
#[test]
fn every_state_is_as_frequent_as_its_probability() {
    let rows = [vec![(0, 2), (1, 1)], vec![(0, 1), (1, 1)]];
    for (sampler, alpha) in [
        (Sampler::Ahead, 0.3),
        (Sampler::Sparse, 0.3),
        (Sampler::Mh, 0.3),
        (Sampler::Ahead, 3.0),
        (Sampler::Dense, 0.3),
    ]
    .into_iter()
    .take(cases(3, 5))
    {
        let distance =
            distance_from_posterior(&rows, &Config { alpha, beta: 0.2, ..config(3, sampler) }, false);
        // Independent samples would have a distance of about 0.025.
        assert!(distance < 0.04, "{sampler:?}, alpha {alpha}: {distance}");
    }
}

/// With 19 topics, three SIMD lanes hold two topics each.
#[test]
fn overrelaxation_preserves_the_posterior() {
    let (five_tokens, two_tokens) = (vec![vec![(0, 2), (1, 1)], vec![(0, 1), (1, 1)]], vec![vec![(0, 2)]]);
    for (rows, topics, alpha) in [(&five_tokens, 3, 0.3), (&five_tokens, 3, 3.0), (&two_tokens, 19, 0.1)] {
        let config = Config { alpha, beta: 0.2, ..config(topics, Sampler::Auto) };
        let distance = distance_from_posterior(rows, &config, true);
        assert!(distance < 0.04, "{topics} topics, alpha {alpha}: {distance}");
    }
}

/// Returns an overrelaxed or plain run on a corpus of 80 words, which must be large enough for full batches.
fn run_with_full_batches(rows: &Rows, config: &Config, is_overrelaxed: bool) -> Serial<Lda> {
    let mut serial = Serial::<Lda>::new(config, data(rows, 80, 2), 1, 1, 3).unwrap();
    assert!(serial.algorithm.tokens > 16 * 1024);
    serial.algorithm.is_overrelaxed = is_overrelaxed;
    serial
}

#[test]
fn batches_conserve_the_counts_and_agree_on_all_instruction_sets() {
    let mut rows = synthetic_corpus(600, 80, 2);
    rows[100] = (0..80).map(|word| (word, 1 + 3 * word / 2)).collect(); // longer than a group
    for topics in [1, 3, 20, 100, 150] {
        let run = |isa| {
            let mut serial = run_with_full_batches(&rows, &config(topics, Sampler::Ahead), true);
            serial.algorithm.isa = isa;
            (0..2).for_each(|_| serial.epoch().unwrap());
            assert_counts_match_assignments(&serial, topics);
            serial.locals.into_iter().map(|local| local.cells[0].topics.clone()).collect::<Vec<_>>()
        };
        let portable = run(Isa::Portable);
        Isa::available()
            .into_iter()
            .for_each(|isa| assert!(run(isa) == portable, "{isa:?}, {topics} topics"));
    }
}

/// The large β gives the posterior a single mode, so that both chains have the same mean.
#[test]
fn batches_reach_the_mean_likelihood_of_exact_sampling() {
    let mean_loglik = |is_overrelaxed| {
        let config = Config { alpha: 0.5, beta: 1000.0, ..config(6, Sampler::Ahead) };
        let mut serial = run_with_full_batches(&synthetic_corpus(800, 80, 2), &config, is_overrelaxed);
        let sweep = |_| {
            serial.epoch().unwrap();
            metric(&serial.metrics(None), "train_loglik_per_token")
        };
        (0..600).map(sweep).collect::<Vec<f64>>()[100..].iter().sum::<f64>() / 500.0
    };
    let (batched, exact) = (mean_loglik(true), mean_loglik(false));
    assert!((batched - exact).abs() < 0.005, "{batched} against {exact}");
}

#[test]
fn tiny_priors_turn_overrelaxation_off() {
    let data = data(&synthetic_corpus(10, 20, 1), 20, 1);
    let is_overrelaxed = |prior: f64| {
        let settings = serde_json::json!({"topics": 10, "alpha": prior, "beta": prior, "overrelax": true});
        let options: Options = serde_json::from_value(settings).unwrap();
        dunlin::algorithm::Build::build(&options, &context(&data.shape)).unwrap().0.is_overrelaxed
    };
    assert!(is_overrelaxed(0.01) && !is_overrelaxed(0.001));
}

#[test]
fn overrelaxation_saves_sweeps_unless_it_is_off_or_the_sampler_is_explicit() {
    let source = Source::new(data(&synthetic_corpus(2000, 200, 4), 200, 2), None).reusable();
    let loglik = |sampler: &str, overrelax: Option<bool>, epochs| {
        let mut run = crate::run("lda", "documents").expect("known");
        assert_eq!(run.settings["overrelax"], true);
        run.settings = serde_json::json!({"topics": 20, "sampler": sampler});
        if let Some(overrelax) = overrelax {
            run.settings["overrelax"] = overrelax.into();
        }
        run.stop.epochs = epochs;
        crate::train(&Cluster::Threads(1), &run, &source).expect("trained").metrics["train_loglik_per_token"]
    };
    let (overrelaxed, plain) = (loglik("auto", Some(true), 20), loglik("auto", Some(false), 24));
    assert!(overrelaxed > plain, "{overrelaxed} against {plain}");
    assert_eq!(loglik("ahead", Some(true), 24), plain);
    // Stored runs lack the setting.
    assert_eq!(loglik("auto", None, 24), plain);
}

/// Word 0 occurs once, in document 0, so its token comes first in both traversal orders and is sampled under
/// the same counts in every trial.
#[test]
fn gibbs_samplers_draw_from_the_conditional_distribution() {
    let mut rows = synthetic_corpus(30, 40, 8);
    rows.iter_mut().for_each(|row| row.retain(|(word, _)| *word > 0));
    rows[0].insert(0, (0, 1));
    rows[0].insert(1, (1, 9));
    let (topics, trials, seed) = (20, 20_000, 11);
    for sampler in [Sampler::Ahead, Sampler::Sparse, Sampler::Dense].into_iter().take(cases(2, 3)) {
        let config = Config { beta: 0.5, ..config(topics, sampler) };
        let mut serial = Serial::<Lda>::new(&config, data(&rows, 40, 1), 1, 1, seed).unwrap();
        let initial_state = (serial.params.replicas.clone(), serial.locals[0].cells[0].topics.clone());
        let weights = first_token_weights(&serial, &rows[0], &config);
        let mut topic_counts = vec![0.0; topics];
        for epoch in 0..trials {
            let block = &serial.blocks()[0].clone();
            let unit = Unit { epoch, clock: epoch, seed, ..Unit::single_lane(block) };
            let (params, local) = (&mut serial.params, &mut serial.locals[0]);
            serial.algorithm.step(&unit, params, local, &mut Sums::default()).unwrap();
            topic_counts[usize::from(local.cells[0].topics[0])] += 1.0;
            serial.params.replicas.clone_from(&initial_state.0);
            serial.locals[0].cells[0].topics.clone_from(&initial_state.1);
        }
        let total_weight: f64 = weights.iter().sum();
        let expected = weights.iter().map(|weight| weight / total_weight * trials as f64);
        let chi_square: f64 = topic_counts
            .iter()
            .zip(expected)
            .map(|(observed, mean)| (observed - mean) * (observed - mean) / mean)
            .sum();
        // With 19 degrees of freedom, 43.8 is exceeded with probability 0.001.
        assert!(chi_square < 43.8, "{sampler:?}, seed {seed}: {chi_square}, {topic_counts:?}");
    }
}

/// Returns the topic weights of the first token, excluding it from the counts.
fn first_token_weights(serial: &Serial<Lda>, row: &[(u32, u32)], config: &Config) -> Vec<f64> {
    let assignments = &serial.locals[0].cells[0].topics;
    let length = row.iter().map(|(_, count)| *count as usize).sum();
    let (words, totals) = (serial.params.table::<i32>(WORD_TOPIC), serial.params.table::<i32>(TOTALS));
    let weight = |k: usize| {
        let excluded = f64::from(u8::from(usize::from(assignments[0]) == k));
        let document_count =
            assignments[..length].iter().filter(|topic| usize::from(**topic) == k).count() as f64 - excluded;
        let word_count = f64::from(words.row(0)[k]) - excluded;
        let denominator = f64::from(totals.row(0)[k]) - excluded + words.rows() as f64 * config.beta;
        (document_count + config.alpha) * (word_count + config.beta) / denominator
    };
    (0..config.topics).map(weight).collect()
}

/// Reads a docword file from the shared data sets, or prints a notice and returns `None` if it is missing.
fn read_shared_corpus(path: &str) -> Option<(Rows, usize)> {
    let path = format!("{}/../../../shared/data/{path}", env!("CARGO_MANIFEST_DIR"));
    let output = std::process::Command::new("gzip").args(["-dc", &path]).output().unwrap();
    if !output.status.success() {
        eprintln!("SKIPPED: {path} cannot be read");
        return None;
    }
    let text = String::from_utf8(output.stdout).unwrap();
    let mut numbers = text.split_ascii_whitespace().map(|number| number.parse::<u32>().unwrap());
    let mut next = || numbers.next();
    let (documents, words, _) = (next()?, next()?, next()?);
    let mut rows = vec![Vec::new(); documents as usize];
    while let (Some(document), Some(word), Some(count)) = (next(), next(), next()) {
        rows[document as usize - 1].push((word - 1, count));
    }
    Some((rows, words as usize))
}

#[test]
fn reuters_likelihood_matches_python_package_on_one_two_and_four_lanes() {
    let Some((rows, words)) = read_shared_corpus("reuters-395/docword.reuters395.txt.gz") else { return };
    let config = config(20, Sampler::Auto);
    let sparse = Config { sampler: Sampler::Sparse, ..config.clone() };
    let mh = Config { sampler: Sampler::Mh, ..config.clone() };
    // The package starts token i at topic i mod 20; its published log-likelihood there is -1,051,748.
    let tokens: u32 = rows.iter().flatten().map(|(_, count)| *count).sum();
    let start: Vec<u16> = (0..tokens).map(|token| (token % 20) as u16).collect();
    let loglik = metric(&metrics_for_assignments(data(&rows, words, 1), &config, &start), "train_loglik");
    assert!((loglik + 1_051_747.546_865_064_7).abs() < 1e-4, "{loglik}");
    // A Metropolis-Hastings sweep mixes more slowly than a Gibbs sweep.
    for (config, lanes, sweeps, tolerance) in [
        (&config, 1, 100, 0.005),
        (&sparse, 1, 100, 0.005),
        (&mh, 1, 500, 0.01),
        (&config, 2, 100, 0.01),
        (&mh, 4, 500, 0.02),
    ]
    .into_iter()
    .take(cases(2, 5))
    {
        let mut serial = Serial::<Lda>::new(config, data(&rows, words, 4), lanes, 1, 1).unwrap();
        (0..sweeps).for_each(|_| serial.epoch().unwrap());
        let loglik = metric(&serial.metrics(None), "train_loglik");
        let difference = (loglik + 672_761.0) / 672_761.0;
        assert!(difference.abs() < tolerance, "{lanes} lanes, seed 1: {loglik}, off by {difference:.4}");
    }
}

/// Trains under `rotation` with three lanes.
fn train_with_rotation(config: &Config, seed: u64) -> dunlin::run::event::Outcome {
    let source = Source::new(
        data(&synthetic_corpus(90, 60, 4), 60, 6),
        Some(data(&synthetic_corpus(20, 60, 5), 60, 2)),
    );
    let run = crate::run("lda", "documents").expect("known");
    let mut run = dunlin::run::Run { lanes: 3, strategy: StrategySpec::Rotation, seed, ..run };
    run.settings = serde_json::to_value(config).expect("a value");
    run.stop.epochs = 60;
    crate::train(&Cluster::Threads(1), &run, &source).expect("trained")
}

#[test]
fn rotation_preserves_the_posterior() {
    for (topics, sampler) in
        [(20, Sampler::Ahead), (40, Sampler::Sparse), (40, Sampler::Mh)].into_iter().take(cases(1, 3))
    {
        let config = config(topics, sampler);
        let outcome = train_with_rotation(&config, 1);
        let (error, count) = outcome.report.merge_error["totals"];
        assert!(error > 0.0 && error < 0.5 * count as f64, "{error} over {count} rotations and lanes");
        // The mean log-likelihood must match single-lane training. Random variation is about 0.045 between
        // single runs, and 0.018 between means of twelve runs.
        let (mut mean, mut one_lane) = (0.0, 0.0);
        for seed in 1..=12 {
            mean += train_with_rotation(&config, seed).metrics["train_loglik_per_token"] / 12.0;
            let mut serial =
                Serial::<Lda>::new(&config, data(&synthetic_corpus(90, 60, 4), 60, 6), 1, 1, seed).unwrap();
            (0..60).for_each(|_| serial.epoch().expect("finite"));
            one_lane += metric(&serial.metrics(None), "train_loglik_per_token") / 12.0;
        }
        assert!((mean - one_lane).abs() < 0.06, "{sampler:?}: {mean}, one lane {one_lane}");
    }
}

#[test]
fn every_token_keeps_its_topic_when_a_block_is_split_or_joined() {
    let options = dunlin::data::ReadOptions::default();
    let data = dunlin::data::read("sample:documents", &options, None).unwrap();
    let (model, _) = Lda::new(&config(7, Sampler::Dense), &context(&data.shape)).unwrap();
    let by_word = |block: &Block| -> Vec<u16> {
        let Documents { words, counts, .. } = documents(block).unwrap();
        words.iter().zip(counts).flat_map(|(word, count)| vec![*word as u16 % 7; *count as usize]).collect()
    };
    let whole = &data.blocks[0];
    let lengths = document_lengths(documents(whole).unwrap());
    let cell = Cell { topics: by_word(whole), lengths, ..Cell::default() };
    let mut local = Assignments { cells: vec![cell], ..Assignments::default() };
    let split = whole.clone().cells(&[0..10, 10..10, 10..90, 90..data.shape.columns]).unwrap();
    for cells in [split.iter().collect(), vec![whole]] {
        model.adapt_local(&cells, &mut local);
        assert!(local.cells.iter().map(|cell| cell.topics.clone()).eq(cells.into_iter().map(by_word)));
    }
}
