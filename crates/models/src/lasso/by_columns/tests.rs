//! Tests that partitioning by columns reaches the single-lane optimum with little communication.

use dunlin::comm::{Cluster, SimConfig};
use dunlin::data::{Contents, Data, Kind, ReadOptions, Shape, read};
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::train::Source;
use serde_json::{Value, json};
use std::path::Path;

const DENSE: &str = "synth:lasso?n=80&columns=700&correlation=0.7&support=9";
const SPARSE: &str = "synth:correlated?n=200&columns=900&nonzeros=12&support=15";
const RIBOFLAVIN: [&str; 2] = [
    "../../../shared/data/riboflavin/riboflavin.svm.gz",
    "../../../../shared/data/riboflavin/riboflavin.svm.gz",
];

fn read_blocks(data: &str, lanes: usize) -> Data {
    let options = ReadOptions { targets: true, blocks: lanes, ..ReadOptions::default() };
    read(data, &options, None).expect("readable")
}

fn train_on(
    cluster: &Cluster,
    data: Data,
    [workers, lanes]: [usize; 2],
    customize: impl Fn(&mut Run),
) -> Outcome {
    let source = Source::new(data, None);
    let mut run = Run { workers, lanes, ..crate::run("lasso", "synthetic").expect("the model exists") };
    run.settings["standardise"] = json!(true);
    run.settings["lambda_fraction"] = json!(0.02);
    run.stop.epochs = 500;
    customize(&mut run);
    crate::train(cluster, &run, &source).expect("trained")
}

fn train(data: &str, workers_and_lanes: [usize; 2], customize: impl Fn(&mut Run)) -> Outcome {
    train_on(
        &Cluster::Threads(workers_and_lanes[0]),
        read_blocks(data, workers_and_lanes[1]),
        workers_and_lanes,
        customize,
    )
}

#[test]
fn large_sparse_data_is_partitioned_by_rows() {
    const LARGE: &str = "synth:correlated?n=10000&columns=11000&nonzeros=12&support=15";
    let outcome = |key: &str, value: Value| train(LARGE, [2, 4], |run| run.settings[key] = value.clone());
    let [auto, rows, columns] = ["auto", "rows", "columns"].map(|cut| outcome("cut", json!(cut)));
    let stored = outcome("sparse_by_rows", json!(false));
    assert_eq!((stored.epochs, &stored.metrics), (columns.epochs, &columns.metrics));
    assert_ne!(auto.metrics, columns.metrics);
    for other in [rows, columns] {
        assert!((auto.metrics["train_objective"] / other.metrics["train_objective"] - 1.0).abs() < 2e-6);
    }
}

#[test]
fn reaches_the_single_lane_optimum() {
    let mut datasets = vec![DENSE, SPARSE];
    match RIBOFLAVIN.into_iter().find(|path| Path::new(path).exists()) {
        Some(path) => datasets.push(path),
        None => eprintln!("SKIPPED riboflavin: ../shared/data does not exist"),
    }
    for data in datasets {
        for (l1_ratio, path, fraction) in [(1.0, 1, 0.01), (0.8, 1, 0.05), (1.0, 6, 0.05)] {
            let configure = |run: &mut Run| {
                run.settings["l1_ratio"] = json!(l1_ratio);
                run.settings["path"] = json!(path);
                run.settings["lambda_fraction"] = json!(fraction);
            };
            let expected = train(data, [1, 1], configure).metrics["train_objective"];
            for lanes in [2, 4] {
                let outcome = train(data, [2, lanes], |run| {
                    configure(run);
                    run.settings["cut"] = json!("columns");
                    run.settings["screening"] = json!(if lanes == 2 { "gap-safe" } else { "off" });
                });
                let (objective, gap) = (outcome.metrics["train_objective"], outcome.metrics["relative_gap"]);
                let relative_excess = objective / expected - 1.0;
                let context = format!(
                    "{data}, {l1_ratio}, path {path}, {lanes} lanes: {relative_excess:e}, gap {gap:e}"
                );
                assert_eq!(outcome.reason, "converged", "{context} after {} epochs", outcome.epochs);
                assert!(gap <= 1e-6 && relative_excess.abs() <= 1.1e-6, "{context}");
            }
        }
    }
}

/// Returns the sparse dataset with `extra_columns` all-zero columns appended.
fn with_zero_columns(extra_columns: usize) -> Data {
    let mut data = read_blocks(SPARSE, 2);
    data.shape = Shape { kind: Kind::Labelled, columns: data.shape.columns + extra_columns, ..data.shape };
    assert!(data.blocks.iter().all(|block| matches!(block.contents, Contents::Sparse(_))));
    data
}

#[test]
fn traffic_per_round_is_independent_of_column_count() {
    let bytes_per_clock = |extra_columns: usize| {
        let bytes = |epochs: usize| {
            let cluster = Cluster::Sim(SimConfig::new(2, 1));
            let outcome = train_on(&cluster, with_zero_columns(extra_columns), [2, 2], |run| {
                (run.stop.epochs, run.settings["tolerance"]) = (epochs, json!(1e-9));
            });
            (outcome.bytes_sent as f64, outcome.epochs as f64)
        };
        let ((total, clocks), (start, start_clocks)) = (bytes(30), bytes(2));
        assert!(clocks > start_clocks + 4.0, "{clocks} clocks");
        (total - start) / (clocks - start_clocks)
    };
    let (narrow, wide) = (bytes_per_clock(0), bytes_per_clock(40_000));
    // The traffic must not grow with the columns. A table with a value for each of 40,000 columns would take
    // 320 kB. A column has only 200 values and is sent once, with a header, its index and two coefficients.
    assert!(
        narrow < 100_000.0 && wide < 1.5 * narrow + 1000.0,
        "{narrow} bytes per clock, {wide} with 40,000 more columns"
    );
}

#[test]
fn incompatible_settings_are_rejected() {
    let error_for = |strategy: &str, solver: &str| {
        let source = Source::new(read_blocks(DENSE, 2), None);
        let mut run = Run { lanes: 2, ..crate::run("lasso", DENSE).expect("the model exists") };
        run.strategy = strategy.parse().expect("a strategy");
        (run.settings["cut"], run.settings["solver"]) = (json!("columns"), json!(solver));
        crate::train(&Cluster::Threads(1), &run, &source).expect_err("rejected").to_string()
    };
    for (strategy, solver) in [("bsp", "auto"), ("allreduce", "proximal")] {
        let error = error_for(strategy, solver);
        assert!(
            error.contains("cut = columns: needs --strategy allreduce or scheduled"),
            "{strategy}: {error}"
        );
    }
}
