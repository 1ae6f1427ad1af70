//! Tests of partitioning by rows with small penalties, which activate many highly correlated columns.

use dunlin::comm::Cluster;
use dunlin::data::{ReadOptions, read};
use dunlin::rng::cases;
use dunlin::run::event::Outcome;
use dunlin::train::Source;
use serde_json::json;

fn train(data: &str, fraction: f64, l1_ratio: f64, lanes: usize) -> Outcome {
    let options = ReadOptions { targets: true, blocks: lanes, ..ReadOptions::default() };
    let source = Source::new(read(data, &options, None).expect("synthetic data"), None);
    let mut run = crate::run("lasso", data).expect("the model exists");
    (run.workers, run.lanes, run.stop.epochs) = (lanes, lanes, 500);
    run.settings["lambda_fraction"] = json!(fraction);
    run.settings["l1_ratio"] = json!(l1_ratio);
    run.settings["standardise"] = json!(true);
    run.settings["cut"] = json!("rows");
    crate::train(&Cluster::Threads(lanes), &run, &source).expect("trained")
}

/// Covers tall, wide and sparse data at 0.001 and 0.0003 times the λ at which all coefficients are zero.
#[test]
fn the_gap_closes_at_small_penalties() {
    for data in [
        "synth:lasso?n=150&columns=60&correlation=0.9&support=12",
        "synth:lasso?n=45&columns=200&correlation=0.9&support=12",
        "synth:lasso?n=60&columns=150&correlation=0.99&support=12",
        "synth:correlated?n=120&columns=300&nonzeros=10&keep=0.9&support=20",
    ]
    .into_iter()
    .take(cases(2, 4))
    {
        for (fraction, l1_ratio) in [(1e-3, 1.0), (3e-4, 1.0), (1e-3, 0.9)] {
            let single_lane = train(data, fraction, l1_ratio, 1).metrics["train_objective"];
            for lanes in [2, 3] {
                let outcome = train(data, fraction, l1_ratio, lanes);
                let (objective, gap) = (outcome.metrics["train_objective"], outcome.metrics["relative_gap"]);
                let (relative_excess, epochs) = (objective / single_lane - 1.0, outcome.epochs);
                let context = format!("{data}, {fraction}, {l1_ratio}, {lanes} lanes, {epochs} epochs");
                let message = format!("{context}: gap {gap:e}, {relative_excess:e} above one lane");
                assert_eq!(outcome.reason, "converged", "{message}");
                assert!(gap <= 1e-6 && relative_excess.abs() <= 1.1e-6, "{message}");
            }
        }
    }
}
