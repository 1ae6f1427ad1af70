//! Checks that each model's metadata matches its actual settings, metrics and tables.

mod dense_rows;
mod exports;
mod fit;
mod validation;
mod weights;

use crate::{MODELS, find};
use dunlin::algorithm::metadata::MetricNote;
use dunlin::comm::Cluster;
use dunlin::data::read;
use dunlin::model::Model;
use dunlin::run::Run;
use dunlin::train::Source;
use std::collections::BTreeSet;

fn sample_datasets(model: &str) -> [&'static str; 2] {
    match model {
        "mf" | "implicit" => ["sample:ratings", "sample:ratings-test"],
        "logistic" => ["synth:softmax?classes=2", "synth:softmax?classes=2&part=test"],
        "lenet" => ["synth:softmax?columns=256&n=200", "synth:softmax?columns=256&n=100&part=test"],
        "lda" | "lda-vb" => ["sample:documents", "sample:documents-test"],
        _ => ["sample:digits", "sample:digits-test"],
    }
}

fn run(model: &str, lanes: usize) -> (Run, Source) {
    let mut run = crate::run(model, sample_datasets(model)[0]).unwrap();
    (run.lanes, run.stop.epochs) = (lanes, 1);
    run.read.blocks = lanes * find(model).unwrap().blocks_per_lane.unwrap_or(run.read.blocks);
    let train = read(&run.train, &run.read, None).unwrap();
    let test = read(sample_datasets(model)[1], &run.read, Some(&train)).unwrap();
    (run, Source::new(train, Some(test)))
}

/// Returns the documented metrics, except those that need `task=regression`.
fn default_metrics(model: &Model) -> impl Iterator<Item = &'static MetricNote> + Clone {
    model.details.metrics.iter().filter(|note| !note.meaning.starts_with("task=regression"))
}

#[test]
fn documented_settings_match_actual_settings() {
    for model in MODELS {
        let defaults = (model.defaults)();
        let fields: BTreeSet<&str> = defaults.as_object().unwrap().keys().map(String::as_str).collect();
        let documented: Vec<&str> = model.details.settings.iter().map(|setting| setting.name).collect();
        assert_eq!(documented.iter().copied().collect::<BTreeSet<_>>(), fields, "{}", model.name);
        assert_eq!(documented.len(), fields.len(), "{}: a setting is documented twice", model.name);
    }
}

#[test]
fn documented_metrics_match_reported_metrics() {
    for model in MODELS {
        let (run, source) = run(model.name, 1);
        let outcome = crate::train(&Cluster::Threads(1), &run, &source).unwrap();
        let reported: BTreeSet<&str> = outcome.metrics.keys().map(String::as_str).collect();
        let documented: BTreeSet<&str> = default_metrics(model).map(|metric| metric.name).collect();
        assert_eq!(documented, reported, "{}", model.name);
        let train = Source::new(read(&run.train, &run.read, None).unwrap(), None);
        let outcome = crate::train(&Cluster::Threads(1), &run, &train).unwrap();
        for metric in default_metrics(model) {
            assert_eq!(outcome.metrics.contains_key(metric.name), !metric.needs_test, "{}", metric.name);
        }
    }
}

#[test]
fn documented_tables_match_actual_tables() {
    for model in MODELS {
        let shape = run(model.name, 1).1.shape().clone();
        // Settings that add tables beyond the default ones.
        let override_sets: &[&[(&str, &str)]] = match model.name {
            "dml" => &[&[("solver", "closed")], &[("solver", "nca")]],
            "logistic" => {
                &[&[("solver", "newton"), ("bias", "false")], &[("solver", "newton"), ("bias", "free")], &[]]
            }
            "softmax" => &[&[("solver", "lbfgs")], &[("solver", "newton")], &[]],
            "svm" => &[&[("solver", "newton")], &[]],
            "ds-softmax" => &[&[("solver", "newton")], &[("solver", "block-pcg")], &[]],
            "lasso" => &[&[("lambda", "1")], &[]],
            "mlp" | "lenet" => &[&[], &[("optimiser", "sgd"), ("average", "0.9")]],
            _ => &[&[]],
        };
        let mut actual: Vec<String> = Vec::new();
        for overrides in override_sets {
            let settings = model.settings(overrides.iter().copied()).unwrap();
            for table in model.tables(&settings, &shape).unwrap() {
                if !actual.contains(&table.name) {
                    actual.push(table.name);
                }
            }
        }
        let documented: Vec<&str> = model.details.tables.iter().map(|table| table.name).collect();
        assert_eq!(documented, actual, "{}", model.name);
    }
}

#[test]
fn numbers_need_no_digit_on_both_sides_of_the_point() {
    for (text, expected) in [(".5", 0.5), ("1.", 1.0), ("1.e-2", 0.01)] {
        assert_eq!(find("lasso").unwrap().settings([("l1_ratio", text)]).unwrap()["l1_ratio"], expected);
    }
}

#[test]
fn an_unknown_solver_lists_the_allowed_ones_once() {
    let error = |model, solver| find(model).unwrap().settings([("solver", solver)]).unwrap_err().to_string();
    assert_eq!(
        error("ds-softmax", "x"),
        "--set solver=x: unknown value (expected auto, pcg, dual-pcg, block-pcg, plbfgs, newton, dual or stochastic; the default is \"auto\")"
    );
    assert!(error("softmax", "dual-pcg").contains("unknown value"));
}
