//! The history of a run's evaluations: the latest result, divergence detection and the best model.

use super::evaluation::Evaluation;
use crate::algorithm::metadata::ModelInfo;
use crate::run::Run;
use crate::run::best_model::{Best, MetricValues, monitored_metric};
use crate::run::event::EPOCHS_USED_UP;
use std::sync::Arc;

/// The factor by which the objective must exceed its first value to count as diverged.
const DIVERGENCE_FACTOR: f64 = 1e3;

/// The best evaluation so far and, on rank 0, its serialized tables.
#[derive(Clone, Default)]
pub(super) struct BestModel {
    pub(super) best: Option<Best>,
    pub(super) tables: Option<Arc<Vec<u8>>>,
}

/// The conclusions that a worker draws from the evaluations so far. All ranks record the same metrics.
pub(super) struct Evaluator<'a> {
    run: &'a Run,
    /// The training objective at the first evaluation.
    first_objective: Option<f64>,
    latest: Option<Evaluation>,
    best_model: BestModel,
    /// The value of `best_model` at the last fully processed synchronization point.
    committed_best_model: BestModel,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(run: &'a Run) -> Evaluator<'a> {
        Evaluator {
            run,
            first_objective: None,
            latest: None,
            best_model: BestModel::default(),
            committed_best_model: BestModel::default(),
        }
    }

    /// Returns the name and value of a training metric that has diverged: one that is not finite, or an
    /// objective above [`DIVERGENCE_FACTOR`] times its first value.
    pub(super) fn find_divergence<'m>(&mut self, metrics: &'m MetricValues) -> Option<(&'m str, f64)> {
        let objective = metrics.get("train_objective").copied().unwrap_or(0.0);
        let has_exploded =
            self.first_objective.is_some_and(|first| objective > DIVERGENCE_FACTOR * first.abs().max(1e-30));
        self.first_objective.get_or_insert(objective);
        match metrics.iter().find(|(name, value)| name.starts_with("train") && !value.is_finite()) {
            Some((name, value)) => Some((name, *value)),
            None => has_exploded.then_some(("train_objective", objective)),
        }
    }

    /// Compares the evaluation after `epochs` epochs with the best so far. Returns whether it is a new best
    /// whose tables the run must retain.
    pub(super) fn compare(&mut self, info: &ModelInfo, epochs: usize, metrics: &MetricValues) -> bool {
        let monitored = if self.run.compares() { monitored_metric(self.run, info, metrics) } else { None };
        monitored.is_some_and(|monitored| Best::record(&mut self.best_model.best, monitored, epochs, metrics))
            && self.run.keeps_best()
    }

    /// Stores the serialized tables of the best evaluation.
    pub(super) fn retain_tables(&mut self, tables: Vec<u8>) {
        self.best_model.tables = Some(Arc::new(tables));
    }

    pub(super) fn set_latest(&mut self, evaluation: Evaluation) {
        self.latest = Some(evaluation);
    }

    pub(super) fn latest_metrics(&self) -> Option<&MetricValues> {
        self.latest.as_ref().map(|latest| &latest.metrics)
    }

    pub(super) fn take_latest(&mut self) -> Option<Evaluation> {
        self.latest.take()
    }

    /// Returns whether the metric has not improved for `--patience` evaluations.
    pub(super) fn is_out_of_patience(&self) -> bool {
        let since = self.best_model.best.as_ref().map_or(0, |best| best.since);
        self.run.patience.as_ref().is_some_and(|patience| since >= patience.evaluations)
    }

    pub(super) fn best_model(&self) -> &BestModel {
        &self.best_model
    }

    /// Adopts the best model of a run that is resumed or recovered.
    pub(super) fn restore(&mut self, best_model: BestModel) {
        self.best_model = best_model;
    }

    /// Takes the best model, if the run saves it instead of the last one.
    pub(super) fn take_best_model(&mut self) -> Option<BestModel> {
        Some(std::mem::take(&mut self.best_model))
            .filter(|model| self.run.keeps_best() && model.best.is_some())
    }

    /// Marks the end of a synchronization point. Recovery continues from the state as of this call.
    pub(super) fn commit(&mut self) {
        self.committed_best_model = self.best_model.clone();
    }

    /// Returns the best model as of the last [`Evaluator::commit`].
    pub(super) fn committed_best_model(&self) -> &BestModel {
        &self.committed_best_model
    }
}

/// Returns the stop reason for a run that reached its epoch limit, given whether the model has converged.
pub(super) fn epoch_limit_reason(converged: Option<bool>) -> &'static str {
    match converged {
        Some(true) => "converged",
        Some(false) => EPOCHS_USED_UP,
        None => "epochs",
    }
}
