//! Tests that proximal gradient descent reaches the working-set solver's optimum, synchronously and with
//! stale reads.

use crate::lasso::problem::lambdas;
use crate::penalty::soft_threshold;
use dunlin::comm::{Cluster, SimConfig};
use dunlin::data::{Contents, ReadOptions, read};
use dunlin::run::event::Outcome;
use dunlin::run::{Run, Slow};
use dunlin::train::Source;
use serde_json::json;

const SPARSE: &str = "synth:correlated?n=300&columns=200&nonzeros=20&keep=0.7&support=15";
const DENSE: &str = "synth:lasso?n=150&columns=60&correlation=0.5&support=6";

/// Returns a run with the default strategy, and its data.
fn run(data: &str, [workers, lanes]: [usize; 2]) -> (Run, Source) {
    let options = ReadOptions { targets: true, blocks: lanes, ..ReadOptions::default() };
    let source = Source::new(read(data, &options, None).expect("synthetic data"), None);
    let mut run =
        Run { workers, lanes, eval_every: 20, ..crate::run("lasso", data).expect("the model exists") };
    run.settings["standardise"] = json!(true);
    run.settings["lambda_fraction"] = json!(0.1);
    run.stop.epochs = 10_000;
    (run, source)
}

fn optimum(data: &str, l1_ratio: f64) -> f64 {
    let (mut run, source) = run(data, [1, 1]);
    run.settings["l1_ratio"] = json!(l1_ratio);
    run.settings["tolerance"] = json!(1e-9);
    crate::train(&Cluster::Threads(1), &run, &source).expect("trained").metrics["train_objective"]
}

fn proximal(
    cluster: &Cluster,
    data: &str,
    strategy: &str,
    workers_and_lanes: [usize; 2],
    customize: impl Fn(&mut Run),
) -> Outcome {
    let (mut run, source) = run(data, workers_and_lanes);
    run.strategy = strategy.parse().expect("a strategy");
    if strategy == "allreduce" {
        run.settings["solver"] = json!("proximal"); // It is the default under the other strategies.
    }
    customize(&mut run);
    crate::train(cluster, &run, &source).expect("trained")
}

/// Checks that the run converged on the duality gap and that its objective is within 1e-4 of the optimum.
fn assert_converged(outcome: &Outcome, optimum: f64, tolerance: f64, context: &str) {
    let excess = outcome.metrics["train_objective"] / optimum - 1.0;
    let gap = outcome.metrics["relative_gap"];
    let context = format!("{context}: {excess:e}, gap {gap:e} after {} epochs", outcome.epochs);
    assert_eq!(outcome.reason, "converged", "{context}");
    assert!(gap <= tolerance && excess <= 1e-4 && excess > -1e-7, "{context}");
}

#[test]
fn synchronous_runs_reach_the_working_set_optimum() {
    for (data, l1_ratio) in [(SPARSE, 1.0), (DENSE, 0.7)] {
        let expected = optimum(data, l1_ratio);
        for (strategy, lanes) in [("bsp", 1), ("bsp", 3), ("allreduce", 3)] {
            let outcome = proximal(&Cluster::Threads(1), data, strategy, [1, lanes], |run| {
                run.settings["l1_ratio"] = json!(l1_ratio);
                run.settings["tolerance"] = json!(1e-3);
            });
            assert_converged(&outcome, expected, 1e-3, &format!("{data}, {strategy}, {lanes} lanes"));
        }
    }
}

/// One of three simulated workers is five times slower, so that reads reach the staleness bound.
#[test]
fn stale_reads_reach_the_optimum() {
    let expected = optimum(DENSE, 1.0);
    for (strategy, seed) in [("ssp:2", 1), ("essp:2", 2), ("asp", 3)] {
        let cluster = Cluster::Sim(SimConfig::new(3, seed));
        let outcome = proximal(&cluster, DENSE, strategy, [3, 3], |run| {
            run.settings["tolerance"] = json!(1e-4);
            run.seed = seed;
            run.compute_ns = 20_000.0;
            run.slow = vec!["0:5".parse::<Slow>().expect("a slow worker")];
        });
        assert_converged(&outcome, expected, 1e-4, &format!("{strategy}, seed {seed}"));
        if strategy == "ssp:2" {
            let max_staleness = outcome.report.staleness.values().flat_map(|table| table.keys()).max();
            assert_eq!(
                max_staleness,
                Some(&2),
                "reads reach the staleness bound: {:?}",
                outcome.report.staleness
            );
        }
    }
}

