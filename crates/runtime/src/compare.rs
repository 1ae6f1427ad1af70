//! Trains the same run with several strategies, and selects the target by which to compare them.

use crate::console::log_line;
use crate::output_paths::check_directory;
use crate::train::{Completion, Output, ValidatedRun};
use dunlin::algorithm::metadata::{MetricNote, validation_name};
use dunlin::run::event::Outcome;
use dunlin::run::{Run, Until};
use dunlin::util::humanize::did_you_mean;
use dunlin::{Error, Result};
use dunlin_os::temp_dir::TempDir;
use dunlin_report::RunState;
use dunlin_report::comparison::{Row, Target};
use std::collections::BTreeSet;
use std::path::Path;

/// Trains the single-host `runs` in order until one is interrupted, and returns a row for each that started.
/// Every run gets a subdirectory of `out`, or of a temporary directory.
///
/// # Errors
/// Returns an error if the directory cannot be created. The error of a run is reported in its row.
pub fn train_all(runs: Vec<ValidatedRun>, out: Option<&Path>, quiet: bool) -> Result<Vec<Row>> {
    let temporary;
    let parent = match out {
        Some(out) => {
            check_directory("--out", out)?;
            out
        }
        None => {
            temporary = TempDir::new("compare")?;
            temporary.path()
        }
    };
    let mut rows = Vec::new();
    for (number, mut validated) in (1..).zip(runs) {
        let strategy = validated.run.strategy.to_string();
        let name = strategy.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let directory = parent.join(format!("{number}-{name}"));
        validated.run.out = Some(directory.clone());
        if !quiet {
            log_line(&format!("--- {strategy}"));
        }
        let outcome = validated.train(Output::new(quiet, false)).map(Completion::into_outcome);
        let was_interrupted = matches!(&outcome, Ok(outcome) if outcome.reason == "interrupted");
        rows.push(Row::new(strategy, outcome, RunState::read(&directory).unwrap_or_default()));
        if was_interrupted {
            break;
        }
    }
    Ok(rows)
}

/// Checks before training that `run` will report `metric`.
///
/// # Errors
/// Returns [`Error::Usage`], listing the available metrics, if it will not.
pub fn check_metric(run: &Run, metric: &str) -> Result<()> {
    let metrics = dunlin_models::find(&run.model)?.details.metrics;
    let is_available = |info: &&MetricNote| run.test.is_some() || !info.needs_test;
    let validation_metrics = metrics.iter().filter(|info| info.needs_test && run.validation.is_some());
    let validation_metrics = validation_metrics.map(|info| validation_name(info.name));
    let names: Vec<String> = metrics
        .iter()
        .filter(is_available)
        .map(|info| info.name.to_string())
        .chain(validation_metrics)
        .collect();
    if metrics.is_empty() || names.iter().any(|name| name == metric) {
        return Ok(());
    }
    let suggestion = did_you_mean(metric, &names);
    let hint = if run.test.is_some() { "" } else { "; test metrics require --test" };
    let names = names.join(", ");
    Err(Error::Usage(format!(
        "unknown metric '{metric}' for --metric{suggestion} (expected one of {names}{hint})"
    )))
}

/// Returns the target for `metric`, which defaults to the metric of `until` or the training objective. Its
/// value is that of `until`, or else the worst final value, which every finished strategy has reached.
///
/// # Errors
/// Returns [`Error::Usage`] if no run reported `metric`.
pub fn target(rows: &[Row], metric: Option<&str>, until: Option<Until>) -> Result<Target> {
    let outcomes: Vec<&Outcome> = rows.iter().filter_map(|row| row.outcome.as_ref().ok()).collect();
    let names: Vec<&String> = outcomes.iter().flat_map(|outcome| outcome.metrics.keys()).collect();
    let if_reported = |name: &str| names.iter().any(|reported| *reported == name).then(|| name.to_string());
    let metric = match (metric, &until) {
        (Some(metric), _) => if_reported(metric).ok_or_else(|| {
            let reported: BTreeSet<&String> = names.iter().copied().collect();
            Error::Usage(format!("unknown metric '{metric}' for --metric: expected one of {reported:?}"))
        })?,
        (None, Some(until)) => until.metric.clone(),
        (None, None) => if_reported("train_objective")
            .or_else(|| if_reported("train_loglik"))
            .or_else(|| names.first().map(|name| name.to_string()))
            .unwrap_or_default(),
    };
    if let Some(until) = until.filter(|until| until.metric == metric) {
        return Ok(Target::new(metric, until.at_most, Some(until.value)));
    }
    let run = rows.iter().find_map(|row| row.run_state.run());
    let at_most = !run.is_some_and(|run| higher_is_better(&run.model, &metric));
    let final_values = outcomes.iter().filter_map(|outcome| outcome.metrics.get(&metric).copied());
    let worst_value =
        final_values.filter(|value| value.is_finite()).reduce(if at_most { f64::max } else { f64::min });
    Ok(Target::new(metric, at_most, worst_value))
}

/// Returns whether higher values of `metric` are better for `model`.
fn higher_is_better(model: &str, metric: &str) -> bool {
    let info = dunlin_models::find(model).ok().and_then(|model| model.details.metric(metric));
    info.is_some_and(MetricNote::higher_is_better)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_declare_whether_higher_is_better() {
        let maximized = ["accuracy", "loglik", "bound", "dual", "_f1", "precision", "recall", "ndcg", "map"];
        for model in dunlin_models::MODELS {
            for metric in model.details.metrics.iter().map(|info| info.name) {
                let expected = maximized.iter().any(|part| metric.contains(part));
                assert_eq!(higher_is_better(model.name, metric), expected, "{} {metric}", model.name);
            }
        }
        assert!(
            higher_is_better("softmax", "validation_accuracy") && !higher_is_better("mf", "validation_rmse")
        );
    }
}
