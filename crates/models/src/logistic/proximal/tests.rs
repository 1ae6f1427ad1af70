//! Tests that proximal gradient reaches the optimum of Newton's method, both synchronously and with stale
//! reads.

use super::*;
use crate::linear::testing::{data, rows};
use crate::logistic::{Config, Solver};
use crate::penalty::soft_threshold;
use dunlin::algorithm::serial::Serial;
use dunlin::comm::{Cluster, SimConfig};
use dunlin::data::{ReadOptions, read};
use dunlin::rng::cases;
use dunlin::run::event::Outcome;
use dunlin::run::{Run, Slow};
use dunlin::train::Source;

const DATA: &str = "synth:softmax?classes=2&n=400&columns=30";

fn train(
    cluster: &Cluster,
    strategy: &str,
    [workers, lanes]: [usize; 2],
    config: &Config,
    customize: impl Fn(&mut Run),
) -> Outcome {
    let mut run =
        Run { workers, lanes, eval_every: 20, ..crate::run("logistic", DATA).expect("the name exists") };
    run.strategy = strategy.parse().expect("a strategy");
    run.settings = serde_json::to_value(config).expect("a value");
    run.stop.epochs = 20_000;
    run.read = ReadOptions { blocks: lanes, ..ReadOptions::default() };
    customize(&mut run);
    let source = Source::new(read(DATA, &run.read, None).expect("synthetic data"), None);
    crate::train(cluster, &run, &source).expect("trained")
}

fn optimum(config: &Config) -> f64 {
    let newton = Config { solver: Solver::Newton, tolerance: 1e-6, ..config.clone() };
    let outcome = train(&Cluster::Threads(1), "allreduce", [1, 1], &newton, |run| run.eval_every = 1);
    outcome.metrics["train_objective"]
}

/// Checks that the run converged and that its gap bounds the distance from the optimum.
fn assert_converged(outcome: &Outcome, expected: f64, tolerance: f64, context: &str) {
    let excess = outcome.metrics["train_objective"] / expected - 1.0;
    let gap = outcome.metrics["relative_gap"];
    let context = format!("{context}: {excess:e}, gap {gap:e} after {} epochs", outcome.epochs);
    assert_eq!(outcome.reason, "converged", "{context}");
    assert!(gap <= tolerance && excess <= gap + 3e-6 && excess > -3e-6, "{context}");
}

#[test]
fn synchronous_strategies_match_newton_optimum() {
    for (penalty, c, bias) in [(Penalty::L2, 1.0, true), (Penalty::L1, 0.1, true), (Penalty::L1, 2.0, false)]
    {
        let (bias, solver) = (bias.into(), Solver::Proximal);
        let config = Config { penalty, c, bias, solver, tolerance: 1e-4, ..Config::default() };
        let expected = optimum(&config);
        for (strategy, lanes) in [("bsp", 1), ("bsp", 3), ("allreduce", 3)] {
            let outcome = train(&Cluster::Threads(1), strategy, [1, lanes], &config, |_| ());
            assert_converged(
                &outcome,
                expected,
                1e-4,
                &format!("{penalty:?}, C {c}, {strategy}, {lanes} lanes"),
            );
        }
    }
}

#[test]
fn several_blocks_per_lane_take_the_same_steps_as_one() {
    let config = Config { penalty: Penalty::L1, c: 0.1, solver: Solver::Proximal, ..Config::default() };
    let [one, several] = [2, 11].map(|blocks| {
        let customize = |run: &mut Run| (run.read.blocks, run.stop.epochs) = (blocks, 10);
        train(&Cluster::Threads(2), "bsp", [2, 2], &config, customize).metrics["train_objective"]
    });
    assert!((several / one - 1.0).abs() < 1e-6, "{several}, {one}");
}

