//! The results of a search.

use dunlin_report::format::metric_value;
use dunlin_report::quality::Table;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The training of one candidate in one round, on all folds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trial {
    /// The searched settings. They are empty for the candidate with the default settings.
    pub settings: Map<String, Value>,
    /// The maximum number of epochs in the round.
    pub budget: usize,
    /// The completed epochs, on the fold that needed the most.
    pub epochs: usize,
    /// Whether the solver has converged.
    pub converged: bool,
    /// Seconds of training and evaluation.
    pub seconds: f64,
    /// The mean of the metric over the folds, unless the trial has failed.
    pub score: Option<f64>,
    /// The reason for a failure.
    pub error: Option<String>,
}

impl Trial {
    fn describe_settings(&self) -> String {
        let describe =
            |(name, value): (&String, &Value)| format!("{name}={}", super::space::setting_text(value));
        let settings: Vec<String> = self.settings.iter().map(describe).collect();
        if settings.is_empty() { "(defaults)".into() } else { settings.join(" ") }
    }
}

/// The last trial of every candidate that was tried.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct SearchResults {
    /// The optimized metric.
    pub metric: String,
    /// Whether it was maximized.
    pub higher_is_better: bool,
    /// The number of folds, or 1 for a single validation split.
    pub folds: usize,
    /// The index of the winner in `trials`.
    pub best: usize,
    /// The trials, in the order of the grid.
    pub trials: Vec<Trial>,
}

impl SearchResults {
    /// Returns a table with the winner first, then the other candidates by their scores.
    pub fn table(&self) -> Table {
        let sign = if self.higher_is_better { -1.0 } else { 1.0 };
        let loss = |index: usize| self.trials[index].score.map_or(f64::INFINITY, |score| sign * score);
        let mut order: Vec<usize> = (0..self.trials.len()).collect();
        order.sort_by(|a, b| (*b == self.best).cmp(&(*a == self.best)).then(loss(*a).total_cmp(&loss(*b))));
        let last_budget = self.trials.iter().map(|trial| trial.budget).max();
        let row = |index: usize| {
            let trial = &self.trials[index];
            let status = match trial.score {
                _ if index == self.best => "best",
                None => "failed",
                _ if trial.converged || Some(trial.budget) == last_budget => "finished",
                _ => "stopped early",
            };
            let score = trial.score.map_or("-".into(), metric_value);
            vec![trial.describe_settings(), status.into(), trial.epochs.to_string(), score]
        };
        Table::new(
            "Candidates".into(),
            2,
            ["settings", "status", "epochs", &self.metric],
            order.into_iter().map(row),
        )
    }
}
