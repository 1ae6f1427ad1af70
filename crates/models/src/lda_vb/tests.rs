//! Compares `lda-vb` with a double-precision reference and checks the properties of its bound.

use super::digamma::digamma;
use super::*;
use crate::lda::tests::{Rows, data, metric, synthetic_corpus};
use crate::testing::context;
use dunlin::Data;
use dunlin::algorithm::serial::Serial;
use dunlin::comm::Cluster;
use dunlin::data::{UNKNOWN, read};
use dunlin::placement::{block_order, share};
use dunlin::rng::cases;
use dunlin::rng::stream;
use dunlin::train::Source;
use libm::lgamma;

const SEED: u64 = 4;

fn config(topics: usize) -> Config {
    Config { topics, ..Config::default() }
}

fn full_batch_config(topics: usize) -> Config {
    Config { batch: 0, start: GammaInit::Warm, ..config(topics) }
}

fn new_run(config: &Config, data: Data, lanes: usize) -> Serial<LdaVb> {
    let (model, _) = LdaVb::new(config, &context(&data.shape)).expect("valid");
    let clocks = model.survey(lanes, 0, &mut |_, _| Ok(())).expect("survey reads no blocks");
    Serial::new(config, data, lanes, clocks, SEED).expect("valid")
}

fn lambda(run: &Serial<LdaVb>) -> Vec<Vec<f64>> {
    let table = run.params.table::<f32>(LAMBDA);
    (0..table.rows()).map(|word| table.row(word).iter().map(|value| f64::from(*value)).collect()).collect()
}

fn bound(run: &Serial<LdaVb>) -> f64 {
    metric(&run.metrics(None), "train_bound_per_token")
}

/// Returns E[log β], with shape (words, topics).
fn reference_log_beta(lambda: &[Vec<f64>]) -> Vec<Vec<f64>> {
    let topics = lambda[0].len();
    let totals: Vec<f64> = (0..topics).map(|k| lambda.iter().map(|row| row[k]).sum()).collect();
    let row = |row: &Vec<f64>| (0..topics).map(|k| digamma(row[k]) - digamma(totals[k])).collect();
    lambda.iter().map(row).collect()
}

/// Returns φ for every word of a document, and E[log θ].
fn reference_phi(row: &[(u32, u32)], gamma: &[f64], log_beta: &[Vec<f64>]) -> (Vec<Vec<f64>>, Vec<f64>) {
    let digamma_total = digamma(gamma.iter().sum());
    let theta: Vec<f64> = gamma.iter().map(|gamma| digamma(*gamma) - digamma_total).collect();
    let phi = |(word, _): &(u32, u32)| {
        let weights = log_beta[*word as usize].iter().zip(&theta).map(|(a, b)| (a + b).exp());
        let weights: Vec<f64> = weights.collect();
        let sum: f64 = weights.iter().sum();
        weights.iter().map(|value| value / sum).collect()
    };
    (row.iter().map(phi).collect(), theta)
}

/// Returns γ after all iterations, starting from ones.
fn reference_gamma(row: &[(u32, u32)], log_beta: &[Vec<f64>], config: &Config) -> Vec<f64> {
    let mut gamma = vec![1.0; config.topics];
    for _ in 0..config.e_step_rounds {
        let (phi, _) = reference_phi(row, &gamma, log_beta);
        gamma.fill(config.alpha);
        for (phi, (_, count)) in phi.iter().zip(row) {
            gamma.iter_mut().zip(phi).for_each(|(gamma, phi)| *gamma += f64::from(*count) * phi);
        }
    }
    gamma
}

/// Applies one batch in double precision.
fn reference_clock(
    rows: &[&Vec<(u32, u32)>],
    corpus_size: usize,
    lambda: &mut [Vec<f64>],
    config: &Config,
    rho: f64,
) {
    let log_beta = reference_log_beta(lambda);
    let scale = corpus_size as f64 / rows.len() as f64;
    lambda.iter_mut().flatten().for_each(|value| *value = (1.0 - rho) * *value + rho * config.beta);
    for row in rows {
        let (phi, _) = reference_phi(row, &reference_gamma(row, &log_beta, config), &log_beta);
        for (phi, (word, count)) in phi.iter().zip(*row) {
            let terms = lambda[*word as usize].iter_mut().zip(phi);
            terms.for_each(|(value, phi)| *value += rho * scale * f64::from(*count) * phi);
        }
    }
}