/// One of three simulated workers is five times slower, so reads reach the staleness bound.
#[test]
fn converges_with_stale_reads() {
    for (penalty, strategy, seed) in
        [(Penalty::L1, "ssp:2", 1), (Penalty::L2, "essp:2", 2), (Penalty::L1, "asp", 3)]
            .into_iter()
            .take(cases(1, 3))
    {
        let config = Config { penalty, c: 0.5, bias: true.into(), tolerance: 1e-4, ..Config::default() };
        let cluster = Cluster::Sim(SimConfig::new(3, seed));
        let outcome = train(&cluster, strategy, [3, 3], &config, |run| {
            (run.seed, run.compute_ns) = (seed, 20_000.0);
            run.slow = vec!["0:5".parse::<Slow>().expect("a slow worker")];
        });
        assert_converged(&outcome, optimum(&config), 1e-4, &format!("{penalty:?}, {strategy}, seed {seed}"));
        if strategy == "ssp:2" {
            let max_staleness = outcome.report.staleness.values().flat_map(|table| table.keys()).max();
            assert_eq!(
                max_staleness,
                Some(&2),
                "reads must reach the staleness bound: {:?}",
                outcome.report.staleness
            );
        }
    }
}

/// One lane takes textbook proximal steps of size 1 / L, where L bounds the curvature.
#[test]
fn one_lane_matches_serial_reference() {
    let (points, labels) = rows(80, 12, 2);
    for (penalty, c) in [(Penalty::L1, 0.3), (Penalty::L2, 2.0)] {
        let config = Config { penalty, c, solver: Solver::Proximal, ..Config::default() };
        let mut run = Serial::<Logistic>::new(&config, data(&points, &labels, 2, 1, false), 1, 1, 3)
            .expect("valid settings");
        let lipschitz = 0.25 * c * proximal::largest_eigenvalue(&run.params, PRODUCTS, FIRST_POWER_CLOCK);
        let mut weights = [0.0f64; 12];
        for _ in 0..25 {
            run.epoch().expect("no divergence");
            let mut negative_gradient = [0.0f64; 12];
            for (row, label) in points.iter().zip(&labels) {
                let sign = if *label == 0 { -1.0 } else { 1.0 };
                let margin: f64 =
                    sign * row.iter().zip(&weights).map(|(x, w)| f64::from(*x) * w).sum::<f64>();
                let factor = c * sign / (1.0 + margin.exp());
                negative_gradient.iter_mut().zip(row).for_each(|(entry, x)| *entry += factor * f64::from(*x));
            }
            for (weight, entry) in weights.iter_mut().zip(negative_gradient) {
                let unshrunk = *weight + entry / lipschitz;
                *weight = match penalty {
                    Penalty::L1 => soft_threshold(unshrunk, 1.0 / lipschitz),
                    Penalty::L2 => unshrunk / (1.0 + 1.0 / lipschitz),
                };
            }
        }
        let actual_weights = run.params.table::<f32>(WEIGHTS).flat();
        assert!(weights.iter().any(|weight| *weight != 0.0));
        for (actual, weight) in actual_weights.iter().zip(&weights) {
            assert!(
                (f64::from(*actual) - weight).abs() < 1e-5,
                "{penalty:?}: got {actual}, expected {weight}"
            );
        }
    }
}

#[test]
fn incompatible_solver_and_strategy_are_rejected() {
    let error_message = |strategy: &str, solver: Solver| {
        let source = Source::new(read(DATA, &ReadOptions::default(), None).expect("synthetic data"), None);
        let mut run = crate::run("logistic", DATA).expect("the name exists");
        run.strategy = strategy.parse().expect("a strategy");
        run.settings = serde_json::to_value(Config { solver, ..Config::default() }).expect("a value");
        crate::train(&Cluster::Threads(1), &run, &source).expect_err("must be rejected").to_string()
    };
    assert!(error_message("ssp:2", Solver::Newton).contains("newton and dual do not support stale reads"));
    assert!(error_message("asp", Solver::Dual).contains("allowed: solver = proximal or auto"));
    assert!(error_message("scheduled", Solver::Proximal).contains("requires solver = coordinate or auto"));
    assert!(error_message("essp:1", Solver::Coordinate).contains("requires --strategy scheduled"));
}
