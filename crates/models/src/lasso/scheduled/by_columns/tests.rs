//! Tests of scheduled coordinate descent on data partitioned by columns.

use super::{VectorEncoding, paired_variables};
use crate::lasso::columns::Column;
use crate::lasso::{Config, Cut, Lasso};
use dunlin::algorithm::{Algorithm, StrategyKind, TrainingContext};
use dunlin::comm::{Cluster, SimConfig};
use dunlin::data::{ReadOptions, read};
use dunlin::rng::cases;
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::train::Source;
use serde_json::json;

const DENSE: &str = "synth:lasso?n=60&columns=300&correlation=0.6&support=7";
const SPARSE: &str = "synth:correlated?n=200&columns=500&nonzeros=8&support=12";

fn source(data: &str, lanes: usize) -> Source {
    let options = ReadOptions { targets: true, blocks: lanes, ..ReadOptions::default() };
    Source::new(read(data, &options, None).expect("synthetic data"), None)
}

fn run(data: &str, strategy: &str, [workers, lanes]: [usize; 2], customize: impl Fn(&mut Run)) -> Run {
    let mut run = Run { workers, lanes, ..crate::run("lasso", data).expect("the model exists") };
    run.strategy = strategy.parse().expect("a strategy");
    run.settings["standardise"] = json!(true);
    run.settings["lambda_fraction"] = json!(0.1);
    run.settings["cut"] = json!("columns");
    customize(&mut run);
    run
}

fn train(data: &str, strategy: &str, workers_and_lanes: [usize; 2], customize: impl Fn(&mut Run)) -> Outcome {
    let run = run(data, strategy, workers_and_lanes, customize);
    crate::train(&Cluster::Threads(workers_and_lanes[0]), &run, &source(data, workers_and_lanes[1]))
        .expect("trained")
}

#[test]
fn every_policy_converges_to_the_optimum() {
    for (data, l1_ratio, standardise) in
        [(DENSE, 1.0, true), (SPARSE, 0.7, false), (SPARSE, 1.0, true)].into_iter().take(cases(1, 3))
    {
        let configure = |run: &mut Run| {
            run.settings["l1_ratio"] = json!(l1_ratio);
            run.settings["standardise"] = json!(standardise);
            (run.stop.epochs, run.eval_every) = (3_000, 5);
        };
        let tight_tolerance = |run: &mut Run| {
            configure(run);
            run.settings["tolerance"] = json!(1e-10);
        };
        let expected = train(data, "allreduce", [1, 1], tight_tolerance).metrics["train_objective"];
        for (strategy, lanes) in [
            ("scheduled", 2),
            ("scheduled", 3),
            ("scheduled:dependency,want=16,depth=2", 3),
            ("scheduled:workingset,want=16", 2),
            ("scheduled:priority,want=1,shards=2", 2),
            ("scheduled:roundrobin,want=1", 2),
            ("scheduled:random,want=2", 3),
        ] {
            let outcome = train(data, strategy, [1, lanes], configure);
            let (objective, gap) = (outcome.metrics["train_objective"], outcome.metrics["relative_gap"]);
            let relative_excess = objective / expected - 1.0;
            let context =
                format!("{data}, {l1_ratio}, {strategy}, {lanes} lanes: {relative_excess:e}, gap {gap:e}");
            assert_eq!(outcome.reason, "converged", "{context} after {}", outcome.epochs);
            // The slack allows for columns being scaled in single precision.
            assert!(gap <= 1e-6 && relative_excess <= gap + 5e-8 && relative_excess > -5e-8, "{context}");
        }
    }
}

/// The reported training error equals the error of the model's predictions on the same rows.
#[test]
fn training_error_matches_predictions() {
    for data in [DENSE, SPARSE] {
        let workers_and_lanes = [2, 2];
        let mut run = run(data, "scheduled", workers_and_lanes, |run| run.stop.epochs = 40);
        run.test = Some(data.into());
        let options = ReadOptions { targets: true, blocks: 2, ..ReadOptions::default() };
        let [train_data, test_data] = [(); 2].map(|()| read(data, &options, None).expect("synthetic data"));
        let outcome = crate::train(&Cluster::Threads(2), &run, &Source::new(train_data, Some(test_data)));
        let metrics = outcome.expect("trained").metrics;
        let (train, test) = (metrics["train_rmse"], metrics["test_rmse"]);
        assert!((train - test).abs() < 1e-6 * train && metrics["nonzeros"] > 0.0, "{data}: {train}, {test}");
    }
}