/// Returns the variational bound (Hoffman, Blei and Bach 2010, equation 4), computed with an explicit φ.
fn reference_bound(rows: &Rows, lambda: &[Vec<f64>], config: &Config) -> f64 {
    let (log_beta, topics) = (reference_log_beta(lambda), config.topics);
    let dirichlet = |parameters: &[f64], expected_logs: &[f64], prior: f64| {
        let terms = parameters
            .iter()
            .zip(expected_logs)
            .map(|(parameters, log)| (prior - parameters) * log + lgamma(*parameters) - lgamma(prior));
        terms.sum::<f64>() + lgamma(prior * parameters.len() as f64) - lgamma(parameters.iter().sum())
    };
    let column = |rows: &[Vec<f64>], k: usize| -> Vec<f64> { rows.iter().map(|row| row[k]).collect() };
    let topic = |k| dirichlet(&column(lambda, k), &column(&log_beta, k), config.beta);
    let mut bound: f64 = (0..topics).map(topic).sum();
    for row in rows {
        let gamma = reference_gamma(row, &log_beta, config);
        let (phi, theta) = reference_phi(row, &gamma, &log_beta);
        bound += dirichlet(&gamma, &theta, config.alpha);
        for (phi, (word, count)) in phi.iter().zip(row) {
            let terms = (0..topics).filter(|k| phi[*k] > 0.0);
            let sum: f64 =
                terms.map(|k| phi[k] * (theta[k] + log_beta[*word as usize][k] - phi[k].ln())).sum();
            bound += f64::from(*count) * sum;
        }
    }
    bound
}

fn tokens(rows: &Rows) -> f64 {
    rows.iter().flatten().map(|(_, count)| f64::from(*count)).sum()
}

fn assert_close(run: &Serial<LdaVb>, reference: &[Vec<f64>], description: &str) {
    for (word, (actual, reference)) in lambda(run).iter().zip(reference).enumerate() {
        for (topic, (actual, reference)) in actual.iter().zip(reference).enumerate() {
            let error = (actual - reference).abs();
            assert!(
                error < 2e-3 * reference + 1e-5,
                "{description}, word {word}, topic {topic}: {actual}, expected {reference}"
            );
        }
    }
}

#[test]
fn full_batch_matches_double_precision_reference() {
    let rows = synthetic_corpus(40, 60, 1);
    for (topics, lanes) in [(1, 1), (3, 1), (9, 3), (20, 1)] {
        let settings = Config { batch: 0, e_step_rounds: 12, tolerance: 0.0, topics, ..Config::default() };
        let mut run = new_run(&settings, data(&rows, 60, 6), lanes);
        let mut reference = lambda(&run);
        for epoch in 0..4 {
            run.epoch().expect("finite");
            reference_clock(&rows.iter().collect::<Vec<_>>(), 40, &mut reference, &settings, 1.0);
            assert_close(&run, &reference, &format!("{topics} topics, {lanes} lanes, epoch {epoch}"));
            let expected = reference_bound(&rows, &reference, &settings) / tokens(&rows);
            let actual = bound(&run);
            assert!(
                (actual - expected).abs() < 1e-4,
                "{topics} topics, epoch {epoch}: {actual}, expected {expected}"
            );
        }
    }
}

#[test]
fn mini_batch_updates_match_reference() {
    let rows = synthetic_corpus(48, 60, 2);
    let settings =
        Config { batch: 12, e_step_rounds: 10, tolerance: 0.0, tau0: 2.0, kappa: 0.8, ..config(7) };
    let mut run = new_run(&settings, data(&rows, 60, 8), 1);
    let mut reference = lambda(&run);
    let mut clock = 0.0;
    for epoch in 0..2 {
        run.epoch().expect("finite");
        let order = block_order(SEED, 0, epoch, 8);
        for part in 0..4 {
            let blocks = order[share(8, 4, part)].iter();
            let rows: Vec<_> = blocks.flat_map(|block| &rows[share(48, 8, *block)]).collect();
            reference_clock(&rows, 48, &mut reference, &settings, (2.0f64 + clock).powf(-0.8));
            clock += 1.0;
        }
    }
    assert_close(&run, &reference, "two passes");
}

#[test]
fn the_bound_rises_in_every_batch_epoch() {
    let rows = synthetic_corpus(80, 50, 3);
    for (topics, alpha, beta) in
        [(5, 0.1, 0.01), (12, 0.01, 0.01), (30, 0.5, 0.1), (1, 0.1, 0.01), (8, 1e-4, 1e-4)]
    {
        let settings = Config { alpha, beta, ..full_batch_config(topics) };
        let mut run = new_run(&settings, data(&rows, 50, 4), 2);
        let first = bound(&run);
        let mut previous = first;
        for epoch in 0..25 {
            run.epoch().expect("finite");
            let current = bound(&run);
            assert!(
                current > previous - 2e-6,
                "{topics} topics, α {alpha}, seed {SEED}, epoch {epoch}: {current} after {previous}"
            );
            previous = current;
        }
        assert!(previous > first + 0.1, "{first} to {previous}");
    }
}

