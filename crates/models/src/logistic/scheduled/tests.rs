//! Tests of scheduled coordinate descent against Newton's method and a serial reference.

use super::*;
use crate::logistic::{Config, Solver};
use dunlin::comm::Cluster;
use dunlin::data::{ReadOptions, read};
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::train::Source;
use serde_json::json;

const DATA: &str = "synth:softmax?classes=2&n=400&columns=30";

fn train(
    strategy: &str,
    [workers, lanes]: [usize; 2],
    config: &Config,
    customize: impl Fn(&mut Run),
) -> Outcome {
    let options = ReadOptions { blocks: lanes, ..ReadOptions::default() };
    let source = Source::new(read(DATA, &options, None).expect("synthetic data"), None);
    let mut run = Run { workers, lanes, ..crate::run("logistic", DATA).expect("the name exists") };
    run.strategy = strategy.parse().expect("a strategy");
    run.settings = serde_json::to_value(config).expect("a value");
    run.stop.epochs = 1_000;
    customize(&mut run);
    crate::train(&Cluster::Threads(workers), &run, &source).expect("trained")
}

#[test]
fn coordinate_descent_matches_newton_optimum() {
    for (penalty, c, bias) in [
        (Penalty::L2, 1.0, true),
        (Penalty::L2, 100.0, false),
        (Penalty::L1, 0.1, true),
        (Penalty::L1, 10.0, false),
    ] {
        let config = Config { penalty, c, bias: bias.into(), tolerance: 1e-6, ..Config::default() };
        let newton = Config { solver: Solver::Newton, ..config.clone() };
        let expected = train("allreduce", [1, 1], &newton, |_| ()).metrics["train_objective"];
        for (strategy, lanes) in
            [("scheduled", 1), ("scheduled:dependency,want=8", 3), ("scheduled:workingset,want=8,depth=2", 2)]
        {
            let config = Config { tolerance: 1e-5, ..config.clone() };
            let outcome = train(strategy, [1, lanes], &config, |run| run.eval_every = 5);
            let (objective, gap) = (outcome.metrics["train_objective"], outcome.metrics["relative_gap"]);
            let excess = objective / expected - 1.0;
            let context = format!("{penalty:?}, C {c}, {strategy}, {lanes} lanes: {excess:e}, gap {gap:e}");
            assert_eq!(outcome.reason, "converged", "{context} after {} epochs", outcome.epochs);
            assert!(excess < gap + 3e-6 && excess > -3e-6, "{context}");
        }
    }
}

/// The trust radius keeps every round of nearly independent weights from increasing the objective, starting
/// with the first.
#[test]
fn the_objective_never_rises() {
    for (c, want, lanes) in [(1.0, 8, 3), (1e4, 8, 2), (1e4, 1, 1)] {
        let config = Config { c, tolerance: 1e-7, ..Config::default() };
        let mut previous = f64::INFINITY;
        for epochs in 1..=12 {
            let strategy = format!("scheduled:dependency,want={want}");
            let outcome = train(&strategy, [1, lanes], &config, |run| run.stop.epochs = epochs);
            let objective = outcome.metrics["train_objective"];
            assert!(
                objective <= previous * (1.0 + 1e-6),
                "C {c}, {lanes} lanes, epoch {epochs}: {objective} after {previous}"
            );
            previous = objective;
        }
    }
}

/// Round-robin scheduling on one lane matches a simple loop over the weights that applies the documented
/// update rule.
#[test]
fn one_lane_matches_serial_reference() {
    let options = ReadOptions { blocks: 1, ..ReadOptions::default() };
    let data = read(DATA, &options, None).expect("synthetic data");
    let (mut rows, classes) = Rows::new(&data.blocks[0]).expect("labeled rows");
    let width = data.shape.columns;
    let mut table = vec![vec![0.0f64; width]; classes.len()];
    for (row, values) in table.iter_mut().enumerate() {
        let (columns, stored) = rows.row(row);
        columns.iter().zip(stored).for_each(|(column, value)| values[*column as usize] = f64::from(*value));
    }
    let sign: Vec<f64> = classes.iter().map(|class| f64::from(*class) * 2.0 - 1.0).collect();
    let (mut weights, mut radii) = (vec![0.0f64; width], vec![1.0f64; width]);
    for column in (0..3).flat_map(|_| 0..width) {
        let (mut slope, mut curvature) = (0.0, 0.0);
        for (values, sign) in table.iter().zip(&sign) {
            let score: f64 = values.iter().zip(&weights).map(|(x, w)| x * w).sum();
            slope -= sign * values[column] / (1.0 + (sign * score).exp());
            let min_score = score.abs() - radii[column] * values[column].abs();
            let second_derivative =
                if min_score <= 0.0 { 0.25 } else { 1.0 / (2.0 + min_score.exp() + (-min_score).exp()) };
            curvature += values[column] * values[column] * second_derivative;
        }
        let step = -(slope + weights[column]) / (curvature + 1.0);
        let step = step.clamp(-radii[column], radii[column]);
        weights[column] += step;
        radii[column] = (2.0 * step.abs()).max(radii[column] / 2.0);
    }
    let objective = |weights: &[f64]| {
        let losses = table.iter().zip(&sign).map(|(values, sign)| {
            let score: f64 = values.iter().zip(weights).map(|(x, w)| x * w).sum();
            (1.0 + (-sign * score).exp()).ln()
        });
        losses.sum::<f64>() + 0.5 * weights.iter().map(|w| w * w).sum::<f64>()
    };
    let config = Config { tolerance: 1e-9, ..Config::default() };
    let outcome = train("scheduled:roundrobin,want=5", [1, 1], &config, |run| run.stop.epochs = 3);
    let (actual, expected) = (outcome.metrics["train_objective"], objective(&weights));
    assert!((actual / expected - 1.0).abs() < 1e-5, "got {actual}, expected {expected}");
}

#[test]
fn incompatible_solver_and_strategy_are_rejected() {
    let error_message = |strategy: &str, solver: Solver| {
        let source = Source::new(read(DATA, &ReadOptions::default(), None).expect("synthetic data"), None);
        let mut run = crate::run("logistic", DATA).expect("the name exists");
        run.strategy = strategy.parse().expect("a strategy");
        run.settings["solver"] = json!(solver);
        crate::train(&Cluster::Threads(1), &run, &source).expect_err("must be rejected").to_string()
    };
    assert!(error_message("scheduled", Solver::Newton).contains("requires solver = coordinate or auto"));
    assert!(error_message("allreduce", Solver::Coordinate).contains("requires --strategy scheduled"));
}