/// Returns the uncentered columns, the targets and the largest eigenvalue of the Gram matrix divided by n.
fn reference_problem(data: &str) -> (Vec<Vec<f64>>, Vec<f64>, f64) {
    let (_, source) = run(data, [1, 1]);
    let options = ReadOptions { targets: true, blocks: 1, ..ReadOptions::default() };
    let read = read(data, &options, None).expect("synthetic data");
    let Contents::Dense(rows) = &read.blocks[0].contents else { panic!("dense rows") };
    assert_eq!(source.shape().rows, rows.targets.len());
    let columns: Vec<Vec<f64>> = (0..rows.width)
        .map(|column| rows.values.iter().skip(column).step_by(rows.width).map(|v| f64::from(*v)).collect())
        .collect();
    let targets: Vec<f64> = rows.targets.iter().map(|target| f64::from(*target)).collect();
    let (mut vector, mut eigenvalue) = (vec![1.0; columns.len()], 0.0);
    for _ in 0..2000 {
        let predict = |row: usize| columns.iter().zip(&vector).map(|(x, v)| x[row] * v).sum::<f64>();
        let scores: Vec<f64> = (0..targets.len()).map(predict).collect();
        let dot_with_scores = |x: &Vec<f64>| x.iter().zip(&scores).map(|(a, b)| a * b).sum::<f64>();
        vector = columns.iter().map(|x| dot_with_scores(x) / targets.len() as f64).collect();
        eigenvalue = vector.iter().map(|v| v * v).sum::<f64>().sqrt();
        vector.iter_mut().for_each(|v| *v /= eigenvalue);
    }
    (columns, targets, eigenvalue)
}

/// One lane takes textbook steps of size 1 / L, where L is a tight upper bound on the largest eigenvalue.
#[test]
fn one_lane_matches_a_reference_loop() {
    let (columns, targets, eigenvalue) = reference_problem(DENSE);
    let rows = targets.len();
    let (run, source) = run(DENSE, [1, 1]);
    let config = crate::lasso::Config {
        solver: crate::lasso::Solver::Proximal,
        intercept: false,
        lambda_fraction: 0.1,
        ..crate::lasso::Config::default()
    };
    let options = ReadOptions { targets: true, blocks: 1, ..ReadOptions::default() };
    let data = read(DENSE, &options, None).expect("synthetic data");
    let mut serial =
        dunlin::algorithm::serial::Serial::<crate::lasso::Lasso>::new(&config, data, 1, 1, run.seed)
            .expect("valid settings");
    let estimate =
        crate::proximal::largest_eigenvalue(&serial.params, crate::lasso::PRODUCTS, super::FIRST_POWER_CLOCK)
            / rows as f64;
    assert!(
        estimate > eigenvalue * (1.0 - 1e-6) && estimate < 1.3 * eigenvalue,
        "got {estimate}, expected {eigenvalue}"
    );
    let correlation =
        |x: &Vec<f64>, r: &[f64]| x.iter().zip(r).map(|(x, r)| x * r).sum::<f64>() / rows as f64;
    let max_lambda = columns.iter().map(|x| correlation(x, &targets).abs()).fold(0.0, f64::max);
    let lambda = lambdas(max_lambda, 0.1 * max_lambda, 1)[0];
    let mut weights = vec![0.0; columns.len()];
    for _ in 0..30 {
        serial.epoch().expect("no divergence");
        let predict = |row: usize| columns.iter().zip(&weights).map(|(x, w)| x[row] * w).sum::<f64>();
        let residual: Vec<f64> =
            targets.iter().enumerate().map(|(row, target)| target - predict(row)).collect();
        let step = |(x, w): (&Vec<f64>, &f64)| {
            soft_threshold(w + correlation(x, &residual) / estimate, lambda / estimate)
        };
        weights = columns.iter().zip(&weights).map(step).collect();
    }
    assert!(weights.iter().any(|weight| *weight != 0.0) && source.shape().rows == rows);
    let coefficients = serial.params.table::<f64>(crate::lasso::COEFFICIENTS);
    for (column, weight) in weights.iter().enumerate() {
        let actual = coefficients.row(column)[0];
        assert!((actual - weight).abs() < 1e-5, "column {column}: got {actual}, expected {weight}");
    }
}

#[test]
fn incompatible_settings_are_rejected() {
    let error_for = |strategy: &str, solver: &str, path: usize| {
        let (mut run, source) = run(DENSE, [1, 1]);
        run.strategy = strategy.parse().expect("a strategy");
        (run.settings["solver"], run.settings["path"]) = (json!(solver), json!(path));
        crate::train(&Cluster::Threads(1), &run, &source).expect_err("rejected").to_string()
    };
    assert!(error_for("ssp:2", "workingset", 1).contains("solver = workingset needs --strategy allreduce"));
    assert!(error_for("scheduled", "proximal", 1).contains("remove solver = proximal"));
    assert!(error_for("bsp", "proximal", 3).contains("path = 3 with solver = proximal; allowed: 1"));
}

#[test]
fn large_lambda_converges_with_zero_coefficients() {
    let outcome = proximal(&Cluster::Threads(1), SPARSE, "bsp", [1, 2], |run| {
        run.settings["lambda"] = json!(1e6);
    });
    assert_eq!((outcome.metrics["nonzeros"], outcome.reason.as_str()), (0.0, "converged"));
}