#[test]
fn extreme_priors_stay_finite() {
    let rows = synthetic_corpus(40, 30, 5);
    for (alpha, beta) in [(1e-6, 1e-6), (1e6, 1e6), (1e-6, 1e6), (1e6, 1e-6), (0.001, 0.001)] {
        for batch in [0, 10] {
            let settings = Config { alpha, beta, batch, ..config(40) };
            let mut run = new_run(&settings, data(&rows, 30, 4), 1);
            (0..5).for_each(|_| run.epoch().expect("finite"));
            assert!(bound(&run).is_finite(), "α {alpha}, β {beta}");
            for row in lambda(&run) {
                assert!(
                    row.iter().all(|value| value.is_finite() && *value > 0.0),
                    "α {alpha}, β {beta}: {row:?}"
                );
            }
            // The token count is conserved.
            if batch == 0 {
                let sum: f64 =
                    lambda(&run).iter().flatten().map(|value| value - f64::from(beta as f32)).sum();
                let size = tokens(&rows).max(1200.0 * beta);
                assert!((sum - tokens(&rows)).abs() < 1e-4 * size, "α {alpha}, β {beta}: {sum}");
            }
        }
    }
}

#[test]
fn held_out_documents_are_predicted_about_as_well_as_by_sampling() {
    let options = Default::default();
    let train = read("sample:documents", &options, None).expect("shipped");
    let test = read("sample:documents-test", &options, Some(&train)).expect("shipped");
    let held_out_loglik = |model: &str, overrides: serde_json::Value, epochs| {
        let mut run = crate::run(model, "sample:documents").expect("known");
        overrides
            .as_object()
            .expect("an object")
            .iter()
            .for_each(|(key, value)| run.settings[key] = value.clone());
        run.stop.epochs = epochs;
        let source = Source::new(train.clone(), Some(test.clone()));
        let outcome = crate::train(&Cluster::Threads(1), &run, &source).expect("trained");
        outcome.metrics["heldout_loglik_per_token"]
    };
    let gibbs_loglik = held_out_loglik("lda", serde_json::json!({"topics": 10}), 100);
    for overrides in [
        serde_json::json!({"topics": 10, "batch": 64}),
        // With a warm start, full-batch training would stay near its initialization.
        serde_json::json!({"topics": 10, "batch": 0, "start": "cold"}),
    ]
    .into_iter()
    .take(cases(1, 2))
    {
        let variational_loglik = held_out_loglik("lda-vb", overrides.clone(), 100);
        assert!(
            (variational_loglik - gibbs_loglik).abs() < 0.15,
            "{overrides}: {variational_loglik}, sampled {gibbs_loglik}"
        );
    }
}

#[test]
fn single_topic_equals_word_counts() {
    let rows = synthetic_corpus(30, 20, 6);
    let mut run = new_run(&full_batch_config(1), data(&rows, 20, 2), 1);
    run.epoch().expect("finite");
    let mut counts = [0.01f64; 20];
    rows.iter().flatten().for_each(|(word, count)| counts[*word as usize] += f64::from(*count));
    for (actual, count) in lambda(&run).iter().zip(counts) {
        assert!((actual[0] - count).abs() < 1e-4 * count, "{}, expected {count}", actual[0]);
    }
}

