mod plain;
mod posterior;

use super::*;
use crate::testing::at;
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
    match Lda::new(config, &at(&data.shape)) {
        Err(Error::Usage(message)) => message,
        other => panic!("expected a usage error, got {other:?}"),
    }
}

/// Asserts that the tables hold exactly the counts of the assignments.
fn assert_conserved(serial: &Serial<Lda>, topics: usize) {
    let counts = serial.params.table::<i32>(WORD_TOPIC);
    let mut expected = vec![vec![0; topics]; counts.rows()];
    for (block, local) in serial.blocks().iter().zip(&serial.locals) {
        let documents = documents(block).unwrap();
        let mut assigned = local.cells[0].topics.iter();
        for (word, count) in documents.words.iter().zip(&documents.counts) {
            assigned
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
            assert_conserved(&serial, topics);
            (0..3).for_each(|_| serial.epoch().unwrap());
            assert_conserved(&serial, topics);
        }
    }
}

/// The expected values are `lda._lda._loglikelihood(nzw, ndz, nz, nd, alpha, eta)` of the Python package
/// `lda` 3.0.2, with the counts of these documents and topics (`nzw` in Fortran order, all `numpy.intc`).
#[test]
fn joint_log_likelihood_matches_python_lda_package() {
    let rows = [vec![(0, 2), (1, 1), (3, 1)], vec![(1, 1), (2, 3), (4, 1)], vec![], vec![(0, 1), (4, 2)]];
    let topics = [0, 1, 0, 2, 2, 2, 0, 1, 1, 0, 1, 1];
    for (alpha, beta, golden) in [(0.1, 0.01, -59.229_991_137_379_28), (0.5, 0.2, -39.448_922_103_583_7)] {
        let config = Config { alpha, beta, ..config(3, Sampler::Auto) };
        let metrics = fixed_metrics(data(&rows, 5, 1), &config, &topics);
        let value = metric(&metrics, "train_loglik");
        assert!((value - golden).abs() < 1e-9, "{value} is not {golden}");
        assert_eq!(metric(&metrics, "train_loglik_per_token"), value / 12.0);
    }
}

/// Returns the metrics of a model whose tokens are assigned to `topics`.
fn fixed_metrics(data: Data, config: &Config, topics: &[u16]) -> Vec<(&'static str, f64)> {
    let mut serial = Serial::<Lda>::new(config, data, 1, 1, 1).unwrap();
    for (table, replica) in serial.algorithm.plan().tables.into_iter().zip(&mut serial.params.replicas) {
        *replica = dunlin::table::Replica::new(table, false);
    }
    serial.locals[0].cells[0].topics = topics.to_vec();
    let (block, local) = (&serial.blocks()[0].clone(), &serial.locals[0]);
    serial.algorithm.count(documents(block).unwrap(), &local.cells[0], &mut serial.params);
    serial.metrics(None)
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
        assert_eq!(stop_reason(model, 5, 0.01), (dunlin::run::event::EPOCHS_USED_UP.into(), 5), "{model}");
    }
}

#[test]
fn the_sampler_is_chosen_by_topics_and_documents() {
    let sampler = |topics, length: usize, sampler| {
        let mut data = data(&synthetic_corpus(10, 20, 1), 20, 1);
        data.shape.samples = 10 * length;
        Lda::new(&config(topics, sampler), &at(&data.shape)).unwrap().0.sampler()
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
fn test_documents_are_completed_and_predicted() {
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
