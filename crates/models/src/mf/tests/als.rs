//! Alternating least squares.

use super::*;

/// Trains with `solver=als`.
fn train_als(workers: usize, lanes: usize, epochs: usize) -> dunlin::run::event::Outcome {
    let source = dunlin::train::Source::new(synthetic(90, 40, 12, 12, 3), None);
    let strategy = dunlin::strategy::StrategySpec::Rotation;
    let run = crate::run("mf", "ratings").expect("known");
    let mut run = dunlin::run::Run { workers, lanes, strategy, ..run };
    run.settings =
        serde_json::to_value(Config { solver: Solver::Als, rank: 4, ..Config::default() }).unwrap();
    run.stop.epochs = epochs;
    crate::train(&dunlin::comm::Cluster::Threads(workers), &run, &source).expect("trained")
}

#[test]
fn als_decreases_objective_every_epoch_and_matches_sgd() {
    let mut before = f64::INFINITY;
    for epochs in 1..8 {
        let now = train_als(1, 1, epochs).metrics["train_objective"];
        assert!(now < before, "epoch {epochs}: {now} after {before}");
        before = now;
    }
    let als_objective = train_als(1, 1, 60).metrics["train_objective"];
    let config = Config { rank: 4, rate: 0.05, decay: 0.05, ..Config::default() };
    let mut serial = Serial::<Mf>::new(&config, synthetic(90, 40, 12, 12, 3), 1, 1, 1).unwrap();
    (0..400).for_each(|_| serial.epoch().unwrap());
    let sgd_objective = serial.metrics(None).iter().find(|(name, _)| *name == "train_objective").unwrap().1;
    assert!(als_objective < sgd_objective * 1.02, "ALS {als_objective}, SGD {sgd_objective}");
}

#[test]
fn als_is_reproducible_across_workers_and_requires_rotation() {
    let (one_lane, first) = (train_als(1, 1, 20), train_als(1, 3, 20));
    assert_eq!(train_als(2, 3, 20).metrics, first.metrics);
    assert_eq!(train_als(3, 3, 20).metrics, first.metrics);
    // A single lane sums in a different order.
    let [one, three] = [&one_lane, &first].map(|outcome| outcome.metrics["train_objective"]);
    assert!((one / three - 1.0).abs() < 1e-4, "{one} and {three}");
    let config = Config { solver: Solver::Als, rank: 4, ..Config::default() };
    let error = Serial::<Mf>::new(&config, synthetic(90, 40, 12, 12, 3), 3, 1, 1).expect_err("rejected");
    assert!(error.to_string().contains("use --strategy rotation"), "{error}");
}