#[test]
fn handles_empty_documents_and_unknown_words() {
    let mut rows: Rows = vec![vec![]; 4];
    rows.push(vec![(2, 3), (5, 1)]);
    rows.push(vec![]);
    let mut test = data(&[vec![(1, 2), (2, 4)], vec![]], 7, 1);
    let Contents::Documents(documents) = &mut test.blocks[0].contents else { panic!("documents") };
    documents.words[0] = UNKNOWN;
    for settings in [full_batch_config(3), Config { batch: 2, ..config(3) }] {
        let mut run = new_run(&settings, data(&rows, 7, 3), 1);
        (0..3).for_each(|_| run.epoch().expect("finite"));
        let metrics = run.metrics(Some(&test));
        assert!(metrics.iter().all(|(_, value)| value.is_finite()), "{metrics:?}");
        assert!(metrics.iter().any(|(name, _)| name.starts_with("heldout")), "{metrics:?}");
        // Without held-out tokens, no held-out metric is reported.
        let empty_metrics = run.metrics(Some(&data(&[vec![], vec![]], 7, 1)));
        assert!(empty_metrics.iter().all(|(name, _)| !name.starts_with("heldout")), "{empty_metrics:?}");
        let mut predicted_rows = 0;
        let mut out = |row: usize, theta: &[f32]| {
            assert_eq!((row, theta.len()), (predicted_rows, 3));
            assert!((theta.iter().sum::<f32>() - 1.0).abs() < 1e-5);
            predicted_rows += 1;
        };
        run.algorithm.predict(&test.blocks[0], &run.params, &mut out).expect("documents");
        assert_eq!(predicted_rows, 2);
    }
    let mut run = new_run(&full_batch_config(2), data(&vec![vec![]; 3], 4, 1), 1);
    run.epoch().expect("nothing to learn");
    assert!(bound(&run).is_finite());
}

#[test]
fn topics_file_lists_top_words() {
    let mut run = new_run(&full_batch_config(2), data(&[vec![(0, 3), (1, 1), (2, 1)]], 3, 1), 1);
    let mut table = run.params.table_mut::<f32>(LAMBDA);
    for (word, row) in [[6.0, 0.01], [2.0, 1.0], [2.0, 3.0]].iter().enumerate() {
        table.row_mut(word).copy_from_slice(row);
    }
    topics::update_totals(&mut run.params);
    let names = Names { rows: vec![], columns: vec!["tea".into(), "cup".into()], ..Names::default() };
    let mut files = Vec::new();
    let mut out = |name: &str, text: String| files.push((name.to_string(), text));
    run.algorithm.readable(&data(&[vec![]], 3, 1).shape, &names, &run.params, &mut out);
    let expected =
        "topic 0 (10 tokens): tea 0.6000, cup 0.2000, 2 0.2000\ntopic 1 (4 tokens): 2 0.7481, cup 0.2494\n";
    assert_eq!(files, [("topics.txt".to_string(), expected.to_string())]);
}

#[test]
fn errors_name_invalid_settings_and_data() {
    let valid = data(&synthetic_corpus(10, 20, 1), 20, 1);
    let assert_rejected = |settings: Config, expected_message: &str| {
        let error = LdaVb::new(&settings, &context(&valid.shape)).expect_err("rejected").to_string();
        assert!(error.contains(expected_message), "{error}");
    };
    assert_rejected(config(0), "topics = 0; expected 1 to 65535");
    assert_rejected(Config { alpha: 0.0, ..config(2) }, "alpha = 0; expected 1e-6 to 1e6");
    assert_rejected(Config { beta: f64::NAN, ..config(2) }, "beta = NaN;");
    assert_rejected(
        Config { kappa: 0.5, ..config(2) },
        "kappa = 0.5; expected a number above 0.5 and at most 1",
    );
    assert_rejected(Config { tau0: 0.5, ..config(2) }, "tau0 = 0.5;");
    assert_rejected(Config { tolerance: -1.0, ..config(2) }, "tolerance = -1;");
    assert_rejected(Config { e_step_rounds: 0, ..config(2) }, "e_step_rounds = 0;");
    let mut labeled = valid.shape.clone();
    labeled.kind = Kind::Labelled;
    assert!(LdaVb::new(&config(2), &context(&labeled)).is_err());
    let mut invalid = data(&synthetic_corpus(10, 20, 1), 20, 1);
    invalid.shape.columns = 19;
    let Contents::Documents(documents) = &mut invalid.blocks[0].contents else { panic!("documents") };
    documents.words[0] = 19;
    let error = Serial::<LdaVb>::new(&config(3), invalid, 1, 1, 1).expect_err("rejected").to_string();
    assert_eq!(error, "block 0: word ID 19 is out of range; expected 0 to 18");
}

#[test]
fn extreme_counts_keep_the_bound_finite() {
    // Single tokens, huge counts and more topics than words produce weights at both ends of the f32 range.
    let mut rng = stream(SEED, "short", &[]);
    let mut rows: Rows = (0..60).map(|_| vec![(rng.below(9) as u32, 1)]).collect();
    rows.push((0..9).map(|word| (word, 100_000)).collect());
    for alpha in [0.001, 0.1] {
        let settings = Config { alpha, batch: 7, ..config(50) };
        let mut run = new_run(&settings, data(&rows, 9, 9), 1);
        (0..4).for_each(|_| run.epoch().expect("finite"));
        assert!(bound(&run).is_finite(), "α {alpha}");
    }
}
