//! Tests that the samplers draw from the posterior.

use super::*;

/// A state's long-run frequency equals its probability, p(z) ∝ Π_d Γ(n_dk + α) Π_k Π_w Γ(n_wk + β) / Γ(n_k +
/// Vβ). Five tokens and three topics give 243 states, few enough to enumerate. With a large α, an extra token
/// lowers a topic's weight, which exercises the fallback path of `ahead`.
#[test]
fn every_state_is_as_frequent_as_its_probability() {
    let rows = vec![vec![(0, 2), (1, 1)], vec![(0, 1), (1, 1)]];
    let (words, topics, sweeps) = (2, 3, 60_000u32);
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
        let config = Config { alpha, beta: 0.2, ..config(topics, sampler) };
        let mut serial = Serial::<Lda>::new(&config, data(&rows, words, 1), 1, 1, 5).unwrap();
        let mut state_counts = vec![0u32; 243];
        for _ in 0..sweeps {
            serial.epoch().unwrap();
            let state =
                serial.locals[0].cells[0].topics.iter().fold(0, |state, k| 3 * state + usize::from(*k));
            state_counts[state] += 1;
        }
        let probability = |state: usize| {
            let (mut n_dk, mut n_wk) = ([[0.0; 3]; 2], [[0.0; 3]; 2]);
            for (token, (d, w)) in [(0, 0), (0, 0), (0, 1), (1, 0), (1, 1)].into_iter().enumerate() {
                let k = state / 3usize.pow(4 - token as u32) % 3;
                n_dk[d][k] += 1.0;
                n_wk[w][k] += 1.0;
            }
            let documents: f64 = n_dk.iter().flatten().map(|n| libm::lgamma(n + alpha)).sum();
            let topics: f64 = (0..3)
                .map(|k| {
                    let word_terms: f64 = n_wk.iter().map(|n| libm::lgamma(n[k] + 0.2)).sum();
                    word_terms - libm::lgamma(n_wk[0][k] + n_wk[1][k] + 0.4)
                })
                .sum();
            (documents + topics).exp()
        };
        let normalizer: f64 = (0..243).map(probability).sum();
        let deviation = |state: usize| {
            (f64::from(state_counts[state]) / f64::from(sweeps) - probability(state) / normalizer).abs()
        };
        let distance = (0..243).map(deviation).sum::<f64>() / 2.0;
        // Independent samples would have a distance of about 0.025.
        assert!(distance < 0.04, "{sampler:?}, alpha {alpha}: {distance}");
    }
}

/// Word 0 occurs once, in document 0, so its token comes first in both traversal orders and is sampled under
/// the same counts in every trial.
#[test]
fn both_samplers_draw_from_the_formula() {
    let mut rows = synthetic_corpus(30, 40, 8);
    rows.iter_mut().for_each(|row| row.retain(|(word, _)| *word > 0));
    rows[0].insert(0, (0, 1));
    rows[0].insert(1, (1, 9));
    let (topics, trials, seed) = (20, 20_000, 11);
    for sampler in [Sampler::Ahead, Sampler::Sparse, Sampler::Dense].into_iter().take(cases(2, 3)) {
        let config = Config { beta: 0.5, ..config(topics, sampler) };
        let mut serial = Serial::<Lda>::new(&config, data(&rows, 40, 1), 1, 1, seed).unwrap();
        let start = (serial.params.replicas.clone(), serial.locals[0].cells[0].topics.clone());
        let weights = first_weights(&serial, &rows[0], &config);
        let mut drawn = vec![0.0; topics];
        for epoch in 0..trials {
            let block = &serial.blocks()[0].clone();
            let unit = Unit { epoch, clock: epoch, seed, ..Unit::alone(block) };
            let (params, local) = (&mut serial.params, &mut serial.locals[0]);
            serial.algorithm.step(&unit, params, local, &mut Sums::default()).unwrap();
            drawn[usize::from(local.cells[0].topics[0])] += 1.0;
            serial.params.replicas.clone_from(&start.0);
            serial.locals[0].cells[0].topics.clone_from(&start.1);
        }
        let total_weight: f64 = weights.iter().sum();
        let expected = weights.iter().map(|weight| weight / total_weight * trials as f64);
        let chi_square: f64 = drawn
            .iter()
            .zip(expected)
            .map(|(observed, mean)| (observed - mean) * (observed - mean) / mean)
            .sum();
        // With 19 degrees of freedom, 43.8 is exceeded with probability 0.001.
        assert!(chi_square < 43.8, "{sampler:?}, seed {seed}: {chi_square}, {drawn:?}");
    }
}

/// Returns the topic weights of the first token, excluding it from the counts.
fn first_weights(serial: &Serial<Lda>, row: &[(u32, u32)], config: &Config) -> Vec<f64> {
    let local = &serial.locals[0].cells[0].topics;
    let length = row.iter().map(|(_, count)| *count as usize).sum();
    let (words, totals) = (serial.params.table::<i32>(WORD_TOPIC), serial.params.table::<i32>(TOTALS));
    let weight = |k: usize| {
        let excluded = f64::from(u8::from(usize::from(local[0]) == k));
        let in_document =
            local[..length].iter().filter(|topic| usize::from(**topic) == k).count() as f64 - excluded;
        let in_word = f64::from(words.row(0)[k]) - excluded;
        let denominator = f64::from(totals.row(0)[k]) - excluded + words.rows() as f64 * config.beta;
        (in_document + config.alpha) * (in_word + config.beta) / denominator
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
    let loglik = metric(&fixed_metrics(data(&rows, words, 1), &config, &start), "train_loglik");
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
        let first = train_with_rotation(&config, 1);
        let (error, count) = first.report.merge_error["totals"];
        assert!(error > 0.0 && error < 0.5 * count as f64, "{error} over {count} laps and lanes");
        // The posterior must match single-lane training. Single runs differ by 0.045, and means of twelve by
        // 0.018.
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
