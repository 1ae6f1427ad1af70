//! The metric that a search optimizes.

use dunlin::algorithm::metadata::{Predicted, validation_name};
use dunlin::evaluation::{Evaluation, Score};
use dunlin::model::Model;
use dunlin::run::Run;
use dunlin::run::event::Outcome;
use dunlin::util::humanize::did_you_mean;
use dunlin::{Error, Result};

const PREFIX: &str = "validation_";
const REGRESSION_METRICS: [&str; 3] = ["rmse", "mae", "r2"];

pub(super) struct Metric {
    /// The name, such as `validation_auc`.
    pub(super) name: String,
    pub(super) higher_is_better: bool,
    /// Whether the metric is part of the [`Evaluation`], rather than one that the model reports.
    pub(super) needs_evaluation: bool,
}

impl Metric {
    /// Returns the `requested` metric, whose prefix is optional, or the model's preferred one.
    pub(super) fn select(model: &Model, run: &Run, requested: Option<&str>) -> Result<Metric> {
        let info = model.details;
        let is_regression = info.is_regression(&run.read);
        let is_supervised = is_regression || info.predicted.is_classification();
        let applies = |name: &str| match name.trim_start_matches(PREFIX) {
            "log_loss" => !is_regression && info.predicted == Predicted::Classes,
            name => REGRESSION_METRICS.contains(&name) == is_regression,
        };
        let reported = info.held_out_metrics().into_iter().map(|name| Metric {
            name: validation_name(name),
            higher_is_better: info.metric(name).is_some_and(|note| note.higher_is_better()),
            needs_evaluation: false,
        });
        let evaluated =
            Score::NAMES.iter().filter(|_| is_supervised).map(|(name, higher_is_better)| Metric {
                name: validation_name(name),
                higher_is_better: *higher_is_better,
                needs_evaluation: true,
            });
        let mut names: Vec<String> = Vec::new();
        for metric in reported.chain(evaluated).filter(|metric| applies(&metric.name)) {
            let name = metric.name.trim_start_matches(PREFIX).to_string();
            if requested.is_none_or(|requested| requested.trim_start_matches(PREFIX) == name) {
                return Ok(metric);
            }
            if !names.contains(&name) {
                names.push(name);
            }
        }
        let requested = requested.unwrap_or_default();
        let suggestion = did_you_mean(requested.trim_start_matches(PREFIX), &names);
        let names = names.join(", ");
        Err(Error::Usage(format!(
            "unknown metric '{requested}' for --metric{suggestion} (expected one of {names})"
        )))
    }

    pub(super) fn is_log_loss(&self) -> bool {
        self.name.strip_prefix(PREFIX) == Some("log_loss")
    }

    /// Returns the value for a trial, if it is defined.
    pub(super) fn value(&self, outcome: &Outcome, evaluation: Option<Evaluation>) -> Option<f64> {
        let is_this = |score: &&Score| validation_name(&score.name) == self.name;
        match self.needs_evaluation {
            true => evaluation?.metrics.iter().find(is_this).map(|score| score.value),
            false => outcome.metrics.get(&self.name).copied().filter(|value| value.is_finite()),
        }
    }

    /// Converts a score so that lower is better and a failed trial is the worst.
    pub(super) fn loss(&self, score: Option<f64>) -> f64 {
        score.map_or(f64::INFINITY, |score| if self.higher_is_better { -score } else { score })
    }
}