/// Partitioning by columns takes more instructions and bytes per round than partitioning by rows, even if
/// there are more columns than rows.
#[test]
fn partitions_by_columns_only_on_request() {
    let narrow = "synth:lasso?n=90&columns=40&correlation=0.6&support=7";
    for data in [DENSE, narrow] {
        let metrics = |cut: &str| {
            let configure = |run: &mut Run| (run.stop.epochs, run.settings["cut"]) = (3, json!(cut));
            train(data, "scheduled", [1, 3], configure).metrics
        };
        assert_eq!(metrics("auto"), metrics("rows"), "{data}");
        assert_ne!(metrics("columns"), metrics("rows"), "{data}");
        let single_lane = |cut: &str| {
            let configure = |run: &mut Run| (run.stop.epochs, run.settings["cut"]) = (3, json!(cut));
            train(data, "scheduled", [1, 1], configure).metrics
        };
        assert_eq!(single_lane("columns"), single_lane("rows"), "a single lane holds all the data");
    }
}

/// Without dependency checks, a round sends only the residual change: a few values for sparse columns, and n
/// for dense ones.
#[test]
fn round_sends_only_the_residual_change() {
    for (data, max_values) in [
        ("synth:correlated?n=4000&columns=4200&nonzeros=5&support=12", 8 + 2 + 2 * 5 * 8),
        ("synth:lasso?n=60&columns=640&correlation=0.6&support=7", 8 + 2 + 60),
    ] {
        let bytes = |epochs: usize| {
            let workers_and_lanes = [2, 2];
            let configure = |run: &mut Run| (run.stop.epochs, run.eval_every) = (epochs, 100);
            let run = run(data, "scheduled:random,want=8", workers_and_lanes, configure);
            let cluster = Cluster::Sim(SimConfig::new(2, 1));
            let outcome = crate::train(&cluster, &run, &source(data, 2)).expect("trained");
            outcome.bytes_sent as f64
        };
        let columns = if data.contains("4200") { 4200.0 } else { 640.0 };
        let per_round = (bytes(3) - bytes(2)) / (columns / 8.0);
        // Two workers exchange their sums, plus message headers.
        assert!(
            per_round < 2.0 * (8.0 * f64::from(max_values) + 150.0),
            "{data}: {per_round} bytes, {max_values} numbers"
        );
    }
}

#[test]
fn unsupported_column_partitioning_is_rejected() {
    let three_columns = "synth:lasso?n=90&columns=3&correlation=0.6&support=2";
    let run = run(three_columns, "scheduled", [1, 4], |_| {});
    let error = crate::train(&Cluster::Threads(1), &run, &source(three_columns, 4))
        .expect_err("rejected")
        .to_string();
    assert!(error.contains("cut = columns: 3 columns for 4 lanes; use fewer --lanes"), "{error}");
    let config = Config { cut: Cut::Columns, ..Config::default() };
    let source = source(DENSE, 2);
    let single_lane_context = TrainingContext::single_lane(StrategyKind::Scheduled, source.shape());
    let on_disk = TrainingContext { lanes: 2, at_hand: false, ..single_lane_context };
    let error = Lasso::new(&config, &on_disk).expect_err("rejected").to_string();
    assert!(error.contains("needs all rows in memory; remove --memory"), "{error}");
}

#[test]
fn packed_vectors_round_trip() {
    let (row_indices, values) = ([1, 4, 7], [0.5f32, -2.0, 3.0]);
    let sparse = Column::Sparse { row_indices: &row_indices, values: &values, shift: 0.25, sum: 1.5 };
    for (rows, packed_len) in [(8, 8), (20, 10)] {
        let encoding = VectorEncoding { rows, stored_count: 5 };
        assert_eq!(encoding.packed_len(), packed_len);
        let mut packed = vec![0.0; packed_len];
        encoding.add(&sparse, 2.0, 2, &mut packed);
        let mut actual = vec![0.0; rows];
        encoding.for_each_entry(&packed, |row, value| actual[row] += value);
        let mut expected = vec![0.0; rows];
        (expected[1], expected[4], expected[7]) = (1.0, -4.0, 6.0);
        assert_eq!(actual, expected);
    }
    let dense = Column::Dense(&values);
    assert_eq!((dense.shift(), dense.centered_sum(3), sparse.centered_sum(8)), (0.0, 1.5, 1.5 - 2.0));
    assert_eq!(paired_variables(&[(3, 3), (2, 5), (1, 5)]), [1, 2, 5]);
}
