//! Tests of scheduled coordinate descent against the working-set solver.

use dunlin::comm::Cluster;
use dunlin::data::{ReadOptions, read};
use dunlin::rng::cases;
use dunlin::run::event::Outcome;
use dunlin::run::{Run, Until};
use dunlin::train::Source;
use serde_json::json;

const SPARSE: &str = "synth:correlated?n=300&columns=400&nonzeros=12&support=15";
const DENSE: &str = "synth:lasso?n=150&columns=60&correlation=0.8&support=6";

fn train(data: &str, strategy: &str, [workers, lanes]: [usize; 2], customize: impl Fn(&mut Run)) -> Outcome {
    let options = ReadOptions { targets: true, blocks: lanes, ..ReadOptions::default() };
    let source = Source::new(read(data, &options, None).expect("synthetic data"), None);
    let mut run = Run { workers, lanes, ..crate::run("lasso", data).expect("the model exists") };
    run.strategy = strategy.parse().expect("a strategy");
    run.settings["standardise"] = json!(true);
    run.settings["tolerance"] = json!(1e-10);
    run.settings["lambda_fraction"] = json!(0.05);
    run.settings["cut"] = json!("rows");
    customize(&mut run);
    crate::train(&Cluster::Threads(workers), &run, &source).expect("trained")
}

#[test]
fn reaches_the_working_set_optimum() {
    for data in [DENSE, SPARSE].into_iter().take(cases(1, 2)) {
        for l1_ratio in [1.0, 0.7].into_iter().take(cases(1, 2)) {
            let configure = |run: &mut Run| {
                run.settings["l1_ratio"] = json!(l1_ratio);
                run.stop.epochs = 200;
            };
            let expected = train(data, "allreduce", [1, 1], configure).metrics["train_objective"];
            for (strategy, lanes) in [
                ("scheduled", 1),
                ("scheduled", 3),
                ("scheduled:dependency,want=16,depth=2", 3),
                ("scheduled:workingset,want=16", 3),
                ("scheduled:priority,want=1,shards=2", 2),
            ] {
                let outcome = train(data, strategy, [1, lanes], |run| {
                    configure(run);
                    run.eval_every = 20;
                    run.stop.epochs = 20_000;
                    let near_optimum = Until {
                        metric: "train_objective".into(),
                        at_most: true,
                        value: expected * (1.0 + 1e-8),
                    };
                    run.stop.until = Some(near_optimum);
                });
                let relative_excess = outcome.metrics["train_objective"] / expected - 1.0;
                let context = format!("{data}, {l1_ratio}, {strategy}, {lanes} lanes");
                assert!(
                    relative_excess < 2e-8 && relative_excess > -1e-8,
                    "{context}: {relative_excess:e} above the optimum"
                );
            }
        }
    }
}

/// The reported gap bounds the distance from the optimum and stops the run.
#[test]
fn a_run_ends_on_the_duality_gap() {
    for (data, l1_ratio, [workers, lanes]) in
        [(SPARSE, 1.0, [2, 3]), (DENSE, 0.7, [1, 2]), (DENSE, 1.0, [1, 1])]
    {
        let configure = |tolerance: f64| {
            move |run: &mut Run| {
                run.settings["l1_ratio"] = json!(l1_ratio);
                run.settings["tolerance"] = json!(tolerance);
                run.stop.epochs = 2_000;
            }
        };
        let expected = train(data, "allreduce", [1, 1], configure(1e-10)).metrics["train_objective"];
        for tolerance in [1e-2, 1e-6, 1e-9].into_iter().take(cases(2, 3)) {
            let outcome = train(data, "scheduled:dependency,want=16", [workers, lanes], configure(tolerance));
            let relative_excess = outcome.metrics["train_objective"] / expected - 1.0;
            let gap = outcome.metrics["relative_gap"];
            let context =
                format!("{data}, {l1_ratio}, {lanes} lanes, {tolerance:e}: {relative_excess:e}, gap {gap:e}");
            assert_eq!(outcome.reason, "converged", "{context}");
            // The slack allows for columns being scaled in single precision.
            assert!(
                gap <= tolerance && gap > 0.0 && relative_excess <= gap + 2e-8 && relative_excess > -2e-8,
                "{context}"
            );
        }
    }
}

/// A sufficiently large λ makes zero coefficients optimal.
#[test]
fn gap_is_zero_when_zero_coefficients_are_optimal() {
    let outcome = train(SPARSE, "scheduled", [1, 2], |run| run.settings["lambda"] = json!(1e6));
    assert_eq!((outcome.metrics["nonzeros"], outcome.reason.as_str()), (0.0, "converged"));
    assert!(outcome.metrics["relative_gap"] < 1e-12, "{:?}", outcome.metrics);
}

/// Shows why the scheduler checks correlations: simultaneous updates of correlated columns overshoot.
#[test]
fn on_correlated_columns_unchecked_updates_diverge_where_checked_ones_descend() {
    let data = "synth:correlated?n=300&columns=600&nonzeros=25&keep=0.9&jitter=0.1&support=30";
    let options = ReadOptions { targets: true, blocks: 2, ..ReadOptions::default() };
    let source = Source::new(read(data, &options, None).expect("synthetic data"), None);
    let mut run = Run { lanes: 2, ..crate::run("lasso", data).expect("the model exists") };
    run.settings["lambda_fraction"] = json!(0.1);
    run.stop.epochs = 60;
    run.strategy = "scheduled:random,want=300".parse().expect("a strategy");
    let error = crate::train(&Cluster::Threads(1), &run, &source).expect_err("diverges").to_string();
    assert!(error.contains("diverged"), "{error}");
    let checked = train(data, "scheduled:dependency,want=200", [1, 2], |run| run.stop.epochs = 60);
    let one_more_epoch = train(data, "scheduled:dependency,want=200", [1, 2], |run| run.stop.epochs = 61);
    assert!(one_more_epoch.metrics["train_objective"] <= checked.metrics["train_objective"]);
}
